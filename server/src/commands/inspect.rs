//! `holdfast inspect`: shows a stopped member's data directory, page by page and record by record. It is read-only.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Parser, Subcommand};
use mvcc::{KeyValue, RecordKey};
use prost::Message;
use proto::etcdserverpb::InternalRaftRequest;
use state_machine::schema;
use storage::disk::real::RealDisk;
use storage::page::PageNumber;
use storage::wal::{LogItem, Record, Records};
use storage::{Committed, StorageError, open_read_only, raft_snapshot};

use super::{CommandError, ToolExit, parse};
use crate::startup::data_dir::DataDirPaths;

/// Maximum bytes of a key or value in a line.
const DISPLAY_BYTES_MAX: usize = 64;

/// Show the contents of a stopped member's data directory.
#[derive(Parser)]
#[command(name = "holdfast inspect", disable_version_flag = true)]
struct Arguments {
    /// The member's data directory.
    #[arg(long, env = "ETCD_DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf,
    /// The directory of the write-ahead log, if it is not in the data directory.
    #[arg(long, env = "ETCD_WAL_DIR", value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    #[command(subcommand)]
    what: InspectCommand,
}

#[derive(Subcommand)]
enum InspectCommand {
    /// Show the newest meta page and the buckets with their sizes.
    Database,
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

pub(super) fn run(arguments: &[OsString]) -> Result<String, ToolExit> {
    let arguments: Arguments = parse("holdfast inspect", arguments)?;
    let paths = DataDirPaths::in_dir(&arguments.data_dir, arguments.wal_dir.as_deref());
    let text = match arguments.what {
        InspectCommand::Database => database(&paths),
        InspectCommand::Page { number } => return Ok(page(&paths, PageNumber(number))?),
        InspectCommand::Bucket { name, limit } => bucket(&paths, &name, limit),
        InspectCommand::Log { from, limit } => log(&paths, from, limit),
        InspectCommand::Snapshots => snapshots(&paths),
    };
    Ok(text?)
}

type TextResult = Result<String, StorageError>;

fn database(paths: &DataDirPaths) -> TextResult {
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
    if let Ok(position) = state_machine::read_position(&committed) {
        text += &format!("consistent index  {}\n", position.index);
        text += &format!("term              {}\n", position.term);
    }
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
        text += &format!("bucket {name:<16} {pairs:>10} keys {bytes:>12} bytes\n");
    }
    Ok(text)
}

fn page(paths: &DataDirPaths, number: PageNumber) -> Result<String, CommandError> {
    let (committed, _lock) = open_read_only(&RealDisk, &paths.db)?;
    let last = committed.meta().high_water.0 - 1;
    if number.0 > last {
        let text = format!(
            "page {}: {} has pages 0 to {last}",
            number.0,
            paths.db.display()
        );
        return Err(CommandError::usage(text));
    }
    Ok(storage::describe_page(&committed, number)?)
}

fn bucket(paths: &DataDirPaths, name: &str, limit: usize) -> TextResult {
    let (committed, _lock) = open_read_only(&RealDisk, &paths.db)?;
    let Some(bucket) = committed.bucket(name)? else {
        return Ok(format!(
            "no bucket {name:?}; the buckets are {}\n",
            bucket_list(&committed)?
        ));
    };
    let mut text = String::new();
    for (number, pair) in bucket.range(&[])?.enumerate() {
        let (key, value) = pair?;
        if number == limit {
            text += "... more; use --limit\n";
            break;
        }
        let described = match name {
            schema::KEY => describe_record(&key, &value),
            schema::META => meta_value(&key, &value),
            // Show member records in full, because they are short and truncation would cut off the addresses at their
            // end.
            schema::MEMBERS => format!(
                "{} = {}",
                escape_prefix(&key),
                String::from_utf8_lossy(&value)
            ),
            _ => format!("{} = {}", escape_prefix(&key), escape_prefix(&value)),
        };
        text += &format!("{described}\n");
    }
    Ok(text)
}

fn bucket_list(committed: &Committed) -> TextResult {
    let names = committed.bucket_names()?;
    let names: Vec<_> = names
        .iter()
        .map(|name| String::from_utf8_lossy(name))
        .collect();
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

fn log(paths: &DataDirPaths, from: u64, limit: usize) -> TextResult {
    let mut text = String::new();
    let mut lines = 0;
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
        if lines == limit {
            text += "... more; use --from and --limit\n";
            break;
        }
        lines += 1;
        let file = located.file.file_name().unwrap_or_default().display();
        text += &format!("{file}+{:<9} {description}\n", located.offset);
    }
    Ok(text)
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
        return format!(
            "put {} = {}",
            escape_prefix(&put.key),
            escape_prefix(&put.value)
        );
    }
    if let Some(delete) = &request.delete_range {
        return format!(
            "delete_range {} .. {}",
            escape_prefix(&delete.key),
            escape_prefix(&delete.range_end)
        );
    }
    if let Some(txn) = &request.txn {
        let (compares, success, failure) =
            (txn.compare.len(), txn.success.len(), txn.failure.len());
        return format!("txn compares {compares} success {success} failure {failure}");
    }
    if let Some(compaction) = &request.compaction {
        return format!("compaction {}", compaction.revision);
    }
    escape_prefix(&entry.data)
}

fn snapshots(paths: &DataDirPaths) -> TextResult {
    let mut text = String::new();
    for name in raft_snapshot::list(&RealDisk, &paths.snap)? {
        match raft_snapshot::load(&RealDisk, &paths.snap, name) {
            Ok(snapshot) => {
                let voters = snapshot.conf_state.voters.iter();
                let voters: Vec<String> = voters.map(|id| format!("{:x}", id.0)).collect();
                text += &format!(
                    "{} index {} term {} voters {} data {} bytes\n",
                    name.file_name(),
                    snapshot.index.0,
                    snapshot.term.0,
                    voters.join(","),
                    snapshot.data.len()
                );
            }
            Err(error) => text += &format!("{} {error}\n", name.file_name()),
        }
    }
    Ok(text)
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
