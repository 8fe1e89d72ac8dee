//! The guard for every step that takes access, data or protection away. Such a step needs a flag that names its target,
//! or the cluster's name typed on a terminal.

use std::fmt;
use std::io::IsTerminal;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::confirm::{confirm, prompt_for_name};
use crate::command::{CommandError, Hint, ShellCommand, rerun, shell_command};
use crate::output::{Output, StepStatus};

/// The operator's consent to one destructive step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Consent {
    /// The client with this name may lose access.
    Revoke(String),
    /// The client with this name may get back the access that was taken from it.
    Readmit(String),
    /// This setting may be turned off.
    Disable(String),
    /// The cluster with this name may get a CA that its clients do not know.
    NewCa(String),
    /// The cluster with this name may be created empty, although it has existed before. The name may be empty.
    Recreate(String),
    /// The member with this name may be removed.
    Remove(String),
    /// The deployment with this number may be undone.
    Undo(String),
    /// A restore or recovery may continue without this source of data: a host, the ID of a cluster, or `backups`.
    Discard(String),
}

/// What a step takes away.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    pub(crate) consent: Consent,
    /// The consequence, and how to avoid it.
    pub(crate) text: String,
}

/// The value of `--allow`.
impl FromStr for Consent {
    type Err = String;

    fn from_str(text: &str) -> Result<Consent, String> {
        match text.split_once(':').filter(|(_, target)| !target.is_empty()) {
            Some(("revoke", client)) => Ok(Consent::Revoke(client.to_owned())),
            Some(("readmit", client)) => Ok(Consent::Readmit(client.to_owned())),
            Some(("disable", key)) => Ok(Consent::Disable(key.to_owned())),
            Some(("new-ca", cluster)) => Ok(Consent::NewCa(cluster.to_owned())),
            Some(("undo", number)) => Ok(Consent::Undo(number.to_owned())),
            Some(("discard", source)) => Ok(Consent::Discard(source.to_owned())),
            _ => Err(
                "write revoke:CLIENT, readmit:CLIENT, disable:SETTING, new-ca:CLUSTER, undo:NUMBER or \
                      discard:SOURCE, as the refusal does"
                    .to_owned(),
            ),
        }
    }
}

impl Consent {
    /// The words of the flag that gives the consent.
    pub(crate) fn flag(&self) -> Vec<String> {
        let allow = |step: &str, target: &str| vec!["--allow".to_owned(), format!("{step}:{target}")];
        match self {
            Consent::Revoke(client) => allow("revoke", client),
            Consent::Readmit(client) => allow("readmit", client),
            Consent::Disable(key) => allow("disable", key),
            Consent::NewCa(cluster) => allow("new-ca", cluster),
            Consent::Undo(number) => allow("undo", number),
            Consent::Discard(source) => allow("discard", source),
            Consent::Recreate(cluster) => vec![format!("--recreate={cluster}")],
            Consent::Remove(member) => vec!["--remove".to_owned(), member.clone()],
        }
    }
}

impl fmt::Display for Consent {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        ShellCommand::from_words(self.flag()).fmt(formatter)
    }
}

/// The losses that have no consent.
pub(crate) fn without_consent<'a>(losses: &'a [Loss], given: &[Consent]) -> Vec<&'a Loss> {
    losses.iter().filter(|loss| !given.contains(&loss.consent)).collect()
}

/// The command that consents to all `losses`.
pub(crate) fn consenting_command(losses: &[&Loss]) -> ShellCommand {
    let mut consents: Vec<&Consent> = Vec::new();
    for loss in losses {
        if !consents.contains(&&loss.consent) {
            consents.push(&loss.consent);
        }
    }
    rerun::with(consents.into_iter().flat_map(Consent::flag))
}

fn refusal(losses: &[&Loss], command: ShellCommand) -> CommandError {
    let texts: Vec<&str> = losses.iter().map(|loss| loss.text.as_str()).collect();
    CommandError::refused(texts.join("\n")).hint(Hint::run("if you intend this", command))
}

/// Passes if every loss has a consent in `given`. It never asks, so it suits `--plan`.
pub(crate) fn require_flags(losses: &[Loss], given: &[Consent]) -> Result<(), CommandError> {
    match &without_consent(losses, given)[..] {
        [] => Ok(()),
        open => Err(refusal(open, consenting_command(open))),
    }
}

/// Like [`require_flags`], but on a terminal it asks for the missing consents, and adds them to `given`.
pub(crate) fn require_consent(
    losses: &[Loss],
    given: &mut Vec<Consent>,
    cluster: &str,
    output: &Output,
) -> Result<(), CommandError> {
    let open = without_consent(losses, given);
    if !open.is_empty() && ask(&open, cluster, "this", output) {
        given.extend(open.iter().map(|loss| loss.consent.clone()));
    }
    require_flags(losses, given)
}

fn ask(losses: &[&Loss], cluster: &str, what: &str, output: &Output) -> bool {
    if !std::io::stdin().is_terminal() || !output.is_interactive() {
        return false;
    }
    for loss in losses {
        output.log(StepStatus::Warning, "confirm", &loss.text, json!({}));
    }
    prompt_for_name(cluster, what) == cluster
}

/// The one question of a command that replaces data. It covers `what` and all its losses. `flag` is the value of
/// `--confirm`, which consents to none of the losses, because it was given before they were shown.
pub(crate) fn require_confirmation(
    cluster: &str,
    flag: Option<&str>,
    what: &str,
    losses: &[Loss],
    given: &mut Vec<Consent>,
    output: &Output,
) -> Result<(), CommandError> {
    let open = without_consent(losses, given);
    if open.is_empty() || flag.is_some() {
        confirm(cluster, flag, what, output)?;
    }
    if !open.is_empty() && !ask(&open, cluster, what, output) {
        let mut command = consenting_command(&open);
        if flag.is_none() {
            command = command.args(["--confirm", cluster]);
        }
        return Err(refusal(&open, command));
    }

    given.extend(open.iter().map(|loss| loss.consent.clone()));
    Ok(())
}

/// For the commands that take no consent.
pub(crate) fn refuse_any(losses: &[Loss]) -> Result<(), CommandError> {
    if losses.is_empty() {
        return Ok(());
    }
    let texts: Vec<&str> = losses.iter().map(|loss| loss.text.as_str()).collect();
    let apply = shell_command!["provision", "apply"].args(losses.iter().flat_map(|loss| loss.consent.flag()));
    Err(CommandError::refused(texts.join("\n")).hint(Hint::run("if you intend this", apply)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_flag_gives_its_consent() {
        for text in [
            "revoke:web",
            "revoke:system:web",
            "readmit:web",
            "disable:backup.enabled",
            "new-ca:prod",
        ] {
            assert_eq!(
                text.parse::<Consent>().expect(text).to_string(),
                format!("--allow {text}")
            );
        }
        assert_eq!(Consent::Revoke("a b".to_owned()).to_string(), "--allow 'revoke:a b'");
        for text in ["", "web", "revoke:", "all:web"] {
            assert!(text.parse::<Consent>().is_err(), "{text}");
        }
    }
}
