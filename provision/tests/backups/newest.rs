//! `provision recover` and `provision restore` choose the newest data among a member, its backups and the log archive.

use std::path::{Path, PathBuf};

use nix::sys::signal::Signal;

use crate::archive::next_second;
use crate::disaster::{FORCE, run, run_restore};
use crate::host::{CommandOutput, Host, flip_bit, wait_for};
use crate::member::{Member, cluster, single_member, start};

const ARCHIVE: &str = "[backup]\narchive = { enabled = true, interval = \"1s\" }\n";
const CONFIRM: &str = "--confirm=holdfast-cluster";

fn archive(host: &Host) {
    next_second();
    host.backup("archive", &["--once"]).expect(0);
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).expect("a directory");
    entries.map(|entry| entry.expect("an entry").path()).collect()
}

fn segments(host: &Host) -> Vec<PathBuf> {
    files_in(&files_in(&host.backups().join("log"))[0])
}

/// Writes a key, and returns the segments that have it.
fn put_and_archive(host: &Host, member: &Member, key: &str) -> Vec<PathBuf> {
    let before = segments(host);
    member.put(key, "x");
    archive(host);
    segments(host)
        .into_iter()
        .filter(|path| !before.contains(path))
        .collect()
}

fn lose_data(member: &mut Member) {
    member.stop(Signal::SIGKILL);
    std::fs::remove_dir_all(member.data.join("member")).expect("removed");
}

fn chosen_kind(output: &CommandOutput) -> &str {
    let chosen = output
        .lines
        .iter()
        .find(|line| line["chosen"] == true)
        .expect("a choice");
    chosen["source"]["kind"].as_str().expect("a kind")
}

#[test]
#[ignore = "slow"]
fn survivor_and_archive_together_cross_a_gap_that_neither_crosses_alone() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut members = cluster(dir.path(), &[]);
    let mut survivor = members.remove(0);
    let (host, other) = (
        Host::for_member(&survivor, ARCHIVE),
        Host::named(&members[0], "n2", ARCHIVE),
    );
    archive(&other);
    let gap = put_and_archive(&other, &members[0], "in the gap");
    assert!(survivor.get("in the gap").is_some());
    let port = survivor.port();
    survivor.stop(Signal::SIGTERM);
    put_and_archive(&other, &members[0], "only archived");
    drop(members);
    gap.iter().for_each(|path| std::fs::remove_file(path).expect("removed"));
    host.copy_backups_of(&other);

    let data = survivor.kill();
    run(&host, "recover", &data, &[])
        .expect(3)
        .expect_text("--no-service --confirm holdfast-cluster");
    let recovered = run(&host, "recover", &data, &[CONFIRM]).expect(0);
    assert_eq!(chosen_kind(&recovered), "member-and-archive");
    let alone = start(&data, "n1", port, &[]);
    assert!(alone.get("in the gap").is_some() && alone.get("only archived").is_some());
}

#[test]
fn survivor_keeps_a_write_whose_commit_it_has_not_recorded() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut members = cluster(dir.path(), &[]);
    members.sort_by_cached_key(|member| member.id() != member.leader());
    // With two members left, the follower has logged every acknowledged write.
    members.pop().expect("a follower").kill();
    let follower = members.pop().expect("a follower");
    let (host, port) = (Host::for_member(&follower, ""), follower.port());
    members[0].put("last", "x");
    let data = follower.kill();
    drop(members);

    let recovered = run(&host, "recover", &data, &[CONFIRM]).expect(0);
    assert_eq!(chosen_kind(&recovered), "member");
    assert!(start(&data, "n1", port, &[]).get("last").is_some());
}

#[test]
fn plain_restore_applies_the_archive_and_says_what_it_undoes() {
    let (_dir, mut member) = single_member(1, 1);
    let host = Host::for_member(&member, ARCHIVE);
    archive(&host);
    put_and_archive(&host, &member, "archived");
    member.fill(3, 1);
    member.stop(Signal::SIGKILL);

    // The member has its data, so there is nothing to replace.
    run(&host, "recover", &member.data, &["--plan"])
        .expect(4)
        .expect_text("start the member");
    let named = run(&host, "restore", &member.data, &[&host.names()[0], "--plan"]).expect(4);
    named.expect_text("undoes 4 writes in its member");
    named.expect_text("and the log archive");

    run_restore(&host, &member.data, &[])
        .expect(0)
        .expect_text("undoes 3 writes in its member");
    member.restart();
    assert!(member.get("archived").is_some() && member.get("key-2").is_none());
}

#[test]
fn damaged_backup_is_passed_over_only_with_consent() {
    let (_dir, mut member) = single_member(1, 1);
    let host = Host::for_member(&member, "");
    host.backup("create", &[]).expect(0);
    member.fill(2, 1);
    host.backup("create", &[]).expect(0);
    flip_bit(&host.backups().join(&host.names()[1]).join("snapshot.db"));
    lose_data(&mut member);

    // The first command marks the backup as damaged, which must not hide it from the second.
    for command in ["recover", "restore"] {
        let refused = run(&host, command, &member.data, &[CONFIRM]).expect(8);
        refused.expect_text("2 writes more");
        refused.expect_text(&format!("{CONFIRM} --allow discard:backups"));
    }
    run(&host, "recover", &member.data, &[CONFIRM, "--allow=discard:backups"]).expect(0);
    member.restart();
    assert!(member.get("key-0").is_some());
}

