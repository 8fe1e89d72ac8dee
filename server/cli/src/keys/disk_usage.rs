//! `holdfast du`: shows space usage by key prefix.

use std::ffi::OsString;
use std::fmt::Write as _;

use holdfast_server::for_tools::{KeyUsage, UsageByPrefix, directory, total};
use proto::etcdserverpb::StatusRequest;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::holdfastpb::conditions_client::ConditionsClient;
use proto::holdfastpb::space_client::SpaceClient;
use proto::holdfastpb::{ConditionsRequest, SpaceUsage, SpaceUsageRequest, SpaceWriter};
use proto::mvccpb::KeyValue;
use serde_json::json;
use tonic::Code;

use super::pages::for_each;
use super::{KeySelector, display};
use crate::client::{ClientArguments, Connection, block_on};
use crate::output_format::{TextOrJson, binary_size};
use crate::{CommandError, ToolExit};

/// Maximum number of users to show.
const WRITERS_MAX: usize = 10;

/// Show which keys take the space, by prefix.
///
/// Show the number of keys and bytes below each prefix, largest first, with the bytes of past versions and the number
/// of writes. Prefixes end at a slash. Works with etcd too, by reading all keys, but then shows neither past versions
/// nor the writes of the last minute.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Only keys that begin with this.
    #[arg(value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// Number of prefixes to show; 0 for all.
    #[arg(long, value_name = "NUMBER", default_value_t = 20)]
    top: u32,
    #[command(flatten)]
    client: ClientArguments,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = TextOrJson::Simple, value_name = "FORM")]
    write_out: TextOrJson,
}

/// The space usage reported by a member.
struct UsageReport {
    /// The usage per prefix, largest first.
    rows: Vec<(Vec<u8>, KeyUsage)>,
    /// Number of prefixes that are not included in `rows`.
    more: u64,
    all: KeyUsage,
    /// Writes per user in the last minute, where known.
    writers: Vec<SpaceWriter>,
    /// Whether the server reports past versions and the writes of the last minute.
    has_history: bool,
}

