//! Features besides the saturated calls, each on a store with 100,000 keys and as many past versions.

use std::time::{Duration, Instant};

use holdfast_tests::client::Client;
use holdfast_tests::cluster::Cluster;
use holdfast_tests::member::Product;
use holdfast_tests::requests;
use holdfast_tests::watch_session::{WatchSession, watch};
use proto::authpb::Permission;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest, CompactionRequest,
    LeaseTimeToLiveRequest, RangeRequest, SnapshotRequest,
};
use proto::v3lockpb::{LockRequest, UnlockRequest};
use tokio::task::JoinSet;

use crate::measurement::{self, Measurement};
use crate::{Options, PLAINTEXT, bulk, products};

const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 100;
const STREAMS: u64 = 5_000;
const PAGE_KEYS: i64 = 500;
const WAITERS: u64 = 500;
const PERMISSIONS: u64 = 1_000;
const LEASED_KEYS: u64 = 20_000;
const LEASE: i64 = 1;
const CALL_TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Clone, Copy)]
enum Feature {
    ResumedKeys,
    ResumedPrefixes,
    KeysOnly,
    OldPages,
    Lock,
    Grants,
    LeaseKeys,
    Hash,
    Snapshot,
    Newest,
    Replay,
    Connect,
    Revoke,
    Compaction,
    LargePut,
}

/// The last two remove the history and fill the store, which would change the others.
const FEATURES: [(&str, Feature); 15] = [
    ("5,000 streams resume, a key each", Feature::ResumedKeys),
    ("5,000 streams resume, a prefix each", Feature::ResumedPrefixes),
    ("list of 100,000, keys only", Feature::KeysOnly),
    ("100,000 in pages, at an old revision", Feature::OldPages),
    ("500 clients queue for a lock", Feature::Lock),
    ("1,000 grants to one role", Feature::Grants),
    ("time to live, with 20,000 keys", Feature::LeaseKeys),
    ("hash of the history", Feature::Hash),
    ("snapshot", Feature::Snapshot),
    ("newest 10 of 100,000", Feature::Newest),
    ("100,000 past events to one watcher", Feature::Replay),
    ("connect and get", Feature::Connect),
    ("attach 1,000 keys and revoke", Feature::Revoke),
    ("write 100,000 and compact", Feature::Compaction),
    ("put 1 MB", Feature::LargePut),
];

/// A filled cluster.
struct Store {
    cluster: Cluster,
    client: Client,
    /// The revision before the second version of each key.
    old_revision: i64,
}

pub(crate) async fn run(options: &Options) {
    for (size, title) in [(1, "features on one member"), (3, "features on three members")] {
        let is_selected = |(name, _): &&(&str, Feature)| format!("{title}: {name}").contains(&options.only);
        let features = Vec::from_iter(FEATURES.iter().filter(is_selected));
        if features.is_empty() {
            continue;
        }

        let mut stores = Vec::new();
        for product in products() {
            stores.push(Store::fill(product, size).await);
        }
        measurement::print_header(title);
        for (name, feature) in features {
            let mut measured = [Measurement::default(), Measurement::default()];
            for round in 0..options.rounds {
                for which in [round % 2, (round + 1) % 2] {
                    let store = &stores[which];
                    let repeat = async |end| store.repeat(*feature, end).await;
                    measured[which]
                        .add(&store.cluster.members, options.seconds, repeat)
                        .await;
                }
            }
            measurement::print_load(name, &mut measured);
        }
    }
}

/// Writes keys, each with its lease, in transactions.
async fn put_all(client: &Client, keys: impl Iterator<Item = (String, i64)>) {
    for batch in Vec::from_iter(keys).chunks(100) {
        let put = |(key, lease): &(String, i64)| {
            let mut put = requests::put(key.clone(), "value");
            put.lease = *lease;
            requests::op(proto::etcdserverpb::request_op::Request::RequestPut(put))
        };
        let txn = requests::txn(batch.iter().map(put).collect());
        client.txn(txn).await.expect("a transaction");
    }
}

impl Store {
    async fn fill(product: Product, size: usize) -> Store {
        let flags = ["--quota-backend-bytes=17179869184", "--log-level=error"];
        let fixture = PLAINTEXT.with_size(size, "replication adds to the cost of some features");
        let cluster = fixture.cluster(&vec![product; size], &flags).await;
        let member = cluster.leader().await;
        let client = Client::with_timeout(&member.url(), CALL_TIMEOUT);

        bulk::fill(member, KEYS, KEYS, VALUE_BYTES).await;
        let old_revision = client.status().await.header.expect("a header").revision;
        bulk::fill(member, KEYS, KEYS, VALUE_BYTES).await;

        client.grant_lease(LEASE, 86_400).await.expect("a lease");
        let leased = (0..LEASED_KEYS).map(|number| (format!("/leased/{number}"), LEASE));
        // The change of its own key shows that a stream has caught up.
        let watched = (0..STREAMS).map(|number| (format!("/clients/{number}/key"), 0));
        put_all(&client, leased.chain(watched)).await;
        Store {
            cluster,
            client,
            old_revision,
        }
    }

    /// Uses the feature at least once, and returns the duration of each use.
    #[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
    async fn repeat(&self, feature: Feature, end: Instant) -> Vec<Duration> {
        let mut durations = Vec::new();
        while durations.is_empty() || Instant::now() < end {
            let started = Instant::now();
            self.execute(feature).await;
            durations.push(started.elapsed());
        }
        durations
    }

