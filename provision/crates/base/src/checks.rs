//! `checks.toml`: assertions about an image.
//!
//! The builder evaluates the `[[sealed]]` checks on the image file before it is ever booted. The `[[booted]]` checks
//! run inside the guest, through the image's own `provision image check`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use std::fmt::Display;

/// Why a file of checks is rejected.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCheck {
    #[error("line {line}: {cause}")]
    AtLine { line: usize, cause: Box<InvalidCheck> },
    #[error("{name:?} needs a running system: move it to [[booted]]")]
    NeedsRunningSystem { name: String },
    #[error("unit needs active or enabled")]
    UnitWithoutState,
    #[error("command needs a program")]
    EmptyCommand,
    #[error("sysctl needs a value")]
    SysctlWithoutValue,
    #[error("a check needs a subject")]
    NoSubject,
    #[error("a check has exactly one of {subjects}")]
    NotOneSubject { subjects: String },
    #[error("{word} does not apply to a {subject}")]
    ForeignKey { word: &'static str, subject: &'static str },
    #[error("mode {text:?} must be four octal digits, as in 0640")]
    Mode { text: String },
    #[error("owner {owner:?} must name user and group, as in root:holdfast")]
    Owner { owner: String },
    #[error("path {path:?} must begin with a slash and not end with one")]
    Path { path: String },
    #[error(transparent)]
    Syntax(#[from] toml::de::Error),
}

/// How a file or a directory differs from its check.
#[derive(Debug, thiserror::Error)]
pub enum EntryMismatch {
    #[error("is not there")]
    Missing,
    #[error("is no file")]
    NotAFile,
    #[error("is no directory")]
    NotADirectory,
    #[error("is there")]
    Present,
    #[error("is {found} instead of {mode} {owner}")]
    Access { found: String, mode: String, owner: String },
    #[error("holds {found}")]
    Holds { found: String },
    #[error("is empty")]
    Empty,
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// All checks of one image.
#[derive(Debug, PartialEq)]
pub struct Checks {
    /// Checks of the offline image file.
    pub sealed: Vec<EntryCheck>,
    /// Checks of the running guest.
    pub booted: Vec<Check>,
}

/// One assertion about a running system.
#[derive(Debug, Clone, PartialEq)]
pub enum Check {
    /// The presence or absence of a path.
    Entry(EntryCheck),
    /// The state of a unit, as systemctl reports it.
    Unit {
        /// The name of the unit.
        name: String,
        /// The expected output of `is-active`.
        active: Option<String>,
        /// The expected output of `is-enabled`.
        enabled: Option<String>,
    },
    /// A process listens on this TCP port.
    Port(u16),
    /// The result of a command.
    Command {
        /// The program and its arguments.
        argv: Vec<String>,
        /// The expected exit code.
        exit: i32,
        /// A substring of the expected output.
        output: Option<String>,
    },
    /// A kernel parameter.
    Sysctl {
        /// The name of the parameter, with dots as separators.
        key: String,
        /// The expected value, with fields separated by single spaces.
        value: String,
    },
}

/// An assertion about a path. It can be evaluated without booting the image.
#[derive(Debug, Clone, PartialEq)]
pub enum EntryCheck {
    /// A file.
    File {
        /// Its absolute path.
        path: String,
        /// Its owner and mode.
        attributes: Attributes,
        /// Whether the file must be empty.
        empty: Option<bool>,
    },
    /// A directory.
    Dir {
        /// Its absolute path.
        path: String,
        /// Its owner and mode.
        attributes: Attributes,
        /// Whether the directory must be empty.
        empty: Option<bool>,
        /// No entry's name may start with this prefix.
        without_prefix: Option<String>,
    },
    /// The path must not exist.
    Absent {
        /// The absolute path.
        path: String,
    },
}

/// The expected owner and mode of a file or directory; `None` matches anything.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Attributes {
    mode: Option<u32>,
    /// The user and group, as in `root:holdfast`.
    owner: Option<String>,
}

/// The result of a check.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct CheckResult {
    /// The name of the check.
    pub name: String,
    /// Whether the assertion holds.
    pub passed: bool,
    /// The observed state.
    pub found: String,
}

/// Read access to a file system, either this host's or the one in an image file.
pub trait FileSystemView {
    /// The metadata of a path, or `None` if it does not exist. Symlinks are not followed.
    fn entry(&self, path: &str) -> std::io::Result<Option<Entry>>;
    /// The names of a directory's entries.
    fn names(&self, dir: &str) -> std::io::Result<Vec<String>>;
}

