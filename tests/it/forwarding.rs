//! Calls that a follower forwards to the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_tests::cluster::{ClusterOptions, retry};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::http;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::tools::EtcdVersion;
use nix::sys::signal::Signal;
use prerequisites::require;
use proto::etcdserverpb::{LeaseTimeToLiveRequest, MemberListRequest, MemberPromoteRequest};
use proto::v3lockpb::LockRequest;
use tonic::Status;

use crate::lease_failover::{grant, put_with_lease, renew};

const OURS: Product = Product::Holdfast;
const ETCD: Product = Product::Etcd(EtcdVersion::V3_7);

/// The client ports of the connections to a member's peer port, including recently closed ones.
fn peer_connections(member: &Member) -> BTreeSet<String> {
    let endpoint = member.dir().peer_endpoint();
    let port = endpoint.rsplit(':').next().expect("a port");
    let port = format!(":{:04X}", port.parse::<u16>().expect("a number"));
    let table = std::fs::read_to_string("/proc/net/tcp").expect("Linux");
    table
        .lines()
        .filter_map(|line| {
            let ends: Vec<&str> = line.split_whitespace().skip(1).take(2).collect();
            let own = ends.iter().position(|end| end.ends_with(&port))?;
            Some(ends[1 - own].to_owned())
        })
        .collect()
}

/// [LE-9]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn forwarded_renewals_reuse_connections_even_after_leader_restart() {
    require!(EtcdVersion::V3_7);
    // Closed TLS connections may be reset, and the kernel then forgets them at once.
    for https in [false, true] {
        renew_through_a_follower(https).await;
    }
}

async fn renew_through_a_follower(https: bool) {
    const RENEWALS: usize = 300;
    let options = ClusterOptions {
        https,
        ..ClusterOptions::default()
    };
    let flags = ["--peer-auto-tls"];
    let mut cluster = PRODUCTION
        .plaintext("the test runs with and without peer TLS")
        .cluster_in(&[OURS, OURS, ETCD], &flags, options)
        .await;
    let follower = cluster.members[0].client();
    grant(&follower, 7, 600).await.expect("granted");
    grant(&follower, 8, 800).await.expect("granted");
    let ids = [7, 8, 9].repeat(RENEWALS / 3);
    for leader in [1, 2] {
        for restarted in [false, true] {
            if restarted {
                cluster.members[leader].kill_process();
                cluster.members[leader].launch();
                cluster.wait_until_ready().await;
            }
            cluster.make_leader(leader).await;
            let before = peer_connections(&cluster.members[leader]);
            let left = retry(async || renew(&follower, &ids).await).await;
            assert_eq!(left, [600, 800, 0].repeat(RENEWALS / 3));
            let after = peer_connections(&cluster.members[leader]);
            let new = after.difference(&before).count();
            assert!(new < RENEWALS / 3, "{new} connections to member {leader}");
        }
    }
}

/// [LE-9]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batched_lease_renewals_are_served_only_by_the_leader() {
    let cluster = PRODUCTION.cluster(&[OURS; 3], &[]).await;
    grant(&cluster.members[0].client(), 7, 100).await.expect("granted");
    let batch = [7i64, 8].map(i64::to_be_bytes).concat();
    let post = |member: &Member| http::post(&member.peer_endpoint(), "/leases/batch", &[], &batch);
    let ttls = retry(async || {
        let leader = cluster.leader_index().await;
        // Waits until the leader has applied the grant.
        renew(&cluster.members[leader].client(), &[7]).await?;
        let [renewed, refused] = [leader, (leader + 1) % 3].map(|index| post(&cluster.members[index]));
        match (renewed.status, refused.status) {
            (200, 500) => Ok(renewed.body),
            other => Err(Status::unknown(format!("{other:?}"))),
        }
    })
    .await;
    assert_eq!(ttls.as_bytes(), [100i64, 0].map(i64::to_be_bytes).concat());
}

