//! Mixed clusters of Holdfast and each etcd release: every member serves requests, leads, is killed, and is replaced by
//! the other product.

use holdfast_tests::client::Client;
use holdfast_tests::cluster::{CORRUPTION_CHECKS, Cluster, Surroundings, retry, retry_end};
use holdfast_tests::member::Product;
use holdfast_tests::tools::EtcdVersion;
use proto::etcdserverpb::{
    self as wire, CompactionRequest, MemberListRequest, MemberRemoveRequest, MoveLeaderRequest,
};
use tokio::sync::watch;

const OURS: Product = Product::Holdfast;
/// Flags that keep the log short, so that a lagging member soon needs a raft snapshot.
const SMALL_LOG: [&str; 4] = [
    "--snapshot-count",
    "50",
    "--experimental-snapshot-catchup-entries",
    "10",
];

/// The etcd releases that can share a cluster with Holdfast.
fn etcds() -> impl Iterator<Item = Product> {
    EtcdVersion::chosen(&EtcdVersion::NEIGHBOURS)
        .into_iter()
        .map(Product::Etcd)
}

/// The supported releases, plus the first version of the upcoming one.
fn etcds_and_next() -> impl Iterator<Item = Product> {
    let next = EtcdVersion::chosen(&[EtcdVersion::V3_8]);
    etcds().chain(next.into_iter().map(Product::Etcd))
}

