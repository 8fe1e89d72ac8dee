//! The scrub finds the damaged member, and stops it only if a majority can continue.

use std::time::Duration;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::cluster::{Cluster, SMALL_LOG, retry};
use holdfast_tests::damage::{Bit, flip, flip_without_checksums, lose_newest_revision};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::{http, offline_tool};
use proto::etcdserverpb::{AuthRoleAddRequest, HashRequest};
use proto::holdfastpb::ScrubRequest;
use tonic::Status;

const FREQUENT: [&str; 1] = ["--scrub-interval=500ms"];
const KEEPS_RUNNING: &str = "the scrub found damage; this member keeps running";
const SOUND: &str = "finished a scrub; found no damage";

/// Members whose files have `key-NNN` with `value-NNN`, on several pages.
pub(crate) async fn filled(size: usize, flags: &[&str]) -> Cluster {
    let fixture = PRODUCTION.with_size(size, "the verdict depends on the size");
    let cluster = fixture.cluster(&vec![Product::Holdfast; size], flags).await;
    let client = cluster.members[0].client();
    for number in 0..100 {
        let value = format!("value-{number:03}{:200}", "");
        retry(async || client.put(format!("key-{number:03}"), value.clone()).await).await;
    }
    flush(&cluster.members).await;
    cluster
}

/// Waits until the files have all entries, so that no commit runs during a flip.
async fn flush(members: &[Member]) {
    for client in members.iter().map(Member::client) {
        retry(async || client.range(holdfast_tests::requests::get("any")).await).await;
        client
            .maintenance
            .clone()
            .hash(HashRequest {})
            .await
            .expect("committed");
    }
}

/// Writes through another member until the member at `index` has stopped, and checks that it stays stopped.
async fn assert_stops(cluster: &mut Cluster, index: usize) {
    let mut damaged = cluster.members.remove(index);
    let client = cluster.members[0].client();
    let status = retry(async || {
        client.put("meanwhile", "").await?;
        damaged.exited().ok_or_else(|| Status::unknown("it still runs"))
    })
    .await;
    assert_eq!(status.code(), Some(3));
    assert_contains(&damaged.log(), "this member is damaged");
    assert_contains(&damaged.log(), "--initial-cluster-state=existing");
    damaged.kill_process();
    damaged.launch();
    assert_eq!(damaged.wait_for_exit(30).code(), Some(3));
    assert_contains(&check(&damaged).failure(3), "it is damaged");

    retry(async || client.put("afterwards", "").await).await;
    cluster.wait_for_same_hash().await;
}

