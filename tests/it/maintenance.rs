//! Alarms, the quota, status, defragmentation and response headers, checked on the server under test and on real etcd.

use std::time::Duration;

use holdfast_tests::client::Client;
use holdfast_tests::dynamic_client::DynamicClient;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use holdfast_tests::requests;
use holdfast_tests::test_both_products;
use prost::Message;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, CompactionRequest, DefragmentRequest, LeaseGrantRequest, LeaseRevokeRequest,
    RangeRequest, SnapshotRequest, TxnRequest,
};
use tonic::{Code, Status};

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
const CORRUPT: &str = "etcdserver: corrupt cluster";
/// The numbers of the alarms in the API.
const NOSPACE_ALARM: i32 = 1;
const CORRUPT_ALARM: i32 = 2;
const GET: i32 = 0;
const ACTIVATE: i32 = 1;
const DEACTIVATE: i32 = 2;

async fn alarm(client: &Client, action: i32, member_id: u64, alarm: i32) -> Vec<(u64, i32)> {
    let request = AlarmRequest {
        action,
        member_id,
        alarm,
    };
    let response: AlarmResponse = client
        .maintenance
        .clone()
        .alarm(request)
        .await
        .expect("a response")
        .into_inner();
    response
        .alarms
        .iter()
        .map(|alarm| (alarm.member_id, alarm.alarm))
        .collect()
}

/// Sends one request of each kind that an alarm may block, and returns the errors.
async fn try_all_requests(client: &Client) -> Vec<(&'static str, String)> {
    fn outcome<T>(response: Result<T, Status>) -> String {
        match response {
            Ok(_) => "ok".to_owned(),
            Err(status) => status.message().to_owned(),
        }
    }

    let txn = |operation| requests::txn(vec![requests::op(operation)]);
    let put = requests::put("a", "");
    let delete = requests::delete("nothing", "");
    let range = requests::get("a");
    let mut kv = client.kv.clone();
    let mut lease = client.lease.clone();
    let grant = LeaseGrantRequest { id: 0, ttl: 100 };
    let revoke = LeaseRevokeRequest { id: 99 };
    let compact = CompactionRequest {
        revision: 1_000_000,
        physical: false,
    };
    vec![
        ("put", outcome(kv.put(put.clone()).await)),
        ("delete", outcome(kv.delete_range(delete.clone()).await)),
        ("range", outcome(kv.range(range.clone()).await)),
        ("txn of a put", outcome(kv.txn(txn(Operation::RequestPut(put))).await)),
        (
            "txn of a delete",
            outcome(kv.txn(txn(Operation::RequestDeleteRange(delete))).await),
        ),
        (
            "txn of a range",
            outcome(kv.txn(txn(Operation::RequestRange(range))).await),
        ),
        ("grant", outcome(lease.lease_grant(grant).await)),
        ("revoke", outcome(lease.lease_revoke(revoke).await)),
        ("compact", outcome(kv.compact(compact).await)),
    ]
}

/// [MT-1], [MT-2], [MT-3], [ERR-1]
async fn alarms_block_requests_until_cleared(product: Product) {
    let no_lease = "etcdserver: requested lease not found";
    let future = "etcdserver: mvcc: required revision is a future revision";
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    let expect = async |refused: &[(&str, &str)]| {
        for (what, response) in try_all_requests(&client).await {
            let usual = match what {
                "revoke" => no_lease,
                "compact" => future,
                _ => "ok",
            };
            let alarmed = refused.iter().find(|(name, _)| *name == what);
            let expected = alarmed.map_or(usual, |(_, text)| text);
            assert_eq!(response, expected, "{product:?}: {what}");
        }
    };
    expect(&[]).await;
    assert_eq!(alarm(&client, ACTIVATE, 5, 0).await, [], "{product:?}");
    let raised = [(5, NOSPACE_ALARM)];
    assert_eq!(alarm(&client, ACTIVATE, 5, NOSPACE_ALARM).await, raised, "{product:?}");
    assert_eq!(alarm(&client, ACTIVATE, 5, NOSPACE_ALARM).await, raised, "{product:?}");
    assert_eq!(alarm(&client, GET, 0, 0).await, raised, "{product:?}");
    assert_eq!(alarm(&client, GET, 77, NOSPACE_ALARM).await, raised, "{product:?}");
    assert_eq!(alarm(&client, GET, 0, CORRUPT_ALARM).await, [], "{product:?}");
    let full = [("put", NO_SPACE), ("txn of a put", NO_SPACE), ("grant", NO_SPACE)];
    expect(&full).await;
    assert_eq!(alarm(&client, DEACTIVATE, 0, NOSPACE_ALARM).await, [], "{product:?}");
    if product != Product::Holdfast {
        // When one alarm is cleared, etcd 3.5 also ignores the remaining ones.
        alarm(&client, DEACTIVATE, 5, NOSPACE_ALARM).await;
    }
    alarm(&client, ACTIVATE, 6, CORRUPT_ALARM).await;
    let corrupt = [
        "put",
        "delete",
        "txn of a put",
        "txn of a delete",
        "grant",
        "revoke",
        "compact",
    ];
    expect(&corrupt.map(|what| (what, CORRUPT))).await;
    assert_eq!(alarm(&client, DEACTIVATE, 6, CORRUPT_ALARM).await, [(6, CORRUPT_ALARM)]);
    if product == Product::Holdfast {
        expect(&full).await;
        let cleared = alarm(&client, DEACTIVATE, 5, NOSPACE_ALARM).await;
        assert_eq!(cleared, raised);
    }
    expect(&[]).await;
}
test_both_products!(alarms_block_requests_until_cleared);

