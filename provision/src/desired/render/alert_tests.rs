//! Alert rules and dashboard: every rule fires and stays silent as expected, and all their metrics exist.

mod cluster_tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use provision_base::subprocess::Subprocess;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::quoting_tests::content;
use crate::desired::desired_for;
use crate::paths;
use crate::status::metrics::METRICS;

/// Metrics that only etcd exports, and only with --metrics=extensive.
const ETCD_EXTENSIVE: &str = "grpc_server_handling_seconds_bucket";
/// The only metric that rules may use although etcd calls it unstable: a member reports its alarms in no other.
const MEMBER_ALARMS: &str = "etcd_debugging_server_alarms";
/// The configuration with which every rule is rendered.
const ALL_RULES: &str = "alerts.textfile_dir = '/var/lib/metrics'\n";

#[derive(Debug, Deserialize, Serialize)]
struct RuleFile {
    groups: Vec<Group>,
}

#[derive(Debug, Deserialize, Serialize)]
struct Group {
    name: String,
    rules: Vec<Value>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Rule {
    alert: String,
    expr: String,
    #[serde(rename = "for", default, skip_serializing_if = "Option::is_none")]
    pending: Option<String>,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

/// Alert and severity, which identify a rule.
type RuleKey = (String, String);

impl Rule {
    fn key(&self) -> RuleKey {
        (self.alert.clone(), self.labels["severity"].clone())
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CaseFile {
    case: Vec<Case>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    alert: String,
    severity: String,
    minutes: u32,
    fires: BTreeMap<String, String>,
    silent: BTreeMap<String, String>,
}

fn cases() -> Vec<Case> {
    let text = include_str!("../../../tests/alerts.toml");
    toml::from_str::<CaseFile>(text).expect("cases").case
}

fn rendered(config: &str, path: &str) -> String {
    content(&desired_for(config), path).to_owned()
}

/// The alerting rules.
fn rules(config: &str) -> Vec<Rule> {
    serde_json::from_value(rules_with("alert", config).into()).expect("alerting rules")
}

/// The rules that have `key`, which is "alert" or "record".
fn rules_with(key: &str, config: &str) -> Vec<Value> {
    let text = rendered(config, paths::ALERTS_FILE);
    let file: RuleFile = serde_saphyr::from_str(&text).expect("rules in YAML");
    file.groups
        .into_iter()
        .flat_map(|group| group.rules)
        .filter(|rule| rule.get(key).is_some())
        .collect()
}

fn promtool(arguments: &[&str], files: &[std::path::PathBuf]) {
    let finished = Subprocess::new("promtool")
        .args(arguments)
        .args(files)
        .run_unchecked()
        .expect("promtool can be run");
    assert_eq!(finished.status.code(), Some(0), "{}", finished.message());
}

/// Writes two files for promtool: a test file with all cases of a rule, and a file with the rule itself. Both are
/// written as JSON, which is valid YAML.
fn write_cases(dir: &Path, rule: &Rule, cases: &[&Case]) -> std::path::PathBuf {
    let (alert, severity) = rule.key();
    let write = |name: String, content: Value| {
        let path = dir.join(name);
        std::fs::write(&path, content.to_string()).expect("file");
        path
    };
    let rule_file = write(
        format!("{alert}-{severity}.rules"),
        json!({ "groups": [{ "name": "one", "rules": [rule] }] }),
    );
    let selector = format!("ALERTS{{alertname=\"{alert}\",severity=\"{severity}\",alertstate=\"firing\"}}");
    let tests: Vec<Value> = cases
        .iter()
        .flat_map(|case| {
            let at = format!("{}m", case.minutes);
            let whole = format!("{}m", case.minutes + 1);
            let firing = json!([{ "labels": "{}", "value": 1 }]);
            [
                ("fires", &case.fires, format!("min({selector})"), firing),
                (
                    "stays silent",
                    &case.silent,
                    format!("max_over_time({selector}[{whole}])"),
                    json!([]),
                ),
            ]
            .map(|(word, input, expr, samples)| {
                json!({
                    "name": format!("{alert} ({severity}) {word}"),
                    "interval": "1m",
                    "input_series": input.iter().map(|(name, values)| json!({
                        "series": with_target(name),
                        "values": values,
                    })).collect::<Vec<_>>(),
                    "promql_expr_test": [{ "expr": expr, "eval_time": at, "exp_samples": samples }],
                })
            })
        })
        .collect();
    write(
        format!("{alert}-{severity}.test"),
        json!({ "rule_files": [rule_file], "evaluation_interval": "1m", "tests": tests }),
    )
}

/// Adds the `job` and `instance` labels to a series from the case file.
fn with_target(series: &str) -> String {
    let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
    let mut labels: Vec<String> = vec![labels.trim_end_matches('}').to_owned()];
    labels.retain(|labels| !labels.is_empty());
    let job = if name.starts_with("holdfast_") { "node" } else { "etcd" };
    for (label, value) in [("job", job), ("instance", "a")] {
        if !series.contains(&format!("{label}=\"")) {
            labels.push(format!("{label}=\"{value}\""));
        }
    }
    format!("{name}{{{}}}", labels.join(","))
}

#[test]
#[ignore = "slow"]
fn every_alert_fires_and_stays_silent_where_it_should() {
    prerequisites::require!("promtool");
    let cases = cases();
    let rules = rules(ALL_RULES);
    let cases_for = |key: &RuleKey| {
        let same = |case: &&Case| (&case.alert, &case.severity) == (&key.0, &key.1);
        cases.iter().filter(same).collect::<Vec<_>>()
    };
    let known: BTreeSet<RuleKey> = rules.iter().map(Rule::key).collect();
    assert_eq!(known.len(), rules.len(), "two rules have the same alert and severity");
    let tried = cases
        .iter()
        .map(|case| (case.alert.clone(), case.severity.clone()))
        .collect::<BTreeSet<RuleKey>>();
    assert_eq!(known, tried, "left: the rules, right: those with a case");
    let dir = tempfile::tempdir().expect("temporary directory");
    let files: Vec<_> = rules
        .iter()
        .map(|rule| write_cases(dir.path(), rule, &cases_for(&rule.key())))
        .collect();
    promtool(&["test", "rules"], &files);
}

#[test]
fn every_alert_has_summary_description_and_runbook() {
    for rule in rules(ALL_RULES) {
        let alert = &rule.alert;
        let keys: Vec<&String> = rule.annotations.keys().collect();
        assert_eq!(keys, ["description", "runbook", "summary"], "{alert}");
        let mut texts = rule.annotations.values();
        assert!(texts.all(|text| text.len() > 10), "{alert}");
        let severity = rule.labels["severity"].as_str();
        assert!(matches!(severity, "critical" | "warning" | "info"), "{alert}");
    }
}

#[test]
#[ignore = "needs promtool"]
fn thresholds_and_the_environment_come_from_the_configuration() {
    prerequisites::require!("promtool");
    let config = "[alerts]
        environment = \"blue\"
        job = \"kv-.+\"
        fsync_p99 = \"20ms\"
        database_warning = \"3GiB\"
        certificate_critical = \"5d\"
        backup_warning = \"3h\"
        [storage]
        compaction = { mode = \"periodic\", retention = \"30m\" }";
    let rules = rules(config);
    assert!(rules.iter().all(|rule| rule.labels["env"].contains("\"blue\"")));
    let expression = |alert: &str| {
        let rule = rules.iter().find(|rule| rule.alert == alert);
        rule.expect(alert).expr.as_str()
    };
    for (alert, part) in [
        ("etcdNoLeader", "{job=~\"kv-.+\"}"),
        ("EtcdDiskFsyncTarget", "> 0.02"),
        ("EtcdDbSize", "> 3221225472"),
        ("EtcdDbSizeCritical", "> 0.85 *"),
        ("EtcdCertExpiryCritical", "< 432000"),
        ("EtcdBackupAge", "> 10800"),
        ("EtcdCompactionStalled", "[30m] offset 1h)"),
    ] {
        let found = expression(alert);
        assert!(found.contains(part), "{alert}: {part} is not in {found}");
    }
    let unlabelled = self::rules("");
    assert!(unlabelled.iter().all(|rule| !rule.labels.contains_key("env")));
    assert!(!unlabelled.iter().any(|rule| rule.alert == "EtcdHostMetricsMissing"));
    let off = self::rules("[storage]\ncompaction = { mode = \"off\" }");
    assert!(!off.iter().any(|rule| rule.alert == "EtcdCompactionStalled"));
    let dir = tempfile::tempdir().expect("temporary directory");
    let path = dir.path().join("alerts.yml");
    std::fs::write(&path, rendered(config, paths::ALERTS_FILE)).expect("file");
    promtool(&["check", "rules"], &[path]);
}

#[test]
fn alerts_use_existing_metrics() {
    let known = known_metrics();
    for rule in rules(ALL_RULES) {
        for metric in metrics_in(&rule.expr) {
            assert!(
                !metric.contains("_debugging_") || metric == MEMBER_ALARMS,
                "{}: {metric}",
                rule.alert
            );
            assert!(
                known.contains(&metric) || metric == "up" || metric == ETCD_EXTENSIVE,
                "{} uses {metric}, which does not exist",
                rule.alert
            );
        }
    }
}

/// The queries of all panels, with these patterns and a time window in place of Grafana's variables.
fn dashboard_expressions(environment: &str, job: &str) -> Vec<String> {
    let text = rendered("", paths::DASHBOARD_FILE);
    let dashboard: Value = serde_json::from_str(&text).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array());
    targets
        .flatten()
        .map(|target| {
            let expression = target["expr"].as_str().expect("an expression");
            expression
                .replace("$__rate_interval", "5m")
                .replace("$job", job)
                .replace("$environment", environment)
        })
        .collect()
}

#[test]
#[ignore = "needs promtool"]
fn dashboard_uses_valid_promql_and_existing_metrics() {
    prerequisites::require!("promtool");
    let known = known_metrics();
    let expressions = dashboard_expressions(".*", ".*");
    assert!(expressions.len() > 40, "{} expressions", expressions.len());
    let mut named = BTreeSet::new();
    for expression in &expressions {
        assert!(!expression.contains('$'), "{expression}");
        for metric in metrics_in(expression) {
            assert!(!metric.contains("_debugging_"), "{metric}");
            assert!(
                known.contains(&metric) || metric == "up" || metric == "ALERTS",
                "{expression} uses {metric}, which does not exist"
            );
            named.insert(metric);
        }
    }
    for metric in [
        "etcd_server_is_leader",
        "etcd_server_proposals_pending",
        "etcd_disk_wal_fsync_duration_seconds_bucket",
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "holdfast_space_return_bytes_to_go",
        "holdfast_prefix_bytes",
        "etcd_network_peer_round_trip_time_seconds_bucket",
        "grpc_server_started_total",
        "holdfast_backup_last_success_seconds",
        "holdfast_cert_not_after_seconds",
    ] {
        assert!(named.contains(metric), "{metric} is not shown");
    }
    let rules: Vec<Value> = expressions
        .iter()
        .enumerate()
        .map(|(number, expr)| json!({ "record": format!("shown:{number}"), "expr": expr }))
        .collect();
    let dir = tempfile::tempdir().expect("temporary directory");
    let path = dir.path().join("dashboard.rules");
    let file = json!({ "groups": [{ "name": "dashboard", "rules": rules }] });
    std::fs::write(&path, file.to_string()).expect("file");
    promtool(&["check", "rules"], &[path]);
}

#[test]
fn no_rule_splits_a_cluster_by_unknown_labels() {
    for rule in rules(ALL_RULES) {
        assert!(!rule.expr.contains("without (instance"), "{}", rule.alert);
    }
}

#[test]
fn dashboard_begins_with_alerts_and_findings_and_has_no_green_tile() {
    let expressions = dashboard_expressions(".*", ".*");
    assert_eq!(metrics_in(&expressions[0])[0], "ALERTS");
    assert_eq!(metrics_in(&expressions[1])[0], "holdfast_finding");

    let text = rendered("", paths::DASHBOARD_FILE);
    assert!(!text.contains("green"));
    let dashboard: Value = serde_json::from_str(&text).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    for tile in panels.iter().filter(|panel| panel["type"] == "stat") {
        // Grafana's default is green.
        let base = &tile["fieldConfig"]["defaults"]["thresholds"]["steps"][0];
        assert_eq!(base["color"], "text", "{}", tile["title"]);
    }
}

#[test]
fn dashboard_panels_do_not_overlap() {
    let text = rendered("", paths::DASHBOARD_FILE);
    let dashboard: Value = serde_json::from_str(&text).expect("JSON");
    let mut ids = BTreeSet::new();
    let mut taken = BTreeSet::new();
    for panel in dashboard["panels"].as_array().expect("panels") {
        assert!(ids.insert(panel["id"].as_u64()), "{}", panel["title"]);
        let side = |key: &str| panel["gridPos"][key].as_u64().expect("a number");
        assert!(side("x") + side("w") <= 24, "{}", panel["title"]);
        for x in side("x")..side("x") + side("w") {
            for y in side("y")..side("y") + side("h") {
                assert!(taken.insert((x, y)), "{}", panel["title"]);
            }
        }
    }
    let variables = dashboard["templating"]["list"].as_array().expect("variables");
    let names: Vec<&str> = variables.iter().filter_map(|v| v["name"].as_str()).collect();
    assert_eq!(names, ["datasource", "environment", "job"]);
    // Grafana would substitute `allValue` for "All" instead of the jobs that have members, and so select every target.
    assert_eq!(variables[2].get("allValue"), None);
}

/// The names of all metrics: the server's, from the list in its tests, and the host's.
fn known_metrics() -> BTreeSet<String> {
    let server = Path::new(env!("CARGO_MANIFEST_DIR")).join("../server/src/telemetry/metrics");
    let read = |name: &str| std::fs::read_to_string(server.join(name)).expect(name);
    let mut known: BTreeSet<String> = METRICS.iter().map(|(name, _)| (*name).to_owned()).collect();
    let records = rules_with("record", "");
    known.extend(
        records
            .iter()
            .map(|rule| rule["record"].as_str().expect("a name").to_owned()),
    );
    let listed = read("catalog.rs");
    for line in listed.lines() {
        let row = line.trim().strip_prefix("(\"").and_then(|row| row.strip_suffix("\"),"));
        match row.and_then(|row| row.split_once("\", \"")) {
            Some((name, "histogram")) => {
                known.extend(["bucket", "sum", "count"].map(|ending| format!("{name}_{ending}")));
            }
            Some((name, "counter" | "gauge")) => {
                known.insert(name.to_owned());
            }
            _ => {}
        }
    }
    assert!(known.len() > METRICS.len() + 50, "the server's list was not found");
    // Some metrics have no sample until there are other members or keys, so no list contains them. Their names are
    // taken from the server's source files.
    let others = read("peer.rs") + &read("prefixes.rs") + &read("client_certificates.rs") + &read("config.rs");
    let is_metric = |text: &&str| {
        [
            "etcd_network_",
            "holdfast_config_",
            "holdfast_prefix_",
            "holdfast_client_certificate_",
        ]
        .iter()
        .any(|start| text.starts_with(start))
    };
    for name in others.split('"').filter(is_metric) {
        for ending in ["", "_total", "_bucket", "_sum", "_count"] {
            known.insert(format!("{name}{ending}"));
        }
    }
    known
}

/// The metric names in an expression: without functions, keywords and labels.
fn metrics_in(expression: &str) -> Vec<String> {
    const WORDS: [&str; 5] = ["and", "or", "unless", "bool", "offset"];
    let bare = without_labels(expression);
    let is_part = |character: char| character.is_ascii_alphanumeric() || "_:".contains(character);
    let mut names = Vec::new();
    let mut rest = bare.as_str();
    while let Some(start) = rest.find(is_part) {
        let length = rest[start..].find(|c| !is_part(c)).unwrap_or(rest.len() - start);
        let (word, after) = rest[start..].split_at(length);
        let is_function = after.trim_start().starts_with('(');
        let is_name = word.starts_with(|c: char| c.is_ascii_alphabetic());
        if is_name && !is_function && !WORDS.contains(&word) {
            names.push(word.to_owned());
        }
        rest = after;
    }
    names
}

/// Removes strings, selectors, time windows, and the label lists after `by` and similar keywords.
fn without_labels(expression: &str) -> String {
    let outside_strings: String = expression.split('"').step_by(2).collect();
    let bare = without(&outside_strings, '{', '}');
    let mut bare = without(&bare, '[', ']');
    for word in ["by", "without", "on", "ignoring", "group_left"] {
        bare = bare
            .split(&format!(" {word} ("))
            .enumerate()
            .map(|(index, part)| match index {
                0 => part,
                _ => part.split_once(')').map_or("", |(_, rest)| rest),
            })
            .collect::<Vec<_>>()
            .join(" ");
    }
    bare
}

fn without(text: &str, from: char, to: char) -> String {
    let mut parts = text.split(from);
    let mut left = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        left.push_str(part.split_once(to).map_or("", |(_, rest)| rest));
    }
    left
}

#[test]
fn metric_names_are_extracted_from_expression() {
    let found = metrics_in(
        "sum without (op, version) (increase(a_total{op=\"x y\", n!=\"}\"}[2h] offset 1h)) > 0 unless on (job) b:c / time() % 2e3",
    );
    assert_eq!(found, ["a_total", "b:c"]);
}

#[test]
fn alerts_of_a_deployed_cluster_name_its_file_and_no_edit_on_a_host() {
    let spec = crate::config::parse(ALL_RULES, None).expect("valid");
    let on_host = ["provision.toml", "provision apply", "systemctl reload", "FILE"];
    let mentions_host = |line: &str| on_host.iter().any(|words| line.contains(words));
    let render = |file: Option<&str>| super::alert_rules(&spec, file.map(Path::new)).expect("rendered");

    let (of_host, of_cluster) = (render(None), render(Some("envs/prod.toml")));
    let mut advising = 0;
    for (host, cluster) in of_host.lines().zip(of_cluster.lines()).skip(1) {
        assert!(!mentions_host(cluster), "{cluster}");
        assert_eq!(mentions_host(host), cluster.contains(" prod.toml"), "{cluster}");
        if host.contains("runbook:") && host.contains("provision.toml") {
            assert!(host.contains("If the cluster has a file"), "{host}");
            advising += 1;
        }
    }
    assert!(advising > 5);
    assert!(render(Some("it's {{ prod }}.toml")).contains("provision deploy FILE"));
}
