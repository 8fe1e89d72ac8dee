//! `provision package-hook`: the part of the package's maintainer scripts that must know the state of the host.
//!
//! After an installation, any start of the server is an upgrade: a restart, a reboot or a crash. So the installation
//! does what `provision upgrade` does before its restart: it keeps the previous binary, and makes a backup. It never
//! starts or stops the server, and a step that fails is only a warning.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::backup::commands as backup;
use crate::backup::making::before_upgrade;
use crate::client::{MemberAddress, MemberClient};
use crate::command::{CommandError, shell_command};
use crate::config::Spec;
use crate::existing_etcd::EtcdServer;
use crate::exit_code::Exit;
use crate::host::facts::recorded_state;
use crate::host::has_data;
use crate::host::maintenance::lock::wait_for_maintenance_lock;
use crate::host::server::etcd_drop_in;
use crate::host::{
    HostError, PreviousServer, RealHost, ServerBinary, ServerTool, remove_binaries_except, remove_if_present, systemd,
};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{Configuration, WhenMissing, configuration, lock_host};
use crate::output::Output;
use crate::paths::{self, SERVER_UNIT};
use crate::setup::first_boot_state;

/// How long apt waits for other maintenance on this host, such as a scheduled backup.
const LOCK_WAIT: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub(crate) struct HookArguments {
    event: Event,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Event {
    /// This package has been unpacked
    Installed,
    /// This package is about to be removed
    Removing,
}

pub(crate) fn run(global: &GlobalArguments, arguments: &HookArguments, output: &Output) -> Result<Exit, CommandError> {
    let configuration = configuration(global, WhenMissing::Defaults)?;
    let hook = Hook {
        global,
        configuration: &configuration,
        spec: &configuration.spec,
        unit: ServerUnit::query()?,
        output,
    };

    match arguments.event {
        Event::Installed => {
            hook.installed()?;
            remove_if_present(Path::new(paths::REPLACED_BINARY))?;
        }
        Event::Removing => hook.removing(),
    }
    Ok(Exit::Done)
}

/// The state of the server's unit.
#[derive(Debug)]
struct ServerUnit {
    is_active: bool,
    /// It has no process, and systemd will not start one.
    is_stopped: bool,
    /// Its last run has failed, or has not finished starting.
    is_failing: bool,
    is_enabled: bool,
    /// Changes with each start.
    last_start: String,
}

impl ServerUnit {
    fn query() -> Result<ServerUnit, HostError> {
        let mut shown = String::new();
        if systemd::is_running() {
            let properties = "--property=ActiveState,Result,UnitFileState,ExecMainStartTimestampMonotonic";
            shown = systemd::control()
                .args(["show", properties, SERVER_UNIT])
                .run()?
                .stdout_text();
        }

        // In a chroot, all values are empty, and the server counts as stopped.
        let value = |key| systemd::property(&shown, key);
        let state = value("ActiveState");
        Ok(ServerUnit {
            is_active: matches!(state, "active" | "reloading"),
            is_stopped: matches!(state, "inactive" | "failed" | ""),
            is_failing: state == "activating" || !matches!(value("Result"), "success" | ""),
            is_enabled: value("UnitFileState") != "disabled",
            last_start: value("ExecMainStartTimestampMonotonic").to_owned(),
        })
    }

    /// The binary of a server that has finished starting. Any other process may end while it is being read.
    fn serving_binary(&self) -> Result<Option<ServerBinary>, HostError> {
        if self.is_active {
            ServerBinary::running()
        } else {
            Ok(None)
        }
    }

    /// Whether the server that a package has put in the place of `previous` has never run, or fails. The way back must
    /// then still lead to `previous`.
    fn has_not_replaced(&self, previous: &PreviousServer) -> bool {
        let is_unproven = |start: &String| *start == self.last_start || self.is_failing;
        previous.last_start.as_ref().is_some_and(is_unproven)
    }
}

struct Hook<'a> {
    global: &'a GlobalArguments,
    configuration: &'a Configuration,
    spec: &'a Spec,
    unit: ServerUnit,
    output: &'a Output,
}

