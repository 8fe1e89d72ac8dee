//! Validates the options and the recovered state before a node starts.

use raft_types::{ConfState, EntryKind, Index};

use super::{InitialState, Options};
use crate::error::ConsensusError;
use crate::log::INDEX_MAX;

pub(super) fn check_options(options: &Options) -> Result<(), ConsensusError> {
    if !options.id.is_valid() {
        return Err(ConsensusError::ReservedId(options.id));
    }
    let (election, heartbeat) = (options.election_ticks, options.heartbeat_ticks);
    if heartbeat == 0 || election <= heartbeat || election > u32::MAX as usize {
        return Err(ConsensusError::InvalidTicks { election, heartbeat });
    }
    Ok(())
}

pub(super) fn check_initial(options: &Options, initial: &InitialState) -> Result<(), ConsensusError> {
    let InitialState {
        hard_state,
        snapshot,
        entries,
    } = initial;
    check_members(snapshot.index, &snapshot.conf_state)?;
    let (mut index, mut term) = (snapshot.index, snapshot.term);
    for entry in entries {
        if entry.index.0 != index.0 + 1 {
            return Err(ConsensusError::Gap {
                after: index,
                found: entry.index,
            });
        }
        if entry.term < term || entry.index.0 >= INDEX_MAX || entry.term.0 >= INDEX_MAX {
            return Err(ConsensusError::EntryTerm {
                index: entry.index,
                term: entry.term,
            });
        }
        (index, term) = (entry.index, entry.term);
    }
    let last = index;
    if hard_state.term.0 >= INDEX_MAX || snapshot.index.0 >= INDEX_MAX {
        return Err(ConsensusError::OutOfRange {
            term: hard_state.term,
            index: snapshot.index,
        });
    }
    let commit = hard_state.commit;
    if commit < snapshot.index || commit > last {
        return Err(ConsensusError::CommitOutOfRange {
            commit,
            snapshot: snapshot.index,
            last,
        });
    }
    let applied = options.applied;
    if applied < snapshot.index || applied > last {
        return Err(ConsensusError::AppliedOutOfRange {
            applied,
            snapshot: snapshot.index,
            last,
        });
    }
    Ok(())
}

pub(super) fn check_members(index: Index, members: &ConfState) -> Result<(), ConsensusError> {
    if let Some(reason) = members.validation_error() {
        return Err(ConsensusError::InvalidMembers { index, reason });
    }
    if index > Index(0) && members.voters.is_empty() {
        let reason = "it has no voter".to_owned();
        return Err(ConsensusError::InvalidMembers { index, reason });
    }
    Ok(())
}

/// Checks that there is no configuration change between the snapshot and the applied index. Entries in that range are
/// not delivered again, so the node would miss such a change and start with the wrong configuration.
pub(super) fn check_skipped(options: &Options, initial: &InitialState) -> Result<(), ConsensusError> {
    let applied = options.applied;
    let mut skipped = initial.entries.iter().take_while(|entry| entry.index <= applied);
    match skipped.find(|entry| entry.kind != EntryKind::Normal) {
        Some(entry) => Err(ConsensusError::SkippedConfiguration {
            index: entry.index,
            applied,
        }),
        None => Ok(()),
    }
}
