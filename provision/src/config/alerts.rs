//! `[alerts]`: the monitoring of this host, and the thresholds of the alerts.

use std::collections::BTreeMap;

use provision_base::package_manager::PackageManager;
use schemars::JsonSchema;
use serde::Deserialize;

use super::backup::Backup;
use super::defrag::Defrag;
use super::drill::Drill;
use super::load::Validator;
use super::raw::spanned_or;
use super::service_dir::check_service_dir;
use super::spanned::Spanned;
use super::{AbsolutePath, ByteSize, Calendar, TimeSpan};

/// The maximum length of an environment, role or pattern. The limit keeps label values readable.
const LABEL_BYTES_MAX: usize = 128;
/// The default pattern for the scrape jobs of members.
const JOB_DEFAULT: &str = "(.*etcd.*|holdfast)";

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawAlerts {
    environment: Option<Spanned<String>>,
    job: Option<Spanned<String>>,
    textfile_dir: Option<Spanned<AbsolutePath>>,
    #[serde(default)]
    certificates: BTreeMap<String, Spanned<AbsolutePath>>,
    fsync_p99: Option<Spanned<TimeSpan>>,
    commit_p99: Option<Spanned<TimeSpan>>,
    round_trip_p99: Option<Spanned<TimeSpan>>,
    database_warning: Option<Spanned<ByteSize>>,
    database_critical: Option<Spanned<ByteSize>>,
    backup_warning: Option<Spanned<TimeSpan>>,
    backup_critical: Option<Spanned<TimeSpan>>,
    drill_age: Option<Spanned<TimeSpan>>,
    defrag_age: Option<Spanned<TimeSpan>>,
    certificate_warning: Option<Spanned<TimeSpan>>,
    certificate_critical: Option<Spanned<TimeSpan>>,
}

/// The monitored files, and the thresholds of the alerts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Alerts {
    /// The value of the `env` label on every alert whose series has none.
    pub(crate) environment: Option<String>,
    /// A regular expression for the scrape jobs of members.
    pub(crate) job: String,
    /// The directory of node exporter's textfile collector. If `None`, no host metrics are exported.
    pub(crate) textfile_dir: Option<AbsolutePath>,
    /// Certificates whose expiry is monitored, by their role.
    pub(crate) certificates: BTreeMap<String, AbsolutePath>,
    pub(crate) fsync_p99: TimeSpan,
    pub(crate) commit_p99: TimeSpan,
    pub(crate) round_trip_p99: TimeSpan,
    /// The database size that triggers a warning; if absent, 75 % of the quota.
    pub(crate) database_warning: Option<ByteSize>,
    /// The database size that triggers a critical alert; if absent, 85 % of the quota.
    pub(crate) database_critical: Option<ByteSize>,
    pub(crate) backup_warning: TimeSpan,
    pub(crate) backup_critical: TimeSpan,
    pub(crate) drill_age: TimeSpan,
    pub(crate) defrag_age: TimeSpan,
    pub(crate) certificate_warning: TimeSpan,
    pub(crate) certificate_critical: TimeSpan,
}

/// The age of a timer's last result once `missed` runs in a row have not happened, plus `grace`.
fn overdue_age(calendar: &Calendar, jitter: TimeSpan, missed: usize, grace: TimeSpan) -> TimeSpan {
    // `apply` refuses a schedule without runs, so the age for such a schedule is arbitrary.
    let intervals = |count| calendar.longest_intervals(count).unwrap_or(TimeSpan::from_hours(24));
    // With a short interval, the jitter and the run itself can take longer than the missed runs.
    let healthy_age_max = intervals(1).plus(calendar.jitter(jitter)).plus(TimeSpan::from_hours(1));
    intervals(missed).plus(grace).max(healthy_age_max)
}

