//! The transport to the hosts of a cluster's file. A [`Remote`] runs three kinds of work over [`ssh`]:
//!
//! - a [`request`] to a `provision` of this release, which is the installed one or that of a staged [`package`];
//! - a [`script`], which needs no `provision`, and so can probe a host and install the package;
//! - a [`public`] command, whose output is only shown.
//!
//! With the [`read_only`] login, it runs neither scripts nor public commands.

mod exchange;
mod package;
mod probe;
pub(crate) mod public;
pub(crate) mod read_only;
pub(crate) mod request;
mod script;
mod ssh;

pub(crate) use package::{Format, Package};
use probe::Machine;
pub(crate) use probe::Presence;
pub(crate) use script::{PROBE, Readers, Script};
pub(crate) use ssh::{HeldSession, Input, MARKER, Reply};

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::read_only::Query;
use self::ssh::{Call, ControlDir, Ssh, SshError};
use crate::backup::hash_file;
use crate::clock;
use crate::cluster_file::HostEntry;
use crate::command::{CommandError, Hint, ShellCommand, shell_command};
use crate::exit_code::Exit;
use crate::host::records::deployed;
use crate::host::records::state::Sha256Hex;
use crate::host::records::state_file;
use crate::paths::{IMAGE_LAYERS, TEXTFILE_DIR};

/// The time limit for a script that does little work, or installs the package.
pub(crate) const SHORT_LIMIT: Duration = Duration::from_secs(20 * 60);
/// The time limit for a command that has its own timeouts, and may back up or copy a large database.
pub(crate) const LONG_LIMIT: Duration = Duration::from_secs(6 * 3600);
pub(crate) const STAGING_DIR: &str = "/var/cache/holdfast-deploy";
const INSTALLED_PROVISION: &str = "/usr/bin/provision";
/// Removes a tarball that `deploy` has installed.
pub(crate) const UNINSTALLER: &str = "/usr/lib/holdfast/uninstall";

/// Receives the progress of a command.
pub(crate) type Progress<'a> = &'a dyn Fn(&str);

/// What the connections of one run have in common.
#[derive(Debug)]
pub(crate) struct Session {
    control: ControlDir,
    /// How long a script waits for those of other runs; `None` if this run only reads, and does not wait.
    lock_timeout: Option<Duration>,
    /// No script may take longer than this, whatever its own limit.
    time_limit: Duration,
    /// Packages are unpacked here, so that their `provision` can check a host before anything is installed.
    staging_dir: String,
    is_read_only: bool,
}

impl Session {
    pub(crate) fn new(
        ssh_config: Option<PathBuf>,
        lock_timeout: Option<Duration>,
        time_limit: Duration,
    ) -> Result<Session, CommandError> {
        let control = ControlDir::create(ssh_config).map_err(|error| {
            CommandError::of_hosts(Exit::Failed, format!("cannot create a directory in /tmp: {error}"))
        })?;
        Ok(Session {
            control,
            lock_timeout,
            time_limit,
            // A run without locks must not touch the files of one that has them.
            staging_dir: match lock_timeout {
                Some(_) => STAGING_DIR.to_owned(),
                None => format!("{STAGING_DIR}.{}", clock::unix_time().as_nanos()),
            },
            is_read_only: false,
        })
    }

    pub(crate) fn with_read_only_login(self) -> Session {
        Session {
            is_read_only: true,
            ..self
        }
    }
}

/// A host on which commands run as root, or that answers the read-only login.
#[derive(Debug)]
pub(crate) struct Remote {
    pub(crate) entry: HostEntry,
    ssh: Ssh,
    /// Dropped after `ssh`, whose socket is in its directory.
    session: Arc<Session>,
    machine: Mutex<Machine>,
    /// The `provision.toml` that the run wants the host to have.
    settings: Mutex<Option<String>>,
}

impl Remote {
    /// Prepares the connection; the first request opens it.
    pub(crate) fn new(entry: HostEntry, session: &Arc<Session>) -> Remote {
        let mut ssh = session.control.ssh(&entry.ssh);
        if session.is_read_only {
            ssh = ssh.with_read_only_login();
        }
        Remote {
            ssh,
            entry,
            session: session.clone(),
            machine: Mutex::default(),
            settings: Mutex::default(),
        }
    }

    pub(crate) fn name(&self) -> &str {
        self.entry.name.as_str()
    }

    pub(crate) fn error(&self, exit: Exit, problem: &str) -> CommandError {
        CommandError::on_host(self.name(), exit, problem)
    }

    /// The result of the last probe.
    pub(crate) fn machine(&self) -> Machine {
        lock(&self.machine).clone()
    }

