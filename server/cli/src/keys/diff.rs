//! `holdfast diff`: shows what has changed in keys since a time.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fmt::Write as _;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use proto::holdfastpb::PastChange;
use proto::mvccpb::KeyValue;
use serde_json::json;

use super::{KeySelector, changes, display, join_by_key, past_read_error, read, resolve_revision};
use crate::client::{ClientArguments, block_on};
use crate::output_format::{TextOrJson, pluralize};
use crate::{CommandError, ToolExit, time_format};

/// Show which keys were created, changed and deleted since a time or revision.
#[derive(clap::Args)]
#[command(after_help = time_format::EXAMPLES)]
pub(crate) struct Arguments {
    /// Key prefix; defaults to all keys.
    #[arg(value_name = "PREFIX", default_value = "")]
    name: OsString,
    /// Has no effect; accepted because `history` and `undo` need it.
    #[arg(long = "prefix", hide = true)]
    _prefix: bool,
    /// A time; see the examples below.
    #[arg(long, value_name = "TIME", required_unless_present = "since_revision")]
    since: Option<String>,
    /// A revision instead of a time; works with etcd, too.
    #[arg(long, value_name = "N", conflicts_with = "since")]
    since_revision: Option<i64>,
    #[command(flatten)]
    client: ClientArguments,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = TextOrJson::Simple, value_name = "FORM")]
    write_out: TextOrJson,
}

struct Diff {
    since: i64,
    /// The Unix time given with `--since`, if any.
    second: Option<i64>,
    revision: i64,
    /// The changed keys, in key order.
    changes: Vec<KeyDiff>,
    /// The number of keys that were written, but have their old value and lease again.
    rewritten: usize,
    last: HashMap<Bytes, PastChange>,
}

/// The old and the new version of a key.
struct KeyDiff {
    key: Bytes,
    then: Option<KeyValue>,
    now: Option<KeyValue>,
}

impl KeyDiff {
    fn kind(&self) -> &'static str {
        match (&self.then, &self.now) {
            (None, _) => "created",
            (_, None) => "deleted",
            _ => "changed",
        }
    }
}

pub(crate) fn run(arguments: &Arguments) -> Result<String, ToolExit> {
    let diff = block_on(diff(arguments))?;
    Ok(match arguments.write_out {
        TextOrJson::Simple => format_text(&diff),
        TextOrJson::Json => format_json(&diff),
    })
}

async fn diff(arguments: &Arguments) -> Result<Diff, CommandError> {
    let (time, revision) = (arguments.since.as_deref(), arguments.since_revision);
    let (since, second) = resolve_revision(&arguments.client, "since", time, revision).await?;
    let client = &arguments.client;
    let connection = client.connect_with_quorum(&client.endpoints()).await?;
    let keys = KeySelector::new(&arguments.name, true);
    let advice =
        "`holdfast history` shows the versions that remain, and `provision backup history` reads the log archive";
    let then = read(&connection, &keys, since).await;
    let (then, _) = then.map_err(|status| past_read_error(&connection, since, &status, advice))?;
    let (now, revision) = read(&connection, &keys, 0)
        .await
        .map_err(|status| connection.call_error("read the keys", &status))?;
    let (mut changes, mut rewritten) = (Vec::new(), 0);
    for (key, versions) in join_by_key(then, now) {
        match versions {
            (Some(then), Some(now)) if (&then.value, then.lease) == (&now.value, now.lease) => {
                rewritten += usize::from(then.mod_revision != now.mod_revision);
            }
            (then, now) => changes.push(KeyDiff { key, then, now }),
        }
    }
    Ok(Diff {
        since,
        second,
        revision,
        changes,
        rewritten,
        last: changes::last_changes_in(&connection, &keys, since + 1..=revision).await?,
    })
}

fn format_text(diff: &Diff) -> String {
    let mut text = String::new();
    // Writing to a String cannot fail.
    if let Some(second) = diff.second {
        let time = time_format::format_with_age(second);
        let _ = writeln!(text, "Since {time}, revision {}", diff.since);
    }
    for change in &diff.changes {
        let (old, new) = match (&change.then, &change.now) {
            (Some(then), Some(now)) => {
                let (old, new) = display::versions(&then.value, &now.value);
                (Some(old), Some(new))
            }
            (then, now) => {
                let value = |pair: &KeyValue| display::value(&pair.value);
                (then.as_ref().map(value), now.as_ref().map(value))
            }
        };
        let last = diff.last.get(&change.key);
        let about = last.map(|last| changes::format_time_and_author(last, " ").trim_start().to_owned());
        let about = about.filter(|about| !about.is_empty());
        let _ = write!(text, "{}  {}", change.kind(), display::key(&change.key));
        let cells = [new, about, old.map(|old| format!("(was {old})"))];
        for cell in cells.into_iter().flatten() {
            let _ = write!(text, "  {cell}");
        }
        text.push('\n');
    }
    let count = diff.changes.len();
    let _ = write!(
        text,
        "{} {} between revisions {} and {}",
        pluralize(count, "key"),
        if count == 1 { "differs" } else { "differ" },
        diff.since,
        diff.revision
    );
    if diff.rewritten > 0 {
        let keys = pluralize(diff.rewritten, "key");
        let _ = write!(text, "; {keys} rewritten with the same value");
    }
    text + "\n"
}

/// Formats the diff as JSON. Keys and values are in Base64, as in etcd's JSON.
fn format_json(diff: &Diff) -> String {
    let version = |pair: &KeyValue| {
        let value = BASE64_STANDARD.encode(&pair.value);
        json!({"value": value, "revision": pair.mod_revision, "lease": pair.lease})
    };
    let changes = diff.changes.iter().map(|change| {
        let last = diff.last.get(&change.key);
        json!({
            "key": BASE64_STANDARD.encode(&change.key),
            "change": change.kind(),
            "old": change.then.as_ref().map(version),
            "new": change.now.as_ref().map(version),
            "time": last.filter(|last| last.second > 0).map(|last| time_format::format_utc(last.second)),
            "user": last.map(|last| &last.user).filter(|user| !user.is_empty()),
        })
    });
    let object = json!({
        "time": diff.second.map(time_format::format_utc),
        "since_revision": diff.since,
        "revision": diff.revision,
        "changes": changes.collect::<Vec<_>>(),
        "rewritten": diff.rewritten,
    });
    format!("{object}\n")
}
