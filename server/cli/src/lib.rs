//! The command-line tools: `holdfast WORD …`. They work on the data of a stopped member or query running members.

mod admin;
mod check;
mod client;
mod command_line;
mod defrag;
mod failover;
mod failure;
mod file_kind;
mod go_string;
mod hashkv;
mod host;
mod inspect;
mod keys;
mod kv;
mod level;
mod lock;
mod output_format;
mod owner;
mod password;
mod program_name;
mod settings;
mod snapshot;
mod time_format;
mod tools;
mod txn;
mod undo;

pub use failure::CommandError;
pub use host::is_managed;
pub use snapshot::{HashCheck, check_backup};
pub use tools::usage;

use std::ffi::OsString;
use std::ops::ControlFlow;
use std::process::ExitCode;

use holdfast_server::console::{exit_code, print, print_fatal};
use holdfast_server::serve::Signals;
use state_machine::StateMachineSettings;

use crate::command_line::CommandLine;
use crate::program_name::ProgramName;

/// Settings of a state machine that is only opened to verify a database, and applies no entries.
const READ_ONLY_SETTINGS: StateMachineSettings = StateMachineSettings {
    lease_ttl_min: 1,
    persist_lease_checkpoints: false,
    learners_max: 1,
    verifies_checksums: true,
};

/// Why a tool ended without a result.
enum ToolExit {
    /// Help was requested, or the arguments are invalid.
    Arguments(clap::Error),
    /// The tool failed.
    Failed(CommandError),
    /// Standard output could not be written.
    Output(std::io::Error),
    /// The command that the tool ran has failed with this exit code.
    Command(u8),
}

impl<F: Into<CommandError>> From<F> for ToolExit {
    fn from(failure: F) -> ToolExit {
        ToolExit::Failed(failure.into())
    }
}

/// Runs the tool that a command line names, or continues with the server's flags if it names none. `arguments` does
/// not include the name of the program.
pub fn run_tool(arguments: Vec<OsString>) -> ControlFlow<ExitCode, Vec<OsString>> {
    let (name, result) = match command_line::parse(ProgramName::current(), arguments) {
        CommandLine::Server(flags) => return ControlFlow::Continue(flags),
        CommandLine::Reply(result) => {
            // A stray word in the command line of the server's unit reads as an unknown tool.
            if let Err(failure) = &result {
                holdfast_server::serve::report_failure(&failure.to_string());
            }
            ("holdfast".to_owned(), result.map_err(ToolExit::Failed))
        }
        CommandLine::Tool { name, call } => {
            Signals::unblock();
            (format!("holdfast {name}"), call.and_then(|call| tools::run(*call)))
        }
    };
    ControlFlow::Break(match result {
        Ok(text) => print(&text),
        Err(ToolExit::Arguments(error)) => {
            // Help goes to standard output, errors to standard error.
            match (error.print(), error.use_stderr()) {
                (printed, false) => exit_code(printed),
                (_, true) => ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2)),
            }
        }
        Err(ToolExit::Output(error)) => exit_code(Err(error)),
        Err(ToolExit::Command(code)) => ExitCode::from(code),
        Err(ToolExit::Failed(failure)) => {
            print_fatal(&format!("{name}: {failure}"));
            ExitCode::from(failure.exit_code())
        }
    })
}
