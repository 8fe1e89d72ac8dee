//! Structure-aware fuzzing from the bytes of a request, through the log, to its effect. `TEST_SEED` chooses other
//! requests.

use bytes::Bytes;
use fastrand::Rng;
use holdfast_tests::dynamic_client::DynamicClient;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::noncanonical::rewrite;
use holdfast_tests::raft_proposal::propose_request;
use holdfast_tests::random::{self, Choices};
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, message};
use prost_reflect::{DescriptorPool, MessageDescriptor};
use proto::etcdserverpb::compare::TargetUnion;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestHeader, RequestOp, TxnRequest,
};
use serde_json::Value;
use state_machine::Command;

const HOLDFAST: Product = Product::Holdfast;

/// A request in two encodings.
#[derive(Debug)]
struct Sample {
    method: &'static str,
    /// The number of the `InternalRaftRequest` field that carries this request.
    field: u32,
    canonical: Bytes,
    noncanonical: Bytes,
}

struct Generator {
    rng: Rng,
    descriptors: DescriptorPool,
}

impl Generator {
    fn new() -> Generator {
        Generator {
            rng: random::generator(random::seed(20_261_225)),
            descriptors: DescriptorPool::decode(proto::DESCRIPTORS).expect("our own descriptors"),
        }
    }

    fn next(&mut self) -> Sample {
        let (method, field, canonical) = match self.rng.u64(..10) {
            0 | 1 => ("etcdserverpb.KV/Put", 4, self.put().encode_to_vec()),
            2 => ("etcdserverpb.KV/DeleteRange", 5, self.delete().encode_to_vec()),
            3 => ("etcdserverpb.KV/Range", 3, self.range().encode_to_vec()),
            4 => {
                let id = self.rng.i64(1..=50);
                let grant = LeaseGrantRequest { id, ttl: 6_000 };
                ("etcdserverpb.Lease/LeaseGrant", 8, grant.encode_to_vec())
            }
            _ => ("etcdserverpb.KV/Txn", 6, self.txn(2).encode_to_vec()),
        };
        let noncanonical = rewrite(&self.descriptor(method), &canonical, &mut self.rng);
        Sample {
            method,
            field,
            canonical: canonical.into(),
            noncanonical: noncanonical.into(),
        }
    }

    fn descriptor(&self, method: &str) -> MessageDescriptor {
        let (_, name) = method.split_once('/').expect("service/method");
        let name = format!("etcdserverpb.{name}Request");
        let descriptor = self.descriptors.get_message_by_name(&name);
        descriptor.expect("a request")
    }

    fn key(&mut self) -> Bytes {
        format!("k{}", self.rng.u64(..20)).into()
    }

    fn range_end(&mut self) -> Bytes {
        self.rng.pick(&["", "", "k3", "l"]).into()
    }

    fn put(&mut self) -> PutRequest {
        PutRequest {
            key: self.key(),
            value: vec![b'v'; self.rng.pick(&[0, 1, 200])].into(),
            prev_kv: self.rng.one_in(2),
            ..Default::default()
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: self.key(),
            range_end: self.rng.pick(&["", "", "k2"]).into(),
            prev_kv: self.rng.one_in(2),
        }
    }

    fn range(&mut self) -> RangeRequest {
        RangeRequest {
            key: self.key(),
            range_end: self.range_end(),
            limit: self.rng.i64(-1..=3),
            sort_order: self.rng.pick(&[0, 0, 2]),
            keys_only: self.rng.one_in(4),
            ..Default::default()
        }
    }

    fn compare(&mut self) -> Compare {
        Compare {
            result: self.rng.pick(&[-1, 0, 1, 2, 3]),
            key: self.key(),
            range_end: self.range_end(),
            target_union: Some(TargetUnion::Version(self.rng.i64(0..=2))),
            ..Default::default()
        }
    }

    fn txn(&mut self, depth: u64) -> TxnRequest {
        let compares = self.rng.u64(..3);
        TxnRequest {
            compare: (0..compares).map(|_| self.compare()).collect(),
            success: self.operations(depth),
            failure: self.operations(depth),
        }
    }

    fn operations(&mut self, depth: u64) -> Vec<RequestOp> {
        let count = self.rng.u64(..3);
        let operation = |_| {
            let request = match self.rng.u64(..5) {
                0 => Operation::RequestRange(self.range()),
                1 => Operation::RequestDeleteRange(self.delete()),
                2 if depth > 0 => Operation::RequestTxn(self.txn(depth - 1)),
                _ => Operation::RequestPut(self.put()),
            };
            RequestOp { request: Some(request) }
        };
        (0..count).map(operation).collect()
    }
}

