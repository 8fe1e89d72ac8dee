//! Reads the plan of a host up to release 0.4.0, whose result has only counts, from the printed steps.

use serde::Deserialize;

use crate::command::CommandError;
use crate::host::UnitAction;
use crate::output::{StepEvent, StepStatus};
use crate::paths::SERVER_UNIT;
use crate::remote::Outcome;
use crate::setup::plan::{ConflictFacts, UnitStepFacts};
use crate::setup::results::{HostPlan, PlanConflict, PlanEffects};
use crate::setup::warning::{PlanWarning, WarningTopic};

#[derive(Deserialize)]
struct Counts {
    in_sync: bool,
    steps: usize,
    conflicts: usize,
    resumes: bool,
}

pub(in crate::deploy) fn read(outcome: &Outcome) -> Result<(HostPlan, Vec<PlanWarning>), CommandError> {
    let counts: Counts = outcome.result()?;
    let steps = outcome.steps()?;
    let unit_steps: Vec<UnitStepFacts> = outcome.events_with("unit")?;
    let conflicts: Vec<StepEvent<ConflictFacts>> = outcome.steps_in("drift")?;

    let is_restart = |step: &UnitStepFacts| step.unit == SERVER_UNIT && step.action == UnitAction::Restart;
    let conflict = |event: StepEvent<ConflictFacts>| PlanConflict {
        path: event.facts.path,
        can_be_overwritten: event.facts.can_be_overwritten,
        detail: event.detail,
    };
    let plan = HostPlan {
        in_sync: counts.in_sync,
        steps: counts.steps,
        conflicts: counts.conflicts,
        resumes: counts.resumes,
        effects: PlanEffects {
            restarts_server: unit_steps.iter().any(is_restart),
            reloads_server: steps.iter().any(|step| step.phase == "reload"),
            conflicts: conflicts.into_iter().map(conflict).collect(),
        },
    };
    Ok((plan, steps.into_iter().filter_map(warning).collect()))
}

fn warning(step: StepEvent) -> Option<PlanWarning> {
    let topic = match (step.status, step.phase.as_str()) {
        (StepStatus::Warning, "retention") => WarningTopic::Retention,
        (StepStatus::Warning, "schedule") => WarningTopic::Schedule,
        (StepStatus::Warning, "disabled") => WarningTopic::Disabled,
        (StepStatus::Warning, "drop-in") => WarningTopic::DropIn,
        _ => return None,
    };
    Some(PlanWarning {
        topic,
        detail: step.detail,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::remote::Reply;

    const RESULT: &str = r#"{"result":{"conflicts":1,"in_sync":false,"resumes":false,"steps":1},"v":1}"#;

    fn read_events(events: &str) -> Result<(HostPlan, Vec<PlanWarning>), CommandError> {
        let reply = Reply {
            stdout: format!("{events}\n{RESULT}"),
            ..Reply::default()
        };
        read(&Outcome::new("n1", &reply))
    }

    /// The lines have the keys that released versions print. Add lines, but never change one.
    #[test]
    fn effects_and_warnings_are_read_from_the_steps() {
        let (plan, warnings) = read_events(
            r#"{"detail":"2 backups","phase":"retention","status":"warn"}
            {"action":"restart","detail":"d","phase":"units","status":"pending","unit":"holdfast.service","v":1}
            {"can_be_overwritten":true,"detail":"edited","path":"/etc/a","phase":"drift","status":"warn","v":1}"#,
        )
        .expect("a plan");
        let conflict = PlanConflict {
            path: "/etc/a".to_owned(),
            can_be_overwritten: true,
            detail: "edited".to_owned(),
        };
        assert_eq!(
            plan.effects,
            PlanEffects {
                restarts_server: true,
                reloads_server: false,
                conflicts: vec![conflict]
            }
        );
        assert_eq!(
            warnings,
            [PlanWarning {
                topic: WarningTopic::Retention,
                detail: "2 backups".to_owned()
            }]
        );

        let (plan, _) = read_events(
            r#"{"action":"reload-server","detail":"d","phase":"reload","status":"pending","v":1}
            {"action":"restart","detail":"d","phase":"timers","status":"pending","unit":"holdfast-backup.timer","v":1}"#,
        )
        .expect("a plan");
        assert!(plan.effects.reloads_server && !plan.effects.restarts_server);
    }

    #[test]
    fn conflict_without_its_keys_is_an_error() {
        assert!(read_events(r#"{"phase":"drift","status":"warn","detail":""}"#).is_err());
    }
}
