//! Membership changes, and members that receive a snapshot from the leader.

use std::time::Duration;

use consensus::{ConfigurationChange, ConfigurationChangeKind, NodeId};
use futures_util::future::join_all;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::{Cluster, retry, retry_end};
use holdfast_tests::http::request;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::raft_door::propose_change;
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::watching::Watching;
use nix::sys::signal::Signal;
use proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    MemberAddRequest, MemberAddResponse, MemberListRequest, MemberPromoteRequest,
    MemberRemoveRequest, PutRequest, WatchCreateRequest,
};
use tonic::{Code, Status};

const OURS: Product = Product::Holdfast;
const ETCD: Product = Product::Etcd(EtcdVersion::V3_5);
/// Flags that keep the log short, so that a lagging member soon needs a raft snapshot.
const SMALL_LOG: [&str; 4] = [
    "--snapshot-count",
    "50",
    "--experimental-snapshot-catchup-entries",
    "10",
];

async fn add(client: &Client, url: &str, is_learner: bool) -> Result<MemberAddResponse, Status> {
    let request = MemberAddRequest {
        peer_urls: vec![url.to_owned()],
        is_learner,
    };
    let answer = client.cluster.clone().member_add(request).await;
    answer.map(tonic::Response::into_inner)
}

async fn id_of(member: &Member) -> u64 {
    let status = member.client().status().await;
    status.header.expect("a header").member_id
}

/// [M2], [M4] While one of three members is down, not even a learner can be added. A learner gets no vote before it has
/// caught up with the leader, and every member returns that error. [CL-6], [CL-7]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_gets_a_vote_only_when_it_has_what_the_leader_has() {
    let mut cluster = Cluster::start(&[OURS, OURS, OURS], &[]).await;
    for number in 0..50 {
        let client = cluster.members[0].client();
        client.put(format!("{number}"), "x").await.expect("a put");
    }
    let place = cluster.leader_place().await;
    let down = (place + 1) % 3;
    cluster.members[down].end_at_once();
    let leader = cluster.members[place].client();
    let follower = cluster.members[(place + 2) % 3].client();
    for is_learner in [false, true] {
        let refused = add(&leader, "http://127.0.0.1:1", is_learner).await;
        let refused = refused.expect_err("a fourth voting member would cost the quorum");
        assert_eq!(refused.message(), "etcdserver: unhealthy cluster");
    }
    cluster.members[down].launch();
    cluster.wait_until_ready().await;
    let added = retry(async || add(&follower, "http://127.0.0.1:1", true).await).await;
    let id = added.member.expect("the learner").id;

    for (client, of) in [(&leader, "leader"), (&follower, "follower")] {
        let promote = async |id| {
            let answer = client
                .cluster
                .clone()
                .member_promote(MemberPromoteRequest { id })
                .await;
            let status = answer.expect_err("an error");
            (status.code(), status.message().to_owned())
        };
        let not_ready =
            "etcdserver: can only promote a learner member which is in sync with leader";
        let expected = (Code::FailedPrecondition, not_ready.to_owned());
        assert_eq!(promote(id).await, expected, "{of}");
        let expected = (Code::NotFound, "etcdserver: member not found".to_owned());
        assert_eq!(promote(7).await, expected, "{of}");
        let voter = id_of(&cluster.members[place]).await;
        let not_learner = "etcdserver: can only promote a learner member";
        let expected = (Code::FailedPrecondition, not_learner.to_owned());
        assert_eq!(promote(voter).await, expected, "{of}");
    }
    cluster.same_hash().await;
}

