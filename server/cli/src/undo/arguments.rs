//! The command line of `holdfast undo`, parsed and printed.

use std::ffi::{OsStr, OsString};
use std::fmt::Write as _;
use std::os::unix::ffi::OsStrExt;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{ArgGroup, value_parser};

use crate::client::ClientArguments;
use crate::keys::KeySelector;
use crate::keys::kubernetes::{self, Namespace};
use crate::output_format::TextOrJson;
use crate::time_format;

/// Bring keys back to what they were at a time.
///
/// Return keys to their state at a time, at a revision or in a snapshot. Shows the plan first; then it asks on a
/// terminal, and otherwise prints the command that executes this plan. A key that is written after the plan is skipped,
/// and the exit code is then 1. With a revision or a snapshot, it works with etcd, too.
#[derive(clap::Args)]
#[command(after_help = time_format::EXAMPLES)]
#[command(group = ArgGroup::new("target").required(true).multiple(true))]
pub(crate) struct Arguments {
    /// The key. With --namespace, the API server's --etcd-prefix, if that is not /registry.
    #[arg(value_name = "KEY", required_unless_present = "namespace")]
    name: Option<OsString>,
    /// All keys that begin with KEY.
    #[arg(long)]
    pub(super) prefix: bool,
    /// A namespace of Kubernetes, with all objects in it.
    #[arg(long, value_name = "NAME", value_parser = namespace_name)]
    pub(super) namespace: Option<String>,
    /// The time to go back to; see the examples below.
    #[arg(long, value_name = "TIME", group = "target", conflicts_with_all = ["to_revision", "from_snapshot"])]
    pub(super) to: Option<String>,
    /// The revision to go back to; `holdfast history KEY` shows them.
    #[arg(long, value_name = "N", group = "target")]
    pub(super) to_revision: Option<i64>,
    /// Go back to the keys in a file from `holdfast snapshot save` or `holdfast snapshot replay`; with --to-revision, to
    /// an earlier revision of that file.
    #[arg(long, value_name = "FILE", group = "target")]
    pub(super) from_snapshot: Option<String>,
    /// Repeat the plan that was made at this revision; keys that were written later are skipped.
    #[arg(long, value_name = "N", value_parser = value_parser!(i64).range(1..))]
    pub(super) plan_revision: Option<i64>,
    /// Leave out the keys that begin with PREFIX; can be repeated.
    #[arg(long, value_name = "PREFIX", value_parser = OsStringValueParser::new().try_map(non_empty))]
    pub(super) exclude: Vec<OsString>,
    /// Only bring back the keys that are missing; keys that exist stay as they are.
    #[arg(long)]
    pub(super) only_deleted: bool,
    /// Also undo keys that had or have a lease, such as locks. A key gets its lease back; if that has ended, the key is
    /// skipped.
    #[arg(long)]
    pub(super) include_leased: bool,
    /// Execute the plan without asking.
    #[arg(long)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) client: ClientArguments,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = TextOrJson::Simple, value_name = "FORM")]
    pub(super) write_out: TextOrJson,
    /// For `provision backup undo`: the time of the snapshot, in seconds since 1970.
    #[arg(long, hide = true, value_name = "SECONDS", requires = "from_snapshot")]
    pub(super) snapshot_time: Option<i64>,
    /// For `provision backup undo`: the command to print instead of this one.
    #[arg(long, hide = true, value_name = "TEXT")]
    repeat_command: Option<String>,
}

impl Arguments {
    pub(super) fn key(&self) -> &OsStr {
        self.name.as_deref().unwrap_or(kubernetes::DEFAULT_PREFIX.as_ref())
    }

    pub(super) fn namespace(&self) -> Option<Namespace> {
        Some(Namespace::new(self.key().as_bytes(), self.namespace.as_ref()?))
    }

    pub(super) fn is_one_key(&self) -> bool {
        !self.prefix && self.namespace.is_none()
    }

    pub(super) fn keys(&self) -> KeySelector {
        match self.namespace() {
            Some(namespace) => KeySelector::of_namespace(namespace),
            None => KeySelector::new(self.key(), self.prefix),
        }
    }

    pub(super) fn excludes(&self, key: &[u8]) -> bool {
        self.exclude.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
    }

    /// The shell command that executes the plan with these revisions.
    pub(super) fn pinned_command(&self, to_revision: i64, plan_revision: i64) -> String {
        let pin = format!("--plan-revision {plan_revision} --yes");
        if let Some(command) = &self.repeat_command {
            return format!("{command} {pin}");
        }
        let mut words = Vec::new();
        if self.prefix {
            words.push("--prefix".to_owned());
        }
        words.extend(self.namespace.iter().map(|name| flag("namespace", name)));
        words.extend(self.from_snapshot.iter().map(|file| flag("from-snapshot", file)));
        if self.from_snapshot.is_none() || self.to_revision.is_some() {
            words.push(format!("--to-revision {to_revision}"));
        }
        words.extend(self.exclude.iter().map(|prefix| flag("exclude", prefix)));
        if self.only_deleted {
            words.push("--only-deleted".to_owned());
        }
        if self.include_leased {
            words.push("--include-leased".to_owned());
        }
        let connection = self.client.flags_without_password();
        words.extend(connection.iter().map(|(name, value)| flag(name, value)));
        if self.write_out == TextOrJson::Json {
            words.push("-w json".to_owned());
        }
        let flags = words.join(" ");
        match &self.name {
            None => format!("holdfast undo {flags} {pin}"),
            Some(key) if key.as_bytes().starts_with(b"-") => {
                format!("holdfast undo {flags} {pin} -- {}", shell_quote(key))
            }
            Some(key) => format!("holdfast undo {} {flags} {pin}", shell_quote(key)),
        }
    }
}

fn namespace_name(name: &str) -> Result<String, &'static str> {
    let is_allowed = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '-';
    if !name.is_empty() && name.chars().all(is_allowed) {
        Ok(name.to_owned())
    } else {
        Err("the name of a namespace has only lowercase letters, digits and hyphens")
    }
}

fn non_empty(prefix: OsString) -> Result<OsString, &'static str> {
    if prefix.is_empty() {
        Err("an empty prefix would exclude all keys")
    } else {
        Ok(prefix)
    }
}

fn flag(name: &str, value: impl AsRef<OsStr>) -> String {
    let value = value.as_ref();
    let separator = if value.as_bytes().starts_with(b"-") { '=' } else { ' ' };
    format!("--{name}{separator}{}", shell_quote(value))
}

/// Quotes `word` for a POSIX shell. Bytes that are not UTF-8 come from `printf`, so that the result can be copied.
fn shell_quote(word: &OsStr) -> String {
    if word.is_empty() {
        return "''".to_owned();
    }
    let mut quoted = String::new();
    for chunk in word.as_bytes().utf8_chunks() {
        quoted += &shlex::try_quote(chunk.valid()).expect("an argument has no NUL");
        for byte in chunk.invalid() {
            // Writing to a String cannot fail.
            let _ = write!(quoted, r#""$(printf '\{byte:o}')""#);
        }
    }
    quoted
}
