//! The state of the data directory before the server starts.

use std::io::Read;
use std::path::Path;

use crate::config::Spec;
use crate::host::is_set_aside;

/// The state of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DataState {
    /// Missing or empty.
    Empty,
    /// A member's database and log.
    Member,
    /// A member without its database or its log.
    Incomplete(&'static str),
    /// The database file was not written by etcd or holdfast.
    NotADatabase,
    /// The directory contains unrelated files.
    Foreign(String),
    /// The caller has no permission to read the directory.
    Unreadable,
}

/// Examines `data_dir`. `wal_dir` is given if the log is in a separate directory.
pub(crate) fn data_state(data_dir: &Path, wal_dir: Option<&Path>) -> DataState {
    let entries = match std::fs::read_dir(data_dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return DataState::Empty,
        Err(_) => return DataState::Unreadable,
    };
    // Ignore lost+found, which every new file system has, and the data of a replaced member that was moved aside.
    let names: Vec<String> = entries
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .filter(|name| name != "lost+found" && !is_set_aside(name))
        .collect();
    if names.iter().any(|name| name == "member") {
        let wal = wal_dir.map_or_else(|| data_dir.join("member/wal"), Path::to_owned);
        if !data_dir.join("member/snap/db").is_file() {
            return DataState::Incomplete("the database member/snap/db");
        }
        if !is_database(&data_dir.join("member/snap/db")) {
            return DataState::NotADatabase;
        }
        let has_log = std::fs::read_dir(wal).is_ok_and(|mut entries| entries.next().is_some());
        return if has_log {
            DataState::Member
        } else {
            DataState::Incomplete("the log")
        };
    }
    names.into_iter().next().map_or(DataState::Empty, DataState::Foreign)
}

/// Whether one of the first two pages has the magic number of a database. One of them may be damaged after a torn
/// write. A file without any page is an empty database.
///
/// ```text
/// page     id 8 | flags 2 | count 2 | overflow 4 | magic 4 | …
/// ```
fn is_database(path: &Path) -> bool {
    const MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
    const MAGIC_OFFSET: usize = 16;
    const PAGE_BYTES_MAX: usize = 1 << 16;
    let mut head = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| {
        let limit = u64::try_from(2 * PAGE_BYTES_MAX).unwrap_or(u64::MAX);
        file.take(limit).read_to_end(&mut head)
    });
    let has_magic = |page: usize| {
        let at = page + MAGIC_OFFSET;
        head.get(at..at + MAGIC.len()) == Some(&MAGIC[..])
    };
    let mut second_pages = (10..=16).map(|power| 1_usize << power);
    // An unreadable file is not reported as damaged.
    read.is_err() || head.is_empty() || has_magic(0) || second_pages.any(has_magic)
}

pub(crate) fn has_data(spec: &Spec) -> bool {
    let wal = spec.wal_dir.as_ref().map(|dir| dir.as_path());
    data_state(spec.data_dir.as_path(), wal) != DataState::Empty
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_state_classifies_directory_contents() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path();
        let state = || data_state(path, None);
        assert_eq!(data_state(&path.join("missing"), None), DataState::Empty);
        std::fs::create_dir(path.join("lost+found")).expect("directory");
        assert_eq!(state(), DataState::Empty);
        std::fs::create_dir_all(path.join("member/snap")).expect("directory");
        assert_eq!(state(), DataState::Incomplete("the database member/snap/db"));
        std::fs::write(path.join("member/snap/db"), "").expect("file");
        assert_eq!(state(), DataState::Incomplete("the log"));
        std::fs::create_dir(path.join("member/wal")).expect("directory");
        std::fs::write(path.join("member/wal/0.wal"), "").expect("file");
        assert_eq!(state(), DataState::Member);
        let mut database = vec![0; 8192];
        std::fs::write(path.join("member/snap/db"), &database).expect("file");
        assert_eq!(state(), DataState::NotADatabase);
        database[4096 + 16..4096 + 20].copy_from_slice(&[0xED, 0xDA, 0x0C, 0xED]);
        std::fs::write(path.join("member/snap/db"), &database).expect("file");
        assert_eq!(state(), DataState::Member);
        std::fs::remove_dir_all(path.join("member")).expect("remove");
        std::fs::write(path.join("notes"), "").expect("file");
        assert_eq!(state(), DataState::Foreign("notes".to_owned()));
    }
}