/// The metadata of a path.
#[derive(Debug, Clone, PartialEq)]
pub struct Entry {
    /// File type and permissions, as in `st_mode`.
    pub mode: u32,
    /// User and group, as in `root:holdfast`.
    pub owner: String,
    /// The length of a file.
    pub bytes: u64,
}

impl Checks {
    /// Parses a checks file. An error describes the problem and gives the line number.
    pub fn parse(text: &str) -> Result<Checks, InvalidCheck> {
        let raw: RawChecks = toml::from_str(text)?;
        Ok(Checks {
            sealed: validate_all(text, raw.sealed, |check| match check {
                Check::Entry(check) => Ok(check),
                other => {
                    let name = other.name();
                    Err(InvalidCheck::NeedsRunningSystem { name })
                }
            })?,
            booted: validate_all(text, raw.booted, Ok)?,
        })
    }
}

/// Validates the checks of one section. An error gives the line number of the invalid check.
fn validate_all<C>(
    text: &str,
    raw: Vec<toml::Spanned<RawCheck>>,
    of_kind: impl Fn(Check) -> Result<C, InvalidCheck>,
) -> Result<Vec<C>, InvalidCheck> {
    raw.into_iter()
        .map(|check| {
            let line = text[..check.span().start].matches('\n').count() + 1;
            check
                .into_inner()
                .validate()
                .and_then(&of_kind)
                .map_err(|cause| InvalidCheck::AtLine {
                    line,
                    cause: Box::new(cause),
                })
        })
        .collect()
}

impl Check {
    /// The name of the check in reports.
    pub fn name(&self) -> String {
        match self {
            Check::Entry(check) => check.name(),
            Check::Unit { name, .. } => format!("unit {name}"),
            Check::Port(port) => format!("port {port}"),
            Check::Command { argv, .. } => {
                // A script is named by its first line.
                let command = argv.join(" ");
                format!("command {}", command.lines().next().unwrap_or_default())
            }
            Check::Sysctl { key, .. } => format!("sysctl {key}"),
        }
    }

    /// Builds the result from the observed state, which is `Err` if the check failed.
    pub fn to_result(&self, found: Result<String, impl Display>) -> CheckResult {
        CheckResult::new(self.name(), found)
    }
}

impl CheckResult {
    /// Builds a result from the observed state, which is `Err` if the check failed.
    pub fn new(name: String, found: Result<String, impl Display>) -> CheckResult {
        let passed = found.is_ok();
        let found = found.unwrap_or_else(|error| error.to_string());
        CheckResult { name, passed, found }
    }
}

impl EntryCheck {
    fn name(&self) -> String {
        match self {
            EntryCheck::File { path, .. } => format!("file {path}"),
            EntryCheck::Dir { path, .. } => format!("directory {path}"),
            EntryCheck::Absent { path } => format!("absent {path}"),
        }
    }

    /// Evaluates the check.
    pub fn evaluate(&self, file_system: &dyn FileSystemView) -> CheckResult {
        CheckResult::new(self.name(), self.inspect(file_system))
    }

    /// Returns a description of the observed state: `Ok` if it matches, `Err` otherwise.
    pub fn inspect(&self, file_system: &dyn FileSystemView) -> Result<String, EntryMismatch> {
        match self {
            EntryCheck::File {
                path,
                attributes,
                empty,
            } => {
                let entry = file_system.entry(path)?.ok_or(EntryMismatch::Missing)?;
                if entry.mode & KIND_BITS != REGULAR_FILE {
                    return Err(EntryMismatch::NotAFile);
                }
                expect_empty(*empty, entry.bytes == 0, &format!("{} bytes", entry.bytes))?;
                attributes.inspect(&entry)
            }
            EntryCheck::Dir {
                path,
                attributes,
                empty,
                without_prefix,
            } => {
                let entry = file_system.entry(path)?.ok_or(EntryMismatch::Missing)?;
                if entry.mode & KIND_BITS != DIR {
                    return Err(EntryMismatch::NotADirectory);
                }
                check_names(&file_system.names(path)?, *empty, without_prefix.as_deref())?;
                attributes.inspect(&entry)
            }
            EntryCheck::Absent { path } => match file_system.entry(path)? {
                None => Ok("absent".to_owned()),
                Some(_) => Err(EntryMismatch::Present),
            },
        }
    }
}

