//! Runs the checks of a host, and reports their findings.

use crate::checks::{FindingEvent, Verdict};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{CheckId, Profile};
use crate::deploy::observe::Host;
use crate::exit_code::Exit;
use crate::remote::{Outcome, Progress, Request};

/// Checks that only warn on a single host, whose peers may be set up later. Here all hosts must work together.
const REQUIRED_FOR_NEW_MEMBERS: [CheckId; 2] = [CheckId::NetReach, CheckId::NetFirewall];

/// Returns the warnings.
pub(super) fn run(host: &Host, progress: Progress<'_>) -> Result<Vec<String>, CommandError> {
    let findings = host
        .remote
        .send_with_progress(
            Request::Check {
                settings_only: host.checks_only_settings(),
            },
            progress,
        )?
        .success_or(Exit::CheckFailed)?
        .findings()?;
    let is_strict = !host.state.has_data && host.spec().profile == Profile::Prod;
    let is_required = |check: &str| is_strict && REQUIRED_FOR_NEW_MEMBERS.iter().any(|id| id.name() == check);
    let (failed, warnings): (Vec<_>, Vec<_>) = findings
        .iter()
        .filter(|finding| matches!(finding.status, Verdict::Fail | Verdict::Warn))
        .partition(|finding| finding.status == Verdict::Fail || is_required(&finding.check));
    if failed.is_empty() {
        return Ok(warning_texts(&warnings, host.state.member.is_some()));
    }
    let problem = |finding: &&FindingEvent| format!("{}: {}", host.name(), finding_text(finding));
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

/// Fails unless the command has succeeded. Some commands check the host again, and fail because of a finding.
pub(super) fn require_success(host: &Host, outcome: Outcome) -> Result<(), CommandError> {
    let findings = outcome.findings()?;
    outcome.success().map(drop).map_err(|error| {
        let failed = findings.iter().filter(|finding| finding.status == Verdict::Fail);
        failed.fold(error, |error, finding| {
            error.and(format!("{}: {}", host.name(), finding_text(finding)))
        })
    })
}

/// A new host gets each warning with its advice. A member is checked for every change, so it gets only one line.
fn warning_texts(warnings: &[&FindingEvent], is_member: bool) -> Vec<String> {
    if is_member && !warnings.is_empty() {
        let names: Vec<&str> = warnings.iter().map(|it| it.check.as_str()).collect();
        return vec![format!(
            "warnings of {}; {} has the details",
            names.join(", "),
            shell_command!["provision", "check", "--cluster", "FILE"]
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

/// A finding of `provision check`, with its advice.
fn finding_text(finding: &FindingEvent) -> String {
    format!(
        "check {} found {} (wanted: {}); {}",
        finding.check, finding.value, finding.threshold, finding.fix
    )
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
