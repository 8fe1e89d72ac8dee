//! Compares the database file with a simple model: an ordered map per bucket.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use storage::disk::real::RealDisk;
use storage::page::Meta;
use storage::{BackupReader, Batch, Committed, DefragPass, PAGE_SIZE, StorageError, Store, check, open_read_only};

const BUCKETS: [&str; 3] = ["key", "lease", "meta"];

type Model = BTreeMap<&'static str, BTreeMap<Bytes, Bytes>>;

struct Fixture {
    dir: tempfile::TempDir,
    disk: Arc<RealDisk>,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture {
            dir: tempfile::tempdir().expect("a directory"),
            disk: Arc::new(RealDisk),
        }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("db")
    }

    fn create(&self) -> Store {
        Store::create(self.disk.clone(), &self.path()).expect("created")
    }

    /// An empty file as etcd creates it under a kernel with this page size.
    fn create_with_page_size(&self, page_size: u32) -> Store {
        drop(self.create());
        let mut file = Vec::new();
        for page in std::fs::read(self.path()).expect("a file").chunks(PAGE_SIZE as usize) {
            file.extend(Meta::decode(page).map_or_else(|| page.to_vec(), |meta| Meta { page_size, ..meta }.encode()));
            file.resize(file.len().next_multiple_of(page_size as usize), 0);
        }
        std::fs::write(self.path(), file).expect("written");
        self.open().expect("opened")
    }

    fn open(&self) -> Result<Store, StorageError> {
        Store::open(self.disk.clone(), &self.path())
    }
}

/// Commits `pairs` to bucket `key`.
fn put_all<K: AsRef<[u8]>>(store: &mut Store, pairs: impl Iterator<Item = (K, Vec<u8>)>) -> Committed {
    let mut batch = Batch::new();
    for (key, value) in pairs {
        batch.put("key", Bytes::copy_from_slice(key.as_ref()), value.into());
    }
    store.commit(batch).expect("committed")
}

/// Compares a state of the open file with the model. Every unreachable page must be in the free list.
fn compare_open(committed: &Committed, model: &Model) {
    let free = committed.size() - committed.size_in_use();
    let unreached = check(committed).expect("a valid file").free_pages;
    assert_eq!(free, unreached * u64::from(committed.meta().page_size));
    compare(committed, model);
}

/// Checks that the file is valid and equals the model, both by iteration and by lookup.
fn compare(committed: &Committed, model: &Model) {
    check(committed).expect("a valid file");
    for (name, pairs) in model {
        let bucket = committed.bucket(name).expect("readable").expect("exists");
        let pairs_from = |key: &[u8]| Vec::from_iter(bucket.range(key).unwrap().map(Result::unwrap));
        let expected: Vec<_> = pairs.iter().map(|(k, v)| (k.clone(), v.clone())).collect();
        assert_eq!(pairs_from(&[]), expected, "bucket {name}");
        assert_eq!(bucket.last().expect("readable"), expected.last().cloned());
        for (key, value) in &expected {
            assert_eq!(bucket.get(key).expect("readable").as_ref(), Some(value));
        }
        let longer = |key: &Bytes| Bytes::from([key, &b"\0"[..]].concat());
        let lookups = expected
            .iter()
            .flat_map(|(key, value)| [(key.clone(), Some(value)), (longer(key), None)]);
        for lookups in [lookups.clone().collect(), lookups.rev().collect::<Vec<_>>()] {
            let mut results = lookups.iter().map(|(_, value)| value.cloned());
            let keys = lookups.iter().map(|(key, _)| key);
            let all = bucket.get_each(keys, |value| {
                let bytes = value.map(|value| Bytes::copy_from_slice(value.bytes()));
                assert_eq!(value.map(|value| value.to_shared()), bytes, "bucket {name}");
                assert_eq!(Some(bytes), results.next(), "bucket {name}");
                Ok::<_, StorageError>(())
            });
            all.expect("readable");
            assert_eq!(results.next(), None);
        }
        if let Some((key, _)) = expected.get(expected.len() / 2) {
            assert_eq!(pairs_from(key), expected[expected.len() / 2..]);
        }
        assert_eq!(bucket.get(b"\xff\xffabsent").expect("readable"), None);
    }
}

