//! Membership changes, and members that receive a snapshot from the leader.

use std::time::Duration;

use consensus::{ConfigurationChange, ConfigurationChangeKind, NodeId};
use futures_util::future::join_all;
use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::{SMALL_LOG, retry, retry_delete};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::http::request;
use holdfast_tests::member::Product;
use holdfast_tests::raft_proposal::propose_change;
use holdfast_tests::test_both_products;
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::watch_session::WatchSession;
use nix::sys::signal::Signal;
use prerequisites::{available, require};
use proto::etcdserverpb::{
    DefragmentRequest, LeaseKeepAliveRequest, MemberAddRequest, MemberAddResponse, MemberPromoteRequest,
    MemberRemoveRequest, WatchCreateRequest,
};
use tonic::{Code, Status};

/// More entries than a leader sends to a paused member. With fewer, the member finds them all in its socket when it
/// resumes, and needs no snapshot.
pub(crate) const PUTS_BEYOND_WINDOW: i64 = consensus::Limits::DEFAULT.appends_in_flight as i64 + 200;

const HOLDFAST: Product = Product::Holdfast;

async fn add(client: &Client, url: &str, is_learner: bool) -> Result<MemberAddResponse, Status> {
    let request = MemberAddRequest {
        peer_urls: vec![url.to_owned()],
        is_learner,
    };
    let response = client.cluster.clone().member_add(request).await;
    response.map(tonic::Response::into_inner)
}

/// [M2], [M4] While one of three members is down, not even a learner can be added. Every member refuses to promote a
/// learner that has not caught up with the leader. [CL-6], [CL-7]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn learner_is_promoted_only_when_in_sync() {
    let mut cluster = PRODUCTION.cluster(&[HOLDFAST, HOLDFAST, HOLDFAST], &[]).await;
    for number in 0..50 {
        let client = cluster.members[0].client();
        client.put(format!("{number}"), "x").await.expect("a put");
    }
    let index = cluster.leader_index().await;
    let down = (index + 1) % 3;
    cluster.members[down].kill_process();
    let leader = cluster.members[index].client();
    let follower = cluster.members[(index + 2) % 3].client();
    for is_learner in [false, true] {
        let refused = add(&leader, "http://127.0.0.1:1", is_learner)
            .await
            .expect_err("a fourth voting member would cost the quorum");
        assert_eq!(refused.message(), "etcdserver: unhealthy cluster");
    }
    cluster.members[down].launch();
    cluster.wait_until_ready().await;
    let added = retry(async || add(&follower, "http://127.0.0.1:1", true).await).await;
    let id = added.member.expect("the learner").id;

    for (client, of) in [(&leader, "leader"), (&follower, "follower")] {
        let promote = async |id| {
            let response = client.cluster.clone().member_promote(MemberPromoteRequest { id }).await;
            let status = response.expect_err("an error");
            (status.code(), status.message().to_owned())
        };
        let not_ready = "etcdserver: can only promote a learner member which is in sync with leader";
        let expected = (Code::FailedPrecondition, not_ready.to_owned());
        assert_eq!(promote(id).await, expected, "{of}");
        let expected = (Code::NotFound, "etcdserver: member not found".to_owned());
        assert_eq!(promote(7).await, expected, "{of}");
        let voter = cluster.members[index].id().await;
        let not_learner = "etcdserver: can only promote a learner member";
        let expected = (Code::FailedPrecondition, not_learner.to_owned());
        assert_eq!(promote(voter).await, expected, "{of}");
    }
    cluster.wait_for_same_hash().await;
}

