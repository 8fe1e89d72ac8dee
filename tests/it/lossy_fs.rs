//! Tests of the file system that loses unsynced data, on which other tests rely.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::Path;

use holdfast_tests::lossy_file_system::LossyFileSystem;
use storage::disk::simulated::{PowerLoss, SECTOR_SIZE};

const PAGE: usize = 4096;

#[test]
#[ignore = "needs root"]
fn only_synced_data_survives() {
    let Some(mut disk) = LossyFileSystem::new() else {
        return;
    };
    let dir = disk.path().join("folder");
    fs::create_dir(&dir).expect("a directory");
    sync(disk.path());
    let kept = write(&dir.join("kept"), b"first");
    kept.sync_data().expect("a sync");
    write(&dir.join("old"), b"moved").sync_all().expect("a sync");
    sync(&dir);

    kept.write_all_at(b"later", 3).expect("a write");
    fs::rename(dir.join("old"), dir.join("new")).expect("a rename");
    write(&dir.join("unnamed"), b"content").sync_all().expect("a sync");
    assert_eq!(names(&dir), ["kept", "new", "unnamed"]);
    drop(kept);
    assert_eq!(disk.crash_and_remount(PowerLoss::NothingKept), 1);
    assert_eq!(names(&dir), ["kept", "old"]);
    assert_eq!(fs::read(dir.join("kept")).expect("a read"), b"first");
    assert_eq!(fs::read(dir.join("old")).expect("a read"), b"moved");

    fs::remove_file(dir.join("old")).expect("a removal");
    sync(&dir);
    disk.crash_and_remount(PowerLoss::NothingKept);
    assert_eq!(names(&dir), ["kept"]);
}

#[test]
#[ignore = "needs root"]
fn truncated_and_regrown_file_has_no_stale_bytes() {
    let Some(mut disk) = LossyFileSystem::new() else {
        return;
    };
    let path = disk.path().join("file");
    write(&path, &[1; 3 * PAGE]).sync_all().expect("a sync");
    sync(disk.path());
    let file = File::options().write(true).open(&path).expect("a file");
    file.set_len(PAGE as u64 + 10).expect("a cut");
    file.set_len(4 * PAGE as u64).expect("a growth");
    file.sync_data().expect("a sync");
    drop(file);
    disk.crash_and_remount(PowerLoss::NothingKept);
    let mut expected = vec![1; PAGE + 10];
    expected.resize(4 * PAGE, 0);
    assert_eq!(fs::read(&path).expect("a read"), expected);
}

#[test]
#[ignore = "needs root"]
fn unsynced_sectors_are_lost_independently() {
    let Some(mut disk) = LossyFileSystem::new() else {
        return;
    };
    let path = disk.path().join("file");

    // The buffer must be resident. A constant is in the executable, whose pages are mapped on first use, and recent
    // kernels split a write at a page fault, even within a sector. Only the second part would then be torn.
    let new_content = vec![2; PAGE];

    let mut seen = BTreeSet::new();
    for seed in 0..20 {
        write(&path, &[1; PAGE]).sync_all().expect("a sync");
        sync(disk.path());
        let file = File::options().write(true).open(&path).expect("a file");
        file.write_all_at(&new_content, 0).expect("a write");
        drop(file);
        disk.crash_and_remount(PowerLoss::LastWriteTorn(seed));
        let found = fs::read(&path).expect("a read");
        let is_whole = |sector: &[u8]| sector.iter().all(|byte| *byte == sector[0]);
        assert!(found.chunks(SECTOR_SIZE as usize).all(is_whole), "seed {seed}");
        seen.insert(found);
    }
    assert!(seen.len() > 10, "only {} different results", seen.len());
}

#[test]
#[ignore = "needs root"]
fn open_files_follow_renames_and_outlive_their_names() {
    let Some(mut disk) = LossyFileSystem::new() else {
        return;
    };
    let (old, new) = (disk.path().join("old"), disk.path().join("new"));
    fs::create_dir(&old).expect("a directory");
    write(&old.join("file"), b"replaced");
    let replaced = File::open(old.join("file")).expect("a file");
    let moved = write(&disk.path().join("moved"), b"first");
    fs::rename(&old, &new).expect("a rename");
    fs::rename(disk.path().join("moved"), new.join("file")).expect("a rename");
    assert_eq!(names(disk.path()), ["new"]);
    assert_eq!(names(&new), ["file"]);
    let refused = fs::remove_dir(&new).expect_err("it has a file");
    assert_eq!(refused.kind(), ErrorKind::DirectoryNotEmpty);

    moved.write_all_at(b"later", 0).expect("a write");
    drop(moved);
    assert_eq!(std::io::read_to_string(replaced).expect("a read"), "replaced");
    disk.crash_and_remount(PowerLoss::AllKept);
    assert_eq!(fs::read(new.join("file")).expect("a read"), b"later");
}

#[test]
#[ignore = "needs root"]
fn power_fails_at_the_next_sync_of_unsynced_writes() {
    let Some(mut disk) = LossyFileSystem::new() else {
        return;
    };
    let path = disk.path().join("file");
    let file = write(&path, b"first");
    file.sync_data().expect("a sync");
    sync(disk.path());
    disk.lose_power_at_next_sync();
    file.sync_data().expect("nothing is unsynced");
    file.write_all_at(b"later", 0).expect("a write");
    file.sync_data().expect_err("the power fails");
    file.write_all_at(b"never", 0).expect_err("the power is off");
    assert_eq!(fs::read(&path).expect("a read"), b"later");
    drop(file);
    disk.crash_and_remount(PowerLoss::NothingKept);
    assert_eq!(fs::read(&path).expect("a read"), b"first");
    write(&path, b"again").sync_data().expect("the power is back");
}

/// Writes `content` to a file. The file may exist already.
fn write(path: &Path, content: &[u8]) -> File {
    fs::write(path, content).expect("a write");
    File::options().write(true).open(path).expect("a file")
}

fn sync(dir: &Path) {
    let dir = File::open(dir).expect("a directory");
    dir.sync_all().expect("a sync");
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("a directory can be read");
    let name = |entry: std::io::Result<fs::DirEntry>| entry.expect("an entry").file_name();
    let mut names: Vec<String> = entries
        .map(|entry| name(entry).to_string_lossy().into_owned())
        .collect();
    names.sort();
    names
}
