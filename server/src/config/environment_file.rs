//! Parses the environment files that `provision` writes, which both systemd and shells can read.

use std::collections::HashMap;

/// Parses lines of the form `[export ]NAME="VALUE"`. The last value of a variable wins.
///
/// # Errors
/// The number of the first invalid line.
pub fn parse(text: &str) -> Result<HashMap<String, String>, usize> {
    (1..)
        .zip(text.lines().map(str::trim))
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        .map(|(number, line)| parse_variable(line).ok_or(number))
        .collect()
}

fn parse_variable(line: &str) -> Option<(String, String)> {
    let line = line.strip_prefix("export ").unwrap_or(line);
    let (name, quoted) = line.split_once("=\"")?;
    let mut letters = quoted.strip_suffix('"')?.chars();
    let mut value = String::new();
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => match letters.next()? {
                escaped @ ('"' | '\\' | '$' | '`') => value.push(escaped),
                other => value.extend(['\\', other]),
            },
            '"' => return None,
            _ => value.push(letter),
        }
    }
    Some((name.trim_end().to_owned(), value))
}
