//! What is known about a host before its `provision` can run.

use std::collections::BTreeMap;

use provision_base::package_manager::PackageManager;

use super::{Format, Package};
use crate::command::{CommandError, Hint};
use crate::version;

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
    /// The version of the installed `provision`, if that runs.
    version: Option<String>,
    /// The package for this host, if the run has any.
    pub(crate) package: Option<Package>,
    /// Whether the host has other binaries than those of `package`.
    pub(crate) needs_install: bool,
    /// Whether `apt-mark hold` keeps the installed package.
    pub(crate) is_package_held: bool,
    /// The format of the package that is completely installed, which the host can give to another one.
    pub(crate) installed: Option<Format>,
    pub(crate) package_manager: PackageManager,
    /// Debian's name for it.
    pub(crate) architecture: String,
    /// The formats that the host can install, the preferred one first.
    formats: &'static [Format],
}

/// The output of `probe.sh`.
struct Facts<'a>(BTreeMap<&'a str, &'a str>);

impl Facts<'_> {
    fn get(&self, name: &str) -> &str {
        self.0.get(name).copied().unwrap_or_default()
    }

    fn architecture(&self) -> &str {
        match self.get("architecture") {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        }
    }

    fn package_manager(&self) -> PackageManager {
        if self.get("apt").is_empty() {
            PackageManager::Other
        } else {
            PackageManager::Apt
        }
    }

    /// A removed package counts until it is purged, because the purge would delete the member's configuration.
    fn is_managed_by_dpkg(&self) -> bool {
        !["", "not-installed"].contains(&self.get("package"))
    }

    /// The format of the host's package, and whether its installation is complete. Hosts from an image have the binaries
    /// without a package.
    fn installation(&self) -> Option<(Format, bool)> {
        if self.is_managed_by_dpkg() {
            return Some((Format::Deb, self.get("package") == "installed"));
        }
        self.0
            .get("tarball")
            .map(|state| (Format::Tarball, *state == "installed"))
    }

    fn formats(&self) -> &'static [Format] {
        match (self.installation(), self.package_manager()) {
            (Some((Format::Deb, _)), _) => &[Format::Deb],
            (_, PackageManager::Other) => &[Format::Tarball],
            (Some((Format::Tarball, _)), PackageManager::Apt) => &[Format::Tarball, Format::Deb],
            (None, PackageManager::Apt) => &[Format::Deb, Format::Tarball],
        }
    }

    /// The host's package; `None` only if there are no `packages`.
    fn choose<'p>(&self, packages: &'p [Package]) -> Result<Option<&'p Package>, CommandError> {
        let (formats, architecture) = (self.formats(), self.architecture());
        let runnable = || packages.iter().filter(|package| package.architecture == architecture);
        let chosen = formats
            .iter()
            .find_map(|format| runnable().find(|package| package.format == *format));
        if chosen.is_some() || packages.is_empty() {
            return Ok(chosen);
        }

        let cause = if runnable().next().is_none() {
            format!("its architecture is {architecture}, which no package in deploy.packages has")
        } else if self.is_managed_by_dpkg() {
            "dpkg manages its Holdfast, whose files a tarball must not replace".to_owned()
        } else {
            "it has no apt, so it cannot install a Debian package".to_owned()
        };
        let file = formats[0].file_name("VERSION", architecture);
        Err(CommandError::bad_configuration(cause).hint(Hint::text(format!("add {file} to deploy.packages"))))
    }

    /// Fails if the tarball cannot or must not be installed. For the Debian package, dpkg and apt decide that.
    fn check_tarball_obstacles(&self, login: &str) -> Result<(), CommandError> {
        let leave_empty = Hint::text("install Holdfast there by other means, and leave deploy.packages empty");
        let (cause, hint) = if let Some(owner) = self.0.get("owner") {
            (
                format!("the tarball would replace files of its package {owner}"),
                leave_empty,
            )
        } else if self.get("usr") == "ro" {
            ("its /usr is read-only".to_owned(), leave_empty)
        } else if let Some(program) = self.0.get("missing") {
            let install = Hint::text(self.package_manager().install_advice(program, program));
            (
                format!("it needs {program} to unpack the tarball"),
                install.on_host(login),
            )
        } else {
            return Ok(());
        };
        Err(CommandError::bad_configuration(cause).hint(hint))
    }
}

