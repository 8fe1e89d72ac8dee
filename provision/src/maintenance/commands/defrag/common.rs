//! The arguments of `provision defrag`, and the code that all of its modes share.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Value, json};

use super::results::{Decision, DefragVerdict};
use crate::config::{ByteSize, HttpUrl, Spec};
use crate::desired::DEFRAG_UNIT;
use crate::desired::space::FileSystem;
use crate::exit_code::Exit;
use crate::host::systemd::{self, is_run_by_unit, journal};
use crate::output::{Output, StepStatus};
use crate::paths;

/// The phase label of this command's log lines.
pub(super) const PHASE: &str = "defrag";

#[derive(Debug, Args)]
pub(crate) struct DefragArguments {
    /// Print the decision and its reasons, and change nothing
    #[arg(long, visible_alias = "dry-run")]
    pub(super) plan: bool,
    /// Defragment regardless of the thresholds, the interval and the expected pause
    #[arg(long, conflicts_with = "plan")]
    pub(super) now: bool,
    /// Make a full store accept writes again; discards the history only if that helps
    #[arg(long, conflicts_with = "endpoint")]
    pub(crate) recover_space: bool,
    /// Only the member at this client URL; defaults to all members of the cluster, one after the other
    #[arg(long, value_name = "URL")]
    pub(super) endpoint: Option<HttpUrl>,
    /// Directory of the history and the lock
    #[arg(long, value_name = "DIR", default_value = paths::MAINTENANCE_DIR, hide = true)]
    pub(super) state_dir: PathBuf,
}

pub(super) fn history_path(dir: &Path) -> PathBuf {
    let name = Path::new(paths::DEFRAG_HISTORY).file_name();
    dir.join(name.unwrap_or_default())
}

/// The free space on the disk, known only for this host's own member.
pub(super) fn free_disk_space(spec: &Spec, arguments: &DefragArguments) -> Option<ByteSize> {
    if arguments.endpoint.is_some() {
        return None;
    }
    Some(FileSystem::of(spec.data_dir.as_path()).ok()?.available)
}

/// Reports a completed defragmentation. That of an operator also goes to the journal of the timer's service.
pub(super) fn report_done(arguments: &DefragArguments, output: &Output, text: &str, facts: Value) {
    output.log(StepStatus::Changed, PHASE, text, facts);

    let is_of_this_host = arguments.state_dir == Path::new(paths::MAINTENANCE_DIR) && systemd::is_running();
    if is_of_this_host
        && !is_run_by_unit()
        && let Err(error) = journal::log_for_unit(DEFRAG_UNIT, &format!("{PHASE}: manual run: {text}"))
    {
        output.progress(&format!("This run could not be recorded in the journal: {error}"));
    }
}

/// Reports the decision of `--plan` to defragment.
pub(super) fn report_would_run(output: &Output, why: &str) -> Exit {
    report_decision(output, StepStatus::Pending, Decision::Run, why);
    Exit::Done
}

pub(super) fn report_skip(output: &Output, why: &str) -> Exit {
    report_decision(output, StepStatus::Skipped, Decision::Skip, why);
    Exit::Done
}

pub(super) fn report_defer(output: &Output, why: &str) -> Exit {
    report_decision(output, StepStatus::Skipped, Decision::Defer, why);
    Exit::Deferred
}

fn report_decision(output: &Output, status: StepStatus, decision: Decision, why: &str) {
    let text = format!("{}: {why}", decision.name());
    output.log(status, PHASE, &text, json!({ "decision": decision }));
    output.result(DefragVerdict {
        decision,
        why: why.to_owned(),
    });
}
