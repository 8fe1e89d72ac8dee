//! Finds and installs security updates with apt.

use std::time::{Duration, UNIX_EPOCH};

use provision_base::package_manager::{APT_GET, PackageManager};
use provision_base::subprocess::{CommandOutput, Subprocess, SubprocessError};

use super::OsUpdateError;
use crate::clock;

const LISTS_DIR: &str = "/var/lib/apt/lists";
/// dpkg's journal, which is empty unless dpkg runs or was interrupted.
const DPKG_JOURNAL: &str = "/var/lib/dpkg/updates";
/// The end of the name of every security suite: `stable-security`, `noble-security`, `jammy-infra-security`.
const SECURITY_SUFFIX: &str = "-security";
/// Makes apt prefer the version in a security suite, also if another suite has a newer one.
const PREFER_SECURITY: &str = "--target-release=/-security$/";
/// Even a simulation writes apt's caches and the log of its planner. Without the caches it takes several seconds.
pub(crate) const WITHOUT_WRITES: [&str; 3] = [
    "-oDir::Cache::pkgcache=",
    "-oDir::Cache::srcpkgcache=",
    "-oDir::Log::Planner=",
];
/// The packages that only `provision upgrade` and the operator may change.
const OWN_PACKAGES: [&str; 2] = ["holdfast", "holdfast-image"];
const INSTALL: [&str; 7] = [
    "install",
    "--yes",
    "--only-upgrade",
    "--no-install-recommends",
    "--option=Dpkg::Options::=--force-confdef",
    "--option=Dpkg::Options::=--force-confold",
    PREFER_SECURITY,
];
/// No questions, and no restarts of services by needrestart.
const UNATTENDED: [(&str, &str); 5] = [
    ("DEBIAN_FRONTEND", "noninteractive"),
    ("UCF_FORCE_CONFFOLD", "1"),
    ("APT_LISTCHANGES_FRONTEND", "none"),
    ("NEEDRESTART_MODE", "l"),
    ("NEEDRESTART_SUSPEND", "1"),
];
/// The time limit of a run of apt or dpkg; enough for a year of updates on a slow host.
pub(crate) const RUN_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long to wait for another run of apt or dpkg, such as that of unattended-upgrades.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(900);
const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How apt and dpkg report that another process holds one of their locks.
const LOCK_MESSAGES: [&str; 2] = ["Could not get lock", "locked by another process"];

/// One step of a simulated run of apt.
#[derive(Debug, PartialEq, Eq)]
struct Change {
    package: String,
    kind: ChangeKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChangeKind {
    SecurityUpgrade,
    OtherUpgrade,
    Install,
    Remove,
}

pub(crate) fn is_installed() -> bool {
    PackageManager::local() == PackageManager::Apt
}

/// Downloads the package lists. Without `Error-Mode`, apt exits with 0 if a mirror is unreachable.
pub(crate) fn refresh() -> Result<(), OsUpdateError> {
    let arguments = ["update", "--option=APT::Update::Error-Mode=any"];
    run_unattended(APT_GET, &arguments, LOCK_TIMEOUT).map_err(OsUpdateError::Refresh)
}

/// When the newest list of a security suite was published, in Unix seconds; `None` if there is no such list.
pub(crate) fn security_lists_date() -> Option<u64> {
    let is_security_release = |name: &str| {
        let suite = name.strip_suffix("_InRelease").or(name.strip_suffix("_Release"));
        suite.is_some_and(|suite| suite.ends_with(SECURITY_SUFFIX))
    };
    let entries = std::fs::read_dir(LISTS_DIR).ok()?.flatten();
    entries
        .filter(|entry| is_security_release(&entry.file_name().to_string_lossy()))
        .filter_map(|entry| entry.path().metadata().ok()?.modified().ok())
        .filter_map(|time| Some(time.duration_since(UNIX_EPOCH).ok()?.as_secs()))
        .max()
}

/// The installed packages that have a security update in the present lists. Needs no network, lock or privileges.
pub(crate) fn pending(options: &[&str], timeout: Duration) -> Result<Vec<String>, OsUpdateError> {
    let changes = simulate(&[options, &["dist-upgrade", PREFER_SECURITY][..]].concat(), timeout)?;
    let wanted = |change: &Change| change.kind == ChangeKind::SecurityUpgrade && !change.is_own();
    let changes = changes.into_iter().filter(wanted);
    Ok(changes.map(|change| change.package).collect())
}

/// The pending updates and the packages that they pull in, such as a new kernel.
///
/// # Errors
/// Also when the updates need the removal of a package, or a change of Holdfast's packages.
pub(crate) fn resolve() -> Result<Update, OsUpdateError> {
    let requested = pending(&[], RUN_TIMEOUT)?;
    let packages = if requested.is_empty() {
        Vec::new()
    } else {
        permitted(simulate(&install_arguments(&requested), RUN_TIMEOUT)?)?
    };
    Ok(Update { requested, packages })
}

/// A set of security updates that apt can install.
#[derive(Debug, Default)]
pub(crate) struct Update {
    /// The packages to name on apt's command line. Dependencies are left out, so that they count as automatically
    /// installed.
    requested: Vec<String>,
    /// All packages that will be installed or upgraded.
    pub(crate) packages: Vec<String>,
}

impl Update {
    pub(crate) fn download(&self) -> Result<(), OsUpdateError> {
        self.run("--download-only", LOCK_TIMEOUT)
    }

