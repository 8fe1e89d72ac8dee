//! Tests configurations with unusual values, in one file or several. Each configuration must either be rejected with a
//! message, or be rendered into files that contain exactly the given values.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use toml::{Table, Value};

use super::quoting_tests::{content, strings, unit_words, variable};
use crate::config::{self, ConfigSource, Layer};
use crate::desired::{DesiredState, desired, desired_for};
use crate::paths;

/// Configurations that together contain every key.
const VALID_CONFIGS: [&str; 4] = [
    include_str!("../../../tests/golden/full/config.toml"),
    include_str!("../../../tests/golden/tls/config.toml"),
    include_str!("../../../tests/golden/static-three/config.toml"),
    include_str!("../../../tests/golden/srv/config.toml"),
];

/// One modification of a valid configuration.
#[derive(Clone, Debug)]
enum ValueMutation {
    /// Replaces a value.
    Value(Index, Value),
    /// Replaces a value with a valid value of another key.
    Moved(Index, Index),
    Missing(Index),
    Unknown(Index, String),
}

/// One modification of a file's text.
#[derive(Clone, Debug)]
enum TextMutation {
    Bytes(Index, Vec<u8>),
    /// A part of the text is duplicated.
    Duplicate(Index, Index),
    Truncate(Index),
}

fn values() -> impl Strategy<Value = Value> {
    let odd = select(vec![
        Value::String(String::new()),
        Value::String("x".repeat(100_000)),
        Value::String("/srv/%n\n[Service]\nExecStart=/bin/sh".to_owned()),
        Value::String("a\"\nETCD_FORCE_NEW_CLUSTER=\"true".to_owned()),
        Value::String("$(reboot)`reboot`${HOME}\\".to_owned()),
        Value::String("\u{202e}\u{0}\u{feff}".to_owned()),
        Value::Integer(i64::MIN),
        Value::Integer(i64::MAX),
        Value::Float(f64::NAN),
        Value::Float(f64::INFINITY),
        Value::Array(Vec::new()),
        Value::Table(Table::new()),
        Value::Datetime("2027-06-30".parse().expect("a day")),
    ]);
    let scalar = prop_oneof![
        4 => strings().prop_map(Value::String),
        2 => odd,
        1 => any::<i64>().prop_map(Value::Integer),
        1 => any::<bool>().prop_map(Value::Boolean),
    ];
    prop_oneof![
        4 => scalar.clone(),
        1 => proptest::collection::vec(scalar, 0..4).prop_map(Value::Array),
    ]
}

fn value_mutations() -> impl Strategy<Value = Vec<ValueMutation>> {
    let one = prop_oneof![
        4 => (any::<Index>(), values()).prop_map(|(at, value)| ValueMutation::Value(at, value)),
        2 => any::<(Index, Index)>().prop_map(|(from, to)| ValueMutation::Moved(from, to)),
        2 => any::<Index>().prop_map(ValueMutation::Missing),
        1 => (any::<Index>(), any::<String>()).prop_map(|(at, key)| ValueMutation::Unknown(at, key)),
    ];
    proptest::collection::vec(one, 0..4)
}

fn text_mutations() -> impl Strategy<Value = Vec<TextMutation>> {
    let one = prop_oneof![
        (any::<Index>(), any::<Vec<u8>>()).prop_map(|(at, bytes)| TextMutation::Bytes(at, bytes)),
        any::<(Index, Index)>().prop_map(|(from, to)| TextMutation::Duplicate(from, to)),
        any::<Index>().prop_map(TextMutation::Truncate),
    ];
    proptest::collection::vec(one, 1..3)
}

/// The paths of all values: `[["storage", "quota"], …]`.
fn key_paths(table: &Table) -> Vec<Vec<String>> {
    let below = |(key, value): (&String, &Value)| match value {
        Value::Table(table) => key_paths(table)
            .into_iter()
            .map(|rest| [vec![key.clone()], rest].concat())
            .collect(),
        _ => vec![vec![key.clone()]],
    };
    table.iter().flat_map(below).collect()
}

