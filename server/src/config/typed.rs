//! The raw settings: the unparsed text and the source of each.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use super::flag::{Kind, Row};
use super::flags;
use super::foreign::{self, Foreign};
use super::note::Note;
use super::refusal::{Refusal, Source, environment_name};
use super::{file, help};

/// The prefix of all of etcd's environment variables.
const ENVIRONMENT_PREFIX: &str = "ETCD_";

/// The error for etcd 3.5's `--proxy`.
pub(super) const NO_PROXY: &str = "proxy mode is not supported: this host would create a cluster \
                                   of its own; point clients to the members' URLs, or run `etcd \
                                   grpc-proxy`";

/// One setting in its original text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Setting {
    pub(super) text: String,
    pub(super) source: Source,
}

/// The requested action.
pub(super) enum Typed {
    /// Print this text.
    Print(String),
    /// Run a server with these settings.
    Serve(Settings),
}

/// The effective settings by flag name, and notices for the operator about the others.
#[derive(Default)]
pub(super) struct Settings {
    by_name: ByName,
    pub(super) notes: Vec<Note>,
}

impl Settings {
    /// Like [`RawSettings::get`], for settings where an empty value has a meaning.
    pub(super) fn get_even_if_empty(&self, name: &str) -> Option<&Setting> {
        self.by_name.get(name)
    }

    /// All settings that are not empty.
    pub(super) fn all(&self) -> impl Iterator<Item = (&'static str, &Setting)> {
        let all = self.by_name.iter().map(|(name, setting)| (*name, setting));
        all.filter(|(_, setting)| !setting.text.is_empty())
    }

    /// The setting of the flag `name`. An empty value counts as unset, as in etcd's environment.
    pub(super) fn get(&self, name: &str) -> Option<&Setting> {
        self.by_name
            .get(name)
            .filter(|setting| !setting.text.is_empty())
    }
}

/// Reads the arguments (without the program's name), the environment and the configuration file, if one is set.
///
/// A file overrides everything else. Without a file, setting both a flag and its variable is an error.
pub(super) fn collect(
    arguments: &[OsString],
    environment: &[(OsString, OsString)],
    read_file: impl Fn(&Path) -> io::Result<String>,
) -> Result<Typed, Refusal> {
    let Arguments {
        settings: typed,
        print,
        notes: typed_notes,
    } = parse_arguments(arguments)?;
    if let Some(text) = print {
        return Ok(Typed::Print(text));
    }
    if let Some(path) = config_file(&typed, environment) {
        return from_file(path, read_file).map(Typed::Serve);
    }
    let (variables, variable_notes) = parse_environment(environment)?;
    let mut notes = typed_notes;
    notes.extend(variable_notes);
    let mut by_name = typed;
    for (name, variable) in variables {
        if by_name.contains_key(name) {
            return Err(Refusal::new(format!(
                "conflicting environment variable {} is shadowed by corresponding command-line \
                 flag --{name} (either unset environment variable or disable flag)",
                environment_name(name),
            )));
        }
        notes.push(Note::VariableUsed {
            name: environment_name(name),
            value: foreign::shown(name, &variable.text),
        });
        by_name.insert(name, variable);
    }
    check_texts(&by_name)?;
    Ok(Typed::Serve(Settings { by_name, notes }))
}

pub(super) type ByName = BTreeMap<&'static str, Setting>;

fn config_file(typed: &ByName, environment: &[(OsString, OsString)]) -> Option<PathBuf> {
    let variable = environment_name(flags::CONFIG_FILE.name);
    let typed = typed
        .get(flags::CONFIG_FILE.name)
        .map(|setting| PathBuf::from(&setting.text));
    let set = environment.iter().find(|(name, _)| *name == *variable);
    typed
        .filter(|path| !path.as_os_str().is_empty())
        .or_else(|| set.map(|(_, value)| PathBuf::from(value)))
        .filter(|path| !path.as_os_str().is_empty())
}

struct Arguments {
    settings: ByName,
    print: Option<String>,
    notes: Vec<Note>,
}

