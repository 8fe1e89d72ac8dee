//! The rules of leases, checked on the server under test and on real etcd.

use std::time::Duration;

use holdfast_tests::assertions::assert_error;
use holdfast_tests::client::Client;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::http::request;
use holdfast_tests::member::{Product, both_products};
use holdfast_tests::test_both_products;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;
use proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming};

/// The minimum TTL with the default election timeout.
const TTL_MIN: i64 = 2;
/// The time limit for a lease to expire: the TTL, plus the half second between expiry checks, plus a margin for a slow
/// machine.
const EXPIRY_SECONDS_MAX: u64 = 40;

async fn revoke(client: &Client, id: i64) -> Result<i64, Status> {
    let response = client.revoke_lease(id).await?;
    Ok(response.header.expect("a header").revision)
}

async fn time_to_live(client: &Client, id: i64) -> LeaseTimeToLiveResponse {
    let request = LeaseTimeToLiveRequest { id, keys: true };
    let response = client.lease.clone().lease_time_to_live(request).await;
    response.expect("a response").into_inner()
}

async fn leases(client: &Client) -> Vec<i64> {
    let response = client.lease.clone().lease_leases(LeaseLeasesRequest {}).await;
    let leases = response.expect("a response").into_inner().leases;
    leases.into_iter().map(|lease| lease.id).collect()
}

async fn keys(client: &Client) -> Vec<String> {
    let text = |key: &[u8]| String::from_utf8(key.to_vec()).expect("text");
    let found = client.all_keys().await.kvs;
    found.iter().map(|pair| text(&pair.key)).collect()
}

/// A keepalive stream and its responses.
struct KeepAliveStream {
    requests: mpsc::UnboundedSender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
}

impl KeepAliveStream {
    /// Opens the stream with a first keepalive: etcd sends nothing, not even headers, before the first response.
    async fn open(client: &Client, first: i64) -> KeepAliveStream {
        let (requests, receiver) = mpsc::unbounded_channel();
        let first = LeaseKeepAliveRequest { id: first };
        requests.send(first).expect("the receiver is here");
        let stream = UnboundedReceiverStream::new(receiver);
        let responses = client.lease.clone().lease_keep_alive(stream).await;
        KeepAliveStream {
            requests,
            responses: responses.expect("a stream").into_inner(),
        }
    }

    fn send(&self, id: i64) {
        self.requests
            .send(LeaseKeepAliveRequest { id })
            .expect("the stream is open");
    }

    async fn next_response(&mut self) -> LeaseKeepAliveResponse {
        self.responses
            .message()
            .await
            .expect("no error")
            .expect("the stream is open")
    }
}

/// [LE-1], [LE-2], [LE-10]
async fn grant_validates_id_and_ttl(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    let granted = client.grant_lease(77, 100).await.expect("granted");
    assert_eq!((granted.id, granted.ttl), (77, 100), "{product:?}");
    let header = granted.header.expect("a header");
    assert_eq!(header.revision, 1, "{product:?}: a lease creates no revision");
    assert_error(
        client.grant_lease(77, 100).await,
        Code::FailedPrecondition,
        "etcdserver: lease already exists",
    );
    assert_error(
        client.grant_lease(78, 9_000_000_001).await,
        Code::OutOfRange,
        "etcdserver: too large lease TTL",
    );
    let longest = client.grant_lease(78, 9_000_000_000).await.expect("granted");
    assert_eq!(longest.ttl, 9_000_000_000, "{product:?}");
    for ttl in [0, -5, TTL_MIN] {
        let chosen = client.grant_lease(0, ttl).await.expect("granted");
        assert!(chosen.id > 0, "{product:?}: {}", chosen.id);
        assert_eq!(chosen.ttl, TTL_MIN, "{product:?}");
    }
    let negative = client.grant_lease(-4, 60).await.expect("granted");
    assert_eq!(negative.id, -4, "{product:?}");
}
test_both_products!(grant_validates_id_and_ttl);

