//! On SIGHUP, a running member takes new settings from its environment file or its configuration file.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::cluster::{Cluster, retry};
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::http;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::ports::free_port;
use holdfast_tests::requests::{get, range};
use holdfast_tests::watch_session::{WatchSession, watch};
use nix::sys::signal::Signal;
use serde_json::Value;
use tonic::Status;

use crate::quota_guard::{VALUE_BYTES, accepts, conditions, fill, refused_prefixes};

const SINGLE: Fixture = PRODUCTION
    .single_member("each member reads its own file")
    .plaintext("the source of the settings is independent of TLS");
const QUOTA: &str = "ETCD_QUOTA_BACKEND_BYTES";
const LOG_LEVEL: &str = "ETCD_LOG_LEVEL";

type Variables<'v> = &'v [(&'v str, &'v str)];

fn render(variables: Variables<'_>) -> String {
    variables
        .iter()
        .map(|(name, value)| format!("{name}=\"{value}\"\n"))
        .collect()
}

fn environment_file(member: &Member) -> PathBuf {
    member.dir().sibling_path("holdfast.env")
}

/// Gives the next start of `member` an environment file and a runtime directory, as systemd does.
fn install_unit(member: &mut Member, variables: Variables<'_>) {
    let (file, runtime) = (environment_file(member), member.dir().sibling_path("run"));
    fs::write(&file, render(variables)).expect("written");
    fs::create_dir(&runtime).expect("created");
    member.add_environment(variables);
    member.add_environment(&[
        ("HOLDFAST_ENVIRONMENT_FILE", file.display()),
        ("RUNTIME_DIRECTORY", runtime.display()),
    ]);
}

fn prepare(variables: Variables<'_>) -> Member {
    let mut member = SINGLE.prepare(Product::Holdfast, MemberDir::new(), &["--status-page"]);
    install_unit(&mut member, variables);
    member
}

async fn start(mut member: Member) -> Member {
    member.launch();
    member.wait_until_ready().await;
    member
}

async fn start_cluster(variables: Variables<'_>) -> Cluster {
    let mut cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &[]).await;
    for member in &mut cluster.members {
        install_unit(member, variables);
        member.restart().await;
    }
    cluster
}

/// The member's `settings.json`; null if it is missing.
fn report(member: &Member) -> Value {
    let bytes = fs::read(member.dir().sibling_path("run/settings.json"));
    bytes.map_or(Value::Null, |bytes| serde_json::from_slice(&bytes).expect("JSON"))
}

pub(crate) async fn wait_until(mut holds: impl AsyncFnMut() -> bool) {
    retry(async || holds().await.then_some(()).ok_or_else(|| Status::unknown("not yet"))).await;
}

/// Sends SIGHUP, and returns the reason if the member refuses the reload.
async fn hang_up(member: &Member) -> Option<String> {
    let attempts = report(member)["attempts"].as_u64().unwrap_or(0);
    member.signal(Signal::SIGHUP);
    wait_until(async || report(member)["attempts"] == attempts + 1).await;
    report(member)["error"].as_str().map(str::to_owned)
}

async fn reload(member: &Member, variables: Variables<'_>) {
    fs::write(environment_file(member), render(variables)).expect("written");
    assert_eq!(hang_up(member).await, None);
    assert_eq!(report(member)["environment"], render(variables));
}

async fn reload_all(cluster: &Cluster, variables: Variables<'_>) {
    for member in &cluster.members {
        reload(member, variables).await;
    }
}

