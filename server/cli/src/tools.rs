//! The names of the tools, and how a command line selects one.

use std::ffi::OsString;
use std::path::PathBuf;

use holdfast_server::config::{ETCD_VERSION, holdfast_version};

/// Flags without a value that users may write before a tool's name. None of them takes a value in the server.
const SWITCHES: [&str; 7] = [
    "--cluster",
    "--json",
    "--prefix",
    "--debug",
    "--hex",
    "--insecure-skip-tls-verify",
    "--insecure-transport",
];

/// A command-line tool; `name_and_summary` has its name and purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    Get,
    Put,
    Del,
    Watch,
    Status,
    Health,
    Member,
    Alarm,
    Compact,
    MoveLeader,
    Lease,
    User,
    Role,
    Auth,
    Endpoint,
    Snapshot,
    History,
    Diff,
    Undo,
    DiskUsage,
    Level,
    Check,
    Defrag,
    HashKv,
    Inspect,
    Settings,
}

/// The name under which the binary runs. The container image has links with etcd's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProgramName {
    Holdfast,
    Etcd,
    Etcdctl,
    Etcdutl,
}

impl ProgramName {
    /// The name of this process.
    #[must_use]
    pub fn current() -> ProgramName {
        let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
        match program.file_name().and_then(|name| name.to_str()) {
            Some("etcd") => ProgramName::Etcd,
            Some("etcdctl") => ProgramName::Etcdctl,
            Some("etcdutl") => ProgramName::Etcdutl,
            _ => ProgramName::Holdfast,
        }
    }

    /// The version as etcd's program of this name prints it, because scripts parse the first line.
    #[must_use]
    pub fn etcd_version(self) -> Option<String> {
        let (api, _) = ETCD_VERSION.rsplit_once('.')?;
        let first = match self {
            ProgramName::Holdfast => return None,
            ProgramName::Etcd => format!("etcd Version: {ETCD_VERSION}"),
            ProgramName::Etcdctl => format!("etcdctl version: {ETCD_VERSION}\nAPI version: {api}"),
            ProgramName::Etcdutl => format!("etcdutl version: {ETCD_VERSION}\nAPI version: {api}"),
        };
        Some(format!("{first}\nholdfast Version: {}\n", holdfast_version()))
    }
}

/// The first part of `holdfast --help`. The flags of the server follow it.
pub fn usage() -> String {
    let mut text = String::from(
        "Holdfast, an etcd-compatible key-value server.\n\n\
         Usage: holdfast [serve] [--FLAG=VALUE]...\n       \
         holdfast TOOL --help\n\n\
         Tools:\n",
    );
    for tool in Tool::ALL {
        text.push_str(&format!("  {:13}{}\n", tool.name(), tool.summary()));
    }
    text
}

/// Splits a command line at its first word that is neither a flag nor a flag's value, which the server never accepts.
/// Returns that word and the other arguments: as in etcdctl, `--endpoints=X get k` is `get --endpoints=X k`.
#[must_use]
pub fn split_command(arguments: &[OsString]) -> Option<(&str, Vec<OsString>)> {
    let is_flag = |word: &OsString| word.as_encoded_bytes().starts_with(b"-");
    let takes_value = |word: &OsString| {
        is_flag(word) && !word.as_encoded_bytes().contains(&b'=') && !SWITCHES.iter().any(|switch| word == switch)
    };
    let is_command =
        |index: &usize| !is_flag(&arguments[*index]) && !arguments[..*index].last().is_some_and(takes_value);
    let index = (0..arguments.len()).find(is_command)?;
    let mut rest = arguments.to_vec();
    rest.remove(index);
    let word = arguments[index].to_str()?;
    let has_subcommands = [
        "snapshot", "endpoint", "member", "alarm", "lease", "user", "role", "auth",
    ]
    .contains(&word);
    let Some(next) = (index + 1..arguments.len())
        .find(is_command)
        .filter(|_| has_subcommands)
    else {
        return Some((word, rest));
    };
    let subcommand = rest.remove(next - 1);
    // etcdctl's names of two tools.
    if word == "endpoint" && (subcommand == "health" || subcommand == "status") {
        return Some((arguments[next].to_str()?, rest));
    }
    rest.insert(0, subcommand);
    Some((word, rest))
}

/// A hint for a command that users may try with `holdfast`, but that is misspelled or belongs to another program.
#[must_use]
pub fn advice_for(word: &str) -> Option<String> {
    const ETCDCTL: &str =
        "etcdctl works with Holdfast unchanged; it is in the package etcd-client and in etcd's releases";
    let command = match word {
        "txn" | "lock" | "elect" | "make-mirror" | "downgrade" => format!("`etcdctl {word}`"),
        "delete" | "rm" => {
            return Some(format!("there is no command \"{word}\"; use `holdfast del`"));
        }
        "set" => return Some("there is no command \"set\"; use `holdfast put`".to_owned()),
        _ => {
            let name = Tool::ALL
                .into_iter()
                .map(Tool::name)
                .find(|name| is_typo(word.as_bytes(), name.as_bytes()))?;
            return Some(format!("\"{word}\": no such command; did you mean {name}?"));
        }
    };
    Some(format!("there is no command \"{word}\"; use {command}. {ETCDCTL}"))
}

