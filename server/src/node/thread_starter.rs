//! Starts the threads of a member, and reports their failures.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::thread::JoinHandle;

use consensus::LogRead;
use member::LogReader;
use tokio::sync::mpsc::UnboundedSender;

use crate::startup::start_error::StartError;
use crate::telemetry::metrics::Metrics;
use crate::threads::apply_thread::ApplyThread;
use crate::threads::checkpoints::CheckpointThread;
use crate::threads::commit_thread::CommitThread;
use crate::threads::compaction_thread::CompactionThread;
use crate::threads::failure::NodeFailure;
use crate::threads::inputs::ApplyInput;
use crate::threads::log_reader;
use crate::threads::log_writer::LogWriter;
use crate::threads::raft_queue::RaftSender;
use crate::threads::raft_thread::{RaftThread, StandbyThread};
use crate::threads::watch::WatchHub;

/// The apply thread and the threads that work for it, before they run.
pub(super) struct ApplyThreads {
    pub(super) apply: ApplyThread,
    pub(super) compaction: CompactionThread,
    pub(super) commit: CommitThread,
    pub(super) checkpoint: CheckpointThread,
}

/// The threads of consensus and the parts of the log reader's thread, before they run.
pub(super) struct RaftThreads {
    pub(super) standby: StandbyThread,
    pub(super) raft: RaftThread,
    pub(super) read_results: RaftSender,
    pub(super) reader: LogReader,
    pub(super) log_read_inbox: Receiver<LogRead>,
    pub(super) metrics: Arc<Metrics>,
}

/// Starts the threads of a member.
pub(super) struct ThreadStarter {
    pub(super) failures: UnboundedSender<NodeFailure>,
    pub(super) apply: Sender<ApplyInput>,
}

impl ThreadStarter {
    /// Starts all threads. The first handle is that of the raft thread, which [`super::Node::stop`] joins first.
    pub(super) fn spawn_all(
        &self,
        apply_threads: ApplyThreads,
        raft_threads: RaftThreads,
        writer: LogWriter,
        watches: Arc<WatchHub>,
    ) -> Result<Vec<JoinHandle<()>>, StartError> {
        Ok(vec![
            self.spawn("raft", move || Ok(raft_threads.raft.run(writer)?))?,
            self.spawn("raft-standby", move || {
                raft_threads.standby.run();
                Ok(())
            })?,
            self.spawn("log-reader", move || {
                log_reader::run(
                    raft_threads.reader,
                    &raft_threads.log_read_inbox,
                    &raft_threads.read_results,
                    &raft_threads.metrics,
                );
                Ok(())
            })?,
            self.spawn("apply", move || Ok(apply_threads.apply.run()?))?,
            self.spawn("commit", move || {
                apply_threads.commit.run();
                Ok(())
            })?,
            self.spawn("compaction", move || {
                apply_threads.compaction.run();
                Ok(())
            })?,
            self.spawn("checkpoint", move || {
                apply_threads.checkpoint.run();
                Ok(())
            })?,
            self.spawn("watch", move || {
                watches.run();
                Ok(())
            })?,
        ])
    }

    /// If the thread fails or panics, that is reported, and `apply_thread` is stopped. Its callers would otherwise wait
    /// for a commit that never ends.
    fn spawn(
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
