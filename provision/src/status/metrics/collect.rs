//! Turns the host's report into metrics, and adds the records of the jobs that the diagnosis does not read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::exposition::MetricsPage;
use crate::checks::{self, ClockSync};
use crate::client::Alarm;
use crate::command::CommandError;
use crate::config::Spec;
use crate::diagnosis::observation::{Conditions, MonitoredFile, Observed};
use crate::diagnosis::{Advice, Finding, Observation};
use crate::exit_code::Exit;
use crate::host::maintenance;
use crate::host::maintenance::{RunHistory, relocate};
use crate::paths;

/// The inputs from which the metrics are collected.
#[derive(Debug)]
pub(crate) struct MetricSources<'a> {
    pub(crate) spec: &'a Spec,
    /// Directory of the state that maintenance commands record.
    pub(crate) maintenance: &'a Path,
    /// Directory of the reports of `provision check`.
    pub(crate) preflight: &'a Path,
    /// The current time, in seconds since 1970.
    pub(crate) now: u64,
}

/// The present state of the host, as opposed to the recorded runs of its jobs.
#[derive(Debug)]
pub(crate) struct ObservedState {
    pub(crate) observation: Observation,
    pub(crate) findings: Vec<Finding<Advice>>,
    pub(crate) clock: ClockSync,
    /// How many seconds the clock is ahead, if known.
    pub(crate) clock_offset: Option<f64>,
}

/// The metrics, and the parts that could not be collected.
#[derive(Debug)]
pub(crate) struct CollectedMetrics {
    /// The samples as they are printed. Scripts compare these lines, so they do not depend on the cluster's name.
    pub(crate) text: String,
    /// The samples for node exporter, each with the label `holdfast_cluster`. Many sites use `cluster` for their targets.
    pub(crate) textfile: String,
    pub(crate) samples: usize,
    pub(crate) errors: Vec<CollectorError>,
}

/// A part that could not be collected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CollectorError {
    pub(crate) part: &'static str,
    pub(crate) why: String,
}

/// Node exporter answers anybody, so the metrics name key prefixes only if the operator has chosen a store that does so
/// too, or has allowed it for the server's metrics. `has_authentication` asks the member.
pub(crate) fn may_name_prefixes(spec: &Spec, has_authentication: impl FnOnce() -> Option<bool>) -> bool {
    let is_allowed = spec
        .flags
        .get("metrics-key-prefixes")
        .is_some_and(|value| value == "true");
    let is_opened = spec.listen.accepts_unauthenticated && !spec.open_client_listeners().is_empty();
    is_allowed || is_opened && has_authentication() == Some(false)
}

/// Collects all metrics of the host.
pub(crate) fn collect(sources: &MetricSources<'_>, observed: &ObservedState) -> CollectedMetrics {
    let mut page = MetricsPage::default();
    let observation = &observed.observation;
    let mut errors = certificates(observation, &mut page);
    if let Some(signer) = &observation.extended.signer {
        page.set("holdfast_cert_renewable", flag(signer.is_ok()));
    }
    findings(&observed.findings, &mut page);
    repair(observation, &mut page);
    if let Some(response) = observation.response() {
        prefixes(&response.conditions, &mut page);
    }
    let parts = [
        ("backup", backups(observation, &mut page)),
        ("archive", archive(sources, &mut page)),
        ("defrag", defrag(sources, observation, &mut page)),
        ("drill", drill(sources, observation, &mut page)),
        ("config", config(observation, &mut page)),
        ("check", checks(sources, &mut page)),
        ("alarms", alarms(observation, &mut page)),
        ("disk", disk(sources, observation, &mut page)),
        ("clock", clock(observed, &mut page)),
    ];
    for (part, read) in parts {
        let labels = [("collector", part)];
        page.set_labelled("holdfast_metrics_collected", &labels, flag(read.is_ok()));
        errors.extend(read.err().map(|error| CollectorError {
            part,
            why: error.to_string(),
        }));
    }
    page.set_integer("holdfast_metrics_written_seconds", sources.now);
    CollectedMetrics {
        samples: page.samples(),
        text: page.clone().into_text(),
        textfile: page
            .with_label("holdfast_cluster", sources.spec.token.as_str())
            .into_text(),
        errors,
    }
}

