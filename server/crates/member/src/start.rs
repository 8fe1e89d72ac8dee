//! Starts consensus from the contents of a data directory.

use consensus::{ConfState, ConsensusError, Index, InitialState, Node, Options};
use state_machine::StateMachine;

use crate::membership::to_conf_state;

/// Starts consensus after the last entry applied to the database, ignoring `options.applied`. Also returns the cluster
/// membership as of that entry.
///
/// # Errors
/// When the log is inconsistent.
pub fn start_consensus(
    mut options: Options,
    initial: InitialState,
    machine: &StateMachine,
) -> Result<(Node, ConfState), ConsensusError> {
    let snapshot = initial.snapshot.index;
    options.applied = Index(machine.members_applied()).max(snapshot);

    // The applied entries after the snapshot may have changed the members, and are not applied again.
    if options.applied > snapshot {
        let members = to_conf_state(&machine.members());
        let node = Node::resume(&options, initial, &members)?;
        return Ok((node, members));
    }

    let members = initial.snapshot.conf_state.clone();
    Ok((Node::new(&options, initial)?, members))
}
