//! The file and line from which each value of a cluster's file comes.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use toml::Table;
use toml::de::{DeTable, DeValue};

use super::settings::Settings;
use crate::command::CommandError;
use crate::config::ConfigIssue;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) file: PathBuf,
    pub(crate) line: usize,
}

/// The locations by whole key, also those of tables. A table in a list has its position as its name: `hosts.0.address`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Origins {
    locations: BTreeMap<String, Location>,
    has_parents: bool,
}

impl Origins {
    /// `files` are the paths and texts that were `merged`, the most distant parent last.
    pub(super) fn new(merged: &Table, files: &[(&Path, &str)]) -> Origins {
        let lines = Vec::from_iter(files.iter().map(|(path, text)| (*path, key_lines(text))));
        let locate = |key: String| {
            let (file, line) = lines.iter().find_map(|(path, lines)| Some((path, *lines.get(&key)?)))?;
            let file = file.to_path_buf();
            Some((key, Location { file, line }))
        };
        Origins {
            locations: key_lines(&merged.to_string()).into_keys().filter_map(locate).collect(),
            has_parents: files.len() > 1,
        }
    }

    /// The origins as the host at `position` sees them: its own keys take the place of the shared ones.
    pub(super) fn of_host(&self, position: usize) -> Origins {
        let mut origins = self.clone();
        let own = self.below(&format!("hosts.{position}"));
        origins
            .locations
            .extend(own.map(|(key, location)| (key.to_owned(), location.clone())));
        origins
    }

    /// Gives a derived key the origin of `source`.
    pub(super) fn derive(&mut self, key: String, source: &str) {
        if let Some(location) = self.get(source).cloned() {
            self.locations.entry(key).or_insert(location);
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Location> {
        self.locations.get(key)
    }

    /// What follows the value of `key` in a plan, such as ` (common.toml)`. It is empty if there is only one file.
    pub(crate) fn note(&self, key: &str) -> String {
        match self.get(key) {
            Some(location) if self.has_parents => format!(" ({})", location.file.display()),
            _ => String::new(),
        }
    }

    /// What follows a `message` about settings: where the keys are set that it names. It is empty if there is only one file.
    pub(crate) fn notes_for(&self, message: &str) -> String {
        let named = if self.has_parents {
            self.named_in(message, "")
        } else {
            Vec::new()
        };
        named.into_iter().map(note_on_key).collect()
    }

    /// An issue in the line of `key`.
    pub(super) fn issue(&self, key: &str, message: String) -> ConfigIssue {
        issue_at(self.get(key), message)
    }

    /// Moves an issue that the validation of `settings` has found to the line of its value.
    pub(super) fn relocate(&self, settings: &Settings, found: &ConfigIssue) -> ConfigIssue {
        let lines = key_lines(&settings.to_table().to_string());
        let above = lines.iter().filter(|(_, line)| Some(**line) <= found.line);
        let key = above.max_by_key(|(key, line)| (**line, key.len())).map(|(key, _)| key);

        // The keys of one table may come from several files. A default or a derived key comes from none.
        let named = self.named_in(&found.message, "");
        let location = key
            .and_then(|key| {
                let inner = self.named_in(&found.message, key);
                inner.first().map(|(_, location)| *location).or(self.get(key))
            })
            .or(named.first().map(|(_, location)| *location));

        // A value may be wrong only beside one of another file.
        let elsewhere = named
            .iter()
            .filter(|(_, other)| location.is_some_and(|location| location.file != other.file));
        let notes = String::from_iter(elsewhere.copied().map(note_on_key));
        issue_at(location, format!("{}{notes}", found.message))
    }

    /// Begins `error` with the location of the first key that it names in one of `tables`. `""` stands for whole keys.
    pub(crate) fn locate(&self, tables: &[&str], error: CommandError) -> CommandError {
        let cause = error.cause().to_string();
        match tables.iter().flat_map(|table| self.named_in(&cause, table)).next() {
            Some((_, location)) => error.context(location),
            None => error,
        }
    }

    /// Begins `error` with the location of the first of these keys that is set.
    pub(crate) fn locate_at(&self, keys: &[&str], error: CommandError) -> CommandError {
        match keys.iter().find_map(|key| self.get(key)) {
            Some(location) => error.context(location),
            None => error,
        }
    }

    /// The keys of `table` that `message` names, in its order.
    fn named_in(&self, message: &str, table: &str) -> Vec<(&str, &Location)> {
        // The name of a section is also an ordinary word.
        let keys = self.below(table);
        let keys = keys.filter(|(key, _)| !table.is_empty() || key.contains('.'));
        let mut found = Vec::from_iter(keys.filter_map(|entry| Some((find_word(message, entry.0)?, entry))));
        found.sort_by_key(|(position, _)| *position);
        found.into_iter().map(|(_, entry)| entry).collect()
    }

    /// The keys inside `table`, without its name.
    fn below(&self, table: &str) -> impl Iterator<Item = (&str, &Location)> + use<'_> {
        let prefix = if table.is_empty() {
            String::new()
        } else {
            format!("{table}.")
        };
        self.locations
            .iter()
            .filter_map(move |(key, location)| Some((key.strip_prefix(&prefix)?, location)))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.file.display(), self.line)
    }
}

fn note_on_key((key, location): (&str, &Location)) -> String {
    format!(" ({key} is in {location})")
}

fn issue_at(location: Option<&Location>, message: String) -> ConfigIssue {
    ConfigIssue {
        file: location.map(|location| location.file.display().to_string()),
        line: location.map(|location| location.line),
        message,
    }
}

/// The position of `key` in `message`, unless it is only the start or the middle of a longer key there.
fn find_word(message: &str, key: &str) -> Option<usize> {
    let is_part = |c: char| c.is_alphanumeric() || "_-".contains(c);
    message.match_indices(key).map(|(start, _)| start).find(|start| {
        let (before, after) = (&message[..*start], &message[start + key.len()..]);
        !before.ends_with(is_part) && !after.strip_prefix('.').unwrap_or(after).starts_with(is_part)
    })
}

/// The line of each key in a valid TOML text.
pub(super) fn key_lines(text: &str) -> BTreeMap<String, usize> {
    let mut offsets = BTreeMap::new();
    add_offsets(DeTable::parse(text).expect("valid TOML").get_ref(), "", &mut offsets);

    let line_ends = Vec::from_iter(text.match_indices('\n').map(|(offset, _)| offset));
    let line = |offset| line_ends.partition_point(|end| *end < offset) + 1;
    offsets.into_iter().map(|(key, offset)| (key, line(offset))).collect()
}

fn add_offsets(table: &DeTable<'_>, prefix: &str, offsets: &mut BTreeMap<String, usize>) {
    for (name, value) in table {
        let key = format!("{prefix}{}", name.get_ref());
        match value.get_ref() {
            DeValue::Table(inner) => add_offsets(inner, &format!("{key}."), offsets),
            DeValue::Array(items) => {
                for (position, item) in items.iter().enumerate() {
                    if let Some(inner) = item.get_ref().as_table() {
                        offsets.insert(format!("{key}.{position}"), item.span().start);
                        add_offsets(inner, &format!("{key}.{position}."), offsets);
                    }
                }
            }
            _ => {}
        }
        offsets.insert(key, name.span().start);
    }
}