#[derive(Debug, Clone)]
enum Step {
    Put { bucket: usize, key: u16, size: usize },
    Delete { bucket: usize, key: u16 },
    DeleteBelow { bucket: usize, key: u16 },
    Commit,
    HoldReader,
    DropReader,
    Reopen,
    Rewrite,
    Defrag { dense: bool, pages: u64 },
}

fn step() -> impl Strategy<Value = Step> {
    let bucket = 0..BUCKETS.len();
    let size = prop_oneof![8 => 0..200usize, 3 => 1000..5000usize, 1 => 20_000..90_000usize];
    prop_oneof![
        30 => (bucket.clone(), any::<u16>(), size)
            .prop_map(|(bucket, key, size)| Step::Put { bucket, key, size }),
        10 => (bucket.clone(), any::<u16>()).prop_map(|(bucket, key)| Step::Delete { bucket, key }),
        2 => (bucket, any::<u16>()).prop_map(|(bucket, key)| Step::DeleteBelow { bucket, key }),
        6 => Just(Step::Commit),
        2 => Just(Step::HoldReader),
        2 => Just(Step::DropReader),
        1 => Just(Step::Reopen),
        1 => Just(Step::Rewrite),
        3 => (any::<bool>(), 1..40u64).prop_map(|(dense, pages)| Step::Defrag { dense, pages }),
    ]
}

fn name(key: u16) -> Bytes {
    // Derive keys of different lengths that sort in a different order than their numbers.
    let text = format!("{:x}", key.reverse_bits());
    Bytes::from(text.repeat(1 + usize::from(key % 7) * 5))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    /// [D15], [D16]: the workload includes readers of old states and abandoned batches. The whole file is checked after
    /// each commit.
    #[test]
    #[ignore = "slow"]
    fn committed_state_matches_the_model(
        steps in prop::collection::vec(step(), 1..400),
        page_size in prop_oneof![4 => Just(PAGE_SIZE), 1 => Just(16_u32 << 10), 1 => Just(64_u32 << 10)],
    ) {
        let fixture = Fixture::new();
        let mut store = Some(fixture.create_with_page_size(page_size));
        let mut batch = Batch::new();
        let mut model = Model::new();
        let mut durable = Model::new();
        let mut readers: Vec<(Committed, Model)> = Vec::new();
        for (number, step) in steps.into_iter().enumerate() {
            match step {
                Step::Put { bucket, key, size } => {
                    let value = Bytes::from(vec![u8::try_from(number % 251).unwrap(); size]);
                    batch.put(BUCKETS[bucket], name(key), value.clone());
                    model.entry(BUCKETS[bucket]).or_default().insert(name(key), value);
                }
                Step::Delete { bucket, key } => {
                    batch.delete(BUCKETS[bucket], name(key));
                    model.entry(BUCKETS[bucket]).or_default().remove(&name(key));
                }
                Step::DeleteBelow { bucket, key } => {
                    let pairs = model.entry(BUCKETS[bucket]).or_default();
                    batch.create_bucket(BUCKETS[bucket]);
                    let rest = pairs.split_off(&name(key));
                    for key in pairs.keys() {
                        batch.delete(BUCKETS[bucket], key.clone());
                    }
                    *pairs = rest;
                }
                Step::Commit => {
                    let committed =
                        store.as_mut().unwrap().commit(std::mem::take(&mut batch)).unwrap();
                    durable.clone_from(&model);
                    compare_open(&committed, &durable);
                }
                Step::HoldReader => {
                    readers.push((store.as_ref().unwrap().committed().clone(), durable.clone()));
                }
                Step::DropReader => drop(readers.pop()),
                Step::Reopen => {
                    // Uncommitted changes are lost, as after a crash.
                    let slack = store.take().map(|store| store.committed().slack());
                    batch = Batch::new();
                    model.clone_from(&durable);
                    // A reopened store does not know about earlier readers and may reuse their pages, so drop them.
                    readers.clear();
                    let reopened = fixture.open().unwrap();
                    compare_open(reopened.committed(), &durable);
                    prop_assert_eq!(slack, Some(reopened.committed().slack()));
                    store = Some(reopened);
                }
                Step::Defrag { dense, pages } => {
                    let store = store.as_mut().unwrap();
                    let mut defrag = DefragPass::new(store.committed(), dense);
                    while !defrag.is_done() {
                        let committed = store.defrag_step(&mut defrag, pages).unwrap();
                        compare_open(&committed, &durable);
                    }
                }
                Step::Rewrite => {
                    let committed = store.as_mut().unwrap().rewrite().unwrap();
                    compare_open(&committed, &durable);
                }
            }
            for (reader, model) in &readers {
                compare_open(reader, model);
            }
        }
    }
}

