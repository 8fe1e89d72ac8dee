//! Ends a command that waits for a stalled disk.
//!
//! No signal ends such a wait, and nobody can reap a process while one of its threads is in it. So there are two processes:
//!
//! | process | thread | job |
//! |---|---|---|
//! | supervisor | | The caller waits for it. It uses no disk, passes signals on, and ends as the worker's main thread does. |
//! | worker | main | It watches the others. After a stall it reports that, gives up the pipes and locks, and exits. |
//! | worker | `command` | It runs the command. After a stall it is killed as soon as its call returns. |

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::process::{CommandExt, ExitStatusExt, parent_id};
use std::process::{self, Command, ExitStatus};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill, raise};
use nix::unistd::{self, Pid};
use procfs::process::Process;

use crate::exit_code::Exit;
use crate::host::disk::stall::{self, SAMPLE_INTERVAL, StallWatch};

/// The worker's first argument. The supervisor's PID follows.
const WORKER_PREFIX: &str = "provision-worker-";
const FORWARDED: [Signal; 4] = [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM];
/// That of a main thread.
const STACK_BYTES: usize = 8 << 20;
/// For each step after a stall, because the output and the record may be on the same disk.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
const EXIT_PANIC: i32 = 101;

/// Whether a supervisor has started this process. If so, it now dies with that one.
pub(super) fn enter_worker(arguments: &mut [OsString]) -> bool {
    let supervisor = |first: &OsString| first.to_str()?.strip_prefix(WORKER_PREFIX)?.parse::<u32>().ok();
    let Some(supervisor) = arguments.first().and_then(supervisor) else {
        return false;
    };
    arguments[0] = "provision".into();

    // These calls fail only with invalid arguments.
    let _ = prctl::set_name(c"provision");
    let _ = prctl::set_pdeathsig(Signal::SIGKILL);
    let _ = SigSet::from_iter(FORWARDED).thread_unblock();
    if parent_id() != supervisor {
        process::exit(Exit::Failed.code().into());
    }
    true
}

/// Runs the command in a worker, and exits as that does. Returns only if this process has to run the command itself.
pub(super) fn supervise(arguments: &[OsString]) {
    // A debugger or strace is meant for the command.
    let is_untraced = std::fs::read_to_string("/proc/self/status").is_ok_and(|text| text.contains("\nTracerPid:\t0\n"));
    let signals = SigSet::from_iter(FORWARDED);
    if !is_untraced || signals.thread_block().is_err() {
        return;
    }
    let started = Command::new("/proc/self/exe")
        .arg0(format!("{WORKER_PREFIX}{}", process::id()))
        .args(&arguments[1..])
        .spawn();
    let Ok(mut worker) = started else {
        let _ = signals.thread_unblock();
        return;
    };

    let pid = Pid::from_raw(worker.id().cast_signed());
    thread::spawn(move || {
        while let Ok(signal) = signals.wait() {
            let _ = kill(pid, signal);
        }
    });
    thread::spawn(move || {
        loop {
            thread::sleep(SAMPLE_INTERVAL);
            if let Some(status) = status_of_main_thread(pid) {
                exit_like(status);
            }
        }
    });
    match worker.wait() {
        Ok(status) => exit_like(status),
        Err(_) => process::exit(Exit::Failed.code().into()),
    }
}

/// `None` until that thread has ended. See `state` and `exit_code` in proc_pid_stat(5).
fn status_of_main_thread(process: Pid) -> Option<ExitStatus> {
    let stat = Process::new(process.as_raw()).ok()?.stat().ok()?;
    let status = ExitStatus::from_raw(stat.exit_code?);
    (stat.state == 'Z' && stat.num_threads != 1).then_some(status)
}

fn exit_like(status: ExitStatus) -> ! {
    if let Some(signal) = status.signal().and_then(|number| Signal::try_from(number).ok()) {
        let _ = SigSet::from(signal).thread_unblock();
        let _ = raise(signal);
    }
    process::exit(status.code().unwrap_or(Exit::Failed.code().into()))
}

/// Runs `command` in the worker, and exits. After a wait of `window`, it calls `report` with the cause, and exits with
/// `stalled`.
pub(super) fn watch(
    command: impl FnOnce() -> Exit + Send,
    window: Duration,
    report: impl FnOnce(&str) + Send,
    stalled: Exit,
) -> ! {
    thread::scope(|scope| {
        let (sender, result) = mpsc::channel();
        let builder = thread::Builder::new()
            .name("command".to_owned())
            .stack_size(STACK_BYTES);
        let started = builder.spawn_scoped(scope, move || sender.send(command()));
        started.expect("a process can start a thread");

        let mut watch = StallWatch::new(window);
        let code = loop {
            match result.recv_timeout(SAMPLE_INTERVAL) {
                Ok(exit) => break exit.code().into(),
                Err(RecvTimeoutError::Disconnected) => break EXIT_PANIC,
                Err(RecvTimeoutError::Timeout) => {}
            }
            let Some((waiter, time)) = watch.sample() else { continue };
            let process = waiter.process;
            within_timeout(scope, move || {
                let file = waiter.file().unwrap_or_else(|| "a file".to_owned());
                report(&format!("no response from the disk of {file} for {} s", time.as_secs()));
            });
            if process != process::id() {
                let _ = kill(Pid::from_raw(process.cast_signed()), Signal::SIGKILL);
            }
            break stalled.code().into();
        };

        // A command can also end after it has abandoned a thread.
        let is_own = |waiter: &stall::Waiter| waiter.process == process::id();
        if stall::waiters(process::id()).iter().any(is_own) {
            within_timeout(scope, release_descriptors);
        }
        process::exit(code)
    })
}

fn within_timeout<'scope>(scope: &'scope thread::Scope<'scope, '_>, step: impl FnOnce() + Send + 'scope) {
    let (sender, finished) = mpsc::channel();
    scope.spawn(move || {
        step();
        sender.send(())
    });
    let _ = finished.recv_timeout(STEP_TIMEOUT);
}

/// A waiting thread keeps all descriptors open: the caller would wait for the end of our pipes, and other commands for our
/// locks. The process exits next, so errors are ignored.
fn release_descriptors() {
    if let Ok(null) = File::options().read(true).write(true).open("/dev/null") {
        let _ = (
            unistd::dup2_stdin(&null),
            unistd::dup2_stdout(&null),
            unistd::dup2_stderr(&null),
        );
    }
    for entry in std::fs::read_dir("/proc/self/fdinfo").into_iter().flatten().flatten() {
        let is_lock = std::fs::read_to_string(entry.path()).is_ok_and(|info| info.contains("\nlock:"));
        if is_lock && let Ok(descriptor) = entry.file_name().to_string_lossy().parse::<i32>() {
            let _ = unistd::close(descriptor);
        }
    }
}
