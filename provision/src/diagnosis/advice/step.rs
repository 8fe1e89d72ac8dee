//! The closed set of commands that a finding can advise.

use crate::command::guard::Loss;
use crate::command::{ShellCommand, shell_command};
use crate::diagnosis::evidence::AccessFix;
use crate::paths::SERVICE_ACCOUNT;

/// The cluster's file, for a command that runs on the operator's machine. Without one, it runs on a host.
type ClusterFile = Option<String>;

/// A command that changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Look {
    Status(ClusterFile),
    Plan,
    DeployPlan(String),
    Check(ClusterFile),
    Certificates,
    BackupsInBucket,
    /// The journal of this unit.
    Journal(&'static str),
    KernelLog,
    Systemd,
    /// The space that the keys take, below this prefix.
    KeyUsage(Option<String>),
    Hashes,
    LargeFiles {
        mount_point: String,
        mebibytes_min: u64,
    },
    /// The SSH login to a host, which shows why that fails.
    Login(ShellCommand),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Look(Look),

    /// `systemctl start` waits for a quorum, unless `waits` is false.
    StartServer {
        waits: bool,
    },
    EnableServer,
    /// Continues a server that a signal has suspended.
    ContinueServer,
    ThawServer,
    ResetCrashCount,
    /// Starts timers or jobs.
    StartUnits(Vec<String>),
    EnableUnits(Vec<String>),
    DisableUnits(Vec<String>),
    UnmaskUnits(Vec<String>),
    ReloadSystemd,
    Reboot,
    RetryKernel,

    Bootstrap,
    Apply(Permits),
    Reload,
    Upgrade,
    Deploy(String, Permits),

    /// An unfinished command from its record. It has no consents, so it shows its plan and asks again.
    Repeat {
        command: ShellCommand,
        is_restore: bool,
    },
    /// Deletes this record of an unfinished command.
    ForgetCommand(String),

    Recover(ClusterFile),
    /// Also replaces the settings of the hosts, which have their former addresses.
    RecoverAtNewAddresses(String),
    ForceNewCluster(ClusterFile),
    Join,
    Replace(String),
    /// Removes this member, which has never started.
    CancelAddition(String),
    DisarmAlarms,
    DisableAuthentication,

    RecoverSpace(ClusterFile),
    Defragment(ClusterFile),

    BackUp(ClusterFile),
    PruneBackups,
    /// Deletes the backup in this directory.
    RemoveBackup(String),
    /// Deletes this marker, which keeps the backup job from making space.
    AllowBackupRemoval(String),

    RenewCertificates {
        all: bool,
    },
    RotateCa(ClusterFile),

    /// Gives these paths, with all below them, to the server's user.
    OwnTrees(Vec<String>),
    /// For a fix that needs a person, it only shows the owners and modes.
    GrantAccess(AccessFix, Vec<String>),
}

/// What `apply` or `deploy` may do beyond the defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Permits {
    pub(crate) overwrites_drift: bool,
    /// The losses to which its flags consent.
    pub(crate) accepted: Vec<Loss>,
}

impl Permits {
    pub(crate) const NONE: Permits = Permits {
        overwrites_drift: false,
        accepted: Vec::new(),
    };
    pub(crate) const OVERWRITE: Permits = Permits {
        overwrites_drift: true,
        accepted: Vec::new(),
    };

    pub(crate) fn accepting(accepted: Vec<Loss>) -> Permits {
        Permits {
            overwrites_drift: false,
            accepted,
        }
    }

    pub(super) fn losses(&self) -> impl Iterator<Item = String> {
        self.accepted.iter().map(|loss| loss.text.clone())
    }

    fn flags(&self) -> impl Iterator<Item = String> {
        let overwrite = self.overwrites_drift.then(|| "--overwrite-drift".to_owned());
        overwrite
            .into_iter()
            .chain(self.accepted.iter().flat_map(|loss| loss.consent.flag()))
    }
}

impl Look {
    fn command(&self) -> ShellCommand {
        match self {
            Look::Status(file) => with_file(shell_command!["provision", "status"], file),
            Look::Plan => shell_command!["provision", "plan"],
            Look::DeployPlan(file) => shell_command!["provision", "deploy", file, "--plan"],
            Look::Check(file) => with_file(shell_command!["provision", "check"], file),
            Look::Certificates => shell_command!["provision", "pki", "status"],
            Look::BackupsInBucket => shell_command!["provision", "backup", "list", "--remote"],
            Look::Journal(unit) => shell_command!["journalctl", "-u", unit],
            Look::KernelLog => shell_command!["journalctl", "-k"],
            Look::Systemd => shell_command!["systemctl", "status"],
            Look::KeyUsage(prefix) => shell_command!["holdfast", "du"].args(prefix),
            Look::Hashes => shell_command!["holdfast", "endpoint", "hashkv", "--cluster"],
            Look::LargeFiles {
                mount_point,
                mebibytes_min,
            } => shell_command!["du", "-axh", format!("--threshold={mebibytes_min}M"), mount_point],
            Look::Login(login) => login.clone(),
        }
    }
}

