//! A server under a service manager: readiness, shutdown, and the HTTP endpoints for operators.

use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::http::request;
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use nix::sys::signal::Signal;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{AlarmRequest, AlarmType};
use serde_json::Value;

use crate::quota_guard::fill;

const FIXTURE: Fixture = PRODUCTION.single_member("the tests stop and restart one process");

/// A notification that has not arrived within this time is considered missing.
const NOTIFY_TIME_MAX: Duration = Duration::from_secs(60);
const NOTIFY_BYTES_MAX: usize = 4096;

/// The socket of a service manager, and its path for `NOTIFY_SOCKET`.
fn service_manager(dir: &MemberDir) -> (UnixDatagram, PathBuf) {
    let path = dir.sibling_path("notify");
    let socket = UnixDatagram::bind(&path).expect("a socket");
    socket.set_read_timeout(Some(NOTIFY_TIME_MAX)).expect("a time-out");
    (socket, path)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sd_notify_reports_status_ready_and_stopping() {
    let dir = MemberDir::new();
    let (socket, path) = service_manager(&dir);
    let environment = [("NOTIFY_SOCKET", path.to_str().expect("text"))];
    let mut member = FIXTURE.spawn_in(Product::subject(), dir, &[], &environment);
    let before = read_until(&socket, "READY=1");
    assert!(
        member.client().is_serving().await,
        "a member that reports readiness serves requests"
    );
    if member.product() == Product::Holdfast {
        let status = before.iter().any(|line| line.starts_with("STATUS="));
        assert!(status, "no STATUS before READY: {before:?}");
        let status = member.terminate();
        assert!(status.success(), "{status}");
        read_until(&socket, "STOPPING=1");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn unit_status_names_refusals_while_they_last() {
    let dir = MemberDir::new();
    let (socket, path) = service_manager(&dir);
    let environment = [("NOTIFY_SOCKET", path.to_str().expect("text"))];
    let flags = [
        "--prefix-budgets=/a/=150000",
        "--quota-guard",
        "--quota-backend-bytes=27000000",
    ];
    let mut member = FIXTURE.spawn_in(Product::Holdfast, dir, &flags, &environment);
    member.wait_until_ready().await;
    let (client, member_id) = (member.client(), member.id().await);
    let refusing = |reason: &str| format!("STATUS=refusing writes: {reason}");
    let serving = "STATUS=serving clients on".to_owned();

    for alarm in [AlarmType::Nospace, AlarmType::Corrupt] {
        let raised = refusing(&format!("the {} alarm", alarm.as_str_name()));
        for (action, status) in [(AlarmAction::Activate, &raised), (AlarmAction::Deactivate, &serving)] {
            let request = AlarmRequest {
                action: action.into(),
                member_id,
                alarm: alarm.into(),
            };
            MaintenanceClient::new(client.channel.clone())
                .alarm(request)
                .await
                .expect("an alarm");
            read_until(&socket, status);
        }
    }

    fill(&member, |number| format!("/a/{number}")).await;
    read_until(&socket, &refusing("the budget"));
    client.delete("/a/0", "").await.expect("a deletion");
    read_until(&socket, &serving);
    fill(&member, |number| format!("/b/{number}")).await;
    read_until(&socket, &refusing("the quota guard"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn unit_status_names_a_missing_leader_and_a_rollback() {
    let mut cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &[]).await;
    let mut member = cluster.members.remove(0);
    let (socket, path) = service_manager(member.dir());
    member.add_environment(&[("NOTIFY_SOCKET", path.display())]);
    member.terminate();
    let old = member.dir().copy();
    member.launch();
    read_until(&socket, "READY=1");

    for (signal, status) in [
        (Signal::SIGSTOP, "STATUS=refusing writes: there is no leader"),
        (Signal::SIGCONT, "STATUS=serving clients on"),
    ] {
        cluster.members.iter().for_each(|other| other.signal(signal));
        read_until(&socket, status);
    }

    // Only a leader that has received the member's acknowledgements notices their loss.
    cluster.members.push(member);
    cluster.make_leader(0).await;
    let member = &mut cluster.members[2];
    for _ in 0..5 {
        retry(async || member.client().put("key", "value").await).await;
    }
    member.terminate();
    std::fs::remove_dir_all(member.dir().data()).expect("removed");
    std::fs::rename(old.data(), member.dir().data()).expect("moved");
    member.launch();
    read_until(&socket, "STATUS=rolled back: this member has lost entries");
}

#[test]
fn fatal_exit_leaves_its_reason_in_the_unit() {
    #[track_caller]
    fn check(flags: &[&str], variables: &[(&str, &str)], reason: &str, errno: u8) {
        let dir = MemberDir::new();
        let (socket, path) = service_manager(&dir);
        let environment = [&[("NOTIFY_SOCKET", path.to_str().expect("text"))], variables].concat();
        let mut member = FIXTURE.spawn_in(Product::Holdfast, dir, flags, &environment);
        assert!(!member.wait_for_exit(30).success());

        socket.set_nonblocking(true).expect("a socket");
        let status = read_until(&socket, &format!("ERRNO={errno}")).pop().expect("a status");
        assert!(
            status.starts_with("STATUS=failed: ") && status.contains(reason),
            "{status}"
        );
    }

    check(&["--no-such-flag"], &[], "no-such-flag", 0);
    check(&["stray"], &[], "stray", 0);
    check(&[], &[("ETCD_MAX_TXN_OPS", "many")], "ETCD_MAX_TXN_OPS=many", 0);
    check(&["--client-crl-file=/dev/null/crl"], &[], "/dev/null/crl", 20);
    check(&["--log-outputs=/dev"], &[], "--log-outputs", 21);
    check(&["--wal-dir=/dev/null/wal"], &[], "/dev/null/wal", 20);
}

/// After a power failure, an address may become available minutes after the server starts, so the server retries the
/// bind. Without a service manager, the server exits instead of retrying.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bind_is_retried_under_a_service_manager() {
    let dir = MemberDir::new();
    let (socket, path) = service_manager(&dir);
    let taken = std::net::TcpListener::bind(("127.0.0.1", 0)).expect("a port");
    let address = taken.local_addr().expect("an address");
    let url = format!("http://{address}");
    let flags = ["--listen-metrics-urls", &url];
    let mut alone = FIXTURE.spawn(Product::Holdfast, MemberDir::new(), &flags);
    assert_eq!(alone.wait_for_exit(30).code(), Some(1));

    let environment = [("NOTIFY_SOCKET", path.to_str().expect("text"))];
    let member = FIXTURE.spawn_in(Product::Holdfast, dir, &flags, &environment);
    let before = read_until(&socket, "STATUS=cannot listen on");
    assert!(!before.iter().any(|line| line == "READY=1"), "{before:?}");
    read_until(&socket, "ERRNO=98");
    drop(taken);
    read_until(&socket, "ERRNO=0");
    read_until(&socket, "READY=1");
    assert!(member.client().is_serving().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_under_load_stops_cleanly_and_loses_nothing() {
    let mut member = FIXTURE.start(Product::Holdfast).await;
    let writer = tokio::spawn({
        let client = member.client();
        async move {
            let mut acknowledged = 0u64;
            while client.put(format!("{acknowledged:08}"), "x").await.is_ok() {
                acknowledged += 1;
            }
            acknowledged
        }
    });
    let reader = member.client();
    while reader.all_keys().await.count < 100 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let status = member.terminate();
    assert!(status.success(), "{status}");
    let acknowledged = writer.await.expect("the writer does not panic");
    let again = FIXTURE.start_on(Product::Holdfast, member.into_dir(), &[]).await;
    let found = again.client().all_keys().await.count as u64;
    // The last put may have been written without a response.
    assert!(
        (acknowledged..=acknowledged + 1).contains(&found),
        "found {found} of {acknowledged} acknowledged puts"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_endpoints_match_etcd() {
    let member = FIXTURE.start(Product::subject()).await;
    let endpoint = member.endpoint();
    for path in ["/health", "/health?serializable=true", "/health?exclude=NOSPACE"] {
        let page = request("GET", &endpoint, path);
        assert_eq!(
            (page.status, &page.body[..]),
            (200, r#"{"health":"true","reason":""}"#),
            "{path}"
        );
    }
    for path in [
        "/livez",
        "/readyz",
        "/livez/serializable_read",
        "/readyz/linearizable_read",
    ] {
        let page = request("GET", &endpoint, path);
        assert_eq!((page.status, &page.body[..]), (200, "ok\n"), "{path}");
    }
    let page = request("GET", &endpoint, "/readyz?verbose");
    assert_eq!(page.status, 200);
    for check in ["data_corruption", "serializable_read", "linearizable_read"] {
        assert!(page.body.contains(&format!("[+]{check} ok\n")), "{}", page.body);
    }
    let page = request("POST", &endpoint, "/health");
    assert_eq!((page.status, &page.body[..]), (405, "Method Not Allowed\n"));
    assert!(page.head.to_ascii_lowercase().contains("allow: get"), "{}", page.head);
    let page = request("GET", &endpoint, "/nothing");
    assert_eq!((page.status, page.body.trim_end()), (404, "404 page not found"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_endpoint_reports_server_and_cluster() {
    let member = FIXTURE.start(Product::subject()).await;
    let page = request("GET", &member.endpoint(), "/version");
    assert_eq!(page.status, 200);
    let json: Value = serde_json::from_str(&page.body).expect("JSON");
    let server = json["etcdserver"].as_str().expect("a server version");
    assert_eq!(server, member.client().status().await.version);
    assert_eq!(server.split('.').count(), 3, "{server}");
    assert!(json["etcdcluster"].is_string(), "{}", page.body);
    if member.product() == Product::Holdfast {
        assert!(server.starts_with("3.7."), "{server}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_used_by_dashboards_are_exported() {
    let dir = MemberDir::new();
    let metrics = format!("http://127.0.0.1:{}", holdfast_tests::ports::free_port());
    let flags = ["--listen-metrics-urls", &metrics];
    let member = FIXTURE.start_on(Product::subject(), dir, &flags).await;
    for number in 0..10 {
        member.client().put(format!("{number}"), "x").await.expect("a put");
    }
    let endpoint = metrics.strip_prefix("http://").expect("an http URL");
    for endpoint in [&member.endpoint(), endpoint] {
        let page = request("GET", endpoint, "/metrics");
        assert_eq!(page.status, 200);
        for name in METRICS {
            let found = page
                .body
                .lines()
                .any(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])));
            assert!(found, "{name} is missing at {endpoint}");
        }
        let leader = page
            .body
            .lines()
            .find(|line| line.starts_with("etcd_server_has_leader "));
        assert_eq!(leader, Some("etcd_server_has_leader 1"));
    }
    assert_eq!(request("GET", endpoint, "/health").status, 200);
    assert_eq!(
        request("GET", endpoint, "/version").status,
        404,
        "not on the metrics listener"
    );
}

const METRICS: [&str; 15] = [
    "etcd_server_has_leader",
    "etcd_server_is_leader",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_proposals_pending",
    "etcd_server_proposals_failed_total",
    "etcd_disk_wal_fsync_duration_seconds_bucket",
    "etcd_disk_backend_commit_duration_seconds_bucket",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_server_quota_backend_bytes",
    "grpc_server_handled_total",
    "process_resident_memory_bytes",
    "process_open_fds",
];

/// Reads messages until a line arrives; returns all earlier lines.
fn read_until(socket: &UnixDatagram, wanted: &str) -> Vec<String> {
    let mut before = Vec::new();
    let mut buffer = [0; NOTIFY_BYTES_MAX];
    loop {
        let length = socket
            .recv(&mut buffer)
            .unwrap_or_else(|error| panic!("no {wanted} after {before:?}: {error}"));
        for line in String::from_utf8_lossy(&buffer[..length]).lines() {
            if line.starts_with(wanted) {
                return before;
            }
            before.push(line.to_owned());
        }
    }
}
