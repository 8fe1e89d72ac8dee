//! What all commands share: their error type, and confirmations.

pub(crate) mod confirm;
mod error;
pub(crate) mod guard;

pub(crate) use error::{CommandError, ErrorKind, Failure};
pub(crate) use provision_base::hint::Hint;
pub(crate) use provision_base::shell_command;
