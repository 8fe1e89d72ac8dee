//! The rule by which a later file of a configuration overrides an earlier one: tables are merged key by key, and all
//! other values are replaced.

use std::collections::BTreeMap;

use toml::{Table, Value};

/// The longest chain of parents that `like` may form, for an image and for a cluster's file.
pub const PARENTS_MAX: usize = 4;

/// A value and its source file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The last file that sets the value.
    pub layer: String,
    /// The value in TOML notation.
    pub value: String,
    /// The earlier files that set the same key, each with its value.
    pub overridden: Vec<(String, String)>,
}

/// The settings of `below`, overridden by those of `above`.
#[must_use]
pub fn merged(mut below: Table, above: Table) -> Table {
    merge(&mut below, above, "", &mut BTreeMap::new());
    below
}

/// Adds the settings of the file `layer`, and records their origins by their whole keys.
pub fn merge(into: &mut Table, from: Table, layer: &str, origins: &mut BTreeMap<String, Origin>) {
    merge_table(into, from, "", layer, origins);
}

fn merge_table(into: &mut Table, from: Table, above: &str, layer: &str, origins: &mut BTreeMap<String, Origin>) {
    for (key, value) in from {
        let path = match above {
            "" => key.clone(),
            above => format!("{above}.{key}"),
        };

        // The other keys of a compaction are valid only with its mode.
        if path == "storage.compaction"
            && let (Some(old), Some(new)) = (into.get(&key).and_then(|old| old.get("mode")), value.get("mode"))
            && old != new
        {
            into.remove(&key);
            origins.retain(|known, _| !known.starts_with(&path) || known == "storage.compaction.mode");
        }

        match (into.get_mut(&key), value) {
            (Some(Value::Table(known)), Value::Table(table)) => {
                merge_table(known, table, &path, layer, origins);
            }
            (_, Value::Table(table)) => {
                let mut fresh = Table::new();
                merge_table(&mut fresh, table, &path, layer, origins);
                into.insert(key, Value::Table(fresh));
            }
            (_, value) => {
                let mut overridden = Vec::new();
                if let Some(earlier) = origins.remove(&path) {
                    overridden = earlier.overridden;
                    overridden.push((earlier.layer, earlier.value));
                }
                let origin = Origin {
                    layer: layer.to_owned(),
                    value: value.to_string(),
                    overridden,
                };
                origins.insert(path, origin);
                into.insert(key, value);
            }
        }
    }
}
