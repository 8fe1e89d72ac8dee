//! Runs the checks of a host, and reports their findings.

use std::collections::BTreeSet;

use super::describe;
use crate::checks::{CheckPreview, DeploymentChecks, FindingEvent, QUOTA_CHECKS, QuotaChange, Verdict};
use crate::client::parallel_map;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{CheckId, Profile, TlsMode};
use crate::deploy::context::Context;
use crate::deploy::observe::Host;
use crate::deploy::plan::{Action, Plan};
use crate::deploy::requests::{Check, PreviewChecks};
use crate::exit_code::Exit;
use crate::host::records::deployed;
use crate::output::StepStatus;
use crate::remote::Progress;

/// It only warns on a single host, whose peers may be set up later. Here all hosts must work together.
const REQUIRED_FOR_NEW_MEMBERS: CheckId = CheckId::NetReach;
const OF_CERTIFICATES: [CheckId; 4] = [
    CheckId::NameSan,
    CheckId::TlsFiles,
    CheckId::TlsChain,
    CheckId::TlsExpiry,
];

const PHASE: &str = "check";

/// Returns the warnings.
pub(super) fn run(
    context: &Context<'_>,
    host: &Host,
    quota: QuotaChange,
    progress: Progress<'_>,
) -> Result<Vec<String>, CommandError> {
    let request = Check(checks_of(host, quota));
    let findings = host.remote.send_until_unlocked(&request, progress).result?;
    judge(context, host, quota, &findings)
}

/// Runs the checks of `plan` that write nothing, and returns the names of the others.
pub(crate) fn preview_checks(context: &Context<'_>, plan: &Plan<'_>) -> Result<BTreeSet<String>, CommandError> {
    let table = context.output.progress_table(PHASE);
    let results = parallel_map(plan.checks(), |(host, quota)| {
        let row = table.row(host.name());
        let request = PreviewChecks(checks_of(host, quota));
        let outcome = host.remote.send_until_unlocked(&request, &|text| row.show(text));
        (host, quota, outcome.result)
    });
    drop(table);

    let (mut warnings, mut omissions, mut verdicts) = (Vec::new(), Vec::new(), Vec::new());
    for (host, quota, preview) in results {
        let verdict = preview.and_then(|CheckPreview { findings, left_out }| {
            let texts = judge(context, host, quota, &findings)?;
            warnings.extend(texts.into_iter().map(|text| (host.name(), text)));
            if !left_out.is_empty() {
                let text = format!(
                    "left to the deployment, because the disk probe writes: {}",
                    left_out.join(", ")
                );
                omissions.push((host.name(), text));
            }
            Ok(left_out)
        });
        let status = if verdict.is_ok() {
            StepStatus::Ok
        } else {
            StepStatus::Failed
        };
        context.show(
            status,
            host.name(),
            PHASE,
            &describe(context, &Action::Check(quota), host).1,
        );
        verdicts.push(verdict);
    }
    context.show_once(StepStatus::Warning, PHASE, warnings);
    context.show_once(StepStatus::Skipped, PHASE, omissions);
    Ok(CommandError::collect(verdicts)?.into_iter().flatten().collect())
}

fn checks_of(host: &Host, quota: QuotaChange) -> DeploymentChecks {
    DeploymentChecks {
        settings_only: host.checks_only_settings(),
        quota,
    }
}

/// The verdict of a plan and of a deployment. Returns the warnings.
fn judge(
    context: &Context<'_>,
    host: &Host,
    quota: QuotaChange,
    findings: &[FindingEvent],
) -> Result<Vec<String>, CommandError> {
    // The host cannot reach those that the run does without, and must not wait for them.
    let has_all_hosts = context.remotes.len() == context.file.hosts.len();
    let is_strict = has_all_hosts && !host.state.has_data && host.spec().profile == Profile::Prod;
    let is_required = |check: &str| is_strict && check == REQUIRED_FOR_NEW_MEMBERS.name();

    // A stopped member may have missed a renewal. The later steps give it certificates before it starts.
    let gets_certificates =
        host.state.has_data && host.state.running_version.is_none() && host.spec().tls.mode == TlsMode::ClusterCa;
    let is_corrected = |check: &str| gets_certificates && OF_CERTIFICATES.iter().any(|id| id.name() == check);

    let (failed, warnings): (Vec<_>, Vec<_>) = findings
        .iter()
        .filter(|finding| !is_corrected(&finding.check))
        .filter(|finding| matches!(finding.status, Verdict::Fail | Verdict::Warn))
        .partition(|finding| finding.status == Verdict::Fail || is_required(&finding.check));
    if failed.is_empty() {
        // The warnings about a new quota concern this very change.
        let is_about_change = |finding: &&FindingEvent| {
            quota == QuotaChange::Raised && QUOTA_CHECKS.iter().any(|id| id.name() == finding.check)
        };
        let (about_change, others): (Vec<_>, Vec<_>) = warnings.into_iter().partition(is_about_change);
        let others = warning_texts(&others, host.state.member.is_some());
        return Ok([warning_texts(&about_change, false), others].concat());
    }
    let problem = |finding: &&FindingEvent| format!("{}: {finding}", host.name());
    let hint = |finding: &&FindingEvent| {
        if finding.required {
            return Hint::text(format!("to accept it, remove {} from preflight.require", finding.check));
        }
        Hint::text(format!(
            "to accept it, add to [preflight]: skip = [{{ name = {:?}, reason = \"...\" }}]",
            finding.check
        ))
    };
    let problems: Vec<String> = failed.iter().map(problem).collect();
    Err(CommandError::of_hosts(Exit::CheckFailed, problems.join("\n")).with_hints(failed.iter().map(hint)))
}

/// A new host gets each warning with its advice. A member is checked for every change, so it gets only one line.
fn warning_texts(warnings: &[&FindingEvent], is_member: bool) -> Vec<String> {
    if is_member && !warnings.is_empty() {
        let names: Vec<&str> = warnings.iter().map(|it| it.check.as_str()).collect();
        return vec![format!(
            "warnings of {}; {} has the details",
            names.join(", "),
            shell_command!["provision", "check", "--cluster", deployed::file_argument()]
        )];
    }
    warnings
        .iter()
        .map(|it| match it.fix.as_str() {
            "" => format!("{}: {}", it.check, it.value),
            advice => format!("{}: {}; {advice}", it.check, it.value),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn new_host_gets_advice_and_member_gets_one_line() {
        let finding = |check: &str, fix: &str| -> FindingEvent {
            let event = json!({ "check": check, "status": "warn", "value": "bad", "threshold": "good", "fix": fix });
            serde_json::from_value(event).expect("a finding")
        };
        let warnings = [&finding("a", "turn it off"), &finding("b", "")];
        assert_eq!(warning_texts(&warnings, false), ["a: bad; turn it off", "b: bad"]);
        assert_eq!(
            warning_texts(&warnings, true),
            ["warnings of a, b; provision check --cluster FILE has the details"]
        );
        assert!(warning_texts(&[], true).is_empty());
    }
}
