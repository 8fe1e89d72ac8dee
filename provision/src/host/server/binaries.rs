//! Selects the binary that the server's unit runs. The binary of the package or image is never overwritten: another
//! version is stored separately, and a drop-in of the unit selects that version. The previous binary therefore stays
//! available for a rollback, even on hosts with a read-only `/usr`.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use provision_base::subprocess::Subprocess;
use serde::{Deserialize, Serialize};

use super::etcd_drop_in;
use crate::host::records::state::Sha256Hex;
use crate::host::records::state_file;
use crate::host::{HostError, Ownership, file_error, replace_file, sync_parent, systemd};
use crate::paths::{self, SERVER_UNIT};
use crate::version;

/// This file exists if SELinux is enforcing or permissive.
const SELINUX: &str = "/sys/fs/selinux/enforce";

/// A version of the server binary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServerBinary {
    pub(crate) path: PathBuf,
    pub(crate) hash: Sha256Hex,
    /// The version, as reported by `--version`.
    pub(crate) version: String,
}

/// The server from before the last upgrade, whether `provision upgrade` or a package has made that upgrade.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PreviousServer {
    /// Its stored copy.
    pub(crate) binary: PathBuf,
    /// If a package has replaced it: identifies the unit's last start before that installation. While this is still the
    /// last start, the package's server has never run.
    pub(crate) last_start: Option<String>,
}

impl PreviousServer {
    /// `None` if no upgrade is recorded, or its binary was removed.
    pub(crate) fn read() -> Result<Option<PreviousServer>, HostError> {
        let record: Option<PreviousServer> = state_file::read(Path::new(paths::PREVIOUS_SERVER))?;
        Ok(record.filter(|record| record.binary.exists()))
    }

    fn write(&self) -> Result<(), HostError> {
        let content = serde_json::to_vec(self).expect("the paths of stored binaries are UTF-8");
        replace_file(
            Path::new(paths::PREVIOUS_SERVER),
            &content,
            Ownership::current_user(0o644),
        )
    }
}

/// Labels a binary `bin_t`: with SELinux, systemd does not execute files with this directory's default data label.
fn set_selinux_label(program: &Path) -> Result<(), HostError> {
    if Path::new(SELINUX).exists() {
        let child = Subprocess::new("chcon").arg("--type=bin_t").arg(program);
        child.run()?;
    }
    Ok(())
}

impl ServerBinary {
    /// The server beside this program, which may be that of a staged package.
    pub(crate) fn path_in_this_package() -> Result<PathBuf, HostError> {
        let program = std::env::current_exe().map_err(file_error("find", "this program"))?;
        Ok(program.with_file_name("holdfast"))
    }

    /// Reads the binary at `path`, which must run on this host.
    ///
    /// # Errors
    /// When the binary cannot be read or does not report its version.
    pub(crate) fn from_path(path: &Path) -> Result<ServerBinary, HostError> {
        let content = std::fs::read(path).map_err(file_error("read", path.display()))?;
        Ok(ServerBinary {
            path: path.to_owned(),
            hash: Sha256Hex::of(&content),
            version: ServerBinary::version_at(path)?,
        })
    }

    /// Only the version, which takes much less time than the hash.
    pub(crate) fn version_at(path: &Path) -> Result<String, HostError> {
        let child = Subprocess::new(path.to_string_lossy().into_owned()).without_variables("ETCD");
        let output = child.arg("--version").run()?.stdout_text();
        Ok(version::from_output(&output).to_owned())
    }

    /// The binary of the running server, even if its file has been replaced since; `None` if the service does not run.
    ///
    /// # Errors
    /// When systemd cannot be queried, or the program cannot be read.
    pub(crate) fn running() -> Result<Option<ServerBinary>, HostError> {
        let process = systemd::main_pid(SERVER_UNIT)?;
        let path = process.map(|process| PathBuf::from(format!("/proc/{process}/exe")));
        path.map(|path| ServerBinary::from_path(&path)).transpose()
    }

