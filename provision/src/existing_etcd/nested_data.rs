//! Finds the files of another etcd inside a member's directories, whether that etcd runs or not.
//!
//! A takeover gives these directories to the service's account, and closes them to all others. The other etcd would
//! therefore lose access even if its own files kept their owner.

use std::path::{Path, PathBuf};

use super::servers::DATABASE;
use crate::host::{HostError, file_error, is_set_aside};

/// The data directory or log directory of another etcd, in or below the member's `data_dir` and `wal_dir`.
pub(crate) fn find_nested_data(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Option<PathBuf>, HostError> {
    // `member/wal` may be a link to another place in the data directory.
    let own_log = wal_dir.map_or_else(|| data_dir.join("member/wal"), Path::to_owned);
    let own_log = own_log.canonicalize().ok();

    let mut pending: Vec<PathBuf> = std::iter::once(data_dir).chain(wal_dir).map(Path::to_owned).collect();
    while let Some(dir) = pending.pop() {
        let entries: Vec<PathBuf> = std::fs::read_dir(&dir)
            .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
            .map_err(file_error("read", dir.display()))?;

        let has_other_database = dir != data_dir && dir.join(DATABASE).exists();
        let has_log = entries.iter().any(|path| is_log_segment(path));
        let has_other_log = has_log && dir.canonicalize().ok() != own_log;
        if has_other_database || has_other_log {
            return Ok(Some(dir));
        }

        pending.extend(entries.into_iter().filter(|path| may_hold_other_etcd(path)));
    }
    Ok(None)
}

fn is_log_segment(path: &Path) -> bool {
    path.is_file() && path.extension().is_some_and(|extension| extension == "wal")
}

fn may_hold_other_etcd(path: &Path) -> bool {
    // The change of owner does not follow links either.
    if path.is_symlink() || !path.is_dir() {
        return false;
    }

    // This is the member's own directory `member`, or a copy such as `member.bak`, on which no etcd can start.
    let is_member_or_copy = path.join("snap/db").exists();
    // An earlier restore or repair has kept this member's old data or log.
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_old_data = is_set_aside(&name) || name.starts_with("removed-");
    !is_member_or_copy && !is_old_data && name != "lost+found"
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches the directories `data` and `log` of a member, which also contain `files`.
    #[track_caller]
    fn check(files: &[&str], expected: Option<&str>) {
        let root = tempfile::tempdir().expect("temporary directory");
        let at = |name: &str| root.path().join(name);
        for &file in ["data/member/snap/db", "log/0.wal"].iter().chain(files) {
            std::fs::create_dir_all(at(file).parent().expect("a parent")).expect("directory");
            std::fs::write(at(file), "").expect("file");
        }
        std::os::unix::fs::symlink(root.path(), at("data/link")).expect("a link");

        let found = find_nested_data(&at("data"), Some(at("log").as_path())).expect("readable");
        assert_eq!(found, expected.map(at));
    }

    #[test]
    fn data_and_log_of_a_stopped_etcd_are_found() {
        check(&["data/events/member/snap/db"], Some("data/events"));
        check(&["data/a/b/member/snap/db"], Some("data/a/b"));
        check(&["data/events.wal/0.wal"], Some("data/events.wal"));
        check(&["log/events/0.wal"], Some("log/events"));
        check(&["log/member/snap/db"], Some("log"));
    }

    #[test]
    fn own_files_copies_and_linked_directories_are_no_other_etcd() {
        check(&["data/member/wal/0.wal", "data/backups/snapshot.db"], None);
        check(&["data/member.bak/snap/db", "data/member.bak/wal/0.wal"], None);
        check(&["data/data.removed-1/member/snap/db", "log/removed-1/0.wal"], None);
        check(&["outside/member/snap/db"], None);
    }
}
