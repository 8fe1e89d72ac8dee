//! `holdfast history`: shows all versions of a key that the cluster still has.

use std::ffi::{OsStr, OsString};
use std::fmt::Write as _;
use std::num::NonZeroUsize;
use std::os::unix::ffi::OsStrExt;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use holdfast_server::console::print_error;
use proto::etcdserverpb::RangeRequest;
use proto::etcdserverpb::kv_client::KvClient;
use proto::holdfastpb::PastChange;
use proto::mvccpb::event::EventType;
use serde_json::json;

use super::changes::{self, KeyHistory};
use super::{KeySelector, display, resolve_revision, watch_history};
use crate::client::{ClientArguments, Connection, block_on};
use crate::kv::output::{JsonObject, json_array};
use crate::output_format::{TextOrJson, pluralize};
use crate::{CommandError, ToolExit, time_format};

/// Show the past versions of keys.
///
/// Show the versions of a key that have not been compacted, newest first. Works with etcd, too.
#[derive(clap::Args)]
#[command(after_help = time_format::EXAMPLES)]
pub(crate) struct Arguments {
    /// The key.
    #[arg(value_name = "KEY")]
    name: OsString,
    /// All keys that begin with KEY.
    #[arg(long)]
    prefix: bool,
    /// Only the changes since this time; see the examples below.
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Only the changes after this revision; works with etcd, too.
    #[arg(long, value_name = "N", conflicts_with = "since")]
    since_revision: Option<i64>,
    /// Only the newest N changes.
    #[arg(long, value_name = "N")]
    limit: Option<NonZeroUsize>,
    #[command(flatten)]
    client: ClientArguments,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = TextOrJson::Simple, value_name = "FORM")]
    write_out: TextOrJson,
}

pub(crate) fn run(arguments: &Arguments) -> Result<String, ToolExit> {
    let (found, since) = block_on(find(arguments))?;
    Ok(match arguments.write_out {
        TextOrJson::Simple => format_lines(&found.changes, arguments.prefix) + &footer(&found, since),
        TextOrJson::Json => format_json(&found),
    })
}

/// Fetches the changes. Also returns the revision after which the changes start, or 0 if they cover the whole history.
async fn find(arguments: &Arguments) -> Result<(KeyHistory, i64), CommandError> {
    let since = match (arguments.since.as_deref(), arguments.since_revision) {
        (None, None) => 0,
        (time, revision) => resolve_revision(&arguments.client, "since", time, revision).await?.0,
    };
    let client = &arguments.client;
    let connection = client.connect_responding(&client.endpoints()).await?;
    let keys = KeySelector::new(&arguments.name, arguments.prefix);
    let limit = arguments.limit.map_or(usize::MAX, NonZeroUsize::get);
    let mut found = match changes::find(&connection, &keys, since.saturating_add(1), limit).await? {
        Some(found) => found,
        None => watch_history::find(&connection, &keys).await?,
    };
    let is_wanted = |change: &_| changes::pair(change).is_some_and(|it| it.mod_revision > since);
    found.changes.retain(is_wanted);
    found.keep_newest(limit);
    let may_be_prefix = found.changes.is_empty() || arguments.name.as_bytes().ends_with(b"/");
    if !arguments.prefix && may_be_prefix && is_prefix(&connection, &arguments.name).await {
        let key = display::key(arguments.name.as_bytes());
        print_error(&format!("note: other keys begin with {key}; add --prefix to see them"));
    }
    Ok((found, since))
}

/// Whether `key` is a prefix of other current or past keys; false if the user may not read those keys.
async fn is_prefix(connection: &Connection, key: &OsStr) -> bool {
    let mut longer = KeySelector::new(key, true);
    longer.key.push(0);
    let request = connection.request(RangeRequest {
        key: longer.key.clone().into(),
        range_end: longer.end.clone().into(),
        count_only: true,
        ..Default::default()
    });
    let response = KvClient::new(connection.channel.clone()).range(request).await;
    response.is_ok_and(|response| response.get_ref().count > 0) || changes::any_exist(connection, &longer).await
}

/// Formats the last line of the output, which explains why no older changes are listed.
fn footer(found: &KeyHistory, since: i64) -> String {
    let KeyHistory {
        compacted, left_out, ..
    } = *found;
    if left_out > 0 {
        format!("{} not shown\n", pluralize(left_out, "older change"))
    } else if compacted > since {
        format!(
            "versions replaced before revision {compacted} were compacted; with a log archive, see: provision backup history\n"
        )
    } else if since > 0 {
        let count = pluralize(found.changes.len(), "change");
        format!("{count} after revision {since}\n")
    } else if found.changes.is_empty() {
        "no such key, and nothing was compacted\n".to_owned()
    } else {
        "end of history: nothing was compacted\n".to_owned()
    }
}

/// Formats the changes one per line, newest first.
pub(crate) fn format_lines(changes: &[PastChange], show_keys: bool) -> String {
    let mut text = String::new();
    for change in changes.iter().rev() {
        let Some(pair) = changes::pair(change) else {
            continue;
        };
        let key = if show_keys {
            format!("  {}", display::key(&pair.key))
        } else {
            String::new()
        };
        let what = if is_deletion(change) {
            "deleted".to_owned()
        } else {
            format!("version {}  {}", pair.version, display::value(&pair.value))
        };
        let revision = pair.mod_revision;
        let about = changes::format_time_and_author(change, "  ");
        // Writing to a String cannot fail.
        let _ = writeln!(text, "revision {revision}{about}{key}  {what}");
    }
    text
}

fn is_deletion(change: &PastChange) -> bool {
    let event = change.event.as_ref();
    event.is_some_and(|event| event.r#type() == EventType::Delete)
}

fn format_json(found: &KeyHistory) -> String {
    let output = JsonObject::default()
        .always("changes", json_array(json_objects(&found.changes)))
        .always("left_out", found.left_out)
        .always("oldest_revision", found.compacted.max(1))
        .always("revision", found.newest);
    format!("{output}\n")
}

/// The changes as JSON objects, the newest first.
pub(crate) fn json_objects(changes: &[PastChange]) -> impl Iterator<Item = serde_json::Value> {
    changes.iter().rev().filter_map(|change| {
        let pair = changes::pair(change)?;
        Some(json!({
            "key": BASE64_STANDARD.encode(&pair.key),
            "value": BASE64_STANDARD.encode(&pair.value),
            "revision": pair.mod_revision,
            "create_revision": pair.create_revision,
            "version": pair.version,
            "lease": pair.lease,
            "deleted": is_deletion(change),
            "time": (change.second > 0).then(|| time_format::format_utc(change.second)),
            "time_is_upper_bound": change.is_upper_bound,
            "user": (!change.user.is_empty()).then_some(&change.user),
        }))
    })
}