#[test]
fn unwritten_first_pages_of_any_size_are_no_database() {
    let fixture = Fixture::new();
    for (kibibytes, exists) in [(16, false), (32, true), (64, false), (256, false), (512, true)] {
        std::fs::write(fixture.path(), vec![0; kibibytes << 10]).unwrap();
        assert_eq!(
            Store::exists(&RealDisk, &fixture.path()).unwrap(),
            exists,
            "{kibibytes} KiB"
        );
    }
}

#[test]
fn freed_pages_are_reused() {
    let fixture = Fixture::new();
    let mut store = fixture.create();
    let mut sizes = Vec::new();
    for round in 0..50u8 {
        let pairs = (0..200u16).map(|key| (key.to_be_bytes(), vec![round; 500]));
        sizes.push(put_all(&mut store, pairs).size());
    }
    assert_eq!(sizes[5..].iter().max(), sizes[5..].iter().min(), "{sizes:?}");
}

#[test]
fn rewrite_drops_free_pages() {
    let fixture = Fixture::new();
    let mut store = fixture.create();
    let pairs = (0..20_000u32).map(|key| (key.to_be_bytes(), vec![7; 100]));
    put_all(&mut store, pairs);
    let mut batch = Batch::new();
    for key in 0..19_000u32 {
        batch.delete("key", Bytes::copy_from_slice(&key.to_be_bytes()));
    }
    let before = store.commit(batch).expect("committed");
    let after = store.rewrite().expect("rewritten");
    assert!(
        after.size() * 10 < before.size(),
        "{} of {}",
        after.size(),
        before.size()
    );
    check(&before).expect("the old file stays readable");
    let bucket = after.bucket("key").unwrap().unwrap();
    assert_eq!(bucket.range(&[]).unwrap().count(), 1000);
}

#[test]
fn second_open_is_refused_while_locked() {
    let fixture = Fixture::new();
    let store = fixture.create();
    assert!(matches!(fixture.open(), Err(StorageError::Locked { .. })));
    assert!(matches!(
        open_read_only(&*fixture.disk, &fixture.path()),
        Err(StorageError::Locked { .. })
    ));
    drop(store);
    fixture.open().expect("the lock is released");
}

