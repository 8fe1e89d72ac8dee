//! The `[[setup]]` and `[[job]]` entries of `tests/jobs.toml`, whose own comments describe the fields.

use std::time::Duration;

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
    timeout_minutes: f64,
    cold_minutes: Option<f64>,
    #[serde(default)]
    variants: Vec<Variant>,
    alias: Option<Alias>,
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

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Alias {
    name: String,
    needs: Vec<String>,
}

impl CommandEntry {
    pub(crate) fn setups(&self) -> Result<Vec<Job>> {
        if self.tier.is_some() || self.alias.is_some() {
            return Err(format!("the setup `{}` cannot have a tier or an alias", self.command).into());
        }
        self.expand(Kind::Setup)
    }

    pub(crate) fn tests(&self) -> Result<Vec<Job>> {
        self.expand(self.test_kind())
    }

    /// The job that the entry's make target runs.
    pub(crate) fn alias(&self) -> Option<Job> {
        let alias = self.alias.as_ref()?;
        Some(Job {
            needs: alias.needs.clone(),
            ..shell_job(&alias.name, self.test_kind(), &self.command)
        })
    }

    fn test_kind(&self) -> Kind {
        Kind::Command(self.tier.unwrap_or(Tier::Release))
    }

    fn expand(&self, kind: Kind) -> Result<Vec<Job>> {
        match (&self.name, self.variants.as_slice()) {
            (Some(name), []) => {
                let only = Variant {
                    name: name.clone(),
                    ..Variant::default()
                };
                Ok(vec![self.job(&only, kind)?])
            }
            (None, [_, ..]) => self.variants.iter().map(|variant| self.job(variant, kind)).collect(),
            _ => Err(format!("`{}` needs either a name or variants", self.command).into()),
        }
    }

    fn job(&self, variant: &Variant, kind: Kind) -> Result<Job> {
        // The variant's variables come last, so that they override those of the entry.
        let assignments = self.env.iter().chain(&variant.env);
        let mut lines: Vec<String> = assignments.map(|env| format!("export {env}")).collect();
        lines.push(self.command.clone());

        let timeout = catalog::timeout(&variant.name, variant.timeout_minutes.unwrap_or(self.timeout_minutes))?;
        let cold_time = match self.cold_minutes {
            Some(minutes) => Duration::try_from_secs_f64(minutes * 60.0)?,
            None if kind == Kind::Setup => timeout,
            None => Duration::ZERO,
        };
        let unmeasured_time = if kind == Kind::Setup { cold_time } else { timeout };

        Ok(Job {
            needs: [&self.needs[..], &variant.needs].concat(),
            is_exclusive: self.exclusive,
            timeout,
            cold_time,
            estimate: Cost::busy_for(unmeasured_time),
            ..shell_job(&variant.name, kind, &lines.join("\n"))
        })
    }
}

fn shell_job(name: &str, kind: Kind, script: &str) -> Job {
    Job {
        name: name.to_owned(),
        kind,
        program: "bash".into(),
        arguments: ["-euo", "pipefail", "-c", script].map(str::to_owned).into(),
        directory: ".".into(),
        ..Job::default()
    }
}
