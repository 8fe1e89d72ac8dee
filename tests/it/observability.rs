//! Log lines and metrics for monitoring tools, compared with those of etcd.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::cluster::retry;
use holdfast_tests::dynamic_client::{Call, DynamicClient};
use holdfast_tests::etcdctl::etcdctl;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::http::request;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::ports::free_port;
use holdfast_tests::test_both_products;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;
use serde_json::{Map, Value, json};
use tonic::Status;

const FIXTURE: Fixture = PRODUCTION
    .single_member("the tests compare exact values of metrics")
    .plaintext("the expected log lines and metrics are those without TLS and users");

const BOTH_PRODUCTS: [Product; 2] = [Product::Holdfast, Product::Etcd(EtcdVersion::V3_7)];

/// The lines with this message in a member's log.
fn lines(member: &Member, message: &str) -> Vec<Map<String, Value>> {
    let log = member.log();
    log.lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .filter(|line: &Map<String, Value>| line["msg"].as_str().is_some_and(|text| text.contains(message)))
        .collect()
}

/// Waits for `count` lines, because a line may be written after the response that it describes.
async fn wait_for_lines(member: &Member, message: &str, about: &str, count: usize) -> Vec<Map<String, Value>> {
    for _ in 0..1_000 {
        let mut found = lines(member, message);
        found.retain(|line| Value::from(line.clone()).to_string().contains(about));
        if found.len() >= count {
            return found;
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    panic!("{:?} has not logged {message:?}: {}", member.product(), member.log());
}

async fn line(member: &Member, message: &str) -> Map<String, Value> {
    wait_for_lines(member, message, "", 1).await.remove(0)
}

async fn call_ok(member: &Member, method: &str, request: Value) -> String {
    let connection = DynamicClient::connect(&member.endpoint()).await;
    let response = connection.call(&Call::new(method, &request)).await;
    assert!(response.is_ok, "{method}: {}", response.text);
    response.text
}

/// The metrics at one moment.
struct Scrape(String);

impl Scrape {
    fn fetch(member: &Member) -> Scrape {
        Scrape(request("GET", &member.endpoint(), "/metrics").body)
    }

    /// The sum of all samples with this name and these labels, in any order; `None` if there are none.
    fn sum(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let samples = self.0.lines().filter_map(|line| {
            let (sample, value) = line.rsplit_once(' ')?;
            let rest = sample.strip_prefix(name)?;
            let labels_match = labels
                .iter()
                .all(|(label, value)| rest.contains(&format!("{label}=\"{value}\"")));
            let name_matches = rest.is_empty() || rest.starts_with('{');
            (name_matches && labels_match).then(|| value.parse::<f64>().expect("a number"))
        });
        samples.fold(None, |sum, value| Some(sum.unwrap_or(0.0) + value))
    }
}

/// One call of each service, including streams.
async fn calls_of_every_service_are_counted(product: Product) {
    let calls = [
        ("etcdserverpb.KV/Put", json!({"key": "aw=="})),
        ("etcdserverpb.Lease/LeaseLeases", json!({})),
        ("etcdserverpb.Cluster/MemberList", json!({})),
        ("etcdserverpb.Maintenance/Status", json!({})),
        ("etcdserverpb.Auth/AuthStatus", json!({})),
        ("v3lockpb.Lock/Lock", json!({"name": "bA=="})),
        ("v3electionpb.Election/Campaign", json!({"name": "ZQ=="})),
        ("v3electionpb.Election/Observe", json!({"name": "ZQ=="})),
        ("grpc.health.v1.Health/Check", json!({})),
        ("etcdserverpb.KV/RangeStream", json!({"key": "aw=="})),
    ];
    let member = FIXTURE.start(product).await;
    let connection = DynamicClient::connect(&member.endpoint()).await;
    for (path, request) in &calls {
        let clients = |scrape: &Scrape| scrape.sum("etcd_server_client_requests_total", &[]);
        let before = clients(&Scrape::fetch(&member));
        let response = connection.call(&Call::new(path, request)).await;
        assert!(response.is_ok, "{product:?} {path}: {}", response.text);
        let (service, method) = path.split_once('/').expect("service/method");
        let labels = [("grpc_service", service), ("grpc_method", method)];
        let scrape = Scrape::fetch(&member);
        let started = scrape.sum("grpc_server_started_total", &labels);
        assert!(started >= Some(1.0), "{product:?} {path}: {started:?}");
        assert!(clients(&scrape) > before, "{product:?} {path}");
    }
}
test_both_products!(calls_of_every_service_are_counted, EtcdVersion::V3_7);

/// For a slow put, range and transaction, both log lines must have all the fields of etcd's lines, with the same
/// content, and must never contain a stored value.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn slow_request_logs_match_etcd() {
    require!(EtcdVersion::V3_7);
    // "k" and "secret" in base64.
    let (key, value) = ("aw==", "c2VjcmV0");
    let put = json!({"key": key, "value": value});
    let txn = json!({
        "compare": [{"key": key, "target": "VALUE", "value": value}],
        "success": [{"requestPut": put}, {"requestRange": {"key": key}}],
    });
    let calls = [
        ("etcdserverpb.KV/Put", put),
        ("etcdserverpb.KV/Range", json!({"key": key, "limit": 3})),
        ("etcdserverpb.KV/Txn", txn),
        ("etcdserverpb.KV/DeleteRange", json!({"key": key})),
    ];
    let flags = ["--warning-unary-request-duration=1ns", "--warning-apply-duration=1ns"];
    let mut logged = Vec::new();
    for product in BOTH_PRODUCTS {
        let member = FIXTURE.start_with(product, &flags).await;
        for (method, request) in &calls {
            call_ok(&member, method, request.clone()).await;
        }
        // Readiness checks read other keys, so only the log lines about this key are compared.
        let about = r#"key:\"k\""#;
        let stats = wait_for_lines(&member, "request stats", about, calls.len()).await;
        let message = "apply request took too long";
        let applies = wait_for_lines(&member, message, about, calls.len()).await;
        let by = |name: &str, lines: Vec<Map<String, Value>>| -> BTreeMap<String, _> {
            lines.into_iter().map(|line| (normalize(&line[name]), line)).collect()
        };
        logged.push([by("response type", stats), by("request", applies)]);
        assert!(!member.log().contains("secret"), "{}", member.log());
    }
    for (ours, etcds) in logged[0].iter().zip(&logged[1]) {
        assert!(ours.keys().eq(etcds.keys()), "{ours:#?} {etcds:#?}");
        for (ours, etcds) in ours.values().zip(etcds.values()) {
            for (name, expected) in etcds {
                let found = ours.get(name).unwrap_or_else(|| panic!("no {name} in {ours:?}"));
                match name.as_str() {
                    "ts" | "caller" | "took" | "start time" | "time spent" | "remote" | "response size"
                    | "response" => {}
                    _ => assert_eq!(normalize(found), normalize(expected), "{name}"),
                }
            }
        }
    }
    let put = &logged[0][0]["\"/etcdserverpb.KV/Put\""];
    for stage in ["receive", "queue", "log-sync", "apply", "answer"] {
        assert!(put.contains_key(stage), "no {stage} in {put:?}");
    }
}

/// etcd formats nested messages in two ways, and ids differ between starts.
fn normalize(value: &Value) -> String {
    let text = value.to_string().replace(['{', '}', '<', '>', ' '], "");
    match text.split_once("header:ID:") {
        Some((before, after)) => before.to_owned() + after.trim_start_matches(|letter: char| letter.is_ascii_digit()),
        None => text,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_put_is_counted_in_the_duration_histogram_of_every_request_stage() {
    let flags = ["--metrics=extensive"];
    let member = FIXTURE.start_with(Product::Holdfast, &flags).await;
    let before = Scrape::fetch(&member);
    for _ in 0..5 {
        call_ok(&member, "etcdserverpb.KV/Put", json!({"key": "aw=="})).await;
    }
    let stages = "holdfast_request_stage_duration_seconds";
    // A call is counted when its response is sent; the client may see the response a moment earlier.
    let mut after = Scrape::fetch(&member);
    let count = |scrape: &Scrape| scrape.sum(&format!("{stages}_count"), &[]).unwrap_or(0.0);
    while count(&after) < count(&before) + 30.0 {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        after = Scrape::fetch(&member);
    }
    let more = |name: &str, labels: &[(&str, &str)]| {
        let sum = |scrape: &Scrape| scrape.sum(name, labels).unwrap_or(0.0);
        sum(&after) - sum(&before)
    };
    for stage in ["receive", "queue", "log_sync", "quorum", "apply", "answer"] {
        let labels = [("stage", stage)];
        assert_eq!(more(&format!("{stages}_count"), &labels), 5.0, "{stage}");
    }
    let log_sync = more(&format!("{stages}_sum"), &[("stage", "log_sync")]);
    let whole = more("grpc_server_handling_seconds_sum", &[("grpc_method", "Put")]);
    assert!(0.0 < log_sync && log_sync < whole, "{log_sync} of {whole}");
    let labels = [("type", "Put"), ("success", "true")];
    let put = "etcd_server_request_duration_seconds_count";
    assert_eq!(more(put, &labels), 5.0);
}

/// Runbooks and alerts search for these messages, which must have etcd's fields.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn log_messages_have_etcd_fields() {
    require!(EtcdVersion::V3_7);
    let flags = [
        "--snapshot-count=5",
        "--snapshot-catchup-entries=1000",
        "--bootstrap-defrag-threshold-megabytes=1000",
        "--max-snapshots=3",
    ];
    let mut found: Vec<BTreeMap<&str, BTreeSet<String>>> = Vec::new();
    for product in BOTH_PRODUCTS {
        let member = FIXTURE.start_with(product, &flags).await;
        for _ in 0..6 {
            call_ok(&member, "etcdserverpb.KV/Put", json!({"key": "aw=="})).await;
        }
        let url = format!("http://127.0.0.1:{}", free_port());
        let peer = json!({"peerURLs": [url], "isLearner": true});
        let added = call_ok(&member, "etcdserverpb.Cluster/MemberAdd", peer).await;
        let added: Value = serde_json::from_str(&added).expect("JSON");
        let id = json!({"ID": added["member"]["ID"]});
        call_ok(&member, "etcdserverpb.Cluster/MemberRemove", id).await;
        call_ok(&member, "etcdserverpb.KV/Compact", json!({"revision": 4})).await;
        call_ok(&member, "etcdserverpb.Maintenance/Defragment", json!({})).await;
        let mut messages = BTreeMap::new();
        for message in [
            "starting an etcd server",
            "Skipping defragmentation",
            "elected leader",
            "serving peer traffic",
            "ready to serve client requests",
            "serving client traffic",
            "saved snapshot",
            "added member",
            "added remote peer",
            "removed member",
            "removed remote peer",
            "finished scheduled compaction",
            "finished defragmenting directory",
            "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
        ] {
            let line = line(&member, message).await;
            messages.insert(message, line.keys().cloned().collect());
        }
        found.push(messages);
        let settings = &lines(&member, "starting an etcd server")[0];
        assert_eq!(settings["snapshot-catchup-entries"], 1000, "{product:?}");
        assert!(settings["listen-client-urls"].is_array(), "{product:?}");
    }
    for (message, ours) in &found[0] {
        let missing: Vec<_> = found[1][message].difference(ours).collect();
        let absent = missing.iter().all(|name| ABSENT_FIELDS.contains(&name.as_str()));
        assert!(absent, "{message}: no {missing:?}");
    }
}

#[tokio::test]
async fn log_starts_with_the_version_and_discourages_only_remote_plaintext() {
    const DISCOURAGED: &str = "strongly discouraged";
    let member = FIXTURE.start(Product::Holdfast).await;
    line(&member, "ready to serve client requests").await;
    let log = member.log();
    assert_contains(log.lines().next().expect("a line"), "\"starting Holdfast 0.");
    assert!(!log.contains(DISCOURAGED), "{log}");

    let everywhere = format!("--listen-client-http-urls=http://0.0.0.0:{}", free_port());
    let member = FIXTURE.spawn(Product::Holdfast, MemberDir::new(), &[&everywhere]);
    line(&member, DISCOURAGED).await;
}

/// Fields of etcd's log lines that have no equivalent in Holdfast: fields about Go, about discovery, and about settings
/// that Holdfast does not have.
const ABSENT_FIELDS: [&str; 32] = [
    "git-sha",
    "go-version",
    "go-os",
    "go-arch",
    "max-cpu-set",
    "wal-dir-dedicated",
    "member-dir",
    "initial-election-tick-advance",
    "local-address",
    "pre-vote",
    "feature-gates",
    "auto-compaction-interval",
    "discovery-token",
    "discovery-endpoints",
    "discovery-dial-timeout",
    "discovery-request-timeout",
    "discovery-keepalive-time",
    "discovery-keepalive-timeout",
    "discovery-insecure-transport",
    "discovery-insecure-skip-tls-verify",
    "discovery-cert",
    "discovery-key",
    "discovery-cacert",
    "discovery-user",
    "downgrade-check-interval",
    "logger",
    "cluster-id",
    "removed-remote-peer-urls",
    "removed-remote-peer-is-learner",
    "path",
    "current-db-size-in-use-bytes-diff",
    "took",
];

/// After the same calls, Holdfast must export every metric of etcd, except those for which it has no equivalent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn metric_names_match_etcd() {
    require!(EtcdVersion::V3_7);
    let mut names = Vec::new();
    for product in BOTH_PRODUCTS {
        let member = FIXTURE.start_with(product, &["--metrics=extensive"]).await;
        call_ok(&member, "etcdserverpb.KV/Put", json!({"key": "aw=="})).await;
        call_ok(&member, "etcdserverpb.KV/Range", json!({"key": "aw=="})).await;
        let page = request("GET", &member.endpoint(), "/metrics").body;
        let types = page.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        names.push(types.map(str::to_owned).collect::<BTreeSet<_>>());
    }
    let missing: Vec<_> = names[1].difference(&names[0]).collect();
    let known = [
        // Metrics of Go's runtime and libraries.
        "go_",
        "promhttp_",
        "etcd_server_go_version",
        // Metrics of the v2 store and of the proxy, which Holdfast does not have.
        "etcd_debugging_store_",
        "etcd_grpc_proxy_",
        // Pages are merged while they are written, not in a separate step.
        "etcd_debugging_disk_backend_commit_rebalance_",
    ];
    let unknown = missing
        .iter()
        .filter(|name| !known.iter().any(|known| name.starts_with(known)));
    assert_eq!(unknown.collect::<Vec<_>>(), Vec::<&&String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_outputs_flag_is_honoured() {
    let dir = MemberDir::new();
    let file = dir.sibling_path("etcd.log");
    let path = file.to_str().expect("text").to_owned();
    let flag = format!("--log-outputs={path},stdout");
    let member = FIXTURE.start_on(Product::subject(), dir, &[&flag]).await;
    line(&member, "ready to serve client requests").await;
    let _dir = member.stop();
    let log = std::fs::read_to_string(&file).expect("the file was made");
    assert_contains(&log, "ready to serve client requests");

    let flag = format!("--log-outputs={path}/not/there");
    let mut member = FIXTURE.spawn(Product::subject(), MemberDir::new(), &[&flag]);
    let status = member.wait_until_ready_or_exit().await;
    assert!(status.is_some_and(|status| !status.success()), "{status:?}");
    assert!(member.log().contains("/not/there"), "{}", member.log());
}

/// Scrapes until the prefixes have been counted; returns the lines that name them.
async fn prefix_keys(endpoint: &str) -> BTreeSet<String> {
    retry(async || {
        let metrics = request("GET", endpoint, "/metrics").body;
        let lines: BTreeSet<String> = metrics
            .lines()
            .filter_map(|line| line.strip_prefix("holdfast_prefix_keys"))
            .map(str::to_owned)
            .collect();
        if lines.is_empty() {
            return Err(Status::unavailable("not counted yet"));
        }
        Ok(lines)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn prefix_metrics_need_a_flag_once_authentication_is_on() {
    require!(EtcdVersion::reference());
    let listener = format!("127.0.0.1:{}", free_port());
    let urls = format!("--listen-metrics-urls=http://{listener}");
    let flags = ["--bcrypt-cost=4", &urls];
    let member = FIXTURE.start_with(Product::Holdfast, &flags).await;
    member.client().put("/secret/k", "v").await.expect("a put");
    let expected = BTreeSet::from([r#"{prefix="/secret/"} 1"#.to_owned()]);
    assert_eq!(prefix_keys(&listener).await, expected);
    assert_eq!(prefix_keys(&member.endpoint()).await, expected);

    for line in ["user add root:pw", "user grant-role root root", "auth enable"] {
        etcdctl(EtcdVersion::reference(), &member.endpoint(), line.split(' '));
    }
    for endpoint in [&listener, &member.endpoint()] {
        for path in ["/metrics", "/debug/vars", "/health", "/readyz?verbose", "/version"] {
            let body = request("GET", endpoint, path).body;
            assert!(!body.contains("/secret"), "{path}: {body}");
        }
    }

    let flags = ["--metrics-key-prefixes", &urls];
    let member = FIXTURE.start_on(Product::Holdfast, member.stop(), &flags).await;
    assert_eq!(prefix_keys(&listener).await, expected);
    assert_eq!(prefix_keys(&member.endpoint()).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_prefixes_are_escaped_into_printable_and_distinct_metric_labels() {
    let member = FIXTURE.start(Product::Holdfast).await;
    let cases: [(&[u8], &str); 6] = [
        (b"\xfe/k", r"\\xfe/"),
        (b"\xff/k", r"\\xff/"),
        (br"\xff/k", r"\\x5cxff/"),
        (b"\x1b[31m\n\x07/k", r"\\x1b[31m\\x0a\\x07/"),
        ("\u{9b}/k".as_bytes(), r"\\xc2\\x9b/"),
        ("größe\"/k".as_bytes(), r#"größe\"/"#),
    ];
    for (key, _) in cases {
        member.client().put(key, "v").await.expect("a put");
    }
    let expected = cases.map(|(_, label)| format!("{{prefix=\"{label}\"}} 1"));
    assert_eq!(prefix_keys(&member.endpoint()).await, expected.into());
}
