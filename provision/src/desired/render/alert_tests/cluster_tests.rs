//! Every rule and every query of the dashboard, in a Prometheus that watches several clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{ALL_RULES, Case, cases, dashboard_expressions, metrics_in, promtool, rules, rules_with};
use crate::status::metrics::METRICS;

/// A cluster's configuration, or the labels of its targets. An empty text stands for an absent setting or label.
#[derive(Clone, Copy)]
struct Cluster {
    env: &'static str,
    name: &'static str,
    job: &'static str,
}

const ORDERS: Cluster = Cluster {
    env: "prod",
    name: "orders",
    job: "kv-orders",
};
const BILLING: Cluster = Cluster {
    env: "prod",
    name: "billing",
    job: "kv-billing",
};
const STAGING: Cluster = Cluster {
    env: "staging",
    ..ORDERS
};
const ALL: [Cluster; 3] = [ORDERS, BILLING, STAGING];

impl Cluster {
    fn id(self) -> String {
        format!("{}/{}", self.env, self.name)
    }

    fn config(self) -> String {
        let config = format!(
            "{ALL_RULES}cluster.token = '{}'\nalerts.job = '{}'\n",
            self.name, self.job
        );
        match self.env {
            "" => config,
            env => format!("{config}alerts.environment = '{env}'"),
        }
    }

    /// The labels by which Prometheus knows a metric of this cluster.
    fn target_labels(self, metric: &str) -> Vec<(&'static str, &'static str)> {
        if is_host_metric(metric) {
            vec![("env", self.env), ("job", "node"), ("holdfast_cluster", self.name)]
        } else {
            vec![("env", self.env), ("job", self.job)]
        }
    }

    /// A series in the notation of the case file, as an input of promtool from this cluster.
    fn series(self, series: &str, values: &str) -> Value {
        let (metric, labels) = series.split_once('{').unwrap_or((series, ""));
        let pairs = labels.split(',').filter_map(|pair| pair.split_once('='));
        let mut labels: BTreeMap<&str, &str> = pairs
            .map(|(label, text)| (label.trim(), text.trim_matches(['"', '}'])))
            .collect();
        let instance = format!("{}/{}", self.id(), labels.get("instance").unwrap_or(&"a"));
        labels.insert("instance", &instance);
        labels.extend(self.target_labels(metric));
        json!({ "series": format!("{metric}{}", label_set(labels)), "values": values })
    }

    /// The series that make the alert of `case` fire in this cluster.
    fn fault(self, case: &Case) -> Vec<Value> {
        let mut input = case.fires.clone();
        if !input.keys().any(|series| series.starts_with("up")) {
            input.insert("up".to_owned(), format!("1x{}", case.minutes));
        }
        input
            .iter()
            .map(|(series, values)| self.series(series, values))
            .collect()
    }
}

/// Whether the metric names its cluster in `holdfast_cluster`, as alerts also do.
fn is_host_metric(name: &str) -> bool {
    name == "ALERTS" || METRICS.iter().any(|(known, _)| *known == name)
}

fn is_about_hosts(expression: &str) -> bool {
    is_host_metric(&metrics_in(expression)[0])
}

fn label_set<'a>(labels: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let present = labels.into_iter().filter(|(_, text)| !text.is_empty());
    let pairs: Vec<String> = present.map(|(label, text)| format!("{label}={text:?}")).collect();
    format!("{{{}}}", pairs.join(","))
}

/// A query that expects series of exactly these clusters and rule files.
fn expect_groups(expression: &str, by: &str, minutes: u32, groups: &BTreeSet<String>) -> Value {
    let samples: Vec<Value> = groups
        .iter()
        .map(|labels| json!({ "labels": labels, "value": 1 }))
        .collect();
    json!({ "expr": format!("group by ({by}) ({expression})"), "eval_time": format!("{minutes}m"), "exp_samples": samples })
}

