//! Tests recovery after the loss of data or quorum. The tests check both the restored data and the old data that is set
//! aside.

use std::path::{Path, PathBuf};
use std::process::Command;

use holdfast_tests::ports::free_port;
use holdfast_tests::tools::holdfast;
use nix::sys::signal::Signal;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{AlarmRequest, AlarmType};

use crate::host::{CommandOutput, Host, flip_bit, run_command, wait_for};
use crate::member::{Member, call, cluster, follower, single_member, start};

/// The default cluster token.
const CLUSTER_TOKEN: &str = "holdfast-cluster";
const CONFIRM: [&str; 2] = ["--confirm", CLUSTER_TOKEN];
pub(crate) const FORCE: &str = "recover --force-new-cluster";
const BUMP: i64 = 1_000_000_000;
/// lua-cjson rounds revisions from here on.
const EXACT_LIMIT: i64 = 100_000_000_000_000;

/// Runs `provision COMMAND` for a member that runs without a service.
pub(crate) fn run(host: &Host, command: &str, data: &Path, arguments: &[&str]) -> CommandOutput {
    let mut command = host.command(&Vec::from_iter(command.split(' ')));
    command.args(host.path_flags()).arg("--data-dir").arg(data);
    run_command(command.arg("--no-service").args(arguments))
}

/// Runs a confirmed `provision restore`.
pub(crate) fn run_restore(host: &Host, data: &Path, arguments: &[&str]) -> CommandOutput {
    run(host, "restore", data, &[arguments, &CONFIRM].concat())
}

/// The paths and sizes of all files below a directory.
fn contents(dir: &Path) -> Vec<(PathBuf, u64)> {
    let mut found = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(next) = dirs.pop() {
        for entry in std::fs::read_dir(&next).expect("a directory") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                dirs.push(path);
            } else {
                let size = std::fs::metadata(&path).expect("a file").len();
                found.push((path, size));
            }
        }
    }
    found.sort();
    found
}

fn removed(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).expect("a directory");
    let mut removed: Vec<PathBuf> = entries
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.display().to_string().contains("removed-"))
        .collect();
    removed.sort();
    removed
}

