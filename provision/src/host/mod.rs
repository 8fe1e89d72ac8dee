//! What the target has. The target is the host or directory tree being provisioned. This module defines how to query it,
//! and the only ways to change it. [`facts`] gathers the part that a plan compares with the desired state.
//!
//! [`Host`] has two implementations: [`RealHost`] (a live machine, or a directory tree) and a fake for tests. Every
//! change is one call, so that a test can simulate a power failure between any two changes.

pub(crate) mod clock;
pub(crate) mod disk;
pub(crate) mod facts;
#[cfg(test)]
pub(crate) mod fake;
pub(crate) mod files;
pub(crate) mod maintenance;
pub(crate) mod network;
pub(crate) mod os_update;
mod real;
pub(crate) mod records;
pub(crate) mod server;
pub(crate) mod systemd;

use std::path::PathBuf;
use std::time::Duration;

pub(crate) use disk::data_content::{has_data, read_data_dir};
pub(crate) use disk::data_disk::{
    DiskStep, attach_data_disk, can_format_data_disk, check_data_disk, disk_steps, grow_data_disk,
    is_data_disk_unmounted, pending_data_device,
};
pub(crate) use files::account::{service_can_access, service_can_read};
pub(crate) use files::credentials::Credentials;
pub(crate) use files::own_entries::{DirContent, ignore_in_git};
pub(crate) use files::replace::{Ownership, parent_dir, remove_if_present, replace_file, sync_parent};
pub(crate) use files::secret::read_secret;
pub(crate) use files::set_aside::{is_set_aside, set_aside};
pub(crate) use files::tree::{SavedOwnership, chown_like, chown_tree, exchange, tree_bytes};
pub(crate) use real::RealHost;
pub(crate) use server::binaries::{PreviousServer, ServerBinary, remove_binaries_except};
pub(crate) use server::member_dirs::MemberDirs;
#[cfg(test)]
pub(crate) use server::server_tool::tests::built as server_tool_built;
pub(crate) use server::server_tool::{
    CheckSummary, EffectiveSettings, EtcdProcess, HistoryQuery, LogSources, ReplaySummary, RestoreOptions, ServerTool,
    ToolError,
};
pub(crate) use systemd::unit_files::{
    Directive, DropInSetting, parse_directives, server_drop_ins, split_words, unit_drop_ins, unreadable_drop_ins,
};
pub(crate) use systemd::{main_pid, server_damage, unit_state};

use provision_base::builder;
use provision_base::package_manager::PackageManager;
use provision_base::subprocess::SubprocessError;
use serde::{Deserialize, Serialize};

use crate::client::MemberAddress;
use crate::command::{CommandError, ErrorKind, Failure, Hint, shell_command};
use crate::desired::Access;

provision_base::command_results! {
    maintenance::report::MaintenanceDeferred => ["backup create", "backup drill", "backup prune", "backup verify"],
}

/// The kind of target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// The machine that we run on, booted with systemd.
    Live,
    /// A directory tree, such as an image that is being built. Only files and links are changed, and no unit is
    /// started.
    Tree(PathBuf),
}

impl Target {
    /// Where the target's `path` is on this machine.
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        match self {
            Target::Live => PathBuf::from(path),
            Target::Tree(root) => root.join(path.trim_start_matches('/')),
        }
    }
}

/// The entry at a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    Missing,
    File {
        content: Vec<u8>,
        attributes: FileAttributes,
    },
    Dir {
        attributes: FileAttributes,
    },
    /// Any other kind of entry, such as a link, a device or a socket.
    Other {
        kind: String,
    },
}

/// Owner, group and mode of a file or directory, with the target's ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct FileAttributes {
    pub(crate) user: u32,
    pub(crate) group: u32,
    pub(crate) mode: u32,
}

/// The ids of the service user and group, once they exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServiceIds {
    pub(crate) user: u32,
    pub(crate) group: u32,
}

/// The state of a unit in systemd.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct UnitFacts {
    pub(crate) enabled: bool,
    /// Whether the file of an enabled unit was deleted or emptied. systemd then no longer reports the unit as enabled.
    pub(crate) has_lost_file: bool,
    /// Whether the unit is running or starting.
    pub(crate) active: bool,
    /// Whether the unit is running and has reported that it is ready.
    pub(crate) ready: bool,
    /// Whether the unit file has changed since systemd loaded it.
    pub(crate) needs_reload: bool,
    /// Whether the executable of the unit's process has been replaced since the process started.
    pub(crate) is_outdated: bool,
}