/// Writes a test file for promtool, and its rules beside it. They are evaluated every `step` minutes.
fn write_test(path: &Path, rules: &[Value], step: u32, input: &[Value], queries: &[Value]) -> PathBuf {
    let rule_file = path.with_extension("rules");
    let groups = json!({ "groups": [{ "name": "all", "rules": rules }] });
    std::fs::write(&rule_file, groups.to_string()).expect("file");
    let test = json!({
        "rule_files": [rule_file],
        "evaluation_interval": format!("{step}m"),
        "tests": [{ "interval": "1m", "input_series": input, "promql_expr_test": queries }],
    });
    std::fs::write(path, test.to_string()).expect("file");
    path.to_owned()
}

fn claims(files: &[Cluster]) -> Vec<Value> {
    files
        .iter()
        .flat_map(|file| rules_with("record", &file.config()))
        .collect()
}

/// Targets with a fault, and the rule files that must raise the alerts for their members and for their hosts.
struct Fault<'a> {
    targets: Cluster,
    members_by: &'a [Cluster],
    hosts_by: &'a [Cluster],
}

impl<'a> Fault<'a> {
    fn raised_by(targets: Cluster, files: &'a [Cluster]) -> Fault<'a> {
        Fault {
            targets,
            members_by: files,
            hosts_by: files,
        }
    }

    fn expected_labels(&self, expression: &str) -> Vec<String> {
        let is_host = is_about_hosts(expression);
        let labels = |file: &Cluster| {
            let env = if self.targets.env.is_empty() {
                file.env
            } else {
                self.targets.env
            };
            let (job, name) = if is_host {
                ("node", self.targets.name)
            } else {
                (self.targets.job, file.name)
            };
            label_set([
                ("file", &*file.id()),
                ("env", env),
                ("job", job),
                ("holdfast_cluster", name),
            ])
        };
        let files = if is_host { self.hosts_by } else { self.members_by };
        files.iter().map(labels).collect()
    }
}

/// Loads the rules of `files`, and checks for every case which file raises its alert with which labels.
fn check_alerts(files: &[Cluster], faults: &[Fault<'_>]) {
    let dir = tempfile::tempdir().expect("temporary directory");
    let claims = claims(files);
    let mut alerts = Vec::new();
    for file in files {
        for mut rule in rules(&file.config()) {
            rule.labels.insert("file".to_owned(), file.id());
            // One evaluation at the end of the case is enough to see which series a rule selects.
            rule.pending = None;
            alerts.push(rule);
        }
    }

    let mut tests = Vec::new();
    // An alert on the absence of all targets has none to select.
    for (number, case) in cases().iter().filter(|case| !case.fires.is_empty()).enumerate() {
        let key = (case.alert.clone(), case.severity.clone());
        let copies: Vec<_> = alerts.iter().filter(|rule| rule.key() == key).collect();
        let loaded: Vec<Value> = claims
            .iter()
            .cloned()
            .chain(copies.iter().map(|rule| json!(rule)))
            .collect();
        let input: Vec<Value> = faults.iter().flat_map(|fault| fault.targets.fault(case)).collect();
        let expected = faults
            .iter()
            .flat_map(|fault| fault.expected_labels(&copies[0].expr))
            .collect();
        let query = expect_groups("ALERTS", "file, env, job, holdfast_cluster", case.minutes, &expected);
        let path = dir.path().join(format!("{}-{number}", case.alert));
        tests.push(write_test(&path, &loaded, case.minutes.max(1), &input, &[query]));
    }
    promtool(&["test", "rules"], &tests);
}

#[test]
#[ignore = "needs promtool"]
fn every_rule_selects_and_names_its_own_cluster() {
    prerequisites::require!("promtool");
    let without_env = Cluster {
        env: "",
        name: "lab",
        job: "kv-lab",
    };
    let files = [ORDERS, BILLING, STAGING, without_env];
    let faults: Vec<_> = files.chunks(1).map(|file| Fault::raised_by(file[0], file)).collect();
    check_alerts(&files, &faults);
}

#[test]
#[ignore = "needs promtool"]
fn missing_or_unexpected_labels_silence_no_rule() {
    prerequisites::require!("promtool");
    let host_of_0_2_0 = Cluster { name: "", ..STAGING };
    let without_labels = Cluster {
        env: "",
        name: "",
        job: "kv-unlabelled",
    };
    let without_rules = Cluster {
        env: "production",
        name: "other",
        ..ORDERS
    };
    let of_two_files = Cluster {
        env: "staging",
        name: "billing",
        job: "kv-billing",
    };
    let every_job = |cluster| Cluster {
        job: "kv-.+",
        ..cluster
    };
    let files = [BILLING, STAGING].map(every_job);
    let faults = [
        Fault::raised_by(host_of_0_2_0, &[STAGING]),
        Fault::raised_by(without_labels, &files),
        Fault::raised_by(without_rules, &files),
        Fault {
            targets: of_two_files,
            members_by: &[STAGING],
            hosts_by: &[BILLING],
        },
    ];
    check_alerts(&files, &faults);
}

#[test]
#[ignore = "needs promtool"]
fn every_rule_fires_in_a_half_upgraded_cluster() {
    prerequisites::require!("promtool");
    let targets = [ORDERS, Cluster { name: "", ..ORDERS }];
    check_alerts(&[ORDERS], &targets.map(|targets| Fault::raised_by(targets, &[ORDERS])));
}

#[test]
#[ignore = "needs promtool"]
fn every_panel_shows_the_selected_clusters_separately() {
    /// With these labels and values, some series of each cluster passes the filters of every query.
    const LABELS: &str = r#"le="+Inf",alertname="EtcdX",alertstate="firing",grpc_type="unary",grpc_service="etcdserverpb.Watch",grpc_method="LeaseKeepAlive""#;
    const VALUES: [&str; 3] = ["0x5", "1x5", "0+60x5"];
    prerequisites::require!("promtool");
    let host_of_0_2_0 = Cluster { name: "", ..STAGING };
    let expressions = dashboard_expressions(".*", ".*");
    let mut metrics: BTreeSet<String> = expressions.iter().flat_map(|query| metrics_in(query)).collect();
    metrics.retain(|metric| !metric.starts_with("holdfast:claimed_"));
    let mut input = Vec::new();
    for cluster in ALL.into_iter().chain([host_of_0_2_0]) {
        for metric in &metrics {
            input.extend(
                VALUES.map(|values| cluster.series(&format!("{metric}{{{LABELS},instance={values:?}}}"), values)),
            );
        }
    }

    let mut queries = Vec::new();
    for (environment, job, shown) in [
        (
            ".*",
            "kv-orders|kv-billing",
            &[ORDERS, BILLING, STAGING, host_of_0_2_0][..],
        ),
        ("prod", "kv-orders", &[ORDERS]),
        ("prod", "kv-billing", &[BILLING]),
        ("staging", "kv-orders", &[STAGING, host_of_0_2_0]),
    ] {
        for expression in dashboard_expressions(environment, job) {
            let is_host = is_about_hosts(&expression);
            let label = if is_host { "holdfast_cluster" } else { "job" };
            let group = |cluster: &Cluster| {
                label_set([
                    ("env", cluster.env),
                    (label, if is_host { cluster.name } else { cluster.job }),
                ])
            };
            let groups = shown.iter().map(group).collect();
            queries.push(expect_groups(&expression, &format!("env, {label}"), 5, &groups));
        }
    }
    let dir = tempfile::tempdir().expect("temporary directory");
    let test = write_test(&dir.path().join("dashboard"), &claims(&ALL), 1, &input, &queries);
    promtool(&["test", "rules"], &[test]);
}
