use std::time::Duration;

use consensus::{ConfState, ConfigurationChangeKind, HardState, InitialState, Options, SnapshotMark};

use super::*;

mod failover;

const LOCAL_ID: NodeId = NodeId(1);
const HOLD_TIMEOUT: Duration = Duration::from_secs(6);

type Loop = RaftLoop<u32, &'static str>;

/// A member with an empty log and these voters; nothing is left to apply.
fn member(voters: &[u64]) -> Loop {
    member_with_id(LOCAL_ID, voters)
}

fn member_with_id(id: NodeId, voters: &[u64]) -> Loop {
    let options = Options {
        id,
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
    let limits = HoldLimits {
        proposals: 2,
        timeout: HOLD_TIMEOUT,
    };
    RaftLoop::new(node, ReadBatcher::new(Box::new(contexts)), limits)
}

/// Does all work; returns the effects.
fn drain_work(raft: &mut Loop) -> Effects<u32, &'static str> {
    drain_work_at(raft, Duration::ZERO)
}

fn drain_work_at(raft: &mut Loop, now: Duration) -> Effects<u32, &'static str> {
    let mut effects = Vec::new();
    loop {
        raft.process(now, &|_| true, &mut effects);
        if raft.start_write(now).is_none() {
            return effects;
        }
        raft.finish_write(now, &|_| true, &mut effects);
    }
}

fn proposal(id: u64) -> Proposal<&'static str> {
    Proposal {
        id: RequestId(id),
        content: ProposalContent::Request(Bytes::from_static(b"x")),
        required_leader_term: None,
        is_repeatable: true,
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
        raft.propose(proposal(id), &mut effects);
    }
    assert_eq!(rejections(&effects), [(3, ProposalFailure::NoLeader)]);
    let only_as_leader = Proposal {
        required_leader_term: Some(Term(1)),
        ..proposal(4)
    };
    effects.clear();
    raft.propose(only_as_leader, &mut effects);
    assert_eq!(rejections(&effects), [(4, ProposalFailure::NotLeader)]);
}

#[test]
fn each_held_request_expires_after_its_own_timeout() {
    let mut raft = member(&[1, 2, 3]);
    let mut effects = drain_work(&mut raft);
    raft.propose(proposal(1), &mut effects);
    raft.tick(Duration::ZERO, &|_| true, &mut effects);
    raft.propose(proposal(2), &mut effects);
    raft.tick(HOLD_TIMEOUT / 2, &|_| true, &mut effects);
    assert_eq!(rejections(&effects), []);

    raft.tick(HOLD_TIMEOUT, &|_| true, &mut effects);
    assert_eq!(rejections(&effects), [(1, ProposalFailure::Expired)]);
    assert_eq!(Vec::from_iter(raft.held.iter().map(|held| held.id)), [RequestId(2)]);
}