/// As in etcd, a member that has just reconnected cannot be removed for five seconds, because other members may have
/// failed unnoticed. [CL-6]
async fn recently_reconnected_member_cannot_be_removed(product: Product) {
    loop {
        let mut cluster = PRODUCTION.cluster(&[product; 3], &[]).await;
        let leader = cluster.leader_index().await;
        let index = (leader + 1) % 3;
        let id = cluster.members[index].id().await;
        let client = cluster.members[leader].client();
        cluster.members[index].kill_process();
        let began = tokio::time::Instant::now();
        cluster.members[index].launch();
        cluster.members[index].wait_until_ready().await;
        // A member that the leader considers down could be removed, so wait for the connection.
        let name = format!("Remote=\"{id:x}\"}} 1");
        let leader_url = cluster.members[leader].endpoint();
        while !request("GET", &leader_url, "/metrics")
            .body
            .lines()
            .any(|line| line.starts_with("etcd_network_active_peers") && line.ends_with(&name))
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let removal = MemberRemoveRequest { id };
        match client.cluster.clone().member_remove(removal).await {
            Err(status) => {
                assert_eq!(status.message(), "etcdserver: unhealthy cluster");
                break;
            }
            // The removal may succeed only if the test machine was too slow to send the request within five
            // seconds.
            Ok(_) => assert!(began.elapsed() >= Duration::from_secs(5), "{product:?}"),
        }
    }
}
test_both_products!(recently_reconnected_member_cannot_be_removed, EtcdVersion::V3_7);

/// [MT-11]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn learner_status_reports_is_learner() {
    require!(EtcdVersion::reference());
    let mut cluster = PRODUCTION
        .cluster(&[HOLDFAST, Product::reference(), HOLDFAST], &[])
        .await;
    let (learner, _) = cluster.join_as_learner(HOLDFAST).await;
    let reports_learner = async || match learner.client().try_status().await? {
        status if status.is_learner => Ok(()),
        status => Err(Status::unknown(format!("{status:?}"))),
    };
    retry(reports_learner).await;
    for client in cluster.clients() {
        assert!(!client.status().await.is_learner);
    }
}

/// A log entry that removes the last voter must have no effect, even if it bypassed the API's checks. etcd 3.5 exits on
/// such an entry with "removed all voters", on every member and at every later start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_voter_cannot_be_removed() {
    let flags = ["--strict-reconfig-check=false"];
    let mut cluster = PRODUCTION
        .single_member("the test adds the other members")
        .cluster(&[HOLDFAST], &flags)
        .await;
    let own = cluster.members[0].id().await;
    let client = cluster.members[0].client();
    add(&client, "http://127.0.0.1:1", true).await.expect("a learner");
    let request = MemberRemoveRequest { id: own };
    let refused = client
        .cluster
        .clone()
        .member_remove(request)
        .await
        .expect_err("no voting member would be left");
    assert_eq!(
        (refused.code(), refused.message()),
        (
            Code::Unknown,
            "etcdserver: re-configuration failed due to not enough started members"
        )
    );
    let change = ConfigurationChange {
        id: 1,
        kind: ConfigurationChangeKind::RemoveNode,
        node_id: NodeId(own),
        context: None,
    };
    propose_change(&cluster.members[0], &change.encode()).await;
    client.put("k", "v").await.expect("a later put");
    let listed = client.members().await.expect("a list");
    assert_eq!(listed.len(), 2, "{listed:?}");
    cluster.members[0].kill_process();
    cluster.members[0].launch();
    cluster.wait_until_ready().await;
    let value = cluster.members[0].client().value_of("k").await;
    assert_eq!(value, Some("v".into()));
}

/// In etcd, the second of two concurrent membership changes is dropped, and its client keeps waiting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_membership_changes_fail_with_unavailable() {
    let cluster = PRODUCTION
        .single_member("the test adds the other members")
        .cluster(&[HOLDFAST], &["--max-learners", "1000"])
        .await;
    let client = cluster.members[0].client();
    let mut refused = 0;
    for round in 0.. {
        let urls: Vec<String> = (0..16)
            .map(|number| format!("http://127.0.0.1:{}", 1 + round * 16 + number))
            .collect();
        let responses = join_all(urls.iter().map(|url| add(&client, url, true))).await;
        assert!(responses.iter().any(Result::is_ok), "{responses:?}");
        for status in responses.into_iter().filter_map(Result::err) {
            refused += 1;
            let text = "etcdserver: another membership change is not applied yet";
            assert_eq!((status.code(), status.message()), (Code::Unavailable, text));
        }
        if refused > 0 {
            return;
        }
    }
}

