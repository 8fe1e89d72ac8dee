//! The membership in its three forms: raft's configuration, a raft snapshot, and the state machine's member list.

use consensus::{ConfState, ConfigurationChange, NodeId, SnapshotMark};
use state_machine::{LogStart, LoggedEntry, MemberId, Members, StateMachine, decode_member_change};
use storage::raft_snapshot::RaftSnapshot;
use storage::wal;

/// The position of a raft snapshot in the log, and the configuration at that position.
#[must_use]
pub fn to_snapshot_mark(snapshot: Option<&RaftSnapshot>) -> SnapshotMark {
    let Some(snapshot) = snapshot else {
        return SnapshotMark::default();
    };
    SnapshotMark {
        index: snapshot.index,
        term: snapshot.term,
        conf_state: ConfState::new(snapshot.conf_state.voters.clone(), snapshot.conf_state.learners.clone()),
    }
}

/// Converts the member list to a raft configuration of voters and learners.
#[must_use]
pub fn to_conf_state(members: &Members) -> ConfState {
    let ids = |learner| {
        members
            .iter()
            .filter(|member| member.learner == learner)
            .map(|member| NodeId(member.id.0))
            .collect()
    };
    ConfState::new(ids(false), ids(true))
}

/// Rebuilds the state machine's member list from a raft snapshot and the entries after it; see
/// [`StateMachine::rebuild_members`]. Returns whether the list changed.
pub fn rebuild_members<'e>(
    machine: &mut StateMachine,
    snapshot: &ConfState,
    tree: &[u8],
    entries: impl IntoIterator<Item = &'e wal::Entry>,
) -> bool {
    let ids = |ids: &[NodeId]| ids.iter().map(|id| MemberId(id.0)).collect::<Vec<_>>();
    let log_start = LogStart {
        voters: &ids(&snapshot.voters),
        learners: &ids(&snapshot.learners),
        tree,
    };

    let entries = entries.into_iter().filter_map(|entry| match entry.kind {
        wal::EntryKind::Normal => Some(LoggedEntry::Command(&entry.data)),
        wal::EntryKind::ConfChange => {
            let change = ConfigurationChange::decode(&entry.data).ok()?;
            let context = change.context.unwrap_or_default();
            let change = decode_member_change(change.kind as i32, change.node_id.0, &context).ok()?;
            Some(LoggedEntry::MemberChange(change))
        }
        wal::EntryKind::ConfChangeV2 => None,
    });
    machine.rebuild_members(&log_start, entries)
}
