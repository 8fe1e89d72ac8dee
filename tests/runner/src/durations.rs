//! The table of measured times, from which jobs get their order, their share of the CPUs and their tier.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;

use serde::{Deserialize, Serialize};

use crate::Result;
use crate::catalog::Job;
use crate::results::{Outcome, Record};

const FILE: &str = "tests/durations.tsv";
const HEADER: &str =
    "# Wall seconds, CPU seconds and name of each test that takes a second or more. Written by `make durations`.\n";

/// Seconds. The CPU time includes all descendants that their parents have waited for.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Cost {
    pub(crate) wall: f64,
    pub(crate) cpu: f64,
}

impl Cost {
    /// The estimate for a Rust test that is not in the table.
    pub(crate) const SHORT_TEST: Cost = Cost { wall: 1.0, cpu: 0.5 };
    /// The estimate for a command that is not in the table.
    pub(crate) const NEW_COMMAND: Cost = Cost {
        wall: 600.0,
        cpu: 600.0,
    };
}

pub(crate) fn load() -> Result<BTreeMap<String, Cost>> {
    fs::read_to_string(FILE)
        .map_err(|error| format!("{FILE}: {error}"))?
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| parse_row(line).ok_or_else(|| format!("{FILE}: invalid row {line:?}").into()))
        .collect()
}

fn parse_row(line: &str) -> Option<(String, Cost)> {
    let mut fields = line.split('\t');
    let cost = Cost {
        wall: fields.next()?.parse().ok()?,
        cpu: fields.next()?.parse().ok()?,
    };
    Some((fields.next()?.to_owned(), cost))
}

/// Replaces the rows of the jobs that ran completely, and removes those of jobs that no longer exist.
pub(crate) fn update(catalog: &[Job], records: &[Record]) -> Result<()> {
    let mut table = load()?;
    for record in records {
        if record.outcome == Outcome::Passed {
            table.insert(record.name.clone(), record.cost);
        }
    }
    let mut text = HEADER.to_owned();
    for job in catalog {
        if let Some(cost) = table.get(&job.name)
            && (cost.wall >= Cost::SHORT_TEST.wall || !job.is_rust_test)
        {
            writeln!(text, "{:.1}\t{:.1}\t{}", cost.wall, cost.cpu, job.name)?;
        }
    }
    Ok(fs::write(FILE, text)?)
}
