//! `provision init-config --hosts`: the text of a cluster's file.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::cluster_file::ClusterFile;
use crate::cluster_file::history::{self, History};
use crate::command::CommandError;
use crate::config::{ConfigError, Profile};
use crate::deploy::applied_settings::StoredSettings;
use crate::deploy::context::{Context, LOCK_TIMEOUT, Options, PackageUse};
use crate::deploy::observe::{PresentConfig, inspect};
use crate::deploy::starter::{HostArgument, Starter};
use crate::desired::sizing::KubernetesNodes;
use crate::exit_code::Exit;
use crate::host::file_error;
use crate::output::Output;
use crate::remote::Format;

/// Where a package of this version is looked for.
const PACKAGE_DIRS: [&str; 3] = [".", "target/deb", "target/dist"];
const ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];

#[derive(Debug, Args)]
pub(crate) struct StarterArguments {
    /// Print the file of a whole cluster instead, for provision deploy
    #[arg(long, value_name = "[NAME=][USER@]ADDRESS[:SSH_PORT]", num_args = 1..)]
    hosts: Vec<HostArgument>,
    /// A Debian package or tarball for the hosts; defaults to those of this version in ., target/deb or target/dist
    #[arg(long, value_name = "FILE", requires = "hosts")]
    package: Vec<PathBuf>,
    /// Log in to the hosts, and take the names and settings of the holdfast or etcd members there
    #[arg(long, requires = "hosts")]
    import: bool,
    /// With --hosts, set the quota and the load class for a Kubernetes cluster with this many nodes
    #[arg(long, value_name = "N", requires = "hosts", conflicts_with = "import")]
    kubernetes_nodes: Option<KubernetesNodes>,
}

/// The text of the file; `None` without `--hosts`.
pub(crate) fn text(
    arguments: &StarterArguments,
    profile: Option<Profile>,
    output: &Output,
) -> Result<Option<String>, CommandError> {
    if arguments.hosts.is_empty() {
        return Ok(None);
    }
    let packages = packages(&arguments.package)?;
    if packages.is_empty() {
        output.progress(
            "No package was found. Unless the hosts have Holdfast already, get it, for example with \
             `apt download holdfast`, and set deploy.packages",
        );
    }
    let unique = getrandom::u32().map_err(|_| crate::pki::PkiError::RandomUnavailable)?;
    let token = format!("holdfast-{unique:08x}");
    let mut starter = Starter::new(&arguments.hosts, profile, &token, packages);
    if let Some(size) = arguments.kubernetes_nodes {
        starter.size_for(size);
    }
    let file = parse(&starter)?;
    if arguments.import {
        import(&mut starter, file, output)?;
    }
    if let Some(dir) = output_dir() {
        starter.make_paths_relative(&dir);
    }
    Ok(Some(starter.text()))
}

fn parse(starter: &Starter) -> Result<ClusterFile, ConfigError> {
    ClusterFile::parse(Path::new("--hosts"), &starter.text())
}

/// Adds the settings and the applications of the hosts in `file`.
fn import(starter: &mut Starter, file: ClusterFile, output: &Output) -> Result<(), CommandError> {
    let options = Options {
        packages: PackageUse::Install,
        wait: LOCK_TIMEOUT,
        ..Options::changing()
    };
    let context = Context::open(file, options, output)?;
    let reports = context.on_all("inspect", |host, progress| {
        host.stage_package(progress)?;
        let mut state = inspect(host, progress)?;
        // The file does not have etcd's directory and ports yet.
        if let Some(other) = state.other_etcd.take() {
            let etcd = other.map_err(|why| host.error(Exit::BadConfiguration, &why))?;
            (state.name, state.etcd_config) = (etcd.name, Some(etcd.config));
        }
        let present = PresentConfig::of(&state, &StoredSettings::read(host)?)
            .map_err(|why| host.error(Exit::BadConfiguration, &why.to_string()))?;
        let history: History = host.read_record(history::PATH)?.unwrap_or_default();
        let is_member = state.has_data || state.etcd_config.is_some();
        let member = state.name.filter(|_| is_member).map(|name| (name, present));
        Ok((member, history, state.access))
    })?;
    context.remove_staged_files();
    let (members, histories, access): (Vec<_>, Vec<_>, Vec<_>) = reports.into_iter().collect();
    if members.iter().all(Option::is_none) {
        let text = "--import: none of these hosts runs etcd or has the data of a member";
        return Err(CommandError::usage(text.to_owned()));
    }
    starter.import(&members);

    // A deployment changes the users at its end.
    let history = History::newest(&histories, &parse(starter)?);
    let deployment = history.last_finished().or(history.last());
    if let Some(deployment) = deployment {
        starter.import_deployment(deployment);
    }

    let clients = parse(starter)?.clients;
    let stores = access.iter().flatten().flatten();
    let mut missing = BTreeSet::from_iter(stores.flat_map(|store| store.managed.keys().map(String::as_str)));
    missing.extend(deployment.iter().flat_map(|it| it.client_tables().into_keys()));
    missing.retain(|name| clients.iter().all(|client| client.name != *name));
    for name in missing {
        let text = format!("the hosts have no readable record of the application {name}; add it to [[clients]]");
        context.warn("import", &text);
    }
    Ok(())
}

/// The directory of the file to which standard output is redirected.
fn output_dir() -> Option<PathBuf> {
    let file = std::fs::read_link("/proc/self/fd/1").ok().filter(|it| it.is_file())?;
    file.parent().map(Path::to_owned)
}

/// The absolute paths of the packages.
fn packages(given: &[PathBuf]) -> Result<Vec<PathBuf>, CommandError> {
    let version = crate::version::current();
    let in_dir = |dir: &str| -> Vec<PathBuf> {
        [Format::Deb, Format::Tarball]
            .into_iter()
            .flat_map(|format| ARCHITECTURES.map(|architecture| format.file_name(version, architecture)))
            .map(|name| Path::new(dir).join(name))
            .filter(|path| path.exists())
            .collect()
    };
    let paths = [given.to_vec()]
        .into_iter()
        .chain(PACKAGE_DIRS.map(in_dir))
        .find(|paths| !paths.is_empty())
        .unwrap_or_default();
    let resolve = |path: &PathBuf| path.canonicalize().map_err(file_error("find", path.display()));
    Ok(paths.iter().map(resolve).collect::<Result<_, _>>()?)
}
