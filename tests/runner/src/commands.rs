//! The `[[setup]]` and `[[job]]` entries of `tests/jobs.toml`, whose own comments describe the fields.

use serde::Deserialize;

use crate::Result;
use crate::catalog::{self, Job, Kind, Tier};
use crate::results::Cost;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CommandEntry {
    name: Option<String>,
    tier: Option<Tier>,
    command: String,
    env: Option<String>,
    #[serde(default)]
    needs: Vec<String>,
    #[serde(default)]
    exclusive: bool,
    #[serde(default)]
    guests: bool,
    timeout_minutes: f64,
    #[serde(default)]
    variants: Vec<Variant>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Variant {
    name: String,
    env: Option<String>,
    #[serde(default)]
    needs: Vec<String>,
    timeout_minutes: Option<f64>,
}

/// Which value counts if both the caller's environment and an entry's `env` set a variable.
#[derive(Clone, Copy)]
pub(crate) enum Precedence {
    Entry,
    Caller,
}

impl CommandEntry {
    pub(crate) fn setups(&self) -> Result<Vec<Job>> {
        if self.tier.is_some() {
            return Err(format!("the setup `{}` cannot have a tier", self.command).into());
        }
        self.expand(Kind::Setup, Precedence::Entry)
    }

    pub(crate) fn tests(&self, precedence: Precedence) -> Result<Vec<Job>> {
        let Some(tier) = self.tier else {
            return Err(format!("the job `{}` needs a tier", self.command).into());
        };
        self.expand(Kind::Command(tier), precedence)
    }

    fn expand(&self, kind: Kind, precedence: Precedence) -> Result<Vec<Job>> {
        match (&self.name, self.variants.as_slice()) {
            (Some(name), []) => {
                let only = Variant {
                    name: name.clone(),
                    ..Variant::default()
                };
                Ok(vec![self.job(&only, kind, precedence)?])
            }
            (None, [_, ..]) => self
                .variants
                .iter()
                .map(|variant| self.job(variant, kind, precedence))
                .collect(),
            _ => Err(format!("`{}` needs either a name or variants", self.command).into()),
        }
    }

    fn job(&self, variant: &Variant, kind: Kind, precedence: Precedence) -> Result<Job> {
        // The variant's variables come last, so that they override those of the entry.
        let assignments = self.env.iter().chain(&variant.env);
        let mut lines: Vec<String> = assignments.map(|env| format!("export {env}")).collect();
        if let Precedence::Caller = precedence {
            lines.insert(0, "of_caller=$(export -p)".to_owned());
            lines.push("eval \"$of_caller\"".to_owned());
        }
        lines.push(self.command.clone());

        Ok(Job {
            name: variant.name.clone(),
            kind,
            program: "bash".into(),
            arguments: ["-euo", "pipefail", "-c", &lines.join("\n")].map(str::to_owned).into(),
            directory: ".".into(),
            needs: [&self.needs[..], &variant.needs].concat(),
            is_exclusive: self.exclusive,
            has_guests: self.guests,
            timeout: catalog::timeout(variant.timeout_minutes.unwrap_or(self.timeout_minutes))?,
            estimate: Cost::NEW_COMMAND,
        })
    }
}
