//! Tests that any string value either appears unchanged in every rendered file, or is rejected with an error that gives
//! the line number.

use proptest::prelude::*;

use crate::desired::{DesiredState, desired};
use crate::{config, paths};

/// Splits a setting of a unit into words as systemd does, resolving quotes, C escapes and specifiers.
pub(super) fn unit_words(unit: &str, key: &str) -> Vec<String> {
    unit.lines()
        .filter_map(|line| line.strip_prefix(key)?.strip_prefix('='))
        .flat_map(split_words)
        .map(|word| {
            let expanded = word.replace("%%", "\0");
            assert!(!expanded.contains('%'), "{word} contains a specifier");
            expanded.replace('\0', "%")
        })
        .collect()
}

fn split_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quoted = false;
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            '\\' => word.get_or_insert_default().push(characters.next().expect("an escape")),
            ' ' if !quoted => words.extend(word.take()),
            other => word.get_or_insert_default().push(other),
        }
    }
    assert!(!quoted, "{line} has an open quote");
    words.extend(word);
    words
}

/// A variable of an environment file whose values are in double quotes.
pub(super) fn variable(environment: &str, name: &str) -> String {
    let prefix = format!("{name}=\"");
    let line = environment
        .lines()
        .find_map(|line| line.strip_prefix(&prefix))
        .expect(name);
    let value = line.strip_suffix('"').expect("a closing quote");
    let mut out = String::new();
    let mut characters = value.chars();
    while let Some(character) = characters.next() {
        assert!(!"\"$`".contains(character), "{line} is not quoted");
        out.push(if character == '\\' {
            characters.next().expect("escaped")
        } else {
            character
        });
    }
    out
}

pub(super) fn content<'a>(desired: &'a DesiredState, path: &str) -> &'a str {
    let file = desired.files.iter().find(|file| file.path == path);
    &file.expect(path).content
}

/// Renders a configuration with the given value. Returns `None` if the value is rejected, after checking that the error
/// points to line 2, which holds the value.
fn rendered(table: &str, key: &str, value: &str) -> Option<DesiredState> {
    let config = format!("[{table}]\n{key} = {}\n", toml::Value::String(value.to_owned()));
    match config::parse(&config, None) {
        Ok(spec) => Some(desired(&spec, &config).expect("accepted values are rendered")),
        Err(issues) => {
            let at_value = issues.iter().all(|issue| issue.line == Some(2));
            assert!(at_value, "{config:?}: {issues:?}");
            None
        }
    }
}

/// Generates both almost valid strings and arbitrary strings.
pub(super) fn strings() -> impl Strategy<Value = String> {
    prop_oneof![
        "/srv/[a-zA-Z0-9%äß '\"$`\\\\\n.=,;#-]{1,12}",
        "[a-zA-Z0-9._%=, -]{0,20}",
        any::<String>(),
    ]
}

proptest! {
    #[test]
    fn data_dir_is_rejected_or_rendered_intact(value in strings()) {
        if let Some(desired) = rendered("node", "data_dir", &value) {
            let unit = content(&desired, "/etc/systemd/system/holdfast.service");
            prop_assert_eq!(unit_words(unit, "RequiresMountsFor"), [value.clone()]);
            prop_assert_eq!(unit_words(unit, "ReadWritePaths"), [format!("-{value}")]);
            let environment = content(&desired, paths::ENVIRONMENT_FILE);
            prop_assert_eq!(variable(environment, "ETCD_DATA_DIR"), value);
        }
    }

    #[test]
    fn backup_dir_is_rejected_or_rendered_intact(value in strings()) {
        if let Some(desired) = rendered("backup", "dir", &value) {
            let unit = content(&desired, "/etc/systemd/system/holdfast-backup.service");
            let words = unit_words(unit, "ReadWritePaths");
            prop_assert_eq!(words, [value, paths::MAINTENANCE_DIR.to_owned()]);
        }
    }

    #[test]
    fn textfile_dir_is_rejected_or_rendered_intact(value in strings()) {
        if let Some(desired) = rendered("alerts", "textfile_dir", &value) {
            let unit = content(&desired, "/etc/systemd/system/holdfast-metrics.service");
            prop_assert_eq!(unit_words(unit, "ReadWritePaths"), [format!("-{value}")]);
        }
    }

    #[test]
    fn alert_labels_are_rejected_or_stay_quoted(value in strings()) {
        // Unlike the value, this word is nowhere else in the rules.
        let usual = "placeholder";
        for key in ["environment", "job"] {
            let Some(desired) = rendered("alerts", key, &value) else { continue };
            let other = rendered("alerts", key, usual).expect("a word");
            let rules = content(&desired, paths::ALERTS_FILE);
            let others = content(&other, paths::ALERTS_FILE);
            prop_assert_eq!(rules, others.replace(&format!("\"{usual}\""), &format!("\"{value}\"")));
        }
    }

    #[test]
    fn name_and_token_are_rejected_or_rendered_intact(value in strings()) {
        if let Some(desired) = rendered("node", "name", &value) {
            let environment = content(&desired, paths::ENVIRONMENT_FILE);
            prop_assert_eq!(variable(environment, "ETCD_NAME"), value.clone());
            let cluster = format!("{value}=https://127.0.0.1:2380");
            let environment = content(&desired, paths::CLUSTER_FILE);
            prop_assert_eq!(variable(environment, "ETCD_INITIAL_CLUSTER"), cluster);
        }
        if let Some(desired) = rendered("cluster", "token", &value) {
            let environment = content(&desired, paths::CLUSTER_FILE);
            prop_assert_eq!(variable(environment, "ETCD_INITIAL_CLUSTER_TOKEN"), value);
        }
    }

    #[test]
    fn calendar_is_rejected_or_stays_on_one_line(value in strings()) {
        if let Some(desired) = rendered("defrag", "on_calendar", &value) {
            let timer = content(&desired, "/etc/systemd/system/holdfast-defrag.timer");
            let line = format!("OnCalendar={value}");
            prop_assert!(timer.lines().any(|other| other == line), "{}", timer);
            let usual = rendered("defrag", "on_calendar", "daily").expect("a calendar");
            let usual = content(&usual, "/etc/systemd/system/holdfast-defrag.timer");
            prop_assert_eq!(timer.lines().count(), usual.lines().count());
        }
    }
}
