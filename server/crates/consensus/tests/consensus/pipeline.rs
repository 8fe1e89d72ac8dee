//! Proposals: order, durability and limits.

use bytes::Bytes;
use consensus::{
    ConfigurationChangeKind, ENTRY_BYTES_MAX, Index, Node, NodeId, ProposeError, ReadContext, ReadError, ReadReady,
    Role, UNAPPLIED_ENTRIES_MAX,
};

use crate::member::{Disk, Member, change, options, text};

#[test]
fn entries_are_not_committed_before_they_are_durable() {
    let mut member = Member::single_leader();
    member.node.propose(text("a")).unwrap();
    member.node.propose(text("b")).unwrap();
    let work = member.node.next_work().unwrap();
    assert!(work.must_sync);
    assert_eq!(work.entries.len(), 2, "a work has all pending entries");
    assert_eq!(work.committed, []);
    assert_eq!(member.node.next_work(), None, "an unfinished write commits nothing");

    member.node.persisted(work.number);
    let next = member.node.next_work().unwrap();
    assert_eq!(next.committed, work.entries);
    assert!(!next.must_sync, "a commit index alone need not be synced");
    assert_eq!(next.hard_state.unwrap().commit, work.entries[1].index);
}

#[test]
fn pipelined_writes_commit_in_order() {
    let mut member = Member::single_leader();
    let mut works = Vec::new();
    for round in 0..3 {
        member.node.propose(text(format!("{round}"))).unwrap();
        works.push(member.node.next_work().unwrap());
    }
    member.node.persisted(works[0].number);
    assert_eq!(member.node.next_work().unwrap().committed, works[0].entries);
    // If the third work is durable, so is the second.
    member.node.persisted(works[2].number);
    let committed = member.node.next_work().unwrap().committed;
    assert_eq!(committed, [works[1].entries.clone(), works[2].entries.clone()].concat());
}

#[test]
fn proposal_payload_is_committed_without_copying() {
    let mut member = Member::single_leader();
    let data = Bytes::from(vec![7u8; 1 << 20]);
    member.node.propose(data.clone()).unwrap();
    let work = member.node.next_work().unwrap();
    assert_eq!(work.entries[0].data.as_ptr(), data.as_ptr());
    member.node.persisted(work.number);
    assert_eq!(
        member.node.next_work().unwrap().committed[0].data.as_ptr(),
        data.as_ptr()
    );
}

#[test]
fn invalid_proposals_are_rejected_immediately() {
    let mut idle = Node::new(&options(1, 0), Disk::bootstrapped(&[1]).initial()).unwrap();
    assert_eq!(idle.propose(text("x")), Err(ProposeError::NoLeader));

    let mut member = Member::single_leader();
    assert_eq!(member.node.propose(Bytes::new()), Err(ProposeError::Empty));
    let bytes = ENTRY_BYTES_MAX + 1;
    let large = Bytes::from(vec![0; bytes]);
    assert_eq!(member.node.propose(large), Err(ProposeError::TooLarge { bytes }));
    let reserved = change(ConfigurationChangeKind::AddNode, u64::MAX);
    let refused = member.node.propose_configuration(&reserved);
    assert_eq!(refused, Err(ProposeError::ReservedId(NodeId(u64::MAX))));
}

#[test]
fn proposals_are_rejected_while_too_many_entries_are_unapplied() {
    let mut member = Member::single_leader();
    let mut last = Index(0);
    for round in 0..=UNAPPLIED_ENTRIES_MAX {
        member.node.propose(text(format!("{round}"))).unwrap();
        let work = member.node.next_work().unwrap();
        member.node.persisted(work.number);
        last = work.entries[0].index;
    }
    while let Some(work) = member.node.next_work() {
        member.node.persisted(work.number);
    }
    let entries = UNAPPLIED_ENTRIES_MAX + 1;
    assert_eq!(
        member.node.propose(text("x")),
        Err(ProposeError::TooManyUnapplied { entries })
    );
    member.node.applied(last);
    assert_eq!(member.node.propose(text("x")), Ok(()));
}