/// [MT-9], [MT-10], [KV-28]
async fn reaching_quota_raises_nospace_alarm(product: Product) {
    let quota = ["--quota-backend-bytes", "1000000"];
    let member = PRODUCTION
        .single_member("each member has its own file and alarm")
        .start_with(product, &quota)
        .await;
    let client = member.client();
    let mut writes = 0;
    let refused = loop {
        match client.put(format!("key{writes}"), vec![b'v'; 20_000]).await {
            Ok(_) => writes += 1,
            Err(status) => break status,
        }
        assert!(writes < 2_000, "{product:?}: the quota has no effect");
        // The quota applies to the file size, which grows only shortly after a write, so the test pauses.
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    };
    assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, NO_SPACE));
    let alarms = alarm(&client, GET, 0, 0).await;
    let own = client.all_keys().await.header.expect("a header").member_id;
    assert_eq!(alarms, [(own, NOSPACE_ALARM)], "{product:?}");
    // The quota is checked before everything else, and deletions still work.
    let empty = client.put("", vec![b'v'; 20_000]).await.expect_err("no key");
    assert_eq!(empty.message(), NO_SPACE, "{product:?}");
    let deleted = client.delete("key", "kez").await.expect("a delete");
    assert!(deleted.deleted > 10, "{product:?}");
}
test_both_products!(reaching_quota_raises_nospace_alarm);

/// Even with a quota of a few pages, a small key fits once there is free space again. [MT-9]
async fn small_quota_allows_puts_after_defrag(product: Product) {
    let quota = (13 * 4096).to_string();
    let flags = ["--quota-backend-bytes", quota.as_str()];
    let member = PRODUCTION
        .single_member("each member has its own file and alarm")
        .start_with(product, &flags)
        .await;
    let client = member.client();
    for round in 0..5 {
        let refused = loop {
            if let Err(status) = client.put("large", vec![b'v'; 4096]).await {
                break status;
            }
        };
        assert_eq!(refused.message(), NO_SPACE, "{product:?}");
        let header = client.all_keys().await.header.expect("a header");
        client.compact(header.revision).await.expect("a compaction");
        let defragment = DefragmentRequest::default();
        let defragmented = client.maintenance.clone().defragment(defragment).await;
        defragmented.expect("a defragmentation");
        alarm(&client, DEACTIVATE, header.member_id, NOSPACE_ALARM).await;
        let put = client.put("small", "v").await;
        put.unwrap_or_else(|status| panic!("{product:?}, round {round}: {status}"));
    }
}
test_both_products!(small_quota_allows_puts_after_defrag);

/// [MT-11], [MT-12]
async fn status_reports_member_state(product: Product) {
    let member = PRODUCTION
        .single_member("the test expects a leader in its first term")
        .start(product)
        .await;
    let client = member.client();
    client.put("a", "1").await.expect("a put");
    let status = client.status().await;
    let header = status.header.expect("a header");
    assert_eq!((header.revision, header.member_id), (2, status.leader), "{product:?}");
    assert!(status.version.starts_with("3."), "{product:?}: {}", status.version);
    assert!(status.db_size >= status.db_size_in_use && status.db_size_in_use > 0);
    assert!(status.raft_applied_index > 0 && status.raft_index >= status.raft_applied_index);
    assert_eq!((status.raft_term, status.is_learner), (header.raft_term, false));
    assert!(status.errors.is_empty(), "{product:?}");
    alarm(&client, ACTIVATE, 5, NOSPACE_ALARM).await;
    let errors = client.status().await.errors;
    assert_eq!(errors.len(), 1, "{product:?}");
    // Go's protobuf varies the number of spaces between builds.
    let words = Vec::from_iter(errors[0].split_whitespace());
    assert_eq!(words, ["memberID:5", "alarm:NOSPACE"], "{product:?}");
    let dynamic = DynamicClient::connect(&member.endpoint()).await;
    let response = dynamic.call_encoded("etcdserverpb.Maintenance/Defragment", &[], "");
    assert_eq!(
        response.await.expect("done"),
        serde_json::json!({}),
        "{product:?}: no header"
    );
}
test_both_products!(status_reports_member_state);

