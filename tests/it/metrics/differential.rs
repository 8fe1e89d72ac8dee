//! Runs the same workloads and faults against three members of Holdfast and three of etcd, and compares all metrics of
//! each member with those of its counterpart. Member 0 leads at the start.

use std::time::Duration;

use futures_util::future::join;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::{Cluster, SMALL_LOG, retry};
use holdfast_tests::dynamic_client::{Call, DynamicClient};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::http::{post, request};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::requests::get;
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::watch_session::{WatchSession, watch};
use nix::sys::signal::Signal;
use prerequisites::require;
use proto::etcdserverpb::{LeaseKeepAliveRequest, SnapshotRequest};
use serde_json::{Value, json};
use tonic::Status;

use super::comparison::{Exceptions, Observation, Strictness};
use super::create_or_read;
use super::scrape::{Scrape, wait_for};

/// The election timeout is longer than the pauses of a loaded machine, so that such a pause causes no election.
const FLAGS: [&str; 2] = ["--election-timeout=3000", "--metrics=extensive"];
/// The calls with which the fixture finds the leader and changes the members. It repeats them until they succeed.
const FIXTURE_CALLS: [&str; 3] = [
    r#"grpc_server_*{grpc_service="etcdserverpb.Maintenance|etcdserverpb.Cluster"}"#,
    "etcd_network_client_grpc_*",
    "etcd_server_client_requests_total",
];

const LOG_INDEXES: [&str; 2] = [
    "etcd_server_proposals_applied_total",
    "etcd_server_proposals_committed_total",
];
/// Some metrics follow their event with a delay, so the comparison is repeated this often, a second apart.
const POLLS_MAX: usize = 60;

#[derive(Default)]
struct Scenario<'a> {
    flags: &'a [&'a str],
    /// Members, and series that must move there in both products. They show that the workload had its effect.
    moves: &'a [(usize, &'a str)],
    /// Series whose values are not compared in this scenario. `docs/reference/metrics.md` has the reasons, other than timing.
    excepted: &'a [&'a str],
    /// A member that starts during the workload. Its counters depend on the log that it replays, so only its gauges
    /// and its `moves` are compared.
    started: Option<usize>,
}

/// A cluster, and its metrics before the workload.
struct Run {
    cluster: Cluster,
    ids: Vec<String>,
    before: Vec<Scrape>,
}