fn table_of<'a>(table: &'a mut Table, key_path: &[String]) -> &'a mut Table {
    key_path.iter().fold(table, |table, key| {
        table
            .get_mut(key)
            .and_then(Value::as_table_mut)
            .expect("a path in this table")
    })
}

impl ValueMutation {
    fn apply(&self, table: &mut Table) {
        let key_paths = key_paths(table);
        if key_paths.is_empty() {
            return;
        }
        let mut at = |index: &Index| {
            let (key, above) = index.get(&key_paths).split_last().expect("a key");
            (table_of(table, above).clone(), above, key)
        };
        let (key_path, value) = match self {
            ValueMutation::Value(to, value) => (to, Some(value.clone())),
            ValueMutation::Moved(from, to) => {
                let (from, _, key) = at(from);
                (to, from.get(key).cloned())
            }
            ValueMutation::Missing(key_path) => (key_path, None),
            ValueMutation::Unknown(key_path, unknown) => {
                let (_, above, _) = at(key_path);
                table_of(table, above).insert(unknown.clone(), Value::Integer(1));
                return;
            }
        };
        let (_, above, key) = at(key_path);
        let table = table_of(table, above);
        match value {
            Some(value) => table.insert(key.clone(), value),
            None => table.remove(key),
        };
    }
}

impl TextMutation {
    fn apply(&self, text: &mut Vec<u8>) {
        let end = text.len() + 1;
        match self {
            TextMutation::Bytes(at, bytes) => {
                let at = at.index(end);
                text.splice(at..at, bytes.iter().copied());
            }
            TextMutation::Duplicate(from, to) => {
                let [from, to] = [from, to].map(|at| at.index(end));
                let part = text[from.min(to)..from.max(to)].to_vec();
                text.extend(part);
            }
            TextMutation::Truncate(at) => text.truncate(at.index(end)),
        }
    }
}

/// The structure of an environment file or unit without its values: variable names, sections and keys.
fn skeleton(file: &crate::desired::DesiredFile) -> BTreeSet<String> {
    let is_unit = matches!(file.role, crate::desired::FileRole::Unit { .. });
    if !is_unit && !file.path.ends_with(".env") {
        return BTreeSet::new();
    }
    let lines = file
        .content
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|line| {
            let name = line.split_once('=').map_or(line, |(name, _)| name);
            if !is_unit {
                // This call panics if the value breaks out of its quotes.
                variable(line, name);
            }
            name.to_owned()
        })
        .collect()
}

/// The path of the file, except for a mount unit, whose name follows `node.data_dir`.
fn skeleton_key(file: &crate::desired::DesiredFile) -> &str {
    if file.path.ends_with(".mount") {
        "*.mount"
    } else {
        &file.path
    }
}

/// The structures that valid configurations produce, by file.
static KNOWN_SKELETONS: LazyLock<BTreeMap<String, BTreeSet<String>>> = LazyLock::new(known_skeletons);

fn known_skeletons() -> BTreeMap<String, BTreeSet<String>> {
    let mut known: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let golden = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let cases = std::fs::read_dir(golden).expect("cases").map(|case| {
        let path = case.expect("a case").path().join("config.toml");
        std::fs::read_to_string(path).expect("a configuration")
    });
    for text in cases.chain([super::golden_tests::BUCKET_WITHOUT_ARCHIVE.to_owned()]) {
        for file in desired_for(&text).files {
            known
                .entry(skeleton_key(&file).to_owned())
                .or_default()
                .extend(skeleton(&file));
        }
    }
    known
}

/// The string at `key_path` in the configuration.
fn given<'a>(table: &'a Table, key_path: [&str; 2]) -> Option<&'a str> {
    table.get(key_path[0])?.as_table()?.get(key_path[1])?.as_str()
}

