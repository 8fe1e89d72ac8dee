//! Leases in a cluster whose leader changes, is paused, or lags behind acknowledged changes.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_tests::client::Client;
use holdfast_tests::cluster::{Cluster, retry, retry_delete};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use nix::sys::signal::Signal;
use proto::etcdserverpb::{LeaseKeepAliveRequest, MoveLeaderRequest};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;

use holdfast_tests::watch_session::{WatchSession, watch};

const HOLDFAST_CLUSTER: [Product; 3] = [Product::Holdfast; 3];

pub(crate) async fn grant(client: &Client, id: i64, ttl: i64) -> Result<(), Status> {
    client.grant_lease(id, ttl).await.map(drop)
}

async fn revoke(client: &Client, id: i64) -> Result<(), Status> {
    client.revoke_lease(id).await.map(drop)
}

/// Renews leases and returns their TTLs; 0 for a lease that does not exist.
pub(crate) async fn renew(client: &Client, ids: &[i64]) -> Result<Vec<i64>, Status> {
    let requests: Vec<_> = ids.iter().map(|&id| LeaseKeepAliveRequest { id }).collect();
    let requests = tokio_stream::iter(requests);
    let mut responses = client.lease.clone().lease_keep_alive(requests).await?.into_inner();
    let mut left = Vec::new();
    for id in ids {
        let response = responses
            .message()
            .await?
            .ok_or_else(|| Status::unknown("the stream has ended"))?;
        assert_eq!(response.id, *id, "responses arrive in order");
        left.push(response.ttl);
    }
    Ok(left)
}

pub(crate) async fn put_with_lease(client: &Client, key: String, lease: i64) {
    client.put_with_lease(key, "", lease).await.expect("a put");
}

async fn transfer_leadership(cluster: &Cluster, from: usize, to: usize) {
    let target_id = cluster.members[to].id().await;
    let mut calls = cluster.members[from].client().maintenance;
    let moved = calls.move_leader(MoveLeaderRequest { target_id }).await;
    moved.expect("it is the leader");
}

/// [E3] etcd #13932, #20615: a keepalive sees every acknowledged change, through any member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn keepalive_sees_acknowledged_grants_and_revocations() {
    let cluster = PRODUCTION.cluster(&HOLDFAST_CLUSTER, &[]).await;
    let clients = cluster.clients();
    for round in 0..300 {
        let id = round as i64 + 1;
        let through = |turn: usize| &clients[(round + turn) % 3];
        grant(through(0), id, 60).await.expect("granted");
        assert_eq!(renew(through(1), &[id]).await.expect("answered"), [60]);
        revoke(through(2), id).await.expect("revoked");
        let left = renew(through(round / 3), &[id]).await.expect("answered");
        assert_eq!(left, [0], "round {round}");
    }
    // Concurrent keepalives, started in random order, through all members.
    for round in 0..120 {
        let id = 1_000 + round as i64;
        let mut calls = JoinSet::new();
        let mut order = ["grant", "renew", "revoke"];
        order.rotate_left(round % 3);
        if round % 2 == 1 {
            order.swap(0, 1);
        }
        for (turn, what) in order.into_iter().enumerate() {
            let client = clients[(round / 6 + turn) % 3].clone();
            calls.spawn(async move {
                let done = match what {
                    "grant" => grant(&client, id, 60).await.map(|()| true),
                    "renew" => renew(&client, &[id]).await.map(|left| left == [60]),
                    _ => Ok(revoke(&client, id).await.is_ok()),
                };
                (what, done.expect("answered"))
            });
        }
        let done: BTreeMap<_, _> = calls.join_all().await.into_iter().collect();
        let expected = if done["revoke"] { [0] } else { [60] };
        for client in &clients {
            let left = renew(client, &[id]).await.expect("answered");
            assert_eq!(left, expected, "{order:?}: {done:?}");
        }
    }
    cluster.wait_for_same_hash().await;
}

/// [E3] A paused leader does not know yet that another leader has revoked the lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_leader_does_not_renew_revoked_lease() {
    let mut cluster = PRODUCTION.cluster(&HOLDFAST_CLUSTER, &[]).await;
    for round in 1..=3 {
        let index = cluster.leader_index().await;
        let paused = cluster.members[index].client();
        let running = cluster.members[(index + 1) % 3].client();
        grant(&paused, round, 600).await.expect("granted");
        // Opens the connection before the leader is paused.
        assert_eq!(renew(&paused, &[round]).await.expect("answered"), [600]);
        cluster.members[index].signal(Signal::SIGSTOP);
        retry_delete(async || revoke(&running, round).await).await;
        let renewal = tokio::spawn(async move { renew(&paused, &[round]).await });
        // The sleep lets the request reach the leader while the leader is still paused.
        tokio::time::sleep(Duration::from_millis(50)).await;
        cluster.members[index].signal(Signal::SIGCONT);
        if let Ok(left) = renewal.await.expect("no panic") {
            assert_eq!(left, [0], "round {round}");
        }
        cluster.wait_until_ready().await;
    }
}

