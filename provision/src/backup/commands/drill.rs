//! `provision backup drill`: restores the newest backup into a test member, and records the result.

use clap::Args;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use crate::backup::catalog::ScratchDir;
use crate::backup::catalog::locations::BackupDirArguments;
use crate::backup::making::source;
use crate::backup::reading::drill::{self, LastDrill};
use crate::backup::reading::replay::{Recovery, RestoreTarget};
use crate::backup::stored::numbers::to_seconds;
use crate::backup::stored::{
    BackupError, BackupMeta, RemoteBackupInfo, RemoteBackups, UnixTime, Unrestorable, snapshot,
};
use crate::client::MemberAddress;
use crate::clock::{self, Deadline};
use crate::command::{CommandError, Failure};
use crate::config::{ByteSize, Remote, Spec};
use crate::desired::space::with_drill_log;
use crate::exit_code::Exit;
use crate::host::maintenance::lock::{LockAttempt, try_lock_maintenance};
use crate::host::maintenance::report::deferred;
use crate::invocation::arguments::TestPaths;
use crate::output::{Output, StepStatus};
use crate::paths;

/// The phase label of this command's log lines.
const PHASE: &str = "drill";

/// Why the log archive has failed a drill.
#[derive(Debug, thiserror::Error)]
enum ReplayFailure {
    #[error("the newest data cannot be restored: {why}")]
    EndUnreachable { why: Unrestorable },
    #[error("the hash at revision {revision} is {restored}, but the member has {hash}")]
    Hash { revision: i64, restored: u32, hash: u32 },
    #[error("{}", .0.with_advice())]
    Replay(BackupError),
}

#[derive(Debug, Args)]
pub(crate) struct DrillArguments {
    /// Test the newest backup on this host, even if backup.remote is set
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    #[command(flatten)]
    test_paths: TestPaths,
}

/// The outcome of a restore test.
#[derive(Serialize, JsonSchema)]
pub(crate) struct DrillResult {
    drill: LastDrill,
}

pub(crate) fn run(spec: &Spec, arguments: &DrillArguments, output: &Output) -> Result<Exit, CommandError> {
    let LockAttempt::Acquired(_lock) = try_lock_maintenance(&arguments.test_paths.state_dir, true)? else {
        return Ok(deferred(PHASE, output));
    };
    let start_time = clock::now();
    let mut drill = LastDrill {
        unix_seconds: clock::unix_seconds(),
        backup: String::new(),
        passed: false,
        why: String::new(),
        origin: String::new(),
        revision: 0,
        keys: 0,
        hash: 0,
        took_ms: 0,
        second: None,
    };
    let result = test_newest_backup(spec, arguments, &mut drill, output);
    drill.took_ms = u64::try_from(start_time.elapsed().as_millis()).unwrap_or(u64::MAX);
    if let Err(error) = &result {
        drill.why = error.with_advice();
    }
    let verdict = arguments.test_paths.state_file(paths::DRILL_VERDICT);
    drill::record_drill(&verdict, &drill)?;
    result?;
    output.result(DrillResult { drill: drill.clone() });
    let (backup, origin, why) = (&drill.backup, &drill.origin, &drill.why);
    if drill.passed {
        let text = format!(
            "{backup} from {origin} was restored and started: {} keys, revision {}, hash {}, as recorded when it was made (took {:.1} s)",
            drill.keys,
            drill.revision,
            drill.hash,
            start_time.elapsed().as_secs_f64()
        );
        output.log(StepStatus::Ok, PHASE, &text, json!({}));
        if let Some(second) = drill.second {
            let text = format!(
                "with the log archive, it was also rolled forward to {}",
                timespec::format_utc(second)
            );
            output.log(StepStatus::Ok, PHASE, &text, json!({ "second": second }));
        }
        return Ok(Exit::Done);
    }
    let text = format!(
        "{backup} from {origin} failed the restore test: {why}; create another backup now: provision backup create"
    );
    output.log(StepStatus::Failed, PHASE, &text, json!({}));
    Ok(Exit::VerificationFailed)
}