    /// The binary that the package's `preinst` has saved; `None` outside an installation.
    ///
    /// # Errors
    /// As [`ServerBinary::from_path`].
    pub(crate) fn replaced() -> Result<Option<ServerBinary>, HostError> {
        let path = Path::new(paths::REPLACED_BINARY);
        path.exists().then(|| ServerBinary::from_path(path)).transpose()
    }

    /// Whether the server runs from the installed file, which has not been replaced since. In this common case, a caller
    /// need not read and compare two binaries.
    pub(crate) fn is_installed_file_running() -> bool {
        let Ok(Some(process)) = systemd::main_pid(SERVER_UNIT) else {
            return false;
        };
        std::fs::read_link(format!("/proc/{process}/exe")).is_ok_and(|path| path == Path::new(paths::SERVER_BINARY))
    }

    /// The binary that the unit runs after a boot: the one that [`ServerBinary::select`] has chosen, or else the
    /// installed one. `None` if it does not run.
    pub(crate) fn selected() -> Option<ServerBinary> {
        let drop_in = std::fs::read_to_string(paths::PROGRAM_DROP_IN).unwrap_or_default();
        let chosen = drop_in.lines().rev().find_map(|line| line.strip_prefix("ExecStart="));
        ServerBinary::from_path(chosen.unwrap_or(paths::SERVER_BINARY).as_ref()).ok()
    }

    /// The installed binary, if `provision upgrade` has yet to start it. It does not count if the operator has selected
    /// another binary that is not older, or if a binary cannot be read.
    pub(crate) fn awaiting_upgrade() -> Option<ServerBinary> {
        if ServerBinary::is_installed_file_running() || etcd_drop_in::exists() {
            return None;
        }
        let installed = Path::new(paths::SERVER_BINARY);
        let (running, installed) = (ServerBinary::running().ok()??, ServerBinary::from_path(installed).ok()?);
        let is_pending = if Path::new(paths::PROGRAM_DROP_IN).exists() {
            version::is_older(&running.version, &installed.version)
        } else {
            running.hash != installed.hash
        };
        is_pending.then_some(installed)
    }

    /// The path of the stored copy of this binary, which survives package upgrades.
    pub(crate) fn stored_path(&self) -> PathBuf {
        let start: String = self.hash.as_str().chars().take(12).collect();
        Path::new(paths::PROGRAMS_DIR).join(format!("holdfast-{start}"))
    }

    /// Copies the binary to [`ServerBinary::stored_path`].
    ///
    /// # Errors
    /// When the copy cannot be written or does not run.
    pub(crate) fn store_copy(&self) -> Result<ServerBinary, HostError> {
        let dir = Path::new(paths::PROGRAMS_DIR);
        std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
        // Earlier releases applied the caller's umask, which could lock the service user out.
        std::fs::set_permissions(dir, Permissions::from_mode(0o755))
            .map_err(file_error("set the mode of", dir.display()))?;
        let to = self.stored_path();
        if let Ok(kept) = ServerBinary::from_path(&to)
            && kept.hash == self.hash
        {
            return Ok(kept);
        }

        if self.path == Path::new(paths::REPLACED_BINARY) {
            // It is a copy already, and the disk may have no space for another.
            std::fs::rename(&self.path, &to).map_err(file_error("rename to", to.display()))?;
            sync_parent(&to)?;
        } else {
            let content = std::fs::read(&self.path).map_err(file_error("read", self.path.display()))?;
            let ownership = Ownership {
                ids: Some((0, 0)),
                mode: 0o755,
            };
            replace_file(&to, &content, ownership)?;
        }
        set_selinux_label(&to)?;
        ServerBinary::from_path(&to)
    }

    /// Stores a copy, and records it as the [`PreviousServer`].
    ///
    /// # Errors
    /// When the copy or the record cannot be written.
    pub(crate) fn keep_as_previous(&self, last_start: Option<String>) -> Result<ServerBinary, HostError> {
        let stored = self.store_copy()?;
        let binary = stored.path.clone();
        PreviousServer { binary, last_start }.write()?;
        Ok(stored)
    }

