//! Files for monitoring: alert rules, a dashboard, and the units that export host metrics and run the checks.

use std::path::Path;

use askama::Template;

use super::templates::render_template;
use crate::config::{Compaction, Spec, TimeSpan};
use crate::desired::state::RenderError;
use crate::paths;

/// The dashboard is the same for every configuration.
const DASHBOARD: &str = include_str!("../../../../templates/usr/share/holdfast/dashboard.json");

/// The states of findings that raise no `EtcdNeedsAttention`. Any other state does, including a future one.
const STATES_WITH_OWN_ALERT: &[&str] = &[
    // EtcdProcessDown, etcdNoLeader, etcdMembersDown, etcdInsufficientMembers
    "stopped|server-failed|member-down|host-unobserved|no-leader|quorum-lost",
    // EtcdMemberDiverged, EtcdDataDiffers, EtcdAlarmActive, EtcdPrefixRefused
    "diverged|corrupt|writes-refused",
    // EtcdQuotaReserveInUse, EtcdDbSize, EtcdPrefixFillingStore, EtcdDiskSlow
    "reserve-in-use|store-filling|slow-disk",
    // EtcdBackupFailed, EtcdBackupAge, EtcdBackupMissing, EtcdDrillFailed
    "backup-failed|no-recent-backup|drill-failed",
    // EtcdCertExpiry, EtcdCertExpiryCritical, EtcdConfigPending
    "certificate-expiring|certificate-expired|changes-pending",
    // The operator may intend these for good, so they only appear on the dashboard.
    "notice",
];

#[derive(Template)]
#[template(path = "usr/share/holdfast/alerts.yml", escape = "alerts", syntax = "prometheus")]
struct AlertRules<'a> {
    /// The cluster's file, if the rules are written beside it.
    file: Option<&'a str>,
    /// Where the runbooks have a setting changed, and the commands that show and apply the change.
    settings_file: &'a str,
    plan: String,
    apply: String,
    /// A further sentence of such a runbook. A host's copy of the rules is the same however the host is managed.
    if_deployed: &'a str,
    job: &'a str,
    cluster: &'a str,
    environment: Option<&'a str>,
    /// The label `env`, which the template appends to another label. Empty if no environment is configured.
    env_label: String,
    /// The same for `holdfast_cluster` in alerts on members. Alerts on hosts have it from their series: a default would
    /// give the alarms of hosts with and without that label the same labels, and Prometheus would fail the rule.
    cluster_label: String,
    unless_foreign_member: String,
    unless_foreign_host: String,
    has_host_metrics: bool,
    fsync_p99: f64,
    commit_p99: f64,
    round_trip_p99: f64,
    database_warning: Option<u64>,
    database_critical: Option<u64>,
    /// The retention of periodic compaction.
    compaction_period: Option<TimeSpan>,
    two_periods: TimeSpan,
    backup_warning: f64,
    backup_warning_span: TimeSpan,
    backup_critical: f64,
    drill_age: f64,
    defrag_age: f64,
    certificate_warning: f64,
    certificate_critical: f64,
    overdue_divisor: i64,
}

impl AlertRules<'_> {
    fn findings_without_own_alert(&self, severity: &str) -> String {
        let states = STATES_WITH_OWN_ALERT.join("|");
        self.with_default_env(&format!(
            r#"holdfast_finding{{severity="{severity}", state!~"{states}"}}"#
        ))
    }

    /// A host metric of this cluster, for a rule on members. The output of `provision metrics --stdout` names no cluster.
    fn of_own_hosts(&self, metric: &str) -> String {
        format!(
            r#"({metric}{{holdfast_cluster=~"{}|"}} {})"#,
            self.cluster, self.unless_foreign_host
        )
    }

    /// A host metric with the default for `env` filled in, for a rule that aggregates over hosts. Otherwise hosts with and
    /// without that label would raise two alerts with the same labels, and Prometheus would fail the rule.
    fn with_default_env(&self, metric: &str) -> String {
        match self.environment {
            Some(environment) => format!(r#"label_replace({metric}, "env", "{environment}", "env", "")"#),
            None => metric.to_owned(),
        }
    }
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-metrics.service")]
struct MetricsService<'a> {
    folder: &'a str,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-metrics.timer")]
struct MetricsTimer;

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-check.service")]
struct CheckService;

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-check.timer")]
struct CheckTimer<'a> {
    jitter: String,
    on_calendar: &'a str,
}

