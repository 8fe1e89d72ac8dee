//! Records commands with their whole output, and compares the record with a file in `transcripts`. `UPDATE_GOLDEN=1`
//! rewrites that file.

use std::fmt::Write;
use std::path::Path;
use std::process::{Command, Stdio};

/// Runs `command`, and returns its record under the heading `provision LINE`. `mask` removes from a line of output
/// whatever differs between runs.
pub(crate) fn record(line: &str, command: &mut Command, mask: impl Fn(&str) -> String) -> String {
    let output = command
        .env_remove("COLUMNS")
        .env_remove("JOURNAL_STREAM")
        .stdin(Stdio::null())
        .output()
        .expect("it runs");

    let mut text = format!("$ provision {line}\n");
    for (stream, prefix) in [(&output.stdout, ""), (&output.stderr, "! ")] {
        // Only a slow machine prints heartbeats.
        for line in String::from_utf8_lossy(stream)
            .lines()
            .filter(|line| !line.starts_with("...  "))
        {
            let line = format!("{prefix}{}", mask(without_duration(line)));
            writeln!(text, "{}", line.trim_end()).expect("a string");
        }
    }
    writeln!(text, "[{}]\n", output.status).expect("a string");
    text
}

#[track_caller]
pub(crate) fn check(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/transcripts/{name}.txt"));
    golden::check_file(&path, &format!("{}\n", text.trim_end()));
}

/// A slow step ends with its duration, as in `  (0.3 s)`.
fn without_duration(line: &str) -> &str {
    match line.rsplit_once("  (") {
        Some((step, duration)) if duration.ends_with(" s)") => step,
        _ => line,
    }
}