/// Checks that strings of the configuration arrive unchanged in the files that contain them as separate values.
fn check_read_back(table: &Table, rendered: &DesiredState) {
    for (key_path, path, name) in [
        (["node", "name"], paths::ENVIRONMENT_FILE, "ETCD_NAME"),
        (["node", "data_dir"], paths::ENVIRONMENT_FILE, "ETCD_DATA_DIR"),
        (["node", "wal_dir"], paths::ENVIRONMENT_FILE, "ETCD_WAL_DIR"),
        (["cluster", "token"], paths::CLUSTER_FILE, "ETCD_INITIAL_CLUSTER_TOKEN"),
    ] {
        let is_there = rendered.files.iter().any(|file| file.path == path);
        if let Some(given) = given(table, key_path).filter(|_| is_there) {
            assert_eq!(variable(content(rendered, path), name), given);
        }
    }
    if let Some(given) = given(table, ["backup", "dir"]) {
        let unit = content(rendered, "/etc/systemd/system/holdfast-backup.service");
        assert!(unit_words(unit, "ReadWritePaths").contains(&given.to_owned()));
    }
}

/// Checks that every line of an error message names the configuration file and a line number that exists in that file.
fn check_config_error(error: &config::ConfigError, source: &str, text: &[u8]) {
    let message = error.to_string();
    assert!(!error.issues.is_empty(), "{message}");
    assert!(message.lines().all(|line| line.starts_with(source)), "{message}");
    assert!(!message.replace('\n', "").contains(char::is_control), "{message}");
    let lines = text.split(|byte| *byte == b'\n').count();
    for issue in &error.issues {
        assert!(issue.line.is_none_or(|line| (1..=lines).contains(&line)));
        assert!(!issue.message.is_empty());
    }
}

proptest! {
    #[test]
    fn odd_values_are_rejected_or_rendered_without_injection(
        good in select(VALID_CONFIGS.to_vec()),
        mutations in value_mutations(),
        cuts in proptest::collection::vec(any::<Index>(), 0..3),
    ) {
        let mut table: Table = good.parse().expect("TOML");
        mutations.iter().for_each(|mutation| mutation.apply(&mut table));
        // The first file has all sections, and each further file has some of the sections.
        let mut layers = vec![Layer { name: "provision.toml".to_owned(), text: table.to_string() }];
        for (number, cut) in cuts.iter().enumerate() {
 let some: Table = table.iter().skip(cut.index(table.len() + 1)).map(|(key, value)| (key.clone(), value.clone())).collect();
            layers.push(Layer { name: format!("provision.d/{number}.toml"), text: some.to_string() });
        }
        match config::parse_layers(&layers, None) {
            Err(error) => check_config_error(&error, "provision", layers[0].text.as_bytes()),
            Ok((spec, origins)) => {
                for key_path in key_paths(&table) {
                    let read: Table = format!("x = {}", origins[&key_path.join(".")].value).parse().expect("TOML");
                    let (key, above) = key_path.split_last().expect("a key");
                    prop_assert_eq!(read["x"].to_string(), table_of(&mut table, above)[key].to_string());
                }
                let rendered = desired(&spec, &layers[0].text).expect("accepted values are rendered");
                for file in &rendered.files {
                    let skeleton = skeleton(file);
                    prop_assert!(skeleton.is_subset(&KNOWN_SKELETONS[skeleton_key(file)]), "{}: {}", file.path, file.content);
                }
                check_read_back(&table, &rendered);
            }
        }
    }

    #[test]
    fn corrupted_config_is_rejected_cleanly_or_renders(
        good in select(VALID_CONFIGS.to_vec()),
        mutations in text_mutations(),
    ) {
        let mut text = good.as_bytes().to_vec();
        mutations.iter().for_each(|mutation| mutation.apply(&mut text));
        let source = ConfigSource::File("provision.toml".to_owned());
        match config::load(&source, &text, None) {
            Err(error) => check_config_error(&error, "provision.toml:", &text),
            Ok(spec) => {
                let text = std::str::from_utf8(&text).expect("it was parsed");
                desired(&spec, text).expect("accepted values are rendered");
            }
        }
    }
}
