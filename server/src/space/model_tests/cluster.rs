//! Runs the guard on three real state machines, with random mixes of steady, growing and hot prefixes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use fastrand::Rng;
use mvcc::{CompactionState, Revision};
use prost::Message;
use proto::etcdserverpb::{AlarmRequest, CompactionRequest, DeleteRangeRequest, InternalRaftRequest};
use state_machine::{LogPosition, StateMachine, StateMachineSettings};
use storage::Store;
use storage::disk::simulated::SimulatedDisk;

use super::prefix_sizes::PrefixSizes;
use super::rule::{self, Measurement};
use super::*;
use crate::rpc::prefix::prefix_range;

const QUOTA: u64 = 8 << 20;
/// With its key, a value fills one page: 0.05 % of the quota.
const VALUE_BYTES: usize = 3950;
/// In ticks. Kubernetes compacts at the same interval, so that history varies by a factor of two.
const MIN_HISTORY: usize = 30;
const SETTINGS: StateMachineSettings = StateMachineSettings {
    lease_ttl_min: 1,
    persist_lease_checkpoints: false,
    learners_max: 1,
};

struct Replica {
    store: Store,
    machine: StateMachine,
}

impl Replica {
    fn new() -> Replica {
        let store = Store::create(Arc::new(SimulatedDisk::new()), Path::new("/db")).unwrap();
        let machine = StateMachine::open(store.committed().clone(), SETTINGS).unwrap();
        Replica { store, machine }
    }

    fn commit(&mut self) {
        let committed = self.store.commit(self.machine.take_batch()).unwrap();
        self.machine.store().batch_committed(committed).unwrap();
        self.machine.take_changes();
    }

    fn finish_compaction(&mut self) {
        loop {
            match self.machine.store().compact_step(usize::MAX).unwrap() {
                CompactionState::Idle => return self.commit(),
                CompactionState::AwaitingCommit => self.commit(),
                CompactionState::Runnable | CompactionState::Scanning => {}
            }
        }
    }

    /// Both a restart and the installation of a snapshot load all state from a database.
    fn reopen(&mut self) {
        self.commit();
        self.machine = StateMachine::open(self.store.committed().clone(), SETTINGS).unwrap();
    }
}

struct Cluster {
    replicas: Vec<Replica>,
    leader: usize,
    guard: SpaceGuard,
    index: u64,
    puts: u64,
    /// The revision at the end of each tick.
    revisions: Vec<Revision>,
    /// The bytes in use at which the leader scans next.
    scan_at: u64,
}

impl Cluster {
    fn new(size: usize, budgets: &[PrefixBudget]) -> Cluster {
        let guard = SpaceGuard::new(budgets);
        guard.set_quota(Some(QUOTA), Some(QUOTA));
        Cluster {
            replicas: (0..size).map(|_| Replica::new()).collect(),
            leader: 0,
            guard,
            index: 0,
            puts: 0,
            revisions: Vec::new(),
            scan_at: 0,
        }
    }

    fn view(&self) -> View {
        self.replicas[self.leader].machine.view()
    }

    fn record(&self) -> Arc<QuotaRecord> {
        self.replicas[self.leader].machine.quota_record()
    }

    fn percent_used(&self) -> u64 {
        used_bytes(&self.view()) * 100 / QUOTA
    }

    fn apply(&mut self, fill: impl FnOnce(&mut InternalRaftRequest)) {
        let mut request = InternalRaftRequest::default();
        fill(&mut request);
        let data = Bytes::from(request.encode_to_vec());
        self.index += 1;
        let position = LogPosition {
            index: self.index,
            term: 1,
        };
        for replica in &mut self.replicas {
            replica.machine.apply(position, &data).unwrap().unwrap().result.unwrap();
        }
    }

