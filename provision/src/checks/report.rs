//! Prints the findings, and keeps them for later comparison.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::{Value, json};

use super::finding::{Finding, Verdict, describe_result};
use crate::config::{CheckId, Profile};
use crate::host::{HostError, Ownership, file_error, replace_file};
use crate::output::{BRIEF_DETAIL_WIDTH, Output, StepStatus, wrap_text};
use crate::{clock, paths};

/// Number of reports that are kept; they show how the disk behaved some months ago.
const REPORTS_MAX: usize = 20;
/// The first report, which is never deleted.
const BASELINE: &str = "baseline.json";
/// The lines of a terminal that a brief `bootstrap` has left for the warnings of the checks.
const BRIEF_WARNING_LINES: usize = 12;

/// Prints the findings in the order of the checks.
pub(crate) fn print(findings: &[Finding], profile: Profile, output: &Output) {
    let failed = findings.iter().filter(|finding| finding.verdict == Verdict::Fail);
    let describe = |finding: &Finding| describe_result(finding.id.name(), &finding.value);
    output.set_causes(failed.map(describe).collect());

    let has_failed = super::preflight::has_failed(findings);
    if output.is_brief() && !has_failed {
        return print_brief(findings, output);
    }

    let is_shown = |finding: &&Finding| !output.is_brief() || finding.verdict == Verdict::Fail;
    for finding in findings.iter().filter(is_shown) {
        print_finding(finding, output);
    }
    let count = |verdict| findings.iter().filter(|finding| finding.verdict == verdict).count();
    output.line(&format!(
        "{} checks with profile {profile}: {} ok, {} warn, {} fail, {} skipped, {} not determined",
        findings.len(),
        count(Verdict::Ok),
        count(Verdict::Warn),
        count(Verdict::Fail),
        count(Verdict::Skip),
        count(Verdict::Unknown),
    ));
}

fn print_finding(finding: &Finding, output: &Output) {
    output.event(finding.to_json());
    let (word, colour) = match finding.verdict {
        Verdict::Ok => ("ok", "32"),
        Verdict::Warn => ("warn", "33"),
        Verdict::Fail => ("FAIL", "31"),
        Verdict::Skip => ("skip", "2"),
        Verdict::Unknown => ("unknown", "35"),
    };
    let word = output.paint(colour, &format!("{word:<7}"));
    let mark = if finding.is_required { " [required]" } else { "" };
    output.line(&format!("{word}  {:<15}  {}{mark}", finding.id.name(), finding.value));
    if finding.verdict != Verdict::Ok {
        output.line(&format!("{:26}wanted: {}", "", finding.threshold));
        if !finding.advice.is_empty() {
            output.line(&format!("{:26}{}", "", finding.advice));
        }
    }
    if let Some(recommendation) = &finding.recommendation {
        output.line(&format!("{:26}{recommendation}", ""));
    }
}

/// Prints the failed check of a disk that has kept the measurements from ending.
pub(crate) fn print_stall(cause: &str, output: &Output) {
    let finding = Finding::new(
        CheckId::DiskFsyncP99,
        Verdict::Fail,
        cause,
        "a disk that completes writes",
    );
    output.set_causes(vec![format!("check {} has failed", finding.id.name())]);
    print_finding(&finding, output);
}

/// Prints the totals, the required checks and the warnings of a host that has passed.
fn print_brief(findings: &[Finding], output: &Output) {
    let with = |verdict| findings.iter().filter(move |finding| finding.verdict == verdict);
    let [ok, warn, skip, unknown] =
        [Verdict::Ok, Verdict::Warn, Verdict::Skip, Verdict::Unknown].map(|verdict| with(verdict).count());
    let totals = format!("{ok} ok, {warn} warn, {skip} skipped, {unknown} not determined");
    output.log(StepStatus::Ok, "check", &totals, Value::Null);
    for finding in findings.iter().filter(|finding| finding.is_required) {
        let text = format!("{}: {} [required]", finding.id.name(), finding.value);
        output.log(StepStatus::Ok, "check", &text, Value::Null);
    }

    // Each warning gets the most detailed form that fits its share of the screen.
    for finding in with(Verdict::Warn) {
        let value = finding.value.split(" (").next().unwrap_or_default();
        let shortest = format!("{}: {value}", finding.id.name());
        let remedy = [", or run: ", "; ", " (", ", so "]
            .iter()
            .fold(finding.advice.as_str(), |text, end| {
                text.split(end).next().unwrap_or(text)
            });
        let fits = |text: &String| wrap_text(text, BRIEF_DETAIL_WIDTH).len() <= BRIEF_WARNING_LINES / warn;
        let longer = [&finding.advice, remedy].map(|advice| format!("{shortest}; {advice}"));
        let text = longer.into_iter().find(fits).unwrap_or(shortest);
        output.log(StepStatus::Warning, "check", &text, Value::Null);
    }
}

/// Selects the baseline, which is the report that later reports are compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BaselineChoice {
    /// The existing baseline.
    Keep,
    /// The current report becomes the new baseline.
    Replace,
}

/// Stores the findings on the host. Beyond [`REPORTS_MAX`] the oldest reports are deleted, except the baseline.
///
/// # Errors
/// When the file cannot be written.
pub(crate) fn save_report(
    findings: &[Finding],
    profile: Profile,
    baseline_choice: BaselineChoice,
) -> Result<PathBuf, HostError> {
    let (dir, now) = (Path::new(paths::PREFLIGHT_DIR), clock::unix_seconds());
    save_report_in(dir, now, findings, profile, baseline_choice)
}

