//! A three-way comparison of the desired file, the version that we last wrote, and the existing file.

use std::fmt;
use std::net::IpAddr;

use crate::config::ByteSize;
use crate::desired::{Access, Account, DesiredFile, is_packaged_content};
use crate::host::facts::Facts;
use crate::host::records::state::Sha256Hex;
use crate::host::{Entry, FileAttributes};
use provision_base::text::shell_word;

/// The state of a desired file on the target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FileState {
    InSync,
    /// The content is correct, but the owner or the mode is not.
    WrongAccess,
    Missing,
    /// The file is unchanged since provision or the Debian package wrote it, but the configuration now requires
    /// different content.
    Pending,
    Conflict(ConflictKind),
}

/// A file that provision does not change without permission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Conflict {
    pub(crate) path: String,
    pub(crate) kind: ConflictKind,
}

/// Why the file is in conflict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConflictKind {
    /// Provision wrote the file, and someone has changed it since.
    Drifted,
    /// The file exists, but provision did not write it.
    Foreign,
    /// The path is a link or a directory, which provision never overwrites.
    NotAFile(String),
    /// The configured data directory is empty, and the member's data is in the directory that this variant names, so
    /// the server would start without its data. This conflict cannot be overridden.
    WithoutData(String),
    /// Like `WithoutData`, for the directory of the log.
    WithoutLog(String),
    /// A setting names a path that its unit cannot use; the text says why.
    OutsideSandbox(String),
    /// A setting names a directory that other programs use too; the text says why.
    SharedDir(String),
    /// The quota guard would be turned off while the database uses its reserve.
    InReserve { size: ByteSize, quota: ByteSize },
    /// The quota would be lowered so far that the database fills it.
    AboveQuota { size: ByteSize, quota: ByteSize },
    /// The setting has a listener on an address that the host lacks.
    MissingAddress { key: &'static str, address: IpAddr },
    /// The `on_calendar` of this section has no time in the future.
    NeverFires { section: &'static str, schedule: String },
}

impl Conflict {
    /// Whether `--overwrite-drift` resolves the conflict.
    pub(crate) fn can_be_overwritten(&self) -> bool {
        matches!(self.kind, ConflictKind::Drifted | ConflictKind::Foreign)
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            ConflictKind::Drifted => write!(formatter, "{} was edited by hand", self.path),
            ConflictKind::MissingAddress { key, address } => write!(
                formatter,
                "{key} has {address}, which is no address of this host, so the server would not serve. Correct it, or add the address first"
            ),
            ConflictKind::Foreign => {
                write!(formatter, "{} exists and was not written by provision", self.path)
            }
            ConflictKind::WithoutData(old) => write!(
                formatter,
                "{} is empty, and this member's data is in {old}. To move it: {} (or correct node.data_dir)",
                self.path,
                move_commands(old, "member", &self.path)
            ),
            ConflictKind::WithoutLog(old) => write!(
                formatter,
                "{} has no log, and this member's log is in {old}. To move it: {} (or correct node.wal_dir)",
                self.path,
                move_commands(old, "*.wal", &self.path)
            ),
            ConflictKind::OutsideSandbox(why) | ConflictKind::SharedDir(why) => formatter.write_str(why),
            ConflictKind::InReserve { size, quota } => write!(
                formatter,
                "without storage.quota_guard and its reserve, storage.quota = \"{quota}\" is too low for the database of {}, \
                 so the cluster would reject writes. \
                 Choose a higher quota, or first delete keys and compact",
                size.rounded()
            ),
            ConflictKind::AboveQuota { size, quota } => write!(
                formatter,
                "storage.quota = \"{quota}\" is too low for the database of {}, so the cluster would reject writes. \
                 Choose a higher quota, or first delete keys, compact, and run: provision defrag --now",
                size.rounded()
            ),
            ConflictKind::NeverFires { section, schedule } => write!(
                formatter,
                "{section}.on_calendar = \"{schedule}\" has no time in the future, so its timer would never run. \
                 Choose a schedule that repeats, such as \"Sun 03:00\""
            ),
            ConflictKind::NotAFile(kind) => {
                write!(
                    formatter,
                    "{} is {kind}; if you do not need it, remove it yourself",
                    self.path
                )
            }
        }
    }
}

/// The shell expands `pattern`, so only the directories are quoted.
fn move_commands(from: &str, pattern: &str, to: &str) -> String {
    let (from, to) = (shell_word(from), shell_word(to));
    format!("systemctl stop holdfast.service; mkdir -p {to}; mv {from}/{pattern} {to}/")
}

pub(super) fn compare(file: &DesiredFile, facts: &Facts) -> FileState {
    match facts.entries.get(&file.path).unwrap_or(&Entry::Missing) {
        Entry::Missing => FileState::Missing,
        Entry::Dir { .. } => FileState::Conflict(ConflictKind::NotAFile("a directory".to_owned())),
        Entry::Other { kind } => FileState::Conflict(ConflictKind::NotAFile(kind.clone())),
        Entry::File { content, attributes } if content == file.content.as_bytes() => {
            if access_matches(*attributes, file.access, facts) {
                FileState::InSync
            } else {
                FileState::WrongAccess
            }
        }
        Entry::File { content, .. } => {
            if facts.state.wrote(&file.path, &Sha256Hex::of(content)) || is_packaged_content(&file.path, content) {
                FileState::Pending
            } else if facts.state.manages(&file.path) {
                FileState::Conflict(ConflictKind::Drifted)
            } else {
                FileState::Conflict(ConflictKind::Foreign)
            }
        }
    }
}

/// Whether owner, group and mode are correct.
pub(crate) fn access_matches(attributes: FileAttributes, access: Access, facts: &Facts) -> bool {
    if attributes.mode != access.mode {
        return false;
    }
    if !facts.can_set_owners {
        return true;
    }
    let user = match access.owner {
        Account::Root => Some(0),
        Account::Service => facts.service_ids.map(|ids| ids.user),
    };
    let group = match access.group {
        Account::Root => Some(0),
        Account::Service => facts.service_ids.map(|ids| ids.group),
    };
    user == Some(attributes.user) && group == Some(attributes.group)
}