    /// Returns this binary at a path that a unit can use. The binary of the package or image stays where it is; any
    /// other binary is copied.
    ///
    /// # Errors
    /// As [`ServerBinary::store_copy`].
    pub(crate) fn ensure_installed(self) -> Result<ServerBinary, HostError> {
        if self.path == Path::new(paths::SERVER_BINARY) {
            Ok(self)
        } else {
            self.store_copy()
        }
    }

    /// Makes the server's unit run this binary permanently, and ends any trial.
    ///
    /// # Errors
    /// When a drop-in cannot be changed, or systemd cannot reload.
    pub(crate) fn select(&self) -> Result<(), HostError> {
        if self.path == Path::new(paths::SERVER_BINARY) {
            remove(Path::new(paths::PROGRAM_DROP_IN))?;
        } else {
            self.write_drop_in(paths::PROGRAM_DROP_IN)?;
        }
        remove(Path::new(paths::TRIAL_DROP_IN))?;
        systemd::reload()
    }

    /// Makes the server's unit run this binary until the next boot. If the trial is interrupted, the host boots with
    /// the previous binary.
    ///
    /// # Errors
    /// When the drop-in cannot be written, or systemd cannot reload.
    pub(crate) fn select_for_trial(&self) -> Result<(), HostError> {
        self.write_drop_in(paths::TRIAL_DROP_IN)?;
        systemd::reload()
    }

    /// Whether the unit runs a binary on trial.
    pub(crate) fn is_on_trial() -> bool {
        Path::new(paths::TRIAL_DROP_IN).exists()
    }

    /// Whether a drop-in selects the binary, so that a new package does not change what the unit runs.
    pub(crate) fn is_pinned() -> bool {
        Path::new(paths::PROGRAM_DROP_IN).exists() || ServerBinary::is_on_trial()
    }

    fn write_drop_in(&self, path: &str) -> Result<(), HostError> {
        let path = Path::new(path);
        let dir = path.parent().unwrap_or(Path::new("/"));
        std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
        let ownership = Ownership {
            ids: Some((0, 0)),
            mode: 0o644,
        };
        replace_file(path, drop_in(&self.path).as_bytes(), ownership)
    }
}

fn remove(path: &Path) -> Result<(), HostError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        result => {
            result.map_err(file_error("remove", path.display()))?;
            sync_parent(path)
        }
    }
}

/// Whether this is a drop-in as an upgrade writes it.
pub(crate) fn is_own_drop_in(path: &str, text: &str) -> bool {
    let program = text.lines().rev().find_map(|line| line.strip_prefix("ExecStart="));
    let is_ours =
        |program: &str| program == paths::SERVER_BINARY || Path::new(program).starts_with(paths::PROGRAMS_DIR);
    [paths::PROGRAM_DROP_IN, paths::TRIAL_DROP_IN].contains(&path)
        && program.is_some_and(|program| is_ours(program) && text == drop_in(Path::new(program)))
}

fn drop_in(program: &Path) -> String {
    format!(
        "# Written by provision upgrade; the next upgrade replaces or removes it.\n[Service]\nExecStart=\nExecStart={}\n",
        program.display()
    )
}

/// Removes the stored binaries that are not in `kept`.
///
/// # Errors
/// When the directory cannot be read, or a binary cannot be removed.
pub(crate) fn remove_binaries_except(kept: &[&Path]) -> Result<(), HostError> {
    let dir = Path::new(paths::PROGRAMS_DIR);
    let entries = std::fs::read_dir(dir).map_err(file_error("read", dir.display()))?;
    for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
        if !kept.contains(&path.as_path()) {
            std::fs::remove_file(&path).map_err(file_error("remove", path.display()))?;
        }
    }
    Ok(())
}
