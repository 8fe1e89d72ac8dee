//! `holdfast inspect`: shows a stopped member's data directory, page by page and record by record. It is read-only.

use std::path::PathBuf;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::Subcommand;
use member::DataDirPaths;
use mvcc::{KeyValue, RecordKey};
use prost::Message;
use proto::etcdserverpb::InternalRaftRequest;
use serde_json::{Value, json};
use state_machine::schema;
use storage::disk::real::RealDisk;
use storage::page::PageNumber;
use storage::wal::{LogItem, Record, Records};
use storage::{Committed, StorageError, open_read_only, raft_snapshot};

use super::output_format::{Report, TextOrJson, binary_size};
use super::{CommandError, ToolExit, host};

/// Maximum bytes of a key or value in a line.
const DISPLAY_BYTES_MAX: usize = 64;

/// Show pages, keys and log records of a stopped member.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The member's data directory; on a host that provision manages, the default is that of its member.
    #[arg(long, env = "ETCD_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The directory of the write-ahead log, if it is not in the data directory.
    #[arg(long, env = "ETCD_WAL_DIR", value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = TextOrJson::Simple, value_name = "FORM")]
    write_out: TextOrJson,
    #[command(subcommand)]
    what: InspectCommand,
}

#[derive(Subcommand)]
enum InspectCommand {
    /// Show the newest meta page and the buckets with their sizes.
    Database,
    /// Show the revision of the newest record in the database. Damage in other pages does not matter.
    Revision,
    /// Show one page of the database.
    Page {
        /// Page number.
        number: u64,
    },
    /// Show the keys of a bucket with the start of their values, and members in full.
    Bucket {
        /// Name of the bucket, such as "key" or "meta".
        name: String,
        /// Maximum number of lines.
        #[arg(long, default_value_t = 100)]
        limit: usize,
    },
    /// Show the records of the write-ahead log.
    Log {
        /// Index of the first entry to show.
        #[arg(long, default_value_t = 0)]
        from: u64,
        /// Maximum number of lines.
        #[arg(long, default_value_t = 1000)]
        limit: usize,
    },
    /// Show the raft snapshots.
    Snapshots,
}

pub(super) fn run(arguments: Arguments) -> Result<String, ToolExit> {
    let paths = host::data_paths(arguments.data_dir.as_deref(), arguments.wal_dir.as_deref())?;
    let report = match arguments.what {
        InspectCommand::Database => database(&paths),
        InspectCommand::Revision => revision(&paths),
        InspectCommand::Page { number } => page(&paths, PageNumber(number)),
        InspectCommand::Bucket { name, limit } => bucket(&paths, &name, limit),
        InspectCommand::Log { from, limit } => log(&paths, from, limit),
        InspectCommand::Snapshots => snapshots(&paths),
    };
    Ok(report?.format(arguments.write_out == TextOrJson::Json))
}

type ReportResult = Result<Report, CommandError>;

fn database(paths: &DataDirPaths) -> ReportResult {
    let (committed, _lock) = open_read_only(&RealDisk, &paths.db)?;
    let summary = storage::check(&committed)?;
    let meta = committed.meta();
    let mut text = format!("file              {}\n", paths.db.display());
    text += &format!("page size         {}\n", meta.page_size);
    text += &format!("transaction       {}\n", meta.transaction);
    text += &format!("root              {}\n", meta.root);
    text += &format!("pages             {}\n", meta.high_water.0);
    text += &format!("pages in use      {}\n", summary.reachable_pages);
    text += &format!("pages free        {}\n", summary.free_pages);
    let position = state_machine::read_position(&committed).ok();
    if let Some(position) = &position {
        text += &format!("consistent index  {}\n", position.index);
        text += &format!("term              {}\n", position.term);
    }
    let mut buckets = Vec::new();
    for name in committed.bucket_names()? {
        let name = String::from_utf8_lossy(&name).into_owned();
        let Some(bucket) = committed.bucket(&name)? else {
            continue;
        };
        let mut pairs = 0_u64;
        let mut bytes = 0_u64;
        for pair in bucket.range(&[])? {
            let (key, value) = pair?;
            pairs += 1;
            bytes += (key.len() + value.len()) as u64;
        }
        text += &format!("bucket {name:<16} {pairs:>10} keys {:>12}\n", binary_size(bytes));
        buckets.push(json!({ "name": name, "keys": pairs, "bytes": bytes }));
    }
    let json = json!({
        "file": paths.db.display().to_string(),
        "page_size": meta.page_size,
        "transaction": meta.transaction,
        "root": meta.root.0,
        "pages": meta.high_water.0,
        "pages_in_use": summary.reachable_pages,
        "pages_free": summary.free_pages,
        "consistent_index": position.as_ref().map(|position| position.index),
        "term": position.as_ref().map(|position| position.term),
        "buckets": buckets,
    });
    Ok(Report { text, json })
}

