//! A backup or a log archive that is ahead of the serving cluster stays a finding until the operator has decided.

use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::Signal;

use crate::archive::next_second;
use crate::disaster::{FORCE, run, run_restore};
use crate::host::{CommandOutput, Host, KEEP_ONE, flip_bit, wait_for};
use crate::member::tool;
use crate::member::{Member, cluster, single_member};
use crate::s3_server::{S3Server, SECRET, credentials};

const CONFIRM: &str = "--confirm=holdfast-cluster";
const KEEP: &str = "--allow=discard:backups";

/// Stops the members, changes each data directory, and starts them again.
fn while_stopped(members: &mut [Member], change: impl Fn(&Path, PathBuf)) {
    for member in &mut *members {
        member.stop(Signal::SIGKILL);
        change(&member.data, member.data.with_extension("copy"));
    }
    next_second();
    members.iter_mut().for_each(Member::restart);
    members.iter_mut().for_each(Member::wait_until_ready);
}

fn copy_disks(members: &mut [Member]) {
    while_stopped(members, |data, copy| {
        let copied = Command::new("cp")
            .args(["-a", "--sparse=always"])
            .arg(data)
            .arg(copy)
            .status();
        assert!(copied.expect("cp runs").success());
    });
}

fn roll_back(members: &mut [Member]) {
    while_stopped(members, |data, copy| {
        std::fs::remove_dir_all(data).expect("removed");
        std::fs::rename(copy, data).expect("moved");
    });
}

fn recover(host: &Host, member: &Member, arguments: &[&str]) -> CommandOutput {
    run(host, "recover", &member.data, arguments)
}

#[track_caller]
fn expect_finding(host: &Host, member: &Member, text: &str) {
    recover(host, member, &[CONFIRM]).expect(8).expect_text(text);
}

#[track_caller]
fn expect_no_finding(host: &Host, member: &Member) {
    let output = recover(host, member, &[]);
    assert!(output.result()["diagnosis"].is_object(), "{output:#?}");
}

/// Gives the consent that the refusal prints. Without a service, the test stops and starts the server.
fn get_writes_back(host: &Host, member: &mut Member) -> CommandOutput {
    let refusal = recover(host, member, &[]).expect(8).text();
    let (_, rest) = refusal.rsplit_once("discard:").expect("a consent");
    let cluster: String = rest.chars().take_while(char::is_ascii_hexdigit).collect();
    let consent = format!("--allow=discard:{cluster}");
    recover(host, member, &[&consent, KEEP, CONFIRM]).expect(3);
    recover(host, member, &[&consent, "--plan"]).expect(4);

    member.stop(Signal::SIGTERM);
    let recovered = recover(host, member, &[&consent, CONFIRM]).expect(0);
    member.restart();
    member.wait_until_ready();
    expect_no_finding(host, member);
    recovered
}

/// Runs the command that a recovery has printed for the keys that were given up.
fn copy_given_up_keys(recovered: &CommandOutput, member: &Member) {
    let text = recovered
        .lines
        .iter()
        .find(|line| line["given_up"].is_string())
        .expect("a file");
    let (_, arguments) = text["detail"]
        .as_str()
        .and_then(|text| text.split_once(": holdfast "))
        .expect("a command");
    let words = arguments.split(' ').map(|word| word.trim_matches('\''));
    tool(member, &Vec::from_iter(words.chain(["--yes"]))).expect("copied");
}

fn back_up_and_prune(host: &Host) {
    host.backup("create", &[]).expect(0);
    host.backup("prune", &[]).expect(0);
}

#[test]
#[ignore = "extended tier"]
fn archived_writes_come_back_after_the_cluster_has_passed_them() {
    let (dir, member) = single_member(1, 1);
    let store = S3Server::plain();
    let bucket = store.section(&credentials(dir.path(), SECRET), "");
    // The other host learns of the rollback from the bucket, and would prune all that precedes it.
    let [host, other] = ["1d", "1s"].map(|keep| {
        let archive = format!("archive = {{ enabled = true, interval = \"1s\", keep = \"{keep}\" }}\n");
        Host::for_member(&member, &format!("{KEEP_ONE}{archive}{bucket}"))
    });
    let archive = |host: &Host| host.backup("archive", &["--once"]).expect(0);
    let mut members = [member];
    copy_disks(&mut members);
    archive(&host);
    members[0].fill(5, 2);
    members[0].put("lost", "x");
    archive(&host);

    roll_back(&mut members);
    let [mut member] = members;
    archive(&host);
    member.fill(20, 3);
    archive(&other);
    back_up_and_prune(&other);
    for host in [&host, &other] {
        expect_finding(host, &member, "the log archive has writes up to revision 8");
        expect_finding(host, &member, "the same up to revision 2,");
        expect_finding(host, &member, "Only in the stored writes: 6 writes");
        expect_finding(host, &member, "Only in the serving data: 20 writes");
    }

    let recovered = get_writes_back(&other, &mut member);
    assert!(member.get("lost").is_some() && member.get("key-19").is_none());
    expect_no_finding(&host, &member);
    copy_given_up_keys(&recovered, &member);
    assert!(member.get("lost").is_some() && member.get("key-19").is_some());
}

