//! The version of a build, such as `0.2.0+20261229124106.g98a1276d`: the release, then the time (UTC) and the hash of
//! the commit. The time makes a later commit sort later. Unlike a count of commits, it is the same in a shallow clone.
//!
//! This is a macro, and only `main.rs` files expand it, so that a new commit recompiles nothing else. A build script
//! would recompile the library and the tests of its package.

use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::TokenStream;

/// `git archive` replaces the placeholder in this file with the time and the hash of the commit.
const ARCHIVED_COMMIT: &str = include_str!("../archived-commit");
/// A file that Cargo always finds modified, because the kernel creates it for each process.
const ALWAYS_MODIFIED: &str = "/proc/self/comm";
const HASH_DIGITS: usize = 8;

/// Expands to the version as a `&'static str`. If the commit is unknown, the version is only the release.
#[proc_macro]
pub fn version(_input: TokenStream) -> TokenStream {
    let mut version = std::env::var("CARGO_PKG_VERSION").expect("Cargo sets the version");
    let mut commit = Commit::parse(ARCHIVED_COMMIT);
    let mut tracking = String::new();
    if commit.is_none()
        && let Some(repository) = Repository::of_workspace()
    {
        commit = repository.head();
        let files = commit.as_ref().and_then(|_| repository.files_of_head());
        // Cargo recompiles a crate when a file that it includes is modified or removed.
        for file in files.unwrap_or_else(|| vec![ALWAYS_MODIFIED.to_owned()]) {
            tracking += &format!("const _: &[u8] = include_bytes!({file:?});");
        }
        // Cargo records absolute paths, so a checkout copied with its build directory would track the original's files.
        tracking += r#"const _: Option<&str> = option_env!("PWD");"#;
    }
    if let Some(Commit { unix_seconds, hash }) = commit {
        version += &format!("+{}.g{hash}", format_utc(unix_seconds));
    }
    format!("{{ {tracking} {version:?} }}").parse().expect("valid Rust")
}

struct Commit {
    unix_seconds: u64,
    hash: String,
}

impl Commit {
    /// Parses `SECONDS HASH`.
    fn parse(text: &str) -> Option<Commit> {
        let (seconds, hash) = text.split_once(' ')?;
        Some(Commit {
            unix_seconds: seconds.parse().ok()?,
            hash: hash.get(..HASH_DIGITS)?.to_owned(),
        })
    }
}

struct Repository {
    /// The `.git` directory, or the `.git` file of a worktree.
    git_dir: PathBuf,
}

impl Repository {
    /// The repository at the root of the workspace. One in a parent directory belongs to another project.
    fn of_workspace() -> Option<Repository> {
        let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR")?);
        let root = package.ancestors().find(|dir| dir.join("Cargo.lock").exists())?;
        let git_dir = root.join(".git");
        git_dir.exists().then_some(Repository { git_dir })
    }

    fn head(&self) -> Option<Commit> {
        Commit::parse(&self.git(&["rev-list", "--max-count=1", "--timestamp", "HEAD", "--"])?)
    }

    /// Existing files of which one changes whenever HEAD moves. `None` if there are none: with a packed branch that has
    /// no reflog, or with the reftable format.
    fn files_of_head(&self) -> Option<Vec<String>> {
        let existing = |name: &str| {
            self.git(&["rev-parse", "--git-path", name])
                .filter(|path| Path::new(path).is_file())
        };
        let mut files = vec![existing("HEAD")?];
        match self.git(&["symbolic-ref", "--quiet", "HEAD"]) {
            Some(branch) => files.push(existing(&branch).or_else(|| existing(&format!("logs/{branch}")))?),
            // With the reftable format, the file HEAD is a constant.
            None if existing("reftable/tables.list").is_some() => return None,
            None => {}
        }
        Some(files)
    }

    /// The output of a Git command; `None` if it fails or Git is not installed.
    fn git(&self, arguments: &[&str]) -> Option<String> {
        let mut git = Command::new("git");
        // In a Git hook, these variables may describe another repository.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"GIT_")) {
            git.env_remove(name);
        }
        // With --git-dir, Git does not check the owner. The build runs the code of this checkout in any case.
        let output = git.arg("--git-dir").arg(&self.git_dir).args(arguments).output().ok()?;
        let text = String::from_utf8(output.stdout).ok()?;
        output.status.success().then(|| text.trim_end().to_owned())
    }
}

/// Formats a time as `YYYYMMDDhhmmss`.
fn format_utc(unix_seconds: u64) -> String {
    let (mut days, seconds) = (unix_seconds / 86_400, unix_seconds % 86_400);
    let (mut year, mut month) = (1970_u64, 1);
    loop {
        let is_leap_year = year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
        let days_in_month = match month {
            2 => 28 + u64::from(is_leap_year),
            4 | 6 | 9 | 11 => 30,
            _ => 31,
        };
        if days < days_in_month {
            break;
        }
        days -= days_in_month;
        (year, month) = (year + month / 12, month % 12 + 1);
    }
    let (day, hour, minute, second) = (days + 1, seconds / 3600, seconds / 60 % 60, seconds % 60);
    format!("{year}{month:02}{day:02}{hour:02}{minute:02}{second:02}")
}