/// The path of the baseline, which is the report that later reports are compared with.
pub(crate) fn baseline_file() -> PathBuf {
    Path::new(paths::PREFLIGHT_DIR).join(BASELINE)
}

fn save_report_in(
    dir: &Path,
    now: u64,
    findings: &[Finding],
    profile: Profile,
    baseline_choice: BaselineChoice,
) -> Result<PathBuf, HostError> {
    std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
    let report = json!({
        "unix_seconds": now,
        "profile": profile,
        "findings": findings.iter().map(Finding::to_json).collect::<Vec<_>>(),
    });
    let text = format!("{report:#}\n");
    let write = |name: &str| {
        let path = dir.join(name);
        replace_file(&path, text.as_bytes(), Ownership::current_user(0o640)).map(|()| path)
    };
    let path = write(&format!("{now:012}.json"))?;
    // A damaged baseline is replaced.
    let has_baseline = super::baseline::baseline(&dir.join(BASELINE)).is_some();
    if baseline_choice == BaselineChoice::Replace || !has_baseline {
        write(BASELINE)?;
    }
    for old in reports(dir)?.iter().rev().skip(REPORTS_MAX) {
        std::fs::remove_file(old).map_err(file_error("remove", old.display()))?;
    }
    Ok(path)
}

/// The paths of the stored reports, oldest first; their names sort by time.
fn reports(dir: &Path) -> Result<Vec<PathBuf>, HostError> {
    let mut reports: Vec<PathBuf> = std::fs::read_dir(dir)
        .map_err(file_error("read", dir.display()))?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension() == Some("json".as_ref()) && !path.ends_with(BASELINE))
        .collect();
    reports.sort();
    Ok(reports)
}

/// The parts of a stored report that other modules use.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct SavedReport {
    pub(crate) unix_seconds: u64,
    pub(crate) findings: Vec<SavedFinding>,
}

/// One check of a stored report.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct SavedFinding {
    pub(crate) check: String,
    pub(crate) status: String,
    #[serde(default)]
    pub(crate) value: String,
    #[serde(default)]
    pub(crate) fix: String,
    #[serde(default)]
    pub(crate) numbers: Value,
}

/// The newest report in `dir`, if there is one.
///
/// # Errors
/// When the report cannot be read or is damaged.
pub(crate) fn newest_report(dir: &Path) -> Result<Option<SavedReport>, HostError> {
    if !dir.exists() {
        return Ok(None);
    }
    reports(dir)?.last().map(|path| read_report(path)).transpose()
}

/// The synced writes per second, from the newest report in `dir` that has measured them.
///
/// # Errors
/// When a report cannot be read or is damaged.
pub(crate) fn last_sync_rate(dir: &Path) -> Result<Option<f64>, HostError> {
    if !dir.exists() {
        return Ok(None);
    }
    for path in reports(dir)?.iter().rev() {
        let findings = read_report(path)?.findings;
        let finding = findings
            .iter()
            .find(|found| found.check == CheckId::DiskFsyncIops.name());
        if let Some(rate) = finding.and_then(|found| found.numbers["per_second"].as_f64()) {
            return Ok(Some(rate));
        }
    }
    Ok(None)
}

fn read_report(path: &Path) -> Result<SavedReport, HostError> {
    std::fs::read(path)
        .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
        .map_err(file_error("read", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_reports_are_kept() {
        let dir = tempfile::tempdir().expect("temporary directory");
        for now in 0..25 {
            save_report_in(dir.path(), now, &[], Profile::Dev, BaselineChoice::Keep).expect("kept");
        }
        assert_eq!(reports(dir.path()).expect("reports").len(), REPORTS_MAX);
        assert!(dir.path().join("000000000024.json").exists());
        assert!(!dir.path().join("000000000004.json").exists());
    }

    #[test]
    fn first_report_is_baseline_until_replaced_or_corrupt() {
        use super::super::baseline::{Percentiles, baseline};
        use crate::config::CheckId;

        let dir = tempfile::tempdir().expect("temporary directory");
        let file = dir.path().join(BASELINE);
        let keep = |now, p50_us: u64, which| {
            let finding = Finding::new(CheckId::DiskFsyncP99, Verdict::Ok, "", "")
                .numbers(json!({ "p50_us": p50_us, "p99_us": 9 }));
            save_report_in(dir.path(), now, &[finding], Profile::Prod, which).expect("kept");
            let kept = baseline(&file).expect("baseline");
            assert_eq!(kept.commit, None);
            let spread = |p50_us| Some(Percentiles { p50_us, p99_us: 9 });
            (kept.unix_seconds, kept.sync == spread(p50_us))
        };
        assert_eq!(baseline(&file), None);
        assert_eq!(keep(1, 100, BaselineChoice::Keep), (1, true));
        assert_eq!(keep(2, 200, BaselineChoice::Keep), (1, false));
        assert_eq!(keep(3, 300, BaselineChoice::Replace), (3, true));
        std::fs::write(&file, "{").expect("damage");
        assert_eq!(baseline(&file), None);
        assert_eq!(keep(4, 400, BaselineChoice::Keep), (4, true));
    }
}
