//! Tests of the file system that loses unsynced data, on which other tests rely.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use holdfast_tests::lossy_disk::Loss;
use holdfast_tests::lossy_file_system::LossyFileSystem;
use holdfast_tests::random;

const PAGE: usize = 4096;

#[test]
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
    let lost = disk.crash_and_remount(Loss::Everything);
    assert_eq!((lost.pages, lost.changes), (1, 2));
    assert_eq!(names(&dir), ["kept", "old"]);
    assert_eq!(fs::read(dir.join("kept")).expect("a read"), b"first");
    assert_eq!(fs::read(dir.join("old")).expect("a read"), b"moved");

    fs::remove_file(dir.join("old")).expect("a removal");
    sync(&dir);
    disk.crash_and_remount(Loss::Everything);
    assert_eq!(names(&dir), ["kept"]);
}

#[test]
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
    disk.crash_and_remount(Loss::Everything);
    let mut expected = vec![1; PAGE + 10];
    expected.resize(4 * PAGE, 0);
    assert_eq!(fs::read(&path).expect("a read"), expected);
}

#[test]
fn unsynced_pages_are_lost_independently() {
    let Some(mut disk) = LossyFileSystem::new() else {
        return;
    };
    let path = disk.path().join("file");
    write(&path, &[1; 8 * PAGE]).sync_all().expect("a sync");
    sync(disk.path());
    let mut seen = BTreeSet::new();
    for seed in 0..20 {
        write(&path, &[1; 8 * PAGE]).sync_all().expect("a sync");
        let file = File::options().write(true).open(&path).expect("a file");
        file.write_all_at(&[2; 8 * PAGE], 0).expect("a write");
        drop(file);
        let lost = disk.crash_and_remount(Loss::Random(random::generator(seed))).pages;
        let found = fs::read(&path).expect("a read");
        let pages: Vec<u8> = found.chunks(PAGE).map(|page| page[0]).collect();
        assert!(found.chunks(PAGE).all(|page| page.iter().all(|it| *it == page[0])));
        assert_eq!(pages.iter().filter(|it| **it == 1).count(), lost);
        seen.insert(pages);
    }
    assert!(seen.len() > 10, "{seen:?}");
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
