//! Fatal errors of a running member.

use mvcc::MvccError;
use state_machine::StateMachineError;
use storage::{DAMAGE_ADVICE, StorageError, without_advice};

/// Replaces [`DAMAGE_ADVICE`] while [`member::Origin::is_unconfirmed_restore`].
pub(crate) const RESTORE_ADVICE: &str = "this member was restored from a backup, and the members may have begun from \
    different data. Keep its data. If the others serve the right data, add this member again. Otherwise stop all members, \
    and restore all of them from one file with the same --bump-revision. \
    If they already were, remove the file member/restored from the data directory, and start again";

/// Why a thread, and so the member, stopped unexpectedly.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NodeFailure {
    /// The disk failed, or its data is invalid.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The state machine failed.
    #[error(transparent)]
    State(#[from] StateMachineError),
    /// The data directory lacks entries that this member has acknowledged. The question is etcd's.
    #[error(
        "this member has lost entries that it had acknowledged: {0}. Was the raft log corrupted, truncated, or \
         lost? An empty or older data directory may also lack votes, so it is not safe to use. Either put \
         its latest data directory back, or run `provision recover`. By hand: `etcdctl member remove`, \
         `etcdctl member add`, empty the data directory, which still has the old member id, and start again with \
         --initial-cluster-state=existing"
    )]
    LogLost(consensus::EnvelopeError),
    /// The leader lacks entries that this member has committed. This is not damage.
    #[error("{0}")]
    Diverged(String),
    /// The scrub has found damage, and a majority can continue without this member.
    #[error("this member is damaged: {0}; {DAMAGE_ADVICE}")]
    Outvoted(String),
    /// A restored member differs from the others. This is not damage: it may be the only one with the right data.
    #[error("{0}; {RESTORE_ADVICE}")]
    RestoreDiffers(String),
    /// The cluster has removed this member.
    #[error(
        "the member has been permanently removed from the cluster; remove its data directory before \
         it joins again"
    )]
    Removed,
    /// A bug in Holdfast.
    #[error("{thread} broke an invariant and panicked; the log lines above show where")]
    Panic {
        /// The thread's name.
        thread: &'static str,
    },
}

impl NodeFailure {
    /// What this failure means for a restored member that has never agreed with the others.
    pub(crate) fn after_restore(self) -> NodeFailure {
        match self {
            NodeFailure::Outvoted(difference) => NodeFailure::RestoreDiffers(difference),
            NodeFailure::LogLost(difference) => NodeFailure::RestoreDiffers(difference.to_string()),
            other => other,
        }
    }

    /// Describes the damage if the next start might not find it.
    pub(crate) fn silent_damage(&self) -> Option<String> {
        match self {
            NodeFailure::Outvoted(damage) => Some(damage.clone()),
            NodeFailure::State(StateMachineError::Mvcc(
                error @ (MvccError::ChangedKey { .. }
                | MvccError::MissingRecord { .. }
                | MvccError::ChangedRecord { .. }),
            )) => Some(without_advice(&error.to_string()).to_owned()),
            _ => None,
        }
    }

    /// Whether only the database has failed, so that consensus can still transfer the leadership.
    pub(crate) fn is_of_database(&self) -> bool {
        matches!(
            self,
            NodeFailure::State(_) | NodeFailure::Outvoted(_) | NodeFailure::RestoreDiffers(_)
        )
    }

    /// Whether the disk has failed, or its data is invalid.
    pub(crate) fn is_of_data(&self) -> bool {
        matches!(
            self,
            NodeFailure::Storage(_)
                | NodeFailure::State(_)
                | NodeFailure::LogLost(_)
                | NodeFailure::Outvoted(_)
                | NodeFailure::RestoreDiffers(_)
        )
    }
}
