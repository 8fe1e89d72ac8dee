//! Parses the configuration into a validated [`Spec`], and reports every issue with its line number.

use std::fmt;

use encoding_rs::{Encoding, UTF_8};

use super::raw::{Profile, RawSpec};
use super::validated::Spec;
use super::{error_messages, exposure};
use crate::command::{ErrorKind, Failure};

/// The size limit for a configuration file. A complete configuration is about 8 KiB.
pub(crate) const CONFIG_BYTES_MAX: usize = provision_base::config_file::CONFIG_BYTES_MAX;

/// The maximum length of the message for one issue. For comparison, a list of all keys of a section has about 400
/// characters.
const MESSAGE_CHARACTERS_MAX: usize = 1000;

/// The source of the configuration, for messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConfigSource {
    /// A file, with the name that the operator specified.
    File(String),
    /// No file: a profile's defaults.
    Defaults,
}

/// One problem in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfigIssue {
    /// The file that has the issue, if the configuration was merged from several.
    pub(crate) file: Option<String>,
    /// The line number, counted from 1; `None` if the issue does not belong to a single line.
    pub(crate) line: Option<usize>,
    pub(crate) message: String,
}

/// All issues of a rejected configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) struct ConfigError {
    pub(crate) source_name: String,
    pub(crate) issues: Vec<ConfigIssue>,
}

impl Failure for ConfigError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::BadConfiguration
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, issue) in self.issues.iter().enumerate() {
            if index > 0 {
                writeln!(formatter)?;
            }
            let message = printable(&issue.message);
            let file = issue.file.as_ref().unwrap_or(&self.source_name);
            match issue.line {
                Some(line) => write!(formatter, "{file}:{line}: {message}")?,
                None => write!(formatter, "{file}: {message}")?,
            }
        }
        Ok(())
    }
}

/// Escapes and truncates a message so that it is a single line. A message may quote a value, and the value can contain
/// line breaks or terminal control sequences.
fn printable(message: &str) -> String {
    let mut shown = String::new();
    for character in message.chars().take(MESSAGE_CHARACTERS_MAX) {
        match character {
            '"' | '\'' | '\\' => shown.push(character),
            _ => shown.extend(character.escape_debug()),
        }
    }
    if message.chars().nth(MESSAGE_CHARACTERS_MAX).is_some() {
        shown.push('…');
    }
    shown
}

impl fmt::Display for ConfigSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConfigSource::File(name) => formatter.write_str(name),
            ConfigSource::Defaults => formatter.write_str("built-in defaults"),
        }
    }
}

/// Parses `bytes` as a configuration. `profile` overrides the profile that the file specifies.
///
/// # Errors
/// When the configuration is invalid. The error lists all issues with their line numbers.
pub(crate) fn load(source: &ConfigSource, bytes: &[u8], profile: Option<Profile>) -> Result<Spec, ConfigError> {
    let text = text(source, bytes)?;
    parse(text, profile).map_err(|issues| ConfigError {
        source_name: source.to_string(),
        issues,
    })
}

/// The text of a configuration.
///
/// # Errors
/// When the configuration is too large or is not UTF-8.
pub(crate) fn text<'a>(source: &ConfigSource, bytes: &'a [u8]) -> Result<&'a str, ConfigError> {
    let reject = |message: &str| ConfigError {
        source_name: source.to_string(),
        issues: vec![ConfigIssue {
            file: None,
            line: None,
            message: message.to_owned(),
        }],
    };
    if bytes.len() > CONFIG_BYTES_MAX {
        return Err(reject(
            "the file is larger than 1 MiB; check whether it is the right one",
        ));
    }
    std::str::from_utf8(bytes).map_err(|error| reject(&not_utf8(bytes, error.valid_up_to())))
}

/// The error message for a file that is not UTF-8, which TOML requires. Detects UTF-16, which some Windows editors
/// write, by its byte order mark.
fn not_utf8(bytes: &[u8], valid_up_to: usize) -> String {
    if Encoding::for_bom(bytes).is_some_and(|(encoding, _)| encoding != UTF_8) {
        "the file is UTF-16 text; save it as UTF-8 (iconv -f UTF-16 -t UTF-8)".to_owned()
    } else {
        let before = bytes[..valid_up_to].iter().filter(|byte| **byte == b'\n');
        format!("line {} is not valid UTF-8; save the file as UTF-8", before.count() + 1)
    }
}

