//! Backups in a directory of the host.

use std::os::unix::fs::MetadataExt;
use std::process::Command;

use holdfast_tests::damage::flip_without_checksums;
use holdfast_tests::pki;
use holdfast_tests::tools::holdfast;
use nix::sys::signal::Signal;

use crate::host::{Host, KEEP_ONE, flip_bit, run_command};
use crate::member::{cluster, follower, single_member};

#[test]
fn backup_is_verified_recorded_and_passes_a_drill() {
    let (_dir, member) = follower(50, 1000);
    let host = Host::for_member(&member, "");
    let created = host.backup("create", &[]).expect(0);
    let meta = created.result()["backup"].clone();
    assert_eq!(meta["revision"], member.revision());
    assert_eq!(meta["member_id"], format!("{:x}", member.id()));

    // Verify the backup with coreutils and the server's own tool.
    let [name] = &host.names()[..] else {
        panic!("{:?}", host.names())
    };
    let backup = host.backups().join(name);
    let sums = Command::new("sha256sum")
        .args(["--check", "--strict", "SHA256SUMS"])
        .current_dir(&backup)
        .output()
        .expect("sha256sum");
    assert!(sums.status.success(), "{sums:?}");
    assert_eq!(String::from_utf8_lossy(&sums.stdout).lines().count(), 3);
    let status = Command::new(holdfast())
        .args(["snapshot", "status", "-w", "json"])
        .arg(backup.join("snapshot.db"))
        .output()
        .expect("the tool");
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).expect("JSON");
    assert_eq!(status["totalKey"], meta["pairs"]);
    assert_eq!(status["hash"], meta["content_hash"]);
    for entry in std::fs::read_dir(&backup).expect("the backup") {
        let metadata = entry.expect("an entry").metadata().expect("metadata");
        assert_eq!(metadata.mode() & 0o777, 0o600, "only its owner can read it");
    }

    host.backup("verify", &[]).expect(0);
    let drilled = host.backup("drill", &[]).expect(0);
    assert_eq!(drilled.result()["drill"]["keys"], 50);
    let verdict = host.drill_verdict();
    assert_eq!(verdict["passed"], true);
    assert_eq!(verdict["backup"], **name);
    assert_eq!(verdict["revision"], meta["revision"]);
    assert_eq!(host.names().len(), 1, "the drill leaves nothing behind");
}

#[test]
#[ignore = "slow"]
fn corrupt_backup_fails_drill_and_is_marked_invalid() {
    let (_dir, member) = follower(50, 1000);
    let host = Host::for_member(&member, KEEP_ONE);
    host.backup("create", &[]).expect(0);
    member.fill(1, 10);
    host.backup("create", &[]).expect(0);
    let [older, newer] = &host.names()[..] else {
        panic!("{:?}", host.names())
    };
    flip_bit(&host.backups().join(newer).join("snapshot.db"));

    host.backup("drill", &[]).expect(9);
    let verdict = host.drill_verdict();
    assert_eq!(verdict["passed"], false);
    assert_eq!(verdict["backup"], **newer);
    assert!(verdict["why"].to_string().contains("SHA-256"), "{verdict}");

    let verified = host.backup("verify", &["--all"]).expect(9);
    assert_eq!(verified.result()["damaged"][0], **newer);
    assert_eq!(verified.result()["verified"], 1);
    let listed = host.backup("list", &[]).expect(0).text();
    assert_eq!(listed.matches("\"verified\":true").count(), 1, "{listed}");

    // Pruning keeps only the newest valid backup of the week, which is now the older of the two backups.
    host.backup("prune", &[]).expect(0);
    assert_eq!(host.names(), [older.clone(), newer.clone()]);
    host.backup("drill", &[]).expect(0);
    assert_eq!(host.drill_verdict()["backup"], **older);

    // A repaired backup counts again once it has passed a verification.
    flip_bit(&host.backups().join(newer).join("snapshot.db"));
    host.backup("verify", &[newer]).expect(0);
    host.backup("drill", &[]).expect(0);
    assert_eq!(host.drill_verdict()["backup"], **newer);
}

