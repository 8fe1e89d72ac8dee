//! `provision defrag`: run by the timer, or by an operator at a quiet time.

pub(crate) mod cluster;
pub(crate) mod recover_space;

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Value, json};

use super::CommandError;
use super::shared::maintenance_lock::{LockAttempt, MAINTENANCE_BUSY, try_lock_maintenance};
use super::shared::prepare::{WhenMissing, configuration};
use crate::check;
use crate::clock;
use crate::commands::shared::arguments::GlobalArguments;
use crate::exit_code::Exit;
use crate::maintenance::{
    self, DefragDecision, DefragInputs, LastDefrag, MaintenanceError, decide_defrag, fragmentation,
};
use crate::member::{self, Alarm, MemberAddress, MemberClient, MemberError, MemberStatus};
use crate::output::{Output, StepStatus};
use crate::paths;
use crate::rolling;
use crate::spec::{HttpUrl, Spec};

/// The name of the log lines in the journal.
pub(super) const PHASE: &str = "defrag";

#[derive(Debug, Args)]
pub(crate) struct DefragArguments {
    /// Print the decision and its reasons, and change nothing
    #[arg(long, visible_alias = "dry-run")]
    pub(super) plan: bool,
    /// Defragment regardless of the thresholds, the interval and the expected pause
    #[arg(long, conflicts_with = "plan")]
    pub(super) now: bool,
    /// Recover from the NOSPACE alarm: compact, reclaim space on every member, clear the alarm
    #[arg(long, conflicts_with = "endpoint")]
    pub(super) recover_space: bool,
    /// Only the member at this client URL; defaults to all members of the cluster, one after the other
    #[arg(long, value_name = "URL")]
    pub(super) endpoint: Option<HttpUrl>,
    /// Directory of the history and the lock
    #[arg(long, value_name = "DIR", default_value = paths::MAINTENANCE_DIR, hide = true)]
    pub(super) state_dir: PathBuf,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &DefragArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let result = decide_and_run(global, arguments, output);
    if !arguments.plan {
        record_run(&arguments.state_dir, paths::DEFRAG_RUNS, &result, output);
    }
    result
}

/// Records how a maintenance command ended. A failure here does not change the command's result.
pub(super) fn record_run(
    dir: &Path,
    runs: &str,
    result: &Result<Exit, CommandError>,
    output: &Output,
) {
    let exit = result
        .as_ref()
        .map_or_else(CommandError::exit, |exit| *exit);
    if let Err(CommandError::NotSetUp(_)) = result {
        return;
    }
    let path = dir.join(Path::new(runs).file_name().unwrap_or_default());
    if let Err(error) = maintenance::record_run(&path, exit, clock::unix_seconds()) {
        output.progress(&format!(
            "The result of this run could not be recorded: {error}"
        ));
    }
}

fn decide_and_run(
    global: &GlobalArguments,
    arguments: &DefragArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Defaults)?.spec;
    let url = arguments.endpoint.clone().map_or_else(
        || MemberAddress::local(&spec),
        |url| MemberAddress::new(&spec, url),
    );
    let _lock = match try_lock_maintenance(&arguments.state_dir, !arguments.plan)? {
        LockAttempt::Acquired(lock) => Some(lock),
        LockAttempt::NotNeeded => None,
        LockAttempt::Busy => {
            output.log(
                StepStatus::Skipped,
                PHASE,
                MAINTENANCE_BUSY,
                json!({ "decision": "defer" }),
            );
            output.result(json!({ "decision": "defer", "why": MAINTENANCE_BUSY }));
            return Ok(Exit::Deferred);
        }
    };
    let view = rolling::inspect_cluster(&spec, &url)?;
    if view.members.len() > 1 || arguments.recover_space {
        return cluster::run(&spec, &url, &view, arguments, output);
    }
    let mut client = MemberClient::connect(&url)?;
    let status = client.status()?;
    let alarms = alarms(&mut client)?;
    let history = history_path(&arguments.state_dir);
    let inputs = DefragInputs {
        settings: &spec.defrag,
        status: &status,
        alarms: &alarms,
        quota: status.quota.unwrap_or(spec.quota),
        in_place: member::is_holdfast(&url),
        free_space: free_disk_space(&spec, arguments),
        last: maintenance::last_defrag(&history)?,
        unix_seconds: clock::unix_seconds(),
        disabled: Path::new(paths::DEFRAG_DISABLED).exists(),
        forced: arguments.now,
    };
    log_before(&url, &inputs, output);
    let decision = decide_defrag(&inputs);
    match decision {
        DefragDecision::Skip { why } => Ok(report_decision(output, "skip", &why, Exit::Done)),
        DefragDecision::Defer { why } => Ok(report_decision(output, "defer", &why, Exit::Deferred)),
        DefragDecision::Unhealthy { why } => {
            output.result(json!({ "decision": "refuse", "why": why }));
            Err(MaintenanceError::Unhealthy {
                url: url.to_string(),
                why,
            }
            .into())
        }
        DefragDecision::Run { why, forecast } => {
            let text = format!(
                "{why}; a pause of about {:.1} s is expected",
                forecast.as_secs_f64()
            );
            if arguments.plan {
                return Ok(report_decision(output, "run", &text, Exit::Done));
            }
            let facts = json!({ "decision": "run", "forecast_s": forecast.as_secs_f64() });
            output.log(StepStatus::Ok, PHASE, &text, facts);
            defragment(&mut client, &spec, &status, &history, output)
        }
    }
}

