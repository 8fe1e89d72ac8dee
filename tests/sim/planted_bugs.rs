//! Planted bugs in the simulated threads, to show that the simulation finds such bugs.

use clap::ValueEnum;
use consensus::{Envelope, Index};
use prost::encoding::uint64;

use crate::progress::LastingFault;
use crate::scenario::{Fault, LONG_LEASE_TTL, MILLISECOND, SECOND, Scenario};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "verbatim")]
pub(crate) enum Bug {
    /// An entry counts towards the quorum before it is synced.
    UnsyncedEntryCounted,
    /// A member sends its vote before it is synced.
    VoteBeforeSync,
    /// The database commits entries that are not in the durable log.
    DatabaseAheadOfLog,
    /// A restarted member forgets its vote.
    VoteForgotten,
    /// A leader serves reads without confirming its leadership.
    ReadWithoutQuorum,
    /// [L2] A repeated ReadIndex request reuses the context of the first one.
    ReadContextUsedTwice,
    /// [L5] A read does not wait until its index is applied.
    ReadBeforeApplied,
    /// [L6] The only voter reads without ReadIndex until it has applied the promotion of a learner.
    LocalReadDuringPromotion,
    /// [D1] The applied index in the database is ahead of its data.
    IndexAheadOfData,
    /// The applied index in the database is behind its data, so entries are applied twice.
    IndexBehindData,
    /// [D10] The log is truncated at a snapshot before the database contains it.
    LogCutEarly,
    /// A database from a leader counts as received before it is durable.
    ReceivedNotSynced,
    /// [W2] After a snapshot from the leader, watchers do not read the skipped revisions from history.
    WatchNotMoved,
    /// [W1] Progress is sent before the events that it covers.
    ProgressEarly,
    /// Events that a slow watcher missed are not read from history.
    SlowWatcherMisses,
    /// [E3] A leader renews a lease without confirming its leadership.
    RenewalWithoutQuorum,
    /// [E1] A deposed leader revokes leases that expired by its clock.
    DeposedLeaderRevokes,
    /// Segments are purged for a raft snapshot that is beyond the stored commit index.
    PurgeBeyondCommitIndex,
    /// A leader drops the entries that follow a snapshot in transit.
    EntriesDroppedDuringSnapshot,
    /// A follower with a stalled disk reports its durable entries instead of those in memory.
    OnlyDurableIndexReported,
    /// A lost proposal is repeated, although leaders do not check the term that it was meant for.
    RetryWithoutTerm,
}