/// [M3] Each of the members can continue alone, as the only member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_leaves_a_single_member() {
    let mut cluster = PRODUCTION.cluster(&[HOLDFAST, HOLDFAST, HOLDFAST], &[]).await;
    let client = cluster.leader().await.client();
    client.put("k", "v").await.expect("a put");
    retry(async || add(&client, "http://127.0.0.1:1", true).await).await;
    cluster.wait_for_same_hash().await;
    for member in std::mem::take(&mut cluster.members) {
        let mut alone = PRODUCTION
            .start_on(HOLDFAST, member.kill(), &["--force-new-cluster"])
            .await;
        let client = alone.client();
        assert_eq!(client.value_of("k").await, Some("v".into()));
        let listed = client.members().await.expect("a list");
        assert_eq!(listed.len(), 1, "{listed:?}");
        client.put("k", "alone").await.expect("a put");
        // The member is still the only member after a restart.
        alone.terminate();
        let alone = PRODUCTION.start_on(HOLDFAST, alone.into_dir(), &[]).await;
        assert_eq!(alone.client().value_of("k").await, Some("alone".into()));
    }
}

/// [M7], [CL-9]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn removed_member_cannot_rejoin_with_old_data() {
    for products in available([
        [HOLDFAST, HOLDFAST, HOLDFAST],
        [Product::reference(), Product::reference(), HOLDFAST],
    ]) {
        let mut cluster = PRODUCTION.cluster(&products, &[]).await;
        let removed = cluster.members[2].id().await;
        cluster.members[2].kill_process();
        let client = cluster.members[0].client();
        let removal = MemberRemoveRequest { id: removed };
        let mut calls = client.cluster.clone();
        retry_delete(async || calls.member_remove(removal).await).await;
        let mut back = cluster.members.remove(2);
        back.launch();
        assert!(back.wait_for_exit(30).success(), "{products:?}");
        let log = back.log();
        assert_contains(&log, "permanently removed from the cluster");
        client.put("k", "v").await.expect("a put");
        cluster.wait_for_same_hash().await;
    }
}

/// [WA-23], [W2], [W6], [D4] The events that a member's watchers wait for happen while the member is paused, and arrive
/// with a snapshot from the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn watchers_miss_no_events_across_snapshot_install() {
    let cluster = PRODUCTION.cluster(&[HOLDFAST, HOLDFAST, HOLDFAST], &SMALL_LOG).await;
    let index = cluster.leader_index().await;
    let lagging = &cluster.members[(index + 1) % 3];
    let client = cluster.members[index].client();
    let first = client
        .put("w/0", "0")
        .await
        .expect("a put")
        .header
        .expect("a header")
        .revision;
    let create = |watch_id, start_revision| WatchCreateRequest {
        key: b"w/".to_vec().into(),
        range_end: b"w0".to_vec().into(),
        start_revision,
        watch_id,
        ..Default::default()
    };
    let mut watching = WatchSession::open(&lagging.client(), create(1, first)).await;
    watching.created().await;
    // A future revision that the member receives only as part of the snapshot.
    let future = first + PUTS_BEYOND_WINDOW - 100;
    watching.create(create(2, future));
    watching.created().await;
    // A future revision after the snapshot.
    let later = first + PUTS_BEYOND_WINDOW + 50;
    watching.create(create(3, later));
    watching.created().await;

    lagging.signal(Signal::SIGSTOP);
    wait_until_considered_inactive().await;
    for number in 1..=PUTS_BEYOND_WINDOW {
        let key = format!("w/{}", number % 7);
        client.put(key, format!("{number}")).await.expect("a put");
    }
    lagging.signal(Signal::SIGCONT);
    let mut seen = [(first, Vec::new()), (future, Vec::new())];
    while seen
        .iter()
        .any(|(_, events)| events.last() != Some(&(first + PUTS_BEYOND_WINDOW)))
    {
        let response = watching.next().await;
        assert!(!response.canceled, "{response:?}");
        let (_, events) = &mut seen[response.watch_id as usize - 1];
        events.extend(
            response
                .events
                .iter()
                .map(|event| event.kv.as_ref().expect("a pair").mod_revision),
        );
    }
    for (from, events) in seen {
        let expected: Vec<i64> = (from..=first + PUTS_BEYOND_WINDOW).collect();
        assert_eq!(events, expected);
    }
    for number in 0..60 {
        let key = format!("w/{}", number % 7);
        client.put(key, "later").await.expect("a put");
    }
    let from_later = loop {
        let response = watching.next().await;
        if response.watch_id == 3 {
            break response;
        }
    };
    let begins = from_later.events[0].kv.as_ref().expect("a pair");
    assert_eq!(begins.mod_revision, later);
    lagging.wait_for_log_line("applied snapshot", 0).await;
    cluster.wait_for_same_hash().await;
}