#[test]
fn snapshot_of_another_backup_fails_verification_despite_matching_sums() {
    let (_dir, member) = single_member(10, 100);
    let host = Host::for_member(&member, "");
    host.backup("create", &[]).expect(0);
    member.put("key", "later");
    host.backup("create", &[]).expect(0);
    let names = host.names();
    let [older, newer] = [0, 1].map(|index| host.backups().join(&names[index]));

    std::fs::copy(older.join("snapshot.db"), newer.join("snapshot.db")).expect("a copy");
    let rehash = Command::new("sh")
        .args([
            "-ec",
            r#"sums=$(cut -c 67- SHA256SUMS | xargs sha256sum); echo "$sums" >SHA256SUMS"#,
        ])
        .current_dir(&newer)
        .status();
    assert!(rehash.expect("sh").success());

    host.backup("verify", &[&names[1]]).expect(9);
    let cause = std::fs::read_to_string(newer.join("DAMAGED")).expect("the mark");
    assert!(cause.contains("describes another snapshot"), "{cause}");
}

#[test]
fn backup_prefers_a_follower_and_falls_back_to_leader() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut members = cluster(dir.path(), &[]);
    let leader = members[0].leader();
    let at = members
        .iter()
        .position(|member| member.id() == leader)
        .expect("a leader");
    let leading = members.remove(at);
    leading.fill(5, 10);
    let host = Host::for_member(&leading, "");
    let from = |arguments: &[&str]| {
        let created = host.backup("create", arguments).expect(0);
        created.result()["backup"]["member_id"].clone()
    };
    let ids: Vec<String> = members.iter().map(|member| format!("{:x}", member.id())).collect();
    let own = format!("{leader:x}");
    assert!(ids.iter().any(|id| from(&[]) == **id), "from a follower");
    assert_eq!(from(&["--endpoint", &leading.url]), *own, "from the given endpoint");

    // The remaining follower provides the snapshot.
    members.remove(0).kill();
    assert_eq!(from(&[]), *ids[1]);

    // The last member has no quorum. A backup must still be possible, because that member may have the only remaining
    // data.
    members.remove(0).kill();
    assert_eq!(from(&[]), *own);
}

#[test]
#[ignore = "needs libfaketime"]
fn clock_jump_before_the_first_prune_spares_the_backup_from_before_an_upgrade() {
    let (_dir, member) = single_member(3, 10);
    let host = Host::for_member(&member, KEEP_ONE);
    host.backup("create", &[]).expect(0);
    let marked = host.names().remove(0);
    std::fs::write(host.backups().join(&marked).join("BEFORE-UPGRADE"), "").expect("marked");

    host.backup_on_day(60, "create").expect(0);
    host.backup_on_day(60, "prune").expect(0);
    assert!(host.names().contains(&marked), "{:?}", host.names());
}

#[test]
fn backup_made_by_hand_outlasts_those_of_the_timer() {
    let (_dir, member) = single_member(1, 10);
    let host = Host::for_member(&member, KEEP_ONE);
    host.backup("create", &[]).expect(0);
    let manual = host.names().remove(0);
    for number in 2..4 {
        member.fill(number, 10);
        run_command(host.backup_command("create").env("PROVISION_SCHEDULED", "1")).expect(0);
    }

    host.backup("prune", &[]).expect(0);
    let names = host.names();
    assert!(names.len() == 2 && names.contains(&manual), "{names:?}");
}

#[test]
fn prune_is_refused_after_a_failed_backup() {
    let (_dir, member) = single_member(0, 0);
    let host = Host::for_member(&member, KEEP_ONE);
    for number in 0..2 {
        member.fill(1 + number, 10);
        host.backup("create", &[]).expect(0);
    }
    assert_eq!(host.names().len(), 2);
    member.kill();
    host.backup("create", &[]).expect(6);
    let refused = host.backup("prune", &[]).expect(8);
    refused.expect_text("exit code 6");
    assert_eq!(host.names().len(), 2);
}

#[test]
#[ignore = "needs root"]
fn full_disk_is_reported_without_leftovers() {
    prerequisites::require!(prerequisites::Need::Root);
    let (_dir, member) = single_member(0, 0);
    let host = Host::for_member(&member, "");
    let create = host.backup_command("create");
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-c"])
        .arg(
            "mount -t tmpfs -o size=8m backups-test \"$1\" && shift && \"$@\"; code=$?
             ls -A \"$DIR\" >&2; exit $code",
        )
        .arg("sh")
        .arg(host.backups())
        .arg(create.get_program())
        .args(create.get_args())
        .env("DIR", host.backups());
    let output = run_command(&mut command).expect(1);
    output.expect_text("not enough space for a backup");
    assert!(!output.errors.contains("holdfast-2"), "{output:?}");
}

