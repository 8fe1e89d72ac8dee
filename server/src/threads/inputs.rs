//! Messages between the threads of a member.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use consensus::{
    ConfState, ConfigurationChange, Envelope, Index, NodeId, Progress, SnapshotReceived,
};
use mvcc::Revision;
use storage::raft_snapshot::RaftSnapshot;
use storage::{Batch, Committed, Vacuum};
use tokio::sync::oneshot;

use crate::telemetry::trace::{CommittedEntries, Trace};

/// Requests to `raft_thread`.
pub(crate) enum RaftInput {
    /// Append this proposal to the log.
    Propose(Proposal),
    /// Append all of these proposals to the log.
    ProposeAll(Vec<Proposal>),
    /// Request a read index for a linearizable read.
    Read(ReadIndexSender),
    /// A raft message from another member.
    Step(Envelope),
    /// A message to the given peer could not be delivered.
    Unreachable(NodeId),
    /// The given peer's host reports that no server listens at the peer's address any more.
    PeerDown(NodeId),
    /// A snapshot for the given peer was delivered, or its transfer failed.
    SnapshotSent(NodeId, bool),
    /// Transfer leadership to the given member.
    TransferLeadership(NodeId),
    /// Report the replication progress of all members, as the leader sees it; nothing if another member leads.
    Progress(oneshot::Sender<Vec<Progress>>),
    /// `apply_thread` has applied everything that was committed, and there is no leader.
    Applied,
    /// `apply_thread` has installed the leader's snapshot at this index.
    Installed(Index),
    /// `apply_thread` has checked a configuration change: `None` if it was rejected and has no effect.
    Configuration {
        /// The change.
        change: Option<ConfigurationChange>,
        /// Receives the resulting configuration.
        reply: SyncSender<ConfState>,
    },
    /// The database holds everything up to a snapshot's index: the log before it may be removed.
    SaveSnapshot(RaftSnapshot),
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
    /// Send this member's state along with this message.
    SendSnapshot(Envelope),
    /// `commit_thread` has finished a job.
    Wake,
    /// Commit everything applied so far, and return the committed state.
    Flush(oneshot::Sender<Committed>),
    /// Truncate the log if another version of etcd would exit on it. The reply is sent once consensus has the snapshot;
    /// the sender is dropped if there is nothing to truncate.
    TruncateLog(oneshot::Sender<Committed>),
    /// Reply when the database file is as small as it can be.
    Shrink(oneshot::Sender<()>),
    /// Reply when the compaction at this revision has finished.
    AwaitCompaction(Revision, oneshot::Sender<Committed>),
    /// Reply once all earlier inputs are applied and published.
    Ping(oneshot::Sender<()>),
    /// Commit what is applied, and stop.
    Stop,
}

/// A job from `apply_thread`, which sends one at a time.
pub(crate) enum CommitJob {
    /// Make these changes durable.
    Commit(Batch),
    /// Like `Commit`, for a state that is about to be copied.
    CommitForCopy(Batch),
    /// Continue a vacuum pass with a commit that writes about this many pages.
    Vacuum(Vacuum, u64),
    /// Replace the database with this file, received from a leader, by renaming it.
    Replace(PathBuf),
}

/// The result of a job.
pub(crate) struct JobResult {
    /// The newest durable state.
    pub committed: Committed,
    /// The vacuum pass that was continued.
    pub vacuum: Option<Vacuum>,
    /// How long the disk was busy with the job.
    pub took: Duration,
}