fn check(data: &Path) {
    let output = Command::new(holdfast())
        .arg("check")
        .arg("--data-dir")
        .arg(data)
        .output()
        .expect("the tool");
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn restore_requires_confirmation_keeps_old_data_and_bumps_revision() {
    let (dir, member) = single_member(10, 100);
    let host = Host::for_member(&member, "");
    host.backup("create", &[]).expect(0);
    let saved = member.revision();
    member.fill(12, 100);
    let data = member.data.clone();

    let refused = run(&host, "restore", &data, &CONFIRM).expect(8);
    refused.expect_text("the server answers");
    let port = member.port();
    member.kill();
    let before = contents(&data);
    for (arguments, code) in [
        (&["--plan"][..], 4),
        (&[][..], 3),
        (&["--confirm", "another"][..], 3),
        (&["no-such-backup", "--confirm", CLUSTER_TOKEN][..], 3),
    ] {
        run(&host, "restore", &data, arguments).expect(code);
        assert_eq!(contents(&data), before, "{arguments:?}");
    }

    // Simulate a directory left behind by an interrupted run.
    std::fs::create_dir_all(data.join("restored/member/snap")).expect("a leftover");
    let restored = run(&host, "restore", &data, &CONFIRM).expect(0);
    assert_eq!(restored.result()["keys"], 10);
    let [kept] = &removed(&data)[..] else {
        panic!("one directory is kept")
    };
    assert_eq!(contents(kept).len(), before.len(), "all previous files");
    assert!(!data.join("restored").exists());

    let again = start(&data, "n1", port, &[]);
    again.leader();
    assert!(again.revision() >= saved + BUMP, "{}", again.revision());
    assert!(again.revision() < EXACT_LIMIT, "{}", again.revision());
    assert!(again.get("key-9").is_some() && again.get("key-11").is_none());
    assert!(again.is_compacted_at(saved), "revisions in the gap are compacted");
    // The data that was set aside is still valid.
    let old = dir.path().join("old");
    std::fs::create_dir(&old).expect("a directory");
    std::fs::rename(kept, old.join("member")).expect("moved");
    check(&old);
}

#[test]
fn plan_of_a_restore_from_a_file_needs_no_backup_directory() {
    let (dir, member) = single_member(3, 10);
    let host = Host::for_member(&member, "");
    host.backup("create", &[]).expect(0);
    let (saved, data) = (member.revision(), member.data.clone());
    member.kill();

    let moved = host.path("moved");
    let file = format!("--file={}/{}/snapshot.db", moved.display(), host.names()[0]);
    std::fs::rename(host.backups(), moved).expect("moved");

    for data in [dir.path().join("empty"), data] {
        let plan = run(&host, "restore", &data, &[&file, "--plan"]).expect(4);
        assert_eq!(plan.result()["revision"], saved);
        assert!(!host.backups().exists());
    }
}

#[test]
fn revision_of_16_digits_keeps_rising_from_older_data() {
    let (dir, member) = single_member(3, 10);
    let host = Host::for_member(&member, "");
    let created = host.backup("create", &[]).expect(0);
    let [cluster, incarnation] =
        ["cluster_id", "incarnation"].map(|key| created.result()["backup"][key].as_str().expect("an ID"));
    let keep_stale = format!("--from-cluster={cluster}-{incarnation}");
    let low = host.names().remove(0);
    let port = member.port();
    let data = member.kill();
    // As release 0.1.0 restored: to the Unix time in microseconds.
    run_restore(&host, &data, &[&low, "--bump-revision=1780000000000000"]).expect(0);
    let restored = start(&data, "n1", port, &[]);
    restored.leader();
    let served = restored.revision();
    host.backup("create", &[]).expect(0);
    restored.kill();

    // In both cases, only the second backup shows what clients have seen.
    let stale = dir.path().join("stale");
    std::fs::create_dir(&stale).expect("a directory");
    std::fs::rename(&removed(&data)[0], stale.join("member")).expect("moved");
    std::fs::remove_dir_all(data.join("member")).expect("removed");
    run(&host, "recover", &stale, &["--plan"])
        .expect(4)
        .expect_text("start a cluster of one from the local backup");
    let outputs = [
        run_restore(&host, &data, &[&low]),
        run(&host, FORCE, &stale, &[&keep_stale, CONFIRM[0], CONFIRM[1]]),
    ];
    for output in outputs {
        let revision = output.expect(0).result()["revision"].as_i64();
        assert!(revision > Some(served), "{revision:?}");
    }
}

#[test]
fn revision_bump_does_not_make_an_empty_store_look_filled() {
    let (_dir, member) = single_member(0, 0);
    let host = Host::for_member(&member, "");
    host.backup("create", &[]).expect(0);
    let port = member.port();
    let data = member.kill();
    run_restore(&host, &data, &[&host.names()[0]]).expect(0);

    let restored = start(&data, "n1", port, &[]);
    restored.leader();
    host.backup("create", &[]).expect(0);
    restored.kill();
    for arguments in [&[][..], &["--at=latest"]] {
        run_restore(&host, &data, arguments)
            .expect(8)
            .expect_text("there are no keys");
    }
}

#[test]
fn a_damaged_backup_is_not_restored() {
    let (_dir, member) = single_member(10, 100);
    let host = Host::for_member(&member, "");
    host.backup("create", &[]).expect(0);
    let [name] = &host.names()[..] else {
        panic!("one backup")
    };
    flip_bit(&host.backups().join(name).join("snapshot.db"));
    let data = member.kill();
    let before = contents(&data);
    run(&host, "restore", &data, &CONFIRM).expect(9);
    assert_eq!(contents(&data), before);
}

#[test]
#[ignore = "slow"]
fn three_members_restore_with_separate_wal_dirs() {
    let (dir, member) = follower(10, 100);
    let source = Host::for_member(&member, "");
    source.backup("create", &[]).expect(0);
    member.kill();

    let names = ["n1", "n2", "n3"];
    let peers: Vec<String> = names.map(|_| format!("https://127.0.0.1:{}", free_port())).into();
    let list: Vec<String> = names
        .iter()
        .zip(&peers)
        .map(|(name, peer)| format!("{name}={peer}"))
        .collect();
    let mut members: Vec<Member> = Vec::new();
    for (name, peer) in names.iter().zip(&peers) {
        let port = free_port();
        let (data, wal) = (dir.path().join(name), dir.path().join(format!("{name}-wal")));
        let flags = [
            ("wal-dir", wal.display().to_string()),
            ("listen-peer-urls", peer.clone()),
            ("initial-advertise-peer-urls", peer.clone()),
            ("initial-cluster", list.join(",")),
        ];
        // Each member has data of a cluster that no longer exists.
        let lost = start(&data, name, port, &[("wal-dir", wal.display().to_string())]);
        lost.leader();
        let host = Host::named(&lost, name, &format!("peer = [\"{peer}\"]"));
        lost.kill();
        host.copy_backups_of(&source);
        let wal_flag = format!("--wal-dir={}", wal.display());
        let cluster_flag = format!("--initial-cluster={}", list.join(","));
        run_restore(&host, &data, &[&wal_flag, &cluster_flag, &host.names()[0]]).expect(0);
        assert_eq!(removed(&wal).len(), 1, "the old log is kept");
        members.push(start(&data, name, port, &flags));
    }
    let leaders: Vec<u64> = members.iter().map(Member::leader).collect();
    assert!(leaders.iter().all(|leader| *leader == leaders[0]), "{leaders:?}");
    for member in &members {
        wait_for("the data", || member.get("key-9"));
    }
    members[0].fill(1, 1);
}

#[test]
#[ignore = "slow"]
fn new_cluster_is_refused_while_a_leader_exists_and_keeps_the_old_data() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut members = cluster(dir.path(), &[]);
    members[0].fill(10, 100);
    wait_for("the same data", || {
        (members[1].revision() == members[0].revision()).then_some(())
    });
    let host = Host::for_member(&members[0], "");
    host.backup("create", &[]).expect(0);
    let data = members[0].data.clone();
    let refused = run(&host, FORCE, &data, &CONFIRM).expect(8);
    refused.expect_text("has a leader");

    // The cluster keeps working while one member is stopped. Only the other members can report that the cluster is
    // still alive.
    let stopped = members.pop().expect("a member");
    let there = Host::named(&stopped, "n3", "");
    there.copy_backups_of(&host);
    let its_data = stopped.kill();
    members[0].leader();
    let before = contents(&its_data);
    for command in [FORCE, "restore"] {
        let refused = run(&there, command, &its_data, &CONFIRM).expect(8);
        refused.expect_text("running without this host");
        assert_eq!(contents(&its_data), before);
    }

    let revision = members[0].revision();
    members.pop().expect("a member").kill();
    wait_for("no leader", || {
        members[0].status().filter(|status| status.leader == 0).map(drop)
    });
    let plan = run(&host, FORCE, &data, &["--plan"]).expect(4);
    let position = &plan.lines[0]["source"]["position"];
    assert_eq!(position["revision"], revision);
    plan.expect_text(&format!("term {}, index {}", position["term"], position["index"]));
    // The member is still running. It has no systemd service, so only the operator can stop it.
    run(&host, FORCE, &data, &CONFIRM).expect(3);
    let port = members[0].port();
    members.pop().expect("a member").kill();
    let before = contents(&data);
    run(&host, FORCE, &data, &["--plan"]).expect(4);
    run(&host, FORCE, &data, &[]).expect(3);
    assert_eq!(contents(&data), before);

    let recovered = run(&host, FORCE, &data, &CONFIRM).expect(0);
    let kept = recovered.result()["kept"][0].as_str().expect("a path");
    assert!(Path::new(kept).join("snap/db").exists(), "{kept}");
    let alone = start(&data, "n1", port, &[]);
    assert_eq!(alone.leader(), alone.id());
    assert!(alone.revision() >= revision + BUMP && alone.is_compacted_at(revision));
    assert!(alone.revision() < EXACT_LIMIT, "{}", alone.revision());
    assert_eq!(recovered.result()["member"], format!("{:x}", alone.id()));
    assert!(alone.get("key-9").is_some());
    alone.fill(1, 1);
}

