//! `holdfast snapshot history`: shows the changes of keys from the log archive, which also contains compacted changes.

use std::ffi::OsString;
use std::sync::Arc;

use holdfast_server::for_tools::wire;
use member::AppliedChanges;
use mvcc::KeyRange;
use proto::holdfastpb::PastChange;
use serde_json::json;
use storage::disk::Disk;
use storage::disk::real::RealDisk;

use super::log::{Replay, ReplaySources, ScratchDatabase};
use crate::keys::{KeySelector, history};
use crate::output_format::{TextOrJson, pluralize};
use crate::{CommandError, time_format};

/// Show the changes of a key since a backup, newest first, including those that were compacted later.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    sources: ReplaySources,
    /// The key.
    #[arg(value_name = "KEY")]
    name: OsString,
    /// All keys that begin with KEY.
    #[arg(long)]
    prefix: bool,
    /// Only changes since this time, such as "2 hours ago" or "2026-12-20 14:03:10 UTC".
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Only changes before this time.
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = TextOrJson::Simple, value_name = "FORM")]
    write_out: TextOrJson,
}

pub(super) fn run(arguments: &Arguments) -> Result<String, CommandError> {
    let parse = |flag, time: &Option<String>, default| match time {
        Some(time) => time_format::parse(flag, time),
        None => Ok(default),
    };
    let since = parse("since", &arguments.since, 0)?;
    let until = parse("until", &arguments.until, i64::MAX)?;
    let keys = KeySelector::new(&arguments.name, arguments.prefix).range();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let scratch = ScratchDatabase::beside(&arguments.sources.beside_log()?)?;
    let mut found = Vec::new();
    let collect_changes = |changes, second: Option<i64>| {
        if second.is_none_or(|second| (since..until).contains(&second)) {
            found.extend(matching_changes(changes, second, &keys));
        }
    };
    let (mut replay, archive) = Replay::open(&disk, &arguments.sources, &scratch)?;
    let cut = archive.end_at(until.cast_unsigned());
    replay.run(&archive, cut.or_else(|_| archive.end())?, collect_changes)?;
    Ok(match arguments.write_out {
        TextOrJson::Simple => {
            let last = replay.second.map(time_format::format_utc);
            let end = last.map_or_else(String::new, |last| format!(", up to {last}"));
            let lines = history::format_lines(&found, arguments.prefix);
            let count = pluralize(found.len(), "change");
            format!("{lines}{count} in the log after the backup{end}\n")
        }
        TextOrJson::Json => {
            let output = json!({ "last": replay.second, "changes": Vec::from_iter(history::json_objects(&found)) });
            format!("{output}\n")
        }
    })
}

/// The changes that one entry made to the selected keys.
fn matching_changes(changes: AppliedChanges, second: Option<i64>, keys: &KeyRange) -> Vec<PastChange> {
    let user = changes.authors.into_iter().next().map(|it| it.user);
    let events = changes
        .keys
        .iter()
        .flat_map(|changed| &changed.events)
        .filter(|event| keys.contains(event.pair.key()));
    let change = |event| PastChange {
        event: Some(wire::event(event)),
        second: second.unwrap_or_default(),
        user: user.clone().unwrap_or_default(),
        is_upper_bound: false,
    };
    events.map(change).collect()
}
