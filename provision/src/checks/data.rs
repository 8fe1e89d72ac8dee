//! The state of the data directory before the server starts.

use std::fs::DirEntry;
use std::io::Read;
use std::path::Path;

use etcd_types::meta::{META_SIZE, find_meta, has_magic};
use etcd_types::page::PAGE_SIZE_RANGE;

/// The state of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DataState {
    /// There is no member. Other files are not its data.
    Empty,
    /// A member's database and log.
    Member,
    /// A member without its database or its log.
    Incomplete(&'static str),
    /// The database file was not written by etcd or holdfast.
    NotADatabase,
    /// The caller has no permission to read the directory.
    Unreadable,
}

/// Examines `data_dir`. `wal_dir` is given if the log is in a separate directory.
pub(crate) fn data_state(data_dir: &Path, wal_dir: Option<&Path>) -> DataState {
    match data_dir.join("member").symlink_metadata() {
        Ok(_) => {}
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return DataState::Empty,
        Err(_) => return DataState::Unreadable,
    }

    let wal = wal_dir.map_or_else(|| data_dir.join("member/wal"), Path::to_owned);
    if !data_dir.join("member/snap/db").is_file() {
        return DataState::Incomplete("the database member/snap/db");
    }
    if !is_database(&data_dir.join("member/snap/db")) {
        return DataState::NotADatabase;
    }

    // The server's spare segment, `N.tmp`, has no entries.
    let is_segment = |entry: DirEntry| entry.path().extension().is_some_and(|extension| extension == "wal");
    match std::fs::read_dir(wal).map(|entries| entries.flatten().any(is_segment)) {
        Ok(true) => DataState::Member,
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => DataState::Unreadable,
        Ok(false) | Err(_) => DataState::Incomplete("the log"),
    }
}

/// Whether one of the first two pages is a meta page. One of them may be damaged after a torn write. A file without any
/// page is an empty database.
fn is_database(path: &Path) -> bool {
    // An unreadable file is not reported as damaged.
    read_head(path).map_or(true, |head| {
        head.is_empty() || has_magic(|offset| meta_bytes(&head, offset))
    })
}

/// The size that the server compares with its quota. The file can be longer, because it grows in large steps. If the
/// meta pages cannot be read, the result is the file's length, which is an upper bound.
pub(crate) fn database_size(path: &Path) -> std::io::Result<u64> {
    let head = read_head(path).unwrap_or_default();
    let meta = find_meta(|offset| meta_bytes(&head, offset));
    let size = meta.and_then(|meta| meta.high_water.0.checked_mul(meta.page_size.into()));
    let length = path.metadata()?.len();
    Ok(size.map_or(length, |size| size.min(length)))
}

/// The beginning of a database, with two pages of any size.
fn read_head(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut head = Vec::new();
    std::fs::File::open(path)?
        .take(2 * u64::from(*PAGE_SIZE_RANGE.end()))
        .read_to_end(&mut head)?;
    Ok(head)
}

/// The bytes of `head` that a meta page at `offset` would have.
fn meta_bytes(head: &[u8], offset: u64) -> Option<Vec<u8>> {
    let start = usize::try_from(offset).ok()?;
    head.get(start..start + META_SIZE).map(<[u8]>::to_vec)
}

/// The conflict that the server has recorded, if the member has committed entries that its leader lacked.
pub(crate) fn divergence(data_dir: &Path) -> Option<String> {
    let text = std::fs::read_to_string(data_dir.join("member/diverged")).ok()?;
    Some(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_tests::fixture::{PRODUCTION, block_on};
    use holdfast_tests::member::Product;

    use super::*;
    use crate::client::test_server::spec_of;
    use crate::client::{MemberAddress, MemberClient};
    use crate::clock;

    #[test]
    fn database_size_is_that_of_the_server_even_in_a_longer_file() {
        let fixture = PRODUCTION.single_member("only the member's own file matters");
        let server = block_on(fixture.start(Product::Holdfast));
        let spec = spec_of(&server);
        let size_of_longer_file = || {
            let copy = server.dir().sibling_path("longer.db");
            let length = std::fs::copy(server.dir().database(), &copy).expect("a copy");
            let file = std::fs::File::options().write(true).open(&copy).expect("the copy");
            file.set_len(length + (16 << 20)).expect("extended");
            database_size(&copy).expect("a database")
        };
        let reported = || {
            MemberClient::status_at(&MemberAddress::local(&spec))
                .expect("status")
                .size
                .bytes()
        };
        // The changes of the start may not be committed yet.
        let agrees = || (size_of_longer_file() == reported()).then_some(());
        let agreed = clock::wait_for(Duration::from_secs(30), agrees);
        assert!(agreed.is_some(), "{} instead of {}", size_of_longer_file(), reported());
    }

    #[test]
    fn unreadable_database_counts_with_its_length() {
        // Even root cannot read a directory as a file.
        let dir = tempfile::tempdir().expect("temporary directory");
        let length = dir.path().metadata().expect("a directory").len();
        assert_eq!(database_size(dir.path()).expect("a length"), length);
    }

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
        std::fs::write(path.join("member/wal/1.tmp"), "").expect("file");
        assert_eq!(state(), DataState::Incomplete("the log"));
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
        assert_eq!(state(), DataState::Empty);
        assert_eq!(data_state(&path.join("notes"), None), DataState::Unreadable);
    }
}
