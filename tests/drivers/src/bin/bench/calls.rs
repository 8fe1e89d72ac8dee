//! Loads of unary calls: each caller makes one call after the other.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use holdfast_tests::client::Client;
use prost::Message;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{
    Compare, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
    PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};

use crate::connection::{self, Caller, ServerAddress};
use crate::verify_writes::{Write, key};

/// The puts cycle through this many keys.
const KEYS_PUT: u64 = 100_000;
const KEYS_READ: u64 = 1_000;
const READ_BYTES: usize = 100;
const KEYS_LISTED: u64 = 10_000;
/// Bytes of each listed value: a small Kubernetes object.
const LISTED_BYTES: usize = 512;
/// Pods are created round-robin across namespaces, so that the pods of one list are not adjacent in the database.
const NAMESPACES: u64 = 20;
const PODS_PER_NAMESPACE: u64 = 500;
const POD_BYTES: usize = 1024;
/// Puts in flight while the keys to read are created.
const PREPARED_AT_ONCE: u64 = 64;

const READ: &str = "get/";
const LISTED: &str = "list/";
const PODS: &str = "pods/";

const LEASE_SECONDS: i64 = 60;

pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";
const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";

/// The operation that a caller repeats.
#[derive(Clone, Copy)]
pub(crate) enum Call {
    /// Puts a value of `bytes` bytes.
    Put { bytes: usize },
    /// Reads one key, linearizably.
    Get,
    /// Reads one key from the member's own state.
    SerializableGet,
    /// Reads `keys` keys in one request.
    List { keys: i64 },
    /// Reads the pods of a namespace.
    ListPods,
    /// Reads one key in four of five calls, and puts the key otherwise.
    Mixed,
    /// Creates a key if it does not exist, as Kubernetes creates an object.
    Create,
    /// Reads a key and puts it if it has not changed, as Kubernetes updates an object.
    Update,
    /// Grants a lease, attaches a key to it, and revokes it.
    Lease,
    /// Renews a lease.
    Renew,
}

impl Call {
    /// Creates the keys that are read.
    pub(crate) async fn prepare(client: &Client) {
        let value = |bytes| Bytes::from(vec![b'v'; bytes]);
        let read = (0..KEYS_READ).map(|number| (key((READ, number)), value(READ_BYTES)));
        let listed = (0..KEYS_LISTED).map(|number| (key((LISTED, number)), value(LISTED_BYTES)));
        let pods = (0..NAMESPACES * PODS_PER_NAMESPACE)
            .map(|number| number % NAMESPACES * PODS_PER_NAMESPACE + number / NAMESPACES)
            .map(|number| (key((PODS, number)), value(POD_BYTES)));
        let mut puts = tokio::task::JoinSet::new();
        for (key, value) in read.chain(listed).chain(pods) {
            if puts.len() as u64 >= PREPARED_AT_ONCE {
                let done = puts.join_next().await.expect("not empty");
                done.expect("no panic");
            }
            let client = client.clone();
            puts.spawn(async move { drop(client.put(key, value).await.expect("a put")) });
        }
        puts.join_all().await;
    }

    /// Repeats the operation with `in_flight` callers until `end`. Returns the latency of each operation, and adds the
    /// acknowledged writes with their revisions to `written`.
    pub(crate) fn repeat(
        self,
        addresses: &[ServerAddress],
        in_flight: usize,
        end: Instant,
        written: &mut Vec<(i64, Write)>,
    ) -> Vec<Duration> {
        let mut callers: Vec<_> = (0..in_flight)
            .map(|_| RepeatingCaller {
                call: self,
                step: self.first_step(),
                written: Vec::new(),
            })
            .collect();
        let latencies = connection::run_all(addresses, &mut callers, end);
        written.extend(callers.into_iter().flat_map(|caller| caller.written));
        latencies
    }

    fn first_step(self) -> Step {
        // Created keys and all values must be new in every round.
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let write = |key, bytes| Write { key, number, bytes };
        let get = |number, serializable| Step::Get { number, serializable };
        match self {
            Call::Put { bytes } => Step::Put(write(("put/", number % KEYS_PUT), bytes)),
            Call::SerializableGet => get(number % KEYS_READ, true),
            Call::Mixed if number.is_multiple_of(5) => Step::Put(write((READ, number / 5 % KEYS_READ), 256)),
            Call::Get | Call::Mixed => get(number % KEYS_READ, false),
            Call::List { keys } => Step::List {
                prefix: LISTED,
                numbers: (0, KEYS_LISTED),
                limit: keys,
                bytes: keys as usize * LISTED_BYTES,
            },
            Call::ListPods => {
                let first = number % NAMESPACES * PODS_PER_NAMESPACE;
                Step::List {
                    prefix: PODS,
                    numbers: (first, first + PODS_PER_NAMESPACE),
                    limit: 0,
                    bytes: PODS_PER_NAMESPACE as usize * POD_BYTES,
                }
            }
            Call::Create => Step::Swap(write(("create/", number), LISTED_BYTES), 0),
            Call::Update => Step::ReadForUpdate(write((LISTED, number % KEYS_LISTED), LISTED_BYTES)),
            Call::Lease | Call::Renew => Step::Grant(number),
        }
    }
}

/// One caller and the current step of its operation.
struct RepeatingCaller {
    call: Call,
    step: Step,
    written: Vec<(i64, Write)>,
}

