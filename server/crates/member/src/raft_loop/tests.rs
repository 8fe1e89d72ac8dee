use std::time::Duration;

use consensus::{ConfState, ConfigurationChangeKind, HardState, InitialState, Options, SnapshotMark};

use super::*;

const LOCAL_ID: NodeId = NodeId(1);

type Loop = RaftLoop<u32, &'static str>;

/// A member with an empty log and these voters; nothing is left to apply.
fn member(voters: &[u64]) -> Loop {
    let options = Options {
        id: LOCAL_ID,
        election_ticks: 10,
        heartbeat_ticks: 1,
        commit_with_entries: true,
        limits: consensus::Limits::DEFAULT,
        seed: 1,
        applied: Index(1),
    };
    let snapshot = SnapshotMark {
        index: Index(1),
        term: Term(1),
        conf_state: ConfState::new(voters.iter().map(|id| NodeId(*id)).collect(), Vec::new()),
    };
    let hard_state = HardState {
        term: Term(1),
        vote: NodeId(0),
        commit: Index(1),
    };
    let initial = InitialState {
        hard_state,
        snapshot,
        entries: Vec::new(),
    };
    let node = Node::new(&options, initial).expect("a valid log");
    let mut context = 0;
    let contexts = move || {
        context += 1;
        context
    };
    RaftLoop::new(node, ReadBatcher::new(Box::new(contexts)), 2)
}

/// Does all work; returns the effects.
fn drain_work(raft: &mut Loop) -> Effects<u32, &'static str> {
    let mut effects = Vec::new();
    loop {
        raft.process(Duration::ZERO, &|_| true, &mut effects);
        if raft.start_write(Duration::ZERO).is_none() {
            return effects;
        }
        raft.finish_write(Duration::ZERO, &|_| true, &mut effects);
    }
}

fn proposal(id: u64) -> Proposal<&'static str> {
    Proposal {
        id: RequestId(id),
        content: ProposalContent::Request(Bytes::from_static(b"x")),
        required_leader_term: None,
        trace: Some("trace"),
    }
}

fn rejections(effects: &Effects<u32, &'static str>) -> Vec<(u64, ProposalFailure)> {
    effects
        .iter()
        .filter_map(|effect| match effect {
            Effect::Reject(id, refusal) => Some((id.0, *refusal)),
            _ => None,
        })
        .collect()
}

#[test]
fn proposals_are_held_up_to_limit_without_leader() {
    let mut raft = member(&[1, 2, 3]);
    let mut effects = drain_work(&mut raft);
    for id in 1..=3 {
        raft.propose(proposal(id), &|_| true, &mut effects);
    }
    assert_eq!(rejections(&effects), [(3, ProposalFailure::NoLeader)]);
    let only_as_leader = Proposal {
        required_leader_term: Some(Term(1)),
        ..proposal(4)
    };
    effects.clear();
    raft.propose(only_as_leader, &|_| true, &mut effects);
    assert_eq!(rejections(&effects), [(4, ProposalFailure::NotLeader)]);
}