/// Tests the newest backup and fills in the drill's result. An error counts as a failed test: a backup that cannot be
/// tested cannot be relied on.
fn test_newest_backup(
    spec: &Spec,
    arguments: &DrillArguments,
    drill: &mut LastDrill,
    output: &Output,
) -> Result<(), BackupError> {
    let local = arguments.backup_dir.backups(spec, &arguments.test_paths);
    let (dir, local_backups) = (local.dir, local.relied_on()?);
    let newest = local_backups.iter().rev().find_map(|backup| backup.verified_meta());
    let remote = spec.backup.remote.as_ref().filter(|_| !arguments.local);
    let readable = remote.filter(|remote| can_decrypt_backups(remote, output));
    let deadline = Deadline::within(spec.drill.timeout.as_duration());
    let (scratch, snapshot, meta) = match readable {
        Some(remote) => {
            let remote = RemoteBackups::open(remote, output.bar(PHASE))?;
            drill.origin = remote.display_url();
            // If this host's cluster is known, never use another cluster's backup.
            let member = source::connect(&MemberAddress::local(spec));
            let running = member
                .and_then(|mut member| member.position())
                .ok()
                .map(|it| it.storage_prefix());
            let mut backups = remote.list(running.or(newest.map(BackupMeta::storage_prefix)))?;
            // Just after a restore, the present incarnation has no backup yet, so fall back to the incarnation of the
            // newest local backup.
            if let Some(newest) = newest.filter(|_| !backups.iter().any(RemoteBackupInfo::may_be_valid)) {
                backups = remote.list(Some(newest.storage_prefix()))?;
            }
            // An unreadable newest backup fails the drill, because a restore would need it.
            let Some(backup) = backups.iter().rfind(|backup| backup.may_be_valid()) else {
                return Err(BackupError::NoBackup(remote.display_url()));
            };
            drill.backup.clone_from(&backup.name);
            let scratch = ScratchDir::for_job(local, space_needed_for(backup))?;
            let snapshot = scratch.path().join("snapshot.db");
            let meta = remote.fetch(backup, &snapshot, deadline)?;
            (scratch, snapshot, meta)
        }
        None => {
            "this host".clone_into(&mut drill.origin);
            let Some(meta) = newest else {
                return Err(BackupError::NoBackup(dir.display().to_string()));
            };
            drill.backup.clone_from(&meta.name);
            let space_needed = with_drill_log(ByteSize::from_bytes(meta.size));
            let scratch = ScratchDir::for_job(local, space_needed)?;
            let snapshot = dir.join(&meta.name).join("snapshot.db");
            (scratch, snapshot, meta.clone())
        }
    };
    let tool = arguments.test_paths.tool();
    let bar = output.bar(PHASE);
    bar.message(&format!("restoring and starting {} in a test member", meta.name));
    match drill::drill(&scratch, &snapshot, &meta, &tool, deadline)? {
        Ok(contents) => {
            drill.passed = true;
            drill.revision = contents.revision;
            drill.keys = contents.keys;
            drill.hash = contents.key_hash.hash;
            if spec.backup.archive.enabled && can_decrypt_archive(spec) {
                drop(scratch);
                let verdict = match test_point_in_time_restore(spec, arguments, &meta, deadline, output) {
                    // The segments in a bucket may be larger than the disk.
                    Err(error @ BackupError::InsufficientSpace { .. }) => {
                        let text = format!("the log archive was not tested: {error}");
                        output.log(StepStatus::Warning, PHASE, &text, json!({}));
                        Ok(None)
                    }
                    verdict => verdict?,
                };
                match verdict {
                    Ok(second) => drill.second = second,
                    Err(why) => {
                        drill.passed = false;
                        drill.why = format!("with the log archive, {why}");
                    }
                }
            }
        }
        Err(why) => {
            drill.why = why.to_string();
            if local_backups.iter().any(|backup| backup.name == meta.name) {
                // This marks the backup if it is the cause. The drill has failed either way.
                let _ = snapshot::verify(dir, &meta.name, &tool, deadline);
            }
        }
    }
    Ok(())
}

