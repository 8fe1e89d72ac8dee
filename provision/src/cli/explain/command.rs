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

#[derive(Debug, Args)]
pub(crate) struct ExplainArguments {
    /// A check (disk.fsync_p99), a setting (storage.quota), an exit code (2) or "runbook"; lists all if left out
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
    // An operator who has met the alarm looks it up by its name.
    if ["runbook", "NOSPACE"]
        .iter()
        .any(|known| name.eq_ignore_ascii_case(known))
    {
        output.line(RUNBOOK.trim_end());
        output.result(ExplainedName {
            name: "runbook".to_owned(),
            kind: "runbook",
            parts: BTreeMap::from([("Text", RUNBOOK.to_owned())]),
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
