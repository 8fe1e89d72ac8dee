//! Fatal errors of a running member.

/// Why a thread, and so the member, stopped unexpectedly.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NodeFailure {
    /// The disk failed, or its data is invalid.
    #[error(transparent)]
    Storage(#[from] storage::StorageError),
    /// The state machine failed.
    #[error(transparent)]
    State(#[from] state_machine::StateMachineError),
    /// The data directory lacks entries that this member has acknowledged. The question is etcd's.
    #[error(
        "this member has lost entries that it had acknowledged: {0}. Was the raft log corrupted, truncated, or \
         lost? An empty or older data directory may also lack votes, so it is not safe to use. Either put \
         its latest data directory back, or run `provision replace`. By hand: `etcdctl member remove`, \
         `etcdctl member add`, empty the data directory, which still has the old member id, and start again"
    )]
    LogLost(consensus::EnvelopeError),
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
    /// Whether the next start should read the whole database. That would accept a changed key, which only the index
    /// checkpoint reveals.
    pub(crate) fn needs_full_check(&self) -> bool {
        let is_changed_key = matches!(
            self,
            NodeFailure::State(state_machine::StateMachineError::Mvcc(
                mvcc::MvccError::ChangedKey { .. }
            ))
        );
        self.is_of_data() && !is_changed_key
    }

    /// Whether the disk has failed, or its data is invalid.
    pub(crate) fn is_of_data(&self) -> bool {
        matches!(
            self,
            NodeFailure::Storage(_) | NodeFailure::State(_) | NodeFailure::LogLost(_)
        )
    }
}
