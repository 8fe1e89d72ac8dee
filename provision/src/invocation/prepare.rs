//! The common start of most commands: read the configuration, open the target, gather its state.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::command::locks::Lock;
use crate::command::{CommandError, ErrorKind, Failure, Hint, shell_command, signals};
use crate::config::{self, ClusterRecord, ConfigSource, Layer, Origin, Spec, StartMode};
use crate::desired::{DesiredState, RenderError, render};
use crate::host::facts::{Facts, recorded_state};
use crate::host::files::read_only_usr;
use crate::host::{self, Entry, Host, RealHost};
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::paths;

/// A configuration and its text.
#[derive(Clone)]
pub(crate) struct Configuration {
    pub(crate) spec: Spec,
    pub(crate) text: String,
    pub(crate) source: ConfigSource,
    /// The file that sets each value.
    pub(crate) origins: BTreeMap<String, Origin>,
    /// The paths, on the target, of the files in `provision.d` that override the main configuration file.
    pub(crate) drop_ins: Vec<String>,
    /// The settings of all files, as [`paths::APPLIED_CONFIG`] stores them.
    merged: String,
    pub(crate) version: ConfigVersion,
    /// Whether `provision deploy` has sent it for this command.
    pub(crate) is_from_deploy: bool,
}

impl Configuration {
    /// The state that `host` should have. This also updates `spec.start` from the host's recorded membership.
    pub(crate) fn desired(&mut self, host: &RealHost) -> Result<DesiredState, CommandError> {
        let record = recorded_state(host)?.cluster;
        self.spec.start = StartMode::from_record(record.as_ref(), &self.spec);
        let mut desired = self.rendered()?;
        if let Some(name) = advertised_name(&self.spec, host)? {
            desired = desired.with_host_name(&self.spec, &name)?;
        }

        // Another spelling of the same settings is no change.
        if let Entry::File { content, .. } = host.entry(paths::APPLIED_CONFIG)?
            && let Ok(applied) = String::from_utf8(content)
            && let Ok(in_force) = config::parse(&config::applied_settings(&applied), None)
            && config::parse(&self.merged, None) == Ok(in_force)
            && let Some(file) = desired.files.iter_mut().find(|file| file.path == paths::APPLIED_CONFIG)
        {
            file.content = applied;
        }
        Ok(read_only_usr::relocate(desired, host)?)
    }

    /// The files and units of this configuration, whatever the state of the host.
    pub(crate) fn rendered(&self) -> Result<DesiredState, RenderError> {
        let mut desired = crate::desired::desired(&self.spec, &self.text)?;
        if self.version == ConfigVersion::Applied {
            // The operator's file may have edits, which must be neither applied nor overwritten.
            desired.files.retain(|file| file.path != paths::CONFIG_FILE);
        }
        Ok(desired.with_drop_ins(&self.drop_ins).with_applied_config(&self.merged))
    }
}

/// The host name for the environment files. `None` in a directory tree, and if they would override the operator's drop-in.
fn advertised_name(spec: &Spec, host: &RealHost) -> Result<Option<String>, CommandError> {
    let sets_urls = |setting: &host::DropInSetting| {
        let variables = ["ETCD_ADVERTISE_CLIENT_URLS=", "ETCD_ADVERTISE_ADDRESS_FOR="];
        setting.key == "Environment" && variables.iter().any(|variable| setting.value.starts_with(variable))
    };
    if *host.target() != host::Target::Live || host::server_drop_ins(host.target()).iter().any(sets_urls) {
        return Ok(None);
    }

    // While the server replaces the name with an address, a new name of the host needs no change of the files.
    if spec.advertises_address()
        && let Entry::File { content, .. } = host.entry(paths::CLUSTER_FILE)?
        && let Some(written) = String::from_utf8_lossy(&content)
            .lines()
            .find_map(|line| line.strip_prefix("ETCD_ADVERTISE_ADDRESS_FOR="))
    {
        return Ok(Some(
            written.trim_matches('"').trim_start_matches("https://").to_owned(),
        ));
    }
    let name = nix::unistd::gethostname().map_err(|error| host::file_error("read", "the host name")(error.into()))?;
    Ok(Some(name.to_string_lossy().into_owned()))
}

