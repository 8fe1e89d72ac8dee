//! Startup errors of holdfast: the message names the object and a solution, the exit code identifies operator errors,
//! and the data on disk stays unchanged.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use nix::sys::signal::Signal;

const FIXTURE: Fixture = PRODUCTION
    .single_member("the tests work on one member's data directory")
    .plaintext("the tests replace the flags and URLs");

/// A failed start takes no longer than this.
const FAILED_START_SECONDS_MAX: u64 = 20;
/// The exit code for invalid flags and settings.
const USAGE: i32 = 2;
const PAGE: usize = 4096;
/// The number of writes before a directory is damaged.
const WRITES: usize = 300;

#[test]
fn unknown_flag_error_suggests_closest_match() {
    let message = flag_error(&["--snapshot-cout", "5"]);
    assert_contains(&message, "snapshot-cout");
    assert_contains(&message, "--snapshot-count");
}

#[test]
fn invalid_value_error_names_flag_and_value() {
    let cases: [(&str, &str); 19] = [
        ("--listen-client-urls", "localhost:2379"),
        ("--listen-client-urls", "http://127.0.0.1"),
        ("--listen-client-urls", "http://127.0.0.1:2379/path"),
        ("--listen-client-urls", "http://example.com:2379"),
        ("--advertise-client-urls", "ftp://127.0.0.1:1"),
        ("--listen-peer-urls", "http://127.0.0.1:nine"),
        ("--initial-advertise-peer-urls", "//127.0.0.1:1"),
        ("--initial-cluster-state", "old"),
        ("--quota-backend-bytes", "many"),
        ("--auto-compaction-mode", "weekly"),
        ("--auto-compaction-retention", "soon"),
        ("--snapshot-count", "-1"),
        ("--heartbeat-interval", "0"),
        ("--election-timeout", "60000"),
        ("--election-timeout", "21"),
        ("--max-request-bytes", "1e6"),
        ("--max-txn-ops", "-5"),
        ("--log-level", "loud"),
        ("--listen-metrics-urls", "nowhere"),
    ];
    for (flag, value) in cases {
        let message = flag_error(&[flag, value]);
        assert!(message.contains(&flag[2..]), "{flag}={value}: {message}");
        assert!(message.contains(value), "{flag}={value}: {message}");
    }
}

#[test]
fn initial_cluster_without_this_member_is_rejected() {
    let message = flag_error(&["--initial-cluster", "other=http://127.0.0.1:1"]);
    assert!(
        message.contains("--initial-cluster") && message.contains("one"),
        "{message}"
    );
}

#[test]
fn invalid_env_value_error_names_the_variable() {
    let environment = [("ETCD_SNAPSHOT_COUNT", "few")];
    let mut member = FIXTURE.spawn_in(Product::Holdfast, MemberDir::new(), &[], &environment);
    let status = member.wait_for_exit(FAILED_START_SECONDS_MAX);
    let message = member.log();
    assert_eq!(status.code(), Some(USAGE), "{message}");
    assert!(
        message.contains("ETCD_SNAPSHOT_COUNT") && message.contains("few"),
        "{message}"
    );
}

#[tokio::test]
async fn locked_data_dir_is_rejected_and_owner_unaffected() {
    let owner = FIXTURE.start(Product::Holdfast).await;
    owner.client().put("a", "1").await.expect("a put");
    let data = owner.dir().data();
    let data = data.to_str().expect("a temporary path is text");
    let mut second = FIXTURE.spawn(Product::Holdfast, MemberDir::new(), &["--data-dir", data]);
    let status = second.wait_for_exit(FAILED_START_SECONDS_MAX);
    let message = second.log();
    assert!(!status.success(), "{message}");
    assert_contains(&message, data);
    assert!(message.contains("lock") || message.contains("in use"), "{message}");
    owner
        .client()
        .put("b", "2")
        .await
        .expect("the running server is not affected");
    let again = FIXTURE.start_on(Product::Holdfast, owner.stop(), &[]).await;
    assert_eq!(again.client().all_keys().await.kvs.len(), 2);
}