    async fn execute(&self, feature: Feature) {
        let mut client = self.client.clone();
        let pods = requests::range("/registry/", "/registry0");
        match feature {
            Feature::ResumedKeys => {
                self.resume(|directory| (format!("{directory}/key"), String::new()))
                    .await;
            }
            Feature::ResumedPrefixes => {
                self.resume(|directory| (format!("{directory}/"), format!("{directory}0")))
                    .await;
            }
            Feature::KeysOnly => {
                let listed = client
                    .range(RangeRequest {
                        keys_only: true,
                        ..pods
                    })
                    .await;
                assert_eq!(listed.expect("a list").kvs.len() as u64, KEYS);
            }
            Feature::OldPages => self.read_old_pages(pods).await,
            Feature::Lock => self.queue_for_lock().await,
            Feature::Grants => self.grant_to_role().await,
            Feature::LeaseKeys => {
                let request = LeaseTimeToLiveRequest { id: LEASE, keys: true };
                let response = client.lease.lease_time_to_live(request).await.expect("a response");
                assert_eq!(response.get_ref().keys.len() as u64, LEASED_KEYS);
            }
            Feature::Hash => assert_ne!(client.hash_kv(0).await.hash, 0),
            Feature::Snapshot => {
                let mut chunks = client.maintenance.snapshot(SnapshotRequest {}).await.expect("a stream");
                while chunks.get_mut().message().await.expect("a chunk").is_some() {}
            }
            Feature::Newest => {
                let request = RangeRequest {
                    sort_order: SortOrder::Descend.into(),
                    sort_target: SortTarget::Mod.into(),
                    limit: 10,
                    ..pods
                };
                assert_eq!(client.range(request).await.expect("a list").kvs.len(), 10);
            }
            Feature::Replay => {
                let mut session =
                    WatchSession::open(&client, watch("/registry/", "/registry0", self.old_revision + 1)).await;
                let mut events = 0;
                while events < KEYS {
                    events += session.next_within(CALL_TIMEOUT).await.expect("events").events.len() as u64;
                }
            }
            Feature::Connect => assert!(self.cluster.members[0].client().value_of("/leased/0").await.is_some()),
            Feature::Revoke => {
                let lease = client.grant_lease(0, 600).await.expect("a lease").id;
                put_all(&client, (0..1_000).map(|number| (format!("/revoked/{number}"), lease))).await;
                client.revoke_lease(lease).await.expect("revoked");
            }
            Feature::Compaction => {
                bulk::fill(self.cluster.leader().await, KEYS, KEYS, VALUE_BYTES).await;
                let request = CompactionRequest {
                    revision: client.status().await.header.expect("a header").revision,
                    physical: true,
                };
                client.kv.compact(request).await.expect("a compaction");
            }
            Feature::LargePut => drop(client.put("/large", vec![b'v'; 1_000_000]).await.expect("a put")),
        }
    }

    /// A hundred streams share a connection. Each watches what `range_of` returns for the directory of its key.
    async fn resume(&self, range_of: fn(&str) -> (String, String)) {
        let clients = Vec::from_iter((0..50).map(|_| self.cluster.members[0].client()));
        let mut streams = JoinSet::new();
        for (number, client) in (0..STREAMS).zip(clients.iter().cycle().cloned()) {
            let (key, end) = range_of(&format!("/clients/{number}"));
            let request = watch(&key, &end, self.old_revision);
            streams.spawn(async move {
                let mut session = WatchSession::open(&client, request).await;
                while session
                    .next_within(CALL_TIMEOUT)
                    .await
                    .expect("an event")
                    .events
                    .is_empty()
                {}
                session
            });
        }
        streams.join_all().await;
    }

    async fn read_old_pages(&self, mut request: RangeRequest) {
        (request.revision, request.limit) = (self.old_revision, PAGE_KEYS);
        let mut keys = 0;
        loop {
            let page = self.client.range(request.clone()).await.expect("a page");
            keys += page.kvs.len() as u64;
            match page.kvs.last() {
                Some(last) if page.more => request.key = [&last.key[..], &[0]].concat().into(),
                _ => return assert_eq!(keys, KEYS),
            }
        }
    }

    async fn queue_for_lock(&self) {
        let mut waiters = JoinSet::new();
        for _ in 0..WAITERS {
            let mut client = self.client.clone();
            waiters.spawn(async move {
                let lease = client.grant_lease(0, 600).await.expect("a lease").id;
                let request = LockRequest {
                    name: "/lock".into(),
                    lease,
                };
                let key = client.lock.lock(request).await.expect("the lock").into_inner().key;
                client.lock.unlock(UnlockRequest { key }).await.expect("unlocked");
                client.revoke_lease(lease).await.expect("revoked");
            });
        }
        waiters.join_all().await;
    }

    async fn grant_to_role(&self) {
        let (mut auth, role) = (self.client.auth.clone(), || "reader".to_owned());
        auth.role_add(AuthRoleAddRequest { name: role() })
            .await
            .expect("a role");
        for number in 0..PERMISSIONS {
            let permission = Permission {
                key: bulk::key(number).into(),
                ..Permission::default()
            };
            let request = AuthRoleGrantPermissionRequest {
                name: role(),
                perm: Some(permission),
            };
            auth.role_grant_permission(request).await.expect("granted");
        }
        auth.role_delete(AuthRoleDeleteRequest { role: role() })
            .await
            .expect("deleted");
    }
}
