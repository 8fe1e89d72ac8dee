//! Explanations of settings, taken from the comments of the configuration that `init-config` prints.

use super::Explanation;
use crate::command::shell_command;
use crate::config::Profile;
use crate::desired::{RenderError, render};
use crate::host::records::deployed;

/// The settings that `provision size` advises.
const SIZED_SETTINGS: [&str; 3] = ["storage.quota", "storage.compaction", "preflight.load"];

/// One key of the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Setting {
    /// The full name of the key, such as `storage.quota`.
    pub(crate) name: String,
    pub(crate) comment: String,
    pub(crate) value: String,
    /// Whether the value is only an example, because the key is not set by default.
    pub(crate) is_example: bool,
}

/// Every key of the configuration.
pub(crate) fn all() -> Result<Vec<Setting>, RenderError> {
    Ok(settings(&render::init_config(Profile::Prod)?))
}

/// The explanation of a key, or of a key inside its value (`storage.compaction.mode`).
pub(super) fn explanation(name: &str) -> Result<Option<Explanation>, RenderError> {
    // 0.3.0 had this name, which files may still use.
    let name = if name == "defrag.settle" { "rolling.pause" } else { name };
    let all = all()?;
    let within = |setting: &&Setting| {
        name == setting.name
            || name
                .strip_prefix(setting.name.as_str())
                .is_some_and(|rest| rest.starts_with('.'))
    };
    Ok(all.iter().find(within).map(|setting| {
        let (section, key) = setting.name.split_once('.').unwrap_or(("", &setting.name));
        let location = match section {
            "" => format!("{}, above the first section", deployed::settings_file()),
            section => format!("{}, section [{section}]", deployed::settings_file()),
        };
        let apply = match deployed::cluster_file() {
            Some(file) => shell_command!["provision", "deploy", file].to_string(),
            None => "systemctl reload holdfast, which names another command if it needs one. provision plan lists the steps.".to_owned(),
        };
        let heading = if setting.is_example {
            "not set by default; for example"
        } else {
            "default"
        };
        let mut parts = vec![
            ("purpose", setting.comment.clone()),
            (heading, format!("{key} = {}", setting.value)),
            ("where", location),
            ("after a change", apply),
        ];
        if SIZED_SETTINGS.contains(&setting.name.as_str()) {
            let text = "provision size advises a value from the measured load. For its rules, run: provision explain sizing";
            parts.push(("how to choose", text.to_owned()));
        }
        Explanation {
            name: setting.name.clone(),
            kind: "setting",
            parts,
        }
    }))
}

/// Reads keys and the comments above them. A comment applies to the keys below it, up to the next comment or blank
/// line.
fn settings(text: &str) -> Vec<Setting> {
    let mut settings: Vec<Setting> = Vec::new();
    let mut section = String::new();
    let mut comment: Vec<&str> = Vec::new();
    let mut above_is_comment = false;
    let mut is_in_list = false;
    for line in text.lines() {
        let commented = line.strip_prefix("# ");
        if is_in_list {
            let item = commented.unwrap_or(line).trim();
            is_in_list = item != "]";
            if let Some(setting) = settings.last_mut() {
                setting.value = format!("{} {item}", setting.value);
            }
            continue;
        }
        if let Some(name) = line.strip_prefix('[') {
            section = name.trim_end_matches(']').to_owned();
        } else if let Some((key, value)) = key_and_value(commented.unwrap_or(line)) {
            let name = match section.as_str() {
                "" => key.to_owned(),
                section => format!("{section}.{key}"),
            };
            is_in_list = value == "[";
            settings.push(Setting {
                name,
                comment: comment.join(" "),
                value: value.to_owned(),
                is_example: commented.is_some(),
            });
            above_is_comment = false;
            continue;
        } else if let Some(words) = commented {
            if !above_is_comment {
                comment.clear();
            }
            comment.push(words);
            above_is_comment = true;
            continue;
        }
        comment.clear();
        above_is_comment = false;
    }
    settings
}

/// Splits a line such as `quota = "2GiB"` into key and value. Returns `None` for a sentence that merely contains an
/// equals sign.
fn key_and_value(line: &str) -> Option<(&str, &str)> {
    let (key, value) = line.split_once(" = ")?;
    let is_key = !key.is_empty()
        && key
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
    is_key.then_some((key, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keys that the parser accepts in `section`. They are taken from the parser's error message for an unknown
    /// key.
    fn known_keys(section: &str) -> Option<Vec<String>> {
        let text = match section {
            "" => "zzzzzzzzzzzzzzzzzzzzzzzz = 1\n".to_owned(),
            section => format!("[{section}]\nzzzzzzzzzzzzzzzzzzzzzzzz = 1\n"),
        };
        let errors = crate::config::parse(&text, None).expect_err("an unknown key");
        let known = errors[0].message.split_once("known here: ")?.1.to_owned();
        Some(known.split(", ").map(str::to_owned).collect())
    }

    #[test]
    fn every_configuration_key_is_explained() {
        let mut names = Vec::new();
        for key in known_keys("").expect("the first level") {
            match known_keys(&key) {
                Some(inner) => {
                    names.extend(inner.into_iter().map(|inner| format!("{key}.{inner}")));
                }
                None => names.push(key),
            }
        }
        assert!(names.len() > 50, "{names:?}");
        for name in names {
            let explanation = explanation(&name).expect("rendered");
            assert!(
                explanation.is_some(),
                "{name} has no line in templates/etc/holdfast/provision.toml"
            );
        }
    }

    #[test]
    fn comment_applies_to_the_keys_below_it() {
        let text = "\
# The file.

# First.
a = 1
# Left out.
# b = \"x\"

[s]
c = 2
# Two lines
# long: { mode = 1 }
d = { e = 1 }
f = 3
";
        let found: Vec<(String, String, bool)> = settings(text)
            .into_iter()
            .map(|setting| (setting.name, setting.comment, setting.is_example))
            .collect();
        let expected = [
            ("a", "First.", false),
            ("b", "Left out.", true),
            ("s.c", "", false),
            ("s.d", "Two lines long: { mode = 1 }", false),
            ("s.f", "Two lines long: { mode = 1 }", false),
        ]
        .map(|(name, comment, example)| (name.to_owned(), comment.to_owned(), example));
        assert_eq!(found, expected);
        let inner = explanation("storage.compaction.mode").expect("rendered");
        assert_eq!(inner.expect("its parent").name, "storage.compaction");
        assert_eq!(explanation("storage.compactions").expect("rendered"), None);
    }
}
