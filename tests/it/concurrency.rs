//! The rules of the services Lock and Election, checked on the server under test and on real etcd.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use holdfast_tests::random::{self, Choices};
use holdfast_tests::requests;
use holdfast_tests::test_both_products;
use holdfast_tests::watch_session::{WatchSession, watch};
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::{Compare, LeaseTimeToLiveRequest, TxnRequest};
use proto::mvccpb::event::EventType;
use proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest,
};
use proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Code, Status};

/// After this time, a call that has not returned counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);
/// The time limit for a change on a busy host.
const TIMEOUT: Duration = Duration::from_secs(30);

async fn grant(client: &Client, id: i64) {
    client.grant_lease(id, 600).await.expect("granted");
}

/// Waits until a candidate has joined the queue.
async fn wait_for_key(client: &Client, key: &str) {
    retry(async || client.value_of(key).await.ok_or(Status::not_found(key))).await;
}

async fn lock(client: &Client, name: &str, lease: i64) -> Result<LockResponse, Status> {
    let name = name.to_owned().into();
    let response = client.lock.clone().lock(LockRequest { name, lease }).await?;
    Ok(response.into_inner())
}

async fn unlock(client: &Client, key: Bytes) -> i64 {
    let response = client.lock.clone().unlock(UnlockRequest { key }).await;
    response
        .expect("unlocked")
        .into_inner()
        .header
        .expect("a header")
        .revision
}

async fn campaign(client: &Client, lease: i64, value: &str) -> Result<CampaignResponse, Status> {
    let request = CampaignRequest {
        name: "e".into(),
        lease,
        value: value.to_owned().into(),
    };
    Ok(client.election.clone().campaign(request).await?.into_inner())
}

async fn leader(client: &Client) -> Result<LeaderResponse, Status> {
    let request = LeaderRequest { name: "e".into() };
    Ok(client.election.clone().leader(request).await?.into_inner())
}

async fn proclaim(client: &Client, leader: Option<LeaderKey>, value: &str) -> Result<i64, Status> {
    let request = ProclaimRequest {
        leader,
        value: value.to_owned().into(),
    };
    let response = client.election.clone().proclaim(request).await?.into_inner();
    Ok(response.header.expect("a header").revision)
}

async fn resign(client: &Client, leader: Option<LeaderKey>) -> Result<i64, Status> {
    let response = client.election.clone().resign(ResignRequest { leader }).await?;
    Ok(response.into_inner().header.expect("a header").revision)
}

fn assert_unknown<T: std::fmt::Debug>(result: Result<T, Status>, text: &str) {
    let status = result.expect_err("an error");
    assert_eq!((status.code(), status.message()), (Code::Unknown, text));
}