    /// Logs in, and verifies that `provision` can run as root.
    pub(crate) fn probe(&self, packages: &[Package]) -> Result<(), CommandError> {
        let limit = SHORT_LIMIT.min(self.session.time_limit);
        let facts = if self.is_read_only() {
            self.ask_within(&Query::Probe, limit)
        } else {
            let reply = self.ssh.run(&Call::script(PROBE, []), limit, &mut |_, _| {});
            reply.map(|reply| reply.stdout)
        };
        let mut machine = lock(&self.machine);
        let (presence, error) = match facts.map(|facts| Machine::parse(&facts, &self.entry.ssh, packages)) {
            Ok(Ok(found)) => {
                *machine = found;
                if machine.presence == Presence::Usable {
                    return Ok(());
                }
                let install = Hint::run(
                    "to install it, on a machine that has the file of deploy.packages",
                    shell_command!["provision", "deploy", deployed::file_argument()],
                );
                (
                    Presence::Bare,
                    CommandError::bad_configuration("Holdfast is not installed").hint(install),
                )
            }
            Ok(Err(error)) => (Presence::Unsuitable, error),
            Err(SshError::Unreachable(error)) => (Presence::Unreachable, error),
            Err(SshError::Other(error)) => (Presence::Unknown, error),
        };
        machine.presence = presence;
        Err(error.context(self.name()).with_progress_note())
    }

    /// Probes the host again, which may have rebooted or got its package.
    pub(crate) fn refresh(&self) -> Result<(), CommandError> {
        self.probe(self.machine().package.as_slice())
    }

    /// Takes the lock of a whole run. Returns `None` if that fails, or another run keeps it for longer than `timeout`.
    pub(crate) fn lock_run(
        &self,
        timeout: Duration,
        on_wait: Progress<'_>,
    ) -> Result<Option<HeldSession>, CommandError> {
        let call = self.as_root(Call::script(script::LOCK_RUN, [&*timeout.as_secs().to_string()]));
        self.ssh
            .hold(&call, on_wait)
            .map_err(|error| self.error(Exit::Failed, &format!("cannot run ssh: {error}")))
    }

    /// Copies the file at `path` from the host. The caller verifies the content.
    pub(crate) fn download(&self, path: &str, to: &mut File) -> std::io::Result<()> {
        self.ssh.download(&self.as_root(Call::program(["cat", path])), to)
    }

    /// The command with which the operator logs in.
    pub(crate) fn login(&self) -> ShellCommand {
        self.ssh.login()
    }

    /// Builds a package from the files that were installed on this host in `format`, and fetches it.
    pub(crate) fn fetch_installed_package(&self, format: Format) -> Result<Package, CommandError> {
        let architecture = self.machine().architecture;
        let path = self
            .session
            .control
            .file(&format!("{}.{}", self.name(), format.extension()));
        let call = self.as_root(match format {
            Format::Deb => Call::script(script::REPACK, []),
            Format::Tarball => Call::script(script::REPACK_TARBALL, [architecture.as_str()]),
        });
        File::create(&path)
            .and_then(|mut file| self.ssh.download(&call, &mut file))
            .map_err(|error| self.error(Exit::Failed, &format!("cannot copy its package: {error}")))?;
        Package::read(&path)
    }

    pub(crate) fn disconnect(&self) {
        self.ssh.disconnect();
    }

    /// The directory of the unpacked package, while that is not installed. The read-only login cannot unpack any.
    pub(crate) fn staged_package(&self) -> Option<String> {
        let machine = self.machine();
        if !machine.needs_install || self.is_read_only() {
            return None;
        }
        let package = machine.package?;
        Some(format!(
            "{}/{}",
            self.session.staging_dir,
            &package.sha256.as_str()[..16]
        ))
    }

    /// Where the binary at `path` is in the package that the host is going to have.
    pub(crate) fn packaged(&self, path: &str) -> String {
        let root = self.staged_package().map(|dir| format!("{dir}/root"));
        format!("{}{path}", root.unwrap_or_default())
    }

    fn program(&self) -> String {
        self.packaged(INSTALLED_PROVISION)
    }

    /// Copies the package to the host and unpacks it, unless it is installed or was copied before.
    pub(crate) fn stage_package(&self, progress: Progress<'_>) -> Result<(), CommandError> {
        let (Some(package), Some(dir)) = (self.machine().package, self.staged_package()) else {
            return Ok(());
        };
        if self.run_with_progress(&Script::FindDir(&dir), progress)?.is_empty() {
            progress("copying the package");
            let script = Script::StagePackage {
                dir: &dir,
                file: &package.path,
                format: package.format,
                hash: &package.sha256,
            };
            self.run_with_progress(&script, progress)?;
        }
        Ok(())
    }

    pub(crate) fn remove_staged_files(&self) {
        // The files are only a cache.
        let _ = self.run(&Script::Remove(std::slice::from_ref(&self.session.staging_dir)));
    }

    /// Installs the staged package, if there is one.
    pub(crate) fn install_package(&self, progress: Progress<'_>) -> Result<(), CommandError> {
        let (Some(package), Some(dir)) = (self.machine().package, self.staged_package()) else {
            return Ok(());
        };
        let script = match package.format {
            Format::Deb => Script::InstallPackage { dir: &dir },
            Format::Tarball => {
                self.write_file(&format!("{dir}/postinst"), script::POSTINST, Readers::None)?;
                self.write_file(&self.packaged(UNINSTALLER), script::UNINSTALL, Readers::None)?;
                Script::InstallTarball { dir: &dir }
            }
        };
        self.run_with_progress(&script, progress).map(drop)
    }