/// An action on a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum UnitAction {
    Enable,
    Disable,
    Start,
    Restart,
    Stop,
}

impl UnitAction {
    /// The systemctl verb.
    pub(crate) fn verb(self) -> &'static str {
        match self {
            UnitAction::Enable => "enable",
            UnitAction::Disable => "disable",
            UnitAction::Start => "start",
            UnitAction::Restart => "restart",
            UnitAction::Stop => "stop",
        }
    }

    /// Whether the action changes which units start at boot.
    pub(crate) fn is_enablement(self) -> bool {
        matches!(self, UnitAction::Enable | UnitAction::Disable)
    }
}

/// A callback that issues certificates.
pub(crate) type IssueCertificates<'a> = &'a dyn Fn() -> Result<(), CommandError>;

/// A target that can be queried and changed.
pub(crate) trait Host {
    /// The kind of target.
    fn target(&self) -> &Target;
    /// The entry at an absolute path of the target.
    fn entry(&self, path: &str) -> Result<Entry, HostError>;
    /// The ids of the service account, from the target's own files.
    fn service_ids(&self) -> Result<Option<ServiceIds>, HostError>;
    /// The state of a unit. In a tree no unit is ever active.
    fn unit(&self, name: &str) -> Result<UnitFacts, HostError>;
    /// The states of several units, in their order.
    fn units(&self, names: &[&str]) -> Result<Vec<UnitFacts>, HostError> {
        names.iter().map(|name| self.unit(name)).collect()
    }
    /// Whether this process can set the owners of files. An unprivileged user cannot set them in a directory tree.
    fn can_set_owners(&self) -> bool;

    /// Replaces a file atomically and durably.
    fn replace_file(&mut self, path: &str, content: &[u8], access: Access) -> Result<(), HostError>;
    /// Issues the certificates that the host lacks, in this directory, by calling `make`.
    fn make_certificates(&mut self, dir: &str, make: IssueCertificates<'_>) -> Result<(), HostError>;
    /// Removes a file, durably.
    fn remove_file(&mut self, path: &str) -> Result<(), HostError>;
    /// Creates a directory and its missing parents.
    fn make_dir(&mut self, path: &str, access: Access) -> Result<(), HostError>;
    /// Removes a directory if it is empty.
    fn remove_empty_dir(&mut self, path: &str) -> Result<(), HostError>;
    /// Sets owner, group and mode.
    fn set_access(&mut self, path: &str, access: Access) -> Result<(), HostError>;
    /// Restores the previous owner, group and mode of a file or directory.
    fn restore_attributes(&mut self, path: &str, attributes: FileAttributes) -> Result<(), HostError>;
    /// Creates the accounts that a sysusers.d file declares.
    fn create_accounts(&mut self, sysusers_file: &str) -> Result<(), HostError>;
    /// Lets systemd verify unit files, given by name and content, before they are installed.
    fn verify_units(&mut self, units: &[(String, String)]) -> Result<(), HostError>;
    /// Makes systemd reload all units.
    fn reload_manager(&mut self) -> Result<(), HostError>;
    /// Enables, disables, starts, restarts or stops a unit. Starting does not wait for readiness; systemd notices
    /// enabled and disabled units at the next reload.
    fn act_on_unit(&mut self, name: &str, action: UnitAction) -> Result<(), HostError>;
    /// Sets a persistent timer's last run to the present time, from which systemd computes the next run.
    fn reset_timer(&mut self, name: &str) -> Result<(), HostError>;
    /// Makes the running server read its environment file again, and waits until the values are in force.
    fn reload_server(&mut self) -> Result<(), HostError>;
    /// Applies the kernel settings in a sysctl.d file.
    fn set_kernel_settings(&mut self, sysctl_file: &str) -> Result<(), HostError>;
    /// Waits until the server responds at its client URL.
    fn wait_until_serving(&mut self, client: &MemberAddress, limit: Duration) -> Result<(), HostError>;
}

/// Why a query or a change of the host or directory tree failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HostError {
    /// An I/O error.
    #[error("cannot {attempt} {path}: {source}")]
    File {
        attempt: &'static str,
        path: String,
        source: std::io::Error,
    },
    /// A path leads outside the directory tree that is being provisioned.
    #[error("a symbolic link in {path} leads out of the tree {root}")]
    LeavesTree { path: String, root: String },
    /// The service account does not exist, although it was created.
    #[error(
        "the user {0} does not exist on the target; systemd-sysusers should have created it from /usr/lib/sysusers.d/holdfast.conf"
    )]
    NoServiceAccount(&'static str),
    /// A program failed.
    #[error(transparent)]
    Child(#[from] SubprocessError),
    /// systemd rejects a unit.
    #[error("systemd rejects the rendered units; nothing was installed:\n{0}")]
    UnitsRejected(String),
    /// A missing systemd credential.
    #[error("the credential {0} does not exist")]
    NoCredential(String),
    #[error("{path} is damaged in line {line}")]
    DamagedState { path: String, line: usize },
    /// The image builder is not installed; production hosts do not need it.
    #[error(
        "{program}, which builds images and packages, is neither beside this program nor in PATH",
        program = builder::PROGRAM
    )]
    NoImageBuilder,
    /// A live host that was not booted with systemd.
    #[error("systemd is not running on this host")]
    NoSystemd,
    /// A step has failed in the code of another feature, such as the certificates.
    #[error("{}", .0.cause())]
    Other(CommandError),
    /// A program or a file of the kernel lacks a value that it should have.
    #[error("{origin} does not show {what}")]
    NotShown { origin: String, what: String },
    #[error("only root can test the access of another user")]
    AccessNeedsRoot,
    #[error("the server refuses them: {0}")]
    ReloadRefused(String),
    /// The server did not start.
    #[error("{0}")]
    NotServing(String),
    /// The server has exited, as opposed to waiting for something.
    #[error("{0}")]
    ServerFailed(String),
    /// Only in tests: a simulated power failure.
    #[cfg(test)]
    #[error("the power is off")]
    PowerOff,
}