impl Run {
    async fn start(product: Product, flags: &[&str]) -> Run {
        let fixture = PRODUCTION.plaintext("etcd's gateway refuses certificates that name a user");
        let mut cluster = fixture.cluster(&[product; 3], &[&FLAGS, flags].concat()).await;
        let leader = cluster.leader_index().await;
        cluster.members.swap(0, leader);
        let mut ids = Vec::new();
        for member in &cluster.members {
            ids.push(format!("{:x}", member.id().await));
            wait_for(member, r#"etcd_cluster_version{cluster_version="3.7"}"#, |it| it == 1.0).await;
            wait_for(member, "etcd_network_active_peers", |it| it == 2.0).await;
            // A member is ready before it has published its attributes.
            retry(async || {
                let listed = member.client().members().await?;
                let is_published = listed.iter().all(|it| !it.client_urls.is_empty());
                is_published.then_some(()).ok_or(Status::unknown("a member has no URL"))
            })
            .await;
        }
        let mut before = Vec::new();
        for member in &cluster.members {
            before.push(idle_scrape(member).await);
        }
        Run { cluster, ids, before }
    }

    fn observe(&self, index: usize, scenario: &Scenario<'_>) -> Option<Observation> {
        let after = Scrape::if_up(&self.cluster.members[index])?;
        Some(if scenario.started == Some(index) {
            Observation::new(&Scrape::default(), &after, &self.ids)
        } else {
            Observation::new(&self.before[index], &after, &self.ids)
        })
    }
}

/// A scrape that counts all earlier calls as handled. A client may get its response a moment before that.
async fn idle_scrape(member: &Member) -> Scrape {
    retry(async || {
        let scrape = Scrape::of(member);
        let started = scrape.sum("grpc_server_started_total");
        let ended = ["grpc_server_handled_total", "grpc_server_handling_seconds_count"];
        let is_idle = ended.iter().all(|name| scrape.sum(name) == started);
        is_idle.then_some(scrape).ok_or(Status::unknown("calls are running"))
    })
    .await
}

/// Runs the workload against both products, and waits until their metrics agree. The result of the workload is kept
/// until then, so that its streams stay open.
async fn compare<T>(scenario: Scenario<'_>, workload: impl AsyncFn(&mut Cluster) -> T) {
    require!(EtcdVersion::V3_7);
    let mut exceptions = Exceptions::documented();
    exceptions.add(scenario.excepted.iter().copied(), Strictness::NoValues);
    let run = async |product| {
        let mut run = Run::start(product, scenario.flags).await;
        let kept = workload(&mut run.cluster).await;
        (run, kept)
    };
    let both = join(run(Product::Holdfast), run(Product::Etcd(EtcdVersion::V3_7)));
    let ((ours, _our_streams), (etcd, _their_streams)) = Box::pin(both).await;
    let mut found = Vec::new();
    for _ in 0..POLLS_MAX {
        found.clear();
        for index in 0..ours.cluster.members.len() {
            let differences = differences(index, [&ours, &etcd], &scenario, &exceptions);
            found.extend(differences.iter().map(|it| format!("member {index}: {it}")));
        }
        if found.is_empty() {
            return;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    panic!("the metrics differ:\n{}", found.join("\n"));
}

fn differences(index: usize, runs: [&Run; 2], scenario: &Scenario<'_>, exceptions: &Exceptions) -> Vec<String> {
    let (mut ours, mut etcd) = match runs.map(|run| run.observe(index, scenario)) {
        [Some(ours), Some(etcd)] => (ours, etcd),
        [None, None] => return Vec::new(),
        _ => panic!("member {index} runs in only one cluster"),
    };
    let mut found = Vec::new();
    for (_, selector) in scenario.moves.iter().filter(|(member, _)| *member == index) {
        for (product, observation) in [("Holdfast", &ours), ("etcd", &etcd)] {
            if !observation.has_moved(selector) {
                found.push(format!("{selector} has not moved in {product}"));
            }
        }
    }
    if scenario.started == Some(index) {
        ours.keep_only_gauges();
        etcd.keep_only_gauges();
    }
    found.extend(ours.differences(&etcd, exceptions));
    found
}

/// Makes calls, each with the expected success. Methods are given without the package `etcdserverpb`.
async fn call_all(member: &Member, calls: &[(&str, Value, bool)]) {
    let connection = DynamicClient::connect(&member.endpoint()).await;
    for (method, request, is_ok) in calls {
        let method = format!("etcdserverpb.{method}");
        let outcome = connection.call(&Call::new(&method, request)).await;
        assert_eq!(
            outcome.is_ok,
            *is_ok,
            "{:?} {method}: {}",
            member.product(),
            outcome.text
        );
    }
}

async fn get_page(member: &Member, path: &'static str) -> u16 {
    let endpoint = member.endpoint();
    let response = tokio::task::spawn_blocking(move || request("GET", &endpoint, path));
    response.await.expect("a response").status
}

async fn put_many(client: &Client, count: usize) {
    for number in 0..count {
        client.put(format!("key-{}", number % 5), "value").await.expect("a put");
    }
}

/// Every kind of read and write, with the keys "a", "b" and "c".
fn key_value_calls() -> Vec<(&'static str, Value, bool)> {
    let (a, b, c) = ("YQ==", "Yg==", "Yw==");
    let put = |key| json!({"requestPut": {"key": key, "value": key}});
    let range = |key| json!({"requestRange": {"key": key}});
    let exists = |key| json!({"key": key, "result": "GREATER", "version": 0});
    let swap = json!({"requestPut": {"key": b, "prevKv": true}});
    let take = json!({"requestDeleteRange": {"key": c, "prevKv": true}});
    let nested = json!({"requestTxn": {"compare": [exists(b)], "success": [range(a), take]}});
    vec![
        ("KV/Put", json!({"key": a, "value": a}), true),
        ("KV/Put", json!({"key": a, "value": b, "prevKv": true}), true),
        ("KV/Put", json!({"key": a, "ignoreValue": true}), true),
        ("KV/Put", json!({"key": c, "ignoreValue": true}), false),
        ("KV/Put", json!({"key": a, "lease": 1}), false),
        ("KV/Put", json!({}), false),
        ("KV/Range", json!({"key": a}), true),
        ("KV/Range", json!({"key": a, "rangeEnd": c, "serializable": true}), true),
        ("KV/Range", json!({"key": a, "revision": 1000}), false),
        ("KV/Txn", json!({}), true),
        ("KV/Txn", json!({"success": [range(a)]}), true),
        (
            "KV/Txn",
            json!({"compare": [exists(a)], "success": [range(a), range(b)]}),
            true,
        ),
        (
            "KV/Txn",
            json!({"compare": [exists(a)], "success": [put(b)], "failure": [range(a)]}),
            true,
        ),
        (
            "KV/Txn",
            json!({"compare": [exists(c), exists(a)], "success": [put(b)], "failure": [range(a)]}),
            true,
        ),
        (
            "KV/Txn",
            json!({"compare": [exists(a), exists(b)], "success": [put(c), range(a)]}),
            true,
        ),
        ("KV/Txn", json!({"success": [swap, nested]}), true),
        ("KV/DeleteRange", json!({"key": c}), true),
        ("KV/DeleteRange", json!({"key": a, "rangeEnd": c, "prevKv": true}), true),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn reads_writes_and_transactions() {
    let scenario = Scenario {
        moves: &[
            (2, "etcd_mvcc_put_total"),
            (2, "etcd_mvcc_txn_total"),
            (2, r#"etcd_network_peer_received_bytes_total{From="0"}"#),
            (1, r#"grpc_server_msg_sent_total{grpc_method="Txn"}"#),
        ],
        ..Scenario::default()
    };
    compare(scenario, async |cluster| {
        for member in &cluster.members[..2] {
            call_all(member, &key_value_calls()).await;
            member.client().txn(create_or_read("pod")).await.expect("a transaction");
            let mut chunks = member
                .client()
                .kv
                .range_stream(get("pod"))
                .await
                .expect("a stream")
                .into_inner();
            while chunks.message().await.expect("a chunk").is_some() {}
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn json_calls_and_health_checks() {
    let scenario = Scenario {
        moves: &[
            (1, r#"grpc_server_handled_total{grpc_code="OK"}"#),
            (1, "etcd_server_health_success"),
        ],
        ..Scenario::default()
    };
    compare(scenario, async |cluster| {
        let member = &cluster.members[1];
        for (method, request, is_ok) in key_value_calls() {
            let path = format!("/v3/{}", method.to_lowercase());
            let response = post(&member.endpoint(), &path, &[], request.to_string().as_bytes());
            assert_eq!(response.status == 200, is_ok, "{path}: {}", response.body);
        }
        for path in ["/health", "/health?serializable=true", "/livez", "/readyz"] {
            assert_eq!(get_page(member, path).await, 200, "{path}");
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn watches() {
    let scenario = Scenario {
        moves: &[
            (1, "etcd_debugging_mvcc_watcher_total"),
            (2, "etcd_debugging_mvcc_events_total"),
        ],
        ..Scenario::default()
    };
    compare(scenario, async |cluster| {
        let clients = cluster.clients();
        let mut open = WatchSession::open(&clients[1], watch("key", "kez", 0)).await;
        open.created().await;
        for key in ["canceled", "idle"] {
            open.create(watch(key, "", 0));
            open.created().await;
        }
        open.cancel(1);
        assert!(open.next().await.canceled);
        for _ in 0..3 {
            put_many(&clients[0], 1).await;
            assert_eq!(open.next().await.events.len(), 1);
        }
        // This watcher reads history, and its client then cancels the stream.
        clients[2].range(get("key")).await.expect("the member has caught up");
        let mut closed = WatchSession::open(&clients[2], watch("key", "kez", 1)).await;
        closed.created().await;
        assert_eq!(closed.next().await.events.len(), 3);
        (clients, open)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn leases() {
    let scenario = Scenario {
        moves: &[
            (0, "etcd_debugging_lease_renewed_total"),
            (0, "etcd_debugging_server_lease_expired_total"),
            (2, "etcd_mvcc_delete_total"),
        ],
        ..Scenario::default()
    };
    compare(scenario, async |cluster| {
        let clients = cluster.clients();
        for (id, ttl) in [(1, 600), (2, 3600), (3, 1)] {
            clients[1].grant_lease(id, ttl).await.expect("a lease");
        }
        clients[1].grant_lease(1, 600).await.expect_err("it exists");
        for key in ["a", "b"] {
            clients[1].put_with_lease(key, "", 1).await.expect("a put");
        }
        for client in &clients[..2] {
            let requests = tokio_stream::iter([1, 2, 4].map(|id| LeaseKeepAliveRequest { id }));
            let mut responses = client
                .lease
                .clone()
                .lease_keep_alive(requests)
                .await
                .expect("a stream")
                .into_inner();
            while responses.message().await.expect("a response").is_some() {}
        }
        let calls = [
            ("Lease/LeaseTimeToLive", json!({"ID": 1, "keys": true}), true),
            ("Lease/LeaseLeases", json!({}), true),
            ("Lease/LeaseRevoke", json!({"ID": 1}), true),
            ("Lease/LeaseRevoke", json!({"ID": 1}), false),
        ];
        call_all(&cluster.members[1], &calls).await;
        wait_for(&cluster.members[0], "etcd_debugging_lease_revoked_total", |it| {
            it == 2.0
        })
        .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn compaction_and_maintenance() {
    let scenario = Scenario {
        moves: &[
            (2, "etcd_debugging_mvcc_db_compaction_keys_total"),
            (1, "etcd_disk_backend_defrag_duration_seconds"),
            (1, "etcd_disk_backend_snapshot_duration_seconds"),
        ],
        excepted: &["etcd_mvcc_range_total"],
        ..Scenario::default()
    };
    compare(scenario, async |cluster| {
        let member = &cluster.members[1];
        put_many(&member.client(), 20).await;
        let calls = [
            ("KV/DeleteRange", json!({"key": "a2V5LTA="}), true),
            ("KV/Put", json!({"key": "YQ=="}), true),
            ("KV/Compact", json!({"revision": 23, "physical": true}), true),
            ("KV/Compact", json!({"revision": 23}), false),
            ("KV/Compact", json!({"revision": 1000}), false),
            ("KV/Range", json!({"key": "YQ==", "revision": 2}), false),
            ("Maintenance/Status", json!({}), true),
            ("Maintenance/Hash", json!({}), true),
            ("Maintenance/HashKV", json!({}), true),
            ("Maintenance/Defragment", json!({}), true),
        ];
        call_all(member, &calls).await;
        let mut chunks = member
            .client()
            .maintenance
            .snapshot(SnapshotRequest {})
            .await
            .expect("a stream")
            .into_inner();
        while chunks.message().await.expect("a chunk").is_some() {}
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn users_and_roles() {
    let scenario = Scenario {
        flags: &["--bcrypt-cost=4"],
        moves: &[(2, r#"etcd_server_apply_duration_seconds{op="Authenticate"}"#)],
        excepted: &LOG_INDEXES,
        ..Scenario::default()
    };
    compare(scenario, async |cluster| {
        let root = json!({"name": "root", "password": "secret"});
        let calls = [
            ("Auth/RoleAdd", json!({"name": "reader"}), true),
            (
                "Auth/RoleGrantPermission",
                json!({"name": "reader", "perm": {"key": "YQ=="}}),
                true,
            ),
            ("Auth/RoleGet", json!({"role": "reader"}), true),
            ("Auth/RoleList", json!({}), true),
            (
                "Auth/RoleRevokePermission",
                json!({"role": "reader", "key": "YQ=="}),
                true,
            ),
            ("Auth/UserAdd", root.clone(), true),
            ("Auth/UserAdd", root.clone(), false),
            ("Auth/UserChangePassword", root.clone(), true),
            ("Auth/UserGrantRole", json!({"user": "root", "role": "reader"}), true),
            ("Auth/UserRevokeRole", json!({"name": "root", "role": "reader"}), true),
            ("Auth/UserGrantRole", json!({"user": "root", "role": "root"}), true),
            ("Auth/UserGet", json!({"name": "root"}), true),
            ("Auth/UserList", json!({}), true),
            ("Auth/UserDelete", json!({"name": "nobody"}), false),
            ("Auth/RoleDelete", json!({"role": "reader"}), true),
            ("Auth/AuthStatus", json!({}), true),
            ("Auth/AuthEnable", json!({}), true),
            ("Auth/Authenticate", root, true),
            ("KV/Range", json!({"key": "YQ=="}), false),
        ];
        call_all(&cluster.members[1], &calls).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn exceeded_quota() {
    let scenario = Scenario {
        flags: &["--quota-backend-bytes=1000000"],
        moves: &[(2, "etcd_debugging_server_alarms"), (1, "etcd_server_health_failures")],
        ..Scenario::default()
    };
    compare(scenario, async |cluster| {
        let member = &cluster.members[1];
        member
            .client()
            .put("large", vec![0; 1_000_000])
            .await
            .expect_err("no space");
        let calls = [
            ("KV/Put", json!({"key": "YQ=="}), false),
            ("KV/DeleteRange", json!({"key": "YQ=="}), true),
            ("Maintenance/Alarm", json!({}), true),
        ];
        call_all(member, &calls).await;
        assert_eq!(get_page(member, "/health").await, 503);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn paused_leader_and_leadership_transfer() {
    let scenario = Scenario {
        moves: &[
            (0, "etcd_server_heartbeat_send_failures_total"),
            (1, "etcd_server_is_leader"),
            (2, "etcd_server_leader_changes_seen_total"),
        ],
        excepted: &FIXTURE_CALLS,
        ..Scenario::default()
    };
    compare(scenario, async |cluster| {
        let leader = &cluster.members[0];
        let late = "etcd_server_heartbeat_send_failures_total";
        let before = Scrape::of(leader).sum(late);
        // The other cluster's workload shares this task, and must not prolong the pause.
        leader.signal(Signal::SIGSTOP);
        std::thread::sleep(Duration::from_millis(500));
        leader.signal(Signal::SIGCONT);
        wait_for(leader, late, |it| it > before).await;
        cluster.make_leader(1).await;
        put_many(&cluster.members[1].client(), 1).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn lost_quorum() {
    let scenario = Scenario {
        moves: &[
            (0, "etcd_network_disconnected_peers_total"),
            (0, "etcd_network_peer_round_trip_time_seconds"),
            (0, "etcd_network_peer_sent_failures_total"),
            (0, "etcd_server_health_failures"),
            (0, "etcd_server_proposals_failed_total"),
            (0, "etcd_server_slow_read_indexes_total"),
            (
                0,
                r#"grpc_server_handled_total{grpc_code="DeadlineExceeded|Unavailable",grpc_method="Put"}"#,
            ),
        ],
        // Messages are sent until the members are killed, and a write is logged only if the member still leads.
        excepted: &[
            "etcd_network_peer_*",
            "etcd_disk_*",
            "etcd_debugging_disk_*",
            r#"etcd_server_request_duration_seconds{type="Put"}"#,
            r#"grpc_server_handled_total{grpc_code="DeadlineExceeded|Unavailable",grpc_method="Put"}"#,
        ],
        ..Scenario::default()
    };
    compare(scenario, async |cluster| {
        let round_trips = "etcd_network_peer_round_trip_time_seconds_count";
        let before = Scrape::of(&cluster.members[0]).sum(round_trips);
        wait_for(&cluster.members[0], round_trips, |it| it > before).await;
        cluster.members[1..].iter_mut().for_each(Member::kill_process);
        let member = &cluster.members[0];
        let client = member.client();
        // The first requests reach a leader that has not noticed the loss yet.
        for _ in 0..2 {
            let (put, range) = join(client.put("a", ""), client.range(get("a"))).await;
            assert!(put.is_err() && range.is_err(), "{put:?} {range:?}");
            wait_for(member, "etcd_server_has_leader", |it| it == 0.0).await;
        }
        assert_eq!(get_page(member, "/health").await, 503);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn snapshot_transfer() {
    let scenario = Scenario {
        flags: &SMALL_LOG,
        moves: &[
            (0, r#"etcd_network_snapshot_send_success{To="2"}"#),
            (0, "etcd_network_snapshot_send_total_duration_seconds"),
            (1, "etcd_debugging_snap_save_total_duration_seconds"),
            (2, r#"etcd_network_snapshot_receive_success{From="0"}"#),
            (2, "etcd_network_snapshot_receive_total_duration_seconds"),
            (2, "etcd_snap_db_fsync_duration_seconds"),
            (2, "etcd_snap_db_save_total_duration_seconds"),
        ],
        // The leader may try a transfer while the member is down.
        excepted: &[
            "etcd_network_snapshot_send_failures",
            LOG_INDEXES[0],
            LOG_INDEXES[1],
            "etcd_disk_backend_snapshot_duration_seconds",
            // etcd recreates its peers after a snapshot without decrementing this gauge.
            "etcd_network_active_peers",
        ],
        started: Some(2),
    };
    compare(scenario, async |cluster| {
        // Holdfast keeps the entries for a member until it has been silent for two election timeouts: 60 heartbeats.
        let failures = "etcd_network_peer_sent_failures_total";
        let before = Scrape::of(&cluster.members[0]).sum(failures);
        cluster.members[2].kill_process();
        wait_for(&cluster.members[0], failures, |it| it > before + 80.0).await;
        put_many(&cluster.members[0].client(), 120).await;
        let saved = "etcd_debugging_snap_save_total_duration_seconds_count";
        wait_for(&cluster.members[0], saved, |it| it >= 2.0).await;
        cluster.members[2].restart().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn learner_joins_and_is_promoted() {
    let failed_promotions = ["etcd_server_learner_promote_failures"];
    let scenario = Scenario {
        moves: &[
            (0, "etcd_server_learner_promote_successes"),
            (1, r#"etcd_network_known_peers{Remote="new"}"#),
        ],
        // Members send to the learner before it listens.
        excepted: &[
            &FIXTURE_CALLS[..],
            &failed_promotions,
            &["etcd_network_peer_sent_failures_total"],
        ]
        .concat(),
        started: Some(3),
        ..Scenario::default()
    };
    compare(scenario, async |cluster| {
        let (learner, id) = cluster.join_as_learner(cluster.members[0].product()).await;
        retry(async || learner.client().try_status().await).await;
        wait_for(&learner, "etcd_server_is_learner", |it| it == 1.0).await;
        cluster.promote(id).await;
        cluster.members.push(learner);
    })
    .await;
}
