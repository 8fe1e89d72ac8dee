//! The `holdfast` binary: the server and its tools.

use std::ffi::OsString;
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use holdfast_server::config::{ConfigError, ConfigSource, Invocation, set_holdfast_version};
use holdfast_server::console::{print, print_fatal};
use holdfast_server::serve::{self, Signals};

/// mimalloc replaces glibc's allocator, which stalls for up to 0.2 s after a compaction frees a large part of the key
/// index, and makes puts take twice as long. Measured with mvcc's example `costs`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Interval between purges: half of the time for which mimalloc keeps free memory.
const PURGE_INTERVAL: Duration = Duration::from_millis(500);

/// Makes mimalloc return free memory to the kernel. By itself, mimalloc purges only during allocations, so a member that
/// is idle after a burst would keep hundreds of megabytes.
fn purge_free_memory() {
    loop {
        thread::sleep(PURGE_INTERVAL);
        mimalloc::collect(false);
    }
}

/// Runs everything on a thread whose stack is large enough for deeply nested transactions in the log.
fn main() -> ExitCode {
    Signals::block();
    // Keep free memory for one second instead of four. Options are not thread-safe, so this precedes the first thread.
    mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_mult, 1);
    set_holdfast_version(build_version::version!());
    let main = thread::Builder::new().stack_size(state_machine::TXN_STACK_BYTES);
    match main.spawn(run).map(thread::JoinHandle::join) {
        Ok(Ok(code)) => code,
        // The panic message has already been printed.
        Ok(Err(_)) => {
            let cause = "the main thread has panicked; the log shows where";
            print_fatal(&format!("holdfast: {cause}"));
            serve::report_failure(cause);
            ExitCode::from(101)
        }
        Err(error) => cannot_start_thread(&error),
    }
}

fn cannot_start_thread(error: &std::io::Error) -> ExitCode {
    print_fatal(&format!("holdfast: cannot start a thread: {error}"));
    serve::report_failure(&format!("cannot start a thread: {error}"));
    ExitCode::FAILURE
}

fn run() -> ExitCode {
    let arguments = match holdfast::run_tool(std::env::args_os().skip(1).collect()) {
        ControlFlow::Continue(server_flags) => server_flags,
        ControlFlow::Break(code) => return code,
    };
    let signals = match Signals::handle() {
        Ok(signals) => signals,
        Err(error) => return cannot_start_thread(&error),
    };
    let environment: Vec<(OsString, OsString)> = std::env::vars_os().collect();
    match ConfigSource::load(arguments, environment) {
        Ok((Invocation::Serve(mut config), source)) => {
            config.is_managed = holdfast::is_managed(&config.data_dir);
            // A failure to start this thread is ignored: the member then only keeps free memory for longer.
            let _ = thread::Builder::new().name("purge".to_owned()).spawn(purge_free_memory);
            serve::run(*config, source, &signals)
        }
        Ok((Invocation::Help(flags), _)) => print(&format!("{}\n{flags}\n", holdfast::usage())),
        Ok((Invocation::Print(text), _)) => print(&format!("{text}\n")),
        Err(refusal) => {
            print_fatal(&format!("holdfast: {refusal}"));
            serve::report_failure(&refusal.to_string());
            ExitCode::from(ConfigError::EXIT_CODE)
        }
    }
}
