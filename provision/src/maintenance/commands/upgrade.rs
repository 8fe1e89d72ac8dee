//! `provision upgrade`: waits for this host's turn, then runs another version of the server on this host.
//!
//! As with `provision restart`, every host runs this command, and the cluster's lock lets one host work at a time. If
//! a version does not become healthy on one host, it is rolled back there, and the other hosts do not try it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use super::restart::SERVE_TIMEOUT;
use crate::backup::commands;
use crate::client::{LockHolder, MemberAddress, MemberClient, inspect_cluster};
use crate::command::confirm::finish_plan_only;
use crate::command::{CommandError, Hint, rerun, shell_command};
use crate::config::{Spec, TimeSpan};
use crate::desired::{ARCHIVE_UNIT, PKI_UNIT};
use crate::exit_code::Exit;
use crate::host::has_data;
use crate::host::maintenance::lock::wait_for_maintenance_lock;
use crate::host::server::etcd_drop_in;
use crate::host::{
    Host, HostError, PreviousServer, RealHost, ServerBinary, UnitAction, remove_binaries_except, systemd,
};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration, lock_host};
use crate::maintenance::rolling::{self, GateStep, LiveCluster, LocalOperation, RollingError, find_blockers, turn};
use crate::output::{Output, StepStatus};
use crate::paths::{self, SERVER_UNIT};
use crate::version;

const PHASE: &str = "upgrade";
/// The key prefix under which failed versions are recorded by hash, so that hosts whose turn comes later skip them.
const FAILED_PREFIX: &str = "/provision/upgrade/failed/";

#[derive(Debug, Default, Args)]
pub(crate) struct UpgradeArguments {
    /// The new binary; defaults to the one that the package or the image installed in /usr/bin
    #[arg(value_name = "FILE")]
    pub(crate) program: Option<PathBuf>,
    /// Go back to the server from before the last upgrade, also if a package and a restart have made that upgrade
    #[arg(long, conflicts_with = "program")]
    pub(crate) back: bool,
    /// Wait for this host's turn; run the command on every host, in parallel if you like
    #[arg(long)]
    pub(crate) rolling: bool,
    /// With --rolling: how long to wait
    #[arg(long, value_name = "TIME", default_value = "1h")]
    pub(crate) wait: TimeSpan,
    /// How long the new version may take to become healthy before it is rolled back
    #[arg(long, value_name = "TIME", default_value = "10m")]
    pub(crate) trial: TimeSpan,
    /// Print the plan and what prevents it now, and change nothing
    #[arg(long, visible_alias = "dry-run")]
    pub(crate) plan: bool,
    /// Try a version again that was rolled back on a member before
    #[arg(long)]
    pub(crate) again: bool,
    /// Allow a version that is older than the running one
    #[arg(long)]
    pub(crate) downgrade: bool,
    /// Skip the backup
    #[arg(long)]
    pub(crate) no_backup: bool,
}

/// The running server was replaced with another version.
#[derive(Serialize, JsonSchema)]
pub(crate) struct UpgradedServer {
    /// Always true.
    changed: bool,
    /// The version that runs now.
    version: String,
    /// The member to which leadership has moved; null if it has not moved.
    leadership_to: Option<String>,
    /// The binary of the version that ran before.
    kept: PathBuf,
}

