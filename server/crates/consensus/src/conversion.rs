//! Conversions from and to the types of the raft crate.

use raft::eraftpb;
use raft_types::{ConfState, Entry, EntryKind, HardState, Index, NodeId, Term};

use crate::log::reveal_conf_change;

pub(crate) trait RaftConversion {
    type Raft;

    fn from_raft(value: Self::Raft) -> Self;
    fn to_raft(&self) -> Self::Raft;
}

impl RaftConversion for Entry {
    type Raft = eraftpb::Entry;

    fn from_raft(mut entry: eraftpb::Entry) -> Entry {
        reveal_conf_change(&mut entry);
        let kind = match entry.entry_type {
            eraftpb::EntryType::EntryNormal => EntryKind::Normal,
            eraftpb::EntryType::EntryConfChange => EntryKind::ConfChange,
            eraftpb::EntryType::EntryConfChangeV2 => EntryKind::ConfChangeV2,
        };
        Entry {
            kind,
            term: Term(entry.term),
            index: Index(entry.index),
            data: entry.data,
        }
    }

    fn to_raft(&self) -> eraftpb::Entry {
        eraftpb::Entry {
            entry_type: match self.kind {
                EntryKind::Normal => eraftpb::EntryType::EntryNormal,
                EntryKind::ConfChange => eraftpb::EntryType::EntryConfChange,
                EntryKind::ConfChangeV2 => eraftpb::EntryType::EntryConfChangeV2,
            },
            term: self.term.0,
            index: self.index.0,
            data: self.data.clone(),
            ..Default::default()
        }
    }
}

impl RaftConversion for HardState {
    type Raft = eraftpb::HardState;

    fn from_raft(state: eraftpb::HardState) -> HardState {
        HardState {
            term: Term(state.term),
            vote: NodeId(state.vote),
            commit: Index(state.commit),
        }
    }

    fn to_raft(&self) -> eraftpb::HardState {
        eraftpb::HardState {
            term: self.term.0,
            vote: self.vote.0,
            commit: self.commit.0,
            ..Default::default()
        }
    }
}

impl RaftConversion for ConfState {
    type Raft = eraftpb::ConfState;

    fn to_raft(&self) -> eraftpb::ConfState {
        let mut state = eraftpb::ConfState::default();
        state.set_voters(self.voters.iter().map(|id| id.0).collect());
        state.set_learners(self.learners.iter().map(|id| id.0).collect());
        state
    }

    fn from_raft(state: eraftpb::ConfState) -> ConfState {
        let ascending = |ids: &[u64]| {
            let mut ids: Vec<NodeId> = ids.iter().copied().map(NodeId).collect();
            ids.sort_unstable();
            ids
        };
        ConfState::new(ascending(&state.voters), ascending(&state.learners))
    }
}

/// `None` for the ID that means "no member".
pub(crate) fn optional_id(id: u64) -> Option<NodeId> {
    (id != raft::INVALID_ID).then_some(NodeId(id))
}
