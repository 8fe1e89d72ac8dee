//! Console output of the tools: results go to standard output, errors to standard error.

use std::io::{self, Write};
use std::process::ExitCode;

/// Prints `text`, the result of the program, unchanged.
pub fn print(text: &str) -> ExitCode {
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
