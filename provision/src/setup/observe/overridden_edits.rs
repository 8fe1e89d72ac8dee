//! Finds the operator's settings that have no effect, because a later file of the configuration sets the same key.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::json;

use crate::config::{Origin, Profile, values_of};
use crate::desired::render::init_config;
use crate::invocation::prepare::PreparedTarget;
use crate::output::Output;
use crate::paths::{BAKED_CONFIG, CONFIG_FILE, CONFIG_LAYERS};
use crate::setup::warning::WarningTopic;

pub(crate) struct OverriddenEdit<'a> {
    pub(crate) key: &'a str,
    file: &'a str,
    overriding_file: &'a str,
}

/// The warnings have no values, which could be secrets.
pub(crate) fn warn(prepared: &PreparedTarget, output: &Output) {
    for OverriddenEdit {
        key,
        file,
        overriding_file,
    } in find(prepared)
    {
        let text = format!(
            "{key} in {file} has no effect, because {overriding_file} overrides it; remove it from one of them"
        );
        WarningTopic::DropIn.warn(&text, json!({ "path": overriding_file, "setting": key }), output);
    }

    // Names such as `50-site.toml.orig` are meant to be ignored.
    let entries = std::fs::read_dir(prepared.facts.target.path(CONFIG_LAYERS))
        .into_iter()
        .flatten()
        .flatten();
    for name in entries.map(|entry| entry.file_name().to_string_lossy().into_owned()) {
        if !name.starts_with('.') && !name.contains(".toml") {
            let path = format!("{CONFIG_LAYERS}/{name}");
            let text = format!("{path} has no effect, because its name does not end with .toml");
            WarningTopic::DropIn.warn(&text, json!({ "path": path }), output);
        }
    }
}

pub(crate) fn find(prepared: &PreparedTarget) -> Vec<OverriddenEdit<'_>> {
    let baked = std::fs::read_to_string(prepared.facts.target.path(BAKED_CONFIG)).unwrap_or_default();
    let configuration = &prepared.configuration;
    find_in(&configuration.origins, &original_values(&configuration.text, &baked))
}

/// The values that the main file had before anybody edited it. These are meant to be overridden.
fn original_values(main_file: &str, baked: &str) -> BTreeMap<String, String> {
    /// `init-config` of 0.3.0 and earlier has also written these.
    const FORMER_DEFAULTS: &str =
        r#"alerts = { backup_warning = "2d1h", backup_critical = "3d1h", drill_age = "14d", defrag_age = "15d" }"#;

    let mut defaults = values_of(&init_config(Profile::Prod).unwrap_or_default());
    defaults.extend(values_of(FORMER_DEFAULTS));
    let is_from_init_config = values_of(main_file).len() > defaults.len() / 2;
    let mut values = if is_from_init_config { defaults } else { BTreeMap::new() };
    values.extend(values_of(baked));
    values
}

fn find_in<'a>(origins: &'a BTreeMap<String, Origin>, original: &BTreeMap<String, String>) -> Vec<OverriddenEdit<'a>> {
    let mut edits = Vec::new();
    for (key, origin) in origins {
        for (file, value) in origin.overridden.iter().filter(|(_, value)| *value != origin.value) {
            let is_edit = if file.ends_with(CONFIG_FILE) {
                // The cluster images of 0.3.0 and earlier have no copy of their file.
                original.get(key) != Some(value) && value != "\"unset\""
            } else {
                // The first boot writes a file for each source of the host's name.
                let dir = Path::new(file).parent().unwrap_or(Path::new(""));
                dir.ends_with(CONFIG_LAYERS.trim_start_matches('/')) && key != "node.name"
            };
            if is_edit {
                edits.push(OverriddenEdit {
                    key,
                    file,
                    overriding_file: &origin.layer,
                });
            }
        }
    }
    edits
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Layer, parse_layers};

    #[test]
    fn only_an_edited_value_that_differs_is_reported() {
        let generated = init_config(Profile::Prod).expect("rendered");
        let edited = generated.replace("\"2GiB\"", "\"3GiB\"");
        let (default, seeded) = ("storage.quota = '2GiB'", "storage.quota = '1GiB'");
        for (file, text, baked, expected) in [
            (CONFIG_FILE, default, "", 1),
            (CONFIG_FILE, default, default, 0),
            (CONFIG_FILE, seeded, "", 0),
            (CONFIG_FILE, &generated, "", 0),
            (CONFIG_FILE, &edited, "", 1),
            ("/etc/holdfast/provision.d/10-site.toml", default, "", 1),
            ("/usr/lib/holdfast/provision.d/00-machine.toml", default, "", 0),
        ] {
            let layers = [(file, text), ("seed", seeded)].map(|(name, text)| Layer {
                name: name.to_owned(),
                text: text.to_owned(),
            });
            let (_, origins) = parse_layers(&layers, None).expect("valid");
            assert_eq!(
                find_in(&origins, &original_values(text, baked)).len(),
                expected,
                "{file}: {text}"
            );
        }
    }
}
