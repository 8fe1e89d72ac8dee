//! The connections to all hosts of a cluster's file, and the commands that run there.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use serde_json::json;

use super::ssh::HeldSession;
use crate::client::parallel_map;
use crate::clock;
use crate::command::CommandError;
use crate::deploy::outcome::{Outcome, exit_for, failure_text};
use crate::deploy::{ClusterFile, ControlDir, DeployError, HostEntry, HostState, Input, Package, Reply, Ssh};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::state::Sha256Hex;
use crate::output::{Output, PROGRESS_VARIABLE, StepLine, StepStatus};

/// The time limit for a script that does little work, or installs the package.
pub(crate) const SHORT_LIMIT: Duration = Duration::from_secs(20 * 60);
/// The time limit for a command that has its own timeouts, and may back up or copy a large database.
pub(crate) const LONG_LIMIT: Duration = Duration::from_secs(6 * 3600);
/// How long commands other than `deploy` wait for a step of a running `deploy`.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const INSTALLED_PROVISION: &str = "/usr/bin/provision";
/// Packages are unpacked here, so that their `provision` can check a host before anything is installed.
pub(crate) const STAGING_DIR: &str = "/var/cache/holdfast-deploy";

/// Prints the facts that are needed before `provision` can run. Needs no privileges.
const PROBE: &str = r#"
    echo "uid=$(id -u)";
    if [ "$(id -u)" != 0 ]; then echo "sudo=$(sudo -n sh -c 'echo ok' 2>&1 | tail -n 1)"; fi;
    echo "boot=$(cat /proc/sys/kernel/random/boot_id) $(uname -n)";
    if [ -d /run/systemd/system ]; then echo systemd=yes; fi;
    echo "architecture=$(dpkg --print-architecture 2>/dev/null)";
    echo "package=$(dpkg-query --show --showformat='${db:Status-Status}' holdfast 2>/dev/null)";
    echo "selection=$(dpkg-query --show --showformat='${db:Status-Want}' holdfast 2>/dev/null)";
    for name in holdfast provision; do echo "$name=$(md5sum 2>/dev/null <"/usr/bin/$name" | cut -c -32)"; done 2>/dev/null"#;
/// Precedes each script of `deploy`. A command of an interrupted run keeps this lock until it ends, so the next run
/// sees its complete effect.
const LOCK: &str = r#"
    mkdir -p /run/provision; exec 9>/run/provision/deploy.lock;
    if ! flock -n 9; then
        echo "Waiting for a command of another run of provision deploy" >&2;
        flock -w "$lock_seconds" 9 || { echo "another run of provision deploy is still working here; try again later, or with a longer --wait" >&2; exit 5; };
    fi;"#;
/// Holds the lock of a whole run, until the operator's machine closes the session or is silent for five minutes.
const LOCK_RUN: &str = r#"
    mkdir -p /run/provision; exec 8>/run/provision/run.lock;
    if ! flock -n 8; then echo "Waiting for another run on this cluster to finish"; flock -w "$1" 8; fi;
    echo held; while [ -n "$(timeout 300 head -c 1)" ]; do :; done"#;
const IS_STAGED: &str = r#"if [ -d "$1" ]; then echo yes; fi"#;
const STAGE_PACKAGE: &str = r#"
    rm -rf "$1.part"; mkdir -p "$1.part"; cat >"$1.part/holdfast.deb";
    echo "$2  $1.part/holdfast.deb" | sha256sum --check --quiet >&2;
    dpkg-deb --extract "$1.part/holdfast.deb" "$1.part/root";
    if [ ! -x "$1.part/root/usr/bin/provision" ]; then
        echo "programs in ${1%/*} cannot be run; mount its file system without noexec" >&2; exit 1;
    fi;
    "$1.part/root/usr/bin/provision" --version >/dev/null;
    sync -f "$1.part"; rm -rf "$1"; mv "$1.part" "$1""#;
