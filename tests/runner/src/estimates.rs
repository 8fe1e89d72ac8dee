//! The committed times of the jobs. They decide the order of a run, and how many jobs share a CPU.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;

use crate::Result;
use crate::catalog::{Job, Kind};
use crate::results::{self, Cost};

const FILE: &str = "tests/estimates.tsv";
const HEADER: &str = "\
# The seconds with which the test runner plans: those of a job's latest pass, or of a setup's longest one.
# `make durations` writes this file.
# job\twall\tcpu
";

pub(crate) struct Estimates(BTreeMap<String, Cost>);

impl Estimates {
    pub(crate) fn load() -> Result<Estimates> {
        let text = fs::read_to_string(FILE).map_err(|error| format!("{FILE}: {error}"))?;
        let rows = text.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
        let rows = rows.map(|line| parse_row(line).ok_or_else(|| format!("{FILE}: invalid row {line:?}")));
        Ok(Estimates(rows.collect::<std::result::Result<_, _>>()?))
    }

    pub(crate) fn cost(&self, job: &str) -> Option<Cost> {
        self.0.get(job).copied()
    }

    /// Writes the file again with the times of this build directory, and without the jobs that no longer exist.
    pub(crate) fn update(&self, catalog: &[Job]) -> Result<()> {
        let measured = results::costs_of_passes()?;
        let rows = catalog.iter().filter_map(|job| {
            let cost = self.updated_cost(job, measured.get(&job.name).copied())?;
            Some((&job.name, cost))
        });

        let mut text = HEADER.to_owned();
        for (name, cost) in BTreeMap::from_iter(rows) {
            writeln!(text, "{name}\t{:.1}\t{:.1}", cost.wall, cost.cpu)?;
        }
        // In place, so that the file keeps its owner under sudo.
        fs::write(FILE, text).map_err(|error| format!("{FILE}: {error}").into())
    }

    fn updated_cost(&self, job: &Job, measured: Option<Cost>) -> Option<Cost> {
        let known = self.cost(&job.name);
        match job.kind {
            // A setup often finds its work done, which does not show how long it can take.
            Kind::Setup => [measured, known]
                .into_iter()
                .flatten()
                .max_by(|left, right| left.wall.total_cmp(&right.wall)),
            Kind::Command(_) => measured.or(known),
            // Over a thousand tests take less than a second, and need no row.
            Kind::RustTest(_) => measured.or(known).filter(|cost| cost.wall >= Cost::SHORT_TEST.wall),
        }
    }
}

fn parse_row(line: &str) -> Option<(String, Cost)> {
    let [name, wall, cpu] = Vec::from_iter(line.split('\t'))[..] else {
        return None;
    };
    let seconds = |text: &str| {
        text.parse()
            .ok()
            .filter(|value: &f64| value.is_finite() && *value >= 0.0)
    };
    Some((
        name.to_owned(),
        Cost {
            wall: seconds(wall)?,
            cpu: seconds(cpu)?,
        },
    ))
}
