//! The handle to this member that services and background tasks share. This module also identifies callers and maps
//! errors to gRPC statuses.

pub(crate) mod caller;
pub(crate) mod credentials;
pub(crate) mod local_member;
pub(crate) mod status;