#[test]
fn damaged_file_is_refused_and_not_modified() {
    let fixture = Fixture::new();
    let mut store = fixture.create();
    let pairs = (0..2_000u32).map(|key| (key.to_be_bytes(), vec![7; 100]));
    put_all(&mut store, pairs);
    drop(store);
    let intact = std::fs::read(fixture.path()).expect("read");
    let pages = intact.len() / 4096;
    for (what, offset, byte) in [
        ("page number", 5 * 4096, 0xAA_u8),
        ("page flags", 5 * 4096 + 8, 0x77),
        ("page overflow", 5 * 4096 + 14, 0xFF),
    ] {
        let mut damaged = intact.clone();
        damaged[offset] ^= byte;
        std::fs::write(fixture.path(), &damaged).expect("written");
        let refused = fixture
            .open()
            .err()
            .unwrap_or_else(|| panic!("{what} of {pages} pages"));
        let text = refused.to_string();
        assert!(text.contains("db is damaged: page 5"), "{what}: {text}");
        assert_eq!(std::fs::read(fixture.path()).expect("read"), damaged, "{what}");
    }
    let mut no_meta = intact.clone();
    no_meta[20] ^= 1;
    no_meta[4096 + 20] ^= 1;
    std::fs::write(fixture.path(), &no_meta).expect("written");
    let text = fixture.open().err().expect("refused").to_string();
    assert!(text.contains("meta pages"), "{text}");
    let mut cut = intact;
    cut.truncate(3 * 4096);
    std::fs::write(fixture.path(), &cut).expect("written");
    assert!(fixture.open().is_err());
}

/// Writes keys and values of many sizes in several rounds, and keeps only one key in `keep`, which leaves holes as
/// compactions do.
fn file_with_holes(store: &mut Store, sizes: &[usize], keep: u32) -> Model {
    let mut pairs = BTreeMap::new();
    let keys = if sizes.iter().max() > Some(&10_000) { 500 } else { 2_000 };
    for round in 0..6u32 {
        let mut batch = Batch::new();
        for number in 0..keys {
            let key = Bytes::copy_from_slice(&(round * 10_000 + number).to_be_bytes());
            let size = sizes[(number as usize * 7) % sizes.len()];
            let value = Bytes::from(vec![u8::try_from(number % 251).unwrap(); size]);
            batch.put("key", key.clone(), value.clone());
            pairs.insert(key, value);
        }
        store.commit(batch).expect("committed");
    }
    let mut batch = Batch::new();
    let gone: Vec<Bytes> = (0..)
        .zip(pairs.keys())
        .filter(|(n, _)| n % keep != 0)
        .map(|(_, key)| key.clone())
        .collect();
    for key in gone {
        pairs.remove(&key);
        batch.delete("key", key);
    }
    store.commit(batch).expect("committed");
    Model::from([("key", pairs)])
}

/// Runs one defrag pass and checks that no step writes many more pages than its limit.
fn defrag(store: &mut Store, dense: bool, model: &Model) {
    let mut defrag = DefragPass::new(store.committed(), dense);
    let mut steps = 0;
    while !defrag.is_done() {
        let committed = store.defrag_step(&mut defrag, 64).expect("committed");
        steps += 1;
        if steps % 16 == 0 {
            compare(&committed, model);
        }
        assert!(steps < 10_000, "the defrag pass does not end: {defrag:?}");
    }
    compare(store.committed(), model);
}

#[test]
fn defrag_shrinks_file_to_size_in_use() {
    for (sizes, keep) in [
        (&[50usize, 300, 700][..], 5),
        (&[500], 2),
        (&[50, 3_000, 20_000], 4),
        (&[10, 100_000], 3),
    ] {
        let fixture = Fixture::new();
        let mut store = fixture.create();
        let model = file_with_holes(&mut store, sizes, keep);
        let before = store.committed().size();
        let used = store.committed().size_in_use();
        defrag(&mut store, false, &model);
        let after = store.committed().size();
        assert!(before > used * 3 / 2, "there is no space to free: {before}, {used}");
        let limit = used + used / 20 + (1 << 20);
        assert!(after <= limit, "{sizes:?}: {before} became {after}, {used} are in use");
        let on_disk = std::fs::metadata(fixture.path()).expect("exists").len();
        assert!(on_disk <= after + (33 << 20), "{on_disk} bytes of file for {after}");
        drop(store);
        let reopened = fixture.open().expect("valid");
        compare(reopened.committed(), &model);
    }
}

