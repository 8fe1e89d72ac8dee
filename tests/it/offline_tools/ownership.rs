//! The tools keep the owner of a data directory. Only a run as root can use another owner than itself.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::member::Product;
use holdfast_tests::offline_tool::{output, run};
use holdfast_tests::tools::holdfast;
use nix::unistd::{getegid, geteuid};

use super::{FIXTURE, mode, path_str, save, try_restore};

/// A directory and everything below it.
fn tree(path: &Path) -> Vec<PathBuf> {
    fs::read_dir(path)
        .into_iter()
        .flatten()
        .flat_map(|entry| tree(&entry.expect("an entry").path()))
        .chain([path.to_owned()])
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tools_keep_owner_and_mode_or_change_nothing() {
    let member = FIXTURE.start(Product::Holdfast).await;
    let backup = save(&member).await;
    let is_root = geteuid().is_root();
    let owner = if is_root {
        (4711, 4712)
    } else {
        (geteuid().as_raw(), getegid().as_raw())
    };
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let [data, wal] = dirs.each_ref().map(tempfile::TempDir::path);
    for dir in [data, wal] {
        chown(dir, Some(owner.0), Some(owner.1)).expect("an owner");
    }
    let assert_owned = || {
        for path in [tree(data), tree(wal)].concat() {
            let found = fs::metadata(&path).expect("it exists");
            assert_eq!((found.uid(), found.gid()), owner, "{}", path.display());
        }
    };
    let set_mode = |path: &Path, mode| {
        fs::set_permissions(path, Permissions::from_mode(mode)).expect("a mode");
    };
    try_restore(&backup, data, &["--wal-dir", path_str(wal)]).success();
    assert_owned();

    let database = data.join("member/snap/db");
    set_mode(&database, 0o640);
    let defrag = ["defrag", "--data-dir", path_str(data)];
    run(defrag).success();
    run(["check", "--data-dir", path_str(data), "--wal-dir", path_str(wal)]).success();
    run(["hashkv", "--data-dir", path_str(data)]).success();
    assert_owned();
    assert_eq!(mode(&database), 0o640);

    if is_root {
        for path in tree(data) {
            set_mode(&path, 0o777);
        }
        // The third user may not be able to enter the directory of the binary.
        let mut other = Command::new("/proc/self/fd/0");
        other.stdin(File::open(holdfast()).expect("the binary"));
        other.uid(65_534).gid(65_534).env_clear().args(defrag);
        assert_contains(&output(&mut other).failure(1), "must belong to user 4711");
        assert_owned();
    }
}
