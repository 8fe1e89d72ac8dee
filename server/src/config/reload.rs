//! Reads the configuration again, and decides whether a running server can take it.
//!
//! A reload goes through the same parser and validation as a start, so it gives the values that a restart would give.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::environment_file;
use super::error::{ConfigError, environment_name};
use super::flag::OnReload;
use super::flags::{self, FLAGS};
use super::notice::Notice;
use super::raw::{self, RawInvocation, RawSettings};
use super::validate::read_bounded;
use super::validated::{AutoCompaction, Config, Invocation, LogLevel, PrefixBudget, Quota};

/// Names the file from which the service manager has taken the server's variables.
const ENVIRONMENT_FILE_VARIABLE: &str = "HOLDFAST_ENVIRONMENT_FILE";

/// The values of the flags that are marked with [`OnReload::Apply`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReloadableSettings {
    /// `None` for no limit.
    pub(crate) quota: Option<u64>,
    pub(crate) nospace_auto_disarm: bool,
    pub(crate) quota_guard: bool,
    pub(crate) quota_min_history: Duration,
    pub(crate) prefix_budgets: Vec<PrefixBudget>,
    pub(crate) auto_compaction: AutoCompaction,
    pub(crate) log_level: LogLevel,
    /// A watch stream keeps the interval with which it was opened.
    pub(crate) progress_interval: Duration,
}

impl ReloadableSettings {
    pub(crate) fn of(config: &Config) -> ReloadableSettings {
        ReloadableSettings {
            quota: match config.quota {
                Quota::Bytes(bytes) => Some(bytes),
                Quota::Unlimited => None,
            },
            nospace_auto_disarm: config.nospace_auto_disarm,
            quota_guard: config.quota_guard,
            quota_min_history: config.quota_min_history,
            prefix_budgets: config.prefix_budgets.clone(),
            auto_compaction: config.auto_compaction,
            log_level: config.log_level,
            progress_interval: config.watch_progress_notify_interval,
        }
    }

    /// The quota, if the quota guard is on.
    pub(crate) fn guarded_quota(&self) -> Option<u64> {
        if self.quota_guard { self.quota } else { None }
    }

    /// The values for the metrics and the status page. Both are public, so the budgets, which name keys, are left out.
    /// The quota has its own metric.
    pub(crate) fn labels(&self) -> Vec<(&'static str, String)> {
        let (mode, retention) = self.auto_compaction.flag_values();
        vec![
            ("auto_compaction_mode", mode.to_owned()),
            ("auto_compaction_retention", retention),
            ("log_level", format!("{:?}", self.log_level).to_lowercase()),
            ("nospace_auto_disarm", self.nospace_auto_disarm.to_string()),
            ("quota_guard", self.quota_guard.to_string()),
            ("quota_min_history", format!("{:?}", self.quota_min_history)),
        ]
    }
}

/// What the server was started with.
pub struct ConfigSource {
    arguments: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
    settings: RawSettings,
    environment_file: Option<EnvironmentFile>,
}

/// A configuration that the running server can take.
pub(crate) struct Reloaded {
    pub(crate) settings: ReloadableSettings,
    /// The notices that the start has not logged already.
    pub(crate) notes: Vec<Notice>,
    /// The text of the environment file, if the settings come from it.
    pub(crate) environment_text: Option<String>,
}

impl ConfigSource {
    /// Like [`Config::from_process`], and keeps what a reload needs.
    ///
    /// # Errors
    /// As [`Config::from_process`]. An unusable environment file is no error.
    pub fn load(
        arguments: Vec<OsString>,
        environment: Vec<(OsString, OsString)>,
    ) -> Result<(Invocation, ConfigSource), ConfigError> {
        let raw = raw::collect(&arguments, &environment, read_bounded)?;
        let settings = match &raw {
            RawInvocation::Serve(settings) => settings.clone(),
            RawInvocation::Help | RawInvocation::Print(_) => RawSettings::default(),
        };
        let environment_file = environment
            .iter()
            .find(|(name, path)| name == ENVIRONMENT_FILE_VARIABLE && !path.is_empty())
            .map(|(_, path)| EnvironmentFile::read(path.into()));
        let source = ConfigSource {
            arguments,
            environment,
            settings,
            environment_file,
        };
        Ok((Invocation::from_raw(raw)?, source))
    }

    fn config_file(&self) -> Option<&Path> {
        self.settings.notes.iter().find_map(|note| match note {
            Notice::FileLoaded { path } => Some(path.as_path()),
            _ => None,
        })
    }

    /// The text that the environment file had at the start, if one is named.
    pub(crate) fn environment_text(&self) -> Option<&str> {
        self.environment_file.as_ref().map(|file| file.text.as_str())
    }

    /// The variables that a reload takes from the environment file. There are none if a reload cannot use that file.
    pub(crate) fn reloadable_variables(&self) -> Vec<String> {
        let in_file = self.environment_file.as_ref().map(|file| &file.variables);
        let (Some(Ok(in_file)), None) = (in_file, self.config_file()) else {
            return Vec::new();
        };
        FLAGS
            .iter()
            .filter(|flag| flag.on_reload == OnReload::Apply)
            .map(|flag| environment_name(flag.name))
            .filter(|name| !is_overridden(name, in_file, &self.environment))
            .collect()
    }

