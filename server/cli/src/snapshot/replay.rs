//! `holdfast snapshot replay`: rolls a backup forward to a later time using the log archive.

use std::path::PathBuf;
use std::sync::Arc;

use serde_json::json;
use storage::disk::Disk;
use storage::disk::real::RealDisk;

use super::file::SnapshotWriter;
use super::log::{Replay, ReplaySources, ScratchDatabase};
use super::save;
use super::status::count_keys;
use crate::output_format::TextOrJson;
use crate::{CommandError, time_format};

/// Apply the entries of a log archive to a backup, up to a time, and save the result as another backup.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    sources: ReplaySources,
    /// Target time, such as "2 hours ago" or "2026-12-20 14:03:10 UTC"; changes made before this second are included.
    /// Use "latest" for the whole log.
    #[arg(long, value_name = "TIME")]
    until: String,
    /// The new backup.
    #[arg(long, value_name = "FILE")]
    output: PathBuf,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = TextOrJson::Simple, value_name = "FORM")]
    write_out: TextOrJson,
}

pub(super) fn run(arguments: &Arguments) -> Result<String, CommandError> {
    let until = match arguments.until.as_str() {
        "latest" => None,
        time => Some(time_format::parse("until", time)?.cast_unsigned()),
    };
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let new = SnapshotWriter::create(&arguments.output)?;
    let working = ScratchDatabase::beside(&arguments.output)?;
    let (mut replay, archive) = Replay::open(&disk, &arguments.sources, &working)?;
    let cut = until.map_or_else(|| archive.end(), |second| archive.end_at(second))?;
    replay.run(&archive, cut, |_, _| ())?;
    let Replay {
        apply_loop,
        store,
        entries,
        second,
    } = replay;
    let next = cut.next;
    let revision = apply_loop.machine().view().revision().0;
    let last = apply_loop.applied();
    let keys = count_keys(apply_loop.machine());
    drop(apply_loop);
    save::write(store.committed(), new)?;
    Ok(match arguments.write_out {
        TextOrJson::Simple => format!(
            "{} is as of revision {revision}, after {entries} entries of the log{}\n",
            arguments.output.display(),
            match (second, next) {
                (Some(second), None) => format!(", which ends at {}", time_format::format_utc(second)),
                _ => String::new(),
            }
        ),
        TextOrJson::Json => {
            let summary = json!({
                "revision": revision,
                "index": last.index,
                "term": last.term,
                "keys": keys,
                "entries": entries,
                "last": second,
                "next": next,
            });
            format!("{summary}\n")
        }
    })
}
