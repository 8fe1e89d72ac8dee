//! What a seed determines in advance: the cluster, its load and its faults.

use clap::ValueEnum;
use consensus::Limits;
use fastrand::Rng;
use holdfast_tests::random::{self, Choices};

use crate::planted_bugs::Bug;
use crate::progress::LastingFault;

/// Simulated time in microseconds.
pub(crate) type Micros = u64;

pub(crate) const MILLISECOND: Micros = 1_000;
pub(crate) const SECOND: Micros = 1_000_000;

/// The duration of a tick with a correct clock; etcd's value.
pub(crate) const TICK: Micros = 100 * MILLISECOND;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Fault {
    /// A host loses power; unsynced data is lost, kept or torn.
    PowerLoss,
    /// A host loses power during one of its next calls to the disk.
    PowerLossAtCall,
    /// A host loses power soon after it reaches a critical moment.
    PowerLossAtMoment,
    /// All hosts lose power at once.
    Blackout,
    /// A process is killed; its disk keeps everything that was written.
    Kill,
    /// One sync fails, which stops the process.
    FailedSync,
    /// A process is paused while its messages accumulate.
    Pause,
    /// A host's disk is slow for a while.
    SlowDisk,
    /// A host's disk completes nothing for a while, and then resumes.
    StalledDisk,
    /// A member applies no entries for a while, but keeps taking part in consensus.
    SlowApply,
    /// The hosts are partitioned into two groups for a while.
    Partition,
    /// Messages from one host to another are lost for a while.
    OneWayCut,
    /// The messages of one host have long and varying delays for a while.
    SlowLinks,
    /// A burst of writes is sent to one host without waiting for responses, so that host may append log entries that no
    /// other member has.
    Flood,
    /// The leader transfers its leadership.
    HandOver,
    /// A member is added, promoted or removed, even if the change is unreasonable.
    Membership,
    /// The leader adds a learner, or promotes it.
    Growth,
}

/// A critical moment for a crash, because work is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CrashPoint {
    /// A vote or term is written but not synced.
    VoteWritten,
    /// Entries are written but not synced.
    EntriesWritten,
    /// A database from a leader is stored, but consensus does not know it yet.
    DatabaseReceived,
    /// The disk is busy with a commit, or with the switch to a leader's database.
    JobBegun,
}

/// The TTL of a lease that outlives a run.
pub(crate) const LONG_LEASE_TTL: i64 = 60;

/// A run, as determined by its seed.
#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) seed: u64,
    /// The planted bug, if any.
    pub(crate) bug: Option<Bug>,
    /// Whether the disks of a majority go back to an earlier state.
    pub(crate) has_rollback: bool,
    /// The number of initial members.
    pub(crate) members: u64,
    /// The duration of the phase with faults.
    pub(crate) fault_duration: Micros,
    /// The kinds of faults that occur.
    pub(crate) faults: Vec<Fault>,
    /// The mean time between two faults.
    pub(crate) fault_interval: Micros,
    /// Lost messages per thousand.
    pub(crate) lost_permille: u64,
    /// Duplicated messages per thousand.
    pub(crate) duplicated_permille: u64,
    /// The longest normal delay of a message.
    pub(crate) delay: Micros,
    /// Messages per thousand that take up to 1.5 seconds.
    pub(crate) late_permille: u64,
    /// Whether clocks run at 0.9 to 1.1 times the correct rate.
    pub(crate) clock_drift: bool,
    /// The longest normal duration of a sync.
    pub(crate) sync_time: Micros,
    /// The longest normal pause before applying continues.
    pub(crate) apply_time: Micros,
    /// The longest time that a change waits for its commit.
    pub(crate) commit_interval: Option<Micros>,
    /// The number of applied entries between two raft snapshots.
    pub(crate) snapshot_count: u64,
    /// The number of entries before a raft snapshot that stay in memory, for followers that are behind.
    pub(crate) catch_up: u64,
    /// Keys or records in one step of a compaction.
    pub(crate) compaction_step: usize,
    /// The election timeout in ticks: 10 with etcd's settings; with fewer, elections collide.
    pub(crate) election_ticks: usize,
    /// The size of a log segment in bytes.
    pub(crate) segment_size: u64,
    /// The capacity of a watcher's queue.
    pub(crate) watch_queue: usize,
    /// The number of revisions that a watcher reads from history in one step.
    pub(crate) watch_step: i64,
    /// The number of clients.
    pub(crate) clients: usize,
    /// How many clients send only linearizable reads, and so never wait for a member to apply their writes.
    pub(crate) readers: usize,
    /// Before each request, a client switches to another member with a probability of 1 in this many.
    pub(crate) switch_odds: u64,
    /// The number of watchers.
    pub(crate) watchers: usize,
    /// The TTL of leases in seconds.
    pub(crate) lease_ttl: i64,
    /// The mean pause of a client between two requests.
    pub(crate) client_gap: Micros,
    /// The number of keys.
    pub(crate) keys: u64,
    /// One request in this many is a compaction; 0 for none.
    pub(crate) compaction_odds: u64,
    /// Whether free space is reclaimed during the run.
    pub(crate) defrag: bool,
    /// Whether all hosts lose power once more after recovery, and lose all unsynced data.
    pub(crate) ends_with_blackout: bool,
    /// The limits of replication, usually so small that they are reached.
    pub(crate) limits: Limits,
    /// The number of log segments and raft snapshots to keep.
    pub(crate) files_kept: usize,
    /// The fault under which progress is checked, after the recovery from all others.
    pub(crate) lasting_fault: Option<LastingFault>,
}