/// A member that has just returned cannot be removed for five seconds, as in etcd, because other members may have
/// failed unnoticed. [CL-6]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_has_just_come_back_stays() {
    for product in [OURS, Product::Etcd(EtcdVersion::V3_7)] {
        loop {
            let mut cluster = Cluster::start(&[product; 3], &[]).await;
            let leader = cluster.leader_place().await;
            let place = (leader + 1) % 3;
            let id = id_of(&cluster.members[place]).await;
            let client = cluster.members[leader].client();
            cluster.members[place].end_at_once();
            let began = tokio::time::Instant::now();
            cluster.members[place].launch();
            cluster.members[place].wait_until_ready().await;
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
                // This host was too slow to send the request in time.
                Ok(_) => assert!(began.elapsed() >= Duration::from_secs(5), "{product:?}"),
            }
        }
    }
}

/// [MT-11]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_says_that_it_is_one() {
    let mut cluster = Cluster::start(&[OURS, ETCD, OURS], &[]).await;
    let (learner, _) = cluster.join_as_learner(OURS).await;
    let says = async || match learner.client().try_status().await? {
        status if status.is_learner => Ok(()),
        status => Err(Status::unknown(format!("{status:?}"))),
    };
    retry(says).await;
    for client in cluster.clients() {
        assert!(!client.status().await.is_learner);
    }
}

/// etcd 3.5 exits with "removed all voters", on every member and at every later start. The last voting member must also
/// stay if the API does not check the change, however it gets into the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_member_with_a_vote_stays() {
    let flags = ["--strict-reconfig-check=false"];
    let mut cluster = Cluster::start(&[OURS], &flags).await;
    let own = id_of(&cluster.members[0]).await;
    let client = cluster.members[0].client();
    add(&client, "http://127.0.0.1:1", true)
        .await
        .expect("a learner");
    let request = MemberRemoveRequest { id: own };
    let refused = client.cluster.clone().member_remove(request).await;
    let refused = refused.expect_err("no voting member would be left");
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
    let list = MemberListRequest { linearizable: true };
    let listed = client.cluster.clone().member_list(list).await;
    let listed = listed.expect("a list").into_inner().members;
    assert_eq!(listed.len(), 2, "{listed:?}");
    cluster.members[0].end_at_once();
    cluster.members[0].launch();
    cluster.wait_until_ready().await;
    let value = cluster.members[0].client().value_of("k").await;
    assert_eq!(value, Some("v".into()));
}

