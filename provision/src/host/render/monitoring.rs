//! Files for monitoring: alert rules, a dashboard, and the units that export host metrics and run the checks.

use askama::Template;

use super::desired::RenderError;
use super::templates::render_template;
use crate::config::{Compaction, Spec, TimeSpan};
use crate::paths;

/// The dashboard is the same for every configuration.
const DASHBOARD: &str = include_str!("../../../../templates/usr/share/holdfast/dashboard.json");

#[derive(Template)]
#[template(path = "usr/share/holdfast/alerts.yml", escape = "alerts", syntax = "prometheus")]
struct AlertRules<'a> {
    job: &'a str,
    /// The text `, env: "NAME"`, which the template appends to another label. Empty if no environment is configured.
    env: String,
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
    on_calendar: &'a str,
}

/// Rules for Prometheus.
pub(super) fn alert_rules(spec: &Spec) -> Result<String, RenderError> {
    let alerts = &spec.alerts;
    let compaction_period = match spec.compaction {
        Compaction::Periodic(retention) => Some(retention),
        Compaction::Off | Compaction::Revisions(_) => None,
    };
    let period = compaction_period.unwrap_or(TimeSpan::from_hours(1));
    let template = AlertRules {
        job: &alerts.job,
        env: match &alerts.environment {
            Some(environment) => format!(", env: \"{environment}\""),
            None => String::new(),
        },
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
        certificate_warning: seconds(alerts.certificate_warning),
        certificate_critical: seconds(alerts.certificate_critical),
    };
    render_template("alerts.yml", &template)
}

fn seconds(span: TimeSpan) -> f64 {
    span.as_duration().as_secs_f64()
}

/// A dashboard for Grafana.
pub(super) fn dashboard() -> String {
    DASHBOARD.to_owned()
}

pub(super) fn check_service() -> Result<String, RenderError> {
    render_template("holdfast-check.service", &CheckService)
}

pub(super) fn check_timer(spec: &Spec) -> Result<String, RenderError> {
    let template = CheckTimer {
        on_calendar: spec.checks.on_calendar.as_str(),
    };
    render_template("holdfast-check.timer", &template)
}

pub(super) fn metrics_service(spec: &Spec) -> Result<String, RenderError> {
    let dir = spec.alerts.textfile_dir.as_ref();
    let template = MetricsService {
        folder: dir.map_or(paths::TEXTFILE_DIR, |dir| dir.as_str()),
    };
    render_template("holdfast-metrics.service", &template)
}

pub(super) fn metrics_timer() -> Result<String, RenderError> {
    render_template("holdfast-metrics.timer", &MetricsTimer)
}