/// [KV-6], [KV-17], [KV-44]
async fn response_headers_carry_the_revision(product: Product) {
    let member = PRODUCTION.start(product).await;
    let dynamic = DynamicClient::connect(&member.endpoint()).await;
    let revision = async |path: &str, message: Vec<u8>| {
        let response = dynamic
            .call_encoded(path, &message, "")
            .await
            .unwrap_or_else(|status| panic!("{product:?}, {path}: {status:?}"));
        let header = &response["header"];
        let has_ids = header["cluster_id"].is_string() && header["member_id"].is_string();
        assert!(
            has_ids && header["raft_term"].is_string(),
            "{product:?}, {path}: {response}"
        );
        header["revision"]
            .as_str()
            .map_or(0, |text| text.parse().expect("a number"))
    };
    let put = |key: &str| requests::put(key.to_owned(), "");
    let delete = |key: &str| requests::delete(key.to_owned(), "");
    let old = RangeRequest {
        key: "a".into(),
        revision: 2,
        ..Default::default()
    };
    let txn = requests::txn(vec![requests::op(Operation::RequestPut(put("b")))]);
    let compaction = CompactionRequest {
        revision: 2,
        physical: false,
    };
    let grant = LeaseGrantRequest { id: 7, ttl: 100 };
    let revoke = LeaseRevokeRequest { id: 7 };
    let steps: Vec<(&str, Vec<u8>, i64)> = vec![
        ("etcdserverpb.KV/Put", put("a").encode_to_vec(), 2),
        ("etcdserverpb.KV/Put", put("a").encode_to_vec(), 3),
        ("etcdserverpb.KV/Range", old.encode_to_vec(), 3),
        ("etcdserverpb.KV/DeleteRange", delete("nothing").encode_to_vec(), 3),
        ("etcdserverpb.KV/Txn", TxnRequest::default().encode_to_vec(), 3),
        ("etcdserverpb.KV/Txn", txn.encode_to_vec(), 4),
        ("etcdserverpb.KV/DeleteRange", delete("b").encode_to_vec(), 5),
        ("etcdserverpb.KV/Compact", compaction.encode_to_vec(), 5),
        ("etcdserverpb.Lease/LeaseGrant", grant.encode_to_vec(), 5),
        ("etcdserverpb.Lease/LeaseTimeToLive", revoke.encode_to_vec(), 5),
        ("etcdserverpb.Lease/LeaseLeases", Vec::new(), 5),
        ("etcdserverpb.Lease/LeaseRevoke", revoke.encode_to_vec(), 5),
        ("etcdserverpb.Cluster/MemberList", Vec::new(), 0),
        ("etcdserverpb.Maintenance/Alarm", Vec::new(), 5),
        ("etcdserverpb.Maintenance/Status", Vec::new(), 5),
        ("etcdserverpb.Maintenance/Hash", Vec::new(), 5),
        ("etcdserverpb.Maintenance/HashKV", Vec::new(), 5),
        ("etcdserverpb.Auth/AuthStatus", Vec::new(), 5),
    ];
    for (path, message, expected) in steps {
        assert_eq!(revision(path, message).await, expected, "{product:?}, {path}");
    }
}
test_both_products!(response_headers_carry_the_revision);

/// [GR-7]
async fn health_service_rejects_named_services(product: Product) {
    use proto::grpc::health::v1::HealthCheckRequest;
    let member = PRODUCTION.start(product).await;
    let dynamic = DynamicClient::connect(&member.endpoint()).await;
    let check_health = async |service: &str| {
        let service = service.to_owned();
        let request = HealthCheckRequest { service }.encode_to_vec();
        dynamic.call_encoded("grpc.health.v1.Health/Check", &request, "").await
    };
    assert_eq!(
        check_health("").await.expect("healthy")["status"],
        "SERVING",
        "{product:?}"
    );
    let refused = check_health("etcdserverpb.KV").await.expect_err("an unknown service");
    let expected = (Code::NotFound, "unknown service");
    assert_eq!((refused.code(), refused.message()), expected, "{product:?}");
}
test_both_products!(health_service_rejects_named_services);

/// Each snapshot uses a thread and keeps old pages in use. Without a limit, frequent backups over a slow connection
/// would exhaust threads and disk space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn concurrent_snapshots_are_limited() {
    const CONCURRENT_MAX: usize = 4;
    let member = PRODUCTION.start(Product::subject()).await;
    for number in 0..16 {
        let client = member.client();
        let put = client.put(format!("k{number}"), vec![b'v'; 1 << 20]);
        put.await.expect("a put");
    }
    // Each call has its own connection, so that they do not share a flow-control window.
    let begin = async || {
        let mut client = member.client();
        let stream = client.maintenance.snapshot(SnapshotRequest {}).await;
        (stream.expect("a snapshot").into_inner(), client)
    };
    let mut in_flight = Vec::new();
    for _ in 0..CONCURRENT_MAX {
        in_flight.push(begin().await);
    }
    let mut one_more = std::pin::pin!(begin());
    // Without the limit, the snapshot would start well within this time; on a slow host the test only becomes weaker.
    let at_once = tokio::time::timeout(Duration::from_secs(1), one_more.as_mut()).await;
    assert!(at_once.is_err(), "a fifth snapshot has started");
    in_flight.pop();
    let (mut stream, _client) = one_more.await;
    let mut bytes = 0;
    while let Some(chunk) = stream.message().await.expect("a piece") {
        bytes += chunk.blob.len();
    }
    assert!(bytes > 16 << 20, "{bytes}");
}
