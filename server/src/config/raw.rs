//! The raw settings: the unparsed text of each setting, and where it came from.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use super::error::{ConfigError, Source, environment_name};
use super::flag::ValueKind;
use super::flags;
use super::notice::Notice;
use super::unsupported::{self, UnsupportedKind};
use super::{file, help, stray_characters};

/// The prefix of all of etcd's environment variables.
const ENVIRONMENT_PREFIX: &str = "ETCD_";

/// The error for etcd 3.5's `--proxy`.
pub(super) const NO_PROXY: &str = "proxy mode is not supported: this host would create a cluster \
                                   of its own; point clients to the members' URLs, or run `etcd \
                                   grpc-proxy`";

/// One setting in its original text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RawSetting {
    pub(super) text: String,
    pub(super) source: Source,
}

/// The requested action.
pub(super) enum RawInvocation {
    /// Print the help.
    Help,
    /// Print this text.
    Print(String),
    /// Run a server with these settings.
    Serve(RawSettings),
}

/// The effective settings by flag name, and notices about ignored or deprecated settings.
#[derive(Clone, Default)]
pub(super) struct RawSettings {
    pub(super) by_name: SettingMap,
    /// The feature gates that were set through the flags of older etcd releases.
    old_gates: Vec<RawSetting>,
    pub(super) notes: Vec<Notice>,
}

impl RawSettings {
    /// Like [`RawSettings::get`], for settings where an empty value has a meaning.
    pub(super) fn get_even_if_empty(&self, name: &str) -> Option<&RawSetting> {
        self.by_name.get(name)
    }

    /// All settings that are not empty.
    pub(super) fn all(&self) -> impl Iterator<Item = (&'static str, &RawSetting)> {
        self.by_name
            .iter()
            .map(|(name, setting)| (*name, setting))
            .filter(|(_, setting)| !setting.text.is_empty())
    }

    /// The setting of the flag `name`. An empty value counts as unset, as in etcd's environment.
    pub(super) fn get(&self, name: &str) -> Option<&RawSetting> {
        self.by_name.get(name).filter(|setting| !setting.text.is_empty())
    }

    /// Adds a feature gate that was set through an older flag.
    pub(super) fn add_old_gate(&mut self, gate: &str, on: bool, source: Source) {
        let text = format!("{gate}={on}");
        self.old_gates.push(RawSetting { text, source });
    }

    /// Merges the older flags into `feature-gates`, whose own items take precedence, and looks for stray characters.
    fn finish(mut self) -> Result<RawInvocation, ConfigError> {
        while let Some(gate) = self.old_gates.pop() {
            let gates = self.by_name.entry(flags::FEATURE_GATES.name);
            gates
                .and_modify(|gates| gates.text = format!("{},{}", gate.text, gates.text))
                .or_insert(gate);
        }
        self.notes.extend(stray_characters::check(&self.by_name)?);
        Ok(RawInvocation::Serve(self))
    }
}

/// Reads the arguments (without the program's name), the environment and the configuration file, if one is set.
///
/// A file overrides everything else. Without a file, setting both a flag and its variable is an error.
pub(super) fn collect(
    arguments: &[OsString],
    environment: &[(OsString, OsString)],
    read_file: impl Fn(&Path) -> io::Result<String>,
) -> Result<RawInvocation, ConfigError> {
    let mut settings = match parse_arguments(arguments)? {
        RawInvocation::Serve(settings) => settings,
        print @ (RawInvocation::Help | RawInvocation::Print(_)) => return Ok(print),
    };
    if let Some(path) = config_file(&settings.by_name, environment) {
        return from_file(path, read_file)?.finish();
    }
    let variables = parse_environment(environment)?;
    settings.notes.extend(variables.notes);
    settings.old_gates = [variables.old_gates, settings.old_gates].concat();
    for (name, variable) in variables.by_name {
        let variable_name = environment_name(name);
        if !settings.by_name.contains_key(name) {
            settings.notes.push(Notice::VariableUsed {
                name: variable_name,
                value: unsupported::display_value(name, &variable.text),
            });
            settings.by_name.insert(name, variable);
        } else if environment.iter().any(|(set, _)| *set == *variable_name) {
            return Err(ConfigError::new(format!(
                "conflicting environment variable {variable_name} is shadowed by corresponding command-line \
                 flag --{name} (either unset environment variable or disable flag)",
            )));
        } else {
            // The variable has the older name, which current etcd ignores.
            let name = environment_name(&format!("experimental-{name}"));
            settings.notes.push(Notice::FlagIgnored { name });
        }
    }
    settings.finish()
}