/// Restores the backup's cluster to a random restorable point in time. Compares the result with the running member's
/// history, unless that revision has been compacted. The inner result is the verdict: on success the Unix time that was
/// restored, or `None` if the archive has only just started.
fn test_point_in_time_restore(
    spec: &Spec,
    arguments: &DrillArguments,
    meta: &BackupMeta,
    deadline: Deadline,
    output: &Output,
) -> Result<Result<Option<u64>, ReplayFailure>, BackupError> {
    let recovery = Recovery::beside_server(spec, arguments.backup_dir.dir(spec), &arguments.test_paths, output)?;
    let id = meta.storage_prefix();
    let incarnation = recovery.repository.incarnation(id)?;

    // The archiver closes a gap with its next backup, and `status` reports the gap until then.
    if let Err(why) = incarnation.plan_to_end()
        && !matches!(why, Unrestorable::NoBackup | Unrestorable::Gap)
    {
        return Ok(Err(ReplayFailure::EndUnreachable { why }));
    }
    let spans = to_seconds(&incarnation.spans());
    let count: u64 = spans.iter().map(|span| span.end() - span.start() + 1).sum();
    let random = getrandom::u64().unwrap_or_default() % count.max(1);
    let second = spans.into_iter().flatten().nth(random as usize);
    let Some((second, plan)) = second.and_then(|it| Some((it, incarnation.restore_plan(UnixTime(it))?))) else {
        return Ok(Ok(None));
    };
    let restored = match recovery.replay(&plan, RestoreTarget::Second(second), deadline) {
        Err(
            error @ (BackupError::Tool(_)
            | BackupError::SegmentChecksum(_)
            | BackupError::SegmentRemoved(_)
            | BackupError::Segment { .. }),
        ) => {
            return Ok(Err(ReplayFailure::Replay(error)));
        }
        other => other?,
    };
    let not_compared = |why: &str| {
        let text = format!(
            "the state at {} was restored, but not compared with the member: {why}",
            timespec::format_utc(second)
        );
        output.log(StepStatus::Warning, PHASE, &text, json!({ "compared": false }));
        Ok(Some(second))
    };
    if recovery.host.running != Some(id) {
        return Ok(not_compared("it does not run in that incarnation"));
    }
    let tool = arguments.test_paths.tool();
    let found = tool.key_hash(&restored.snapshot, None, deadline.remaining())?;
    let revision = i64::try_from(restored.replayed.revision).unwrap_or(i64::MAX);
    let mut client = source::connect(&MemberAddress::local(spec))?;
    Ok(match client.hash_kv(revision, deadline.remaining()) {
        Ok((hash, compacted)) if compacted == found.compact_revision && hash != found.hash => {
            Err(ReplayFailure::Hash {
                revision,
                restored: found.hash,
                hash,
            })
        }
        Ok((_, compacted)) if compacted == found.compact_revision => Ok(Some(second)),
        Ok(_) => not_compared("it has compacted its history since"),
        Err(error) => not_compared(&error.to_string()),
    })
}

/// Whether this host can read the archive. Reading an encrypted archive requires the private key.
fn can_decrypt_archive(spec: &Spec) -> bool {
    let remote = spec.backup.remote.as_ref();
    remote.is_none_or(|remote| remote.encrypt_to.is_empty() || remote.identity.is_some())
}

/// Whether this host can test the remote's backups. Testing encrypted backups requires the private key.
fn can_decrypt_backups(remote: &Remote, output: &Output) -> bool {
    let can_decrypt = remote.encrypt_to.is_empty() || remote.identity.is_some();
    if !can_decrypt {
        let text = "backups in the remote are encrypted, and this host has no backup.remote.identity: testing the local copy instead";
        output.log(StepStatus::Skipped, PHASE, text, json!({}));
    }
    can_decrypt
}

/// Space for the download, the decrypted snapshot, and the restored data.
fn space_needed_for(backup: &RemoteBackupInfo) -> ByteSize {
    with_drill_log(ByteSize::from_bytes(backup.size).times(3))
}
