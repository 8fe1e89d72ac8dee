//! The revision at a given time is either exact or reported as unknown, whatever happened to the queried member and its
//! clock.

use std::time::{Duration, UNIX_EPOCH};

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::clocks::FakeClocks;
use holdfast_tests::cluster::{ClusterOptions, retry};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::offline_tool::run;
use holdfast_tests::tools::EtcdVersion;
use nix::sys::signal::Signal;
use prerequisites::require;
use proto::holdfastpb::past_client::PastClient;
use proto::holdfastpb::{PastPositionRequest, PastRevisionRequest, PastUnknown};

const ETCD: Product = Product::Etcd(EtcdVersion::V3_7);

/// Puts a key, then waits for the clock to reach the next whole second. Returns that Unix time and the revision of the
/// put.
async fn write_and_wait(member: &Member) -> (i64, i64) {
    let client = member.client();
    retry(async || client.put("key", "value").await).await;
    let revision = client.status().await.header.expect("a header").revision;
    // Give the other members time to apply the write, because an entry without a timestamp is dated by when it is
    // applied.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let now = UNIX_EPOCH.elapsed().expect("a clock after 1970");
    let next = Duration::from_secs(now.as_secs() + 1);
    tokio::time::sleep(next.saturating_sub(now) + Duration::from_millis(20)).await;
    (next.as_secs().cast_signed(), revision)
}

async fn revision_at(member: &Member, second: i64) -> Result<i64, PastUnknown> {
    let past = PastClient::new(member.client().channel);
    let response = retry(async || past.clone().revision(PastRevisionRequest { second }).await)
        .await
        .into_inner();
    Some(response.revision).filter(|it| *it > 0).ok_or(response.unknown())
}