#[test]
fn serving_cluster_is_compared_with_the_archive_before_any_archiver_has_run() {
    let (_dir, member) = single_member(1, 1);
    let host = Host::for_member(&member, "[backup]\narchive = { enabled = true, interval = \"1s\" }\n");
    let mut members = [member];
    host.backup("archive", &["--once"]).expect(0);
    copy_disks(&mut members);
    members[0].fill(10, 1);
    host.backup("archive", &["--once"]).expect(0);

    roll_back(&mut members);
    let [member] = members;
    expect_finding(&host, &member, "Only in the stored writes: 10 writes");
    copy_given_up_keys(&recover(&host, &member, &[KEEP, CONFIRM]), &member);
    assert!(member.get("key-9").is_some());
}

#[test]
#[ignore = "slow"]
fn next_backup_finds_and_keeps_a_backup_that_the_cluster_has_passed() {
    let (_dir, member) = single_member(1, 1);
    let host = Host::for_member(&member, KEEP_ONE);
    let mut members = [member];
    copy_disks(&mut members);
    members[0].put("lost", "x");
    back_up_and_prune(&host);
    let name = host.names().remove(0);

    roll_back(&mut members);
    let [mut member] = members;
    member.fill(20, 3);
    back_up_and_prune(&host);
    expect_finding(
        &host,
        &member,
        &format!("the backup {name} has writes up to revision 3"),
    );

    // A rebuild would end the finding too.
    member.stop(Signal::SIGTERM);
    run(&host, FORCE, &member.data, &[CONFIRM]).expect(8).expect_text(&name);
    member.restart();
    member.wait_until_ready();

    get_writes_back(&host, &mut member);
    assert!(member.get("lost").is_some() && member.get("key-19").is_none());
}

#[test]
fn reverted_host_finds_the_bucket_ahead_although_it_has_passed_it_and_made_a_backup() {
    let (dir, member) = single_member(1, 1);
    let store = S3Server::plain();
    let bucket = store.section(&credentials(dir.path(), SECRET), "");
    let host = Host::for_member(&member, &format!("{KEEP_ONE}archive = {{ enabled = false }}\n{bucket}"));
    let mut members = [member];
    copy_disks(&mut members);
    members[0].put("lost", "x");
    back_up_and_prune(&host);
    let name = host.names().remove(0);

    std::fs::remove_dir_all(host.backups().join(&name)).expect("removed");
    roll_back(&mut members);
    let [member] = members;
    member.fill(20, 3);
    host.backup("create", &["--local"]).expect(0);
    expect_finding(&host, &member, &format!("the backup {name} has writes"));

    back_up_and_prune(&host);
    assert_eq!(store.objects("SHA256SUMS").len(), 2);
}

#[test]
#[ignore = "extended tier"]
fn decision_on_one_host_holds_for_the_others_and_for_later_restores() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut members = cluster(dir.path(), &[]);
    let hosts = [Host::named(&members[0], "n1", ""), Host::named(&members[1], "n2", "")];
    copy_disks(&mut members);
    members[0].fill(20, 1);
    hosts[0].backup("create", &[]).expect(0);
    hosts[1].copy_backups_of(&hosts[0]);
    expect_no_finding(&hosts[1], &members[1]);

    roll_back(&mut members);
    members[0].put("kept", "x");
    recover(&hosts[0], &members[0], &[KEEP]).expect(3);
    recover(&hosts[0], &members[0], &[KEEP, "--plan"]).expect(4);
    for (host, member) in hosts.iter().zip(&members) {
        expect_finding(host, member, "was rolled back");
    }
    recover(&hosts[0], &members[0], &[KEEP, CONFIRM]).expect_text("kept the serving data");
    for (host, member) in hosts.iter().zip(&members) {
        expect_no_finding(host, member);
    }

    hosts[1].backup("create", &[]).expect(0);
    let preview = run_restore(&hosts[1], &members[1].data, &["--plan"]).expect(4);
    assert_eq!(preview.result()["revision"], members[1].revision());
}