impl Failure for SubprocessError {}

/// Whether this process is one of the jobs, which nobody could run as root instead.
fn is_service_account() -> bool {
    let user = nix::unistd::User::from_uid(nix::unistd::geteuid());
    matches!(user, Ok(Some(user)) if user.name == crate::paths::SERVICE_ACCOUNT)
}

impl Failure for HostError {
    fn kind(&self) -> ErrorKind {
        match self {
            HostError::NotServing(_) | HostError::ServerFailed(_) => ErrorKind::Unhealthy,
            _ => ErrorKind::Failed,
        }
    }

    fn hints(&self) -> Vec<Hint> {
        let advice = |text: &str| vec![Hint::text(text)];
        match self {
            HostError::File { source, .. } => match source.kind() {
                std::io::ErrorKind::PermissionDenied if nix::unistd::geteuid().is_root() => {
                    advice("the file system refuses this even to root; check its mount options and attributes")
                }
                std::io::ErrorKind::PermissionDenied if is_service_account() => {
                    advice("check the owner and the mode of that path")
                }
                std::io::ErrorKind::PermissionDenied => advice("run the command as root"),
                std::io::ErrorKind::StorageFull => advice("free some disk space"),
                std::io::ErrorKind::ReadOnlyFilesystem => advice("mount the file system writable"),
                _ => Vec::new(),
            },
            HostError::LeavesTree { .. } => advice("make the link relative"),
            HostError::UnitsRejected(_) => advice("correct the configuration value that systemd names"),
            HostError::NoCredential(name) => vec![
                Hint::text(format!("store it in /etc/credstore/{name} (mode 0600)")),
                Hint::run(
                    "if it is encrypted in /etc/credstore.encrypted, only the unit can read it",
                    shell_command!["systemctl", "start", "holdfast-backup.service"],
                ),
            ],
            HostError::DamagedState { .. } => {
                advice("put an intact copy back, or remove it to continue without what it has recorded")
            }
            HostError::NoImageBuilder => vec![
                Hint::text(PackageManager::local().install_advice(builder::PROGRAM, builder::PACKAGE)),
                Hint::run(
                    "or, in a checkout of the sources, run",
                    shell_command!["cargo", "build", "-p", builder::PROGRAM],
                ),
            ],
            HostError::NoSystemd => vec![Hint::run(
                "to write only the files, for an image, a container or a chroot",
                shell_command!["provision", "apply", "--root", "/"],
            )],
            HostError::Other(error) => error.hints().to_vec(),
            _ => Vec::new(),
        }
    }
}

/// Turns an I/O error into a [`HostError`] that names the attempted operation and the path.
pub(crate) fn file_error(
    attempt: &'static str,
    path: impl std::fmt::Display,
) -> impl FnOnce(std::io::Error) -> HostError {
    let path = path.to_string();
    move |source| HostError::File { attempt, path, source }
}
