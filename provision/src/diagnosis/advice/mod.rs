//! What a finding tells the operator to do.
//!
//! A rule proposes a [`Remedy`], which cannot be printed. Only [`Situation::advise`] makes an [`Advice`] of it, after it has
//! consulted the plan of the step.

mod plan;
mod remedy;
mod step;

use provision_base::text::list_words;
use schemars::JsonSchema;
use serde::Serialize;

use self::plan::Refusal;
use self::remedy::Alternative;
pub(crate) use self::remedy::Remedy;
pub(crate) use self::step::{Look, Permits, Step};
use super::Situation;
use crate::command::{Hint, ShellCommand};

/// A step whose plan does not refuse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Advice {
    step: Step,
    /// The hosts on each of which the command must run. Empty for the place where the diagnosis was made.
    pub(crate) run_on: Vec<String>,
    /// What a person must do first.
    pub(crate) action: Option<String>,
    note: Option<String>,
    /// What the step takes away, each as a clause.
    pub(crate) losses: Vec<String>,
    /// The steps that this one must precede.
    pub(crate) postponed: Vec<Postponed>,
    pub(crate) alternatives: Vec<Hint>,
}

/// A command that would help, but whose plan refuses now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub(crate) struct Postponed {
    pub(crate) command: ShellCommand,
    pub(crate) reason: String,
}

impl Situation {
    /// The step of `remedy` with its losses or, if its plan refuses, what comes first.
    pub(super) fn advise(&self, mut remedy: Remedy) -> Advice {
        let mut postponed: Vec<Postponed> = Vec::new();
        let losses = loop {
            if let Some(file) = self.cluster_file() {
                remedy = remedy.for_cluster_file(file);
            }
            let Refusal { reason, mut first } = match self.plan(&remedy) {
                Ok(losses) => break losses,
                Err(refusal) => *refusal,
            };

            // Two steps may each need the other. A look is never refused, so this ends the loop.
            let command = remedy.step.command();
            if postponed.iter().any(|earlier| earlier.command == command) {
                first = self.check_again_after("correct that");
            } else {
                postponed.push(Postponed { command, reason });
            }
            remedy = first.in_place_of(remedy);
        };

        // The refusal of that very command may be what the person must end first.
        postponed.retain(|later| later.command != remedy.step.command());
        Advice {
            alternatives: Vec::from_iter(remedy.alternatives.iter().flat_map(|other| self.hints_for(other))),
            run_on: self.other_hosts(remedy.run_on),
            step: remedy.step,
            action: remedy.action,
            note: remedy.note,
            losses,
            postponed,
        }
    }

    /// An alternative whose plan refuses is left out.
    fn hints_for(&self, alternative: &Alternative) -> Vec<Hint> {
        let (condition, remedy) = match alternative {
            Alternative::Hint(hint) => return vec![hint.clone()],
            Alternative::Remedy(condition, remedy) => (condition, remedy),
        };
        let Ok(losses) = self.plan(remedy) else {
            return Vec::new();
        };

        let run_on = self.other_hosts(remedy.run_on.clone());
        let purpose = match when(&run_on, remedy.action.as_deref(), remedy.note.as_deref()) {
            Some(when) => format!("{condition}, {when}"),
            None => condition.clone(),
        };
        let losses = losses
            .iter()
            .map(|loss| Hint::text(format!("loss with that command: {loss}")));
        [Hint::run(purpose, remedy.step.command())]
            .into_iter()
            .chain(losses)
            .collect()
    }

    /// Empty if `hosts` is only the one on which the diagnosis runs.
    fn other_hosts(&self, hosts: Vec<String>) -> Vec<String> {
        let is_here = self.file.is_none() && hosts == [self.members[0].name.as_str()];
        if is_here { Vec::new() } else { hosts }
    }
}

impl Advice {
    pub(crate) fn command(&self) -> ShellCommand {
        self.step.command()
    }

    /// Where or when to run the command, such as "on db-3".
    pub(crate) fn when(&self) -> Option<String> {
        when(&self.run_on, self.action.as_deref(), self.note.as_deref())
    }

    pub(crate) fn next_line(&self) -> String {
        match self.when() {
            Some(when) => format!("Next, {when}: {}", self.command()),
            None => format!("Next: {}", self.command()),
        }
    }

    /// Whether the command may be shown without anything else.
    pub(crate) fn is_plain(&self) -> bool {
        self.when().is_none() && self.losses.is_empty()
    }

    /// What the plans say: the losses, and why other commands must wait.
    pub(crate) fn caveats(&self) -> Vec<Hint> {
        let losses = self.losses.iter().map(|loss| format!("loss: {loss}"));
        let explain = |Postponed { command, reason }: &Postponed| format!("{command} must wait, because {reason}");
        losses
            .chain(self.postponed.iter().map(explain))
            .map(Hint::text)
            .collect()
    }

    /// All lines that follow the command.
    pub(crate) fn hints(&self) -> Vec<Hint> {
        [self.caveats(), self.alternatives.clone()].concat()
    }

    /// Adds the hosts of `other`, and what their plans say, if it has the same step. Returns whether it has.
    pub(super) fn merge(&mut self, other: &Advice) -> bool {
        if (&self.step, &self.action) != (&other.step, &other.action) {
            return false;
        }
        add_missing(&mut self.run_on, &other.run_on);
        self.run_on.sort();
        add_missing(&mut self.losses, &other.losses);
        add_missing(&mut self.postponed, &other.postponed);
        true
    }
}

fn when(run_on: &[String], action: Option<&str>, note: Option<&str>) -> Option<String> {
    let place = (!run_on.is_empty()).then(|| format!("on {}", list_words(run_on)));
    let action = action.map(|action| format!("after you {action}"));
    let parts: Vec<String> = [place, action, note.map(str::to_owned)].into_iter().flatten().collect();
    (!parts.is_empty()).then(|| parts.join(", "))
}

fn add_missing<T: Clone + PartialEq>(own: &mut Vec<T>, further: &[T]) {
    for item in further {
        if !own.contains(item) {
            own.push(item.clone());
        }
    }
}