/// Parses flags by Go's rules: one dash or two, `--x=v` or `--x v`; the last occurrence wins.
fn parse_arguments(arguments: &[OsString]) -> Result<Arguments, Refusal> {
    let mut settings = BTreeMap::new();
    let mut notes = Vec::new();
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        let argument = text_of(argument)?;
        let Some(typed) = argument
            .strip_prefix("--")
            .or_else(|| argument.strip_prefix('-'))
        else {
            return Err(not_a_flag(argument));
        };
        let (name, value) = match typed.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (typed, None),
        };
        if name.is_empty() || name.starts_with('-') {
            return Err(not_a_flag(argument));
        }
        let name = if name == "h" { flags::HELP.name } else { name };
        let name = current_name(name, &format!("--{name}"), &mut notes);
        let Some(flag) = flags::find(name) else {
            let takes_next = match (foreign::gate(name), foreign::meaning(name)) {
                (Some(gate), _) => {
                    let on = boolean(&Source::Flag, name, value.unwrap_or("true"))?;
                    add_gate(&mut settings, gate, on, Source::Flag);
                    false
                }
                (None, Foreign::Ignored) => value.is_none(),
                (None, Foreign::IgnoredBoolean) => false,
                (None, Foreign::Needed | Foreign::Unknown) => return Err(unknown_flag(name)),
            };
            if foreign::gate(name).is_none() {
                notes.push(Note::FlagIgnored {
                    name: format!("--{name}"),
                });
            }
            let value = match takes_next {
                true => rest.next().map(text_of).transpose()?,
                false => Some(value.unwrap_or_default()),
            };
            let Some(value) = value else {
                return Err(Refusal::new(format!("flag needs an argument: --{name}")));
            };
            if foreign::makes_a_proxy(name, value) {
                return Err(Refusal::of_value(&Source::Flag, name, value, NO_PROXY));
            }
            continue;
        };
        if flag.kind == Kind::Switch {
            if switch(flag, value)? {
                let print = if flag.name == flags::VERSION.name {
                    help::version()
                } else {
                    help::help()
                };
                return Ok(Arguments {
                    settings,
                    print: Some(print),
                    notes,
                });
            }
            continue;
        }
        let text = match value {
            Some(value) => value.to_owned(),
            None if flag.kind == Kind::Boolean => "true".to_owned(),
            None => match rest.next() {
                Some(value) => text_of(value)?.to_owned(),
                None => return Err(Refusal::new(format!("flag needs an argument: --{name}"))),
            },
        };
        settings.insert(
            flag.name,
            Setting {
                text,
                source: Source::Flag,
            },
        );
    }
    Ok(Arguments {
        settings,
        print: None,
        notes,
    })
}

/// Rejects carriage returns, control characters and quotation marks that a value picked up from a file: they would
/// change the name of a directory, member or host.
fn check_texts(settings: &ByName) -> Result<(), Refusal> {
    for (name, Setting { text, source }) in settings {
        let is_list = flags::find(name).is_some_and(|flag| flag.kind == Kind::List);
        // JSON values may contain quotation marks and line ends.
        let parts: Vec<&str> = match is_list {
            _ if text.starts_with('{') => continue,
            true => text.split(',').map(str::trim).collect(),
            false => vec![text],
        };
        let refuse = |reason| Err(Refusal::of_value(source, name, text, reason));
        if parts.iter().any(|part| part.ends_with('\r')) {
            return refuse(
                "it ends in a carriage return, probably from Windows line endings; save the file \
                 that sets it with Unix line endings",
            );
        }
        if parts.iter().any(|part| part.contains(char::is_control)) {
            return refuse("it contains a line break or another control character");
        }
        let has_quotes = |part: &&str| part.contains('"') || part.starts_with('\'');
        if parts.iter().any(has_quotes) {
            return refuse("the quotation marks would become part of the value; remove them");
        }
    }
    Ok(())
}

/// The current name of a setting. Adds a notice if `name` is deprecated; `spelling` is how the operator wrote it.
fn current_name<'n>(name: &'n str, place: &str, notes: &mut Vec<Note>) -> &'n str {
    let Some(new) = foreign::renamed(name) else {
        return name;
    };
    notes.push(Note::Renamed {
        old: place.to_owned(),
        new: format!("--{new}"),
    });
    new
}

/// Adds a feature gate to the setting `feature-gates`.
pub(super) fn add_gate(settings: &mut ByName, gate: &str, on: bool, source: Source) {
    let name = flags::FEATURE_GATES.name;
    let gate = format!("{gate}={on}");
    settings
        .entry(name)
        .and_modify(|setting| setting.text = format!("{},{gate}", setting.text))
        .or_insert(Setting { text: gate, source });
}

fn text_of(argument: &OsString) -> Result<&str, Refusal> {
    argument.to_str().ok_or_else(|| {
        Refusal::new(format!(
            "the argument {} is not UTF-8",
            argument.to_string_lossy()
        ))
    })
}

fn not_a_flag(argument: &str) -> Refusal {
    Refusal::new(format!(
        "{argument:?} is not a valid flag; flags are written --name=value"
    ))
}

