//! Merges one configuration from several files. Later files override earlier ones, key by key.

use std::collections::BTreeMap;

use provision_base::config_layers::{Origin, merge};
use toml::{Table, Value};

use super::load::{ConfigError, ConfigIssue, check_syntax, parse};
use super::raw::Profile;
use super::validated::Spec;

/// One configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Layer {
    /// The file's path.
    pub(crate) name: String,
    pub(crate) text: String,
}

/// The first line of the file in which an image has its own settings.
pub(crate) const BAKED_LAYER_HEADER: &str = "# The settings that were baked into this host's image.";

pub(crate) fn is_baked_layer(text: &str) -> bool {
    text.starts_with(BAKED_LAYER_HEADER)
}

/// Parses and merges `layers`. `profile` overrides the profile that the files specify.
///
/// # Errors
/// When the configuration is invalid. The error lists all issues, and gives the line number of each issue that lies in
/// a single file.
pub(crate) fn parse_layers(
    layers: &[Layer],
    profile: Option<Profile>,
) -> Result<(Spec, BTreeMap<String, Origin>), ConfigError> {
    let mut merged = Table::new();
    let mut origins = BTreeMap::new();
    for layer in layers {
        let refuse = |issues: Vec<ConfigIssue>| ConfigError {
            source_name: layer.name.clone(),
            issues,
        };
        check_syntax(&layer.text).map_err(refuse)?;
        let table: Table = layer.text.parse().expect("its syntax was checked");
        merge(&mut merged, table, &layer.name, &mut origins);
    }
    let names: Vec<&str> = layers.iter().map(|layer| layer.name.as_str()).collect();
    // A contradiction between values cannot be attributed to one line or file, so the error names all files and no line
    // number.
    let spec = parse(&merged.to_string(), profile).map_err(|issues| ConfigError {
        source_name: names.join(" + "),
        issues: issues
            .into_iter()
            .map(|issue| ConfigIssue { line: None, ..issue })
            .collect(),
    })?;
    Ok((spec, origins))
}

/// The values that one file sets, by their whole keys; none if it is not TOML.
pub(crate) fn values_of(text: &str) -> BTreeMap<String, String> {
    let mut origins = BTreeMap::new();
    merge(&mut Table::new(), text.parse().unwrap_or_default(), "", &mut origins);
    origins.into_iter().map(|(key, origin)| (key, origin.value)).collect()
}

/// The merged settings of `layers`, which [`parse_layers`] has accepted. Each is a line with its whole key, so that a line
/// of a diff can be read alone.
pub(crate) fn flatten_layers(layers: &[Layer]) -> String {
    let mut merged = Table::new();
    for layer in layers {
        let table = layer.text.parse().expect("its syntax was checked");
        merge(&mut merged, table, &layer.name, &mut BTreeMap::new());
    }

    // An empty section means the same as none. An empty table inside a section is a value.
    merged.retain(|_, value| !value.as_table().is_some_and(Table::is_empty));
    dotted_lines(&merged, "")
}

