//! The guard for every step that takes access, data or protection away. Such a step needs a flag that names its target,
//! or the cluster's name typed on a terminal.

use std::fmt;
use std::io::IsTerminal;
use std::str::FromStr;

use provision_base::text::shell_word;
use serde_json::json;

use super::confirm::prompt_for_name;
use crate::output::{Output, StepStatus};

/// The operator's consent to one destructive step.
#[derive(Clone, Debug, PartialEq, Eq)]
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
            _ => Err(
                "write revoke:CLIENT, readmit:CLIENT, disable:SETTING or new-ca:CLUSTER, as the refusal does"
                    .to_owned(),
            ),
        }
    }
}

/// The flag that gives the consent.
impl fmt::Display for Consent {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Consent::Revoke(client) => write!(formatter, "--allow {}", shell_word(&format!("revoke:{client}"))),
            Consent::Readmit(client) => write!(formatter, "--allow {}", shell_word(&format!("readmit:{client}"))),
            Consent::Disable(key) => write!(formatter, "--allow disable:{key}"),
            Consent::NewCa(cluster) => write!(formatter, "--allow new-ca:{cluster}"),
            Consent::Recreate(cluster) => write!(formatter, "--recreate={cluster}"),
            Consent::Remove(member) => write!(formatter, "--remove {member}"),
        }
    }
}

/// The losses that have no consent.
pub(crate) fn without_consent<'a>(losses: &'a [Loss], given: &[Consent]) -> Vec<&'a Loss> {
    losses.iter().filter(|loss| !given.contains(&loss.consent)).collect()
}

/// The lines of a refusal: each loss, and then all flags.
pub(crate) fn refusal(losses: &[&Loss]) -> Vec<String> {
    let mut flags: Vec<String> = losses.iter().map(|loss| loss.consent.to_string()).collect();
    flags.dedup();
    let texts = losses.iter().map(|loss| loss.text.clone());
    texts
        .chain([format!("If you intend this, add: {}", flags.join(" "))])
        .collect()
}

/// Passes if every loss has a consent in `given`. On a terminal it asks for the others, and adds them.
///
/// # Errors
/// The lines of the refusal.
pub(crate) fn require_consent(
    losses: &[Loss],
    given: &mut Vec<Consent>,
    cluster: &str,
    output: &Output,
) -> Result<(), Vec<String>> {
    let open = without_consent(losses, given);
    if open.is_empty() {
        return Ok(());
    }
    if std::io::stdin().is_terminal() && output.is_interactive() {
        for loss in &open {
            output.log(StepStatus::Warning, "confirm", &loss.text, json!({}));
        }
        if prompt_for_name(cluster, "this") == cluster {
            given.extend(open.iter().map(|loss| loss.consent.clone()));
            return Ok(());
        }
    }
    Err(refusal(&open))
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
