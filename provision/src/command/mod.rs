//! What all commands share: their error type, their locks, confirmations, signals, and the async runtime.

pub(crate) mod confirm;
mod error;
pub(crate) mod guard;
pub(crate) mod locks;
pub(crate) mod rerun;
pub(crate) mod runtime;
pub(crate) mod signals;

pub(crate) use error::{CommandError, ErrorKind, Failure};
pub(crate) use provision_base::hint::{Hint, ShellCommand};
pub(crate) use provision_base::shell_command;

provision_base::command_results! {
    confirm::ShownSteps => ["adopt", "join", "remove", "replace", "teardown", "upgrade"],
}