impl Bug {
    /// Adjusts a scenario to expose a bug that random scenarios would rarely trigger.
    pub(crate) fn tune_scenario(self, scenario: &mut Scenario) {
        match self {
            Bug::DatabaseAheadOfLog => {
                scenario.faults = vec![Fault::SlowDisk, Fault::PowerLoss];
            }
            Bug::VoteBeforeSync => {
                // Slow elections, in which members lose power.
                scenario.faults = vec![Fault::PowerLoss];
                scenario.fault_interval = 100 * MILLISECOND;
                scenario.sync_time = 400 * MILLISECOND;
                (scenario.members, scenario.election_ticks) = (3, 3);
                (scenario.delay, scenario.late_permille) = (50 * MILLISECOND, 100);
            }
            Bug::UnsyncedEntryCounted => {
                scenario.faults = vec![Fault::Blackout];
                scenario.fault_interval = 200 * MILLISECOND;
                scenario.sync_time = 20 * MILLISECOND;
                scenario.election_ticks = 3;
            }
            Bug::ReadWithoutQuorum => scenario.faults = vec![Fault::Blackout],
            Bug::ReadContextUsedTwice => {
                // A response must arrive after the retry, and another read must begin after a write in between.
                scenario.faults = vec![Fault::SlowApply];
                (scenario.members, scenario.election_ticks) = (3, 10);
                (scenario.clients, scenario.readers, scenario.switch_odds) = (12, 3, 2);
                (scenario.late_permille, scenario.lost_permille) = (100, 50);
            }
            Bug::LocalReadDuringPromotion => {
                scenario.faults = vec![Fault::Growth, Fault::SlowApply];
                (scenario.members, scenario.clients, scenario.readers) = (1, 6, 2);
                (scenario.fault_duration, scenario.fault_interval) = (3 * SECOND, 200 * MILLISECOND);
                scenario.switch_odds = 3;
            }
            Bug::WatchNotMoved => (scenario.snapshot_count, scenario.catch_up) = (10, 0),
            Bug::ReceivedNotSynced => {
                scenario.faults = vec![Fault::PowerLossAtMoment, Fault::Partition];
                (scenario.snapshot_count, scenario.catch_up) = (10, 0);
            }
            Bug::VoteForgotten => {
                // Slow elections, in which members restart.
                scenario.faults = vec![Fault::Kill];
                scenario.fault_interval = 100 * MILLISECOND;
                (scenario.members, scenario.election_ticks) = (3, 3);
                (scenario.delay, scenario.late_permille) = (50 * MILLISECOND, 100);
            }
            Bug::RenewalWithoutQuorum => {
                scenario.faults = vec![Fault::Pause];
                (scenario.members, scenario.election_ticks) = (3, 3);
                (scenario.clients, scenario.client_gap) = (6, 10 * MILLISECOND);
                (scenario.fault_interval, scenario.switch_odds) = (1_500 * MILLISECOND, 10);
                scenario.lease_ttl = LONG_LEASE_TTL;
            }
            Bug::DeposedLeaderRevokes => {
                // Few pauses at once, so that clients can renew leases through the next leader.
                scenario.faults = vec![Fault::Pause];
                (scenario.fault_duration, scenario.fault_interval) = (14 * SECOND, 1_500 * MILLISECOND);
                (scenario.members, scenario.election_ticks) = (3, 5);
                (scenario.clients, scenario.client_gap) = (6, 10 * MILLISECOND);
                (scenario.lease_ttl, scenario.watch_step) = (2, 1000);
            }
            Bug::RetryWithoutTerm => {
                scenario.faults = vec![Fault::HandOver, Fault::Pause];
                (scenario.members, scenario.late_permille) = (3, 100);
            }
            Bug::PurgeBeyondCommitIndex => scenario.faults = vec![Fault::PowerLoss],
            Bug::EntriesDroppedDuringSnapshot => {
                // The entries are not on disk either.
                (scenario.snapshot_count, scenario.segment_size) = (10, 4 << 10);
                scenario.limits.log_bytes_for_snapshot = scenario.limits.log_bytes;
                scenario.limits.log_bytes_for_slow_follower = scenario.limits.log_bytes;
            }
            Bug::OnlyDurableIndexReported => {
                // With the usual window, the follower keeps up until the leader changes.
                scenario.limits = consensus::Limits::DEFAULT;
                scenario.lasting_fault = Some(LastingFault::StalledDisk);
            }
            _ => {}
        }
    }
}

/// Removes the term from each proposal, so that any leader appends it.
pub(crate) fn unbind_proposals(envelopes: Vec<Envelope>) -> Vec<Envelope> {
    const TERM: u32 = 4;
    let unbind = |envelope: Envelope| {
        let mut message = envelope.encode().to_vec();
        if envelope.is_proposal() {
            uint64::encode(TERM, &0, &mut message);
        }
        Envelope::decode(message.into()).expect("a message")
    };
    envelopes.into_iter().map(unbind).collect()
}

/// Replaces the received index of each heartbeat response with an acknowledgement of `durable`.
pub(crate) fn report_only_durable_index(envelopes: Vec<Envelope>, durable: Index) -> Vec<Envelope> {
    // Fields and types of `raftpb.Message`. Of repeated fields, the last one counts.
    const TYPE: u32 = 1;
    const INDEX: u32 = 6;
    const APPEND_RESPONSE: u64 = 4;
    const HEARTBEAT_RESPONSE: [u8; 2] = [0x08, 9];
    let decode = |bytes: Vec<u8>| Envelope::decode(bytes.into()).expect("a message");
    let replace = |envelope: Envelope| {
        let mut response = envelope.encode().to_vec();
        if !response.starts_with(&HEARTBEAT_RESPONSE) {
            return vec![envelope];
        }
        uint64::encode(INDEX, &durable.0, &mut response);
        let mut acknowledgement = response.clone();
        uint64::encode(TYPE, &APPEND_RESPONSE, &mut acknowledgement);
        vec![decode(acknowledgement), decode(response)]
    };
    envelopes.into_iter().flat_map(replace).collect()
}
