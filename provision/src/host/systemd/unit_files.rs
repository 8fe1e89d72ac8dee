//! Reads the files and the drop-ins of units. They are read directly, so that a change shows before
//! `systemctl daemon-reload`, and in a directory tree too.

use std::collections::BTreeMap;

pub(crate) use provision_base::unit_file::{Directive, parse_directives, split_name};

use crate::host::records::state_file;
use crate::host::{HostError, Target};
use crate::paths::SERVER_UNIT;

/// The load path of systemd.unit(5). A file in an earlier directory hides a file of the same name in a later one.
pub(super) const UNIT_DIRS: [&str; 13] = [
    "/etc/systemd/system.control",
    "/run/systemd/system.control",
    "/run/systemd/transient",
    "/run/systemd/generator.early",
    "/etc/systemd/system",
    "/etc/systemd/system.attached",
    "/run/systemd/system",
    "/run/systemd/system.attached",
    "/run/systemd/generator",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
    "/run/systemd/generator.late",
];

/// The unit's name, and that of its template if it has one.
pub(crate) fn file_names(unit: &str) -> Vec<String> {
    match split_name(unit) {
        (_, "", _) => vec![unit.to_owned()],
        (prefix, _, kind) => vec![unit.to_owned(), format!("{prefix}@.{kind}")],
    }
}

/// The names whose drop-ins apply to a unit: `etcd-.service.d` applies to `etcd-main.service`. `service.d` is left out,
/// because it applies to all services alike.
pub(crate) fn drop_in_names(unit: &str) -> Vec<String> {
    let (prefix, _, kind) = split_name(unit);
    let dashes = prefix.rmatch_indices('-');
    let mut names = file_names(unit);
    names.extend(dashes.map(|(index, _)| format!("{}.{kind}", &prefix[..=index])));
    names
}

/// The paths that `names` with `suffix` can have on the target, in the order of their precedence.
pub(crate) fn in_load_path(names: &[String], suffix: &str) -> Vec<String> {
    let in_dir = |dir: &str| Vec::from_iter(names.iter().map(|name| format!("{dir}/{name}{suffix}")));
    UNIT_DIRS.into_iter().flat_map(in_dir).collect()
}

/// `None` if the file is missing. A comment in another encoding does not keep systemd from reading the rest.
pub(crate) fn read_text(target: &Target, path: &str) -> Result<Option<String>, HostError> {
    let content = state_file::read_bytes(&target.path(path))?;
    Ok(content.map(|content| String::from_utf8_lossy(&content).into_owned()))
}

/// The path and the text of each drop-in of `names`, in the order in which systemd applies them, and the errors of those
/// that cannot be read. `is_ignored` gets a path and a text; such a file counts as missing.
pub(crate) fn drop_ins(
    target: &Target,
    names: &[String],
    is_ignored: impl Fn(&str, &str) -> bool,
) -> Vec<Result<(String, String), HostError>> {
    let (mut files, mut errors) = (BTreeMap::new(), Vec::new());
    for dir in in_load_path(names, ".d") {
        let listed = state_file::list(&target.path(&dir)).unwrap_or_else(|error| {
            errors.push(Err(error));
            None
        });
        for name in listed.into_iter().flatten().filter(|name| name.ends_with(".conf")) {
            let path = format!("{dir}/{name}");
            let file = match read_text(target, &path) {
                Ok(Some(text)) if !is_ignored(&path, &text) => Ok((path, text)),
                Ok(_) => continue,
                Err(error) => Err(error),
            };
            files.entry(name).or_insert(file);
        }
    }
    errors.into_iter().chain(files.into_values()).collect()
}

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
    let (mut settings, mut errors) = (Vec::new(), Vec::new());
    for file in drop_ins(target, &drop_in_names(unit), |_, _| false) {
        match file {
            Ok((path, text)) => parse(&path, &text, &mut settings),
            Err(error) => errors.push(error),
        }
    }
    (settings, errors)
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
