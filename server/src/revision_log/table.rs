//! A table of sorted, fixed-size records in two rotating files. When the newer file is full, it replaces the older
//! file.

use std::io;
use std::marker::PhantomData;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use storage::disk::{Disk, File, OpenMode};

const NUMBER_BYTES: usize = size_of::<u64>();

/// A fixed number of `u64` values, stored in little endian.
pub(super) trait Record: Sized {
    const NUMBERS: usize;
    const BYTES: usize = Self::NUMBERS * NUMBER_BYTES;

    fn to_numbers(&self) -> Vec<u64>;

    fn from_numbers(numbers: &[u64]) -> Self;

    fn encode(&self) -> Vec<u8> {
        self.to_numbers().into_iter().flat_map(u64::to_le_bytes).collect()
    }

    fn decode(bytes: &[u8]) -> Self {
        let numbers = Vec::from_iter(bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes));
        Self::from_numbers(&numbers)
    }
}

pub(super) struct RecordTable<R> {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    name: &'static str,
    /// The files of the table, oldest first.
    parts: Vec<TableFile>,
    /// Maximum records per file.
    records_max: u64,
    rotations: u64,
    kind: PhantomData<R>,
}

struct TableFile {
    file: Arc<dyn File>,
    records: u64,
}

impl<R: Record> RecordTable<R> {
    /// Opens the files `name` and `name.old`. If they cannot be read, the table is empty.
    pub(super) fn open(disk: Arc<dyn Disk>, dir: &Path, name: &'static str, records_max: u64) -> RecordTable<R> {
        let mut table = RecordTable {
            disk,
            dir: dir.to_owned(),
            name,
            parts: Vec::new(),
            records_max,
            rotations: 0,
            kind: PhantomData,
        };
        if let Err(error) = table.open_parts() {
            tracing::warn!(%error, folder = %dir.display(), name, "cannot read the metadata of earlier revisions");
            table.parts.clear();
        }
        table
    }

    fn open_parts(&mut self) -> io::Result<()> {
        for path in [self.older(), self.newer()] {
            if !self.disk.exists(&path)? {
                continue;
            }
            let file = self.disk.open(&path, OpenMode::Write)?;
            let mut part = TableFile {
                records: file.size()? / R::BYTES as u64,
                file,
            };
            // A power loss can leave zeros at the end of the file, so trailing records that start with zeros are
            // ignored.
            while part.records > 0 && Self::read_bytes(&part, part.records - 1..part.records)?[..NUMBER_BYTES] == [0; 8]
            {
                part.records -= 1;
            }
            self.parts.push(part);
        }
        Ok(())
    }

    fn newer(&self) -> PathBuf {
        self.dir.join(self.name)
    }

    fn older(&self) -> PathBuf {
        self.dir.join(format!("{}.old", self.name))
    }

    /// Runs `action`. A failure is only logged, because it does not affect clients.
    pub(super) fn best_effort(&mut self, action: impl FnOnce(&mut RecordTable<R>) -> io::Result<()>) {
        if let Err(error) = action(self) {
            let dir = self.dir.display();
            tracing::warn!(%error, folder = %dir, name = self.name, "cannot write revision metadata");
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.parts.iter().map(|part| part.records).sum()
    }

    /// The number of file rotations, each of which shifts the indexes of the records.
    pub(super) fn rotations(&self) -> u64 {
        self.rotations
    }

    /// Reads the records at `indexes`; indexes beyond the end are skipped.
    pub(super) fn read(&self, indexes: Range<u64>) -> io::Result<Vec<R>> {
        let (mut records, mut first) = (Vec::new(), 0);
        for part in &self.parts {
            let within = |index: u64| index.saturating_sub(first).min(part.records);
            let bytes = Self::read_bytes(part, within(indexes.start)..within(indexes.end))?;
            records.extend(bytes.chunks_exact(R::BYTES).map(R::decode));
            first += part.records;
        }
        Ok(records)
    }

    pub(super) fn get(&self, index: u64) -> io::Result<Option<R>> {
        Ok(self.read(index..index + 1)?.pop())
    }

    pub(super) fn last(&self) -> io::Result<Option<R>> {
        match self.len().checked_sub(1) {
            Some(last) => self.get(last),
            None => Ok(None),
        }
    }

    /// Binary search for the first record that satisfies `predicate`; returns its index. All later records must satisfy
    /// `predicate` too.
    pub(super) fn find_first(&self, predicate: impl Fn(&R) -> bool) -> io::Result<u64> {
        self.find_first_in(0..self.len(), predicate)
    }

    /// Like [`Self::find_first`], but within a range of indexes. Returns the end of the range if no record matches.
    pub(super) fn find_first_in(&self, indexes: Range<u64>, predicate: impl Fn(&R) -> bool) -> io::Result<u64> {
        let (mut from, mut to) = (indexes.start, indexes.end);
        while from < to {
            let middle = from.midpoint(to);
            if self.get(middle)?.is_some_and(|record| predicate(&record)) {
                to = middle;
            } else {
                from = middle + 1;
            }
        }
        Ok(from)
    }

    pub(super) fn push(&mut self, record: &R) -> io::Result<()> {
        let newest = self.parts.last();
        if newest.is_none_or(|part| part.records >= self.records_max) {
            self.rotate()?;
        }
        let part = self.parts.last_mut().expect("`rotate` creates a file");
        let offset = part.records * R::BYTES as u64;
        part.file.write_at(&record.encode(), offset)?;
        part.records += 1;
        Ok(())
    }

    /// Overwrites the last record, if there is one.
    pub(super) fn replace_last(&mut self, record: &R) -> io::Result<()> {
        let Some(part) = self.parts.iter().rfind(|part| part.records > 0) else {
            return Ok(());
        };
        let offset = (part.records - 1) * R::BYTES as u64;
        part.file.write_at(&record.encode(), offset)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.parts.iter().try_for_each(|part| part.file.sync())?;
        self.disk.sync_dir(&self.dir)
    }

    /// Removes the files.
    pub(super) fn remove(self) -> io::Result<()> {
        for path in [self.older(), self.newer()] {
            if self.disk.exists(&path)? {
                self.disk.remove(&path)?;
            }
        }
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        self.rotations += 1;
        let path = self.newer();
        if self.disk.exists(&path)? {
            self.disk.rename(&path, &self.older())?;
            self.parts.drain(..self.parts.len().saturating_sub(1));
        }
        let file = self.disk.open(&path, OpenMode::Create)?;
        self.parts.push(TableFile { file, records: 0 });
        Ok(())
    }

    /// Drops the records from this index on.
    pub(super) fn truncate(&mut self, mut index: u64) -> io::Result<()> {
        for part in &mut self.parts {
            let kept = index.min(part.records);
            if kept < part.records {
                part.file.set_size(kept * R::BYTES as u64)?;
                part.records = kept;
            }
            index -= kept;
        }
        Ok(())
    }

    fn read_bytes(part: &TableFile, indexes: Range<u64>) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; indexes.end.saturating_sub(indexes.start) as usize * R::BYTES];
        if !bytes.is_empty() {
            part.file.read_at(&mut bytes, indexes.start * R::BYTES as u64)?;
        }
        Ok(bytes)
    }
}