impl Hook<'_> {
    fn say(&self, text: &str) {
        self.output.line(&format!("holdfast: {text}"));
    }

    fn installed(&self) -> Result<(), CommandError> {
        if let Some(advice) = self.advice_without_member()? {
            self.say(&advice);
            return Ok(());
        }
        let apply = shell_command!["provision", "apply"];

        if etcd_drop_in::exists() {
            self.say(&format!("the member keeps running etcd. Next: {apply}"));
            return Ok(());
        }

        // `provision deploy` installs in this state, after an upgrade that has made its own backup.
        if ServerBinary::is_pinned() {
            let upgrade = shell_command!["provision", "upgrade", "--rolling"];
            self.say("the server keeps the version that provision upgrade has selected, also after a restart.");
            self.say(&format!("To run the installed version: {upgrade}; {apply}"));
            return Ok(());
        }

        let installed = ServerBinary::from_path(Path::new(paths::SERVER_BINARY))?;
        let serving = self.unit.serving_binary()?;
        if serving.as_ref().is_some_and(|serving| serving.hash == installed.hash) {
            self.keep_after_early_restart(&installed)?;
            self.say(&format!("the server already runs this version. Next: {apply}"));
            return Ok(());
        }

        let replaced = ServerBinary::replaced()?.filter(|replaced| replaced.hash != installed.hash);
        let outgoing = match (serving, replaced) {
            // The saved file can be kept without a copy.
            (Some(serving), Some(replaced)) if serving.hash == replaced.hash => Some(replaced),
            (serving, replaced) => serving.or(replaced),
        };
        if let Some(outgoing) = outgoing {
            if self.unit.is_active {
                self.say(&format!(
                    "the server still uses the previous version, {}.",
                    outgoing.version
                ));
            }
            self.say(&format!("a restart or a reboot runs version {}.", installed.version));
            if let Some(kept) = self.protect(&outgoing) {
                self.name_way_back(&kept);
            }
        }

        self.say(&self.next_step());
        Ok(())
    }

    fn name_way_back(&self, kept: &ServerBinary) {
        let back = shell_command!["provision", "upgrade", "--back"];
        self.say(&format!("To go back to version {} after that: {back}", kept.version));
    }

    /// How the installed server comes to run.
    fn next_step(&self) -> String {
        let apply = shell_command!["provision", "apply"];
        if self.unit.is_active && self.member_count() == Some(1) {
            format!("Next: {}; {apply}", shell_command!["systemctl", "restart", "holdfast"])
        } else if self.unit.is_active {
            let upgrade = shell_command!["provision", "upgrade", "--rolling"];
            format!("Next, on every host, so that the members restart in turn: {upgrade}; {apply}")
        } else if !self.unit.is_stopped {
            let status = shell_command!["provision", "status"];
            format!("the server is starting or stopping. Next: {status}")
        } else if self.unit.is_enabled {
            let start = shell_command!["systemctl", "start", "holdfast"];
            format!("the server is not running. Next: {start}; {apply}")
        } else {
            let bootstrap = shell_command!["provision", "bootstrap"];
            format!("the server is not running. To start it with its data: {bootstrap}")
        }
    }

    /// The message for a host on which no start of the server would be an upgrade.
    fn advice_without_member(&self) -> Result<Option<String>, CommandError> {
        if self.unit.is_active {
            return Ok(None);
        }
        let has_data = has_data(self.spec);
        let (bootstrap, status) = (
            shell_command!["provision", "bootstrap"],
            shell_command!["provision", "status"],
        );

        // A chroot would see the processes of the machine around it.
        let servers = if systemd::is_running() {
            EtcdServer::all()?
        } else {
            Vec::new()
        };
        let is_to_replace = |server: &EtcdServer| !has_data || server.runs_on(self.spec.data_dir.as_path());
        if servers.iter().any(is_to_replace) {
            let adopt = shell_command!["provision", "adopt"];
            return Ok(Some(format!(
                "nothing was started, and etcd keeps running. To replace it: {adopt}"
            )));
        }

        // The root directory as a tree, because systemd may not run.
        let has_had_store = recorded_state(&RealHost::open(Some(Path::new("/")))?)?.has_had_store == Some(true);
        let is_configured = Path::new(paths::ENVIRONMENT_FILE).exists();
        Ok(if has_data && is_configured {
            None
        } else if has_data {
            let dir = &self.spec.data_dir;
            let lost_settings = if Path::new(paths::CONFIG_FILE).exists() {
                ""
            } else {
                " If you had a provision.toml, put it back first."
            };
            Some(format!(
                "nothing was started.{lost_settings} To start the server with the data in {dir}: {bootstrap}"
            ))
        } else if first_boot_state::is_pending() {
            Some(format!(
                "nothing was started. The image's first boot sets up this host; see: {status}"
            ))
        } else if has_had_store {
            Some(format!(
                "nothing was started, and this host's data is missing. Next: {status}"
            ))
        } else {
            Some(format!("nothing was started. Next: {bootstrap}"))
        })
    }

    /// The number of members in the cluster; `None` if this host's member does not say.
    fn member_count(&self) -> Option<usize> {
        let mut client = MemberClient::connect(&MemberAddress::local(self.spec)).ok()?;
        Some(client.members().ok()?.len())
    }

    /// The server may have restarted between the unpacking and this command, for example if a reboot interrupted dpkg.
    fn keep_after_early_restart(&self, installed: &ServerBinary) -> Result<(), CommandError> {
        let Some(replaced) = ServerBinary::replaced()?.filter(|replaced| replaced.hash != installed.hash) else {
            return Ok(());
        };
        // Otherwise the replaced binary is that of an installation which this one takes back.
        if ServerBinary::is_installed_file_running() {
            replaced.keep_as_previous(None)?;
            self.say("warning: the server restarted during the installation, before a backup was made.");
            self.name_way_back(&replaced);
        }
        Ok(())
    }

    fn removing(&self) {
        if self.unit.is_stopped {
            return;
        }
        self.say("stopping and disabling the server.");
        if self.member_count().is_some_and(|count| count > 1) {
            let remove = shell_command!["provision", "replace", "NAME"];
            self.say(&format!(
                "Its cluster still counts it as a member. To remove it for good, run on another host: {remove}"
            ));
        }
    }

    /// Keeps the binary and the data from before the upgrade. Returns the binary to go back to, if one is kept.
    fn protect(&self, outgoing: &ServerBinary) -> Option<ServerBinary> {
        let kept = self.keep(outgoing).inspect_err(|error| {
            self.say(&format!(
                "warning: version {} could not be kept: {}",
                outgoing.version,
                error.cause()
            ));
        });

        // The new version is not proven yet, so the old one makes and verifies the backup.
        let saved = match &kept {
            Ok(kept) => self.back_up(&kept.binary, kept.is_from_earlier_installation),
            Err(_) => self.back_up(outgoing, false),
        };
        match saved {
            Ok(path) => self.say(&format!("the backup from before is {}", path.display())),
            Err(error) => {
                self.say(&format!("warning: no backup was made: {}", error.cause()));
                if self.unit.is_active {
                    let create = shell_command!["provision", "backup", "create"];
                    self.say(&format!("Before the server restarts, correct that and run: {create}"));
                }
            }
        }
        kept.ok().map(|kept| kept.binary)
    }

    fn keep(&self, outgoing: &ServerBinary) -> Result<Kept, CommandError> {
        if !self.unit.is_active
            && let Some(previous) = PreviousServer::read()?
            && self.unit.has_not_replaced(&previous)
        {
            // The cause of a failure need not be the binary, so it stays available too.
            outgoing.store_copy()?;
            return Ok(Kept {
                binary: ServerBinary::from_path(&previous.binary)?,
                is_from_earlier_installation: true,
            });
        }

        let binary = outgoing.keep_as_previous(Some(self.unit.last_start.clone()))?;
        // A command that holds the lock may be about to run one of the other binaries.
        if let Ok(_host) = lock_host(self.global) {
            remove_binaries_except(&[&binary.path])?;
        }
        Ok(Kept {
            binary,
            is_from_earlier_installation: false,
        })
    }

    /// `may_reuse` keeps the snapshot file of an earlier installation, because a failing server may have changed the data.
    fn back_up(&self, server: &ServerBinary, may_reuse: bool) -> Result<PathBuf, CommandError> {
        if self.unit.is_active {
            return backup::before_upgrade(self.configuration, &server.path, LOCK_WAIT, self.output);
        }

        let path = before_upgrade::export_path(self.spec, &server.version);
        if may_reuse && path.exists() {
            return Ok(path);
        }
        if !self.unit.is_stopped {
            return Err(CommandError::failed("the server neither serves nor is stopped"));
        }
        let _lock = wait_for_maintenance_lock(paths::MAINTENANCE_DIR.as_ref(), LOCK_WAIT, self.output)?;
        before_upgrade::export(self.spec, &ServerTool::new(&server.path), &path, self.output)?;
        Ok(path)
    }
}

/// The binary to which `provision upgrade --back` returns.
struct Kept {
    binary: ServerBinary,
    is_from_earlier_installation: bool,
}