pub(super) fn check_alerts(
    raw: &RawAlerts,
    backup: &Backup,
    drill: &Drill,
    defrag: &Defrag,
    validator: &mut Validator<'_>,
) -> Alerts {
    let mut span = |key, given: &Option<Spanned<TimeSpan>>, default| {
        let value = spanned_or(given.as_ref(), default);
        if given.is_some() && value.as_millis() == 0 {
            let message = format!("alerts.{key} must not be zero");
            validator.reject(given.as_ref().map(Spanned::span), message);
        }
        value
    };
    let (millis, hours) = (TimeSpan::from_millis, TimeSpan::from_hours);
    let days = |days: u64| hours(24 * days);

    // A derived age yields to the other one if that is configured, so that no schedule makes a file invalid.
    let [warning, critical] = [2, 3].map(|missed| overdue_age(&backup.on_calendar, backup.jitter, missed, hours(1)));
    let backup_warning = warning.min(spanned_or(raw.backup_critical.as_ref(), critical));
    let backup_critical = critical.max(spanned_or(raw.backup_warning.as_ref(), warning));
    let drill_age = overdue_age(&drill.on_calendar, drill.jitter, 2, hours(0));
    let defrag_age = overdue_age(&defrag.on_calendar, defrag.jitter, 2, days(1));

    let alerts = Alerts {
        fsync_p99: span("fsync_p99", &raw.fsync_p99, millis(10)),
        commit_p99: span("commit_p99", &raw.commit_p99, millis(25)),
        round_trip_p99: span("round_trip_p99", &raw.round_trip_p99, millis(150)),
        backup_warning: span("backup_warning", &raw.backup_warning, backup_warning),
        backup_critical: span("backup_critical", &raw.backup_critical, backup_critical),
        drill_age: span("drill_age", &raw.drill_age, drill_age),
        defrag_age: span("defrag_age", &raw.defrag_age, defrag_age),
        certificate_warning: span("certificate_warning", &raw.certificate_warning, days(30)),
        certificate_critical: span("certificate_critical", &raw.certificate_critical, days(7)),
        environment: check_environment(raw, validator),
        job: check_job(raw, validator),
        textfile_dir: check_service_dir("alerts.textfile_dir", raw.textfile_dir.as_ref(), validator),
        certificates: check_certificates(raw, validator),
        database_warning: raw.database_warning.as_ref().map(|size| *size.get_ref()),
        database_critical: raw.database_critical.as_ref().map(|size| *size.get_ref()),
    };
    check_order(raw, &alerts, validator);
    alerts
}

fn check_environment(raw: &RawAlerts, validator: &mut Validator<'_>) -> Option<String> {
    let given = raw.environment.as_ref()?;
    if !is_word(given.get_ref()) {
        let message = format!(
            "alerts.environment = {:?} must be 1 to {LABEL_BYTES_MAX} letters, digits, '.', '_' and '-'; omit it to set no label",
            given.get_ref()
        );
        validator.reject(Some(given.span()), message);
    }
    Some(given.get_ref().clone())
}

fn check_job(raw: &RawAlerts, validator: &mut Validator<'_>) -> String {
    let Some(given) = &raw.job else {
        return JOB_DEFAULT.to_owned();
    };
    let text = given.get_ref();
    if text.is_empty() || text.len() > LABEL_BYTES_MAX || !is_pattern(text) {
        let message = format!(
            "alerts.job = {text:?} is not a pattern; use letters, digits, ._-:/ and the regular expressions' ()|*+?, such as \"holdfast\" or \"(etcd|kv-.*)\""
        );
        validator.reject(Some(given.span()), message);
    }
    text.clone()
}

fn check_certificates(raw: &RawAlerts, validator: &mut Validator<'_>) -> BTreeMap<String, AbsolutePath> {
    let mut certificates = BTreeMap::new();
    for (role, path) in &raw.certificates {
        if !is_word(role) {
            let message = format!(
                "alerts.certificates has the name {role:?}; use letters, digits, '.', '_' and '-', such as: server = \"/etc/holdfast/pki/server.crt\""
            );
            validator.reject(Some(path.span()), message);
        }
        certificates.insert(role.clone(), path.get_ref().clone());
    }
    certificates
}

/// Rejects a critical threshold that would be reached before the corresponding warning threshold.
fn check_order(raw: &RawAlerts, alerts: &Alerts, validator: &mut Validator<'_>) {
    if alerts.backup_critical < alerts.backup_warning {
        let message = format!(
            "alerts.backup_critical = \"{}\" must not be below alerts.backup_warning = \"{}\"",
            alerts.backup_critical, alerts.backup_warning
        );
        let at = raw.backup_critical.as_ref().or(raw.backup_warning.as_ref());
        validator.reject(at.map(Spanned::span), message);
    }
    if alerts.certificate_critical > alerts.certificate_warning {
        let message = format!(
            "alerts.certificate_critical = \"{}\" must not be above alerts.certificate_warning = \"{}\"",
            alerts.certificate_critical, alerts.certificate_warning
        );
        let at = raw.certificate_critical.as_ref().or(raw.certificate_warning.as_ref());
        validator.reject(at.map(Spanned::span), message);
    }
    if let (Some(warning), Some(critical)) = (alerts.database_warning, alerts.database_critical)
        && critical < warning
    {
        let message = format!(
            "alerts.database_critical = \"{critical}\" must not be below alerts.database_warning = \"{warning}\""
        );
        validator.reject(raw.database_critical.as_ref().map(Spanned::span), message);
    }
}