/// [LE-9]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn time_to_live_returns_large_key_list_through_every_member() {
    let flags = ["--answer-memory-bytes=16777216"];
    let cluster = PRODUCTION.cluster(&[OURS; 3], &flags).await;
    let leader = cluster.leader().await.client();
    grant(&leader, 7, 600).await.expect("granted");
    let keys: Vec<String> = (0..200).map(|n| format!("{n:03}").repeat(8_000)).collect();
    for key in &keys {
        put_with_lease(&leader, key.clone(), 7).await;
    }
    for client in cluster.clients() {
        let mut lease = client.lease.max_decoding_message_size(usize::MAX);
        let request = LeaseTimeToLiveRequest { id: 7, keys: true };
        let listed = retry(async || lease.lease_time_to_live(request).await).await;
        assert!(listed.into_inner().keys == keys);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promote_response_from_follower_lists_the_new_voter() {
    let mut cluster = PRODUCTION
        .with_size(2, "the learner becomes the third")
        .cluster(&[OURS; 2], &[])
        .await;
    let (_learner, id) = cluster.join_as_learner(OURS).await;
    let mut follower = cluster.members[1 - cluster.leader_index().await].client();
    let members = retry(async || {
        let request = MemberPromoteRequest { id };
        match follower.cluster.member_promote(request).await {
            Ok(promoted) => Ok::<_, Status>(promoted.into_inner().members),
            // This error means that an earlier attempt already succeeded during an election.
            Err(status) if status.message().ends_with("a learner member") => {
                let request = MemberListRequest { linearizable: true };
                let listed = follower.cluster.member_list(request).await?;
                Ok(listed.into_inner().members)
            }
            Err(status) => Err(status),
        }
    })
    .await;
    assert_eq!(members.iter().filter(|it| !it.is_learner).count(), 3);
}

/// [LE-8] The calls wait in the socket of a paused leader, which then still believes that it leads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deposed_leader_forwards_lease_calls() {
    let cluster = PRODUCTION.cluster(&[OURS; 3], &[]).await;
    let index = cluster.leader_index().await;
    let deposed = &cluster.members[index];
    let (client, other) = (deposed.client(), cluster.members[(index + 1) % 3].client());
    retry(async || grant(&client, 7, 600).await).await;
    retry(async || grant(&client, 8, 600).await).await;
    deposed.signal(Signal::SIGSTOP);
    retry(async || other.put("new leader", "").await).await;
    other.revoke_lease(7).await.expect("revoked");
    grant(&other, 9, 600).await.expect("granted");
    let granted_ttl = async |id| {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let response = client.lease.clone().lease_time_to_live(request).await;
        response.expect("a response").into_inner().granted_ttl
    };
    let resume = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        deposed.signal(Signal::SIGCONT);
    };
    let (revoked, new, renewed, ()) = tokio::join!(granted_ttl(7), granted_ttl(9), renew(&client, &[8]), resume);
    assert_eq!((revoked, new), (0, 600));
    assert_eq!(renewed.expect("renewed"), [600]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_shutdown_deletes_keys_of_pending_lock_calls() {
    let mut cluster = PRODUCTION.cluster(&[OURS; 3], &["--election-timeout=2000"]).await;
    let index = (cluster.leader_index().await + 1) % 3;
    let (client, mut waiter) = (cluster.leader().await.client(), cluster.members[index].client().lock);
    let request = LockRequest {
        name: "lock".into(),
        lease: 0,
    };
    let held = client.lock.clone().lock(request.clone()).await;
    held.expect("the lock is free");
    let waiting = tokio::spawn(async move { waiter.lock(request).await });
    let follower = cluster.members[index].client();
    while follower.all_keys().await.count < 2 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(cluster.members[index].terminate_async().await.success());
    waiting.await.expect("no panic").expect_err("the member has stopped");
    assert_eq!(client.all_keys().await.count, 1);
}
