//! Holds a change of a serving host to `preflight.require`. Before a server starts, all checks run anyway.

use crate::checks::{self, Verdict, preflight};
use crate::command::{CommandError, ErrorKind, Hint};
use crate::config::{CheckId, Spec};
use crate::invocation::prepare::PreparedTarget;
use crate::paths::SERVER_UNIT;
use crate::setup::plan::Plan;

/// Refuses a change that would leave the host with a requirement that it has never met.
pub(crate) fn refuse_unmet(prepared: &PreparedTarget, plan: &Plan) -> Result<(), CommandError> {
    let wanted = &prepared.configuration;

    // `deploy` has checked all hosts before it changed the first one.
    if !prepared.facts.is_live() || !prepared.facts.unit(SERVER_UNIT).ready || wanted.is_from_deploy {
        return Ok(());
    }
    let applied = prepared.applied.as_ref().map(|applied| &applied.spec);
    let spec = Spec {
        required_checks: unproven(applied, &wanted.spec, !plan.disk.is_empty()),
        ..wanted.spec.clone()
    };
    if spec.required_checks.is_empty() {
        return Ok(());
    }

    let options = preflight::CheckOptions {
        others: preflight::other_members(&spec),
        without_disk_probes: true,
        ..preflight::CheckOptions::default()
    };
    let findings = checks::evaluate(&spec, &checks::measure(&spec, &options, |_| {}));
    let unmet = findings
        .iter()
        .find(|finding| finding.is_required && finding.verdict == Verdict::Fail);
    let Some(unmet) = unmet else {
        return Ok(());
    };
    let cause = format!(
        "the required {}",
        checks::describe_result(unmet.id.name(), &unmet.value)
    );
    Err(CommandError::new(ErrorKind::CheckFailed, cause).hint(Hint::text(unmet.advice.clone())))
}

/// The required checks that this change adds, or whose disk it changes. The others are left to the timer, so that a
/// host that has become worse can still be reconfigured.
fn unproven(applied: Option<&Spec>, wanted: &Spec, changes_disk: bool) -> Vec<CheckId> {
    let is_new = |id: &CheckId| applied.is_none_or(|applied| !applied.required_checks.contains(id));
    let required = wanted.required_checks.iter().copied();
    required
        .filter(|id| is_new(id) || (changes_disk && id.name().starts_with("disk.")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_proves_only_new_requirements_and_those_of_a_new_disk() {
        let spec = |list| crate::config::parse(&format!("preflight.require = [{list}]"), None).expect("valid");
        let (old, new) = (spec("'disk.device', 'mem.swap'"), spec("'disk.device', 'cpu.count'"));
        assert_eq!(unproven(Some(&old), &old, false), []);
        assert_eq!(unproven(Some(&old), &old, true), [CheckId::DiskDevice]);
        assert_eq!(unproven(Some(&old), &new, false), [CheckId::CpuCount]);
        assert_eq!(unproven(None, &new, false), new.required_checks);
    }
}
