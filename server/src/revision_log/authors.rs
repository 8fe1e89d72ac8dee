//! Records which user made each change while authentication is enabled. Consecutive revisions by the same user share
//! one record.
//!
//! ```text
//! member/authors          records of 24 bytes, ascending: first and last revision, user; little endian
//! member/authors.old      the ones before them
//! member/authors.names    the users, each a line of JSON; the first one is user 0
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use state_machine::AuthoredRevisions;
use storage::disk::{Disk, File, OpenMode};

use super::table::{Record, RecordTable};
use super::{ValidUntil, lock};

/// Maximum number of records per file.
const RECORDS_MAX: u64 = 1 << 20;
const FILE_NAME: &str = "authors";
const NAMES_FILE_NAME: &str = "authors.names";

pub(crate) struct Authors {
    unwritten: Mutex<Vec<AuthoredRevisions>>,
    files: Mutex<AuthorFiles>,
}

struct AuthorFiles {
    runs: RecordTable<AuthorRun>,
    names: UserNames,
}

/// Consecutive revisions by one user.
#[derive(Debug, Clone, Copy)]
struct AuthorRun {
    first: i64,
    last: i64,
    user: u64,
}

impl Record for AuthorRun {
    const NUMBERS: usize = 3;

    fn to_numbers(&self) -> Vec<u64> {
        vec![self.first.cast_unsigned(), self.last.cast_unsigned(), self.user]
    }

    fn from_numbers(numbers: &[u64]) -> AuthorRun {
        AuthorRun {
            first: numbers[0].cast_signed(),
            last: numbers[1].cast_signed(),
            user: numbers[2],
        }
    }
}

impl Authors {
    /// Opens the author files in `dir`.
    pub(super) fn open(disk: Arc<dyn Disk>, dir: &Path) -> Authors {
        let mut names = UserNames {
            disk: disk.clone(),
            path: dir.join(NAMES_FILE_NAME),
            all: Vec::new(),
            file: None,
            size: 0,
        };
        let mut runs = RecordTable::open(disk, dir, FILE_NAME, RECORDS_MAX);
        if let Err(error) = names.read() {
            tracing::warn!(%error, path = %names.path.display(), "cannot read the author names of earlier revisions");
            // Without the names file, the user indexes in the records are meaningless, so the records are discarded.
            runs.best_effort(|runs| runs.truncate(0));
        }
        Authors {
            unwritten: Mutex::default(),
            files: Mutex::new(AuthorFiles { runs, names }),
        }
    }

    /// Records the authors of changes, in ascending order of revision.
    pub(crate) fn record(&self, authored: Vec<AuthoredRevisions>) {
        if !authored.is_empty() {
            lock(&self.unwritten).extend(authored);
        }
    }

    pub(super) fn flush(&self) {
        if !lock(&self.unwritten).is_empty() {
            drop(self.flush_and_lock());
        }
    }

    fn flush_and_lock(&self) -> MutexGuard<'_, AuthorFiles> {
        let mut files = lock(&self.files);
        let unwritten = std::mem::take(&mut *lock(&self.unwritten));
        let AuthorFiles { runs, names } = &mut *files;
        for authored in unwritten {
            runs.best_effort(|runs| runs.add(&authored, names));
        }
        files
    }

    /// Returns the author of `revision`, if known, and the last revision for which the same answer holds.
    pub(super) fn author_at(&self, revision: i64) -> io::Result<ValidUntil<Option<String>>> {
        let files = self.flush_and_lock();
        let index = files.runs.find_first(|run| run.last >= revision)?;
        Ok(match files.runs.get(index)? {
            Some(run) if run.first <= revision => ValidUntil {
                value: files.names.get(run.user),
                last: run.last,
            },
            next => ValidUntil {
                value: None,
                last: next.map_or(i64::MAX, |next| next.first - 1),
            },
        })
    }
}

impl RecordTable<AuthorRun> {
    fn add(&mut self, authored: &AuthoredRevisions, names: &mut UserNames) -> io::Result<()> {
        let before = self.last()?;
        let last_recorded = before.map_or(0, |run| run.last);
        let mut run = AuthorRun {
            first: authored.first.0.max(last_recorded + 1),
            last: authored.last.0,
            user: 0,
        };
        // After a restart, entries that are already recorded are replayed, so there may be nothing new to record.
        if run.last < run.first {
            return Ok(());
        }
        run.user = names.intern(&authored.user)?;
        if let Some(before) = before
            && before.user == run.user
            && last_recorded + 1 == run.first
        {
            run.first = before.first;
            return self.replace_last(&run);
        }
        self.push(&run)
    }
}

