//! Legal requests that hardly any client sends: members of both products must apply them in the same way.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use holdfast_tests::client::Client;
use holdfast_tests::etcdctl::etcdctl;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use holdfast_tests::requests::{self, op};
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;
use proto::etcdserverpb::compare::TargetUnion;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{
    AlarmRequest, AuthUserChangePasswordRequest, CompactionRequest, Compare, LeaseGrantRequest, LeaseLeasesRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest, TxnRequest,
};

const HOLDFAST: Product = Product::Holdfast;

/// [D9] etcd #14239: after a restart, members treated a negative lease id as a different one. Each numeric field of a
/// request gets an extreme value once, and members of both products must apply it in the same way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn extreme_numbers_apply_identically_in_mixed_cluster() {
    for release in EtcdVersion::selected() {
        check_extreme_numbers(release).await;
    }
}

async fn check_extreme_numbers(release: EtcdVersion) {
    let mut cluster = PRODUCTION
        .cluster(&[HOLDFAST, Product::Etcd(release), HOLDFAST], &[])
        .await;
    let (mut done, mut refused) = (0, 0);
    for restarted in [false, true] {
        let clients = cluster.clients();
        for number in [0, 1, -1, i64::MIN, i64::MAX] {
            for (index, request) in edge_case_requests(number, restarted).into_iter().enumerate() {
                let what = format!("{request:?}");
                let result = request.send(&clients[index % 3]).await;
                match &result {
                    Ok(()) => done += 1,
                    Err(_) => refused += 1,
                }
                let mut hashes = Vec::new();
                for client in &clients {
                    // A linearizable read waits until all committed entries are applied.
                    client.all_keys().await;
                    let hash = client.hash_kv(0).await;
                    let revision = hash.header.expect("a header").revision;
                    hashes.push((revision, hash.compact_revision, hash.hash));
                }
                let first = hashes[0];
                assert!(hashes.iter().all(|it| *it == first), "{hashes:?}: {what}: {result:?}");
            }
        }
        cluster.wait_for_same_hash().await;
        for index in 0..3 {
            cluster.members[index].kill_process();
            cluster.members[index].launch();
            cluster.wait_until_ready().await;
        }
        cluster.wait_for_same_hash().await;
    }
    assert!(done > 100 && refused > 20, "{done} done, {refused} refused");
    let mut leases = Vec::new();
    for client in cluster.clients() {
        let mut lease = client.lease;
        let response = lease
            .lease_leases(LeaseLeasesRequest {})
            .await
            .expect("a response")
            .into_inner();
        let mut ids: Vec<i64> = response.leases.iter().map(|lease| lease.id).collect();
        ids.sort_unstable();
        leases.push(ids);
    }
    assert!(leases.iter().all(|ids| *ids == leases[0]), "{leases:?}");
    assert!(leases[0].contains(&i64::MIN), "{leases:?}");
}

/// etcd 3.5 logs these requests, which Holdfast does not accept from clients.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn requests_that_only_etcd_accepts_apply_identically_in_mixed_cluster() {
    require!(EtcdVersion::V3_5);
    let etcd = Product::Etcd(EtcdVersion::V3_5);
    let mut cluster = PRODUCTION.cluster(&[HOLDFAST, etcd, HOLDFAST], &[]).await;
    let endpoint = cluster.members[1].endpoint();
    let ctl = |arguments: &[&[u8]]| {
        let arguments = arguments.iter().map(|it| OsStr::from_bytes(it));
        etcdctl(EtcdVersion::V3_5, &endpoint, arguments)
    };
    ctl(&[b"role", b"add", b"caf\xe9"]);
    ctl(&[b"user", b"add", b"u:password"]);
    ctl(&[b"user", b"grant-role", b"u", b"caf\xe9"]);
    let mut client = cluster.members[1].client();
    let unreadable = AuthUserChangePasswordRequest {
        name: "u".to_owned(),
        password: String::new(),
        hashed_password: "no base64!".to_owned(),
    };
    let refused = client.auth.user_change_password(unreadable).await;
    assert!(refused.is_err(), "etcd refuses it when it applies it");
    let mut deep = requests::txn(vec![op(put_of("deep"))]);
    for _ in 0..100 {
        deep = requests::txn(vec![op(Operation::RequestTxn(deep))]);
    }
    // The response is nested just as deeply, so this client cannot decode it.
    let _ = client.kv.txn(deep).await;
    let put = cluster.members[0].client().value_of("deep").await;
    assert_eq!(put, Some(Bytes::new()), "etcd 3.5 accepts it");
    cluster.wait_for_same_hash().await;
    for index in [0, 2] {
        cluster.members[index].kill_process();
        cluster.members[index].launch();
        cluster.wait_until_ready().await;
    }
    cluster.wait_for_same_hash().await;
}

