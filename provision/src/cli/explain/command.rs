//! `provision explain NAME`.

use std::collections::BTreeMap;

use clap::Args;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use crate::appliance::package::RUNBOOK;
use crate::cli::explain::{self};
use crate::command::CommandError;
use crate::exit_code::Exit;
use crate::output::{Output, wrap_text};

/// Line width of an explanation.
const WIDTH: usize = 88;

/// The names that stand for a page of the manual, each with that page's own name and its text.
const PAGES: [(&str, &str, &str); 3] = [
    ("runbook", "runbook", RUNBOOK),
    // An operator who has met the alarm looks it up by its name.
    ("NOSPACE", "runbook", RUNBOOK),
    ("sizing", "sizing", include_str!("../../../../docs/guides/sizing.md")),
];

#[derive(Debug, Args)]
pub(crate) struct ExplainArguments {
    /// A check (disk.fsync_p99), a setting (storage.quota), an exit code (2), "runbook" or "sizing"; lists all if left out
    name: Option<String>,
}

/// The explanation of one name.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ExplainedName {
    name: String,
    /// What the name stands for, such as `check` or `runbook`.
    kind: &'static str,
    /// The paragraphs, by their headings.
    parts: BTreeMap<&'static str, String>,
}

pub(crate) fn run(arguments: &ExplainArguments, output: &Output) -> Result<Exit, CommandError> {
    let Some(name) = &arguments.name else {
        for (name, words) in explain::names()? {
            output.event(json!({ "name": name, "about": words }));
            let mut words = wrap_text(&words, WIDTH - 30).into_iter();
            let first = words.next().unwrap_or_default();
            let more = if words.next().is_some() { " …" } else { "" };
            output.line(&format!("{name:<28}  {first}{more}"));
        }
        return Ok(Exit::Done);
    };
    if let Some((_, kind, text)) = PAGES.iter().find(|(known, ..)| name.eq_ignore_ascii_case(known)) {
        output.line(text.trim_end());
        output.result(ExplainedName {
            name: (*kind).to_owned(),
            kind,
            parts: BTreeMap::from([("Text", (*text).to_owned())]),
        });
        return Ok(Exit::Done);
    }

    let explanation = explain::explain(name)?;
    output.result(ExplainedName {
        name: explanation.name.clone(),
        kind: explanation.kind,
        parts: explanation.parts.iter().cloned().collect(),
    });
    let title = output.paint("1", &explanation.name);
    output.line(&format!("{title} ({})", explanation.kind));
    for (heading, text) in &explanation.parts {
        output.line(&format!("\n{}:", output.paint("1", heading)));
        for line in wrap_text(text, WIDTH - 2) {
            output.line(&format!("  {line}"));
        }
    }
    Ok(Exit::Done)
}
