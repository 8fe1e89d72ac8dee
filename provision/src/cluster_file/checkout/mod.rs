//! Tells a revert from an outdated file. Both return a setting to an earlier value, but only a revert is a commit that
//! descends from the deployed version of the file.
//!
//! Versions are compared by their settings, so comments, line endings and git's index do not matter. A wrong "revert"
//! would silently undo a colleague's deployment, so every doubt leads to another verdict.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use provision_base::subprocess::{Subprocess, SubprocessError};

use super::history::{Commit, Deployment, History, Origin, Undone};
use super::{ClusterFile, entries_with};
use crate::host::parent_dir;

/// How many changes of the file are searched for a deployed version whose commit is not recorded.
const VERSIONS_MAX: usize = 100;

/// The deployments whose changes `file` would undo, and whether its repository shows that to be intended.
pub(crate) fn undone<'a>(history: &'a History, file: &'a ClusterFile) -> Vec<Undone<'a>> {
    let mut undone = history.undone_by(file);
    let last = history.last().filter(|last| last.entries != file.entries);
    let (Some(last), Some(checkout)) = (last, Checkout::of(file)) else {
        return undone;
    };

    // Git has shown the last deployment's commit, so a failure now must not let an older file pass.
    let problem = checkout.problem();
    if undone.is_empty() {
        let origin = match problem {
            Some(why) => last.commit.is_some().then_some(Origin::GitFailed(why)),
            None => checkout
                .origin_if_older(last)
                .unwrap_or_else(|error| Some(Origin::GitFailed(one_line(&error)))),
        };
        return Vec::from_iter(origin.map(|origin| last.undone_by_older(file, origin)));
    }

    let origin = match problem {
        Some(why) => Origin::GitFailed(why),
        None => checkout
            .origin(last)
            .unwrap_or_else(|error| Origin::GitFailed(one_line(&error))),
    };
    for undone in &mut undone {
        undone.origin = origin.clone();
    }
    undone
}

/// The commit that last changed the file or a parent, unless they have uncommitted changes. It is not `HEAD`, which may
/// be on a branch that is never merged. A failure of git leaves the commit unknown, and [`problem`] reports it.
pub(crate) fn commit_of(file: &ClusterFile) -> Option<Commit> {
    let checkout = Checkout::of(file)?;
    let newest = checkout.versions(1).ok()?.pop()?;
    checkout.has(&newest, &file.entries).then_some(newest)
}

/// Why git cannot tell the commit of a file that is in a repository.
pub(crate) fn problem(file: &ClusterFile) -> Option<String> {
    Checkout::of(file)?.problem()
}

/// Git's message has the remedy, as for a directory of another owner.
fn one_line(error: &SubprocessError) -> String {
    Vec::from_iter(error.to_string().split_whitespace()).join(" ")
}

struct Checkout<'a> {
    file: &'a ClusterFile,
    /// The file and its parents, without symbolic links.
    paths: Vec<PathBuf>,
}