async fn incarnation(client: Client) -> u64 {
    let mut past = PastClient::new(client.channel);
    let position = past.position(PastPositionRequest {}).await;
    position.expect("a position").into_inner().incarnation
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn revision_timestamps_and_cluster_incarnation_id_survive_replacing_all_members() {
    let flags = [
        "--snapshot-count=1",
        "--snapshot-catchup-entries=1",
        "--strict-reconfig-check=false",
    ];
    let mut cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &flags).await;
    let before = incarnation(cluster.members[0].client()).await;
    let (second, revision) = write_and_wait(&cluster.members[0]).await;
    write_and_wait(&cluster.members[0]).await;
    for index in 0..3 {
        cluster.replace(index, ClusterOptions::default()).await;
        let member = &cluster.members[index];
        member.wait_for_log_line("applied snapshot", 0).await;
        assert_eq!(revision_at(member, second).await, Ok(revision));
        assert_eq!(incarnation(member.client()).await, before);
        // `history` takes its timestamps only from the queried member's own records.
        retry(async || {
            let history = run(["history", "key", "-w", "json", "--endpoints", &member.endpoint()]);
            let is_complete = !history.success().contains("\"time\":null");
            is_complete
                .then_some(())
                .ok_or(tonic::Status::unavailable("no times yet"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn change_times_have_a_gap_after_running_etcd_or_forcing_a_new_cluster() {
    require!(EtcdVersion::V3_7);
    let member = PRODUCTION
        .single_member("the products take turns on one directory")
        .start(Product::Holdfast)
        .await;
    let first = incarnation(member.client()).await;
    let (before, revision) = write_and_wait(&member).await;
    write_and_wait(&member).await;
    let etcd = PRODUCTION.start_on(ETCD, member.stop(), &[]).await;
    let (during, _) = write_and_wait(&etcd).await;
    let member = PRODUCTION.start_on(Product::Holdfast, etcd.stop(), &[]).await;
    assert_eq!(revision_at(&member, before).await, Ok(revision));
    assert_eq!(revision_at(&member, during).await, Err(PastUnknown::Gap));
    assert_eq!(incarnation(member.client()).await, first);

    // After `--force-new-cluster`, the revision at this time is unknown: other members may have acknowledged writes
    // around then.
    let (unseen, _) = write_and_wait(&member).await;
    let forced = PRODUCTION
        .start_on(Product::Holdfast, member.kill(), &["--force-new-cluster"])
        .await;
    let second = incarnation(forced.client()).await;
    assert!(second != 0 && second != first);
    assert_eq!(revision_at(&forced, unseen).await, Err(PastUnknown::Gap));
    let member = PRODUCTION.start_on(Product::Holdfast, forced.kill(), &[]).await;
    assert_eq!(incarnation(member.client()).await, second);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn revision_at_time_under_etcd_leader_comes_from_most_up_to_date_member() {
    require!(EtcdVersion::V3_7);
    let flags = ["--election-timeout=5000", "--heartbeat-interval=100"];
    let mut cluster = PRODUCTION
        .cluster(&[Product::Holdfast, Product::Holdfast, ETCD], &flags)
        .await;
    cluster.make_leader(2).await;
    write_and_wait(&cluster.members[0]).await;
    cluster.members[1].signal(Signal::SIGSTOP);
    let (second, revision) = write_and_wait(&cluster.members[0]).await;
    write_and_wait(&cluster.members[0]).await;
    cluster.members[1].signal(Signal::SIGCONT);
    assert_eq!(revision_at(&cluster.members[1], second).await, Ok(revision));
    cluster.members[0].kill_process();
    let unknown = revision_at(&cluster.members[1], second).await;
    assert_eq!(unknown, Err(PastUnknown::TooFewMembers));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs libfaketime"]
async fn revision_lookup_by_time_fails_only_for_times_when_the_clock_was_wrong() {
    let Some(clocks) = FakeClocks::new(1) else {
        return;
    };
    let options = ClusterOptions {
        clocks: Some(&clocks),
        ..ClusterOptions::default()
    };
    let cluster = PRODUCTION
        .single_member("a majority would correct the clock")
        .cluster_in(&[Product::Holdfast], &[], options)
        .await;
    let member = &cluster.members[0];
    let (before, revision) = write_and_wait(member).await;
    write_and_wait(member).await;
    for days in [1, -1] {
        clocks.set(0, days);
        let (during, _) = write_and_wait(member).await;
        write_and_wait(member).await;
        let undo = [
            "undo",
            "key",
            "--to",
            &format!("@{during}"),
            "--endpoints",
            &member.endpoint(),
        ];
        let error = run(undo).failure(1);
        assert_contains(&error, "the clock of the cluster shows");
        clocks.set(0, 0);
        let (after, newest) = write_and_wait(member).await;
        assert_eq!(revision_at(member, before).await, Ok(revision));
        assert_eq!(revision_at(member, during).await, Err(PastUnknown::ClockStep));
        assert_eq!(revision_at(member, after).await, Ok(newest));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn leader_with_wrong_clock_uses_majority_time_for_timestamps() {
    require!(EtcdVersion::V3_7);
    let Some(clocks) = FakeClocks::new(2) else {
        return;
    };
    let options = ClusterOptions {
        clocks: Some(&clocks),
        ..ClusterOptions::default()
    };
    // The etcd member also applies the no-op entries that mark the clock steps.
    let mut cluster = PRODUCTION
        .with_size(2, "etcd joins as the third")
        .cluster_in(&[Product::Holdfast; 2], &[], options)
        .await;
    cluster.join(ETCD).await;
    cluster.make_leader(0).await;
    clocks.set(0, 1);
    let leader = &cluster.members[0];
    retry(async || {
        let steps = leader.log().matches("the clock was stepped").count();
        (steps >= 2)
            .then_some(())
            .ok_or(tonic::Status::unavailable("not corrected yet"))
    })
    .await;
    let (second, revision) = write_and_wait(leader).await;
    write_and_wait(leader).await;
    for member in &cluster.members[..2] {
        assert_eq!(revision_at(member, second).await, Ok(revision));
    }
    cluster.wait_for_same_hash().await;
}
