//! Shows that the shipped alerts fire from the metrics of real members under real faults.
//!
//! The alerts wait for minutes or hours, so time is compressed: a test scrapes the members after each round of its
//! workload, and `promtool` gets these scrapes one minute apart.
//!
//! `docs/reference/alerts.md` is generated with this file: it marks the rules that appear here as a string
//! `NAME/SEVERITY`.

use std::collections::BTreeMap;
use std::process::Command;
use std::slice;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::retry;
use holdfast_tests::damage::{Bit, flip};
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::lossy_file_system::LossyFileSystem;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::requests::{op_put, txn};
use holdfast_tests::tools::checkout;
use nix::sys::signal::Signal;
use prerequisites::require;
use proto::etcdserverpb::HashRequest;
use serde_json::{Value, json};
use tonic::Status;

use super::scrape::{Scrape, Series, wait_for};

/// The rules with default thresholds. A test of `provision` keeps this file equal to what it renders.
const RULES: &str = "provision/tests/golden/prod/tree/usr/share/holdfast/alerts.yml";
const SINGLE: Fixture = PRODUCTION.single_member("the alerts concern one member");
/// The election timeout is longer than the pauses of a loaded machine, so that such a pause causes no election.
const STEADY: [&str; 1] = ["--election-timeout=3000"];

/// The samples that Prometheus would have stored.
#[derive(Default)]
struct Recording {
    rules: String,
    /// The values of each series, by minute.
    series: BTreeMap<Series, BTreeMap<usize, f64>>,
    minutes: usize,
    /// The number of minutes at the start in which the alerts must be neither pending nor firing.
    healthy_minutes: usize,
}

impl Recording {
    fn new() -> Recording {
        Recording {
            rules: std::fs::read_to_string(checkout().join(RULES)).expect("the rules"),
            ..Recording::default()
        }
    }

    /// Starts with some scrapes of members that have no fault yet.
    fn of_healthy(members: &[Member]) -> Recording {
        let mut recording = Recording::new();
        recording.scrape_for(6, members);
        recording.healthy_minutes = recording.minutes;
        recording
    }

    fn scrape(&mut self, members: &[Member]) {
        for (index, member) in members.iter().enumerate() {
            let scrape = Scrape::if_up(member);
            let up = (Series::parse("up"), f64::from(u8::from(scrape.is_some())));
            for (mut series, value) in scrape.unwrap_or_default().samples.into_iter().chain([up]) {
                series.labels.insert("job".to_owned(), "holdfast".to_owned());
                series.labels.insert("instance".to_owned(), index.to_string());
                self.series.entry(series).or_default().insert(self.minutes, value);
            }
        }
        self.minutes += 1;
    }

    fn scrape_for(&mut self, minutes: usize, members: &[Member]) {
        (0..minutes).for_each(|_| self.scrape(members));
    }

    /// The series in promtool's notation, without those that cannot affect a rule.
    fn input_series(&self) -> Vec<Value> {
        let used = self.series.iter().filter(|(series, values)| {
            let is_unused_code = series.name == "grpc_server_handled_total" && values.values().all(|it| *it == 0.0);
            !is_unused_code && self.rules.contains(&series.name)
        });
        used.map(|(series, values)| {
            let text = |minute| values.get(&minute).map_or_else(|| "stale".to_owned(), f64::to_string);
            let values: Vec<String> = (0..self.minutes).map(text).collect();
            json!({"series": series.to_string(), "values": values.join(" ")})
        })
        .collect()
    }

    /// Asserts that the alerts fire at the last scrape, and were inactive while the members were healthy.
    fn assert_firing(&self, alerts: &[&str]) {
        self.check(alerts, self.healthy_minutes, true);
    }

    /// Asserts that the alerts have been inactive all the time.
    fn assert_silent(&self, alerts: &[&str]) {
        self.check(alerts, self.minutes, false);
    }

    fn check(&self, alerts: &[&str], silent_minutes: usize, fires: bool) {
        let mut queries = Vec::new();
        for alert in alerts {
            let (name, severity) = alert.split_once('/').expect("NAME/SEVERITY");
            let labels = format!("alertname=\"{name}\",severity=\"{severity}\"");
            if silent_minutes > 0 {
                queries.push(json!({
                    "expr": format!("max_over_time(ALERTS{{{labels}}}[{silent_minutes}m])"),
                    "eval_time": format!("{}m", silent_minutes - 1),
                    "exp_samples": [],
                }));
            }
            if fires {
                queries.push(json!({
                    "expr": format!("min(ALERTS{{{labels},alertstate=\"firing\"}})"),
                    "eval_time": format!("{}m", self.minutes - 1),
                    "exp_samples": [{"labels": "{}", "value": 1}],
                }));
            }
        }
        let test = json!({
            "rule_files": [checkout().join(RULES)],
            "evaluation_interval": "1m",
            "tests": [{"interval": "1m", "input_series": self.input_series(), "promql_expr_test": queries}],
        });
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(file.path(), test.to_string()).expect("written");
        let output = Command::new("promtool")
            .args(["test", "rules"])
            .arg(file.path())
            .output()
            .expect("promtool runs");
        let text = [output.stdout, output.stderr].concat();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
    }
}

