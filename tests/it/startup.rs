//! Startup errors of holdfast: the message names the object and a solution, the exit code identifies operator errors,
//! and the data on disk stays unchanged.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use holdfast_tests::folder::Folder;
use holdfast_tests::member::{Member, Product};
use nix::sys::signal::Signal;

/// A failed start takes no longer than this.
const REFUSE_SECONDS_MAX: u64 = 20;
/// The exit code for invalid flags and settings.
const USAGE: i32 = 2;
const PAGE: usize = 4096;
/// The number of writes before a directory is damaged.
const WRITES: usize = 300;

#[test]
fn a_flag_that_does_not_exist_is_named_with_its_nearest_kin() {
    let message = refused_flags(&["--snapshot-cout", "5"]);
    assert!(message.contains("snapshot-cout"), "{message}");
    assert!(message.contains("--snapshot-count"), "{message}");
}

#[test]
fn a_bad_value_is_named_with_its_flag() {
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
        let message = refused_flags(&[flag, value]);
        assert!(message.contains(&flag[2..]), "{flag}={value}: {message}");
        assert!(message.contains(value), "{flag}={value}: {message}");
    }
}

#[test]
fn a_cluster_without_this_member_is_refused_by_its_name() {
    let message = refused_flags(&["--initial-cluster", "other=http://127.0.0.1:1"]);
    assert!(
        message.contains("--initial-cluster") && message.contains("one"),
        "{message}"
    );
}

#[test]
fn a_bad_value_in_the_environment_is_named_with_its_variable() {
    let environment = [("ETCD_SNAPSHOT_COUNT", "few")];
    let mut member = Member::spawn_in(Product::Holdfast, Folder::new(), &[], &environment);
    let status = member.wait_for_end(REFUSE_SECONDS_MAX);
    let message = member.log();
    assert_eq!(status.code(), Some(USAGE), "{message}");
    assert!(
        message.contains("ETCD_SNAPSHOT_COUNT") && message.contains("few"),
        "{message}"
    );
}

#[tokio::test]
async fn a_directory_in_use_is_refused_and_its_owner_goes_on() {
    let owner = Member::start(Product::Holdfast).await;
    owner.client().put("a", "1").await.expect("a put");
    let data = owner.folder().data();
    let data = data.to_str().expect("a temporary path is text");
    let mut second = Member::spawn(Product::Holdfast, Folder::new(), &["--data-dir", data]);
    let status = second.wait_for_end(REFUSE_SECONDS_MAX);
    let message = second.log();
    assert!(!status.success(), "{message}");
    assert!(message.contains(data), "{message}");
    assert!(
        message.contains("lock") || message.contains("in use"),
        "{message}"
    );
    owner
        .client()
        .put("b", "2")
        .await
        .expect("the running server is not affected");
    let again = Member::start_on(Product::Holdfast, owner.stop(), &[]).await;
    assert_eq!(again.client().everything().await.kvs.len(), 2);
}

#[tokio::test]
async fn pages_that_are_no_pages_are_refused() {
    let folder = written().await;
    let database = folder.database();
    let length = fs::metadata(&database).expect("a database").len() as usize;
    for page in 2..length / PAGE {
        overwrite(&database, page * PAGE, &[0xff; 16]);
    }
    assert_refused_unchanged(folder, &database);
}

#[tokio::test]
async fn one_damaged_meta_page_is_survived_and_two_are_refused() {
    let folder = written().await;
    let damage = |folder: &Folder, meta: usize| {
        // Corrupts a byte of the root page's number: magic and version stay valid, the checksum does not.
        overwrite(&folder.database(), meta * PAGE + 32, &[0xa5]);
    };
    for meta in [0, 1] {
        let copy = folder.copy();
        damage(&copy, meta);
        let member = Member::start_on(Product::Holdfast, copy, &[]).await;
        assert_eq!(
            member.client().everything().await.kvs.len(),
            WRITES,
            "without meta {meta}"
        );
    }
    damage(&folder, 0);
    damage(&folder, 1);
    let database = folder.database();
    assert_refused_unchanged(folder, &database);
}

#[tokio::test]
async fn a_database_that_was_cut_off_is_refused() {
    let folder = written().await;
    let database = folder.database();
    let file = File::options()
        .write(true)
        .open(&database)
        .expect("a database");
    file.set_len(PAGE as u64 * 2 + 100)
        .expect("a file can be cut");
    assert_refused_unchanged(folder, &database);
}

#[tokio::test]
async fn a_flipped_bit_in_the_log_is_refused() {
    let folder = written().await;
    let segment = folder.segments().remove(0);
    // In the first records, far from the end, where a torn write could explain it.
    let byte = fs::read(&segment).expect("a segment")[1_000];
    overwrite(&segment, 1_000, &[byte ^ 4]);
    assert_refused_unchanged(folder, &segment);
}

