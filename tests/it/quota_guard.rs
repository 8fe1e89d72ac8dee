//! Above the quota, and at a budget, only the prefix that is at fault loses writes.

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::{Cluster, SMALL_LOG, retry, retry_delete};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::quota::wait_for_guard;
use holdfast_tests::requests::{get, op, op_put, txn};
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{AlarmRequest, AlarmType, MemberRemoveRequest};
use proto::holdfastpb::{ConditionsRequest, ConditionsResponse};
use tonic::{Code, Status};

const GUARDED: [&str; 3] = [
    "--quota-backend-bytes=27000000",
    "--quota-guard",
    "--quota-min-history=1s",
];
/// Fills whole pages, so that a record has the same size before and after its commit.
pub(crate) const VALUE_BYTES: usize = 65_300;
const PUTS_MAX: usize = 1000;

/// Whether a put is accepted. Other errors than that for no space, such as those of an election, are retried.
pub(crate) async fn accepts(client: &Client, key: &str, bytes: usize) -> bool {
    retry(async || match client.put(key.to_owned(), vec![b'x'; bytes]).await {
        Err(status) if status.code() == Code::ResourceExhausted => {
            assert_eq!(status.message(), "etcdserver: mvcc: database space exceeded");
            Ok(false)
        }
        result => result.map(|_| true),
    })
    .await
}

/// Puts until one is refused. Another client then takes some more space, so that the refusal does not depend on a few
/// pages.
pub(crate) async fn fill(member: &Member, key: impl Fn(usize) -> String) {
    let client = member.client();
    for number in 0..PUTS_MAX {
        if !accepts(&client, &key(number), VALUE_BYTES).await {
            assert!(accepts(&client, "/other/large", 4 * VALUE_BYTES).await);
            return;
        }
        wait_for_guard(&client).await;
    }
    panic!("no put was refused");
}

pub(crate) async fn conditions(client: &Client) -> ConditionsResponse {
    client
        .conditions
        .clone()
        .get(ConditionsRequest {})
        .await
        .expect("conditions")
        .into_inner()
}

pub(crate) async fn refused_prefixes(client: &Client) -> Vec<bytes::Bytes> {
    retry(async || {
        let filling = conditions(client).await.filling.into_iter();
        let refused: Vec<_> = filling.filter(|it| it.is_refused).map(|it| it.prefix).collect();
        if refused.is_empty() {
            Err(Status::unknown("none yet"))
        } else {
            Ok(refused)
        }
    })
    .await
}

