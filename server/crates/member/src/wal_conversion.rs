//! Conversions between the types of consensus, the state machine and the WAL.

use consensus::{ConfState, ConfigurationChange, Entry, EntryKind, HardState, NodeId, SnapshotMark};
use state_machine::{LogStart, LoggedEntry, MemberId, Members, StateMachine, decode_member_change};
use storage::raft_snapshot::RaftSnapshot;
use storage::wal;

/// Converts an entry to the log's format.
#[must_use]
pub fn to_wal_entry(entry: &Entry) -> wal::Entry {
    wal::Entry {
        kind: match entry.kind {
            EntryKind::Normal => wal::EntryKind::Normal,
            EntryKind::ConfigurationChange => wal::EntryKind::ConfChange,
            EntryKind::ConfigurationChangeV2 => wal::EntryKind::ConfChangeV2,
        },
        term: wal::Term(entry.term.0),
        index: wal::Index(entry.index.0),
        data: entry.data.clone(),
    }
}

/// Converts a WAL entry to a consensus entry.
#[must_use]
pub fn from_wal_entry(entry: &wal::Entry) -> Entry {
    Entry {
        kind: match entry.kind {
            wal::EntryKind::Normal => EntryKind::Normal,
            wal::EntryKind::ConfChange => EntryKind::ConfigurationChange,
            wal::EntryKind::ConfChangeV2 => EntryKind::ConfigurationChangeV2,
        },
        term: consensus::Term(entry.term.0),
        index: consensus::Index(entry.index.0),
        data: entry.data.clone(),
    }
}

/// Converts a hard state to the log's format.
#[must_use]
pub fn to_wal_state(state: HardState) -> wal::HardState {
    wal::HardState {
        term: wal::Term(state.term.0),
        vote: wal::NodeId(state.vote),
        commit: wal::Index(state.commit.0),
    }
}

/// Converts a WAL hard state to a consensus hard state.
#[must_use]
pub fn from_wal_state(state: wal::HardState) -> HardState {
    HardState {
        term: consensus::Term(state.term.0),
        vote: state.vote.0,
        commit: consensus::Index(state.commit.0),
    }
}

/// Converts a configuration to the log's format.
#[must_use]
pub fn to_wal_conf_state(configuration: &ConfState) -> wal::ConfState {
    let ids = |ids: &[NodeId]| ids.iter().map(|id| wal::NodeId(id.0)).collect();
    wal::ConfState {
        voters: ids(&configuration.voters),
        learners: ids(&configuration.learners),
        ..wal::ConfState::default()
    }
}

/// The position of a raft snapshot in the log, and the configuration at that position.
#[must_use]
pub fn to_snapshot_mark(snapshot: Option<&RaftSnapshot>) -> SnapshotMark {
    let Some(snapshot) = snapshot else {
        return SnapshotMark::default();
    };
    let ids = |ids: &[wal::NodeId]| ids.iter().map(|id| NodeId(id.0)).collect();
    SnapshotMark {
        index: consensus::Index(snapshot.index.0),
        term: consensus::Term(snapshot.term.0),
        conf_state: ConfState {
            voters: ids(&snapshot.conf_state.voters),
            learners: ids(&snapshot.conf_state.learners),
        },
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
    ConfState {
        voters: ids(false),
        learners: ids(true),
    }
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