fn revision(paths: &DataDirPaths) -> ReportResult {
    let (committed, _lock) = open_read_only(&RealDisk, &paths.db)?;
    let revision = mvcc::last_record_revision(&committed)?.0;
    Ok(Report {
        text: format!("{revision}\n"),
        json: json!({ "revision": revision }),
    })
}

fn page(paths: &DataDirPaths, number: PageNumber) -> ReportResult {
    let (committed, _lock) = open_read_only(&RealDisk, &paths.db)?;
    let last = committed.meta().high_water.0 - 1;
    if number.0 > last {
        let text = format!("page {}: {} has pages 0 to {last}", number.0, paths.db.display());
        return Err(CommandError::usage(text));
    }
    let text = storage::describe_page(&committed, number)?;
    let lines: Vec<&str> = text.lines().map(str::trim_start).collect();
    let json = json!({ "page": number.0, "lines": lines });
    Ok(Report { text, json })
}

fn bucket(paths: &DataDirPaths, name: &str, limit: usize) -> ReportResult {
    let (committed, _lock) = open_read_only(&RealDisk, &paths.db)?;
    let Some(bucket) = committed.bucket(name)? else {
        return Ok(Report {
            text: format!("no bucket {name:?}; the buckets are {}\n", bucket_list(&committed)?),
            json: json!({ "exists": false, "pairs": [], "more": false }),
        });
    };
    let (mut text, mut pairs, mut more) = (String::new(), Vec::new(), false);
    for (number, pair) in bucket.range(&[])?.enumerate() {
        let (key, value) = pair?;
        if number == limit {
            text += "... more; use --limit\n";
            more = true;
            break;
        }
        let value = if name == schema::AUTH_USERS {
            without_password(value)
        } else {
            value
        };
        let described = match name {
            schema::KEY => describe_record(&key, &value),
            schema::META => meta_value(&key, &value),
            // Show member records in full, because they are short and truncation would cut off the addresses at their
            // end.
            schema::MEMBERS => format!("{} = {}", escape_prefix(&key), crate::keys::display::name(&value)),
            _ => format!("{} = {}", escape_prefix(&key), escape_prefix(&value)),
        };
        text += &format!("{described}\n");
        let [key, value] = [&key[..], &value[..]].map(|bytes| BASE64_STANDARD.encode(bytes));
        pairs.push(json!({ "key": key, "value": value, "description": described }));
    }
    let json = json!({ "exists": true, "pairs": pairs, "more": more });
    Ok(Report { text, json })
}

/// The record of a user without its password hash.
fn without_password(record: bytes::Bytes) -> bytes::Bytes {
    let mut user = proto::authpb::User::decode(record).unwrap_or_default();
    user.password.clear();
    user.encode_to_vec().into()
}

fn bucket_list(committed: &Committed) -> Result<String, StorageError> {
    let names = committed.bucket_names()?;
    let names: Vec<_> = names.iter().map(|name| String::from_utf8_lossy(name)).collect();
    Ok(names.join(", "))
}

/// Formats a record of the bucket `key` as one line.
fn describe_record(key: &[u8], value: &bytes::Bytes) -> String {
    let Some(at) = RecordKey::decode(key) else {
        return format!("{} is not a revision", escape_prefix(key));
    };
    match KeyValue::decode(value.clone()) {
        Err(error) => format!("{} cannot be read: {error}", at.position),
        Ok(pair) if at.tombstone => format!("{} delete {}", at.position, escape_prefix(pair.key())),
        Ok(pair) => format!(
            "{} put {} = {} (created {}, version {}, lease {})",
            at.position,
            escape_prefix(pair.key()),
            escape_prefix(pair.value()),
            pair.create_revision.0,
            pair.version,
            pair.lease.map_or(0, |lease| lease.0)
        ),
    }
}

fn meta_value(key: &[u8], value: &[u8]) -> String {
    let value = match (schema::decode_u64(value), RecordKey::decode(value)) {
        (Some(number), _) => number.to_string(),
        (_, Some(mark)) => format!("revision {}", mark.position.revision.0),
        _ => escape_prefix(value),
    };
    format!("{} = {value}", escape_prefix(key))
}

fn log(paths: &DataDirPaths, from: u64, limit: usize) -> ReportResult {
    let (mut text, mut records, mut more) = (String::new(), Vec::new(), false);
    for located in Records::open(&RealDisk, &paths.wal)? {
        let located = located?;
        let description = match &located.item {
            LogItem::Record {
                record: Record::Entry(entry),
                ..
            } if entry.index.0 < from => continue,
            LogItem::Record { record, .. } => describe_log_record(record),
            LogItem::Torn(how) => format!("torn      {how}"),
        };
        if records.len() == limit {
            text += "... more; use --from and --limit\n";
            more = true;
            break;
        }
        let file = located.file.file_name().unwrap_or_default().display();
        text += &format!("{file}+{:<9} {description}\n", located.offset);
        let mut record = log_item_json(&located.item);
        record["file"] = file.to_string().into();
        record["offset"] = located.offset.into();
        records.push(record);
    }
    let json = json!({ "records": records, "more": more });
    Ok(Report { text, json })
}