#[test]
fn sole_voter_leads_and_proposes_held_requests() {
    let mut raft = member(&[1]);
    let mut effects = Vec::new();
    raft.propose(proposal(7), &mut effects);
    assert!(effects.is_empty(), "there is no leader yet");
    let effects = drain_work(&mut raft);
    let has_effect = |predicate: fn(&Effect<u32, &'static str>) -> bool| effects.iter().any(predicate);
    assert!(has_effect(|effect| matches!(effect, Effect::Proposed("trace"))));
    assert!(has_effect(
        |effect| matches!(effect, Effect::Status { now, before: None } if now.leader == Some(LOCAL_ID))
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
    raft.propose(proposal(1), &mut effects);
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
        raft.propose(proposal, &mut effects);
        raft.process(Duration::ZERO, &|_| true, &mut effects);
        assert_eq!(local_reads(&effects), on_proposal, "before it is written");
        assert_eq!(local_reads(&drain_work(&mut raft)), []);

        index += 1;
        let applied = raft.apply_configuration(Some(&change(kind)));
        applied.expect("a voter is left");
        raft.applied(Index(index));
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
        raft.propose(proposal(id), &mut Vec::new());
    }
    process(&mut raft, 0);
    assert!(raft.start_write(Duration::ZERO).is_some());
    raft.finish_write(Duration::from_millis(1), &|_| true, &mut Vec::new());
    process(&mut raft, 1000);
    let committed = raft.status().commit;

    raft.propose(proposal(3), &mut Vec::new());
    raft.read(7);
    process(&mut raft, 1100);
    assert_eq!(raft.status().last_index, committed);
    assert_eq!(raft.next_round_due(), Some(Duration::from_millis(4)));
    assert!(
        effects
            .iter()
            .any(|effect| matches!(effect, Effect::ReadIndexReady(..)))
    );

    raft.process(Duration::from_millis(4), &|_| true, &mut effects);
    assert_eq!(raft.status().last_index, Index(committed.0 + 1));
    assert_eq!(raft.next_round_due(), None);
}

fn deliver(members: &mut [Loop; 3], envelopes: Vec<Envelope>) {
    for envelope in envelopes {
        let receiver = &mut members[envelope.to().0 as usize - 1];
        receiver.step(envelope).expect("a valid message");
    }
}

/// Delivers messages among members 1, 2 and 3 until none is left. Returns the requests that member 2 has applied.
fn exchange_messages(members: &mut [Loop; 3], now: Duration) -> Vec<Bytes> {
    let mut applied = Vec::new();
    loop {
        let mut sent = Vec::new();
        for raft in members.iter_mut() {
            for effect in drain_work_at(raft, now) {
                match effect {
                    Effect::Send(envelopes) => sent.extend(envelopes),
                    Effect::Apply(entries) if raft.status().id == NodeId(2) => {
                        applied.extend(
                            entries
                                .into_iter()
                                .filter(|entry| !entry.data.is_empty())
                                .map(|entry| entry.data.slice(5..)),
                        );
                    }
                    Effect::Reject(id, failure) => panic!("request {id:?} has failed: {failure:?}"),
                    _ => {}
                }
            }
        }
        if sent.is_empty() {
            return applied;
        }
        deliver(members, sent);
    }
}

#[test]
fn proposals_that_wait_for_a_round_survive_a_leadership_transfer() {
    let propose = |raft: &mut Loop, id: u64, data: &'static str| {
        let proposal = Proposal {
            // A header with the ID precedes the text.
            content: ProposalContent::Request([&[0xa2, 0x06, 2, 0x08, id as u8], data.as_bytes()].concat().into()),
            ..proposal(id)
        };
        raft.propose(proposal, &mut Vec::new());
    };
    let mut members = [1, 2, 3].map(|id| member_with_id(NodeId(id), &[1, 2, 3]));
    members[0].node.campaign();
    exchange_messages(&mut members, Duration::ZERO);
    // After a round of four proposals that takes 1 ms, two more wait until 4 ms.
    for id in 1..=4 {
        propose(&mut members[0], id, "earlier");
    }
    let mut effects = Vec::new();
    members[0].process(Duration::ZERO, &|_| true, &mut effects);
    for effect in effects {
        if let Effect::Send(envelopes) = effect {
            deliver(&mut members, envelopes);
        }
    }
    let now = Duration::from_millis(1);
    exchange_messages(&mut members, now);
    propose(&mut members[0], 5, "local");
    propose(&mut members[2], 6, "forwarded");
    exchange_messages(&mut members, now);
    assert_eq!(members[0].next_round_due(), Some(Duration::from_millis(4)));

    members[0].transfer_leader(NodeId(2));
    let mut applied = exchange_messages(&mut members, now);
    assert_eq!(members[0].status().leader, Some(NodeId(2)));
    applied.extend(exchange_messages(&mut members, Duration::from_millis(10)));
    applied.retain(|data| data != "earlier");
    applied.sort();
    assert_eq!(applied, ["forwarded", "local"]);
}
