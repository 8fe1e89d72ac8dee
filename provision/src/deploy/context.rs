//! What every command for a whole cluster starts with: its file, its options, and the connections to its hosts.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;

use super::remote::{ControlDir, HeldSession, LONG_LIMIT, Package, Progress, Remote, Script, Session};
use super::secrets::SecretsDir;
use super::{ClusterFile, DeployError, HostEntry};
use crate::client::parallel_map;
use crate::clock;
use crate::command::CommandError;
use crate::config::TimeSpan;
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::output::{Output, StepLine, StepStatus};

pub(crate) const STAGING_DIR: &str = "/var/cache/holdfast-deploy";
pub(crate) const DEFAULT_WAIT: TimeSpan = TimeSpan::from_secs(5 * 60);
pub(crate) const DEFAULT_TRIAL: TimeSpan = TimeSpan::from_secs(10 * 60);
/// How long a command without `--wait` waits for a running `deploy`.
pub(crate) const LOCK_TIMEOUT: TimeSpan = TimeSpan::from_secs(10 * 60);

#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// Whether the run may change hosts. It then waits for other such runs, and excludes them.
    pub(crate) takes_locks: bool,
    pub(crate) packages: PackageUse,
    /// The hosts of the file that are left alone.
    pub(crate) skip: Vec<String>,
    /// How long each step waits for locks and for healthy members.
    pub(crate) wait: TimeSpan,
    /// A host that takes longer for one request has failed.
    pub(crate) time_limit: Duration,
    pub(crate) upgrade: UpgradeOptions,
    /// Whether the operator has confirmed that no other tool controls the etcd that is adopted.
    pub(crate) is_unmanaged: bool,
}

/// What a run does with `deploy.packages`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PackageUse {
    /// The hosts keep their version.
    None,
    Install,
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
    session: Arc<Session>,
}

impl Options {
    /// For a run that changes no host.
    pub(crate) fn reading() -> Options {
        Options {
            takes_locks: false,
            packages: PackageUse::None,
            skip: Vec::new(),
            wait: DEFAULT_WAIT,
            time_limit: LONG_LIMIT,
            upgrade: UpgradeOptions {
                trial: DEFAULT_TRIAL,
                may_downgrade: false,
                may_repeat: false,
            },
            is_unmanaged: false,
        }
    }

    /// For a run that changes hosts, but not their version.
    pub(crate) fn changing() -> Options {
        Options {
            takes_locks: true,
            ..Options::reading()
        }
    }
}

/// Reads a cluster's file.
pub(crate) fn read_file(global: &GlobalArguments, path: &Path) -> Result<ClusterFile, CommandError> {
    let is_local = global.config != Path::new(crate::paths::CONFIG_FILE);
    if is_local || global.root.is_some() || global.profile.is_some() {
        let text = "--config, --root and --profile are for one host; a cluster has all settings in its file";
        return Err(CommandError::Usage(text.to_owned()));
    }
    Ok(ClusterFile::read(path)?)
}

impl<'a> Context<'a> {
    /// Prepares the connections, for a command that handles the failure of each host itself.
    pub(crate) fn new(file: ClusterFile, options: Options, output: &'a Output) -> Result<Context<'a>, DeployError> {
        let control = ControlDir::create(file.ssh_config.clone())
            .map_err(|error| DeployError::new(Exit::Failed, format!("cannot create a directory in /tmp: {error}")))?;
        let session = Arc::new(Session {
            control,
            lock_timeout: options.takes_locks.then_some(options.wait.as_duration()),
            time_limit: options.time_limit,
            // A run without locks must not touch the files of one that has them.
            staging_dir: if options.takes_locks {
                STAGING_DIR.to_owned()
            } else {
                format!("{STAGING_DIR}.{}", clock::unix_time().as_nanos())
            },
        });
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
            session,
        })
    }

    /// Logs in to all hosts, and chooses their packages. A run that changes them waits until no other does.
    pub(crate) fn open(file: ClusterFile, options: Options, output: &'a Output) -> Result<Context<'a>, DeployError> {
        let mut context = Context::new(file, options, output)?;
        let packages = context.read_packages()?;
        context.on_all("connect", |remote, progress| {
            progress("logging in");
            remote.probe(&packages)
        })?;
        context.refuse_same_machine()?;
        // The other run may have installed a package.
        if context.options.takes_locks && context.lock_run()? {
            context.on_all("connect", |remote, _| remote.probe(&packages))?;
        }
        Ok(context)
    }

    fn read_packages(&self) -> Result<Vec<Package>, DeployError> {
        match self.options.packages {
            PackageUse::None => Ok(Vec::new()),
            PackageUse::Install => DeployError::collect(self.file.packages.iter().map(|path| Package::read(path))),
        }
    }

    fn refuse_same_machine(&self) -> Result<(), DeployError> {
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

    /// Returns whether it has waited for another run.
    fn lock_run(&mut self) -> Result<bool, DeployError> {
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
                    let text = "another run is still working on this cluster; try again later, or with a longer --wait";
                    return Err(remote.error(Exit::Deferred, text));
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
        work: impl Fn(&Arc<Remote>, Progress<'_>) -> Result<T, DeployError> + Sync,
    ) -> Result<Vec<T>, DeployError> {
        let table = self.output.progress_table(phase);
        DeployError::collect(parallel_map(&self.remotes, |remote| {
            let row = table.row(remote.name());
            work(remote, &|text| row.show(text))
        }))
    }

    /// Removes the unpacked packages. A failed run leaves them for the next one.
    pub(crate) fn remove_staged_files(&self) {
        parallel_map(&self.remotes, |remote| {
            // The files are only a cache.
            let _ = remote.run(&Script::Remove(std::slice::from_ref(&self.session.staging_dir)));
        });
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

    /// Prints a warning that concerns no single host.
    pub(crate) fn warn(&self, phase: &str, text: &str) {
        self.output.log(StepStatus::Warning, phase, text, json!({}));
    }
}