/// Repeats `work` until a counter of the member has increased by `amount`.
async fn repeat_until_increase(member: &Member, counter: &str, amount: f64, mut work: impl AsyncFnMut()) {
    let goal = Scrape::of(member).sum(counter) + amount;
    retry(async || {
        work().await;
        let is_reached = Scrape::of(member).sum(counter) >= goal;
        is_reached.then_some(()).ok_or(Status::unknown(counter))
    })
    .await;
}

/// Waits until the database file has all applied entries.
async fn commit(member: &Member) {
    member.client().maintenance.hash(HashRequest {}).await.expect("a hash");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn lost_quorum() {
    require!("promtool");
    let mut cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &STEADY).await;
    let mut recording = Recording::of_healthy(&cluster.members);
    cluster.members[1..].iter_mut().for_each(Member::kill_process);
    let survivor = &cluster.members[0];
    wait_for(survivor, "etcd_server_has_leader", |it| it == 0.0).await;
    let client = Client::with_timeout(&survivor.url(), Duration::from_millis(500));
    for _ in 0..30 {
        repeat_until_increase(survivor, "etcd_server_proposals_failed_total", 400.0, async || {
            join_all((0..400).map(|_| client.put("key", ""))).await;
        })
        .await;
        recording.scrape(&cluster.members);
    }
    recording.assert_firing(&[
        "EtcdProcessDown/critical",
        "etcdHighNumberOfFailedProposals/warning",
        "etcdInsufficientMembers/critical",
        "etcdMembersDown/warning",
        "etcdNoLeader/critical",
    ]);
}

