//! Decides what a reload may do. It never restarts the server, and does nothing that needs the operator's consent,
//! because `systemctl reload` can neither ask nor show a plan.

use std::collections::BTreeSet;

use crate::checks::{self, Verdict};
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::{ConfigError, Spec};
use crate::invocation::prepare::{Configuration, PreparedTarget};
use crate::paths::SERVER_UNIT;
use crate::setup::plan::{Plan, RestartCause};

/// Why a reload cannot execute `plan`.
pub(crate) fn refusal(prepared: &PreparedTarget, plan: &Plan) -> Option<CommandError> {
    let wanted = &prepared.configuration;
    let apply = Hint::run("run", shell_command!["provision", "apply"]);
    let Some(applied) = &prepared.applied else {
        let cause = "this version of provision has not applied a configuration yet, or cannot read it";
        return Some(CommandError::new(ErrorKind::NotSetUp, cause).hint(apply));
    };
    let see_plan = Hint::run("see", shell_command!["provision", "plan"]);
    let pending = |cause: String| CommandError::new(ErrorKind::ChangesPending, cause);

    if let Some(conflict) = plan.conflicts.first() {
        return Some(pending(conflict.to_string()).hint(see_plan));
    }
    if let Some(step) = plan.disk.first() {
        return Some(
            pending(format!(
                "node.data_disk needs a step that a reload does not take: {step}"
            ))
            .hint(apply),
        );
    }
    if let Some(cause) = &plan.restart_cause {
        return Some(pending(describe_restart(cause, applied, wanted)).hint(apply));
    }

    let risk = risk_of_quota(&applied.spec, &wanted.spec)?;
    Some(CommandError::refused(format!("{risk}, which needs your consent")).with_hints([see_plan, apply]))
}

/// The quota is what keeps the database within the host's disk and memory.
fn risk_of_quota(old: &Spec, new: &Spec) -> Option<String> {
    if new.quota.bytes() <= old.quota.bytes() {
        return None;
    }
    let findings = checks::evaluate(new, &checks::measure_machine(new));
    let failed = findings
        .iter()
        .find(|finding| finding.verdict == Verdict::Fail && checks::QUOTA_CHECKS.contains(&finding.id))?;
    Some(format!(
        "storage.quota = \"{}\" fails the check {}",
        new.quota,
        failed.id.name()
    ))
}

fn describe_restart(cause: &RestartCause, applied: &Configuration, wanted: &Configuration) -> String {
    let (old, new) = (&applied.origins, &wanted.origins);
    let differs = |key: &&String| old.get(*key).map(|old| &old.value) != new.get(*key).map(|new| &new.value);
    let edited: BTreeSet<&str> = old
        .keys()
        .chain(new.keys())
        .filter(differs)
        .map(String::as_str)
        .collect();

    // Of the settings that can cause this restart, name those that were edited. Others only follow from them.
    let (candidates, fallback) = match cause {
        RestartCause::Settings(settings) => (settings.clone(), settings.join(", ")),
        RestartCause::Unit => (
            vec!["node", "listen", "resources", "tls", "cluster"],
            format!("the unit {SERVER_UNIT}"),
        ),
        RestartCause::UnknownSettings => {
            return "the server is not ready, or too old to reload its settings, so they need a restart".to_owned();
        }
    };
    let is_cause = |key: &&str| {
        candidates
            .iter()
            .any(|setting| key.starts_with(setting.trim_matches(['[', ']'])))
    };
    let keys: Vec<&str> = edited.into_iter().filter(is_cause).collect();
    let subject = if keys.is_empty() { fallback } else { keys.join(", ") };
    format!("the change of {subject} needs a restart")
}

/// The key in the first invalid line of a configuration, such as `storage.quota`. Unlike the error, it has no value, which
/// could be a secret.
pub(crate) fn invalid_key(error: &CommandError) -> Option<String> {
    let error = error.downcast_ref::<ConfigError>()?;
    let text = std::fs::read_to_string(&error.source_name).ok()?;
    key_in_line(&text, error.issues.first()?.line?)
}

fn key_in_line(text: &str, number: usize) -> Option<String> {
    let lines: Vec<&str> = text.lines().take(number).map(str::trim).collect();
    let (key, _) = lines.last()?.split_once('=')?;
    let section = lines
        .iter()
        .rev()
        .find_map(|line| line.strip_prefix('[')?.split_once(']'));
    let key = match section {
        Some((section, _)) => format!("{section}.{}", key.trim()),
        None => key.trim().to_owned(),
    };
    key.chars()
        .all(|letter| letter.is_ascii_alphanumeric() || "._-".contains(letter))
        .then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_of_a_line_has_its_section() {
        let text = "log.level = 1\n[storage] # sizes\nquota = \"lots\"\n\"a secret = 1\n";
        let keys = [1, 2, 3, 4].map(|number| key_in_line(text, number));
        assert_eq!(
            keys.each_ref().map(Option::as_deref),
            [Some("log.level"), None, Some("storage.quota"), None]
        );
    }
}
