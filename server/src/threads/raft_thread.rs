//! The two threads that drive consensus. Consensus never waits for the disk, and a fast disk costs no thread switch.
//!
//! `raft` alternates between an event loop and writing the log. The event loop processes inputs, and also reads and
//! writes the streams between the members, so a raft message costs no thread switch either. If a write takes longer than
//! [`FAST_WRITE`], `raft-standby` runs the event loop meanwhile: heartbeats, reads, proposals and commits continue, and
//! only votes and acknowledgements wait.
//!
//! With nothing to write, `raft` also applies small batches. That can wait for a page of the database, so the standby covers it too.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use storage::StorageError;
use tokio::runtime::{Builder, Runtime};
use tokio::task::yield_now;
use tokio::time::Sleep;

use crate::sys::clock;
use crate::threads::apply_thread::InlineApply;
use crate::threads::log_writer::{DiskWork, LogWriter, Written};
use crate::threads::raft_driver::RaftDriver;
use crate::threads::raft_queue::ReceiverHandle;
use crate::threads::views::ConsensusState;

/// Inputs wait for a write that takes less than this. Local SSDs are well below it.
const FAST_WRITE: Duration = Duration::from_millis(2);
/// The same for the only member of a cluster. It reads without consensus, and commits only with its own disk.
const FAST_WRITE_ALONE: Duration = Duration::from_millis(100);

/// After a write, the standby's timer is set to this instead of being disarmed. So it covers a batch that `raft` applies
/// meanwhile, without a system call. Under load the next write sets it again before it expires.
const APPLY_COVER: Duration = Duration::from_millis(20);

/// The runtime of the event loop. Its tasks run only while one of the two threads drives it, and they delay consensus,
/// so they must be short and must not access the disk.
pub(crate) fn raft_runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

pub(crate) struct RaftThread {
    shared: Arc<Shared>,
    apply: InlineApply,
}

pub(crate) struct StandbyThread(Arc<Shared>);

struct Shared {
    /// Locked by the thread that runs the event loop.
    event_loop: Mutex<EventLoop>,
    inbox: ReceiverHandle,
    state: Arc<ConsensusState>,
    /// Wakes the standby thread. It is a kernel timer, so that a write that ends in time wakes nobody.
    overdue: TimerFd,
    /// Whether `raft` writes or applies.
    is_busy: AtomicBool,
    has_ended: AtomicBool,
}

struct EventLoop {
    driver: RaftDriver,
    /// Expires at the driver's next deadline.
    timer: Pin<Box<Sleep>>,
    runtime: Arc<Runtime>,
}

pub(crate) fn raft_threads(
    driver: RaftDriver,
    apply: InlineApply,
    runtime: Runtime,
) -> io::Result<(RaftThread, StandbyThread)> {
    let timer = {
        let _entered = runtime.enter();
        Box::pin(tokio::time::sleep(Duration::ZERO))
    };
    let shared = Arc::new(Shared {
        inbox: driver.inbox.handle(),
        state: driver.state.clone(),
        overdue: TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_CLOEXEC)?,
        is_busy: AtomicBool::new(false),
        has_ended: AtomicBool::new(false),
        event_loop: Mutex::new(EventLoop {
            driver,
            timer,
            runtime: Arc::new(runtime),
        }),
    });
    let standby = StandbyThread(shared.clone());
    Ok((RaftThread { shared, apply }, standby))
}

impl RaftThread {
    /// Runs until the driver has received a stop request and all pending writes are complete.
    pub(crate) fn run(self, mut writer: LogWriter) -> Result<(), StorageError> {
        let shared = &*self.shared;
        shared.run(async |event_loop| event_loop.driver.start());
        let (mut finished, mut last_sync) = (None, Duration::ZERO);
        let now = clock::monotonic();
        let mut may_apply = now..now;
        loop {
            let mut event_loop = shared.lock();
            let next = event_loop.run(async |it| it.next_disk_work(finished.take(), &writer, &may_apply).await);
            let Some(work) = next else {
                self.apply_small_batch(event_loop, &mut may_apply);
                continue;
            };
            drop(event_loop);
            if work.is_empty() {
                return writer.close();
            }
            let timeout = if shared.state.is_sole_leader() {
                FAST_WRITE_ALONE
            } else if last_sync < FAST_WRITE {
                FAST_WRITE
            } else {
                Duration::ZERO
            };
            shared.is_busy.store(true, Ordering::SeqCst);
            shared.wake_standby_after(timeout);
            let written = writer.execute(&work)?;
            may_apply.end = clock::monotonic() + APPLY_COVER;
            shared.wake_standby_after(APPLY_COVER);
            shared.end_busy();
            last_sync = written.sync.map_or(last_sync, |it| it.synced - it.started);
            finished = Some((work, written));
        }
    }