async fn cluster_and_follower(flags: &[&str]) -> (Cluster, usize) {
    let cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], flags).await;
    let follower = (cluster.leader_index().await + 1) % 3;
    (cluster, follower)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn only_the_filling_prefix_is_refused_until_its_keys_are_deleted() {
    let (mut cluster, follower) = cluster_and_follower(&[&GUARDED[..], &SMALL_LOG].concat()).await;
    // This member learns of the refusal from a snapshot.
    let absent = (follower + 1) % 3;
    cluster.members[absent].terminate();
    let client = cluster.members[follower].client();
    for number in 0..280 {
        assert!(accepts(&client, &format!("/registry/pods/web/{number}"), VALUE_BYTES).await);
    }
    fill(&cluster.members[follower], |number| {
        format!("/registry/x.io/reports/ci/{number}")
    })
    .await;

    let status = client.status().await;
    assert_eq!(status.db_size_quota, 27_000_000);
    assert!(status.db_size_in_use > status.db_size_quota);

    // The largest prefix may still grow.
    for number in 0..2 {
        assert!(accepts(&client, &format!("/registry/pods/web/new-{number}"), VALUE_BYTES).await);
    }
    assert!(accepts(&client, "/registry/x.io/reports/ci/0", VALUE_BYTES + 30).await);
    assert!(!accepts(&client, "/registry/x.io/reports/ci/0", VALUE_BYTES * 2).await);
    let nested = txn(vec![op(Operation::RequestTxn(txn(vec![op_put(
        "/registry/x.io/reports/ci/new",
        "",
    )])))]);
    assert_eq!(
        client.txn(nested).await.expect_err("growth").code(),
        Code::ResourceExhausted
    );
    retry(async || client.grant_lease(0, 600).await).await;
    let line = cluster.members[follower]
        .wait_for_log_line("refusing growth under a prefix", 0)
        .await;
    assert_contains(&line, "/registry/x.io/reports/ci/");

    cluster.members[absent].launch();
    cluster.members[absent].wait_until_ready().await;
    let leader = cluster.leader_index().await;
    cluster.members[leader].restart().await;
    for client in cluster.clients() {
        retry(async || client.range(get("any")).await).await;
        assert_eq!(refused_prefixes(&client).await, ["/registry/x.io/reports/ci/"]);
        assert_eq!(
            client.hash_kv(0).await.compact_revision,
            -1,
            "nothing compacts this store"
        );
    }

    let client = cluster.members[follower].client();
    assert!(accepts(&client, "compact_rev_key", 5).await);
    retry(async || client.delete("/registry/x.io/", "/registry/x.io0").await).await;
    retry(async || client.put("/registry/x.io/reports/ci/again", "").await).await;
    cluster.assert_no_alarm().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn prefix_that_fills_the_store_with_history_is_refused() {
    let flags = [&GUARDED[..2], &["--auto-compaction-retention=1h"]].concat();
    let (cluster, follower) = cluster_and_follower(&flags).await;
    let client = cluster.members[follower].client();
    fill(&cluster.members[follower], |_| "/loop/status".to_owned()).await;
    assert!(accepts(&client, "/other/key", VALUE_BYTES).await);
    assert_eq!(refused_prefixes(&client).await, ["/loop/"]);
    assert_eq!(
        client.hash_kv(0).await.compact_revision,
        -1,
        "the minimum history is kept"
    );

    let revision = client.status().await.header.expect("a header").revision;
    client.compact(revision).await.expect("compacted");
    retry(async || client.put("/loop/status", "").await).await;
    cluster.assert_no_alarm().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn budget_counts_current_values_on_every_member() {
    let flags = [&SMALL_LOG[..], &["--prefix-budgets=a/=10000,a/b/=3000"]].concat();
    let (mut cluster, follower) = cluster_and_follower(&flags).await;
    let absent = (follower + 1) % 3;
    cluster.members[absent].terminate();
    let client = cluster.members[follower].client();
    for (key, bytes, expected) in [
        ("a/b/1", 2996, false),
        ("a/b/1", 2995, true),
        ("a/b/2", 0, false),
        ("a/1", 6997, true),
        ("a/2", 0, false),
        ("a/1", 7500, false),
        ("a/b/1", 3195, true),
        ("a/b/1", 3395, false),
        ("b/1", 20_000, true),
    ] {
        assert_eq!(accepts(&client, key, bytes).await, expected, "{key} with {bytes}");
    }
    retry(async || client.delete("a/1", "").await).await;
    // The absent member then needs a snapshot.
    for _ in 0..200 {
        assert!(accepts(&client, "a/2", 997).await);
    }
    let lease = retry(async || client.grant_lease(0, 600).await).await.id;
    retry(async || client.put_with_lease("a/leased", "", lease).await).await;
    retry_delete(async || client.revoke_lease(lease).await).await;

    cluster.members[absent].launch();
    cluster.members[absent].wait_until_ready().await;
    cluster.members[follower].restart().await;
    for client in cluster.clients() {
        retry(async || client.range(get("any")).await).await;
        let used: Vec<u64> = conditions(&client).await.budgets.iter().map(|it| it.bytes).collect();
        assert_eq!(used, [4200, 3200]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alarms_of_a_removed_member_are_cleared() {
    let (cluster, follower) = cluster_and_follower(&[]).await;
    let client = cluster.members[(follower + 1) % 3].client();
    let id = cluster.members[follower].id().await;
    for alarm in [AlarmType::Nospace, AlarmType::Corrupt] {
        let request = AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: id,
            alarm: alarm.into(),
        };
        retry(async || client.maintenance.clone().alarm(request).await).await;
    }
    client.put("k", "v").await.expect_err("the alarms refuse it");
    retry_delete(async || client.cluster.clone().member_remove(MemberRemoveRequest { id }).await).await;
    retry(async || client.put("k", "v").await).await;
}
