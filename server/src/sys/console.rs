//! Console output of the tools: results go to standard output, errors to standard error.

use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::sync::LazyLock;

/// Whether standard output is a terminal, which would execute the control characters in names that clients have chosen.
pub fn is_terminal() -> bool {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());
    *IS_TERMINAL
}

/// Escapes the control characters that JSON allows in a string, such as U+009B, which begins a terminal's command.
pub fn escape_json_controls(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for letter in json.chars() {
        if ('\u{7f}'..='\u{9f}').contains(&letter) {
            // Writing to a String cannot fail.
            let _ = write!(escaped, "\\u{:04x}", u32::from(letter));
        } else {
            escaped.push(letter);
        }
    }
    escaped
}

/// Prints `text`, the result of the program. A pipe or a file gets it unchanged.
pub fn print(text: &str) -> ExitCode {
    let escaped = is_terminal().then(|| escape_json_controls(text));
    let text = escaped.as_deref().unwrap_or(text);

    let mut stdout = io::stdout().lock();
    // Flush explicitly, because an error from the implicit flush at exit would go unnoticed.
    let printed = stdout.write_all(text.as_bytes());
    exit_code(printed.and_then(|()| stdout.flush()))
}

/// The exit code after printing a result. A reader that closes the pipe early, as `head` does, is not a failure.
pub fn exit_code(printed: io::Result<()>) -> ExitCode {
    match printed {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            print_error(&format!("holdfast: cannot write the output: {error}"));
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}

/// Prints an error. Unlike `eprintln`, this function does not panic if standard error cannot be written; the exit code
/// still reports the failure.
pub fn print_error(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Prints the error with which the process ends. The journal gets it as one line of priority `err`.
pub fn print_fatal(text: &str) {
    if is_stderr_journal() {
        print_error(&format!("<3>{}", Vec::from_iter(text.split_whitespace()).join(" ")));
    } else {
        print_error(text);
    }
}

/// Whether standard error is connected to the journal. systemd sets `JOURNAL_STREAM` to the device and inode of the
/// journal's socket. Child processes that write elsewhere inherit the variable, so its device and inode must match
/// standard error's.
pub(crate) fn is_stderr_journal() -> bool {
    let named = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    nix::sys::stat::fstat(io::stderr()).is_ok_and(|file| named == format!("{}:{}", file.st_dev, file.st_ino))
}