fn check(member: &Member) -> offline_tool::CommandOutput {
    offline_tool::run(["check".into(), "--data-dir".into(), member.dir().data()])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn damaged_leader_or_follower_stops_and_the_others_continue() {
    for (text, bit, after_leader) in [
        ("value-042", Bit::InText, 0),
        ("key-042", Bit::InText, 1),
        ("key-042", Bit::PageNumber, 0),
        ("key-042", Bit::EntryCount, 1),
    ] {
        let mut cluster = filled(3, &FREQUENT).await;
        let index = (cluster.leader_index().await + after_leader) % 3;
        flip(&cluster.members[index].dir().database(), text, bit);
        assert_stops(&mut cluster, index).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn damaged_role_is_found() {
    let mut cluster = filled(3, &FREQUENT).await;
    let role = AuthRoleAddRequest {
        name: "the-reader".to_owned(),
    };
    cluster.members[0].client().auth.role_add(role).await.expect("added");
    flush(&cluster.members).await;
    flip(&cluster.members[1].dir().database(), "reader", Bit::InText);
    assert_stops(&mut cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn compaction_reveals_damage_with_default_settings() {
    let mut cluster = filled(3, &[]).await;
    let member = &cluster.members[2];
    member.wait_for_log_line("finished a scrub", 0).await;
    flip(&member.dir().database(), "value-042", Bit::InText);
    member.client().compact(90).await.expect("compacted");
    assert_stops(&mut cluster, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn one_or_two_members_only_report_damage() {
    for (size, text, flipped) in [(1, "key-042", "jey-042"), (2, "value-042", "walue-042")] {
        let cluster = filled(size, &FREQUENT).await;
        let database = cluster.members[0].dir().database();
        flip(&database, text, Bit::InText);
        for member in &cluster.members {
            member.wait_for_log_line(KEEPS_RUNNING, 0).await;
            let metrics = http::request("GET", &member.endpoint(), "/metrics");
            assert_contains(&metrics.body, "holdfast_scrub_damage 1");
            retry(async || member.client().put("k", "v").await).await;
        }
        flush(&cluster.members).await;
        let from = cluster.members[0].log().len();
        flip(&database, flipped, Bit::InText);
        cluster.members[0].wait_for_log_line(SOUND, from).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn verdict_waits_for_the_third_member() {
    let mut cluster = filled(3, &FREQUENT).await;
    cluster.members[2].terminate();
    flush(&cluster.members[..2]).await;
    flip(&cluster.members[0].dir().database(), "value-042", Bit::InText);
    for member in &cluster.members[..2] {
        member.wait_for_log_line(KEEPS_RUNNING, 0).await;
    }
    cluster.members[2].launch();
    cluster.members[2].wait_until_ready().await;
    assert_stops(&mut cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn copy_of_a_damaged_leader_does_not_outvote_the_healthy_member() {
    let mut cluster = filled(3, &[&SMALL_LOG[..], &FREQUENT].concat()).await;
    cluster.members[2].terminate();
    let client = cluster.members[0].client();
    for _ in 0..200 {
        retry(async || client.put("later", "").await).await;
    }
    // A leader keeps its log for a follower that has only just stopped. After a restart, it must send a snapshot.
    cluster.members[1].restart().await;
    cluster.members[0].terminate_async().await;
    flip_without_checksums(&cluster.members[0].dir().database(), "value-042");
    cluster.members[0].restart().await;
    let absent = cluster.members.remove(2);
    cluster.make_leader(0).await;
    cluster.members.push(absent);
    cluster.members[2].launch();
    cluster.members[2].wait_for_log_line(KEEPS_RUNNING, 0).await;
    cluster.members[2].restart().await;
    // Several more scrubs.
    tokio::time::sleep(Duration::from_secs(2)).await;
    for member in &mut cluster.members {
        member.wait_for_log_line(KEEPS_RUNNING, 0).await;
        assert_eq!(member.exited(), None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn snapshot_with_a_changed_key_is_rejected_until_an_intact_member_leads() {
    let mut cluster = filled(3, &SMALL_LOG).await;
    let mut receiver = cluster.members.remove(2);
    receiver.terminate();
    let client = cluster.members[0].client();
    for _ in 0..200 {
        retry(async || client.put("later", "").await).await;
    }
    for member in &mut cluster.members {
        member.restart().await;
    }
    flush(&cluster.members).await;
    let damaged = cluster.leader_index().await;
    flip(&cluster.members[damaged].dir().database(), "key-042", Bit::InText);

    receiver.launch();
    receiver.wait_for_log_line("the sender's data is unusable", 0).await;
    cluster.make_leader(1 - damaged).await;
    receiver.wait_for_log_line("applied snapshot", 0).await;
    retry(async || receiver.client().range(holdfast_tests::requests::get("key-042")).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn copy_is_confirmed_as_soon_as_an_absent_voter_returns() {
    let mut cluster = filled(3, &SMALL_LOG).await;
    cluster.members[2].terminate();
    let client = cluster.members[0].client();
    for _ in 0..200 {
        retry(async || client.put("later", "").await).await;
    }
    let marker = cluster.members[2].dir().data().join("member/unconfirmed");
    std::fs::write(&marker, "").expect("a marker of an earlier release");
    cluster.members[1].terminate();
    let from = cluster.members[2].log().len();
    cluster.members[2].launch();
    cluster.members[2]
        .wait_for_log_line("too few members took part", from)
        .await;
    assert!(marker.exists());
    cluster.members[1].launch();
    cluster.members[2].wait_for_log_line(SOUND, from).await;
    assert!(!marker.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn healthy_member_passes_the_initial_check_and_outvotes_the_damaged_one() {
    let mut cluster = filled(3, &["--feature-gates=InitialCorruptCheck=true"]).await;
    cluster.members[0].terminate();
    flush(&cluster.members[1..]).await;
    flip(&cluster.members[2].dir().database(), "value-042", Bit::InText);
    cluster.members[2]
        .client()
        .conditions
        .scrub(ScrubRequest {})
        .await
        .expect("started");
    cluster.members[2].wait_for_log_line(KEEPS_RUNNING, 0).await;
    cluster.members[0].launch();
    cluster.members[0].wait_until_ready().await;
    assert_stops(&mut cluster, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn scrub_starts_on_request() {
    let mut cluster = filled(3, &[]).await;
    let member = &cluster.members[2];
    member.wait_for_log_line("finished a scrub", 0).await;
    flip(&member.dir().database(), "value-042", Bit::InText);
    // The member may stop before it responds.
    let _ = member.client().conditions.scrub(ScrubRequest {}).await;
    assert_stops(&mut cluster, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn two_damaged_members_do_not_both_stop() {
    let mut cluster = filled(3, &FREQUENT).await;
    let client = cluster.members[2].client();
    // The two places must be in different steps of the scrub.
    for number in 0..6 {
        let value = format!("large-{number}{}", " ".repeat(1 << 20));
        retry(async || client.put(format!("{number}"), value.clone()).await).await;
    }
    flush(&cluster.members).await;
    flip(&cluster.members[1].dir().database(), "large-5", Bit::InText);
    flip(&cluster.members[0].dir().database(), "value-042", Bit::InText);
    let mut stopped = || cluster.members.iter_mut().filter_map(Member::exited).count();
    retry(async || (stopped() > 0).then_some(()).ok_or_else(|| Status::unknown("all run"))).await;
    // Several more scrubs.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(stopped(), 1);
    retry(async || client.put("k", "v").await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_revisions_fail_the_check_and_the_start() {
    let mut member = filled(1, &[]).await.members.remove(0);
    member.terminate();
    flip(&member.dir().database(), "key-042", Bit::EntryCount);
    assert_contains(&check(&member).failure(3), "is missing");
    offline_tool::run(["check".into(), member.dir().database()]).failure(3);
    member.launch();
    assert_eq!(member.wait_for_exit(30).code(), Some(3));
}

const ETCD_DIFFERS: &str = "the data of a member that runs etcd differs";
const ETCD_AGREES: &str = "a member that runs etcd has the same data";

/// Waits until the member's conditions and its metric have these members as differing.
async fn wait_for_differing(member: &Member, expected: &[&str]) {
    retry(async || {
        let differing = crate::quota_guard::conditions(&member.client()).await.differing_members;
        let names: Vec<_> = differing.iter().map(|it| it.name.as_str()).collect();
        (names == expected)
            .then_some(())
            .ok_or_else(|| Status::unknown(format!("{differing:?}")))
    })
    .await;
    let metrics = http::request("GET", &member.endpoint(), "/metrics");
    assert_contains(
        &metrics.body,
        &format!("holdfast_scrub_differing_members {}", expected.len()),
    );
}

async fn one_member_among(release: EtcdVersion, flags: &[&str]) -> Cluster {
    let mut cluster = PRODUCTION.cluster(&[Product::Etcd(release); 3], flags).await;
    // Holdfast cannot found a cluster together with etcd 3.4, so it takes a member over.
    let client = cluster.members[2].client();
    retry(async || client.put("limit", "replicas=1000").await).await;
    cluster.members[0].terminate_async().await;
    cluster.members[0].set_product(Product::Holdfast);
    cluster.members[0].restart().await;
    cluster.wait_until_ready().await;
    cluster
}

async fn restart_flipped(member: &mut Member, text: &str) {
    member.terminate_async().await;
    flip(&member.dir().database(), text, Bit::InText);
    member.restart().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn differing_etcd_member_is_reported_with_default_settings_until_it_agrees() {
    prerequisites::require!(EtcdVersion::reference());
    let mut cluster = one_member_among(EtcdVersion::reference(), &[]).await;
    restart_flipped(&mut cluster.members[2], "replicas=1000").await;
    let warning = cluster.members[0].wait_for_log_line(ETCD_DIFFERS, 0).await;
    assert_contains(&warning, "n3");
    wait_for_differing(&cluster.members[0], &["n3"]).await;
    cluster.members[0]
        .client()
        .put("writes", "continue")
        .await
        .expect("no alarm");

    let from = cluster.members[0].log().len();
    restart_flipped(&mut cluster.members[2], "seplicas=1000").await;
    cluster.members[0].wait_for_log_line(ETCD_AGREES, from).await;
    wait_for_differing(&cluster.members[0], &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn compaction_reveals_a_differing_etcd_member() {
    prerequisites::require!(EtcdVersion::reference());
    let cluster = one_member_among(EtcdVersion::reference(), &[]).await;
    let [own, _, etcd] = &cluster.members[..] else {
        unreachable!()
    };
    let first = own.wait_for_log_line(ETCD_AGREES, 0).await;
    let from = own.log().find(&first).expect("it is in the log") + first.len();
    own.wait_for_log_line(ETCD_AGREES, from).await;

    flip(&etcd.dir().database(), "replicas=1000", Bit::InText);
    own.client().compact(2).await.expect("compacted");
    own.wait_for_log_line(ETCD_DIFFERS, 0).await;
    wait_for_differing(own, &["n3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcd_member_with_fewer_revisions_is_reported() {
    prerequisites::require!(EtcdVersion::reference());
    let mut cluster = one_member_among(EtcdVersion::reference(), &FREQUENT).await;
    lose_newest_revision(&mut cluster.members[2]).await;
    let warning = cluster.members[0].wait_for_log_line(ETCD_DIFFERS, 0).await;
    assert_contains(&warning, "it is at revision 2 instead of 3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn healthy_etcd_members_are_not_reported_through_deletions_compactions_and_restarts() {
    for release in prerequisites::available([EtcdVersion::V3_4, EtcdVersion::reference()]) {
        let mut cluster = one_member_among(release, &["--scrub-interval=100ms"]).await;
        let client = cluster.members[0].client();
        for round in 0..12 {
            match round {
                4 => drop(cluster.members[2].terminate_async().await),
                7 => cluster.members[2].restart().await,
                _ => {}
            }
            // The compaction is at a tombstone or before one, and from the sixth round on, no key remains.
            retry(async || client.put("key", "value").await).await;
            let key = if round == 5 { "limit" } else { "key" };
            let deleted = retry(async || client.delete(key, "").await).await;
            let revision = deleted.header.expect("a header").revision;
            client.compact(revision - round % 2).await.expect("compacted");
            let from = cluster.members[0].log().len();
            cluster.members[0].wait_for_log_line(ETCD_AGREES, from).await;
        }
        cluster.assert_no_alarm().await;

        retry(async || cluster.members[2].client().put("limit", "replicas=2000").await).await;
        restart_flipped(&mut cluster.members[2], "replicas=2000").await;
        wait_for_differing(&cluster.members[0], &["n3"]).await;
    }
}
