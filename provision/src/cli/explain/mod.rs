//! The texts of `provision explain NAME`: why a thing exists, how it is measured, what to do.
//!
//! The explanation of a check is part of the check's record, and exit codes are explained in exhaustive matches, so a
//! missing explanation is a compile error. The explanations of settings are the comments of the configuration that
//! `init-config` prints.

mod checks;
pub(crate) mod command;
pub(super) mod exits;
pub(super) mod settings;

use crate::command::{CommandError, Hint, shell_command};
use crate::config::{CheckId, nearest};
use crate::exit_code::Exit;

/// The explanation of one name: paragraphs with their headings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Explanation {
    pub(crate) name: String,
    pub(crate) kind: &'static str,
    pub(crate) parts: Vec<(&'static str, String)>,
}

/// The maximum number of names suggested for a partial name.
const HINTS_MAX: usize = 12;

/// The explanation of `name`: a check, a setting, or an exit code (`exit.2`, or `2`).
///
/// # Errors
/// When the name is unknown.
pub(crate) fn explain(name: &str) -> Result<Explanation, CommandError> {
    if let Some(id) = CheckId::by_name(name) {
        return Ok(checks::explanation(id));
    }
    let number = name.strip_prefix("exit.").unwrap_or(name);
    if let Some(exit) = Exit::ALL.into_iter().find(|exit| exit.code().to_string() == number) {
        return Ok(exits::explanation(exit));
    }
    if let Some(setting) = settings::explanation(name)? {
        return Ok(setting);
    }
    let names: Vec<String> = names()?.into_iter().map(|(name, _)| name).collect();
    let containing: Vec<&str> = names
        .iter()
        .filter(|known| known.contains(name))
        .map(String::as_str)
        .take(HINTS_MAX)
        .collect();
    let hint = match nearest(name, names.iter().map(String::as_str)) {
        Some(word) => Hint::text(format!("did you mean {word:?}?")),
        None if !containing.is_empty() && name.len() > 2 => Hint::text(format!("there are {}", containing.join(", "))),
        None => Hint::run("to list every name", shell_command!["provision", "explain"]),
    };
    Err(CommandError::usage(format!("unknown name {name:?}")).hint(hint))
}

/// Lists every name that can be explained, each with a short description.
///
/// # Errors
/// When the configuration's template cannot be rendered.
pub(crate) fn names() -> Result<Vec<(String, String)>, CommandError> {
    let checks = CheckId::ALL
        .into_iter()
        .map(|id| (id.name().to_owned(), id.about().question.to_owned()));
    let exits = Exit::ALL
        .into_iter()
        .map(|exit| (exits::name(exit), exits::meaning(exit).to_owned()));
    let settings = settings::all()?
        .into_iter()
        .map(|setting| (setting.name, setting.comment));
    Ok(checks.chain(exits).chain(settings).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_listed_explain_topic_has_a_description_and_text() {
        let names = names().expect("names");
        assert!(names.len() > 60, "{}", names.len());
        for (name, words) in names {
            let explanation = explain(&name).expect("explained");
            assert_eq!(explanation.name, name);
            assert!(!words.is_empty(), "{name} has no description");
            for (heading, text) in &explanation.parts {
                assert!(!text.trim().is_empty(), "{name} has no text for {heading}");
            }
        }
    }

    #[test]
    fn explain_treats_number_as_exit_code_and_corrects_typos() {
        assert_eq!(explain("7").expect("exit code").name, "exit.7");
        assert_eq!(explain("exit.7").expect("exit code").name, "exit.7");
        let error = explain("disk.fsync_p9").expect_err("a slip").to_string();
        assert!(error.contains("\"disk.fsync_p99\""), "{error}");
        let error = explain("weather").expect_err("nothing").to_string();
        assert!(error.contains("to list every name"), "{error}");
    }

    /// `bootstrap`, `join` and `deploy` also fail because of a check, but only `check` has `--skip NAME=REASON`.
    #[test]
    fn advice_for_a_failed_check_works_with_every_command() {
        for name in CheckId::ALL.map(CheckId::name).into_iter().chain(["exit.2"]) {
            let text = format!("{:?}", explain(name).expect("explained"));
            assert!(text.contains("[preflight] skip") && !text.contains("--skip"), "{text}");
        }
    }

    #[test]
    fn former_name_of_a_setting_is_explained_but_not_listed() {
        assert_eq!(explain("defrag.settle").expect("explained").name, "rolling.pause");
        assert!(names().expect("names").iter().all(|(name, _)| name != "defrag.settle"));
    }
}
