//! Tests that the log archive restores exactly the points in time that it lists, and reports its own failures.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::UNIX_EPOCH;

use holdfast_tests::pki;
use holdfast_tests::ports::free_port;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::disaster::{run, run_restore};
use crate::host::{Host, wait_for};
use crate::member::{Member, single_member, start};
use crate::s3_server::{S3Server, SECRET, credentials};

const ARCHIVE: &str = "[backup]\narchive = { interval = \"1s\" }\n";

pub(crate) fn now() -> u64 {
    let since = UNIX_EPOCH.elapsed();
    since.expect("a clock after 1970").as_secs()
}

/// Waits until the clock reaches the next second, and returns that Unix time.
pub(crate) fn next_second() -> u64 {
    let before = now();
    wait_for("the next second", || Some(now()).filter(|now| *now > before))
}

/// `provision backup archive`, as the unit runs it.
pub(crate) struct Archiver(Child);

impl Archiver {
    pub(crate) fn start(host: &Host) -> Archiver {
        let mut command = Command::new(env!("CARGO_BIN_EXE_provision"));
        command
            .args([&pki::provision_flag(), "--config"])
            .arg(host.path("provision.toml"))
            .args(["backup", "archive"])
            .args(host.path_flags())
            .stdin(Stdio::null());
        let log = std::fs::File::options()
            .append(true)
            .create(true)
            .open(host.path("archive.log"))
            .expect("a file");
        command.stdout(log.try_clone().expect("a file")).stderr(log);
        Archiver(command.spawn().expect("provision runs"))
    }

    pub(crate) fn stop(&mut self, signal: Signal) {
        if self.0.try_wait().expect("a process").is_none() {
            kill(Pid::from_raw(self.0.id().cast_signed()), signal).expect("a signal");
            self.0.wait().expect("a process");
        }
    }
}

impl Drop for Archiver {
    fn drop(&mut self) {
        self.stop(Signal::SIGKILL);
    }
}

/// Runs the archiver once. Returns the latest restorable Unix time.
fn archive(host: &Host) -> u64 {
    host.backup("archive", &["--once"]).expect(0);
    *host.spans(&[]).last().expect("a span").end()
}

/// Restores the member's data to the Unix time `second`, and restarts the member.
#[track_caller]
fn restore(host: &Host, member: &mut Member, second: u64) {
    member.stop(Signal::SIGKILL);
    let at = format!("--at=@{second}");
    run_restore(host, &member.data, &[&at]).expect(0);
    member.restart();
    member.leader();
}

#[track_caller]
fn restore_error(host: &Host, member: &Member, second: u64) -> String {
    let at = format!("--at=@{second}");
    run(host, "restore", &member.data, &[&at, "--plan"]).expect(8).text()
}

/// The length of the value that [`Member::fill`] has written last.
fn value_length(member: &Member) -> Option<usize> {
    member.get("key-0").map(|value| value.len())
}

/// The segment files of the only incarnation.
fn segments(host: &Host) -> Vec<PathBuf> {
    let list = |path| {
        std::fs::read_dir(path)
            .expect("a directory")
            .map(|it| it.expect("an entry").path())
    };
    let mut files: Vec<PathBuf> = list(host.backups().join("log")).flat_map(list).collect();
    files.sort();
    files
}