const STAGE_CONFIG: &str = r#"
    mkdir -p /run/provision; umask 077; cat >"$1.$$";
    echo "$2  $1.$$" | sha256sum --check --quiet >&2; mv "$1.$$" "$1""#;
const REMOVE_STAGED: &str = r#"rm -rf "$1""#;
const RUN: &str = r#"exec env "$@""#;

/// The hosts of a file, in its order.
pub(crate) struct Fleet<'a> {
    pub(crate) file: &'a ClusterFile,
    run_locks: Vec<HeldSession>,
    pub(crate) hosts: Vec<Remote<'a>>,
    /// Dropped after the connections.
    _control: ControlDir,
}

/// A host on which commands run as root.
pub(crate) struct Remote<'a> {
    pub(crate) entry: &'a HostEntry,
    ssh: Ssh,
    /// How long a script waits for those of other runs; `None` if it only reads, and does not wait.
    lock_timeout: Option<Duration>,
    /// No script may take longer than this, whatever its own limit.
    time_limit: Duration,
    /// Identifies the machine until its next boot.
    pub(crate) boot: String,
    /// The package for this host, if the file has any.
    pub(crate) package: Option<Package>,
    pub(crate) needs_install: bool,
    pub(crate) is_package_held: bool,
    /// The staged configuration.
    config: Option<StagedConfig>,
    staging_dir: String,
}

#[derive(PartialEq)]
struct StagedConfig {
    path: String,
    text: String,
}

/// Receives the progress of a command.
pub(crate) type Progress<'a> = &'a dyn Fn(&str);

/// Reads a cluster's file.
pub(crate) fn read_file(global: &GlobalArguments, path: &Path) -> Result<ClusterFile, CommandError> {
    let is_local = global.config != Path::new(crate::paths::CONFIG_FILE);
    if is_local || global.root.is_some() || global.profile.is_some() {
        let text = "--config, --root and --profile are for one host; a cluster has all settings in its file";
        return Err(CommandError::Usage(text.to_owned()));
    }
    Ok(ClusterFile::read(path)?)
}

impl<'a> Fleet<'a> {
    /// Prepares the connections.
    pub(crate) fn new(file: &'a ClusterFile, lock_timeout: Option<Duration>) -> Result<Fleet<'a>, DeployError> {
        let control = ControlDir::create()
            .map_err(|error| DeployError::new(Exit::Failed, format!("cannot create a directory in /tmp: {error}")))?;
        // A run without locks must not touch the files of one that has them.
        let staging_dir = match lock_timeout {
            Some(_) => STAGING_DIR.to_owned(),
            None => format!("{STAGING_DIR}.{}", clock::unix_time().as_nanos()),
        };
        let remote = |(number, entry): (usize, &'a HostEntry)| Remote {
            entry,
            ssh: control.ssh(number, &entry.ssh, file.ssh_config.as_deref()),
            lock_timeout,
            time_limit: LONG_LIMIT,
            boot: String::new(),
            package: None,
            needs_install: false,
            is_package_held: false,
            config: None,
            staging_dir: staging_dir.clone(),
        };
        Ok(Fleet {
            file,
            hosts: file.hosts.iter().enumerate().map(remote).collect(),
            run_locks: Vec::new(),
            _control: control,
        })
    }

    /// Gives up on a host after `limit` for each script, for commands that never take longer.
    pub(crate) fn with_time_limit(mut self, limit: Duration) -> Fleet<'a> {
        for host in &mut self.hosts {
            host.time_limit = limit;
        }
        self
    }

