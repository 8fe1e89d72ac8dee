//! `holdfast history`: shows all versions of a key that the cluster still has.

use std::ffi::{OsStr, OsString};
use std::num::NonZeroUsize;
use std::os::unix::ffi::OsStrExt;

use holdfast_server::console::print_error;
use proto::etcdserverpb::RangeRequest;
use proto::etcdserverpb::kv_client::KvClient;
use proto::holdfastpb::PastChange;
use proto::mvccpb::KeyValue;
use proto::mvccpb::event::EventType;

use super::change_list::ChangeList;
use super::changes::{self, ChangeOrigin};
use super::{KeySelector, display, resolve_revision, watch_history};
use crate::client::{ClientArguments, Connection, block_on};
use crate::kv::output::JsonObject;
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

pub(crate) fn run(arguments: &Arguments) -> Result<(), ToolExit> {
    block_on(async { Ok(print_history(arguments).await) })?
}

async fn print_history(arguments: &Arguments) -> Result<(), ToolExit> {
    let since = match (arguments.since.as_deref(), arguments.since_revision) {
        (None, None) => 0,
        (time, revision) => resolve_revision(&arguments.client, "since", time, revision).await?.0,
    };
    let client = &arguments.client;
    let connection = client.connect_responding(&client.endpoints()).await?;
    let keys = KeySelector::new(&arguments.name, arguments.prefix);
    let limit = arguments.limit.map_or(usize::MAX, NonZeroUsize::get);

    let mut output = ChangeList::new(arguments.write_out);
    let mut count = 0;
    let mut print = |change: &PastChange| {
        let Some(pair) = changes::pair(change).filter(|pair| pair.mod_revision > since) else {
            return Ok(());
        };
        count += 1;
        if count > limit {
            return Ok(());
        }
        output.item(
            || format_line(change, pair, arguments.prefix),
            || json_object(change, pair),
        )
    };
    let bounds = match changes::visit_newest_first(&connection, &keys, since.saturating_add(1), &mut print).await? {
        Some(bounds) => bounds,
        None => {
            let (changes, bounds) = watch_history::find(&connection, &keys).await?;
            changes.iter().rev().try_for_each(print)?;
            bounds
        }
    };

    if since > bounds.newest {
        let (endpoint, newest) = (&connection.endpoint, bounds.newest);
        let text = format!("revision {since} is in the future: {endpoint} is at revision {newest}");
        return Err(CommandError::environment(text).into());
    }
    let may_be_prefix = count == 0 || arguments.name.as_bytes().ends_with(b"/");
    if !arguments.prefix && may_be_prefix && is_prefix(&connection, &arguments.name).await {
        let key = display::key(arguments.name.as_bytes());
        print_error(&format!("note: other keys begin with {key}; add --prefix to see them"));
    }
    let left_out = count.saturating_sub(limit);
    let totals = JsonObject::default()
        .always("left_out", left_out)
        .always("oldest_revision", bounds.compacted.max(1))
        .always("revision", bounds.newest);
    output.finish(&footer(count, left_out, bounds.compacted, since), &totals)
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
fn footer(count: usize, left_out: usize, compacted: i64, since: i64) -> String {
    if left_out > 0 {
        format!("{} not shown\n", pluralize(left_out, "older change"))
    } else if compacted > since {
        format!(
            "versions replaced before revision {compacted} were compacted; with a log archive, see: provision backup history\n"
        )
    } else if since > 0 {
        format!("{} after revision {since}\n", pluralize(count, "change"))
    } else if count == 0 {
        "no such key, and nothing was compacted\n".to_owned()
    } else {
        "end of history: nothing was compacted\n".to_owned()
    }
}

pub(crate) fn format_line(change: &PastChange, pair: &KeyValue, show_key: bool) -> String {
    let key = if show_key {
        format!("  {}", display::key(&pair.key))
    } else {
        String::new()
    };
    let what = if is_deletion(change) {
        "deleted".to_owned()
    } else {
        format!("version {}  {}", pair.version, display::value(&pair.value))
    };
    let origin = ChangeOrigin::of(change).format("  ");
    format!("revision {}{origin}{key}  {what}", pair.mod_revision)
}

fn is_deletion(change: &PastChange) -> bool {
    let event = change.event.as_ref();
    event.is_some_and(|event| event.r#type() == EventType::Delete)
}

pub(crate) fn json_object(change: &PastChange, pair: &KeyValue) -> JsonObject {
    let origin = ChangeOrigin::of(change);
    JsonObject::default()
        .always("create_revision", pair.create_revision)
        .always("deleted", is_deletion(change))
        .base64("key", &pair.key)
        .always("lease", pair.lease)
        .always("revision", pair.mod_revision)
        .always("time", origin.json_time())
        .always("time_is_upper_bound", change.is_upper_bound)
        .always("user", origin.json_user())
        .base64("value", &pair.value)
        .always("version", pair.version)
}