impl Machine {
    /// Reads the output of `probe.sh` on the ssh destination `login`.
    ///
    /// # Errors
    /// When `provision` cannot run there as root, or the host can install none of the `packages`.
    pub(super) fn parse(output: &str, login: &str, packages: &[Package]) -> Result<Machine, CommandError> {
        let facts = Facts(output.lines().filter_map(|line| line.split_once('=')).collect());
        let fact = |name: &str| facts.get(name);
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
                .hint(Hint::text("use a host that was booted with systemd")));
        }

        let package = facts.choose(packages)?;
        let (installed, is_broken) = match facts.installation() {
            Some((format, true)) => (Some(format), false),
            Some((_, false)) => (None, true),
            None => (None, false),
        };
        let needs_install =
            package.is_some_and(|package| is_broken || package.binaries != [fact("holdfast"), fact("provision")]);
        if needs_install && package.is_some_and(|package| package.format == Format::Tarball) {
            facts.check_tarball_obstacles(login)?;
        }

        let is_bare = package.is_none() && fact("provision").is_empty();
        Ok(Machine {
            presence: if is_bare { Presence::Bare } else { Presence::Usable },
            boot: fact("boot").to_owned(),
            needs_sudo: fact("uid") != "0",
            version: Some(version::from_output(fact("version")).to_owned()).filter(|version| !version.is_empty()),
            package: package.cloned(),
            needs_install,
            is_package_held: fact("selection") == "hold",
            installed,
            package_manager: facts.package_manager(),
            architecture: facts.architecture().to_owned(),
            formats: facts.formats(),
        })
    }

    /// The release of the installed `provision`, unless it is this one.
    pub(crate) fn other_release(&self) -> Option<&str> {
        let release = version::release(self.version.as_deref()?);
        (release != version::release(version::current())).then_some(release)
    }

    /// Whether the host has no Holdfast, and could install such a package.
    pub(crate) fn wants(&self, format: Format, architecture: &str) -> bool {
        self.presence == Presence::Bare && self.formats.contains(&format) && self.architecture == architecture
    }
}

#[cfg(test)]
mod tests {
    use super::Format::{Deb, Tarball};
    use super::*;
    use crate::host::records::state::Sha256Hex;

    /// The run has each of the `formats` for both architectures. `expected` is a part of the decision or of the error.
    #[track_caller]
    fn check(facts: &str, formats: &[Format], expected: &str) {
        let package = |format: Format, architecture: &str| Package {
            path: format.file_name("1", architecture).into(),
            format,
            version: "1".to_owned(),
            architecture: architecture.to_owned(),
            sha256: Sha256Hex::of(b""),
            binaries: vec!["new".to_owned(); 2],
        };
        let packages: Vec<Package> = formats
            .iter()
            .flat_map(|format| [package(*format, "amd64"), package(*format, "arm64")])
            .collect();
        let output = format!("uid=0 systemd=yes architecture=x86_64 {facts}").replace(' ', "\n");

        let found = match Machine::parse(&output, "db", &packages) {
            Ok(machine) if machine.needs_install => {
                format!("install {}", machine.package.expect("a package").path.display())
            }
            Ok(_) => "unchanged".to_owned(),
            Err(error) => format!("{} {:?}", error.cause(), error.hints()),
        };
        assert!(found.contains(expected), "{found}");
    }

    #[test]
    fn host_gets_package_of_its_format_and_architecture() {
        check("", &[Deb, Tarball], "install holdfast-1-linux-amd64");
        check(
            "architecture=aarch64",
            &[Deb, Tarball],
            "install holdfast-1-linux-arm64",
        );
        check(
            "apt=yes architecture=arm64",
            &[Tarball, Deb],
            "install holdfast_1_arm64",
        );
        check("apt=yes", &[Tarball], "install holdfast-1");
        check("apt=yes tarball=installed", &[Deb, Tarball], "install holdfast-1");
        check("apt=yes tarball=installed", &[Deb], "install holdfast_1");
        check("", &[Deb], "add holdfast-VERSION-linux-amd64.tar.gz");
        check("architecture=riscv64", &[Tarball], "its architecture is riscv64");
    }

    #[test]
    fn only_the_release_of_the_installed_provision_counts() {
        let other_release = |version: &str| {
            let output = format!("uid=0\nsystemd=yes\nprovision=sum\nversion={version}");
            let machine = Machine::parse(&output, "db", &[]).expect("a usable host");
            machine.other_release().map(str::to_owned)
        };
        let own = version::release(version::current());
        assert_eq!(other_release(&format!("provision {own}+1.gabc")), None);
        assert_eq!(other_release("provision 0.5.0+1.gabc").as_deref(), Some("0.5.0"));
        assert_eq!(other_release("provision 99.0.0").as_deref(), Some("99.0.0"));
    }

    #[test]
    fn tarball_never_replaces_files_of_a_package() {
        for state in ["installed", "half-configured", "config-files"] {
            check(
                &format!("apt=yes tarball=installed package={state}"),
                &[Tarball],
                "dpkg manages",
            );
        }
        check("owner=company-kv", &[Tarball], "files of its package company-kv");
    }

    #[test]
    fn unfinished_installation_is_repeated() {
        check("holdfast=new provision=new tarball=installed", &[Tarball], "unchanged");
        check(
            "holdfast=new provision=new tarball=unfinished",
            &[Tarball],
            "install holdfast-1",
        );
    }

    #[test]
    fn read_only_usr_matters_only_for_an_installation() {
        check("usr=ro", &[Tarball], "read-only");
        check("usr=ro holdfast=new provision=new", &[Tarball], "unchanged");
    }

    #[test]
    fn advice_names_debian_packages_only_where_there_is_apt() {
        check("missing=tar", &[Tarball], "on db: install tar");
        check(
            "missing=tar apt=yes",
            &[Tarball],
            "on db: install the Debian package tar",
        );
    }
}