/// [LE-3], [KV-5], [KV-23]
async fn a_revocation_deletes_the_keys_in_one_revision(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    assert_error(
        revoke(&client, 5).await,
        Code::NotFound,
        "etcdserver: requested lease not found",
    );
    assert_error(
        client.put_with_lease("k", "", 5).await,
        Code::NotFound,
        "etcdserver: requested lease not found",
    );
    client.grant_lease(5, 100).await.expect("granted");
    assert_eq!(revoke(&client, 5).await.expect("revoked"), 1, "{product:?}");
    client.grant_lease(5, 100).await.expect("granted");
    for key in ["b", "a", "c"] {
        client.put_with_lease(key, "", 5).await.expect("a put");
    }
    client.put("c", "without").await.expect("a put");
    let before = client
        .put("d", "")
        .await
        .expect("a put")
        .header
        .expect("a header")
        .revision;
    let after = revoke(&client, 5).await.expect("revoked");
    assert_eq!(after, before + 1, "{product:?}");
    assert_eq!(keys(&client).await, ["c", "d"], "{product:?}");
    assert!(leases(&client).await.is_empty(), "{product:?}");
}
test_both_products!(a_revocation_deletes_the_keys_in_one_revision);

/// [LE-6], [LE-7], [LE-8]
async fn time_to_live_reports_remaining_ttl_and_keys(product: Product) {
    let member = PRODUCTION
        .single_member("only the leader lists leases by expiry")
        .start(product)
        .await;
    let client = member.client();
    let unknown = time_to_live(&client, 5).await;
    assert_eq!((unknown.ttl, unknown.granted_ttl), (-1, 0), "{product:?}");
    assert_eq!(unknown.id, 5, "{product:?}");
    for (id, ttl) in [(1, 300), (2, 100), (3, 200)] {
        client.grant_lease(id, ttl).await.expect("granted");
    }
    client.put_with_lease("a", "", 2).await.expect("a put");
    client.put_with_lease("b", "", 2).await.expect("a put");
    let mut reported = time_to_live(&client, 2).await;
    assert!((40..100).contains(&reported.ttl), "{product:?}: {}", reported.ttl);
    assert_eq!(reported.granted_ttl, 100, "{product:?}");
    reported.keys.sort();
    assert_eq!(reported.keys, ["a", "b"], "{product:?}");
    assert_eq!(reported.header.expect("a header").revision, 3, "{product:?}");
    assert_eq!(leases(&client).await, [2, 3, 1], "{product:?}");
}
test_both_products!(time_to_live_reports_remaining_ttl_and_keys);

/// [LE-5]
async fn keepalive_responds_in_order_and_ends_on_half_close(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    client.grant_lease(1, 50).await.expect("granted");
    client.grant_lease(2, 60).await.expect("granted");
    client.put("a", "").await.expect("a put");
    let mut renewals = KeepAliveStream::open(&client, 2).await;
    for id in [9, 1, 2] {
        renewals.send(id);
    }
    let mut reported = Vec::new();
    for _ in 0..4 {
        let response = renewals.next_response().await;
        assert_eq!(response.header.expect("a header").revision, 2, "{product:?}");
        reported.push((response.id, response.ttl));
    }
    assert_eq!(reported, [(2, 60), (9, 0), (1, 50), (2, 60)], "{product:?}");
    drop(renewals.requests);
    let end = renewals.responses.message().await.expect("no error");
    assert_eq!(end, None, "{product:?}");
}
test_both_products!(keepalive_responds_in_order_and_ends_on_half_close);

/// [LE-4], [LE-5]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leases_expire_in_order_unless_renewed() {
    for product in both_products() {
        let member = PRODUCTION.start(product).await;
        let client = member.client();
        for (id, ttl) in [(1, 9), (2, 3), (3, 6), (4, 4)] {
            client.grant_lease(id, ttl).await.expect("granted");
            client.put_with_lease(format!("key-{id}"), "", id).await.expect("a put");
        }
        let mut renewals = KeepAliveStream::open(&client, 4).await;
        assert_eq!(renewals.next_response().await.ttl, 4, "{product:?}");
        let started = tokio::time::Instant::now();
        let mut ended: Vec<i64> = Vec::new();
        while ended.len() < 3 {
            assert!(started.elapsed() < Duration::from_secs(EXPIRY_SECONDS_MAX), "{ended:?}");
            renewals.send(4);
            assert_eq!(renewals.next_response().await.ttl, 4, "{product:?}");
            tokio::time::sleep(Duration::from_millis(200)).await;
            let left = keys(&client).await;
            let gone: Vec<i64> = [1, 2, 3]
                .into_iter()
                .filter(|id| !ended.contains(id) && !left.contains(&format!("key-{id}")))
                .collect();
            ended.extend(gone);
        }
        assert_eq!(ended, [2, 3, 1], "{product:?}");
        assert_eq!(keys(&client).await, ["key-4"], "{product:?}");
        // Each change created one revision: four puts and three expired leases.
        let revision = client.all_keys().await.header.expect("a header").revision;
        assert_eq!(revision, 8, "{product:?}");
        let reported = time_to_live(&client, 1).await;
        assert_eq!(reported.ttl, -1, "{product:?}");
        renewals.send(1);
        assert_eq!(renewals.next_response().await.ttl, 0, "{product:?}");
    }
}

