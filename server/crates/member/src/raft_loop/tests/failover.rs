//! Clusters of raft loops that lose their leader, or remove a member.

use super::*;

/// Members with the IDs from 1. The first of them is elected at the start.
struct Cluster {
    members: Vec<Loop>,
    /// Changes or drops the messages that a member sends at once.
    network: fn(&mut Vec<Envelope>),
    /// The entries that the last member has applied, apart from empty ones.
    applied: Vec<Entry>,
    failures: Vec<(u64, ProposalFailure)>,
    now: Duration,
}

impl Cluster {
    fn new(voters: &[u64], network: fn(&mut Vec<Envelope>)) -> Cluster {
        let mut cluster = Cluster {
            members: voters.iter().map(|id| member_with_id(NodeId(*id), voters)).collect(),
            network,
            applied: Vec::new(),
            failures: Vec::new(),
            now: Duration::ZERO,
        };
        cluster.members[0].node.campaign();
        cluster.settle();
        cluster
    }

    /// Runs all members, without ticks, until they have nothing to do.
    fn settle(&mut self) {
        let mut is_busy = true;
        while std::mem::take(&mut is_busy) {
            self.now += Duration::from_millis(10);
            for index in 0..self.members.len() {
                self.members[index].broadcast_commit();
                let effects = drain_work_at(&mut self.members[index], self.now);
                is_busy |= effects.iter().any(is_visible) || self.members[index].next_round_due().is_some();
                self.execute(index, effects);
            }
        }
    }

    fn execute(&mut self, index: usize, effects: Effects<u32, &'static str>) {
        self.failures.extend(rejections(&effects));
        let mut sent = Vec::new();
        for effect in effects {
            match effect {
                Effect::Send(envelopes) => sent.extend(envelopes),
                Effect::Apply(entries) => {
                    self.members[index].applied(entries.last().expect("not empty").index);
                    if index + 1 == self.members.len() {
                        self.applied
                            .extend(entries.into_iter().filter(|entry| !entry.data.is_empty()));
                    }
                }
                _ => {}
            }
        }

        (self.network)(&mut sent);
        for envelope in sent {
            let receiver = &mut self.members[envelope.to().0 as usize - 1];
            receiver.step(envelope).expect("a valid message");
        }
    }

    /// Cuts off the first member, whose host then refuses connections.
    fn lose_leader(&mut self) {
        self.network = |sent| {
            sent.retain(|envelope| envelope.from() != LOCAL_ID && envelope.to() != LOCAL_ID);
            // The length of a stream's queue in the server.
            sent.truncate(4096);
        };
        for follower in &mut self.members[1..] {
            follower.report_dead(LOCAL_ID, DeathEvidence::StreamEnded);
        }
        self.settle();
    }
}

/// Whether another member or a client can notice the effect.
fn is_visible(effect: &Effect<u32, &'static str>) -> bool {
    matches!(effect, Effect::Send(_) | Effect::Apply(_))
}

#[test]
fn etcd_leader_is_replaced_only_after_the_election_timeout() {
    let mut cluster = Cluster::new(&[1, 2, 3], |sent| {
        // etcd does not set field 11, `reject_hint`, in its appends and heartbeats.
        for envelope in sent {
            let message = [&envelope.encode()[..], &[11 << 3, 0]].concat();
            *envelope = Envelope::decode(message.into()).expect("a message");
        }
    });
    cluster.lose_leader();

    let mut ticks = 0;
    while !cluster.members[1..].iter().any(Loop::leads) && ticks < 100 {
        for follower in &mut cluster.members[1..] {
            follower.report_dead(LOCAL_ID, DeathEvidence::Refused);
            follower.tick(cluster.now, &|_| true, &mut Vec::new());
        }
        cluster.settle();
        ticks += 1;
    }
    assert!((10..20).contains(&ticks), "{ticks}");
}

/// A request that has only a header with this ID, which must be below 16,384.
fn request(id: u64) -> Proposal<&'static str> {
    let data = vec![0xa2, 0x06, 3, 0x08, id as u8 | 0x80, (id >> 7) as u8];
    Proposal {
        content: ProposalContent::Request(data.into()),
        ..proposal(id)
    }
}

#[test]
fn more_lost_proposals_than_a_queue_holds_are_applied_once_and_in_order() {
    const COUNT: u64 = 10_000;
    // Through the next leader, and through a member that stays a follower.
    for through in [1, 2] {
        let mut cluster = Cluster::new(&[1, 2, 3], |_| {});
        for id in 1..=COUNT {
            cluster.members[through].propose(request(id), &mut Vec::new());
        }
        cluster.lose_leader();

        assert_eq!(cluster.failures, []);
        let applied = cluster
            .applied
            .iter()
            .filter_map(|entry| state_machine::request_id_of(&entry.data));
        assert!(
            applied.eq((1..=COUNT).map(RequestId)),
            "{} applied",
            cluster.applied.len()
        );
    }
}

fn removal(id: u64, member: NodeId) -> Proposal<&'static str> {
    let change = ConfigurationChange {
        id,
        kind: ConfigurationChangeKind::RemoveNode,
        node_id: member,
        context: None,
    };
    Proposal {
        content: ProposalContent::Configuration(change),
        is_repeatable: false,
        ..proposal(id)
    }
}

#[test]
fn lost_proposal_that_is_not_repeatable_fails() {
    let mut cluster = Cluster::new(&[1, 2, 3], |_| {});
    cluster.members[2].propose(removal(7, NodeId(2)), &mut Vec::new());
    cluster.lose_leader();
    assert_eq!(cluster.failures, [(7, ProposalFailure::LeaderFailed)]);
    assert_eq!(cluster.applied, []);
}

#[test]
fn removal_from_two_voters_is_visible_only_after_its_commit_is_synced() {
    let mut cluster = Cluster::new(&[1, 2], |_| {});
    let now = cluster.now;
    cluster.members[0].propose(removal(7, NodeId(2)), &mut Vec::new());
    for index in [0, 1] {
        let effects = drain_work_at(&mut cluster.members[index], now);
        cluster.execute(index, effects);
    }

    // A heartbeat would carry the commit index too.
    let (leader, mut effects) = (&mut cluster.members[0], Vec::new());
    leader.process(now, &|_| true, &mut effects);
    let batch = leader.start_write(now).expect("a write is due");
    leader.tick(now, &|_| true, &mut effects);
    leader.process(now, &|_| true, &mut effects);
    assert!(!effects.iter().any(is_visible));
    assert!(batch.must_sync);
    assert_eq!(
        batch.writes[0].hard_state.map(|state| state.commit),
        Some(leader.status().last_index)
    );

    leader.finish_write(now, &|_| true, &mut effects);
    cluster.execute(0, effects);
    cluster.settle();
    assert_eq!(cluster.applied.len(), 1);
}