    /// Logs in to all hosts, and waits until no other run changes them.
    pub(crate) fn connect(
        file: &'a ClusterFile,
        lock_timeout: Duration,
        output: &Output,
    ) -> Result<Fleet<'a>, DeployError> {
        Fleet::new(file, Some(lock_timeout))?.log_in(output)
    }

    /// Logs in, chooses the packages, and takes the locks of the run unless it only reads.
    pub(crate) fn log_in(mut self, output: &Output) -> Result<Fleet<'a>, DeployError> {
        let packages = DeployError::collect(self.file.packages.iter().map(|path| Package::read(path)))?;
        self.on_all("connect", output, |host, progress| {
            progress("logging in");
            host.probe(&packages)
        })?;
        for (position, host) in self.hosts.iter().enumerate() {
            if let Some(other) = self.hosts[..position].iter().find(|it| it.boot == host.boot) {
                let text = format!(
                    "{} is the same machine as {} ({}); correct its address or ssh destination",
                    host.entry.ssh, other.entry.name, other.entry.ssh
                );
                return Err(host.error(Exit::BadConfiguration, &text));
            }
        }
        if self.lock_run(output)? {
            self.on_all("connect", output, |host, _| host.probe(&packages))?;
        }
        Ok(self)
    }

    /// Returns whether it has waited for another run, which may have installed a package.
    fn lock_run(&mut self, output: &Output) -> Result<bool, DeployError> {
        let has_waited = Cell::new(false);
        let on_wait = |line: &str| {
            if !has_waited.replace(true) {
                output.progress(line);
            }
        };
        // All runs take the locks in the same order, whatever that of their files.
        let mut hosts = Vec::from_iter(&self.hosts);
        hosts.sort_by_key(|host| &host.boot);
        for host in hosts {
            let Some(timeout) = host.lock_timeout else { continue };
            let held = host.ssh.hold(LOCK_RUN, &[&timeout.as_secs().to_string()], &on_wait);
            match held.map_err(|error| host.error(Exit::Failed, &format!("cannot run ssh: {error}")))? {
                Some(session) => self.run_locks.push(session),
                None if has_waited.get() => {
                    return Err(host.error(
                        Exit::Deferred,
                        "another run is still working on this cluster; try again later, or with a longer --wait",
                    ));
                }
                None => return Err(host.error(Exit::Failed, "cannot lock /run/provision/run.lock")),
            }
        }
        Ok(has_waited.get())
    }

    /// Runs `work` for all hosts in parallel, and reports every host on which it fails.
    pub(crate) fn on_all<T: Send>(
        &mut self,
        phase: &str,
        output: &Output,
        work: impl Fn(&mut Remote<'a>, Progress<'_>) -> Result<T, DeployError> + Sync,
    ) -> Result<Vec<T>, DeployError> {
        let table = output.progress_table(phase);
        DeployError::collect(parallel_map(&mut self.hosts, |host| {
            let row = table.row(host.entry.name.as_str());
            work(host, &|text| row.show(text))
        }))
    }

    /// Removes the unpacked packages. A failed run leaves them for the next one.
    pub(crate) fn remove_staged_files(&self) {
        parallel_map(&self.hosts, |host| {
            // The files are only a cache.
            let _ = host.script(REMOVE_STAGED, &[&host.staging_dir], Input::None, &|_| {});
        });
    }
}

