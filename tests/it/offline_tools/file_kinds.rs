//! A tool that is given the wrong kind of file says what the file is.

use std::fs;
use std::process::Stdio;
use std::sync::Arc;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::member::Product;
use holdfast_tests::offline_tool::{command, output, run};
use storage::disk::real::RealDisk;
use storage::{Batch, Store};

use super::{FIXTURE, path_str, restore, save, try_restore};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_kind_of_file_is_named() {
    let member = FIXTURE.start(Product::subject()).await;
    let backup = save(&member).await;
    let dir = restore(&backup, &[]);
    let file = |name: &str, content: &[u8]| {
        let path = dir.sibling_path(name);
        fs::write(&path, content).expect("written");
        path
    };
    let (foreign, mut batch) = (dir.sibling_path("foreign"), Batch::new());
    batch.create_bucket("containers");
    Store::create(Arc::new(RealDisk), &foreign)
        .expect("created")
        .commit(batch)
        .expect("committed");
    let raft_snapshot = dir.data().join("member/snap/0000000000000001-0000000000000001.snap");

    let target = dir.sibling_path("target");
    for (path, kind) in [
        (file("a", b"\x1f\x8b\x08\0"), "a gzip file"),
        (file("b", b"age-encryption.org/v1\n"), "a file encrypted with age"),
        (file("c", b"{\"revision\": 7}\n"), "a text file"),
        (file("d", b""), "an empty file"),
        (file("program", b"\x7fELF\x02\x01"), "a program"),
        (file("notes", "Größe: 7\n".as_bytes()), "a text file"),
        (dir.segments().remove(0), "a segment of a write-ahead log"),
        (raft_snapshot, "a raft snapshot"),
        (foreign, "a bbolt file of another program"),
        (dir.data(), "a directory"),
    ] {
        let (name, expected) = (path_str(&path), format!("{} is {kind}", path.display()));
        assert_contains(&run(["snapshot", "status", name]).failure(3), &expected);
        assert_contains(&run(["hashkv", name]).failure(3), &expected);
        assert_contains(&run(["check", name]).stderr, &expected);
        assert_contains(
            &try_restore(name, &target, &["--skip-hash-check"]).failure(3),
            &expected,
        );
    }

    let piped = output(command(["snapshot", "status", "/dev/stdin"]).stdin(Stdio::piped()));
    assert_contains(&piped.failure(3), "is a pipe");
    for tool in ["check", "hashkv", "defrag"] {
        let error = run([tool, "--data-dir", &backup]).failure(3);
        assert_contains(&error, "is a backup or database file, not a data directory");
    }
}
