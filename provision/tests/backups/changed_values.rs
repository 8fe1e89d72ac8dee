//! The disk of a single member changes a value. No backup takes it, and `provision recover` repairs it.

use holdfast_tests::damage::{Bit, flip};
use nix::sys::signal::Signal;
use tempfile::TempDir;

use crate::disaster::run;
use crate::host::Host;
use crate::member::{Member, single_member};

const CONFIRM: &str = "--confirm=holdfast-cluster";
const VALUE: &str = "replicas=1000";

/// A member that takes a raft snapshot after every few writes, so that its log soon does not reach back to a backup.
fn member_with_short_log() -> (TempDir, Member) {
    let (dir, mut member) = single_member(1, 1);
    member.restart_with(&["--snapshot-count=10"]);
    (dir, member)
}

fn write_on(member: &Member) {
    for number in 0..50 {
        member.put("later", &number.to_string());
    }
}

fn stop_and_change_value(member: &mut Member) {
    member.stop(Signal::SIGTERM);
    flip(&member.data.join("member/snap/db"), VALUE, Bit::InText);
}

#[track_caller]
fn assert_repaired(member: &mut Member) {
    member.restart();
    member.wait_until_ready();
    assert_eq!(member.get("config").as_deref(), Some(VALUE.as_bytes()));
    assert_eq!(member.get("later").as_deref(), Some(&b"49"[..]));
}

#[test]
#[ignore = "slow"]
fn backup_refuses_a_changed_value_and_makes_the_member_notice_it() {
    let (_dir, mut member) = single_member(1, 1);
    let host = Host::for_member(&member, "");
    member.put("config", VALUE);
    host.backup("create", &[]).expect(0);
    let good = host.names();

    flip(&member.data.join("member/snap/db"), VALUE, Bit::InText);
    host.backup("create", &[]).expect(9).expect_text("has changed on disk");
    assert_eq!(host.names(), good);
    member.wait_for_log("a record differs from its checksum");

    // The member still serves, and the plan rebuilds it.
    write_on(&member);
    run(&host, "recover", &member.data, &["--plan"]).expect_text("the newest backup with the member's own log");
    member.stop(Signal::SIGTERM);
    run(&host, "recover", &member.data, &[CONFIRM]).expect(0);
    assert_repaired(&mut member);
    host.backup("create", &[]).expect(0);
}

#[test]
fn value_in_the_backup_is_repaired_without_a_log_since_then() {
    let (_dir, mut member) = member_with_short_log();
    let host = Host::for_member(&member, "");
    member.put("config", VALUE);
    host.backup("create", &[]).expect(0);
    write_on(&member);
    stop_and_change_value(&mut member);

    run(&host, "recover", &member.data, &[CONFIRM]).expect(0);
    assert_repaired(&mut member);
}

#[test]
fn value_after_the_backup_is_repaired_from_the_archive() {
    let (_dir, mut member) = member_with_short_log();
    let host = Host::for_member(&member, "[backup]\narchive = { enabled = true, interval = \"1s\" }\n");
    host.backup("create", &[]).expect(0);
    member.put("config", VALUE);
    host.backup("archive", &["--once"]).expect(0);
    write_on(&member);
    stop_and_change_value(&mut member);

    run(&host, "recover", &member.data, &[CONFIRM]).expect(0);
    assert_repaired(&mut member);
}

#[test]
fn other_writes_are_given_up_for_one_value_only_with_consent() {
    let (_dir, mut member) = member_with_short_log();
    let host = Host::for_member(&member, "");
    host.backup("create", &[]).expect(0);
    member.put("config", VALUE);
    write_on(&member);
    stop_and_change_value(&mut member);

    let refused = run(&host, "recover", &member.data, &[CONFIRM]).expect(8);
    refused.expect_text("--allow discard:");
    refused.expect_text("51 writes more");
    member.restart();
    member.wait_until_ready();
    assert_eq!(member.get("later").as_deref(), Some(&b"49"[..]));
}