/// No running server had to be replaced: it has this version already, or it was stopped.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ServerVersion {
    /// Whether a service was started or restarted, or a version on trial was kept.
    changed: bool,
    /// The version that runs now, or with `--plan` would run.
    version: String,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &UpgradeArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let configuration = configuration(global, WhenMissing::Refuse)?;
    let spec = &configuration.spec;
    let endpoint = MemberAddress::local(spec);
    if etcd_drop_in::exists() {
        return keep_etcd(arguments.plan, &endpoint, output);
    }
    let installed = PathBuf::from(paths::SERVER_BINARY);
    let new = if arguments.back {
        previous_binary()?
    } else {
        ServerBinary::from_path(arguments.program.as_ref().unwrap_or(&installed))?
    };
    // A server that crashes or hangs while it starts serves nobody, and its turn would never come.
    let is_stuck = arguments.back && systemd::server_state(SERVER_UNIT)?.active_state == "activating";
    let running = if is_stuck { None } else { ServerBinary::running()? };
    running.iter().chain([&new]).try_for_each(refuse_too_old)?;
    // A version on trial is not proven, so the return to the selected one is not a downgrade.
    let proven = running.clone().filter(|_| !ServerBinary::is_on_trial());
    let present = proven.or_else(ServerBinary::selected);
    if let Some(present) = &present
        && !(arguments.downgrade || arguments.back)
        && version::is_older(&new.version, &present.version)
    {
        let text = format!(
            "the server is version {}, but {} is the older version {}",
            present.version,
            new.path.display(),
            new.version
        );
        return Err(CommandError::refused(text).hint(rerun::hint("to go back", &["--downgrade"])));
    }

    let has_outdated_services = restart_outdated_services(arguments.plan, output)?;
    let Some(old) = running else {
        return start_stopped_server(global, arguments, spec, new, output);
    };
    if new.hash == old.hash && ServerBinary::is_on_trial() {
        return end_trial(global, arguments.plan, spec, &new, output);
    }
    if new.hash == old.hash {
        // The unit may run a stored copy of the binary that is installed by now.
        let is_pinned = Path::new(paths::PROGRAM_DROP_IN).exists();
        if is_pinned && new.path == installed && !arguments.plan {
            let _host = lock_host(global)?;
            new.select()?;
        }
        // An interrupted run may have stopped before it reloaded systemd, so reload now if necessary.
        let mut host = RealHost::open(None)?;
        if host.unit(SERVER_UNIT)?.needs_reload && !arguments.plan {
            host.reload_manager()?;
        }
        let changed = has_outdated_services && !arguments.plan;
        output.result(ServerVersion {
            changed,
            version: old.version.clone(),
        });
        let start = if has_outdated_services {
            "This"
        } else {
            "Nothing changed: this"
        };
        output.line(&format!("{start} host's member runs {} already.", old.version));
        let is_pending = has_outdated_services && arguments.plan;
        return Ok(if is_pending { Exit::ChangesPending } else { Exit::Done });
    }
    let view = inspect_cluster(spec, &endpoint).map_err(|error| {
        let stop = shell_command!["systemctl", "stop", "holdfast"];
        let hint = Hint::run("to go back without waiting for a turn, first run", stop);
        CommandError::from(error).with_hints(arguments.back.then_some(hint))
    })?;
    let work = format!(
        "restart holdfast.service with version {} ({}) instead of {}, which is kept",
        new.version,
        new.path.display(),
        old.version
    );
    let back = "roll back if the new version does not become healthy";
    let pending = turn::show_plan(&view, PHASE, arguments.no_backup, &[&work, back], output);
    if arguments.plan {
        return Ok(pending);
    }
    let limit = if arguments.rolling {
        arguments.wait.as_duration()
    } else {
        Duration::ZERO
    };
    let lock = turn::wait_for_turn(spec, &endpoint, limit, PHASE, output)?;
    let failed = failure_key(&new);
    if !arguments.again {
        refuse_failed(&endpoint, &new)?;
    }
    let timeout = spec.backup.timeout.as_duration();
    if !arguments.no_backup {
        // The new version is not proven yet, so the backup is made with the old binary.
        commands::before_upgrade(&configuration, &old.path, timeout, output)
            .map_err(|error| error.hint(rerun::hint("to continue without a backup", &["--no-backup"])))?;
    }
    let _host = lock_host(global)?;
    let _maintenance = wait_for_maintenance_lock(paths::MAINTENANCE_DIR.as_ref(), timeout, output)?;
    // A second --back must change nothing, instead of returning to the version that the first one has left.
    let old = if arguments.back {
        old.store_copy()?
    } else {
        old.keep_as_previous(None)?
    };
    let mut swap = BinarySwap {
        old,
        new: new.ensure_installed()?,
        endpoint: &endpoint,
        trial: arguments.trial.as_duration(),
    };
    let mut cluster = LiveCluster::new(spec, &endpoint, &lock, output, &mut swap);
    let outcome = rolling::restart_or_roll_back(&mut cluster, spec.rolling_pause.as_duration());
    if let Err(RollingError::RolledBack(_)) = &outcome {
        let value = serde_json::to_vec(&LockHolder::this_process(PHASE)).expect("strings serialize");
        // The failure cannot be recorded if the cluster is out of space or no member serves. Each host then tries the
        // version itself.
        if let Err(error) = MemberClient::connect(&endpoint).and_then(|mut client| client.put(&failed, value)) {
            output.progress(&format!("The failure could not be recorded in the cluster: {error}"));
        }
    }
    let outcome = outcome?;
    let BinarySwap { old, new, .. } = swap;
    new.select()?;
    MemberClient::connect(&endpoint)?.delete(&failed)?;
    remove_binaries_except(&[&old.path, &new.path])?;
    let text = format!("version {} runs, and all members are healthy", new.version);
    let facts = json!({ "from": old.version, "to": new.version });
    output.log(StepStatus::Changed, PHASE, &text, facts);
    output.result(UpgradedServer {
        changed: true,
        version: new.version,
        leadership_to: outcome.new_leader,
        kept: old.path,
    });
    if arguments.back {
        show_way_forward(output);
    } else {
        output.line(&format!(
            "To roll back: {}",
            shell_command!["provision", "upgrade", "--back"]
        ));
    }
    Ok(Exit::Done)
}