/// Parses `text` as a configuration. `profile` overrides the profile that the text specifies.
///
/// # Errors
/// When the configuration is invalid. The error lists all issues with their line numbers.
pub(crate) fn parse(text: &str, profile: Option<Profile>) -> Result<Spec, Vec<ConfigIssue>> {
    let mut raw: RawSpec = toml::from_str(text).map_err(|error| vec![syntax_issue(text, &error)])?;
    exposure::add_defaults(&mut raw);
    let mut validator = Validator {
        text,
        issues: Vec::new(),
    };
    let spec = Spec::check(&raw, profile, &mut validator);
    if validator.issues.is_empty() {
        Ok(spec)
    } else {
        Err(validator.issues)
    }
}

/// Checks that `text` is valid TOML with known keys and values of the right types.
pub(crate) fn check_syntax(text: &str) -> Result<(), Vec<ConfigIssue>> {
    toml::from_str::<RawSpec>(text)
        .map(drop)
        .map_err(|error| vec![syntax_issue(text, &error)])
}

/// Collects issues, each with its line number in `text`.
pub(super) struct Validator<'a> {
    text: &'a str,
    issues: Vec<ConfigIssue>,
}

impl Validator<'_> {
    /// Records an issue with the value at `span`.
    pub(super) fn reject(&mut self, span: Option<std::ops::Range<usize>>, message: String) {
        let line = span.map(|span| line_of(self.text, span.start));
        self.issues.push(ConfigIssue {
            file: None,
            line,
            message,
        });
    }
}

/// The number of the line that contains the byte at `offset`.
fn line_of(text: &str, offset: usize) -> usize {
    text.as_bytes()[..offset.min(text.len())]
        .iter()
        .filter(|byte| **byte == b'\n')
        .count()
        + 1
}

/// An issue reported by the TOML parser or by a value's type.
pub(crate) fn syntax_issue(text: &str, error: &toml::de::Error) -> ConfigIssue {
    syntax_issue_with_keys(text, error, &[])
}

/// Like [`syntax_issue`], for a table that may also have `more_keys`.
pub(crate) fn syntax_issue_with_keys(text: &str, error: &toml::de::Error, more_keys: &[&str]) -> ConfigIssue {
    let line = error.span().map(|span| line_of(text, span.start));
    let raw = line.and_then(|line| text.lines().nth(line - 1));
    ConfigIssue {
        file: None,
        line,
        message: error_messages::explain_error(error.message(), raw.unwrap_or_default(), more_keys),
    }
}

/// The line and the message of each issue in a configuration.
#[cfg(test)]
pub(super) fn issues(text: &str) -> Vec<(Option<usize>, String)> {
    parse(text, None)
        .err()
        .unwrap_or_default()
        .into_iter()
        .map(|issue| (issue.line, issue.message))
        .collect()
}

