//! The common start of most commands: read the configuration, open the target, gather its state.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::command::locks::Lock;
use crate::command::{CommandError, ErrorKind, Failure, Hint, shell_command};
use crate::config::{self, ClusterRecord, ConfigSource, Layer, Origin, Spec, StartMode};
use crate::host::arguments::GlobalArguments;
use crate::host::facts::{Facts, recorded_state};
use crate::host::render::{self, DesiredState, RenderError};
use crate::host::{self, RealHost, read_only_usr};
use crate::paths;

/// A configuration and its text.
pub(crate) struct Configuration {
    pub(crate) spec: Spec,
    pub(crate) text: String,
    pub(crate) source: ConfigSource,
    /// The file that sets each value.
    pub(crate) origins: BTreeMap<String, Origin>,
    /// The paths, on the target, of the files in `provision.d` that override the main configuration file.
    pub(crate) drop_ins: Vec<String>,
}

impl Configuration {
    /// The desired state of the target.
    pub(crate) fn desired(&self) -> Result<DesiredState, RenderError> {
        Ok(render::desired(&self.spec, &self.text)?.with_drop_ins(&self.drop_ins))
    }
}

/// A file or directory of the configuration cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the configuration {}: {source}", path.display())]
pub(crate) struct ConfigUnreadable {
    path: PathBuf,
    pub(crate) source: std::io::Error,
}

impl Failure for ConfigUnreadable {
    fn kind(&self) -> ErrorKind {
        ErrorKind::ConfigurationUnreadable
    }

    fn hints(&self) -> Vec<Hint> {
        match self.source.kind() {
            std::io::ErrorKind::NotFound => {
                vec![Hint::run("write one with", shell_command!["provision", "init-config"])]
            }
            std::io::ErrorKind::PermissionDenied => {
                vec![Hint::text("run this command with sudo, on a host of the cluster")]
            }
            _ => Vec::new(),
        }
    }
}

/// What to do without a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenMissing {
    /// Fail, because the host's desired state cannot be derived without a configuration.
    Refuse,
    /// Use the profile's defaults and write them out with their comments.
    Defaults,
}

/// Reads the configuration that `global` names.
pub(crate) fn configuration(
    global: &GlobalArguments,
    when_missing: WhenMissing,
) -> Result<Configuration, CommandError> {
    let path = config_path(global);
    let name = path.display().to_string();
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error)
            if error.kind() == std::io::ErrorKind::NotFound
                && is_default(global)
                && (when_missing == WhenMissing::Defaults
                    // Files in this host's `provision.d` count as a configuration even if the main file is missing.
                    || !read_drop_ins(global, paths::CONFIG_LAYERS)?.is_empty()) =>
        {
            let text = render::commented_out_config(global.profile)?;
            return layered(global, ConfigSource::Defaults.to_string(), text);
        }
        Err(source) => return Err(ConfigUnreadable { path, source }.into()),
    };
    let text = config::text(&ConfigSource::File(name.clone()), &bytes)?.to_owned();
    layered(global, name, text)
}

/// Merges the files of `provision.d` into the configuration, but only if the main file is the target's default
/// configuration file.
fn layered(global: &GlobalArguments, name: String, text: String) -> Result<Configuration, CommandError> {
    let base = Layer {
        name: name.clone(),
        text: text.clone(),
    };
    let mut layers = vec![base];
    let mut names = Vec::new();
    if is_default(global) {
        let below = read_drop_ins(global, paths::IMAGE_LAYERS)?;
        layers.splice(0..0, below);
        let above = read_drop_ins(global, paths::CONFIG_LAYERS)?;
        let file_name = |layer: &Layer| Some(Path::new(&layer.name).file_name()?.to_owned());
        names.extend(above.iter().filter_map(file_name));
        layers.extend(above);
    }
    let path = |name: std::ffi::OsString| format!("{}/{}", paths::CONFIG_LAYERS, name.display());
    let source = if name == ConfigSource::Defaults.to_string() {
        ConfigSource::Defaults
    } else {
        ConfigSource::File(name)
    };
    if layers.len() == 1 {
        // A single file is validated separately, so that every error gives a line number.
        config::load(&source, text.as_bytes(), global.profile)?;
    }
    let (mut spec, origins) = config::parse_layers(&layers, global.profile)?;
    if let Some(dir) = &global.tls_dir {
        spec.tls.dir = dir.clone();
    }
    Ok(Configuration {
        spec,
        text,
        source,
        origins,
        drop_ins: names.into_iter().map(path).collect(),
    })
}

/// The `*.toml` files in a directory of the target, ordered by name.
fn read_drop_ins(global: &GlobalArguments, dir: &str) -> Result<Vec<Layer>, CommandError> {
    let root = global.root.as_deref().unwrap_or(Path::new("/"));
    let dir = root.join(dir.trim_start_matches('/'));
    let entries = match std::fs::read_dir(&dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        // Going on without the files could drop a setting such as `encrypt_to`.
        Err(source) => return Err(ConfigUnreadable { path: dir, source }.into()),
    };
    let mut files: Vec<PathBuf> = entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|end| end == "toml"))
        .collect();
    files.sort();
    files
        .into_iter()
        .map(|path| {
            let name = path.display().to_string();
            let bytes = std::fs::read(&path).map_err(|source| ConfigUnreadable { path, source })?;
            let text = config::text(&ConfigSource::File(name.clone()), &bytes)?.to_owned();
            Ok(Layer { name, text })
        })
        .collect()
}