fn findings(findings: &[Finding<Advice>], page: &mut MetricsPage) {
    // Node exporter rejects a file in which two samples have the same labels.
    let labels_of = |finding: &Finding<Advice>| {
        let severity = if finding.exit == Exit::Unhealthy {
            "critical"
        } else {
            "warning"
        };

        // An alert shows the command alone, so one that needs an explanation is left to `status`.
        let remedy = &finding.remedy;
        let command = if remedy.is_plain() {
            remedy.command().to_string()
        } else {
            "provision status".to_owned()
        };
        (finding.state.name(), severity, finding.hosts.join(","), command)
    };
    for (state, severity, host, command) in findings.iter().map(labels_of).collect::<BTreeSet<_>>() {
        let labels = [
            ("state", &*state),
            ("severity", severity),
            ("host", &host),
            ("command", &command),
        ];
        page.set_labelled("holdfast_finding", &labels, 1.0);
    }
}

/// Collects the certificate metrics. A separate metric reports unreadable files.
fn certificates(observation: &Observation, page: &mut MetricsPage) -> Vec<CollectorError> {
    let mut errors = Vec::new();
    for MonitoredFile {
        role,
        path,
        first_to_expire: read,
    } in &observation.local.monitored_files
    {
        let labels = [("file", path.as_str()), ("role", role)];
        page.set_labelled("holdfast_cert_readable", &labels, flag(read.is_ok()));
        match read {
            Ok(validity) => {
                let authority = validity.is_authority.to_string();
                let labels = [labels[0], labels[1], ("authority", &authority)];
                let [begins, ends] = [validity.not_before, validity.not_after];
                page.set_labelled("holdfast_cert_not_before_seconds", &labels, begins as f64);
                page.set_labelled("holdfast_cert_not_after_seconds", &labels, ends as f64);
            }
            Err(why) => errors.push(CollectorError {
                part: "certificates",
                why: format!("{path}: {why}"),
            }),
        }
    }
    errors
}

fn backups(observation: &Observation, page: &mut MetricsPage) -> Result<(), CommandError> {
    let Some(backups) = &observation.backups else {
        return Ok(());
    };
    let names = RunMetricNames {
        last_run: "holdfast_backup_last_run_seconds",
        result: "holdfast_backup_result",
        deferred: "holdfast_backup_deferred_runs",
    };
    runs(record(observation.local.backup_runs.as_ref())?, &names, page);
    let newest = backups.newest.as_ref().map_err(CommandError::failed)?;
    page.set("holdfast_backups", backups.count as f64);
    if let Some(newest) = newest {
        page.set_integer("holdfast_backup_last_success_seconds", newest.unix_seconds);
        page.set_integer("holdfast_backup_size_bytes", newest.size.bytes());
        page.set_integer("holdfast_backup_revision", newest.revision);
        page.set("holdfast_backup_verified", flag(newest.is_verified));
    }
    Ok(())
}

fn defrag(sources: &MetricSources<'_>, observation: &Observation, page: &mut MetricsPage) -> Result<(), CommandError> {
    if !sources.spec.defrag.enabled {
        return Ok(());
    }
    let names = RunMetricNames {
        last_run: "holdfast_defrag_last_run_seconds",
        result: "holdfast_defrag_result",
        deferred: "holdfast_defrag_deferred_runs",
    };
    let history = maintenance::last_runs(&relocate(sources.maintenance, paths::DEFRAG_RUNS))?;
    runs(history.as_ref(), &names, page);
    if let Some(success) = history.and_then(|runs| runs.last_success) {
        page.set_integer("holdfast_defrag_last_success_seconds", success);
    }
    if let Some(last) = record(observation.last_defrag.as_ref())? {
        let freed = last.size_before.saturating_sub(last.size_after);
        let seconds = last.took_ms as f64 / 1000.0;
        page.set_integer("holdfast_defrag_freed_bytes", freed);
        page.set("holdfast_defrag_last_duration_seconds", seconds);
    }
    Ok(())
}

/// The metric names for the runs of one command.
struct RunMetricNames {
    last_run: &'static str,
    result: &'static str,
    deferred: &'static str,
}

fn runs(runs: Option<&RunHistory>, names: &RunMetricNames, page: &mut MetricsPage) {
    if let Some(runs) = runs {
        page.set_integer(names.last_run, runs.last_run);
        page.set(names.deferred, f64::from(runs.deferred));
        if let Some(result) = runs.result {
            page.set(names.result, f64::from(result));
        }
    }
}