/// A log entry with these bytes as its request. The decoder has a fast path for entries that end with their header.
fn entry(field: u32, request: &[u8], is_header_last: bool) -> Bytes {
    let (mut body, mut header) = (Vec::new(), Vec::new());
    encode_key(field, WireType::LengthDelimited, &mut body);
    encode_varint(request.len() as u64, &mut body);
    body.extend_from_slice(request);
    let id = RequestHeader {
        id: 7,
        ..Default::default()
    };
    message::encode(100, &id, &mut header);
    let parts = if is_header_last { [body, header] } else { [header, body] };
    parts.concat().into()
}

/// [X10]
#[test]
fn log_entry_decodes_to_same_request_for_every_encoding() {
    let mut generator = Generator::new();
    for _ in 0..5_000 {
        let sample = generator.next();
        let expected = Command::decode(&entry(sample.field, &sample.canonical, true));
        assert!(expected.is_ok(), "{sample:?}");
        for is_header_last in [true, false] {
            let entry = entry(sample.field, &sample.noncanonical, is_header_last);
            assert_eq!(Command::decode(&entry), expected, "{sample:?}");
        }
    }
}

/// The response without the ids of member and cluster, or the error.
async fn send(member: &Member, method: &str, request: &Bytes) -> Result<Value, (i32, String)> {
    let client = DynamicClient::connect(&member.endpoint()).await;
    let mut response = client
        .call_encoded(method, request, "")
        .await
        .map_err(|status| (status.code() as i32, status.message().into()))?;
    response["header"] = response["header"]["revision"].clone();
    Ok(response)
}

const UNDECODABLE: i32 = tonic::Code::Internal as i32;

/// [X10] This also compares the fast path of the key-value service with the general one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn noncanonical_requests_have_the_effect_of_canonical_ones() {
    let fixture = PRODUCTION.single_member("the next test covers replication");
    let (mut fuzzed, reference) = tokio::join!(fixture.start(HOLDFAST), fixture.start(HOLDFAST));
    let mut generator = Generator::new();
    let mut accepted = 0;
    for _ in 0..400 {
        let sample = generator.next();
        let response = send(&fuzzed, sample.method, &sample.noncanonical).await;
        if matches!(response, Err((UNDECODABLE, _))) {
            continue;
        }
        // A large unknown field keeps a request off the fast path.
        let mut padded = sample.canonical.to_vec();
        prost::encoding::bytes::encode(63, &vec![0; 70_000], &mut padded);
        let expected = send(&reference, sample.method, &padded.into()).await;
        assert_eq!(response, expected, "{sample:?}");
        accepted += usize::from(response.is_ok());
    }
    assert!(accepted > 150, "only {accepted} requests were accepted");
    fuzzed.kill_process();
    fuzzed.launch();
    fuzzed.wait_until_ready().await;
    let expected = reference.client().hash_kv(0).await.hash;
    assert_eq!(fuzzed.client().hash_kv(0).await.hash, expected);
}

/// [X10] etcd logs unknown fields along with a request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn noncanonical_requests_through_either_product_leave_all_members_equal() {
    for release in EtcdVersion::selected() {
        let cluster = PRODUCTION
            .cluster(&[HOLDFAST, Product::Etcd(release), HOLDFAST], &[])
            .await;
        let mut generator = Generator::new();
        let mut accepted = [0; 3];
        for round in 0..300 {
            let sample = generator.next();
            let member = &cluster.members[round % 3];
            let response = send(member, sample.method, &sample.noncanonical).await;
            accepted[round % 3] += usize::from(response.is_ok());
        }
        assert!(accepted.iter().all(|count| *count > 30), "{accepted:?}");
        cluster.wait_for_same_hash().await;
    }
}

/// [X10] Existing logs may hold a client's unmodified bytes, such as this request, which has the same length as its
/// canonical encoding.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn an_entry_with_deep_unknown_groups_is_applied_by_all_members() {
    require!(EtcdVersion::V3_7);
    let etcd = Product::Etcd(EtcdVersion::V3_7);
    let mut cluster = PRODUCTION
        .without_auth("the constructed entry names no user")
        .cluster(&[HOLDFAST, HOLDFAST, etcd], &[])
        .await;
    let compare = b"\x0a\x09\x08\xff\xff\xff\xff\x0f\x1a\x01k";
    let put = b"\x12\x08\x12\x06\x0a\x01k\x12\x01v";
    let txn = [&compare.repeat(40)[..], put, &[0x7b; 100], &[0x7c; 100]].concat();
    let leader = cluster.leader().await;
    propose_request(leader, &entry(6, &txn, true)).await;
    leader.client().put("after", "").await.expect("a put");
    for index in 0..2 {
        cluster.members[index].kill_process();
        cluster.members[index].launch();
        cluster.wait_until_ready().await;
    }
    for client in cluster.clients() {
        assert_eq!(client.value_of("k").await.as_deref(), Some(&b"v"[..]));
    }
    cluster.wait_for_same_hash().await;
}
