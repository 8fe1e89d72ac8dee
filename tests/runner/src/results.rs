//! The results of the runs in this build directory. Each tier has a file with a line of JSON for each finished job.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Result;
use crate::catalog::{Job, Tier};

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
    /// The estimate for a Rust test of CI that has no estimate of its own.
    pub(crate) const SHORT_TEST: Cost = Cost { wall: 1.0, cpu: 0.5 };
    /// The estimate for a setup that only has to find its work done.
    pub(crate) const REPEATED_SETUP: Cost = Cost { wall: 10.0, cpu: 10.0 };

    /// The estimate for a job without a usable measurement: it keeps one CPU busy for this time.
    pub(crate) fn busy_for(time: Duration) -> Cost {
        Cost {
            wall: time.as_secs_f64(),
            cpu: time.as_secs_f64(),
        }
    }
}

#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Record {
    pub(crate) name: String,
    pub(crate) outcome: Outcome,
    /// The hash of what was tested.
    pub(crate) sources: String,
    /// Unix seconds.
    pub(crate) finished: i64,
    #[serde(flatten)]
    pub(crate) cost: Cost,
    /// The missing prerequisites, each with its remedy.
    pub(crate) missing: BTreeSet<String>,
}

pub(crate) struct Results {
    file: File,
}

impl Results {
    /// Continues the tier's file, of which it keeps the latest record of each job.
    pub(crate) fn open(tier: Tier) -> Result<Results> {
        fs::create_dir_all(Path::new(DIRECTORY).join("logs"))?;
        let file = File::options().create(true).append(true).open(path(tier))?;
        file.try_lock()
            .map_err(|_| format!("`make {}` is already running here", tier.make_target()))?;

        let history = History::read(tier)?;
        file.set_len(0)?;
        let mut results = Results { file };
        for record in history.0.values() {
            results.append(record)?;
        }
        Ok(results)
    }

    pub(crate) fn append(&mut self, record: &Record) -> Result<()> {
        let line = serde_json::to_string(record)? + "\n";
        Ok(self.file.write_all(line.as_bytes())?)
    }
}

/// The latest record of each job that has run in one tier.
pub(crate) struct History(BTreeMap<String, Record>);

impl History {
    /// Ignores a line that a crash has cut off; its job runs again.
    pub(crate) fn read(tier: Tier) -> Result<History> {
        let text = match fs::read_to_string(path(tier)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            text => text?,
        };
        let records = text
            .lines()
            .filter_map(|line| serde_json::from_str::<Record>(line).ok());
        let finished = records.filter(|record| record.outcome != Outcome::NotRun);
        Ok(History(finished.map(|record| (record.name.clone(), record)).collect()))
    }

    pub(crate) fn latest(&self, job: &str) -> Option<&Record> {
        self.0.get(job)
    }

    pub(crate) fn has_passed(&self, job: &Job) -> bool {
        self.latest(&job.name)
            .is_some_and(|record| record.outcome == Outcome::Passed && record.sources == job.sources)
    }
}

pub(crate) fn log_path(job: &str) -> PathBuf {
    let name = job.replace("::", ".").replace('/', ".");
    format!("{DIRECTORY}/logs/{name}.log").into()
}

fn path(tier: Tier) -> PathBuf {
    format!("{DIRECTORY}/{}.jsonl", tier.make_target()).into()
}
