//! Hosts that share a bucket: a host and its clone, a moved host, and unrelated hosts with the default `cluster.token`.
//!
//! All of them run on this machine, so the member's name stands for the hardware.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use holdfast_tests::ports::free_port;
use nix::sys::signal::Signal;
use tempfile::TempDir;

use crate::archive::{Archiver, next_second};
use crate::disaster::{FORCE, run, run_restore};
use crate::host::{CommandOutput, Host, KEEP_ONE, wait_for};
use crate::member::{Member, single_member, start};
use crate::s3_server::{S3Server, SECRET, credentials};

const CONFIRM: &str = "--confirm=holdfast-cluster";

struct Site {
    dir: TempDir,
    store: S3Server,
    settings: String,
}

struct Machine {
    host: Host,
    member: Member,
}

fn copy(from: &Path, to: &Path) {
    let mut command = Command::new("cp");
    command.args(["-aT", "--sparse=always"]).arg(from).arg(to);
    assert!(command.status().expect("cp runs").success());
}

impl Site {
    /// With the host `n1`, which has made a backup.
    fn new(has_archive: bool) -> (Site, Machine) {
        let (dir, member) = single_member(1, 1);
        let store = S3Server::plain();
        let bucket = store.section(&credentials(dir.path(), SECRET), "");
        let settings = format!("{KEEP_ONE}archive = {{ enabled = {has_archive}, interval = \"1s\" }}\n{bucket}");
        let host = Host::for_member(&member, &settings);
        let original = Machine { host, member };
        original.back_up();
        (Site { dir, store, settings }, original)
    }

    /// Copies all files of `original`, whose member must be stopped, and starts the copy.
    fn boot_copy(&self, original: &Machine, name: &str) -> Machine {
        let data = self.dir.path().join(format!("copy-{name}"));
        copy(&original.member.data, &data);
        next_second();
        let mut member = start(&data, "n1", free_port(), &[]);
        member.wait_until_ready();

        let host = Host::named(&member, name, &self.settings);
        for part in ["state", "backups"] {
            copy(&original.host.path(part), &host.path(part));
        }
        Machine { host, member }
    }

    /// Both run afterwards.
    fn clone_of(&self, original: &mut Machine, name: &str) -> Machine {
        original.member.stop(Signal::SIGTERM);
        let clone = self.boot_copy(original, name);
        original.restart();
        original.member.put("order", "real");
        clone.member.fill(20, 3);
        next_second();
        clone
    }

    fn reinstalled(&self, name: &str) -> Host {
        Host::at(&format!("https://127.0.0.1:{}", free_port()), name, &self.settings)
    }

    fn backups(&self) -> BTreeSet<PathBuf> {
        self.store.objects("SHA256SUMS").into_iter().collect()
    }
}

impl Machine {
    /// Does what the timer does, in a second of its own.
    fn back_up(&self) -> CommandOutput {
        next_second();
        let created = self.host.backup("create", &[]).expect(0);
        self.host.backup("prune", &[]).expect(0);
        created
    }

    fn restart(&mut self) {
        self.member.restart();
        self.member.wait_until_ready();
    }

    fn recover(&self, arguments: &[&str]) -> CommandOutput {
        run(&self.host, "recover", &self.member.data, arguments)
    }

    #[track_caller]
    fn expect_no_finding(&self) {
        let output = self.recover(&[]);
        assert!(output.result()["diagnosis"].is_object(), "{output:#?}");
    }

    /// Waits until the archive has all that was written so far.
    fn wait_for_archive(&self) {
        let second = next_second();
        let has_second = || self.host.spans(&[]).iter().any(|span| span.contains(&second));
        wait_for("the archive", || has_second().then_some(()));
    }
}

/// Restores on `host`, and returns whether the data is the original's and whether it is the clone's.
fn restored_keys(host: &Host, arguments: &[&str]) -> (bool, bool) {
    let data = tempfile::tempdir().expect("temporary directory");
    let data = data.path().join("data");
    run_restore(host, &data, arguments).expect(0);
    let member = start(&data, "n1", free_port(), &[]);
    member.leader();
    (member.get("order").is_some(), member.get("key-19").is_some())
}

fn name_of(created: &CommandOutput) -> &str {
    created.result()["backup"]["name"].as_str().expect("a name")
}

fn clone_leaves_the_archive_to_its_original(name: &str) {
    let (site, mut original) = Site::new(true);
    original.host.backup("archive", &["--once"]).expect(0);
    let mut clone = site.clone_of(&mut original, name);
    let mut archiver = Archiver::start(&original.host);
    original.wait_for_archive();

    let before = site.backups();
    clone
        .host
        .backup("archive", &["--once"])
        .expect(8)
        .expect_text("is a clone");
    clone.back_up().expect_text("is a clone");
    assert!(site.backups().is_superset(&before));
    original.expect_no_finding();
    original.wait_for_archive();

    // The advice of `status`.
    clone.member.stop(Signal::SIGTERM);
    run(&clone.host, FORCE, &clone.member.data, &[CONFIRM]).expect(0);
    clone.restart();
    assert!(clone.member.get("key-19").is_some() && clone.member.get("order").is_none());
    let own_store = clone.back_up();
    assert!(own_store.result()["backup"]["predecessors"].is_null(), "{own_store:#?}");
    assert_eq!(own_store.result()["backup"]["host"]["machine"]["was_clone"], true);
    clone.host.backup("archive", &["--once"]).expect(0);
    clone.expect_no_finding();
    assert!(site.backups().is_superset(&before));

    original.wait_for_archive();
    archiver.stop(Signal::SIGTERM);
    original.member.stop(Signal::SIGKILL);
    assert_eq!(restored_keys(&original.host, &[]), (true, false));
}