/// Asserts that a configuration has exactly one issue, at `line`, whose message contains `words`.
#[cfg(test)]
#[track_caller]
pub(super) fn assert_single_issue(text: &str, line: Option<usize>, words: &str) {
    let found = issues(text);
    let [(at, message)] = &found[..] else {
        panic!("{text}\n{found:?}")
    };
    assert_eq!(*at, line, "{text}\n{message}");
    assert!(message.contains(words), "{text}\n{message}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_key_reports_line_and_suggestion() {
        let check = |text, line, message: &str| {
            assert_eq!(issues(text), [(Some(line), message.to_owned())]);
        };
        let message = "unknown key \"quotaa\"; did you mean \"quota\"?";
        check("schema = 1\n\n[storage]\nquotaa = \"2GiB\"\n", 4, message);
        let message = "unknown key \"sotrage\"; did you mean \"storage\"?";
        check("[sotrage]\n", 1, message);
        let message = "unknown key \"colour\"; known here: level, format";
        check("[log]\ncolour = \"x\"\n", 2, message);
    }

    #[test]
    fn size_without_unit_is_rejected_with_line_number() {
        assert_single_issue("[storage]\nquota = \"2\"\n", Some(2), "such as \"2GiB\"");
        let found = issues("[storage]\nquota = 2147483648\n");
        assert_eq!(found[0].0, Some(2));
    }

    #[test]
    fn echoed_values_are_escaped_and_truncated() {
        let source = ConfigSource::File("x.toml".to_owned());
        let error_for = |text: &str| {
            let error = load(&source, text.as_bytes(), None).expect_err("no profile");
            error.to_string()
        };
        let text = error_for("profile = \"a\\n\\u001B[2J\"\n");
        assert!(text.contains("a\\n\\u{1b}[2J") && !text.contains('\n'), "{text}");
        let text = error_for(&format!("profile = \"{}\"\n", "x".repeat(100_000)));
        assert!(text.len() < 1100 && text.ends_with('…'), "{text}");
    }

    #[test]
    fn errors_quote_no_secret() {
        for text in [
            "server.flags.discovery-password = hunter2",
            "server.flags.discovery-user = me:hunter2",
            "[server.flags]\ndiscovery-password: hunter2",
            "server.flags = { discovery-password = hunter2 }",
            "backup.remote.proxy = http://me:hunter2@proxy",
            "cluster.read_only_keys = ['-----BEGIN OPENSSH PRIVATE KEY----- hunter2']",
        ] {
            let found = issues(text);
            assert!(found[0].0.is_some() && !found[0].1.contains("hunter2"), "{found:?}");
        }
    }

    #[test]
    fn common_mistakes_get_corrections() {
        for (raw, expected) in [
            (
                "[defrag]\nenabled = no",
                "enabled = no is not TOML; write: enabled = false",
            ),
            (
                "[defrag]\nenabled = True",
                "enabled = True is not TOML; write: enabled = true",
            ),
            (
                "[defrag]\nenabled = \"no\"",
                "enabled needs true or false, without quotes; it has the text \"no\"",
            ),
            ("[node]\nname = n1", "name = n1 is not TOML; write: name = \"n1\""),
            ("[node]\nname = “n1”", "name = “n1” is not TOML; write: name = \"n1\""),
            ("[node]\nname: n1", "name: n1 is not TOML; write: name = \"n1\""),
            ("[node]\nname = \"n1", "name = \"n1 is not TOML; write: name = \"n1\""),
            (
                "[storage]\nquota = 2GiB",
                "quota = 2GiB is not TOML; write: quota = \"2GiB\"",
            ),
            (
                "[listen]\nclient = [http://10.0.0.1:2379]",
                "client = [http://10.0.0.1:2379] is not TOML; write: client = [\"http://10.0.0.1:2379\"]",
            ),
            (
                "[storage]\nquota = 2147483648",
                "2147483648 is not a size; write \"2GiB\"",
            ),
            (
                "[defrag]\nsettle = 30",
                "settle needs a duration with its unit, such as \"90s\"; it has the number 30",
            ),
            (
                "[listen]\nclient = \"http://10.0.0.1:2379\"",
                "client needs a list: [\"...\", \"...\"]; it has the text \"http://10.0.0.1:2379\"",
            ),
            (
                "[cluster]\nmembers = [\"http://10.0.0.1:2380\"]",
                "members needs a table such as { name = \"n1\", peer = \"http://10.0.0.1:2380\" }; it has the text \"http://10.0.0.1:2380\"",
            ),
            (
                "\nprofile = \"Produktion\"",
                "unknown value \"Produktion\"; known here: dev, prod",
            ),
            ("\nprofile = \"PROD\"", "unknown value \"PROD\"; did you mean \"prod\"?"),
        ] {
            assert_eq!(issues(raw), [(Some(2), expected.to_owned())]);
        }
    }

    #[test]
    fn non_utf8_file_gets_encoding_hint() {
        let source = ConfigSource::File("x.toml".to_owned());
        let error_for = |bytes: &[u8]| text(&source, bytes).expect_err("no UTF-8").to_string();
        let wide = error_for(b"\xff\xfes\0c\0h\0");
        assert!(wide.contains("UTF-16") && wide.contains("save it as UTF-8"), "{wide}");
        let old = error_for(b"schema = 1\n# gr\xf6\xdfer\n");
        assert!(
            old.contains("line 2") && old.contains("save the file as UTF-8"),
            "{old}"
        );
    }

    #[test]
    fn toml_syntax_error_reports_line() {
        let found = issues("schema = 1\nprofile = prod\n");
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].0, Some(2));
    }

    #[test]
    fn all_semantic_errors_are_reported_together() {
        let found =
            issues("schema = 2\n[timing]\nheartbeat = \"300ms\"\nelection = \"1s\"\n[node]\ndata_dir = \"/home/x\"\n");
        let lines: Vec<Option<usize>> = found.iter().map(|(line, _)| *line).collect();
        assert_eq!(lines, [Some(1), Some(6), Some(4)], "{found:?}");
    }
}
