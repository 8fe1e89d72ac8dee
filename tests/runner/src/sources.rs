//! Identifies what a run tests: the commit for the table, and a fingerprint of the files for the results in `target`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::Path;
use std::process::Command;

use crate::{Result, table};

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
const COMMIT_DIGITS: usize = 8;

pub(crate) struct Sources {
    /// The last commit that changed more than the table, with `-dirty` if files or variables differ from it.
    pub(crate) commit: String,
    /// Whether `commit` alone says what is tested.
    pub(crate) is_committed: bool,
    /// Includes the commit of `HEAD`, because the binaries do.
    pub(crate) fingerprint: u64,
}

impl Sources {
    pub(crate) fn read() -> Result<Sources> {
        let variables = variables();
        let mut hasher = DefaultHasher::new();
        hash_tree(Path::new("."), &mut hasher)?;
        (&variables, git(&["rev-parse", "HEAD"])).hash(&mut hasher);

        let without_table = format!(":!{}", table::FILE);
        let commit = git(&["log", "-1", "--format=%H", "--", ".", &without_table]);
        let commit = commit.as_deref().and_then(|commit| commit.get(..COMMIT_DIGITS));
        let changes = git(&[
            "status",
            "--porcelain",
            "--untracked-files=no",
            "--",
            ".",
            &without_table,
        ]);
        let is_clean = variables.is_empty() && changes.is_some_and(|changes| changes.is_empty());
        Ok(Sources {
            commit: match commit {
                Some(commit) if is_clean => commit.to_owned(),
                Some(commit) => format!("{commit}-dirty"),
                None => "unknown".to_owned(),
            },
            is_committed: is_clean && commit.is_some(),
            fingerprint: hasher.finish(),
        })
    }
}

/// The output of Git, unless it fails, as it does for the files of a source tarball.
fn git(arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    // Git would otherwise write its index, as root, and use the repository of a parent directory.
    command.args(["--no-optional-locks", "--git-dir=.git"]).args(arguments);
    let output = command.output().ok().filter(|output| output.status.success())?;
    String::from_utf8(output.stdout).ok()
}

fn variables() -> BTreeMap<OsString, OsString> {
    let mut variables: BTreeMap<_, _> = std::env::vars_os().collect();
    variables.retain(|name, _| {
        let name = name.to_string_lossy();
        name != "TEST_CPUS" && VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    });
    variables
}

/// Leaves out the table, build output, the data directory of `make run`, and the logs to which people redirect a run.
fn hash_tree(directory: &Path, hasher: &mut DefaultHasher) -> Result<()> {
    let mut entries: Vec<_> = fs::read_dir(directory)?.collect::<io::Result<_>>()?;
    entries.sort_by_key(fs::DirEntry::path);
    for entry in entries {
        let path = entry.path();
        let extension = path.extension().and_then(|extension| extension.to_str());
        let is_left_out = ["target", ".git", table::FILE].iter().any(|name| path.ends_with(name));
        if is_left_out || matches!(extension, Some("etcd" | "log" | "out")) {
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
