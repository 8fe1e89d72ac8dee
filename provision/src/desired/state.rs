//! The complete desired state of a host or directory tree.

use super::jobs::jobs;
use super::render::{backup, monitoring, os_update, pending, read_only_login, repair, templates};
use crate::command::{ErrorKind, Failure, Hint};
use crate::config::{Cluster, Spec, TlsMode};
use crate::desired::DirKind;
use crate::paths::{self, SERVER_UNIT};

/// The desired state of a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DesiredState {
    /// The server's data directory.
    pub(crate) data_dir: String,
    /// Whether a new store begins with authentication.
    pub(crate) requires_users: bool,
    /// The directories, in the order of their creation.
    pub(crate) folders: Vec<DesiredDir>,
    pub(crate) files: Vec<DesiredFile>,
    pub(crate) units: Vec<DesiredUnit>,
    /// Configuration files that other tools write. Only their owner and mode are managed, because
    /// the timers' commands read all of them as the service user.
    pub(crate) drop_ins: Vec<DesiredDir>,
    /// The keys of the protections that these settings have on.
    pub(crate) protections: Vec<String>,
}

/// A directory, created if missing. Its contents are not managed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DesiredDir {
    pub(crate) path: String,
    pub(crate) access: Access,
}

/// A file, replaced as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DesiredFile {
    pub(crate) path: String,
    pub(crate) content: String,
    pub(crate) access: Access,
    pub(crate) role: FileRole,
}

/// The purpose of a file, which determines what must be done after the file changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileRole {
    /// The operator's configuration.
    Configuration,
    /// The file declares the service user.
    Accounts,
    /// The server reads the file at startup.
    ServerInput,
    /// The server reads the file only when it starts without data, so a change does not require a restart.
    FirstStart,
    /// A unit, which systemd must reload.
    Unit {
        /// Whether this is the server's own unit. If so, a change requires a restart of the server.
        server: bool,
    },
    /// Kernel settings, applied immediately.
    KernelSettings,
    /// The file takes effect at the next boot.
    NextBoot,
    /// Commands and other tools read the file when they run, so a change needs no further step.
    Exported,
}

/// A unit, and whether it starts at boot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DesiredUnit {
    pub(crate) name: &'static str,
    pub(crate) enabled: bool,
}

impl DesiredUnit {
    /// Whether the unit runs permanently. The signing service does not: it exits when no host can request a
    /// certificate.
    pub(crate) fn is_long_running(&self) -> bool {
        self.name != PKI_UNIT
    }
}

/// Owner, group and mode of a file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Access {
    pub(crate) owner: Account,
    pub(crate) group: Account,
    pub(crate) mode: u32,
}

impl Access {
    /// This mode, with root as owner and group.
    pub(crate) const fn root(mode: u32) -> Access {
        Access {
            owner: Account::Root,
            group: Account::Root,
            mode,
        }
    }
}

/// A user, or the group of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Account {
    Root,
    Service,
}

impl Account {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Account::Root => "root",
            Account::Service => paths::SERVICE_ACCOUNT,
        }
    }
}

/// A value that the format of a template cannot represent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{template}: a configuration value contains a character that this file format cannot represent")]
pub(crate) struct RenderError {
    pub(crate) template: &'static str,
}

impl Failure for RenderError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::BadConfiguration
    }

    fn hints(&self) -> Vec<Hint> {
        vec![Hint::text(
            "check the strings for quotes, line breaks and other control characters",
        )]
    }
}

