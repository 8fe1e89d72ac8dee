//! `provision backup history`: lists the changes to keys from the log archive, including changes whose revisions were
//! compacted.

use clap::Args;

use crate::backup::BackupError;
use crate::backup::UnixTime;
use crate::backup::archive::Segment;
use crate::backup::catalog::{Lineage, RestorePlan};
use crate::backup::locations::BackupDirArguments;
use crate::backup::point_in_time::{BackupSelection, Recovery, parse_time};
use crate::clock::Deadline;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::Spec;
use crate::exit_code::Exit;
use crate::host::HistoryQuery;
use crate::host::arguments::TestPaths;
use crate::host::maintenance::lock::lock_maintenance_or_fail;
use crate::output::Output;

#[derive(Debug, Args)]
pub(crate) struct HistoryArguments {
    /// The key
    #[arg(value_name = "KEY")]
    key: String,
    /// All keys that begin with KEY
    #[arg(long)]
    prefix: bool,
    /// Only changes since this time: "10 minutes ago", 10m, or "2026-12-20 14:03:10 UTC"
    #[arg(long, value_name = "TIME", default_value = "1d")]
    since: String,
    /// Only changes before this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    #[command(flatten)]
    test_paths: TestPaths,
}

pub(crate) fn run(spec: &Spec, arguments: &HistoryArguments, output: &Output) -> Result<Exit, CommandError> {
    let since = parse_time("--since", &arguments.since)?;
    let until = arguments
        .until
        .as_ref()
        .map(|time| parse_time("--until", time))
        .transpose()?;
    // Take the maintenance lock, because the drill uses the same scratch directory.
    let _lock = lock_maintenance_or_fail(&arguments.test_paths.state_dir)?;
    let recovery = Recovery::beside_server(spec, arguments.backup_dir.dir(spec), &arguments.test_paths, output)?;
    let (start, end) = (UnixTime(since), until.map_or(UnixTime::MAX, UnixTime));
    let lineage = recovery.lineage(BackupSelection::default(), |own| {
        restore_plan(own, start, end).is_some()
    })?;
    let Some(plan) = restore_plan(&lineage, start, end) else {
        let text = "the log archive has nothing from that time";
        return Err(CommandError::refused(text).hint(Hint::run("see", shell_command!["provision", "backup", "list"])));
    };
    let first = plan.base.meta.usable_from();
    if first > start {
        output.progress(&format!(
            "This part of the archive, of cluster {}, begins at {}; --until shows an earlier part, if there is one",
            plan.id, first
        ));
    }
    let last = plan.segments.last().map_or(first, Segment::end);
    if last < end && lineage.incarnations.iter().any(|it| it.has_log_from(last.next())) {
        output.progress(&format!(
            "The archive has a gap after {last}; later changes are not shown"
        ));
    }
    let deadline = Deadline::within(spec.backup.timeout.as_duration());
    let fetched = recovery.fetch(&plan, deadline)?;
    let tool = arguments.test_paths.tool();
    let query = HistoryQuery {
        key: &arguments.key,
        is_prefix: arguments.prefix,
        since,
        until,
        in_json: output.is_json(),
    };
    let history = tool
        .history(&fetched.sources, &query, deadline.remaining())
        .map_err(BackupError::Tool)?;
    match serde_json::from_str::<serde_json::Value>(&history) {
        Ok(history) if output.is_json() => output.result(history),
        _ => output.raw(&history),
    }
    Ok(Exit::Done)
}

fn restore_plan(lineage: &Lineage, since: UnixTime, until: UnixTime) -> Option<RestorePlan<'_>> {
    lineage
        .incarnations
        .iter()
        .rev()
        .find_map(|it| it.plan_between(since, until.min(it.replaced_at.unwrap_or(until))))
}
