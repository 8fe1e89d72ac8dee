//! What is known about a host before its `provision` can run.

use std::collections::BTreeMap;

use super::Package;
use crate::command::{CommandError, Hint, shell_command};

/// How far the last probe has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Presence {
    /// There was no probe, or the login has failed.
    #[default]
    Unknown,
    Unreachable,
    /// The host has no Holdfast, and the run has no package for it.
    Bare,
    /// The host has Holdfast, or gets it from the run's package.
    Usable,
    /// The host cannot run Holdfast as root.
    Unsuitable,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Machine {
    pub(crate) presence: Presence,
    /// Identifies the machine until its next boot.
    pub(crate) boot: String,
    pub(super) needs_sudo: bool,
    /// The package for this host, if the run has any.
    pub(crate) package: Option<Package>,
    /// Whether the host has other binaries than those of `package`.
    pub(crate) needs_install: bool,
    /// Whether `apt-mark hold` keeps the installed package.
    pub(crate) is_package_held: bool,
    /// Whether dpkg has installed its binaries, so that it can give another host the package.
    pub(crate) is_packaged: bool,
}

impl Machine {
    /// Reads the output of `probe.sh` on the ssh destination `login`.
    ///
    /// # Errors
    /// When `provision` cannot run there as root.
    pub(super) fn parse(output: &str, login: &str, packages: &[Package]) -> Result<Machine, CommandError> {
        let facts: BTreeMap<&str, &str> = output.lines().filter_map(|it| it.split_once('=')).collect();
        let fact = |name: &str| facts.get(name).copied().unwrap_or_default();
        let architecture = fact("architecture");
        let package = packages.iter().find(|it| it.architecture == architecture);
        if fact("uid") != "0" && fact("sudo") != "ok" {
            return Err(CommandError::bad_configuration(format!(
                "{login} is not root and cannot use sudo without a password ({})",
                fact("sudo")
            ))
            .hint(Hint::text(
                "log in as root, or allow the user in /etc/sudoers.d: USER ALL=(ALL) NOPASSWD: ALL",
            )));
        }
        if fact("systemd").is_empty() {
            return Err(CommandError::bad_configuration("it does not run systemd")
                .hint(Hint::text("use a Debian or Ubuntu host")));
        }
        if !packages.is_empty() && architecture.is_empty() {
            let text = "it has no dpkg";
            return Err(CommandError::bad_configuration(text).hint(Hint::text(
                "use a Debian or Ubuntu host, or install Holdfast there yourself and leave deploy.packages empty",
            )));
        }
        if !packages.is_empty() && package.is_none() {
            return Err(CommandError::bad_configuration(format!(
                "its architecture is {architecture}, which no package in deploy.packages has"
            ))
            .hint(Hint::run(
                "build a package on such a machine, and add it there",
                shell_command!["make", "deb"],
            )));
        }
        // Hosts from an image have the binaries without a package.
        let is_broken = !["", "installed", "not-installed"].contains(&fact("package"));
        let is_bare = package.is_none() && fact("provision").is_empty();
        Ok(Machine {
            presence: if is_bare { Presence::Bare } else { Presence::Usable },
            boot: fact("boot").to_owned(),
            needs_sudo: fact("uid") != "0",
            needs_install: package.is_some_and(|it| is_broken || it.binaries != [fact("holdfast"), fact("provision")]),
            is_package_held: fact("selection") == "hold",
            is_packaged: fact("package") == "installed",
            package: package.cloned(),
        })
    }
}