/// The defragmentation timer. Like all timers, it starts once the server responds.
pub(crate) const DEFRAG_UNIT: &str = "holdfast-defrag.service";
pub(crate) const DEFRAG_TIMER: &str = "holdfast-defrag.timer";
/// The backup timer.
pub(crate) const BACKUP_TIMER: &str = "holdfast-backup.timer";
/// The log archiver's service. It runs permanently, unless the settings turn the archive off.
pub(crate) const ARCHIVE_UNIT: &str = "holdfast-archive.service";
/// The certificate renewal timer. Used only with the cluster's own CA or kubeadm's CA.
pub(crate) const CERT_RENEW_TIMER: &str = "holdfast-cert-renew.timer";
/// The certificate signing service. It runs on the host with the CA's key while a token is valid or hosts have joined.
/// `provision token create` and `provision bootstrap` start the service.
pub(crate) const PKI_UNIT: &str = "holdfast-pki.service";
/// The restore drill timer.
pub(crate) const DRILL_TIMER: &str = "holdfast-backup-drill.timer";
/// The host check timer.
pub(crate) const CHECK_TIMER: &str = "holdfast-check.timer";
/// The timer that starts the maintenance window. It exists only if `os_updates.enabled` is set.
pub(crate) const OS_UPDATE_TIMER: &str = "holdfast-os-update.timer";
/// The service that rebuilds a damaged member, and the timer that retries it.
pub(crate) const REPAIR_UNIT: &str = "holdfast-repair.service";
pub(crate) const REPAIR_TIMER: &str = "holdfast-repair.timer";
/// The service that starts the server after a unit that it requires has failed to start.
pub(crate) const RETRY_START_UNIT: &str = "holdfast-retry-start.service";
/// The service that shows pending changes in the status of the server's unit, and the path unit that starts it.
pub(crate) const PENDING_UNIT: &str = "holdfast-pending.service";
pub(crate) const PENDING_PATH: &str = "holdfast-pending.path";
/// The service that completes an interrupted reload.
pub(crate) const RELOAD_UNIT: &str = "holdfast-reload.service";
/// The service that repeats a reload that systemd has merged into the start of the server.
pub(crate) const DEFER_RELOAD_UNIT: &str = "holdfast-defer-reload.service";
/// The socket of the read-only login, and the service that answers on it.
pub(crate) const READ_ONLY_SOCKET_UNIT: &str = "holdfast-plan.socket";
pub(crate) const READ_ONLY_UNIT: &str = "holdfast-plan.service";
/// The host metrics timer.
pub(crate) const METRICS_TIMER: &str = "holdfast-metrics.timer";

const PUBLIC: Access = Access::root(0o644);
/// Readable by the service, writable by root.
pub(crate) const SERVICE_READABLE: Access = Access {
    owner: Account::Root,
    group: Account::Service,
    mode: 0o640,
};

const SHARED_DIR: Access = Access {
    mode: 0o750,
    ..SERVICE_READABLE
};

impl DesiredState {
    /// Adds the file from which the units read their settings. It is written before the files that follow from it, so
    /// an interrupted reload can be completed from it.
    pub(crate) fn with_applied_config(mut self, settings: &str) -> DesiredState {
        let header = format!(
            "{}\n# Change them in {}, then run: provision apply",
            crate::config::APPLIED_HEADER,
            paths::CONFIG_FILE
        );
        self.files.insert(
            0,
            DesiredFile {
                path: paths::APPLIED_CONFIG.to_owned(),
                content: format!("{header}\n{settings}"),
                access: SERVICE_READABLE,
                role: FileRole::Exported,
            },
        );
        self
    }

    /// Completes the environment files with the host's name, without which etcd may refuse them.
    pub(crate) fn with_host_name(mut self, spec: &Spec, name: &str) -> Result<DesiredState, RenderError> {
        if let Some(file) = self.files.iter_mut().find(|file| file.path == paths::CLUSTER_FILE) {
            file.content = templates::cluster_environment(spec, Some(name))?;
        }
        Ok(self)
    }

    /// Adds the configuration files that exist in [`paths::CONFIG_LAYERS`] on the target.
    pub(crate) fn with_drop_ins(mut self, files: &[String]) -> DesiredState {
        self.drop_ins.extend(files.iter().map(|path| DesiredDir {
            path: path.clone(),
            access: SERVICE_READABLE,
        }));
        self
    }
}