#[test]
#[ignore = "needs script"]
fn progress_bar_is_shown_only_on_a_terminal() {
    prerequisites::require!("script");
    let (_dir, member) = follower(50, 1000);
    let host = Host::for_member(&member, "");
    let script = "\"$PROVISION\" --config \"$HOST/provision.toml\" backup create \
        --dir \"$HOST/backups\" --state-dir \"$HOST/state\" --server \"$SERVER\" \"$TLS_FLAG\"";
    let run = |program: &str, arguments: &[&str]| {
        let mut command = Command::new(program);
        command
            .args(arguments)
            .env("PROVISION", env!("CARGO_BIN_EXE_provision"))
            .env("HOST", host.path(""))
            .env("SERVER", holdfast())
            .env("TLS_FLAG", pki::provision_flag())
            .env("TERM", "xterm")
            .env_remove("JOURNAL_STREAM");
        run_command(&mut command).expect(0).text()
    };
    let seen = run("script", &["--quiet", "--return", "--command", script, "/dev/null"]);
    assert!(seen.contains("saving  [="), "{seen}");
    assert!(seen.contains(" % of "), "{seen}");
    let logged = run("sh", &["-c", script]);
    assert!(logged.contains("saved ") && !logged.contains("saving"), "{logged}");
}

#[test]
#[ignore = "slow"]
fn backup_needs_the_hash_of_a_majority() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut members = cluster(dir.path(), &["--scrub-interval=0"]);
    members[0].put("limit", "replicas=1000");
    members[0].compact();
    members[0].stop(Signal::SIGTERM);
    flip_without_checksums(&members[0].data.join("member/snap/db"), "replicas=1000");
    members[0].restart();
    members[0].wait_until_ready();
    let host = Host::for_member(&members[0], "");
    let save = |member: usize| host.backup("create", &["--endpoint", &members[member].url]);

    save(0).expect(9).expect_text("its data differs from that of");
    assert_eq!(host.names().len(), 0);
    for healthy in [1, 2] {
        assert_eq!(save(healthy).expect(0).result()["backup"]["is_confirmed"], true);
    }

    // If one of the two is a copy of the other, they are still saved, but they confirm nothing.
    let sender = format!("{:016x}", members[1].id());
    members[2].stop(Signal::SIGTERM);
    std::fs::write(members[2].data.join("member/unconfirmed"), sender).expect("a marker");
    members[2].restart();
    members[2].wait_until_ready();
    for member in &members[1..] {
        let saved = host.backup("create", &["--endpoint", &member.url]).expect(0);
        assert_eq!(saved.result()["backup"]["is_confirmed"], false);
    }
}

#[test]
fn member_with_disputed_data_is_not_saved_when_it_is_alone() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut members = cluster(dir.path(), &["--scrub-interval=200ms"]);
    members[0].put("limit", "replicas=1000");
    members[0].compact();
    members[2].stop(Signal::SIGTERM);
    members[0].stop(Signal::SIGTERM);
    flip_without_checksums(&members[0].data.join("member/snap/db"), "replicas=1000");
    members[0].restart();
    members[0].wait_for_log("the scrub found damage");
    members[1].stop(Signal::SIGKILL);

    let host = Host::for_member(&members[0], "");
    host.backup("create", &["--endpoint", &members[0].url])
        .expect(9)
        .expect_text("the data differs from that of another member");
    assert_eq!(host.names().len(), 0);
}

#[test]
fn snapshot_that_a_restore_would_reject_is_no_backup() {
    let (_dir, mut member) = single_member(0, 0);
    member.put("first-key", "");
    member.put("girst-key", "");
    member.stop(Signal::SIGTERM);
    // One key now has two first versions.
    flip_without_checksums(&member.data.join("member/snap/db"), "girst-key");
    member.restart();
    member.wait_until_ready();
    let host = Host::for_member(&member, "");
    host.backup("create", &[]).expect(9).expect_text("expected version 2");
    assert_eq!(host.names().len(), 0);
}