#[tokio::test]
async fn corrupt_page_headers_are_rejected() {
    let dir = populated_dir().await;
    let database = dir.database();
    let length = fs::metadata(&database).expect("a database").len() as usize;
    for page in 2..length / PAGE {
        overwrite(&database, page * PAGE, &[0xff; 16]);
    }
    assert_start_fails_cleanly(dir, &database);
}

#[tokio::test]
async fn one_corrupt_meta_page_is_tolerated_but_not_two() {
    let dir = populated_dir().await;
    let damage = |dir: &MemberDir, meta: usize| {
        // Corrupts a byte of the root page's number: magic and version stay valid, the checksum does not.
        overwrite(&dir.database(), meta * PAGE + 32, &[0xa5]);
    };
    for meta in [0, 1] {
        let copy = dir.copy();
        damage(&copy, meta);
        let member = FIXTURE.start_on(Product::Holdfast, copy, &[]).await;
        assert_eq!(
            member.client().all_keys().await.kvs.len(),
            WRITES,
            "without meta {meta}"
        );
    }
    damage(&dir, 0);
    damage(&dir, 1);
    let database = dir.database();
    assert_start_fails_cleanly(dir, &database);
}

#[tokio::test]
async fn truncated_database_is_rejected() {
    let dir = populated_dir().await;
    let database = dir.database();
    let file = File::options().write(true).open(&database).expect("a database");
    file.set_len(PAGE as u64 * 2 + 100).expect("a file can be cut");
    assert_start_fails_cleanly(dir, &database);
}

#[tokio::test]
async fn bit_flip_in_wal_is_rejected() {
    let dir = populated_dir().await;
    let segment = dir.segments().remove(0);
    // Corrupts one of the first records. Only near the end of the log could the damage pass for a torn write.
    let byte = fs::read(&segment).expect("a segment")[1_000];
    overwrite(&segment, 1_000, &[byte ^ 4]);
    assert_start_fails_cleanly(dir, &segment);
}

#[tokio::test]
async fn wal_of_another_cluster_is_rejected() {
    let (ours, other) = (populated_dir().await, populated_dir().await);
    fs::copy(other.database(), ours.database()).expect("a copy");
    let named = ours.data();
    assert_start_fails_cleanly(ours, &named);
}

#[tokio::test]
async fn missing_database_is_rebuilt_from_complete_wal() {
    let dir = populated_dir().await;
    fs::remove_file(dir.database()).expect("a database");
    let member = FIXTURE.start_on(Product::Holdfast, dir, &[]).await;
    assert_eq!(member.client().all_keys().await.kvs.len(), WRITES);
}

#[tokio::test]
async fn missing_database_with_partial_wal_is_rejected() {
    let dir = populated_dir_with(&["--snapshot-count", "50"]).await;
    fs::remove_file(dir.database()).expect("a database");
    let named = dir.database();
    assert_start_fails_cleanly(dir, &named);
}

/// etcd creates its database file in place, before the log.
#[tokio::test]
async fn empty_database_of_interrupted_first_start_is_replaced() {
    for size in [0, 4 * PAGE] {
        let dir = MemberDir::new();
        fs::create_dir_all(dir.data().join("member/snap")).expect("directories");
        fs::write(dir.database(), vec![0; size]).expect("a file");
        let member = FIXTURE.start_on(Product::Holdfast, dir, &[]).await;
        member.client().put("a", "1").await.expect("a put");
    }
}

