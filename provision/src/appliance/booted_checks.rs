//! Runs the `[[booted]]` checks of an image on this host.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use provision_base::checks::{Check, CheckResult, Entry, FileSystemView};
use provision_base::subprocess::Subprocess;

use crate::host::network::tcp_sockets::{self, TcpState};
use crate::host::systemd;

/// How much of a command's output a verdict shows.
const SHOWN_CHARACTERS_MAX: usize = 300;
/// How many final lines of a failed command a verdict shows.
const SHOWN_LINES_MAX: usize = 30;

/// How the running system differs from a check.
#[derive(Debug, thiserror::Error)]
enum Mismatch {
    #[error("{verb}: {state} instead of {wanted}")]
    UnitState {
        verb: &'static str,
        state: String,
        wanted: String,
    },
    #[error("no process listens")]
    NoListener,
    #[error("names no program")]
    NoProgram,
    #[error("ends with {code} instead of {exit}: {tail}")]
    ExitCode { code: String, exit: i32, tail: String },
    #[error("printed {shown:?} without {wanted:?}")]
    Output { shown: String, wanted: String },
    #[error("{path}: {error}")]
    Unreadable {
        path: std::path::PathBuf,
        error: std::io::Error,
    },
    #[error("is {found} instead of {value}")]
    Sysctl { found: String, value: String },
    #[error(transparent)]
    Entry(#[from] provision_base::checks::EntryMismatch),
    #[error(transparent)]
    Subprocess(#[from] provision_base::subprocess::SubprocessError),
}

/// Runs one check on this host.
pub(crate) fn image_verdict(check: &Check) -> CheckResult {
    check.to_result(match check {
        Check::Entry(check) => check.inspect(&HostFileSystem).map_err(Mismatch::Entry),
        Check::Unit { name, active, enabled } => check_unit(name, active.as_deref(), enabled.as_deref()),
        Check::Port(port) => check_port(*port),
        Check::Command { argv, exit, output } => check_command(argv, *exit, output.as_deref()),
        Check::Sysctl { key, value } => check_sysctl(key, value),
    })
}

fn check_unit(name: &str, active: Option<&str>, enabled: Option<&str>) -> Result<String, Mismatch> {
    let mut found = Vec::new();
    for (verb, wanted) in [("is-active", active), ("is-enabled", enabled)] {
        let Some(wanted) = wanted else { continue };
        let command = systemd::control().args([verb, name]);
        let result = command.run_unchecked()?;
        let state = result.text();
        if state != wanted {
            return Err(Mismatch::UnitState {
                verb,
                state,
                wanted: wanted.to_owned(),
            });
        }
        found.push(state.to_owned());
    }
    Ok(found.join(", "))
}

fn check_port(port: u16) -> Result<String, Mismatch> {
    let listeners = tcp_sockets::read(Path::new("/proc"), &TcpState::Listen).unwrap_or_default();
    if listeners.iter().any(|socket| socket.local_address.port() == port) {
        Ok("a process listens".to_owned())
    } else {
        Err(Mismatch::NoListener)
    }
}

fn check_command(argv: &[String], exit: i32, output: Option<&str>) -> Result<String, Mismatch> {
    let (program, arguments) = argv.split_first().ok_or(Mismatch::NoProgram)?;
    let child = Subprocess::new(program.clone()).args(arguments);
    let result = child.run_unchecked()?;
    if result.status.code() != Some(exit) {
        let code = match result.status.code() {
            Some(code) => code.to_string(),
            None => "a signal".to_owned(),
        };
        let message = result.message();
        let mut last: Vec<&str> = message.lines().rev().take(SHOWN_LINES_MAX).collect();
        last.reverse();
        return Err(Mismatch::ExitCode {
            code,
            exit,
            tail: last.join("\n"),
        });
    }
    let printed = result.text();
    let shown: String = printed.chars().take(SHOWN_CHARACTERS_MAX).collect();
    match output {
        Some(wanted) if !printed.contains(wanted) => Err(Mismatch::Output {
            shown,
            wanted: wanted.to_owned(),
        }),
        _ => Ok(shown),
    }
}

fn check_sysctl(key: &str, value: &str) -> Result<String, Mismatch> {
    let path = Path::new("/proc/sys").join(key.replace('.', "/"));
    let found = fs::read_to_string(&path)
        .map_err(|error| Mismatch::Unreadable { path, error })?
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ");
    if found == value {
        Ok(found)
    } else {
        Err(Mismatch::Sysctl {
            found,
            value: value.to_owned(),
        })
    }
}

/// The file system of this host.
struct HostFileSystem;

impl FileSystemView for HostFileSystem {
    fn entry(&self, path: &str) -> std::io::Result<Option<Entry>> {
        match fs::symlink_metadata(path) {
            Ok(metadata) => Ok(Some(Entry {
                mode: metadata.permissions().mode(),
                owner: format!("{}:{}", user_name(metadata.uid()), group_name(metadata.gid())),
                bytes: metadata.len(),
            })),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn names(&self, dir: &str) -> std::io::Result<Vec<String>> {
        let entries = fs::read_dir(dir)?;
        Ok(entries
            .flatten()
            .map(|entry| entry.file_name().to_string_lossy().into_owned())
            .collect())
    }
}

fn user_name(id: u32) -> String {
    let user = nix::unistd::User::from_uid(id.into()).ok().flatten();
    user.map_or_else(|| id.to_string(), |user| user.name)
}

fn group_name(id: u32) -> String {
    let group = nix::unistd::Group::from_gid(id.into()).ok().flatten();
    group.map_or_else(|| id.to_string(), |group| group.name)
}

#[cfg(test)]
mod tests {
    use provision_base::checks::Checks;

    use super::*;

    /// The verdict on a check as it is written in checks.toml.
    #[track_caller]
    fn verdict(check: &str) -> CheckResult {
        let checks = Checks::parse(&format!("[[booted]]\n{check}")).expect("a check");
        image_verdict(&checks.booted[0])
    }

    #[test]
    fn file_checks_reflect_the_file_system() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("file");
        fs::write(&path, "x").expect("write");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).expect("chmod");
        let (dir, path) = (dir.path().display(), path.display());
        for (check, is_true) in [
            (format!("file = '{path}'\nmode = '0640'\nempty = false"), true),
            (format!("file = '{path}'\nempty = true"), false),
            (format!("folder = '{path}'"), false),
            (format!("absent = '{path}'"), false),
            (format!("absent = '{path}2'"), true),
            (format!("folder = '{dir}'\nwithout_prefix = 'fi'"), false),
            (format!("folder = '{dir}'\nwithout_prefix = 'other'"), true),
        ] {
            assert_eq!(verdict(&check).passed, is_true, "{check}");
        }
        let wrong = verdict(&format!("file = '{path}'\nmode = '0600'"));
        assert!(wrong.found.contains("0640"), "{wrong:?}");
    }

    #[test]
    fn command_checks_compare_exit_code_and_output() {
        for (line, wanted, is_true) in [
            ("echo yes", "output = 'yes'", true),
            ("echo no", "output = 'yes'", false),
            ("exit 3", "exit = 3", true),
            ("exit 3", "", false),
        ] {
            let check = format!("command = ['sh', '-c', '{line}']\n{wanted}");
            assert_eq!(verdict(&check).passed, is_true, "{check}");
        }
        let failed = verdict("command = ['sh', '-c', 'echo why >&2; exit 3']");
        assert_eq!(failed.found, "ends with 3 instead of 0: why");
    }
}
