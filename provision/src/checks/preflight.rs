//! Runs the checks of this host, and their fixes.

use std::path::Path;

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use super::change::SURROUNDINGS;
use super::measure::Measurements;
use crate::checks::{self, BaselineChoice, Finding, Fix, OtherMembers, QuotaChange, Verdict};
use crate::client::listed_by_dns;
use crate::command::{CommandError, Failure};
use crate::config::{CheckId, Cluster, Spec};
use crate::host::HostError;
use crate::output::{Output, StepLine, StepStatus};

/// Options for a run of the checks.
#[derive(Clone, Debug, Default)]
pub(crate) struct CheckOptions {
    pub(crate) others: OtherMembers,
    pub(crate) new_baseline: bool,
    pub(crate) fix: FixMode,
    /// Has no effect if a required check needs the probes.
    pub(crate) without_disk_probes: bool,
    /// Keeps the last report, whose findings about the disk a check of settings would hide.
    pub(crate) without_report: bool,
    /// Neither measures nor reports the checks of the [`SURROUNDINGS`].
    pub(crate) without_surroundings: bool,
    /// Whether the measurements must write nothing, even if a required check then has no result.
    pub(crate) is_read_only: bool,
    pub(crate) quota: QuotaChange,
}

impl CheckOptions {
    pub(super) fn wants_disk_probes(&self, spec: &Spec) -> bool {
        !self.without_disk_probes || spec.requires_disk_probes()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum FixMode {
    #[default]
    No,
    Plan,
    Apply,
}

/// Nothing was changed, because a check has failed before the server's start.
#[derive(Serialize, JsonSchema)]
pub(crate) struct PreflightFailure {
    /// Always `check`.
    failed: &'static str,
}

/// The other members, from the configuration or from DNS.
pub(crate) fn other_members(spec: &Spec) -> OtherMembers {
    let srv_domain = match &spec.cluster {
        Cluster::Srv { domain, .. } => Some(domain.as_str().to_owned()),
        _ => None,
    };
    // A lookup error is ignored, because a separate check reports errors in the DNS records.
    let by_dns = srv_domain
        .as_deref()
        .map(|domain| listed_by_dns(spec, domain))
        .and_then(Result::ok)
        .unwrap_or_default();
    OtherMembers {
        peers: spec
            .cluster
            .listed()
            .iter()
            .chain(&by_dns)
            .filter(|member| Some(member.name.as_str()) != spec.fixed_name())
            .map(|member| member.peer.clone())
            .collect(),
        srv_domain,
    }
}

/// Runs the checks, prints the findings, and saves the report if run as root.
pub(crate) fn findings(spec: &Spec, output: &Output) -> Result<Vec<Finding>, CommandError> {
    let options = CheckOptions {
        others: other_members(spec),
        without_disk_probes: are_disk_probes_overridden(spec),
        ..CheckOptions::default()
    };
    Ok(findings_and_fixes(spec, &options, output)?.0)
}

/// Whether no result of the disk probes could keep the server from starting.
fn are_disk_probes_overridden(spec: &Spec) -> bool {
    let is_skipped = |id| {
        spec.skipped_checks
            .iter()
            .any(|skip| skip.id == id && skip.until.is_none())
    };
    [CheckId::DiskFsyncP99, CheckId::DiskFsyncIops, CheckId::DiskCommitP99]
        .into_iter()
        .all(is_skipped)
}

/// Runs the checks before a server's first start, and prints the error if one fails.
pub(crate) fn passes(spec: &Spec, output: &Output) -> Result<bool, CommandError> {
    if !output.is_brief() {
        output.progress("Checking this host (the disk probe takes up to ten seconds)");
    }
    let findings = findings(spec, output)?;
    if !has_failed(&findings) {
        return Ok(true);
    }
    output.error(&format!(
        "a check failed, so nothing was changed; {}",
        advice(&findings)
    ));
    output.result(PreflightFailure { failed: "check" });
    Ok(false)
}

pub(super) fn measured_findings(spec: &Spec, options: &CheckOptions, output: &Output) -> (Measurements, Vec<Finding>) {
    let bar = output.bar("check");
    let measured = checks::measure(spec, options, |what| bar.message(what));
    bar.clear();

    let mut findings = checks::evaluate(spec, &measured);
    if options.without_surroundings {
        findings.retain(|finding| !SURROUNDINGS.contains(&finding.id));
    }
    for finding in &mut findings {
        options.quota.revise(finding, spec, &measured);
    }
    (measured, findings)
}

pub(crate) fn findings_and_fixes(
    spec: &Spec,
    options: &CheckOptions,
    output: &Output,
) -> Result<(Vec<Finding>, Vec<Fix>), CommandError> {
    let (mut measured, mut findings) = measured_findings(spec, options, output);
    let fixes = checks::fixes(spec, &measured, &findings);
    if options.fix != FixMode::No {
        run_fixes(&fixes, options.fix, output)?;
    }
    if options.fix == FixMode::Apply && !fixes.is_empty() {
        checks::measure_again(spec, &mut measured);
        findings = checks::evaluate(spec, &measured);
    }
    checks::print(&findings, spec.profile, output);
    if options.fix == FixMode::No && !fixes.is_empty() && !output.is_brief() {
        output.line(&format!(
            "{} of these can be fixed automatically, and undone. Next: provision check --fix --plan",
            fixes.len()
        ));
    }
    if nix::unistd::geteuid().is_root() && !options.without_report {
        let keep_baseline = if options.new_baseline {
            BaselineChoice::Replace
        } else {
            BaselineChoice::Keep
        };
        match checks::save_report(&findings, spec.profile, keep_baseline) {
            Ok(_) if output.is_brief() => {}
            Ok(path) => output.line(&format!("Report saved as {}", path.display())),
            // A failure to save the report is not fatal. The findings were printed, and they already report a full or
            // read-only disk.
            Err(error) => output.progress(&format!("The report could not be saved: {}", error.with_advice())),
        }
    }
    Ok((findings, fixes))
}

/// Prints the fixes, and applies them unless only the plan is wanted.
pub(crate) fn run_fixes(fixes: &[Fix], mode: FixMode, output: &Output) -> Result<(), HostError> {
    let status = match mode {
        FixMode::Apply => StepStatus::Changed,
        FixMode::No | FixMode::Plan => StepStatus::Pending,
    };
    if fixes.is_empty() {
        output.line("There is nothing that --fix can fix.");
        return Ok(());
    }
    if mode == FixMode::Apply {
        checks::apply_fixes(Path::new("/"), fixes)?;
    }
    for fix in fixes {
        show_fix(output, status, &fix.to_string(), fix);
    }
    if mode == FixMode::Apply {
        output.line("The previous values are recorded; provision check --fix=undo restores them.");
    }
    Ok(())
}

pub(crate) fn show_fix(output: &Output, status: StepStatus, detail: &str, fix: &Fix) {
    output.step(&StepLine {
        status,
        phase: "fix",
        detail,
        elapsed: None,
        facts: json!({ "check": fix.check(), "fix": fix }),
    });
}

/// Whether a finding blocks further steps.
pub(crate) fn has_failed(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.verdict == Verdict::Fail)
}

/// How to get past the failures in `findings`.
pub(crate) fn advice(findings: &[Finding]) -> &'static str {
    let is_unmet_requirement = |finding: &Finding| finding.is_required && finding.verdict == Verdict::Fail;
    if findings.iter().any(is_unmet_requirement) {
        "fix what is named above, or remove the check from preflight.require"
    } else {
        "fix what is named above, or override the check in [preflight] skip, or set profile = \"dev\" in the \
         configuration of a test machine"
    }
}
