//! Finds every command that the sources advise, and parses those of `provision` with its real definition.

use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ErrorKind};

use super::definition;
use super::rules::Invocation;
use super::table::Changes;

const MACRO: &str = "shell_command!";
/// Stands for a word that is known only at run time.
const PLACEHOLDER: &str = "PLACEHOLDER";
/// clap stops at the first invalid value. One of these usually takes it past a placeholder, to the words behind it.
const SAMPLES: [&str; 5] = ["1", "1s", "/a", "http://a:1", "a=http://a:1"];

fn sources(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with(file!()) {
            found.push(path);
        }
    }
    found
}

/// The words of the macro call whose opening bracket begins `text`.
fn words(text: &str) -> Vec<&str> {
    let mut arguments = Vec::new();
    let (mut start, mut depth, mut is_in_string) = (1, 0, false);
    let mut characters = text.char_indices();
    while let Some((index, character)) = characters.next() {
        match character {
            '\\' => _ = characters.next(),
            '"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            '(' | '[' | '{' => depth += 1,
            ',' | ')' | ']' | '}' if depth == 1 => {
                arguments.push(text[start..index].trim());
                start = index + 1;
                if character != ',' {
                    break;
                }
            }
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
    }

    arguments
        .into_iter()
        .filter(|argument| !argument.is_empty())
        .map(|argument| argument.strip_prefix('"')?.strip_suffix('"'))
        .map(|literal| literal.unwrap_or(PLACEHOLDER))
        .collect()
}

/// Also true for a word that the operator has to replace, such as `URL`.
fn is_placeholder(word: &str) -> bool {
    word.starts_with(char::is_uppercase) && !word.contains(char::is_lowercase)
}

fn rejected_value(error: &clap::Error) -> Option<String> {
    match error.kind() {
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => Some(error.get(ContextKind::InvalidValue)?.to_string()),
        _ => None,
    }
}

fn parse(words: &[&str]) -> Result<(), clap::Error> {
    let error = match definition().try_get_matches_from(words) {
        Err(error) if error.use_stderr() => error,
        _ => return Ok(()),
    };
    let Some(placeholder) = rejected_value(&error).filter(|value| is_placeholder(value)) else {
        return Err(error);
    };

    for sample in SAMPLES {
        let filled = words
            .iter()
            .map(|word| if *word == placeholder { sample } else { word });
        match parse(&Vec::from_iter(filled)) {
            Err(error) if rejected_value(&error).as_deref() == Some(sample) => {}
            result => return result,
        }
    }
    Ok(())
}

#[test]
fn every_advised_command_parses() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (mut count, mut problems) = (0, Vec::new());
    for path in ["src", "crates"].iter().flat_map(|dir| sources(&root.join(dir))) {
        let text = std::fs::read_to_string(&path).expect("a source file");
        let calls = text.split(MACRO).skip(1).filter(|rest| rest.starts_with(['[', '(']));
        for words in calls.map(words).filter(|words| words.first() == Some(&"provision")) {
            count += 1;
            if let Err(error) = parse(&words) {
                problems.push(format!("{}: {}\n{error}", path.display(), words.join(" ")));
            }
        }
    }
    assert!(count > 50, "only {count} commands were found");
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// The diagnosis advises a look without a plan.
#[test]
fn looks_of_the_diagnosis_change_nothing() {
    const READERS: [&str; 5] = [
        "journalctl",
        "du",
        "systemctl status",
        "holdfast du",
        "holdfast endpoint hashkv",
    ];

    let steps = include_str!("../diagnosis/advice/step.rs");
    let (_, rest) = steps.split_once("\nimpl Look {").expect("the commands of the looks");
    let (looks, _) = rest.split_once("\n}").expect("their end");
    let calls = Vec::from_iter(looks.split(MACRO).skip(1).map(words));
    assert!(calls.len() > 10, "{calls:?}");

    for words in calls {
        let line = words.join(" ");
        if words[0] != "provision" {
            assert!(READERS.iter().any(|reader| line.starts_with(reader)), "{line}");
            continue;
        }
        let arguments = definition().try_get_matches_from(&words).expect("a valid command");
        let row = Invocation::new(&arguments).properties;

        // The row of `check` stands for `--fix` too.
        let only_plans = words.contains(&"--plan") || line == "provision check";
        assert!(
            row.changes == Changes::Nothing || (row.plan.is_some() && only_plans),
            "{line}"
        );
    }
}

#[test]
fn wrong_advice_is_detected() {
    let parses = |call| parse(&words(call)).is_ok();
    assert!(parses(r#"["provision", "restart", "--wait", time(a, "]"),], "--x""#));
    assert!(!parses(r#"["provision", "restart", "--wait", time, "--x"]"#));
    assert!(!parses(r#"["provision", "restart", "--wait", "soon"]"#));
    assert!(!parses(r#"["provision", "status", "--cluster"]"#));
    assert!(!parses(r#"["provision", "backup create"]"#));
    assert!(!parses(r#"["provision", subcommand]"#));
}

/// Advice on a deployed host has the recorded name of the file, and advice on an operator's machine has the given one.
#[test]
fn no_advice_has_a_placeholder_for_a_known_cluster_file() {
    /// This code runs before there is a file, on an application's host, or for a command line that cannot be parsed.
    const WITHOUT_FILE: [&str; 4] = [
        "appliance/",
        "deploy/starter.rs",
        "pki/application_dir.rs",
        "cli/mod.rs",
    ];
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for path in sources(&root) {
        let name = path.strip_prefix(&root).expect("a source").to_string_lossy();
        if name.ends_with("tests.rs") || WITHOUT_FILE.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }
        let text = std::fs::read_to_string(&path).expect("a source file");
        let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let code = product.lines().filter(|line| !line.trim_start().starts_with("//"));
        let letters = String::from_iter(code.flat_map(str::chars).filter(|c| !" \",".contains(*c)));
        for placeholder in ["deployFILE", "--clusterFILE"] {
            assert!(!letters.contains(placeholder), "{name}: use deployed::file_argument()");
        }
    }
}

/// Only such a remedy is redirected to the cluster's file.
#[test]
fn remedy_that_names_a_setting_is_declared_as_an_edit() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/diagnosis/rules");
    let is_setting = |word: &str| {
        let section = word.split_once('.').map(|(section, _)| section);
        section.is_some_and(|section| ["storage", "backup", "listen", "tls", "defrag", "provision"].contains(&section))
    };
    for path in sources(&root) {
        let text = std::fs::read_to_string(&path).expect("a source file");
        for action in text.split(".after(").skip(1).filter_map(|rest| rest.split(')').next()) {
            assert!(!action.split(' ').any(is_setting), "use after_edit for {action}");
        }
    }
}
