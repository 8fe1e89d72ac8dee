//! Signals for child processes.

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;

/// Sends a signal. After SIGSTOP it waits until all threads have stopped: the kernel wakes one thread to handle the
/// signal, and the others keep serving requests until that thread is scheduled.
///
/// # Panics
/// If `child` is not a child of this process.
pub fn send(child: u32, signal: Signal) {
    let pid = Pid::from_raw(child.cast_signed());
    kill(pid, signal).expect("a child process accepts signals");
    if signal == Signal::SIGSTOP {
        let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
        waitid(Id::Pid(pid), flags).expect("a child process can be waited for");
    }
}