fn page(member: &Member, path: &str) -> String {
    http::request("GET", &member.endpoint(), path).body
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn larger_quota_ends_nospace_under_an_open_watch() {
    let member = start(prepare(&[(QUOTA, "1048576")])).await;
    let client = member.client();
    let term = client.status().await.raft_term;
    let mut session = WatchSession::open(&client, watch("watched", "", 0)).await;
    session.created().await;

    for quota in ["33554432", "-1"] {
        reload(&member, &[(QUOTA, "1048576")]).await;
        while accepts(&client, "filler", VALUE_BYTES).await {}
        assert_contains(&client.status().await.errors.concat(), "NOSPACE");

        reload(&member, &[(QUOTA, quota), ("ETCD_NOSPACE_AUTO_DISARM", "true")]).await;
        assert_eq!(client.status().await.db_size_quota.to_string(), quota);
        assert_contains(
            &page(&member, "/metrics"),
            &format!("etcd_server_quota_backend_bytes {quota}\n"),
        );
        retry(async || client.put("watched", quota).await).await;
        assert_eq!(session.next().await.events.len(), 1);
    }
    assert_eq!(client.status().await.raft_term, term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_follows_its_retention_despite_other_reloads() {
    let member = start(prepare(&[("ETCD_AUTO_COMPACTION_RETENTION", "10h")])).await;
    let client = member.client();
    let revision = client
        .put("k", "v")
        .await
        .expect("a put")
        .header
        .expect("a header")
        .revision;

    // If a reload reset the samples, none of them would become a second old.
    let mut quota = 1 << 30;
    wait_until(async || {
        quota += 1;
        reload(
            &member,
            &[("ETCD_AUTO_COMPACTION_RETENTION", "1s"), (QUOTA, &quota.to_string())],
        )
        .await;
        client.hash_kv(0).await.compact_revision == revision
    })
    .await;

    reload(
        &member,
        &[
            ("ETCD_AUTO_COMPACTION_MODE", "revision"),
            ("ETCD_AUTO_COMPACTION_RETENTION", "7"),
        ],
    )
    .await;
    assert_contains(&page(&member, "/status/settings"), r#""auto_compaction_retention":"7""#);
    let metrics = page(&member, "/metrics");
    assert_contains(&metrics, r#"auto_compaction_mode="revision""#);
    assert_eq!(metrics.matches("holdfast_config_info{").count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn guard_follows_its_switch_and_the_quota_on_a_follower() {
    let guard = ("ETCD_QUOTA_GUARD", "true");
    let cluster = start_cluster(&[(LOG_LEVEL, "info")]).await;
    let follower = &cluster.members[(cluster.leader_index().await + 1) % 3];
    let client = follower.client();
    reload_all(&cluster, &[(QUOTA, "27000000"), guard]).await;
    fill(follower, |number| format!("/jobs/{number}")).await;
    assert_eq!(refused_prefixes(&client).await, ["/jobs/"]);

    reload(follower, &[(QUOTA, "37748736")]).await;
    assert!(accepts(&client, "/jobs/unguarded", 1).await);
    assert_eq!(conditions(&client).await.filling, []);

    reload_all(&cluster, &[(QUOTA, "37748736"), guard]).await;
    retry(async || client.put("/jobs/guarded", "").await).await;
    cluster.assert_no_alarm().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn budgets_are_added_changed_and_removed_on_a_follower() {
    const BUDGETS: &str = "ETCD_PREFIX_BUDGETS";
    let cluster = start_cluster(&[(BUDGETS, "")]).await;
    let follower = &cluster.members[(cluster.leader_index().await + 1) % 3];
    let client = follower.client();
    assert!(accepts(&client, "a/1", 997).await);
    for (budgets, key, is_accepted) in [
        ("a/=1500", "a/2", false),
        ("a/=2000", "a/2", true),
        ("b/=1,a/=2000", "a/3", false),
        ("", "a/3", true),
    ] {
        reload(follower, &[(BUDGETS, budgets)]).await;
        assert_eq!(accepts(&client, key, 997).await, is_accepted, "{budgets}");
    }

    // Writes during the measurement of a new prefix count exactly once.
    for _ in 0..5 {
        reload(follower, &[(BUDGETS, "")]).await;
        assert_eq!(conditions(&client).await.budgets, []);
        let is_reloaded = AtomicBool::new(false);
        let write = async |key: &str| {
            for bytes in (0..1000)
                .rev()
                .cycle()
                .take_while(|_| !is_reloaded.load(Ordering::Relaxed))
            {
                assert!(accepts(&client, key, bytes).await);
            }
        };
        tokio::join!(write("a/1"), write("a/2"), write("a/3"), async {
            retry(async || client.range(get("a/1")).await).await;
            reload(follower, &[(BUDGETS, "a/=100000")]).await;
            is_reloaded.store(true, Ordering::Relaxed);
        });
        let pairs = retry(async || client.range(range("a/", "a0")).await).await.kvs;
        let bytes: usize = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
        assert_eq!(conditions(&client).await.budgets[0].bytes, bytes as u64);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_level_changes_in_both_directions() {
    let mut member = start(prepare(&[(LOG_LEVEL, "error")])).await;
    let client = member.client();
    client.put("quiet", "").await.expect("a put");
    reload(&member, &[(LOG_LEVEL, "debug")]).await;
    client.put("verbose", "").await.expect("a put");
    member.wait_for_log_line("KV/Put", 0).await;

    reload(&member, &[(LOG_LEVEL, "error")]).await;
    assert_contains(&page(&member, "/status/settings"), r#""log_level":"error""#);
    member.terminate_async().await;
    assert_eq!(member.log().matches("reloaded the settings").count(), 2);
    assert!(!member.log().contains("received a signal"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_environment_file_changes_nothing() {
    let member = start(prepare(&[(QUOTA, "5000000")])).await;
    let first = report(&member);
    assert_eq!(first["pid"], member.pid());
    assert_eq!(first["attempts"], 0);
    assert_contains(&first["reloadable"].to_string(), QUOTA);
    let metadata = fs::metadata(member.dir().sibling_path("run/settings.json")).expect("a file");
    assert_eq!(metadata.permissions().mode() & 0o777, 0o600);

    let with_quota = |name, value| Some(render(&[(QUOTA, "6000000"), (name, value)]));
    for (text, reason) in [
        (None, "cannot read"),
        (Some("# nothing\n".to_owned()), "has no settings"),
        (Some(format!("{QUOTA}=\"6")), "holdfast.env:1: expected"),
        (with_quota(LOG_LEVEL, "loud"), "ETCD_LOG_LEVEL=loud"),
        (
            with_quota("ETCD_MAX_TXN_OPS", "5"),
            "changing --max-txn-ops needs a restart",
        ),
        (with_quota("ETCD_FORCE_NEW_CLUSTER", "true"), "--force-new-cluster"),
        (with_quota("ETCD_CONFIG_FILE", "other.yaml"), "--config-file"),
    ] {
        match text {
            Some(text) => fs::write(environment_file(&member), text).expect("written"),
            None => fs::remove_file(environment_file(&member)).expect("removed"),
        }
        assert_contains(&hang_up(&member).await.expect("a refusal"), reason);
        member.wait_for_log_line(reason, 0).await;
        assert_eq!(report(&member)["environment"], first["environment"]);
        assert_eq!(member.client().status().await.db_size_quota, 5_000_000);
        assert_contains(
            &page(&member, "/metrics"),
            "\nholdfast_config_last_reload_successful 0\n",
        );
    }

    // An explicit default is no change, and a removed variable returns to its default.
    reload(&member, &[("ETCD_MAX_TXN_OPS", "128")]).await;
    assert_eq!(member.client().status().await.db_size_quota, 2 << 30);
    assert_contains(
        &page(&member, "/metrics"),
        "\nholdfast_config_last_reload_successful 1\n",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overridden_variable_stays_overridden() {
    let mut member = prepare(&[(QUOTA, "5000000")]);
    member.add_environment(&[(QUOTA, "7000000")]);
    let member = start(member).await;
    assert!(!report(&member)["reloadable"].to_string().contains(QUOTA));
    for quota in ["7000000", "6000000"] {
        reload(&member, &[(QUOTA, quota)]).await;
        assert_eq!(member.client().status().await.db_size_quota, 7_000_000);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unparsable_environment_file_prevents_only_reloads() {
    let member = prepare(&[]);
    fs::write(environment_file(&member), "nonsense").expect("written");
    let member = start(member).await;
    assert_eq!(report(&member)["reloadable"], Value::Array(Vec::new()));
    fs::write(environment_file(&member), render(&[(QUOTA, "5000000")])).expect("written");
    assert_contains(&hang_up(&member).await.expect("a refusal"), "unusable at the start");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn starting_member_reloads_without_a_quorum() {
    let mut member = prepare(&[(QUOTA, "5000000")]);
    let peers = format!(
        "--initial-cluster=one={},two=http://127.0.0.1:{}",
        member.dir().peer_url(),
        free_port()
    );
    member.add_flags(&[&peers]);
    member.launch();
    member.wait_for_log_line("starting Holdfast", 0).await;
    reload(&member, &[(QUOTA, "6000000"), ("ETCD_PREFIX_BUDGETS", "a/=1")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configuration_file_is_read_again() {
    let mut member = SINGLE.prepare(Product::Holdfast, MemberDir::new(), &[]);
    let path = member.dir().sibling_path("holdfast.yaml");
    let fixed = format!(
        "data-dir: {}\nlisten-client-urls: {}\nlisten-peer-urls: {}\n",
        member.dir().data().display(),
        member.url(),
        member.dir().peer_url()
    );
    fs::write(&path, &fixed).expect("written");
    member.add_flags(&[&format!("--config-file={}", path.display())]);
    let member = start(member).await;

    for (text, logged) in [
        (
            format!("quota-backend-bytes: 5000000\ninitial-cluster-state: existing\n{fixed}"),
            "reloaded the settings",
        ),
        (
            format!("{fixed}name: other\nmax-wals: 9\n"),
            "changing --name, --max-wals needs a restart",
        ),
        (format!("{fixed}["), "not a YAML mapping"),
        (String::new(), "has no settings"),
    ] {
        fs::write(&path, text).expect("written");
        member.signal(Signal::SIGHUP);
        member.wait_for_log_line(logged, 0).await;
        assert_eq!(member.client().status().await.db_size_quota, 5_000_000);
    }
}
