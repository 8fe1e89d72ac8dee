//! One step of a plan, and its description.

use std::fmt;
use std::time::Duration;

use serde_json::{Value, json};

use crate::applications::single_host;
use crate::client::MemberAddress;
use crate::desired::{Access, DesiredFile, FileRole};
use crate::host::UnitAction;
use crate::paths;
use crate::pki::MissingCertificates;

/// The phases of a run, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// systemd verifies the new units before anything changes.
    Verify,
    /// The service user is created.
    User,
    Dirs,
    Files,
    /// The certificates that the server needs are issued.
    Pki,
    Units,
    Reload,
    Start,
    Wait,
    Timers,
}

/// Why a file is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteReason {
    /// The file does not exist.
    Missing,
    /// The configuration has changed since provision wrote the file.
    Changed,
    /// The file was edited by hand, and the operator chose to overwrite it.
    Overwrite,
}

/// One change to the host or directory tree, or one verification that can stop the run.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Step {
    VerifyUnits {
        units: Vec<(String, String)>,
    },
    CreateAccounts,
    MakeDir {
        path: String,
        access: Access,
    },
    WriteFile {
        file: DesiredFile,
        reason: WriteReason,
    },
    SetAccess {
        phase: Phase,
        path: String,
        access: Access,
    },
    SetKernelSettings,
    MakeCertificates(MissingCertificates),
    RemoveFile {
        path: String,
    },
    ResetTimer {
        timer: String,
    },
    ReloadManager,
    ReloadServer,
    RequestStore {
        data_dir: String,
        requires_users: bool,
    },
    UnitCommand {
        phase: Phase,
        unit: String,
        action: UnitAction,
    },
    WaitUntilServing {
        client: MemberAddress,
        timeout: Duration,
    },
}

impl Phase {
    /// The phase that writes a file.
    pub(super) fn for_file(role: FileRole) -> Phase {
        match role {
            FileRole::Accounts => Phase::User,
            FileRole::Unit { .. } => Phase::Units,
            FileRole::Configuration
            | FileRole::ServerInput
            | FileRole::FirstStart
            | FileRole::KernelSettings
            | FileRole::NextBoot
            | FileRole::Exported => Phase::Files,
        }
    }

    /// The name in JSON or in text output.
    pub(crate) fn name(self, is_json: bool) -> &'static str {
        match self {
            Phase::Verify => "verify",
            Phase::User => "user",
            // Scripts depend on the name in JSON.
            Phase::Dirs if is_json => "folders",
            Phase::Dirs => "directories",
            Phase::Files => "files",
            Phase::Pki => "pki",
            Phase::Units => "units",
            Phase::Reload => "reload",
            Phase::Start => "start",
            Phase::Wait => "wait",
            Phase::Timers => "timers",
        }
    }
}

impl Step {
    pub(crate) fn phase(&self) -> Phase {
        match self {
            Step::VerifyUnits { .. } => Phase::Verify,
            Step::CreateAccounts => Phase::User,
            Step::MakeDir { .. } => Phase::Dirs,
            Step::WriteFile { file, .. } => Phase::for_file(file.role),
            Step::SetAccess { phase, .. } | Step::UnitCommand { phase, .. } => *phase,
            Step::SetKernelSettings => Phase::Files,
            Step::MakeCertificates(_) => Phase::Pki,
            Step::RemoveFile { .. } | Step::ResetTimer { .. } | Step::ReloadManager => Phase::Units,
            Step::RequestStore { .. } => Phase::Start,
            Step::ReloadServer => Phase::Reload,
            Step::WaitUntilServing { .. } => Phase::Wait,
        }
    }

    /// The step as JSON.
    pub(crate) fn to_json(&self) -> Value {
        match self {
            Step::VerifyUnits { .. } => json!({"action": "verify-units"}),
            Step::CreateAccounts => {
                json!({"action": "create-user", "user": paths::SERVICE_ACCOUNT})
            }
            Step::MakeDir { path, .. } => json!({"action": "make-folder", "path": path}),
            Step::WriteFile { file, reason } => {
                json!({"action": "write-file", "path": file.path, "reason": reason.name()})
            }
            Step::SetAccess { path, .. } => json!({"action": "set-access", "path": path}),
            Step::SetKernelSettings => json!({"action": "set-kernel-settings"}),
            Step::MakeCertificates(wanted) => {
                let roles: Vec<&str> = wanted.roles.iter().map(|role| role.name()).collect();
                json!({"action": "make-certificates", "founds": wanted.creates_ca, "roles": roles})
            }
            Step::RemoveFile { path } => json!({"action": "remove-file", "path": path}),
            Step::RequestStore { data_dir, .. } => json!({"action": "create-store", "path": data_dir}),
            Step::ReloadServer => json!({"action": "reload-server"}),
            Step::ResetTimer { timer } => json!({"action": "reset-timer", "timer": timer}),
            Step::ReloadManager => json!({"action": "daemon-reload"}),
            Step::UnitCommand { unit, action, .. } => json!({"action": action, "unit": unit.to_string()}),
            Step::WaitUntilServing { client, .. } => {
                json!({"action": "wait-until-serving", "url": client.to_string()})
            }
        }
    }
}