/// The operator has chosen etcd, so a new package only brings a new `provision`.
fn keep_etcd(is_plan: bool, endpoint: &MemberAddress, output: &Output) -> Result<Exit, CommandError> {
    let has_outdated_services = restart_outdated_services(is_plan, output)?;
    let version = MemberClient::status_at(endpoint)?.version;
    output.line(&format!(
        "This host's member keeps running etcd {version}. To run holdfast: {}",
        shell_command!["provision", "adopt"]
    ));
    output.result(ServerVersion {
        changed: has_outdated_services && !is_plan,
        version,
    });
    Ok(if has_outdated_services && is_plan {
        Exit::ChangesPending
    } else {
        Exit::Done
    })
}

fn refuse_too_old(server: &ServerBinary) -> Result<(), CommandError> {
    if !version::is_too_old(&server.version) {
        return Ok(());
    }
    let cause = format!(
        "this provision does not work with a server of version {}",
        server.version
    );
    Err(CommandError::refused(cause).hint(Hint::text(format!(
        "install release {}, and run this command with its provision",
        version::OLDEST_COMPATIBLE
    ))))
}

fn previous_binary() -> Result<ServerBinary, CommandError> {
    let Some(previous) = PreviousServer::read()? else {
        let purpose = format!("to run another binary, such as one in {}", paths::PROGRAMS_DIR);
        let named = shell_command!["provision", "upgrade", "--downgrade", "FILE"];
        return Err(CommandError::usage("this host has no record of a previous server").hint(Hint::run(purpose, named)));
    };
    Ok(ServerBinary::from_path(&previous.binary)?)
}

fn show_way_forward(output: &Output) {
    output.line(&format!(
        "This version stays, also after a reboot or a new package. To run the installed one: {}",
        shell_command!["provision", "upgrade"]
    ));
}

/// Restarts the services that still run a replaced `provision`, and returns whether there are any. They serve no
/// clients, so they need not wait for this host's turn.
fn restart_outdated_services(is_plan: bool, output: &Output) -> Result<bool, HostError> {
    let mut host = RealHost::open(None)?;
    let mut has_outdated = false;
    for name in [ARCHIVE_UNIT, PKI_UNIT] {
        let unit = host.unit(name)?;
        if !(unit.active && unit.is_outdated) {
            continue;
        }
        has_outdated = true;
        let status = if is_plan {
            StepStatus::Pending
        } else {
            host.act_on_unit(name, UnitAction::Restart)?;
            StepStatus::Changed
        };
        output.log(status, PHASE, &format!("restart {name}"), json!({ "unit": name }));
    }
    Ok(has_outdated)
}

/// Completes an interrupted run: the version on trial stays if all members are healthy.
fn end_trial(
    global: &GlobalArguments,
    is_plan: bool,
    spec: &Spec,
    new: &ServerBinary,
    output: &Output,
) -> Result<Exit, CommandError> {
    if is_plan {
        let text = format!(
            "version {} is on trial; keep it if all members are healthy",
            new.version
        );
        output.log(StepStatus::Pending, PHASE, &text, json!({}));
        return Ok(finish_plan_only(Exit::ChangesPending, output));
    }
    // Take the host's lock first, because a run that is still testing the version holds that lock.
    let _host = lock_host(global)?;
    let view = inspect_cluster(spec, &MemberAddress::local(spec))?;
    let mut blockers = find_blockers(&view, GateStep::HealthCheck);
    if !blockers.is_empty() {
        blockers.push(format!("version {} stays on trial until the next boot", new.version));
        let roll_back = Hint::run("to roll back now", shell_command!["provision", "upgrade", "--back"]);
        return Err(CommandError::from(RollingError::Deferred(blockers)).hint(roll_back));
    }
    new.clone().ensure_installed()?.select()?;
    let text = format!(
        "version {} was on trial and stays: all members are healthy",
        new.version
    );
    let facts = json!({ "to": new.version });
    output.log(StepStatus::Changed, PHASE, &text, facts);
    output.result(ServerVersion {
        changed: true,
        version: new.version.clone(),
    });
    Ok(Exit::Done)
}

