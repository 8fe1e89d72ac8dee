//! The committed table with the latest result of each job. It gives the jobs their estimates, and a slice of the
//! release tier its order. It never decides a job's tier.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;

use jiff::Timestamp;

use crate::Result;
use crate::catalog::{Job, Kind, Tier};
use crate::results::{Cost, Outcome, Record};

pub(crate) const FILE: &str = "tests/results.tsv";
const HEADER: &str = "\
# The latest result of each job, and the seconds of its latest pass; for a setup, of its longest pass.
# `make test-release` and `make durations` write this file.
# job\tresult\tcommit\tfinished\twall\tcpu
";
/// Stands for a value that is not known.
const UNKNOWN: &str = "-";

pub(crate) struct Table {
    rows: BTreeMap<String, Row>,
}

#[derive(Default)]
struct Row {
    latest: Option<LatestRun>,
    cost: Option<Cost>,
}

pub(crate) struct LatestRun {
    pub(crate) outcome: Outcome,
    pub(crate) commit: String,
    pub(crate) finished: Timestamp,
}

impl Table {
    pub(crate) fn load() -> Result<Table> {
        let text = fs::read_to_string(FILE).map_err(|error| format!("{FILE}: {error}"))?;
        let rows = text.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
        let rows = rows.map(|line| parse_row(line).ok_or_else(|| format!("{FILE}: invalid row {line:?}")));
        Ok(Table {
            rows: rows.collect::<std::result::Result<_, _>>()?,
        })
    }

    pub(crate) fn cost(&self, job: &str) -> Option<Cost> {
        self.rows.get(job)?.cost
    }

    pub(crate) fn latest(&self, job: &str) -> Option<&LatestRun> {
        self.rows.get(job)?.latest.as_ref()
    }

    /// Enters the records into the file, and removes the rows of jobs that no longer exist. It reads the file again,
    /// because a run lasts long enough for someone to change it.
    pub(crate) fn update(catalog: &[Job], records: &[Record]) -> Result<()> {
        let mut table = Table::load()?;
        for record in records {
            if let Some(job) = catalog.iter().find(|job| job.name == record.name) {
                table.enter(job, record, Timestamp::from_second(record.finished)?);
            }
        }
        let names: BTreeSet<&String> = catalog.iter().map(|job| &job.name).collect();
        table.rows.retain(|name, _| names.contains(name));
        // In place, so that the file keeps its owner when the tests run under sudo.
        fs::write(FILE, table.render()?).map_err(|error| format!("{FILE}: {error}").into())
    }

    fn enter(&mut self, job: &Job, record: &Record, finished: Timestamp) {
        let is_outdated = self.latest(&job.name).is_some_and(|run| run.finished > finished);
        if record.outcome == Outcome::NotRun || is_outdated {
            return;
        }
        let has_passed = record.outcome == Outcome::Passed;
        // Over a thousand tests take less than a second, and CI runs them all.
        let is_in_ci = matches!(job.kind, Kind::RustTest(Tier::Quick | Tier::All));
        if is_in_ci && !record.outcome.is_failure() && record.cost.wall < Cost::SHORT_TEST.wall {
            self.rows.remove(&job.name);
            return;
        }
        let row = self.rows.entry(job.name.clone()).or_default();
        row.latest = Some(LatestRun {
            outcome: record.outcome,
            commit: record.commit.clone(),
            finished,
        });
        // A failure ends a job early, and a setup often finds its work done. Neither shows how long the job can take.
        let is_cached = job.kind == Kind::Setup && row.cost.is_some_and(|cost| cost.wall > record.cost.wall);
        if has_passed && !is_cached {
            row.cost = Some(record.cost);
        }
    }

    fn render(&self) -> Result<String> {
        let mut text = HEADER.to_owned();
        for (name, row) in &self.rows {
            match &row.latest {
                Some(run) => write!(text, "{name}\t{}\t{}\t{}", run.outcome.name(), run.commit, run.finished)?,
                None => write!(text, "{name}\t{UNKNOWN}\t{UNKNOWN}\t{UNKNOWN}")?,
            }
            match row.cost {
                Some(cost) => writeln!(text, "\t{:.1}\t{:.1}", cost.wall, cost.cpu)?,
                None => writeln!(text, "\t{UNKNOWN}\t{UNKNOWN}")?,
            }
        }
        Ok(text)
    }
}

fn parse_row(line: &str) -> Option<(String, Row)> {
    let fields: Vec<&str> = line.split('\t').collect();
    let [name, outcome, commit, finished, wall, cpu] = fields[..] else {
        return None;
    };
    let mut row = Row::default();
    if outcome != UNKNOWN {
        row.latest = Some(LatestRun {
            outcome: Outcome::from_name(outcome)?,
            commit: commit.to_owned(),
            finished: finished.parse().ok()?,
        });
    }
    if wall != UNKNOWN {
        let seconds = |text: &str| {
            text.parse()
                .ok()
                .filter(|value: &f64| value.is_finite() && *value >= 0.0)
        };
        row.cost = Some(Cost {
            wall: seconds(wall)?,
            cpu: seconds(cpu)?,
        });
    }
    Some((name.to_owned(), row))
}
