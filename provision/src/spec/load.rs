//! Parses the configuration into a validated [`Spec`], and reports every issue with its line.

use std::fmt;

use super::checked::Spec;
use super::typed::{Profile, TypedSpec};
use super::wording;

/// Largest configuration file; a complete one has about 8 KiB.
const CONFIG_BYTES_MAX: usize = 1 << 20;

/// Longest message of one issue; a list of all keys of a section has about 400 characters.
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
pub(crate) struct Fault {
    /// Counted from 1; absent if the issue is not in a single line.
    pub(crate) line: Option<usize>,
    pub(crate) message: String,
}

/// All issues of a rejected configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) struct ConfigError {
    pub(crate) source_name: String,
    pub(crate) faults: Vec<Fault>,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, fault) in self.faults.iter().enumerate() {
            if index > 0 {
                writeln!(formatter)?;
            }
            let message = printable(&fault.message);
            match fault.line {
                Some(line) => write!(formatter, "{}:{line}: {message}", self.source_name)?,
                None => write!(formatter, "{}: {message}", self.source_name)?,
            }
        }
        Ok(())
    }
}

/// Escapes and truncates a message to a single line: it may repeat a value, which can contain line breaks or terminal
/// control sequences.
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

/// Parses `bytes` as a configuration; `profile` overrides the one in the file.
///
/// # Errors
/// All issues with their lines.
pub(crate) fn load(
    source: &ConfigSource,
    bytes: &[u8],
    profile: Option<Profile>,
) -> Result<Spec, ConfigError> {
    let text = text(source, bytes)?;
    parse(text, profile).map_err(|faults| ConfigError {
        source_name: source.to_string(),
        faults,
    })
}

/// The text of a configuration.
///
/// # Errors
/// When it is too large or not UTF-8.
pub(crate) fn text<'a>(source: &ConfigSource, bytes: &'a [u8]) -> Result<&'a str, ConfigError> {
    let refuse = |message: &str| ConfigError {
        source_name: source.to_string(),
        faults: vec![Fault {
            line: None,
            message: message.to_owned(),
        }],
    };
    if bytes.len() > CONFIG_BYTES_MAX {
        return Err(refuse(
            "the file is larger than 1 MiB; check whether it is the right one",
        ));
    }
    std::str::from_utf8(bytes).map_err(|error| refuse(&not_utf8(bytes, error.valid_up_to())))
}

/// TOML must be UTF-8. Some Windows editors save UTF-16, which starts with a byte order mark.
fn not_utf8(bytes: &[u8], valid_up_to: usize) -> String {
    let is_wide = bytes.starts_with(&[0xff, 0xfe]) || bytes.starts_with(&[0xfe, 0xff]);
    match is_wide {
        true => "the file is UTF-16 text; save it as UTF-8 (iconv -f UTF-16 -t UTF-8)".to_owned(),
        false => {
            let before = bytes[..valid_up_to].iter().filter(|byte| **byte == b'\n');
            format!(
                "line {} is not valid UTF-8; save the file as UTF-8",
                before.count() + 1
            )
        }
    }
}

/// Parses `text` as a configuration; `profile` overrides the one in the text.
///
/// # Errors
/// All issues with their lines.
pub(crate) fn parse(text: &str, profile: Option<Profile>) -> Result<Spec, Vec<Fault>> {
    let typed: TypedSpec =
        toml::from_str(text).map_err(|error| vec![syntax_fault(text, &error)])?;
    let mut checking = Checking {
        text,
        faults: Vec::new(),
    };
    let spec = Spec::check(&typed, profile, &mut checking);
    if checking.faults.is_empty() {
        Ok(spec)
    } else {
        Err(checking.faults)
    }
}

/// Checks that `text` is valid TOML with known keys and values of the right types.
pub(super) fn check_syntax(text: &str) -> Result<(), Vec<Fault>> {
    toml::from_str::<TypedSpec>(text)
        .map(drop)
        .map_err(|error| vec![syntax_fault(text, &error)])
}

/// Collects issues with their lines in `text`.
pub(super) struct Checking<'a> {
    text: &'a str,
    faults: Vec<Fault>,
}

impl Checking<'_> {
    /// Records an issue with the value at `span`.
    pub(super) fn refuse(&mut self, span: Option<std::ops::Range<usize>>, message: String) {
        let line = span.map(|span| line_of(self.text, span.start));
        self.faults.push(Fault { line, message });
    }
}

fn line_of(text: &str, offset: usize) -> usize {
    text.as_bytes()[..offset.min(text.len())]
        .iter()
        .filter(|byte| **byte == b'\n')
        .count()
        + 1
}

