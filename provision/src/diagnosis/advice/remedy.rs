//! The step that a rule proposes.

use super::{Look, Permits, Step};
use crate::command::{CommandError, Hint};

/// The least drastic way to end a finding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Remedy {
    pub(in crate::diagnosis) step: Step,
    /// The hosts on each of which the command must run. Empty for the place where the diagnosis was made.
    pub(in crate::diagnosis) run_on: Vec<String>,
    /// What a person must do first, such as "free some space".
    pub(in crate::diagnosis) action: Option<String>,
    /// Any other qualification, such as "to see what it lacks".
    pub(super) note: Option<String>,
    /// For the cases in which the command is not the right one.
    pub(super) alternatives: Vec<Alternative>,
    edit: Option<Edit>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Alternative {
    /// A condition, and the remedy that is right under it.
    Remedy(String, Remedy),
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
    pub(in crate::diagnosis) fn new(step: Step) -> Remedy {
        Remedy {
            step,
            run_on: Vec::new(),
            action: None,
            note: None,
            alternatives: Vec::new(),
            edit: None,
        }
    }

    pub(in crate::diagnosis) fn look(look: Look) -> Remedy {
        Remedy::new(Step::Look(look))
    }

    pub(in crate::diagnosis) fn on(mut self, hosts: &[impl AsRef<str>]) -> Remedy {
        self.run_on = hosts.iter().map(|host| host.as_ref().to_owned()).collect();
        self
    }

    pub(in crate::diagnosis) fn after(mut self, action: impl Into<String>) -> Remedy {
        self.action = Some(action.into());
        self
    }

    /// Like [`Remedy::after`], for an action that ends with a change of the settings.
    pub(in crate::diagnosis) fn after_edit(mut self, action: impl Into<String>) -> Remedy {
        self.edit = Some(Edit::Needed);
        self.after(action)
    }

    pub(in crate::diagnosis) fn of_edit_on_host(mut self) -> Remedy {
        self.edit = Some(Edit::Made);
        self
    }

    pub(in crate::diagnosis) fn note(mut self, note: &str) -> Remedy {
        self.note = Some(note.to_owned());
        self
    }

    /// Adds the step that is right under `condition`, such as "if the disk was replaced".
    pub(in crate::diagnosis) fn or(self, condition: impl Into<String>, step: Step) -> Remedy {
        self.or_remedy(condition, Remedy::new(step))
    }

    pub(in crate::diagnosis) fn or_remedy(mut self, condition: impl Into<String>, remedy: Remedy) -> Remedy {
        self.alternatives.push(Alternative::Remedy(condition.into(), remedy));
        self
    }

    /// Adds a line without a command.
    pub(in crate::diagnosis) fn hint(mut self, text: impl Into<String>) -> Remedy {
        self.alternatives.push(Alternative::Hint(Hint::text(text)));
        self
    }

    /// Adds the hints with which a command's plan has refused.
    pub(in crate::diagnosis) fn hints_of(mut self, refusal: &CommandError) -> Remedy {
        let hints = refusal.hints().iter().cloned();
        self.alternatives.extend(hints.map(Alternative::Hint));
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
}