/// The desired state for `spec`. `config_text` is the text of the configuration, which is stored on the target for the
/// commands that run there.
///
/// # Errors
/// When a configuration value cannot be represented in one of the file formats.
pub(crate) fn desired(spec: &Spec, config_text: &str) -> Result<DesiredState, RenderError> {
    let dirs = dirs(spec);
    let units = desired_units(spec);
    let unit = |name: &str, content| DesiredFile {
        path: format!("{}/{name}", paths::UNIT_DIR),
        content,
        access: PUBLIC,
        role: FileRole::Unit {
            server: name == SERVER_UNIT,
        },
    };
    let file = |path: &str, content, access, role| DesiredFile {
        path: path.to_owned(),
        content,
        access,
        role,
    };
    let mut files = vec![
        file(
            paths::SYSUSERS_FILE,
            templates::sysusers(spec)?,
            PUBLIC,
            FileRole::Accounts,
        ),
        file(
            paths::TMPFILES_FILE,
            templates::tmpfiles(&fixed_dirs(spec))?,
            PUBLIC,
            FileRole::NextBoot,
        ),
        file(
            paths::CONFIG_FILE,
            config_text.to_owned(),
            SERVICE_READABLE,
            FileRole::Configuration,
        ),
        file(
            paths::ENVIRONMENT_FILE,
            templates::environment(spec)?,
            SERVICE_READABLE,
            FileRole::ServerInput,
        ),
        file(
            paths::CLUSTER_FILE,
            templates::cluster_environment(spec, None)?,
            SERVICE_READABLE,
            FileRole::FirstStart,
        ),
        file(
            paths::CLIENT_FILE,
            templates::client_environment(spec)?,
            PUBLIC,
            FileRole::Exported,
        ),
        file(
            paths::SYSCTL_FILE,
            templates::sysctl()?,
            PUBLIC,
            FileRole::KernelSettings,
        ),
        file(
            paths::PRESET_FILE,
            templates::preset(&units)?,
            PUBLIC,
            FileRole::NextBoot,
        ),
        file(
            paths::ALERTS_FILE,
            monitoring::alert_rules(spec, None)?,
            PUBLIC,
            FileRole::Exported,
        ),
        file(
            paths::DASHBOARD_FILE,
            monitoring::dashboard(),
            PUBLIC,
            FileRole::Exported,
        ),
        file(
            paths::NEEDRESTART_FILE,
            templates::NEEDRESTART.to_owned(),
            PUBLIC,
            FileRole::Exported,
        ),
        unit(SERVER_UNIT, templates::server_unit(spec)?),
        unit(DEFRAG_UNIT, templates::defrag_service(spec)?),
        unit(DEFRAG_TIMER, templates::defrag_timer(spec)?),
        unit("holdfast-backup.service", backup::backup_service(spec)?),
        unit(BACKUP_TIMER, backup::backup_timer(spec)?),
        unit("holdfast-backup-drill.service", backup::drill_service(spec)?),
        unit(DRILL_TIMER, backup::drill_timer(spec)?),
        unit("holdfast-check.service", monitoring::check_service()?),
        unit(CHECK_TIMER, monitoring::check_timer(spec)?),
        unit("holdfast-metrics.service", monitoring::metrics_service(spec)?),
        unit(METRICS_TIMER, monitoring::metrics_timer()?),
        unit(REPAIR_UNIT, repair::service()?),
        unit(REPAIR_TIMER, repair::timer()?),
        unit(RETRY_START_UNIT, repair::retry_start_service()?),
        unit(PENDING_UNIT, pending::service()?),
        unit(PENDING_PATH, pending::path()?),
        unit(RELOAD_UNIT, pending::reload_service()?),
        unit(DEFER_RELOAD_UNIT, pending::defer_reload_service()?),
    ];
    if spec.backup.archive.enabled {
        files.push(unit(ARCHIVE_UNIT, backup::archive_service(spec)?));
        files.push(unit("holdfast-retry-archive.service", backup::retry_archive_service()?));
    }
    if backup::checks_at_boot(spec) {
        files.push(unit("holdfast-backup-check.service", backup::check_service(spec)?));
    }
    if spec.os_updates.enabled {
        files.push(unit("holdfast-os-update.service", os_update::service(spec)?));
        files.push(unit(OS_UPDATE_TIMER, os_update::timer(spec)?));
    }
    if let Some(disk) = &spec.data_disk {
        let (name, text) = templates::data_mount(spec, disk)?;
        files.push(unit(&name, text));
        let text = templates::data_grow_service(spec)?;
        files.push(unit("holdfast-data-grow.service", text));
    }
    if spec.tls.is_renewed() {
        files.extend([
            unit("holdfast-cert-renew.service", templates::cert_renew_service(spec)?),
            unit(CERT_RENEW_TIMER, templates::cert_renew_timer(spec)?),
        ]);
    }
    if spec.tls.mode == TlsMode::ClusterCa {
        files.push(unit(PKI_UNIT, templates::pki_service(spec)?));
    }
    if !spec.read_only_keys.is_empty() {
        let keys = read_only_login::authorized_keys(&spec.read_only_keys)?;
        files.extend([
            file(paths::READ_ONLY_KEYS, keys, PUBLIC, FileRole::Exported),
            unit(READ_ONLY_SOCKET_UNIT, read_only_login::socket()?),
            unit(READ_ONLY_UNIT, read_only_login::service()?),
        ]);
    }
    Ok(DesiredState {
        protections: crate::config::protection::active(spec),
        data_dir: spec.data_dir.to_string(),
        requires_users: spec.requires_users(),
        folders: dirs,
        files,
        units,
        drop_ins: Vec::new(),
    })
}

