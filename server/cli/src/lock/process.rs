//! The command that runs under a lock, and the signals that would otherwise end the tool before it releases the lock.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::future::poll_fn;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::task::Poll;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpgrp, tcgetpgrp};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;

use crate::CommandError;

/// The time between SIGTERM and SIGKILL for a command that has lost its lock.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(10);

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

/// A running command. It stays in the tool's process group, so that it can use the terminal.
pub(super) struct ChildProcess {
    child: Child,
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
        let child = Command::new(program)
            .args(words)
            .env("ETCD_LOCK_KEY", OsStr::from_bytes(key))
            .env("ETCD_LOCK_REV", revision.to_string())
            // As in etcdctl, so that a command in a `while read` loop does not consume the loop's input.
            .stdin(Stdio::null())
            .spawn()
            .map_err(|error| CommandError::environment(format!("cannot run {}: {error}", program.display())))?;
        Ok(ChildProcess { child, exits })
    }

    /// Waits for the exit code. As in a shell, it is 128 plus the signal's number if a signal ended the command.
    pub(super) async fn wait(&mut self) -> Result<u8, CommandError> {
        let failed = |error: io::Error| CommandError::environment(format!("cannot wait for the command: {error}"));
        loop {
            if let Some(status) = self.child.try_wait().map_err(failed)? {
                let code = status.code().or(status.signal().map(|signal| 128 + signal));
                return Ok(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1));
            }
            self.exits.recv().await;
        }
    }

    /// Passes a signal on, unless the terminal has sent it to the command too: many programs skip their cleanup after a
    /// second Ctrl-C.
    pub(super) fn forward(&self, signal: Signal) {
        let is_in_foreground = || File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()));
        if !(matches!(signal, Signal::SIGINT | Signal::SIGQUIT) && is_in_foreground()) {
            self.send(signal);
        }
    }

    pub(super) async fn terminate(&mut self) -> Result<(), CommandError> {
        self.send(Signal::SIGTERM);
        if timeout(TERMINATION_TIMEOUT, self.wait()).await.is_err() {
            self.send(Signal::SIGKILL);
        }
        self.wait().await.map(drop)
    }

    /// Call it only before `wait` has returned; afterwards, the pid may belong to another process.
    fn send(&self, signal: Signal) {
        // If the command has changed its user and cannot be signalled, the tool can only wait for it.
        let _ = kill(Pid::from_raw(self.child.id().cast_signed()), signal);
    }
}
