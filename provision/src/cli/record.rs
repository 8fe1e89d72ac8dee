//! Describes a command line for its record, and starts that record. The command's row in [`super::table`] decides how.

use std::path::{Path, PathBuf};

use clap::Arg;
use nix::unistd::{Uid, User};

use super::rules::Invocation;
use crate::command::ShellCommand;
use crate::host::records::commands::{self, Operation, Role};
use crate::host::systemd;
use crate::{clock, pki};

/// The flags that are not recorded. A consent holds for the state that the operator saw, so a repetition asks again.
const UNRECORDED_FLAGS: [&str; 8] = [
    "json",
    "confirm",
    "yes",
    "allow",
    "recreate",
    "remove",
    "replace",
    "overwrite_drift",
];
/// With these, a command works on other directories than this host's.
const OTHER_TARGET_FLAGS: [&str; 4] = ["root", "state_dir", "no_service", "tls_dir"];
/// The flags whose value can be a time such as "10 minutes ago".
const TIME_FLAGS: [&str; 2] = ["at", "restore"];

/// Records the command on this host, or prepares that for the hosts to which it sends requests.
pub(super) fn begin(invocation: &Invocation<'_>) {
    let Some(role) = invocation.role() else { return };
    let is_remote = invocation.any_cluster_file().is_some();
    let operation = Operation::starting_now(who(), recorded_command(invocation, role), role, is_remote);
    if is_remote {
        commands::remember(operation);
    } else if !OTHER_TARGET_FLAGS.iter().any(|flag| invocation.is_given(flag)) {
        begin_on_host(operation);
    }
}

pub(super) fn begin_on_host(operation: Operation) {
    if Uid::effective().is_root() && systemd::is_running() {
        commands::begin(operation, systemd::is_run_by_unit() || own_unit().is_some());
    }
}

fn who() -> String {
    let account = || Some(User::from_uid(Uid::current()).ok()??.name);
    let user = std::env::var("SUDO_USER").ok().or_else(account);
    own_unit().unwrap_or_else(|| {
        let user = user.unwrap_or_else(|| Uid::current().to_string());
        format!("{user}@{}", pki::host_name())
    })
}

/// The unit of ours in which this process runs.
fn own_unit() -> Option<String> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    let is_ours =
        |name: &&str| name.ends_with(".service") && ["holdfast", "provision"].iter().any(|own| name.starts_with(own));
    groups.split(['/', '\n']).find(is_ours).map(str::to_owned)
}

/// A command that is never repeated is recorded without its arguments, among which are tokens and keys.
fn recorded_command(invocation: &Invocation<'_>, role: Role) -> ShellCommand {
    let (name, _) = invocation.properties.command_and_flag();
    let command = ShellCommand::from_words(vec!["provision".to_owned()]).args(name.split(' '));
    if role == Role::Routine {
        return command;
    }

    let root = super::definition();
    let own = name.split(' ').fold(&root, |parent, word| {
        parent.find_subcommand(word).expect("the command line was parsed")
    });
    let arguments = own.get_arguments().filter(|argument| {
        let id = argument.get_id().as_str();
        invocation.is_given(id) && !UNRECORDED_FLAGS.contains(&id)
    });
    command.args(arguments.flat_map(|argument| words(invocation, argument)))
}

/// The words that have the same meaning at a later time, and in another directory.
fn words(invocation: &Invocation<'_>, argument: &Arg) -> Vec<String> {
    let id = argument.get_id().as_str();
    let flag = argument.get_long().map(|long| format!("--{long}"));
    if !argument.get_action().takes_values() {
        return Vec::from_iter(flag);
    }

    // The diagnosis names a cluster's file as the operator does.
    let is_path = invocation.arguments.try_get_one::<PathBuf>(id).is_ok() && invocation.any_cluster_file().is_none();
    let mut words = Vec::new();
    for value in invocation.arguments.get_raw(id).into_iter().flatten() {
        let text = value.to_string_lossy().into_owned();
        let fixed = if is_path {
            std::path::absolute(value).ok().map(|path| path.display().to_string())
        } else if TIME_FLAGS.contains(&id) && !Path::new(value).is_file() {
            timespec::parse(&text, clock::unix_seconds())
                .ok()
                .map(timespec::format_utc)
        } else {
            None
        };
        words.extend(flag.iter().cloned().chain([fixed.unwrap_or(text)]));
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recorded(line: &str) -> Option<String> {
        let words = ["provision"].into_iter().chain(line.split(' '));
        let matches = super::super::definition().try_get_matches_from(words).expect(line);
        let invocation = Invocation::new(&matches);
        let command = recorded_command(&invocation, invocation.role()?);
        if invocation.role() != Some(Role::Routine) {
            super::super::definition()
                .try_get_matches_from(command.words())
                .expect(line);
        }
        Some(command.to_string())
    }

    #[test]
    fn recorded_command_has_no_secret_and_no_consent() {
        for (line, expected) in [
            (
                "--json restore b1 --remote --confirm prod --allow discard:x",
                "restore b1 --remote",
            ),
            ("--config /a.toml apply --overwrite-drift", "apply --config /a.toml"),
            (
                "deploy c.toml --restore latest --confirm prod",
                "deploy c.toml --restore latest",
            ),
            ("backup undo /secret --to 1m --yes", "backup undo"),
            ("pki join secret@host:1", "pki join"),
            ("check --fix", "check"),
        ] {
            assert_eq!(recorded(line), Some(format!("provision {expected}")));
        }
        for line in [
            "restore --plan",
            "check",
            "metrics",
            "backup archive",
            "pki serve",
            "status",
        ] {
            assert_eq!(recorded(line), None, "{line}");
        }
    }

    #[test]
    fn recorded_times_and_paths_are_absolute() {
        for line in ["restore --at 10m", "deploy c.toml --restore 10m"] {
            assert!(recorded(line).is_some_and(|command| command.ends_with('Z')), "{line}");
        }
        assert!(recorded("restore --file a.db").is_some_and(|command| command.contains("--file /")));
    }
}
