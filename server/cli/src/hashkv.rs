//! `holdfast hashkv`: computes the hash of the keys in a database file. A running member with the same data reports the
//! same hash.

use std::path::PathBuf;

use mvcc::{ReadError, Revision};
use storage::disk::real::RealDisk;
use storage::open_read_only;

use super::output_format::{self, Column, ColumnValue, OutputFormat};
use super::snapshot::file::SnapshotFile;
use super::{CommandError, ToolExit, host};

/// Print the hash of a stopped member's keys, to compare members.
///
/// The hash covers all keys and their history up to a revision. Members with the same hash, hash revision and compact
/// revision have the same data. Entries that are only in the write-ahead log, as after a crash, are not included.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// A database file or snapshot, instead of a data directory.
    #[arg(value_name = "FILE", conflicts_with = "data_dir")]
    file: Option<PathBuf>,
    /// The data directory of a stopped member; on a host that provision manages, the default is that of its member.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Last revision to include; 0 is the newest.
    #[arg(long, default_value_t = 0, value_name = "N")]
    rev: i64,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Simple, value_name = "FORM")]
    write_out: OutputFormat,
}

pub(super) fn run(arguments: Arguments) -> Result<String, ToolExit> {
    let path = match arguments.file {
        Some(file) => {
            // If it is another kind of file, this error says which.
            SnapshotFile::open(&RealDisk, &file)?;
            file
        }
        None => host::data_paths(arguments.data_dir.as_deref(), None)?.db,
    };
    if arguments.rev < 0 {
        let text = format!("--rev {}: expected a revision, or 0", arguments.rev);
        return Err(CommandError::usage(text).into());
    }
    let (committed, _lock) = open_read_only(&RealDisk, &path)?;
    storage::check(&committed)?;
    let requested = (arguments.rev != 0).then_some(Revision(arguments.rev));
    let view = mvcc::Store::open(committed)?.store.view();
    let hash = view.hash(requested).map_err(|error| match error {
        ReadError::Fatal(fault) => CommandError::from(fault),
        ReadError::Rejected(refusal) => CommandError::usage(format!(
            "--rev {}: {refusal}; the file contains revisions {} to {}",
            arguments.rev,
            view.compact_revision().unwrap_or(Revision::FIRST),
            view.revision()
        )),
    })?;
    let compacted = hash.compact_revision.map_or(-1, |revision| revision.0);
    let number = |title, json, field, number| Column {
        title,
        json,
        field,
        value: ColumnValue::Number(number),
    };
    let columns = [
        number("hash", "hash", "Hash", i64::from(hash.hash)),
        number("hash revision", "hashRevision", "Hash revision", hash.revision.0),
        number("compact revision", "compactRevision", "Compact revision", compacted),
    ];
    Ok(output_format::format_columns(arguments.write_out, &columns))
}