/// A file or directory of the configuration cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the configuration {}: {source}", path.display())]
pub(crate) struct ConfigUnreadable {
    pub(crate) path: PathBuf,
    pub(crate) source: std::io::Error,
}

impl Failure for ConfigUnreadable {
    fn kind(&self) -> ErrorKind {
        ErrorKind::ConfigurationUnreadable
    }

    fn hints(&self) -> Vec<Hint> {
        match self.source.kind() {
            std::io::ErrorKind::NotFound if self.path.is_symlink() => {
                vec![Hint::text("it is a symbolic link; mount or restore its target")]
            }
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

/// Reads the configuration that `global` names. A host to which this release has applied nothing has only the edited one.
pub(crate) fn configuration(
    global: &GlobalArguments,
    when_missing: WhenMissing,
) -> Result<Configuration, CommandError> {
    let edited = || edited_configuration(global, when_missing);
    select(global, || applied_configuration(global), edited)
}

fn select(
    global: &GlobalArguments,
    applied: impl FnOnce() -> Result<Option<Configuration>, CommandError>,
    edited: impl FnOnce() -> Result<Configuration, CommandError>,
) -> Result<Configuration, CommandError> {
    if reads_applied(global) {
        if let Some(applied) = applied()? {
            return Ok(applied);
        }
        if let Some(presumed) = presumed_configuration(global)? {
            return Ok(presumed);
        }
    }
    edited()
}

fn reads_applied(global: &GlobalArguments) -> bool {
    global.config_version == ConfigVersion::Applied && is_default(global)
}

/// The settings that are in force, if any have been applied.
pub(crate) fn applied_configuration(global: &GlobalArguments) -> Result<Option<Configuration>, CommandError> {
    let path = in_target(global, paths::APPLIED_CONFIG);
    let name = path.display().to_string();
    let bytes = match read_limited(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(ConfigUnreadable { path, source }.into()),
    };

    let source = ConfigSource::File(name.clone());
    let text = config::text(&source, &bytes)?.to_owned();
    let layers = [Layer {
        name,
        text: config::applied_settings(&text),
    }];
    Ok(Some(Configuration {
        version: ConfigVersion::Applied,
        ..from_layers(global, &layers, source, text)?
    }))
}

/// What is in force on a host that has no applied settings, and that a release up to 0.5.0 has set up: its edited files
/// with the defaults of that release. `None` for any other host.
pub(crate) fn presumed_configuration(global: &GlobalArguments) -> Result<Option<Configuration>, CommandError> {
    if !has_former_defaults(global) {
        return Ok(None);
    }

    let (name, text) = main_file(global, WhenMissing::Defaults)?;
    let main = Layer {
        name: name.clone(),
        text: text.clone(),
    };
    let mut below = image_layers(global)?;
    let mut all = [below.clone(), vec![main], read_drop_ins(global, paths::CONFIG_LAYERS)?].concat();

    // The parser reports a malformed file under its own name.
    all.retain(|layer| config::load::check_syntax(&layer.text).is_ok());
    let settings = config::flatten_layers(&all).parse().expect("valid TOML");
    let defaults = Layer {
        name: "the defaults of release 0.5.0".to_owned(),
        text: config::defaults_up_to_0_5_0(&settings).to_string(),
    };
    below.insert(0, defaults);
    layered_above(global, below, name, text).map(Some)
}

fn has_former_defaults(global: &GlobalArguments) -> bool {
    let root = global.root.as_deref().unwrap_or(Path::new("/"));
    if let Ok(host) = RealHost::open(Some(root))
        && let Ok(state) = recorded_state(&host)
    {
        return !state.files.is_empty() && !state.has_closed_defaults;
    }

    // The jobs run as the service user, who cannot read the state. Release 0.2.0 was the last one without applied
    // settings, and also the last one whose server had no reload.
    let unit = in_target(global, paths::UNIT_DIR).join(paths::SERVER_UNIT);
    std::fs::read_to_string(unit)
        .is_ok_and(|unit| unit.contains("\nExecStart=/usr/bin/holdfast\n") && !unit.contains("\nExecReload="))
}

/// The applied and the edited configuration, each read once, for a command that compares them.
#[derive(Clone)]
pub(crate) struct Configurations {
    pub(crate) global: GlobalArguments,
    /// The one with which the command works.
    pub(crate) selected: Result<Configuration, CommandError>,
    pub(crate) edited: Result<Configuration, CommandError>,
    applied: Option<Configuration>,
}

impl Configurations {
    pub(crate) fn read(global: &GlobalArguments) -> Configurations {
        let applied = applied_configuration(global);
        let edited = edited_configuration(global, WhenMissing::Refuse);
        Configurations {
            global: global.clone(),
            selected: select(global, || applied.clone(), || edited.clone()),
            edited,
            applied: applied.ok().flatten(),
        }
    }

    pub(crate) fn is_applied_selected(&self) -> bool {
        matches!(&self.selected, Ok(selected) if selected.version == ConfigVersion::Applied)
    }

    /// Whether the selected and the edited configuration are valid, and have the same settings.
    pub(crate) fn agree(&self) -> bool {
        matches!((&self.selected, &self.edited), (Ok(selected), Ok(edited)) if selected.spec == edited.spec)
    }

    /// Whether the command works with applied settings that the operator has edited since.
    pub(crate) fn ignores_edits(&self) -> bool {
        self.is_applied_selected() && !self.agree()
    }

    /// Like [`prepare`], for one of these configurations.
    pub(crate) fn prepare(&self, wanted: &Result<Configuration, CommandError>) -> Result<PreparedTarget, CommandError> {
        PreparedTarget::with_applied(&self.global, wanted.clone()?, self.applied.clone())
    }
}

/// For an operator who has just edited the configuration, and may expect a command to use the new values.
pub(crate) const IGNORED_EDITS_NOTE: &str =
    "Using the applied configuration. To see the edits that are not applied: provision plan";

/// [`Configurations::ignores_edits`], for a command that does not compare them itself.
pub(crate) fn ignores_edits(global: &GlobalArguments) -> bool {
    reads_applied(global) && Configurations::read(global).ignores_edits()
}

/// Reads enough of a file for [`config::text`] to refuse one that is too large.
fn read_limited(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let limit = config::load::CONFIG_BYTES_MAX as u64 + 1;
    std::fs::File::open(path)?.take(limit).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Merges the files of `provision.d` into the configuration, but only if the main file is the target's default
/// configuration file.
fn edited_configuration(global: &GlobalArguments, when_missing: WhenMissing) -> Result<Configuration, CommandError> {
    let (name, text) = main_file(global, when_missing)?;
    layered_above(global, image_layers(global)?, name, text)
}

/// The name and the text of the main file.
fn main_file(global: &GlobalArguments, when_missing: WhenMissing) -> Result<(String, String), CommandError> {
    if let Some(text) = &global.sent_config {
        return Ok(("the cluster's file".to_owned(), text.clone()));
    }

    let path = config_path(global);
    let name = path.display().to_string();
    let bytes = match read_limited(&path) {
        Ok(bytes) => bytes,
        Err(error)
            if is_absent(&path, &error)
                && is_default(global)
                && (when_missing == WhenMissing::Defaults
                    // Files in this host's `provision.d` count as a configuration even if the main file is missing.
                    || !read_drop_ins(global, paths::CONFIG_LAYERS)?.is_empty()) =>
        {
            let text = render::commented_out_config(global.profile)?;
            return Ok((ConfigSource::Defaults.to_string(), text));
        }
        Err(source) => return Err(ConfigUnreadable { path, source }.into()),
    };
    let text = config::text(&ConfigSource::File(name.clone()), &bytes)?.to_owned();
    Ok((name, text))
}

/// The files with the defaults of the target's image.
pub(crate) fn image_layers(global: &GlobalArguments) -> Result<Vec<Layer>, CommandError> {
    if is_default(global) {
        read_drop_ins(global, paths::IMAGE_LAYERS)
    } else {
        Ok(Vec::new())
    }
}

/// The configuration with the main file `name` above the defaults in `layers`.
pub(crate) fn layered_above(
    global: &GlobalArguments,
    mut layers: Vec<Layer>,
    name: String,
    text: String,
) -> Result<Configuration, CommandError> {
    layers.push(Layer {
        name: name.clone(),
        text: text.clone(),
    });
    let mut names = Vec::new();
    if is_default(global) {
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
    Ok(Configuration {
        drop_ins: names.into_iter().map(path).collect(),
        is_from_deploy: global.sent_config.is_some(),
        ..from_layers(global, &layers, source, text)?
    })
}

/// `source` and `text` are those of the main file.
fn from_layers(
    global: &GlobalArguments,
    layers: &[Layer],
    source: ConfigSource,
    text: String,
) -> Result<Configuration, CommandError> {
    let (mut spec, origins) = config::parse_layers(layers, global.profile)?;
    if let Some(dir) = &global.tls_dir {
        spec.tls.dir = dir.clone();
    }
    Ok(Configuration {
        spec,
        text,
        source,
        origins,
        drop_ins: Vec::new(),
        merged: config::flatten_layers(layers),
        version: ConfigVersion::Edited,
        is_from_deploy: false,
    })
}

/// The `*.toml` files in a directory of the target, ordered by name.
fn read_drop_ins(global: &GlobalArguments, dir: &str) -> Result<Vec<Layer>, CommandError> {
    let read = |path: PathBuf| {
        let name = path.display().to_string();
        let bytes = read_limited(&path).map_err(|source| ConfigUnreadable { path, source })?;
        let text = config::text(&ConfigSource::File(name.clone()), &bytes)?.to_owned();
        Ok(Layer { name, text })
    };
    list_drop_ins(in_target(global, dir))?.into_iter().map(read).collect()
}

/// Whether `error` means that nothing is at `path`. A link may lead to a volume that is not mounted.
pub(crate) fn is_absent(path: &Path, error: &std::io::Error) -> bool {
    error.kind() == std::io::ErrorKind::NotFound && !path.is_symlink()
}

/// The paths of the `*.toml` files in `dir`, ordered by name.
pub(crate) fn list_drop_ins(dir: PathBuf) -> Result<Vec<PathBuf>, CommandError> {
    let entries = match std::fs::read_dir(&dir).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Ok(entries) => entries,
        Err(error) if is_absent(&dir, &error) => return Ok(Vec::new()),
        // Going on without the files could drop a setting such as `encrypt_to`.
        Err(source) => return Err(ConfigUnreadable { path: dir, source }.into()),
    };
    let mut files: Vec<PathBuf> = entries
        .iter()
        .map(std::fs::DirEntry::path)
        .filter(|path| path.extension().is_some_and(|end| end == "toml"))
        .collect();
    files.sort();
    Ok(files)
}

/// The path of the configuration file. The default path is resolved inside the target, while a path given with
/// `--config` refers to this machine.
fn config_path(global: &GlobalArguments) -> PathBuf {
    if is_default(global) {
        in_target(global, paths::CONFIG_FILE)
    } else {
        global.config.clone()
    }
}

fn in_target(global: &GlobalArguments, path: &str) -> PathBuf {
    let root = global.root.as_deref().unwrap_or(Path::new("/"));
    root.join(path.trim_start_matches('/'))
}

pub(crate) fn is_default(global: &GlobalArguments) -> bool {
    global.config == Path::new(paths::CONFIG_FILE) && global.sent_config.is_none()
}

/// A target, the state it should have, and the state it has.
pub(crate) struct PreparedTarget {
    pub(crate) host: RealHost,
    pub(crate) desired: DesiredState,
    pub(crate) facts: Facts,
    pub(crate) configuration: Configuration,
    /// The settings that were in force when the command began. If their file is damaged, the plan shows it as a conflict.
    pub(crate) applied: Option<Configuration>,
}

impl PreparedTarget {
    /// Like [`prepare`], with a configuration that need not be in the target yet.
    pub(crate) fn gather(
        global: &GlobalArguments,
        configuration: Configuration,
    ) -> Result<PreparedTarget, CommandError> {
        PreparedTarget::with_applied(global, configuration, applied_configuration(global).ok().flatten())
    }

    fn with_applied(
        global: &GlobalArguments,
        mut configuration: Configuration,
        applied: Option<Configuration>,
    ) -> Result<PreparedTarget, CommandError> {
        let host = RealHost::open(global.root.as_deref())?;
        let desired = configuration.desired(&host)?;
        let facts = Facts::gather(&host, &desired)?;
        Ok(PreparedTarget {
            host,
            desired,
            facts,
            configuration,
            applied,
        })
    }

    /// Renders the files and gathers the facts again, after the host has changed.
    pub(crate) fn refresh(&mut self) -> Result<(), CommandError> {
        self.desired = self.configuration.desired(&self.host)?;
        self.facts = Facts::gather(&self.host, &self.desired)?;
        Ok(())
    }

    /// The recorded cluster membership.
    pub(crate) fn record(&self) -> Option<&ClusterRecord> {
        let is_single = self.configuration.spec.cluster == config::Cluster::Single;
        self.facts
            .state
            .cluster
            .as_ref()
            .filter(|record| is_single || !record.is_single)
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
    PreparedTarget::gather(global, configuration(global, when_missing)?)
}

/// Locks the target against other commands that change it. From here on this command also survives the loss of its
/// terminal, because it must restart the services that it stops.
pub(crate) fn lock_host(global: &GlobalArguments) -> Result<host::files::lock::FileLock, CommandError> {
    Lock::Host.assert_declared();
    signals::ignore_hangup().map_err(host::file_error("handle", "signals"))?;
    let (lock, name) = match &global.root {
        // Lock the tree's root directory itself, so that no lock file is left in the tree.
        Some(root) => (host::files::lock::try_lock_dir(root)?, root.display().to_string()),
        None => {
            let path = Path::new(paths::HOST_LOCK);
            let dir = path.parent().unwrap_or(Path::new("/"));
            std::fs::create_dir_all(dir).map_err(host::file_error("create", dir.display()))?;
            (host::files::lock::try_lock(path)?, paths::HOST_LOCK.to_owned())
        }
    };
    lock.ok_or_else(|| host::files::lock::held_by_another_command(name.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn applied_configuration_ignores_edits_and_leaves_them_alone() {
        let root = tempfile::tempdir().expect("temporary directory");
        let root = root.path();
        let unit = GlobalArguments {
            config_version: ConfigVersion::Applied,
            ..global(root)
        };
        let quota = || {
            configuration(&unit, WhenMissing::Refuse)
                .expect("valid")
                .spec
                .quota
                .to_string()
        };

        // As on a host that an earlier release has set up.
        put(root, paths::CONFIG_FILE, "storage.quota = '1GiB'");
        put(
            root,
            &format!("{}/50-site.toml", paths::CONFIG_LAYERS),
            "storage.quota = '3GiB'",
        );
        assert_eq!(quota(), "3GiB");

        let edited = configuration(&global(root), WhenMissing::Refuse).expect("valid");
        for file in edited.rendered().expect("rendered").files {
            put(root, &file.path, &file.content);
        }
        assert!(!ignores_edits(&unit));

        for edit in ["storage.quota = '4GiB'", "storage.quota = 'lots'", "["] {
            put(root, &format!("{}/60-edit.toml", paths::CONFIG_LAYERS), edit);
            assert_eq!(quota(), "3GiB");
            assert!(ignores_edits(&unit));
        }
        let files = prepare(&unit, WhenMissing::Refuse).expect("prepared").desired.files;
        assert!(files.iter().all(|file| file.path != paths::CONFIG_FILE));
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
    fn link_without_a_target_is_an_error() {
        for path in [paths::CONFIG_FILE, paths::CONFIG_LAYERS] {
            let root = tempfile::tempdir().expect("temporary directory");
            let link = root.path().join(path.trim_start_matches('/'));
            std::fs::create_dir_all(link.parent().expect("a parent")).expect("a directory");
            std::os::unix::fs::symlink(root.path().join("gone"), link).expect("a link");
            let error = configuration(&global(root.path()), WhenMissing::Defaults).err();
            assert!(error.expect("refused").to_string().contains(path));
        }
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
