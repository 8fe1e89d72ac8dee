//! Which users made changes, while authentication is on. Consecutive revisions of one user are one record.
//!
//! ```text
//! member/authors          records of 24 bytes, ascending: first and last revision, user; little endian
//! member/authors.old      the ones before them
//! member/authors.names    the users, each a line of JSON; the first one is user 0
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use state_machine::Authored;
use storage::disk::{Disk, File, Open};

use super::table::{Record, Table};
use super::{Until, lock};

/// Records of a file.
const RECORDS_MAX: u64 = 1 << 20;
const NAME: &str = "authors";
const NAMES: &str = "authors.names";

pub(crate) struct Authors {
    waiting: Mutex<Vec<Authored>>,
    known: Mutex<Known>,
}

struct Known {
    runs: Table<Run>,
    names: Names,
}

/// Consecutive revisions by one user.
#[derive(Debug, Clone, Copy)]
struct Run {
    first: i64,
    last: i64,
    user: u64,
}

impl Record for Run {
    const NUMBERS: usize = 3;

    fn numbers(&self) -> Vec<u64> {
        vec![
            self.first.cast_unsigned(),
            self.last.cast_unsigned(),
            self.user,
        ]
    }

    fn of(numbers: &[u64]) -> Run {
        Run {
            first: numbers[0].cast_signed(),
            last: numbers[1].cast_signed(),
            user: numbers[2],
        }
    }
}

impl Authors {
    /// Opens the files in this directory.
    pub(super) fn open(disk: Arc<dyn Disk>, folder: &Path) -> Authors {
        let mut names = Names {
            disk: disk.clone(),
            path: folder.join(NAMES),
            all: Vec::new(),
            file: None,
            size: 0,
        };
        let mut runs = Table::open(disk, folder, NAME, RECORDS_MAX);
        if let Err(error) = names.read() {
            tracing::warn!(%error, path = %names.path.display(), "cannot read the users who made earlier changes");
            // Without the names, the stored user numbers are meaningless.
            runs.tell(|runs| runs.cut(0));
        }
        Authors {
            waiting: Mutex::default(),
            known: Mutex::new(Known { runs, names }),
        }
    }

    /// Records the authors of changes, in ascending order of revision.
    pub(crate) fn note(&self, authored: Vec<Authored>) {
        if !authored.is_empty() {
            lock(&self.waiting).extend(authored);
        }
    }

    pub(super) fn write(&self) {
        if !lock(&self.waiting).is_empty() {
            drop(self.known());
        }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        let mut known = lock(&self.known);
        let waiting = std::mem::take(&mut *lock(&self.waiting));
        let Known { runs, names } = &mut *known;
        for authored in waiting {
            runs.tell(|runs| runs.add(&authored, names));
        }
        known
    }

    /// The author of this revision, if known, and the last revision with the same result.
    pub(super) fn of(&self, revision: i64) -> io::Result<Until<Option<String>>> {
        let known = self.known();
        let place = known.runs.first_place(|run| run.last >= revision)?;
        Ok(match known.runs.get(place)? {
            Some(run) if run.first <= revision => Until {
                value: known.names.of(run.user),
                last: run.last,
            },
            next => Until {
                value: None,
                last: next.map_or(i64::MAX, |next| next.first - 1),
            },
        })
    }
}

impl Table<Run> {
    fn add(&mut self, authored: &Authored, names: &mut Names) -> io::Result<()> {
        let before = self.last()?;
        let known = before.map_or(0, |run| run.last);
        let mut run = Run {
            first: authored.first.0.max(known + 1),
            last: authored.last.0,
            user: 0,
        };
        // After a restart, already recorded entries are replayed.
        if run.last < run.first {
            return Ok(());
        }
        run.user = names.number(&authored.user)?;
        if let Some(before) = before
            && before.user == run.user
            && known + 1 == run.first
        {
            run.first = before.first;
            return self.replace_last(&run);
        }
        self.push(&run)
    }
}

/// The users who have made changes.
struct Names {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    all: Vec<String>,
    /// `None` before the first name.
    file: Option<Arc<dyn File>>,
    /// Bytes of the file that hold these names.
    size: u64,
}