#[test]
fn damaged_segment_costs_only_the_writes_from_there_on() {
    let (_dir, mut member) = single_member(1, 1);
    let host = Host::for_member(&member, ARCHIVE);
    archive(&host);
    put_and_archive(&host, &member, "before");
    put_and_archive(&host, &member, "damaged")
        .iter()
        .for_each(|path| flip_bit(path));
    lose_data(&mut member);

    run(&host, "recover", &member.data, &[CONFIRM])
        .expect(8)
        .expect_text("wrong checksum");
    run(&host, "recover", &member.data, &[CONFIRM, "--allow=discard:backups"]).expect(0);
    member.restart();
    assert!(member.get("before").is_some() && member.get("damaged").is_none());
}

#[test]
fn intact_log_of_a_damaged_member_continues_the_backup() {
    let (_dir, mut member) = single_member(1, 1);
    let host = Host::for_member(&member, "");
    host.backup("create", &[]).expect(0);
    member.put("only in the log", "x");
    member.stop(Signal::SIGTERM);
    std::fs::write(member.data.join("member/snap/db"), vec![b'x'; 1 << 16]).expect("overwritten");

    let recovered = run(&host, "recover", &member.data, &[CONFIRM]).expect(0);
    assert_eq!(chosen_kind(&recovered), "backup-and-member-log");
    member.restart();
    assert!(member.get("key-0").is_some() && member.get("only in the log").is_some());
}

#[test]
#[ignore = "slow"]
fn silent_member_is_named_and_a_sign_of_life_needs_its_name() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut members = cluster(dir.path(), &[]);
    members[0].put("a", "x");
    let host = Host::for_member(&members[0], "");
    for member in &mut members {
        member.stop(Signal::SIGTERM);
    }
    let data = members[0].data.clone();
    run(&host, "recover", &data, &[])
        .expect(3)
        .expect_text("without the data of n2 (connection refused) and n3 (connection refused)");

    members[2].restart();
    wait_for("a refusal", || {
        let plan = run(&host, "recover", &data, &["--plan"]);
        plan.text().contains("n3 may be alive").then_some(())
    });
    run(&host, "recover", &data, &[CONFIRM, "--allow=discard:n2"])
        .expect(8)
        .expect_text("--allow discard:n3");
    run(&host, "recover", &data, &[CONFIRM, "--allow=discard:n3"]).expect(0);
}

fn log_segments(member: &Member) -> Vec<PathBuf> {
    let mut files = files_in(&member.data.join("member/wal"));
    files.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    files
}

fn delete_log(member: &Member) {
    for segment in log_segments(member) {
        std::fs::remove_file(segment).expect("removed");
    }
}

#[test]
#[ignore = "slow"]
fn database_is_a_source_if_its_log_is_deleted_or_damaged() {
    let damage_log = |member: &Member| std::fs::write(&log_segments(member)[0], vec![b'x'; 1 << 16]).expect("written");
    for (has_backup, harm) in [
        (true, delete_log as fn(&Member)),
        (true, damage_log),
        (false, delete_log),
    ] {
        let (_dir, mut member) = single_member(1, 1);
        let host = Host::for_member(&member, "");
        if has_backup {
            host.backup("create", &[]).expect(0);
        }
        member.put("only in the database", "x");
        member.stop(Signal::SIGTERM);
        harm(&member);

        let recovered = run(&host, "recover", &member.data, &[CONFIRM]).expect(0);
        recovered.expect_text("database without the log is restored");
        recovered.expect_text("It may have an unknown number of later writes");
        member.restart();
        assert!(member.get("key-0").is_some() && member.get("only in the database").is_some());
    }
}

#[test]
fn archive_continues_a_database_without_its_log_across_a_gap() {
    let (dir, mut member) = single_member(1, 1);
    let host = Host::for_member(&member, ARCHIVE);
    archive(&host);
    let gap = put_and_archive(&host, &member, "in the gap");
    let (database, earlier) = (member.data.join("member/snap/db"), dir.path().join("earlier.db"));
    member.stop(Signal::SIGTERM);
    std::fs::copy(&database, &earlier).expect("copied");
    member.restart();
    put_and_archive(&host, &member, "only archived");
    member.stop(Signal::SIGKILL);
    std::fs::rename(earlier, database).expect("moved");
    delete_log(&member);
    gap.iter().for_each(|path| std::fs::remove_file(path).expect("removed"));

    run(&host, "recover", &member.data, &[CONFIRM]).expect(0);
    member.restart();
    assert!(member.get("in the gap").is_some() && member.get("only archived").is_some());
}

