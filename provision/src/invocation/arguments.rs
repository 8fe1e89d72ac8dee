//! Arguments that several commands take.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::config::{AbsolutePath, Profile};
use crate::host::ServerTool;
use crate::paths;

/// Arguments that may stand before or after a command. `cli/table.rs` says which commands accept them.
#[derive(Clone, Debug, Args)]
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
    /// With plan, apply and render: work on the directory tree DIR instead of this host, and start nothing. --root /
    /// is this host's own tree, for example inside an image that is being baked
    #[arg(long, global = true, value_name = "DIR")]
    pub(crate) root: Option<PathBuf>,
    /// Replaces tls.dir, for tests that run without root and units: the setting rejects all directories that they can
    /// write to
    #[arg(long, global = true, hide = true, value_parser = |text: &str| AbsolutePath::try_from(text.to_owned()))]
    pub(crate) tls_dir: Option<AbsolutePath>,
    /// What the command reads unless `--config` names another file.
    #[arg(skip = ConfigVersion::Edited)]
    pub(crate) config_version: ConfigVersion,
    /// The configuration that a command with a cluster's file has checked and sent. It replaces all files of the host.
    #[arg(skip)]
    pub(crate) sent_config: Option<String>,
}

impl GlobalArguments {
    /// The flags with which another command works on the same target and configuration.
    pub(crate) fn flags(&self) -> Vec<String> {
        let mut flags = Vec::new();
        if self.config != Path::new(paths::CONFIG_FILE) {
            flags.push(format!("--config={}", self.config.display()));
        }
        flags.extend(self.profile.map(|profile| format!("--profile={profile}")));
        flags.extend(self.root.iter().map(|root| format!("--root={}", root.display())));
        flags
    }

    /// The same arguments for the edited configuration, to report what is pending.
    pub(crate) fn edited(&self) -> GlobalArguments {
        GlobalArguments {
            config_version: ConfigVersion::Edited,
            ..self.clone()
        }
    }

    /// The arguments for this host's own configuration.
    pub(crate) fn for_this_host(config_version: ConfigVersion) -> GlobalArguments {
        GlobalArguments {
            json: false,
            config: paths::CONFIG_FILE.into(),
            profile: None,
            root: None,
            tls_dir: None,
            config_version,
            sent_config: None,
        }
    }
}

/// One of the two versions of a host's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConfigVersion {
    /// The files in `/etc/holdfast` as they are now.
    Edited,
    /// The settings that are in force.
    Applied,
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

impl Default for TestPaths {
    fn default() -> TestPaths {
        TestPaths {
            state_dir: paths::MAINTENANCE_DIR.into(),
            server: paths::SERVER_BINARY.into(),
        }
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

#[derive(Debug, Default, Args)]
pub(crate) struct ClusterArgument {
    /// Run over ssh on the hosts of this file; see provision deploy
    #[arg(long, value_name = "FILE")]
    pub(crate) cluster: Option<PathBuf>,
}

// The arguments of a command that `--cluster` passes on to the hosts as they were typed.
#[derive(Debug, Args)]
pub(crate) struct WithCluster<A: Args> {
    #[command(flatten)]
    pub(crate) local: A,
    #[command(flatten)]
    pub(crate) hosts: ClusterArgument,
}

impl<A: Args> WithCluster<A> {
    pub(crate) fn on_this_host(local: A) -> WithCluster<A> {
        let hosts = ClusterArgument::default();
        WithCluster { local, hosts }
    }
}

/// A command that was given `--cluster`.
pub(crate) struct ClusterCall<'a> {
    pub(crate) file: &'a Path,
    /// The command line for each host.
    pub(crate) arguments: Vec<String>,
}

impl ClusterCall<'_> {
    /// The call that passes this process's command line on to the hosts in `file`.
    pub(crate) fn forwarding<'a>(file: &'a Path, command_line: &[OsString]) -> ClusterCall<'a> {
        let mut arguments = Vec::new();
        let mut words = command_line.iter().skip(1).map(|word| word.to_string_lossy());
        while let Some(word) = words.next() {
            if word == "--cluster" {
                words.next();
            } else if word != "--json" && !word.starts_with("--cluster=") {
                arguments.push(word.into_owned());
            }
        }
        ClusterCall { file, arguments }
    }
}

impl ClusterArgument {
    /// The call of `provision` with `arguments` on all hosts, if `--cluster` is given.
    pub(crate) fn call(&self, arguments: &[&str]) -> Option<ClusterCall<'_>> {
        Some(ClusterCall {
            file: self.cluster.as_ref()?,
            arguments: arguments.iter().map(ToString::to_string).collect(),
        })
    }
}
