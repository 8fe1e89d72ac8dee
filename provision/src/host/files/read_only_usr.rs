//! Moves the files that provision writes below `/usr` to `/etc`, on hosts whose `/usr` is read-only.

use nix::sys::statvfs::{FsFlags, statvfs};

use crate::desired::{DesiredFile, DesiredState};
use crate::host::facts::{FactsError, recorded_state};
use crate::host::{Entry, Host};
use crate::paths::SHARE_DIR;

/// Replaces [`SHARE_DIR`].
const MONITORING_DIR: &str = "/etc/holdfast/monitoring";

/// The path below `/etc` that replaces `path`. systemd prefers such a file to one of the same name in `/usr/lib`.
pub(crate) fn relocated(path: &str) -> Option<String> {
    match path.strip_prefix(SHARE_DIR) {
        Some(rest) => Some(format!("{MONITORING_DIR}{rest}")),
        None => Some(format!("/etc/{}", path.strip_prefix("/usr/lib/")?)),
    }
}

/// Relocates the files that cannot be written. Files that are already right stay, because `/usr` also looks read-only
/// from the sandbox of a unit. A file that has moved never moves back.
pub(crate) fn relocate(mut desired: DesiredState, host: &dyn Host) -> Result<DesiredState, FactsError> {
    let usr = statvfs(&host.target().path("/usr"));
    let is_read_only = usr.is_ok_and(|usr| usr.flags().contains(FsFlags::ST_RDONLY));
    let state = recorded_state(host)?;
    for file in &mut desired.files {
        let Some(moved) = relocated(&file.path) else {
            continue;
        };
        if state.manages(&moved) || is_read_only && !is_in_place(file, host)? {
            file.path = moved;
            // systemd-tmpfiles could not create the directory.
            let lines = file.content.split_inclusive('\n');
            let is_impossible = |line: &&str| line.starts_with("d ") && line.contains(SHARE_DIR);
            file.content = lines.filter(|line| !is_impossible(line)).collect();
        }
    }
    let uses = |dir: &str| desired.files.iter().any(|file| file.path.starts_with(dir));
    let (uses_share_dir, uses_monitoring_dir) = (uses(SHARE_DIR), uses(MONITORING_DIR));
    if let Some(index) = desired.folders.iter().position(|dir| dir.path == SHARE_DIR) {
        let mut moved = desired.folders[index].clone();
        MONITORING_DIR.clone_into(&mut moved.path);
        if !uses_share_dir {
            desired.folders.remove(index);
        }
        desired.folders.extend(uses_monitoring_dir.then_some(moved));
    }
    Ok(desired)
}

fn is_in_place(file: &DesiredFile, host: &dyn Host) -> Result<bool, FactsError> {
    let entry = host.entry(&file.path)?;
    Ok(matches!(entry, Entry::File { content, .. } if content == file.content.as_bytes()))
}
