//! `holdfast check`: verifies all data of a stopped member. It is read-only.

mod database;
mod log;

pub(crate) use database::check_contents;
use member::{DataDirPaths, require_undamaged};

use std::path::{Path, PathBuf};

use serde_json::json;
use storage::disk::Disk;
use storage::disk::real::RealDisk;
use storage::{DAMAGE_ADVICE, StorageError, open_read_only};

use super::output_format::{Report, TextOrJson};
use super::snapshot::file::SnapshotFile;
use super::{CommandError, ToolExit, host};

/// Verify all data of a stopped member.
///
/// Verify every page, record and checksum of a stopped member's data. Exits with 0 and a summary if there is no damage,
/// otherwise with 3 and the first damage. It is read-only.
///
/// Records that etcd has written have no checksum until Holdfast has started on them. To verify those, compare
/// `holdfast hashkv` with other members or an earlier result.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// A snapshot or database file, instead of a data directory.
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// The member's data directory; on a host that provision manages, the default is that of its member.
    #[arg(long, env = "ETCD_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The directory of the write-ahead log, if it is not in the data directory.
    #[arg(long, env = "ETCD_WAL_DIR", value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Only print some keys of etcd's v2 API, also of a running member; used by provision adopt.
    #[arg(long, hide = true, conflicts_with = "file")]
    v2_keys: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = TextOrJson::Simple, value_name = "FORM")]
    write_out: TextOrJson,
}

pub(super) fn run(arguments: &Arguments) -> Result<String, ToolExit> {
    if let Some(file) = &arguments.file {
        return Ok(check_file(file)?.format(arguments.write_out == TextOrJson::Json));
    }
    let paths = host::data_paths(arguments.data_dir.as_deref(), arguments.wal_dir.as_deref())?;
    if arguments.v2_keys {
        return Ok(member::stored_v2_keys(&RealDisk, &paths)
            .map_err(CommandError::from)?
            .names()
            .unwrap_or_default());
    }
    Ok(check(&RealDisk, &paths)?.format(arguments.write_out == TextOrJson::Json))
}

fn check_file(path: &Path) -> Result<Report, CommandError> {
    if path.is_dir() {
        return Err(CommandError::usage(format!(
            "{} is a directory; pass it with --data-dir",
            path.display()
        )));
    }
    let snapshot = SnapshotFile::open(&RealDisk, path)?;
    if snapshot.has_hash() {
        snapshot.check_hash()?;
    }
    let (committed, _lock) = open_read_only(&RealDisk, path)?;
    let (contents, _) = check_contents(&committed, path)?;
    let file = path.display().to_string();
    Ok(Report {
        text: format!("{file} is sound\n{contents}"),
        json: json!({ "file": file, "database": contents.json() }),
    })
}

/// Checks database, log and raft snapshots, first separately and then against each other.
pub(super) fn check(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Report, CommandError> {
    let exists = |path| disk.exists(path).map_err(StorageError::io("look for", path));
    if !exists(&paths.db)? {
        let wal = &paths.wal;
        return Err(if exists(wal)? && storage::wal::Log::exists(disk, wal)? {
            CommandError::data(format!("{} is missing; {DAMAGE_ADVICE}", paths.db.display()))
        } else {
            CommandError::environment(format!(
                "{} contains no member data; set --data-dir to a member's data directory",
                paths.data.display()
            ))
        });
    }
    // Hold the database lock until the check ends, so that no server can start meanwhile.
    let (committed, _lock) = open_read_only(disk, &paths.db)?;
    require_undamaged(disk, &paths.data).map_err(|error| CommandError::data(error.to_string()))?;
    storage::check_meta_and_free_list(&committed).map_err(advise_if_damaged)?;
    let (contents, _) = check_contents(&committed, &paths.db).map_err(|failure| failure.with_advice(DAMAGE_ADVICE))?;
    let log = log::check_log(disk, paths, &committed, contents.applied)?;
    let data_dir = paths.data.display().to_string();
    Ok(Report {
        text: format!("{data_dir} is sound\n{contents}{log}"),
        json: json!({ "data_dir": data_dir, "database": contents.json(), "log": log.json() }),
    })
}

/// Appends [`DAMAGE_ADVICE`] to errors that report damage; other errors already include advice.
fn advise_if_damaged(fault: StorageError) -> CommandError {
    let damaged = matches!(fault, StorageError::Damaged { .. });
    let failure = CommandError::from(fault);
    if damaged {
        failure.with_advice(DAMAGE_ADVICE)
    } else {
        failure
    }
}
