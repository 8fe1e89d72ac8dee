//! Gives an image the commented `provision.toml` that other hosts have, so that the same edits work on both.

use std::collections::BTreeSet;

use toml::{Table, Value};

use crate::config::values_of;
use crate::host::render::{RenderError, commented_out_config};

/// The commented file with the settings of `own`, a valid configuration. All other keys are commented out, so that the
/// image's lower layers still apply. The comments of `own` follow at the end, with the lines that they describe.
pub(super) fn with_settings(own: &str) -> Result<String, RenderError> {
    let template = commented_out_config(None)?;
    if own.lines().next() == template.lines().next() {
        return Ok(own.to_owned());
    }

    let settings: Table = own.parse().unwrap_or_default();
    let mut section = Some(&settings);
    let mut written = BTreeSet::new();
    let mut text = String::new();
    for line in template.lines() {
        if let Some(name) = line.strip_prefix('[') {
            section = settings.get(name.trim_end_matches(']')).and_then(Value::as_table);
            written.clear();
        }
        if let Some((key, example)) = line.trim_start_matches("# ").split_once(" = ")
            && let Some(value) = section.and_then(|section| section.get(key))
            && written.insert(key)
        {
            text += &format!("{key} = {value}\n");
            let example_continues = example == "[";
            if !example_continues {
                continue;
            }
        }
        text += &format!("{line}\n");
    }

    // The template lacks the former names of keys.
    let values = values_of(&text);
    if values_of(own).iter().any(|(key, value)| values.get(key) != Some(value)) {
        return Ok(own.to_owned());
    }

    if own.contains('#') {
        text += "\n# The image was baked from this file:\n";
        for line in own.lines().filter(|line| !line.is_empty()) {
            text += &format!("#     {line}\n");
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parse;

    #[test]
    fn commented_file_has_the_same_meaning_and_one_line_for_the_quota() {
        let golden = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden")).expect("the cases");
        let golden = golden
            .map(|case| std::fs::read_to_string(case.expect("a case").path().join("config.toml")).expect("a file"));
        for own in golden.chain(super::super::BUILT_IN.map(|(_, text)| text.to_owned())) {
            let text = with_settings(&own).expect("rendered");
            assert_eq!(parse(&text, None), parse(&own, None), "{text}");
            assert_eq!(with_settings(&text).expect("rendered"), text);

            let quotas = text
                .lines()
                .filter(|line| line.trim_start_matches("# ").starts_with("quota = "));
            assert_eq!(quotas.count(), 1, "{text}");
        }
    }
}
