//! The command that runs under a lock, and the signals that would otherwise end the tool before it releases the lock.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::future::poll_fn;
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, Stdio};
use std::task::Poll;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, getpgrp, tcgetpgrp};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;

use crate::CommandError;

/// The time between SIGTERM and SIGKILL for a command that has lost its lock.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(10);
/// SIGKILL is repeated at this interval, because a process may have forked while the others were listed.
const KILL_INTERVAL: Duration = Duration::from_millis(200);

/// The signals with which users and supervisors stop a process.
pub(super) struct StopSignals(Vec<(Signal, unix::Signal)>);

impl StopSignals {
    pub(super) fn listen() -> Result<StopSignals, CommandError> {
        let mut signals = vec![Signal::SIGINT, Signal::SIGTERM];
        // A handler would undo `nohup`, also for the command.
        signals.extend(
            [Signal::SIGHUP, Signal::SIGQUIT]
                .into_iter()
                .filter(|it| !is_ignored(*it)),
        );
        let streams = signals.into_iter().map(|signal| Ok((signal, listen(signal)?)));
        streams.collect::<Result<_, CommandError>>().map(StopSignals)
    }

    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let mut streams = self.0.iter_mut();
            let received = streams.find_map(|(signal, stream)| stream.poll_recv(context).is_ready().then_some(*signal));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

fn listen(signal: Signal) -> Result<unix::Signal, CommandError> {
    unix::signal(SignalKind::from_raw(signal as i32))
        .map_err(|error| CommandError::environment(format!("cannot handle {signal}: {error}")))
}

/// Whether this process ignores `signal`. It reads `/proc`, because `sigaction` needs unsafe code.
fn is_ignored(signal: Signal) -> bool {
    let status = procfs::process::Process::myself().and_then(|process| process.status());
    status.is_ok_and(|status| status.sigign & (1 << (signal as u32 - 1)) != 0)
}

/// A running command. It stays in the tool's process group, so that it can use the terminal. The tool adopts the command's
/// orphans, so all processes that it has started remain descendants of the tool.
pub(super) struct ChildProcess {
    pid: Pid,
    /// Set once the command has ended. Its pid may then belong to another process.
    exit_code: Option<u8>,
    exits: unix::Signal,
}

impl ChildProcess {
    pub(super) fn start(
        program: &OsStr,
        words: &[OsString],
        key: &[u8],
        revision: i64,
    ) -> Result<ChildProcess, CommandError> {
        let exits = listen(Signal::SIGCHLD)?;
        set_child_subreaper(true).map_err(wait_failure)?;
        let child = Command::new(program)
            .args(words)
            .env("ETCD_LOCK_KEY", OsStr::from_bytes(key))
            .env("ETCD_LOCK_REV", revision.to_string())
            // As in etcdctl, so that a command in a `while read` loop does not consume the loop's input.
            .stdin(Stdio::null())
            .spawn()
            .map_err(|error| CommandError::environment(format!("cannot run {}: {error}", program.display())))?;
        Ok(ChildProcess {
            pid: Pid::from_raw(child.id().cast_signed()),
            exit_code: None,
            exits,
        })
    }

    /// Waits for the exit code. As in a shell, it is 128 plus the signal's number if a signal ended the command.
    pub(super) async fn wait(&mut self) -> Result<u8, CommandError> {
        loop {
            self.reap()?;
            if let Some(code) = self.exit_code {
                return Ok(code);
            }
            self.exits.recv().await;
        }
    }

    /// Collects the children that have ended, and returns whether any is left.
    fn reap(&mut self) -> Result<bool, CommandError> {
        loop {
            let (pid, code) = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) => (pid, code),
                Ok(WaitStatus::Signaled(pid, signal, _)) => (pid, 128 + signal as i32),
                Ok(_) => return Ok(true),
                Err(Errno::ECHILD) => return Ok(false),
                // nix has no name for a real-time signal, and then drops the pid of the child that it has collected.
                Err(Errno::EINVAL) if kill(self.pid, None) == Err(Errno::ESRCH) => (self.pid, 1),
                Err(Errno::EINVAL) => continue,
                Err(error) => return Err(wait_failure(error)),
            };
            if pid == self.pid {
                self.exit_code.get_or_insert(u8::try_from(code).unwrap_or(1));
            }
        }
    }

    /// Passes a signal on, unless the terminal has sent it to the command too: many programs skip their cleanup after a
    /// second Ctrl-C.
    pub(super) fn forward(&self, signal: Signal) {
        let is_in_foreground = || File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()));
        let is_from_terminal = matches!(signal, Signal::SIGINT | Signal::SIGQUIT) && is_in_foreground();
        if !is_from_terminal && self.exit_code.is_none() {
            send(self.pid, signal);
        }
    }

    /// Ends the command and every process that it has started. A shell would otherwise die and leave its work running.
    pub(super) async fn terminate(&mut self) -> Result<(), CommandError> {
        let (mut signal, mut time) = (Signal::SIGTERM, TERMINATION_TIMEOUT);
        while self.reap()? {
            for pid in descendants()? {
                send(pid, signal);
            }
            if let Ok(result) = timeout(time, self.wait_for_all()).await {
                return result;
            }
            (signal, time) = (Signal::SIGKILL, KILL_INTERVAL);
        }
        Ok(())
    }

    async fn wait_for_all(&mut self) -> Result<(), CommandError> {
        while self.reap()? {
            self.exits.recv().await;
        }
        Ok(())
    }
}

fn send(pid: Pid, signal: Signal) {
    // If a process has changed its user and cannot be signalled, the tool can only wait for it.
    let _ = kill(pid, signal);
}

/// The processes below this one, each before its children.
fn descendants() -> Result<Vec<Pid>, CommandError> {
    let all = procfs::process::all_processes()
        .map_err(|error| CommandError::environment(format!("cannot list the command's processes: {error}")))?;

    // A process that cannot be read has ended meanwhile.
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for stat in all.flatten().flat_map(|process| process.stat()) {
        children.entry(stat.ppid).or_default().push(stat.pid);
    }
    let (mut found, mut parents) = (Vec::new(), vec![Pid::this().as_raw()]);
    while let Some(parent) = parents.pop() {
        let of_parent = children.remove(&parent).unwrap_or_default();
        found.extend(of_parent.iter().copied().map(Pid::from_raw));
        parents.extend(of_parent);
    }
    Ok(found)
}

fn wait_failure(error: Errno) -> CommandError {
    CommandError::environment(format!("cannot wait for the command: {error}"))
}
