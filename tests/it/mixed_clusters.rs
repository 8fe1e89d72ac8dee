//! Mixed clusters of Holdfast and each etcd release: every member serves requests, leads, is killed, and is replaced by
//! the other product.

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::{CORRUPTION_CHECKS, Cluster, ClusterOptions, SMALL_LOG, retry, retry_delete};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;
use proto::etcdserverpb::{self as wire, MemberListRequest, MemberRemoveRequest, MoveLeaderRequest};
use tokio::sync::watch;

const HOLDFAST: Product = Product::Holdfast;

/// The etcd releases that can share a cluster with Holdfast.
fn etcd_releases() -> impl Iterator<Item = Product> {
    EtcdVersion::selected().into_iter().map(Product::Etcd)
}

/// For the longest tests. The jobs `with-etcd-*` run them with the other releases, and with the upcoming one.
fn newest_etcd_release() -> impl Iterator<Item = Product> {
    EtcdVersion::selected().into_iter().map(Product::Etcd)
}

/// [KV-50]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn three_holdfast_members_stay_consistent() {
    check_consistency([HOLDFAST, HOLDFAST, HOLDFAST]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn two_holdfast_one_etcd_stay_consistent() {
    for etcd in etcd_releases() {
        check_consistency([HOLDFAST, HOLDFAST, etcd]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn one_holdfast_two_etcd_stay_consistent() {
    for etcd in etcd_releases() {
        check_consistency([HOLDFAST, etcd, etcd]).await;
    }
}

async fn check_consistency(products: [Product; 3]) {
    let mut cluster = PRODUCTION.cluster(&products, &CORRUPTION_CHECKS).await;
    // 1. Every member immediately returns a write that any member accepted.
    for (number, client) in cluster.clients().iter().enumerate() {
        for round in 0..10 {
            let (key, value) = (format!("key{number}"), format!("value{round}"));
            client.put(key.clone(), value.clone()).await.expect("a put");
            for other in cluster.clients() {
                assert_eq!(other.value_of(&key).await, Some(value.clone().into()));
            }
        }
    }
    cluster.wait_for_same_hash().await;

    // 2. The leader is killed. The other members continue, and the killed member catches up later.
    for round in 0..3 {
        let index = cluster.leader_index().await;
        cluster.members[index].kill_process();
        let client = cluster.members[(index + 1) % 3].client();
        let key = format!("after{round}");
        retry(async || client.put(key.clone(), "x").await).await;
        cluster.members[index].launch();
        cluster.wait_until_ready().await;
        cluster.wait_for_same_hash().await;
    }

    // 3. Leadership moves from member to member.
    for index in 0..3 {
        let target = cluster.members[index].id().await;
        let leader = cluster.leader().await.client();
        let moved = MoveLeaderRequest { target_id: target };
        leader
            .maintenance
            .clone()
            .move_leader(moved)
            .await
            .expect("it is the leader");
        assert_eq!(cluster.leader_index().await, index);
        for client in cluster.clients() {
            retry(async || client.put("moved", format!("{index}")).await).await;
        }
    }
    cluster.wait_for_same_hash().await;

    // 4. On SIGTERM, a leader transfers its leadership first.
    let index = cluster.leader_index().await;
    cluster.members[index].terminate();
    let client = cluster.members[(index + 1) % 3].client();
    client
        .put("without a gap", "x")
        .await
        .expect("there is a leader already");
    cluster.members[index].launch();
    cluster.wait_until_ready().await;
    cluster.wait_for_same_hash().await;
    cluster.assert_no_alarm().await;
}

/// [D18] etcd #20995, #19563: when another version started on the directories, removed members returned and promotions
/// were lost. Here each member switches to the other product.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn membership_changes_survive_switching_members_between_etcd_and_holdfast() {
    for etcd in newest_etcd_release() {
        switch_each_member(etcd).await;
    }
}

async fn switch_each_member(etcd: Product) {
    let mut cluster = PRODUCTION.cluster(&[HOLDFAST, etcd, HOLDFAST], &SMALL_LOG).await;
    cluster.join(etcd).await;
    cluster.replace(0, ClusterOptions::default()).await;
    let client = cluster.members[0].client();
    // Creates several raft snapshots, and entries after the last one.
    for number in 0..130 {
        client.put(format!("{number}"), "x").await.expect("a put");
    }
    cluster.wait_for_same_hash().await;
    let before = members(&client).await;
    assert_eq!(before.len(), 4);
    for index in 0..4 {
        let other = match cluster.members[index].product() {
            HOLDFAST => etcd,
            _ => HOLDFAST,
        };
        cluster.members[index].terminate();
        cluster.members[index].set_product(other);
        cluster.members[index].launch();
        cluster.wait_until_ready().await;
        for client in cluster.clients() {
            assert_eq!(members(&client).await, before, "{index} is {other:?} now");
        }
    }
    cluster.wait_for_same_hash().await;
}

/// The members, as reported by one of them.
async fn members(client: &Client) -> Vec<wire::Member> {
    let request = MemberListRequest { linearizable: true };
    let response = retry(async || client.cluster.clone().member_list(request).await).await;
    let mut members = response.into_inner().members;
    members.sort_by_key(|member| member.id);
    members
}

/// [M5] Members that repeatedly need a snapshot from the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn lagging_member_catches_up_from_snapshot() {
    let mixes = newest_etcd_release().flat_map(|etcd| [[etcd, etcd, HOLDFAST], [HOLDFAST, HOLDFAST, etcd]]);
    for products in [[HOLDFAST, HOLDFAST, HOLDFAST]].into_iter().chain(mixes) {
        let mut cluster = PRODUCTION.cluster(&products, &SMALL_LOG).await;
        for round in 0..3 {
            let lagging = 2;
            cluster.members[lagging].kill_process();
            let client = cluster.members[round % 2].client();
            let mut revision = 0;
            for number in 0..300 {
                let key = format!("key{}", number % 100);
                let value = format!("{round} {number}");
                let put = retry(async || client.put(key.clone(), value.clone()).await).await;
                revision = put.header.expect("a header").revision;
            }
            client.compact(revision - 50).await.expect("a compaction");
            cluster.members[lagging].launch();
            cluster.wait_until_ready().await;
            let value = cluster.members[lagging].client().value_of("key99").await;
            assert_eq!(value, Some(format!("{round} 299").into()), "{products:?}");
            cluster.wait_for_same_hash().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn rolling_replacement_from_etcd_and_back() {
    // Each new member must first be healthy for a few seconds. The chaos tests do the same with 3.5.
    for release in EtcdVersion::selected() {
        replace_all_members_and_back(Product::Etcd(release)).await;
    }
}

async fn replace_all_members_and_back(etcd: Product) {
    let mut cluster = PRODUCTION.cluster(&[etcd, etcd, etcd], &SMALL_LOG).await;
    for number in 0..200 {
        let client = cluster.leader().await.client();
        client.put(format!("key{number}"), "x").await.expect("a put");
    }
    for product in [HOLDFAST, HOLDFAST, HOLDFAST, etcd, etcd, etcd] {
        cluster.join(product).await;
        cluster.wait_for_same_hash().await;
        remove_oldest_member(&mut cluster).await;
        let client = cluster.leader().await.client();
        client.put("still", "works").await.expect("a put");
        cluster.wait_for_same_hash().await;
    }
    let client = cluster.leader().await.client();
    assert_eq!(client.all_keys().await.kvs.len(), 201);
}

/// Each version starts on the data directories of the previous version, member by member, while clients write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn upgrade_3_5_to_3_7_and_downgrade_to_3_6_lose_nothing() {
    let [etcd_3_5, etcd_3_6, etcd_3_7] = EtcdVersion::MIXED_CLUSTER_VERSIONS;
    require!(etcd_3_5, etcd_3_6, etcd_3_7);
    let mut cluster = PRODUCTION.cluster(&[Product::Etcd(etcd_3_5); 3], &[]).await;
    let mut written = 0;
    for (release, product) in [
        (None, HOLDFAST),
        (Some(etcd_3_7), Product::Etcd(etcd_3_7)),
        (None, HOLDFAST),
        (Some(etcd_3_6), Product::Etcd(etcd_3_6)),
    ] {
        if let Some(release) = release {
            cluster.members[0].set_level(release, &[]).await;
        }
        let (stop, stopped) = watch::channel(false);
        let writer = tokio::spawn(write_until(stopped, cluster.clients(), written));
        for member in &mut cluster.members {
            member.terminate();
            member.set_product(product);
            member.launch();
            member.wait_until_ready().await;
        }
        stop.send_replace(true);
        written = writer.await.expect("no panic");
        cluster.wait_for_same_hash().await;
        for client in cluster.clients() {
            let pairs = client.all_keys().await.kvs;
            assert_eq!(pairs.len(), written, "{product:?}");
        }
    }
}

/// Creates at least ten keys, numbered from `next`, through each member in turn until it is stopped. Returns the next
/// unused number.
async fn write_until(stopped: watch::Receiver<bool>, clients: Vec<Client>, mut next: usize) -> usize {
    let enough = next + 10;
    for client in clients.iter().cycle() {
        // A put can block for seconds if the leader has just stopped.
        if *stopped.borrow() && next >= enough {
            break;
        }
        // A failed put may still have written the key. The next attempt writes the same key again.
        next += usize::from(client.put(format!("{next:06}"), "x").await.is_ok());
    }
    next
}

/// Removes the oldest member, which then exits.
async fn remove_oldest_member(cluster: &mut Cluster) {
    let mut leaving = cluster.members.remove(0);
    let id = leaving.id().await;
    let client = cluster.members[0].client();
    let removal = MemberRemoveRequest { id };
    let mut calls = client.cluster.clone();
    retry_delete(async || calls.member_remove(removal).await).await;
    leaving.wait_for_exit(20);
    if leaving.product() == HOLDFAST {
        let log = leaving.log();
        assert_contains(&log, "permanently removed from the cluster");
    }
}