/// [KV-50]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_of_ours_agree_whoever_is_asked_and_whoever_dies() {
    all_is_well([OURS, OURS, OURS]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_ours_and_an_etcd_agree_whoever_is_asked_and_whoever_dies() {
    for etcd in etcds() {
        all_is_well([OURS, OURS, etcd]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_ours_and_two_etcds_agree_whoever_is_asked_and_whoever_dies() {
    for etcd in etcds() {
        all_is_well([OURS, etcd, etcd]).await;
    }
}

async fn all_is_well(products: [Product; 3]) {
    let mut cluster = Cluster::start(&products, &CORRUPTION_CHECKS).await;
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
    cluster.same_hash().await;

    // 2. The leader is killed; the others continue, and it catches up later.
    for round in 0..3 {
        let place = cluster.leader_place().await;
        cluster.members[place].end_at_once();
        let client = cluster.members[(place + 1) % 3].client();
        let key = format!("after{round}");
        retry(async || client.put(key.clone(), "x").await).await;
        cluster.members[place].launch();
        cluster.wait_until_ready().await;
        cluster.same_hash().await;
    }

    // 3. Leadership moves from member to member.
    for place in 0..3 {
        let target = cluster.members[place].client().status().await;
        let target = target.header.expect("a header").member_id;
        let leader = cluster.leader().await.client();
        let moved = MoveLeaderRequest { target_id: target };
        leader
            .maintenance
            .clone()
            .move_leader(moved)
            .await
            .expect("it is the leader");
        assert_eq!(cluster.leader_place().await, place);
        for client in cluster.clients() {
            retry(async || client.put("moved", format!("{place}")).await).await;
        }
    }
    cluster.same_hash().await;

    // 4. On SIGTERM, a leader transfers its leadership first.
    let place = cluster.leader_place().await;
    cluster.members[place].terminate();
    let client = cluster.members[(place + 1) % 3].client();
    client
        .put("without a gap", "x")
        .await
        .expect("there is a leader already");
    cluster.members[place].launch();
    cluster.wait_until_ready().await;
    cluster.same_hash().await;
    cluster.no_alarm().await;
}

/// [D18] etcd #20995, #19563: when another version started on the directories, removed members returned and promotions
/// were lost. Here each member switches to the other product.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_members_are_the_same_when_another_product_takes_over() {
    for etcd in etcds_and_next() {
        each_member_changes_to_the_other_product(etcd).await;
    }
}

async fn each_member_changes_to_the_other_product(etcd: Product) {
    let mut cluster = Cluster::start(&[OURS, etcd, OURS], &SMALL_LOG).await;
    cluster.join(etcd).await;
    cluster.replace(0, Surroundings::default()).await;
    let client = cluster.members[0].client();
    // Creates several raft snapshots, and entries after the last one.
    for number in 0..130 {
        client.put(format!("{number}"), "x").await.expect("a put");
    }
    cluster.same_hash().await;
    let before = members(&client).await;
    assert_eq!(before.len(), 4);
    for place in 0..4 {
        let other = match cluster.members[place].product() {
            OURS => etcd,
            _ => OURS,
        };
        cluster.members[place].terminate();
        cluster.members[place].become_product(other);
        cluster.members[place].launch();
        cluster.wait_until_ready().await;
        for client in cluster.clients() {
            assert_eq!(members(&client).await, before, "{place} is {other:?} now");
        }
    }
    cluster.same_hash().await;
}

/// The members, as reported by one of them.
async fn members(client: &Client) -> Vec<wire::Member> {
    let request = MemberListRequest { linearizable: true };
    let answer = retry(async || client.cluster.clone().member_list(request).await).await;
    let mut members = answer.into_inner().members;
    members.sort_by_key(|member| member.id);
    members
}

/// [M5] Members that repeatedly need a snapshot from the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_was_away_for_long_is_sent_the_state() {
    let mixes = etcds_and_next().flat_map(|etcd| [[etcd, etcd, OURS], [OURS, OURS, etcd]]);
    for products in [[OURS, OURS, OURS]].into_iter().chain(mixes) {
        let mut cluster = Cluster::start(&products, &SMALL_LOG).await;
        for round in 0..3 {
            let away = 2;
            cluster.members[away].end_at_once();
            let client = cluster.members[round % 2].client();
            let mut revision = 0;
            for number in 0..300 {
                let key = format!("key{}", number % 100);
                let value = format!("{round} {number}");
                let put = retry(async || client.put(key.clone(), value.clone()).await).await;
                revision = put.header.expect("a header").revision;
            }
            let compaction = CompactionRequest {
                revision: revision - 50,
                physical: true,
            };
            client
                .kv
                .clone()
                .compact(compaction)
                .await
                .expect("a compaction");
            cluster.members[away].launch();
            cluster.wait_until_ready().await;
            let value = cluster.members[away].client().value_of("key99").await;
            assert_eq!(value, Some(format!("{round} 299").into()), "{products:?}");
            cluster.same_hash().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_etcds_become_three_of_ours_and_back_one_by_one() {
    // Each new member must first be healthy for a few seconds. The chaos tests do the same with 3.5.
    for release in EtcdVersion::chosen(&[EtcdVersion::V3_7]) {
        three_become_ours_and_back(Product::Etcd(release)).await;
    }
}

async fn three_become_ours_and_back(etcd: Product) {
    let mut cluster = Cluster::start(&[etcd, etcd, etcd], &SMALL_LOG).await;
    for number in 0..200 {
        let client = cluster.leader().await.client();
        client
            .put(format!("key{number}"), "x")
            .await
            .expect("a put");
    }
    for product in [OURS, OURS, OURS, etcd, etcd, etcd] {
        cluster.join(product).await;
        cluster.same_hash().await;
        leave(&mut cluster).await;
        let client = cluster.leader().await.client();
        client.put("still", "works").await.expect("a put");
        cluster.same_hash().await;
    }
    let client = cluster.leader().await.client();
    assert_eq!(client.everything().await.kvs.len(), 201);
}

/// Each server starts on the directories of the one before, member by member, while clients write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_lost_on_the_way_from_3_5_to_3_7_and_back_to_3_6() {
    let [etcd_3_5, etcd_3_6, etcd_3_7] = EtcdVersion::NEIGHBOURS;
    if !EtcdVersion::NEIGHBOURS
        .into_iter()
        .all(EtcdVersion::is_there)
    {
        return;
    }
    let mut cluster = Cluster::start(&[Product::Etcd(etcd_3_5); 3], &[]).await;
    let mut written = 0;
    for (release, product) in [
        (None, OURS),
        (Some(etcd_3_7), Product::Etcd(etcd_3_7)),
        (None, OURS),
        (Some(etcd_3_6), Product::Etcd(etcd_3_6)),
    ] {
        if let Some(release) = release {
            cluster.members[0].set_level(release, &[]).await;
        }
        let (stop, stopped) = watch::channel(false);
        let writer = tokio::spawn(write_until(stopped, cluster.clients(), written));
        for member in &mut cluster.members {
            member.terminate();
            member.become_product(product);
            member.launch();
            member.wait_until_ready().await;
        }
        stop.send_replace(true);
        written = writer.await.expect("no panic");
        cluster.same_hash().await;
        for client in cluster.clients() {
            let pairs = client.everything().await.kvs;
            assert_eq!(pairs.len(), written, "{product:?}");
        }
    }
}

/// Creates keys with the numbers from `next` on, through each member in turn, and at least ten. Returns the next number.
async fn write_until(
    stopped: watch::Receiver<bool>,
    clients: Vec<Client>,
    mut next: usize,
) -> usize {
    let enough = next + 10;
    for client in clients.iter().cycle() {
        // A put can block for seconds if the leader has just stopped.
        if *stopped.borrow() && next >= enough {
            break;
        }
        // A failed attempt may have written the key, and the next one does so again.
        next += usize::from(client.put(format!("{next:06}"), "x").await.is_ok());
    }
    next
}

/// Removes the oldest member, which then exits.
async fn leave(cluster: &mut Cluster) {
    let mut leaving = cluster.members.remove(0);
    let status = leaving.client().status().await;
    let id = status.header.expect("a header").member_id;
    let client = cluster.members[0].client();
    let removal = MemberRemoveRequest { id };
    let mut calls = client.cluster.clone();
    retry_end(async || calls.member_remove(removal).await).await;
    leaving.wait_for_end(20);
    if leaving.product() == OURS {
        let log = leaving.log();
        assert!(
            log.contains("permanently removed from the cluster"),
            "{log}"
        );
    }
}
