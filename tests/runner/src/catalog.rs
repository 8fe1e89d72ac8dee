//! All jobs with their tiers: the commands in `tests/jobs.toml`, and one job for each Rust test.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;
use serde::Deserialize;

use crate::durations::{self, Cost};
use crate::{Result, rust_tests};

const JOBS_FILE: &str = "tests/jobs.toml";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Tier {
    #[default]
    Quick,
    All,
    Release,
}

impl Tier {
    pub(crate) fn make_target(self) -> &'static str {
        match self {
            Tier::Quick => "test",
            Tier::All => "test-all",
            Tier::Release => "test-release",
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Job {
    pub(crate) name: String,
    pub(crate) tier: Tier,
    pub(crate) is_rust_test: bool,
    pub(crate) program: PathBuf,
    pub(crate) arguments: Vec<String>,
    pub(crate) directory: PathBuf,
    /// The names of earlier jobs that must pass first.
    pub(crate) needs: Vec<String>,
    /// No other job runs beside this one.
    pub(crate) is_exclusive: bool,
    pub(crate) timeout: Duration,
    pub(crate) estimate: Cost,
}

/// The file's own comments describe the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JobsFile {
    rust: RustTiers,
    #[serde(default)]
    job: Vec<ShellJob>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RustTiers {
    timeout_minutes: f64,
    quick_limit: Cost,
    quick: Vec<String>,
    release: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ShellJob {
    name: String,
    tier: Tier,
    command: String,
    timeout_minutes: f64,
    #[serde(default)]
    needs: Vec<String>,
    #[serde(default)]
    exclusive: bool,
}

impl RustTiers {
    fn tier_of(&self, name: &String, cost: Cost) -> Tier {
        let is_short = cost.wall <= self.quick_limit.wall && cost.cpu <= self.quick_limit.cpu;
        if self.release.contains(name) {
            Tier::Release
        } else if is_short || self.quick.contains(name) {
            Tier::Quick
        } else {
            Tier::All
        }
    }
}

/// Returns the jobs, each after the jobs that it needs.
pub(crate) fn load(artifacts: &Path) -> Result<Vec<Job>> {
    let text = fs::read_to_string(JOBS_FILE).map_err(|error| format!("{JOBS_FILE}: {error}"))?;
    let file: JobsFile = toml::from_str(&text).map_err(|error| format!("{JOBS_FILE}: {error}"))?;
    let durations = durations::load()?;
    let mut jobs = Vec::new();
    for test in rust_tests::list(artifacts)? {
        let estimate = *durations.get(&test.name).unwrap_or(&Cost::SHORT_TEST);
        jobs.push(Job {
            tier: file.rust.tier_of(&test.name, estimate),
            name: test.name,
            is_rust_test: true,
            program: test.executable,
            // Captured output would be lost at a timeout.
            arguments: vec!["--exact".into(), test.path, "--nocapture".into()],
            directory: test.directory,
            needs: Vec::new(),
            is_exclusive: false,
            timeout: Duration::try_from_secs_f64(file.rust.timeout_minutes * 60.0)?,
            estimate,
        });
    }
    for job in file.job {
        jobs.push(Job {
            estimate: *durations.get(&job.name).unwrap_or(&Cost::NEW_COMMAND),
            name: job.name,
            tier: job.tier,
            is_rust_test: false,
            program: "bash".into(),
            arguments: vec!["-euo".into(), "pipefail".into(), "-c".into(), job.command],
            directory: ".".into(),
            needs: job.needs,
            is_exclusive: job.exclusive,
            timeout: Duration::try_from_secs_f64(job.timeout_minutes * 60.0)?,
        });
    }
    check_names(&jobs, &file.rust).map_err(|error| format!("{JOBS_FILE}: {error}"))?;
    Ok(jobs)
}

fn check_names(jobs: &[Job], tiers: &RustTiers) -> Result<()> {
    let mut names = BTreeSet::new();
    for Job { name, needs, .. } in jobs {
        if let Some(need) = needs.iter().find(|need| !names.contains(need)) {
            return Err(format!("{name} needs {need}, which is not defined above it").into());
        }
        if !names.insert(name) {
            return Err(format!("two jobs have the name {name}").into());
        }
    }
    for name in tiers.quick.iter().chain(&tiers.release) {
        if !names.contains(name) {
            return Err(format!("there is no test {name}").into());
        }
    }
    Ok(())
}