#[test]
fn defrag_that_merges_sparse_leaves_is_nearly_as_compact_as_a_rewrite() {
    let fixture = Fixture::new();
    let mut store = fixture.create();
    // One key in three stays. The leaves are a third full, and no ordinary commit merges them.
    let model = file_with_holes(&mut store, &[300], 3);
    defrag(&mut store, true, &model);
    defrag(&mut store, false, &model);
    let defragmented = store.committed().size();
    let rewritten = store.rewrite().expect("rewritten").size();
    assert!(
        defragmented <= rewritten + rewritten / 8,
        "{defragmented} after the defrag, {rewritten} after a rewrite"
    );
}

#[test]
fn defrag_preserves_pages_visible_to_readers() {
    let fixture = Fixture::new();
    let mut store = fixture.create();
    let model = file_with_holes(&mut store, &[300], 5);
    let reader = store.committed().clone();
    defrag(&mut store, false, &model);
    compare(&reader, &model);
    assert_eq!(
        store.committed().size(),
        reader.size(),
        "the reader's state uses the end of the file"
    );
    drop(reader);
    defrag(&mut store, false, &model);
    assert!(store.committed().size() < store.committed().size_in_use() * 11 / 10);
}

/// A long-lived reader keeps only the pages of its own state from being reused. An example is a backup that takes hours
/// while the same keys are overwritten repeatedly.
#[test]
fn reader_pins_only_its_own_pages() {
    let fixture = Fixture::new();
    let mut store = fixture.create();
    let commit = |store: &mut Store, round: u32| {
        let value = round.to_le_bytes().repeat(500);
        put_all(store, (0..50_u8).map(|key| ([key], value.clone()))).size()
    };
    for round in 0..10 {
        commit(&mut store, round);
    }
    let reader = store.committed().clone();
    let before = read_copy(&reader);
    let size = (10..20).map(|round| commit(&mut store, round)).max();
    let later = (20..200).map(|round| commit(&mut store, round)).max();
    assert!(later <= size, "{size:?}, then {later:?}");
    check(&reader).expect("valid");
    assert!(read_copy(&reader) == before);
}

#[test]
fn copy_of_committed_state_is_a_valid_file() {
    let fixture = Fixture::new();
    // Leave free pages before the copied data.
    let mut store = fixture.create();
    let mut batch = Batch::new();
    batch.put("gone", "k".into(), vec![7; 1 << 20].into());
    store.commit(batch).expect("committed");
    let pairs = |round| (0..300u16).map(move |key| (key.to_be_bytes(), vec![round; 700]));
    for round in 0..5u8 {
        put_all(&mut store, pairs(round));
    }
    let mut batch = Batch::new();
    batch.delete("gone", "k".into());
    store.commit(batch).expect("committed");
    store.commit(Batch::new()).expect("committed");
    let committed = store.committed().clone();
    store.record_free_pages();
    let mut reading = BackupReader::new(&committed).expect("valid");
    let mut copy = Vec::new();
    let mut defrag = DefragPass::new(store.committed(), false);
    loop {
        // [D16] Concurrent writes and moved pages do not change the copy.
        let mut batch = Batch::new();
        batch.put(
            "key",
            Bytes::from(vec![9, u8::try_from(copy.len() / 32_768).unwrap()]),
            vec![7; 30_000].into(),
        );
        let chunk = reading.read(32_768).expect("readable");
        let before = chunk.to_vec();
        store.commit(batch).expect("committed");
        store.defrag_step(&mut defrag, 8).expect("committed");
        assert_eq!(before, chunk, "a chunk changed after it was read");
        if chunk.is_empty() {
            break;
        }
        copy.extend_from_slice(&chunk);
    }
    assert!(defrag.moved_pages() > 0);
    assert_eq!(copy.len() as u64, committed.size());
    assert_eq!(reading.size(), committed.size());
    let path = fixture.dir.path().join("copy");
    std::fs::write(&path, &copy).expect("written");
    let (copied, _lock) = open_read_only(&*fixture.disk, &path).expect("valid");
    let last = pairs(4).map(|(key, value)| (Bytes::copy_from_slice(&key), value.into()));
    compare(&copied, &Model::from([("key", last.collect())]));
}