    pub(crate) fn install(&self, lock_timeout: Duration) -> Result<(), OsUpdateError> {
        // apt marks the packages on its command line as manually installed, so `autoremove` would keep them forever.
        let query = Subprocess::new("apt-mark").arg("showauto");
        let automatic = query.args(&self.requested).run()?.stdout_text();
        self.run("--no-remove", lock_timeout)?;
        if !automatic.is_empty() {
            let arguments: Vec<_> = ["auto"].into_iter().chain(automatic.lines()).collect();
            run_unattended("apt-mark", &arguments, LOCK_TIMEOUT)?;
        }
        Ok(())
    }

    fn run(&self, option: &str, lock_timeout: Duration) -> Result<(), OsUpdateError> {
        if self.requested.is_empty() {
            return Ok(());
        }
        let mut arguments = install_arguments(&self.requested);
        arguments.push(option);
        Ok(run_unattended(APT_GET, &arguments, lock_timeout)?)
    }
}

fn install_arguments(packages: &[String]) -> Vec<&str> {
    let packages = packages.iter().map(String::as_str);
    INSTALL.into_iter().chain(packages).collect()
}

/// Whether a run of dpkg was interrupted, or is still going on.
pub(crate) fn is_interrupted() -> Result<bool, OsUpdateError> {
    let is_record = |name: &str| name.bytes().all(|byte| byte.is_ascii_digit());
    let has_journal = std::fs::read_dir(DPKG_JOURNAL)
        .into_iter()
        .flatten()
        .flatten()
        .any(|entry| is_record(&entry.file_name().to_string_lossy()));
    Ok(has_journal || !unfinished_packages()?.is_empty())
}

/// Completes an interrupted run of dpkg.
pub(crate) fn repair(lock_timeout: Duration) -> Result<(), OsUpdateError> {
    let deadline = clock::Deadline::within(lock_timeout);
    let configure = ["--force-confdef", "--force-confold", "--configure", "--pending"];
    // dpkg fails if a package or its dependency is only partly unpacked. apt then installs it, or reports the error.
    if run_unattended("dpkg", &configure, lock_timeout).is_err() || !unfinished_packages()?.is_empty() {
        let mut arguments = install_arguments(&[]);
        arguments.push("--fix-broken");
        permitted(simulate(&arguments, RUN_TIMEOUT)?)?;
        arguments.push("--no-remove");
        run_unattended(APT_GET, &arguments, deadline.remaining())?;
    }
    match unfinished_packages()? {
        left if left.is_empty() => Ok(()),
        left => Err(OsUpdateError::Unfinished(left.join(", "))),
    }
}

fn unfinished_packages() -> Result<Vec<String>, OsUpdateError> {
    let format = "--showformat=${db:Status-Status} ${Package}\\n";
    let query = Subprocess::new("dpkg-query").args(["--show", format]);
    Ok(parse_unfinished(&query.run()?.stdout_text()))
}

fn parse_unfinished(output: &str) -> Vec<String> {
    output
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter(|(state, _)| !["installed", "config-files", "not-installed"].contains(state))
        .map(|(_, package)| package.to_owned())
        .collect()
}

/// Runs apt or dpkg, and waits while another process holds one of their locks. apt's own `DPkg::Lock::Timeout` covers
/// neither the lists nor dpkg itself.
fn run_unattended(program: &str, arguments: &[&str], lock_timeout: Duration) -> Result<(), SubprocessError> {
    // In a session of its own, dpkg receives neither the terminal's hangup nor Ctrl-C.
    let command = Subprocess::new("setsid")
        .args(["--wait", program])
        .args(arguments)
        .envs(UNATTENDED)
        .timeout(RUN_TIMEOUT);
    let deadline = clock::now() + lock_timeout;
    loop {
        let output = command.clone().run_unchecked()?;
        if output.status.success() {
            return Ok(());
        }
        if !is_locked(&output) || clock::now() >= deadline {
            return Err(output.into_error());
        }
        std::thread::sleep(LOCK_POLL_INTERVAL);
    }
}

fn is_locked(output: &CommandOutput) -> bool {
    LOCK_MESSAGES.iter().any(|message| output.stderr.contains(message))
}

fn simulate(arguments: &[&str], timeout: Duration) -> Result<Vec<Change>, OsUpdateError> {
    let command = Subprocess::new(APT_GET).arg("--simulate").args(arguments);
    let output = command.timeout(timeout).run_unchecked()?;
    match output.status.code() {
        Some(0) => Ok(output.stdout_text().lines().filter_map(Change::parse).collect()),
        _ if output.stderr.contains("invalid for APT::Default-Release") => Err(OsUpdateError::NoSecuritySource),
        _ => Err(output.into_error().into()),
    }
}

/// The names of the changed packages, unless one of the changes is forbidden.
fn permitted(changes: Vec<Change>) -> Result<Vec<String>, OsUpdateError> {
    let check = |change: Change| {
        let verb = match change.kind {
            ChangeKind::Remove => "remove",
            _ if change.is_own() => "change",
            _ => return Ok(change.package),
        };
        let what = format!("{verb} the package {}", change.package);
        Err(OsUpdateError::ForbiddenChange(what))
    };
    changes.into_iter().map(check).collect()
}

impl Change {
    /// Parses a line of `apt-get --simulate`: `Inst NAME [OLD] (NEW LABEL:VERSION/SUITE, ... [ARCH])` or `Remv NAME`.
    fn parse(line: &str) -> Option<Change> {
        let (action, rest) = line.split_once(' ')?;
        let (package, details) = rest.split_once(' ').unwrap_or((rest, ""));
        let is_security = || {
            let origins = details.split_once('(').map_or("", |(_, origins)| origins);
            origins
                .split([' ', ','])
                .skip(1)
                .any(|word| word.ends_with(SECURITY_SUFFIX))
        };
        let kind = match action {
            "Remv" | "Purg" => ChangeKind::Remove,
            "Inst" if !details.starts_with('[') => ChangeKind::Install,
            "Inst" if is_security() => ChangeKind::SecurityUpgrade,
            "Inst" => ChangeKind::OtherUpgrade,
            _ => return None,
        };
        let package = package.to_owned();
        Some(Change { package, kind })
    }