#[tokio::test]
async fn truncated_database_is_rebuilt_only_from_a_complete_log() {
    let truncated = async |snapshot_count| {
        let flags = ["--snapshot-count", snapshot_count];
        let member = FIXTURE.start_with(Product::Holdfast, &flags).await;
        for key in 0..20 {
            member.client().put(key.to_string(), "v").await.expect("a put");
        }
        let dir = member.stop();
        File::create(dir.database()).expect("truncated");
        dir
    };
    let (complete, snapshotted) = (truncated("1000").await, truncated("5").await);
    for dir in [complete.copy(), snapshotted.copy()] {
        fs::remove_dir_all(dir.data().join("member/wal")).expect("a log");
        let named = dir.data();
        assert_start_fails_cleanly(dir, &named);
    }
    let named = snapshotted.database();
    assert_start_fails_cleanly(snapshotted, &named);

    // etcd leaves this layout if its WAL directory is its data directory.
    let without_directory = complete.copy();
    fs::remove_dir_all(without_directory.data().join("member/snap")).expect("a directory");
    for dir in [complete, without_directory] {
        let member = FIXTURE.start_on(Product::Holdfast, dir, &[]).await;
        assert_eq!(member.client().all_keys().await.kvs.len(), 20);
    }
}

#[tokio::test]
async fn database_without_wal_is_rejected() {
    let dir = populated_dir().await;
    let wal = dir.data().join("member/wal");
    fs::remove_dir_all(&wal).expect("a log");
    let named = dir.data();
    assert_start_fails_cleanly(dir, &named);
}

/// The WAL directory may be a mount point, or its parent may not be writable by the service user, so it cannot be
/// replaced by a rename.
#[tokio::test]
async fn wal_is_created_inside_an_existing_dir() {
    let dir = MemberDir::new();
    let log = dir.sibling_path("apart");
    fs::create_dir_all(log.join("lost+found")).expect("folders");
    let number = || fs::metadata(&log).expect("the log directory exists").ino();
    let (before, flags) = (number(), ["--wal-dir", path_str(&log)]);
    let member = FIXTURE.start_on(Product::Holdfast, dir, &flags).await;
    member.client().put("a", "1").await.expect("a put");
    let again = FIXTURE.start_on(Product::Holdfast, member.stop(), &flags).await;
    assert_eq!(again.client().value_of("a").await, Some("1".into()));
    assert_eq!(number(), before);

    // A directory that was specified by mistake.
    let other = again.dir().sibling_path("other");
    fs::create_dir(&other).expect("a directory");
    fs::write(other.join("passwd"), "root").expect("a file");
    let flags = ["--wal-dir", path_str(&other)];
    let mut member = FIXTURE.spawn(Product::Holdfast, MemberDir::new(), &flags);
    assert!(!member.wait_for_exit(FAILED_START_SECONDS_MAX).success());
    let message = member.log();
    assert_contains(&message, "passwd is in it; move it away");
}