/// Whether `word` is `name` with one letter added, missing or replaced, or with two adjacent letters swapped.
fn is_typo(word: &[u8], name: &[u8]) -> bool {
    match (word, name) {
        ([a, word @ ..], [b, name @ ..]) | ([word @ .., a], [name @ .., b]) if a == b => is_typo(word, name),
        ([a, b], [c, d]) => (a, b) == (d, c),
        _ => word.len() <= 1 && name.len() <= 1,
    }
}

impl Tool {
    /// All tools, in the order of the help.
    pub const ALL: [Tool; 26] = [
        Tool::Get,
        Tool::Put,
        Tool::Del,
        Tool::Watch,
        Tool::Status,
        Tool::Health,
        Tool::Member,
        Tool::Alarm,
        Tool::Compact,
        Tool::MoveLeader,
        Tool::Lease,
        Tool::User,
        Tool::Role,
        Tool::Auth,
        Tool::Endpoint,
        Tool::Snapshot,
        Tool::History,
        Tool::Diff,
        Tool::Undo,
        Tool::DiskUsage,
        Tool::Level,
        Tool::Check,
        Tool::Defrag,
        Tool::HashKv,
        Tool::Inspect,
        Tool::Settings,
    ];

    /// The tool with this name on the command line.
    #[must_use]
    pub fn from_name(word: &str) -> Option<Tool> {
        let word = if word == "compaction" { "compact" } else { word };
        Tool::ALL.into_iter().find(|tool| tool.name() == word)
    }

    /// The tool's name on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.name_and_summary().0
    }

    /// The tool's one-line description in `holdfast --help`.
    #[must_use]
    pub fn summary(self) -> &'static str {
        self.name_and_summary().1
    }

    fn name_and_summary(self) -> (&'static str, &'static str) {
        match self {
            Tool::Get => ("get", "print keys and their values"),
            Tool::Put => ("put", "write a key"),
            Tool::Del => ("del", "delete keys"),
            Tool::Watch => ("watch", "print the changes of keys as they happen"),
            Tool::Status => ("status", "show the status of members"),
            Tool::Health => ("health", "check that members can serve requests"),
            Tool::Member => ("member", "list and change the members"),
            Tool::Alarm => ("alarm", "list and clear alarms"),
            Tool::Compact => ("compact", "discard the history before a revision"),
            Tool::MoveLeader => ("move-leader", "transfer the leadership"),
            Tool::Lease => ("lease", "grant, renew, list and revoke leases"),
            Tool::User => ("user", "manage users"),
            Tool::Role => ("role", "manage roles and their permissions"),
            Tool::Auth => ("auth", "enable or disable authentication"),
            Tool::Endpoint => ("endpoint", "status, health or hashkv of running members"),
            Tool::Snapshot => ("snapshot", "save, inspect and restore backups"),
            Tool::History => ("history", "show the past versions of keys"),
            Tool::Diff => ("diff", "show what has changed in keys since a time"),
            Tool::Undo => ("undo", "bring keys back to what they were at a time"),
            Tool::DiskUsage => ("du", "show which keys take the space, by prefix"),
            Tool::Level => (
                "level",
                "show or change which etcd versions can open the cluster's data",
            ),
            Tool::Check => ("check", "verify all data of a stopped member"),
            Tool::Defrag => ("defrag", "defragment running members, or a stopped one"),
            Tool::HashKv => (
                "hashkv",
                "print the hash of a stopped member's keys, to compare members",
            ),
            Tool::Inspect => ("inspect", "show pages, keys and log records of a stopped member"),
            Tool::Settings => (
                "settings",
                "show the settings that flags, variables and a configuration file give a server",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_before_a_command_move_behind_it() {
        for (line, expected) in [
            ("get k --prefix", Some("get k --prefix")),
            (
                "--endpoints=a --user put --json get k",
                Some("get --endpoints=a --user put --json k"),
            ),
            ("-w json snapshot status f", Some("snapshot status -w json f")),
            ("--user a endpoint health -x", Some("health --user a -x")),
            ("endpoint hashkv", Some("endpoint hashkv")),
            ("endpoint --cluster -w json status", Some("status --cluster -w json")),
            ("--cert c user --key k add a", Some("user add --cert c --key k a")),
            ("--name get", None),
            ("--client-cert-auth --data-dir status", None),
        ] {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let split = split_command(&words)
                .map(|(word, rest)| format!("{word} {}", rest.join(" ".as_ref() as &std::ffi::OsStr).display()));
            assert_eq!(split.as_deref(), expected, "{line}");
        }
    }
}