#[test]
#[ignore = "extended tier"]
fn empty_store_beside_backups_is_a_finding_but_a_restore_is_not() {
    let (_dir, mut member) = single_member(1, 1);
    let host = Host::for_member(&member, "");
    host.backup("create", &[]).expect(0);
    let older = host.names().remove(0);
    member.put("lost", "x");
    host.backup("create", &[]).expect(0);

    while_stopped(std::slice::from_mut(&mut member), |data, _| {
        std::fs::remove_dir_all(data).expect("removed");
    });
    host.backup("create", &[]).expect(0);
    member.fill(20, 3);
    expect_finding(&host, &member, "has started empty");
    get_writes_back(&host, &mut member);
    assert!(member.get("lost").is_some());

    member.stop(Signal::SIGTERM);
    run_restore(&host, &member.data, &[&older, "--bump-revision=0"]).expect(0);
    member.restart();
    member.wait_until_ready();
    expect_no_finding(&host, &member);
}

#[test]
fn content_shows_that_a_stopped_member_has_rewritten_the_revisions_of_a_backup() {
    let (_dir, member) = single_member(1, 1);
    let host = Host::for_member(&member, "");
    let mut members = [member];
    copy_disks(&mut members);
    members[0].fill(5, 1);
    host.backup("create", &[]).expect(0);
    roll_back(&mut members);
    members[0].put("served", "x");
    members[0].stop(Signal::SIGTERM);

    // The times of the writes show nothing if they are within the backup's second, or if a clock was wrong.
    std::fs::remove_file(members[0].data.join("member/times")).expect("removed");
    expect_finding(&host, &members[0], "there are two histories");
}

#[test]
fn history_whose_keys_cannot_be_saved_is_given_up_only_with_consent() {
    let (_dir, member) = single_member(1, 1);
    let host = Host::for_member(&member, "");
    let mut members = [member];
    copy_disks(&mut members);
    members[0].put("lost", "x");
    host.backup("create", &[]).expect(0);
    let name = host.names().remove(0);
    roll_back(&mut members);
    let [member] = members;
    expect_finding(&host, &member, "two histories");
    flip_bit(&host.backups().join(name).join("snapshot.db"));

    let refused = recover(&host, &member, &[KEEP, CONFIRM]).expect(8);
    refused.expect_text("--allow discard:unsaved-keys");
    expect_finding(&host, &member, "two histories");

    recover(&host, &member, &[KEEP, CONFIRM, "--allow=discard:unsaved-keys"]).expect_text("stay only in the backups");
    expect_no_finding(&host, &member);
}

/// The member on the third disk gets a snapshot, after the others were rolled back or while it was only behind.
fn archive_after_snapshot(is_rolled_back: bool) -> String {
    let dir = tempfile::tempdir().expect("temporary directory");
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=10"];
    let mut members = cluster(dir.path(), &flags);
    let host = Host::named(&members[2], "n3", "");
    members[0].put("early", "x");
    copy_disks(&mut members);
    host.backup("archive", &["--once"]).expect(0);
    members[0].put("lost", "x");
    wait_for("the write", || members[2].get("lost"));
    host.backup("archive", &["--once"]).expect(0);

    members[2].stop(Signal::SIGTERM);
    if is_rolled_back {
        // A leader hands over when it stops, so the term is read afterwards.
        let term = |member: &Member| member.status().expect("a status").raft_term;
        let last_term = term(&members[0]).max(term(&members[1]));
        members[1].stop(Signal::SIGKILL);
        roll_back(&mut members[..2]);

        // With a later term, the third member would win an election, or refuse the snapshot.
        while term(&members[0]) <= last_term {
            while_stopped(&mut members[..2], |_, _| {});
        }
    }
    members[0].fill(100, 1);
    members[0].put("late", "x");

    // A leader keeps entries for a follower until it has been silent for an election timeout. A restart drops them.
    while_stopped(&mut members[..2], |_, _| {});
    members[2].restart();
    members[2].wait_until_ready();
    wait_for("the snapshot", || members[2].get("late"));

    let archived = host.backup("archive", &["--once"]).expect(0).text();
    if is_rolled_back {
        assert_eq!(members[2].get("lost"), None);
        expect_finding(&host, &members[2], "the log archive has writes");
    }
    archived
}

#[test]
#[ignore = "slow"]
fn archive_reports_the_writes_of_a_member_that_a_snapshot_has_replaced() {
    for is_rolled_back in [true, false] {
        let archived = archive_after_snapshot(is_rolled_back);
        assert_eq!(
            archived.contains("that the cluster lacks"),
            is_rolled_back,
            "{archived}"
        );
    }
}
