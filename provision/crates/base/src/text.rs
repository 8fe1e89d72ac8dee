//! Conversions from and to text.

use std::fmt;

use comfy_table::{Table, presets};
use serde::Deserializer;
use serde::de::{Error, Visitor};

/// Deserializes a string and parses it as one of our types. If the value is not a string, the error says that
/// `expected` was expected.
pub fn from_text<'de, D, T>(deserializer: D, expected: &'static str) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: TryFrom<String, Error = String>,
{
    struct Text(&'static str);

    impl Visitor<'_> for Text {
        type Value = String;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str(self.0)
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<String, E> {
            Ok(text.to_owned())
        }
    }

    let text = deserializer.deserialize_string(Text(expected))?;
    T::try_from(text).map_err(D::Error::custom)
}

/// Formats a count with its noun: `1 backup`, `2 backups`.
pub fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Quotes a word for any login shell. `shlex` would put a backslash in double quotes, where csh does not unescape it.
#[must_use]
pub fn shell_quote(word: &str) -> String {
    let mut quoted = "'".to_owned();
    for character in word.chars() {
        match character {
            '\'' | '\\' => quoted.extend(['\'', '\\', character, '\'']),
            _ => quoted.push(character),
        }
    }
    quoted + "'"
}

/// The word as an operator would type it, with quotes only if a shell needs them.
#[must_use]
pub fn shell_word(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@,+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        shell_quote(word)
    }
}

/// The rows as lines, with each column as wide as its longest cell.
#[must_use]
pub fn align_columns<const COLUMNS: usize>(rows: &[[String; COLUMNS]]) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).add_rows(rows);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

/// Lists words as in a sentence: "a", "a and b", or "a, b and c".
pub fn list_words(words: &[impl AsRef<str>]) -> String {
    let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
    match &words[..] {
        [rest @ .., last] if !rest.is_empty() => format!("{} and {last}", rest.join(", ")),
        _ => words.concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_cells_on_a_terminal() {
        let rows = [["NAME", "ROLE", ""], ["größe", "-", ""]].map(|row| row.map(str::to_owned));
        assert_eq!(align_columns(&rows), "NAME   ROLE\ngröße  -");
    }
}
