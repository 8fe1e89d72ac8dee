//! `provision backup history`: lists the changes to keys from the log archive, including changes whose revisions were
//! compacted.

use clap::Args;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::backup::catalog::locations::BackupDirArguments;
use crate::backup::ownership::Lineage;
use crate::backup::reading::replay::{BackupSelection, Recovery, parse_time};
use crate::backup::stored::archive::Segment;
use crate::backup::stored::{BackupError, RestorePlan, UnixTime};
use crate::clock::Deadline;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::Spec;
use crate::exit_code::Exit;
use crate::host::HistoryQuery;
use crate::host::maintenance::lock::lock_maintenance_or_fail;
use crate::invocation::arguments::TestPaths;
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

/// The changes of keys in the log archive, as `holdfast snapshot history` reports them.
#[derive(Serialize, Deserialize, JsonSchema)]
pub(crate) struct KeyHistory {
    /// The time up to which the log was read, in Unix seconds; null if no entry has a time.
    last: Option<i64>,
    /// The newest change is first.
    changes: Vec<KeyChange>,
    // The server may be of a later release, with more keys.
    #[serde(flatten)]
    other: Map<String, Value>,
}

/// One write or deletion of a key.
#[derive(Serialize, Deserialize, JsonSchema)]
struct KeyChange {
    /// In Base64.
    key: String,
    /// In Base64.
    value: String,
    revision: i64,
    create_revision: i64,
    version: i64,
    /// The ID of the key's lease; 0 without a lease.
    lease: i64,
    deleted: bool,
    /// RFC 3339, UTC; null if the time is unknown.
    time: Option<String>,
    /// Whether the change may be earlier than `time`.
    time_is_upper_bound: bool,
    /// Who has made the change; null if that is unknown.
    user: Option<String>,
    #[serde(flatten)]
    other: Map<String, Value>,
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
    if output.is_json() {
        let history: KeyHistory = serde_json::from_str(&history).map_err(|error| {
            CommandError::failed(format!(
                "the output of `holdfast snapshot history` cannot be read: {error}"
            ))
        })?;
        output.result(history);
    } else {
        output.raw(&history);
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn keys_of_a_later_server_are_passed_on() {
        let change = json!({
            "key": "YQ==", "value": "", "revision": 3, "create_revision": 0, "version": 0, "lease": i64::MAX,
            "deleted": true, "time": null, "time_is_upper_bound": false, "user": null, "new": [1],
        });
        let printed = json!({ "last": null, "changes": [change], "new": { "a": 1 } });
        let history: KeyHistory = serde_json::from_str(&printed.to_string()).expect("a history");
        assert_eq!(json!(history), printed);
    }
}
