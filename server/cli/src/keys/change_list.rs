//! Prints a list of changes as it is read: lines of text and a summary, or one JSON object.

use std::io::{self, BufWriter, Stdout, Write};

use crate::ToolExit;
use crate::kv::output::JsonObject;
use crate::output_format::TextOrJson;

const JSON_BEGINNING: &str = r#"{"changes":["#;

/// Nothing is printed before the first item or the end, so that an early failure leaves no output.
pub(crate) struct ChangeList {
    stdout: BufWriter<Stdout>,
    format: TextOrJson,
    has_items: bool,
}

impl ChangeList {
    pub(crate) fn new(format: TextOrJson) -> ChangeList {
        ChangeList {
            stdout: BufWriter::new(io::stdout()),
            format,
            has_items: false,
        }
    }

    pub(crate) fn item(&mut self, line: impl Fn() -> String, json: impl Fn() -> JsonObject) -> Result<(), ToolExit> {
        let before = if self.has_items { "," } else { JSON_BEGINNING };
        self.has_items = true;
        let written = match self.format {
            TextOrJson::Simple => writeln!(self.stdout, "{}", line()),
            TextOrJson::Json => write!(self.stdout, "{before}{}", json()),
        };
        written.map_err(ToolExit::Output)
    }

    /// Ends the text with `summary`, or the JSON object with the fields of `totals`.
    pub(crate) fn finish(mut self, summary: &str, totals: &JsonObject) -> Result<(), ToolExit> {
        let before = if self.has_items { "" } else { JSON_BEGINNING };
        let written = match self.format {
            TextOrJson::Simple => write!(self.stdout, "{summary}"),
            TextOrJson::Json => writeln!(self.stdout, "{before}],{}}}", totals.fields()),
        };
        written.and_then(|()| self.stdout.flush()).map_err(ToolExit::Output)
    }
}
