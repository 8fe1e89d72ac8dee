//! Runs a workload under Valgrind's memcheck: readers hold bytes of a file while the file grows, shrinks, is replaced
//! and is unmapped. The test checks for invalid memory accesses, for leaks, and for violations of the safety rules of
//! `disk/map.rs`, which the compiler cannot check.

use std::collections::VecDeque;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::{env, fs, thread};

use bytes::Bytes;
use storage::disk::real::RealDisk;
use storage::{Batch, Committed, DefragPass, Store, check};

/// The test of this file that runs under memcheck.
const WORKLOAD: &str = "memory::reader_slices_stay_valid_across_file_changes";
/// Exit code of memcheck when it finds an error. A failed test exits with a different code.
const MEMCHECK_ERROR_CODE: i32 = 99;

#[test]
#[ignore = "slow"]
fn reader_workload_passes_memcheck() {
    prerequisites::require!("valgrind");
    let checked = under_memcheck(WORKLOAD);
    let stdout = String::from_utf8_lossy(&checked.stdout);
    let stderr = String::from_utf8_lossy(&checked.stderr);
    assert_ne!(checked.status.code(), Some(MEMCHECK_ERROR_CODE), "{stderr}");
    let passed = checked.status.success() && stdout.contains("1 passed");
    assert!(passed, "{}: {stdout}\n{stderr}", checked.status);
}

/// Runs a test of this file under memcheck.
fn under_memcheck(test: &str) -> Output {
    let this = env::current_exe().expect("a test is a program");
    let output = Command::new("valgrind")
        .args(["--quiet", &format!("--error-exitcode={MEMCHECK_ERROR_CODE}")])
        .args(["--leak-check=full", "--show-leak-kinds=definite"])
        .arg("--errors-for-leak-kinds=definite")
        .arg(this)
        .args(["--exact", test])
        .output();
    output.expect("valgrind can be run")
}

/// Number of commits that grow the file, and keys per commit.
const ROUNDS: u32 = 14;
const KEYS: u32 = 16;
/// Value sizes: some fit in a leaf, some need overflow pages.
const SIZES: [usize; 4] = [20, 600, 5_000, 1 << 20];
/// Number of states that a reader holds at a time. The number is small enough that a defrag pass can finish.
const HELD: usize = 2;
const REWRITES: u32 = 3;
/// Maximum number of defrag passes until the file is as small as possible.
const DEFRAG_PASSES_MAX: u32 = 5;

#[test]
fn reader_slices_stay_valid_across_file_changes() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("db");
    let size = || fs::metadata(&path).expect("exists").len();
    let mut store = Store::create(Arc::new(RealDisk), &path).expect("made");
    // The channel is unbuffered, because states queued for a slow reader would keep the file from shrinking.
    let (states, received) = sync_channel(0);
    let reader = thread::spawn(|| read_all(received));
    let send_to_reader = |committed: Committed| states.send(committed).expect("the reader is running");

    for round in 0..ROUNDS {
        send_to_reader(store.commit(fill_batch(round)).expect("committed"));
    }
    let grown = size();
    send_to_reader(store.commit(delete_batch()).expect("committed"));
    for _ in 0..DEFRAG_PASSES_MAX {
        let mut defrag = DefragPass::new(store.committed(), false);
        while !defrag.is_done() {
            send_to_reader(store.defrag_step(&mut defrag, 64).expect("committed"));
        }
    }
    let shrunk = size();
    assert!(shrunk + (16 << 20) < grown, "{grown} became {shrunk} bytes");
    // A rewrite must free its memory. An earlier version leaked the names of all buckets.
    for _ in 0..REWRITES {
        send_to_reader(store.rewrite().expect("rewritten"));
    }
    check(store.committed()).expect("valid");
    drop(states);
    drop(store);

    let held = reader.join().expect("the reader found no error");
    assert!(held.len() > 1);
    held.iter().for_each(compare);
}

/// Reads each received state and holds it for a while. Returns key-value pairs from the last states. After the return,
/// only these pairs keep the file mapped.
fn read_all(states: Receiver<Committed>) -> Vec<(Bytes, Bytes)> {
    let mut held: VecDeque<(Committed, Vec<(Bytes, Bytes)>)> = VecDeque::new();
    for committed in states {
        let bucket = committed.bucket("key").expect("readable").expect("exists");
        let pairs: Vec<_> = bucket
            .range(&[])
            .expect("readable")
            .map(|pair| pair.expect("readable"))
            .collect();
        held.push_back((committed, pairs));
        held.iter().flat_map(|(_, pairs)| pairs).for_each(compare);
        if held.len() > HELD {
            held.pop_front();
        }
    }
    held.into_iter().flat_map(|(_, pairs)| pairs).collect()
}

fn compare((key, value): &(Bytes, Bytes)) {
    let number = u32::from_be_bytes(key[..].try_into().expect("four bytes"));
    let expected = value_of(number);
    assert_eq!(value.len(), expected.len());
    // Check every sector.
    let differs = (0..value.len())
        .step_by(500)
        .find(|offset| value[*offset] != expected[*offset]);
    assert_eq!(differs, None, "key {number}");
}

fn value_of(number: u32) -> Bytes {
    let size = SIZES[number as usize % SIZES.len()];
    vec![number as u8 | 1; size].into()
}

fn fill_batch(round: u32) -> Batch {
    let mut batch = Batch::new();
    for number in round * KEYS..(round + 1) * KEYS {
        batch.put("key", key_of(number), value_of(number));
    }
    batch
}

/// Returns a batch that deletes all keys except the newest, which are stored at the end of the file.
fn delete_batch() -> Batch {
    let mut batch = Batch::new();
    for number in 0..(ROUNDS - 1) * KEYS {
        batch.delete("key", key_of(number));
    }
    batch
}

fn key_of(number: u32) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}