/// A record of the report, if there is one.
fn record<T>(observed: Option<&Observed<T>>) -> Result<Option<&T>, CommandError> {
    observed.map(Result::as_ref).transpose().map_err(CommandError::failed)
}

fn archive(sources: &MetricSources<'_>, page: &mut MetricsPage) -> Result<(), CommandError> {
    if !sources.spec.backup.archive.enabled {
        return Ok(());
    }
    let state = maintenance::archive_state(&relocate(sources.maintenance, paths::ARCHIVE_STATE));
    // An archiver that has never run is exported with timestamp 0, which fires the alert.
    let found = state.as_ref().ok().cloned().flatten().unwrap_or_default();
    page.set_integer("holdfast_archive_behind_seconds", found.behind_seconds);
    page.set_integer("holdfast_archive_last_run_seconds", found.unix_seconds);
    state?;
    Ok(())
}

fn drill(sources: &MetricSources<'_>, observation: &Observation, page: &mut MetricsPage) -> Result<(), CommandError> {
    // The last run of a drill that was disabled since would only grow older.
    let last = if sources.spec.drill.enabled {
        record(observation.local.last_drill.as_ref())?
    } else {
        None
    };
    let found = match &last {
        None => "unknown",
        Some(drill) if drill.passed => "passed",
        Some(_) => "failed",
    };
    for verdict in ["passed", "failed", "unknown"] {
        let labels = [("verdict", verdict)];
        page.set_labelled("holdfast_drill_verdict", &labels, flag(verdict == found));
    }
    if let Some(drill) = last {
        page.set_integer("holdfast_drill_last_run_seconds", drill.unix_seconds);
    }
    Ok(())
}

fn config(observation: &Observation, page: &mut MetricsPage) -> Result<(), CommandError> {
    let drift = observation
        .extended
        .drift
        .clone()
        .ok_or_else(|| CommandError::failed("systemd is not running"))?;
    let drift = drift.map_err(|invalid| CommandError::failed(invalid.error))?;
    page.set("holdfast_config_drifted_files", drift.conflicts as f64);
    page.set("holdfast_config_pending_steps", drift.steps as f64);
    Ok(())
}

fn checks(sources: &MetricSources<'_>, page: &mut MetricsPage) -> Result<(), CommandError> {
    let report = checks::newest_report(sources.preflight)?;
    if let Some(report) = report {
        page.set_integer("holdfast_check_last_run_seconds", report.unix_seconds);
        for finding in &report.findings {
            let labels = [("check", &*finding.check), ("result", &*finding.status)];
            page.set_labelled("holdfast_check", &labels, 1.0);
        }
    }
    Ok(())
}

fn alarms(observation: &Observation, page: &mut MetricsPage) -> Result<(), CommandError> {
    let response = observation
        .response()
        .ok_or_else(|| CommandError::failed("the member does not respond"))?;
    let raised = response.status.alarms();
    for (alarm, name) in [(Alarm::NoSpace, "NOSPACE"), (Alarm::Corrupt, "CORRUPT")] {
        let is_raised = raised.contains(&alarm);
        page.set_labelled("holdfast_alarm_active", &[("alarm", name)], flag(is_raised));
    }
    Ok(())
}

fn repair(observation: &Observation, page: &mut MetricsPage) {
    page.set(
        "holdfast_member_damaged",
        flag(observation.damage_to_repair().is_some()),
    );
    if let Some(finished) = observation.last_repair.as_ref().and_then(|last| last.finished) {
        page.set_integer("holdfast_repair_last_success_seconds", finished);
    }
}

