//! Starts the threads of a member, and reports their failures.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;

use tokio::sync::mpsc::UnboundedSender;

use crate::startup::start_error::StartError;
use crate::threads::failure::NodeFailure;
use crate::threads::inputs::ApplyInput;

/// Starts the threads of a member.
pub(super) struct ThreadStarter {
    pub(super) failures: UnboundedSender<NodeFailure>,
    pub(super) apply: Sender<ApplyInput>,
}

impl ThreadStarter {
    /// If the thread fails or panics, that is reported, and `apply_thread` is stopped. Its callers would otherwise wait
    /// for a commit that never ends.
    pub(super) fn spawn(
        &self,
        name: &'static str,
        work: impl FnOnce() -> Result<(), NodeFailure> + Send + 'static,
    ) -> Result<JoinHandle<()>, StartError> {
        let (failures, apply) = (self.failures.clone(), self.apply.clone());
        let run = move || {
            // The thread's state is not used again after a panic, so `AssertUnwindSafe` is correct.
            let result = std::panic::catch_unwind(AssertUnwindSafe(work));
            let failure = match result {
                Ok(Ok(())) => return,
                Ok(Err(failure)) => failure,
                Err(_) => NodeFailure::Panic { thread: name },
            };
            // The shutdown may wait for the same disk, so the cause is logged first.
            tracing::error!(thread = name, error = %failure, "a thread has failed; stopping");
            // A receiver is gone only if it has stopped, so send errors can be ignored.
            let _ = failures.send(failure);
            let _ = apply.send(ApplyInput::Stop);
        };
        std::thread::Builder::new()
            .name(name.to_owned())
            // A large stack is cheap, because only the pages that are touched use memory.
            .stack_size(state_machine::TXN_STACK_BYTES)
            .spawn(run)
            .map_err(cannot_start_thread)
    }
}

#[expect(clippy::needless_pass_by_value, reason = "an argument of `map_err`")]
pub(super) fn cannot_start_thread(source: io::Error) -> StartError {
    StartError::Setting(format!("cannot start a thread: {source}"))
}
