//! Data directories of members: temporary ones, copies, comparisons.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::ports::free_port;

/// A member's data directory and identity. It is deleted with the last value that refers to it.
#[derive(Debug)]
pub struct MemberDir {
    temporary: TempDir,
    data: PathBuf,
    /// The advertised peer port, from which the member's id is computed.
    pub(crate) advertised_peer_port: u16,
}

impl MemberDir {
    /// A new directory for a cluster of one member.
    ///
    /// # Panics
    /// If a temporary directory cannot be created.
    pub fn new() -> MemberDir {
        let temporary = tempfile::Builder::new().prefix("holdfast-test-").tempdir();
        let temporary = temporary.expect("a temporary directory can be made");
        MemberDir {
            data: temporary.path().join("data"),
            temporary,
            advertised_peer_port: free_port(),
        }
    }

    /// Like [`MemberDir::new`], but with the data in `data`, for example on its own file system. The data outlives this
    /// value.
    pub fn with_data_at(data: PathBuf) -> MemberDir {
        MemberDir {
            data,
            ..MemberDir::new()
        }
    }

    /// The member's peer URL.
    pub fn peer_url(&self) -> String {
        format!("http://{}", self.peer_endpoint())
    }

    /// `host:port` of the member's peer URL.
    pub fn peer_endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.advertised_peer_port)
    }

    /// The path of the data directory, which need not exist yet.
    pub fn data(&self) -> PathBuf {
        self.data.clone()
    }

    /// A path next to the data directory, for logs and backups.
    pub fn sibling_path(&self, name: &str) -> PathBuf {
        self.temporary.path().join(name)
    }

    /// The database file.
    pub fn database(&self) -> PathBuf {
        self.data().join("member/snap/db")
    }

    /// The segments of the write-ahead log, oldest first, without preallocated ones.
    ///
    /// # Panics
    /// If the directory cannot be read.
    pub fn segments(&self) -> Vec<PathBuf> {
        let listed = fs::read_dir(self.data().join("member/wal")).expect("there is a log");
        let mut segments: Vec<PathBuf> = listed
            .map(|entry| entry.expect("a directory can be read").path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
            .collect();
        segments.sort();
        segments
    }

    /// A copy of all files, for another member with the same identity.
    ///
    /// # Panics
    /// If a file cannot be copied.
    pub fn copy(&self) -> MemberDir {
        let copy = MemberDir {
            advertised_peer_port: self.advertised_peer_port,
            ..MemberDir::new()
        };
        copy_tree(&self.data(), &copy.data());
        copy
    }

    /// The path and content of every file, to detect changes.
    ///
    /// # Panics
    /// If a file cannot be read.
    pub fn contents(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut found = BTreeMap::new();
        collect(&self.data(), &mut found);
        found
    }
}

impl Default for MemberDir {
    fn default() -> Self {
        MemberDir::new()
    }
}

fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory can be made");
    let permissions = fs::metadata(from).expect("the directory is there").permissions();
    fs::set_permissions(to, permissions).expect("a mode can be set");
    for entry in fs::read_dir(from).expect("a directory can be read") {
        let entry = entry.expect("a directory can be read");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("a file has a type").is_dir() {
            copy_tree(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).expect("a file can be copied");
        }
    }
}

fn collect(dir: &Path, found: &mut BTreeMap<PathBuf, Vec<u8>>) {
    for entry in fs::read_dir(dir).expect("a directory can be read") {
        let path = entry.expect("a directory can be read").path();
        if path.is_dir() {
            found.insert(path.clone(), Vec::new());
            collect(&path, found);
        } else {
            found.insert(path.clone(), fs::read(&path).expect("a file can be read"));
        }
    }
}