fn log_item_json(item: &LogItem) -> Value {
    let record = match item {
        LogItem::Record { record, .. } => record,
        LogItem::Torn(how) => return json!({ "type": "torn", "description": how }),
    };
    let hex = |id: u64| format!("{id:x}");
    match record {
        Record::Metadata(metadata) => {
            json!({ "type": "metadata", "member": hex(metadata.node_id.0), "cluster": hex(metadata.cluster_id.0) })
        }
        Record::Crc(value) => json!({ "type": "crc", "crc": value }),
        Record::State(state) => {
            json!({ "type": "state", "term": state.term.0, "vote": hex(state.vote.0), "commit": state.commit.0 })
        }
        Record::Snapshot(mark) => {
            json!({ "type": "snapshot", "index": mark.index.0, "term": mark.term.0 })
        }
        Record::Entry(entry) => json!({
            "type": "entry",
            "index": entry.index.0,
            "term": entry.term.0,
            "kind": format!("{:?}", entry.kind),
            "bytes": entry.data.len(),
            "description": describe_entry(entry),
        }),
    }
}

fn describe_log_record(record: &Record) -> String {
    match record {
        Record::Metadata(metadata) => {
            let (node, cluster) = (metadata.node_id.0, metadata.cluster_id.0);
            format!("metadata  member {node:x} of cluster {cluster:x}")
        }
        Record::Crc(value) => format!("crc       {value:08x}"),
        Record::State(state) => format!(
            "state     term {} vote {:x} commit {}",
            state.term.0, state.vote.0, state.commit.0
        ),
        Record::Snapshot(mark) => format!("snapshot  index {} term {}", mark.index.0, mark.term.0),
        Record::Entry(entry) => format!(
            "entry     index {} term {} {:?} {} bytes {}",
            entry.index.0,
            entry.term.0,
            entry.kind,
            entry.data.len(),
            describe_entry(entry)
        ),
    }
}

fn describe_entry(entry: &storage::wal::Entry) -> String {
    if entry.kind != storage::wal::EntryKind::Normal || entry.data.is_empty() {
        return escape_prefix(&entry.data);
    }
    let Ok(request) = InternalRaftRequest::decode(entry.data.clone()) else {
        return escape_prefix(&entry.data);
    };
    if let Some(put) = &request.put {
        return format!("put {} = {}", escape_prefix(&put.key), escape_prefix(&put.value));
    }
    if let Some(delete) = &request.delete_range {
        return format!(
            "delete_range {} .. {}",
            escape_prefix(&delete.key),
            escape_prefix(&delete.range_end)
        );
    }
    if let Some(txn) = &request.txn {
        let (compares, success, failure) = (txn.compare.len(), txn.success.len(), txn.failure.len());
        return format!("txn compares {compares} success {success} failure {failure}");
    }
    // These have a token, a password or its hash.
    let user = (request.authenticate.as_ref().map(|it| ("authenticate", &it.name)))
        .or(request.auth_user_add.as_ref().map(|it| ("user_add", &it.name)))
        .or(request
            .auth_user_change_password
            .as_ref()
            .map(|it| ("user_change_password", &it.name)));
    if let Some((kind, name)) = user {
        return format!("{kind} {}", escape_prefix(name.as_bytes()));
    }
    if let Some(compaction) = &request.compaction {
        return format!("compaction {}", compaction.revision);
    }
    escape_prefix(&entry.data)
}

fn snapshots(paths: &DataDirPaths) -> ReportResult {
    let (mut text, mut snapshots) = (String::new(), Vec::new());
    for name in raft_snapshot::list(&RealDisk, &paths.snap)? {
        match raft_snapshot::load(&RealDisk, &paths.snap, name) {
            Ok(snapshot) => {
                let voters: Vec<String> = snapshot
                    .conf_state
                    .voters
                    .iter()
                    .map(|id| format!("{:x}", id.0))
                    .collect();
                text += &format!(
                    "{} index {} term {} voters {} data {} bytes\n",
                    name.file_name(),
                    snapshot.index.0,
                    snapshot.term.0,
                    voters.join(","),
                    snapshot.data.len()
                );
                snapshots.push(json!({
                    "file": name.file_name(),
                    "index": snapshot.index.0,
                    "term": snapshot.term.0,
                    "voters": voters,
                    "bytes": snapshot.data.len(),
                }));
            }
            Err(error) => {
                text += &format!("{} {error}\n", name.file_name());
                snapshots.push(json!({ "file": name.file_name(), "error": error.to_string() }));
            }
        }
    }
    let json = json!({ "snapshots": snapshots });
    Ok(Report { text, json })
}

/// The first [`DISPLAY_BYTES_MAX`] of `bytes`, escaped.
fn escape_prefix(bytes: &[u8]) -> String {
    let start = bytes.get(..DISPLAY_BYTES_MAX).unwrap_or(bytes);
    let more = if bytes.len() > DISPLAY_BYTES_MAX {
        format!("... ({} bytes)", bytes.len())
    } else {
        String::new()
    };
    format!("{}{more}", start.escape_ascii())
}
