//! What a finding tells the operator to do.
//!
//! A rule proposes a [`Remedy`], which cannot be printed. Only [`Situation::advise`] makes an [`Advice`] of it, which names
//! the losses of the step.

mod losses;
mod remedy;
mod step;

use provision_base::text::list_words;

use self::remedy::Alternative;
pub(crate) use self::remedy::Remedy;
pub(crate) use self::step::{Look, Permits, Step};
use super::Situation;
use crate::command::{Hint, ShellCommand};

/// A step with its losses.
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
    pub(crate) alternatives: Vec<Hint>,
}

impl Situation {
    /// The step of `remedy` with its losses.
    pub(super) fn advise(&self, mut remedy: Remedy) -> Advice {
        if let Some(file) = self.cluster_file() {
            remedy = remedy.for_cluster_file(file);
        }
        Advice {
            alternatives: Vec::from_iter(remedy.alternatives.iter().flat_map(|other| self.hints_for(other))),
            losses: self.losses(&remedy),
            run_on: self.other_hosts(remedy.run_on),
            step: remedy.step,
            action: remedy.action,
            note: remedy.note,
        }
    }

    fn hints_for(&self, alternative: &Alternative) -> Vec<Hint> {
        let (condition, remedy) = match alternative {
            Alternative::Hint(hint) => return vec![hint.clone()],
            Alternative::Remedy(condition, remedy) => (condition, remedy),
        };
        let losses = self.losses(remedy);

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

    /// One line for each loss.
    pub(crate) fn caveats(&self) -> Vec<Hint> {
        self.losses
            .iter()
            .map(|loss| Hint::text(format!("loss: {loss}")))
            .collect()
    }

    /// All lines that follow the command.
    pub(crate) fn hints(&self) -> Vec<Hint> {
        [self.caveats(), self.alternatives.clone()].concat()
    }

    /// Adds the hosts of `other`, and their losses, if it has the same step. Returns whether it has.
    pub(super) fn merge(&mut self, other: &Advice) -> bool {
        if (&self.step, &self.action) != (&other.step, &other.action) {
            return false;
        }
        add_missing(&mut self.run_on, &other.run_on);
        self.run_on.sort();
        add_missing(&mut self.losses, &other.losses);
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