pub(super) type SettingMap = BTreeMap<&'static str, RawSetting>;

fn config_file(raw: &SettingMap, environment: &[(OsString, OsString)]) -> Option<PathBuf> {
    let variable = environment_name(flags::CONFIG_FILE.name);
    let raw = raw
        .get(flags::CONFIG_FILE.name)
        .map(|setting| PathBuf::from(&setting.text));
    let set = environment.iter().find(|(name, _)| *name == *variable);
    raw.filter(|path| !path.as_os_str().is_empty())
        .or_else(|| set.map(|(_, value)| PathBuf::from(value)))
        .filter(|path| !path.as_os_str().is_empty())
}

/// Parses flags by Go's rules: one dash or two, `--x=v` or `--x v`; the last occurrence wins.
fn parse_arguments(arguments: &[OsString]) -> Result<RawInvocation, ConfigError> {
    let mut settings = RawSettings::default();
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        let argument = text_of(argument)?;
        if argument == "--" && rest.as_slice().is_empty() {
            break;
        }
        let Some(raw) = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')) else {
            return Err(not_a_flag(argument));
        };
        let (name, value) = match raw.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (raw, None),
        };
        if name.is_empty() || name.starts_with('-') {
            return Err(not_a_flag(argument));
        }
        let name = if name == "h" { flags::HELP.name } else { name };
        let name = current_name(name, &format!("--{name}"), &mut settings.notes);
        let source = Source::Flag;
        let is_on = || parse_bool(&source, name, value.unwrap_or("true"));
        let mut value_or_next = || match value {
            Some(value) => Ok(value),
            None => {
                let missing = || ConfigError::new(format!("flag needs an argument: --{name}"));
                text_of(rest.next().ok_or_else(missing)?)
            }
        };
        let Some(flag) = flags::find(name) else {
            if let Some(gate) = unsupported::gate(name) {
                let on = is_on()?;
                settings.add_old_gate(gate, on, source);
                continue;
            }
            let value = match unsupported::classify(name) {
                UnsupportedKind::Ignored => value_or_next()?,
                UnsupportedKind::IgnoredBoolean => value.unwrap_or_default(),
                UnsupportedKind::Rejected => {
                    let value = value_or_next()?;
                    let note = unsupported::rejected(&source, name, value);
                    settings.notes.extend((!value.is_empty()).then_some(note));
                    continue;
                }
                UnsupportedKind::Unknown => return Err(unknown_flag(name)),
            };
            if unsupported::enables_proxy(name, value) {
                return Err(ConfigError::invalid_value(&source, name, value, NO_PROXY));
            }
            let name = format!("--{name}");
            settings.notes.push(Notice::FlagIgnored { name });
            continue;
        };
        let text = match flag.kind {
            ValueKind::Switch if !is_on()? => continue,
            ValueKind::Switch if name == flags::VERSION.name => {
                return Ok(RawInvocation::Print(help::version()));
            }
            ValueKind::Switch => return Ok(RawInvocation::Help),
            ValueKind::Boolean => value.unwrap_or("true").to_owned(),
            _ => value_or_next()?.to_owned(),
        };
        settings.by_name.insert(flag.name, RawSetting { text, source });
    }
    Ok(RawInvocation::Serve(settings))
}

/// The current name of a setting. Adds a notice if `name` is deprecated; `spelling` is how the operator wrote it.
pub(super) fn current_name<'n>(name: &'n str, spelling: &str, notes: &mut Vec<Notice>) -> &'n str {
    let Some(new) = unsupported::renamed(name) else {
        return name;
    };
    notes.push(Notice::Renamed {
        old: spelling.to_owned(),
        new: format!("--{new}"),
    });
    new
}

fn text_of(argument: &OsString) -> Result<&str, ConfigError> {
    argument
        .to_str()
        .ok_or_else(|| ConfigError::new(format!("the argument {} is not UTF-8", argument.to_string_lossy())))
}

