//! The requests to a host's `provision`, and their command lines.
//!
//! The host may run an earlier release, so a request adds a newer flag only where it needs one.

use std::fmt;

use super::ssh::Input;
use crate::config::TimeSpan;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Request<'a> {
    Inspect,
    Plan,
    Check {
        settings_only: bool,
    },
    Adopt {
        wait: TimeSpan,
        pause: Option<TimeSpan>,
        is_unmanaged: bool,
        data_dir: Option<&'a str>,
    },
    Bootstrap {
        wait: TimeSpan,
        is_checked: bool,
        overwrites: bool,
    },
    /// Without `wait`, the host does not take the cluster's lock.
    Apply {
        wait: Option<TimeSpan>,
        overwrites: bool,
    },
    Join {
        is_checked: bool,
    },
    /// Replaces the host's own member.
    Replace {
        name: &'a str,
        is_checked: bool,
    },
    /// Removes the member of another host, which has lost its data.
    RemoveLost(&'a str),
    Remove(&'a str),
    TryServer {
        binary: &'a str,
        wait: TimeSpan,
        trial: TimeSpan,
        is_downgrade: bool,
        is_repeated: bool,
    },
    /// Points the unit to the installed binary, without a restart.
    UseInstalledServer,
    /// With the wanted clients as JSON.
    SetClients(&'a str),
    InitCa,
    RenewCertificates,
    ReplaceKeys,
    StartRotation,
    AdvanceRotation,
    /// Backs up the member at this client URL.
    CreateBackupOf(&'a str),
    CreateBackup {
        is_local: bool,
    },
    ListLocalBackups,
    ListBucket,
    /// Records that the store was created empty on purpose.
    KeepNewStore,
    /// The command line of the operator, or of a step of a recovery.
    Forwarded(&'a [String]),
}

impl<'a> Request<'a> {
    /// Whether the command gets the configuration from the cluster's file, instead of the one that the host has.
    pub(super) fn uses_staged_config(self) -> bool {
        !matches!(
            self,
            Request::Adopt { .. }
                | Request::RemoveLost(_)
                | Request::Remove(_)
                | Request::TryServer { .. }
                | Request::UseInstalledServer
                | Request::RenewCertificates
                | Request::ReplaceKeys
                | Request::StartRotation
                | Request::AdvanceRotation
                | Request::CreateBackupOf(_)
                | Request::CreateBackup { .. }
                | Request::ListBucket
        )
    }

    /// Whether the command makes its configuration that of the host.
    pub(super) fn applies_config(self) -> bool {
        matches!(
            self,
            Request::Bootstrap { .. }
                | Request::Apply { .. }
                | Request::Join { .. }
                | Request::Replace { .. }
                | Request::RemoveLost(_)
        )
    }

    pub(super) fn input(self) -> Input<'a> {
        match self {
            Request::SetClients(text) => Input::Text(text),
            _ => Input::None,
        }
    }

    pub(super) fn arguments(self) -> Vec<String> {
        let line = match self {
            Request::Inspect => Line::new("inspect"),
            Request::Plan => Line::new("plan"),
            Request::Check { settings_only } => Line::new("check").switch("--settings-only", settings_only),
            Request::Adopt {
                wait,
                pause,
                is_unmanaged,
                data_dir,
            } => Line::new("adopt --yes")
                .values("--data-dir", data_dir)
                .values("--wait", [wait])
                .values("--pause", pause)
                .switch("--unmanaged", is_unmanaged),
            Request::Bootstrap {
                wait,
                is_checked,
                overwrites,
            } => Line::new("bootstrap")
                .values("--wait", [wait])
                .switch("--checked", is_checked)
                .switch("--overwrite-drift", overwrites),
            Request::Apply { wait, overwrites } => Line::new("apply")
                .values("--wait", wait)
                .switch("--now", wait.is_none())
                .switch("--overwrite-drift", overwrites),
            Request::Join { is_checked } => Line::new("join").switch("--checked", is_checked),
            Request::Replace { name, is_checked } => Line::new("replace --yes")
                .switch("--checked", is_checked)
                .word("--")
                .word(name),
            Request::RemoveLost(name) => Line::new("replace --yes --").word(name),
            Request::Remove(name) => Line::new("remove --yes --").word(name),
            Request::TryServer {
                binary,
                wait,
                trial,
                is_downgrade,
                is_repeated,
            } => Line::new("upgrade --rolling")
                .word(binary)
                .values("--wait", [wait])
                .values("--trial", [trial])
                .switch("--downgrade", is_downgrade)
                .switch("--again", is_repeated),
            Request::UseInstalledServer => Line::new("upgrade"),
            Request::SetClients(_) => Line::new("set-clients"),
            Request::InitCa => Line::new("pki init"),
            Request::RenewCertificates => Line::new("pki renew"),
            Request::ReplaceKeys => Line::new("pki renew --new-keys"),
            Request::StartRotation => Line::new("pki rotate-ca --start-with-new-keys"),
            Request::AdvanceRotation => Line::new("pki rotate-ca --wait=0s"),
            Request::CreateBackupOf(url) => Line::new("backup create").values("--endpoint", [url]),
            Request::CreateBackup { is_local } => Line::new("backup create").switch("--local", is_local),
            Request::ListLocalBackups => Line::new("backup list"),
            Request::ListBucket => Line::new("backup list --remote"),
            Request::KeepNewStore => Line::new("recovery-step keep-new-store"),
            Request::Forwarded(arguments) => Line(arguments.to_vec()),
        };
        line.0
    }
}

impl fmt::Display for Request<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "provision {}", self.arguments().join(" "))
    }
}

struct Line(Vec<String>);

impl Line {
    fn new(words: &'static str) -> Line {
        Line(words.split(' ').map(str::to_owned).collect())
    }

    fn word(mut self, word: &str) -> Line {
        self.0.push(word.to_owned());
        self
    }

    fn switch(self, flag: &str, is_on: bool) -> Line {
        if is_on { self.word(flag) } else { self }
    }

    fn values(mut self, flag: &str, values: impl IntoIterator<Item = impl fmt::Display>) -> Line {
        self.0.extend(values.into_iter().map(|value| format!("{flag}={value}")));
        self
    }
}