/// The path of the configuration file. The default path is resolved inside the target, while a path given with
/// `--config` refers to this machine.
fn config_path(global: &GlobalArguments) -> PathBuf {
    match &global.root {
        Some(root) if is_default(global) => root.join(paths::CONFIG_FILE.trim_start_matches('/')),
        _ => global.config.clone(),
    }
}

fn is_default(global: &GlobalArguments) -> bool {
    global.config == Path::new(paths::CONFIG_FILE)
}

/// A target, the state it should have, and the state it has.
pub(crate) struct PreparedTarget {
    pub(crate) host: RealHost,
    pub(crate) desired: DesiredState,
    pub(crate) facts: Facts,
    pub(crate) configuration: Configuration,
}

impl PreparedTarget {
    /// The recorded cluster membership.
    pub(crate) fn record(&self) -> Option<&ClusterRecord> {
        self.facts.state.cluster.as_ref()
    }
}

/// The configuration and the recorded cluster membership, whether or not systemd runs here.
pub(crate) fn spec_and_record(global: &GlobalArguments) -> Result<(Spec, Option<ClusterRecord>), CommandError> {
    let configuration = configuration(global, WhenMissing::Refuse)?;
    let root = global.root.as_deref().unwrap_or(Path::new("/"));
    let record = recorded_state(&RealHost::open(Some(root))?)?.cluster;
    Ok((configuration.spec, record))
}

/// Gathers everything that a plan needs.
pub(crate) fn prepare(global: &GlobalArguments, when_missing: WhenMissing) -> Result<PreparedTarget, CommandError> {
    let mut configuration = configuration(global, when_missing)?;
    let host = RealHost::open(global.root.as_deref())?;
    let record = recorded_state(&host)?.cluster;
    configuration.spec.start = StartMode::from_record(record.as_ref(), &configuration.spec);
    let desired = read_only_usr::relocate(configuration.desired()?, &host)?;
    let facts = Facts::gather(&host, &desired)?;
    Ok(PreparedTarget {
        host,
        desired,
        facts,
        configuration,
    })
}

/// Locks the target against other commands that change it. From here on this command also survives the loss of its
/// terminal, because it must restart the services that it stops.
pub(crate) fn lock_host(global: &GlobalArguments) -> Result<host::lock::FileLock, CommandError> {
    Lock::Host.assert_declared();
    host::ignore_hangup().map_err(host::file_error("handle", "signals"))?;
    let (lock, name) = match &global.root {
        // Lock the tree's root directory itself, so that no lock file is left in the tree.
        Some(root) => (host::lock::try_lock_dir(root)?, root.display().to_string()),
        None => {
            let path = Path::new(paths::HOST_LOCK);
            let dir = path.parent().unwrap_or(Path::new("/"));
            std::fs::create_dir_all(dir).map_err(host::file_error("create", dir.display()))?;
            (host::lock::try_lock(path)?, paths::HOST_LOCK.to_owned())
        }
    };
    lock.ok_or_else(|| host::lock::held_by_another_command(name.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::arguments::ConfigVersion;

    fn global(root: &Path) -> GlobalArguments {
        GlobalArguments {
            root: Some(root.to_owned()),
            ..GlobalArguments::for_this_host(ConfigVersion::Edited)
        }
    }

    fn put(root: &Path, path: &str, text: &str) {
        let path = root.join(path.trim_start_matches('/'));
        std::fs::create_dir_all(path.parent().expect("a directory")).expect("directory");
        std::fs::write(path, text).expect("file");
    }

    #[test]
    fn image_drop_ins_still_apply_after_first_run() {
        let root = tempfile::tempdir().expect("temporary directory");
        let (root, global) = (root.path(), global(root.path()));
        let drop_in = format!("{}/50-image.toml", paths::IMAGE_LAYERS);
        let text = "profile = \"dev\"\n[storage]\nquota = \"3GiB\"\n";
        put(root, &drop_in, text);
        let first = configuration(&global, WhenMissing::Defaults).expect("good");
        assert_eq!(first.spec.quota.to_string(), "3GiB");
        // Write the configuration file as the first run would.
        put(root, paths::CONFIG_FILE, &first.text);
        let second = configuration(&global, WhenMissing::Refuse).expect("good");
        assert_eq!(second.spec, first.spec);
        assert_eq!(second.text, first.text);
    }

    #[test]
    fn unreadable_drop_in_directory_is_an_error() {
        let root = tempfile::tempdir().expect("temporary directory");
        put(root.path(), paths::CONFIG_FILE, "");
        put(root.path(), paths::CONFIG_LAYERS, "not a directory");
        let error = configuration(&global(root.path()), WhenMissing::Defaults).err();
        assert!(error.expect("refused").to_string().contains("provision.d"));
    }

    #[test]
    fn missing_config_file_is_accepted_with_host_drop_in_but_not_image_drop_in() {
        let root = tempfile::tempdir().expect("temporary directory");
        let (root, global) = (root.path(), global(root.path()));
        let text = "[node]\nname = \"n7\"\n";
        let in_image = format!("{}/50-image.toml", paths::IMAGE_LAYERS);
        put(root, &in_image, text);
        assert!(configuration(&global, WhenMissing::Refuse).is_err());
        let on_host = format!("{}/60-credential.toml", paths::CONFIG_LAYERS);
        put(root, &on_host, text);
        let known = configuration(&global, WhenMissing::Refuse).expect("good");
        assert_eq!(known.spec.fixed_name(), Some("n7"));
    }
}
