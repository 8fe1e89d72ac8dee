//! Decides how the build of the base system becomes root, which it must be to give the image's files their owners.

use std::fs;
use std::path::{Path, PathBuf};

use nix::unistd::{User, geteuid};
use provision_base::hint::Hint;
use provision_base::shell_command;

use super::sources::{AptSources, root_only_apt_file};
use super::user_namespace::{SUBORDINATE_IDS, UserNamespace};
use crate::description::BaseSystem;
use crate::support::error::ImageError;
use crate::support::programs::first_file;

/// The sysctls that restrict user namespaces, each with the value that does so and one that does not. The first is the
/// default of Ubuntu from 24.04 on.
const RESTRICTIONS: [(&str, &str, &str); 3] = [
    ("kernel.apparmor_restrict_unprivileged_userns", "1", "0"),
    ("kernel.unprivileged_userns_clone", "0", "1"),
    ("user.max_user_namespaces", "0", "15000"),
];

#[derive(Debug, PartialEq)]
pub(super) enum Privileges {
    /// This process is root.
    Root,
    UserNamespace,
    Sudo(Obstacle),
}

/// Why the base system cannot be built in a user namespace.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("the package uidmap is not installed")]
    NoUidmap,
    #[error("{file} has no range of {SUBORDINATE_IDS} IDs for {user}")]
    NoSubordinateIds { file: &'static str, user: String },
    #[error("the sysctl {name} restricts user namespaces")]
    Restricted { name: &'static str, allowing: &'static str },
    /// The message of the trial, whose cause is none of the above.
    #[error("a user namespace cannot be set up: {0}")]
    Other(String),
    #[error("only root can read {}, which the build may need to reach its mirror", .0.display())]
    RootOnlyAptFile(PathBuf),
}

impl Obstacle {
    pub(super) fn remedy(&self) -> Hint {
        const PURPOSE: &str = "to build without sudo, let an administrator";
        let run = |command| Hint::run(format!("{PURPOSE} run"), command);
        match self {
            Self::NoUidmap => run(shell_command!["apt", "install", "uidmap"]),
            Self::Restricted { name, allowing } => run(shell_command!["sysctl", format!("{name}={allowing}")]),
            Self::NoSubordinateIds { user, .. } => Hint::text(format!(
                "{PURPOSE} give {user} an unused range, with the options --add-subuids and --add-subgids of usermod"
            )),
            Self::RootOnlyAptFile(file) => Hint::text(format!("{PURPOSE} make {} readable for you", file.display())),
            Self::Other(_) => Hint::text(
                "known causes are a container, another primary group than the account's (as after newgrp), and a first \
                 range in /etc/subuid with fewer than 65536 IDs",
            ),
        }
    }
}

impl Privileges {
    pub(super) fn for_building(system: &BaseSystem) -> Result<Self, ImageError> {
        let obstacle = || namespace_obstacle().or_else(|| mirror_obstacle(system));
        Self::choose(geteuid().is_root(), obstacle, is_installed("sudo"))
    }

    /// Whether sudo permits the build shows only when it runs, because a rule may allow just that one command.
    fn choose(is_root: bool, obstacle: impl FnOnce() -> Option<Obstacle>, has_sudo: bool) -> Result<Self, ImageError> {
        if is_root {
            return Ok(Self::Root);
        }
        match obstacle() {
            None => Ok(Self::UserNamespace),
            Some(obstacle) if has_sudo => Ok(Self::Sudo(obstacle)),
            Some(obstacle) => {
                let reason = obstacle.to_string();
                Err(ImageError::NeedsRoot { reason }.hint(obstacle.remedy()))
            }
        }
    }
}

fn is_installed(program: &str) -> bool {
    first_file(&[], program).is_some()
}

/// A trial decides, because no list of settings covers seccomp, security modules and directory services. The settings
/// only explain its failure.
fn namespace_obstacle() -> Option<Obstacle> {
    let message = UserNamespace::try_out().err()?.to_string();
    let uid = geteuid();
    let name = User::from_uid(uid).ok().flatten().map(|user| user.name);
    let host = Host {
        root: Path::new("/"),
        has_uidmap: is_installed("newuidmap"),
        user: name.unwrap_or_else(|| uid.to_string()),
        uid: uid.to_string(),
    };
    Some(host.known_obstacle().unwrap_or(Obstacle::Other(message)))
}

/// Root of a user namespace cannot read the files that apt keeps for the real root.
fn mirror_obstacle(system: &BaseSystem) -> Option<Obstacle> {
    // Without that file, the build could silently use another mirror than the host.
    if system.mirror.is_none()
        && let Some(file) = root_only_apt_file("sources.list")
    {
        return Some(Obstacle::RootOnlyAptFile(file));
    }

    // Most passwords are for other archives than the mirror, such as Ubuntu Pro's, so a trial decides here too.
    let file = root_only_apt_file("auth.conf").or_else(|| root_only_apt_file("apt.conf"))?;
    let sources = AptSources::new(&system.suite, system.mirror.as_ref());
    let is_reachable = sources.is_ok_and(|sources| sources.is_reachable(&system.suite));
    (!is_reachable).then_some(Obstacle::RootOnlyAptFile(file))
}