    pub(crate) fn write_file(&self, path: &str, text: &str, readers: Readers) -> Result<(), CommandError> {
        let script = Script::WriteFile {
            path,
            content: Input::Text(text),
            hash: &Sha256Hex::of(text.as_bytes()),
            readers,
        };
        self.run(&script).map(drop)
    }

    /// The text of a file, if it exists.
    pub(crate) fn read_text(&self, path: &str) -> Result<Option<String>, CommandError> {
        if self.is_read_only() {
            return self.ask(&Query::File(path.to_owned()));
        }
        let output = self.run(&Script::ReadIfPresent(path))?;
        Ok(output.strip_prefix('\n').map(str::to_owned))
    }

    /// The path and the text of each file with settings of the host's image.
    pub(crate) fn read_image_layers(&self) -> Result<Vec<(String, String)>, CommandError> {
        if self.is_read_only() {
            return self.ask(&Query::ImageLayers);
        }
        let printed = self.run(&Script::ReadLayers(IMAGE_LAYERS))?;
        let fields = Vec::from_iter(printed.split('\0'));
        let files = fields.as_chunks().0.iter().copied();
        Ok(files.map(|[path, text]| (path.to_owned(), text.to_owned())).collect())
    }

    pub(crate) fn has_node_exporter(&self) -> Result<bool, CommandError> {
        if self.is_read_only() {
            return self.ask(&Query::HasNodeExporter);
        }
        Ok(!self.run(&Script::FindDir(TEXTFILE_DIR))?.is_empty())
    }

    /// Reads one of the records that `deploy` keeps on a host.
    pub(crate) fn read_record<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, CommandError> {
        let Some(text) = self.read_text(path)? else {
            return Ok(None);
        };
        let on_host = |error| CommandError::from(error).context(self.name()).with_progress_note();
        state_file::parse(path.as_ref(), text.as_bytes())
            .map(Some)
            .map_err(on_host)
    }

    pub(crate) fn write_record(&self, path: &str, record: &impl Serialize) -> Result<(), CommandError> {
        let text = serde_json::to_string_pretty(record).expect("strings and numbers serialize");
        self.write_file(path, &format!("{text}\n"), Readers::None)
    }

    /// Copies a file of this machine to the host, for root only.
    pub(crate) fn upload(&self, file: &Path, path: &str) -> Result<(), CommandError> {
        let hash = hash_file(file)
            .map_err(|error| self.error(Exit::Failed, &format!("cannot read {}: {error}", file.display())))?;
        let script = Script::WriteFile {
            path,
            content: Input::File(file),
            hash: &hash,
            readers: Readers::None,
        };
        self.run(&script).map(drop)
    }

    /// Runs a script that must succeed, and returns its standard output, which is never shown.
    pub(crate) fn run(&self, script: &Script<'_>) -> Result<String, CommandError> {
        self.run_with_progress(script, &|_| {})
    }

    /// Like [`Remote::run`]. Scripts that may wait for a lock say so on their standard error, which goes to `progress`.
    pub(crate) fn run_with_progress(
        &self,
        script: &Script<'_>,
        progress: Progress<'_>,
    ) -> Result<String, CommandError> {
        let reply = self.call(script.call(), SHORT_LIMIT, &mut |line, is_stderr| {
            if is_stderr && line.starts_with("Waiting") {
                progress(line);
            }
        })?;
        match reply.code {
            0 => Ok(reply.stdout),
            _ => Err(self.failure_of(&reply)),
        }
    }

    /// The end of a failed command's error output.
    fn failure_of(&self, reply: &Reply) -> CommandError {
        const LINES_MAX: usize = 10;
        let lines: Vec<&str> = reply.stderr.lines().collect();
        let last = &lines[lines.len().saturating_sub(LINES_MAX)..];
        let text = format!("a command ended with exit code {}: {}", reply.code, last.join("\n"));
        self.error(Exit::from_code(reply.code), &text)
    }

    fn as_root<'a>(&self, call: Call<'a>) -> Call<'a> {
        Call {
            uses_sudo: lock(&self.machine).needs_sudo,
            ..call
        }
    }

    fn call(
        &self,
        mut call: Call<'_>,
        limit: Duration,
        on_line: &mut dyn FnMut(&str, bool),
    ) -> Result<Reply, CommandError> {
        if self.is_read_only() {
            return Err(self.error(Exit::RefusedForSafety, "this step needs a login that is not read-only"));
        }

        let mut limit = limit.min(self.session.time_limit);
        if let Some(timeout) = self.session.lock_timeout {
            call.scripts.insert(0, script::LOCK_STEP);
            call.arguments.insert(0, timeout.as_secs().to_string());
            limit += timeout;
        }
        self.ssh
            .run(&self.as_root(call), limit, on_line)
            .map_err(|error| error.reason().clone().context(self.name()).with_progress_note())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
