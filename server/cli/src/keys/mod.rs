//! Tools for the keys of a running cluster. They read and write keys only through calls that etcd also supports.

pub(super) mod changes;
pub(super) mod diff;
pub(super) mod disk_usage;
pub(super) mod display;
pub(super) mod history;
mod times;
mod watch_history;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use holdfast_server::for_tools::prefix_range;
use mvcc::KeyRange;
use proto::etcdserverpb::RangeRequest;
use proto::etcdserverpb::kv_client::KvClient;
use proto::mvccpb::KeyValue;
use state_machine::key_range;
use tonic::Status;

use super::client::{ClientArguments, Connection};
use super::{CommandError, time_format};

/// The initial and the maximum number of keys per range request. The member holds a whole response in memory, so large
/// values are read in smaller pages.
const PAGE_KEYS: i64 = 100;
const PAGE_KEYS_MAX: i64 = 5_000;
const PAGE_BYTES: usize = 4 << 20;
/// etcd's error text for a compacted revision.
const COMPACTED: &str = "required revision has been compacted";

/// The key or key range given on the command line.
#[derive(Debug, Clone)]
pub(super) struct KeySelector {
    key: Vec<u8>,
    /// The end of the range; empty for one key.
    end: Vec<u8>,
}

impl KeySelector {
    pub(super) fn new(key: &OsStr, is_prefix: bool) -> KeySelector {
        let (key, end) = if is_prefix {
            prefix_range(key.as_bytes())
        } else {
            (key.as_bytes().to_vec(), Vec::new())
        };
        KeySelector { key, end }
    }

    pub(super) fn range(&self) -> KeyRange {
        key_range(self.key.clone().into(), self.end.clone().into())
    }

    pub(super) fn single(key: &[u8]) -> KeySelector {
        KeySelector {
            key: key.to_vec(),
            end: Vec::new(),
        }
    }
}

/// Resolves `--FLAG` (a time) or `--FLAG-revision` to a revision. Also returns the Unix time, if a time was given.
pub(super) async fn resolve_revision(
    client: &ClientArguments,
    flag: &str,
    time: Option<&str>,
    revision: Option<i64>,
) -> Result<(i64, Option<i64>), CommandError> {
    match (time, revision) {
        (Some(time), _) => {
            let second = time_format::parse(flag, time)?;
            Ok((times::revision_at(client, second).await?, Some(second)))
        }
        (None, Some(revision @ 1..)) => Ok((revision, None)),
        (None, _) => Err(CommandError::usage(format!(
            "--{flag}-revision: the first revision is 1"
        ))),
    }
}

/// Joins two lists of key-value pairs by key, yielding each key's pair from the first list and from the second.
pub(super) fn join_by_key(
    first: Vec<KeyValue>,
    second: Vec<KeyValue>,
) -> BTreeMap<Bytes, (Option<KeyValue>, Option<KeyValue>)> {
    let mut pairs: BTreeMap<_, _> = first
        .into_iter()
        .map(|pair| (pair.key.clone(), (Some(pair), None)))
        .collect();
    for pair in second {
        let entry = pairs.entry(pair.key.clone()).or_default();
        entry.1 = Some(pair);
    }
    pairs
}

/// Reads all key-value pairs at a revision (0 for the newest), in key order. Also returns the revision that was read.
pub(super) async fn read(
    connection: &Connection,
    keys: &KeySelector,
    revision: i64,
) -> Result<(Vec<KeyValue>, i64), Status> {
    let mut pairs = Vec::new();
    let revision = for_each(connection, keys, revision, |pair| pairs.push(pair)).await?;
    Ok((pairs, revision))
}

/// Visits each key-value pair at a revision (0 for the newest), in key order. Returns the revision that was read.
async fn for_each(
    connection: &Connection,
    keys: &KeySelector,
    mut revision: i64,
    mut visit: impl FnMut(KeyValue),
) -> Result<i64, Status> {
    let mut client = KvClient::new(connection.channel.clone()).max_decoding_message_size(usize::MAX);
    let mut key = keys.key.clone();
    let mut limit = PAGE_KEYS;
    loop {
        let request = RangeRequest {
            key: key.into(),
            range_end: keys.end.clone().into(),
            limit,
            revision,
            ..Default::default()
        };
        let response = client.range(connection.request(request)).await?.into_inner();
        if revision == 0 {
            revision = response.header.map_or(0, |header| header.revision);
        }
        let Some(last) = response.kvs.last().filter(|_| response.more) else {
            response.kvs.into_iter().for_each(&mut visit);
            return Ok(revision);
        };
        // Continue at the smallest possible key after the last key that was read.
        key = [&last.key[..], &[0]].concat();
        let bytes: usize = response.kvs.iter().map(|pair| pair.value.len()).sum();
        let fitting = PAGE_BYTES * response.kvs.len() / bytes.max(1);
        limit = i64::try_from(fitting).map_or(PAGE_KEYS_MAX, |keys| keys.clamp(1, PAGE_KEYS_MAX));
        response.kvs.into_iter().for_each(&mut visit);
    }
}

/// Builds the error for a revision that cannot be read. `advice` tells the user what to do if the revision was
/// compacted.
pub(super) fn past_read_error(connection: &Connection, revision: i64, status: &Status, advice: &str) -> CommandError {
    if status.message().contains(COMPACTED) {
        CommandError::environment(format!("revision {revision} was compacted; {advice}"))
    } else if revision == 0 {
        connection.call_error("read the keys", status)
    } else {
        connection.call_error(&format!("read revision {revision}"), status)
    }
}
