//! The handle to this member that services and background tasks share, with the caller's identity and errors.

pub(crate) mod caller;
pub(crate) mod credentials;
pub(crate) mod local_member;
pub(crate) mod status;
