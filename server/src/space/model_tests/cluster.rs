//! Real state machines with a guard each, and a leader whose scans take time.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use mvcc::{CompactionState, Revision};
use prost::Message;
use proto::etcdserverpb::{AlarmRequest, CompactionRequest, DeleteRangeRequest, InternalRaftRequest};
use state_machine::{LogPosition, StateMachine, StateMachineSettings};
use storage::Store;
use storage::disk::simulated::SimulatedDisk;

use crate::rpc::prefix::prefix_range;
use crate::space::scan::{Scan, scan};
use crate::space::*;

/// With its reserve, the store has 8 MiB.
pub(super) const QUOTA: u64 = (8 << 20) / 5 * 4;
/// With its key, a value fills one page: 0.06 % of the quota.
pub(super) const VALUE_BYTES: usize = 3950;
/// In ticks. Kubernetes compacts at the same interval, so that history varies by a factor of two.
pub(super) const MIN_HISTORY: usize = 30;
const SETTINGS: StateMachineSettings = StateMachineSettings {
    lease_ttl_min: 1,
    persist_lease_checkpoints: false,
    learners_max: 1,
    verifies_checksums: true,
};

struct Replica {
    store: Store,
    machine: StateMachine,
    guard: SpaceGuard,
}

fn new_guard() -> SpaceGuard {
    let guard = SpaceGuard::new(&[]);
    guard.set_quota(Some(QUOTA), Some(QUOTA));
    guard
}

impl Replica {
    fn new() -> Replica {
        let store = Store::create(Arc::new(SimulatedDisk::new()), Path::new("/db")).unwrap();
        let machine = StateMachine::open(store.committed().clone(), SETTINGS).unwrap();
        Replica {
            store,
            machine,
            guard: new_guard(),
        }
    }

    fn commit(&mut self) {
        let committed = self.store.commit(self.machine.take_batch()).unwrap();
        self.machine.store().batch_committed(committed).unwrap();
    }

    fn update_guard(&self) {
        self.guard
            .observe(&self.machine.view(), &self.machine.quota_record())
            .unwrap();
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
        self.machine = StateMachine::open(self.store.committed().clone(), SETTINGS).unwrap();
        self.guard = new_guard();
        self.update_guard();
    }
}

pub(super) struct Cluster {
    replicas: Vec<Replica>,
    leader: usize,
    pub(super) index: u64,
    /// The revision at the end of each tick.
    revisions: Vec<Revision>,
    /// The running scan, and the index at which it ends.
    scan: Option<(Scan, u64)>,
    /// How many entries are applied during a scan. It takes two ticks at most.
    pub(super) scan_entries: u64,
    /// False while the leader runs etcd.
    pub(super) does_leader_scan: bool,
}

impl Cluster {
    pub(super) fn new(size: usize) -> Cluster {
        Cluster {
            replicas: (0..size).map(|_| Replica::new()).collect(),
            leader: 0,
            index: 0,
            revisions: Vec::new(),
            scan: None,
            scan_entries: 4,
            does_leader_scan: true,
        }
    }

    pub(super) fn guard(&self) -> &SpaceGuard {
        &self.replicas[self.leader].guard
    }

    /// Restarts a member, and makes it the leader. Call it right after a tick.
    pub(super) fn restart_and_elect(&mut self, member: usize) {
        self.replicas[member].reopen();
        (self.leader, self.scan) = (member, None);
    }

    pub(super) fn view(&self) -> View {
        self.replicas[self.leader].machine.view()
    }

    pub(super) fn record(&self) -> Arc<QuotaRecord> {
        self.replicas[self.leader].machine.quota_record()
    }

    pub(super) fn percent_used(&self) -> u64 {
        used_bytes(&self.view()) * 100 / QUOTA
    }

