//! Compares the rules in `docs/reference/compatibility.md` with the tests. The page lists each rule on a line with its
//! label. A test names the rules that it checks in a comment or table, as in `[KV-17]` or `[D18]`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use holdfast_tests::tools::checkout;

const PAGE: &str = "docs/reference/compatibility.md";

#[test]
fn every_compatibility_rule_is_referenced_by_a_test() {
    let rules = rules();
    let tests = files_with_tests();
    let named: BTreeSet<String> = tests
        .iter()
        .flat_map(|file| labels_in(&tests_in(file), &rules))
        .map(|(_, label)| label)
        .collect();
    let missing: Vec<&str> = rules
        .iter()
        .filter(|rule| !named.contains(&rule.label))
        .map(|rule| &rule.line[..])
        .collect();
    assert!(
        missing.is_empty(),
        "no test names these rules of {PAGE}:\n{}",
        missing.join("\n")
    );
}

#[test]
fn every_rule_label_in_tests_is_documented() {
    let rules = rules();
    let mut unknown = Vec::new();
    for file in files_with_tests() {
        for (number, label) in labels_in(&read(&file), &rules) {
            if rules.iter().any(|rule| rule.label == label) {
                continue;
            }
            let same_kind = rules.iter().rfind(|rule| rule.kind() == kind(&label));
            let last = same_kind.map_or("", |rule| &rule.line);
            unknown.push(format!(
                "{}:{number}: [{label}] is not a rule in {PAGE}; the last one of its kind is\n  {last}",
                file.display()
            ));
        }
    }
    assert!(unknown.is_empty(), "{}", unknown.join("\n"));
}

#[test]
fn compatibility_rule_labels_are_unique_and_found_in_comments_and_strings() {
    let rules = rules();
    let labels: BTreeSet<&str> = rules.iter().map(|rule| &rule.label[..]).collect();
    assert_eq!(labels.len(), rules.len(), "{PAGE} contains a label twice");
    let text = "/// [KV-1], [D2]: UTF-8\n(\"KV-39, KV-40\", XKV-3, D5)";
    let found = labels_in(text, &rules);
    let expected = [(1, "KV-1"), (1, "D2"), (2, "KV-39"), (2, "KV-40")];
    assert_eq!(found, expected.map(|(line, label)| (line, label.to_owned())));
}

/// A line of the page: `- **KV-17** The rule.`
struct Rule {
    label: String,
    line: String,
}

impl Rule {
    fn kind(&self) -> &str {
        kind(&self.label)
    }
}

/// The label without its number: `KV-` or `D`.
fn kind(label: &str) -> &str {
    label.trim_end_matches(|letter: char| letter.is_ascii_digit())
}

fn rules() -> Vec<Rule> {
    let page = read(&checkout().join(PAGE));
    let rule = |line: &str| {
        let (label, text) = line.strip_prefix("- **")?.split_once("** ")?;
        assert!(!text.is_empty() && kind(label) != label, "{PAGE}: {line}");
        Some(Rule {
            label: label.to_owned(),
            line: line.to_owned(),
        })
    };
    let rules: Vec<Rule> = page.lines().filter_map(rule).collect();
    assert!(!rules.is_empty(), "{PAGE} has no rules");
    rules
}

/// The rule labels in a text, with their line numbers. Labels with a hyphen need no brackets; other labels do, because
/// identifiers in code can look the same.
fn labels_in(text: &str, rules: &[Rule]) -> Vec<(usize, String)> {
    let kinds: BTreeSet<&str> = rules.iter().map(Rule::kind).collect();
    let mut found = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let words =
            line.split_inclusive(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-' && letter != '_');
        let mut before = None;
        for word in words {
            let after = word.chars().next_back();
            let label = word.trim_end_matches(|letter: char| !letter.is_ascii_alphanumeric());
            let is_label = kinds.contains(kind(label)) && kind(label) != label;
            let in_brackets = before == Some('[') && after == Some(']');
            if is_label && (label.contains('-') || in_brackets) {
                found.push((number, label.to_owned()));
            }
            before = after;
        }
    }
    found
}

fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

/// The test code in a file: the whole of a test file, or the tests at the end of a source file.
fn tests_in(file: &Path) -> String {
    let text = read(file);
    let is_tests_only = file.components().any(|part| part.as_os_str() == "tests") || file.ends_with("tests.rs");
    if is_tests_only {
        text
    } else {
        match text.find("#[cfg(test)]") {
            Some(at) => text[at..].to_owned(),
            None => String::new(),
        }
    }
}

fn files_with_tests() -> Vec<PathBuf> {
    let mut found = Vec::new();
    let root = checkout();
    let mut dirs = vec![
        root.join("server"),
        root.join("tests").join("it"),
        root.join("tests").join("sim"),
    ];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).expect("readable") {
            let path = entry.expect("readable").path();
            let is_this = path.file_name().is_some_and(|name| name == "labels.rs");
            if path.is_dir() && !path.ends_with("target") {
                dirs.push(path);
            } else if path.extension() == Some(Path::new("rs").as_os_str()) && !is_this {
                found.push(path);
            }
        }
    }
    found
}