#[test]
#[ignore = "slow"]
fn clone_on_other_hardware_leaves_the_archive_to_its_original() {
    clone_leaves_the_archive_to_its_original("n2");
}

#[test]
#[ignore = "slow"]
fn identical_clone_leaves_the_archive_to_its_original() {
    clone_leaves_the_archive_to_its_original("n1");
}

#[test]
#[ignore = "slow"]
fn without_an_archive_neither_machine_removes_or_restores_the_backups_of_the_other() {
    let (site, mut original) = Site::new(false);
    let clone = site.clone_of(&mut original, "n2");
    let before = site.backups();
    let of_clone = clone.back_up();
    assert!(site.backups().is_superset(&before));

    original.back_up();
    original.expect_no_finding();
    let before = site.backups();
    assert_eq!(before.len(), 2);
    clone.back_up().expect_text("is a clone");
    assert!(site.backups().is_superset(&before));

    // The clone's first backup may also be that of a machine that has replaced the original.
    original.member.stop(Signal::SIGKILL);
    let host = site.reinstalled("n1");
    run_restore(&host, &host.path("data"), &[])
        .expect(8)
        .expect_text("a clone or its replacement");
    assert_eq!(restored_keys(&host, &["--allow=discard:backups"]), (true, false));
    assert_eq!(
        restored_keys(&site.reinstalled("n3"), &[name_of(&of_clone)]),
        (false, true)
    );
}

#[test]
#[ignore = "slow"]
fn identical_clone_without_an_archive_is_never_offered_to_its_original() {
    let (site, mut original) = Site::new(false);
    site.clone_of(&mut original, "n1").back_up();

    let refusal = original.recover(&[]).expect(8);
    refusal.expect_text("a clone");
    assert!(!refusal.text().contains("to keep the other"), "{refusal:#?}");
    original
        .recover(&["--allow=discard:backups", CONFIRM])
        .expect_text("kept the serving data");
    original.back_up();
    original.member.stop(Signal::SIGKILL);
    assert_eq!(restored_keys(&site.reinstalled("n1"), &[]), (true, false));
}

#[test]
#[ignore = "slow"]
fn moved_host_continues_and_the_machine_that_it_has_left_does_not_take_its_data() {
    let (site, mut left) = Site::new(true);
    left.member.put("order", "real");
    left.host.backup("archive", &["--once"]).expect(0);
    left.member.stop(Signal::SIGTERM);

    let moved = site.boot_copy(&left, "n2");
    moved.member.fill(20, 3);
    let mut archiver = Archiver::start(&moved.host);
    moved.wait_for_archive();
    assert!(!moved.back_up().text().contains("clone"));
    moved.expect_no_finding();

    next_second();
    left.restart();
    left.host
        .backup("archive", &["--once"])
        .expect(8)
        .expect_text("has taken the log archive over");
    let refusal = left.recover(&[]).expect(8);
    refusal.expect_text("a clone, or the machine to which it was moved");
    assert!(!refusal.text().contains("to keep the other"), "{refusal:#?}");
    moved.expect_no_finding();

    archiver.stop(Signal::SIGTERM);
    left.member.stop(Signal::SIGKILL);
    drop(moved.member);
    assert_eq!(restored_keys(&site.reinstalled("n2"), &[]), (true, true));
    assert_eq!(restored_keys(&left.host, &["--allow=discard:backups"]), (true, false));
}

#[test]
#[ignore = "slow"]
fn unrelated_hosts_restore_their_own_data_and_another_only_by_its_name() {
    let (site, first) = Site::new(false);
    first.member.put("order", "real");
    let id = first.back_up().result()["remote"]
        .as_str()
        .and_then(|url| url.rsplit('/').nth(1))
        .map(str::to_owned);
    let from_first = format!("--from-cluster {}", id.expect("a directory"));

    let new = site.reinstalled("n2");
    for (command, arguments) in [
        ("recover", &[CONFIRM][..]),
        ("restore", &[CONFIRM]),
        ("restore", &[CONFIRM, "--at=latest"]),
    ] {
        run(&new, command, &new.path("data"), arguments)
            .expect(8)
            .expect_text(&from_first);
    }

    let (_dir, member) = single_member(20, 3);
    let second = Machine {
        host: Host::named(&member, "n2", &site.settings),
        member,
    };
    second.back_up();
    first.expect_no_finding();
    second.expect_no_finding();
    drop(second);
    drop(first);

    assert_eq!(restored_keys(&site.reinstalled("n1"), &[]), (true, false));
    assert_eq!(restored_keys(&site.reinstalled("n2"), &[]), (false, true));
    let named = Vec::from_iter(from_first.split(' '));
    assert_eq!(restored_keys(&site.reinstalled("n3"), &named), (true, false));
}