#[test]
#[ignore = "slow"]
fn archive_works_with_an_append_only_bucket() {
    let (directory, mut member) = single_member(0, 0);
    let store = S3Server::plain();
    store.refuse_deletes(true);
    let section = store.section(&credentials(directory.path(), SECRET), "");
    let host = Host::for_member(&member, &format!("{ARCHIVE}{section}"));
    let mut archiver = Archiver::start(&host);
    wait_for("the archive", || host.spans(&[]).pop());
    member.fill(20, 100);
    archiver.stop(Signal::SIGKILL);
    let second = next_second();
    member.fill(5, 200);
    archive(&host);

    let until = format!("@{second}");
    for (arguments, changes) in [(vec!["key-0"], 2), (vec!["key-", "--prefix", "--until", &until], 20)] {
        let history = host.backup("history", &arguments).expect(0);
        let found = history.result()["changes"].as_array().map(Vec::len);
        assert_eq!(found, Some(changes), "{history:?}");
    }
    host.backup("drill", &[]).expect(0);
    assert!(host.drill_verdict()["second"].is_u64());
    let mut uploads = store.requests("PUT");
    let count = uploads.len();
    uploads.dedup();
    assert_eq!((uploads.len(), store.requests("DELETE").len()), (count, 0));

    // The revision at the target time is compacted, so only the archive still has it.
    member.compact();
    let undo = ["key-", "--prefix", "--to", &until];
    let plan = host.backup("undo", &undo).expect(0);
    assert!(
        plan.text().contains(r#""command":"provision --json "#),
        "the command to execute it: {plan:?}"
    );
    assert_eq!(value_length(&member), Some(200));
    host.backup("undo", &[&undo[..], &["--yes"]].concat()).expect(0);
    assert_eq!(value_length(&member), Some(100));

    // Retention keeps the only base backup, and continues when the bucket refuses to delete another backup.
    for _ in 0..2 {
        host.backup("create", &[]).expect(0);
        next_second();
    }
    host.configure(&format!(
        "{ARCHIVE}retention = {{ hourly = 1, daily = 0, weekly = 0 }}\n{section}"
    ));
    let pruned = host.backup("prune", &[]).expect(0);
    pruned.expect_text("old backups stay");
    store.refuse_deletes(false);
    host.backup("prune", &[]).expect(0);
    assert_eq!(host.backup("list", &["--remote"]).result()["count"], 2);

    // A new host finds the only cluster in the bucket.
    member.stop(Signal::SIGKILL);
    std::fs::remove_dir_all(&member.data).expect("removed");
    std::fs::create_dir(&member.data).expect("created");
    let new_host = Host::for_member(&member, &format!("{ARCHIVE}{section}"));
    restore(&new_host, &mut member, second);
    assert_eq!(value_length(&member), Some(100));
}

#[test]
#[ignore = "slow"]
fn restore_rejects_times_after_a_missing_segment() {
    let (_directory, mut member) = single_member(0, 0);
    let host = Host::for_member(&member, ARCHIVE);
    // The archive starts from the existing backup.
    host.backup("create", &[]).expect(0);
    let seconds = [1, 2, 3].map(|bytes| {
        member.fill(1, bytes);
        archive(&host)
    });
    assert_eq!(host.backup("list", &[]).result()["count"], 1);
    let at = format!("--at=@{}", seconds[1]);
    let plan = run(&host, "restore", &member.data, &[&at, "--plan"]).expect(4);
    assert_eq!(plan.result()["revision"], 3, "while the member runs");

    let has_entries = |path: &&PathBuf| {
        let name = path.file_name().expect("a name").to_string_lossy();
        name.split('-').nth(1) != Some("0")
    };
    let all = segments(&host);
    std::fs::remove_file(all.iter().filter(has_entries).nth(1).expect("three")).expect("removed");
    assert_eq!(host.spans(&[]).last().map(|span| *span.end()), Some(seconds[0]));
    for second in [seconds[1], seconds[2], seconds[0] - 1_000] {
        let why = restore_error(&host, &member, second);
        assert!(why.contains("the nearest restorable time is"), "{why}");
    }
    for (at, why) in [
        ("2100-01-01 00:00 UTC", "in the future"),
        ("soon", "expected a time such as"),
    ] {
        let refused = run(&host, "restore", &member.data, &["--at", at, "--plan"]).expect(3);
        refused.expect_text(why);
    }
    restore(&host, &mut member, seconds[0]);
    assert_eq!(value_length(&member), Some(1));
}

#[test]
fn clean_shutdown_flushes_the_archive() {
    let (_directory, mut member) = single_member(0, 0);
    let host = Host::for_member(&member, &ARCHIVE.replace("1s", "1h"));
    let state = host.path("state/archive.json");
    let is_archiving = || {
        std::fs::read_to_string(&state)
            .ok()
            .filter(|text| !text.contains("pause"))
    };
    let mut archiver = Archiver::start(&host);
    wait_for("the archiver", is_archiving);
    member.fill(1, 1);
    let first = now() + 1;
    archiver.stop(Signal::SIGTERM);
    assert!(host.spans(&[])[0].contains(&first));

    std::fs::remove_file(&state).expect("removed");
    let _archiver = Archiver::start(&host);
    wait_for("the archiver", is_archiving);
    member.fill(1, 2);
    let second = now() + 1;
    member.stop(Signal::SIGTERM);
    wait_for("the rest", || host.spans(&[])[0].contains(&second).then_some(()));
    restore(&host, &mut member, second);
    assert_eq!(value_length(&member), Some(2));
}

/// The rolled-back copy of the data directory has the same incarnation, but writes different entries at the same
/// indexes and terms.
#[test]
#[ignore = "slow"]
fn rolled_back_data_dir_does_not_extend_the_archive() {
    let (directory, mut member) = single_member(0, 0);
    let host = Host::for_member(&member, ARCHIVE);
    let copy = directory.path().join("copy");
    member.stop(Signal::SIGTERM);
    let copied = Command::new("cp")
        .args(["-a", "--sparse=always"])
        .arg(&member.data)
        .arg(&copy)
        .status();
    assert!(copied.expect("cp runs").success());
    let mut seconds = Vec::new();
    for (count, bytes) in [(2, 1), (5, 2)] {
        member.restart();
        member.leader();
        if seconds.is_empty() {
            archive(&host);
        }
        member.fill(count, bytes);
        archive(&host);
        seconds.push((archive(&host), bytes));
        member.stop(Signal::SIGKILL);
        if copy.exists() {
            std::fs::remove_dir_all(&member.data).expect("removed");
            std::fs::rename(&copy, &member.data).expect("moved");
        }
    }
    for (second, bytes) in seconds {
        restore(&host, &mut member, second);
        assert_eq!(value_length(&member), Some(bytes));
    }
}

/// Both clusters use the default peer URL and token, so they have the same cluster ID.
#[test]
#[ignore = "slow"]
fn clusters_with_equal_ids_stay_separate_in_a_bucket() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = S3Server::plain();
    let section = store.section(&credentials(directory.path(), SECRET), "");
    let settings = format!("{ARCHIVE}{section}");
    let peer = "http://127.0.0.1:2380";
    let [(first, one), (second, other)] = [1, 2].map(|bytes| {
        let flags = [
            ("initial-advertise-peer-urls", peer.to_owned()),
            ("initial-cluster", format!("n1={peer}")),
        ];
        let data = directory.path().join(bytes.to_string());
        let mut member = start(&data, "n1", free_port(), &flags);
        member.wait_until_ready();
        member.fill(1, bytes);
        (Host::for_member(&member, &settings), member)
    });
    let early = archive(&first);
    let refused = run(&second, "restore", &other.data, &["--remote", "--plan"]).expect(8);
    refused.expect_text("--from-cluster");
    archive(&second);
    assert!(restore_error(&second, &other, early).contains("no backup from before"));
    for (host, mut member, bytes) in [(&first, one, 1), (&second, other, 2)] {
        member.stop(Signal::SIGKILL);
        run_restore(host, &member.data, &["--remote"]).expect(0);
        member.restart();
        member.leader();
        assert_eq!(value_length(&member), Some(bytes));
    }
}