    /// Applies the driver's small batch here if possible, and otherwise passes it on.
    fn apply_small_batch(&self, mut event_loop: MutexGuard<'_, EventLoop>, may_apply: &mut Range<Instant>) {
        // The standby must find the flag when its timer expires, so the time is read afterwards.
        self.shared.is_busy.store(true, Ordering::SeqCst);
        let is_covered = may_apply.contains(&clock::monotonic());

        // The turn is taken before the standby can deliver later entries.
        let driver = &mut event_loop.driver;
        let turn = driver
            .small_batch()
            .and_then(|entries| self.apply.try_take_turn(entries));
        if let (Some(turn), true) = (turn, is_covered) {
            let committed = driver.take_small_batch().expect("the turn is for it");
            drop(event_loop);
            may_apply.start = turn.apply(committed);
        } else {
            driver.pass_on_small_batch();
        }
        self.shared.end_busy();
    }
}

impl Drop for RaftThread {
    /// Also after a failed write or a panic, consensus must end, and the database must not wait for the log.
    fn drop(&mut self) {
        let shared = &self.shared;
        shared.has_ended.store(true, Ordering::SeqCst);
        shared.is_busy.store(false, Ordering::SeqCst);
        shared.inbox.close();
        shared.wake_standby_after(Duration::ZERO);
        shared.state.durable.close();
    }
}

impl StandbyThread {
    /// Runs until `raft` has ended.
    pub(crate) fn run(self) {
        let shared = &*self.0;
        let is_busy = || shared.is_busy.load(Ordering::SeqCst);
        loop {
            shared.overdue.wait().expect("the timer is valid");
            if shared.has_ended.load(Ordering::SeqCst) {
                return;
            }
            // If `raft` has just finished, it may hold the lock until it is busy again, and is then not overdue.
            if !is_busy() {
                continue;
            }
            shared.run(async |event_loop| {
                while is_busy() {
                    event_loop.driver.process_queued();
                    event_loop.driver.pass_on_small_batch();
                    event_loop.wait(|| !is_busy()).await;
                }
            });
        }
    }
}

impl Shared {
    fn run<T>(&self, future: impl AsyncFnOnce(&mut EventLoop) -> T) -> T {
        self.lock().run(future)
    }

    /// Makes the standby thread give the event loop back.
    fn end_busy(&self) {
        self.is_busy.store(false, Ordering::SeqCst);
        self.inbox.interrupt();
    }

    fn lock(&self) -> MutexGuard<'_, EventLoop> {
        let locked = self.event_loop.lock();
        locked.expect("the other thread has panicked")
    }

    fn wake_standby_after(&self, timeout: Duration) {
        // A timeout of zero would disarm the timer.
        let timeout = TimeSpec::from_duration(timeout.max(Duration::from_nanos(1)));
        let set = (self.overdue).set(Expiration::OneShot(timeout), TimerSetTimeFlags::empty());
        set.expect("the timer is valid");
    }
}

impl EventLoop {
    /// Runs `future`, and meanwhile the tasks of the runtime.
    fn run<T>(&mut self, future: impl AsyncFnOnce(&mut EventLoop) -> T) -> T {
        self.runtime.clone().block_on(future(self))
    }

    /// Reports the `finished` work, and processes inputs until there is more. The work is empty if the thread must end.
    /// Within `may_apply`, returns `None` if there is only a small batch to apply.
    async fn next_disk_work(
        &mut self,
        finished: Option<(DiskWork, Written)>,
        writer: &LogWriter,
        may_apply: &Range<Instant>,
    ) -> Option<DiskWork> {
        if let Some((work, written)) = finished {
            self.driver.finish_disk_work(&work, &written);
        }
        let mut have_tasks_run = false;
        loop {
            self.driver.process_queued();
            let has_sent = self.driver.take_has_sent();
            let now = clock::monotonic();
            let mut work = self.driver.take_disk_work(now);
            work.purge_snapshots = writer.is_purge_due(now);
            let has_work = !work.is_empty() || self.driver.is_stopping;
            if !has_work && self.driver.small_batch().is_some() && may_apply.contains(&now) {
                // Let the streams send first, so that the followers apply at the same time.
                if has_sent {
                    yield_now().await;
                }
                return None;
            }

            self.driver.pass_on_small_batch();
            if has_work {
                // Let the streams send first, so that the followers write the new entries at the same time.
                if has_sent || !have_tasks_run {
                    yield_now().await;
                }
                return Some(work);
            }
            self.wait(|| false).await;
            have_tasks_run = true;
        }
    }

    /// Runs the tasks until there is an input, a deadline has passed, or `is_interrupted` holds.
    async fn wait(&mut self, is_interrupted: impl Fn() -> bool) {
        if self.driver.inbox.has_input() {
            return yield_now().await;
        }
        let deadline = self.driver.next_deadline().into();
        if self.timer.deadline() != deadline {
            self.timer.as_mut().reset(deadline);
        }
        tokio::select! {
            biased;
            () = self.driver.inbox.wait(is_interrupted) => {}
            () = &mut self.timer => {}
        }
    }
}