/// Whether `text` is a valid regular expression for Prometheus. Checks that parentheses are balanced and that every
/// repetition has an operand.
fn is_pattern(text: &str) -> bool {
    let mut depth = 0_u32;
    let mut repeatable = false;
    for byte in text.bytes() {
        match byte {
            b'(' => depth += 1,
            b')' if depth > 0 => depth -= 1,
            b'|' => {}
            b'*' | b'+' | b'?' if repeatable => {}
            _ if byte.is_ascii_alphanumeric() || b"._-:/".contains(&byte) => {}
            _ => return false,
        }
        repeatable = !b"(|*+?".contains(&byte);
    }
    depth == 0
}

fn is_word(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    !text.is_empty() && text.len() <= LABEL_BYTES_MAX && text.bytes().all(is_allowed)
}

impl Alerts {
    /// Why the metrics cannot be exported, if the directory is missing.
    pub(crate) fn missing_textfile_dir(&self) -> Option<String> {
        let dir = self.textfile_dir.as_ref()?;
        if dir.as_path().is_dir() {
            return None;
        }
        let install = PackageManager::local().install_advice("node exporter", "prometheus-node-exporter");
        Some(format!(
            "alerts.textfile_dir = \"{dir}\" does not exist; {install}, or create the directory that your node exporter reads"
        ))
    }
}

#[cfg(test)]
mod tests {
    use crate::config::load::{assert_single_issue, issues};
    use crate::config::{Profile, Spec};

    #[test]
    fn errors_name_key_and_line() {
        for (section, key) in [
            ("environment = \"a b\"\n", "alerts.environment"),
            ("environment = \"\"\n", "alerts.environment"),
            ("job = 'a\"} or vector(1)'\n", "alerts.job"),
            ("job = \"a\\\\b\"\n", "alerts.job"),
            ("job = \"(a\"\n", "alerts.job"),
            ("job = \"a)\"\n", "alerts.job"),
            ("job = \"a|*\"\n", "alerts.job"),
            ("job = \"a**\"\n", "alerts.job"),
            ("textfile_dir = \"/tmp/x\"\n", "alerts.textfile_dir"),
            ("certificates = { \"a b\" = \"/etc/x.crt\" }\n", "alerts.certificates"),
            ("fsync_p99 = \"0s\"\n", "alerts.fsync_p99"),
            (
                "backup_critical = '48h'\nbackup_warning = '49h'\n",
                "alerts.backup_critical",
            ),
            ("certificate_critical = \"31d\"\n", "alerts.certificate_critical"),
            (
                "enviroment = \"prod\"\n",
                "\"enviroment\"; did you mean \"environment\"?",
            ),
        ] {
            assert_single_issue(&format!("[alerts]\n{section}"), Some(2), key);
        }
        let sizes = "[alerts]\ndatabase_warning = \"2GiB\"\ndatabase_critical = \"1GiB\"\n";
        assert_eq!(issues(sizes)[0].0, Some(3));
    }

    #[test]
    fn ages_follow_the_schedules_unless_configured() {
        for (config, expected) in [
            ("", "2d1h 3d1h 14d 15d"),
            ("backup.on_calendar = 'hourly'", "3h 4h 14d 15d"),
            ("backup = { on_calendar = 'hourly', jitter = '6h' }", "3h 4h 14d 15d"),
            ("drill.on_calendar = 'daily'", "2d1h 3d1h 2d 15d"),
            ("defrag.on_calendar = 'monthly'", "2d1h 3d1h 14d 63d"),
            (
                "defrag.on_calendar = 'monthly'\nalerts.defrag_age = '15d'",
                "2d1h 3d1h 14d 15d",
            ),
            (
                "backup.on_calendar = 'hourly'\nalerts.backup_warning = '1d'",
                "1d 1d 14d 15d",
            ),
            (
                "backup.on_calendar = 'weekly'\nalerts.backup_critical = '9d'",
                "9d 9d 14d 15d",
            ),
        ] {
            let alerts = crate::config::parse(config, None).expect(config).alerts;
            let ages = [
                alerts.backup_warning,
                alerts.backup_critical,
                alerts.drill_age,
                alerts.defrag_age,
            ];
            assert_eq!(ages.map(|age| age.to_string()).join(" "), expected, "{config}");
        }
    }

    #[test]
    fn env_label_and_textfile_export_are_off_by_default() {
        let alerts = Spec::defaults(Profile::Prod).alerts;
        assert_eq!((alerts.environment, alerts.textfile_dir), (None, None));
    }
}