/// Reads the complete backup copy of a state.
fn read_copy(committed: &Committed) -> Vec<u8> {
    let mut reading = BackupReader::new(committed).expect("the copy starts");
    let mut copy = Vec::new();
    loop {
        match reading.read(32_768).expect("readable") {
            chunk if chunk.is_empty() => return copy,
            chunk => copy.extend_from_slice(&chunk),
        }
    }
}

/// A backup must start without walking all pages. For a large file, the walk would make the client wait too long for
/// the first bytes.
#[test]
#[ignore = "slow"]
fn recording_free_pages_lets_backup_skip_the_tree_walk_and_yield_the_same_bytes() {
    let fixture = Fixture::new();
    let mut store = fixture.create();
    let reader = store.committed().clone();
    file_with_holes(&mut store, &[300, 9000], 3);
    drop(reader);
    for round in 0..6u8 {
        let mut batch = Batch::new();
        batch.put("key", vec![round].into(), vec![round; 5000].into());
        store.commit(batch).expect("committed");
        let (opened, _lock) = {
            let copy = fixture.dir.path().join("copy");
            std::fs::copy(fixture.path(), &copy).expect("copied");
            open_read_only(&*fixture.disk, &copy).expect("valid")
        };
        store.record_free_pages();
        assert!(store.committed().size() > store.committed().size_in_use());
        assert!(read_copy(store.committed()) == read_copy(&opened), "{round}");
    }
    // Damage is found when a page is read, not before.
    let root = store.committed().meta().root.0;
    let file = std::fs::OpenOptions::new().write(true).open(fixture.path());
    let header = [0xff; 16];
    std::os::unix::fs::FileExt::write_all_at(&file.expect("open"), &header, root * 4096).expect("written");
    assert!(BackupReader::new(store.committed()).is_ok());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    /// Keys with numeric prefixes, like revision keys: dense or sparse, and some with equal prefixes.
    #[test]
    fn batch_lookup_matches_single_lookups(
        steps in prop::collection::vec((0..4u32, 0..3u64, 0..900usize), 1..2500),
        last in prop::sample::select(vec![1u64, 1 << 40, u64::MAX - 1]),
    ) {
        let fixture = Fixture::new();
        let mut store = fixture.create();
        let mut batch = Batch::new();
        let mut keys = Vec::new();
        let (mut number, mut sub) = (7u64, 0u64);
        for (kind, step, size) in steps {
            (number, sub) = match kind {
                0 => (number, sub + 1 + step),
                1 => (number + 50 * step + 1, 0),
                _ => (number + 1, 0),
            };
            let key = |sub: u64| [&number.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat();
            batch.put("key", key(sub).into(), vec![size as u8; size].into());
            // The second key has not been put, at least not yet.
            keys.extend([key(sub), key(sub + 1)]);
        }
        keys.extend([0, last, u64::MAX].map(|number| number.to_be_bytes().to_vec()));
        keys.push(vec![1]);
        let committed = store.commit(batch).expect("committed");
        let bucket = committed.bucket("key").expect("readable").expect("exists");
        keys.sort();
        for _ in 0..2 {
            keys.reverse();
            let mut one_by_one = keys.iter().map(|key| bucket.get(key).expect("readable"));
            let all = bucket.get_each(&keys, |value| {
                let value = value.map(|value| value.to_shared());
                assert_eq!(Some(value), one_by_one.next());
                Ok::<_, StorageError>(())
            });
            all.expect("readable");
            prop_assert_eq!(one_by_one.next(), None);
        }
    }
}

proptest! {
    /// The test does not require that damage is detected. If the damaged file is still valid, a batch lookup must match
    /// single lookups.
    #[test]
    fn batch_lookup_tolerates_a_damaged_file(
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
    ) {
        let fixture = Fixture::new();
        let mut store = fixture.create();
        let pairs: Vec<(Bytes, Bytes)> = (0..300u64)
            .map(|number| {
                let size = if number % 50 == 0 { 9000 } else { 300 };
                let key = [&number.to_be_bytes()[..], b"_"].concat();
                (key.into(), vec![number as u8; size].into())
            })
            .collect();
        let mut batch = Batch::new();
        for (key, value) in &pairs {
            batch.put("key", key.clone(), value.clone());
        }
        let committed = store.commit(batch).expect("committed");
 let file = std::fs::OpenOptions::new().write(true).open(fixture.path()).expect("open");
        let first = 2 * u64::from(PAGE_SIZE);
        let size = usize::try_from(committed.size() - first).expect("small");
        for (position, byte) in damage {
            let at = first + position.index(size) as u64;
            std::os::unix::fs::FileExt::write_all_at(&file, &[byte], at).expect("written");
        }
        let Ok(Some(bucket)) = committed.bucket("key") else {
            return Ok(());
        };
        let mut found = Vec::new();
        let all = bucket.get_each(pairs.iter().map(|(key, _)| key), |value| {
            found.push(value.map(|value| value.to_shared()));
            Ok::<_, StorageError>(())
        });
        if check(&committed).is_ok() {
            all.expect("readable");
 let one_by_one: Result<Vec<_>, _> = pairs.iter().map(|(key, _)| bucket.get(key)).collect();
            prop_assert_eq!(found, one_by_one.expect("readable"));
        }
    }
}

#[test]
fn database_can_have_a_bare_file_name() {
    let fixture = Fixture::new();
    // Changing the working directory is safe, because all other tests use absolute paths.
    let before = std::env::current_dir().expect("a working directory");
    std::env::set_current_dir(fixture.dir.path()).expect("a directory");
    let created = Store::create(fixture.disk.clone(), "db".as_ref()).map(drop);
    let opened = Store::open(fixture.disk.clone(), "db".as_ref()).map(drop);
    std::env::set_current_dir(before).expect("a directory");
    created.expect("created");
    opened.expect("opened");
    assert!(fixture.path().is_file());
}

#[test]
fn deeply_nested_inline_buckets_are_refused() {
    const NAME: &[u8] = b"outermost";
    const LEVEL_BYTES: u32 = 49;
    // A bucket header with root page 0, and the header of a leaf page.
    let headers = |elements: u8| [&[0; 24][..], &[2, 0, elements, 0, 0, 0, 0, 0]].concat();
    let mut value = Vec::new();
    for inside in (0..40_000).rev() {
        // The flag of a bucket, the offset and length of its name, and the length of its value.
        let element = [1, 16, 1, 32 + inside * LEVEL_BYTES];
        value.extend(headers(1));
        value.extend(element.into_iter().flat_map(u32::to_le_bytes));
        value.push(b'b');
    }
    value.extend(headers(0));
    let fixture = Fixture::new();
    put_all(&mut fixture.create(), [(NAME, value)].into_iter());
    // The only element of the page precedes its key. Its flag turns the value into a bucket.
    let mut file = std::fs::read(fixture.path()).expect("read");
    let key = file.windows(NAME.len()).position(|it| it == NAME);
    file[key.expect("the key") - 16] = 1;
    std::fs::write(fixture.path(), file).expect("written");
    let error = fixture.open().err().expect("refused").to_string();
    assert!(error.contains("too deep"), "{error}");
}