#[test]
fn sole_voter_leads_and_proposes_held_requests() {
    let mut raft = member(&[1]);
    let mut effects = Vec::new();
    raft.propose(proposal(7), &|_| true, &mut effects);
    assert!(effects.is_empty(), "there is no leader yet");
    let effects = drain_work(&mut raft);
    let has_effect = |predicate: fn(&Effect<u32, &'static str>) -> bool| effects.iter().any(predicate);
    assert!(has_effect(|it| matches!(it, Effect::Proposed("trace"))));
    assert!(has_effect(
        |it| matches!(it, Effect::Status { now, before: None } if now.leader == Some(LOCAL_ID))
    ));
    let proposed = effects
        .iter()
        .filter_map(|effect| match effect {
            Effect::Apply(entries) => Some(entries),
            _ => None,
        })
        .flatten()
        .filter(|entry| entry.data == b"x"[..]);
    assert_eq!(proposed.count(), 1);
}

#[test]
fn reads_are_confirmed_during_a_write() {
    let mut raft = member(&[1]);
    let mut effects = drain_work(&mut raft);
    raft.propose(proposal(1), &|_| true, &mut effects);
    raft.process(Duration::ZERO, &|_| true, &mut effects);
    assert!(raft.start_write(Duration::ZERO).is_some());
    effects.clear();
    for reader in [1, 2] {
        raft.read(reader);
        raft.process(Duration::ZERO, &|_| true, &mut effects);
    }
    let readers = effects.iter().filter_map(|effect| match effect {
        Effect::ReadIndexReady(readers, index) => Some((readers.clone(), *index)),
        Effect::Apply(_) => panic!("the only voter's entry is not durable yet"),
        _ => None,
    });
    let expected = [(vec![1], Index(2)), (vec![2], Index(2))];
    assert_eq!(readers.collect::<Vec<_>>(), expected);
}

fn local_reads(effects: &Effects<u32, &'static str>) -> Vec<Option<Index>> {
    effects
        .iter()
        .filter_map(|effect| match effect {
            Effect::LocalReads(from) => Some(*from),
            _ => None,
        })
        .collect()
}

/// [L6]
#[test]
fn sole_member_stops_skipping_read_index_once_a_conf_change_is_proposed() {
    let mut raft = member(&[1]);
    assert_eq!(local_reads(&drain_work(&mut raft)), [Some(Index(2))]);
    let change = |kind| ConfigurationChange {
        id: 0,
        kind,
        node_id: NodeId(2),
        context: None,
    };
    let mut index = 2;
    for (kind, on_proposal, on_apply) in [
        (ConfigurationChangeKind::AddLearnerNode, &[None][..], &[][..]),
        (ConfigurationChangeKind::RemoveNode, &[], &[Some(Index(4))]),
    ] {
        let mut effects = Vec::new();
        let proposal = Proposal {
            content: ProposalContent::Configuration(change(kind)),
            ..proposal(index)
        };
        raft.propose(proposal, &|_| true, &mut effects);
        raft.process(Duration::ZERO, &|_| true, &mut effects);
        assert_eq!(local_reads(&effects), on_proposal, "before it is written");
        assert_eq!(local_reads(&drain_work(&mut raft)), []);
        index += 1;
        let applied = raft.apply_configuration(Some(&change(kind)));
        applied.expect("a voter is left");
        raft.applied(Index(index), &mut effects);
        assert_eq!(local_reads(&drain_work(&mut raft)), on_apply);
    }
}

#[test]
fn reads_do_not_wait_with_the_next_round() {
    let mut raft = member(&[1]);
    let mut effects = drain_work(&mut raft);
    let mut process = |raft: &mut Loop, micros| raft.process(Duration::from_micros(micros), &|_| true, &mut effects);
    // A round of two proposals, which takes 1 ms.
    for id in [1, 2] {
        raft.propose(proposal(id), &|_| true, &mut Vec::new());
    }
    process(&mut raft, 0);
    assert!(raft.start_write(Duration::ZERO).is_some());
    raft.finish_write(Duration::from_millis(1), &|_| true, &mut Vec::new());
    process(&mut raft, 1000);
    let committed = raft.status().commit;

    raft.propose(proposal(3), &|_| true, &mut Vec::new());
    raft.read(7);
    process(&mut raft, 1100);
    assert_eq!(raft.status().last_index, committed);
    assert_eq!(raft.next_round_due(), Some(Duration::from_millis(4)));
    assert!(effects.iter().any(|it| matches!(it, Effect::ReadIndexReady(..))));

    raft.process(Duration::from_millis(4), &|_| true, &mut effects);
    assert_eq!(raft.status().last_index, Index(committed.0 + 1));
    assert_eq!(raft.next_round_due(), None);
}