/// Prometheus does not scrape the lost member, so only the leader's failed messages reveal it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn unreachable_member() {
    require!("promtool");
    let mut cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &STEADY).await;
    let leader = cluster.leader_index().await;
    cluster.members.swap(0, leader);
    let mut recording = Recording::new();
    cluster.members[2].kill_process();
    for _ in 0..24 {
        let failures = "etcd_network_peer_sent_failures_total";
        repeat_until_increase(&cluster.members[0], failures, 2.0, async || {}).await;
        recording.scrape(&cluster.members[..2]);
    }
    recording.assert_firing(&["etcdMembersDown/warning"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn leader_changes() {
    require!("promtool");
    let cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &STEADY).await;
    let mut recording = Recording::of_healthy(&cluster.members);
    for _ in 0..12 {
        cluster.make_leader((cluster.leader_index().await + 1) % 3).await;
        recording.scrape(&cluster.members);
    }
    recording.assert_firing(&[
        "EtcdLeaderElection/info",
        "EtcdLeaderElectionStorm/critical",
        "etcdHighNumberOfLeaderChanges/warning",
    ]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn paused_leader() {
    require!("promtool");
    let cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &STEADY).await;
    let mut recording = Recording::new();
    for _ in 0..12 {
        let leader = cluster.leader().await;
        repeat_until_increase(leader, "etcd_server_heartbeat_send_failures_total", 2.0, async || {
            leader.signal(Signal::SIGSTOP);
            tokio::time::sleep(Duration::from_millis(300)).await;
            leader.signal(Signal::SIGCONT);
        })
        .await;
        recording.scrape(&cluster.members);
    }
    recording.assert_firing(&["EtcdHeartbeatLate/warning"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn crash_loop() {
    require!("promtool");
    let mut members = [SINGLE.start(Product::Holdfast).await];
    let mut recording = Recording::of_healthy(&members);
    for _ in 0..3 {
        members[0].restart().await;
        recording.scrape(&members);
    }
    recording.assert_firing(&["EtcdUnitRestarting/warning"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn full_database() {
    require!("promtool");
    let members = [SINGLE
        .start_with(Product::Holdfast, &["--quota-backend-bytes=4000000"])
        .await];
    let mut recording = Recording::of_healthy(&members);
    let client = members[0].client();
    while client.put("key", vec![0; 50_000]).await.is_ok() {
        commit(&members[0]).await;
    }
    for _ in 0..13 {
        client.put("key", "").await.expect_err("no space");
        recording.scrape(&members);
    }
    recording.assert_firing(&[
        "EtcdDbSize/warning",
        "EtcdDbSizeCritical/critical",
        "EtcdMemberAlarm/critical",
        "etcdDatabaseQuotaLowSpace/critical",
        "etcdExcessiveDatabaseGrowth/warning",
        "etcdHighNumberOfFailedGRPCRequests/critical",
        "etcdHighNumberOfFailedGRPCRequests/warning",
    ]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn fragmented_database() {
    require!("promtool");
    let members = [SINGLE.start_with(Product::Holdfast, &["--space-return=false"]).await];
    let mut recording = Recording::of_healthy(&members);
    let client = members[0].client();
    // The compaction keeps 110 of 240 MB.
    let mut revision = 0;
    for number in 0..240 {
        let response = client
            .put((number % 110).to_string(), vec![0; 1_000_000])
            .await
            .expect("a put");
        revision = response.header.expect("a header").revision;
    }
    client.compact(revision).await.expect("a compaction");
    retry(async || {
        // Pages become free with a later commit.
        client.put("small", "").await?;
        let in_use = Scrape::of(&members[0]).sum("etcd_mvcc_db_total_size_in_use_in_bytes");
        (in_use < 115e6)
            .then_some(())
            .ok_or(Status::unknown(format!("{in_use} bytes are in use")))
    })
    .await;
    recording.scrape_for(32, &members);
    recording.assert_firing(&[
        "EtcdFragmentation/warning",
        "etcdDatabaseHighFragmentationRatio/warning",
    ]);
}

/// The client writes only through transactions, as Kubernetes does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn stalled_compaction() {
    require!("promtool");
    let alerts = ["EtcdCompactionStalled/warning"];
    let members = [SINGLE.start(Product::Holdfast).await];
    let client = members[0].client();
    let mut recording = Recording::new();
    for minute in 0..280 {
        let response = client.txn(txn(vec![op_put("key", "")])).await.expect("a transaction");
        if [60, 120].contains(&minute) {
            client
                .compact(response.header.expect("a header").revision)
                .await
                .expect("a compaction");
        }
        recording.scrape(&members);
        if minute == 200 {
            recording.assert_silent(&alerts);
        }
    }
    recording.assert_firing(&alerts);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn slow_disk() {
    require!("promtool");
    let Some(disk) = LossyFileSystem::new() else { return };
    let dir = MemberDir::with_data_at(disk.path().join("data"));
    let member = SINGLE
        .start_on(Product::Holdfast, dir, &["--metrics=extensive", STEADY[0]])
        .await;
    let client = member.client();
    let mut recording = Recording::new();
    disk.slow_down(Duration::from_millis(1100));
    for minute in 0..15 {
        retry(async || client.put("key", "").await).await;
        if minute % 3 == 0 {
            commit(&member).await;
        }
        recording.scrape(slice::from_ref(&member));
    }
    disk.slow_down(Duration::ZERO);
    recording.assert_firing(&[
        "EtcdDiskCommitTarget/warning",
        "EtcdDiskFsyncTarget/warning",
        "EtcdDiskSlow/warning",
        "etcdGRPCRequestsSlow/critical",
        "etcdHighCommitDurations/warning",
        "etcdHighFsyncDurations/critical",
        "etcdHighFsyncDurations/warning",
    ]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn applies_above_the_warning_duration() {
    require!("promtool");
    let members = [SINGLE
        .start_with(Product::Holdfast, &["--warning-apply-duration=1ns"])
        .await];
    let mut recording = Recording::of_healthy(&members);
    let client = members[0].client();
    for _ in 0..22 {
        join_all((0..100).map(|_| client.put("key", ""))).await;
        recording.scrape(&members);
    }
    recording.assert_firing(&["EtcdSlowApply/warning"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn damaged_data() {
    require!("promtool");
    let cluster = crate::scrub::filled(1, &["--scrub-interval=500ms"]).await;
    let mut recording = Recording::of_healthy(&cluster.members);
    flip(&cluster.members[0].dir().database(), "key-042", Bit::InText);
    wait_for(&cluster.members[0], "holdfast_scrub_damage", |it| it == 1.0).await;
    recording.scrape_for(4, &cluster.members);
    recording.assert_firing(&["EtcdDataDiffers/critical"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn few_free_file_descriptors() {
    require!("promtool", "prlimit");
    let members = [SINGLE.start(Product::Holdfast).await];
    let mut recording = Recording::of_healthy(&members);
    let clients: Vec<Client> = (0..100).map(|_| members[0].client()).collect();
    for client in &clients {
        client.status().await;
    }
    let limit = format!("--nofile={}", Scrape::of(&members[0]).sum("os_fd_used") + 10.0);
    let pid = members[0].pid().to_string();
    let status = Command::new("prlimit").args(["--pid", &pid, &limit]).status();
    assert!(status.expect("prlimit runs").success());
    recording.scrape_for(12, &members);
    recording.assert_firing(&["EtcdFdUsage/warning"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn two_members_without_a_quota() {
    require!("promtool");
    let fixture = PRODUCTION.with_size(2, "an alert concerns the even number");
    let cluster = fixture
        .cluster(&[Product::Holdfast; 2], &["--quota-backend-bytes=-1"])
        .await;
    let mut recording = Recording::new();
    recording.scrape_for(62, &cluster.members);
    recording.assert_firing(&["EtcdEvenMembers/info", "EtcdQuotaAboveSuggestedMax/warning"]);
}
