//! The operator's choice between a cluster and the stored writes that it lacks. Two histories cannot be merged, so the
//! consent to discard one of them selects the other. Does no I/O.

use super::decision::{Decision, Way};
use crate::backup::ahead::Ahead;
use crate::backup::newest::{Found, Source};
use crate::command::guard::{Consent, Loss};
use crate::command::{CommandError, Hint, rerun};
use crate::diagnosis::{Condition, Situation};

pub(crate) const KEEP_STEP: &str = "keep the serving data, and give up the stored writes that it lacks";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    KeepServing,
    RestoreAhead,
}

/// The finding that reaches furthest, and a host that can read its data.
pub(crate) struct Rollback {
    pub(crate) host: String,
    pub(crate) ahead: Ahead,
}

impl Rollback {
    pub(crate) fn find(decision: &Decision) -> Option<Rollback> {
        // A host that has not yet rejoined a recovered cluster still has the finding of the former one.
        let chosen = decision.newest.source.origin.cluster;
        let concerns_chosen = |ahead: &Ahead| {
            ahead.serving.cluster == chosen || (decision.way != Way::Keep && ahead.origin.cluster == chosen)
        };

        // `max_by_key` returns the last of equal elements, and the first host is preferred.
        let (host, ahead) = decision
            .comparison
            .surveys
            .iter()
            .rev()
            .filter_map(|(host, survey)| Some((host, survey.ahead.as_ref()?)))
            .filter(|(_, ahead)| concerns_chosen(ahead))
            .max_by_key(|(_, ahead)| ahead.reach())?;
        Some(Rollback {
            host: host.clone(),
            ahead: ahead.clone(),
        })
    }

    /// What the operator has chosen with `--allow`.
    pub(crate) fn choice(&self, given: &[Consent]) -> Result<Option<Choice>, CommandError> {
        let (keep, restore) = (self.consent(Choice::KeepServing), self.consent(Choice::RestoreAhead));
        match (given.contains(&keep), given.contains(&restore)) {
            (true, true) => Err(
                CommandError::usage(format!("{keep} and {restore} would discard both histories"))
                    .hint(Hint::text("give only one of them")),
            ),
            (true, false) => Ok(Some(Choice::KeepServing)),
            (false, true) => Ok(Some(Choice::RestoreAhead)),
            (false, false) => Ok(None),
        }
    }

    /// Shows both sides of a serving cluster. `name` is the cluster's name, unless the command line already confirms it.
    pub(crate) fn refusal(&self, decision: &Decision, name: Option<&str>) -> CommandError {
        let Rollback { host, ahead } = self;
        let event = if ahead.origin == ahead.serving {
            "was rolled back"
        } else {
            "has started empty"
        };
        let cause = format!(
            "the cluster {event}, so there are two histories, and only one can continue\n\
             stored:  on {host}, {ahead}\n\
             serving: cluster {} is at revision {}, with all writes since it {event}",
            ahead.serving.cluster, decision.newest.source.position.revision
        );

        let command = |choice| {
            let confirmation = name.into_iter().flat_map(|name| ["--confirm", name]);
            rerun::with(self.consent(choice).flag()).args(confirmation)
        };
        CommandError::refused(cause)
            .hint(Hint::run(
                "to keep the serving data, and give up the stored writes",
                command(Choice::KeepServing),
            ))
            .hint(Hint::run(
                "to get the stored writes back, and set the serving data aside",
                command(Choice::RestoreAhead),
            ))
    }

    /// A rebuild ends the finding, so it needs consent if it continues without the stored writes.
    pub(crate) fn loss(&self, decision: &Decision) -> Option<Loss> {
        let Rollback { host, ahead } = self;
        let is_lost = decision.way == Way::Rebuild && !ahead.is_in(&decision.newest.source);
        is_lost.then(|| Loss {
            consent: self.consent(Choice::KeepServing),
            text: format!(
                "{host}: {ahead}. To continue with them instead, add: {}",
                self.consent(Choice::RestoreAhead)
            ),
        })
    }

    /// Changes `decision` into a rebuild from `source`, which has the stored writes.
    pub(crate) fn rebuild_from(&self, source: Source, situation: &Situation, decision: &mut Decision) {
        decision.way = Way::Rebuild;
        decision.newest = Found {
            host: self.host.clone(),
            source,
        };
        decision.given_up = situation
            .members
            .iter()
            .filter(|member| member.observation.is_some() && member.condition != Condition::Empty)
            .map(|member| member.name.clone())
            .filter(|name| *name != self.host)
            .collect();
        decision
            .losses
            .retain(|loss| loss.consent != self.consent(Choice::KeepServing));
        decision.restores_ahead = true;
    }

    fn consent(&self, choice: Choice) -> Consent {
        Consent::Discard(match choice {
            Choice::KeepServing => "backups".to_owned(),
            Choice::RestoreAhead => self.ahead.serving.cluster.to_string(),
        })
    }
}
