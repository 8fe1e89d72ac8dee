//! Starting a new cluster, and starting from invalid states.

use consensus::ConsensusError::{
    AppliedOutOfRange, CommitOutOfRange, EntryTerm, Gap, InvalidMembers, InvalidTicks, OutOfRange, ReservedId,
    SkippedConfiguration,
};
use consensus::{
    ConfState, Entry, EntryKind, HardState, Index, InitialState, Node, NodeId, Options, Role, SnapshotMark, Term,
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
    assert_eq!((status.leader, status.vote), (Some(NodeId(1)), Some(NodeId(1))));
    assert_eq!((status.commit, status.applied), (Index(2), Index(2)));
    assert!(member.applied[1].data.is_empty(), "the first entry of a term is empty");

    member.node.propose(text("first")).unwrap();
    member.run_until_idle();
    let last = member.applied.last().unwrap();
    assert_eq!((last.index, last.term, &last.data), (Index(3), Term(2), &text("first")));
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
    let mut initial = valid_state();
    initial.hard_state.commit = Index(2);
    let node = Node::new(&applied_at(3), initial).unwrap();
    assert_eq!(node.status().commit, Index(3));
    assert_eq!(node.status().applied, Index(3));
}

#[test]
fn torn_hard_state_takes_term_from_last_entry() {
    let mut initial = valid_state();
    initial.hard_state.term = Term(1);
    initial.hard_state.vote = NodeId(1);
    let status = Node::new(&applied_at(2), initial).unwrap().status();
    assert_eq!((status.term, status.vote), (Term(3), None));
}

#[test]
fn inconsistent_initial_state_is_rejected() {
    let refused = |corrupt: fn(&mut InitialState)| {
        let mut initial = valid_state();
        corrupt(&mut initial);
        Node::new(&applied_at(2), initial).err()
    };
    assert!(refused(|_| {}).is_none());
    let error = refused(|it| it.entries[1].index = Index(5));
    assert!(matches!(error, Some(Gap { .. })), "{error:?}");
    let error = refused(|it| it.entries[0].index = Index(4));
    assert!(matches!(error, Some(Gap { .. })), "{error:?}");
    let error = refused(|it| it.entries[0].term = Term(9));
    assert!(matches!(error, Some(EntryTerm { .. })), "{error:?}");
    let error = refused(|it| it.entries[1].term = Term(u64::MAX));
    assert!(matches!(error, Some(EntryTerm { .. })), "{error:?}");
    let error = refused(|it| it.hard_state.commit = Index(5));
    assert!(matches!(error, Some(CommitOutOfRange { .. })), "{error:?}");
    let error = refused(|it| it.hard_state.commit = Index(1));
    assert!(matches!(error, Some(CommitOutOfRange { .. })), "{error:?}");
    let error = refused(|it| it.hard_state.term = Term(u64::MAX));
    assert!(matches!(error, Some(OutOfRange { .. })), "{error:?}");
    let error = refused(|it| it.snapshot.conf_state.voters.clear());
    assert!(matches!(error, Some(InvalidMembers { .. })), "{error:?}");
    let error = refused(|it| it.snapshot.conf_state.learners.push(NodeId(1)));
    assert!(matches!(error, Some(InvalidMembers { .. })), "{error:?}");
}

#[test]
fn an_applied_index_outside_the_log_is_refused() {
    for applied in [1, 5, u64::MAX] {
        let found = Node::new(&applied_at(applied), valid_state()).err();
        assert!(matches!(found, Some(AppliedOutOfRange { .. })), "{applied}: {found:?}");
    }
}

#[test]
fn startup_fails_if_applied_index_skips_a_conf_change() {
    let found = Node::new(&applied_at(1), Disk::bootstrapped(&[1]).initial()).err();
    assert!(matches!(found, Some(SkippedConfiguration { .. })), "{found:?}");
}

#[test]
fn reserved_node_ids_and_invalid_tick_settings_are_rejected() {
    for id in [0, u64::MAX, u64::MAX - 1] {
        let found = Node::new(&options(id, 0), InitialState::default()).err();
        assert!(matches!(found, Some(ReservedId(_))), "{id}: {found:?}");
    }
    for (election, heartbeat) in [(1, 1), (10, 0), (0, 0), (3, 5)] {
        let mut start = options(1, 0);
        (start.election_ticks, start.heartbeat_ticks) = (election, heartbeat);
        let found = Node::new(&start, InitialState::default()).err();
        assert!(matches!(found, Some(InvalidTicks { .. })), "{election}/{heartbeat}");
    }
}

fn applied_at(index: u64) -> Options {
    Options {
        applied: Index(index),
        ..options(1, 0)
    }
}

/// A state with a snapshot at index 2, followed by entries 3 and 4. Entry 3 is committed.
fn valid_state() -> InitialState {
    let entry = |index, term| Entry {
        kind: EntryKind::Normal,
        term: Term(term),
        index: Index(index),
        data: text("x"),
    };
    let conf_state = ConfState::new(vec![NodeId(1)], vec![]);
    InitialState {
        hard_state: HardState {
            term: Term(3),
            vote: NodeId(1),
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
