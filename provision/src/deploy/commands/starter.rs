//! `provision init-config --hosts`: the text of a cluster's file.

use std::path::{Path, PathBuf};

use clap::Args;

use crate::command::CommandError;
use crate::config::Profile;
use crate::deploy::ClusterFile;
use crate::deploy::context::{Context, LOCK_TIMEOUT, Options, PackageUse};
use crate::deploy::kubernetes_size::KubernetesSize;
use crate::deploy::observe::{PresentConfig, inspect};
use crate::deploy::starter::{HostArgument, Starter};
use crate::exit_code::Exit;
use crate::host::file_error;
use crate::output::Output;

/// Where a package of this version is looked for.
const PACKAGE_DIRS: [&str; 2] = [".", "target/deb"];

#[derive(Debug, Args)]
pub(crate) struct StarterArguments {
    /// Print the file of a whole cluster instead, for provision deploy
    #[arg(long, value_name = "[NAME=][USER@]ADDRESS[:SSH_PORT]", num_args = 1..)]
    hosts: Vec<HostArgument>,
    /// The package for the hosts; defaults to that of this version in . or target/deb
    #[arg(long, value_name = "FILE", requires = "hosts")]
    package: Vec<PathBuf>,
    /// Log in to the hosts, and take the names and settings of the holdfast or etcd members there
    #[arg(long, requires = "hosts")]
    import: bool,
    /// With --hosts, set the quota and the load class for a Kubernetes cluster with this many nodes
    #[arg(long, value_name = "N", requires = "hosts", conflicts_with = "import")]
    kubernetes_nodes: Option<KubernetesSize>,
}

/// The text of the file; `None` without `--hosts`.
pub(crate) fn text(
    arguments: &StarterArguments,
    profile: Profile,
    output: &Output,
) -> Result<Option<String>, CommandError> {
    if arguments.hosts.is_empty() {
        return Ok(None);
    }
    let packages = packages(&arguments.package)?;
    if packages.is_empty() {
        output.progress("No package was found; unless the hosts have Holdfast already, set deploy.packages");
    }
    let unique = getrandom::u32().map_err(|_| crate::pki::PkiError::RandomUnavailable)?;
    let token = format!("holdfast-{unique:08x}");
    let mut starter = Starter::new(&arguments.hosts, profile, &token, packages);
    if let Some(size) = arguments.kubernetes_nodes {
        starter.size_for(size);
    }
    let parse = |starter: &Starter| ClusterFile::parse(Path::new("--hosts"), &starter.text());
    let file = parse(&starter)?;
    if arguments.import {
        let options = Options {
            packages: PackageUse::Install,
            wait: LOCK_TIMEOUT,
            ..Options::changing()
        };
        let context = Context::open(file, options, output)?;
        let members = context.on_all("inspect", |host, progress| {
            host.stage_package(progress)?;
            let state = inspect(host, progress)?;
            let present =
                PresentConfig::of(&state).map_err(|why| host.error(Exit::BadConfiguration, &why.to_string()))?;
            let is_member = state.has_data || state.etcd_config.is_some();
            Ok(state.name.filter(|_| is_member).map(|name| (name, present)))
        })?;
        context.remove_staged_files();
        if members.iter().all(Option::is_none) {
            let text = "--import: none of these hosts runs etcd or has the data of a member";
            return Err(CommandError::usage(text.to_owned()));
        }
        starter.import(&members);
        parse(&starter)?;
    }
    if let Some(dir) = output_dir() {
        starter.make_paths_relative(&dir);
    }
    Ok(Some(starter.text()))
}

/// The directory of the file to which standard output is redirected.
fn output_dir() -> Option<PathBuf> {
    let file = std::fs::read_link("/proc/self/fd/1").ok().filter(|it| it.is_file())?;
    file.parent().map(Path::to_owned)
}

/// The absolute paths of the packages.
fn packages(given: &[PathBuf]) -> Result<Vec<PathBuf>, CommandError> {
    let prefix = format!("holdfast_{}_", crate::version::current());
    let in_dir = |dir| {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        let is_package = |name: &str| name.starts_with(&prefix) && name.ends_with(".deb");
        let mut found: Vec<PathBuf> = entries
            .filter(|entry| entry.file_name().to_str().is_some_and(is_package))
            .map(|entry| entry.path())
            .collect();
        found.sort();
        found
    };
    let paths = [given.to_vec()]
        .into_iter()
        .chain(PACKAGE_DIRS.map(in_dir))
        .find(|paths| !paths.is_empty())
        .unwrap_or_default();
    let resolve = |path: &PathBuf| path.canonicalize().map_err(file_error("find", path.display()));
    Ok(paths.iter().map(resolve).collect::<Result<_, _>>()?)
}