impl Step {
    pub(crate) const APPLY: Step = Step::Apply(Permits::NONE);

    pub(crate) fn deploy(file: &str) -> Step {
        Step::Deploy(file.to_owned(), Permits::NONE)
    }

    pub(crate) fn start_unit(unit: &str) -> Step {
        Step::StartUnits(vec![unit.to_owned()])
    }

    pub(crate) fn disable_unit(unit: &str) -> Step {
        Step::DisableUnits(vec![unit.to_owned()])
    }

    pub(in crate::diagnosis) fn command(&self) -> ShellCommand {
        match self {
            Step::Look(look) => look.command(),

            Step::StartServer { waits: true } => shell_command!["systemctl", "start", "holdfast"],
            Step::StartServer { waits: false } => shell_command!["systemctl", "start", "--no-block", "holdfast"],
            Step::EnableServer => shell_command!["systemctl", "enable", "--now", "holdfast"],
            Step::ContinueServer => shell_command!["systemctl", "kill", "--signal=SIGCONT", "holdfast"],
            Step::ThawServer => shell_command!["systemctl", "thaw", "holdfast"],
            Step::ResetCrashCount => shell_command!["systemctl", "reset-failed", "holdfast"],
            Step::StartUnits(units) => shell_command!["systemctl", "start"].args(units),
            Step::EnableUnits(units) => shell_command!["systemctl", "enable", "--now"].args(units),
            Step::DisableUnits(units) => shell_command!["systemctl", "disable", "--now"].args(units),
            Step::UnmaskUnits(units) => shell_command!["systemctl", "unmask"].args(units),
            Step::ReloadSystemd => shell_command!["systemctl", "daemon-reload"],
            Step::Reboot => shell_command!["systemctl", "reboot"],
            Step::RetryKernel => shell_command!["/usr/lib/holdfast/kernel-fallback", "retry"],

            Step::Bootstrap => shell_command!["provision", "bootstrap"],
            Step::Apply(permits) => shell_command!["provision", "apply"].args(permits.flags()),
            Step::Reload => shell_command!["systemctl", "reload", "holdfast"],
            Step::Upgrade => shell_command!["provision", "upgrade", "--rolling"],
            Step::Deploy(file, permits) => shell_command!["provision", "deploy", file].args(permits.flags()),

            Step::Repeat { command, .. } => command.clone(),
            Step::ForgetCommand(record) => shell_command!["rm", record],

            Step::Recover(file) => with_file(shell_command!["provision", "recover"], file),
            Step::RecoverAtNewAddresses(file) => {
                shell_command!["provision", "recover", "--cluster", file, "--overwrite-drift"]
            }
            Step::ForceNewCluster(file) => {
                with_file(shell_command!["provision", "recover", "--force-new-cluster"], file)
            }
            Step::Join => shell_command!["provision", "join"],
            Step::Replace(member) => shell_command!["provision", "replace", member],
            Step::CancelAddition(member) => shell_command!["holdfast", "member", "remove", member],
            Step::DisarmAlarms => shell_command!["holdfast", "alarm", "disarm"],
            Step::DisableAuthentication => shell_command!["holdfast", "--user", "root", "auth", "disable"],

            Step::RecoverSpace(file) => with_file(shell_command!["provision", "defrag", "--recover-space"], file),
            Step::Defragment(file) => with_file(shell_command!["provision", "defrag", "--now"], file),

            Step::BackUp(file) => with_file(shell_command!["provision", "backup", "create"], file),
            Step::PruneBackups => shell_command!["provision", "backup", "prune"],
            Step::RemoveBackup(dir) => shell_command!["rm", "-r", dir],
            Step::AllowBackupRemoval(marker) => shell_command!["rm", marker],

            Step::RenewCertificates { all } => shell_command!["provision", "pki", "renew"].args(all.then_some("--all")),
            Step::RotateCa(file) => with_file(shell_command!["provision", "pki", "rotate-ca"], file),

            Step::OwnTrees(paths) => shell_command!["chown", "-R", format!("{SERVICE_ACCOUNT}:")].args(paths),
            Step::GrantAccess(fix, paths) => access_command(*fix).args(paths),
        }
    }
}

fn access_command(fix: AccessFix) -> ShellCommand {
    match fix {
        AccessFix::Owner => shell_command!["chown", format!("{SERVICE_ACCOUNT}:")],
        AccessFix::OwnerMode => shell_command!["chmod", "u+rwX"],
        AccessFix::Group => shell_command!["chgrp", SERVICE_ACCOUNT],
        AccessFix::GroupMode => shell_command!["chmod", "g+rX"],
        AccessFix::Mount | AccessFix::Operator => shell_command!["namei", "-l"],
    }
}

fn with_file(command: ShellCommand, file: &ClusterFile) -> ShellCommand {
    command.args(file.iter().flat_map(|file| ["--cluster", file]))
}