    /// Whether the put is accepted. All members must decide alike.
    fn put(&mut self, key: &str, bytes: usize) -> bool {
        let put = PutRequest {
            key: key.to_owned().into(),
            value: vec![0; bytes].into(),
            ..Default::default()
        };
        let accepts = |it: &Replica| {
            let checked = self
                .guard
                .check(&it.machine.view(), &it.machine.quota_record(), &[&put]);
            checked.unwrap().is_none()
        };
        let is_accepted = accepts(&self.replicas[0]);
        assert!(
            self.replicas[1..].iter().all(|it| accepts(it) == is_accepted),
            "the members differ on {key}"
        );
        if is_accepted {
            self.apply(|it| it.put = Some(put));
            // The leader's scan takes as long as a few puts.
            self.puts += 1;
            if self.puts.is_multiple_of(4) && used_bytes(&self.view()) >= self.scan_at {
                self.run_guard();
            }
        }
        is_accepted
    }

    fn delete(&mut self, prefix: &str) {
        let (key, range_end) = prefix_range(prefix.as_bytes());
        self.apply(|it| {
            it.delete_range = Some(DeleteRangeRequest {
                key: key.into(),
                range_end: range_end.into(),
                prev_kv: false,
            });
        });
    }

    fn compact(&mut self, revision: Revision) {
        if Some(revision) > self.view().compact_revision() {
            self.apply(|it| {
                it.compaction = Some(CompactionRequest {
                    revision: revision.0,
                    physical: false,
                });
            });
            self.replicas.iter_mut().for_each(Replica::finish_compaction);
        }
    }

    fn horizon(&self) -> Option<Revision> {
        Some(self.revisions[self.revisions.len().checked_sub(MIN_HISTORY + 1)?])
    }

    fn tick(&mut self) {
        self.replicas.iter_mut().for_each(Replica::commit);
        self.revisions.push(self.view().revision());
        if self.revisions.len().is_multiple_of(10) {
            self.run_guard();
        }
    }

    /// Does what the leader's task does.
    fn run_guard(&mut self) {
        let quota = self.guard.guarded_quota().unwrap();
        let used = used_bytes(&self.view());
        if used < quota.low_space() && *self.record() == QuotaRecord::default() {
            return;
        }
        let measurement = Measurement {
            sizes: PrefixSizes::scan(&self.view(), self.horizon()).unwrap(),
            used,
            second: self.revisions.len() as u64,
        };
        let decision = rule::decide(quota, &self.record(), &measurement);
        self.apply(|it| {
            it.alarm = Some(AlarmRequest::default());
            it.quota_record = Some(decision.record);
        });
        if decision.compacts {
            self.compact(self.horizon().unwrap());
            let freed = used.saturating_sub(used_bytes(&self.view()));
            assert!(freed >= QUOTA / 400, "an early compaction freed only {freed} bytes");
        }
        self.scan_at = used.min(used_bytes(&self.view())) + decision.headroom;
    }

    /// Creates keys under a prefix, a few in each tick, until `percent` of the quota are in use.
    fn fill(&mut self, key: impl Fn(u64) -> String, percent: u64) {
        while self.percent_used() < percent {
            for _ in 0..if self.percent_used() + 8 < percent { 100 } else { 4 } {
                let key = key(self.index);
                assert!(
                    self.put(&key, VALUE_BYTES),
                    "{key} is refused at {} %",
                    self.percent_used()
                );
            }
            self.tick();
        }
    }