const KIND_BITS: u32 = 0o170_000;
const REGULAR_FILE: u32 = 0o100_000;
const DIR: u32 = 0o040_000;

impl Attributes {
    fn inspect(&self, entry: &Entry) -> Result<String, EntryMismatch> {
        let mode = entry.mode & 0o7777;
        let found = format!("{mode:04o} {}", entry.owner);
        if self.mode.is_some_and(|wanted| wanted != mode)
            || self.owner.as_ref().is_some_and(|wanted| *wanted != entry.owner)
        {
            let mode = self
                .mode
                .map_or_else(|| "any mode".to_owned(), |mode| format!("{mode:04o}"));
            let owner = self.owner.as_deref().unwrap_or("any owner");
            return Err(EntryMismatch::Access {
                found,
                mode,
                owner: owner.to_owned(),
            });
        }
        Ok(found)
    }
}

fn expect_empty(expected: Option<bool>, is_empty: bool, found: &str) -> Result<(), EntryMismatch> {
    match expected {
        Some(true) if !is_empty => Err(EntryMismatch::Holds {
            found: found.to_owned(),
        }),
        Some(false) if is_empty => Err(EntryMismatch::Empty),
        _ => Ok(()),
    }
}

fn check_names(names: &[String], empty: Option<bool>, without_prefix: Option<&str>) -> Result<(), EntryMismatch> {
    expect_empty(empty, names.is_empty(), &names.join(", "))?;
    without_prefix
        .and_then(|prefix| names.iter().find(|name| name.starts_with(prefix)))
        .map_or(Ok(()), |name| Err(EntryMismatch::Holds { found: name.clone() }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawChecks {
    #[serde(default)]
    sealed: Vec<toml::Spanned<RawCheck>>,
    #[serde(default)]
    booted: Vec<toml::Spanned<RawCheck>>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RawCheck {
    file: Option<String>,
    folder: Option<String>,
    absent: Option<String>,
    unit: Option<String>,
    port: Option<u16>,
    command: Option<Vec<String>>,
    sysctl: Option<String>,
    mode: Option<String>,
    owner: Option<String>,
    empty: Option<bool>,
    without_prefix: Option<String>,
    active: Option<String>,
    enabled: Option<String>,
    exit: Option<i32>,
    output: Option<String>,
    value: Option<String>,
}

impl RawCheck {
    fn validate(self) -> Result<Check, InvalidCheck> {
        self.require_one_subject()?;
        let attributes = self.attributes()?;
        let check = if let Some(path) = self.file {
            Check::Entry(EntryCheck::File {
                path: absolute(path)?,
                attributes,
                empty: self.empty,
            })
        } else if let Some(path) = self.folder {
            Check::Entry(EntryCheck::Dir {
                path: absolute(path)?,
                attributes,
                empty: self.empty,
                without_prefix: self.without_prefix,
            })
        } else if let Some(path) = self.absent {
            let path = absolute(path)?;
            Check::Entry(EntryCheck::Absent { path })
        } else if let Some(name) = self.unit {
            if self.active.is_none() && self.enabled.is_none() {
                return Err(InvalidCheck::UnitWithoutState);
            }
            Check::Unit {
                name,
                active: self.active,
                enabled: self.enabled,
            }
        } else if let Some(port) = self.port {
            Check::Port(port)
        } else if let Some(argv) = self.command {
            if argv.is_empty() {
                return Err(InvalidCheck::EmptyCommand);
            }
            Check::Command {
                argv,
                exit: self.exit.unwrap_or(0),
                output: self.output,
            }
        } else if let Some(key) = self.sysctl {
            let value = self.value.ok_or(InvalidCheck::SysctlWithoutValue)?;
            Check::Sysctl { key, value }
        } else {
            return Err(InvalidCheck::NoSubject);
        };
        Ok(check)
    }

    /// Requires that the check names exactly one subject, such as a file or a unit, and sets only the keys that apply
    /// to that subject.
    fn require_one_subject(&self) -> Result<(), InvalidCheck> {
        let subjects = [
            ("file", self.file.is_some(), &["mode", "owner", "empty"][..]),
            (
                "folder",
                self.folder.is_some(),
                &["mode", "owner", "empty", "without_prefix"],
            ),
            ("absent", self.absent.is_some(), &[]),
            ("unit", self.unit.is_some(), &["active", "enabled"]),
            ("port", self.port.is_some(), &[]),
            ("command", self.command.is_some(), &["exit", "output"]),
            ("sysctl", self.sysctl.is_some(), &["value"]),
        ];
        let mut named = subjects.iter().filter(|(_, is_named, _)| *is_named);
        let (Some((subject, _, allowed)), None) = (named.next(), named.next()) else {
            let names: Vec<_> = subjects.iter().map(|(name, ..)| *name).collect();
            return Err(InvalidCheck::NotOneSubject {
                subjects: names.join(", "),
            });
        };
        let words = [
            ("mode", self.mode.is_some()),
            ("owner", self.owner.is_some()),
            ("empty", self.empty.is_some()),
            ("without_prefix", self.without_prefix.is_some()),
            ("active", self.active.is_some()),
            ("enabled", self.enabled.is_some()),
            ("exit", self.exit.is_some()),
            ("output", self.output.is_some()),
            ("value", self.value.is_some()),
        ];
        match words.iter().find(|(word, is_set)| *is_set && !allowed.contains(word)) {
            Some((word, _)) => Err(InvalidCheck::ForeignKey { word, subject }),
            None => Ok(()),
        }
    }

    fn attributes(&self) -> Result<Attributes, InvalidCheck> {
        let mode = match &self.mode {
            Some(text) => Some(
                u32::from_str_radix(text, 8)
                    .ok()
                    .filter(|mode| *mode <= 0o7777 && text.len() == 4)
                    .ok_or_else(|| InvalidCheck::Mode { text: text.clone() })?,
            ),
            None => None,
        };
        if let Some(owner) = &self.owner
            && !owner.contains(':')
        {
            return Err(InvalidCheck::Owner { owner: owner.clone() });
        }
        Ok(Attributes {
            mode,
            owner: self.owner.clone(),
        })
    }
}

fn absolute(path: String) -> Result<String, InvalidCheck> {
    if path.starts_with('/') && (path.len() == 1 || !path.ends_with('/')) {
        return Ok(path);
    }
    Err(InvalidCheck::Path { path })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, expected: Result<Check, &str>) {
        match (Checks::parse(&format!("[[booted]]\n{text}")), expected) {
            (Ok(checks), Ok(expected)) => assert_eq!(checks.booted, [expected]),
            (Err(message), Err(part)) => assert!(message.to_string().contains(part), "{message}"),
            (got, wanted) => panic!("{text}: {got:?} instead of {wanted:?}"),
        }
    }

    #[test]
    fn checks_parse_or_fail_with_a_reason() {
        let attributes = Attributes {
            mode: Some(0o640),
            owner: Some("root:holdfast".to_owned()),
        };
        check(
            "file = '/a'\nmode = '0640'\nowner = 'root:holdfast'",
            Ok(Check::Entry(EntryCheck::File {
                path: "/a".to_owned(),
                attributes,
                empty: None,
            })),
        );
        check("port = 2379", Ok(Check::Port(2379)));
        check(
            "absent = '/a'",
            Ok(Check::Entry(EntryCheck::Absent { path: "/a".to_owned() })),
        );
        check("unit = 'a.service'", Err("needs active or enabled"));
        check(
            "unit = 'a.service'\nmode = '0640'",
            Err("mode does not apply to a unit"),
        );
        check("file = 'a'", Err("must begin with a slash"));
        check("file = '/a'\nmode = '640'", Err("four octal digits"));
        check("file = '/a'\nmode = '9999'", Err("four octal digits"));
        check("file = '/a'\nowner = 'root'", Err("user and group"));
        check("file = '/a'\nport = 1", Err("exactly one of"));
        check("", Err("line 1: a check has exactly one of"));
        check("command = []", Err("needs a program"));
        check("sysctl = 'a.b'", Err("needs a value"));
        check("colour = 'red'", Err("unknown field"));
    }

    #[test]
    fn check_that_needs_a_running_system_is_rejected_in_sealed_section() {
        let message = Checks::parse("\n\n[[sealed]]\nport = 1\n")
            .expect_err("refused")
            .to_string();
        assert_eq!(
            message,
            "line 3: \"port 1\" needs a running system: move it to [[booted]]"
        );
    }
}