#[test]
fn unapplied_bytes_are_bounded() {
    let mut member = Member::single_leader();
    let data = Bytes::from(vec![0u8; ENTRY_BYTES_MAX]);
    let refused = (0..100).find_map(|_| {
        let refused = member.node.propose(data.clone()).err();
        while let Some(work) = member.node.next_work() {
            member.node.persisted(work.number);
        }
        refused
    });
    assert!(
        matches!(refused, Some(ProposeError::TooManyUnappliedBytes { .. })),
        "{refused:?}"
    );
    member.node.applied(member.node.status().commit);
    assert_eq!(member.node.propose(text("x")), Ok(()));
}

#[test]
fn unsynced_bytes_are_bounded() {
    let mut member = Member::single_leader();
    let data = Bytes::from(vec![0u8; ENTRY_BYTES_MAX]);
    let refused = (0..100).find_map(|_| member.node.propose(data.clone()).err());
    assert_eq!(refused, Some(ProposeError::DiskBacklog));
    member.run_until_idle();
    assert_eq!(member.node.propose(text("x")), Ok(()));
}

#[test]
fn single_member_keeps_no_applied_entries() {
    let mut member = Member::single_leader();
    for round in 0..1_000 {
        member.node.propose(text(format!("{round}"))).unwrap();
    }
    member.run_until_idle();
    let status = member.node.status();
    assert_eq!(status.applied, status.last_index);
    assert_eq!((status.log_bytes, status.first_index.0), (0, status.last_index.0 + 1));
    member.node.propose(text("after")).unwrap();
    member.run_until_idle();
    assert_eq!(member.applied.last().unwrap().data, text("after"));
}

#[test]
fn only_applied_entries_can_be_compacted() {
    let mut member = Member::start(1, 0, Disk::bootstrapped(&[1, 2]));
    member.run_until_idle();
    assert_eq!(member.node.status().first_index, Index(1));
    assert_eq!(member.node.compact_log(Index(1)), Index(1));
    assert_eq!(member.node.status().first_index, Index(2));
    assert_eq!(member.node.compact_log(Index(100)), Index(2));
    assert_eq!(member.node.compact_log(Index(0)), Index(2));
}

#[test]
fn read_returns_commit_index_and_context() {
    let mut member = Member::single_leader();
    member.node.propose(text("a")).unwrap();
    member.run_until_idle();
    let commit = member.node.status().commit;
    member.node.read_index(ReadContext(77)).unwrap();
    let work = member.node.next_work().unwrap();
    assert_eq!(
        work.reads,
        [ReadReady {
            context: ReadContext(77),
            index: commit
        }]
    );
}

#[test]
fn new_leader_rejects_reads_until_first_commit() {
    let mut member = Member::start(1, 0, Disk::bootstrapped(&[1]));
    member.run_until_idle();
    assert_eq!(member.node.read_index(ReadContext(1)), Err(ReadError::NoLeader));
    member.node.campaign();
    assert_eq!(member.node.status().role, Role::Leader);
    assert_eq!(member.node.read_index(ReadContext(2)), Err(ReadError::NothingCommitted));
    member.run_until_idle();
    assert_eq!(member.node.read_index(ReadContext(3)), Ok(()));
}

#[test]
fn second_conf_change_is_rejected_while_first_is_pending() {
    let mut member = Member::single_leader();
    let learner = change(ConfigurationChangeKind::AddLearnerNode, 2);
    member.node.propose_configuration(&learner).unwrap();
    let second = member.node.propose_configuration(&learner);
    assert_eq!(second, Err(ProposeError::ConfigurationPending));
    member.run_until_idle();
    assert_eq!(member.members.learners, [NodeId(2)]);
    let update = change(ConfigurationChangeKind::UpdateNode, 2);
    member.node.propose_configuration(&update).unwrap();
    member.run_until_idle();
    assert_eq!(
        member.members.learners,
        [NodeId(2)],
        "an update does not change the configuration"
    );
    assert_eq!(member.members.voters, [NodeId(1)]);
}

#[test]
fn the_last_voter_cannot_be_removed_and_a_rejected_change_has_no_effect() {
    let mut member = Member::single_leader();
    let removal = change(ConfigurationChangeKind::RemoveNode, 1);
    assert!(member.node.apply_configuration(Some(&removal)).is_err());
    let members = member.node.apply_configuration(None).unwrap();
    assert_eq!(members.voters, [NodeId(1)]);
    let zero_id = change(ConfigurationChangeKind::AddNode, 0);
    assert_eq!(member.node.apply_configuration(Some(&zero_id)).unwrap(), members);
    assert_eq!(member.node.propose(text("x")), Ok(()));
}
