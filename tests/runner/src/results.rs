//! The results of the runs in this build directory. Each tier has a file with the fingerprint of the sources, followed
//! by a line of JSON for each finished job.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Result;
use crate::catalog::Tier;
use crate::sources::Sources;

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

    pub(crate) fn from_name(name: &str) -> Option<Outcome> {
        let all = [Outcome::Passed, Outcome::Skipped, Outcome::Failed, Outcome::TimedOut];
        all.into_iter().find(|outcome| outcome.name() == name)
    }
}

/// Seconds. The CPU time includes all descendants that their parents have waited for.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Cost {
    pub(crate) wall: f64,
    pub(crate) cpu: f64,
}

impl Cost {
    /// The estimate for a Rust test of CI that is not in the table.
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
    pub(crate) commit: String,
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
    /// Continues the tier's file if the sources are unchanged, and otherwise empties it.
    pub(crate) fn open(tier: Tier, sources: &Sources) -> Result<Results> {
        fs::create_dir_all(Path::new(DIRECTORY).join("logs"))?;
        let mut file = File::options().create(true).append(true).open(path(tier))?;
        file.try_lock()
            .map_err(|_| format!("`make {}` is already running here", tier.make_target()))?;
        if !read(tier)?.starts_with(&first_line(sources)) {
            file.set_len(0)?;
            writeln!(file, "{}", first_line(sources))?;
        }
        Ok(Results { file })
    }

    pub(crate) fn append(&mut self, record: &Record) -> Result<()> {
        let line = serde_json::to_string(record)? + "\n";
        Ok(self.file.write_all(line.as_bytes())?)
    }
}

/// The jobs whose last run in this tier has passed on the same sources.
pub(crate) fn passed(tier: Tier, sources: &Sources) -> Result<BTreeSet<String>> {
    let text = read(tier)?;
    let mut names = BTreeSet::new();
    if text.starts_with(&first_line(sources)) {
        for record in parse(&text) {
            if record.outcome == Outcome::Passed {
                names.insert(record.name);
            } else {
                names.remove(&record.name);
            }
        }
    }
    Ok(names)
}

/// The records of `make test` and `make test-all`, whatever their sources, without the tests that ran only in part.
pub(crate) fn of_ci_tiers() -> Result<Vec<Record>> {
    let mut records = Vec::new();
    for tier in [Tier::Quick, Tier::All] {
        records.extend(parse(&read(tier)?).filter(|record| record.outcome != Outcome::Skipped));
    }
    Ok(records)
}

pub(crate) fn log_path(job: &str) -> PathBuf {
    let name = job.replace("::", ".").replace('/', ".");
    format!("{DIRECTORY}/logs/{name}.log").into()
}

fn path(tier: Tier) -> PathBuf {
    format!("{DIRECTORY}/{}.jsonl", tier.make_target()).into()
}

fn first_line(sources: &Sources) -> String {
    format!(r#"{{"sources":"{:016x}"}}"#, sources.fingerprint)
}

fn read(tier: Tier) -> io::Result<String> {
    match fs::read_to_string(path(tier)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        text => text,
    }
}

/// Ignores a line that a crash has cut off; its job runs again.
fn parse(text: &str) -> impl Iterator<Item = Record> {
    text.lines().skip(1).filter_map(|line| serde_json::from_str(line).ok())
}
