//! The changed lines of a file. Values that look like secrets are omitted, because plans end up in logs and tickets.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use similar::{ChangeTag, TextDiff};

/// A value is treated as secret if its name contains one of these words.
const SECRET_WORDS: [&str; 8] = [
    "password",
    "passwd",
    "secret",
    "private",
    "access_key",
    "api_key",
    "token",
    // Its value is NAME[:PASSWORD].
    "discovery_user",
];
/// Names that contain one of `SECRET_WORDS`, but whose values are not secret.
const NOT_SECRET: [&str; 2] = ["cluster_token", "auth_token"];
const REDACTED: &str = "(not shown)";

/// The difference between the existing and the new content of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FileDiff {
    lines: Vec<DiffLine>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct DiffLine {
    /// The line number, counted from 1: in the old content for a removed line, in the new content for an added line.
    number: usize,
    is_new: bool,
    text: String,
}

impl FileDiff {
    /// Compares the existing content with the new one.
    pub(super) fn between(before: &[u8], after: &str) -> FileDiff {
        let before = String::from_utf8_lossy(before);
        let difference = TextDiff::from_lines(&*before, after);
        let (old_keys, new_keys) = (pem_lines(&before), pem_lines(after));
        let line = |change: similar::Change<&str>| {
            let (is_new, index) = match change.tag() {
                ChangeTag::Equal => return None,
                ChangeTag::Delete => (false, change.old_index()?),
                ChangeTag::Insert => (true, change.new_index()?),
            };
            let keys = if is_new { &new_keys } else { &old_keys };
            let text = change.value().trim_end_matches(['\r', '\n']);
            Some(DiffLine {
                number: index + 1,
                is_new,
                text: if keys.contains(&index) {
                    REDACTED.to_owned()
                } else {
                    redact(text)
                },
            })
        };
        FileDiff {
            lines: difference.iter_all_changes().filter_map(line).collect(),
        }
    }

    /// Each changed line with its mark: `-` for a removed line, `+` for an added one.
    pub(crate) fn lines(&self) -> impl Iterator<Item = (char, String)> + '_ {
        self.lines.iter().map(|line| {
            let mark = if line.is_new { '+' } else { '-' };
            (mark, format!("{:>5} {mark} {}", line.number, line.text))
        })
    }

    /// The changes as JSON.
    pub(crate) fn to_json(&self) -> Value {
        let texts = |is_new: bool| {
            self.lines
                .iter()
                .filter(|line| line.is_new == is_new)
                .map(|line| &*line.text)
                .collect::<Vec<_>>()
        };
        json!({ "removed": texts(false), "added": texts(true) })
    }
}

/// The lines of all PEM blocks, counted from 0.
fn pem_lines(text: &str) -> BTreeSet<usize> {
    let mut is_within = false;
    let mut found = BTreeSet::new();
    for (index, line) in text.split('\n').enumerate() {
        is_within |= line.contains("-----BEGIN");
        if is_within {
            found.insert(index);
        }
        is_within &= !line.contains("-----END");
    }
    found
}

/// `line` without its value, if that looks like a secret.
fn redact(line: &str) -> String {
    if line.contains("SECRET-KEY-") {
        return REDACTED.to_owned();
    }
    let Some((name, value)) = line.split_once('=') else {
        return line.to_owned();
    };
    let lower = name.to_ascii_lowercase().replace('-', "_");
    let has = |words: &[&str]| words.iter().any(|word| lower.contains(word));
    let is_secret = has(&SECRET_WORDS) && !has(&NOT_SECRET);
    // A user name and password in a URL also count as a secret.
    let mut urls = value.split("://").skip(1);
    let has_login = urls.any(|rest| rest.split(['/', ' ', '"']).next().is_some_and(|it| it.contains('@')));
    if is_secret || has_login {
        format!("{name}={REDACTED}")
    } else {
        line.to_owned()
    }
}

/// The value of the setting `key`, unless it is a secret.
pub(crate) fn shown_value(key: &str, value: &str) -> String {
    let name = key.replace(['.', '='], "_");
    let line = redact(&format!("{name}={value}"));
    line.strip_prefix(&format!("{name}=")).unwrap_or(&line).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_shows_changed_lines_and_redacts_secrets() {
        let before = b"a=1\nb=2\nc=3\nMY_PASSWORD=x1\nproxy=http://me:x2@host/\n";
        let after = "a=1\nb=3\nc=3\nETCD_INITIAL_CLUSTER_TOKEN=x\nS3_SECRET_KEY=\"x3\"\n";
        let changes = FileDiff::between(before, after);
        let lines: Vec<String> = changes.lines().map(|(_, line)| line).collect();
        assert_eq!(
            lines,
            [
                "    2 - b=2",
                "    2 + b=3",
                "    4 - MY_PASSWORD=(not shown)",
                "    5 - proxy=(not shown)",
                "    4 + ETCD_INITIAL_CLUSTER_TOKEN=x",
                "    5 + S3_SECRET_KEY=(not shown)",
            ]
        );
        let json = changes.to_json();
        assert_eq!(json["removed"][0], "b=2");
        assert_eq!(json["added"][0], "b=3");
        assert!(!json.to_string().contains("x1"), "{json}");
    }

    #[test]
    fn private_keys_are_redacted() {
        let text = "-----BEGIN PRIVATE KEY-----\nMIGHAgEA\n-----END PRIVATE KEY-----\nAGE-SECRET-KEY-1QQ\n";
        let added = FileDiff::between(b"", text);
        let removed = FileDiff::between(text.as_bytes(), "");
        for (_, line) in added.lines().chain(removed.lines()) {
            assert!(line.ends_with(REDACTED), "{line}");
        }
        assert_eq!(added.lines().count(), 4);
    }
}