/// How a leader loses its leadership.
#[derive(Clone, Copy, Debug)]
enum LeadershipLoss {
    Transfer,
    Pause,
}

/// [E6] etcd #14087: a deposed leader continued to revoke leases that had expired by its clock. Once there is another
/// leader, only that leader's clock counts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn deposed_leader_stops_revoking_leases() {
    // Enough leases for seven batches of revocations; the leases of the last batches are renewed.
    const LEASES: i64 = 896;
    const RENEWED: usize = 256;
    const TTL: Duration = Duration::from_secs(3);
    // The numbers of completed revocations when the leader is deposed.
    const STEPS: [usize; 3] = [1, 129, 257];
    // On a busy machine, the leases of a round may expire before they are renewed. Such a round shows nothing.
    const EXTRA_ROUNDS_MAX: usize = 20;
    let mut cluster = PRODUCTION.cluster(&HOLDFAST_CLUSTER, &[]).await;
    let mut survivors = 0;
    for (round, step) in STEPS.into_iter().chain([1; EXTRA_ROUNDS_MAX]).enumerate() {
        if round >= STEPS.len() && survivors > RENEWED {
            break;
        }
        for end in [LeadershipLoss::Transfer, LeadershipLoss::Pause] {
            // 1. Create many leases that expire at the same moment, because a new leader restarts the TTLs of all
            // leases.
            let first = (1 + 2 * round as i64 + end as i64) * 10_000;
            let ids: Vec<i64> = (first..first + LEASES).collect();
            let before = cluster.leader_index().await;
            let client = cluster.members[before].client();
            for ids in ids.chunks(60) {
                let mut calls = JoinSet::new();
                for &id in ids {
                    let client = client.clone();
                    calls.spawn(async move {
                        grant(&client, id, TTL.as_secs() as i64).await.expect("granted");
                        // On a busy machine, the lease may expire before its key is written.
                        if let Err(status) = client.put_with_lease(format!("leased/{id}"), "", id).await {
                            assert_eq!(status.message(), "etcdserver: requested lease not found");
                        }
                    });
                }
                calls.join_all().await;
            }
            let (index, next) = ((before + 1) % 3, (before + 2) % 3);
            let witness = cluster.members[next].client();
            // On a slow machine, the first leases have expired already.
            let remaining = client.all_keys().await;
            let revision = remaining.header.expect("a header").revision;
            let mut watching = WatchSession::open(&witness, watch("leased/", "leased0", revision + 1)).await;
            watching.created().await;
            transfer_leadership(&cluster, before, index).await;

            // 2. Depose the leader while it revokes them.
            let mut ended = 0;
            while ended < remaining.kvs.len().min(step) {
                ended += watching.next().await.events.len();
            }
            match end {
                LeadershipLoss::Transfer => transfer_leadership(&cluster, index, next).await,
                LeadershipLoss::Pause => cluster.members[index].signal(Signal::SIGSTOP),
            }

            // 3. A lease that is renewed through the next leader survives, even when the old leader resumes.
            let others = [next, before].map(|index| cluster.members[index].client());
            let mut renewed: BTreeMap<i64, Instant> = BTreeMap::new();
            let mut alive = ids[ids.len() - RENEWED..].to_vec();
            for turn in 0..12 {
                let sent_at = Instant::now();
                let left = retry(async || renew(&others[turn % 2], &alive).await).await;
                let received_at = Instant::now();
                for (id, left) in alive.iter().zip(&left) {
                    let until = renewed.get(id).map(|renewed| *renewed + TTL);
                    let may_be_gone = until.is_none_or(|until| received_at >= until);
                    assert!(*left > 0 || may_be_gone, "{end:?} at {step}: lease {id}");
                }
                let living = alive.iter().zip(left).filter(|(_, left)| *left > 0);
                alive = living.map(|(id, _)| *id).collect();
                renewed.extend(alive.iter().map(|id| (*id, sent_at)));
                if turn == 2 {
                    cluster.members[index].signal(Signal::SIGCONT);
                }
                tokio::time::sleep(Duration::from_millis(30)).await;
            }
            survivors += alive.len();

            // 4. All leases expire once the keepalives stop.
            cluster.wait_until_ready().await;
            let all_gone = async || match witness.all_keys().await.kvs.len() {
                0 => Ok(()),
                left => Err(Status::unknown(format!("{left} are left"))),
            };
            retry(all_gone).await;
            cluster.wait_for_same_hash().await;
        }
    }
    assert!(survivors > RENEWED, "too few leases were renewed: {survivors}");
}
