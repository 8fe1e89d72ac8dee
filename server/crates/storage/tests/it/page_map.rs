//! A file with a checkpoint id opens from its page map, with the same result as from a walk of its trees.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use fastrand::Rng;
use storage::disk::simulated::{PowerLoss, SimulatedDisk};
use storage::disk::{Disk, OpenMode};
use storage::{Batch, CheckpointId, Committed, DefragPass, PAGE_SIZE, Store, check};

const DB: &str = "/db";
const ID: CheckpointId = [7; 32];
const PAGE: u64 = PAGE_SIZE as u64;

fn create() -> (SimulatedDisk, Store) {
    let disk = SimulatedDisk::new();
    let mut store = Store::create(Arc::new(disk.clone()), Path::new(DB)).unwrap();
    store.set_checkpoint(ID);
    (disk, store)
}

fn random_batch(rng: &mut Rng, changes: usize) -> Batch {
    let mut batch = Batch::new();
    for _ in 0..changes {
        let key = Bytes::from(format!("{:05}", rng.usize(..4000)));
        match rng.usize(..5) {
            0 | 1 => batch.delete("key", key),
            size => batch.put("key", key, vec![1; rng.usize(..size.pow(6))].into()),
        }
    }
    batch
}

fn after_power_loss(disk: &SimulatedDisk) -> Arc<SimulatedDisk> {
    Arc::new(disk.crash(PowerLoss::NothingKept))
}

fn sizes(committed: &Committed) -> (u64, u64, u64) {
    (committed.size(), committed.size_in_use(), committed.slack())
}

fn overwrite(disk: &SimulatedDisk, offset: u64) {
    let file = disk.open(Path::new(DB), OpenMode::Write).unwrap();
    file.write_at(&[0xEE; 4], offset).unwrap();
}

#[test]
fn page_map_follows_commits_defragments_readers_and_restarts() {
    let mut rng = Rng::with_seed(1);
    let (mut disk, mut store) = create();
    let (mut readers, mut defrag) = (Vec::new(), None::<DefragPass>);
    for step in 0..400 {
        match defrag.as_mut().filter(|it| !it.is_done() && rng.bool()) {
            Some(defrag) => store.defrag_step(defrag, 50).unwrap(),
            None => store
                .commit(random_batch(&mut rng, if step % 50 == 0 { 3000 } else { 20 }))
                .unwrap(),
        };
        // This compares the page map with the trees.
        check(store.committed()).unwrap();
        match rng.usize(..30) {
            0 => readers.push(store.committed().clone()),
            1 => readers.clear(),
            2 => defrag = Some(DefragPass::new(store.committed(), rng.bool())),
            3 => {
                let walked = Store::open(after_power_loss(&disk), Path::new(DB)).unwrap();
                disk = disk.crash(PowerLoss::NothingKept);
                store = Store::resume(Arc::new(disk.clone()), Path::new(DB)).unwrap();
                assert_eq!(store.checkpoint(), Some(ID));
                assert_eq!(sizes(store.committed()), sizes(walked.committed()), "step {step}");
            }
            _ => {}
        }
    }
}

#[test]
fn resuming_reads_no_leaf_and_a_rescan_does() {
    let (disk, mut store) = create();
    let committed = store.commit(random_batch(&mut Rng::with_seed(2), 500)).unwrap();
    let leaf = committed.bucket("key").unwrap().unwrap().page_of(b"02000").unwrap();
    let disk = after_power_loss(&disk);
    overwrite(&disk, leaf.0 * PAGE);
    let mut store = Store::resume(disk, Path::new(DB)).unwrap();
    assert!(store.rescan().is_err());
}

#[test]
fn damaged_page_map_or_trailer_is_ignored() {
    let (disk, mut store) = create();
    let committed = store.commit(random_batch(&mut Rng::with_seed(3), 500)).unwrap();
    let expected = sizes(Store::open(after_power_loss(&disk), Path::new(DB)).unwrap().committed());
    let meta_page = committed.transaction() % 2 * PAGE;
    // The page map was allocated last.
    for (offset, checkpoint) in [(committed.size() - PAGE + 16, Some(ID)), (meta_page + 92, None)] {
        let disk = after_power_loss(&disk);
        overwrite(&disk, offset);
        let store = Store::resume(disk, Path::new(DB)).unwrap();
        assert_eq!((sizes(store.committed()), store.checkpoint()), (expected, checkpoint));
    }
}

#[test]
fn commit_of_a_tool_removes_the_checkpoint_id() {
    let (disk, mut store) = create();
    store.commit(Batch::new()).unwrap();
    let disk = after_power_loss(&disk);
    Store::open(disk.clone(), Path::new(DB))
        .unwrap()
        .commit(Batch::new())
        .unwrap();
    assert_eq!(Store::resume(disk, Path::new(DB)).unwrap().checkpoint(), None);
}

#[test]
fn page_map_does_not_keep_the_file_large() {
    let (_, mut store) = create();
    store.commit(random_batch(&mut Rng::with_seed(4), 3000)).unwrap();
    let mut batch = Batch::new();
    (0..4000).for_each(|key| batch.delete("key", format!("{key:05}").into()));
    store.commit(batch).unwrap();
    let mut defrag = DefragPass::new(store.committed(), false);
    while !defrag.is_done() {
        store.defrag_step(&mut defrag, 50).unwrap();
    }
    assert!(store.committed().size() < 64 * PAGE, "{}", store.committed().size());
}
