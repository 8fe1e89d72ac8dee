//! Backups on real file systems that something else has filled.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use nix::sys::statvfs::statvfs;

use crate::archive::{Archiver, next_second};
use crate::disaster::run;
use crate::host::{Host, run_command, wait_for};
use crate::member::{Member, single_member};

const MOUNT: &str = "/srv";
const DAYS: u32 = 6;
const MIB: u64 = 1 << 20;

/// A file system on a loop device. Only the thread that has made it, and its child processes, see the mount.
pub(crate) struct Disk {
    dir: tempfile::TempDir,
}

#[track_caller]
fn shell(script: &str, dir: &Path) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output();
    let output = output.expect("sh runs");
    assert!(output.status.success(), "{script}: {output:?}");
}

impl Disk {
    pub(crate) fn new(mkfs: &str) -> Disk {
        unshare(CloneFlags::CLONE_NEWNS).expect("a mount namespace");
        let dir = tempfile::tempdir().expect("temporary directory");
        let mount = format!("mount -o loop image {MOUNT}; mkdir {MOUNT}/backups");
        shell(
            &format!("mount --make-rprivate /; truncate -s 512M image; {mkfs} image; {mount}"),
            dir.path(),
        );
        Disk { dir }
    }

    pub(crate) fn backups(&self) -> PathBuf {
        Path::new(MOUNT).join("backups")
    }

    fn run(&self, script: &str) {
        shell(script, Path::new(MOUNT));
    }

    /// Takes all space that a service could use, and `beyond` bytes of the reserve of root.
    pub(crate) fn fill(&self, beyond: u64) {
        self.run("sync -f .");
        let found = statvfs(&self.backups()).expect("a file system");
        let bytes = found.blocks_available() * found.fragment_size() + beyond;
        self.run(&format!("fallocate -l {} filler; sync -f .", bytes - 2 * MIB));

        // The file system may need some of the rest for itself.
        let mut rest = File::create(Path::new(MOUNT).join("rest")).expect("a file");
        let _ = (0..512).try_for_each(|_| rest.write_all(&[1; 4096]));
        self.run("sync -f .");
    }

    fn available(&self) -> u64 {
        self.run("sync -f .");
        let found = statvfs(&self.backups()).expect("a file system");
        found.blocks_available() * found.fragment_size()
    }

    /// Takes all space but `bytes`.
    fn leave(&self, bytes: u64) {
        self.run(&format!("fallocate -l {} filler; touch rest", self.available() - bytes));
    }

    pub(crate) fn free(&self) {
        self.run("rm filler rest; sync -f .");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        shell(&format!("umount --lazy {MOUNT}"), self.dir.path());
    }
}

/// A host with one backup of about 10 MiB for each of the days up to `DAYS`.
fn host_with_backups(disk: &Disk) -> (tempfile::TempDir, Member, Host) {
    let (dir, member) = single_member(10, 1_000_000);
    let host = Host::for_member(&member, "").with_backup_dir(&disk.backups(), "");
    for day in 1..=DAYS {
        host.backup_on_day(day, "create").expect(0);
    }
    (dir, member, host)
}

fn count_gone(before: &[String], host: &Host) -> usize {
    let after = host.names();
    before.iter().filter(|name| !after.contains(name)).count()
}

/// A backup needs its own size, and leaves 16 MiB free.
fn check_full_disk(mkfs: &str) {
    prerequisites::require!(prerequisites::Need::Root);
    let disk = Disk::new(mkfs);
    let (_dir, _member, host) = host_with_backups(&disk);
    let before = host.names();
    disk.fill(0);

    let created = host.backup_on_day(DAYS + 1, "create").expect(0);
    let size = created.result()["backup"]["size"].as_u64().expect("a size");

    // Afterwards, more may give way to the room for a recovery.
    let details = created.lines.iter().filter_map(|line| line["detail"].as_str());
    let removals = details
        .take_while(|text| !text.starts_with("saved"))
        .filter(|text| text.starts_with("removed"));
    assert_eq!(removals.count() as u64, (size + 16 * MIB).div_ceil(size));
    assert!(count_gone(&before, &host) < before.len());
}

#[test]
#[ignore = "needs root"]
fn full_ext4_without_a_reserve_loses_only_the_backups_that_make_space() {
    check_full_disk("mkfs.ext4 -q -m 0");
}

#[test]
#[ignore = "needs root"]
fn full_xfs_loses_only_the_backups_that_make_space() {
    check_full_disk("mkfs.xfs -q");
}

#[test]
#[ignore = "needs root"]
fn full_btrfs_loses_only_the_backups_that_make_space() {
    check_full_disk("mkfs.btrfs -q");
}

#[test]
#[ignore = "needs root"]
fn no_backup_is_removed_to_refill_the_reserve_of_root() {
    prerequisites::require!(prerequisites::Need::Root);
    let disk = Disk::new("mkfs.ext4 -q -m 25");
    let (_dir, _member, host) = host_with_backups(&disk);
    let before = host.names();
    disk.fill(100 * MIB);

    host.backup_on_day(DAYS + 1, "create")
        .expect(1)
        .expect_text("not enough space");
    host.backup_on_day(DAYS + 1, "prune").expect(0);
    assert_eq!(host.names(), before);
}

