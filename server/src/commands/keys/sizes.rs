//! `holdfast du`: shows which keys take the space.

use std::ffi::OsString;
use std::fmt::Write as _;

use clap::Parser;
use proto::etcdserverpb::StatusRequest;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::holdfastpb::space_client::SpaceClient;
use proto::holdfastpb::{SpaceUsage, SpaceUsageRequest, SpaceWriter};
use proto::mvccpb::KeyValue;
use serde_json::json;
use tonic::Code;

use super::{Keys, display, for_each};
use crate::commands::client::{ClientArguments, Connection, block_on};
use crate::commands::written::{TextOrJson, binary_size};
use crate::commands::{Ended, Failure, parse};
use crate::usage::{Folders, Sum, total};

/// Maximum number of users to show.
const WRITERS_MAX: usize = 10;

/// Show the number of keys and bytes below each prefix, largest first, with the bytes of past versions and the number
/// of writes. Prefixes end at a slash. Works with etcd too, by reading all keys, but then shows neither past versions
/// nor the writes of the last minute.
#[derive(Parser)]
#[command(name = "holdfast du", disable_version_flag = true)]
struct Arguments {
    /// Only keys that begin with this.
    #[arg(value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,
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
struct Usage {
    /// The largest first.
    rows: Vec<(Vec<u8>, Sum)>,
    /// Number of further rows.
    more: u64,
    all: Sum,
    /// Writes per user in the last minute, where known.
    writers: Vec<SpaceWriter>,
    /// Whether past versions and the last minute are known.
    is_full: bool,
}

/// The database size of the queried member, past versions included.
struct Database {
    used: i64,
    /// 0 if the member does not report it.
    quota: i64,
}

pub(in crate::commands) fn run(arguments: &[OsString]) -> Result<String, Ended> {
    let arguments: Arguments = parse("holdfast du", arguments)?;
    let (usage, database) = block_on(ask(&arguments))?;
    Ok(match arguments.write_out {
        TextOrJson::Simple => simple(&usage, &database),
        TextOrJson::Json => in_json(&usage, &database),
    })
}

async fn ask(arguments: &Arguments) -> Result<(Usage, Database), Failure> {
    let connection = arguments.client.connect_any().await?;
    let usage = match ask_holdfast(&connection, arguments).await? {
        Some(usage) => usage,
        None => count(&connection, arguments).await?,
    };
    let status = MaintenanceClient::new(connection.channel.clone())
        .status(connection.request(StatusRequest {}))
        .await
        .map_err(|status| connection.refused("report the size of its database", &status))?
        .into_inner();
    let database = Database {
        used: status.db_size_in_use,
        quota: status.db_size_quota,
    };
    Ok((usage, database))
}

/// Queries Holdfast's `Space` service; `None` if the member runs etcd.
async fn ask_holdfast(
    connection: &Connection,
    arguments: &Arguments,
) -> Result<Option<Usage>, Failure> {
    let request = SpaceUsageRequest {
        prefix: arguments.prefix.clone().into(),
        top: arguments.top,
    };
    let mut client =
        SpaceClient::new(connection.channel.clone()).max_decoding_message_size(usize::MAX);
    let answer = match client.usage(connection.request(request)).await {
        Ok(answer) => answer.into_inner(),
        Err(status) if status.code() == Code::Unimplemented => return Ok(None),
        Err(status) => return Err(connection.refused("report the sizes of its keys", &status)),
    };
    let sum = |row: &SpaceUsage| Sum {
        keys: row.keys,
        bytes: row.bytes,
        past_bytes: row.past_bytes,
        writes: row.writes,
        writes_last_minute: row.writes_last_minute,
    };
    let rows = answer.prefixes.iter();
    Ok(Some(Usage {
        rows: rows.map(|row| (row.prefix.to_vec(), sum(row))).collect(),
        more: answer.more,
        all: answer.all.as_ref().map(sum).unwrap_or_default(),
        writers: answer.writers,
        is_full: true,
    }))
}

/// Reads all keys.
async fn count(connection: &Connection, arguments: &Arguments) -> Result<Usage, Failure> {
    let keys = Keys::new(&arguments.prefix, true);
    let mut folders = Folders::default();
    let add = |pair: KeyValue| {
        let sum = Sum {
            keys: 1,
            bytes: (pair.key.len() + pair.value.len()) as u64,
            writes: u64::try_from(pair.version).unwrap_or_default(),
            ..Sum::default()
        };
        folders.add(&pair.key, sum);
    };
    let read = for_each(connection, &keys, 0, add).await;
    read.map_err(|status| connection.refused("read the keys", &status))?;
    let mut rows = folders.rows();
    let all = total(&rows);
    let listed = match arguments.top {
        0 => rows.len(),
        top => rows.len().min(top as usize),
    };
    let more = (rows.len() - listed) as u64;
    rows.truncate(listed);
    Ok(Usage {
        rows,
        more,
        all,
        writers: Vec::new(),
        is_full: false,
    })
}

impl Usage {
    /// The combined usage of the rows that are not listed.
    fn rest(&self) -> Sum {
        let listed = total(&self.rows);
        Sum {
            keys: self.all.keys - listed.keys,
            bytes: self.all.bytes - listed.bytes,
            past_bytes: self.all.past_bytes - listed.past_bytes,
            writes: self.all.writes - listed.writes,
            writes_last_minute: self.all.writes_last_minute - listed.writes_last_minute,
        }
    }
}

fn simple(usage: &Usage, database: &Database) -> String {
    let mut text = String::new();
    let mut line = |cells: [&str; 5], what: &str| {
        let [size, past, keys, writes, minute] = cells;
        // Writing to a String cannot fail.
        let _ = match usage.is_full {
            true => writeln!(
                text,
                "{size:>10}  {past:>10}  {keys:>10}  {writes:>12}  {minute:>11}  {what}"
            ),
            false => writeln!(text, "{size:>10}  {keys:>10}  {writes:>12}  {what}"),
        };
    };
    line(["size", "past", "keys", "writes", "last minute"], "prefix");
    let mut row = |sum: Sum, what: &str| {
        let numbers = [sum.keys, sum.writes, sum.writes_last_minute];
        let [keys, writes, minute] = numbers.map(|number| number.to_string());
        let (size, past) = (binary_size(sum.bytes), binary_size(sum.past_bytes));
        line([&size, &past, &keys, &writes, &minute], what);
    };
    for (prefix, sum) in &usage.rows {
        match prefix.is_empty() {
            true => row(*sum, "(no prefix)"),
            false => row(*sum, &display::key(prefix)),
        }
    }
    if usage.more > 0 {
        row(usage.rest(), &format!("{} more", usage.more));
    }
    row(usage.all, "total");
    if !usage.writers.is_empty() {
        let writers = usage.writers.iter().take(WRITERS_MAX);
        let writers = writers.map(|it| {
            format!(
                "{} {}",
                display::key(it.user.as_bytes()),
                it.writes_last_minute
            )
        });
        let writers = writers.collect::<Vec<_>>().join(", ");
        let _ = writeln!(text, "written in the last minute by: {writers}");
    }
    let size = |bytes: i64| binary_size(u64::try_from(bytes).unwrap_or_default());
    let _ = match database.quota {
        ..=0 => writeln!(text, "database: {} in use", size(database.used)),
        quota => writeln!(
            text,
            "database: {} of {} in use",
            size(database.used),
            size(quota)
        ),
    };
    text
}

fn in_json(usage: &Usage, database: &Database) -> String {
    let object = |sum: Sum| {
        let mut object = json!({"keys": sum.keys, "bytes": sum.bytes, "writes": sum.writes});
        if usage.is_full {
            object["past_bytes"] = sum.past_bytes.into();
            object["writes_last_minute"] = sum.writes_last_minute.into();
        }
        object
    };
    let writers = usage.writers.iter();
    let writers =
        writers.map(|it| json!({"user": it.user, "writes_last_minute": it.writes_last_minute}));
    let prefixes = usage.rows.iter().map(|(prefix, sum)| {
        let mut row = object(*sum);
        row["prefix"] = String::from_utf8_lossy(prefix).into();
        row
    });
    let all = json!({
        "prefixes": prefixes.collect::<Vec<_>>(),
        "all": object(usage.all),
        "writers": writers.collect::<Vec<_>>(),
        "database_bytes_in_use": database.used,
        "quota_bytes": database.quota,
    });
    format!("{all}\n")
}
