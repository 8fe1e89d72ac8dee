//! Generates the reference page of the metrics from their exposition. `make manual` rewrites it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use consensus::NodeId;

use super::catalog::tests::populate;
use super::{Metrics, prefix_metrics};
use crate::config::{Config, Invocation, MetricsDetail, ReloadableSettings};
use crate::telemetry::client_certificates::Validity;
use crate::telemetry::usage::KeyUsage;

/// The sections of the page. A metric is in the first one that has a prefix of its name.
const SECTIONS: [(&str, &[&str]); 7] = [
    ("Only in Holdfast", &["holdfast_"]),
    ("Server and consensus", &["etcd_server_", "etcd_cluster_"]),
    ("Keys and storage", &["etcd_mvcc_", "etcd_disk_", "etcd_snap_"]),
    ("Network", &["etcd_network_"]),
    ("gRPC", &["grpc_"]),
    ("Watches, leases and other details", &["etcd_debugging_"]),
    ("Process", &["process_", "os_"]),
];

#[derive(Default)]
struct Description<'a> {
    kind: &'a str,
    help: &'a str,
    labels: BTreeSet<&'a str>,
}

#[test]
fn generated_reference_pages_are_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/metrics.md");
    golden::check_page(&path, &tables(&exposition()));
}

/// A scrape in which every metric has a sample, because a family without one is left out.
fn exposition() -> String {
    let metrics = populate(Metrics::with_detail(MetricsDetail::Extensive));
    let (peers, id) = (&metrics.peers, NodeId(1));
    peers.set_known(id, id, true);
    peers.set_active(id, id, false);
    peers.sent_bytes(id).inc();
    peers.received_bytes(id).inc();
    peers.record_send_failure(id);
    peers.record_malformed(id);
    peers.record_round_trip(id, Duration::ZERO);
    drop((peers.start_snapshot_send(id), peers.start_snapshot_receive(id)));
    for success in [false, true] {
        peers.record_snapshot_sent(id, success, Duration::ZERO);
        peers.record_snapshot_received(id, success, Duration::ZERO);
    }
    let Ok(Invocation::Serve(config)) = Config::from_process(&[], &[]) else {
        panic!("the defaults are valid");
    };
    metrics
        .config
        .record_reload(&ReloadableSettings::of(&config), Duration::ZERO);
    let validity = Validity {
        not_after: i64::MAX,
        not_before: 0,
    };
    let _connection = metrics.client_certificates.record("web", None, "CN=ca", validity);
    metrics.text() + &prefix_metrics(&[(b"/a/".to_vec(), KeyUsage::default())])
}

fn describe(exposition: &str) -> BTreeMap<&str, Description<'_>> {
    let mut metrics: BTreeMap<&str, Description<'_>> = BTreeMap::new();
    let mut name = "";
    for line in exposition.lines() {
        match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
            ["#", "HELP", metric, help] => metrics.entry(metric).or_default().help = help,
            ["#", "TYPE", metric, kind] => {
                name = metric;
                metrics.entry(metric).or_default().kind = kind;
            }
            _ => {
                let labels = line
                    .split(['{', ','])
                    .filter_map(|pair| Some(pair.split_once("=\"")?.0));
                metrics
                    .entry(name)
                    .or_default()
                    .labels
                    .extend(labels.filter(|label| *label != "le"));
            }
        }
    }
    metrics
}

fn tables(exposition: &str) -> String {
    let mut metrics = describe(exposition);
    let mut text = String::new();
    for (title, prefixes) in SECTIONS {
        text += &format!("\n## {title}\n\n| metric | type | labels | meaning |\n|---|---|---|---|\n");
        let in_section = metrics.extract_if(.., |name, _| prefixes.iter().any(|prefix| name.starts_with(prefix)));
        for (name, Description { kind, help, labels }) in in_section {
            assert!(!help.is_empty(), "{name} needs a help text");
            let labels: Vec<String> = labels.iter().map(|label| format!("`{label}`")).collect();
            text += &format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", "));
        }
    }
    assert!(metrics.is_empty(), "no section has {:?}", metrics.keys());
    text
}
