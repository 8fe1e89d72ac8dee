//! The report of an image test: a table for people, JSON for machines, JUnit XML for CI.

use std::time::Duration;

use provision_base::size::ByteSize;
use quick_junit::{NonSuccessKind, Report, TestCaseStatus, TestSuite};
use schemars::JsonSchema;
use serde::Serialize;

/// The result of one test case.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub(crate) struct TestCase {
    /// The part of the test: `budget`, `sealed`, `bios`, `uefi`, `cluster`.
    pub(crate) part: &'static str,
    pub(crate) name: String,
    pub(crate) passed: bool,
    /// The observed state, or the error.
    pub(crate) found: String,
    pub(crate) seconds: f64,
}

/// Sizes of the image and durations of its boots.
#[derive(Debug, Clone, Default, PartialEq, Serialize, JsonSchema)]
pub(crate) struct Measurements {
    /// The size of the image file.
    pub(crate) image_bytes: u64,
    /// Size of the disk that a guest sees, in bytes.
    pub(crate) disk_bytes: u64,
    pub(crate) sha256: String,
    /// The QEMU accelerator of the guests.
    pub(crate) accelerator: &'static str,
    /// Seconds from the start of QEMU to the first successful get request; null if no get succeeded.
    pub(crate) first_get_seconds: Option<f64>,
    /// The host CPU time that the guest used until the first successful get, in seconds.
    pub(crate) first_get_work_seconds: Option<f64>,
    /// The time to the first get at the second boot, which uses UEFI if firmware is available.
    pub(crate) second_get_seconds: Option<f64>,
    /// The time from the boot loader to multi-user.target, as reported by the guest.
    pub(crate) multi_user: Option<String>,
}

/// The results of one test run.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub(crate) struct TestReport {
    pub(crate) image: String,
    pub(crate) figures: Measurements,
    pub(crate) cases: Vec<TestCase>,
    /// Parts that this host cannot run, with the reason.
    pub(crate) skipped: Vec<String>,
}

impl TestReport {
    pub(crate) fn failures(&self) -> Vec<&TestCase> {
        self.cases.iter().filter(|case| !case.passed).collect()
    }

    /// Renders a human-readable table.
    pub(crate) fn table(&self) -> String {
        let mut lines = Vec::new();
        for case in &self.cases {
            let verdict = if case.passed { "ok" } else { "FAIL" };
            let found = case.found.lines().next().unwrap_or_default();
            lines.push(format!(
                "{verdict:<4}  {:<6}  {:<58}  {:>7.1} s  {found}",
                case.part, case.name, case.seconds
            ));
            for more in case.found.lines().skip(1).filter(|_| !case.passed) {
                lines.push(format!("      {more}"));
            }
        }
        for skipped in &self.skipped {
            lines.push(format!("skip  {skipped}"));
        }
        let figures = &self.figures;
        let [file, disk] = [figures.image_bytes, figures.disk_bytes].map(|size| ByteSize::from_bytes(size).rounded());
        lines.extend([
            String::new(),
            format!("image               {}", self.image),
            format!("size of the file    {file}"),
            format!("size of the disk    {disk}"),
            format!("sha256              {}", figures.sha256),
            format!("accelerator         {}", figures.accelerator),
        ]);
        // Cluster guests are configured while they boot, so their boot time is not meaningful.
        if !self.cases.iter().any(|case| case.part == "bios") {
            return join_lines(&lines);
        }
        let seconds =
            |value: Option<f64>| value.map_or_else(|| "never".to_owned(), |seconds| format!("{seconds:.1} s"));
        let first = seconds(figures.first_get_seconds);
        let cpu_time = seconds(figures.first_get_work_seconds);
        let second = seconds(figures.second_get_seconds);
        lines.extend([
            format!("to the first get    {first} by BIOS, {cpu_time} of CPU time"),
            format!("                    {second} at the second boot"),
        ]);
        if let Some(multi_user) = &figures.multi_user {
            lines.push(format!("reported by guest   {multi_user}"));
        }
        let failed = self.failures().len();
        let (passed, skipped) = (self.cases.len() - failed, self.skipped.len());
        lines.push(format!("{passed} passed, {failed} failed, {skipped} skipped"));
        join_lines(&lines)
    }

