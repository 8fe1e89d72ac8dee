//! `holdfast snapshot verify`: all that `provision` checks and records of a backup, with one SHA-256 and one key index.

use std::path::PathBuf;

use serde_json::json;
use storage::disk::real::RealDisk;
use storage::open_read_only;

use super::file::{ADVICE, SnapshotFile};
use super::status::{count_keys, hash_buckets};
use crate::CommandError;
use crate::check::check_contents;

/// Run the checks of `holdfast check` on a backup, and print its SHA-256 and its position as JSON.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Backup file.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Also print the hashes of its buckets and of its keys, which takes two more passes.
    #[arg(long)]
    hashes: bool,
}

pub(super) fn run(arguments: &Arguments) -> Result<String, CommandError> {
    let path = &arguments.file;
    let sha256 = SnapshotFile::open(&RealDisk, path)?.check_hash()?;
    let unusable = |error| CommandError::from(error).with_advice(ADVICE);
    let (committed, _lock) = open_read_only(&RealDisk, path).map_err(unusable)?;
    let (_, machine) = check_contents(&committed, path)?;

    let mut summary = json!({
        "sha256": hex::encode(sha256),
        "revision": machine.view().revision().0,
        "keys": count_keys(&machine),
        "term": machine.applied().term,
        "index": machine.applied().index,
    });
    if arguments.hashes {
        let (content_hash, pairs) = hash_buckets(&committed)?;
        let key_hash = machine
            .view()
            .hash(None)
            .map_err(|error| CommandError::data(format!("{} is damaged: {error}", path.display())))?;
        summary["pairs"] = pairs.into();
        summary["content_hash"] = content_hash.into();
        summary["key_hash"] = json!({
            "hash": key_hash.hash,
            "revision": key_hash.revision.0,
            "compact_revision": key_hash.compact_revision.map_or(-1, |revision| revision.0),
        });
    }
    Ok(format!("{summary}\n"))
}
