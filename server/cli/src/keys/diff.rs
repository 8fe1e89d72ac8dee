//! `holdfast diff`: shows what has changed in keys since a time.

use std::ffi::OsString;

use proto::etcdserverpb::RangeRequest;
use proto::mvccpb::KeyValue;
use serde_json::Value;

use super::change_list::ChangeList;
use super::changes::{self, ChangeOrigin};
use super::pages::{KeyVersions, PagedRange, fetch_page};
use super::{KeySelector, display, past_read_error, resolve_revision};
use crate::client::{ClientArguments, block_on};
use crate::kv::output::{JsonObject, print_line};
use crate::output_format::{TextOrJson, pluralize};
use crate::{ToolExit, time_format};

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

pub(crate) fn run(arguments: &Arguments) -> Result<(), ToolExit> {
    block_on(async { Ok(print_diff(arguments).await) })?
}

async fn print_diff(arguments: &Arguments) -> Result<(), ToolExit> {
    let (time, revision) = (arguments.since.as_deref(), arguments.since_revision);
    let (since, second) = resolve_revision(&arguments.client, "since", time, revision).await?;
    let client = &arguments.client;
    let connection = client.connect_with_quorum(&client.endpoints()).await?;
    let keys = KeySelector::new(&arguments.name, true);
    let fetch = async |request: RangeRequest| {
        let advice =
            "`holdfast history` shows the versions that remain, and `provision backup history` reads the log archive";
        let revision = request.revision;
        let page = fetch_page(&connection, request).await;
        page.map_err(|status| past_read_error(&connection, revision, &status, advice))
    };
    let mut then = PagedRange::open(&keys, since, fetch).await?;
    let mut now = PagedRange::open(&keys, 0, fetch).await?;
    let revision = now.revision();
    let origins = changes::last_changes_in(&connection, &keys, since + 1..=revision).await?;

    if let (Some(second), TextOrJson::Simple) = (second, arguments.write_out) {
        let time = time_format::format_with_age(second);
        print_line(&format!("Since {time}, revision {since}"))?;
    }
    let mut output = ChangeList::new(arguments.write_out);
    let (mut changed, mut rewritten) = (0, 0);
    let unknown = ChangeOrigin::default();
    while let Some(versions) = KeyVersions::take(&mut then, &mut now) {
        if versions.is_same() {
            let written = |pair: &Option<KeyValue>| pair.as_ref().map(|pair| pair.mod_revision);
            rewritten += usize::from(written(&versions.then) != written(&versions.now));
        } else {
            changed += 1;
            let origin = origins.get(&versions.key).unwrap_or(&unknown);
            output.item(|| format_line(&versions, origin), || json_object(&versions, origin))?;
        }
        then.refill(fetch).await?;
        now.refill(fetch).await?;
    }

    let verb = if changed == 1 { "differs" } else { "differ" };
    let mut summary = format!(
        "{} {verb} between revisions {since} and {revision}",
        pluralize(changed, "key")
    );
    if rewritten > 0 {
        summary += &format!("; {} rewritten with the same value", pluralize(rewritten, "key"));
    }
    let totals = JsonObject::default()
        .always("revision", revision)
        .always("rewritten", rewritten)
        .always("since_revision", since)
        .always("time", Value::from(second.map(time_format::format_utc)));
    output.finish(&(summary + "\n"), &totals)
}

fn kind(versions: &KeyVersions) -> &'static str {
    match (&versions.then, &versions.now) {
        (None, _) => "created",
        (_, None) => "deleted",
        _ => "changed",
    }
}

fn format_line(versions: &KeyVersions, origin: &ChangeOrigin) -> String {
    let (old, new) = match (&versions.then, &versions.now) {
        (Some(then), Some(now)) => {
            let (old, new) = display::versions(&then.value, &now.value);
            (Some(old), Some(new))
        }
        (then, now) => {
            let value = |pair: &KeyValue| display::value(&pair.value);
            (then.as_ref().map(value), now.as_ref().map(value))
        }
    };
    let origin = Some(origin.format(" ").trim_start().to_owned()).filter(|origin| !origin.is_empty());
    let mut line = format!("{}  {}", kind(versions), display::key(&versions.key));
    for cell in [new, origin, old.map(|old| format!("(was {old})"))]
        .into_iter()
        .flatten()
    {
        line.extend(["  ", &cell]);
    }
    line
}

/// Keys and values are in Base64, as in etcd's JSON.
fn json_object(versions: &KeyVersions, origin: &ChangeOrigin) -> JsonObject {
    let version = |pair: &KeyValue| {
        JsonObject::default()
            .always("lease", pair.lease)
            .always("revision", pair.mod_revision)
            .base64("value", &pair.value)
    };
    JsonObject::default()
        .text("change", kind(versions))
        .base64("key", &versions.key)
        .nullable("new", versions.now.as_ref().map(version))
        .nullable("old", versions.then.as_ref().map(version))
        .always("time", origin.json_time())
        .always("user", origin.json_user())
}
