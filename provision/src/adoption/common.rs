//! The arguments of `provision adopt`, and the code that the takeover and `--back` share.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::command::CommandError;
use crate::command::guard::Consent;
use crate::config::TimeSpan;
use crate::existing_etcd::START_COMMANDS;
use crate::host::{HostError, ServerTool};
use crate::maintenance::rolling::RollingError;
use crate::paths;
use crate::setup::execute::ApplyError;

#[derive(Debug, Default, Args)]
pub(crate) struct AdoptArguments {
    /// Print the configuration and the steps, and change nothing
    #[arg(long, visible_alias = "dry-run")]
    pub(super) plan: bool,
    /// Run etcd on today's data: the one that was taken over, or else the installed one; lowers the cluster's level if necessary
    #[arg(long, conflicts_with = "overwrite_drift")]
    pub(super) back: bool,
    /// If several etcd servers run on this host: the data directory of the one to take over
    #[arg(long, value_name = "DIR", conflicts_with = "back")]
    pub(super) data_dir: Option<PathBuf>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(super) yes: bool,
    /// Overwrite conflicting files; a copy is kept as NAME.orig-TIME
    #[arg(long)]
    pub(super) overwrite_drift: bool,
    /// Confirm that no configuration management tool controls this host's etcd any more
    #[arg(long)]
    pub(super) unmanaged: bool,
    /// Consent to the loss of the keys of etcd's v2 API, as with etcd's flag
    #[arg(long, value_name = "STAGE", value_parser = ["write-only-drop-data"], conflicts_with = "back")]
    pub(super) v2_deprecation: Option<String>,
    /// Consent to a loss that the refusal names, such as disable:ExecStartPre; can be repeated
    #[arg(long, value_name = "STEP:TARGET")]
    pub(super) allow: Vec<Consent>,
    /// How long to wait for this host's turn
    #[arg(long, value_name = "TIME", default_value = "1h")]
    pub(super) wait: TimeSpan,
    /// In a cluster: the pause before the next host gets its turn [default: rolling.pause]
    #[arg(long, value_name = "TIME")]
    pub(super) pause: Option<TimeSpan>,
    /// For holdfast.service: take the data back from etcd's installer
    #[arg(long, hide = true, conflicts_with_all = ["plan", "back"])]
    pub(super) hook: Option<Hook>,
}

impl AdoptArguments {
    /// For a takeover to which the operator has agreed on another machine, also to the losses of its preview.
    pub(crate) fn confirmed(data_dir: Option<PathBuf>, unmanaged: bool, wait: TimeSpan, pause: TimeSpan) -> Self {
        AdoptArguments {
            data_dir,
            yes: true,
            unmanaged,
            allow: START_COMMANDS.map(|key| Consent::Disable(key.to_owned())).into(),
            wait,
            pause: Some(pause),
            ..AdoptArguments::default()
        }
    }
}

/// When the unit of an adopted member runs provision: before the server's start, or after its exit.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Hook {
    Start,
    Exit,
}

/// The installed server binary or, if the server is not installed yet, the server binary next to this program.
pub(super) fn server_tool() -> ServerTool {
    let installed = PathBuf::from(paths::SERVER_BINARY);
    let beside = || Some(std::env::current_exe().ok()?.with_file_name("holdfast"));
    let program = if installed.exists() {
        None
    } else {
        beside().filter(|program| program.exists())
    };
    ServerTool::new(&program.unwrap_or(installed))
}

/// Major and minor number of a version.
pub(super) fn major_minor(version: &str) -> Option<(u64, u64)> {
    let mut parts = version.split('.');
    let mut next = || parts.next()?.parse().ok();
    Some((next()?, next()?))
}

/// Converts the error for the rolling operation.
pub(super) fn to_rolling_error(error: &CommandError) -> RollingError {
    // The rollback outdates a plan's list of completed steps, and its advice how to resume.
    let text = match error.downcast_ref() {
        Some(ApplyError::PartlyDone(partly)) => partly.failure(),
        _ => error.to_string(),
    };
    HostError::NotServing(text).into()
}
