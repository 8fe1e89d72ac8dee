//! Quoting for each file format: escapers that reject values which would break the file.
//!
//! Templates put every value where its escaper expects it: within double quotes in units, environment files and TOML,
//! or as a bare word in sysctl.d and presets. No escaper accepts control characters. The configuration types reject
//! them as well, so an error here is a bug, found before anything is written.

use std::fmt::{self, Display, Write};

use askama::filters::Escaper;

/// The escaper for values within double quotes in systemd units, sysusers.d and tmpfiles.d. It escapes quotes,
/// backslashes, and `%`, which would start a specifier. Settings without quotes only get values that contain none of
/// these characters.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SystemdUnit;

/// The escaper for values within double quotes in a systemd `EnvironmentFile=`, which shells may also source. It
/// escapes `"`, `\`, `$` and the backtick.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EnvironmentFile;

/// The escaper for TOML basic strings.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Toml;

/// The escaper for file formats that have no quoting. It accepts only letters, digits and `._-/`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BareWord;

/// The escaper for expressions and labels of alert rules, where a value is either within double quotes in YAML's
/// literal text, or a bare number. It rejects everything that could end a string or begin a template.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AlertRule;

impl Escaper for SystemdUnit {
    fn write_escaped_str<W: Write>(&self, mut dest: W, text: &str) -> fmt::Result {
        for character in text.chars() {
            match character {
                '%' => dest.write_str("%%")?,
                '"' | '\\' => write!(dest, "\\{character}")?,
                _ if character.is_control() => return Err(fmt::Error),
                _ => dest.write_char(character)?,
            }
        }
        Ok(())
    }
}

impl Escaper for EnvironmentFile {
    fn write_escaped_str<W: Write>(&self, mut dest: W, text: &str) -> fmt::Result {
        for character in text.chars() {
            match character {
                '"' | '\\' | '$' | '`' => write!(dest, "\\{character}")?,
                _ if character.is_control() => return Err(fmt::Error),
                _ => dest.write_char(character)?,
            }
        }
        Ok(())
    }
}

impl Escaper for Toml {
    fn write_escaped_str<W: Write>(&self, mut dest: W, text: &str) -> fmt::Result {
        for character in text.chars() {
            match character {
                '"' | '\\' => write!(dest, "\\{character}")?,
                _ if character.is_control() => return Err(fmt::Error),
                _ => dest.write_char(character)?,
            }
        }
        Ok(())
    }
}

impl Escaper for BareWord {
    fn write_escaped_str<W: Write>(&self, mut dest: W, text: &str) -> fmt::Result {
        let is_allowed = |character: char| character.is_ascii_alphanumeric() || "._-/".contains(character);
        if !text.chars().all(is_allowed) {
            return Err(fmt::Error);
        }
        dest.write_str(text)
    }
}

impl Escaper for AlertRule {
    fn write_escaped_str<W: Write>(&self, mut dest: W, text: &str) -> fmt::Result {
        let breaks = |character: char| character.is_control() || "\"'\\{}#".contains(character);
        if text.chars().any(breaks) {
            return Err(fmt::Error);
        }
        dest.write_str(text)
    }
}

/// A unit's value in which `%H` stands for the host name; the rest is escaped.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostNamedText {
    parts: Vec<Part>,
}

#[derive(Clone, Debug)]
enum Part {
    HostName,
    Text(String),
}

impl HostNamedText {
    /// Appends the host name.
    pub(crate) fn host_name(mut self) -> HostNamedText {
        self.parts.push(Part::HostName);
        self
    }

    /// Appends literal text.
    pub(crate) fn text(mut self, text: impl Display) -> HostNamedText {
        self.parts.push(Part::Text(text.to_string()));
        self
    }
}

impl Display for HostNamedText {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for part in &self.parts {
            match part {
                Part::HostName => formatter.write_str("%H")?,
                Part::Text(text) => SystemdUnit.write_escaped_str(&mut *formatter, text)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn escaped(escaper: impl Escaper, text: &str) -> Option<String> {
        let mut out = String::new();
        escaper.write_escaped_str(&mut out, text).ok().map(|()| out)
    }

    /// The value of `"..."` as systemd parses a quoted word: C escapes, then specifiers.
    fn read_unit_word(quoted: &str) -> Option<String> {
        let inner = quoted.strip_prefix('"')?.strip_suffix('"')?;
        let mut out = String::new();
        let mut characters = inner.chars();
        while let Some(character) = characters.next() {
            match character {
                '\\' => match characters.next()? {
                    next @ ('"' | '\\') => out.push(next),
                    _ => return None,
                },
                '"' | '\n' => return None,
                '%' => match characters.next()? {
                    '%' => out.push('%'),
                    _ => return None,
                },
                other => out.push(other),
            }
        }
        Some(out)
    }

    /// The value of `"..."` as systemd parses an environment file: a backslash escapes only `"`, `\`, `$` and the
    /// backtick.
    fn read_environment_word(quoted: &str) -> Option<String> {
        let inner = quoted.strip_prefix('"')?.strip_suffix('"')?;
        let mut out = String::new();
        let mut characters = inner.chars();
        while let Some(character) = characters.next() {
            match character {
                '\\' => match characters.next()? {
                    next @ ('"' | '\\' | '$' | '`') => out.push(next),
                    next => out.extend(['\\', next]),
                },
                // A shell would interpret these characters, so they must not appear unescaped.
                '"' | '$' | '`' | '\n' => return None,
                other => out.push(other),
            }
        }
        Some(out)
    }

    #[test]
    fn every_escaper_rejects_line_breaks() {
        for text in ["a\nb", "a\rb", "a\0b", "\u{85}"] {
            assert_eq!(escaped(SystemdUnit, text), None);
            assert_eq!(escaped(EnvironmentFile, text), None);
            assert_eq!(escaped(Toml, text), None);
            assert_eq!(escaped(BareWord, text), None);
        }
    }

    #[test]
    fn percent_h_is_escaped_in_literal_text_but_not_as_host_name_specifier() {
        let text = HostNamedText::default().host_name().text("=http://%H:1");
        assert_eq!(text.to_string(), "%H=http://%%H:1");
    }

    proptest! {
        #[test]
        fn unit_escaping_round_trips(text in any::<String>()) {
            if let Some(out) = escaped(SystemdUnit, &text) {
                prop_assert_eq!(read_unit_word(&format!("\"{out}\"")), Some(text));
            } else {
                prop_assert!(text.chars().any(char::is_control));
            }
        }

        #[test]
        fn environment_file_escaping_round_trips(text in any::<String>()) {
            if let Some(out) = escaped(EnvironmentFile, &text) {
                prop_assert_eq!(read_environment_word(&format!("\"{out}\"")), Some(text));
            } else {
                prop_assert!(text.chars().any(char::is_control));
            }
        }

        #[test]
        fn toml_escaping_round_trips(text in any::<String>()) {
            if let Some(out) = escaped(Toml, &text) {
                let table: toml::Table = toml::from_str(&format!("key = \"{out}\"")).expect("toml");
                prop_assert_eq!(table["key"].as_str(), Some(text.as_str()));
            } else {
                prop_assert!(text.chars().any(char::is_control));
            }
        }

        #[test]
        fn bare_word_is_unchanged_or_rejected(text in any::<String>()) {
            if let Some(out) = escaped(BareWord, &text) {
                prop_assert!(!out.contains(char::is_whitespace));
                prop_assert_eq!(out, text);
            }
        }
    }
}