/// [LO-1], [LO-2], [LO-3], [LO-4], [LO-5], [EL-6]
async fn lock_is_granted_in_fifo_order(product: Product) {
    let fixture = match product {
        Product::Holdfast => PRODUCTION,
        Product::Etcd(_) => PRODUCTION.without_auth("etcd would keep a cancelled call's key"),
    };
    let member = fixture.start(product).await;
    let client = member.client();
    for lease in [0x1f, 0x2f, 0x3f, -0x4f] {
        grant(&client, lease).await;
    }
    let first = lock(&client, "l", 0x1f).await.expect("free");
    assert_eq!(first.key, "l/1f", "{product:?}");
    assert_eq!(first.header.expect("a header").revision, 2, "{product:?}");
    let again = lock(&client, "l", 0x1f).await.expect("the lock");
    assert_eq!(again.key, "l/1f", "{product:?}");
    assert_eq!(again.header.expect("a header").revision, 2, "{product:?}");

    let second = tokio::spawn({
        let client = member.client();
        async move { lock(&client, "l", 0x2f).await }
    });
    wait_for_key(&client, "l/2f").await;
    // A client that cancels its call leaves the queue.
    tokio::select! {
        response = lock(&client, "l", -0x4f) => panic!("{product:?}: {response:?}"),
        () = async {
            wait_for_key(&client, "l/-4f").await;
            // etcd deletes the key only if the call has begun to wait.
            tokio::time::sleep(BLOCKED_AFTER).await;
        } => {}
    }
    let left = timeout(TIMEOUT, async {
        while client.all_keys().await.kvs.len() > 2 {
            tokio::time::sleep(BLOCKED_AFTER / 10).await;
        }
    });
    assert!(left.await.is_ok(), "{product:?}: the key still exists");
    let keys = client.all_keys().await.kvs;
    let keys: Vec<&Bytes> = keys.iter().map(|pair| &pair.key).collect();
    assert_eq!(keys, ["l/1f", "l/2f"], "{product:?}");
    let third = tokio::spawn({
        let client = member.client();
        async move { lock(&client, "l", 0x3f).await }
    });
    tokio::time::sleep(BLOCKED_AFTER).await;
    assert!(!second.is_finished() && !third.is_finished(), "{product:?}");
    unlock(&client, first.key).await;
    let second = second.await.expect("no panic").expect("the lock");
    assert_eq!(second.key, "l/2f", "{product:?}");
    tokio::time::sleep(BLOCKED_AFTER).await;
    assert!(!third.is_finished(), "{product:?}");
    unlock(&client, second.key).await;
    let third = third.await.expect("no panic").expect("the lock");
    assert_eq!(third.key, "l/3f", "{product:?}");
    let revision = unlock(&client, third.key.clone()).await;
    assert_eq!(
        unlock(&client, third.key).await,
        revision,
        "{product:?}: the key was already deleted"
    );

    let own = lock(&client, "own", 0).await.expect("free");
    let id = std::str::from_utf8(&own.key[4..]).expect("text");
    let id = i64::from_str_radix(id, 16).expect("hexadecimal");
    let request = LeaseTimeToLiveRequest { id, keys: true };
    let lease = client
        .lease
        .clone()
        .lease_time_to_live(request)
        .await
        .expect("a response")
        .into_inner();
    assert_eq!((lease.granted_ttl, lease.keys), (60, vec![own.key]), "{product:?}");
    let text = "etcdserver: requested lease not found";
    assert_unknown(lock(&client, "x", 99).await, text);
}
test_both_products!(lock_is_granted_in_fifo_order);

/// [LO-3]: a client whose key is deleted while it waits does not get the lock.
async fn waiter_with_deleted_key_does_not_get_the_lock(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    grant(&client, 1).await;
    grant(&client, 2).await;
    let first = lock(&client, "l", 1).await.expect("free");
    let second = tokio::spawn({
        let client = member.client();
        async move { lock(&client, "l", 2).await }
    });
    wait_for_key(&client, "l/2").await;
    unlock(&client, "l/2".into()).await;
    unlock(&client, first.key).await;
    let lost = second.await.expect("no panic");
    assert_unknown(lost, "mutex: session is expired");
}
test_both_products!(waiter_with_deleted_key_does_not_get_the_lock);