#[test]
fn database_that_is_marked_as_damaged_is_no_source() {
    let (_dir, mut member) = single_member(1, 1);
    let host = Host::for_member(&member, "");
    host.backup("create", &[]).expect(0);
    member.put("may be wrong", "x");
    member.stop(Signal::SIGTERM);
    delete_log(&member);
    std::fs::write(member.data.join("member/damaged"), "a value has changed\n").expect("written");

    let recovered = run(&host, "recover", &member.data, &[CONFIRM]).expect(0);
    assert_eq!(chosen_kind(&recovered), "backup");
}

#[test]
fn empty_first_backup_and_the_archive_recover_the_first_write() {
    let (_dir, mut member) = single_member(0, 1);
    let host = Host::for_member(&member, ARCHIVE);
    host.backup("create", &[]).expect(0);
    member.put("first", "x");
    archive(&host);
    assert_eq!(host.names().len(), 2, "the archive has needed another backup");
    lose_data(&mut member);

    run(&host, "recover", &member.data, &[CONFIRM]).expect(0);
    member.restart();
    member.leader();
    assert_eq!(member.get("first"), Some(b"x".to_vec()));
}

#[test]
fn refusal_of_an_empty_store_names_the_command_that_restores_it() {
    let (_dir, mut member) = single_member(0, 1);
    let host = Host::for_member(&member, ARCHIVE);
    archive(&host);
    lose_data(&mut member);

    let name = &host.names()[0];
    let refused = run(&host, "recover", &member.data, &[CONFIRM]).expect(8);
    refused.expect_text(&format!(r#"["provision","restore","{name}"]"#));
    run_restore(&host, &member.data, &[name]).expect(0);
}

#[test]
fn refusal_of_an_empty_backup_names_the_damaged_segment() {
    let (_dir, mut member) = single_member(0, 1);
    let host = Host::for_member(&member, ARCHIVE);
    archive(&host);
    for segment in put_and_archive(&host, &member, "damaged") {
        flip_bit(&segment);
    }
    lose_data(&mut member);

    for command in [&["recover"][..], &["restore", "--at=latest"]] {
        let refused = run(&host, command[0], &member.data, &[&command[1..], &[CONFIRM]].concat()).expect(8);
        refused.expect_text("there are no keys");
        refused.expect_text("wrong checksum");
    }
}

#[test]
fn member_that_lacks_the_space_to_be_read_is_not_offered_for_discarding() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut members = cluster(dir.path(), &[]);
    members[0].put("a", "x");
    let host = Host::for_member(&members[0], "");
    host.backup("create", &[]).expect(0);
    for member in &mut members {
        member.stop(Signal::SIGTERM);
    }

    // A copy of this sparse file fits on no disk.
    let data = &members[0].data;
    let sparse = std::fs::File::create(data.join("member/sparse")).expect("created");
    sparse.set_len(8 << 40).expect("extended");
    for flag in ["--plan", CONFIRM] {
        let refused = run(&host, FORCE, data, &[flag]).expect(8);
        refused.expect_text(&format!("in {}: about", host.backups().display()));
        assert!(!refused.text().contains("discard"), "{refused:#?}");
    }
    run(&host, FORCE, data, &["--plan", "--allow=discard:n1"]).expect(4);
}

#[test]
#[ignore = "slow"]
fn restore_and_recovery_above_the_quota_say_so_and_do_not_succeed() {
    let (_dir, mut member) = single_member(20, 1 << 20);
    let host = Host::for_member(&member, "");
    host.backup("create", &[]).expect(0);
    lose_data(&mut member);
    run(&host, "restore", &member.data, &["--plan"])
        .expect(4)
        .expect_text("fits the disk and the quota");

    host.configure("[storage]\nquota = \"16MiB\"");
    for command in ["recover", "restore"] {
        for (flag, code) in [("--plan", 4), (CONFIRM, 6)] {
            let output = run(&host, command, &member.data, &[flag]).expect(code);
            output.expect_text("is too low for the data of 2");
            output.expect_text("Set storage.quota = ");
        }
    }
    member.restart();
    assert!(member.get("key-19").is_some());
}

#[test]
fn undo_from_the_former_cluster_spares_the_writes_since_the_restore() {
    let (_dir, mut member) = single_member(1, 1);
    let host = Host::for_member(&member, ARCHIVE);
    archive(&host);
    let backup = host.names().remove(0);
    member.put("key-lost", "x");
    let time = format!("--to=@{}", next_second());
    archive(&host);
    let log = files_in(&host.backups().join("log")).remove(0);
    let former = format!("--from-cluster={}", log.file_name().expect("an ID").display());

    member.stop(Signal::SIGTERM);
    run_restore(&host, &member.data, &[&backup]).expect(0);
    member.restart();
    member.wait_until_ready();
    member.put("key-0", "later");
    member.put("key-new", "x");

    let undo = || host.backup("undo", &["key-", "--prefix", &former, &time, "--yes"]);
    let output = undo();
    assert!(member.get("key-lost").is_some(), "{output:#?}");
    assert!(member.get("key-new").is_some());
    assert_eq!(member.get("key-0"), Some(b"later".to_vec()));

    std::fs::remove_file(host.path("state/ancestor.json")).expect("removed");
    undo().expect(8).expect_text("--plan-revision");
}