/// A new leader adds the election timeout to existing leases, but not to leases that it grants itself. [LE-11]
async fn election_timeout_is_not_added_to_ttl_of_lease_granted_by_current_leader(product: Product) {
    let flags = ["--heartbeat-interval=100", "--election-timeout=3000"];
    let member = PRODUCTION.start_with(product, &flags).await;
    let client = member.client();
    client.grant_lease(1, 20).await.expect("granted");
    let reported = time_to_live(&client, 1).await;
    assert!(reported.ttl <= 20, "{product:?}: {}", reported.ttl);
}
test_both_products!(election_timeout_is_not_added_to_ttl_of_lease_granted_by_current_leader);

/// [LE-11], [LE-13]: after a restart, every lease has its full TTL again, and still expires.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leases_survive_restart_and_still_expire() {
    for product in both_products() {
        let member = PRODUCTION
            .single_member("the leases must come from the disk")
            .start(product)
            .await;
        let client = member.client();
        client.grant_lease(1, 5).await.expect("granted");
        client.grant_lease(2, 1000).await.expect("granted");
        client.put_with_lease("short", "", 1).await.expect("a put");
        client.put_with_lease("long", "", 2).await.expect("a put");
        let dir = member.kill();
        let member = PRODUCTION.start_on(product, dir, &[]).await;
        let client = member.client();
        assert_eq!(keys(&client).await, ["long", "short"], "{product:?}");
        let reported = time_to_live(&client, 2).await;
        assert_eq!(reported.granted_ttl, 1000, "{product:?}");
        assert!(reported.ttl > 900, "{product:?}: {}", reported.ttl);
        assert_eq!(reported.keys, ["long"], "{product:?}");
        let started = tokio::time::Instant::now();
        while keys(&client).await.len() > 1 {
            assert!(started.elapsed() < Duration::from_secs(EXPIRY_SECONDS_MAX));
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(leases(&client).await, [2], "{product:?}");
    }
}

/// [LE-13]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn leases_survive_migration_to_and_from_etcd() {
    require!(EtcdVersion::reference());
    let ours = Product::Holdfast;
    let theirs = Product::reference();
    for (from, to) in [(ours, theirs), (theirs, ours)] {
        let member = PRODUCTION
            .single_member("the leases must come from the disk")
            .start(from)
            .await;
        let client = member.client();
        client.grant_lease(3, 600).await.expect("granted");
        client.grant_lease(4, 2).await.expect("granted");
        client.put_with_lease("a", "", 3).await.expect("a put");
        client.put_with_lease("b", "", 4).await.expect("a put");
        member.lower_for_reference_etcd().await;
        let dir = member.stop();
        let member = PRODUCTION.start_on(to, dir, &[]).await;
        let client = member.client();
        let reported = time_to_live(&client, 3).await;
        assert_eq!((reported.granted_ttl, reported.keys.len()), (600, 1), "{to:?}");
        let started = tokio::time::Instant::now();
        while keys(&client).await != ["a"] {
            assert!(started.elapsed() < Duration::from_secs(EXPIRY_SECONDS_MAX), "{to:?}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        revoke(&client, 3).await.expect("revoked");
        assert!(keys(&client).await.is_empty(), "{to:?}");
    }
}

/// A hundred thousand leases cost only memory: no timer, no thread, and no work while they are alive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn hundred_thousand_idle_leases_use_little_cpu() {
    const LEASES: i64 = 100_000;
    const CONCURRENCY: i64 = 200;
    let member = PRODUCTION
        .single_member("the test measures the leader's CPU time")
        .start(Product::subject())
        .await;
    let client = member.client();
    let run_batch = async |first: i64, ttl: Option<i64>| {
        let mut calls = tokio::task::JoinSet::new();
        for id in first..first + CONCURRENCY {
            let client = client.clone();
            calls.spawn(async move {
                match ttl {
                    Some(ttl) => drop(client.grant_lease(id, ttl).await.expect("granted")),
                    None => drop(revoke(&client, id).await.expect("revoked")),
                }
            });
        }
        while let Some(done) = calls.join_next().await {
            done.expect("no panic");
        }
    };
    for first in (1..LEASES).step_by(CONCURRENCY as usize) {
        run_batch(first, Some(3600)).await;
    }
    assert_eq!(leases(&client).await.len(), LEASES as usize);
    let before = member.cpu_time();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let idle = member.cpu_time() - before;
    assert!(
        idle < Duration::from_secs(1),
        "idle leases used {idle:?} of CPU time in two seconds"
    );
    for first in (1..LEASES / 10).step_by(CONCURRENCY as usize) {
        run_batch(first, None).await;
    }
    assert_eq!(leases(&client).await.len(), (LEASES - LEASES / 10) as usize);
}

