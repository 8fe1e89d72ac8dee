//! Members with different data, and the alarm for the corrupted one.

use std::time::Duration;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::{CORRUPTION_CHECKS, Cluster, retry};
use holdfast_tests::damage::{Bit, flip};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, CompactionRequest, MemberListRequest, MemberUpdateRequest,
};
use tonic::Status;

const OURS: Product = Product::Holdfast;

/// Starts three members, writes some keys, and flips a bit in a value of a follower. Returns
/// the cluster, and that follower's index and id.
async fn start_with_corrupt_follower(flags: &[&str]) -> (Cluster, usize, u64) {
    let mut cluster = PRODUCTION.cluster(&[OURS, OURS, OURS], flags).await;
    let client = cluster.members[0].client();
    for number in 0..100 {
        let value = format!("the value with number {number:08}");
        // On a busy machine, an election can fail a put.
        retry(async || client.put(format!("{number}"), value.clone()).await).await;
    }
    cluster.wait_for_same_hash().await;
    let index = (cluster.leader_index().await + 1) % 3;
    let status = cluster.members[index].client().status().await;
    cluster.members[index].terminate();
    flip(
        &cluster.members[index].dir().database(),
        "the value with number 00000042",
        Bit::InText,
    );
    cluster.members[index].launch();
    cluster.wait_until_ready().await;
    (cluster, index, status.header.expect("a header").member_id)
}

/// Waits for alarms and returns them.
async fn alarms(client: &Client) -> Vec<AlarmMember> {
    retry(async || {
        let request = AlarmRequest {
            action: AlarmAction::Get.into(),
            ..Default::default()
        };
        let response = client.maintenance.clone().alarm(request).await?;
        let alarms = response.into_inner().alarms;
        if alarms.is_empty() {
            Err(Status::unknown("no alarm yet"))
        } else {
            Ok(alarms)
        }
    })
    .await
}

/// [D20], [MT-23], [MT-24] The leader detects the member whose history differs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn periodic_check_raises_alarm_for_corrupt_member() {
    let checks = ["--experimental-corrupt-check-time", "1s"];
    let (mut cluster, index, damaged) = start_with_corrupt_follower(&checks).await;
    let leader = cluster.leader().await.client();
    let alarms = alarms(&leader).await;
    assert_eq!(alarms.len(), 1, "{alarms:?}");
    assert_eq!(alarms[0].member_id, damaged);
    assert_eq!(alarms[0].alarm(), AlarmType::Corrupt);
    let refused = leader.put("k", "v").await.expect_err("writes are rejected");
    assert_eq!(refused.message(), "etcdserver: corrupt cluster");

    // With a check at startup, the member does not even begin to serve.
    cluster.members[index].terminate();
    let damaged = cluster.members.remove(index);
    let flags = damaged.flags_with(&["--experimental-initial-corrupt-check"]);
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let mut restarted = PRODUCTION.spawn(OURS, damaged.into_dir(), &flags);
    assert_eq!(restarted.wait_for_exit(30).code(), Some(3));
    let log = restarted.log();
    assert_contains(&log, "one of the two is corrupted");
}

/// [D20] The leader also detects a corrupt member by the hashes from compactions, which cost the members no extra work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn compaction_hash_check_finds_corrupt_member() {
    let checks = [
        "--experimental-compact-hash-check-enabled",
        "--experimental-compact-hash-check-time",
        "1s",
    ];
    let (cluster, _, damaged) = start_with_corrupt_follower(&checks).await;
    let leader = cluster.leader().await.client();
    let newest = leader.put("k", "v").await.expect("there is no alarm yet");
    let request = CompactionRequest {
        revision: newest.header.expect("a header").revision,
        physical: false,
    };
    leader.kv.clone().compact(request).await.expect("compacted");
    let alarms = alarms(&leader).await;
    assert_eq!(alarms.len(), 1, "{alarms:?}");
    assert_eq!(alarms[0].member_id, damaged);
    assert_eq!(alarms[0].alarm(), AlarmType::Corrupt);
}

/// [D20] If another cluster now listens at a member's address, its different data is not corruption.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_cluster_at_peer_url_raises_no_alarm() {
    let other_cluster = PRODUCTION
        .single_member("only its peer URL is used")
        .cluster(&[OURS], &[])
        .await;
    let other = other_cluster.members[0].client();
    for number in 0..200 {
        other.put(format!("{number}"), "x").await.expect("a put");
    }
    let mut cluster = PRODUCTION.cluster(&[OURS, OURS, OURS], &CORRUPTION_CHECKS).await;
    let index = (cluster.leader_index().await + 1) % 3;
    let gone = cluster.members[index].client().status().await;
    cluster.members[index].terminate();
    let leader = cluster.leader().await.client();
    let list = MemberListRequest::default();
    let others = other
        .cluster
        .clone()
        .member_list(list)
        .await
        .expect("a list")
        .into_inner()
        .members;
    let request = MemberUpdateRequest {
        id: gone.header.expect("a header").member_id,
        peer_urls: others[0].peer_urls.clone(),
    };
    leader.cluster.clone().member_update(request).await.expect("updated");
    // Long enough for three checks.
    tokio::time::sleep(Duration::from_secs(4)).await;
    cluster.members.remove(index);
    cluster.assert_no_alarm().await;
    leader.put("k", "v").await.expect("writes still succeed");
}
