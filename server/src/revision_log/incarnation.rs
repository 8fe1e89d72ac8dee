//! Identifies one incarnation of a cluster. A new incarnation begins with each bootstrap, restore or
//! `--force-new-cluster`. The cluster ID cannot tell incarnations apart, because it is derived from the peer URLs and
//! the token.
//!
//! The upper 32 bits of an incarnation ID are the Unix time at which it began; the lower 32 are random. A leader that
//! knows no ID proposes one in its stamps, and the first proposal in the log wins. From then on every stamp repeats the
//! ID, so a member that starts from a snapshot learns it from the next entry.
//!
//! ```text
//! member/incarnation    one line, hexadecimal: the incarnation (0 for none), the entry it holds from, CRC-32C of both
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use proto::holdfastpb::LogStamp;
use storage::disk::{Disk, OpenMode};

use super::lock;

const FILE_NAME: &str = "incarnation";
const LINE_BYTES: usize = 43;

/// The incarnation that this member belongs to.
pub(crate) struct Incarnation {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    /// The incarnation ID; 0 while it is unknown.
    id: AtomicU64,
    /// The log index at which `id` was last set. Stamps of entries up to this index are ignored.
    since_index: Mutex<u64>,
    is_dirty: AtomicBool,
}

impl Incarnation {
    /// Reads the incarnation file of a member whose log ends at `last_index`.
    pub(super) fn open(disk: Arc<dyn Disk>, directory: &Path, last_index: u64) -> Incarnation {
        let found = read(&*disk, &directory.join(FILE_NAME));
        // If the index in the file is beyond the end of the log, the file belongs to another log.
        let (id, since_index) = found.filter(|(_, index)| *index <= last_index).unwrap_or_default();
        Incarnation {
            disk,
            directory: directory.to_owned(),
            id: AtomicU64::new(id),
            since_index: Mutex::new(since_index),
            is_dirty: AtomicBool::new(false),
        }
    }

    /// Durably records that the incarnation of a stopped member ends after the entry at `index`.
    pub(crate) fn end(disk: &dyn Disk, directory: &Path, index: u64) -> io::Result<()> {
        write(disk, directory, 0, index)
    }

    pub(crate) fn get(&self) -> Option<u64> {
        Some(self.id.load(Ordering::Acquire)).filter(|id| *id != 0)
    }

    /// Updates the incarnation from the stamp of an applied entry.
    pub(super) fn record(&self, stamp: &LogStamp, index: u64) {
        let known = self.get();
        if known == Some(stamp.incarnation) || known.is_some() && stamp.is_proposal {
            return;
        }
        let mut since_index = lock(&self.since_index);
        if index > *since_index {
            *since_index = index;
            self.id.store(stamp.incarnation, Ordering::Release);
            self.is_dirty.store(true, Ordering::Release);
        }
    }

    pub(super) fn flush(&self) {
        if !self.is_dirty.swap(false, Ordering::AcqRel) {
            return;
        }
        let (id, index) = {
            let since_index = lock(&self.since_index);
            (self.id.load(Ordering::Acquire), *since_index)
        };
        if let Err(error) = write(&*self.disk, &self.directory, id, index) {
            let directory = self.directory.display();
            tracing::warn!(%error, %directory, "cannot store the incarnation of the cluster");
        }
    }
}

fn line(id: u64, index: u64) -> String {
    let numbers = format!("{id:016x} {index:016x}");
    format!("{numbers} {:08x}\n", crc32c::crc32c(numbers.as_bytes()))
}

fn read(disk: &dyn Disk, path: &Path) -> Option<(u64, u64)> {
    let mut text = [0; LINE_BYTES];
    let file = disk.open(path, OpenMode::Read).ok()?;
    file.read_at(&mut text, 0).ok()?;
    let text = std::str::from_utf8(&text).ok()?;
    let mut numbers = text.split(' ').map(|part| u64::from_str_radix(part, 16));
    let (id, index) = (numbers.next()?.ok()?, numbers.next()?.ok()?);
    (text == line(id, index)).then_some((id, index))
}

fn write(disk: &dyn Disk, directory: &Path, id: u64, index: u64) -> io::Result<()> {
    let (path, new) = (directory.join(FILE_NAME), directory.join("incarnation.tmp"));
    if disk.exists(&new)? {
        disk.remove(&new)?;
    }
    let file = disk.open(&new, OpenMode::Create)?;
    file.write_at(line(id, index).as_bytes(), 0)?;
    file.sync()?;
    disk.rename(&new, &path)?;
    disk.sync_dir(directory)
}

#[cfg(test)]
mod tests {
    use storage::disk::simulated::SimulatedDisk;

    use super::*;

    fn stamp(incarnation: u64, is_proposal: bool) -> LogStamp {
        LogStamp {
            incarnation,
            is_proposal,
            ..Default::default()
        }
    }

    #[test]
    fn first_incarnation_id_in_the_log_is_kept_until_a_new_cluster_is_forced() {
        let disk = SimulatedDisk::new();
        let open = |last| Incarnation::open(Arc::new(disk.clone()), Path::new("/"), last);
        let first = open(0);
        first.record(&stamp(7, true), 4);
        first.record(&stamp(8, true), 5);
        first.flush();
        assert_eq!(open(5).get(), Some(7));
        assert_eq!(open(3).get(), None, "the file belongs to a longer log");

        Incarnation::end(&disk, Path::new("/"), 6).unwrap();
        let forced = open(6);
        forced.record(&stamp(7, false), 6);
        assert_eq!(forced.get(), None, "that entry is applied again");
        forced.record(&stamp(9, true), 7);
        assert_eq!(forced.get(), Some(9));
        // A member that joins later reads the whole log.
        first.record(&stamp(9, true), 7);
        first.record(&stamp(9, false), 8);
        assert_eq!(first.get(), Some(9));
    }
}
