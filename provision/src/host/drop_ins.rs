//! Reads the drop-ins of units. The files are read directly, so that a change shows before
//! `systemctl daemon-reload`, and in a directory tree too.

use std::collections::BTreeMap;

use super::Target;
use crate::paths::SERVER_UNIT;

/// The directories of units. A drop-in in a later one hides a drop-in of the same name in an earlier one.
const UNIT_DIRS: [&str; 5] = [
    "/usr/lib/systemd/system",
    "/run/systemd/system",
    "/etc/systemd/system",
    "/run/systemd/system.control",
    "/etc/systemd/system.control",
];

/// One word of an assignment: `Environment=A=1 B=2` has two.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DropInSetting {
    pub(crate) file: String,
    pub(crate) key: String,
    pub(crate) value: String,
}

/// The [`unit_drop_ins`] of the server.
pub(crate) fn server_drop_ins(target: &Target) -> Vec<DropInSetting> {
    unit_drop_ins(target, SERVER_UNIT)
}

/// The settings in the order in which systemd applies them, without those that an empty assignment has reset.
pub(crate) fn unit_drop_ins(target: &Target, unit: &str) -> Vec<DropInSetting> {
    let mut files = BTreeMap::new();
    for dir in UNIT_DIRS.map(|dir| format!("{dir}/{unit}.d")) {
        let entries = std::fs::read_dir(target.path(&dir)).into_iter().flatten();
        for name in entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()) {
            if name.ends_with(".conf") {
                files.insert(name.clone(), format!("{dir}/{name}"));
            }
        }
    }
    let mut settings = Vec::new();
    for file in files.values() {
        let text = std::fs::read_to_string(target.path(file)).unwrap_or_default();
        parse(file, &text, &mut settings);
    }
    settings
}

/// One assignment in a unit file.
#[derive(Debug)]
pub(crate) struct Directive {
    pub(crate) section: String,
    pub(crate) key: String,
    pub(crate) value: String,
}

/// See systemd.syntax(7).
pub(crate) fn parse_directives(text: &str) -> Vec<Directive> {
    let lines: Vec<&str> = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with(['#', ';']))
        .collect();
    let (mut directives, mut section) = (Vec::new(), String::new());
    for line in lines.join("\n").replace("\\\n", " ").lines() {
        if line.starts_with('[') {
            section = line.trim_matches(['[', ']']).to_owned();
        } else if let Some((key, value)) = line.split_once('=') {
            directives.push(Directive {
                section: section.clone(),
                key: key.trim().to_owned(),
                value: value.trim().to_owned(),
            });
        }
    }
    directives
}

fn parse(file: &str, text: &str, settings: &mut Vec<DropInSetting>) {
    for Directive { key, value, .. } in parse_directives(text) {
        let words = split_words(&value);
        if words.is_empty() {
            settings.retain(|earlier| earlier.key != key);
        }
        settings.extend(words.into_iter().map(|value| DropInSetting {
            file: file.to_owned(),
            key: key.clone(),
            value,
        }));
    }
}

/// Splits at blanks outside quotes.
pub(crate) fn split_words(text: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), String::new(), None);
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match (character, quote) {
            ('\\', _) => word.extend(characters.next()),
            ('"' | '\'', None) => quote = Some(character),
            _ if quote == Some(character) => quote = None,
            (' ' | '\t', None) => words.push(std::mem::take(&mut word)),
            _ => word.push(character),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_continuations_comments_and_resets_follow_systemd() {
        let text =
            "[Service]\r\nEnvironment=OLD=1\nEnvironment=\n# Nice=1\n Environment = A=1 \\\n; note\n\"B=x y\" C='z'\n";
        let mut settings = Vec::new();
        parse("f", text, &mut settings);
        let values: Vec<&str> = settings.iter().map(|it| it.value.as_str()).collect();
        assert_eq!(values, ["A=1", "B=x y", "C=z"]);
        assert!(settings.iter().all(|it| it.key == "Environment"));
    }
}