/// The database size of the queried member, past versions included.
struct DatabaseSize {
    used: i64,
    /// The quota in bytes; 0 if the member does not report it.
    quota: i64,
    /// The prefixes that the quota guard refuses. An empty one stands for all keys.
    refused: Vec<Vec<u8>>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<String, ToolExit> {
    let (usage, database) = block_on(fetch_usage(arguments))?;
    Ok(match arguments.write_out {
        TextOrJson::Simple => format_text(&usage, &database),
        TextOrJson::Json => format_json(&usage, &database),
    })
}

async fn fetch_usage(arguments: &Arguments) -> Result<(UsageReport, DatabaseSize), CommandError> {
    let client = &arguments.client;
    let connection = client.connect_responding(&client.endpoints()).await?;
    let usage = match query_space_service(&connection, arguments).await? {
        Some(usage) => usage,
        None => scan_keys(&connection, arguments).await?,
    };
    let status = MaintenanceClient::new(connection.channel.clone())
        .status(connection.request(StatusRequest {}))
        .await
        .map_err(|status| connection.call_error("report the size of its database", &status))?
        .into_inner();
    let database = DatabaseSize {
        used: status.db_size_in_use,
        quota: status.db_size_quota,
        refused: refused_prefixes(&connection).await?,
    };
    Ok((usage, database))
}

/// Empty if the member runs etcd, or if the user lacks the role `root`.
async fn refused_prefixes(connection: &Connection) -> Result<Vec<Vec<u8>>, CommandError> {
    let mut client = ConditionsClient::new(connection.channel.clone());
    let filling = match client.get(connection.request(ConditionsRequest {})).await {
        Ok(response) => response.into_inner().filling,
        Err(status) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => Vec::new(),
        Err(status) => return Err(connection.call_error("report the refused prefixes", &status)),
    };
    let refused = filling.into_iter().filter(|filling| filling.is_refused);
    Ok(refused.map(|filling| filling.prefix.to_vec()).collect())
}

/// Queries Holdfast's `Space` service; `None` if the member runs etcd.
async fn query_space_service(
    connection: &Connection,
    arguments: &Arguments,
) -> Result<Option<UsageReport>, CommandError> {
    let request = SpaceUsageRequest {
        prefix: arguments.prefix.clone().into_encoded_bytes().into(),
        top: arguments.top,
    };
    let mut client = SpaceClient::new(connection.channel.clone()).max_decoding_message_size(usize::MAX);
    let response = match client.usage(connection.request(request)).await {
        Ok(response) => response.into_inner(),
        Err(status) if status.code() == Code::Unimplemented => return Ok(None),
        Err(status) => return Err(connection.call_error("report the sizes of its keys", &status)),
    };
    let sum = |row: &SpaceUsage| KeyUsage {
        keys: row.keys,
        bytes: row.bytes,
        past_bytes: row.past_bytes,
        writes: row.writes,
        writes_last_minute: row.writes_last_minute,
    };
    let rows = response.prefixes.iter();
    Ok(Some(UsageReport {
        rows: rows.map(|row| (row.prefix.to_vec(), sum(row))).collect(),
        more: response.more,
        all: response.all.as_ref().map(sum).unwrap_or_default(),
        writers: response.writers,
        has_history: true,
    }))
}

/// Computes the usage by reading all keys, for members that run etcd.
async fn scan_keys(connection: &Connection, arguments: &Arguments) -> Result<UsageReport, CommandError> {
    let keys = KeySelector::new(&arguments.prefix, true);
    let mut dirs = UsageByPrefix::default();
    let add = |pair: KeyValue| {
        let sum = KeyUsage {
            keys: 1,
            bytes: (pair.key.len() + pair.value.len()) as u64,
            writes: u64::try_from(pair.version).unwrap_or_default(),
            ..KeyUsage::default()
        };
        dirs.add(directory(&pair.key), sum);
    };
    let read = for_each(connection, &keys, 0, add).await;
    read.map_err(|status| connection.call_error("read the keys", &status))?;
    let mut rows = dirs.rows();
    let all = total(&rows);
    let listed = match arguments.top {
        0 => rows.len(),
        top => rows.len().min(top as usize),
    };
    let more = (rows.len() - listed) as u64;
    rows.truncate(listed);
    Ok(UsageReport {
        rows,
        more,
        all,
        writers: Vec::new(),
        has_history: false,
    })
}

impl UsageReport {
    /// The combined usage of the rows that are not listed.
    fn rest(&self) -> KeyUsage {
        let listed = total(&self.rows);
        KeyUsage {
            keys: self.all.keys - listed.keys,
            bytes: self.all.bytes - listed.bytes,
            past_bytes: self.all.past_bytes - listed.past_bytes,
            writes: self.all.writes - listed.writes,
            writes_last_minute: self.all.writes_last_minute - listed.writes_last_minute,
        }
    }
}

fn format_text(usage: &UsageReport, database: &DatabaseSize) -> String {
    let mut text = String::new();
    let mut line = |cells: [&str; 5], what: &str| {
        let [size, past, keys, writes, minute] = cells;
        // Writing to a String cannot fail.
        let _ = if usage.has_history {
            writeln!(
                text,
                "{size:>10}  {past:>10}  {keys:>10}  {writes:>12}  {minute:>11}  {what}"
            )
        } else {
            writeln!(text, "{size:>10}  {keys:>10}  {writes:>12}  {what}")
        };
    };
    line(["size", "past", "keys", "writes", "last minute"], "prefix");
    let mut row = |sum: KeyUsage, what: &str| {
        let numbers = [sum.keys, sum.writes, sum.writes_last_minute];
        let [keys, writes, minute] = numbers.map(|number| number.to_string());
        let (size, past) = (binary_size(sum.bytes), binary_size(sum.past_bytes));
        line([&size, &past, &keys, &writes, &minute], what);
    };
    for (prefix, sum) in &usage.rows {
        if prefix.is_empty() {
            row(*sum, "(no prefix)");
        } else {
            row(*sum, &display::key(prefix));
        }
    }
    if usage.more > 0 {
        row(usage.rest(), &format!("{} more", usage.more));
    }
    row(usage.all, "total");
    if !usage.writers.is_empty() {
        let writers = usage
            .writers
            .iter()
            .take(WRITERS_MAX)
            .map(|it| {
                let user = display::key(it.user.as_bytes());
                format!("{user} {}", it.writes_last_minute)
            })
            .collect::<Vec<_>>()
            .join(", ");
        let _ = writeln!(text, "written in the last minute by: {writers}");
    }
    let size = |bytes: i64| binary_size(u64::try_from(bytes).unwrap_or_default());
    let used = size(database.used);
    let _ = match database.quota {
        ..=0 => writeln!(text, "database: {used} in use"),
        quota => writeln!(text, "database: {used} of {} in use", size(quota)),
    };
    for prefix in &database.refused {
        let _ = match &prefix[..] {
            [] => writeln!(text, "the quota guard refuses all new keys and larger values"),
            prefix => writeln!(text, "the quota guard refuses writes below {}", display::key(prefix)),
        };
    }
    text
}

fn format_json(usage: &UsageReport, database: &DatabaseSize) -> String {
    let object = |sum: KeyUsage| {
        let mut object = json!({"keys": sum.keys, "bytes": sum.bytes, "writes": sum.writes});
        if usage.has_history {
            object["past_bytes"] = sum.past_bytes.into();
            object["writes_last_minute"] = sum.writes_last_minute.into();
        }
        object
    };
    let writers = usage
        .writers
        .iter()
        .map(|it| json!({"user": it.user, "writes_last_minute": it.writes_last_minute}));
    let prefixes = usage.rows.iter().map(|(prefix, sum)| {
        let mut row = object(*sum);
        row["prefix"] = String::from_utf8_lossy(prefix).into();
        row
    });
    let refused: Vec<_> = database
        .refused
        .iter()
        .map(|prefix| String::from_utf8_lossy(prefix))
        .collect();
    let all = json!({
        "prefixes": prefixes.collect::<Vec<_>>(),
        "all": object(usage.all),
        "writers": writers.collect::<Vec<_>>(),
        "database_bytes_in_use": database.used,
        "quota_bytes": database.quota,
        "refused_prefixes": refused,
    });
    format!("{all}\n")
}