/// [E7] If a waiter's key is deleted, a later key of the same lease gets its own place in the queue and does not
/// replace the deleted key. etcd would grant both locks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_waiter_whose_key_was_deleted_fails_even_if_the_key_is_recreated() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let client = member.client();
    for lease in [1, 2, 3] {
        grant(&client, lease).await;
    }
    let begin = |lease: i64| {
        let client = member.client();
        tokio::spawn(async move { lock(&client, "l", lease).await })
    };
    let queued = async |keys: usize| {
        while client.all_keys().await.kvs.len() < keys {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let first = lock(&client, "l", 1).await.expect("free");
    let lost = begin(2);
    queued(2).await;
    unlock(&client, "l/2".into()).await;
    let second = begin(3);
    queued(2).await;
    let third = begin(2);
    queued(3).await;
    unlock(&client, first.key).await;
    assert_unknown(lost.await.expect("no panic"), "mutex: session is expired");
    let second = second.await.expect("no panic").expect("the lock");
    assert!(!third.is_finished());
    unlock(&client, second.key).await;
    let third = third.await.expect("no panic").expect("the lock");
    assert_eq!(third.key, "l/2");
}

/// The owner of the lock from each revision on.
type Owners = BTreeMap<i64, Option<Bytes>>;

/// Reads the owners of the lock and the writes under it from the whole history, with their revisions.
async fn owners_and_writes(client: &Client) -> (Owners, Vec<(i64, Bytes)>) {
    let last = client
        .put("end", "")
        .await
        .expect("a put")
        .header
        .expect("a header")
        .revision;
    let mut watching = WatchSession::open(client, watch("\0", "\0", 2)).await;
    watching.created().await;
    let (mut owners, mut writes) = (Owners::new(), Vec::new());
    let mut queue: BTreeMap<i64, Bytes> = BTreeMap::new();
    loop {
        for event in watching.next().await.events {
            let pair = event.kv.as_ref().expect("a pair");
            let at = pair.mod_revision;
            match (&pair.key[..], event.r#type()) {
                (b"end", _) if at == last => return (owners, writes),
                (b"data", _) => writes.push((at, pair.value.clone())),
                (_, EventType::Put) => drop(queue.insert(at, pair.key.clone())),
                (_, EventType::Delete) => queue.retain(|_, key| *key != pair.key),
            }
            owners.insert(at, queue.values().next().cloned());
        }
    }
}

fn owner_at(owners: &Owners, revision: i64) -> Option<&Bytes> {
    let (_, owner) = owners.range(..=revision).next_back()?;
    owner.as_ref()
}

/// [E7] Leases expire while their clients wait for a lock, or sleep while they hold it. A granted lock is held at the
/// revision of its response. A write on the condition that the lock's key exists succeeds only for the holder.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn fenced_write_succeeds_only_for_the_lock_holder() {
    const CLIENTS: i64 = 8;
    const ROUNDS: i64 = 6;
    let member = PRODUCTION.start(Product::subject()).await;
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        let client = member.client();
        clients.spawn(async move {
            let mut rng = random::generator(number as u64);
            let mut granted = Vec::new();
            let (mut expired, mut late) = (0, 0);
            for round in 0..ROUNDS {
                let lease = 1 + number * ROUNDS + round;
                let (id, ttl) = (lease, rng.i64(1..=3));
                let granted_lease = client.grant_lease(id, ttl).await;
                granted_lease.expect("granted");
                let Ok(response) = lock(&client, "l", lease).await else {
                    expired += 1;
                    continue;
                };
                let key = response.key;
                granted.push((response.header.expect("a header").revision, key.clone()));
                let pause = rng.pick(&[0, 0, 0, 100, 500, 3500]);
                tokio::time::sleep(Duration::from_millis(pause)).await;
                if write_if_lock_held(&client, &key).await {
                    unlock(&client, key).await;
                } else {
                    late += 1;
                }
            }
            (granted, expired, late)
        });
    }
    let (mut granted, mut expired, mut late) = (Vec::new(), 0, 0);
    for (of_one, expired_there, late_there) in clients.join_all().await {
        granted.extend(of_one);
        expired += expired_there;
        late += late_there;
    }
    let (owners, writes) = owners_and_writes(&member.client()).await;
    for (revision, key) in &granted {
        assert_eq!(owner_at(&owners, *revision), Some(key), "granted at {revision}");
    }
    for (revision, key) in &writes {
        assert_eq!(owner_at(&owners, revision - 1), Some(key), "written at {revision}");
    }
    let counts = (writes.len(), expired, late);
    assert!(counts.0 > 0 && counts.1 > 0 && counts.2 > 0, "{counts:?}");
}

/// Writes on the condition that the lock's key still exists, unchanged since the lock was granted.
async fn write_if_lock_held(client: &Client, key: &Bytes) -> bool {
    let get = requests::get(key.clone());
    let found = client.range(get).await.expect("a range").kvs;
    let Some(pair) = found.first() else {
        return false;
    };
    let is_there = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(pair.create_revision)),
    };

    let txn = TxnRequest {
        compare: vec![is_there],
        success: vec![requests::op_put("data", key.clone())],
        failure: Vec::new(),
    };
    let response = client.txn(txn).await.expect("a transaction");
    response.succeeded
}

