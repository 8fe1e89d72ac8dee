//! Reads the drop-ins of units. The files are read directly, so that a change shows before
//! `systemctl daemon-reload`, and in a directory tree too.

use std::collections::BTreeMap;

use crate::host::records::state_file;
use crate::host::{HostError, Target};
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
/// [`unreadable_drop_ins`] has the files that are left out.
pub(crate) fn unit_drop_ins(target: &Target, unit: &str) -> Vec<DropInSetting> {
    read(target, unit).0
}

pub(crate) fn unreadable_drop_ins(target: &Target, unit: &str) -> Vec<HostError> {
    read(target, unit).1
}

fn read(target: &Target, unit: &str) -> (Vec<DropInSetting>, Vec<HostError>) {
    let (mut files, mut errors) = (BTreeMap::new(), Vec::new());
    for dir in UNIT_DIRS.map(|dir| format!("{dir}/{unit}.d")) {
        match state_file::list(&target.path(&dir)) {
            Ok(names) => {
                let names = names.into_iter().flatten().filter(|name| name.ends_with(".conf"));
                files.extend(names.map(|name| (name.clone(), format!("{dir}/{name}"))));
            }
            Err(error) => errors.push(error),
        }
    }

    let mut settings = Vec::new();
    for file in files.values() {
        match state_file::read_bytes(&target.path(file)) {
            // A comment in another encoding does not keep systemd from reading the rest.
            Ok(content) => parse(
                file,
                &String::from_utf8_lossy(&content.unwrap_or_default()),
                &mut settings,
            ),
            Err(error) => errors.push(error),
        }
    }
    (settings, errors)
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
    fn unreadable_drop_in_is_reported_and_hides_no_other() {
        let root = tempfile::tempdir().expect("temporary directory");
        let dir = root.path().join("etc/systemd/system/a.service.d");
        std::fs::create_dir_all(dir.join("1.conf")).expect("a directory");
        std::fs::write(dir.join("2.conf"), b"# \xe4\nNice=1\n").expect("a file");
        let (settings, errors) = read(&Target::Tree(root.path().to_owned()), "a.service");
        assert_eq!((settings.len(), errors.len()), (1, 1));
        assert!(errors[0].to_string().contains("1.conf"));
    }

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
