//! Tools for the keys of a running cluster. They read and write keys only through calls that etcd also supports.

pub(super) mod change_list;
pub(super) mod changes;
pub(super) mod diff;
pub(super) mod disk_usage;
pub(super) mod display;
pub(super) mod history;
pub(super) mod kubernetes;
pub(super) mod pages;
mod times;
mod watch_history;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use holdfast_server::for_tools::prefix_range;
use mvcc::KeyRange;
use state_machine::key_range;
use tonic::Status;

use super::client::{ClientArguments, Connection};
use super::{CommandError, time_format};
use kubernetes::Namespace;

/// etcd's error text for a compacted revision.
const COMPACTED: &str = "required revision has been compacted";

/// The key or key range given on the command line.
#[derive(Debug, Clone)]
pub(super) struct KeySelector {
    key: Vec<u8>,
    /// The end of the range; empty for one key.
    end: Vec<u8>,
    /// Narrows the range to these keys.
    namespace: Option<Namespace>,
}

impl KeySelector {
    pub(super) fn new(key: &OsStr, is_prefix: bool) -> KeySelector {
        let (key, end) = if is_prefix {
            prefix_range(key.as_bytes())
        } else {
            (key.as_bytes().to_vec(), Vec::new())
        };
        let namespace = None;
        KeySelector { key, end, namespace }
    }

    pub(super) fn of_namespace(namespace: Namespace) -> KeySelector {
        let (key, end) = prefix_range(namespace.prefix());
        let namespace = Some(namespace);
        KeySelector { key, end, namespace }
    }

    /// Whether a key of the range is selected.
    fn selects(&self, key: &[u8]) -> bool {
        self.namespace.as_ref().is_none_or(|namespace| namespace.contains(key))
    }

    /// Where a scan of the range continues after `key`.
    fn next_after(&self, key: &[u8]) -> Vec<u8> {
        let skipped = self.namespace.as_ref().and_then(|namespace| namespace.skip_from(key));
        skipped.unwrap_or_else(|| [key, &[0]].concat())
    }

    pub(super) fn range(&self) -> KeyRange {
        key_range(self.key.clone().into(), self.end.clone().into())
    }

    pub(super) fn single(key: &[u8]) -> KeySelector {
        KeySelector {
            key: key.to_vec(),
            end: Vec::new(),
            namespace: None,
        }
    }
}

/// Resolves `--FLAG` (a time) or `--FLAG-revision` to a revision. Also returns the Unix time, if a time was given.
pub(super) async fn resolve_revision(
    client: &ClientArguments,
    flag: &str,
    time: Option<&str>,
    revision: Option<i64>,
) -> Result<(i64, Option<i64>), CommandError> {
    match (time, revision) {
        (Some(time), _) => {
            let second = time_format::parse(flag, time)?;
            Ok((times::revision_at(client, second).await?, Some(second)))
        }
        (None, Some(revision @ 1..)) => Ok((revision, None)),
        (None, _) => Err(CommandError::usage(format!(
            "--{flag}-revision: the first revision is 1"
        ))),
    }
}

/// Builds the error for a revision that cannot be read. `advice` tells the user what to do if the revision was
/// compacted.
pub(super) fn past_read_error(connection: &Connection, revision: i64, status: &Status, advice: &str) -> CommandError {
    if status.message().contains(COMPACTED) {
        CommandError::environment(format!("revision {revision} was compacted; {advice}"))
    } else if revision == 0 {
        connection.call_error("read the keys", status)
    } else {
        connection.call_error(&format!("read revision {revision}"), status)
    }
}
