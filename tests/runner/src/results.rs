//! The results of each tier: a file with the fingerprint of the sources, followed by a line of JSON for each finished
//! job.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::Result;
use crate::catalog::{Job, Tier};
use crate::durations::Cost;

pub(crate) const DIRECTORY: &str = "target/test-results";
/// Environment variables with these prefixes change what the tests do.
const VARIABLE_PREFIXES: &[&str] = &[
    "TEST_",
    "SIM_",
    "SCENARIO",
    "SUITE",
    "FAULTS",
    "CUTS",
    "INTERRUPTIONS",
    "ROUNDS",
    "SEED",
    "FUZZ_",
    "SOAK_",
    "PROPTEST_",
    "RECOVERY_FAULTS",
    "TROUBLE_SECONDS",
    "KUBERNETES",
    "HOLDFAST_",
    "PROVISION_",
    "UPDATE_GOLDEN",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    Passed,
    /// Skipped completely or in part, for lack of a prerequisite.
    Skipped,
    Failed,
    TimedOut,
    /// The run was interrupted, or a needed job failed.
    NotRun,
}

impl Outcome {
    pub(crate) fn is_failure(self) -> bool {
        !matches!(self, Outcome::Passed | Outcome::Skipped)
    }
}

#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Record {
    pub(crate) name: String,
    pub(crate) outcome: Outcome,
    #[serde(flatten)]
    pub(crate) cost: Cost,
    /// The missing prerequisites, each with its remedy.
    pub(crate) missing: BTreeSet<String>,
}

impl Record {
    pub(crate) fn not_run(job: &Job) -> Record {
        Record {
            name: job.name.clone(),
            outcome: Outcome::NotRun,
            cost: Cost::default(),
            missing: BTreeSet::new(),
        }
    }
}

pub(crate) struct Results {
    tier: Tier,
    fingerprint: String,
    file: File,
}

impl Results {
    /// Continues the tier's file if the sources are unchanged, and otherwise empties it.
    pub(crate) fn open(tier: Tier) -> Result<Results> {
        fs::create_dir_all(Path::new(DIRECTORY).join("logs"))?;
        let fingerprint = fingerprint()?;
        let mut file = File::options().create(true).append(true).open(path(tier))?;
        file.try_lock()
            .map_err(|_| format!("`make {}` is already running here", tier.make_target()))?;
        if !read(tier)?.starts_with(&fingerprint) {
            file.set_len(0)?;
            writeln!(file, "{fingerprint}")?;
        }
        Ok(Results {
            tier,
            fingerprint,
            file,
        })
    }

    /// The jobs that need not run again, because their last run passed on the same sources: `make test-all` continues
    /// `make test`, and `make test-release` resumes itself.
    pub(crate) fn reusable(&self) -> Result<BTreeMap<String, Record>> {
        let text = match self.tier {
            Tier::Quick => String::new(),
            Tier::All => read(Tier::Quick)?,
            Tier::Release => read(Tier::Release)?,
        };
        let mut last = BTreeMap::new();
        if text.starts_with(&self.fingerprint) {
            last.extend(parse(&text).map(|record| (record.name.clone(), record)));
        }
        last.retain(|_, record| record.outcome == Outcome::Passed);
        Ok(last)
    }

    pub(crate) fn append(&mut self, record: &Record) -> Result<()> {
        let line = serde_json::to_string(record)? + "\n";
        Ok(self.file.write_all(line.as_bytes())?)
    }
}

/// The records of all tiers, whatever their sources.
pub(crate) fn latest() -> Result<Vec<Record>> {
    let mut records = Vec::new();
    for tier in [Tier::Release, Tier::All, Tier::Quick] {
        records.extend(parse(&read(tier)?));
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

fn fingerprint() -> Result<String> {
    let mut hasher = DefaultHasher::new();
    hash_tree(Path::new("."), &mut hasher)?;
    let mut variables: BTreeMap<_, _> = std::env::vars_os().collect();
    variables.retain(|name, _| {
        let name = name.to_string_lossy();
        VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    });
    variables.hash(&mut hasher);
    Ok(format!(r#"{{"sources":"{:016x}"}}"#, hasher.finish()))
}

/// Leaves out build output, the data directory of `make run`, and the logs to which people redirect a run.
fn hash_tree(directory: &Path, hasher: &mut DefaultHasher) -> Result<()> {
    let mut entries: Vec<_> = fs::read_dir(directory)?.collect::<io::Result<_>>()?;
    entries.sort_by_key(fs::DirEntry::path);
    for entry in entries {
        let path = entry.path();
        let extension = path.extension().and_then(|extension| extension.to_str());
        if path.ends_with("target") || path.ends_with(".git") || matches!(extension, Some("etcd" | "log" | "out")) {
            continue;
        }
        if entry.file_type()?.is_dir() {
            hash_tree(&path, hasher)?;
        } else if path.is_file() {
            (&path, fs::read(&path).ok()).hash(hasher);
        }
    }
    Ok(())
}