    /// Whether the leader would raise NOSPACE for a put of this size.
    pub(super) fn is_out_of_space(&self, bytes: usize) -> bool {
        let (view, guard) = (self.view(), self.guard());
        let free_pages = view.committed().size() - view.committed().size_in_use();
        let size = used_bytes(&view) + free_pages.saturating_sub(guard.tolerated_free_bytes());
        guard.hard_limit().is_some_and(|limit| size + bytes as u64 >= limit)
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
            let before = replica.machine.view();
            replica.machine.apply(position, &data).unwrap().unwrap().result.unwrap();
            replica
                .guard
                .budgets()
                .update(&before, &replica.machine.take_changes())
                .unwrap();
            replica.update_guard();
        }
    }

    /// Whether the put is accepted. All members must decide alike.
    pub(super) fn put(&mut self, key: &str, bytes: usize) -> bool {
        let put = PutRequest {
            key: key.to_owned().into(),
            value: vec![0; bytes].into(),
            ..Default::default()
        };

        let accepts = |replica: &Replica| replica.guard.check(&replica.machine.view(), &[&put]).unwrap().is_none();
        let is_accepted = accepts(&self.replicas[0]);
        assert!(
            self.replicas[1..].iter().all(|replica| accepts(replica) == is_accepted),
            "the members differ on {key}"
        );

        if is_accepted {
            self.apply(|request| request.put = Some(put));
            self.run_guard();
        }
        is_accepted
    }

    pub(super) fn delete(&mut self, prefix: &str) {
        let (key, range_end) = prefix_range(prefix.as_bytes());
        self.apply(|request| {
            request.delete_range = Some(DeleteRangeRequest {
                key: key.into(),
                range_end: range_end.into(),
                prev_kv: false,
            });
        });
    }

    pub(super) fn compact(&mut self, revision: Revision) {
        if Some(revision) > self.view().compact_revision() {
            self.apply(|request| {
                request.compaction = Some(CompactionRequest {
                    revision: revision.0,
                    physical: false,
                });
            });
            self.replicas.iter_mut().for_each(Replica::finish_compaction);
        }
    }

    pub(super) fn horizon(&self) -> Option<Revision> {
        Some(self.revisions[self.revisions.len().checked_sub(MIN_HISTORY + 1)?])
    }

    pub(super) fn tick(&mut self) {
        self.revisions.push(self.view().revision());
        if self.revisions.len().is_multiple_of(10) {
            self.start_scan();
        }
        if self.revisions.len().is_multiple_of(2) {
            self.finish_scan();
        }
        self.replicas.iter_mut().for_each(Replica::commit);
    }

    /// Does what the leader's task does after a write.
    fn run_guard(&mut self) {
        match self.scan {
            Some((_, end)) if self.index >= end => self.finish_scan(),
            None if self.guard().is_scan_due(&self.view()) => self.start_scan(),
            _ => {}
        }
    }

    fn start_scan(&mut self) {
        let Some(quota) = self.guard().guarded_quota() else {
            return;
        };
        if !self.does_leader_scan || self.scan.is_some() {
            return;
        }

        let scanned = if used_bytes(&self.view()) < quota.low_space() {
            Scan {
                record: QuotaRecord::default(),
                early_compaction: None,
            }
        } else {
            scan(
                quota,
                &self.view(),
                &self.record(),
                self.horizon(),
                self.revisions.len() as u64,
            )
            .unwrap()
        };
        self.scan = Some((scanned, self.index + self.scan_entries));
    }

    fn finish_scan(&mut self) {
        let Some((scanned, _)) = self.scan.take() else {
            return;
        };
        self.apply(|request| {
            request.alarm = Some(AlarmRequest::default());
            request.quota_record = Some(scanned.record);
        });
        if let Some(horizon) = scanned.early_compaction {
            self.compact(horizon);
        }
    }

    /// Creates keys under a prefix, a few in each tick, until `percent` of the quota are in use.
    pub(super) fn fill(&mut self, key: impl Fn(u64) -> String, percent: u64) {
        while self.percent_used() < percent {
            for _ in 0..if self.percent_used() + 10 < percent { 100 } else { 4 } {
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

    pub(super) fn refused(&self) -> Vec<String> {
        let report = self.guard().report(&self.view(), 0);
        let refused = report.iter().filter(|filling| filling.is_refused);
        refused
            .map(|filling| String::from_utf8_lossy(&filling.prefix).into_owned())
            .collect()
    }
}

#[test]
fn writes_since_an_old_scan_are_counted_in_bounded_steps() {
    let mut replica = Replica::new();
    let scanned = scan(Quota(QUOTA), &replica.machine.view(), &QuotaRecord::default(), None, 0);
    let mut growth = Growth::new(&Arc::new(scanned.unwrap().record)).unwrap();
    let records = rule::COUNTED_RECORDS_MAX as u64 / 5 * 3;
    for _revision in 0..3 {
        let mut change = replica.machine.store().write_txn();
        for key in 0..records {
            change.put(&key.to_be_bytes(), b"", None);
        }
        change.finish();
    }

    // The limit is reached within the second revision.
    let (before, revision_bytes) = (growth.used(), records * directories::Size::of_record(8, false).total);
    for revisions in [2, 3, 3] {
        growth.count_writes(&replica.machine.view()).unwrap();
        assert_eq!(growth.used() - before, revisions * revision_bytes);
    }
}
