//! The names of the command-line tools. `commands` runs them.

/// A command-line tool; `name_and_summary` has its name and purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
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

/// A hint for a command that users may try with `holdfast`, but that belongs to another program.
#[must_use]
pub fn advice_for(word: &str) -> Option<String> {
    const ETCDCTL: &str = "etcdctl works with Holdfast unchanged; it is in the package etcd-client and in etcd's releases";
    let command = match word {
        "put" | "get" | "del" | "txn" | "watch" | "lease" | "lock" | "elect" | "member"
        | "endpoint" | "alarm" | "auth" | "user" | "role" | "compaction" | "move-leader" => {
            format!("`etcdctl {word}`")
        }
        "status" | "health" => {
            format!("`provision status` on a host that it manages, or `etcdctl endpoint {word}`")
        }
        _ => return None,
    };
    Some(format!(
        "there is no command \"{word}\"; use {command}. {ETCDCTL}"
    ))
}

impl Tool {
    /// All tools, in the order of the help.
    pub const ALL: [Tool; 11] = [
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
            Tool::Defrag => ("defrag", "defragment the database of a stopped member"),
            Tool::HashKv => (
                "hashkv",
                "print the hash of a stopped member's keys, to compare members",
            ),
            Tool::Inspect => (
                "inspect",
                "show pages, keys and log records of a stopped member",
            ),
            Tool::Settings => (
                "settings",
                "show the settings that flags, variables and a configuration file give a server",
            ),
        }
    }
}
