//! The data from before an upgrade of the server: a marked backup, or a snapshot file if the server was stopped.

use std::path::{Path, PathBuf};

use crate::backup::catalog::{LocalBackups, ScratchDir};
use crate::backup::pruning::make_space;
use crate::backup::retention::NextBackup;
use crate::backup::stored::{Author, BackupError};
use crate::config::{ByteSize, Spec};
use crate::host::server::server_tool::ExportWith;
use crate::host::{ServerTool, file_error, remove_if_present, sync_parent, tree_bytes};
use crate::output::Output;

const EXPORT_PREFIX: &str = "before-upgrade-from-";

/// The path of the snapshot file from before an upgrade from `version`.
pub(crate) fn export_path(spec: &Spec, version: &str) -> PathBuf {
    let local = LocalBackups::configured(spec);
    local
        .dir
        .join(format!("{EXPORT_PREFIX}{version}{}", own_suffix(&local.author())))
}

fn own_suffix(author: &Author) -> String {
    format!("-on-{}.db", author.id)
}

/// Saves the data of the stopped member at `path`, in place of the file of an earlier upgrade. The result is no regular
/// backup, because only a running member reports the metadata. The caller holds the maintenance lock.
pub(crate) fn export(spec: &Spec, tool: &ServerTool, path: &Path, output: &Output) -> Result<(), BackupError> {
    let (dir, data) = (spec.backup.dir.as_path(), spec.data_dir.as_path());
    let wal = spec.wal_dir.as_ref().map(|wal| wal.as_path());
    let timeout = spec.backup.timeout.as_duration();

    // The tool makes a copy of the data, and a snapshot of that copy.
    let member_bytes = tree_bytes(&data.join("member"))? + wal.map_or(Ok(0), tree_bytes)?;
    let size = ByteSize::from_bytes(member_bytes + tree_bytes(&data.join("member/snap"))?);
    let local = LocalBackups::configured(spec);
    local.remove_leftovers()?;
    make_space(local, NextBackup::BeforeChange(size), output)?;
    let scratch = ScratchDir::create(local.scratch(), size)?;
    let snapshot = scratch.path().join("snapshot.db");
    tool.export(data, wal, ExportWith::Nothing, &snapshot, timeout)?;
    tool.check_snapshot(&snapshot, timeout)?;
    std::fs::rename(&snapshot, path).map_err(file_error("rename to", path.display()))?;
    sync_parent(path)?;

    for entry in std::fs::read_dir(dir).map_err(file_error("read", dir.display()))? {
        let entry = entry.map_err(file_error("read", dir.display()))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(EXPORT_PREFIX) && name.ends_with(&own_suffix(&local.author())) && entry.path() != path {
            remove_if_present(&entry.path())?;
        }
    }
    Ok(())
}