/// In etcd, the second client waits for a change that was dropped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_changes_at_once_one_comes_about_and_the_others_are_told_why_not() {
    let cluster = Cluster::start(&[OURS], &["--max-learners", "1000"]).await;
    let client = cluster.members[0].client();
    let mut refused = 0;
    for round in 0.. {
        let urls = (0..16).map(|number| format!("http://127.0.0.1:{}", 1 + round * 16 + number));
        let urls: Vec<String> = urls.collect();
        let answers = join_all(urls.iter().map(|url| add(&client, url, true))).await;
        assert!(answers.iter().any(Result::is_ok), "{answers:?}");
        for status in answers.into_iter().filter_map(Result::err) {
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
async fn whoever_goes_on_by_force_goes_on_alone() {
    let mut cluster = Cluster::start(&[OURS, OURS, OURS], &[]).await;
    let client = cluster.leader().await.client();
    client.put("k", "v").await.expect("a put");
    retry(async || add(&client, "http://127.0.0.1:1", true).await).await;
    cluster.same_hash().await;
    for member in std::mem::take(&mut cluster.members) {
        let mut alone = Member::start_on(OURS, member.kill(), &["--force-new-cluster"]).await;
        let client = alone.client();
        assert_eq!(client.value_of("k").await, Some("v".into()));
        let list = MemberListRequest { linearizable: true };
        let listed = client.cluster.clone().member_list(list).await;
        let listed = listed.expect("a list").into_inner().members;
        assert_eq!(listed.len(), 1, "{listed:?}");
        client.put("k", "alone").await.expect("a put");
        // It is still alone after a restart.
        alone.terminate();
        let alone = Member::start_on(OURS, alone.into_folder(), &[]).await;
        assert_eq!(alone.client().value_of("k").await, Some("alone".into()));
    }
}

/// [M7], [CL-9]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_that_comes_back_with_its_old_data_is_turned_away() {
    for products in [[OURS, OURS, OURS], [ETCD, ETCD, OURS]] {
        let mut cluster = Cluster::start(&products, &[]).await;
        let removed = id_of(&cluster.members[2]).await;
        cluster.members[2].end_at_once();
        let client = cluster.members[0].client();
        let removal = MemberRemoveRequest { id: removed };
        let mut calls = client.cluster.clone();
        retry_end(async || calls.member_remove(removal).await).await;
        let mut back = cluster.members.remove(2);
        back.launch();
        assert!(back.wait_for_end(30).success(), "{products:?}");
        let log = back.log();
        assert!(
            log.contains("permanently removed from the cluster"),
            "{log}"
        );
        client.put("k", "v").await.expect("a put");
        cluster.same_hash().await;
    }
}

/// [WA-23], [W2], [W6], [D4] The events that a member's watchers wait for happen while the member is paused, and arrive
/// with a snapshot from the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_of_a_member_that_is_sent_the_state_miss_nothing() {
    // More entries than the leader sends without an acknowledgement, and than it keeps in memory.
    const PUTS: i64 = 1200;
    let cluster = Cluster::start(&[OURS, OURS, OURS], &SMALL_LOG).await;
    let place = cluster.leader_place().await;
    let away = &cluster.members[(place + 1) % 3];
    let client = cluster.members[place].client();
    let first = client.put("w/0", "0").await.expect("a put");
    let first = first.header.expect("a header").revision;
    let create = |watch_id, start_revision| WatchCreateRequest {
        key: b"w/".to_vec().into(),
        range_end: b"w0".to_vec().into(),
        start_revision,
        watch_id,
        ..Default::default()
    };
    let mut watching = Watching::open(&away.client(), create(1, first)).await;
    watching.created().await;
    // A future revision that the member receives only as part of the snapshot.
    let future = first + 200;
    watching.create(create(2, future));
    watching.created().await;
    // A future revision after the snapshot.
    let later = first + PUTS + 50;
    watching.create(create(3, later));
    watching.created().await;

    away.signal(Signal::SIGSTOP);
    until_it_is_missed().await;
    for number in 1..=PUTS {
        let key = format!("w/{}", number % 7);
        client.put(key, format!("{number}")).await.expect("a put");
    }
    away.signal(Signal::SIGCONT);
    let mut seen = [(first, Vec::new()), (future, Vec::new())];
    while seen
        .iter()
        .any(|(_, events)| events.last() != Some(&(first + PUTS)))
    {
        let answer = watching.next().await;
        assert!(!answer.canceled, "{answer:?}");
        let (_, events) = &mut seen[answer.watch_id as usize - 1];
        events.extend(
            answer
                .events
                .iter()
                .map(|event| event.kv.as_ref().expect("a pair").mod_revision),
        );
    }
    for (from, events) in seen {
        let expected: Vec<i64> = (from..=first + PUTS).collect();
        assert_eq!(events, expected);
    }
    for number in 0..60 {
        let key = format!("w/{}", number % 7);
        client.put(key, "later").await.expect("a put");
    }
    let from_later = loop {
        let answer = watching.next().await;
        if answer.watch_id == 3 {
            break answer;
        }
    };
    let begins = from_later.events[0].kv.as_ref().expect("a pair");
    assert_eq!(begins.mod_revision, later);
    away.logged("applied snapshot", 0).await;
    cluster.same_hash().await;
}

