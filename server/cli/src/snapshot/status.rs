//! `holdfast snapshot status`: shows a summary of a backup.

use std::path::{Path, PathBuf};

use mvcc::{KeyRange, Revision};
use serde_json::json;
use state_machine::{Auth, StateMachine, schema};
use storage::disk::Disk;
use storage::disk::real::RealDisk;
use storage::{Committed, StorageError, open_read_only};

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
    /// Print only the users and roles, as JSON; used by provision.
    #[arg(long, hide = true)]
    users: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Simple, value_name = "FORM")]
    write_out: OutputFormat,
}

pub(super) fn run(arguments: &Arguments) -> Result<String, CommandError> {
    if arguments.users {
        let (committed, _lock) = open_read_only(&RealDisk, &arguments.file)?;
        state_machine::verify_stored_state(&committed)?;
        return Ok(format!("{}\n", json!(Auth::load(&committed)?.records())));
    }
    let status = SnapshotStatus::from_file(&RealDisk, &arguments.file, arguments.current_keys)?;
    Ok(format_columns(arguments.write_out, &status.columns()))
}

/// The hash over all buckets, and the number of their pairs.
pub(super) fn hash_buckets(committed: &Committed) -> Result<(u32, u64), StorageError> {
    let (mut hash, mut pairs) = (0, 0);
    for name in committed.bucket_names()? {
        hash = crc32c::crc32c_append(hash, &name);
        let Ok(text) = std::str::from_utf8(&name) else {
            continue;
        };
        let Some(bucket) = committed.bucket(text)? else {
            continue;
        };
        bucket.visit(|key, value| {
            hash = crc32c::crc32c_append(hash, key);
            hash = crc32c::crc32c_append(hash, value);
            pairs += 1;
            Ok::<(), StorageError>(())
        })?;
    }
    Ok((hash, pairs))
}

/// The number of keys that exist.
pub(super) fn count_keys(machine: &StateMachine) -> u64 {
    // This range leaves out the empty key, which records the revision bump of a restore.
    let count = machine.view().count(&KeyRange::All, None);
    count.expect("the current revision is readable")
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
            status.keys = count_keys(&StateMachine::open(committed, READ_ONLY_SETTINGS)?).cast_signed();
        }
        Ok(status)
    }

    fn read(committed: &Committed) -> Result<SnapshotStatus, CommandError> {
        let (hash, pairs) = hash_buckets(committed)?;
        let version = match committed.bucket(schema::META)? {
            Some(meta) => meta.get(schema::STORAGE_VERSION)?,
            None => None,
        };
        Ok(SnapshotStatus {
            hash,
            revision: mvcc::last_record_revision(committed)?,
            keys: pairs.cast_signed(),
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
