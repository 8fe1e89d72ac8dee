//! `holdfast snapshot verify`: all that `provision` checks and records of a backup, with one SHA-256 and one key index.

use std::path::PathBuf;

use serde_json::json;
use storage::disk::real::RealDisk;
use storage::open_read_only;

use super::file::{ADVICE, SnapshotFile};
use super::status::{count_keys, hash_buckets};
use crate::CommandError;
use crate::check::check_contents;

/// Run the checks of `holdfast check` on a backup, and print its hashes and its position as JSON.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Backup file.
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

pub(super) fn run(arguments: &Arguments) -> Result<String, CommandError> {
    let path = &arguments.file;
    let sha256 = SnapshotFile::open(&RealDisk, path)?.check_hash()?;
    let unusable = |error| CommandError::from(error).with_advice(ADVICE);
    let (committed, _lock) = open_read_only(&RealDisk, path).map_err(unusable)?;
    let (_, machine) = check_contents(&committed, path)?;

    let (content_hash, pairs) = hash_buckets(&committed)?;
    let key_hash = machine
        .view()
        .hash(None)
        .map_err(|error| CommandError::data(format!("{} is damaged: {error}", path.display())))?;
    let summary = json!({
        "sha256": hex::encode(sha256),
        "pairs": pairs,
        "content_hash": content_hash,
        "key_hash": {
            "hash": key_hash.hash,
            "revision": key_hash.revision.0,
            "compact_revision": key_hash.compact_revision.map_or(-1, |revision| revision.0),
        },
        "keys": count_keys(&machine),
        "term": machine.applied().term,
        "index": machine.applied().index,
    });
    Ok(format!("{summary}\n"))
}
