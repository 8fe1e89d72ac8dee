//! What every command for a whole cluster starts with: its file, its options, and the connections to its hosts.

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;

use super::secrets::SecretsDir;
use super::{image_defaults, read_only};
use crate::client::parallel_map;
use crate::clock;
use crate::cluster_file::{ClusterFile, HostEntry};
use crate::command::locks::Lock;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{TimeSpan, quorum};
use crate::diagnosis::{Condition, Member, Observation};
use crate::exit_code::Exit;
use crate::host::records::deployed;
use crate::output::{Output, StepLine, StepStatus};
use crate::remote::{Format, HeldSession, LONG_LIMIT, Package, Presence, Progress, Remote, Session};
use crate::version;

pub(crate) const DEFAULT_WAIT: TimeSpan = TimeSpan::from_secs(5 * 60);
pub(crate) const DEFAULT_TRIAL: TimeSpan = TimeSpan::from_secs(10 * 60);
/// How long a command without `--wait` waits for a running `deploy`.
pub(crate) const LOCK_TIMEOUT: TimeSpan = TimeSpan::from_secs(10 * 60);

#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// Whether the run may change hosts. It then waits for other such runs, and excludes them.
    pub(crate) takes_locks: bool,
    /// Whether the run uses the login for `cluster.read_only_keys`.
    pub(crate) is_read_only: bool,
    pub(crate) packages: PackageUse,
    pub(crate) absent_hosts: AbsentHosts,
    /// The hosts of the file that are left alone.
    pub(crate) skip: Vec<String>,
    /// How long each step waits for locks and for healthy members.
    pub(crate) wait: TimeSpan,
    /// A host that takes longer for one request has failed.
    pub(crate) time_limit: Duration,
    pub(crate) upgrade: UpgradeOptions,
    /// Whether the operator has confirmed that no other tool controls the etcd that is adopted.
    pub(crate) is_unmanaged: bool,
    /// Whether an older package is also refused on a host without data. Only `deploy` has the flag that allows it, and
    /// a recovery must not stop at such a host.
    pub(crate) protects_images: bool,
    /// Whether this machine gets certificates for itself and the applications, and may get the CA's key.
    pub(crate) keeps_credentials: bool,
}

/// What a run does with `deploy.packages`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PackageUse {
    /// The hosts keep their version.
    None,
    /// Only the hosts without Holdfast, or with an earlier release, get the package.
    WhereMissing,
    Install,
}

/// Which hosts a run can do without.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AbsentHosts {
    None,
    /// Those without Holdfast, for which the run has no package.
    Bare,
    /// Also those to which ssh cannot log in.
    BareOrUnreachable,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct UpgradeOptions {
    /// How long a new version may take to become healthy.
    pub(crate) trial: TimeSpan,
    pub(crate) may_downgrade: bool,
    /// Whether a version that was rolled back is tried again.
    pub(crate) may_repeat: bool,
}

pub(crate) struct Context<'a> {
    pub(crate) file: ClusterFile,
    pub(crate) options: Options,
    pub(crate) secrets: SecretsDir,
    pub(crate) output: &'a Output,
    pub(crate) start_time: Instant,
    /// The number of steps that may have changed a host.
    changes: AtomicUsize,
    /// Dropped before the connections.
    run_locks: Vec<HeldSession>,
    /// The hosts of this run, in the order of the file.
    pub(crate) remotes: Vec<Arc<Remote>>,
    /// The names of the hosts that the run does without, as [`Options::absent_hosts`] allows.
    pub(crate) absent: Vec<String>,
    /// What is known about those hosts, for the diagnosis.
    pub(crate) absent_members: Vec<Member>,
    /// Why the packages of the file cannot be used. The hosts then keep their version.
    pub(crate) package_error: Option<CommandError>,
    /// In a read-only run: the hosts that have no such login yet, and are skipped.
    pub(crate) new_hosts: Vec<String>,
    /// In a read-only run: the settings with secrets, which the hosts do not show.
    pub(crate) hidden_keys: Vec<String>,
    session: Arc<Session>,
}

impl Options {
    /// For a run that changes no host.
    pub(crate) fn reading() -> Options {
        Options {
            takes_locks: false,
            is_read_only: false,
            packages: PackageUse::None,
            absent_hosts: AbsentHosts::None,
            skip: Vec::new(),
            wait: DEFAULT_WAIT,
            time_limit: LONG_LIMIT,
            upgrade: UpgradeOptions {
                trial: DEFAULT_TRIAL,
                may_downgrade: false,
                may_repeat: false,
            },
            is_unmanaged: false,
            protects_images: false,
            keeps_credentials: true,
        }
    }

    /// Whether a package or credentials that this machine lacks can stop the run. They never stop a recovery.
    pub(crate) fn needs_local_files(&self) -> bool {
        self.packages == PackageUse::Install && self.absent_hosts == AbsentHosts::None
    }

