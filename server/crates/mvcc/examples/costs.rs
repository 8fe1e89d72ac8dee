//! Measures the store's CPU time with a million keys, or as many as given on the command line:
//! `cargo run --release -p mvcc --example costs -- 20000000`.

#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mvcc::{CompactionState, KeyRange, RangeQuery, Revision, Store, View};
use nix::time::{ClockId, clock_gettime};
use storage::disk::real::RealDisk;

/// The same allocator as in the server. With the C library's allocator, a single allocation after a large deallocation
/// takes seconds.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const KEYS_DEFAULT: u64 = 1_000_000;
const VALUE: [u8; 100] = [b'v'; 100];

struct Bench {
    keys: u64,
    file: storage::Store,
    store: Store,
    /// The view for readers. The server also publishes one after each batch.
    published: View,
}

fn main() {
    let argument = std::env::args().nth(1);
    let keys = argument.map_or(KEYS_DEFAULT, |keys| keys.parse().expect("a number of keys"));
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("db");
    let file = storage::Store::create(Arc::new(RealDisk), &path).expect("a new file");
    let store = Store::open(file.committed().clone()).expect("an empty store").store;
    let mut bench = Bench {
        keys,
        file,
        published: store.view(),
        store,
    };

    for batch in [1, 64, 1000] {
        bench.puts(
            &format!("put of a new key, with a view every {batch} puts"),
            keys / 3,
            batch,
            0,
        );
    }
    bench.puts("put of an existing key, with a view every 64 puts", keys / 3, 64, 0);
    println!("{:>10} bytes of index per key, as written", bench.index_bytes_per_key());
    let revision = bench.store.revision();
    bench.compact(revision);
    println!("{:>10} bytes of index per key, compacted", bench.index_bytes_per_key());
    bench.commit();
    bench.reads();

    let committed = bench.file.committed().clone();
    drop(bench);
    let start = cpu_time();
    let store = Store::open(committed).expect("the store that was written").store;
    report("key restored at start", start, keys);
    let live_keys = usize::try_from(store.view().live_keys()).expect("the count fits in usize");
    println!(
        "{:>10} bytes of index per key, restored",
        store.index_bytes() / live_keys
    );
}

impl Bench {
    fn puts(&mut self, label: &str, count: u64, batch: u64, first: u64) {
        let first = first + self.offset(label);
        let mut spent = Duration::ZERO;
        let mut left = count;
        while left > 0 {
            let now_written = left.min(5_000);
            let start = cpu_time();
            for number in 0..now_written {
                let key = key((first + count - left + number) % self.keys);
                let mut change = self.store.write_txn();
                change.put(&key, &VALUE, None);
                change.finish().expect("a put changes something");
                if number % batch == 0 {
                    self.published = self.store.view();
                }
            }
            spent += cpu_time() - start;
            left -= now_written;
            self.commit();
        }
        println!("{:>10} ns for each {label}", spent.as_nanos() / u128::from(count));
    }

    fn offset(&self, label: &str) -> u64 {
        if label.contains("existing") {
            0
        } else {
            self.store.view().live_keys()
        }
    }

    fn commit(&mut self) {
        let batch = self.store.take_batch();
        let committed = self.file.commit(batch).expect("committed");
        self.store.batch_committed(committed).expect("a readable file");
        self.published = self.store.view();
    }

    fn compact(&mut self, at: Revision) {
        self.store.schedule_compaction(at).expect("the newest revision");
        let mut steps = 0;
        // The longest time that a step blocks the writer, and the longest read phase, which can run on another thread.
        let (mut longest_own, mut longest_read) = (Duration::ZERO, Duration::ZERO);
        loop {
            let start = cpu_time();
            let step = self.store.begin_compact_step(1000);
            let mut own = cpu_time() - start;
            if let Some(step) = step.expect("a readable file") {
                let start = cpu_time();
                let scanned = step.read(1000).expect("a readable file");
                let read = cpu_time();
                longest_read = longest_read.max(read - start);
                self.store.end_compact_step(scanned);
                own += cpu_time() - read;
            }
            longest_own = longest_own.max(own);
            steps += 1;
            match self.store.compaction_state() {
                CompactionState::Runnable | CompactionState::Scanning => {}
                CompactionState::AwaitingCommit => self.commit(),
                CompactionState::Idle => break,
            }
        }
        println!(
            "{:>10} us for the longest of {steps} compaction steps, {} us for the longest read phase",
            longest_own.as_micros(),
            longest_read.as_micros()
        );
    }

    fn index_bytes_per_key(&self) -> usize {
        let keys = usize::try_from(self.store.view().live_keys()).expect("the count fits in usize");
        self.store.index_bytes() / keys
    }

    fn reads(&self) {
        let view = &self.published;
        let start = cpu_time();
        for number in 0..300_000 {
            let key = key(number * 7919 % (self.keys / 3));
            assert!(view.get(&key, None).expect("a readable file").is_some());
        }
        report("get", start, 300_000);

        let all = RangeQuery::new(KeyRange::All);
        let page = RangeQuery {
            limit: NonZeroUsize::new(500),
            ..all.clone()
        };
        let start = cpu_time();
        for _ in 0..1000 {
            assert_eq!(view.range(&page).expect("a readable file").pairs.len(), 500);
        }
        report("page of 500 of all keys", start, 1000);

        let start = cpu_time();
        for _ in 0..1000 {
            assert!(view.count(&some_keys(), None).expect("current") > 1000);
        }
        report("count of half the keys", start, 1000);

        let past = Some(Revision(view.revision().0 - 1));
        if view.compact_revision() < past {
            let start = cpu_time();
            for _ in 0..1000 {
                assert!(view.count(&some_keys(), past).expect("kept") > 1000);
            }
            report("count of half the keys, one revision back", start, 1000);
        }

        let start = cpu_time();
        view.hash(None).expect("a readable file");
        report("record hashed", start, self.keys);
    }
}

fn some_keys() -> KeyRange {
    KeyRange::Range {
        from: Bytes::from_static(b"/registry/pods/2"),
        to: Bytes::from_static(b"/registry/pods/a"),
    }
}

/// The key with this number. Consecutive numbers give keys in pseudo-random order.
fn key(number: u64) -> Vec<u8> {
    let scattered = number.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    format!("/registry/pods/{scattered:016x}").into_bytes()
}

fn report(label: &str, start: Duration, count: u64) {
    println!(
        "{:>10} ns for each {label}",
        (cpu_time() - start).as_nanos() / u128::from(count)
    );
}

/// CPU time of this thread, so that other load on the machine has no effect.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)
        .expect("Linux has this clock")
        .into()
}
