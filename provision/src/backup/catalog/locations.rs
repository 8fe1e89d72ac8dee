//! Where a command finds the backups.

use std::path::{Path, PathBuf};

use clap::Args;

use super::local::LocalBackups;
use crate::command::CommandError;
use crate::config::{Remote, Spec};
use crate::invocation::arguments::TestPaths;

#[derive(Clone, Debug, Default, Args)]
pub(crate) struct BackupDirArguments {
    /// The backup directory; defaults to backup.dir
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
}

impl BackupDirArguments {
    pub(crate) fn dir<'a>(&'a self, spec: &'a Spec) -> &'a Path {
        self.dir.as_deref().unwrap_or(spec.backup.dir.as_path())
    }

    pub(crate) fn backups<'a>(&'a self, spec: &'a Spec, test_paths: &'a TestPaths) -> LocalBackups<'a> {
        LocalBackups {
            spec,
            dir: self.dir(spec),
            state: &test_paths.state_dir,
        }
    }
}

pub(crate) fn remote_of(spec: &Spec) -> Result<&Remote, CommandError> {
    spec.backup
        .remote
        .as_ref()
        .ok_or_else(|| CommandError::usage("--remote needs backup.remote, which is not configured".to_owned()))
}