/// Hooks send SIGHUP after they have renewed a certificate or rotated a log.
#[tokio::test]
async fn sighup_does_not_stop_the_member() {
    let member = FIXTURE.start(Product::Holdfast).await;
    member.signal(Signal::SIGHUP);
    while !member.log().contains("received SIGHUP") {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    member.client().put("a", "1").await.expect("it still serves requests");
    member.stop();
}

#[tokio::test]
async fn empty_wal_segment_error_suggests_restore() {
    let dir = populated_dir().await;
    let empty = dir.data().join("member/wal/0000000000000001-0000000000000fff.wal");
    File::create(&empty).expect("a file");
    let mut member = FIXTURE.spawn(Product::Holdfast, dir, &[]);
    assert_eq!(member.wait_for_exit(FAILED_START_SECONDS_MAX).code(), Some(3));
    let message = member.log();
    assert_contains(&message, "replace this member");
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("temporary paths are text")
}

fn flag_error(flags: &[&str]) -> String {
    let dir = MemberDir::new();
    let mut member = FIXTURE.spawn(Product::Holdfast, dir, flags);
    let status = member.wait_for_exit(FAILED_START_SECONDS_MAX);
    let message = member.log();
    assert_eq!(status.code(), Some(USAGE), "{flags:?}: {message}");
    assert!(
        !member.dir().data().exists(),
        "{flags:?}: a failed start created its directory"
    );
    message
}

fn assert_start_fails_cleanly(dir: MemberDir, named: &Path) {
    let before = dir.contents();
    let mut member = FIXTURE.spawn(Product::Holdfast, dir, &[]);
    let status = member.wait_for_exit(FAILED_START_SECONDS_MAX);
    let message = member.log();
    assert!(!status.success(), "started nevertheless: {message}");
    assert_ne!(
        status.code(),
        Some(USAGE),
        "this exit code is for invalid settings: {message}"
    );
    assert!(status.code().is_some(), "ended by a signal: {message}");
    assert!(!message.contains("panicked"), "{message}");
    let named = named.to_str().expect("a temporary path is text");
    assert!(message.contains(named), "{named} is not named: {message}");
    let after = member.dir().contents();
    let differs = |path: &Path| before.get(path) != after.get(path);
    let changed: Vec<_> = before.keys().chain(after.keys()).filter(|path| differs(path)).collect();
    assert!(changed.is_empty(), "changed by a failed start: {changed:?}");
}

async fn populated_dir() -> MemberDir {
    populated_dir_with(&[]).await
}

/// Creates a data directory with some hundred keys, and stops the server cleanly.
async fn populated_dir_with(flags: &[&str]) -> MemberDir {
    let member = FIXTURE.start_with(Product::Holdfast, flags).await;
    let client = member.client();
    for number in 0..WRITES {
        client
            .put(format!("key/{number}"), "v".repeat(100))
            .await
            .expect("a put");
    }
    member.stop()
}

fn overwrite(path: &Path, offset: usize, bytes: &[u8]) {
    let file = File::options().write(true).open(path).expect("a file to damage");
    file.write_all_at(bytes, offset as u64).expect("a file can be written");
}

#[test]
fn startup_error_lists_unknown_and_misplaced_config_file_settings() {
    let misplaced = "listen-peer-urls: https://127.0.0.1:1\n\
                     peer-transport-security: {peer-cert-file: a, peer-key-file: b}";
    // The first configuration fails while the settings are validated, the second later in startup.
    for (lines, expected) in [
        (misplaced, "peer-cert-file (not valid in its section), peer-key-file"),
        ("data-dir: /dev/null/data\nstorage: /srv", "ignored: storage"),
    ] {
        let dir = MemberDir::new();
        let file = dir.sibling_path("etcd.yml");
        fs::write(&file, format!("logger: zap\nlog-level: error\n{lines}\n")).expect("a file");
        let mut member = FIXTURE.spawn(Product::Holdfast, dir, &["--config-file", path_str(&file)]);
        assert!(!member.wait_for_exit(FAILED_START_SECONDS_MAX).success());
        let message = member.log();
        assert_contains(&message, expected);
        assert!(!message.contains("logger"), "{message}");
    }
}

#[tokio::test]
async fn changed_peer_url_is_logged_with_or_without_quorum() {
    const WARNING: &str = "etcdctl member update";
    let new = "http://127.0.0.1:1";
    let moved = ["--initial-advertise-peer-urls", new];
    let alone = FIXTURE.start(Product::Holdfast).await;
    assert!(!alone.log().contains(WARNING), "{}", alone.log());

    let dir = MemberDir::new();
    let cluster = format!("one={},two=http://127.0.0.1:2", dir.peer_url());
    let one_of_two = FIXTURE.spawn(Product::Holdfast, dir, &["--initial-cluster", &cluster]);
    one_of_two.wait_for_log_line("serving peer traffic", 0).await;

    for member in [alone, one_of_two] {
        let old = member.dir().peer_url();
        let member = FIXTURE.spawn(Product::Holdfast, member.stop(), &moved);
        let line = member.wait_for_log_line(WARNING, 0).await;
        assert!(line.contains(&old) && line.contains(new), "{line}");
    }
}

#[tokio::test]
async fn slow_apply_warning_shows_the_decoded_membership_change() {
    let flags = ["--warning-apply-duration=1ns"];
    let member = FIXTURE.start_with(Product::Holdfast, &flags).await;
    member.wait_for_log_line("conf_change:<type:AddNode member:", 0).await;
    assert!(!member.log().contains("unreadable"), "{}", member.log());
}
