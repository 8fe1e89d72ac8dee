//! Chooses the jobs of a run, and puts them in order.

use std::collections::{BTreeMap, BTreeSet};

use crate::Result;
use crate::catalog::{Job, Kind, Tier};
use crate::results::{History, Outcome};

#[derive(clap::Args)]
pub(crate) struct Selection {
    #[arg(default_value = "quick")]
    pub(crate) tier: Tier,
    /// Run only the tests whose name contains one of these texts, and the setups with such a name, even if they have
    /// passed before
    filters: Vec<String>,
    /// Include the lower tiers in the release tier, and repeat jobs that have passed before
    #[arg(long)]
    all_tiers: bool,
    /// Run only Rust tests
    #[arg(long)]
    rust_only: bool,
}

impl Selection {
    /// The requested jobs, in the order of the catalog.
    pub(crate) fn jobs<'a>(&self, catalog: &'a [Job]) -> Result<Vec<&'a Job>> {
        let is_requested = |job: &&Job| match job.tier() {
            Some(tier) if self.filters.is_empty() => self.includes(tier, job),
            Some(tier) => self.includes(tier, job) && self.names(job),
            None => self.names(job),
        };
        let jobs: Vec<&Job> = catalog.iter().filter(is_requested).collect();
        for filter in &self.filters {
            if !jobs.iter().any(|job| matches(job, filter)) {
                let target = self.tier.make_target();
                let hint = match catalog.iter().filter(|job| matches(job, filter)).find_map(Job::tier) {
                    Some(tier) => format!("try `make {}`", tier.make_target()),
                    None => "LIST=yes prints the names".to_owned(),
                };
                return Err(format!("no test of `make {target}` matches {filter:?}; {hint}").into());
            }
        }
        if jobs.is_empty() {
            return Err("there are no tests to run".into());
        }
        Ok(jobs)
    }

    /// Whether the jobs run even if they have passed on the same sources.
    pub(crate) fn repeats_passed_jobs(&self) -> bool {
        self.all_tiers || !self.filters.is_empty()
    }

    fn names(&self, job: &Job) -> bool {
        self.filters.iter().any(|filter| matches(job, filter))
    }

    fn includes(&self, tier: Tier, job: &Job) -> bool {
        let has_lower_tiers = self.all_tiers || self.tier != Tier::Release;
        (tier == self.tier || (tier < self.tier && has_lower_tiers)) && (job.is_rust_test() || !self.rust_only)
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

/// The order for a run that must end early: the longest chain of setups and test comes first.
pub(crate) fn sort_longest_first(jobs: &mut [&Job], catalog: &[Job]) {
    let mut seconds: BTreeMap<&String, f64> = BTreeMap::new();
    for job in catalog {
        let before = job.needs.iter().map(|need| seconds[need]).fold(0.0, f64::max);
        seconds.insert(&job.name, before + job.estimate.wall);
    }
    jobs.sort_by(|left, right| seconds[&right.name].total_cmp(&seconds[&left.name]));
}

/// The order of the release tier: the jobs that did not pass, those that never ran, and those that passed longest ago.
pub(crate) fn sort_by_latest_result(jobs: &mut [&Job], history: &History) {
    jobs.sort_by_key(|job| match history.latest(&job.name) {
        Some(run) if run.outcome != Outcome::Passed => (0, Some(run.finished)),
        None => (1, None),
        Some(run) => (2, Some(run.finished)),
    });
}
