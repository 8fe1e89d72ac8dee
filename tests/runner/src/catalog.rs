//! All jobs with their tiers: the commands in `tests/jobs.toml`, and one job for each Rust test.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;
use serde::Deserialize;

use crate::Result;
use crate::commands::{CommandEntry, Precedence};
use crate::estimates::Estimates;
use crate::results::Cost;
use crate::rust_tests::{self, RustTest};

const JOBS_FILE: &str = "tests/jobs.toml";

/// Each test is in exactly one tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Tier {
    Quick,
    Slow,
    Release,
    Extended,
}

impl Tier {
    pub(crate) fn make_target(self) -> &'static str {
        match self {
            Tier::Quick => "test",
            Tier::Slow => "test-slow",
            Tier::Release => "test-release",
            Tier::Extended => "test-extended",
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    RustTest(Tier),
    Command(Tier),
    /// Installs or builds something for the jobs that need it. It runs only for them.
    #[default]
    Setup,
}

#[derive(Debug, Default)]
pub(crate) struct Job {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) program: PathBuf,
    pub(crate) arguments: Vec<String>,
    pub(crate) directory: PathBuf,
    /// The names of the setups that must pass first.
    pub(crate) needs: Vec<String>,
    /// No other job runs beside this one.
    pub(crate) is_exclusive: bool,
    /// The job boots virtual machines.
    pub(crate) has_guests: bool,
    pub(crate) timeout: Duration,
    pub(crate) estimate: Cost,
}

impl Job {
    pub(crate) fn tier(&self) -> Option<Tier> {
        match self.kind {
            Kind::RustTest(tier) | Kind::Command(tier) => Some(tier),
            Kind::Setup => None,
        }
    }

    pub(crate) fn is_rust_test(&self) -> bool {
        matches!(self.kind, Kind::RustTest(_))
    }
}

/// The file's own comments describe the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JobsFile {
    rust: RustSettings,
    #[serde(default)]
    setup: Vec<CommandEntry>,
    #[serde(default)]
    job: Vec<CommandEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RustSettings {
    timeout_minutes: f64,
    #[serde(default)]
    needs: Vec<String>,
    #[serde(default)]
    group: Vec<RustGroup>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RustGroup {
    tier: Tier,
    #[serde(default)]
    needs: Vec<String>,
    tests: Vec<String>,
}

/// Returns the jobs, each after the setups that it needs.
pub(crate) fn load(artifacts: Option<&Path>, estimates: &Estimates) -> Result<Vec<Job>> {
    let tests = artifacts.map(rust_tests::list).transpose()?;
    let mut jobs = parse_file(|text| parse(text, tests))?;
    for job in &mut jobs {
        job.estimate = estimates.cost(&job.name).unwrap_or(job.estimate);
    }
    Ok(jobs)
}

/// Returns the command with this name, and the others. The Rust tests need not be built for this.
pub(crate) fn load_for_terminal(name: &str) -> Result<(Job, Vec<Job>)> {
    let mut jobs = parse_file(|text| toml::from_str::<JobsFile>(text)?.commands(Precedence::Caller))?;
    check_names(&jobs)?;

    let Some(index) = jobs.iter().position(|job| job.name == name) else {
        let tests = jobs.iter().filter(|job| job.kind != Kind::Setup);
        let names: Vec<&str> = tests.map(|job| job.name.as_str()).collect();
        return Err(format!("there is no job {name:?}; set NAME to one of: {}", names.join(" ")).into());
    };
    Ok((jobs.remove(index), jobs))
}

fn parse_file<T>(parser: impl FnOnce(&str) -> Result<T>) -> Result<T> {
    let text = fs::read_to_string(JOBS_FILE).map_err(|error| format!("{JOBS_FILE}: {error}"))?;
    parser(&text).map_err(|error| format!("{JOBS_FILE}: {error}").into())
}

fn parse(text: &str, tests: Option<Vec<RustTest>>) -> Result<Vec<Job>> {
    let file: JobsFile = toml::from_str(text)?;
    let mut jobs = file.commands(Precedence::Entry)?;

    if let Some(tests) = tests {
        file.rust.check_groups(&tests)?;
        for test in tests {
            jobs.push(file.rust.job_for(test)?);
        }
    }
    check_names(&jobs)?;
    Ok(jobs)
}

impl JobsFile {
    /// The setups, and then the jobs.
    fn commands(&self, precedence: Precedence) -> Result<Vec<Job>> {
        let mut jobs = Vec::new();
        for entry in &self.setup {
            jobs.extend(entry.setups()?);
        }
        for entry in &self.job {
            jobs.extend(entry.tests(precedence)?);
        }
        Ok(jobs)
    }
}

impl RustSettings {
    /// Each entry of the groups, with its group.
    fn entries(&self) -> impl Iterator<Item = (&String, &RustGroup)> {
        self.group
            .iter()
            .flat_map(|group| group.tests.iter().map(move |entry| (entry, group)))
    }

    fn check_groups(&self, tests: &[RustTest]) -> Result<()> {
        let mut seen = BTreeSet::new();
        for (entry, _) in self.entries() {
            if !tests.iter().any(|test| covers(entry, &test.name)) {
                return Err(format!("there is no test {entry}").into());
            }
            if !seen.insert(entry) {
                return Err(format!("{entry} is listed twice").into());
            }
        }
        Ok(())
    }

    fn job_for(&self, test: RustTest) -> Result<Job> {
        let entries = self.entries().filter(|(entry, _)| covers(entry, &test.name));
        let (tier, needs) = match entries.max_by_key(|(entry, _)| entry.len()) {
            Some(_) if !test.is_ignored => {
                return Err(format!("{} is in a group, so it needs #[ignore]", test.name).into());
            }
            Some((_, group)) => (group.tier, [&self.needs[..], &group.needs].concat()),
            None if test.is_ignored => (Tier::Slow, self.needs.clone()),
            None => (Tier::Quick, Vec::new()),
        };
        Ok(Job {
            timeout: timeout(self.timeout_minutes)?,
            name: test.name,
            kind: Kind::RustTest(tier),
            program: test.executable,
            // Captured output would be lost at a timeout.
            arguments: vec![
                "--exact".into(),
                test.path,
                "--include-ignored".into(),
                "--nocapture".into(),
            ],
            directory: test.directory,
            needs,
            is_exclusive: false,
            has_guests: false,
            estimate: Cost::SHORT_TEST,
        })
    }
}

/// An entry is the name of a test, or that of a module followed by `::`.
fn covers(entry: &str, test: &str) -> bool {
    entry == test || (entry.ends_with("::") && test.starts_with(entry))
}

pub(crate) fn timeout(minutes: f64) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(minutes * 60.0)?)
}