#[tokio::test]
async fn a_log_of_another_cluster_is_refused() {
    let (ours, other) = (written().await, written().await);
    fs::copy(other.database(), ours.database()).expect("a copy");
    let named = ours.data();
    assert_refused_unchanged(ours, &named);
}

#[tokio::test]
async fn a_complete_log_without_a_database_gives_everything_back() {
    let folder = written().await;
    fs::remove_file(folder.database()).expect("a database");
    let member = Member::start_on(Product::Holdfast, folder, &[]).await;
    assert_eq!(member.client().everything().await.kvs.len(), WRITES);
}

#[tokio::test]
async fn a_log_that_needs_a_missing_database_is_refused() {
    let folder = written_with(&["--snapshot-count", "50"]).await;
    fs::remove_file(folder.database()).expect("a database");
    let named = folder.database();
    assert_refused_unchanged(folder, &named);
}

/// etcd creates its database file in place, before the log.
#[tokio::test]
async fn empty_database_of_interrupted_first_start_is_replaced() {
    for size in [0, 4 * PAGE] {
        let folder = Folder::new();
        fs::create_dir_all(folder.data().join("member/snap")).expect("directories");
        fs::write(folder.database(), vec![0; size]).expect("a file");
        let member = Member::start_on(Product::Holdfast, folder, &[]).await;
        member.client().put("a", "1").await.expect("a put");
    }
}

#[tokio::test]
async fn truncated_database_is_rebuilt_only_from_a_complete_log() {
    let truncated = async |snapshot_count| {
        let flags = ["--snapshot-count", snapshot_count];
        let member = Member::start_on(Product::Holdfast, Folder::new(), &flags).await;
        for key in 0..20 {
            member
                .client()
                .put(key.to_string(), "v")
                .await
                .expect("a put");
        }
        let folder = member.stop();
        File::create(folder.database()).expect("truncated");
        folder
    };
    let (complete, snapshotted) = (truncated("1000").await, truncated("5").await);
    for folder in [complete.copy(), snapshotted.copy()] {
        fs::remove_dir_all(folder.data().join("member/wal")).expect("a log");
        let named = folder.data();
        assert_refused_unchanged(folder, &named);
    }
    let named = snapshotted.database();
    assert_refused_unchanged(snapshotted, &named);

    // etcd leaves this if its log directory is its data directory.
    let without_directory = complete.copy();
    fs::remove_dir_all(without_directory.data().join("member/snap")).expect("a directory");
    for folder in [complete, without_directory] {
        let member = Member::start_on(Product::Holdfast, folder, &[]).await;
        assert_eq!(member.client().everything().await.kvs.len(), 20);
    }
}

#[tokio::test]
async fn a_database_without_its_log_is_refused() {
    let folder = written().await;
    let wal = folder.data().join("member/wal");
    fs::remove_dir_all(&wal).expect("a log");
    let named = folder.data();
    assert_refused_unchanged(folder, &named);
}

/// The WAL directory may be a mount point, or its parent may not be writable by the service user, so it cannot be
/// replaced by a rename.
#[tokio::test]
async fn the_log_is_made_within_a_folder_that_is_there() {
    let folder = Folder::new();
    let log = folder.beside("apart");
    fs::create_dir_all(log.join("lost+found")).expect("folders");
    let number = || fs::metadata(&log).expect("the log folder exists").ino();
    let (before, flags) = (number(), ["--wal-dir", text(&log)]);
    let member = Member::start_on(Product::Holdfast, folder, &flags).await;
    member.client().put("a", "1").await.expect("a put");
    let again = Member::start_on(Product::Holdfast, member.stop(), &flags).await;
    assert_eq!(again.client().value_of("a").await, Some("1".into()));
    assert_eq!(number(), before);

    // A directory that was specified by mistake.
    let other = again.folder().beside("other");
    fs::create_dir(&other).expect("a folder");
    fs::write(other.join("passwd"), "root").expect("a file");
    let flags = ["--wal-dir", text(&other)];
    let mut member = Member::spawn(Product::Holdfast, Folder::new(), &flags);
    assert!(!member.wait_for_end(REFUSE_SECONDS_MAX).success());
    let message = member.log();
    assert!(
        message.contains("passwd is in it; move it away"),
        "{message}"
    );
}

