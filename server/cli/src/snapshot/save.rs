//! `holdfast snapshot save`: saves a backup of a running or stopped member.

use std::path::{Path, PathBuf};

use member::DataDirPaths;
use serde_json::json;
use storage::disk::real::RealDisk;
use storage::{BackupReader, Committed, open_read_only};

use super::fetch;
use super::file::{SnapshotWriter, is_standard_output};
use crate::CommandError;
use crate::client::ClientArguments;
use crate::output_format::Report;

/// Bytes per read from a database.
const CHUNK_BYTES: usize = 1 << 20;

/// Save a backup of one member. It is written to FILE.part (mode 0600), verified with its SHA-256, synced and renamed,
/// so that FILE is never incomplete. A pipe or device, such as /dev/stdout, is written directly.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Target file.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    client: ClientArguments,
    /// Copy the database of a stopped member instead. Entries that are only in the write-ahead log, as after a crash,
    /// are not included.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// With json, print one JSON object. All other formats print text, as in etcdctl.
    #[arg(short = 'w', long, value_name = "FORMAT")]
    write_out: Option<String>,
}

pub(super) fn run(arguments: &Arguments) -> Result<String, CommandError> {
    let target = &arguments.file;
    let is_stdout = is_standard_output(target);
    let new = SnapshotWriter::create(target)?;
    let version = match &arguments.data_dir {
        Some(data_dir) => {
            copy(data_dir, new)?;
            String::new()
        }
        None => fetch::fetch(&arguments.client, new)?,
    };
    if is_stdout {
        return Ok(String::new());
    }
    let mut text = format!("Snapshot saved at {}\n", target.display());
    if !version.is_empty() {
        text.push_str(&format!("Server version {version}\n"));
    }
    let version = Some(version).filter(|version| !version.is_empty());
    let json = json!({ "file": target.display().to_string(), "version": version });
    Ok(Report { text, json }.format(arguments.write_out.as_deref() == Some("json")))
}

/// Copies the newest state of a stopped member's database.
fn copy(data_dir: &Path, new: SnapshotWriter) -> Result<(), CommandError> {
    crate::file_kind::require_data_dir(data_dir)?;
    let path = DataDirPaths::in_dir(data_dir, None).db;
    let (committed, _lock) = open_read_only(&RealDisk, &path)?;
    storage::check(&committed)?;
    write(&committed, new)
}

/// Writes a database as a backup.
pub(super) fn write(committed: &Committed, mut new: SnapshotWriter) -> Result<(), CommandError> {
    let mut copy = BackupReader::new(committed)?;
    loop {
        let chunk = copy.read(CHUNK_BYTES)?;
        if chunk.is_empty() {
            break;
        }
        new.write(&chunk)?;
    }
    new.write_hash()?;
    new.finish().map(drop)
}
