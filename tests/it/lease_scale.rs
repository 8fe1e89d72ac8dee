//! Leases in large numbers, and while a slow entry is being applied.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use holdfast_tests::requests;
use nix::sys::signal::Signal;
use prost::Message;
use proto::authpb::Permission;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, Compare, InternalRaftRequest, LeaseGrantRequest,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RequestHeader, TxnRequest,
};
use state_machine::{LogPosition, StateMachine, StateMachineSettings};
use storage::Store;
use storage::disk::simulated::SimulatedDisk;
use tokio::task::JoinSet;
use tonic::Status;

use crate::lease_failover::{grant, renew};

async fn leases(client: &Client) -> Vec<i64> {
    let mut lease = client.lease.clone();
    let listed = lease.lease_leases(LeaseLeasesRequest {}).await;
    let leases = listed.expect("a list").into_inner().leases;
    leases.iter().map(|lease| lease.id).collect()
}

/// Grants the leases 1 to `count`.
async fn grant_all(client: &Client, count: i64, ttl: i64) -> Result<(), Status> {
    for first in (1..=count).step_by(200) {
        let mut calls = JoinSet::new();
        for id in first..first + 200 {
            let client = client.clone();
            calls.spawn(async move { grant(&client, id, ttl).await });
        }
        calls.join_all().await.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(())
}

/// [LE-7], [LE-11]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_does_not_extend_ttls_of_many_leases() {
    const LEASES: i64 = 1_600;
    let flags = ["--unsafe-no-fsync"];
    let mut member = PRODUCTION
        .single_member("the test restarts or observes the leader")
        .start_with(Product::Holdfast, &flags)
        .await;
    grant_all(&member.client(), LEASES, 600).await.expect("granted");
    member.terminate();
    member.launch();
    member.wait_until_ready().await;
    let mut client = member.client();
    let request = LeaseTimeToLiveRequest {
        id: LEASES,
        keys: false,
    };
    let left = client.lease.lease_time_to_live(request).await;
    assert!(left.expect("a response").into_inner().ttl <= 600);
    assert_eq!(leases(&client).await, Vec::from_iter(1..=LEASES));
}

/// [LE-4] If revocations were limited to 1,000 a second, the expired leases would outlive a newly granted lease in
/// every attempt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn thousands_of_expired_leases_are_revoked_within_a_few_seconds() {
    const LEASES: i64 = 6_000;
    const NEW: i64 = LEASES + 1;
    let flags = ["--unsafe-no-fsync"];
    let member = PRODUCTION
        .single_member("the test restarts or observes the leader")
        .start_with(Product::Holdfast, &flags)
        .await;
    let client = member.client();
    let wait_for_at_most = async |count| {
        while leases(&client).await.len() > count {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    // A busy machine needs a longer TTL to grant all leases before the first expires.
    for ttl in [10, 20, 40, 80, 160] {
        wait_for_at_most(0).await;
        if grant_all(&client, LEASES, ttl).await.is_err() || leases(&client).await.len() < LEASES as usize {
            continue;
        }
        // All leases expire during the pause.
        member.signal(Signal::SIGSTOP);
        tokio::time::sleep(Duration::from_secs(ttl as u64)).await;
        member.signal(Signal::SIGCONT);
        retry(async || grant(&client, NEW, 4).await).await;
        wait_for_at_most(1).await;
        if renew(&client, &[NEW]).await.is_ok_and(|left| left != [0]) {
            return;
        }
    }
    panic!("the expired leases outlived the new one in every attempt");
}

#[test]
fn leases_and_roles_do_not_keep_log_entries_in_memory() {
    let store = Store::create(Arc::new(SimulatedDisk::new()), Path::new("/db")).expect("a store");
    let settings = StateMachineSettings {
        lease_ttl_min: 1,
        persist_lease_checkpoints: false,
        learners_max: 1,
        verifies_checksums: true,
    };
    let mut machine = StateMachine::open(store.committed().clone(), settings).expect("empty");
    let requests: [fn(&mut InternalRaftRequest); 4] = [
        |it| it.lease_grant = Some(LeaseGrantRequest { id: 7, ttl: 60 }),
        |it| {
            it.put = Some(PutRequest {
                key: "key".into(),
                value: "value".into(),
                lease: 7,
                ..Default::default()
            });
        },
        |it| it.auth_role_add = Some(AuthRoleAddRequest { name: "r".into() }),
        |it| {
            it.auth_role_grant_permission = Some(AuthRoleGrantPermissionRequest {
                name: "r".into(),
                perm: Some(Permission {
                    perm_type: 2,
                    key: "a".into(),
                    range_end: "b".into(),
                }),
            });
        },
    ];
    for (index, fill) in (1..).zip(requests) {
        let mut request = InternalRaftRequest {
            header: Some(RequestHeader::default()),
            ..Default::default()
        };
        fill(&mut request);
        let entry = Bytes::from(request.encode_to_vec());
        let applied = machine.apply(LogPosition { index, term: 1 }, &entry);
        let result = applied.expect("no fault").expect("new").result;
        result.expect("not refused");
        assert!(entry.is_unique(), "{request:?}");
    }
}

/// [E3]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keepalive_waits_for_pending_revocation_but_not_for_slow_entry() {
    let flags = ["--unsafe-no-fsync"];
    let cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &flags).await;
    let client = cluster.leader().await.client();
    for batch in 0..40 {
        let txn = requests::txn(
            (0..128)
                .map(|n| requests::op_put(format!("k/{batch}/{n}"), ""))
                .collect(),
        );
        client.txn(txn).await.expect("a transaction");
    }
    // Each compare reads all keys.
    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Value.into(),
        target_union: Some(TargetUnion::Value("".into())),
        key: "k/".into(),
        range_end: "k0".into(),
    };
    let long = TxnRequest {
        compare: vec![compare; 32],
        success: vec![requests::op_put("done", "")],
        failure: Vec::new(),
    };
    // The entry may be applied before the keepalives arrive; such an attempt proves nothing and is retried.
    let mut id = 0;
    retry(async || {
        let client = cluster.leader().await.client();
        let follower = cluster.members[(cluster.leader_index().await + 1) % 3].client();
        let (kept, revoked) = (id + 1, id + 2);
        id += 2;
        grant(&client, kept, 600).await?;
        grant(&client, revoked, 600).await?;
        let before = client.status().await.raft_index;
        let is_committed = async |index| client.status().await.raft_index >= index;
        let (mut kv, long) = (client.kv.clone(), long.clone());
        let applying = tokio::spawn(async move { kv.txn(long).await });
        while !applying.is_finished() && !is_committed(before + 1).await {}
        let (mut lease, request) = (client.lease.clone(), LeaseRevokeRequest { id: revoked });
        let revoking = tokio::spawn(async move { lease.lease_revoke(request).await });
        while !revoking.is_finished() && !is_committed(before + 2).await {}
        assert_eq!(renew(&client, &[kept]).await?, [600]);
        assert_eq!(renew(&follower, &[kept]).await?, [600]);
        let applied = client.status().await.raft_applied_index;
        let ids = [revoked];
        let left = tokio::try_join!(renew(&client, &ids), renew(&follower, &ids))?;
        applying.await.expect("no panic")?;
        revoking.await.expect("no panic")?;
        if applied > before || client.status().await.raft_index != before + 2 {
            return Err(Status::unknown("the renewal waited for the long entry"));
        }
        assert_eq!(left, (vec![0], vec![0]));
        Ok(())
    })
    .await;
}
