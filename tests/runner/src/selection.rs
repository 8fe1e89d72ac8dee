//! Chooses the jobs of a run, and puts them in order.

use std::collections::{BTreeMap, BTreeSet};

use crate::Result;
use crate::catalog::{Job, Kind, Tier};

#[derive(clap::Args)]
pub(crate) struct Selection {
    /// The tiers to run, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "quick")]
    tiers: Vec<Tier>,
    /// Run only the tests whose name contains one of these texts, and the setups with such a name
    filters: Vec<String>,
}

impl Selection {
    /// The requested jobs, in the order of the catalog.
    pub(crate) fn jobs<'a>(&self, catalog: &'a [Job]) -> Result<Vec<&'a Job>> {
        let is_requested = |job: &&Job| match job.tier() {
            Some(tier) => self.tiers.contains(&tier) && (self.filters.is_empty() || self.names(job)),
            None => self.names(job),
        };
        let jobs: Vec<&Job> = catalog.iter().filter(is_requested).collect();
        for filter in &self.filters {
            if !jobs.iter().any(|job| matches(job, filter)) {
                let hint = match catalog.iter().filter(|job| matches(job, filter)).find_map(Job::tier) {
                    Some(tier) => format!("try `make {}`", tier.make_target()),
                    None => "LIST=yes prints the names".to_owned(),
                };
                return Err(format!("no test of this tier matches {filter:?}; {hint}").into());
            }
        }
        if jobs.is_empty() {
            return Err("there are no tests to run".into());
        }
        Ok(jobs)
    }

    pub(crate) fn highest_tier(&self) -> Tier {
        self.tiers.iter().copied().fold(Tier::Quick, Tier::max)
    }

    fn names(&self, job: &Job) -> bool {
        self.filters.iter().any(|filter| matches(job, filter))
    }
}

fn matches(job: &Job, filter: &str) -> bool {
    if job.kind == Kind::Setup {
        job.name == filter
    } else {
        job.name.contains(filter)
    }
}

/// The setups that the jobs need, directly or not.
pub(crate) fn setups_of<'a>(catalog: &'a [Job], jobs: &[&Job]) -> Vec<&'a Job> {
    let mut needed: BTreeSet<&String> = jobs.iter().flat_map(|job| &job.needs).collect();
    // A setup comes after those that it needs.
    for job in catalog.iter().rev() {
        if needed.contains(&job.name) {
            needed.extend(&job.needs);
        }
    }
    catalog.iter().filter(|job| needed.contains(&job.name)).collect()
}

/// The longest chain of setups and test comes first, so that no CPU waits for it at the end. Exclusive tests come last,
/// because their setups can then run beside the other tests.
pub(crate) fn sort_longest_first(jobs: &mut [&Job], catalog: &[Job]) {
    let mut seconds: BTreeMap<&String, f64> = BTreeMap::new();
    for job in catalog {
        let before = job.needs.iter().map(|need| seconds[need]).fold(0.0, f64::max);
        seconds.insert(&job.name, before + job.estimate.wall);
    }
    jobs.sort_by(|left, right| {
        let by_length = seconds[&right.name].total_cmp(&seconds[&left.name]);
        left.is_exclusive.cmp(&right.is_exclusive).then(by_length)
    });
}