impl WriteReason {
    fn name(self) -> &'static str {
        match self {
            WriteReason::Missing => "missing",
            WriteReason::Changed => "changed",
            WriteReason::Overwrite => "overwrite-drift",
        }
    }
}

impl fmt::Display for Access {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{:04o} {}:{}",
            self.mode,
            self.owner.name(),
            self.group.name()
        )
    }
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::VerifyUnits { units } => {
                write!(formatter, "verify {} rendered units with systemd", units.len())
            }
            Step::CreateAccounts => {
                write!(formatter, "create the user and group {}", paths::SERVICE_ACCOUNT)
            }
            Step::MakeDir { path, access } => write!(formatter, "create {path} ({access})"),
            Step::WriteFile { file, reason } => {
                let DesiredFile { path, access, .. } = file;
                match reason {
                    WriteReason::Missing => write!(formatter, "write {path} ({access})"),
                    WriteReason::Changed => {
                        write!(formatter, "replace {path} (the configuration changed)")
                    }
                    WriteReason::Overwrite => {
                        write!(
                            formatter,
                            "overwrite {path} (edited by hand; a copy is kept as .orig-TIME)"
                        )
                    }
                }
            }
            Step::SetAccess { path, access, .. } => {
                write!(formatter, "set mode and owner of {path} to {access}")
            }
            Step::SetKernelSettings => {
                write!(formatter, "apply the kernel settings in {}", paths::SYSCTL_FILE)
            }
            Step::MakeCertificates(wanted) => {
                let roles: Vec<&str> = wanted.roles.iter().map(|role| role.name()).collect();
                let ca_prefix = if wanted.creates_ca {
                    "create the cluster's CA, and "
                } else {
                    ""
                };
                if roles.is_empty() && wanted.takes_key {
                    return write!(formatter, "take the CA's key from its copy in {}", wanted.spec.data_dir);
                }
                if roles.is_empty() {
                    let dir = &wanted.spec.tls.dir;
                    return write!(formatter, "give the service access to its keys in {dir}");
                }
                write!(
                    formatter,
                    "{ca_prefix}issue certificates in {}: {}",
                    wanted.spec.tls.dir,
                    roles.join(", ")
                )
            }
            Step::RemoveFile { path } => write!(formatter, "remove {path} (no longer needed)"),
            Step::RequestStore { data_dir, .. } => write!(
                formatter,
                "let the server create a new, empty store if {data_dir} has none"
            ),
            Step::ReloadServer => formatter.write_str("reload the server's settings, without a restart"),
            Step::ResetTimer { timer } => {
                write!(formatter, "reset {timer}, so that it waits for its next scheduled time")
            }
            Step::ReloadManager => formatter.write_str("reload systemd's units"),
            Step::UnitCommand { unit, action, .. } => write!(formatter, "{} {unit}", action.verb()),
            Step::WaitUntilServing { client, timeout } => {
                write!(
                    formatter,
                    "wait until {client} responds (at most {} s)",
                    timeout.as_secs()
                )
            }
        }
    }
}

/// A change that `bootstrap` or `apply` makes once the member serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FinalStep {
    StartSigner,
    RecordMember,
    UpdatePeerUrls(Vec<String>),
    /// With the changes in words.
    SetClients(Vec<String>),
    EnableAuthentication,
    FinishFirstBoot,
    ProtectAdoptedMember,
}

impl FinalStep {
    pub(crate) fn phase_and_action(&self) -> (&'static str, &'static str) {
        match self {
            FinalStep::StartSigner => ("pki", "start-signer"),
            FinalStep::RecordMember => ("members", "record-member"),
            FinalStep::UpdatePeerUrls(_) => ("members", "update-peer-urls"),
            FinalStep::SetClients(_) => (single_host::PHASE, "set-clients"),
            FinalStep::EnableAuthentication => (single_host::PHASE, "enable-authentication"),
            FinalStep::FinishFirstBoot => ("files", "finish-first-boot"),
            FinalStep::ProtectAdoptedMember => ("adopt", "protect-member"),
        }
    }
}

impl fmt::Display for FinalStep {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FinalStep::StartSigner => formatter.write_str("start the signer, if other hosts need certificates"),
            FinalStep::RecordMember => formatter.write_str("record this host's membership"),
            FinalStep::UpdatePeerUrls(urls) => {
                write!(
                    formatter,
                    "set this member's peer URLs in the cluster to {}, unless it has them",
                    urls.join(", ")
                )
            }
            FinalStep::SetClients(changes) => formatter.write_str(&changes.join("; ")),
            FinalStep::EnableAuthentication => formatter.write_str("enable authentication, with the user root"),
            FinalStep::FinishFirstBoot => formatter.write_str("mark the first boot of this image as done"),
            FinalStep::ProtectAdoptedMember => formatter
                .write_str("protect this member from the installer, the purge and the runbooks of the etcd that it has replaced, and keep that etcd's dependencies and network filter"),
        }
    }
}