fn not_a_flag(argument: &str) -> ConfigError {
    ConfigError::new(format!(
        "{argument:?} is not a valid flag; flags are written --name=value"
    ))
}

fn unknown_flag(name: &str) -> ConfigError {
    let hint = match unsupported::nearest(name) {
        Some(nearest) => format!("; did you mean --{nearest}?"),
        None => "; --help lists the flags".to_owned(),
    };
    ConfigError::new(format!("flag provided but not defined: --{name}{hint}"))
}

/// The spellings of a boolean that Go accepts.
const TRUE: [&str; 6] = ["1", "t", "T", "true", "TRUE", "True"];
const FALSE: [&str; 6] = ["0", "f", "F", "false", "FALSE", "False"];

pub(super) const EXPECTED_BOOLEAN: &str = "expected true or false";

/// Parses a boolean as Go does.
pub(super) fn parse_bool(source: &Source, name: &str, text: &str) -> Result<bool, ConfigError> {
    match text {
        text if TRUE.contains(&text) => Ok(true),
        text if FALSE.contains(&text) => Ok(false),
        _ => Err(ConfigError::invalid_value(source, name, text, EXPECTED_BOOLEAN)),
    }
}

fn parse_environment(environment: &[(OsString, OsString)]) -> Result<RawSettings, ConfigError> {
    let mut settings = RawSettings::default();
    for (variable, value) in environment {
        let Some(suffix) = variable.to_str().and_then(|v| v.strip_prefix(ENVIRONMENT_PREFIX)) else {
            continue;
        };
        if value.is_empty() || suffix == "UNSUPPORTED_ARCH" {
            continue;
        }
        let variable = format!("{ENVIRONMENT_PREFIX}{suffix}");
        if suffix == "VERSION" {
            settings.notes.push(Notice::VariableSpecial { name: variable });
            continue;
        }
        let text = value.to_string_lossy().into_owned();
        let name = suffix.to_lowercase().replace('_', "-");
        let is_exact = environment_name(&name) == variable;
        if let Some(gate) = unsupported::gate(&name).filter(|_| is_exact) {
            let on = parse_bool(&Source::Environment, &name, &text)?;
            settings.add_old_gate(gate, on, Source::Environment);
            continue;
        }
        let name = if is_exact {
            current_name(&name, &variable, &mut settings.notes).to_owned()
        } else {
            name
        };
        let known = flags::find(&name).filter(|flag| flag.kind != ValueKind::Switch && is_exact);
        match known {
            Some(_) if value.to_str().is_none() => {
                return Err(ConfigError::new(format!("the value of {variable} is not UTF-8")));
            }
            Some(flag) => {
                let source = Source::Environment;
                settings.by_name.insert(flag.name, RawSetting { text, source });
            }
            None => settings.notes.extend(unsupported_variable(variable, &name, &text)?),
        }
    }
    Ok(settings)
}

fn unsupported_variable(variable: String, name: &str, text: &str) -> Result<Option<Notice>, ConfigError> {
    let is_disabled = FALSE.contains(&text) || text == "*";
    let invalid = |reason| ConfigError::invalid_value(&Source::Environment, name, text, reason);
    match unsupported::classify(name) {
        UnsupportedKind::Rejected if is_disabled => Ok(None),
        UnsupportedKind::Rejected => Ok(Some(unsupported::rejected(&Source::Environment, name, text))),
        _ if unsupported::enables_proxy(name, text) => Err(invalid(NO_PROXY)),
        UnsupportedKind::Ignored | UnsupportedKind::IgnoredBoolean => Ok(Some(Notice::FlagIgnored { name: variable })),
        UnsupportedKind::Unknown => Ok(Some(Notice::VariableUnknown {
            name: variable,
            meant: unsupported::nearest(name).map(environment_name),
        })),
    }
}

fn from_file(path: PathBuf, read_file: impl Fn(&Path) -> io::Result<String>) -> Result<RawSettings, ConfigError> {
    let text = read_file(&path)
        .map_err(|error| ConfigError::new(format!("cannot read --config-file {}: {error}", path.display())))?;
    let mut settings = file::parse(&path, &text)?;
    settings.notes.insert(0, Notice::FileLoaded { path });
    Ok(settings)
}
