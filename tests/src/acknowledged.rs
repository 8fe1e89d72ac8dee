//! Writers that run until the server stops, and a record of the writes it acknowledged, to compare with the data found
//! afterwards.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest};
use proto::mvccpb::KeyValue;
use tokio::task::JoinHandle;

use crate::client::Client;
use crate::member::Member;
use crate::random;

/// The writers of a round; each has its own connection.
const WRITERS: u64 = 8;
/// A server that acknowledges nothing for this long is considered hung.
const PROGRESS_TIME_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_micros(200);
/// The number of recent revisions that [`compact_until_failure`] keeps.
const REVISIONS_KEPT: i64 = 20;

/// One write: keys that are put together, all with the same value.
#[derive(Debug)]
pub struct Write {
    keys: Vec<String>,
    value: String,
    /// The revision of the write, if the write was acknowledged.
    revision: Option<i64>,
}

/// Running writers. Each stops at its first failed call.
#[derive(Debug)]
pub struct Writers {
    tasks: Vec<JoinHandle<Vec<Write>>>,
    acknowledged: Arc<AtomicU64>,
}

impl Writers {
    /// Starts the writers. Rounds on the same data directory need different names; values have up to about
    /// `value_bytes_max` bytes.
    pub fn start(member: &Member, round: &str, value_bytes_max: u64) -> Writers {
        let acknowledged = Arc::new(AtomicU64::new(0));
        let write = |writer| {
            let name = format!("{round}/{writer}");
            let client = member.client();
            tokio::spawn(write_until_failure(client, name, value_bytes_max, acknowledged.clone()))
        };
        Writers {
            tasks: (0..WRITERS).map(write).collect(),
            acknowledged: acknowledged.clone(),
        }
    }

    /// Waits until `count` writes are acknowledged.
    ///
    /// # Panics
    /// If the server hangs.
    pub async fn wait_for(&self, count: u64) {
        let reached = async {
            while self.acknowledged.load(Ordering::Relaxed) < count {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let in_time = tokio::time::timeout(PROGRESS_TIME_MAX, reached).await;
        assert!(in_time.is_ok(), "the server acknowledges no writes");
    }

    /// Returns all writes once every writer has failed. Do not restart the server before this returns, because a writer
    /// that is between two calls would continue on the new process.
    ///
    /// # Panics
    /// If the writers do not fail in time.
    pub async fn join(self) -> Vec<Write> {
        let all = async {
            let mut writes = Vec::new();
            for task in self.tasks {
                writes.extend(task.await.expect("a writer does not panic"));
            }
            writes
        };
        let in_time = tokio::time::timeout(PROGRESS_TIME_MAX, all).await;
        in_time.expect("the server should be down by now")
    }
}

/// The outcome of all writes to a data directory.
#[derive(Debug, Default)]
pub struct WriteLedger {
    acknowledged: HashMap<i64, Write>,
    unknown: Vec<Write>,
    others: i64,
}

impl WriteLedger {
    /// Adds the writes of a round.
    ///
    /// # Panics
    /// If two writes have the same revision.
    pub fn add(&mut self, writes: Vec<Write>) {
        for write in writes {
            match write.revision {
                Some(revision) => {
                    let other = self.acknowledged.insert(revision, write);
                    assert!(other.is_none(), "revision {revision} was given to two writes");
                }
                None => self.unknown.push(write),
            }
        }
    }

    /// Counts revisions of other clients that left no keys behind.
    pub fn add_others(&mut self, revisions: i64) {
        self.others += revisions;
    }

    /// How many writes were acknowledged.
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.len()
    }

    /// Compares the record with all keys: each acknowledged write is there with its revision, each other write
    /// completely or not at all, and there is nothing else.
    ///
    /// # Panics
    /// If the keys differ from the record.
    pub fn check(&self, found: &RangeResponse, when: &str) {
        let revision = found.header.as_ref().expect("a header").revision;
        let pairs: BTreeMap<&[u8], &KeyValue> = found.kvs.iter().map(|pair| (&pair.key[..], pair)).collect();
        let mut explained = HashSet::new();
        for (at, write) in &self.acknowledged {
            for key in &write.keys {
                let pair = pairs
                    .get(key.as_bytes())
                    .unwrap_or_else(|| panic!("{when}: {key} of revision {at} is lost"));
                assert_eq!(pair.value, write.value, "{when}: value of {key}");
                let revisions = (pair.create_revision, pair.mod_revision, pair.version);
                assert_eq!(revisions, (*at, *at, 1), "{when}: revisions of {key}");
                explained.insert(&pair.key);
            }
        }
        let mut happened = 0;
        for write in &self.unknown {
            let parts: Vec<_> = write.keys.iter().filter_map(|key| pairs.get(key.as_bytes())).collect();
            if parts.is_empty() {
                continue;
            }
            happened += 1;
            assert_eq!(parts.len(), write.keys.len(), "{when}: only a part of {:?}", write.keys);
            for part in parts {
                assert_eq!(part.value, write.value, "{when}: value of {:?}", part.key);
                explained.insert(&part.key);
            }
        }
        let unexpected = found.kvs.iter().find(|pair| !explained.contains(&pair.key));
        assert_eq!(unexpected, None, "{when}: unexpected key");
        // Each write creates one revision; the first is 2.
        let writes = self.acknowledged.len() as i64 + happened + self.others;
        assert_eq!(
            revision,
            writes + 1,
            "{when}: the revision does not match the number of writes"
        );
    }
}

async fn write_until_failure(
    client: Client,
    writer: String,
    value_bytes_max: u64,
    acknowledged: Arc<AtomicU64>,
) -> Vec<Write> {
    let mut rng = random::generator(writer.bytes().map(u64::from).sum());
    let mut writes = Vec::new();
    for number in 0.. {
        let keys = 1 + rng.u64(..3) * rng.u64(..2);
        let part = format!("{number}.");
        let mut write = Write {
            keys: (0..keys).map(|key| format!("{writer}/{number:05}/{key}")).collect(),
            value: part.repeat(1 + rng.u64(..value_bytes_max) as usize / part.len()),
            revision: None,
        };
        write.revision = put(&client, &write).await;
        let join = write.revision.is_none();
        writes.push(write);
        if join {
            break;
        }
        acknowledged.fetch_add(1, Ordering::Relaxed);
    }
    writes
}

async fn put(client: &Client, write: &Write) -> Option<i64> {
    let put = |key: &String| PutRequest {
        key: key.clone().into(),
        value: write.value.clone().into(),
        ..Default::default()
    };
    let header = if let [key] = &write.keys[..] {
        client.kv.clone().put(put(key)).await.ok()?.into_inner().header
    } else {
        let success = write.keys.iter().map(put).map(|put| RequestOp {
            request: Some(Operation::RequestPut(put)),
        });
        let txn = TxnRequest {
            success: success.collect(),
            ..Default::default()
        };
        client.kv.clone().txn(txn).await.ok()?.into_inner().header
    };
    Some(header.expect("a header").revision)
}

/// Compacts while others write, until the server stops.
pub async fn compact_until_failure(client: Client) {
    loop {
        let request = RangeRequest {
            key: "x".into(),
            ..Default::default()
        };
        let Ok(found) = client.range(request).await else {
            return;
        };
        let revision = found.header.expect("a header").revision - REVISIONS_KEPT;
        // The server rejects this request as already compacted if nothing was written since the last compaction.
        let compaction = CompactionRequest {
            revision: revision.max(0),
            physical: true,
        };
        let _ = client.kv.clone().compact(compaction).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