/// An issue reported by the TOML parser or by a value's type.
fn syntax_fault(text: &str, error: &toml::de::Error) -> Fault {
    let line = error.span().map(|span| line_of(text, span.start));
    let typed = line.and_then(|line| text.lines().nth(line - 1));
    Fault {
        line,
        message: wording::told(error.message(), typed.unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(text: &str) -> Vec<(Option<usize>, String)> {
        parse(text, None)
            .err()
            .unwrap_or_default()
            .into_iter()
            .map(|fault| (fault.line, fault.message))
            .collect()
    }

    #[test]
    fn an_unknown_key_is_named_with_its_line_and_the_nearest_known_one() {
        let found = faults("schema = 1\n\n[storage]\nquotaa = \"2GiB\"\n");
        assert_eq!(
            found,
            [(
                Some(4),
                "unknown key \"quotaa\"; did you mean \"quota\"?".to_owned()
            )]
        );
        let found = faults("[sotrage]\n");
        assert_eq!(
            found,
            [(
                Some(1),
                "unknown key \"sotrage\"; did you mean \"storage\"?".to_owned()
            )]
        );
        let found = faults("[log]\ncolour = \"x\"\n");
        assert_eq!(
            found,
            [(
                Some(2),
                "unknown key \"colour\"; known here: level, format".to_owned()
            )]
        );
    }

    #[test]
    fn a_value_without_its_unit_is_named_with_its_line() {
        let found = faults("[storage]\nquota = \"2\"\n");
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].0, Some(2));
        assert!(found[0].1.contains("such as \"2GiB\""), "{}", found[0].1);
        let found = faults("[storage]\nquota = 2147483648\n");
        assert_eq!(found[0].0, Some(2));
    }

    #[test]
    fn a_value_that_is_repeated_keeps_to_its_line_and_commands_no_terminal() {
        let source = ConfigSource::File("x.toml".to_owned());
        let said = |text: &str| {
            let error = load(&source, text.as_bytes(), None).expect_err("no profile");
            error.to_string()
        };
        let text = said("profile = \"a\\n\\u001B[2J\"\n");
        assert!(
            text.contains("a\\n\\u{1b}[2J") && !text.contains('\n'),
            "{text}"
        );
        let text = said(&format!("profile = \"{}\"\n", "x".repeat(100_000)));
        assert!(text.len() < 1100 && text.ends_with('…'), "{text}");
    }

    #[test]
    fn what_is_typed_wrongly_is_told_with_what_to_write() {
        for (typed, told) in [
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
            (
                "[node]\nname = n1",
                "name = n1 is not TOML; write: name = \"n1\"",
            ),
            (
                "[node]\nname = “n1”",
                "name = “n1” is not TOML; write: name = \"n1\"",
            ),
            (
                "[node]\nname: n1",
                "name: n1 is not TOML; write: name = \"n1\"",
            ),
            (
                "[node]\nname = \"n1",
                "name = \"n1 is not TOML; write: name = \"n1\"",
            ),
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
                "quota needs a size with its unit, such as \"2GiB\"; it has the number 2147483648",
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
            (
                "\nprofile = \"PROD\"",
                "unknown value \"PROD\"; did you mean \"prod\"?",
            ),
        ] {
            assert_eq!(faults(typed), [(Some(2), told.to_owned())]);
        }
    }

    #[test]
    fn a_file_in_another_encoding_is_told_how_to_be_saved() {
        let source = ConfigSource::File("x.toml".to_owned());
        let said = |bytes: &[u8]| text(&source, bytes).expect_err("no UTF-8").to_string();
        let wide = said(b"\xff\xfes\0c\0h\0");
        assert!(
            wide.contains("UTF-16") && wide.contains("save it as UTF-8"),
            "{wide}"
        );
        let old = said(b"schema = 1\n# gr\xf6\xdfer\n");
        assert!(
            old.contains("line 2") && old.contains("save the file as UTF-8"),
            "{old}"
        );
    }

    #[test]
    fn broken_toml_is_named_with_its_line() {
        let found = faults("schema = 1\nprofile = prod\n");
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].0, Some(2));
    }

    #[test]
    fn all_faults_of_meaning_come_at_once() {
        let found = faults(
            "schema = 2\n[timing]\nheartbeat = \"300ms\"\nelection = \"1s\"\n[node]\ndata_dir = \"/home/x\"\n",
        );
        let lines: Vec<Option<usize>> = found.iter().map(|(line, _)| *line).collect();
        assert_eq!(lines, [Some(1), Some(6), Some(4)], "{found:?}");
    }
}
