//! The results of the latest run of each tier in this build directory: a file with a line of JSON for each finished job.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::catalog::Tier;

pub(crate) const DIRECTORY: &str = "target/test-results";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    Passed,
    /// Skipped completely or in part, for lack of a prerequisite.
    Skipped,
    Failed,
    TimedOut,
    /// The run was interrupted, or a needed setup failed.
    NotRun,
}

impl Outcome {
    pub(crate) fn is_failure(self) -> bool {
        !matches!(self, Outcome::Passed | Outcome::Skipped)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Outcome::Passed => "passed",
            Outcome::Skipped => "skipped",
            Outcome::Failed => "FAILED",
            Outcome::TimedOut => "TIMEOUT",
            Outcome::NotRun => "NOT RUN",
        }
    }
}

/// Seconds. The CPU time includes all descendants that their parents have waited for.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Cost {
    pub(crate) wall: f64,
    pub(crate) cpu: f64,
}

impl Cost {
    /// The estimate for a Rust test that has no estimate of its own.
    pub(crate) const SHORT_TEST: Cost = Cost { wall: 1.0, cpu: 0.5 };
    /// The same for a command. It starts early, and counts as one busy CPU.
    pub(crate) const NEW_COMMAND: Cost = Cost {
        wall: 600.0,
        cpu: 600.0,
    };
}

#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Record {
    pub(crate) name: String,
    pub(crate) outcome: Outcome,
    #[serde(flatten)]
    pub(crate) cost: Cost,
    /// The missing prerequisites, each with its remedy.
    pub(crate) missing: BTreeSet<String>,
}

pub(crate) struct Results {
    file: File,
}

impl Results {
    pub(crate) fn create(tier: Tier) -> Result<Results> {
        fs::create_dir_all(Path::new(DIRECTORY).join("logs"))?;
        let file = File::options().create(true).append(true).open(path(tier))?;
        file.try_lock()
            .map_err(|_| format!("`make {}` is already running here", tier.make_target()))?;
        file.set_len(0)?;
        Ok(Results { file })
    }

    pub(crate) fn append(&mut self, record: &Record) -> Result<()> {
        let line = serde_json::to_string(record)? + "\n";
        Ok(self.file.write_all(line.as_bytes())?)
    }
}

/// The times of the jobs that have passed, by name. A failure ends a job early, so its time says nothing.
pub(crate) fn costs_of_passes() -> Result<BTreeMap<String, Cost>> {
    let mut costs = BTreeMap::new();
    for &tier in Tier::value_variants() {
        let text = match fs::read_to_string(path(tier)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            text => text?,
        };
        for line in text.lines() {
            let record: Record = serde_json::from_str(line)?;
            if record.outcome == Outcome::Passed {
                costs.insert(record.name, record.cost);
            }
        }
    }
    Ok(costs)
}

pub(crate) fn log_path(job: &str) -> PathBuf {
    let name = job.replace("::", ".").replace('/', ".");
    format!("{DIRECTORY}/logs/{name}.log").into()
}

fn path(tier: Tier) -> PathBuf {
    format!("{DIRECTORY}/{}.jsonl", tier.make_target()).into()
}
