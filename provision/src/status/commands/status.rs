//! `provision status`: one sentence, one command, and the state of configuration, units, member and backups.

use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use nix::unistd::Uid;

use crate::command::CommandError;
use crate::config::{Spec, TimeSpan};
use crate::diagnosis::observation::Extended;
use crate::diagnosis::{Condition, Member, Observation, Observer, Scope, Situation};
use crate::exit_code::Exit;
use crate::host::facts::recorded_state;
use crate::host::records::state::Sha256Hex;
use crate::host::systemd::is_run_by_unit;
use crate::host::{RealHost, systemd};
use crate::invocation::arguments::{ClusterArgument, ConfigVersion, GlobalArguments};
use crate::invocation::prepare::{Configuration, Configurations, IGNORED_EDITS_NOTE, is_default};
use crate::output::Output;
use crate::paths::{APPLIED_CONFIG, SERVER_UNIT, STATE_FILE};
use crate::status::render::HostStatus;
use crate::status::results::StatusWithoutConfiguration;
use crate::{clock, pki};

/// How often `--watch` repeats the slow parts of the report.
const FULL_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct StatusArguments {
    /// Refresh continuously, for all members: redrawn on a terminal, otherwise one line each time
    #[arg(long, conflicts_with = "cluster")]
    watch: bool,
    /// Time between two refreshes
    #[arg(long, requires = "watch", value_name = "TIME", default_value = "2s")]
    every: TimeSpan,
    /// Exit after this many refreshes; by default only Ctrl-C ends it
    #[arg(long, requires = "watch", value_name = "NUMBER")]
    times: Option<u64>,
    #[command(flatten)]
    pub(crate) all_hosts: ClusterArgument,
    /// With --cluster: print every row of every host
    #[arg(long, requires = "cluster")]
    pub(crate) all: bool,
    /// With --cluster: log in with one of cluster.read_only_keys, which needs no sudo
    #[arg(long, requires = "cluster")]
    pub(crate) read_only: bool,
    /// Show pending changes in the description of the server's unit; used by a unit
    #[arg(long, conflicts_with_all = ["watch", "cluster"], hide = true)]
    describe_unit: bool,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &StatusArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    if arguments.describe_unit {
        return super::status_unit::run(global);
    }
    let configurations = Configurations::read(global);
    if configurations.ignores_edits() && !is_run_by_unit() {
        output.progress(IGNORED_EDITS_NOTE);
    }
    let configurations = without_damaged_copy(configurations);
    let spec = match &configurations.selected {
        Ok(selected) => selected.spec.clone(),
        Err(error) if is_set_up(global) => return Ok(show_without_configuration(error, output)),
        Err(error) => return Err(error.clone()),
    };
    if arguments.watch {
        return Ok(watch(global, spec, arguments, output));
    }

    let status = HostStatus::new(&spec, Observer::new(&spec).observe(Scope::Bucket(&configurations)));
    output.line(&format!("{}\n", status.diagnosis.headline()));
    for row in status.rows() {
        output.log(row.status, &row.phase, &row.detail, row.facts);
    }
    if let Some(further) = status.diagnosis.further() {
        output.line(&format!("\n{further}"));
    }
    output.set_causes(vec![status.diagnosis.sentence()]);
    output.result(status.result());
    Ok(status.diagnosis.exit())
}

/// Selects the operator's own files if the copy with the applied settings is damaged. The plan then shows that damage.
fn without_damaged_copy(mut configurations: Configurations) -> Configurations {
    let is_intact = matches!(&configurations.selected, Ok(selected) if !is_altered(&configurations.global, selected));
    if !is_intact && configurations.edited.is_ok() {
        configurations.selected.clone_from(&configurations.edited);
    }
    configurations
}

/// A truncated copy may still be valid, with other settings.
fn is_altered(global: &GlobalArguments, applied: &Configuration) -> bool {
    let Ok(host) = RealHost::open(Some(global.root.as_deref().unwrap_or(Path::new("/")))) else {
        return false;
    };
    let hash = Sha256Hex::of(applied.text.as_bytes());
    applied.version == ConfigVersion::Applied
        && recorded_state(&host).is_ok_and(|state| state.manages(APPLIED_CONFIG) && !state.wrote(APPLIED_CONFIG, &hash))
}

/// Whether root asks about a host that has been configured before, as opposed to one that only has the package.
fn is_set_up(global: &GlobalArguments) -> bool {
    let is_about_host = is_default(global) && global.root.is_none() && Uid::effective().is_root();
    let has_server = || matches!(systemd::main_pid(SERVER_UNIT), Ok(Some(_)));
    is_about_host && systemd::is_running() && (Path::new(STATE_FILE).exists() || has_server())
}

/// The member cannot be asked, because its address and certificates are unknown. Defaults would give a wrong answer.
fn show_without_configuration(error: &CommandError, output: &Output) -> Exit {
    let observation = Observation {
        condition: Condition::Unknown(error.cause().to_string()),
        has_served: true,
        configuration_error: Some(error.cause().to_string()),
        ..Observation::default()
    };
    let member = Member::observed(&pki::host_name(), observation.clone());
    let diagnosis = Situation::new(None, vec![member]).diagnose_with_claims();
    output.line(&diagnosis.headline());
    output.result(StatusWithoutConfiguration {
        healthy: false,
        diagnosis: diagnosis.json(),
        observation,
    });
    diagnosis.exit()
}

/// Refreshes the status, `--times` times if that is given. The last state determines the exit code.
fn watch(global: &GlobalArguments, mut spec: Spec, arguments: &StatusArguments, output: &Output) -> Exit {
    let mut last_full: Option<(Instant, Extended)> = None;
    let mut refreshes = 0;
    loop {
        // A reload may have changed the settings.
        let start_time = clock::now();
        let configurations = without_damaged_copy(Configurations::read(global));
        if let Ok(selected) = &configurations.selected {
            spec.clone_from(&selected.spec);
        }

        let observer = Observer::new(&spec);
        let observation = match &last_full {
            Some((time, extended)) if start_time.duration_since(*time) <= FULL_REFRESH_INTERVAL => Observation {
                extended: extended.clone(),
                ..observer.observe(Scope::Basic)
            },
            _ => {
                let full = observer.observe(Scope::Bucket(&configurations));
                last_full = Some((clock::now(), full.extended.clone()));
                full
            }
        };

        let status = HostStatus::new(&spec, observation);
        output.event(status.watch_json());
        if output.is_interactive() {
            output.redraw(&status.watch_screen(&|code, text| output.paint(code, text)));
        } else {
            output.line(&status.watch_line());
        }

        // The loop also ends when the reader has closed the output pipe.
        refreshes += 1;
        if arguments.times.is_some_and(|times| refreshes >= times) || output.has_write_error() {
            return status.watch_exit();
        }
        std::thread::sleep(arguments.every.as_duration().saturating_sub(start_time.elapsed()));
    }
}
