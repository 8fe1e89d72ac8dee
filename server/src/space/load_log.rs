//! The samples of this member's load, from which the [`sizing`] model predicts the size of the database.
//!
//! ```text
//! member/load    a holdfastpb.LoadRecord that has only samples; then its CRC-32C, little endian
//! ```
//!
//! The file is optional, and etcd ignores it. Without it, the observation begins again.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use mvcc::{MvccError, Revision, StoredTotals, View};
use prost::Message as _;
use sizing::{LoadRecord, LoadSample, RecordTotal};
use storage::disk::{Disk, OpenMode};

use super::used_bytes;

/// Many times the size of the most samples.
const FILE_BYTES_MAX: u64 = 1 << 20;
const CHECKSUM_BYTES: usize = size_of::<u32>();

pub(crate) struct LoadLog {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    samples: Mutex<Vec<LoadSample>>,
    /// What this process has read for its last sample. The lock is held while a sample is taken.
    last_reading: Mutex<Option<Reading>>,
}

/// The state of the store, with counters that begin anywhere.
pub(crate) struct LoadCounters {
    pub(crate) time: Instant,
    pub(crate) view: View,
    pub(crate) requests: u64,
}

#[derive(Clone, Copy)]
struct Reading {
    time: Instant,
    revisions: (Revision, Option<Revision>),
    used_bytes: u64,
    stored: StoredTotals,
    written: mvcc::RecordTotal,
    requests: u64,
}

impl LoadLog {
    /// Continues the samples in the data directory `data`.
    pub(crate) fn open(disk: Arc<dyn Disk>, data: &Path) -> LoadLog {
        let path = data.join("member/load");
        let samples = read(&*disk, &path).unwrap_or_else(|error| {
            tracing::warn!(%error, path = %path.display(), "cannot read the samples of the load; they begin again");
            Vec::new()
        });
        LoadLog {
            disk,
            path,
            samples: Mutex::new(samples),
            last_reading: Mutex::default(),
        }
    }

    pub(crate) fn samples(&self) -> Vec<LoadSample> {
        lock(&self.samples).clone()
    }

    /// Adds a sample. Unless the store is unchanged, this reads the size of every record.
    pub(crate) fn take_sample(&self, counters: impl FnOnce() -> LoadCounters) -> Result<(), MvccError> {
        let mut last = lock(&self.last_reading);
        let LoadCounters { time, view, requests } = counters();
        let (revisions, used_bytes) = ((view.revision(), view.compact_revision()), used_bytes(&view));
        let stored = match *last {
            Some(last) if (last.revisions, last.used_bytes) == (revisions, used_bytes) => last.stored,
            _ => view.stored_totals()?,
        };
        let reading = Reading {
            time,
            revisions,
            used_bytes,
            stored,
            written: view.written(),
            requests,
        };

        let mut samples = lock(&self.samples);
        let sample = next_sample(samples.last(), &last.unwrap_or(reading), &reading);
        sizing::append(&mut samples, sample);
        *last = Some(reading);
        Ok(())
    }

    /// Replaces the file.
    pub(crate) fn store(&self) -> io::Result<()> {
        let record = LoadRecord {
            samples: self.samples(),
            ..LoadRecord::default()
        };
        let mut bytes = record.encode_to_vec();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());

        let part = self.path.with_extension("tmp");
        if self.disk.exists(&part)? {
            self.disk.remove(&part)?;
        }
        let file = self.disk.open(&part, OpenMode::Create)?;
        file.write_at(&bytes, 0)?;
        file.sync()?;
        self.disk.rename(&part, &self.path)
    }
}

/// Continues the counters of `previous` with the difference of two readings.
fn next_sample(previous: Option<&LoadSample>, before: &Reading, now: &Reading) -> LoadSample {
    let previous = previous.copied().unwrap_or_default();
    let (live, written) = (previous.live.unwrap_or_default(), previous.written.unwrap_or_default());

    // A restart or a snapshot hides writes. At least those that the live data has gained must have happened.
    let records = now.written.records.saturating_sub(before.written.records);
    let bytes = now.written.bytes.saturating_sub(before.written.bytes);
    let to_wire = |mvcc::RecordTotal { records, bytes }| Some(RecordTotal { records, bytes });
    LoadSample {
        millis: previous.millis + (now.time - before.time).as_millis() as u64,
        live: to_wire(now.stored.live),
        past: to_wire(now.stored.past),
        used_bytes: now.used_bytes,
        written: Some(RecordTotal {
            records: written.records + records.max(now.stored.live.records.saturating_sub(live.records)),
            bytes: written.bytes + bytes.max(now.stored.live.bytes.saturating_sub(live.bytes)),
        }),
        // Each counted revision has a counted record.
        revisions: previous.revisions + now.revisions.0.0.abs_diff(before.revisions.0.0).min(records),
        requests: previous.requests + (now.requests - before.requests),
    }
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<LoadSample>> {
    if !disk.exists(path)? {
        return Ok(Vec::new());
    }
    let file = disk.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; file.size()?.min(FILE_BYTES_MAX) as usize];
    file.read_at(&mut bytes, 0)?;

    match bytes.split_last_chunk::<CHECKSUM_BYTES>() {
        Some((record, checksum)) if crc32c::crc32c(record) == u32::from_le_bytes(*checksum) => {
            Ok(LoadRecord::decode(record)?.samples)
        }
        _ => Err(io::Error::other("its checksum does not match")),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
