//! The hash of what a run tests. A result counts for as long as that hash stays the same.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::Path;

use crate::catalog::Tier;
use crate::{Result, estimates};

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

/// Hashes the product, the tests and their variables, whether they are committed or not.
pub(crate) fn hash(tier: Tier) -> Result<String> {
    let mut hasher = DefaultHasher::new();
    hash_tree(Path::new("."), tier, &mut hasher)?;
    variables().hash(&mut hasher);
    Ok(format!("{:016x}", hasher.finish()))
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

        // CI checks the documents. Only the runbook is a part of the packages.
        let is_document = (extension == Some("md") || path.starts_with("./docs")) && path.is_file();
        if tier == Tier::Release && is_document && !path.ends_with("docs/runbook.md") {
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