#[test]
fn archiver_stores_nothing_with_an_outdated_configuration() {
    let (_directory, member) = single_member(0, 0);
    let host = Host::for_member(&member, ARCHIVE);
    for (change, code) in [("unknown_key = 1", 3), ("jitter = \"7m\"", 0)] {
        host.configure(ARCHIVE);
        let start = next_second();
        let mut archiver = Archiver::start(&host);
        wait_for("the archive", || {
            host.spans(&[]).pop().filter(|span| *span.end() >= start)
        });
        // The configuration is replaced in one step, as `provision apply` does it.
        let (path, new) = (host.path("provision.toml"), host.path("new.toml"));
        let text = std::fs::read_to_string(&path).expect("configuration");
        std::fs::write(&new, format!("{text}{change}\n")).expect("configuration");
        std::fs::rename(new, path).expect("configuration");
        member.fill(1, 100);
        let status = wait_for("the exit", || archiver.0.try_wait().expect("a process"));
        assert_eq!(status.code(), Some(code), "{change}");
        host.configure(ARCHIVE);
        // Only the write of an earlier round may be in the archive.
        let history = host.backup("history", &["key-0"]);
        let changes = history.result()["changes"].as_array().map(Vec::len);
        assert_eq!(changes, Some(usize::from(code == 0)), "{history:?}");
    }
}

#[test]
fn archiver_that_has_never_succeeded_is_reported() {
    let (directory, member) = single_member(0, 0);
    let store = S3Server::plain();
    let section = store.section(&credentials(directory.path(), "wrong"), "");
    let host = Host::for_member(&member, &format!("{ARCHIVE}{section}"));
    let _archiver = Archiver::start(&host);
    let state: Value = wait_for("the state", || {
        serde_json::from_slice(&std::fs::read(host.path("state/archive.json")).ok()?).ok()
    });
    assert!(
        state["failing_since"].is_u64() && state["problem"].is_string(),
        "{state}"
    );
    assert_eq!(host.names(), [""; 0], "no snapshot is taken for nothing");
    let status = host.status().expect(6);
    assert_eq!(status.result()["archive_healthy"], false, "{status:?}");
}
