//! `holdfast snapshot history`: shows the changes of keys from the log archive, which also contains compacted changes.

use std::ffi::OsString;
use std::sync::Arc;

use holdfast_server::for_tools::wire;
use member::AppliedChanges;
use mvcc::KeyRange;
use proto::holdfastpb::PastChange;
use storage::disk::Disk;
use storage::disk::real::RealDisk;

use super::log::{Replay, ReplaySources, ScratchDatabase};
use crate::keys::change_list::ChangeList;
use crate::keys::{KeySelector, changes, history};
use crate::kv::output::JsonObject;
use crate::output_format::{TextOrJson, pluralize};
use crate::{ToolExit, time_format};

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

pub(super) fn run(arguments: &Arguments) -> Result<(), ToolExit> {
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

    let mut output = ChangeList::new(arguments.write_out);
    for (change, pair) in found
        .iter()
        .rev()
        .filter_map(|change| Some((change, changes::pair(change)?)))
    {
        let line = || history::format_line(change, pair, arguments.prefix);
        output.item(line, || history::json_object(change, pair))?;
    }
    let last = replay.second.map(time_format::format_utc);
    let end = last.map_or_else(String::new, |last| format!(", up to {last}"));
    let summary = format!(
        "{} in the log after the backup{end}\n",
        pluralize(found.len(), "change")
    );
    output.finish(&summary, &JsonObject::default().nullable("last", replay.second))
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