fn unknown_flag(name: &str) -> Refusal {
    let hint = match (foreign::meaning(name), foreign::nearest(name)) {
        (Foreign::Needed, _) => format!("; {}", foreign::NEEDED_ADVICE),
        (_, Some(nearest)) => format!("; did you mean --{nearest}?"),
        (_, None) => "; --help lists the flags".to_owned(),
    };
    Refusal::new(format!("flag provided but not defined: --{name}{hint}"))
}

/// The spellings of a boolean that Go accepts.
const TRUE: [&str; 6] = ["1", "t", "T", "true", "TRUE", "True"];
const FALSE: [&str; 6] = ["0", "f", "F", "false", "FALSE", "False"];

fn switch(flag: &Row, value: Option<&str>) -> Result<bool, Refusal> {
    boolean(&Source::Flag, flag.name, value.unwrap_or("true"))
}

/// Parses a boolean as Go does.
pub(super) fn boolean(source: &Source, name: &str, text: &str) -> Result<bool, Refusal> {
    match text {
        text if TRUE.contains(&text) => Ok(true),
        text if FALSE.contains(&text) => Ok(false),
        _ => Err(Refusal::of_value(
            source,
            name,
            text,
            "expected true or false",
        )),
    }
}

fn parse_environment(environment: &[(OsString, OsString)]) -> Result<(ByName, Vec<Note>), Refusal> {
    let mut variables = BTreeMap::new();
    let mut notes = Vec::new();
    for (variable, value) in environment {
        let Some(suffix) = variable
            .to_str()
            .and_then(|v| v.strip_prefix(ENVIRONMENT_PREFIX))
        else {
            continue;
        };
        if value.is_empty() || suffix == "UNSUPPORTED_ARCH" {
            continue;
        }
        let variable = format!("{ENVIRONMENT_PREFIX}{suffix}");
        if suffix == "VERSION" {
            notes.push(Note::VariableSpecial { name: variable });
            continue;
        }
        let text = value
            .to_str()
            .ok_or_else(|| Refusal::new(format!("the value of {variable} is not UTF-8")))?
            .to_owned();
        let name = suffix.to_lowercase().replace('_', "-");
        let is_exact = environment_name(&name) == variable;
        if let Some(gate) = foreign::gate(&name).filter(|_| is_exact) {
            let on = boolean(&Source::Environment, &name, &text)?;
            add_gate(&mut variables, gate, on, Source::Environment);
            continue;
        }
        let name = match is_exact {
            true => current_name(&name, &variable, &mut notes).to_owned(),
            false => name,
        };
        let known = flags::find(&name).filter(|flag| flag.kind != Kind::Switch && is_exact);
        match known {
            Some(flag) => {
                variables.insert(
                    flag.name,
                    Setting {
                        text,
                        source: Source::Environment,
                    },
                );
            }
            None => notes.extend(foreign_variable(variable, &name, &text)?),
        }
    }
    Ok((variables, notes))
}

fn foreign_variable(variable: String, name: &str, text: &str) -> Result<Option<Note>, Refusal> {
    let asks_for_nothing = FALSE.contains(&text) || text == "*";
    match foreign::meaning(name) {
        Foreign::Needed if asks_for_nothing => Ok(None),
        Foreign::Needed => Err(Refusal::of_value(
            &Source::Environment,
            name,
            text,
            foreign::NEEDED_ADVICE,
        )),
        _ if foreign::makes_a_proxy(name, text) => Err(Refusal::of_value(
            &Source::Environment,
            name,
            text,
            NO_PROXY,
        )),
        Foreign::Ignored | Foreign::IgnoredBoolean => {
            Ok(Some(Note::FlagIgnored { name: variable }))
        }
        Foreign::Unknown => Ok(Some(Note::VariableUnknown {
            name: variable,
            meant: foreign::nearest(name).map(environment_name),
        })),
    }
}

fn from_file(
    path: PathBuf,
    read_file: impl Fn(&Path) -> io::Result<String>,
) -> Result<Settings, Refusal> {
    let text = read_file(&path).map_err(|error| {
        Refusal::new(format!(
            "cannot read --config-file {}: {error}",
            path.display()
        ))
    })?;
    let (settings, mut notes) = file::parse(&path, &text)?;
    notes.insert(0, Note::FileLoaded { path });
    let by_name = settings
        .into_iter()
        .map(|(flag, setting)| (flag.name, setting))
        .collect();
    check_texts(&by_name)?;
    Ok(Settings { by_name, notes })
}
