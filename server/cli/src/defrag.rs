//! `holdfast defrag`: defragments running members, or rewrites the database of a stopped one.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::ArgMatches;
use clap::parser::ValueSource;
use serde_json::json;
use storage::disk::{Disk, OpenMode};
use storage::{StorageError, Store};

use super::output_format::{OutputFormat, Report, binary_size};
use super::owner::OwnerPreservingDisk;
use super::{CommandError, ToolExit};
use crate::admin::{CommonArguments, maintenance};
use crate::program_name::ProgramName;
use member::{DEFRAGMENTED_PREFIX, DataDirPaths};

/// Defragment running members, or a stopped one.
///
/// Running members return the free space in their databases to the file system, one after the other.
///
/// With --data-dir, it rewrites the database of a stopped member instead. That needs as much free disk space as the
/// database has content.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The data directory of a stopped member. The default is ETCD_DATA_DIR, unless --endpoints or --cluster is given.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// All members of the cluster, at the URLs that they advertise.
    #[arg(long, conflicts_with = "data_dir")]
    cluster: bool,
    #[command(flatten)]
    common: CommonArguments,
}

/// The data directory, if the command line means a stopped member. A container often has `ETCD_DATA_DIR` set for its
/// running server.
fn stopped_member(arguments: &Arguments, matches: &ArgMatches) -> Result<Option<PathBuf>, CommandError> {
    let variable = std::env::var_os("ETCD_DATA_DIR")
        .filter(|dir| !dir.is_empty())
        .map(PathBuf::from);
    let names_members = arguments.cluster || matches.value_source("endpoints") == Some(ValueSource::CommandLine);
    match ProgramName::current() {
        _ if arguments.data_dir.is_some() => Ok(arguments.data_dir.clone()),
        ProgramName::Etcdutl if variable.is_none() || names_members => Err(CommandError::usage(
            "--data-dir is required; for running members, use `etcdctl defrag`",
        )),
        ProgramName::Etcdctl => Ok(None),
        _ => Ok(variable.filter(|_| !names_members)),
    }
}

pub(super) fn run(arguments: &Arguments, matches: &ArgMatches) -> Result<String, ToolExit> {
    let Some(data_dir) = stopped_member(arguments, matches)? else {
        return maintenance::defrag(&arguments.common, arguments.cluster);
    };
    crate::file_kind::require_data_dir(&data_dir)?;
    let path = DataDirPaths::in_dir(&data_dir, None).db;
    let roots = vec![data_dir];
    let disk: Arc<dyn Disk> = Arc::new(OwnerPreservingDisk { roots });
    let (before, after) = defragment(&disk, &path)?;
    let file = path.display().to_string();
    let report = Report {
        text: format!("{file}: {} before, {} after\n", binary_size(before), binary_size(after)),
        json: json!({ "file": file, "bytes_before": before, "bytes_after": after }),
    };
    Ok(report.format(arguments.common.output.write_out == OutputFormat::Json))
}

/// Defragments the database file. Returns the file's size before and after.
fn defragment(disk: &Arc<dyn Disk>, path: &Path) -> Result<(u64, u64), CommandError> {
    let before = size(&**disk, path)?;
    let mut store = Store::open(disk.clone(), path)?;
    // Refuse to rewrite a damaged database: the evidence in the old file would be lost.
    storage::check(store.committed())?;
    // Remove any partial file that an interrupted run has left behind.
    remove_partial_files(&**disk, path);
    if let Err(fault) = store.rewrite() {
        remove_partial_files(&**disk, path);
        return Err(fault.into());
    }
    // Truncate the space reserved for growth after the last page. The store still holds the lock.
    let after = store.committed().size();
    let file = disk
        .open(path, OpenMode::Write)
        .map_err(StorageError::io("open", path))?;
    file.set_size(after).map_err(StorageError::io("cut", path))?;
    file.sync().map_err(StorageError::io("sync", path))?;
    Ok((before, after))
}

fn size(disk: &dyn Disk, path: &Path) -> Result<u64, StorageError> {
    let file = disk
        .open(path, OpenMode::Read)
        .map_err(StorageError::io("open", path))?;
    file.size().map_err(StorageError::io("measure", path))
}

/// Removes partial files, so that a full disk does not stay full. If a file cannot be removed, the server removes it at
/// its next start.
fn remove_partial_files(disk: &dyn Disk, path: &Path) {
    let Some(dir) = path.parent() else { return };
    for name in disk.list(dir).unwrap_or_default() {
        if name.starts_with(DEFRAGMENTED_PREFIX) {
            let _ = disk.remove(&dir.join(name));
        }
    }
}
