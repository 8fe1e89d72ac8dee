//! The committed times of the jobs. They decide the order of a run and what fits into a slice, but never a job's tier.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;

use crate::Result;
use crate::catalog::{Job, Kind, Tier};
use crate::results::{Cost, History, Outcome};

pub(crate) const FILE: &str = "tests/estimates.tsv";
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
        let histories = [
            History::read(Tier::Quick)?,
            History::read(Tier::All)?,
            History::read(Tier::Release)?,
        ];
        let rows = catalog
            .iter()
            .filter_map(|job| Some((&job.name, self.updated_cost(job, &histories)?)));

        let mut text = HEADER.to_owned();
        for (name, cost) in BTreeMap::from_iter(rows) {
            writeln!(text, "{name}\t{:.1}\t{:.1}", cost.wall, cost.cpu)?;
        }
        // In place, so that the file keeps its owner under sudo.
        fs::write(FILE, text).map_err(|error| format!("{FILE}: {error}").into())
    }

    fn updated_cost(&self, job: &Job, histories: &[History]) -> Option<Cost> {
        // A failure ends a job early, and a setup often finds its work done. Neither shows how long the job can take.
        let records = histories.iter().filter_map(|history| history.latest(&job.name));
        let passes = records.filter(|record| record.outcome == Outcome::Passed);
        if job.kind == Kind::Setup {
            let costs = passes.map(|record| record.cost).chain(self.cost(&job.name));
            return costs.max_by(|left, right| left.wall.total_cmp(&right.wall));
        }

        // Over a thousand tests take less than a second, and need no row.
        let measured = passes.max_by_key(|record| record.finished).map(|record| record.cost);
        let cost = measured.or(self.cost(&job.name))?;
        let is_short = matches!(job.kind, Kind::RustTest(Tier::Quick | Tier::All)) && cost.wall < Cost::SHORT_TEST.wall;
        (!is_short).then_some(cost)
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