    fn refused(&self) -> Vec<String> {
        let report = rule::report(
            self.guard.guarded_quota().unwrap(),
            &self.record(),
            used_bytes(&self.view()),
            0,
        );
        let refused = report.iter().filter(|it| it.is_refused);
        refused
            .map(|it| String::from_utf8_lossy(&it.prefix).into_owned())
            .collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Behaviour {
    /// Rewrites a few keys.
    Updates,
    /// Replaces its keys by new ones.
    Churn,
    /// Creates keys in this many directories.
    Creates(u64),
}

#[derive(Debug, Clone, Copy)]
struct Client {
    prefix: &'static str,
    behaviour: Behaviour,
    puts_per_tick: usize,
}

impl Client {
    /// Whether all puts of one tick are accepted.
    fn write(self, cluster: &mut Cluster, written: &mut BTreeMap<&'static str, u64>) -> bool {
        let prefix = self.prefix;
        let mut are_accepted = true;
        for _ in 0..self.puts_per_tick {
            let count = written.entry(prefix).or_default();
            *count += 1;
            let key = match self.behaviour {
                Behaviour::Updates => format!("{prefix}{}", *count % 3),
                Behaviour::Churn => {
                    cluster.delete(&format!("{prefix}{:06}", count.saturating_sub(10)));
                    format!("{prefix}{count:06}")
                }
                Behaviour::Creates(directories) => format!("{prefix}{}/{count}", *count % directories),
            };
            are_accepted &= cluster.put(&key, VALUE_BYTES);
        }
        are_accepted
    }
}

fn run_model(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let client = |prefix, behaviour, puts_per_tick| Client {
        prefix,
        behaviour,
        puts_per_tick,
    };
    // Their history takes up to 22 % of the quota after a compaction, and twice that before the next.
    let steady = [
        client("/registry/minions/", Behaviour::Updates, rng.usize(1..=12)),
        client("/registry/pods/web/", Behaviour::Churn, rng.usize(1..=3)),
    ];
    // A hot key writes more within the minimum history than the store has left.
    let mut runaways = vec![
        client("/registry/configmaps/", Behaviour::Creates(1), rng.usize(3..=12)),
        client("/registry/events/", Behaviour::Creates(30), rng.usize(3..=12)),
        client("/registry/x.io/hot/", Behaviour::Updates, 14),
    ];
    rng.shuffle(&mut runaways);
    runaways.truncate(rng.usize(1..=2));
    let context = format!("seed {seed}, {steady:?}, {runaways:?}");

    let mut cluster = Cluster::new(3, &[]);
    let mut written = BTreeMap::new();
    let steady_percent = (steady.iter().map(|it| it.puts_per_tick).sum::<usize>() * MIN_HISTORY / 20) as u64;
    // This prefix has grown most, and has stopped.
    cluster.fill(
        |it| format!("/registry/secrets/app/{it}"),
        rng.u64(70..=80) - steady_percent,
    );
    let mut step = |cluster: &mut Cluster, runaways: &[Client]| {
        for client in steady {
            let is_accepted = client.write(cluster, &mut written);
            assert!(
                is_accepted,
                "{} is refused at {} %; {context}",
                client.prefix,
                cluster.percent_used()
            );
        }
        let accepted: Vec<bool> = runaways.iter().map(|it| it.write(cluster, &mut written)).collect();
        cluster.tick();
        assert!(cluster.percent_used() < 97, "{context}");
        match rng.u8(..40) {
            0 => cluster.replicas[rng.usize(..3)].reopen(),
            1 => (cluster.leader, cluster.scan_at) = (rng.usize(..3), 0),
            _ => {}
        }
        if let Some(horizon) = cluster
            .horizon()
            .filter(|_| cluster.revisions.len().is_multiple_of(MIN_HISTORY))
        {
            cluster.compact(horizon);
        }
        let is_at_fault = |prefix: &String| runaways.iter().any(|it| prefix.starts_with(it.prefix));
        assert!(
            runaways.is_empty() || cluster.refused().iter().all(is_at_fault),
            "{:?}; {context}",
            cluster.refused()
        );
        accepted
    };
    for _ in 0..MIN_HISTORY * 2 + seed as usize % MIN_HISTORY {
        step(&mut cluster, &[]);
    }

    let mut were_refused = vec![false; runaways.len()];
    for _ in 0..MIN_HISTORY * 5 {
        let percent = cluster.percent_used();
        for (index, is_accepted) in step(&mut cluster, &runaways).into_iter().enumerate() {
            // The history of a hot key shrinks while it is refused. Keys stay.
            let has_shrunk = runaways[index].behaviour == Behaviour::Updates;
            assert!(
                !(were_refused[index] && is_accepted) || has_shrunk || percent < 75,
                "{} is accepted again at {percent} %; {context}",
                runaways[index].prefix
            );
            were_refused[index] |= !is_accepted;
        }
    }
    assert!(were_refused.contains(&true), "nobody is refused; {context}");

    // All clients pause, as during a restart of the API server, and the history shrinks.
    if runaways.iter().all(|it| it.behaviour != Behaviour::Updates) && steady_percent <= 15 {
        (0..MIN_HISTORY * 2).for_each(|_| cluster.tick());
        cluster.compact(cluster.view().revision());
        for _ in 0..MIN_HISTORY * 2 {
            assert!(
                !step(&mut cluster, &runaways).contains(&true),
                "accepted after a pause; {context}"
            );
        }
    }

    for runaway in &runaways {
        cluster.delete(runaway.prefix);
    }
    for _ in 0..MIN_HISTORY + 11 {
        step(&mut cluster, &[]);
    }
    assert_eq!(cluster.refused(), [""; 0], "{context}");
}

#[test]
fn only_runaways_are_refused_in_random_workloads() {
    let seeds = std::env::var("GUARD_SEEDS").map_or(6, |it| it.parse().unwrap());
    (0..seeds).for_each(run_model);
}

#[test]
fn hot_key_is_refused_before_the_prefix_that_has_filled_the_store() {
    let mut cluster = Cluster::new(1, &[]);
    assert!(cluster.put("/registry/pods/ci/other", 100));
    cluster.fill(|it| format!("/registry/secrets/app/{it}"), 89);
    cluster.compact(cluster.view().revision());
    while (0..4).all(|_| cluster.put("/registry/pods/ci/hot", VALUE_BYTES)) {
        cluster.tick();
    }
    assert_eq!(cluster.refused(), ["/registry/pods/ci/"]);
    assert!(cluster.put("/registry/secrets/app/new", VALUE_BYTES));
    // An object there can still be marked for deletion, but only once.
    assert!(!cluster.put("/registry/pods/ci/other", 100));
    assert!(cluster.put("/registry/pods/ci/other", 130));
    assert!(!cluster.put("/registry/pods/ci/other", 160));
}

#[test]
fn general_growth_is_blamed_on_nobody_and_refused_only_in_the_last_reserve() {
    let mut cluster = Cluster::new(1, &[]);
    let key = |index: u64| format!("/registry/kind-{}/{index}", index % 13);
    cluster.fill(key, 95);
    let report = rule::report(
        cluster.guard.guarded_quota().unwrap(),
        &cluster.record(),
        used_bytes(&cluster.view()),
        0,
    );
    assert!(!report.is_empty(), "nothing alerts");
    assert_eq!(cluster.refused(), [""; 0]);
    while cluster.put(&key(cluster.index), VALUE_BYTES) {
        cluster.tick();
    }
    assert_eq!((cluster.percent_used(), cluster.refused()), (96, vec![String::new()]));
    assert_eq!(cluster.view().compact_revision(), None, "there was no history to free");
    assert_kubernetes_works(&mut cluster, &key(1));
}

#[test]
fn kubernetes_works_beyond_a_budget() {
    let budget = PrefixBudget {
        prefix: "/registry/".to_owned(),
        bytes: 10_000,
    };
    let mut cluster = Cluster::new(1, &[budget]);
    for number in 0..5 {
        assert!(cluster.put(&format!("/registry/pods/{number}"), VALUE_BYTES));
    }
    cluster.guard.budgets().measure(&cluster.view()).unwrap();
    assert_kubernetes_works(&mut cluster, "/registry/pods/0");
    let accepted = (0..300).filter(|it| cluster.put(&format!("/registry/leases/kube-system/{it}"), 100));
    assert_eq!(accepted.count(), 255);
}

fn assert_kubernetes_works(cluster: &mut Cluster, old_object: &str) {
    assert!(!cluster.put("/registry/pods/new", 10));
    assert!(!cluster.put("/registry/masterleases/large", 5000));
    for key in [
        "compact_rev_key",
        "/provision/lock/maintenance",
        "/registry/masterleases/10.0.0.1",
        "/registry/peerserverleases/apiserver-a",
        "/registry/leases/kube-system/kube-scheduler",
        "/registry/services/endpoints/default/kubernetes",
        "/registry/endpointslices/default/kubernetes",
        "/registry/ranges/serviceips",
    ] {
        assert!(cluster.put(key, 500) && cluster.put(key, 1000), "{key}");
    }
    cluster.compact(cluster.view().revision());
    assert!(cluster.put(old_object, VALUE_BYTES + 30));
}
