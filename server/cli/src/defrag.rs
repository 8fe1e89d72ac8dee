//! `holdfast defrag`: defragments the database of a stopped member.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Parser;
use serde_json::json;
use storage::disk::{Disk, OpenMode};
use storage::{StorageError, Store};

use super::output_format::{Report, binary_size};
use super::owner::OwnerPreservingDisk;
use super::{CommandError, ToolExit, parse};
use crate::tools::ProgramName;
use member::{DEFRAGMENTED_PREFIX, DataDirPaths};

/// Rewrite the database of a stopped member without the free space that deleted keys left. This needs as much free disk
/// space as the database has content. Without a data directory, it defragments running members.
#[derive(Parser)]
#[command(name = "holdfast defrag", disable_version_flag = true)]
struct Arguments {
    /// The member's data directory. It has no default, because this tool rewrites the database.
    #[arg(long, env = "ETCD_DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

/// Whether the command line means a stopped member. A container often has `ETCD_DATA_DIR` set for its running server.
pub(super) fn is_offline(arguments: &[OsString]) -> bool {
    let has = |flag: &str| {
        arguments
            .iter()
            .any(|word| word.as_encoded_bytes().starts_with(flag.as_bytes()))
    };
    let has_variable = std::env::var_os("ETCD_DATA_DIR").is_some_and(|dir| !dir.is_empty());
    match ProgramName::current() {
        _ if has("--data-dir") => true,
        ProgramName::Etcdutl => true,
        ProgramName::Etcdctl => false,
        ProgramName::Holdfast | ProgramName::Etcd => has_variable && !has("--endpoints") && !has("--cluster"),
    }
}

pub(super) fn run(arguments: &[OsString]) -> Result<String, ToolExit> {
    let arguments: Arguments = parse("holdfast defrag", arguments)?;
    let path = DataDirPaths::in_dir(&arguments.data_dir, None).db;
    let roots = vec![arguments.data_dir];
    let disk: Arc<dyn Disk> = Arc::new(OwnerPreservingDisk { roots });
    let (before, after) = defragment(&disk, &path)?;
    let file = path.display().to_string();
    let report = Report {
        text: format!("{file}: {} before, {} after\n", binary_size(before), binary_size(after)),
        json: json!({ "file": file, "bytes_before": before, "bytes_after": after }),
    };
    Ok(report.format(arguments.json))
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
