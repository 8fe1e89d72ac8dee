use std::fs;
use std::process::{Child, Command};
use std::time::Duration;

use holdfast_tests::cluster::retry;
use holdfast_tests::curl::try_curl;
use holdfast_tests::fixture::{PRODUCTION, block_on, spawn_from_environment};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::ports::{free_port, free_ports};

use super::*;
use crate::client::test_server::{path, rendered_env, wait_until_healthy};
use crate::cluster_file::ClusterFile;
use crate::pki::{self, CertDir, FileOwner};
use crate::{clock, config};

fn host(name: &str, address: &str, settings: &str) -> HostEntry {
    let text = format!("{settings}\n[[hosts]]\nname = '{name}'\naddress = '{address}'");
    let mut file = ClusterFile::parse(Path::new("cluster.toml"), &text).expect("a valid file");
    file.hosts.remove(0)
}

fn deploy(dir: &Path, hosts: &[HostEntry]) -> Update {
    save(dir, &render_files(Path::new("c.toml"), hosts).expect("rendered")).expect("saved")
}

#[test]
fn member_is_scraped_where_other_hosts_reach_it() {
    for (address, listeners, expected) in [
        ("db.test", None, "http://db.test:2381"),
        ("fd00::1", None, "http://[fd00::1]:2381"),
        ("10.0.0.1", Some("'http://10.1.0.1:81'"), "http://10.1.0.1:81"),
        ("10.0.0.1", Some("'https://0.0.0.0:81'"), "https://10.0.0.1:81"),
        ("10.0.0.1", Some("'http://127.0.0.1:81'"), "https://10.0.0.1:2379"),
        ("10.0.0.1", Some(""), "https://10.0.0.1:2379"),
    ] {
        let settings = listeners.map(|urls| format!("listen.metrics = [{urls}]"));
        let Target { scheme, authority } = member_target(&host("a", address, &settings.unwrap_or_default()));
        assert_eq!(format!("{scheme}://{authority}"), expected);
    }
}

#[test]
fn rules_select_the_job_of_the_targets() {
    for (settings, job) in [
        ("cluster.token = 'orders'", "etcd-orders"),
        ("alerts.environment = 'prod'", "etcd-prod-holdfast-cluster"),
        ("alerts.job = 'kv-.+'", "etcd-holdfast-cluster"),
        ("alerts.job = 'kv'", "kv"),
    ] {
        let files = render_files(Path::new("c.toml"), &[host("a", "db.test", settings)]).expect("rendered");
        assert!(
            files["members.yml"].contains(&format!("\"job\":\"{job}\"")),
            "{settings}"
        );
        assert!(
            files["alerts.yml"].contains(&format!("up{{job=~\"{job}\"}}")),
            "{settings}"
        );
    }
}

#[test]
fn host_metrics_are_scraped_and_expected_only_if_exported() {
    for (settings, is_exported) in [("", false), ("alerts.textfile_dir = '/var/lib/metrics'", true)] {
        let files = render_files(Path::new("c.toml"), &[host("a", "db.test", settings)]).expect("rendered");
        assert_eq!(files["hosts.yml"].contains("db.test:9100"), is_exported);
        assert_eq!(files["alerts.yml"].contains("EtcdHostMetricsMissing"), is_exported);
    }
}

#[test]
fn files_of_the_operator_are_kept() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let dir = dir.path();
    let hosts = [host("a", "a.test", ""), host("b", "b.test", "")];
    let read = |name| fs::read_to_string(dir.join(name)).expect(name);

    fs::write(dir.join("alerts.yml"), "mine").expect("written");
    assert_eq!(deploy(dir, &hosts).outdated, ["alerts.yml"]);
    assert_eq!(read("alerts.yml"), "mine");
    fs::remove_file(dir.join("alerts.yml")).expect("removed");
    assert_eq!(deploy(dir, &hosts).to_write, ["alerts.yml"]);
    assert_eq!(deploy(dir, &hosts[..1]).to_write, ["members.yml"]);

    // An edit is reported only when it holds back an update.
    fs::write(dir.join("members.yml"), "edited").expect("written");
    let update = deploy(dir, &hosts[..1]);
    assert!(update.outdated.is_empty() && update.to_write.is_empty());
    assert_eq!(deploy(dir, &hosts).outdated, ["members.yml"]);
    assert_eq!(read("members.yml"), "edited");
}

struct Prometheus {
    process: Child,
    address: String,
}

impl Prometheus {
    /// Runs the configuration in `dir`, with shorter intervals.
    fn start_hurried(dir: &Path) -> Prometheus {
        let file = dir.join("prometheus.yml");
        let config = fs::read_to_string(&file).expect("the configuration");
        let config = config.replace("scrape_interval: 15s", "scrape_interval: 1s");
        fs::write(&file, config + "global: { evaluation_interval: 1s }\n").expect("written");
        Prometheus::start(dir)
    }

    fn start(dir: &Path) -> Prometheus {
        let file = dir.join("prometheus.yml");
        let address = format!("127.0.0.1:{}", free_port());
        let process = Command::new("prometheus")
            .arg(format!("--config.file={}", file.display()))
            .arg(format!("--storage.tsdb.path={}", dir.join("tsdb").display()))
            .args(["--web.listen-address", &address, "--log.level=error"])
            .spawn()
            .expect("prometheus can be run");
        Prometheus { process, address }
    }

