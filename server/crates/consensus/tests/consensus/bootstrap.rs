//! Starting a new cluster, and starting from invalid states.

use consensus::{
    ConfState, ConsensusError, Entry, EntryKind, HardState, Index, InitialState, Node, NodeId,
    Role, SnapshotMark, Term,
};

use crate::member::{Disk, Member, options, text};

#[test]
fn new_single_node_cluster_leads_in_term_2() {
    let mut member = Member::start(1, 0, Disk::bootstrapped(&[1]));
    assert_eq!(member.node.status().voters, []);
    member.run_until_idle();
    assert_eq!(member.applied.len(), 1);
    assert_eq!(member.members.voters, [NodeId(1)]);

    member.node.campaign();
    member.run_until_idle();
    let status = member.node.status();
    assert_eq!((status.role, status.term), (Role::Leader, Term(2)));
    assert_eq!(
        (status.leader, status.vote),
        (Some(NodeId(1)), Some(NodeId(1)))
    );
    assert_eq!((status.commit, status.applied), (Index(2), Index(2)));
    assert!(
        member.applied[1].data.is_empty(),
        "the first entry of a term is empty"
    );

    member.node.propose(text("first")).unwrap();
    member.run_until_idle();
    let last = member.applied.last().unwrap();
    assert_eq!(
        (last.index, last.term, &last.data),
        (Index(3), Term(2), &text("first"))
    );
}

#[test]
fn sole_voter_is_elected_on_timeout() {
    let mut member = Member::start(1, 0, Disk::bootstrapped(&[1]));
    member.run_until_idle();
    for _ in 0..20 {
        member.node.tick();
        member.run_until_idle();
    }
    assert_eq!(member.node.status().role, Role::Leader);
}

#[test]
fn node_outside_configuration_never_campaigns() {
    let mut node = Node::new(&options(1, 0), InitialState::default()).unwrap();
    node.campaign();
    for _ in 0..100 {
        node.tick();
    }
    assert_eq!(node.status().role, Role::Follower);
    assert_eq!(node.status().term, Term(0));
    assert!(node.next_work().is_none());
}

#[test]
fn no_election_with_unapplied_conf_changes() {
    let mut node = Node::new(&options(1, 0), Disk::bootstrapped(&[1]).initial()).unwrap();
    node.campaign();
    assert_eq!(node.status().role, Role::Follower);
}

#[test]
fn a_commit_index_behind_the_applied_index_is_raised() {
    // A power loss may lose the latest commit index, because a change of only the commit index does not cause a sync.
    let mut start = options(1, 0);
    start.applied = Index(3);
    let mut initial = valid_state();
    initial.hard_state.commit = Index(2);
    let node = Node::new(&start, initial).unwrap();
    assert_eq!(node.status().commit, Index(3));
    assert_eq!(node.status().applied, Index(3));
}

#[test]
fn torn_hard_state_takes_term_from_last_entry() {
    let mut initial = valid_state();
    initial.hard_state.term = Term(1);
    initial.hard_state.vote = 1;
    let status = Node::new(&options_applied_at_2(), initial)
        .unwrap()
        .status();
    assert_eq!((status.term, status.vote), (Term(3), None));
}

#[test]
fn inconsistent_initial_state_is_rejected() {
    type Corrupt = fn(&mut InitialState);
    type Expected = fn(&ConsensusError) -> bool;
    let refused = |corrupt: Corrupt| {
        let mut initial = valid_state();
        corrupt(&mut initial);
        Node::new(&options_applied_at_2(), initial).err()
    };
    assert!(refused(|_| {}).is_none());
    let cases: [(Corrupt, Expected); 9] = [
        (
            |i| i.entries[1].index = Index(5),
            |e| matches!(e, ConsensusError::Gap { .. }),
        ),
        (
            |i| i.entries[0].index = Index(4),
            |e| matches!(e, ConsensusError::Gap { .. }),
        ),
        (
            |i| i.entries[0].term = Term(9),
            |e| matches!(e, ConsensusError::EntryTerm { .. }),
        ),
        (
            |i| i.entries[1].term = Term(u64::MAX),
            |e| matches!(e, ConsensusError::EntryTerm { .. }),
        ),
        (
            |i| i.hard_state.commit = Index(5),
            |e| matches!(e, ConsensusError::CommitOutOfRange { .. }),
        ),
        (
            |i| i.hard_state.commit = Index(1),
            |e| matches!(e, ConsensusError::CommitOutOfRange { .. }),
        ),
        (
            |i| i.hard_state.term = Term(u64::MAX),
            |e| matches!(e, ConsensusError::OutOfRange { .. }),
        ),
        (
            |i| i.snapshot.conf_state.voters.clear(),
            |e| matches!(e, ConsensusError::InvalidMembers { .. }),
        ),
        (
            |i| i.snapshot.conf_state.learners.push(NodeId(1)),
            |e| matches!(e, ConsensusError::InvalidMembers { .. }),
        ),
    ];
    for (number, (corrupt, expected)) in cases.into_iter().enumerate() {
        let found = refused(corrupt);
        assert!(
            found.as_ref().is_some_and(expected),
            "case {number}: {found:?}"
        );
    }
}

#[test]
fn an_applied_index_outside_the_log_is_refused() {
    for applied in [Index(1), Index(5), Index(u64::MAX)] {
        let mut start = options(1, 0);
        start.applied = applied;
        let found = Node::new(&start, valid_state()).err();
        assert!(
            matches!(found, Some(ConsensusError::AppliedOutOfRange { .. })),
            "{applied}: {found:?}"
        );
    }
}

#[test]
fn startup_fails_if_applied_index_skips_a_conf_change() {
    let mut start = options(1, 0);
    start.applied = Index(1);
    let found = Node::new(&start, Disk::bootstrapped(&[1]).initial()).err();
    assert!(
        matches!(found, Some(ConsensusError::SkippedConfiguration { .. })),
        "{found:?}"
    );
}

#[test]
fn reserved_node_ids_and_invalid_tick_settings_are_rejected() {
    for id in [0, u64::MAX, u64::MAX - 1] {
        let found = Node::new(&options(id, 0), InitialState::default()).err();
        assert!(
            matches!(found, Some(ConsensusError::ReservedId(_))),
            "{id}: {found:?}"
        );
    }
    for (election, heartbeat) in [(1, 1), (10, 0), (0, 0), (3, 5)] {
        let mut start = options(1, 0);
        (start.election_ticks, start.heartbeat_ticks) = (election, heartbeat);
        let found = Node::new(&start, InitialState::default()).err();
        assert!(
            matches!(found, Some(ConsensusError::InvalidTicks { .. })),
            "{election}/{heartbeat}"
        );
    }
}

fn options_applied_at_2() -> consensus::Options {
    let mut start = options(1, 0);
    start.applied = Index(2);
    start
}

/// A state with a snapshot at index 2, followed by entries 3 and 4. Entry 3 is committed.
fn valid_state() -> InitialState {
    let entry = |index, term| Entry {
        kind: EntryKind::Normal,
        term: Term(term),
        index: Index(index),
        data: text("x"),
    };
    let conf_state = ConfState {
        voters: vec![NodeId(1)],
        learners: vec![],
    };
    InitialState {
        hard_state: HardState {
            term: Term(3),
            vote: 1,
            commit: Index(3),
        },
        snapshot: SnapshotMark {
            index: Index(2),
            term: Term(2),
            conf_state,
        },
        entries: vec![entry(3, 2), entry(4, 3)],
    }
}