/// The desired state for a valid configuration.
#[cfg(test)]
pub(crate) fn desired_for(config: &str) -> DesiredState {
    let spec = crate::config::parse(config, None).expect("a valid configuration");
    desired(&spec, config).expect("rendered")
}

pub(crate) fn desired_units(spec: &Spec) -> Vec<DesiredUnit> {
    let unit = |name, enabled| DesiredUnit { name, enabled };
    let mut units = vec![unit(SERVER_UNIT, true)];
    let installed = jobs(spec)
        .into_iter()
        .filter(|job| job.is_enabled || job.is_always_installed);
    units.extend(installed.map(|job| unit(job.unit, job.is_enabled)));

    // The signing service can be enabled on every host, because systemd skips it on hosts without the CA's key.
    if spec.tls.mode == TlsMode::ClusterCa {
        units.push(unit(PKI_UNIT, true));
    }
    if !spec.read_only_keys.is_empty() {
        units.push(unit(READ_ONLY_SOCKET_UNIT, true));
    }
    // This one is enabled last, because the plan takes it as the sign that all others have been enabled.
    units.push(unit(PENDING_PATH, true));
    if spec.cluster == Cluster::Unset {
        units.iter_mut().for_each(|unit| unit.enabled = false);
    }
    units
}

/// The directories that systemd-tmpfiles may create and correct at a boot. It would neither wait for the disk of a
/// configured one, nor look for the files of other programs.
fn fixed_dirs(spec: &Spec) -> Vec<DesiredDir> {
    let configured = DirKind::configured(spec);
    let mut dirs = dirs(spec);
    dirs.retain(|dir| configured.iter().all(|(_, path)| path.as_str() != dir.path));
    dirs
}

fn dirs(spec: &Spec) -> Vec<DesiredDir> {
    let service = Access {
        owner: Account::Service,
        group: Account::Service,
        mode: 0o700,
    };

    let dir = |path: &str, access| DesiredDir {
        path: path.to_owned(),
        access,
    };
    let mut dirs = vec![
        dir(paths::CONFIG_DIR, SHARED_DIR),
        // A path unit that waits for this directory would miss changes of `provision.toml`.
        dir(paths::CONFIG_LAYERS, SHARED_DIR),
        dir(paths::PROVISION_DIR, SHARED_DIR),
        dir(paths::MAINTENANCE_DIR, Access { mode: 0o750, ..service }),
        dir(spec.data_dir.as_str(), service),
    ];
    if spec.tls.is_on() {
        dirs.insert(1, dir(spec.tls.dir.as_str(), SHARED_DIR));
    }
    if let Some(wal_dir) = &spec.wal_dir {
        dirs.push(dir(wal_dir.as_str(), service));
    }
    dirs.push(dir(spec.backup.dir.as_str(), service));
    dirs.push(dir(paths::SHARE_DIR, Access::root(0o755)));
    dirs
}
