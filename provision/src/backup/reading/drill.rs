//! The restore drill: restores a backup into a test member, and compares its content with what was
//! recorded when the backup was made.

use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use proto::etcdserverpb::ResponseHeader;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::scratch_member::{ScratchMember, ScratchOptions};
use crate::backup::catalog::ScratchDir;
use crate::backup::stored::snapshot::write_private;
use crate::backup::stored::{BackupError, BackupMeta};
use crate::client::{KeyHash, MemberClient};
use crate::clock::{self, Deadline};
use crate::host::MemberDirs;
use crate::host::maintenance::runs::write_history;
use crate::host::records::state_file;
use crate::host::{CheckSummary, HostError, RestoreOptions, ServerTool};

/// The name and cluster token of the test member, which never contacts other members.
const NAME: &str = "drill";
/// How long the test member may take to start. A single member normally elects itself within two election timeouts, but
/// may need a hundred times as long on a slow disk.
pub(crate) const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Why restored data is unusable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DrillFailure {
    #[error("{what} is {found} after the restore; it should be {expected}")]
    Mismatch {
        what: &'static str,
        found: String,
        expected: String,
    },
    #[error("the member did not respond within {seconds} s; {log_tail}")]
    NoResponse { seconds: u64, log_tail: String },
    #[error("the restored member did not exit cleanly")]
    UncleanExit,
    #[error("{0}")]
    Exited(String),
    #[error(transparent)]
    Damaged(crate::host::ToolError),
}

/// The result of a completed drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct LastDrill {
    pub(crate) unix_seconds: u64,
    /// Name of the backup.
    pub(crate) backup: String,
    /// Whether a member started from the backup and had the expected content.
    pub(crate) passed: bool,
    /// Why the drill failed; empty if the drill passed.
    pub(crate) why: String,
    /// Where the backup was stored: `this host`, or the URL of the remote.
    #[serde(default)]
    pub(crate) origin: String,
    /// The restored member's revision. `keys` and `hash` also describe the restored member.
    #[serde(default)]
    pub(crate) revision: u64,
    #[serde(default)]
    pub(crate) keys: u64,
    #[serde(default)]
    pub(crate) hash: u32,
    #[serde(default)]
    pub(crate) took_ms: u64,
    /// The point in time that was restored from the log archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) second: Option<u64>,
}

/// Reads the result of the last drill; `None` if no drill has run yet.
pub(crate) fn last_drill(path: &Path) -> Result<Option<LastDrill>, HostError> {
    state_file::read(path)
}

/// Records a drill.
pub(crate) fn record_drill(path: &Path, drill: &LastDrill) -> Result<(), HostError> {
    write_history(path, drill)
}

/// The content of a restored member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RestoredContent {
    pub(crate) revision: u64,
    pub(crate) keys: u64,
    pub(crate) key_hash: KeyHash,
}