/// Rules for Prometheus. With `cluster_file`, the runbooks advise changes to that file instead of a host.
pub(crate) fn alert_rules(spec: &Spec, cluster_file: Option<&Path>) -> Result<String, RenderError> {
    let file = cluster_file.map(name_in_runbook);
    let alerts = &spec.alerts;
    let compaction_period = match spec.compaction {
        Compaction::Periodic(retention) => Some(retention),
        Compaction::Off | Compaction::Revisions(_) => None,
    };
    let period = compaction_period.unwrap_or(TimeSpan::from_hours(1));
    // Both are validated words, which need no escaping.
    let (cluster, environment) = (spec.token.as_str(), alerts.environment.as_deref());
    let template = AlertRules {
        file,
        settings_file: file.unwrap_or("provision.toml"),
        plan: file.map_or_else(
            || "provision plan".to_owned(),
            |file| format!("provision deploy {file} --plan"),
        ),
        apply: file.map_or_else(
            || "provision apply".to_owned(),
            |file| format!("provision deploy {file}"),
        ),
        if_deployed: file.map_or(
            " If the cluster has a file, change that instead, and deploy it.",
            |_| "",
        ),
        job: &alerts.job,
        cluster,
        environment,
        env_label: environment.map_or_else(String::new, |environment| default_label("env", environment)),
        cluster_label: default_label("holdfast_cluster", cluster),
        unless_foreign_member: unless_foreign_member(cluster, environment),
        unless_foreign_host: unless_foreign_host(cluster, environment),
        has_host_metrics: alerts.textfile_dir.is_some(),
        fsync_p99: seconds(alerts.fsync_p99),
        commit_p99: seconds(alerts.commit_p99),
        round_trip_p99: seconds(alerts.round_trip_p99),
        database_warning: alerts.database_warning.map(|size| size.bytes()),
        database_critical: alerts.database_critical.map(|size| size.bytes()),
        compaction_period,
        two_periods: period.plus(period),
        backup_warning: seconds(alerts.backup_warning),
        backup_warning_span: alerts.backup_warning,
        backup_critical: seconds(alerts.backup_critical),
        drill_age: seconds(alerts.drill_age),
        defrag_age: seconds(alerts.defrag_age),
        overdue_divisor: crate::config::OVERDUE_DIVISOR,
        certificate_warning: seconds(alerts.certificate_warning),
        certificate_critical: seconds(alerts.certificate_critical),
    };
    render_template("alerts.yml", &template)
}

/// A name that would need quotes in YAML, in a template of Prometheus or in a shell is replaced by a placeholder.
fn name_in_runbook(path: &Path) -> &str {
    let is_plain = |name: &&str| name.chars().all(|c| c.is_alphanumeric() || "._-+@".contains(c));
    let name = path.file_name().and_then(|name| name.to_str());
    name.filter(is_plain).unwrap_or("FILE")
}

/// A further entry of a YAML flow mapping, which gives an alert a label unless its series has that label.
fn default_label(name: &str, value: &str) -> String {
    format!(r#", {name}: '{{{{ or $labels.{name} "{value}" }}}}'"#)
}

/// The end of an expression, which drops the members that another rule file claims and this one does not.
fn unless_foreign_member(cluster: &str, environment: Option<&str>) -> String {
    let environment = environment.unwrap_or_default();
    let own = format!(r#"holdfast:claimed_members{{holdfast_cluster="{cluster}", rules_env="{environment}"}}"#);
    format!("unless on (job, env) (holdfast:claimed_members unless on (job, env) {own})")
}

/// The end of an expression, which drops the hosts that another rule file claims.
///
/// The cluster's name decides first. The environment decides only among files with the host's cluster name, or for a host
/// without one. So at least one file keeps each host, even a host with the name of one file and the environment of another.
fn unless_foreign_host(cluster: &str, environment: Option<&str>) -> String {
    let others = |label: &str, own: Option<&str>| match own {
        Some(own) => format!(r#"holdfast:claimed_hosts{{{label}!="", {label}!="{own}"}}"#),
        None => format!(r#"holdfast:claimed_hosts{{{label}!=""}}"#),
    };
    format!(
        "unless on (holdfast_cluster) {} unless on (holdfast_cluster, env) {}",
        others("holdfast_cluster", Some(cluster)),
        others("env", environment)
    )
}

fn seconds(span: TimeSpan) -> f64 {
    span.as_duration().as_secs_f64()
}

/// A dashboard for Grafana.
pub(crate) fn dashboard() -> String {
    DASHBOARD.to_owned()
}

pub(in crate::desired) fn check_service() -> Result<String, RenderError> {
    render_template("holdfast-check.service", &CheckService)
}

pub(in crate::desired) fn check_timer(spec: &Spec) -> Result<String, RenderError> {
    let template = CheckTimer {
        jitter: spec.checks.on_calendar.jitter(TimeSpan::from_hours(1)).systemd(),
        on_calendar: spec.checks.on_calendar.as_str(),
    };
    render_template("holdfast-check.timer", &template)
}

pub(in crate::desired) fn metrics_service(spec: &Spec) -> Result<String, RenderError> {
    let dir = spec.alerts.textfile_dir.as_ref();
    let template = MetricsService {
        folder: dir.map_or(paths::TEXTFILE_DIR, |dir| dir.as_str()),
    };
    render_template("holdfast-metrics.service", &template)
}

pub(in crate::desired) fn metrics_timer() -> Result<String, RenderError> {
    render_template("holdfast-metrics.timer", &MetricsTimer)
}