    fn is_own(&self) -> bool {
        OWN_PACKAGES.contains(&self.package.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::ChangeKind::{Install, OtherUpgrade, Remove, SecurityUpgrade};
    use super::*;

    #[test]
    fn simulated_changes_are_classified_by_suite() {
        let check = |line: &str, expected: Option<(&str, ChangeKind)>| {
            let change = Change::parse(line);
            let found = change.as_ref().map(|it| (it.package.as_str(), it.kind));
            assert_eq!(found, expected, "{line}");
        };
        check(
            "Inst zlib1g [1:1.2-1] (1:1.2-1+deb12u1 Debian-Security:12/oldstable-security [amd64]) []",
            Some(("zlib1g", SecurityUpgrade)),
        );
        check(
            "Inst libc6:i386 [2.39-0] (2.39-1 Ubuntu:24.04/noble-security, Ubuntu:24.04/noble-updates [i386])",
            Some(("libc6:i386", SecurityUpgrade)),
        );
        check(
            "Inst mod-security [1-security] (2-security Debian:12.15/oldstable [all]) [mod-security:amd64 ]",
            Some(("mod-security", OtherUpgrade)),
        );
        check(
            "Inst linux-image-6.1.0-40-amd64 (6.1.153-1 Debian-Security:12/stable-security [amd64])",
            Some(("linux-image-6.1.0-40-amd64", Install)),
        );
        check("Remv chrony [4.3-2]", Some(("chrony", Remove)));
        check("Conf zlib1g (1 Debian:12/stable-security [amd64])", None);
        check("Reading package lists...", None);
    }

    #[test]
    fn removals_and_changes_of_holdfast_are_refused() {
        let check = |output: &str| permitted(output.lines().filter_map(Change::parse).collect());
        let upgrade = "Inst a [1] (2 D:12/stable-security [all])\nInst b (1 D:12/stable [all])\n";
        assert_eq!(check(upgrade).expect("permitted"), ["a", "b"]);
        for (line, words) in [
            ("Remv chrony [4]", "remove the package chrony"),
            ("Inst holdfast [1] (2 x [all])", "change the package holdfast"),
        ] {
            let error = check(&format!("{upgrade}{line}")).expect_err(line);
            assert!(error.to_string().contains(words), "{error}");
        }
    }

    #[test]
    fn packages_between_states_are_unfinished() {
        let output = "installed a\nunpacked b\nconfig-files c\nhalf-configured d\ntriggers-pending e\n";
        assert_eq!(parse_unfinished(output), ["b", "d", "e"]);
    }
}
