//! What a finding tells the operator to do.

mod step;

use provision_base::text::list_words;

pub(crate) use self::step::{Look, Permits, Step};
use crate::command::{CommandError, Hint, ShellCommand};

/// The least drastic way to end a finding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Remedy {
    pub(super) step: Step,
    /// The hosts on each of which the command must run. Empty for the place where the diagnosis was made.
    pub(crate) run_on: Vec<String>,
    /// What a person must do first, such as "free some space".
    pub(crate) action: Option<String>,
    /// Any other qualification, such as "to see what it lacks".
    pub(super) note: Option<String>,
    /// For the cases in which the command is not the right one.
    alternatives: Vec<Alternative>,
    edit: Option<Edit>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Alternative {
    /// A step, and the condition under which it is the right one.
    Step(String, Step),
    /// A text, or the hint of a refusal.
    Hint(Hint),
}

/// How a remedy involves the settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Edit {
    /// The action ends with a change of the settings.
    Needed,
    /// The remedy puts in force what somebody has changed on the host.
    Made,
}

impl Remedy {
    pub(super) fn look(look: Look) -> Remedy {
        Remedy::new(Step::Look(look))
    }

    pub(super) fn new(step: Step) -> Remedy {
        Remedy {
            step,
            run_on: Vec::new(),
            action: None,
            note: None,
            alternatives: Vec::new(),
            edit: None,
        }
    }

    pub(super) fn on(mut self, hosts: &[impl AsRef<str>]) -> Remedy {
        self.run_on = hosts.iter().map(|host| host.as_ref().to_owned()).collect();
        self
    }

    pub(super) fn after(mut self, action: impl Into<String>) -> Remedy {
        self.action = Some(action.into());
        self
    }

    /// Like [`Remedy::after`], for an action that ends with a change of the settings.
    pub(super) fn after_edit(mut self, action: impl Into<String>) -> Remedy {
        self.edit = Some(Edit::Needed);
        self.after(action)
    }

    pub(super) fn of_edit_on_host(mut self) -> Remedy {
        self.edit = Some(Edit::Made);
        self
    }

    /// The remedy for a cluster that is deployed from `file`, where an edit on a host would be drift. A command that only
    /// restores a host's files remains, because it needs no other machine.
    pub(super) fn for_cluster_file(self, file: &str) -> Remedy {
        match self.edit {
            None => self,
            Some(Edit::Made) => Remedy::new(Step::deploy(file))
                .after(format!("move that edit into the cluster's file {file}"))
                .or("to discard the edit", Step::Deploy(file.to_owned(), Permits::OVERWRITE)),
            Some(Edit::Needed) => {
                let action = self.action.as_deref().unwrap_or_default();
                let action = format!(
                    "{} in the cluster's file {file}",
                    action.trim_end_matches(" in provision.toml")
                );
                if ![Step::APPLY, Step::Reload].contains(&self.step) {
                    return self.after(format!("{action} and deploy it"));
                }
                Remedy {
                    alternatives: self.alternatives,
                    ..Remedy::new(Step::deploy(file)).after(action)
                }
            }
        }
    }

    pub(super) fn note(mut self, note: &str) -> Remedy {
        self.note = Some(note.to_owned());
        self
    }

    /// Adds the step that is right under `condition`, such as "if the disk was replaced".
    pub(super) fn or(mut self, condition: impl Into<String>, step: Step) -> Remedy {
        self.alternatives.push(Alternative::Step(condition.into(), step));
        self
    }

    /// Adds a line without a command.
    pub(super) fn hint(mut self, text: impl Into<String>) -> Remedy {
        self.alternatives.push(Alternative::Hint(Hint::text(text)));
        self
    }

    /// Adds the hints with which a command's plan has refused.
    pub(super) fn hints_of(mut self, refusal: &CommandError) -> Remedy {
        self.alternatives
            .extend(refusal.hints().iter().cloned().map(Alternative::Hint));
        self
    }

    pub(crate) fn command(&self) -> ShellCommand {
        self.step.command()
    }

    /// The lines that follow the command.
    pub(crate) fn hints(&self) -> Vec<Hint> {
        let hint = |alternative: &Alternative| match alternative {
            Alternative::Step(condition, step) => Hint::run(condition, step.command()),
            Alternative::Hint(hint) => hint.clone(),
        };
        self.alternatives.iter().map(hint).collect()
    }

    /// Where or when to run the command, such as "on db-3".
    pub(crate) fn when(&self) -> Option<String> {
        let place = (!self.run_on.is_empty()).then(|| format!("on {}", list_words(&self.run_on)));
        let action = self.action.as_ref().map(|action| format!("after you {action}"));
        let parts: Vec<String> = [place, action, self.note.clone()].into_iter().flatten().collect();
        (!parts.is_empty()).then(|| parts.join(", "))
    }

    pub(crate) fn next_line(&self) -> String {
        match self.when() {
            Some(when) => format!("Next, {when}: {}", self.command()),
            None => format!("Next: {}", self.command()),
        }
    }
}
