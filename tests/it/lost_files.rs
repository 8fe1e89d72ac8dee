//! Another process deletes, moves, replaces or overwrites the log or the database of a running member.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use holdfast_tests::acknowledged::{WriteLedger, Writers};
use holdfast_tests::assertions::assert_contains;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use nix::sys::signal::Signal;

use crate::faults::EXIT_STORAGE;
use crate::reload::wait_until;

const FIXTURE: Fixture = PRODUCTION.single_member("each member checks its own files");
/// The limit that docs/reference/server.md promises.
const EXIT_SECONDS_MAX: u64 = 10;
const FIRST_SEGMENT: &str = "member/wal/0000000000000000-0000000000000000.wal";

/// Asserts that the member exits, and that its last line names a file at or below `path`, and the next step.
#[track_caller]
fn assert_stops(member: &mut Member, path: &Path, cause: &str) {
    let status = member.wait_for_exit(EXIT_SECONDS_MAX);
    let log = member.log();
    assert_eq!(status.code(), Some(EXIT_STORAGE), "{log}");
    let last = log.lines().last().expect("a line");
    for part in [path.to_str().expect("text"), cause, "Put the original back"] {
        assert_contains(last, part);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_file_stops_idle_member() {
    for name in ["member/snap/db", FIRST_SEGMENT] {
        let mut member = FIXTURE.start(Product::Holdfast).await;
        let path = member.dir().data().join(name);
        fs::remove_file(&path).expect("removed");
        assert_stops(&mut member, &path, "was deleted or moved");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_to_a_deleted_log_is_not_acknowledged() {
    let mut member = FIXTURE.start(Product::Holdfast).await;
    let (client, path) = (member.client(), member.dir().data().join(FIRST_SEGMENT));
    client.put("before", "kept").await.expect("a put");

    fs::remove_file(&path).expect("removed");
    client.put("after", "lost").await.expect_err("no file can hold it");
    assert_stops(&mut member, &path, "was deleted or moved");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_file_stops_restarted_member() {
    let mut member = FIXTURE.start(Product::Holdfast).await;
    assert!(member.terminate().success());
    for name in ["member/snap/db", FIRST_SEGMENT] {
        let (path, copy) = (member.dir().data().join(name), member.dir().sibling_path("copy"));
        fs::copy(&path, &copy).expect("copied");
        member.launch();
        member.wait_until_ready().await;

        let original = member.dir().sibling_path("original");
        fs::hard_link(&path, &original).expect("linked");
        fs::rename(&copy, &path).expect("replaced");
        assert_stops(&mut member, &path, "was replaced");
        fs::rename(&original, &path).expect("put back");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_log_stops_idle_member() {
    let mut member = FIXTURE.start(Product::Holdfast).await;
    let path = member.dir().data().join(FIRST_SEGMENT);
    fs::write(&path, "").expect("truncated");
    assert_stops(&mut member, &path, "was truncated or overwritten");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_copy_of_log_stops_idle_member() {
    let mut member = FIXTURE.start(Product::Holdfast).await;
    let path = member.dir().data().join(FIRST_SEGMENT);

    // The copy predates the process, and so each of its checks. A copy that is taken and put back between two checks can
    // be missed, because the member may still append after it has acknowledged the put.
    assert!(member.terminate().success());
    let older = fs::read(&path).expect("a segment");
    member.launch();
    member.wait_until_ready().await;
    member.client().put("key", "value").await.expect("a put");

    // The pause keeps the check from seeing an incomplete copy.
    member.signal(Signal::SIGSTOP);
    fs::write(&path, older).expect("overwritten");
    member.signal(Signal::SIGCONT);
    assert_stops(&mut member, &path, "was truncated or overwritten");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_log_stops_busy_member() {
    let mut member = FIXTURE.start(Product::Holdfast).await;
    let path = member.dir().data().join(FIRST_SEGMENT);
    let writers = Writers::start(&member, "busy", 100);
    writers.wait_for(50).await;

    fs::write(&path, "").expect("truncated");
    assert_stops(&mut member, &path, "was truncated or overwritten");
    writers.join().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_wal_dir_stops_busy_member_without_data_loss() {
    let dir = MemberDir::new();
    let (wal, aside) = (dir.sibling_path("wal"), dir.sibling_path("aside"));
    let flags = ["--wal-dir", wal.to_str().expect("text")];
    let mut member = FIXTURE.start_on(Product::Holdfast, dir, &flags).await;
    let writers = Writers::start(&member, "busy", 100);
    writers.wait_for(50).await;

    fs::rename(&wal, &aside).expect("moved");
    assert_stops(&mut member, &wal, "was deleted or moved");
    let mut ledger = WriteLedger::default();
    ledger.add(writers.join().await);

    fs::rename(&aside, &wal).expect("put back");
    member.launch();
    member.wait_until_ready().await;
    ledger.check(&member.client().all_keys().await, "after the log was put back");
}

/// A clean shutdown writes a raft snapshot, and a report of damage would let `provision repair` discard the directory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_after_a_restore_fails_and_leaves_the_restored_directory_alone() {
    let dir = MemberDir::new();
    let (data, socket_path) = (dir.data(), dir.sibling_path("notify"));
    let socket = UnixDatagram::bind(&socket_path).expect("a socket");
    let notifications = std::thread::spawn(move || {
        let (mut text, mut buffer) = (String::new(), [0; 4096]);
        while let Ok(length @ 1..) = socket.recv(&mut buffer) {
            text += &String::from_utf8_lossy(&buffer[..length]);
        }
        text
    });
    let environment = [("NOTIFY_SOCKET", socket_path.to_str().expect("text"))];
    let mut member = FIXTURE.spawn_in(Product::Holdfast, dir, &[], &environment);
    member.wait_until_ready().await;
    member.client().put("key", "value").await.expect("a put");

    // A new member creates these files in the background. Paused between its check and a creation, it would continue in
    // the restored directory.
    let late_files = ["member/wal/1.tmp", "member/incarnation", "member/times"];
    wait_until(async || late_files.iter().all(|name| data.join(name).exists())).await;

    // The pause keeps the periodic check from coming long before the signal.
    member.signal(Signal::SIGSTOP);
    let backup = member.dir().copy();
    fs::remove_dir_all(&data).expect("removed");
    fs::rename(backup.data(), &data).expect("restored");
    let restored = member.dir().contents();
    member.signal(Signal::SIGTERM);
    member.signal(Signal::SIGCONT);

    assert_stops(&mut member, &data, "was replaced");
    let contents = member.dir().contents();
    assert_eq!(Vec::from_iter(contents.keys()), Vec::from_iter(restored.keys()));
    assert!(contents == restored, "a file has changed");
    let sender = UnixDatagram::unbound().expect("a socket");
    sender
        .send_to(&[], &socket_path)
        .expect("an empty datagram ends the reader");
    let notifications = notifications.join().expect("no panic");
    assert_contains(&notifications, "STOPPING=1");
    assert!(!notifications.contains("damaged"), "{notifications}");
}