/// Hidden prefixes share their label. It gets the sum of their growth, and otherwise the worst value.
fn prefixes(conditions: &Conditions, page: &mut MetricsPage) {
    let mut growth: BTreeMap<_, (u64, Option<u64>)> = BTreeMap::new();
    for filling in &conditions.filling {
        let cause = if filling.is_history { "history" } else { "keys" };
        let (bytes_per_hour, seconds_left) = growth.entry((&*filling.prefix, cause)).or_default();
        *bytes_per_hour += filling.bytes_per_hour;
        let left = filling
            .seconds_left
            .map(|seconds| seconds.max(u64::from(!filling.is_refused)));
        *seconds_left = seconds_left.iter().copied().chain(left).min();
    }
    for ((prefix, cause), (bytes_per_hour, seconds_left)) in growth {
        let labels = [("prefix", prefix), ("cause", cause)];
        page.set_labelled("holdfast_filling_prefix_bytes_per_hour", &labels, bytes_per_hour as f64);
        if let Some(seconds) = seconds_left {
            page.set_labelled("holdfast_filling_prefix_seconds_left", &labels, seconds as f64);
        }
    }

    let mut ratios: BTreeMap<&str, f64> = BTreeMap::new();
    for usage in &conditions.budgets {
        let ratio = ratios.entry(&usage.prefix).or_default();
        *ratio = ratio.max(usage.bytes as f64 / usage.limit.max(1) as f64);
    }
    for (prefix, ratio) in ratios {
        page.set_labelled("holdfast_budget_used_ratio", &[("prefix", prefix)], ratio);
    }
}

fn disk(sources: &MetricSources<'_>, observation: &Observation, page: &mut MetricsPage) -> Result<(), CommandError> {
    let data_dir = sources.spec.data_dir.as_path();
    let database = data_dir.join("member/snap/db");
    if let Ok(metadata) = std::fs::metadata(database) {
        page.set_integer("holdfast_database_bytes", metadata.len());
    }
    let disk = observation.disks.iter().find(|disk| Path::new(&disk.dir) == data_dir);
    let unknown = || CommandError::failed(format!("the file system of {} cannot be measured", data_dir.display()));
    let available = disk.ok_or_else(unknown)?.available.bytes();
    page.set_integer("holdfast_data_available_bytes", available);
    Ok(())
}

fn clock(observed: &ObservedState, page: &mut MetricsPage) -> Result<(), CommandError> {
    if let Some(offset) = observed.clock_offset {
        page.set("holdfast_clock_offset_seconds", offset);
    }
    let synchronised = match observed.clock {
        ClockSync::Synchronised => true,
        ClockSync::NotSynchronised => false,
        ClockSync::Unknown => return Err(CommandError::failed("no time service responds")),
    };
    page.set("holdfast_clock_synchronised", flag(synchronised));
    Ok(())
}