impl<'a> Checkout<'a> {
    /// `None` if the file is in no repository.
    fn of(file: &'a ClusterFile) -> Option<Checkout<'a>> {
        let paths = file.sources.iter().map(|path| path.canonicalize().ok());
        let paths: Vec<PathBuf> = paths.collect::<Option<_>>()?;
        let is_versioned = paths.first()?.ancestors().any(|dir| dir.join(".git").exists());
        is_versioned.then_some(Checkout { file, paths })
    }

    fn problem(&self) -> Option<String> {
        let is_unreadable = || {
            let changes = self
                .git()
                .args(["status", "--porcelain", "--"])
                .args(&self.paths)
                .run()?;
            if !changes.stdout.is_empty() {
                return Ok(false);
            }
            Ok(self
                .versions(1)?
                .pop()
                .is_some_and(|newest| !self.has(&newest, &self.file.entries)))
        };
        match is_unreadable() {
            Ok(false) => None,
            Ok(true) => Some(
                "its commit lacks these settings; the file and its parents must be in one repository, without a submodule \
                 or a filter"
                    .to_owned(),
            ),
            Err(error) => Some(one_line(&error)),
        }
    }

    fn origin(&self, deployed: &Deployment) -> Result<Origin, SubprocessError> {
        let versions = self.versions(VERSIONS_MAX)?;
        let Some(newest) = versions.first() else {
            return Ok(Origin::Unversioned);
        };

        if self.descends_from_commit(deployed)? || self.has_changed_since(deployed, &versions) {
            let is_committed = self.has(newest, &self.file.entries);
            return Ok(if is_committed {
                Origin::Revert
            } else {
                Origin::Uncommitted
            });
        }
        if self.has(newest, &deployed.entries) {
            return Ok(Origin::Uncommitted);
        }
        let is_shallow = self.git().args(["rev-parse", "--is-shallow-repository"]).run()?.text() == "true";
        Ok(if is_shallow {
            Origin::ShallowClone
        } else {
            Origin::Outdated
        })
    }

    /// `None` unless the checkout is from before the deployed commit, as that of a job which a later one has overtaken.
    /// A squash or a rebase does not descend from that commit either, but has a later date.
    fn origin_if_older(&self, deployed: &Deployment) -> Result<Option<Origin>, SubprocessError> {
        let (Some(commit), Some(newest)) = (&deployed.commit, self.versions(1)?.pop()) else {
            return Ok(None);
        };
        if newest.time > commit.time {
            return Ok(None);
        }

        Ok(match self.origin(deployed)? {
            Origin::Outdated => Some(Origin::Outdated),
            Origin::ShallowClone if newest.time < commit.time => Some(Origin::ShallowClone),
            _ => None,
        })
    }

    fn descends_from_commit(&self, deployed: &Deployment) -> Result<bool, SubprocessError> {
        // The repository may have another file for the same cluster, such as an old copy.
        let is_of_this_file = |commit: &&Commit| self.has(commit, &deployed.entries);
        let Some(commit) = deployed.commit.as_ref().filter(is_of_this_file) else {
            return Ok(false);
        };
        let test = self.git().args(["merge-base", "--is-ancestor", &commit.id, "HEAD"]);
        let output = test.run_unchecked()?;
        match output.status.code() {
            Some(1) => Ok(false),
            _ => output.success().map(|_| true),
        }
    }

    /// Whether a commit has replaced the deployed version after its deployment. That needs no recorded commit, which is
    /// missing after release 0.5.0 or a run without git, and gone after a squash. An earlier replacement does not
    /// count, because the deployment has overruled it.
    fn has_changed_since(&self, deployed: &Deployment, versions: &[Commit]) -> bool {
        let mut later = versions
            .windows(2)
            .take_while(|pair| pair[0].time > deployed.last_seen());
        later.any(|pair| self.has(&pair[1], &deployed.entries))
    }

    /// The commits of this branch that have changed the file or a parent, the newest first. A merge counts as one change.
    fn versions(&self, count: usize) -> Result<Vec<Commit>, SubprocessError> {
        let list = [
            "rev-list",
            "--first-parent",
            "--timestamp",
            &format!("--max-count={count}"),
            "HEAD",
            "--",
        ];
        let lines = self.git().args(list).args(&self.paths).run()?.text();
        let parse = |line: &str| {
            let (time, id) = line.split_once(' ')?;
            Some(Commit {
                id: id.to_owned(),
                time: time.parse().ok()?,
            })
        };
        Ok(lines.lines().map_while(parse).collect())
    }

    /// Whether the file, with the parents that it had then, is known to have these settings at `commit`.
    fn has(&self, commit: &Commit, entries: &BTreeMap<String, String>) -> bool {
        let read = |path: &Path| {
            // A former parent may no longer exist, nor its directory.
            let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
            let dir = path
                .ancestors()
                .find(|dir| dir.is_dir())
                .ok_or(io::ErrorKind::NotFound)?;
            let name = path.strip_prefix(dir).map_err(io::Error::other)?.display();
            let blob = git_in(dir).args(["cat-file", "blob", &format!("{}:./{name}", commit.id)]);
            blob.run().map(|output| output.stdout).map_err(io::Error::other)
        };

        // The ID may come from a host, and must not be taken for an option.
        let is_id = !commit.id.is_empty() && commit.id.chars().all(|digit| digit.is_ascii_hexdigit());
        is_id && entries_with(&self.file.path, &read).as_ref() == Some(entries)
    }

    fn git(&self) -> Subprocess {
        git_in(parent_dir(&self.paths[0]))
    }
}

fn git_in(dir: &Path) -> Subprocess {
    // A partial clone fetches old files on demand.
    let git = Subprocess::new("git")
        .env("GIT_TERMINAL_PROMPT", "0")
        .env("GIT_OPTIONAL_LOCKS", "0");
    git.arg("-C").arg(dir).arg("--literal-pathspecs")
}