/// Hooks send SIGHUP after they have renewed a certificate or rotated a log.
#[tokio::test]
async fn a_hangup_does_not_end_a_member() {
    let member = Member::start(Product::Holdfast).await;
    member.signal(Signal::SIGHUP);
    while !member.log().contains("received SIGHUP") {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    member
        .client()
        .put("a", "1")
        .await
        .expect("it still serves requests");
    member.stop();
}

#[tokio::test]
async fn a_log_file_without_bytes_is_refused_with_the_way_out() {
    let folder = written().await;
    let empty = folder
        .data()
        .join("member/wal/0000000000000001-0000000000000fff.wal");
    File::create(&empty).expect("a file");
    let mut member = Member::spawn(Product::Holdfast, folder, &[]);
    assert_eq!(member.wait_for_end(REFUSE_SECONDS_MAX).code(), Some(3));
    let message = member.log();
    assert!(
        message.contains("restore this member from a backup"),
        "{message}"
    );
}

fn text(path: &Path) -> &str {
    path.to_str().expect("temporary paths are text")
}

fn refused_flags(flags: &[&str]) -> String {
    let folder = Folder::new();
    let mut member = Member::spawn(Product::Holdfast, folder, flags);
    let status = member.wait_for_end(REFUSE_SECONDS_MAX);
    let message = member.log();
    assert_eq!(status.code(), Some(USAGE), "{flags:?}: {message}");
    assert!(
        !member.folder().data().exists(),
        "{flags:?}: a failed start created its directory"
    );
    message
}

fn assert_refused_unchanged(folder: Folder, named: &Path) {
    let before = folder.contents();
    let mut member = Member::spawn(Product::Holdfast, folder, &[]);
    let status = member.wait_for_end(REFUSE_SECONDS_MAX);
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
    let after = member.folder().contents();
    let differs = |path: &Path| before.get(path) != after.get(path);
    let all = before.keys().chain(after.keys());
    let changed: Vec<_> = all.filter(|path| differs(path)).collect();
    assert!(changed.is_empty(), "changed by a failed start: {changed:?}");
}

async fn written() -> Folder {
    written_with(&[]).await
}

/// Creates a data directory with some hundred keys, and stops the server cleanly.
async fn written_with(flags: &[&str]) -> Folder {
    let member = Member::start_on(Product::Holdfast, Folder::new(), flags).await;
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
    let file = File::options()
        .write(true)
        .open(path)
        .expect("a file to damage");
    file.write_all_at(bytes, offset as u64)
        .expect("a file can be written");
}

#[test]
fn failed_start_names_unknown_and_misplaced_keys() {
    let misplaced = "listen-peer-urls: https://127.0.0.1:1\n\
                     peer-transport-security: {peer-cert-file: a, peer-key-file: b}";
    // The first fails while the settings are checked, the second later.
    for (lines, expected) in [
        (
            misplaced,
            "peer-cert-file (not valid in its section), peer-key-file",
        ),
        (
            "data-dir: /dev/null/data\nstorage: /srv",
            "ignored: storage",
        ),
    ] {
        let folder = Folder::new();
        let file = folder.beside("etcd.yml");
        fs::write(&file, format!("logger: zap\nlog-level: error\n{lines}\n")).expect("a file");
        let mut member = Member::spawn(Product::Holdfast, folder, &["--config-file", text(&file)]);
        assert!(!member.wait_for_end(REFUSE_SECONDS_MAX).success());
        let message = member.log();
        assert!(message.contains(expected), "{message}");
        assert!(!message.contains("logger"), "{message}");
    }
}

#[tokio::test]
async fn changed_peer_url_is_logged_with_or_without_quorum() {
    const WARNING: &str = "etcdctl member update";
    let new = "http://127.0.0.1:1";
    let moved = ["--initial-advertise-peer-urls", new];
    let alone = Member::start(Product::Holdfast).await;
    assert!(!alone.log().contains(WARNING), "{}", alone.log());

    let folder = Folder::new();
    let cluster = format!("one={},two=http://127.0.0.1:2", folder.peer_url());
    let one_of_two = Member::spawn(Product::Holdfast, folder, &["--initial-cluster", &cluster]);
    one_of_two.logged("serving peer traffic", 0).await;

    for member in [alone, one_of_two] {
        let old = member.folder().peer_url();
        let member = Member::spawn(Product::Holdfast, member.stop(), &moved);
        let line = member.logged(WARNING, 0).await;
        assert!(line.contains(&old) && line.contains(new), "{line}");
    }
}

#[tokio::test]
async fn slow_membership_change_is_not_logged_as_unreadable() {
    let flags = ["--warning-apply-duration=1ns"];
    let member = Member::start_on(Product::Holdfast, Folder::new(), &flags).await;
    member.logged("conf_change:<type:AddNode member:", 0).await;
    assert!(!member.log().contains("unreadable"), "{}", member.log());
}