    /// Reads the configuration file again, or else the environment file. Returns `None` if there is neither.
    pub(crate) fn reload(&self) -> Result<Option<Reloaded>, ConfigError> {
        let (path, settings, environment_text) = if let Some(path) = self.config_file() {
            let settings = self.collect(&self.environment, read_bounded)?;
            // Editors truncate a file before they write it. That must not reset every setting to its default.
            if settings.by_name.is_empty() {
                return Err(no_settings(path));
            }
            (path, settings, None)
        } else if let Some(file) = &self.environment_file {
            let text = read_bounded(&file.path).map_err(|error| unreadable(&file.path, &error))?;
            let environment = file.replace_variables(&self.environment, &text)?;
            let settings = self.collect(&environment, |_| Err(io::Error::other("setting it needs a restart")))?;
            (file.path.as_path(), settings, Some(text))
        } else {
            return Ok(None);
        };

        let mut config = Config::from_settings(settings.clone())?;
        let refused = flags_needing_restart(&self.settings, &settings);
        if !refused.is_empty() {
            return Err(ConfigError::new(format!(
                "{}: changing --{} needs a restart",
                path.display(),
                refused.join(", --")
            )));
        }

        let logged = Config::from_settings(self.settings.clone())?.notes;
        if let Some(key) = Notice::new_unknown_key(&logged, &config.notes) {
            // The setting that it was meant to be would return to its default.
            return Err(ConfigError::new(format!(
                "{}: the key {key} is unknown; correct or remove it",
                path.display()
            )));
        }
        config.notes.retain(|note| !logged.contains(note));
        Ok(Some(Reloaded {
            settings: ReloadableSettings::of(&config),
            notes: config.notes,
            environment_text,
        }))
    }

    fn collect(
        &self,
        environment: &[(OsString, OsString)],
        read_file: fn(&Path) -> io::Result<String>,
    ) -> Result<RawSettings, ConfigError> {
        match raw::collect(&self.arguments, environment, read_file)? {
            RawInvocation::Serve(settings) => Ok(settings),
            RawInvocation::Help | RawInvocation::Print(_) => unreachable!("these arguments have started a server"),
        }
    }
}

/// The flags that `new` changes although they are not reloadable. Each flag is judged by its effect on the [`Config`],
/// so another spelling of a value, or an explicit default, is no change.
fn flags_needing_restart(running: &RawSettings, new: &RawSettings) -> Vec<&'static str> {
    let effect = |settings: &RawSettings| {
        let mut config = Config::from_settings(settings.clone()).ok()?;
        config.notes.clear();
        Some(config)
    };

    // This flag has done its work at the start, and operators must remove it before the next one.
    let mut accepted = running.clone();
    if flags::FORCE_NEW_CLUSTER.read(new) == Ok(false) {
        accepted.by_name.remove(flags::FORCE_NEW_CLUSTER.name);
    }

    let in_force = effect(&accepted);
    let mut refused = Vec::new();
    for flag in FLAGS.iter().filter(|flag| flag.on_reload == OnReload::Refuse) {
        let mut candidate = accepted.clone();
        match new.get_even_if_empty(flag.name) {
            Some(setting) => candidate.by_name.insert(flag.name, setting.clone()),
            None => candidate.by_name.remove(flag.name),
        };
        if candidate.by_name == accepted.by_name || effect(&candidate) == in_force {
            // Changes accumulate, because two flags may have an effect only together.
            accepted = candidate;
        } else {
            refused.push(flag.name);
        }
    }
    refused
}

/// The environment file as of the start.
struct EnvironmentFile {
    path: PathBuf,
    text: String,
    variables: Result<HashMap<String, String>, ConfigError>,
}

impl EnvironmentFile {
    fn read(path: PathBuf) -> EnvironmentFile {
        let text = read_bounded(&path);
        let variables = match &text {
            Ok(text) => parse_variables(&path, text),
            // A unit may declare the file as optional.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(HashMap::new()),
            Err(error) => Err(unreadable(&path, error)),
        };
        EnvironmentFile {
            path,
            text: text.unwrap_or_default(),
            variables,
        }
    }

    /// The environment that the process would have if the file had contained `text` at the start.
    fn replace_variables(
        &self,
        process: &[(OsString, OsString)],
        text: &str,
    ) -> Result<Vec<(OsString, OsString)>, ConfigError> {
        let new = parse_variables(&self.path, text)?;
        if new.is_empty() {
            return Err(no_settings(&self.path));
        }
        // Without the old variables, it is unknown which ones were removed or are overridden.
        let old = self.variables.as_ref().map_err(|error| {
            ConfigError::new(format!(
                "a restart is needed, because the file was unusable at the start: {error}"
            ))
        })?;

        let mut environment = process.to_vec();
        for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
            if !is_overridden(name, old, process) {
                environment.retain(|(other, _)| other != name.as_str());
                environment.extend(new.get(name).map(|value| (name.into(), value.into())));
            }
        }
        Ok(environment)
    }
}

/// Whether the process got another value than the file had at the start, for example from a drop-in.
fn is_overridden(name: &str, in_file: &HashMap<String, String>, process: &[(OsString, OsString)]) -> bool {
    in_file
        .get(name)
        .is_some_and(|value| !process.contains(&(name.into(), value.into())))
}

fn parse_variables(path: &Path, text: &str) -> Result<HashMap<String, String>, ConfigError> {
    environment_file::parse(text)
        .map_err(|line| ConfigError::new(format!("{}:{line}: expected NAME=\"VALUE\"", path.display())))
}

fn unreadable(path: &Path, error: &io::Error) -> ConfigError {
    ConfigError::new(format!("cannot read {}: {error}", path.display()))
}

fn no_settings(path: &Path) -> ConfigError {
    ConfigError::new(format!("{} has no settings", path.display()))
}