impl Names {
    fn read(&mut self) -> io::Result<()> {
        if !self.disk.exists(&self.path)? {
            return Ok(());
        }
        let file = self.disk.open(&self.path, Open::Write)?;
        let mut text = vec![0; usize::try_from(file.size()?).map_err(io::Error::other)?];
        file.read_at(&mut text, 0)?;
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            // A power loss can leave half a line.
            let Ok(name) = serde_json::from_slice(line) else {
                break;
            };
            self.all.push(name);
            self.size += line.len() as u64;
        }
        self.file = Some(file);
        Ok(())
    }

    fn of(&self, number: u64) -> Option<String> {
        self.all.get(usize::try_from(number).ok()?).cloned()
    }

    /// The number of a user. A new name is synced before any record refers to it, so that a power loss cannot reassign
    /// its number.
    fn number(&mut self, name: &str) -> io::Result<u64> {
        if let Some(place) = self.all.iter().position(|known| known == name) {
            return Ok(place as u64);
        }
        let mut line = serde_json::to_vec(name)?;
        line.push(b'\n');
        let file = match &self.file {
            Some(file) => file.clone(),
            None => self.disk.open(&self.path, Open::Create)?,
        };
        self.file = Some(file.clone());
        file.set_size(self.size)?;
        file.write_at(&line, self.size)?;
        file.sync()?;
        if let Some(folder) = self.path.parent() {
            self.disk.sync_dir(folder)?;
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

    fn on(disk: &SimulatedDisk) -> Authors {
        Authors::open(Arc::new(disk.clone()), Path::new("/"))
    }

    fn written(first: i64, last: i64, user: &str) -> Vec<Authored> {
        vec![Authored {
            first: Revision(first),
            last: Revision(last),
            user: user.to_owned(),
        }]
    }

    /// One letter per revision; a dot for an unknown author.
    fn of(authors: &Authors, revisions: i64) -> String {
        let user = |revision| authors.of(revision).unwrap().value;
        let users = (1..=revisions).map(user);
        users
            .map(|user| user.map_or_else(|| ".".to_owned(), |user| user[..1].to_owned()))
            .collect()
    }

    #[test]
    fn each_revision_has_its_author_after_a_restart_too() {
        let disk = SimulatedDisk::new();
        let authors = on(&disk);
        assert_eq!(of(&authors, 2), "..");
        authors.note(written(2, 3, "ann"));
        authors.note(written(4, 4, "ann"));
        authors.note(written(5, 5, "\"bob\n"));
        // The next two revisions are anonymous.
        authors.note(written(8, 8, "ann"));
        assert_eq!(of(&authors, 9), ".aaa\"..a.");
        assert_eq!(authors.of(2).unwrap().last, 4);
        assert_eq!(lock(&authors.known).runs.len(), 3);
        let authors = on(&disk);
        assert_eq!(of(&authors, 9), ".aaa\"..a.");
        // Replaying entries after a crash changes nothing.
        authors.note(written(4, 9, "ann"));
        authors.note(written(10, 10, "cleo"));
        authors.write();
        assert_eq!(of(&on(&disk), 11), ".aaa\"..aac.");
        authors.note(written(20, 20, "cleo"));
        authors.write();
        assert_eq!(
            of(&on(&disk), 21),
            format!(".aaa\"..aac{}c.", ".".repeat(9))
        );
    }

    #[test]
    fn a_power_loss_makes_nobody_the_author_of_others_changes() {
        for seed in 0..50 {
            let disk = SimulatedDisk::new();
            let authors = on(&disk);
            authors.note(written(2, 2, "ann"));
            authors.note(written(3, 3, "bob"));
            authors.write();
            let authors = on(&disk.crash(PowerLoss::Random(seed)));
            authors.note(written(4, 4, "cleo"));
            let known = of(&authors, 4);
            let fits = known
                .chars()
                .zip(".abc".chars())
                .all(|(one, right)| one == right || one == '.');
            assert!(fits && known.ends_with('c'), "{known}");
        }
    }
}