async fn lease_metrics_count_operations(product: Product) {
    let member = PRODUCTION
        .single_member("only the leader counts renewals and expiries")
        .start(product)
        .await;
    let client = member.client();
    client.grant_lease(1, 100).await.expect("granted");
    client.grant_lease(2, 2).await.expect("granted");
    client.grant_lease(3, 5).await.expect("granted");
    revoke(&client, 3).await.expect("revoked");
    let mut renewals = KeepAliveStream::open(&client, 1).await;
    renewals.next_response().await;
    let started = tokio::time::Instant::now();
    while leases(&client).await.len() > 1 {
        assert!(
            started.elapsed() < Duration::from_secs(EXPIRY_SECONDS_MAX),
            "{product:?}"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let metrics = request("GET", &member.endpoint(), "/metrics").body;
    for line in [
        "etcd_debugging_lease_granted_total 3",
        "etcd_debugging_lease_revoked_total 2",
        "etcd_debugging_lease_renewed_total 1",
        "etcd_debugging_server_lease_expired_total 1",
        "etcd_debugging_lease_ttl_total_bucket{le=\"2\"} 1",
        "etcd_debugging_lease_ttl_total_count 3",
    ] {
        assert!(metrics.lines().any(|other| other == line), "{product:?}: no {line}");
    }
}
test_both_products!(lease_metrics_count_operations);

/// Such a list comes from the key index and the leases in memory, and reads only the records of replaced values.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_of_keys_has_the_leases_of_its_revision() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let client = member.client();
    client.grant_lease(7, 600).await.expect("a lease");
    let mut revisions = Vec::new();
    for (key, lease) in [("k/a", 7), ("k/b", 0), ("k/c", 7), ("k/a", 0), ("k/b", 7)] {
        let put = client.put_with_lease(key, "value", lease).await.expect("a put");
        revisions.push(put.header.expect("a header").revision);
    }
    for revision in revisions {
        let list = async |keys_only| {
            let mut request = holdfast_tests::requests::range("k/", "k0");
            (request.revision, request.keys_only) = (revision, keys_only);
            client.range(request).await.expect("a list").kvs
        };
        let mut expected = list(false).await;
        expected.iter_mut().for_each(|pair| pair.value.clear());
        assert_eq!(list(true).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_lease_expires_on_a_member_that_a_teardown_has_hidden() {
    let fixture = PRODUCTION.single_member("only the leader revokes leases");
    let mut member = fixture.start(Product::Holdfast).await;
    member.terminate_async().await;
    member.add_environment(&[("HOLDFAST_KEEP_LEASES", "1")]);
    member.restart().await;

    let client = member.client();
    let request = proto::etcdserverpb::LeaseGrantRequest { ttl: TTL_MIN, id: 7 };
    client.lease.clone().lease_grant(request).await.expect("granted");
    tokio::time::sleep(Duration::from_secs(2 * TTL_MIN.unsigned_abs())).await;
    assert_eq!(leases(&client).await, [7]);
}
