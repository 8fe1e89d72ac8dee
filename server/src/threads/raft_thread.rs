//! The two threads that drive consensus. Consensus never waits for the disk, and a fast disk costs no thread switch.
//!
//! `raft` processes inputs and writes the log, alternately. So inputs that arrive during a sync form the next batch, which
//! is the group commit. If a write takes longer than [`FAST_WRITE`], `raft-standby` processes the inputs meanwhile:
//! heartbeats, reads, proposals and commits continue, and only votes and acknowledgements wait.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use storage::StorageError;

use crate::sys::clock;
use crate::threads::log_writer::LogWriter;
use crate::threads::raft_driver::RaftDriver;
use crate::threads::raft_queue::Standby;
use crate::threads::views::ConsensusState;

/// Inputs wait for a write that takes less than this. Local SSDs are well below it.
const FAST_WRITE: Duration = Duration::from_millis(2);
/// The same for the only member of a cluster. It reads without consensus, and commits only with its own disk.
const FAST_WRITE_ALONE: Duration = Duration::from_millis(100);

pub(crate) struct RaftThread {
    driver: Arc<Mutex<RaftDriver>>,
    standby: Standby,
    state: Arc<ConsensusState>,
}

pub(crate) struct StandbyThread {
    driver: Arc<Mutex<RaftDriver>>,
    standby: Standby,
    /// How often the thread looks for a slow write although no input arrives.
    poll_interval: Duration,
}

pub(crate) fn raft_threads(driver: RaftDriver) -> (RaftThread, StandbyThread) {
    let (standby, state) = (driver.inbox.standby(), driver.state.clone());
    let poll_interval = driver.heartbeat_interval / 2;
    let driver = Arc::new(Mutex::new(driver));
    let standby_thread = StandbyThread {
        driver: driver.clone(),
        standby: standby.clone(),
        poll_interval,
    };
    let raft_thread = RaftThread {
        driver,
        standby,
        state,
    };
    (raft_thread, standby_thread)
}

impl RaftThread {
    /// Runs until the driver has received a stop request and all pending writes are complete.
    pub(crate) fn run(self, mut writer: LogWriter) -> Result<(), StorageError> {
        let mut driver = lock(&self.driver);
        let mut last_sync = Duration::ZERO;
        driver.start();
        loop {
            let now = clock::monotonic();
            let mut work = driver.take_disk_work(now);
            work.purge_snapshots = writer.is_purge_due(now);
            if work.is_empty() {
                if driver.is_stopping {
                    return writer.close();
                }
                driver.wait_and_process();
                continue;
            }
            let timeout = if self.state.is_sole_leader() {
                FAST_WRITE_ALONE
            } else if last_sync < FAST_WRITE {
                FAST_WRITE
            } else {
                Duration::ZERO
            };
            let has_more = driver.has_more_to_do();
            drop(driver);
            self.standby.begin_write(now, timeout, has_more);
            let written = writer.execute(&work)?;
            self.standby.end_write();
            last_sync = written.sync.map_or(last_sync, |it| it.synced - it.started);
            driver = lock(&self.driver);
            driver.finish_disk_work(&work, &written);
        }
    }
}

impl Drop for RaftThread {
    /// Also after a failed write or a panic, consensus must end, and the database must not wait for the log.
    fn drop(&mut self) {
        self.standby.close();
        self.state.durable.close();
    }
}

impl StandbyThread {
    /// Runs until `raft` has ended.
    pub(crate) fn run(self) {
        let mut wait = self.poll_interval;
        while let Some(is_overdue) = self.standby.wait(wait) {
            wait = self.poll_interval;
            if is_overdue {
                let mut driver = lock(&self.driver);
                // The write may have ended while this thread waited for the driver.
                if self.standby.is_writing() {
                    wait = wait.min(driver.process_queued());
                }
            }
        }
    }
}

fn lock(driver: &Mutex<RaftDriver>) -> MutexGuard<'_, RaftDriver> {
    driver.lock().expect("the other thread has panicked")
}
