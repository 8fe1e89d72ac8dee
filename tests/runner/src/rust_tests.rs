//! Lists the tests in the executables that Cargo has built.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;

use crate::Result;

pub(crate) struct RustTest {
    /// The package's directory name, the integration test's name if it is one, and the path, such as
    /// `storage/crash::full_disk`.
    pub(crate) name: String,
    /// The name within the executable.
    pub(crate) path: String,
    pub(crate) executable: PathBuf,
    /// Whether it has `#[ignore]`, which keeps it out of the quick tier.
    pub(crate) is_ignored: bool,
    /// The package's directory, in which Cargo would run the test.
    pub(crate) directory: PathBuf,
}

#[derive(Deserialize)]
#[serde(tag = "reason", rename_all = "kebab-case")]
enum CargoMessage {
    CompilerArtifact {
        manifest_path: PathBuf,
        target: Target,
        profile: Profile,
        executable: Option<PathBuf>,
    },
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

pub(crate) fn list(artifacts: &Path) -> Result<Vec<RustTest>> {
    let messages = fs::read_to_string(artifacts).map_err(|error| format!("{}: {error}", artifacts.display()))?;
    let mut tests = Vec::new();
    for line in messages.lines() {
        let CargoMessage::CompilerArtifact {
            manifest_path,
            target,
            profile: Profile { test: true },
            executable: Some(executable),
        } = serde_json::from_str(line)?
        else {
            continue;
        };
        let directory = manifest_path.with_file_name("");
        let package = directory.file_name().unwrap_or_default().display();
        let prefix = if target.kind == ["test"] {
            format!("{package}/{}", target.name)
        } else {
            package.to_string()
        };
        let ignored = paths(&executable, &["--ignored"])?;
        tests.extend(paths(&executable, &[])?.into_iter().map(|path| RustTest {
            name: format!("{prefix}::{path}"),
            is_ignored: ignored.contains(&path),
            path,
            executable: executable.clone(),
            directory: directory.clone(),
        }));
    }
    tests.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(tests)
}

fn paths(executable: &Path, flags: &[&str]) -> Result<Vec<String>> {
    let output = Command::new(executable)
        .args(["--list", "--format=terse"])
        .args(flags)
        .output()
        .map_err(|error| format!("{}: {error}", executable.display()))?;
    if !output.status.success() {
        return Err(format!("{} --list: {}", executable.display(), output.status).into());
    }
    Ok(String::from_utf8(output.stdout)?
        .lines()
        .filter_map(|line| line.strip_suffix(": test"))
        .map(str::to_owned)
        .collect())
}
