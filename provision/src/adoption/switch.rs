//! Switches a member that has not been adopted to etcd, and back to holdfast.
//!
//! Such a host has no etcd to return to, so the server's own unit runs one (see [`etcd_drop_in`]). As in an upgrade,
//! the hosts take turns, and a member that does not become healthy gets its previous program again.

use std::path::Path;
use std::time::Duration;

use serde_json::json;

use super::back::{check_quota, level_to_lower, set_level};
use super::common::AdoptArguments;
use super::gateway;
use super::results::{AdoptedMember, ReturnedMember};
use crate::backup::commands as backup;
use crate::client::{MemberAddress, MemberClient, runs_holdfast};
use crate::command::confirm::{finish_plan_only, prompt_yes_no, show_steps};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::Spec;
use crate::exit_code::Exit;
use crate::host::maintenance::lock::wait_for_maintenance_lock;
use crate::host::records::deployed;
use crate::host::server::etcd_drop_in;
use crate::host::{Host, RealHost, ServerBinary, UnitAction, has_data, systemd};
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::invocation::prepare::{WhenMissing, configuration, lock_host, prepare};
use crate::maintenance::rolling::{self, LiveCluster, LocalOperation, RollingError, ServiceRestart, turn};
use crate::output::{Output, StepStatus};
use crate::paths::{self, SERVER_UNIT};

const PHASE: &str = "adopt";
/// Either server needs minutes to read a large log.
const START_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) fn to_etcd(
    global: &GlobalArguments,
    arguments: &AdoptArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let global = &applied(global);
    let prepared = prepare(global, WhenMissing::Refuse)?;
    let spec = &prepared.configuration.spec;
    let endpoint = MemberAddress::local(spec);
    if runs_holdfast(&endpoint) == Some(false) {
        return report_etcd(&endpoint, false, output);
    }

    gateway::check(spec, &arguments.allow, output)?;
    let inputs = [paths::CLUSTER_FILE, paths::ENVIRONMENT_FILE];
    if let Some(path) = inputs
        .iter()
        .find(|path| prepared.facts.is_pending(&prepared.desired, path))
    {
        let cause = format!("{path} is not as this release writes it, so etcd may refuse it");
        return Err(CommandError::refused(cause)
            .hint(Hint::run(
                "on a single host, first run",
                shell_command!["provision", "apply"],
            ))
            .hint(Hint::run(
                "with a cluster's file",
                shell_command!["provision", "deploy", deployed::file_argument()],
            )));
    }
    let program = installed_etcd()?;
    let version = ServerBinary::version_at(program.as_ref())?;
    let level = level_to_lower(&version, &endpoint)?;
    check_quota(spec, output)?;
    warn_of_differences(spec, output)?;

    let switch = Switch {
        endpoint: &endpoint,
        from: None,
        to: Some(program),
        level,
    };
    if let Some(exit) = switch.run(global, arguments, spec, &format!("etcd {version} ({program})"), output)? {
        return Ok(exit);
    }

    // etcd reports no incarnation, so `status` does not count the earlier backups as those of its store.
    if let Err(error) = backup::before_change(global, &endpoint, paths::SERVER_BINARY.as_ref(), output) {
        let text = format!("the first backup of etcd has failed: {error}");
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
    }
    report_etcd(&endpoint, true, output)
}

pub(super) fn to_holdfast(
    global: &GlobalArguments,
    arguments: &AdoptArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let global = &applied(global);
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let endpoint = MemberAddress::local(&spec);

    // An etcd that does not serve would never get its turn.
    if systemd::server_state(SERVER_UNIT)?.active_state != "active" {
        return replace_stopped_etcd(global, arguments, &spec, output);
    }

    let switch = Switch {
        endpoint: &endpoint,
        from: Some(installed_etcd()?),
        to: None,
        level: None,
    };
    if let Some(exit) = switch.run(global, arguments, &spec, "holdfast", output)? {
        return Ok(exit);
    }
    let member_id = MemberClient::status_at(&endpoint)?.member_id;
    output.result(AdoptedMember {
        changed: true,
        member_id,
    });
    output.line(&format!(
        "Member {member_id} runs holdfast again. Next: provision status"
    ));
    Ok(Exit::Done)
}

fn replace_stopped_etcd(
    global: &GlobalArguments,
    arguments: &AdoptArguments,
    spec: &Spec,
    output: &Output,
) -> Result<Exit, CommandError> {
    let step = format!("let {SERVER_UNIT} run holdfast again, in place of an etcd that does not serve");
    show_steps(&[(PHASE, step)], output);
    if let Some(exit) = confirm(arguments, "holdfast", output)? {
        return Ok(exit);
    }

    let _host = lock_host(global)?;
    etcd_drop_in::select(None)?;
    if has_data(spec) {
        RealHost::open(None)?.act_on_unit(SERVER_UNIT, UnitAction::Restart)?;
    }
    output.line(&format!("{SERVER_UNIT} has holdfast again. Next: provision status"));
    Ok(Exit::Done)
}