impl Remote<'_> {
    pub(crate) fn error(&self, exit: Exit, problem: &str) -> DeployError {
        DeployError::on(&self.entry.name, exit, problem)
    }

    /// Logs in, and verifies that `provision` can run as root.
    pub(crate) fn probe(&mut self, packages: &[Package]) -> Result<(), DeployError> {
        self.ssh.use_sudo = false;
        let reply = self
            .ssh
            .run(
                PROBE,
                &[],
                Input::None,
                SHORT_LIMIT.min(self.time_limit),
                &mut |_, _| {},
            )
            .map_err(|why| self.error(Exit::Failed, &why))?;
        let facts: BTreeMap<&str, &str> = reply.stdout.lines().filter_map(|it| it.split_once('=')).collect();
        let fact = |name: &str| facts.get(name).copied().unwrap_or_default();
        let architecture = fact("architecture");
        let package = packages.iter().find(|it| it.architecture == architecture);
        let problem = if fact("uid") != "0" && fact("sudo") != "ok" {
            format!(
                "{} is not root and cannot use sudo without a password ({}). Log in as root, or allow the user in /etc/sudoers.d: USER ALL=(ALL) NOPASSWD: ALL",
                self.entry.ssh,
                fact("sudo")
            )
        } else if fact("systemd").is_empty() {
            "it does not run systemd; use a Debian or Ubuntu host".to_owned()
        } else if packages.is_empty() && fact("provision").is_empty() {
            "Holdfast is not installed; name its package in deploy.packages, and run provision deploy".to_owned()
        } else if !packages.is_empty() && architecture.is_empty() {
            "it has no dpkg; use a Debian or Ubuntu host, or install Holdfast there yourself and leave deploy.packages empty".to_owned()
        } else if !packages.is_empty() && package.is_none() {
            format!(
                "its architecture is {architecture}, which no package in deploy.packages has; run make deb on such a machine, and add the result there"
            )
        } else {
            self.ssh.use_sudo = fact("uid") != "0";
            self.boot = fact("boot").to_owned();
            // Hosts from an image have the binaries without a package.
            let is_broken = !["", "installed", "not-installed"].contains(&fact("package"));
            self.needs_install =
                package.is_some_and(|it| is_broken || it.binaries != [fact("holdfast"), fact("provision")]);
            self.is_package_held = fact("selection") == "hold";
            self.package = package.cloned();
            return Ok(());
        };
        Err(self.error(Exit::BadConfiguration, &problem))
    }

    /// Probes the host again, which may have rebooted or got its package.
    pub(crate) fn refresh(&mut self) -> Result<(), DeployError> {
        let packages = Vec::from_iter(self.package.clone());
        self.probe(&packages)
    }

    pub(crate) fn download(&self, path: &str, to: &mut File) -> std::io::Result<()> {
        self.ssh.download(path, to)
    }

    pub(crate) fn disconnect(&self) {
        self.ssh.disconnect();
    }

    /// The directory of the unpacked package, while that is not installed.
    pub(crate) fn staged_package(&self) -> Option<String> {
        let package = self.package.as_ref().filter(|_| self.needs_install)?;
        Some(format!("{}/{}", self.staging_dir, &package.sha256.as_str()[..16]))
    }

    /// Copies the package to the host and unpacks it, unless it is installed or was copied before.
    pub(crate) fn stage_package(&self, progress: Progress<'_>) -> Result<(), DeployError> {
        let (Some(package), Some(dir)) = (&self.package, self.staged_package()) else {
            return Ok(());
        };
        if self.script(IS_STAGED, &[&dir], Input::None, progress)?.is_empty() {
            progress("copying the package");
            self.script(
                STAGE_PACKAGE,
                &[&dir, package.sha256.as_str()],
                Input::File(&package.path),
                progress,
            )?;
        }
        Ok(())
    }

    /// Copies a configuration to the host's `/run`, for [`Remote::provision`].
    pub(crate) fn stage_config(&mut self, text: &str) -> Result<(), DeployError> {
        let hash = Sha256Hex::of(text.as_bytes());
        let path = format!("/run/provision/deploy-{}.toml", &hash.as_str()[..16]);
        let config = StagedConfig {
            path,
            text: text.to_owned(),
        };
        if self.config.as_ref() != Some(&config) {
            self.copy_config(&config)?;
            self.config = Some(config);
        }
        Ok(())
    }

    fn copy_config(&self, config: &StagedConfig) -> Result<(), DeployError> {
        let hash = Sha256Hex::of(config.text.as_bytes());
        self.script(
            STAGE_CONFIG,
            &[&config.path, hash.as_str()],
            Input::Text(&config.text),
            &|_| {},
        )
        .map(drop)
    }

    fn run(
        &self,
        script: &str,
        arguments: &[&str],
        input: Input<'_>,
        limit: Duration,
        on_line: &mut dyn FnMut(&str, bool),
    ) -> Result<Reply, DeployError> {
        let lock = self
            .lock_timeout
            .map(|it| format!("lock_seconds={}; {LOCK}", it.as_secs()));
        let script = format!("{}{script}", lock.unwrap_or_default());
        let limit = limit.min(self.time_limit) + self.lock_timeout.unwrap_or_default();
        let reply = self.ssh.run(&script, arguments, input, limit, on_line);
        reply.map_err(|why| self.error(Exit::Failed, &why))
    }

    /// Runs a script that must succeed, and returns its standard output, which is never shown.
    pub(crate) fn script(
        &self,
        script: &str,
        arguments: &[&str],
        input: Input<'_>,
        progress: Progress<'_>,
    ) -> Result<String, DeployError> {
        let reply = self.run(script, arguments, input, SHORT_LIMIT, &mut |line, is_stderr| {
            if is_stderr && line.starts_with("Waiting") {
                progress(line);
            }
        })?;
        match reply.code {
            0 => Ok(reply.stdout),
            code => Err(self.error(exit_for(code), &failure_text(&reply))),
        }
    }

    /// The `provision` of the package that the host is going to have.
    pub(crate) fn program(&self) -> String {
        let root = self.staged_package().map(|dir| format!("{dir}/root"));
        format!("{}{INSTALLED_PROVISION}", root.unwrap_or_default())
    }

    /// Runs `provision` with its usual output. `on_line` gets each line of it as it arrives.
    pub(crate) fn provision_text(&self, arguments: &[&str], on_line: Progress<'_>) -> Result<Reply, DeployError> {
        let line = [&[INSTALLED_PROVISION], arguments].concat();
        self.run(RUN, &line, Input::None, LONG_LIMIT, &mut |line, _| on_line(line))
    }

    /// Runs `provision --json` with the staged configuration, if there is one.
    pub(crate) fn provision(
        &self,
        arguments: &[&str],
        input: Input<'_>,
        progress: Progress<'_>,
    ) -> Result<Outcome, DeployError> {
        let arguments: Vec<&str> = self
            .config
            .iter()
            .flat_map(|config| ["--config", &config.path])
            .chain(arguments.iter().copied())
            .collect();
        let outcome = self.provision_as_configured(&arguments, input, progress)?;
        match &self.config {
            // A reboot has emptied /run.
            Some(config)
                if outcome
                    .error
                    .starts_with(&format!("cannot read the configuration {}", config.path)) =>
            {
                self.copy_config(config)?;
                self.provision_as_configured(&arguments, input, progress)
            }
            _ => Ok(outcome),
        }
    }

    /// Runs `provision --json` with the host's present configuration.
    pub(crate) fn provision_as_configured(
        &self,
        arguments: &[&str],
        input: Input<'_>,
        progress: Progress<'_>,
    ) -> Result<Outcome, DeployError> {
        let (variable, program) = (format!("{PROGRESS_VARIABLE}=1"), self.program());
        let line = [&[&variable, &program, "--json"], arguments].concat();
        let mut has_failed = false;
        let reply = self.run(RUN, &line, input, LONG_LIMIT, &mut |line, is_stderr| {
            if is_stderr {
                has_failed |= line.starts_with("error:");
                if !has_failed {
                    progress(line);
                }
            }
        })?;
        Ok(Outcome::new(self.entry.name.as_str(), &reply))
    }

    pub(crate) fn inspect(&self, progress: Progress<'_>) -> Result<HostState, DeployError> {
        let outcome = self.provision(&["inspect"], Input::None, progress)?;
        outcome.require_command()?.success()?.result()
    }
}

/// Prints a line about the host `name`.
pub(crate) fn show(
    output: &Output,
    status: StepStatus,
    name: &str,
    phase: &str,
    text: &str,
    elapsed: Option<Duration>,
) {
    output.step(&StepLine {
        status,
        phase,
        detail: &format!("{name}: {text}"),
        elapsed,
        facts: json!({ "host": name }),
    });
}
