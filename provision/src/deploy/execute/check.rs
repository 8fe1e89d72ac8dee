//! Runs the checks of a host, and reports their findings.

use crate::checks::{FindingEvent, Verdict};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{CheckId, Profile};
use crate::deploy::context::Context;
use crate::deploy::observe::Host;
use crate::deploy::requests::Check;
use crate::exit_code::Exit;
use crate::host::records::deployed;
use crate::remote::Progress;

/// Checks that only warn on a single host, whose peers may be set up later. Here all hosts must work together.
const REQUIRED_FOR_NEW_MEMBERS: [CheckId; 2] = [CheckId::NetReach, CheckId::NetFirewall];

/// Returns the warnings.
pub(super) fn run(context: &Context<'_>, host: &Host, progress: Progress<'_>) -> Result<Vec<String>, CommandError> {
    let settings_only = host.checks_only_settings();
    let findings = host
        .remote
        .send_until_unlocked(&Check { settings_only }, progress)
        .result?;

    // The host cannot reach those that the run does without, and must not wait for them.
    let has_all_hosts = context.remotes.len() == context.file.hosts.len();
    let is_strict = has_all_hosts && !host.state.has_data && host.spec().profile == Profile::Prod;
    let is_required = |check: &str| is_strict && REQUIRED_FOR_NEW_MEMBERS.iter().any(|id| id.name() == check);
    let (failed, warnings): (Vec<_>, Vec<_>) = findings
        .iter()
        .filter(|finding| matches!(finding.status, Verdict::Fail | Verdict::Warn))
        .partition(|finding| finding.status == Verdict::Fail || is_required(&finding.check));
    if failed.is_empty() {
        return Ok(warning_texts(&warnings, host.state.member.is_some()));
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