fn check_names(jobs: &[Job]) -> Result<()> {
    let (mut names, mut setups) = (BTreeSet::new(), BTreeSet::new());
    for Job { name, needs, kind, .. } in jobs {
        if let Some(need) = needs.iter().find(|need| !setups.contains(need)) {
            return Err(format!("{name} needs {need}, which is no setup that is defined above it").into());
        }
        if !names.insert(name) {
            return Err(format!("two jobs have the name {name}").into());
        }
        if *kind == Kind::Setup {
            setups.insert(name);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: &str = "[[setup]]\nname = 'etcd'\ncommand = ''\ntimeout_minutes = 1\n[rust]\ntimeout_minutes = 1\n";

    fn parse_groups(groups: &str) -> Result<Vec<Job>> {
        let tests = ["it::chaos::long", "it::chaos::short", "it::chaos_free"].map(|name| RustTest {
            name: name.to_owned(),
            path: String::new(),
            is_ignored: name != "it::chaos_free",
            executable: PathBuf::new(),
            directory: PathBuf::new(),
        });
        parse(&format!("{START}{groups}"), Some(tests.into()))
    }

    #[test]
    fn group_or_ignore_gives_the_tier_and_other_tests_are_quick() {
        let jobs = parse_groups("group = [{ tier = 'extended', tests = ['it::chaos::long'], needs = ['etcd'] }]");
        let jobs = jobs.expect("valid");
        let found: Vec<_> = jobs[1..].iter().map(|job| (job.tier(), job.needs.len())).collect();
        assert_eq!(
            found,
            [(Some(Tier::Extended), 1), (Some(Tier::Slow), 0), (Some(Tier::Quick), 0)]
        );
    }

    #[test]
    fn entry_must_name_a_test_once() {
        for (tests, expected) in [
            (
                "'it::chaos_free'",
                "it::chaos_free is in a group, so it needs #[ignore]",
            ),
            ("'it::chaos'", "there is no test it::chaos"),
            ("'it::chaos::', 'it::chaos::'", "it::chaos:: is listed twice"),
        ] {
            let error = parse_groups(&format!("group = [{{ tier = 'slow', tests = [{tests}] }}]"));
            assert_eq!(error.expect_err("invalid").to_string(), expected);
        }
    }
}