#[test]
#[ignore = "needs root"]
fn backup_that_cannot_fit_removes_none() {
    prerequisites::require!(prerequisites::Need::Root);
    let disk = Disk::new("mkfs.ext4 -q -m 0");
    let (_dir, member, host) = host_with_backups(&disk);
    let before = host.names();
    disk.fill(0);
    member.fill(40, 1_000_000);

    host.backup_on_day(DAYS + 1, "create")
        .expect(1)
        .expect_text("not enough space");
    assert_eq!(host.names(), before);
}

#[test]
#[ignore = "needs root"]
fn snapshot_costs_one_backup_until_it_is_deleted() {
    prerequisites::require!(prerequisites::Need::Root);
    let disk = Disk::new("mkfs.btrfs -q");
    let (_dir, _member, host) = host_with_backups(&disk);
    let before = host.names();
    disk.run("btrfs subvolume snapshot -r . snapshot");
    disk.fill(0);

    for day in DAYS + 1..DAYS + 4 {
        host.backup_on_day(day, "create").expect(1).expect_text("snapshots");
        host.backup_on_day(day, "prune").expect(0);
        assert_eq!(count_gone(&before, &host), 1);
    }

    disk.run("btrfs subvolume delete --commit-after snapshot; btrfs subvolume sync .; sync -f .");
    host.backup_on_day(DAYS + 4, "create").expect(0);
}

/// A host with one backup on `disk`.
fn host_with_archive(disk: &Disk) -> (tempfile::TempDir, Member, Host) {
    let (dir, member) = single_member(1, 1_000_000);
    let host = Host::for_member(&member, "").with_backup_dir(&disk.backups(), "archive = { interval = \"1s\" }");
    host.backup("create", &[]).expect(0);
    (dir, member, host)
}

/// Adds `mib` to the log, and little to the database.
fn write_burst(member: &Member, mib: u32) {
    for _ in 0..mib {
        member.fill(1, 1 << 20);
        member.compact();
    }
}

fn wait_until_archived(host: &Host) {
    let second = next_second();
    wait_for("the archive to have the last write", || {
        host.spans(&[]).last().filter(|span| *span.end() >= second).map(drop)
    });
}

fn archive_state(host: &Host) -> serde_json::Value {
    let text = std::fs::read(host.path("state").join("archive.json")).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

#[test]
#[ignore = "needs root"]
fn archive_keeps_the_newest_writes_of_a_burst_that_is_larger_than_its_disk() {
    prerequisites::require!(prerequisites::Need::Root);
    let disk = Disk::new("mkfs.ext4 -q -m 0");
    let (_dir, mut member, host) = host_with_archive(&disk);
    let before = host.names();
    disk.leave(120 * MIB);
    let mut archiver = Archiver::start(&host);

    for _ in 0..15 {
        write_burst(&member, 10);
        assert!(disk.available() > 16 * MIB);
    }
    member.put("last", "x");
    wait_until_archived(&host);
    assert!(archive_state(&host)["problem"].is_null());
    archiver.stop(Signal::SIGKILL);

    // The archiver's own backups do not replace the regular one of the same hour.
    host.backup("prune", &[]).expect(0);
    assert_eq!(count_gone(&before, &host), 0);

    member.stop(Signal::SIGKILL);
    std::fs::remove_dir_all(member.data.join("member")).expect("removed");
    run(&host, "recover", &member.data, &["--confirm=holdfast-cluster"]).expect(0);
    member.restart();
    member.leader();
    assert_eq!(member.get("last"), Some(b"x".to_vec()));
}

#[test]
#[ignore = "needs root"]
fn archive_gives_its_space_to_a_backup_reports_that_it_stops_and_resumes() {
    prerequisites::require!(prerequisites::Need::Root);
    let disk = Disk::new("mkfs.ext4 -q -m 0");
    let (_dir, member, host) = host_with_archive(&disk);
    let before = host.names();
    write_burst(&member, 60);
    host.backup("archive", &["--once"]).expect(0);
    disk.leave(MIB);

    // A backup that cannot be made anyway costs nothing.
    let log = || {
        Command::new("du")
            .arg(disk.backups().join("log"))
            .output()
            .expect("du")
            .stdout
    };
    let archived = log();
    let (_other_dir, large) = single_member(70, 1_000_000);
    host.backup("create", &["--endpoint", &large.url]).expect(1);
    assert_eq!(log(), archived);

    host.backup("create", &[]).expect(0);
    assert_eq!(count_gone(&before, &host), 0);

    disk.free();
    disk.leave(MIB);
    let _archiver = Archiver::start(&host);
    let problem = wait_for("the problem", || {
        archive_state(&host)["problem"].as_str().map(str::to_owned)
    });
    assert!(problem.contains("not enough space for the log archive"), "{problem}");
    assert_eq!(count_gone(&before, &host), 0, "it would not have helped");

    disk.free();
    wait_until_archived(&host);
}

#[test]
#[ignore = "needs root"]
fn older_backups_give_way_to_the_room_for_a_recovery_as_the_plan_says() {
    prerequisites::require!(prerequisites::Need::Root);
    let disk = Disk::new("mkfs.ext4 -q -m 0");
    let (_dir, _member, host) = host_with_backups(&disk);
    let before = host.names();
    disk.leave(30 * MIB);

    let planned = run_command(host.backup_command_on_day(DAYS, "prune").arg("--plan")).expect(0);
    assert_eq!(host.names(), before);
    let removed = &planned.result()["removed"];
    assert_eq!(*removed, serde_json::json!(before[..3]));
    assert_eq!(
        host.backup_on_day(DAYS, "prune").expect(0).result()["removed"],
        *removed
    );
}