/// Starts a stopped server with the new version. The server is already down, so there is no need to wait for this
/// host's turn.
fn start_stopped_server(
    global: &GlobalArguments,
    arguments: &UpgradeArguments,
    spec: &Spec,
    new: ServerBinary,
    output: &Output,
) -> Result<Exit, CommandError> {
    if !has_data(spec) {
        let text = format!("{SERVER_UNIT} is not running and has no data");
        return Err(CommandError::from(HostError::NotServing(text))
            .hint(Hint::run("first", shell_command!["provision", "bootstrap"])));
    }
    let text = format!(
        "{SERVER_UNIT} is not running; start it with version {} ({})",
        new.version,
        new.path.display()
    );
    if arguments.plan {
        output.log(StepStatus::Pending, PHASE, &text, json!({}));
        output.result(ServerVersion {
            changed: false,
            version: new.version,
        });
        return Ok(Exit::Done);
    }
    output.progress(&text);
    let _host = lock_host(global)?;
    let timeout = spec.backup.timeout.as_duration();
    let _maintenance = wait_for_maintenance_lock(paths::MAINTENANCE_DIR.as_ref(), timeout, output)?;
    let program = new.ensure_installed()?;
    // A full disk must not prevent the start.
    if !arguments.back
        && let Some(old) = ServerBinary::selected().filter(|selected| selected.hash != program.hash)
        && let Err(error) = old.keep_as_previous(None)
    {
        let text = format!("version {} is not kept: {error}", old.version);
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
    }
    start(
        || program.select(),
        &MemberAddress::local(spec),
        arguments.trial.as_duration(),
    )?;
    let text = format!("version {} runs", program.version);
    let facts = json!({ "to": program.version });
    output.log(StepStatus::Changed, PHASE, &text, facts);
    output.result(ServerVersion {
        changed: true,
        version: program.version,
    });
    if arguments.back {
        show_way_forward(output);
    }
    Ok(Exit::Done)
}

/// Stops the server and starts the binary that `choose` selects.
fn start(
    choose: impl Fn() -> Result<(), HostError>,
    endpoint: &MemberAddress,
    timeout: Duration,
) -> Result<(), HostError> {
    let mut host = RealHost::open(None)?;
    // Before the stop, because an application that restarts in between starts the server through its dependency.
    choose()?;
    // Stop and start instead of restarting: systemd refuses a restart after too many failures.
    systemd::stop_without_dependents(SERVER_UNIT)?;
    host.act_on_unit(SERVER_UNIT, UnitAction::Start)?;
    host.wait_until_serving(endpoint, timeout)
}

fn failure_key(binary: &ServerBinary) -> String {
    format!("{FAILED_PREFIX}{}", binary.hash.as_str())
}

/// Refuses a version that was rolled back on a member. Changes nothing.
pub(crate) fn refuse_failed(endpoint: &MemberAddress, new: &ServerBinary) -> Result<(), CommandError> {
    let Some(value) = MemberClient::connect(endpoint)?.get(&failure_key(new))? else {
        return Ok(());
    };
    let LockHolder { host, since, .. } = LockHolder::parse(&value);
    Err(CommandError::refused(format!(
        "version {} did not become healthy on {host} at {since} and was rolled back there, so it is not tried here",
        new.version
    ))
    .hint(Hint::run(
        "see on that host",
        shell_command!["journalctl", "-u", "holdfast"],
    ))
    .hint(Hint::text("to try it anyway: --again")))
}

/// Replaces one binary with another.
struct BinarySwap<'a> {
    old: ServerBinary,
    new: ServerBinary,
    endpoint: &'a MemberAddress,
    trial: Duration,
}

impl LocalOperation for BinarySwap<'_> {
    fn execute(&mut self) -> Result<(), RollingError> {
        // Keep the old binary selected permanently, so that a reboot starts the old version until the new version is
        // proven.
        self.old.select()?;
        let select = || self.new.select_for_trial();
        Ok(start(select, self.endpoint, self.trial)?)
    }

    fn roll_back(&mut self) -> Result<(), RollingError> {
        // A trial that was too short for the new version may be too short for the old one as well.
        let timeout = self.trial.max(SERVE_TIMEOUT);
        // The trial lasts until the new version has stopped. Otherwise a run after an interruption would take that
        // version for proven. The same holds after a failed stop.
        start(|| self.old.select_for_trial(), self.endpoint, timeout)?;
        Ok(self.old.select()?)
    }
}