/// Restores `snapshot` into `scratch`, starts a member on the restored data, and compares the member's content with
/// `meta`. The inner result says whether the backup passed the drill.
///
/// # Errors
/// When the drill could not be run.
pub(crate) fn drill(
    scratch: &ScratchDir,
    snapshot: &Path,
    meta: &BackupMeta,
    tool: &ServerTool,
    deadline: Deadline,
) -> Result<Result<RestoredContent, DrillFailure>, BackupError> {
    let data_dir = scratch.path().join("data");
    let peer = "http://127.0.0.1:1";
    let rebuild = RestoreOptions {
        has_hash: true,
        snapshot,
        data_dir: &data_dir,
        wal_dir: None,
        name: NAME,
        initial_cluster: &format!("{NAME}={peer}"),
        advertised: peer,
        token: NAME,
        bump: None,
        users: None,
    };
    let made = tool
        .rebuild(&rebuild, deadline.remaining())
        .and_then(|()| tool.check(&data_dir, None, deadline.remaining()));
    let checked = match made {
        Err(error) if error.is_corruption() => return Ok(Err(DrillFailure::Damaged(error))),
        other => other?,
    };
    if checked.revision != meta.revision {
        return Ok(mismatch("the revision", checked.revision, meta.revision));
    }
    let log = scratch.path().join("log");
    write_private(&log, "")?;
    let mut member = ScratchMember::start(&ScratchOptions {
        tool,
        dirs: MemberDirs {
            data: &data_dir,
            wal: None,
        },
        name: NAME,
        log: &log,
    })?;
    let timeout = STARTUP_TIMEOUT.min(deadline.remaining());
    let (mut client, header) = match wait_for_leadership(&mut member, timeout) {
        Ok(ready) => ready,
        Err(why) => return Ok(Err(why)),
    };
    let served = client.count_keys_at(0)?;
    drop(client);
    if let Err(why) = compare_served(&checked, header.revision, served) {
        return Ok(Err(why));
    }
    if !member.stop() {
        return Ok(Err(DrillFailure::UncleanExit));
    }
    // Leases may have expired since the backup, so hash only the history up to the backup's revision, which is
    // unchanged.
    let database = data_dir.join("member/snap/db");
    let upto = Some(meta.key_hash.revision);
    let key_hash = match tool.key_hash(&database, upto, deadline.remaining()) {
        Err(error) if error.is_corruption() => return Ok(Err(DrillFailure::Damaged(error))),
        other => other?,
    };
    if key_hash != meta.key_hash {
        return Ok(mismatch("the hash over all keys", key_hash, meta.key_hash));
    }
    Ok(Ok(RestoredContent {
        revision: checked.revision,
        keys: checked.keys,
        key_hash,
    }))
}

fn mismatch<T>(what: &'static str, found: impl Debug, expected: impl Debug) -> Result<T, DrillFailure> {
    Err(DrillFailure::Mismatch {
        what,
        found: format!("{found:?}"),
        expected: format!("{expected:?}"),
    })
}

/// Checks that the running member serves at least the data that it was restored from.
fn compare_served(checked: &CheckSummary, revision: i64, served: u64) -> Result<(), DrillFailure> {
    let revision = u64::try_from(revision).unwrap_or(0);
    if revision < checked.revision {
        return mismatch("the revision served", revision, checked.revision);
    }

    // The key count changes when a lease expires, so compare it only at the same revision.
    if revision == checked.revision && served != checked.keys {
        return mismatch("the number of keys served", served, checked.keys);
    }
    Ok(())
}

/// Waits until a test member has elected itself leader. Returns root's client, and a response header. The
/// error says why the member did not become leader.
pub(crate) fn wait_for_leadership(
    member: &mut ScratchMember,
    timeout: Duration,
) -> Result<(MemberClient, ResponseHeader), DrillFailure> {
    let result = clock::wait_for(timeout, || {
        if let Some(why) = member.exit_reason() {
            return Some(Err(DrillFailure::Exited(why)));
        }
        let mut client = member.connect().ok()?;
        let (header, _) = client.auth_status().ok()?;
        Some(Ok((client, header)))
    });
    result.unwrap_or_else(|| {
        Err(DrillFailure::NoResponse {
            seconds: timeout.as_secs(),
            log_tail: member.log_tail(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drill_detects_lost_data_but_tolerates_lease_expiry() {
        let checked = CheckSummary { keys: 5, revision: 12 };
        let compare = |revision, served| compare_served(&checked, revision, served);
        assert!(compare(12, 5).is_ok());
        assert!(compare(13, 4).is_ok());
        assert!(compare(12, 4).is_err());
        assert!(compare(11, 5).is_err());
    }

    #[test]
    fn drill_record_reads_old_format_and_round_trips() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("last_drill.json");
        assert_eq!(last_drill(&path).expect("none yet"), None);
        std::fs::write(
            &path,
            r#"{"unix_seconds": 7, "backup": "x", "passed": false, "why": "hash"}"#,
        )
        .expect("an old one");
        let old = last_drill(&path).expect("read").expect("a drill");
        assert!(!old.passed && old.why == "hash" && old.keys == 0);
        let drill = LastDrill { keys: 5, ..old };
        record_drill(&path, &drill).expect("written");
        assert_eq!(last_drill(&path).expect("read"), Some(drill));
    }
}