/// One call of an operation.
#[derive(Clone, Copy)]
enum Step {
    Put(Write),
    Get {
        number: u64,
        serializable: bool,
    },
    /// Reads a range of keys whose values total `bytes`.
    List {
        prefix: &'static str,
        numbers: (u64, u64),
        limit: i64,
        bytes: usize,
    },
    /// Reads the key that will be changed.
    ReadForUpdate(Write),
    /// Puts a key if its last change has this revision.
    Swap(Write, i64),
    /// Grants a lease for the key with this number.
    Grant(u64),
    /// Attaches the key with this number to the lease.
    Attach(u64, i64),
    Revoke(i64),
    Renew(i64),
}

impl RepeatingCaller {
    /// Checks a response. Returns the next step, or `None` if the operation is complete.
    fn on_step_response(&mut self, response: &[u8]) -> Option<Step> {
        match self.step {
            Step::Put(write) => {
                let header = PutResponse::decode(response).expect("a put").header;
                self.written.push((header.expect("a header").revision, write));
            }
            // Only the size is checked, because decoding each response would cost more than making the calls.
            Step::Get { .. } => assert!(response.len() > READ_BYTES, "the key exists"),
            Step::List { bytes, .. } => assert!(response.len() > bytes, "all keys exist"),
            Step::ReadForUpdate(write) => {
                let found = RangeResponse::decode(response).expect("a range");
                return Some(Step::Swap(write, found.kvs[0].mod_revision));
            }
            Step::Swap(write, revision) => {
                let response = TxnResponse::decode(response).expect("a txn");
                if !response.succeeded {
                    assert_ne!(revision, 0, "no created key exists before");
                    return Some(Step::ReadForUpdate(write));
                }
                self.written.push((response.header.expect("a header").revision, write));
            }
            Step::Grant(number) => {
                let id = LeaseGrantResponse::decode(response).expect("a lease").id;
                return Some(match self.call {
                    Call::Renew => Step::Renew(id),
                    _ => Step::Attach(number, id),
                });
            }
            Step::Attach(_, id) => return Some(Step::Revoke(id)),
            Step::Revoke(_) => {}
            Step::Renew(_) => {
                let renewed = LeaseKeepAliveResponse::decode(response).expect("a renewal");
                assert_eq!(renewed.ttl, LEASE_SECONDS, "no lease ends");
                return Some(self.step);
            }
        }
        None
    }
}

impl Caller for RepeatingCaller {
    fn next(&mut self) -> (&'static str, Vec<u8>) {
        match self.step {
            Step::Put(write) => (PUT, put(&write).encode_to_vec()),
            Step::Get { number, serializable } => {
                let request = RangeRequest {
                    serializable,
                    ..get((READ, number))
                };
                (RANGE, request.encode_to_vec())
            }
            Step::List {
                prefix,
                numbers: (first, end),
                limit,
                ..
            } => {
                let request = RangeRequest {
                    range_end: key((prefix, end)),
                    limit,
                    ..get((prefix, first))
                };
                (RANGE, request.encode_to_vec())
            }
            Step::ReadForUpdate(write) => (RANGE, get(write.key).encode_to_vec()),
            Step::Swap(write, revision) => (TXN, txn(&write, revision)),
            Step::Grant(_) => (GRANT, grant()),
            Step::Attach(number, lease) => {
                let request = PutRequest {
                    key: key(("lease/", number)),
                    value: "v".into(),
                    lease,
                    ..Default::default()
                };
                (PUT, request.encode_to_vec())
            }
            Step::Revoke(id) => (REVOKE, LeaseRevokeRequest { id }.encode_to_vec()),
            Step::Renew(id) => (KEEP_ALIVE, LeaseKeepAliveRequest { id }.encode_to_vec()),
        }
    }

    fn on_response(&mut self, response: &[u8]) -> bool {
        let next = self.on_step_response(response);
        let is_complete = next.is_none() || self.is_streaming();
        self.step = next.unwrap_or_else(|| self.call.first_step());
        is_complete
    }

    fn is_streaming(&self) -> bool {
        matches!(self.step, Step::Renew(_))
    }
}

fn put(write: &Write) -> PutRequest {
    PutRequest {
        key: key(write.key),
        value: write.value(),
        ..Default::default()
    }
}

/// A transaction that puts these keys and values.
pub(crate) fn txn_of_puts(pairs: impl Iterator<Item = (String, Vec<u8>)>) -> TxnRequest {
    let puts = pairs.map(|(key, value)| RequestOp {
        request: Some(Operation::RequestPut(PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        })),
    });
    TxnRequest {
        success: puts.collect(),
        ..Default::default()
    }
}

fn grant() -> Vec<u8> {
    let request = LeaseGrantRequest {
        ttl: LEASE_SECONDS,
        id: 0,
    };
    request.encode_to_vec()
}

fn get(which: (&str, u64)) -> RangeRequest {
    RangeRequest {
        key: key(which),
        ..Default::default()
    }
}

/// A transaction that puts a key if its mod revision is `revision`. For an update, it reads the key if the compare
/// fails.
fn txn(write: &Write, revision: i64) -> Vec<u8> {
    let read_again = (revision != 0).then(|| RequestOp {
        request: Some(Operation::RequestRange(get(write.key))),
    });
    let request = TxnRequest {
        compare: vec![Compare {
            key: key(write.key),
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            range_end: Bytes::new(),
        }],
        success: vec![RequestOp {
            request: Some(Operation::RequestPut(put(write))),
        }],
        failure: read_again.into_iter().collect(),
    };
    request.encode_to_vec()
}