fn flag(is: bool) -> f64 {
    f64::from(u8::from(is))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::WriteRefusal;
    use crate::config;
    use crate::config::MemberId;
    use crate::diagnosis::observation::{Budget, Drift, FillingPrefix};
    use crate::diagnosis::tests::{healthy_host, response_of};
    use crate::diagnosis::{Observer, Situation};
    use crate::membership::repair::LastRepair;
    use crate::pki::expiry::tests::certificate;
    use crate::status::metrics::METRICS;

    /// The path of a file in the only backup.
    fn backup(name: &str) -> String {
        format!("backups/holdfast-20260131T020000Z-r123/{name}")
    }

    /// A simulated host in a temporary directory, on which every command has run once.
    struct Fixture {
        dir: tempfile::TempDir,
        spec: Spec,
        observed: ObservedState,
    }

    impl Fixture {
        fn empty() -> Fixture {
            let dir = tempfile::tempdir().expect("temporary directory");
            for name in ["maintenance", "backups"] {
                std::fs::create_dir(dir.path().join(name)).expect("directory");
            }
            let mut spec = config::parse("", None).expect("defaults");
            let path = |name: &str| {
                let path = dir.path().join(name).display().to_string();
                config::AbsolutePath::try_from(path).expect("path")
            };
            spec.backup.dir = path("backups");
            spec.data_dir = path("data");
            spec.alerts.certificates = [("ca", "ca.crt"), ("server", "server.crt")]
                .map(|(role, name)| (role.to_owned(), path(name)))
                .into();
            Fixture {
                dir,
                spec,
                observed: ObservedState {
                    observation: healthy_host(),
                    findings: Vec::new(),
                    clock: ClockSync::Synchronised,
                    clock_offset: Some(-0.25),
                },
            }
        }

        fn full() -> Fixture {
            let fixture = Fixture::empty();
            let write = |name: &str, text: &str| {
                let path = fixture.dir.path().join(name);
                std::fs::create_dir_all(path.parent().expect("a directory")).expect("directory");
                std::fs::write(path, text).expect("file");
            };
            write("ca.crt", &certificate(2030, true));
            write("server.crt", &certificate(2028, false));
            write(&backup("snapshot.db"), "12345678");
            write(&backup("SHA256SUMS"), "");
            write(
                &backup("meta.json"),
                r#"{"schema": 1, "name": "", "time": "", "cluster_id": "c", "member_id": "a",
                    "server_version": "3.6.0", "size": 8, "sha256": "ab", "revision": 123, "pairs": 1,
                    "content_hash": 1, "key_hash": {"hash": 1, "revision": 123, "compact_revision": -1},
                    "provision_version": "0", "config_sha256": "ab"}"#,
            );
            write(
                "maintenance/defrag.json",
                r#"{"unix_seconds": 5, "size_before": 100, "size_after": 60, "in_use": 60, "took_ms": 1500}"#,
            );
            write(
                "maintenance/last_drill.json",
                r#"{"unix_seconds": 7, "backup": "x", "passed": false, "why": "hash"}"#,
            );
            write(
                "preflight/000000000009.json",
                r#"{"unix_seconds": 9, "profile": "prod", "findings": [{"check": "disk.free", "status": "fail", "value": "", "threshold": "", "fix": "", "numbers": null}]}"#,
            );
            write(
                "maintenance/archive.json",
                r#"{"unix_seconds": 13, "behind_seconds": 3}"#,
            );
            write("data/member/snap/db", "0123456789");
            for (path, exit) in [(paths::DEFRAG_RUNS, Exit::Done), (paths::BACKUP_RUNS, Exit::Failed)] {
                let path = relocate(&fixture.dir.path().join("maintenance"), path);
                maintenance::runs::record_run(&path, exit, 11).expect("recorded");
            }
            fixture
        }

        fn collect(&self) -> CollectedMetrics {
            let sources = MetricSources {
                spec: &self.spec,
                maintenance: &self.dir.path().join("maintenance"),
                preflight: &self.dir.path().join("preflight"),
                now: 1_769_824_800,
            };
            let files = Observer::new(&self.spec).observe_files(sources.maintenance, sources.now);
            let observed = ObservedState {
                observation: Observation {
                    disks: files.disks,
                    backups: files.backups,
                    last_defrag: files.last_defrag,
                    local: files.local,
                    ..self.observed.observation.clone()
                },
                findings: self.observed.findings.clone(),
                ..self.observed
            };
            collect(&sources, &observed)
        }
    }

    impl CollectedMetrics {
        #[track_caller]
        fn assert_has(&self, line: &str) {
            let text = &self.text;
            assert!(text.lines().any(|other| other == line), "{line} in:\n{text}");
        }
    }

    #[test]
    fn all_metrics_are_exported() {
        let mut fixture = Fixture::full();
        let observation = &mut fixture.observed.observation;
        observation.extended.signer = Some(Ok(()));
        observation.extended.drift = Some(Ok(Drift {
            conflicts: 1,
            steps: 3,
            ..Drift::default()
        }));
        response_of(observation).status.errors.push("alarm:NOSPACE".to_owned());
        observation.last_repair = Some(LastRepair {
            has_removed: true,
            damage: String::new(),
            member_id: MemberId(1),
            started: 5,
            finished: Some(7),
        });
        response_of(observation).conditions.filling.push(FillingPrefix {
            prefix: "/a/".into(),
            is_refused: true,
            seconds_left: Some(0),
            ..FillingPrefix::default()
        });
        response_of(observation).conditions.budgets.push(Budget {
            prefix: "/b/".into(),
            bytes: 1,
            limit: 4,
        });
        fixture.observed.findings = Situation::of_host(&fixture.spec, observation.clone())
            .diagnose()
            .findings;
        let collected = fixture.collect();
        assert_eq!(collected.errors, []);
        for line in [
            "holdfast_alarm_active{alarm=\"NOSPACE\"} 1",
            "holdfast_alarm_active{alarm=\"CORRUPT\"} 0",
            "holdfast_archive_behind_seconds 3",
            "holdfast_archive_last_run_seconds 13",
            "holdfast_backup_deferred_runs 0",
            "holdfast_backup_last_run_seconds 11",
            "holdfast_backup_last_success_seconds 1769824800",
            "holdfast_backup_result 1",
            "holdfast_backup_revision 123",
            "holdfast_backup_size_bytes 8",
            "holdfast_backup_verified 1",
            "holdfast_backups 1",
            "holdfast_check{check=\"disk.free\",result=\"fail\"} 1",
            "holdfast_check_last_run_seconds 9",
            "holdfast_clock_offset_seconds -0.25",
            "holdfast_clock_synchronised 1",
            "holdfast_config_drifted_files 1",
            "holdfast_config_pending_steps 3",
            "holdfast_database_bytes 10",
            "holdfast_defrag_deferred_runs 0",
            "holdfast_defrag_freed_bytes 40",
            "holdfast_defrag_last_duration_seconds 1.5",
            "holdfast_defrag_last_run_seconds 11",
            "holdfast_defrag_last_success_seconds 11",
            "holdfast_defrag_result 0",
            "holdfast_drill_last_run_seconds 7",
            "holdfast_drill_verdict{verdict=\"failed\"} 1",
            "holdfast_drill_verdict{verdict=\"passed\"} 0",
            "holdfast_metrics_collected{collector=\"backup\"} 1",
            "holdfast_metrics_written_seconds 1769824800",
        ] {
            collected.assert_has(line);
        }
        let file = |name: &str| fixture.dir.path().join(name).display().to_string();
        let ca = format!("{{file=\"{}\",role=\"ca\",authority=\"true\"}}", file("ca.crt"));
        collected.assert_has(&format!("holdfast_cert_not_after_seconds{ca} 1893456000"));
        collected.assert_has(&format!("holdfast_cert_not_before_seconds{ca} 1577836800"));
        let server = format!("{{file=\"{}\",role=\"server\"}}", file("server.crt"));
        collected.assert_has(&format!("holdfast_cert_readable{server} 1"));
        collected.assert_has(r#"holdfast_filling_prefix_seconds_left{prefix="/a/",cause="keys"} 0"#);
        collected.assert_has(r#"holdfast_budget_used_ratio{prefix="/b/"} 0.25"#);
        let exported = METRICS
            .iter()
            .filter(|(name, _)| collected.text.contains(&format!("# TYPE {name} gauge\n")));
        assert_eq!(exported.count(), METRICS.len(), "{}", collected.text);
    }

    #[test]
    fn only_a_store_that_is_open_by_choice_may_name_prefixes() {
        let open = "listen.accept_unauthenticated = true";
        for (settings, has_authentication, expected) in [
            ("", Some(true), false),
            ("tls.require_users = false", Some(false), false),
            ("tls.mode = 'off'", Some(false), false),
            (
                "tls.mode = 'cluster-ca'\nlisten.accept_unauthenticated = true",
                Some(false),
                false,
            ),
            (open, Some(true), false),
            (open, None, false),
            (open, Some(false), true),
            ("server.flags.metrics-key-prefixes = 'true'", Some(true), true),
        ] {
            let spec = config::parse(settings, None).expect(settings);
            assert_eq!(may_name_prefixes(&spec, || has_authentication), expected, "{settings}");
        }
    }

    #[test]
    fn hidden_prefixes_are_in_no_sample_and_no_finding_but_keep_their_worst_values() {
        let mut fixture = Fixture::full();
        let mut observation = healthy_host();
        let conditions = &mut response_of(&mut observation).conditions;
        for (prefix, seconds_left, bytes) in [("/secret-a/", 0, 950), ("/secret-b/", 600, 990), ("/secret-c/", 60, 10)]
        {
            conditions.filling.push(FillingPrefix {
                prefix: prefix.into(),
                is_refused: seconds_left == 0,
                seconds_left: Some(seconds_left),
                bytes_per_hour: 5,
                ..FillingPrefix::default()
            });
            conditions.budgets.push(Budget {
                prefix: prefix.into(),
                bytes,
                limit: 1000,
            });
        }
        let prefix = || "/secret-a/".to_owned();
        conditions.refusals = vec![
            WriteRefusal::Guard { prefix: prefix() },
            WriteRefusal::Budget { prefix: prefix() },
        ];
        observation.refusals = conditions.refusals.clone();

        let observation = observation.without_prefixes();
        let findings = Situation::of_host(&fixture.spec, observation.clone())
            .diagnose()
            .findings;
        assert!(!findings.is_empty());
        let all = format!("{observation:?} {findings:?}");
        assert!(!all.contains("secret-"), "{all}");
        (fixture.observed.observation, fixture.observed.findings) = (observation, findings);
        let collected = fixture.collect();
        collected.assert_has(r#"holdfast_filling_prefix_seconds_left{prefix="(hidden)",cause="keys"} 0"#);
        collected.assert_has(r#"holdfast_filling_prefix_bytes_per_hour{prefix="(hidden)",cause="keys"} 15"#);
        collected.assert_has(r#"holdfast_budget_used_ratio{prefix="(hidden)"} 0.99"#);
    }

    #[test]
    fn fresh_host_exports_no_run_history() {
        let mut fixture = Fixture::empty();
        fixture.spec.alerts.certificates.clear();
        fixture.collect().assert_has("holdfast_archive_last_run_seconds 0");

        fixture.spec.backup.archive.enabled = false;
        let collected = fixture.collect();
        assert_eq!(collected.errors, []);
        collected.assert_has("holdfast_backups 0");
        collected.assert_has("holdfast_drill_verdict{verdict=\"unknown\"} 1");
        for absent in [
            "_last_run_seconds",
            "_last_success_seconds",
            "_result",
            "cert",
            "holdfast_check",
        ] {
            assert!(!collected.text.contains(absent), "{absent} in:\n{}", collected.text);
        }
    }

    #[test]
    fn disabled_features_export_no_metrics() {
        let mut fixture = Fixture::full();
        fixture.spec.backup.enabled = false;
        fixture.spec.drill.enabled = false;
        fixture.spec.defrag.enabled = false;
        let text = fixture.collect().text;
        assert!(!text.contains("holdfast_drill_last_run"), "{text}");
        assert!(!text.contains("holdfast_backup"), "{text}");
        assert!(!text.contains("holdfast_defrag"), "{text}");
    }

    #[test]
    fn failing_collector_does_not_affect_others() {
        let mut fixture = Fixture::full();
        let dir = fixture.dir.path();
        for damaged in [
            "maintenance/defrag-runs.json",
            "maintenance/last_drill.json",
            "preflight/000000000009.json",
            "server.crt",
        ] {
            std::fs::write(dir.join(damaged), "{").expect("damage");
        }
        std::fs::remove_dir_all(dir.join("backups")).expect("removed");
        fixture.observed.observation = Observation::default();
        fixture.observed.clock = ClockSync::Unknown;
        let collected = fixture.collect();
        let parts: Vec<&str> = collected.errors.iter().map(|error| error.part).collect();
        let all = [
            "certificates",
            "backup",
            "defrag",
            "drill",
            "config",
            "check",
            "alarms",
            "clock",
        ];
        assert_eq!(parts, all);
        for part in &all[1..] {
            collected.assert_has(&format!("holdfast_metrics_collected{{collector=\"{part}\"}} 0"));
        }
        collected.assert_has("holdfast_metrics_collected{collector=\"disk\"} 1");
        let server = fixture.dir.path().join("server.crt");
        collected.assert_has(&format!(
            "holdfast_cert_readable{{file=\"{}\",role=\"server\"}} 0",
            server.display()
        ));
        collected.assert_has("holdfast_database_bytes 10");
    }

    /// A backup that was truncated after its verification.
    #[test]
    fn backup_with_wrong_size_is_not_verified() {
        let fixture = Fixture::full();
        let path = fixture.dir.path().join(backup("snapshot.db"));
        std::fs::write(path, "1234").expect("cut");
        fixture.collect().assert_has("holdfast_backup_verified 0");
    }

    #[test]
    fn every_sample_of_the_textfile_names_the_cluster() {
        let collected = Fixture::full().collect();
        let named = collected.textfile.matches("{holdfast_cluster=\"holdfast-cluster\"");
        assert_eq!(named.count(), collected.samples, "{}", collected.textfile);
    }

    #[test]
    #[ignore = "needs promtool"]
    fn promtool_accepts_metrics() {
        prerequisites::require!("promtool");
        let fixture = Fixture::full();
        let path = fixture.dir.path().join("holdfast.prom");
        std::fs::write(&path, fixture.collect().textfile).expect("page");
        let page = std::fs::File::open(&path).expect("page");
        let output = std::process::Command::new("promtool")
            .args(["check", "metrics"])
            .stdin(page)
            .output()
            .expect("promtool can be run");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!((output.status.code(), &*stderr), (Some(0), ""));
    }
}