fn dotted_lines(table: &Table, prefix: &str) -> String {
    let lines = table.iter().map(|(key, value)| {
        // The library quotes a key only as a part of a line.
        let line = Table::from_iter([(key.clone(), Value::Integer(0))]).to_string();
        let key = line.strip_suffix(" = 0\n").expect("one assignment");
        match value {
            Value::Table(inner) if !inner.is_empty() => dotted_lines(inner, &format!("{prefix}{key}.")),
            _ => format!("{prefix}{key} = {value}\n"),
        }
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layer(name: &str, text: &str) -> Layer {
        Layer {
            name: name.to_owned(),
            text: text.to_owned(),
        }
    }

    #[test]
    fn flattened_layers_have_the_same_meaning() {
        let golden = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden")).expect("the cases");
        let above = r#"storage.budgets = { "/a.b=c/" = "1MiB", "/it's\"x\"/" = "2MiB" }"#;
        for case in golden {
            let text = std::fs::read_to_string(case.expect("a case").path().join("config.toml")).expect("a file");
            let layers = [text, above.to_owned()].map(|text| Layer {
                name: String::new(),
                text,
            });
            let (spec, _) = parse_layers(&layers, None).expect("valid");
            let flat = flatten_layers(&layers);
            assert_eq!(parse(&flat, None).expect(&flat), spec, "{flat}");
        }
    }

    #[test]
    fn rolling_pause_overrides_defrag_settle_in_any_layer() {
        let check = |below: &str, above: &str, seconds: u64| {
            let layers = [layer("below", below), layer("above", above)];
            let (spec, _) = parse_layers(&layers, None).expect("valid");
            assert_eq!(spec.rolling_pause.as_duration().as_secs(), seconds);
        };
        let (pause, settle) = ("rolling.pause = '2s'", "defrag.settle = '5s'");
        let generated = crate::desired::render::init_config(Profile::Prod).expect("rendered");
        check(&generated, "", 36);
        check(&generated, pause, 2);
        check(&generated, settle, 5);
        check(settle, pause, 2);
        check(pause, settle, 2);
    }

    #[test]
    fn later_layers_override_keys_and_origins_are_tracked() {
        let layers = [
            layer(
                "base",
                "profile = \"dev\"\n[storage]\nquota = \"1GiB\"\nsnapshot_count = 5\n",
            ),
            layer("50-site", "[storage]\nquota = \"3GiB\"\n"),
            layer("60-identity", "[node]\nname = \"n7\"\n"),
        ];
        let (spec, origins) = parse_layers(&layers, None).expect("good");
        assert_eq!(spec.quota.to_string(), "3GiB");
        assert_eq!(spec.snapshot_count, 5);
        assert_eq!(spec.fixed_name(), Some("n7"));
        assert_eq!(spec.profile, Profile::Dev);
        let from = |key: &str| origins[key].layer.as_str();
        assert_eq!(from("storage.quota"), "50-site");
        assert_eq!(from("storage.snapshot_count"), "base");
        assert_eq!(from("node.name"), "60-identity");
        assert_eq!(origins["storage.quota"].value, "\"3GiB\"");
    }

    #[test]
    fn later_layer_can_change_the_mode_of_the_compaction() {
        let baked = layer("image", "storage.compaction = { mode = 'periodic', retention = '30m' }");
        let seed = layer("seed", "storage.compaction = { mode = 'revision', revisions = 9 }");
        let (spec, _) = parse_layers(&[baked, seed], None).expect("valid");
        assert_eq!(spec.compaction, crate::config::Compaction::Revisions(9));
    }

    #[test]
    fn each_key_of_the_bucket_can_come_from_another_layer() {
        let lines = [
            "backup.remote.kind = 's3'",
            "backup.remote.bucket = 'b'",
            "backup.remote.credentials = 'instance'",
            "backup.remote.endpoint = 'https://s3.example.net'",
            "backup.remote.encrypt_to = []",
        ];
        let layers = lines.map(|line| layer(line, line));
        let (spec, _) = parse_layers(&layers, None).expect("valid");
        assert_eq!(Ok(spec), parse(&lines.join("\n"), None));

        for (position, line) in lines.iter().enumerate() {
            let others = [&layers[..position], &layers[position + 1..]].concat();
            let error = parse_layers(&others, None).expect_err(line);
            let key = line.split(' ').next().expect("a key");
            assert!(
                error.issues[0].message.starts_with(&format!("{key} is missing")),
                "{error}"
            );
        }
    }

    #[test]
    fn lists_are_replaced_not_merged() {
        let layers = [
            layer("base", "[listen]\nclient = [\"http://0.0.0.0:1\"]\n"),
            layer(
                "top",
                "[listen]\nclient = [\"http://0.0.0.0:2\", \"http://0.0.0.0:3\"]\n",
            ),
        ];
        let (spec, _) = parse_layers(&layers, None).expect("good");
        assert_eq!(spec.listen.client.len(), 2);
    }

    #[test]
    fn error_names_one_file_and_line_or_all_files_for_a_conflict() {
        let good = layer("base", "[timing]\nheartbeat = \"300ms\"\nelection = \"3s\"\n");
        let error = parse_layers(&[good.clone(), layer("top", "\n[timing]\nelektion = 1\n")], None);
        let text = error.expect_err("an unknown key").to_string();
        assert!(text.starts_with("top:3: unknown key \"elektion\""), "{text}");
        let error = parse_layers(&[good, layer("top", "[timing]\nelection = \"1s\"\n")], None);
        let text = error.expect_err("too short").to_string();
        assert!(text.starts_with("base + top: timing.election"), "{text}");
    }
}
