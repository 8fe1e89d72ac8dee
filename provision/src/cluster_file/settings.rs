//! A host's configuration as a flat list of keys, for merging and comparing.

use std::collections::BTreeMap;

use provision_base::config_layers;
use toml::{Table, Value};

use crate::config::{self, ConfigIssue, Spec};
use crate::host::records::deployed::HEADER;
use crate::host::records::state::Sha256Hex;
use crate::setup::plan::shown_value;

/// Takes the place of a text that may be secret.
pub(crate) const HIDDEN: &str = "(not shown)";

/// The path of a key, such as `["storage", "quota"]`. A part may contain dots.
pub(crate) type Key = Vec<String>;

/// The values of a configuration. As in `provision.d`, tables are merged key by key, and lists are replaced.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Settings(pub(crate) BTreeMap<Key, Value>);

impl Settings {
    pub(crate) fn from_table(table: Table) -> Settings {
        let mut settings = Settings::default();
        settings.flatten(&Key::new(), table);
        settings
    }

    fn flatten(&mut self, parent: &Key, table: Table) {
        for (name, value) in table {
            let key = [parent.as_slice(), &[name]].concat();
            match value {
                Value::Table(table) => self.flatten(&key, table),
                value => drop(self.0.insert(key, value)),
            }
        }
    }

    /// These settings, overridden by those of `above`.
    pub(crate) fn merged(self, above: &Settings) -> Settings {
        Settings::from_table(config_layers::merged(self.to_table(), above.to_table()))
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Value> {
        self.0.get(&parse_key(key))
    }

    pub(crate) fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.0.insert(parse_key(key), value.into());
    }

    pub(crate) fn remove(&mut self, key: &str) {
        self.0.remove(&parse_key(key));
    }

    pub(crate) fn to_table(&self) -> Table {
        let mut root = Table::new();
        for (key, value) in &self.0 {
            insert(&mut root, key, value);
        }
        root
    }

    /// Hides the secret flags, and the logins in URLs. The settings stay valid. All other keys name the file of their
    /// secret, and do not contain it.
    pub(crate) fn without_secrets(mut self) -> Settings {
        for (key, value) in &mut self.0 {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let is_flag = key[0] == "server";
            if is_flag && shown_value(&key.join("."), &text) != text {
                *value = HIDDEN.into();
            } else if let Value::String(url) = value
                && let Some((scheme, rest)) = text.split_once("://")
                && let Some((_login, address)) = rest.rsplit_once('@')
            {
                *url = format!("{scheme}://{address}");
            }
        }
        self
    }

    /// Validates the settings.
    pub(crate) fn spec(&self) -> Result<Spec, Vec<ConfigIssue>> {
        config::parse(&self.to_table().to_string(), None)
    }

    /// The text of `provision.toml`, with a header by which [`is_from_deploy`] recognises it.
    pub(crate) fn to_config(&self) -> String {
        let body = self.to_table().to_string();
        format!("{HEADER}{}\n{body}", checksum(&body))
    }
}

/// The value as TOML, unless it is a secret.
pub(crate) fn show(key: &Key, value: Option<&Value>) -> String {
    match value {
        Some(value) => shown_value(&key.join("."), &value.to_string()),
        None => "the default".to_owned(),
    }
}

fn insert(table: &mut Table, key: &[String], value: &Value) {
    match key {
        [] => {}
        [name] => drop(table.insert(name.clone(), value.clone())),
        [name, rest @ ..] => {
            let inner = table.entry(name).or_insert_with(|| Table::new().into());
            // A value in place of a table is left as it is, and validation rejects it.
            if let Value::Table(inner) = inner {
                insert(inner, rest, value);
            }
        }
    }
}

fn parse_key(key: &str) -> Key {
    key.split('.').map(str::to_owned).collect()
}

fn checksum(body: &str) -> String {
    Sha256Hex::of(body.trim().as_bytes()).as_str()[..16].to_owned()
}

/// Whether `text` is from [`Settings::to_config`] and was not edited since. Comments may precede it.
pub(crate) fn is_from_deploy(text: &str) -> bool {
    let is_comment = |line: &str| line.is_empty() || line.starts_with('#');
    text.split_once(HEADER).is_some_and(|(before, rest)| {
        let (recorded, body) = rest.split_once('\n').unwrap_or_default();
        before.lines().all(is_comment) && recorded == checksum(body)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str) -> Settings {
        Settings::from_table(text.parse().expect("valid TOML"))
    }

    #[test]
    fn tables_are_merged_and_lists_replaced() {
        let below = settings("[a]\nb = 1\nc = [1, 2]\nd = { \"e.f\" = 1 }");
        let merged = below.merged(&settings("[a]\nc = [3]\nd = { g = 2 }"));
        let expected = settings("[a]\nb = 1\nc = [3]\nd = { \"e.f\" = 1, g = 2 }");
        assert_eq!(merged, expected);
        assert_eq!(settings(&merged.to_config()), expected);
    }

    #[test]
    fn another_mode_of_compaction_replaces_the_whole_table() {
        let above = settings("storage.compaction = { mode = 'periodic', retention = '1h' }");
        let below = settings("storage.compaction = { mode = 'revision', revisions = 5 }");
        assert_eq!(below.merged(&above), above);
    }

    #[test]
    fn edited_configuration_is_not_from_deploy() {
        let text = settings("[storage]\nquota = \"2GiB\"").to_config();
        assert!(is_from_deploy(&text));
        assert!(is_from_deploy(&format!("#provision\n{text}\n")));
        assert!(!is_from_deploy(&text.replace("2GiB", "3GiB")));
        assert!(!is_from_deploy(&format!("profile = \"dev\"\n{text}")));
        assert!(!is_from_deploy("[storage]\nquota = \"2GiB\""));
    }
}