/// The build host, as far as it explains why a user gets no namespace.
struct Host<'a> {
    root: &'a Path,
    has_uidmap: bool,
    user: String,
    uid: String,
}

impl Host<'_> {
    fn known_obstacle(&self) -> Option<Obstacle> {
        // A restriction comes first: its administrator may not want to lift it, and then nothing else helps.
        for (name, restricting, allowing) in RESTRICTIONS {
            if self.read(&format!("/proc/sys/{}", name.replace('.', "/"))).trim() == restricting {
                return Some(Obstacle::Restricted { name, allowing });
            }
        }
        if !self.has_uidmap {
            return Some(Obstacle::NoUidmap);
        }
        let file = ["/etc/subuid", "/etc/subgid"]
            .into_iter()
            .find(|file| !self.has_range_in(file))?;
        let user = self.user.clone();
        Some(Obstacle::NoSubordinateIds { file, user })
    }

    /// A line is `USER:FIRST:COUNT`, with the user's name or ID.
    fn has_range_in(&self, file: &str) -> bool {
        self.read(file).lines().any(|line| {
            let [owner, _, count] = line.split(':').collect::<Vec<_>>()[..] else {
                return false;
            };
            let is_own = owner == self.user || owner == self.uid;
            is_own && count.parse::<u32>().is_ok_and(|count| count >= SUBORDINATE_IDS)
        })
    }

    /// Empty if the user cannot read the file, as it is for `unshare`.
    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.root.join(&file[1..])).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use provision_base::hint::with_hints;

    use super::*;

    #[test]
    fn sudo_is_used_only_if_the_user_is_not_root_and_gets_no_namespace() {
        for has_sudo in [false, true] {
            let as_root = Privileges::choose(true, || panic!("root needs no trial"), has_sudo);
            assert_eq!(as_root.unwrap(), Privileges::Root);
            let as_user = Privileges::choose(false, || None, has_sudo);
            assert_eq!(as_user.unwrap(), Privileges::UserNamespace);
        }
        let hindered = Privileges::choose(false, || Some(Obstacle::NoUidmap), true);
        assert_eq!(hindered.unwrap(), Privileges::Sudo(Obstacle::NoUidmap));
    }

    #[test]
    fn error_without_namespace_and_sudo_names_the_cause_and_its_remedy() {
        let error = Privileges::choose(false, || Some(Obstacle::NoUidmap), false).unwrap_err();
        let text = with_hints(&error, &error.hints());
        for part in ["uidmap is not installed", "sudo is not installed", "apt install uidmap"] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn failed_trial_is_explained_by_the_settings_of_the_host() {
        const APPARMOR: &str = "proc/sys/kernel/apparmor_restrict_unprivileged_userns";
        const LIMIT: &str = "proc/sys/user/max_user_namespaces";
        const NO_UIDS: Option<&str> = Some("/etc/subuid has no range of 65536 IDs for ann");
        let explain = |has_uidmap, file: &str, content: &str| {
            let dir = tempfile::tempdir().unwrap();
            let range = "bob:100000:65536\nann:165536:65536\n";
            for (name, text) in [("etc/subuid", range), ("etc/subgid", range), (file, content)] {
                let path = dir.path().join(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            let host = Host {
                root: dir.path(),
                has_uidmap,
                user: "ann".to_owned(),
                uid: "1001".to_owned(),
            };
            host.known_obstacle().map(|obstacle| obstacle.to_string())
        };

        let apparmor = Some("the sysctl kernel.apparmor_restrict_unprivileged_userns restricts user namespaces");
        let limit = Some("the sysctl user.max_user_namespaces restricts user namespaces");
        let no_gids = Some("/etc/subgid has no range of 65536 IDs for ann");
        for (has_uidmap, file, content, expected) in [
            (true, APPARMOR, "0\n", None),
            (true, APPARMOR, "1\n", apparmor),
            (false, APPARMOR, "1\n", apparmor),
            (false, APPARMOR, "0\n", Some("the package uidmap is not installed")),
            (true, LIMIT, "0\n", limit),
            (true, LIMIT, "1000\n", None),
            (true, "etc/subuid", "1001:100000:65536\n", None),
            (true, "etc/subuid", "anna:100000:65536\n", NO_UIDS),
            (true, "etc/subuid", "ann:100000:1000\n", NO_UIDS),
            (true, "etc/subuid", "ann\n\n", NO_UIDS),
            (true, "etc/subgid", "", no_gids),
        ] {
            let explained = explain(has_uidmap, file, content);
            assert_eq!(explained.as_deref(), expected, "{file}: {content}");
        }
    }
}
