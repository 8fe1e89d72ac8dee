//! Reads passwords from standard input or the terminal.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::AsFd;

use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};

/// A longer line is not a password.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Reads and trims the next line of a pipe or file on standard input, as etcdctl does. Prompts if there is none.
pub(crate) fn read_or_prompt(user: &str) -> Option<String> {
    if io::stdin().is_terminal() {
        prompt(user)
    } else {
        read().map(|line| line.trim().to_owned()).or_else(|| prompt(user))
    }
}

/// Reads the next line of standard input; `None` at its end.
pub(crate) fn read() -> Option<String> {
    read_line(&standard_input()?)
}

/// Reads a password from the terminal without echo; `None` if nobody would see the prompt. `rpassword` prompts
/// before it turns the echo off, and drops tabs from a password.
pub(crate) fn prompt(user: &str) -> Option<String> {
    let terminal = if io::stdin().is_terminal() {
        standard_input()?
    } else if io::stderr().is_terminal() {
        File::open("/dev/tty").ok()?
    } else {
        return None;
    };
    let original = tcgetattr(&terminal).ok()?;
    let mut silent = original.clone();
    silent.local_flags.remove(LocalFlags::ECHO);
    silent.local_flags.insert(LocalFlags::ECHONL);
    tcsetattr(&terminal, SetArg::TCSANOW, &silent).ok()?;
    // Ignore a write error, because the password can be typed even if the prompt cannot be shown.
    let _ = write!(io::stderr(), "Password of {user}: ");
    let line = read_line(&terminal);
    tcsetattr(&terminal, SetArg::TCSANOW, &original).ok()?;
    line
}

fn standard_input() -> Option<File> {
    io::stdin().as_fd().try_clone_to_owned().ok().map(File::from)
}

/// Reads byte by byte, because the following lines may be meant for the next command of a script.
fn read_line(mut input: &File) -> Option<String> {
    let (mut line, mut byte) = (Vec::new(), [0]);
    while byte != *b"\n" && input.read(&mut byte).ok()? > 0 {
        if line.len() == LINE_BYTES_MAX {
            return None;
        }
        line.extend(byte);
    }
    String::from_utf8(line).ok()?.lines().next().map(str::to_owned)
}