/// [D7] etcd #20271: a follower was defragmented while it opened the database from its leader, and its later writes
/// went to a deleted file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn defrag_during_snapshot_install_loses_no_data() {
    // More entries than between two raft snapshots.
    const PUTS_BEYOND_WINDOW_AFTER: usize = 120;
    let mut cluster = PRODUCTION.cluster(&[HOLDFAST, HOLDFAST, HOLDFAST], &SMALL_LOG).await;
    for round in 0..4 {
        let leader = cluster.leader_index().await;
        let lagging = (leader + 1) % 3;
        let client = cluster.members[leader].client();
        cluster.members[lagging].signal(Signal::SIGSTOP);
        wait_until_considered_inactive().await;
        let mut revision = 0;
        for number in 0..PUTS_BEYOND_WINDOW {
            // Some keys are overwritten, so that there is space to reclaim.
            let key = format!("{}", number % 400);
            let put = client.put(key, vec![b'v'; 2048]).await.expect("a put");
            revision = put.header.expect("a header").revision;
        }
        client.compact(revision).await.expect("a compaction");

        let defragmenting: Vec<_> = (0..4)
            .map(|_| tokio::spawn(defragment_forever(cluster.members[lagging].client())))
            .collect();
        cluster.members[lagging].signal(Signal::SIGCONT);
        // In every second round, the member is killed after it has received the snapshot, either before or soon after
        // it applies the snapshot.
        let step = match round % 2 {
            0 => "applied snapshot",
            _ => "received a snapshot",
        };
        let is_there = async || {
            if cluster.members[lagging].log().matches(step).count() > round / 2 {
                Ok(())
            } else {
                Err(Status::unknown("not yet"))
            }
        };
        retry(is_there).await;
        if round % 2 == 1 {
            cluster.members[lagging].kill_process();
            cluster.members[lagging].launch();
        }
        for number in 0..PUTS_BEYOND_WINDOW_AFTER {
            let key = format!("after {number}");
            client.put(key, format!("{round}")).await.expect("a put");
        }
        cluster.wait_for_same_hash().await;
        for task in defragmenting {
            task.abort();
        }
        cluster.members[lagging].kill_process();
        cluster.members[lagging].launch();
        cluster.wait_until_ready().await;
        let last = cluster.members[lagging].client().value_of("after 119").await;
        assert_eq!(last, Some(format!("{round}").into()));
        cluster.wait_for_same_hash().await;
    }
}

/// Waits until the leader no longer retains log entries for a member. It retains them for two election timeouts after
/// the member's last response.
pub(crate) async fn wait_until_considered_inactive() {
    tokio::time::sleep(Duration::from_millis(2500)).await;
}

async fn defragment_forever(client: Client) {
    let mut maintenance = client.maintenance;
    loop {
        // The member may be down or busy, so errors are ignored.
        let _ = maintenance.defragment(DefragmentRequest {}).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// [E1] A paused leader loses its leadership. Leases that are renewed through its successor survive, whatever the old
/// leader does when it resumes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_leader_does_not_revoke_live_leases() {
    let cluster = PRODUCTION.cluster(&[HOLDFAST, HOLDFAST, HOLDFAST], &[]).await;
    let index = cluster.leader_index().await;
    let other = cluster.members[(index + 1) % 3].client();
    other.grant_lease(5, 4).await.expect("a lease");
    other.put_with_lease("leased", "", 5).await.expect("a put");
    cluster.members[index].signal(Signal::SIGSTOP);
    for _ in 0..10 {
        let renew = async || {
            let renewals = tokio_stream::iter([LeaseKeepAliveRequest { id: 5 }]);
            let responses = other.lease.clone().lease_keep_alive(renewals).await?;
            responses.into_inner().message().await
        };
        let response = retry(renew).await.expect("a response");
        assert_eq!(response.ttl, 4);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    cluster.members[index].signal(Signal::SIGCONT);
    // Wait longer than the old leader would need to revoke the leases that it considers expired.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(other.value_of("leased").await.is_some());
    cluster.wait_for_same_hash().await;
}
