//! The hash of what a job tests. A result counts for as long as that hash stays the same.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::Path;

use crate::catalog::{self, Job, Tier};
use crate::{Result, estimates};

/// No script in one of these directories uses another of them. In the release tier, each therefore counts only for the
/// jobs whose command names it, so that the correction of one script does not cost hours of results.
const SCRIPT_DIRECTORIES: &[&str] = &[
    "provision/tests/clusters",
    "provision/tests/deploy",
    "provision/tests/hosts",
    "provision/tests/bake_and_boot",
    "provision/tests/incidents",
    "provision/tests/packages",
];

/// Environment variables with these prefixes change what the tests do.
const VARIABLE_PREFIXES: &[&str] = &[
    "TEST_",
    "SIM_",
    "SCENARIO",
    "HOSTS",
    "ETCD_RELEASE",
    "SUITE",
    "SHARD",
    "FAULTS",
    "CUTS",
    "BRIEF",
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

/// Gives each job the hash of the product, the tests and their variables, whether they are committed or not.
pub(crate) fn assign_hashes(jobs: &mut [Job], tier: Tier) -> Result<()> {
    let mut shared = DefaultHasher::new();
    hash_tree(Path::new("."), tier, &mut shared)?;
    variables().hash(&mut shared);

    let mut hashes: BTreeMap<String, u64> = BTreeMap::new();
    for job in jobs {
        let mut hasher = shared.clone();

        // These stand for the job's entry in the jobs file. A setup comes before the jobs that need it.
        job.arguments.hash(&mut hasher);
        for need in &job.needs {
            hashes[need].hash(&mut hasher);
        }

        for directory in SCRIPT_DIRECTORIES {
            if job.arguments.iter().any(|argument| argument.contains(directory)) {
                hash_tree(Path::new(directory), tier, &mut hasher)?;
            }
        }
        hashes.insert(job.name.clone(), hasher.finish());
        job.sources = format!("{:016x}", hasher.finish());
    }
    Ok(())
}

fn variables() -> BTreeMap<OsString, OsString> {
    let mut variables: BTreeMap<_, _> = std::env::vars_os().collect();
    variables.retain(|name, _| {
        let name = name.to_string_lossy();
        name != "TEST_CPUS" && VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    });
    variables
}

/// Leaves out the estimates, build output, the data directory of `make run`, and the logs to which people redirect a run.
fn hash_tree(directory: &Path, tier: Tier, hasher: &mut DefaultHasher) -> Result<()> {
    let mut entries: Vec<_> = fs::read_dir(directory)?.collect::<io::Result<_>>()?;
    entries.sort_by_key(fs::DirEntry::path);
    for entry in entries {
        let path = entry.path();
        let extension = path.extension().and_then(|extension| extension.to_str());
        let is_left_out = ["target", ".git", estimates::FILE]
            .iter()
            .any(|name| path.ends_with(name));
        if is_left_out || matches!(extension, Some("etcd" | "log" | "out")) {
            continue;
        }

        if tier == Tier::Release && !concerns_every_release_job(&path) {
            continue;
        }

        if entry.file_type()?.is_dir() {
            hash_tree(&path, tier, hasher)?;
        } else if path.is_file() {
            (&path, fs::read(&path).ok()).hash(hasher);
        }
    }
    Ok(())
}

fn concerns_every_release_job(path: &Path) -> bool {
    // CI checks the documents. Only these two are a part of the packages.
    let is_document = path.extension().is_some_and(|extension| extension == "md") || path.starts_with("./docs");
    if is_document && path.is_file() {
        return path.ends_with("docs/runbook.md") || path.ends_with("docs/guides/sizing.md");
    }
    !path.ends_with(catalog::JOBS_FILE) && !SCRIPT_DIRECTORIES.iter().any(|directory| path.ends_with(directory))
}