/// The users who have made changes.
struct UserNames {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    all: Vec<String>,
    /// The names file; `None` until the first name is stored.
    file: Option<Arc<dyn File>>,
    /// Length in bytes of the valid part of the file.
    size: u64,
}

impl UserNames {
    fn read(&mut self) -> io::Result<()> {
        if !self.disk.exists(&self.path)? {
            return Ok(());
        }
        let file = self.disk.open(&self.path, OpenMode::Write)?;
        let mut text = vec![0; usize::try_from(file.size()?).map_err(io::Error::other)?];
        file.read_at(&mut text, 0)?;
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            // A power loss can leave half a line, so reading stops at the first invalid line.
            let Ok(name) = serde_json::from_slice(line) else {
                break;
            };
            self.all.push(name);
            self.size += line.len() as u64;
        }
        self.file = Some(file);
        Ok(())
    }

    fn get(&self, number: u64) -> Option<String> {
        self.all.get(usize::try_from(number).ok()?).cloned()
    }

    /// Returns the index of a user, adding the name if it is new. A new name is synced before any record refers to it,
    /// so that its index cannot be given to another user after a power loss.
    fn intern(&mut self, name: &str) -> io::Result<u64> {
        if let Some(index) = self.all.iter().position(|known| known == name) {
            return Ok(index as u64);
        }
        let mut line = serde_json::to_vec(name)?;
        line.push(b'\n');
        let file = match &self.file {
            Some(file) => file.clone(),
            None => self.disk.open(&self.path, OpenMode::Create)?,
        };
        self.file = Some(file.clone());
        file.set_size(self.size)?;
        file.write_at(&line, self.size)?;
        file.sync()?;
        if let Some(dir) = self.path.parent() {
            self.disk.sync_dir(dir)?;
        }
        self.size += line.len() as u64;
        self.all.push(name.to_owned());
        Ok(self.all.len() as u64 - 1)
    }
}

#[cfg(test)]
mod tests {
    use mvcc::Revision;
    use storage::disk::simulated::{PowerLoss, SimulatedDisk};

    use super::*;

    fn open_on(disk: &SimulatedDisk) -> Authors {
        Authors::open(Arc::new(disk.clone()), Path::new("/"))
    }

    fn written(first: i64, last: i64, user: &str) -> Vec<AuthoredRevisions> {
        vec![AuthoredRevisions {
            first: Revision(first),
            last: Revision(last),
            user: user.to_owned(),
        }]
    }

    /// One letter per revision; a dot for an unknown author.
    fn initials(authors: &Authors, revisions: i64) -> String {
        let user = |revision| authors.author_at(revision).unwrap().value;
        (1..=revisions)
            .map(user)
            .map(|user| user.map_or_else(|| ".".to_owned(), |user| user[..1].to_owned()))
            .collect()
    }

    #[test]
    fn user_recorded_for_each_revision_survives_restart() {
        let disk = SimulatedDisk::new();
        let authors = open_on(&disk);
        assert_eq!(initials(&authors, 2), "..");
        authors.record(written(2, 3, "ann"));
        authors.record(written(4, 4, "ann"));
        authors.record(written(5, 5, "\"bob\n"));
        // The next two revisions are anonymous.
        authors.record(written(8, 8, "ann"));
        assert_eq!(initials(&authors, 9), ".aaa\"..a.");
        assert_eq!(authors.author_at(2).unwrap().last, 4);
        assert_eq!(lock(&authors.files).runs.len(), 3);
        let authors = open_on(&disk);
        assert_eq!(initials(&authors, 9), ".aaa\"..a.");
        // Replaying entries after a crash changes nothing.
        authors.record(written(4, 9, "ann"));
        authors.record(written(10, 10, "cleo"));
        authors.flush();
        assert_eq!(initials(&open_on(&disk), 11), ".aaa\"..aac.");
        authors.record(written(20, 20, "cleo"));
        authors.flush();
        assert_eq!(initials(&open_on(&disk), 21), format!(".aaa\"..aac{}c.", ".".repeat(9)));
    }

    #[test]
    fn power_loss_never_misattributes_changes() {
        for seed in 0..50 {
            let disk = SimulatedDisk::new();
            let authors = open_on(&disk);
            authors.record(written(2, 2, "ann"));
            authors.record(written(3, 3, "bob"));
            authors.flush();
            let authors = open_on(&disk.crash(PowerLoss::Random(seed)));
            authors.record(written(4, 4, "cleo"));
            let known = initials(&authors, 4);
            let fits = known
                .chars()
                .zip(".abc".chars())
                .all(|(one, right)| one == right || one == '.');
            assert!(fits && known.ends_with('c'), "{known}");
        }
    }
}