    pub(crate) fn json(&self) -> String {
        serde_json::to_string_pretty(self).expect("a report has only plain values") + "\n"
    }

    /// Renders JUnit XML: one suite, with a test case for each check.
    pub(crate) fn junit(&self) -> String {
        let mut suite = TestSuite::new(format!("image {}", self.image));
        suite.set_time(Duration::from_secs_f64(
            self.cases.iter().map(|case| case.seconds).sum(),
        ));
        for case in &self.cases {
            let mut status = TestCaseStatus::success();
            if !case.passed {
                status = TestCaseStatus::non_success(NonSuccessKind::Failure);
                status
                    .set_message(case.found.lines().next().unwrap_or_default())
                    .set_description(&case.found);
            }
            let mut entry = quick_junit::TestCase::new(&case.name, status);
            entry
                .set_classname(format!("image.{}", case.part))
                .set_time(Duration::from_secs_f64(case.seconds));
            suite.add_test_case(entry);
        }
        let xml = Report::new("image test").add_test_suite(suite).to_string();
        // The library removes the other characters that XML forbids.
        xml.expect("it is written to memory")
            .replace(['\u{fffe}', '\u{ffff}'], "")
    }
}

/// Ends each line with a line break, in place of its trailing white space.
fn join_lines(lines: &[String]) -> String {
    let terminated = |line: &String| format!("{}\n", line.trim_end());
    lines.iter().map(terminated).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> TestReport {
        let case = |name: &str, passed, found: &str| TestCase {
            part: "bios",
            name: name.to_owned(),
            passed,
            found: found.to_owned(),
            seconds: 1.25,
        };
        TestReport {
            image: "a.qcow2".to_owned(),
            figures: Measurements {
                image_bytes: 3 << 19,
                accelerator: "tcg",
                first_get_seconds: Some(24.04),
                ..Measurements::default()
            },
            cases: vec![
                case("put & get", true, "v"),
                case("unit \"x\"", false, "failed <b>\x1b[0m\nsecond"),
            ],
            skipped: vec!["uefi: no firmware".to_owned()],
        }
    }

    #[test]
    fn table_shows_results_and_measurements() {
        let table = report().table();
        assert!(table.contains("ok    bios    put & get"), "{table}");
        assert!(table.contains("FAIL  bios    unit \"x\""), "{table}");
        assert!(table.contains("      second"), "{table}");
        assert!(table.contains("skip  uefi: no firmware"), "{table}");
        assert!(table.contains("1.5 MiB"), "{table}");
        assert!(table.contains("24.0 s by BIOS"), "{table}");
        assert!(table.contains("never at the second boot"), "{table}");
        assert!(table.ends_with("1 passed, 1 failed, 1 skipped\n"), "{table}");
    }

    #[test]
    fn junit_escapes_guest_output() {
        let xml = report().junit();
        for part in [
            r#"<testsuite name="image a.qcow2" tests="2" "#,
            r#"<testcase name="put &amp; get" classname="image.bios" time="1.250""#,
            r#"<testcase name="unit &quot;x&quot;" "#,
            "<failure message=\"failed &lt;b&gt;\">failed &lt;b&gt;\nsecond</failure>",
        ] {
            assert!(xml.contains(part), "{part}: {xml}");
        }
    }

    #[test]
    fn json_report_contains_measurements_and_test_cases() {
        let json: serde_json::Value = serde_json::from_str(&report().json()).expect("it is JSON");
        assert_eq!(json["figures"]["first_get_seconds"], 24.04);
        assert_eq!(json["cases"][1]["passed"], false);
    }
}
