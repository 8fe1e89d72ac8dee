//! `provision metrics`: exports host metrics for node exporter.

use std::path::Path;

use clap::Args;

use crate::client::{MemberAddress, MemberClient};
use crate::command::CommandError;
use crate::config::AbsolutePath;
use crate::diagnosis::{Observer, Scope};
use crate::exit_code::Exit;
use crate::host::{Ownership, replace_file};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{Configurations, WhenMissing, configuration};
use crate::output::Output;
use crate::status::metrics::{CollectedMetrics, MetricSources, ObservedState, collect, may_name_prefixes};
use crate::status::render::HostStatus;
use crate::status::results::{PrintedMetrics, SavedMetrics};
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
    let configurations = Configurations::read(global);
    let spec = match &configurations.selected {
        Ok(selected) => selected.spec.clone(),
        Err(_) => configuration(global, WhenMissing::Defaults)?.spec,
    };
    let sources = MetricSources {
        spec: &spec,
        maintenance: Path::new(paths::MAINTENANCE_DIR),
        preflight: Path::new(paths::PREFLIGHT_DIR),
        now: clock::unix_seconds(),
    };
    let mut observation = Observer::new(&spec).observe(Scope::Host(&configurations));
    let has_authentication = || {
        MemberClient::connect(&MemberAddress::local(&spec))
            .ok()?
            .has_authentication()
    };
    if !may_name_prefixes(&spec, has_authentication) {
        observation = observation.without_prefixes();
    }
    let status = HostStatus::new(&spec, observation);
    let observed = ObservedState {
        observation: status.observation().clone(),
        findings: status.diagnosis.findings,
        clock: checks::clock_sync(),
        clock_offset: checks::clock_offset(),
    };
    let collected = collect(&sources, &observed);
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
        _ if output.is_json() => output.result(PrintedMetrics {
            metrics: collected.text,
        }),
        _ => output.raw(&collected.text),
    }
    Ok(Exit::Done)
}

/// Atomically replaces node exporter's file, readable by all users.
fn write(dir: &AbsolutePath, collected: &CollectedMetrics, output: &Output) -> Result<(), CommandError> {
    let path = dir.as_path().join(paths::TEXTFILE_NAME);
    let ownership = Ownership { ids: None, mode: 0o644 };
    replace_file(&path, collected.textfile.as_bytes(), ownership)?;
    output.result(SavedMetrics {
        path: path.clone(),
        samples: collected.samples,
        unknown: collected.errors.iter().map(|problem| problem.part).collect(),
    });
    output.line(&format!("{} metrics in {}", collected.samples, path.display()));
    Ok(())
}
