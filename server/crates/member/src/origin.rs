//! The data from which a member's log began: an empty store, or a restored backup.
//!
//! Raft compares only logs, and a restore writes the same first entries and IDs whatever the backup contains. So members
//! that were restored from different files, or not at all, would form one cluster, whose majority would then call the
//! others damaged. Each member therefore records its origin at its first start, and refuses peers with another one.
//!
//! The origin of a member that has joined later, or has first run etcd or an earlier release, is unknown. Such members
//! are accepted, but cannot declare a restored member damaged unless a scrub has once confirmed its data.
//!
//! ```text
//! member/origin      one line: the origin, and the first four bytes of its SHA-256
//! member/restored    empty; exists from the first start after a restore until a scrub has confirmed the data
//! ```

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use consensus::{InitialState, Term};
use mvcc::{Revision, View};
use sha2::{Digest, Sha256};
use state_machine::{Auth, StateMachineError};
use storage::StorageError;
use storage::disk::{Disk, OpenMode};

use crate::comparison::DataPart;
use crate::data_dir::{DataDirError, DataDirPaths};

const ORIGIN_FILE: &str = "origin";
const RESTORED_FILE: &str = "restored";
/// More than the longest line.
const LINE_BYTES_MAX: u64 = 128;
/// The term of the entries that a bootstrap or a restore writes. The first leader has a later one.
const INITIAL_TERM: Term = Term(1);

/// The origin of a data directory.
pub struct Origin {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    id: Option<String>,
}

impl Origin {
    /// Reads the origin. Until the member has taken part in an election, it records `view` as the origin instead. An
    /// interrupted write is thus repeated, and the files of earlier data in the same directory are replaced.
    ///
    /// # Errors
    /// If the disk fails, or the data is damaged.
    pub fn open(
        disk: Arc<dyn Disk>,
        paths: &DataDirPaths,
        log: &InitialState,
        view: &View,
    ) -> Result<Origin, DataDirError> {
        let mut origin = Origin {
            disk,
            directory: paths.data.join("member"),
            id: None,
        };

        let last_term = log.entries.last().map_or(log.snapshot.term, |entry| entry.term);
        let has_seen_election = last_term.max(log.hard_state.term) > INITIAL_TERM;
        if has_seen_election {
            origin.id = origin.read();
            return Ok(origin);
        }

        // A member that joins has an empty log, and gets its data from the leader.
        if last_term == INITIAL_TERM {
            origin.id = Some(id_of(view).map_err(|source| DataDirError::Database {
                path: paths.db.clone(),
                source,
            })?);
        }

        // If only one member is restored, all later ones are copies of it.
        let is_one_of_several_restores = log.snapshot.conf_state.voters.len() > 1;
        origin
            .write(is_one_of_several_restores)
            .map_err(StorageError::io("record the origin of the data in", &origin.directory))?;
        Ok(origin)
    }

    /// Equal for members that began from the same data, and readable for operators; `None` if the origin is unknown.
    #[must_use]
    pub fn id(&self) -> Option<&str> {
        self.id.as_deref()
    }

    /// Whether this member was restored, and no scrub has found the same data on the other members since.
    #[must_use]
    pub fn is_unconfirmed_restore(&self) -> bool {
        self.disk.exists(&self.directory.join(RESTORED_FILE)).unwrap_or(true)
    }

    /// Records that a majority has this member's data, so that a later difference is damage.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn confirm(&self) -> Result<(), StorageError> {
        self.replace_file(RESTORED_FILE, None)
            .map_err(StorageError::io("remove", &self.directory.join(RESTORED_FILE)))
    }

    /// A damaged file counts as an unknown origin, because it must not cut the member off from its cluster.
    fn read(&self) -> Option<String> {
        let file = self.disk.open(&self.directory.join(ORIGIN_FILE), OpenMode::Read).ok()?;
        let mut bytes = vec![0; file.size().ok()?.min(LINE_BYTES_MAX) as usize];
        file.read_at(&mut bytes, 0).ok()?;

        let text = String::from_utf8(bytes).ok()?;
        let (id, _checksum) = text.rsplit_once(' ')?;
        (text == line(id)).then(|| id.to_owned())
    }

    fn write(&self, is_restored: bool) -> io::Result<()> {
        self.replace_file(ORIGIN_FILE, self.id().map(line).as_deref())?;
        self.replace_file(RESTORED_FILE, is_restored.then_some(""))?;
        self.disk.sync_dir(&self.directory)
    }

    fn replace_file(&self, name: &str, content: Option<&str>) -> io::Result<()> {
        let path = self.directory.join(name);
        if self.disk.exists(&path)? {
            self.disk.remove(&path)?;
        }

        if let Some(content) = content {
            let file = self.disk.open(&path, OpenMode::Create)?;
            file.write_at(content.as_bytes(), 0)?;
            file.sync()?;
        }
        Ok(())
    }
}

fn line(id: &str) -> String {
    let digest = Sha256::digest(id);
    format!(
        "{id} {:08x}\n",
        u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]])
    )
}

/// Members of different releases compare this text, so it must never change. It leaves out past versions, and so does
/// not depend on the progress of a compaction.
fn id_of(view: &View) -> Result<String, StateMachineError> {
    let revision = view.revision().0;
    let current_keys = DataPart::Records {
        first: Revision::FIRST.0,
        last: revision,
        floor: revision,
    };
    let keys = current_keys.hash(view, 0)?.unwrap_or_default();
    let rights = Auth::load(view.committed())?.permissions_hash();
    Ok(format!("revision {revision}, hash {keys:08x}{rights:08x}"))
}
