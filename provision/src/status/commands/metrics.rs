//! `provision metrics`: exports host metrics for node exporter.

use std::path::Path;

use clap::Args;
use serde_json::json;

use crate::client::{Alarm, MemberAddress, MemberClient, MemberError};
use crate::command::CommandError;
use crate::config::{AbsolutePath, Spec};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::prepare::{WhenMissing, configuration, prepare};
use crate::host::{Ownership, replace_file, server_damage};
use crate::output::Output;
use crate::setup::plan::Goal;
use crate::setup::planning;
use crate::setup::repair::LastRepair;
use crate::status::metrics::{CollectedMetrics, Drift, MetricSources, ObservedState, collect};
use crate::{checks, clock, paths};

#[derive(Debug, Args)]
pub(crate) struct MetricsArguments {
    /// Print the metrics, and write no file
    #[arg(long)]
    stdout: bool,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &MetricsArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Defaults)?.spec;
    let sources = MetricSources {
        spec: &spec,
        maintenance: Path::new(paths::MAINTENANCE_DIR),
        preflight: Path::new(paths::PREFLIGHT_DIR),
        now: clock::unix_seconds(),
    };
    let collected = collect(&sources, &observe(global, &spec));
    for problem in &collected.errors {
        output.progress(&format!("{} unknown: {}", problem.part, problem.why));
    }
    match &spec.alerts.textfile_dir {
        Some(dir) if !arguments.stdout => {
            if let Some(missing) = spec.alerts.missing_textfile_dir() {
                return Err(CommandError::usage(missing));
            }
            write(dir, &collected, output)?;
        }
        _ if output.is_json() => output.result(json!({ "metrics": collected.text })),
        _ => output.raw(&collected.text),
    }
    Ok(Exit::Done)
}

/// Queries the host, the member and the time service.
fn observe(global: &GlobalArguments, spec: &Spec) -> ObservedState {
    ObservedState {
        drift: drift(global),
        alarms: alarms(spec).map_err(CommandError::from),
        conditions: MemberClient::connect(&MemberAddress::local(spec))
            .and_then(|mut it| it.conditions())
            .unwrap_or_default(),
        can_renew: crate::pki::check_signer(spec).map(|checked| checked.is_ok()),
        is_damaged: server_damage().is_some(),
        last_repair: LastRepair::read().ok().flatten(),
        clock: checks::clock_sync(),
        clock_offset: checks::clock_offset(),
    }
}

fn drift(global: &GlobalArguments) -> Result<Drift, CommandError> {
    let prepared = prepare(&global.edited(), WhenMissing::Refuse)?;
    let plan = planning::make(&prepared, Goal::Configured, false);
    Ok(Drift {
        files: plan.conflicts.len(),
        pending: plan.step_count(),
    })
}

fn alarms(spec: &Spec) -> Result<Vec<Alarm>, MemberError> {
    MemberClient::connect(&MemberAddress::local(spec))?.alarms()
}

/// Atomically replaces node exporter's file, readable by all users.
fn write(dir: &AbsolutePath, collected: &CollectedMetrics, output: &Output) -> Result<(), CommandError> {
    let path = dir.as_path().join(paths::TEXTFILE_NAME);
    let ownership = Ownership { ids: None, mode: 0o644 };
    replace_file(&path, collected.textfile.as_bytes(), ownership)?;
    output.result(json!({
        "path": path,
        "samples": collected.samples,
        "unknown": collected.errors.iter().map(|problem| problem.part).collect::<Vec<_>>(),
    }));
    output.line(&format!("{} metrics in {}", collected.samples, path.display()));
    Ok(())
}
