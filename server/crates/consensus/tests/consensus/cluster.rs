//! Simulates three members in one thread, with lost, delayed and reordered messages, slow disks and crashes.

use std::collections::HashMap;

use consensus::{ConfigurationChangeKind, Envelope, NodeId, Role, Term};
use fastrand::Rng;

use crate::member::{Disk, Member, change, text};

const IDS: [u64; 3] = [1, 2, 3];
const SEEDS: u64 = 60;
const STEPS: u64 = 3_000;
/// Far more ticks than an election takes without faults.
const RECOVERY_TICKS: usize = 400;

#[test]
fn members_agree_despite_loss_delay_and_crashes() {
    let (mut elections, mut delivered) = (0, 0);
    for seed in 0..SEEDS {
        let mut cluster = Cluster::new(seed);
        cluster.run_with_faults();
        cluster.recover();
        elections += cluster.leaders.len();
        delivered += cluster.agreed.len();
    }
    assert!(elections > SEEDS as usize, "too few changes of leader: {elections}");
    assert!(
        delivered > 50 * SEEDS as usize,
        "too few entries were committed: {delivered}"
    );
}

#[test]
fn the_same_seed_gives_the_same_elections() {
    let run = |seed| {
        let mut cluster = Cluster::new(seed);
        cluster.run_with_faults();
        let mut leaders: Vec<(Term, NodeId)> = cluster.leaders.into_iter().collect();
        leaders.sort();
        (leaders, cluster.agreed)
    };
    for seed in 0..5 {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
    assert_ne!(run(1).0, run(2).0, "different seeds should differ");
}

#[test]
fn last_voter_leads_only_after_its_log_is_durable() {
    let mut members = [1, 2].map(|id| Member::start(id, 0, Disk::bootstrapped(&[1, 2])));
    for member in &mut members {
        member.run_until_idle();
    }
    let [remaining, removed] = &mut members;
    removed.node.campaign();
    exchange_until_quiet(removed, remaining);
    assert_eq!(removed.node.status().role, Role::Leader);

    let removal = change(ConfigurationChangeKind::RemoveNode, 2);
    removed.node.propose_configuration(&removal).unwrap();
    removed.take_work();
    removed.finish_write();
    exchange(removed, remaining);
    remaining.run_until_idle();
    // This response commits the removal of the leader. One more entry is sent together with the new commit index.
    exchange(remaining, removed);
    removed.node.propose(text("y")).unwrap();
    let messages = removed.node.next_work().unwrap().messages;
    for envelope in messages {
        remaining.node.step(envelope).unwrap();
    }
    remaining.take_work();
    assert_eq!(remaining.members.voters, [NodeId(1)]);
    let status = remaining.node.status();
    assert!(status.persisted < status.last_index);

    for _ in 0..30 {
        remaining.node.tick();
    }
    remaining.node.campaign();
    assert_eq!(remaining.node.status().role, Role::Follower);
    remaining.run_until_idle();
    remaining.node.campaign();
    remaining.run_until_idle();
    assert_eq!(remaining.node.status().role, Role::Leader);
    assert_eq!(remaining.applied[remaining.applied.len() - 2].data, text("y"));
}

fn exchange(from: &mut Member, to: &mut Member) {
    for envelope in std::mem::take(&mut from.outbox) {
        to.node.step(envelope).unwrap();
    }
}

fn exchange_until_quiet(one: &mut Member, other: &mut Member) {
    loop {
        one.run_until_idle();
        other.run_until_idle();
        if one.outbox.is_empty() && other.outbox.is_empty() {
            break;
        }
        exchange(one, other);
        exchange(other, one);
    }
}

struct Cluster {
    seed: u64,
    rng: Rng,
    members: Vec<Member>,
    in_transit: Vec<Envelope>,
    leaders: HashMap<Term, NodeId>,
    /// The applied entries, in order, as recorded by the first member that applied each.
    agreed: Vec<(Term, bytes::Bytes)>,
    proposals: u64,
}

impl Cluster {
    fn new(seed: u64) -> Cluster {
        let start = |id: &u64| Member::start(*id, seed, Disk::bootstrapped(&IDS));
        Cluster {
            seed,
            rng: Rng::with_seed(seed),
            members: IDS.iter().map(start).collect(),
            in_transit: Vec::new(),
            leaders: HashMap::new(),
            agreed: Vec::new(),
            proposals: 0,
        }
    }

    fn run_with_faults(&mut self) {
        for _ in 0..STEPS {
            let member_index = self.rng.usize(..IDS.len());
            match self.rng.u64(..16) {
                0..=2 => self.members[member_index].node.tick(),
                3..=5 => {
                    self.members[member_index].take_work();
                }
                6..=8 => {
                    self.members[member_index].finish_write();
                }
                9 => self.propose(member_index),
                10 if self.rng.u64(..20) == 0 => self.crash(member_index),
                11 if self.rng.u64(..4) == 0 => {
                    let lost = self.rng.usize(..=self.in_transit.len());
                    self.in_transit.truncate(lost);
                }
                _ => self.deliver_one(),
            }
            self.collect_messages();
            self.check();
        }
    }

    /// Ends the faults. The cluster must then elect a leader, and all members must apply what it proposes.
    fn recover(&mut self) {
        let seed = self.seed;
        for _ in 0..RECOVERY_TICKS {
            for member in &mut self.members {
                member.node.tick();
            }
            self.run_until_quiet();
        }
        let leader = self
            .members
            .iter()
            .position(is_leader)
            .unwrap_or_else(|| panic!("seed {seed}: there is no leader"));
        self.members[leader].node.propose(text("last")).unwrap();
        self.run_until_quiet();
        self.members[leader].node.tick();
        self.run_until_quiet();
        for member in &self.members {
            assert_eq!(member.applied.len(), self.agreed.len(), "seed {seed}");
        }
        assert_eq!(self.agreed.last().unwrap().1, text("last"), "seed {seed}");
    }

    fn run_until_quiet(&mut self) {
        loop {
            for member in &mut self.members {
                member.run_until_idle();
            }
            self.collect_messages();
            self.check();
            if self.in_transit.is_empty() {
                break;
            }
            while !self.in_transit.is_empty() {
                self.deliver_one();
            }
        }
    }

    fn propose(&mut self, member_index: usize) {
        self.proposals += 1;
        let data = text(self.proposals.to_string());
        // The proposal is refused while no leader is known, so errors are ignored.
        let _ = self.members[member_index].node.propose(data);
    }

    fn crash(&mut self, member_index: usize) {
        let mut disk = self.members[member_index].disk.clone();
        disk.lose_unsynced(self.rng.usize(..=disk.unsynced()));
        self.members[member_index] = Member::start(IDS[member_index], self.seed, disk);
    }

    fn deliver_one(&mut self) {
        if self.in_transit.is_empty() {
            return;
        }
        let which = self.rng.usize(..self.in_transit.len().min(4));
        let envelope = self.in_transit.remove(which);
        let to = envelope.to();
        let receiver = IDS
            .iter()
            .position(|id| NodeId(*id) == to)
            .expect("the recipient is a member");
        // Errors are ignored, because a restarted member does not know the other members until it has applied its log.
        let _ = self.members[receiver].node.step(envelope);
    }

    fn collect_messages(&mut self) {
        for member in &mut self.members {
            self.in_transit.append(&mut member.outbox);
        }
    }

    fn check(&mut self) {
        let seed = self.seed;
        for member in &self.members {
            let status = member.node.status();
            if status.role == Role::Leader {
                let leader = *self.leaders.entry(status.term).or_insert(status.id);
                assert_eq!(leader, status.id, "seed {seed}: two leaders in one term");
            }
            // Check only new entries. The others were compared when they were applied.
            let known = self.agreed.len().min(member.applied.len());
            if let Some(last) = member.applied[..known].last() {
                let (term, data) = &self.agreed[known - 1];
                assert_eq!((last.term, &last.data), (*term, data), "seed {seed}");
            }
            for entry in &member.applied[known..] {
                assert_eq!(entry.index.0, self.agreed.len() as u64 + 1, "seed {seed}");
                self.agreed.push((entry.term, entry.data.clone()));
            }
        }
    }
}

fn is_leader(member: &Member) -> bool {
    member.node.status().role == Role::Leader
}