/// The restore drill waits for its temporary member in the same way.
#[test]
fn quorum_is_recovered_on_a_stopped_single_member() {
    let (_dir, mut member) = single_member(3, 10);
    let (host, revision) = (Host::for_member(&member, ""), member.revision());
    member.stop(nix::sys::signal::Signal::SIGTERM);
    let recovered = run(&host, FORCE, &member.data, &CONFIRM).expect(0);
    recovered.expect_text(&format!("3 keys of revision {revision},"));
}

#[test]
fn restore_drops_the_alarms_of_the_old_members() {
    let (_dir, mut member) = single_member(1, 1);
    let host = Host::for_member(&member, "");
    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: member.id(),
        alarm: AlarmType::Nospace.into(),
    };
    wait_for("the alarm", || {
        call(&member.url, async |it| MaintenanceClient::new(it).alarm(alarm).await).ok()
    });
    host.backup("create", &[]).expect(0);
    member.stop(Signal::SIGKILL);
    run_restore(&host, &member.data, &[]).expect(0);
    member.restart();
    member.leader();
    assert_eq!(member.status().expect("a status").errors, [""; 0]);
}

#[test]
fn several_members_are_not_restored_from_their_own_newest_backups() {
    let host = Host::at("https://127.0.0.1:1", "n1", "");
    let members = "--initial-cluster=n1=https://127.0.0.1:2,n2=https://127.0.0.1:3";
    for arguments in [&[members][..], &[members, "--at=latest"]] {
        run_restore(&host, &host.path("data"), arguments)
            .expect(3)
            .expect_text("the same name of a backup");
    }
}

#[test]
fn restore_of_a_damaged_file_fails_its_verification() {
    let (_dir, member) = single_member(3, 10);
    let host = Host::for_member(&member, "");
    host.backup("create", &[]).expect(0);
    let (data, file) = (member.kill(), host.path("copy.db"));
    let restore = || run_restore(&host, &data, &[&format!("--file={}", file.display())]);
    restore().expect(1);

    std::fs::copy(host.backups().join(&host.names()[0]).join("snapshot.db"), &file).expect("copied");
    crate::host::flip_bit(&file);
    restore().expect(9).expect_text("copy.db is damaged");
}
