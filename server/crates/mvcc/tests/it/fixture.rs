//! A store on a simulated disk, and the tasks of its owner: committing, compacting, restarting.

use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::{Checkpoint, CompactionState, Event, EventKind, KeyRange, LeaseId, RangeQuery, Revision, Store, View};
use storage::disk::simulated::{PowerLoss, SimulatedDisk};

pub(crate) struct Fixture {
    disk: Arc<SimulatedDisk>,
    file: storage::Store,
    pub(crate) store: Store,
    pub(crate) attached: Vec<(Bytes, LeaseId)>,
    /// The newest checkpoint, and the one that the last commit has named. A restart uses that one if it fits.
    checkpoint: Option<Vec<u8>>,
    durable_checkpoint: Option<Vec<u8>>,
}

const FILE: &str = "/db";

impl Fixture {
    pub(crate) fn new() -> Fixture {
        let disk = Arc::new(SimulatedDisk::new());
        let file = storage::Store::create(disk.clone(), Path::new(FILE)).unwrap();
        Fixture::open(disk, file, None)
    }

    fn open(disk: Arc<SimulatedDisk>, file: storage::Store, checkpoint: Option<Vec<u8>>) -> Fixture {
        let decoded = checkpoint
            .as_deref()
            .map(|bytes| Checkpoint::decode(bytes).unwrap())
            .filter(|it| it.fits(file.committed()).unwrap());
        let opened = Store::open_from(file.committed().clone(), decoded).unwrap();
        let mut attached = opened.attached;
        attached.sort();
        Fixture {
            disk,
            file,
            store: opened.store,
            attached,
            durable_checkpoint: checkpoint.clone(),
            checkpoint,
        }
    }

    /// Writes a checkpoint, which takes effect with the next commit.
    pub(crate) fn write_checkpoint<'k>(&mut self, attached: impl Iterator<Item = (&'k [u8], LeaseId)>) {
        let mut bytes = Vec::new();
        self.store
            .index_snapshot()
            .encode(attached, |piece| bytes.write_all(piece))
            .unwrap();
        self.checkpoint = Some(bytes);
    }

    /// Commits the current batch.
    pub(crate) fn commit(&mut self) {
        self.commit_around(|_| {});
    }

    /// Commits the current batch and calls `meanwhile` before the commit ends.
    pub(crate) fn commit_around(&mut self, meanwhile: impl FnOnce(&mut Fixture)) {
        let batch = self.store.take_batch();
        self.durable_checkpoint.clone_from(&self.checkpoint);
        meanwhile(self);
        let committed = self.file.commit(batch).unwrap();
        self.store.batch_committed(committed).unwrap();
    }

    /// Simulates a power loss and restarts. Uncommitted changes are lost.
    pub(crate) fn crash(self) -> Fixture {
        let disk = Arc::new(self.disk.crash(PowerLoss::NothingKept));
        let file = storage::Store::open(disk.clone(), Path::new(FILE)).unwrap();
        storage::check(file.committed()).unwrap();
        Fixture::open(disk, file, self.durable_checkpoint)
    }

    /// Commits and restarts.
    pub(crate) fn restart(mut self) -> Fixture {
        self.commit();
        self.crash()
    }

    /// Commits, changes the file behind the store's back, and restarts.
    pub(crate) fn edit(mut self, changes: storage::Batch) -> Fixture {
        self.commit();
        self.file.commit(changes).unwrap();
        self.crash()
    }

    pub(crate) fn edit_while_open(&mut self, changes: storage::Batch) {
        let committed = self.file.commit(changes).unwrap();
        self.store.file_rewritten(committed).unwrap();
    }

    /// The content of a bucket, which need not exist.
    pub(crate) fn pairs_of(&self, name: &str) -> Vec<(Bytes, Bytes)> {
        let bucket = self.file.committed().bucket(name).unwrap();
        let pairs = bucket.iter().flat_map(|bucket| bucket.range(b"").unwrap());
        let copy = |(key, value): (Bytes, Bytes)| (key.to_vec().into(), value.to_vec().into());
        pairs.map(|pair| copy(pair.unwrap())).collect()
    }

    pub(crate) fn put(&mut self, key: &str, value: &str) -> Revision {
        let mut change = self.store.write_txn();
        change.put(key.as_bytes(), value.as_bytes(), None);
        change.finish().expect("a put changes something").revision
    }

    pub(crate) fn delete(&mut self, key: &str) -> Option<Revision> {
        let mut change = self.store.write_txn();
        change.delete_range(&single(key));
        change.finish().map(|changed| changed.revision)
    }

    /// Runs compactions until all have finished, and commits whenever a compaction requires it.
    pub(crate) fn finish_compaction(&mut self, step: usize) {
        loop {
            match self.store.compact_step(step).unwrap() {
                CompactionState::Idle => break,
                CompactionState::AwaitingCommit => self.commit(),
                CompactionState::Runnable => {}
                CompactionState::Scanning => unreachable!("no step is in progress"),
            }
        }
    }

    pub(crate) fn compact(&mut self, at: Revision) {
        self.store.schedule_compaction(at).unwrap();
        self.finish_compaction(10);
    }

    /// The positions of all records in the file.
    pub(crate) fn stored_positions(&self) -> Vec<String> {
        let entries = self.entries();
        entries
            .iter()
            .map(|(key, _)| {
                let key = mvcc::RecordKey::decode(key).expect("a record's key");
                format!("{}{}", key.position, if key.tombstone { "t" } else { "" })
            })
            .collect()
    }

    /// The stored records of the file.
    pub(crate) fn entries(&self) -> Vec<(Bytes, Bytes)> {
        let records = self.bucket("key");
        records.range(b"").unwrap().map(Result::unwrap).collect()
    }

    pub(crate) fn mark(&self, name: &str) -> Option<Bytes> {
        self.bucket("meta").get(name.as_bytes()).unwrap()
    }

    fn bucket(&self, name: &str) -> storage::Bucket {
        let bucket = self.file.committed().bucket(name).unwrap();
        bucket.expect("the bucket exists")
    }
}

pub(crate) fn single(key: &str) -> KeyRange {
    KeyRange::Single(Bytes::copy_from_slice(key.as_bytes()))
}

pub(crate) fn query_at(keys: KeyRange, revision: i64) -> RangeQuery {
    RangeQuery {
        revision: Some(Revision(revision)),
        ..RangeQuery::new(keys)
    }
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// `key=value` of every pair at a revision.
pub(crate) fn pairs_at(view: &View, revision: Revision) -> Vec<String> {
    let result = view.range(&query_at(KeyRange::All, revision.0)).unwrap();
    assert_eq!(result.count, result.pairs.len() as u64);
    result
        .pairs
        .iter()
        .map(|pair| format!("{}={}", text(pair.key()), text(pair.value())))
        .collect()
}

/// Every change from a revision on, as `put k=v @5` or `delete k @6`.
pub(crate) fn history_from(view: &View, revision: Revision) -> Vec<String> {
    view.history(revision)
        .unwrap()
        .map(|event| format_event(&event.unwrap()))
        .collect()
}

fn format_event(event: &Event) -> String {
    let (key, at) = (text(event.pair.key()), event.pair.mod_revision);
    match event.kind {
        EventKind::Put => format!("put {key}={} @{at}", text(event.pair.value())),
        EventKind::Delete => format!("delete {key} @{at}"),
    }
}
