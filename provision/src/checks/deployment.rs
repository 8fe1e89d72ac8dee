//! The checks of a host that `provision deploy` asks for. A deployment and its plan differ only in what they write.

use serde::{Deserialize, Serialize};

use super::preflight::{CheckOptions, findings_and_fixes, measured_findings, other_members};
use super::{Finding, FindingEvent, QuotaChange, Verdict, change};
use crate::command::CommandError;
use crate::config::Spec;
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::invocation::prepare::applied_configuration;
use crate::output::Output;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct DeploymentChecks {
    /// Checks new settings for a running member: probes no disk, and saves no report.
    pub(crate) settings_only: bool,
    pub(crate) quota: QuotaChange,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CheckPreview {
    pub(crate) findings: Vec<FindingEvent>,
    /// The checks that only the deployment runs, because their probe writes to the disk.
    pub(crate) left_out: Vec<String>,
}

impl DeploymentChecks {
    pub(crate) fn run(self, spec: &Spec, output: &Output) -> Result<Vec<FindingEvent>, CommandError> {
        let (findings, _) = findings_and_fixes(spec, &self.options(spec), output)?;
        Ok(findings.iter().map(Finding::to_event).collect())
    }

    /// Writes nothing, and takes no lock.
    pub(crate) fn preview(self, spec: &Spec, output: &Output) -> CheckPreview {
        let options = CheckOptions {
            is_read_only: true,
            ..self.options(spec)
        };
        let (_, findings) = measured_findings(spec, &options, output);
        CheckPreview::new(findings, options.wants_disk_probes(spec))
    }

    fn options(self, spec: &Spec) -> CheckOptions {
        CheckOptions {
            others: other_members(spec),
            without_disk_probes: self.settings_only,
            without_report: self.settings_only,
            without_surroundings: self.settings_only && !needs_surroundings(spec),
            quota: self.quota,
            ..CheckOptions::default()
        }
    }
}

impl CheckPreview {
    fn new(findings: Vec<Finding>, lacks_probes: bool) -> CheckPreview {
        let is_open =
            |finding: &Finding| lacks_probes && finding.id.needs_disk_probes() && finding.verdict != Verdict::Skip;
        let (left_out, known): (Vec<_>, Vec<_>) = findings.into_iter().partition(is_open);
        CheckPreview {
            findings: known.iter().map(Finding::to_event).collect(),
            left_out: left_out.iter().map(|finding| finding.id.name().to_owned()).collect(),
        }
    }
}

/// Without the applied settings, it is unknown what changes.
fn needs_surroundings(wanted: &Spec) -> bool {
    match applied_configuration(&GlobalArguments::for_this_host(ConfigVersion::Applied)) {
        Ok(Some(applied)) => change::needs_surroundings(&applied.spec, wanted),
        Ok(None) | Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::evaluate::{evaluate, tests::healthy_host};
    use crate::checks::measure_error::MeasureError;

    #[test]
    fn required_check_without_its_probe_is_left_out_and_does_not_fail() {
        let settings =
            "preflight.require = ['disk.fsync_p99']\npreflight.skip = [{ name = 'disk.fsync_iops', reason = 'new' }]";
        let spec = crate::config::parse(settings, None).expect("valid");
        let mut measured = healthy_host();
        (measured.fsync_rounds, measured.commits) = (Err(MeasureError::Skipped), Err(MeasureError::Skipped));

        let preview = CheckPreview::new(evaluate(&spec, &measured), true);
        assert!(preview.findings.iter().all(|finding| finding.status != Verdict::Fail));
        let expected = ["disk.fsync_p99", "disk.commit_p99", "disk.trend", "sys.sizing"];
        assert_eq!(preview.left_out, expected);
    }
}