/// The member runs with these settings, whatever edits the operator has made since.
fn applied(global: &GlobalArguments) -> GlobalArguments {
    GlobalArguments {
        config_version: ConfigVersion::Applied,
        ..global.clone()
    }
}

fn installed_etcd() -> Result<&'static str, CommandError> {
    let found = etcd_drop_in::PROGRAMS.into_iter().find(|path| Path::new(path).exists());
    found.ok_or_else(|| {
        CommandError::refused("etcd is not installed").hint(Hint::text(format!(
            "put the binary of etcd 3.5 or later at {}",
            etcd_drop_in::PROGRAMS.join(" or ")
        )))
    })
}

fn warn_of_differences(spec: &Spec, output: &Output) -> Result<(), CommandError> {
    let warn = |text: &str| output.log(StepStatus::Warning, PHASE, text, json!({}));
    if spec.advertises_address() {
        warn(
            "etcd advertises the host's name instead of its address. If clients discover the members, and cannot \
             resolve that name, first set listen.advertise_client",
        );
    }
    if systemd::unit_property("etcd.service", "UnitFileState")? == "enabled" {
        warn(
            "etcd.service is enabled, and may take the member's ports at a boot. If it only came with etcd's package, \
             run: systemctl mask --now etcd",
        );
    }
    Ok(())
}

fn report_etcd(endpoint: &MemberAddress, changed: bool, output: &Output) -> Result<Exit, CommandError> {
    let status = MemberClient::status_at(endpoint)?;
    let (member_id, version) = (status.member_id, status.version);
    output.line(&if changed {
        format!(
            "Member {member_id} runs etcd {version} in {SERVER_UNIT}. Keep Holdfast installed, for the certificates and \
             the backups. To return to holdfast: provision adopt"
        )
    } else {
        format!("Nothing changed: this host's member already runs etcd {version}.")
    });
    output.result(ReturnedMember {
        changed,
        member_id,
        version,
    });
    Ok(Exit::Done)
}

/// The exit code, if the command ends with its plan.
fn confirm(arguments: &AdoptArguments, server: &str, output: &Output) -> Result<Option<Exit>, CommandError> {
    if arguments.plan {
        return Ok(Some(finish_plan_only(Exit::ChangesPending, output)));
    }
    if !arguments.yes && !prompt_yes_no(&format!("This restarts the member with {server}."))? {
        output.line("Nothing was changed.");
        return Ok(Some(Exit::Done));
    }
    Ok(None)
}

/// Each program is the path of an etcd, or `None` for holdfast.
struct Switch<'a> {
    endpoint: &'a MemberAddress,
    from: Option<&'a str>,
    to: Option<&'a str>,
    /// The level that the cluster must be lowered to.
    level: Option<String>,
}

impl Switch<'_> {
    /// Returns an exit code if the command ends with its plan.
    fn run(
        mut self,
        global: &GlobalArguments,
        arguments: &AdoptArguments,
        spec: &Spec,
        server: &str,
        output: &Output,
    ) -> Result<Option<Exit>, CommandError> {
        let mut steps = vec!["wait for this host's turn, and make a backup".to_owned()];
        steps.extend(
            self.level
                .iter()
                .map(|level| format!("lower the level of the cluster to {level}")),
        );
        steps.push(format!(
            "restart {SERVER_UNIT} with {server}, on the same data and settings"
        ));
        steps.push("roll back if the member does not become healthy".to_owned());
        show_steps(&Vec::from_iter(steps.into_iter().map(|step| (PHASE, step))), output);
        if let Some(exit) = confirm(arguments, server, output)? {
            return Ok(Some(exit));
        }

        let endpoint = self.endpoint;
        let lock = turn::wait_for_turn(spec, endpoint, arguments.wait.as_duration(), PHASE, output)?;
        backup::before_change(global, endpoint, paths::SERVER_BINARY.as_ref(), output)?;
        let _host = lock_host(global)?;
        let timeout = spec.backup.timeout.as_duration();
        let _maintenance = wait_for_maintenance_lock(paths::MAINTENANCE_DIR.as_ref(), timeout, output)?;
        if let Some(level) = &self.level {
            set_level(endpoint, level)?;
        }

        let pause = arguments.pause.unwrap_or(spec.rolling_pause);
        let mut cluster = LiveCluster::new(spec, endpoint, &lock, output, &mut self);
        rolling::restart_or_roll_back(&mut cluster, pause.as_duration())?;
        Ok(None)
    }

    fn restart_with(&self, program: Option<&str>) -> Result<(), RollingError> {
        etcd_drop_in::select(program)?;
        let mut restart = ServiceRestart {
            endpoint: self.endpoint,
            timeout: START_TIMEOUT,
        };
        restart.execute()
    }
}

impl LocalOperation for Switch<'_> {
    fn execute(&mut self) -> Result<(), RollingError> {
        self.restart_with(self.to)
    }

    fn roll_back(&mut self) -> Result<(), RollingError> {
        self.restart_with(self.from)
    }
}
