//! Security updates of the operating system: finding and installing them, whether they need a reboot, and the
//! maintenance window.

pub(crate) mod apt;
pub(crate) mod kernel_fallback;
pub(crate) mod reboot_reason;
pub(crate) mod window;

use provision_base::subprocess::SubprocessError;

use crate::command::{Failure, Hint, shell_command};

/// Why updates could not be found or installed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OsUpdateError {
    #[error(transparent)]
    Child(#[from] SubprocessError),
    #[error("this host has no apt; only Debian and Ubuntu can be updated")]
    NoApt,
    #[error("only root can update the operating system")]
    NotRoot,
    #[error("cannot refresh the package lists, so pending updates are unknown: {0}")]
    Refresh(SubprocessError),
    #[error("apt has no source of security updates")]
    NoSecuritySource,
    #[error("apt would also {0}, which update-os never does")]
    ForbiddenChange(String),
    #[error("dpkg has not finished installing {0}")]
    Unfinished(String),
    #[error("cannot find the maintenance window in the output of systemd-analyze calendar: {0}")]
    Calendar(String),
}

impl Failure for OsUpdateError {
    fn hints(&self) -> Vec<Hint> {
        match self {
            OsUpdateError::NoApt => vec![Hint::text("update and reboot the hosts yourself, one at a time")],
            OsUpdateError::NotRoot => vec![Hint::text("run the command with sudo")],
            OsUpdateError::Refresh(_) => vec![Hint::text("check the network and the sources in /etc/apt")],
            OsUpdateError::NoSecuritySource => vec![Hint::text(
                "add the suite CODENAME-security, such as bookworm-security, in /etc/apt/sources.list.d",
            )],
            OsUpdateError::ForbiddenChange(_) => vec![Hint::text(
                "resolve that by hand with apt-get, then run the command again",
            )],
            OsUpdateError::Unfinished(_) => vec![Hint::run("see", shell_command!["dpkg", "--audit"])],
            _ => Vec::new(),
        }
    }
}
