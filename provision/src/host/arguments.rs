//! Arguments that several commands take.

use std::path::{Path, PathBuf};

use clap::Args;

use crate::config::{AbsolutePath, HttpUrl, Profile, Spec, TimeSpan};
use crate::host::ServerTool;
use crate::paths;

/// Arguments that every command takes.
#[derive(Debug, Args)]
pub(crate) struct GlobalArguments {
    /// Print JSON for machines, one object per line
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Path of the configuration
    #[arg(long, global = true, value_name = "FILE", default_value = paths::CONFIG_FILE)]
    pub(crate) config: PathBuf,
    /// Override the profile of the configuration
    #[arg(long, global = true, value_name = "PROFILE")]
    pub(crate) profile: Option<Profile>,
    /// Work on the directory tree DIR instead of this host: write files and unit links, start nothing. --root / is
    /// this host's own tree, for example inside an image that is being baked
    #[arg(long, global = true, value_name = "DIR")]
    pub(crate) root: Option<PathBuf>,
    /// Replaces tls.dir, for tests that run without root and units: the setting rejects all directories that they can
    /// write to
    #[arg(long, global = true, hide = true, value_parser = |text: &str| AbsolutePath::try_from(text.to_owned()))]
    pub(crate) tls_dir: Option<AbsolutePath>,
}

#[derive(Debug, Args)]
pub(crate) struct RenderArguments {
    /// The output directory; created if missing
    #[arg(long, value_name = "DIR", required_unless_present = "show_origin")]
    pub(crate) out: Option<PathBuf>,
    /// Print each configured value and the file that sets it
    #[arg(long)]
    pub(crate) show_origin: bool,
}

#[derive(Debug, Args)]
pub(crate) struct PlanArguments {
    /// Include files that were edited by hand, and plan to overwrite them
    #[arg(long)]
    pub(crate) overwrite_drift: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ApplyArguments {
    /// Print the plan and change nothing
    #[arg(long, visible_alias = "dry-run")]
    pub(crate) plan: bool,
    /// Overwrite files that were edited by hand; a copy is kept as NAME.orig-TIME
    #[arg(long)]
    pub(crate) overwrite_drift: bool,
    /// In a cluster, how long to wait for this host's turn to restart
    #[arg(long, value_name = "TIME", default_value = "1h")]
    pub(crate) wait: TimeSpan,
    /// Restart the server at once if necessary, without waiting for the other members
    #[arg(long)]
    pub(crate) now: bool,
}

#[derive(Debug, Args)]
pub(crate) struct BootstrapArguments {
    /// Print the plan and change nothing
    #[arg(long, visible_alias = "dry-run")]
    pub(crate) plan: bool,
    /// Overwrite files that were edited by hand; a copy is kept as NAME.orig-TIME
    #[arg(long)]
    pub(crate) overwrite_drift: bool,
    /// In a cluster, how long to wait for the other members, or for this host's turn to restart
    #[arg(long, value_name = "TIME", default_value = "10m")]
    pub(crate) wait: TimeSpan,
    /// Skip the checks of this host, which provision deploy has just run
    #[arg(long, hide = true)]
    pub(crate) checked: bool,
}

/// Arguments of all commands that change the membership of the cluster.
#[derive(Debug, Default, Args)]
pub(crate) struct MembershipArguments {
    /// The peer URL of a member of the cluster; defaults to those in cluster.members
    #[arg(long, value_name = "URL")]
    pub(crate) peer: Option<HttpUrl>,
    /// Print the plan and change nothing
    #[arg(long, visible_alias = "dry-run")]
    pub(crate) plan: bool,
    /// Skip the backup
    #[arg(long)]
    pub(crate) no_backup: bool,
    /// Skip the checks of this host, which provision deploy has just run
    #[arg(long, hide = true)]
    pub(crate) checked: bool,
}

#[derive(Debug, Args)]
pub(crate) struct JoinArguments {
    #[command(flatten)]
    pub(crate) membership: MembershipArguments,
    /// Cancel the addition, provided this host has not started as a member
    #[arg(long)]
    pub(crate) undo: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ReplaceArguments {
    /// The name of the lost member
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) membership: MembershipArguments,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct MembersArguments {
    /// Query the member at this peer URL instead of this host's own
    #[arg(long, value_name = "URL")]
    pub(crate) peer: Option<HttpUrl>,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct BackupDirArguments {
    /// The backup directory; defaults to backup.dir
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
}

/// Paths that tests replace.
#[derive(Clone, Debug, Args)]
pub(crate) struct TestPaths {
    /// Directory of the lock and of the recorded state
    #[arg(long, value_name = "DIR", default_value = paths::MAINTENANCE_DIR, hide = true)]
    pub(crate) state_dir: PathBuf,
    /// The server's binary, which contains the tools
    #[arg(long, value_name = "FILE", default_value = paths::SERVER_BINARY, hide = true)]
    pub(crate) server: PathBuf,
}

impl BackupDirArguments {
    pub(crate) fn dir<'a>(&'a self, spec: &'a Spec) -> &'a Path {
        self.dir.as_deref().unwrap_or(spec.backup.dir.as_path())
    }
}

impl TestPaths {
    pub(crate) fn tool(&self) -> ServerTool {
        ServerTool::new(&self.server)
    }

    /// The file in the state directory that corresponds to `path` on a host.
    pub(crate) fn state_file(&self, path: &str) -> PathBuf {
        self.state_dir.join(Path::new(path).file_name().unwrap_or_default())
    }
}