pub(super) fn history_path(dir: &Path) -> PathBuf {
    dir.join(
        Path::new(paths::DEFRAG_HISTORY)
            .file_name()
            .unwrap_or_default(),
    )
}

/// A server that does not implement alarms has none.
fn alarms(client: &mut MemberClient) -> Result<Vec<Alarm>, MemberError> {
    match client.alarms() {
        Err(MemberError::Refused {
            code: tonic::Code::Unimplemented,
            ..
        }) => Ok(Vec::new()),
        other => other,
    }
}

/// The free space on the disk, known only for this host's own member.
pub(super) fn free_disk_space(
    spec: &Spec,
    arguments: &DefragArguments,
) -> Option<crate::spec::ByteSize> {
    if arguments.endpoint.is_some() {
        return None;
    }
    let found = nix::sys::statvfs::statvfs(&check::existing_ancestor(spec.data_dir.as_path()));
    found.ok().map(|found| {
        let bytes = found
            .blocks_available()
            .saturating_mul(found.fragment_size());
        crate::spec::ByteSize::from_bytes(bytes)
    })
}

fn log_before(url: &MemberAddress, inputs: &DefragInputs<'_>, output: &Output) {
    let status = inputs.status;
    let text = format!(
        "before: {url} member {:x}, size {}, in use {}, {:.0} % free, quota {}",
        status.member_id,
        status.size.rounded(),
        status.in_use.rounded(),
        fragmentation(status) * 100.0,
        inputs.quota.rounded()
    );
    output.log(StepStatus::Ok, PHASE, &text, sizes(status));
}

fn sizes(status: &MemberStatus) -> Value {
    json!({ "size": status.size.bytes(), "in_use": status.in_use.bytes() })
}

fn defragment(
    client: &mut MemberClient,
    spec: &Spec,
    before: &MemberStatus,
    history: &Path,
    output: &Output,
) -> Result<Exit, CommandError> {
    let began = clock::now();
    client.defragment(spec.defrag.timeout.as_duration())?;
    let took = began.elapsed();
    let after = client.status()?;
    let returned = before.size.bytes().saturating_sub(after.size.bytes());
    let returned = crate::spec::ByteSize::from_bytes(returned);
    let text = format!(
        "after: size {}, in use {}, {} returned to the disk, took {:.3} s",
        after.size.rounded(),
        after.in_use.rounded(),
        returned.rounded(),
        took.as_secs_f64()
    );
    output.log(StepStatus::Changed, PHASE, &text, sizes(&after));
    let defrag = LastDefrag {
        unix_seconds: clock::unix_seconds(),
        size_before: before.size.bytes(),
        size_after: after.size.bytes(),
        in_use: after.in_use.bytes(),
        took_ms: u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
    };
    maintenance::record_defrag(history, defrag)?;
    output.result(json!({
        "decision": "run",
        "size_before": defrag.size_before,
        "size_after": defrag.size_after,
        "took_ms": defrag.took_ms,
    }));
    Ok(Exit::Done)
}

pub(super) fn report_decision(output: &Output, decision: &str, why: &str, exit: Exit) -> Exit {
    let status = if decision == "run" {
        StepStatus::Pending
    } else {
        StepStatus::Skipped
    };
    output.log(
        status,
        PHASE,
        &format!("{decision}: {why}"),
        json!({ "decision": decision }),
    );
    output.result(json!({ "decision": decision, "why": why }));
    exit
}