/// [D7] etcd #20271: a follower was defragmented while it opened the database from its leader, and its later writes
/// went to a deleted file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_defragmented_while_it_takes_the_state_in_loses_nothing() {
    // More entries than the leader sends without an acknowledgement, and than it keeps in memory.
    const PUTS: usize = 1200;
    // More entries than between two raft snapshots.
    const PUTS_AFTER: usize = 120;
    let mut cluster = Cluster::start(&[OURS, OURS, OURS], &SMALL_LOG).await;
    for round in 0..4 {
        let leader = cluster.leader_place().await;
        let away = (leader + 1) % 3;
        let client = cluster.members[leader].client();
        cluster.members[away].signal(Signal::SIGSTOP);
        until_it_is_missed().await;
        let mut revision = 0;
        for number in 0..PUTS {
            // Some keys are overwritten, so that there is space to reclaim.
            let key = format!("{}", number % 400);
            let put = client.put(key, vec![b'v'; 2048]).await.expect("a put");
            revision = put.header.expect("a header").revision;
        }
        let compaction = CompactionRequest {
            revision,
            physical: true,
        };
        let compacted = client.kv.clone().compact(compaction).await;
        compacted.expect("a compaction");

        let defragmenting: Vec<_> = (0..4)
            .map(|_| tokio::spawn(defragment_for_ever(cluster.members[away].client())))
            .collect();
        cluster.members[away].signal(Signal::SIGCONT);
        // In every second round, the member is killed after it has received the snapshot, before or soon after it uses
        // it.
        let step = match round % 2 {
            0 => "applied snapshot",
            _ => "received a snapshot",
        };
        let is_there = async || match cluster.members[away].log().matches(step).count() > round / 2
        {
            true => Ok(()),
            false => Err(Status::unknown("not yet")),
        };
        retry(is_there).await;
        if round % 2 == 1 {
            cluster.members[away].end_at_once();
            cluster.members[away].launch();
        }
        for number in 0..PUTS_AFTER {
            let key = format!("after {number}");
            client.put(key, format!("{round}")).await.expect("a put");
        }
        cluster.same_hash().await;
        for task in defragmenting {
            task.abort();
        }
        cluster.members[away].end_at_once();
        cluster.members[away].launch();
        cluster.wait_until_ready().await;
        let last = cluster.members[away].client().value_of("after 119").await;
        assert_eq!(last, Some(format!("{round}").into()));
        cluster.same_hash().await;
    }
}

/// Waits until the leader no longer keeps entries for a member: it does so for two election timeouts after the member's
/// last response.
async fn until_it_is_missed() {
    tokio::time::sleep(Duration::from_millis(2500)).await;
}

async fn defragment_for_ever(client: Client) {
    let mut maintenance = client.maintenance;
    loop {
        // The member may be down or busy.
        if maintenance.defragment(DefragmentRequest {}).await.is_err() {
            tokio::task::yield_now().await;
        }
    }
}

/// [E1] A paused leader loses its leadership. Leases that are renewed through its successor survive, whatever the old
/// leader does when it resumes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_slept_revokes_no_lease_that_lives() {
    let cluster = Cluster::start(&[OURS, OURS, OURS], &[]).await;
    let place = cluster.leader_place().await;
    let other = cluster.members[(place + 1) % 3].client();
    let granted = LeaseGrantRequest { ttl: 2, id: 5 };
    other
        .lease
        .clone()
        .lease_grant(granted)
        .await
        .expect("a lease");
    let put = PutRequest {
        key: "leased".into(),
        lease: 5,
        ..Default::default()
    };
    other.kv.clone().put(put).await.expect("a put");
    cluster.members[place].signal(Signal::SIGSTOP);
    for _ in 0..10 {
        let renew = async || {
            let renewals = tokio_stream::iter([LeaseKeepAliveRequest { id: 5 }]);
            let answers = other.lease.clone().lease_keep_alive(renewals).await?;
            answers.into_inner().message().await
        };
        let answer = retry(renew).await.expect("a response");
        assert_eq!(answer.ttl, 2);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    cluster.members[place].signal(Signal::SIGCONT);
    // Longer than the old leader would need to revoke leases that it considers expired.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(other.value_of("leased").await.is_some());
    cluster.same_hash().await;
}