    /// For a run that changes hosts, but not their version.
    pub(crate) fn changing() -> Options {
        Options {
            takes_locks: true,
            ..Options::reading()
        }
    }
}

impl<'a> Context<'a> {
    /// Prepares the connections, for a command that handles the failure of each host itself.
    pub(crate) fn new(
        mut file: ClusterFile,
        options: Options,
        output: &'a Output,
    ) -> Result<Context<'a>, CommandError> {
        let lock_timeout = options.takes_locks.then_some(options.wait.as_duration());
        let mut session = Session::new(file.ssh_config.clone(), lock_timeout, options.time_limit)?;
        let mut hidden_keys = Vec::new();
        if options.is_read_only {
            session = session.with_read_only_login();
            hidden_keys = read_only::hide_secrets(&mut file);
        }

        let session = Arc::new(session);
        let remotes = file
            .hosts
            .iter()
            .filter(|entry| !options.skip.contains(&entry.name.to_string()))
            .map(|entry| Arc::new(Remote::new(entry.clone(), &session)))
            .collect();
        Ok(Context {
            secrets: SecretsDir::beside(&file.path),
            file,
            options,
            output,
            start_time: clock::now(),
            changes: AtomicUsize::new(0),
            run_locks: Vec::new(),
            remotes,
            absent: Vec::new(),
            absent_members: Vec::new(),
            package_error: None,
            new_hosts: Vec::new(),
            hidden_keys,
            session,
        })
    }

    /// Logs in to all hosts, and chooses their packages. A run that changes them waits until no other does.
    pub(crate) fn open(file: ClusterFile, options: Options, output: &'a Output) -> Result<Context<'a>, CommandError> {
        let mut context = Context::new(file, options, output)?;
        let packages = context.read_packages().unwrap_or_else(|error| {
            context.package_error = Some(error);
            Vec::new()
        });
        if let Some(other) = packages.iter().find(|package| package.version != packages[0].version) {
            let text = format!(
                "deploy.packages has different versions: {} and {}",
                packages[0].version, other.version
            );
            context.warn("package", &text);
        }

        context.log_in(&packages)?;
        context.refuse_same_machine()?;
        // The other run may have installed a package.
        if context.lock_run()? {
            context.on_all("connect", |remote, _| remote.refresh())?;
        }
        context.require_own_release()?;
        image_defaults::apply(&mut context)?;
        Ok(context)
    }

    fn log_in(&mut self, packages: &[Package]) -> Result<(), CommandError> {
        let mut probes = self.on_all("connect", |remote, progress| {
            progress("logging in");
            let keeps_version = self.options.packages == PackageUse::WhereMissing;
            let mut probe = remote.probe(if keeps_version { &[] } else { packages });
            let machine = remote.machine();
            let is_outdated = machine
                .other_release()
                .is_some_and(|its| version::is_older(its, version::current()));
            if keeps_version && (machine.presence == Presence::Bare || is_outdated) {
                probe = remote.probe(packages);
            }
            Ok((remote.clone(), probe))
        })?;
        if self.options.is_read_only {
            self.new_hosts = read_only::new_hosts(&probes, &self.file)?;
            self.options.skip.extend_from_slice(&self.new_hosts);
            probes.retain(|(remote, _)| !self.new_hosts.iter().any(|name| name == remote.name()));
        } else if self.options.packages != PackageUse::None {
            // In this order, a host that can install both gets the Debian package.
            for format in [Format::Deb, Format::Tarball] {
                self.borrow_packages(format, &mut probes);
            }
        }

        self.remotes.clear();
        let mut failures = Vec::new();
        for (remote, probe) in &probes {
            match probe {
                Ok(()) => self.remotes.push(remote.clone()),
                Err(error) => failures.push((remote, error.clone())),
            }
        }
        let is_dispensable = |remote: &Remote| match remote.machine().presence {
            Presence::Bare => self.options.absent_hosts != AbsentHosts::None,
            Presence::Unreachable | Presence::Unknown => self.options.absent_hosts == AbsentHosts::BareOrUnreachable,
            Presence::Usable | Presence::Unsuitable => false,
        };
        if !self.remotes.is_empty() && failures.iter().all(|(remote, _)| is_dispensable(remote)) {
            for (remote, error) in failures {
                self.warn("connect", &format!("{error}. Continuing without this host"));
                self.absent.push(remote.name().to_owned());
                self.absent_members.push(member_without_report(remote, &error));
            }
            return Ok(());
        }
        let lacks_package = failures
            .iter()
            .any(|(remote, _)| remote.machine().presence == Presence::Bare);
        let errors = self
            .package_error
            .iter()
            .filter(|_| lacks_package)
            .cloned()
            .chain(failures.into_iter().map(|(_, error)| error));
        let mut error = match CommandError::collect(errors.map(Err::<(), _>)) {
            Ok(_) => CommandError::of_hosts(Exit::BadConfiguration, "all hosts are skipped"),
            Err(error) => error,
        };
        let unreachable = probes
            .iter()
            .filter(|(remote, _)| matches!(remote.machine().presence, Presence::Unreachable | Presence::Unknown));
        let unreachable: Vec<&str> = unreachable.map(|(remote, _)| remote.name()).collect();
        if !unreachable.is_empty() && !self.remotes.is_empty() {
            error = error.with_hints(self.advice_without(&unreachable));
        }
        Err(error)
    }

    /// Fails unless each host has this release, or gets it from the run's package.
    pub(crate) fn require_own_release(&self) -> Result<(), CommandError> {
        let hosts = CommandError::collect(self.remotes.iter().map(|remote| remote.require_own_release()));
        hosts.map(drop).map_err(|error| match &self.package_error {
            Some(package_error) => error.and(package_error.cause()),
            None => error,
        })
    }

    fn advice_without(&self, unreachable: &[&str]) -> Vec<Hint> {
        let (file, count) = (self.file_argument(), self.file.hosts.len());
        if count - unreachable.len() < quorum(count) {
            return vec![Hint::run(
                "for the state of the cluster",
                shell_command!["provision", "status", "--cluster", file],
            )];
        }
        let deploy_with =
            |flag| shell_command!["provision", "deploy", file].args(unreachable.iter().flat_map(|name| [flag, *name]));
        vec![
            Hint::run("to change only the other hosts", deploy_with("--skip")),
            Hint::run(
                "if a host is gone for good, delete it from the file, and run",
                deploy_with("--remove"),
            ),
        ]
    }

    /// Gives the hosts for which this machine has no package that of another host, and updates their `probes`.
    fn borrow_packages(&self, format: Format, probes: &mut [(Arc<Remote>, Result<(), CommandError>)]) {
        for lender in &self.remotes {
            let machine = lender.machine();
            let is_borrower = |remote: &Arc<Remote>| remote.machine().wants(format, &machine.architecture);
            if machine.installed != Some(format) || !self.remotes.iter().any(is_borrower) {
                continue;
            }

            match lender.fetch_installed_package(format) {
                Ok(package) => {
                    let text = format!(
                        "copied its package of version {}, for the hosts without one",
                        package.version
                    );
                    self.show(StepStatus::Ok, lender.name(), "package", &text);
                    for (remote, probe) in probes.iter_mut().filter(|(remote, _)| is_borrower(remote)) {
                        *probe = remote.probe(std::slice::from_ref(&package));
                    }
                }
                Err(error) => self.warn("package", &error.to_string()),
            }
        }
    }

    /// The path of the cluster's file, as a word of a hinted command.
    pub(crate) fn file_argument(&self) -> String {
        self.file.path.display().to_string()
    }

    fn read_packages(&self) -> Result<Vec<Package>, CommandError> {
        match self.options.packages {
            PackageUse::None => Ok(Vec::new()),
            // The job that deploys may have a package that this one lacks, and a later `provision`.
            _ if self.options.is_read_only => {
                let present = self.file.packages.iter().filter(|path| path.exists());
                let mut packages = CommandError::collect(present.map(|path| Package::read(path)))?;
                let own = version::release(version::current());
                packages.retain(|package| !version::is_older(own, version::release(&package.version)));
                CommandError::collect(packages.into_iter().map(of_own_release))
            }
            PackageUse::WhereMissing | PackageUse::Install => {
                let read = |path: &PathBuf| Package::read(path).and_then(of_own_release);
                CommandError::collect(self.file.packages.iter().map(read))
            }
        }
    }

    fn refuse_same_machine(&self) -> Result<(), CommandError> {
        for (position, remote) in self.remotes.iter().enumerate() {
            let is_same = |other: &&Arc<Remote>| other.machine().boot == remote.machine().boot;
            if let Some(other) = self.remotes[..position].iter().find(is_same) {
                let text = format!(
                    "{} is the same machine as {} ({}); correct its address or ssh destination",
                    remote.entry.ssh, other.entry.name, other.entry.ssh
                );
                return Err(remote.error(Exit::BadConfiguration, &text));
            }
        }
        Ok(())
    }

    /// Excludes the other runs, if this one changes hosts. Returns whether it has waited for one.
    fn lock_run(&mut self) -> Result<bool, CommandError> {
        if !self.options.takes_locks {
            return Ok(false);
        }
        Lock::Deploy.assert_declared();
        let has_waited = Cell::new(false);
        let on_wait = |line: &str| {
            if !has_waited.replace(true) {
                self.output.progress(line);
            }
        };
        // All runs take the locks in the same order, whatever that of their files.
        let mut remotes = Vec::from_iter(&self.remotes);
        remotes.sort_by_key(|remote| remote.machine().boot);
        for remote in remotes {
            match remote.lock_run(self.options.wait.as_duration(), &on_wait)? {
                Some(session) => self.run_locks.push(session),
                None if has_waited.get() => {
                    let text = "another run is still working on this cluster";
                    return Err(remote
                        .error(Exit::Deferred, text)
                        .hint(Hint::text("try again later, or with a longer --wait")));
                }
                None => return Err(remote.error(Exit::Failed, "cannot lock /run/provision/run.lock")),
            }
        }
        Ok(has_waited.get())
    }

    /// Prepares the connection to a host that is not part of the run.
    pub(crate) fn remote_for(&self, entry: HostEntry) -> Remote {
        Remote::new(entry, &self.session)
    }

    /// Runs `work` for all hosts in parallel, and reports every host on which it fails.
    pub(crate) fn on_all<T: Send>(
        &self,
        phase: &str,
        work: impl Fn(&Arc<Remote>, Progress<'_>) -> Result<T, CommandError> + Sync,
    ) -> Result<Vec<T>, CommandError> {
        let table = self.output.progress_table(phase);
        CommandError::collect(parallel_map(&self.remotes, |remote| {
            let row = table.row(remote.name());
            work(remote, &|text| row.show(text))
        }))
    }

    /// Removes the unpacked packages. A failed run leaves them for the next one.
    pub(crate) fn remove_staged_files(&self) {
        parallel_map(&self.remotes, |remote| remote.remove_staged_files());
    }

    /// Whether the run only brings members back, and does not deploy the file.
    pub(crate) fn keeps_settings(&self) -> bool {
        self.remotes.iter().any(|remote| remote.entry.keeps_settings)
    }

    pub(crate) fn changes(&self) -> usize {
        self.changes.load(Ordering::Relaxed)
    }

    pub(crate) fn count_change(&self) {
        self.changes.fetch_add(1, Ordering::Relaxed);
    }

    /// Prints a line about the host `name`.
    pub(crate) fn show(&self, status: StepStatus, name: &str, phase: &str, text: &str) {
        self.show_timed(status, name, phase, text, None);
    }

    pub(crate) fn show_timed(
        &self,
        status: StepStatus,
        name: &str,
        phase: &str,
        text: &str,
        elapsed: Option<Duration>,
    ) {
        self.output.step(&StepLine {
            status,
            phase,
            detail: &format!("{name}: {text}"),
            elapsed,
            facts: json!({ "host": name }),
        });
    }

    /// Prints each text once, with the names of all its hosts. JSON has an event for each host.
    pub(crate) fn show_once<'n>(
        &self,
        status: StepStatus,
        phase: &str,
        lines: impl IntoIterator<Item = (&'n str, String)>,
    ) {
        let mut groups: Vec<(Vec<&str>, String)> = Vec::new();
        for (name, text) in lines {
            match groups
                .iter_mut()
                .find(|(_, other)| *other == text && !self.output.is_json())
            {
                Some((names, _)) => names.push(name),
                None => groups.push((vec![name], text)),
            }
        }
        for (names, text) in groups {
            self.show(status, &names.join(", "), phase, &text);
        }
    }

    /// Prints a warning that concerns no single host.
    pub(crate) fn warn(&self, phase: &str, text: &str) {
        self.output.log(StepStatus::Warning, phase, text, json!({}));
    }
}

pub(super) fn of_own_release(package: Package) -> Result<Package, CommandError> {
    let (own, its) = (version::release(version::current()), version::release(&package.version));
    if its == own {
        return Ok(package);
    }

    let path = package.path.display();
    let cause = format!("deploy.packages: {path} is of release {its}, but this provision is of release {own}");
    let go_back = Hint::run(
        "to go back",
        shell_command!["provision", "deploy", deployed::file_argument(), "--downgrade"],
    );
    Err(CommandError::of_hosts(Exit::RefusedForSafety, cause)
        .hint(Hint::text(format!(
            "name a package of release {own}, or use the provision of release {its}"
        )))
        .with_hints(version::is_older(its, own).then_some(go_back)))
}

/// The member of a host whose state could not be read because of `error`.
pub(crate) fn member_without_report(remote: &Remote, error: &CommandError) -> Member {
    let condition = match remote.machine().presence {
        Presence::Bare => return Member::observed(remote.name(), Observation::default()),
        Presence::Unreachable => Condition::Unreachable,
        Presence::Unknown | Presence::Unsuitable | Presence::Usable => Condition::Unknown(error.cause().to_string()),
    };
    Member {
        host_error: Some((Exit::Unhealthy, error.cause().to_string())),
        ..Member::unobserved(remote.name(), condition, Some(remote.login()))
    }
}