    fn samples(&self, query: &str) -> Option<Vec<serde_json::Value>> {
        let url = format!("http://{}/api/v1/query", self.address);
        let response = try_curl(&["--data-urlencode", &format!("query={query}"), &url])?;
        let body: serde_json::Value = serde_json::from_slice(&response.body).ok()?;
        body["data"]["result"].as_array().cloned()
    }

    fn instances(&self, query: &str) -> Option<String> {
        let samples = self.samples(query)?;
        let mut names: Vec<&str> = samples
            .iter()
            .filter_map(|sample| sample["metric"]["instance"].as_str())
            .collect();
        names.sort_unstable();
        Some(names.join(" "))
    }

    fn wait_for_instances(&self, query: &str, expected: &str) {
        let found = clock::wait_for(Duration::from_secs(60), || {
            self.instances(query).filter(|names| names == expected)
        });
        assert!(found.is_some(), "{query}: {:?}", self.instances(query));
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// One member with TLS stands for three hosts, which differ in the listener that is scraped.
#[test]
#[ignore = "slow"]
fn prometheus_scrapes_members_and_follows_the_hosts() {
    prerequisites::require!("prometheus", "curl");
    let dir = tempfile::tempdir().expect("temporary directory");
    let dir = dir.path();
    let [client, peer, plain, secure, closed] = free_ports();
    let url = |scheme: &str, port: u16| format!("'{scheme}://127.0.0.1:{port}'");
    let settings = |metrics: &str| {
        let (client, peer) = (url("https", client), url("https", peer));
        format!("tls.mode = 'cluster-ca'\nlisten = {{ client = [{client}], peer = [{peer}], metrics = [{metrics}] }}")
    };
    let (plain, secure) = (url("http", plain), url("https", secure));

    let config = settings(&format!("{plain}, {secure}")) + "\nnode.name = 'a'";
    let mut spec = config::parse(&config, None).expect("a valid configuration");
    (spec.tls.dir, spec.data_dir) = (path(&dir.join("tls")), path(&dir.join("data")));
    let certificates = CertDir::new(spec.tls.dir.as_path(), FileOwner::current_user());
    pki::issue_missing(&certificates, &spec, "a", clock::unix_seconds()).expect("certificates");
    let mut member = spawn_from_environment(&rendered_env(&spec));

    let listeners = [
        ("a", plain),
        ("b", secure),
        ("c", String::new()),
        ("down", url("http", closed)),
    ];
    let hosts = listeners.map(|(name, metrics)| host(name, "127.0.0.1", &settings(&metrics)));
    deploy(dir, &hosts[..3]);
    let prometheus = Prometheus::start_hurried(dir);
    wait_until_healthy(&mut member, &spec);
    prometheus.wait_for_instances("etcd_server_has_leader == 1", "a b c");

    deploy(dir, &hosts[1..]);
    prometheus.wait_for_instances("up", "b c down");
    prometheus.wait_for_instances(
        "ALERTS{alertname='EtcdProcessDown', holdfast_cluster='holdfast-cluster'}",
        "down",
    );
}

/// Grafana's `$__rate_interval` in the dashboard's default view: four times the scrape interval that it assumes.
const GRAFANA_RATE_INTERVAL: &str = "1m";

#[test]
#[ignore = "waits for two scrapes"]
fn every_rate_of_the_dashboard_has_data_in_the_default_window_of_grafana() {
    prerequisites::require!("prometheus", "curl");
    let dir = tempfile::tempdir().expect("temporary directory");
    let dir = dir.path();
    let fixture = PRODUCTION.plaintext("the test above has TLS");
    let cluster = block_on(fixture.cluster(&[Product::Holdfast; 3], &[]));
    let scraped = |(number, member): (usize, &Member)| {
        let settings = format!("listen.metrics = ['{}']", member.url());
        host(&format!("n{number}"), "127.0.0.1", &settings)
    };
    deploy(dir, &Vec::from_iter(cluster.members.iter().enumerate().map(scraped)));
    let prometheus = Prometheus::start(dir);

    let text = fs::read_to_string(dir.join("dashboard.json")).expect("the dashboard");
    let dashboard: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels").iter();
    let rates: Vec<String> = panels
        .filter_map(|panel| panel["targets"].as_array())
        .flatten()
        .filter_map(|target| target["expr"].as_str())
        // This counter appears with the first failure.
        .filter(|query| query.contains("$__rate_interval") && !query.contains("peer_sent_failures"))
        .map(|query| {
            let query = query.replace("$job", ".*").replace("$environment", ".*");
            query.replace("$__rate_interval", GRAFANA_RATE_INTERVAL)
        })
        .collect();
    assert!(rates.len() > 20, "{rates:?}");

    let empty = || {
        let is_empty = |query: &&String| prometheus.samples(query).is_none_or(|samples| samples.is_empty());
        Vec::from_iter(rates.iter().filter(is_empty))
    };
    let has_data = || {
        // Two graphs show only the calls and the errors that occur.
        block_on(async {
            let client = cluster.members[0].client();
            retry(async || client.put("key", "value").await).await;
            client.put("", "value").await.expect_err("a key is required");
        });
        std::thread::sleep(Duration::from_secs(5));
        empty().is_empty().then_some(())
    };
    assert!(
        clock::wait_for(Duration::from_secs(120), has_data).is_some(),
        "{:#?}",
        empty()
    );
}