fn put_of(key: &'static str) -> Operation {
    Operation::RequestPut(requests::put(key, ""))
}

#[derive(Debug)]
enum EdgeCaseRequest {
    Grant(LeaseGrantRequest),
    Revoke(LeaseRevokeRequest),
    Put(PutRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    Alarm(AlarmRequest),
}

impl EdgeCaseRequest {
    async fn send(self, client: &Client) -> Result<(), tonic::Status> {
        let (mut kv, mut lease) = (client.kv.clone(), client.lease.clone());
        match self {
            EdgeCaseRequest::Grant(request) => lease.lease_grant(request).await.map(drop),
            EdgeCaseRequest::Revoke(request) => lease.lease_revoke(request).await.map(drop),
            EdgeCaseRequest::Put(request) => kv.put(request).await.map(drop),
            EdgeCaseRequest::Txn(request) => kv.txn(request).await.map(drop),
            EdgeCaseRequest::Compact(request) => kv.compact(request).await.map(drop),
            EdgeCaseRequest::Alarm(request) => client.maintenance.clone().alarm(request).await.map(drop),
        }
    }
}

/// Requests with one extreme number each. In the second round, the leases from the first round exist, and some are
/// revoked.
fn edge_case_requests(number: i64, is_second: bool) -> Vec<EdgeCaseRequest> {
    let small = i32::try_from(number).unwrap_or(if number < 0 { i32::MIN } else { i32::MAX });
    let put = |key: String, lease| PutRequest {
        key: key.into(),
        value: format!("{is_second}").into(),
        lease,
        ..Default::default()
    };

    let mut requests = vec![
        EdgeCaseRequest::Put(put(format!("early {number}"), number)),
        EdgeCaseRequest::Grant(LeaseGrantRequest { id: number, ttl: 600 }),
        EdgeCaseRequest::Grant(LeaseGrantRequest {
            id: 1_000 + number % 10,
            ttl: number.max(600),
        }),
        EdgeCaseRequest::Put(put(format!("leased {number}"), number)),
    ];
    let range = || requests::range(b"\0".to_vec(), b"\0".to_vec());
    // In etcd, reads at compacted or future revisions have different effects on different members: only the member that
    // received the request rejects it; the others skip the read and apply the rest.
    let revision = number.clamp(0, 1);
    let ranges = [
        RangeRequest {
            limit: number,
            ..range()
        },
        RangeRequest { revision, ..range() },
        RangeRequest {
            min_mod_revision: number,
            ..range()
        },
        RangeRequest {
            max_mod_revision: number,
            ..range()
        },
        RangeRequest {
            min_create_revision: number,
            ..range()
        },
        RangeRequest {
            max_create_revision: number,
            ..range()
        },
        RangeRequest {
            sort_order: small,
            sort_target: small,
            ..range()
        },
    ];
    for range in ranges {
        let success = vec![
            op(Operation::RequestPut(put("t".to_owned(), 0))),
            op(Operation::RequestRange(range)),
        ];
        requests.push(EdgeCaseRequest::Txn(requests::txn(success)));
    }
    for (target, union) in [
        (0, TargetUnion::Version(number)),
        (1, TargetUnion::CreateRevision(number)),
        (2, TargetUnion::ModRevision(number)),
        (4, TargetUnion::Lease(number)),
        (small, TargetUnion::Version(number)),
    ] {
        for result in [0, 1, 2, 3, small] {
            let compare = Compare {
                key: "t".into(),
                range_end: Default::default(),
                target,
                result,
                target_union: Some(union.clone()),
            };
            requests.push(EdgeCaseRequest::Txn(TxnRequest {
                compare: vec![compare],
                success: vec![op(Operation::RequestPut(put("yes".to_owned(), number)))],
                failure: vec![op(Operation::RequestPut(put("no".to_owned(), number)))],
            }));
        }
    }
    // etcd accepts a compaction at revision 0, which invalidates its hashes, so that request is skipped.
    if number != 0 {
        let physical = true;
        requests.push(EdgeCaseRequest::Compact(CompactionRequest {
            revision: number,
            physical,
        }));
    }
    for action in [1, 2] {
        let (member_id, alarm) = (number.cast_unsigned(), 1);
        requests.push(EdgeCaseRequest::Alarm(AlarmRequest {
            action,
            member_id,
            alarm,
        }));
    }
    if is_second && number >= 0 {
        requests.push(EdgeCaseRequest::Revoke(LeaseRevokeRequest { id: number }));
    }
    requests
}