impl Scenario {
    /// Determines the run of a seed.
    pub(crate) fn from_seed(seed: u64, bug: Option<Bug>) -> Scenario {
        let mut rng = random::generator(seed ^ 0x5eed);
        let rng = &mut rng;
        let mut scenario = Scenario {
            seed,
            bug,
            has_rollback: false,
            members: rng.pick(&[1, 3, 3, 3, 3, 3, 4, 5, 5, 7]),
            fault_duration: rng.pick(&[6, 8, 10, 14]) * SECOND,
            faults: faults(rng),
            fault_interval: rng.pick(&[200, 400, 700]) * MILLISECOND,
            lost_permille: rng.pick(&[0, 0, 10, 50, 150]),
            duplicated_permille: rng.pick(&[0, 0, 10, 100]),
            delay: rng.pick(&[1, 2, 10, 50]) * MILLISECOND,
            late_permille: rng.pick(&[0, 0, 10, 100]),
            clock_drift: rng.one_in(2),
            sync_time: rng.pick(&[200, 1_000, 5_000, 20_000]),
            apply_time: rng.pick(&[100, 1_000, 20_000, 100_000]),
            commit_interval: rng
                .pick(&[Some(10), Some(50), Some(100), None])
                .map(|it| it * MILLISECOND),
            snapshot_count: rng.pick(&[10, 10, 50, 100, 1000]),
            catch_up: rng.pick(&[0, 2, 10, 100]),
            compaction_step: rng.pick(&[3, 10, 100, 500]),
            election_ticks: rng.pick(&[10, 10, 5, 3]),
            segment_size: rng.pick(&[4, 8, 32, 64]) << 10,
            watch_queue: rng.pick(&[1, 3, 128]),
            watch_step: rng.pick(&[1, 7, 1000]),
            clients: rng.pick(&[2, 4, 6]),
            readers: 0,
            switch_odds: 30,
            watchers: rng.pick(&[1, 2, 3]),
            lease_ttl: rng.pick(&[2, 3, LONG_LEASE_TTL]),
            client_gap: rng.pick(&[10, 30, 60]) * MILLISECOND,
            keys: rng.pick(&[2, 6, 30]),
            compaction_odds: rng.pick(&[0, 20, 60]),
            defrag: rng.one_in(3),
            ends_with_blackout: rng.one_in(3),
            limits: limits(rng),
            files_kept: 2,
            lasting_fault: rng.one_in(2).then(|| rng.pick(LastingFault::value_variants())),
        };
        if scenario.members == 1 {
            (scenario.readers, scenario.switch_odds) = (1, 5);
            // The cluster grows, like one that is set up host by host.
            scenario.faults.extend([Fault::Growth, Fault::SlowApply]);
        }
        if let Some(bug) = bug {
            bug.tune_scenario(&mut scenario);
        }
        scenario
    }
}

/// An entry takes about 150 bytes, and the sustained writes of `progress.rs` add 6 kB a second.
fn limits(rng: &mut Rng) -> Limits {
    if rng.one_in(5) {
        return Limits::DEFAULT;
    }
    Limits {
        appends_in_flight: rng.pick(&[16, 64]),
        append_bytes: rng.pick(&[256, 4096]),
        unsynced_bytes: rng.pick(&[16, 256]) << 10,
        log_bytes: rng.pick(&[2, 8]) << 10,
        log_bytes_for_slow_follower: rng.pick(&[16, 64]) << 10,
        log_bytes_for_snapshot: 128 << 10,
    }
}

/// Most seeds have few kinds of faults, so that one kind does not hide the effects of another; some have all.
fn faults(rng: &mut Rng) -> Vec<Fault> {
    if rng.one_in(6) {
        return Fault::value_variants().to_vec();
    }
    let count = 1 + rng.u64(..3);
    let mut chosen = Vec::new();
    for _ in 0..count {
        let fault = rng.pick(Fault::value_variants());
        if !chosen.contains(&fault) {
            chosen.push(fault);
        }
    }
    chosen
}
