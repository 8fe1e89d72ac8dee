//! `holdfast snapshot status`: shows a summary of a backup.

use std::path::{Path, PathBuf};

use mvcc::{KeyRange, Revision};
use state_machine::{StateMachine, schema};
use storage::disk::Disk;
use storage::disk::real::RealDisk;
use storage::{Committed, open_read_only};

use super::file::{ADVICE, SnapshotFile};
use crate::output_format::{Column, ColumnValue, OutputFormat, format_columns};
use crate::{CommandError, READ_ONLY_SETTINGS};

/// Show the hash, revision, number of keys and size of a backup or database file. As in etcdutl 3.5, all buckets are
/// hashed and counted, including past versions; etcdutl 3.7 counts only current keys. The storage version is shown too
/// if the file has one, as files of level 3.6 and later do. A truncated or damaged backup is an error.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Backup or database file.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Count only the keys that exist.
    #[arg(long)]
    current_keys: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Simple, value_name = "FORM")]
    write_out: OutputFormat,
}

pub(super) fn run(arguments: &Arguments) -> Result<String, CommandError> {
    let status = SnapshotStatus::from_file(&RealDisk, &arguments.file, arguments.current_keys)?;
    Ok(format_columns(arguments.write_out, &status.columns()))
}

#[derive(Debug, PartialEq, Eq)]
struct SnapshotStatus {
    hash: u32,
    revision: Revision,
    keys: i64,
    bytes: u64,
    version: Option<String>,
}

impl SnapshotStatus {
    fn from_file(disk: &dyn Disk, path: &Path, current_keys: bool) -> Result<SnapshotStatus, CommandError> {
        let file = SnapshotFile::open(disk, path)?;
        if file.has_hash() {
            file.check_hash()?;
        }
        let unusable = |error| CommandError::from(error).with_advice(ADVICE);
        let (committed, _lock) = open_read_only(disk, path).map_err(unusable)?;
        storage::check(&committed).map_err(unusable)?;
        let mut status = SnapshotStatus::read(&committed)?;
        if current_keys {
            // This range leaves out the empty key, which records the revision bump of a restore.
            status.keys = StateMachine::open(committed, READ_ONLY_SETTINGS)?
                .view()
                .count(&KeyRange::All, None)
                .expect("the current revision is readable")
                .cast_signed();
        }
        Ok(status)
    }

    fn read(committed: &Committed) -> Result<SnapshotStatus, CommandError> {
        let (mut hash, mut keys) = (0, 0);
        for name in committed.bucket_names()? {
            hash = crc32c::crc32c_append(hash, &name);
            let Ok(text) = std::str::from_utf8(&name) else {
                continue;
            };
            let Some(bucket) = committed.bucket(text)? else {
                continue;
            };
            for pair in bucket.range(&[])? {
                let (key, value) = pair?;
                hash = crc32c::crc32c_append(hash, &key);
                hash = crc32c::crc32c_append(hash, &value);
                keys += 1;
            }
        }
        let version = match committed.bucket(schema::META)? {
            Some(meta) => meta.get(schema::STORAGE_VERSION)?,
            None => None,
        };
        Ok(SnapshotStatus {
            hash,
            revision: mvcc::last_record_revision(committed)?,
            keys,
            bytes: committed.size(),
            version: version.map(|text| String::from_utf8_lossy(&text).into_owned()),
        })
    }

    fn columns(&self) -> Vec<Column> {
        use ColumnValue::{Bytes, Hash, Number, Text};
        let column = |title, json, field, value| Column {
            title,
            json,
            field,
            value,
        };
        let mut columns = vec![
            column("hash", "hash", "Hash", Hash(self.hash)),
            column("revision", "revision", "Revision", Number(self.revision.0)),
            column("total keys", "totalKey", "Keys", Number(self.keys)),
            column("total size", "totalSize", "Size", Bytes(self.bytes)),
        ];
        if let Some(version) = &self.version {
            let version = Text(version.clone());
            columns.push(column("version", "version", "Version", version));
        }
        columns
    }
}