/// [EL-1], [EL-2], [EL-3], [EL-4], [EL-6]
async fn an_election_has_one_leader_at_a_time(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    grant(&client, 0x1f).await;
    grant(&client, 0x2f).await;
    assert_unknown(leader(&client).await, "election: no leader");
    let won = campaign(&client, 0x1f, "one").await.expect("elected");
    let own = won.leader.clone().expect("a key");
    assert_eq!(won.header.expect("a header").revision, 2, "{product:?}");
    assert_eq!(
        (own.rev, own.lease, &own.key[..]),
        (2, 0x1f, &b"e/1f"[..]),
        "{product:?}"
    );
    assert_eq!(own.name, "e", "{product:?}");
    // Campaigning again with another value proclaims that value.
    let again = campaign(&client, 0x1f, "uno").await.expect("still the leader");
    assert_eq!(again.header.expect("a header").revision, 2, "{product:?}");
    let response = leader(&client).await.expect("a leader").kv.expect("a pair");
    assert_eq!(
        (response.value, response.create_revision),
        ("uno".into(), 2),
        "{product:?}"
    );

    let second = tokio::spawn({
        let client = member.client();
        async move { campaign(&client, 0x2f, "two").await }
    });
    wait_for_key(&client, "e/2f").await;
    assert!(!second.is_finished(), "{product:?}");
    assert_eq!(
        proclaim(&client, Some(own.clone()), "still").await.expect("proclaimed"),
        5
    );
    let stranger = LeaderKey { rev: 1, ..own.clone() };
    let refused = proclaim(&client, Some(stranger.clone()), "no").await;
    assert_unknown(refused, "election: not leader");
    let missing = "\"leader\" field must be provided";
    assert_unknown(proclaim(&client, None, "no").await, missing);
    assert_unknown(resign(&client, None).await, missing);
    assert_eq!(
        resign(&client, Some(stranger)).await.expect("no effect"),
        5,
        "{product:?}"
    );
    assert!(!second.is_finished(), "{product:?}");
    assert_eq!(resign(&client, Some(own)).await.expect("resigned"), 6, "{product:?}");
    let second = second.await.expect("no panic").expect("the lock");
    assert_eq!(second.leader.expect("a key").key, "e/2f", "{product:?}");
    let response = leader(&client).await.expect("a leader").kv.expect("a pair");
    assert_eq!(response.value, "two", "{product:?}");
    assert_unknown(
        campaign(&client, 99, "x").await,
        "etcdserver: requested lease not found",
    );
}
test_both_products!(an_election_has_one_leader_at_a_time);

/// [EL-5]
async fn an_observer_sees_every_leader(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    grant(&client, 1).await;
    grant(&client, 2).await;
    let observing = tokio::spawn({
        let client = member.client();
        async move {
            let request = LeaderRequest { name: "e".into() };
            let stream = client.election.clone().observe(request).await;
            stream.expect("a stream").into_inner()
        }
    });
    tokio::time::sleep(BLOCKED_AFTER).await;
    let first = campaign(&client, 1, "one").await.expect("elected").leader;
    let mut observed = observing.await.expect("no panic");
    let mut next = async || {
        let response = timeout(Duration::from_secs(20), observed.message())
            .await
            .expect("in time")
            .expect("no error")
            .expect("the stream is open");
        let kv = response.kv.expect("a pair");
        let value = String::from_utf8(kv.value.to_vec()).expect("text");
        (value, response.header.expect("a header").revision)
    };
    assert_eq!(next().await, ("one".to_owned(), 2), "{product:?}");
    proclaim(&client, first.clone(), "uno").await.expect("the leader");
    assert_eq!(next().await, ("uno".to_owned(), 3), "{product:?}");
    resign(&client, first).await.expect("resigned");
    tokio::time::sleep(BLOCKED_AFTER).await;
    campaign(&client, 2, "two").await.expect("elected");
    assert_eq!(next().await, ("two".to_owned(), 5), "{product:?}");
}
test_both_products!(an_observer_sees_every_leader);

/// [EL-1] etcd would elect the second candidate together with the third.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn campaign_fails_if_its_key_is_gone() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let client = member.client();
    for lease in [1, 2, 3] {
        grant(&client, lease).await;
    }
    let begin = |lease: i64| {
        let client = member.client();
        tokio::spawn(async move { campaign(&client, lease, "value").await })
    };
    campaign(&client, 1, "value").await.expect("elected");
    let second = begin(2);
    wait_for_key(&client, "e/2").await;
    let third = begin(3);
    wait_for_key(&client, "e/3").await;
    client.revoke_lease(2).await.expect("revoked");
    client.revoke_lease(1).await.expect("revoked");
    assert_unknown(second.await.expect("no panic"), "election: session is expired");
    third.await.expect("no panic").expect("elected");
}
