//! Decides when the key index is checkpointed, and writes the checkpoints on a thread of their own.
//!
//! A checkpoint shortens the next start; see [`member::CheckpointFile`]. If writing one fails, the member only warns.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use member::{CheckpointFile, SMALL_DATABASE_BYTES};
use mvcc::{IndexSnapshot, Revision, is_checkpoint_stale};
use state_machine::{Leases, StateMachine};
use storage::CheckpointId;

use crate::sys::clock;
use crate::threads::inputs::ApplyInput;

/// A checkpoint is due when the records after the last one, which a start reads, are this fraction of the database.
const TAIL_DIVISOR: u64 = 64;
const TAIL_BYTES_MIN: u64 = 32 << 20;
/// The pause after a checkpoint is this many times its duration, so that checkpoints take 2 % of a CPU or a disk at
/// most.
const PAUSE_FACTOR: u32 = 50;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// The pause after a failure, which also limits the warnings.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(60);

/// The scheduler, which `apply_thread` owns.
pub(crate) struct Checkpoints {
    requests: Sender<(IndexSnapshot, Leases)>,
    results: Receiver<Option<CheckpointId>>,
    /// The checkpoint that the database names.
    current: Option<Coverage>,
    phase: Phase,
    not_before: Instant,
}

/// The state of the store that a checkpoint describes.
#[derive(Clone, Copy)]
struct Coverage {
    revision: Revision,
    /// See [`mvcc::Store::written_bytes`].
    written_bytes: u64,
}

#[derive(Clone, Copy)]
enum Phase {
    Idle,
    /// The thread is writing since this time. The coverage is `None` if the database was replaced meanwhile.
    Writing(Instant, Option<Coverage>),
    /// The next commit must name the checkpoint.
    Written(CheckpointId, Coverage),
    /// That commit is running. It ends by renaming the file, so the next checkpoint must wait.
    Committing,
}

pub(crate) struct CheckpointThread {
    file: CheckpointFile,
    requests: Receiver<(IndexSnapshot, Leases)>,
    results: Sender<Option<CheckpointId>>,
    apply: Sender<ApplyInput>,
}

/// `loaded` is the revision of the checkpoint from which the member has started.
pub(crate) fn checkpoints(
    file: CheckpointFile,
    loaded: Option<Revision>,
    apply: Sender<ApplyInput>,
) -> (Checkpoints, CheckpointThread) {
    let ((requests, request_inbox), (results, result_inbox)) = (channel(), channel());
    let scheduler = Checkpoints {
        requests,
        results: result_inbox,
        current: loaded.map(|revision| Coverage {
            revision,
            written_bytes: 0,
        }),
        phase: Phase::Idle,
        not_before: clock::monotonic(),
    };
    (
        scheduler,
        CheckpointThread {
            file,
            requests: request_inbox,
            results,
            apply,
        },
    )
}

impl Checkpoints {
    /// When the next checkpoint should begin, unless the store changes.
    pub(crate) fn next_due(&self, store: &mvcc::Store) -> Option<Instant> {
        let size = store.committed().size_in_use();
        let is_needed = self.current.map_or(size >= SMALL_DATABASE_BYTES, |current| {
            let tail = store.written_bytes() - current.written_bytes;
            is_checkpoint_stale(current.revision, store.compact_revision())
                || tail >= TAIL_BYTES_MIN.max(size / TAIL_DIVISOR)
        });
        (is_needed && matches!(self.phase, Phase::Idle)).then_some(self.not_before)
    }

    /// Takes the thread's result, and begins a checkpoint if one is due.
    pub(crate) fn poll(&mut self, machine: &mut StateMachine) {
        if let Ok(id) = self.results.try_recv() {
            self.finish_writing(id);
        }
        if self
            .next_due(machine.store())
            .is_some_and(|due| due <= clock::monotonic())
        {
            self.begin(machine);
        }
    }

    /// Before the member stops: waits for the running checkpoint, or else writes one if one is needed.
    pub(crate) fn write_before_stop(&mut self, machine: &mut StateMachine) {
        if self.next_due(machine.store()).is_some() {
            self.begin(machine);
        }
        if matches!(self.phase, Phase::Writing(..)) {
            self.finish_writing(self.results.recv().ok().flatten());
        }
    }

    fn begin(&mut self, machine: &mut StateMachine) {
        let index = machine.store().index_snapshot();
        let coverage = Coverage {
            revision: index.revision(),
            written_bytes: machine.store().written_bytes(),
        };
        // The thread ends early only if it panics, which stops the member.
        let _ = self.requests.send((index, machine.leases().clone()));
        self.phase = Phase::Writing(clock::monotonic(), Some(coverage));
    }

    fn finish_writing(&mut self, id: Option<CheckpointId>) {
        let Phase::Writing(started, coverage) = self.phase else {
            unreachable!("a result follows a request");
        };
        let now = clock::monotonic();
        let pause = ((now - started) * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        (self.phase, self.not_before) = match (id, coverage) {
            (Some(id), Some(coverage)) => (Phase::Written(id, coverage), now + pause),
            (Some(_), None) => (Phase::Idle, now),
            (None, _) => (Phase::Idle, now + PAUSE_AFTER_FAILURE),
        };
    }

    /// Whether a checkpoint waits for a commit.
    pub(crate) fn wants_commit(&self) -> bool {
        matches!(self.phase, Phase::Written(..))
    }

    /// The new checkpoint for a commit that begins now, if there is one.
    pub(crate) fn begin_commit(&mut self) -> Option<CheckpointId> {
        let Phase::Written(id, coverage) = self.phase else {
            return None;
        };
        (self.phase, self.current) = (Phase::Committing, Some(coverage));
        Some(id)
    }

    pub(crate) fn finish_commit(&mut self) {
        if matches!(self.phase, Phase::Committing) {
            self.phase = Phase::Idle;
        }
    }

    /// Forgets all checkpoints, because a leader's snapshot has replaced the database.
    pub(crate) fn reset(&mut self) {
        self.phase = match self.phase {
            Phase::Writing(started, _) => Phase::Writing(started, None),
            _ => Phase::Idle,
        };
        (self.current, self.not_before) = (None, clock::monotonic());
    }
}

impl CheckpointThread {
    /// Runs until the scheduler is dropped.
    pub(crate) fn run(self) {
        for (index, leases) in &self.requests {
            let started = clock::monotonic();
            let written = self.file.write(&index, &leases);
            match &written {
                Ok((_, bytes)) => {
                    let took = clock::monotonic() - started;
                    tracing::debug!(revision = index.revision().0, bytes, ?took, "wrote an index checkpoint");
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot write an index checkpoint; the next start may take longer");
                }
            }
            // If `apply_thread` has ended, the member is stopping.
            let _ = self.results.send(written.ok().map(|(id, _)| id));
            let _ = self.apply.send(ApplyInput::Wake);
        }
    }
}
