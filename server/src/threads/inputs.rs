//! Messages between the threads of a member.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use consensus::{
    ConfState, ConfigurationChange, DeathEvidence, Entry, Envelope, Index, LogRead, NodeId, Progress, SnapshotReceived,
    Term,
};
use mvcc::{Revision, View};
use storage::raft_snapshot::RaftSnapshot;
use storage::{Batch, CheckpointId, Committed, DefragPass};
use tokio::sync::oneshot;

use crate::config::PrefixBudget;
use crate::space::Budgets;
use crate::telemetry::trace::{CommittedEntries, Trace};

/// Requests to `raft_thread`.
pub(crate) enum RaftInput {
    /// Append this proposal to the log.
    Propose(Proposal),
    /// Append all of these proposals to the log.
    ProposeAll(Vec<Proposal>),
    /// Request a read index for a linearizable read.
    Read(ReadIndexSender),
    /// See [`consensus::Node::commit_confirmed_by`].
    CommitConfirmedBy(NodeId, Term, oneshot::Sender<Option<Index>>),
    /// A raft message from another member.
    Step(Envelope),
    /// A message to the given peer could not be delivered.
    Unreachable(NodeId),
    /// The given peer's host reports that no server listens at the peer's address any more.
    PeerDown(NodeId, DeathEvidence),
    /// `log_reader` has read these entries; none if it has failed.
    StoredEntries(LogRead, Vec<Entry>),
    /// A snapshot for the given peer was delivered, or its transfer failed.
    SnapshotSent(NodeId, bool),
    /// Transfer leadership to the given member.
    TransferLeadership(NodeId),
    /// Report the replication progress of all members, as the leader sees it. The reply is empty if another member is
    /// the leader.
    Progress(oneshot::Sender<Vec<Progress>>),
    /// `apply_thread` has applied everything that was committed, and there is no leader.
    Applied,
    /// `apply_thread` has installed the leader's snapshot at this index.
    Installed(Index),
    /// `apply_thread` has checked a configuration change.
    Configuration {
        /// The change, or `None` if the change was rejected and has no effect.
        change: Option<ConfigurationChange>,
        /// Receives the resulting configuration.
        reply: SyncSender<ConfState>,
    },
    /// The database holds everything up to the snapshot's index, so the log before that index may be removed.
    SaveSnapshot(RaftSnapshot),
    /// Reply once the log and the raft snapshots of all earlier inputs are written.
    AwaitLog(oneshot::Sender<()>),
    /// Reply through `apply_thread`, to prove that both threads are alive.
    Ping(oneshot::Sender<()>),
    /// Stop, after everything is written.
    Stop,
}

/// A proposed entry of the log.
pub(crate) type Proposal = member::Proposal<Arc<Trace>>;

/// Delivers the index that must be applied before a linearizable read.
pub(crate) type ReadIndexSender = oneshot::Sender<Index>;

/// Requests to `apply_thread`.
pub(crate) enum ApplyInput {
    /// Committed entries, in order.
    Entries(CommittedEntries),
    /// Replace this member's state with a leader's snapshot. The received database is in the same directory as this
    /// member's own.
    Install(SnapshotReceived),
    /// Send this snapshot message to its recipient, together with this member's database.
    SendSnapshot(Envelope),
    /// Wakes the thread because `commit_thread` has finished a job, `compaction_thread` a step, or a checkpoint is
    /// written.
    Wake,
    /// Commit everything applied so far, and return the committed state.
    Flush(oneshot::Sender<Committed>),
    /// Truncate the log if it contains entries that would make another version of etcd exit. The reply is sent once
    /// consensus has the snapshot. If there is nothing to truncate, the sender is dropped without a reply.
    TruncateLog(oneshot::Sender<Committed>),
    /// Reply when the database file is as small as it can be.
    Defragment(oneshot::Sender<()>),
    /// Reply when the compaction at this revision has finished.
    AwaitCompaction(Revision, oneshot::Sender<Committed>),
    /// Count changes for these budgets, without enforcing them yet. Reply with the view that the changes follow.
    PrepareBudgets(Vec<PrefixBudget>, oneshot::Sender<View>),
    /// Enforce the prepared budgets, given the sizes of their new prefixes in that view. Reply with false if a snapshot
    /// has replaced the state since, so that they must be prepared again.
    EnforceBudgets(Budgets, oneshot::Sender<bool>),
    /// Reply once all earlier inputs are applied and published.
    Ping(oneshot::Sender<()>),
    /// Commit what is applied, and stop.
    Stop,
}

/// A job for `commit_thread`. `apply_thread` sends one job at a time.
pub(crate) enum CommitJob {
    /// Make changes durable.
    Commit {
        batch: Batch,
        /// The log must be durable up to this index first.
        log_index: Index,
        /// Whether the state is about to be copied.
        is_for_copy: bool,
        /// A new index checkpoint for the database to name.
        checkpoint: Option<CheckpointId>,
    },
    /// Continue a defrag pass with a commit that writes about this many pages.
    Defrag(DefragPass, u64),
    /// Replace the database by renaming this file, which was received from a leader.
    Replace(PathBuf),
}

/// The result of a job.
pub(crate) struct JobResult {
    /// The newest durable state.
    pub committed: Committed,
    /// The defrag pass that was continued.
    pub defrag: Option<DefragPass>,
    /// How long the disk was busy with the job.
    pub took: Duration,
}
