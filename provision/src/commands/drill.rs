//! `provision backup drill`: restores the newest backup into a test member, and records the result.

use clap::Args;
use serde_json::json;

use super::CommandError;
use super::backup::{Means, Place, SCRATCH, deferred};
use super::maintenance_lock::{Held, hold_maintenance};
use super::point_in_time::{Recovery, Target};
use crate::clock::{self, Deadline};
use crate::exit_code::Exit;
use crate::maintenance::{
    self, LastDrill, MaintenanceError, Meta, RemoteBackups, RemoteInfo, Scratch,
};
use crate::member::Address;
use crate::output::{Output, StepStatus};
use crate::paths;
use crate::spec::{ByteSize, Remote, Spec};

/// The name of the log lines in the journal.
const PHASE: &str = "drill";
/// For the test member's log, including its preallocated part.
const SPARE_ROOM: ByteSize = ByteSize::from_mib(256);
/// The log archive must cover a backup within this many seconds, plus its interval.
const ARCHIVE_DELAY_MAX: u64 = 300;

#[derive(Debug, Args)]
pub(crate) struct DrillArguments {
    /// Test the newest backup on this host, even if backup.remote is set
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    place: Place,
    #[command(flatten)]
    means: Means,
}

pub(super) fn run(
    spec: &Spec,
    arguments: &DrillArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let Held::Yes(_lock) = hold_maintenance(&arguments.means.state_dir, true)? else {
        return Ok(deferred(PHASE, output));
    };
    let began = clock::now();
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
    let ended = try_newest(spec, arguments, &mut drill, output);
    drill.took_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    if let Err(error) = &ended {
        drill.why = error.to_string();
    }
    let verdict = arguments.means.remembered(paths::DRILL_VERDICT);
    maintenance::remember_drill(&verdict, &drill)?;
    ended?;
    output.result(json!({ "drill": drill }));
    let LastDrill {
        backup,
        origin,
        why,
        ..
    } = &drill;
    if drill.passed {
        let text = format!(
            "{backup} from {origin} was restored and started: {} keys, revision {}, hash {}, as recorded when it was made (took {:.1} s)",
            drill.keys,
            drill.revision,
            drill.hash,
            began.elapsed().as_secs_f64()
        );
        output.log(StepStatus::Ok, PHASE, &text, json!({}));
        if let Some(second) = drill.second {
            let text = format!(
                "with the log archive, it was also brought to {}",
                moment::shown(second)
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

/// Fills in the result. An error counts as a failed test: a backup that cannot be tested cannot be relied on.
fn try_newest(
    spec: &Spec,
    arguments: &DrillArguments,
    drill: &mut LastDrill,
    output: &Output,
) -> Result<(), MaintenanceError> {
    let folder = arguments.place.folder(spec);
    let here = maintenance::list(folder)?;
    let newest = here.iter().rev().find_map(|backup| backup.verified_meta());
    let remote = spec.backup.remote.as_ref().filter(|_| !arguments.local);
    let readable = remote.filter(|remote| may_read(remote, output));
    let deadline = Deadline::within(spec.drill.timeout.as_duration());
    let (scratch, snapshot, meta) = match readable {
        Some(remote) => {
            let remote = RemoteBackups::open(remote, output.bar(PHASE))?;
            drill.origin = remote.shown();
            // If this host's cluster is known, never use another cluster's backup.
            let member = maintenance::connect(&Address::local(spec));
            let running = member.and_then(|mut member| member.position()).ok();
            let running = running.map(|it| it.filed_under());
            let mut there = remote.list(
                running
                    .as_deref()
                    .or(newest.map(Meta::filed_under).as_deref()),
            )?;
            // Just after a restore, the present incarnation has no backup yet.
            if let Some(newest) = newest.filter(|_| !there.iter().any(|backup| backup.verified)) {
                there = remote.list(Some(&newest.filed_under()))?;
            }
            let Some(backup) = there.iter().rev().find(|backup| backup.verified) else {
                return Err(MaintenanceError::NoBackup(remote.shown()));
            };
            drill.backup.clone_from(&backup.name);
            let scratch = Scratch::make(folder.join(SCRATCH), room_for(backup))?;
            let snapshot = scratch.path().join("snapshot.db");
            let meta = remote.fetch(backup, &snapshot, deadline)?;
            (scratch, snapshot, meta)
        }
        None => {
            "this host".clone_into(&mut drill.origin);
            let Some(meta) = newest else {
                return Err(MaintenanceError::NoBackup(folder.display().to_string()));
            };
            drill.backup.clone_from(&meta.name);
            let room = ByteSize::from_bytes(meta.size).plus(SPARE_ROOM);
            let scratch = Scratch::make(folder.join(SCRATCH), room)?;
            let snapshot = folder.join(&meta.name).join("snapshot.db");
            (scratch, snapshot, meta.clone())
        }
    };
    let tool = arguments.means.tool();
    let bar = output.bar(PHASE);
    bar.say(&format!(
        "restoring and starting {} in a test member",
        meta.name
    ));
    match maintenance::drill(&scratch, &snapshot, &meta, &tool, deadline)? {
        Ok(held) => {
            drill.passed = true;
            drill.revision = held.revision;
            drill.keys = held.keys;
            drill.hash = held.key_hash.hash;
            if spec.backup.archive.enabled && may_read_archive(spec) {
                drop(scratch);
                match try_a_second(spec, arguments, &meta, deadline, output)? {
                    Ok(second) => drill.second = second,
                    Err(why) => {
                        drill.passed = false;
                        drill.why = format!("with the log archive, {why}");
                    }
                }
            }
        }
        Err(why) => drill.why = why,
    }
    Ok(())
}

/// Restores a random restorable second of the backup's cluster, and compares the result with the running member's
/// history, unless that is compacted. The inner result is the verdict: the second, or `None` if the archive has only
/// just started.
fn try_a_second(
    spec: &Spec,
    arguments: &DrillArguments,
    meta: &Meta,
    deadline: Deadline,
    output: &Output,
) -> Result<Result<Option<u64>, String>, MaintenanceError> {
    let directories = (arguments.place.folder(spec), spec.data_dir.as_path());
    let recovery = Recovery::open(spec, directories, &arguments.means, output)?;
    let id = meta.filed_under();
    let incarnation = recovery.repository.incarnation(&id)?;
    let spans = incarnation.spans();
    let is_overdue = clock::unix_seconds()
        > meta.unix_seconds()
            + ARCHIVE_DELAY_MAX
            + spec.backup.archive.interval.as_duration().as_secs();
    if is_overdue
        && spans
            .last()
            .is_none_or(|span| *span.end() < meta.usable_from())
    {
        return Ok(Err("no time after this backup can be restored".to_owned()));
    }
    let count: u64 = spans.iter().map(|span| span.end() - span.start() + 1).sum();
    let random = getrandom::u64().unwrap_or_default() % count.max(1);
    let second = spans.into_iter().flatten().nth(random as usize);
    let Some((second, route)) = second.and_then(|it| Some((it, incarnation.route(it)?))) else {
        return Ok(Ok(None));
    };
    let restored = match recovery.replay(&route, Target::Second(second), deadline) {
        Err(error @ (MaintenanceError::Tool(_) | MaintenanceError::Refused(_))) => {
            return Ok(Err(error.to_string()));
        }
        other => other?,
    };
    if recovery.host.running != Some(id) {
        return Ok(Ok(Some(second)));
    }
    let found = arguments
        .means
        .tool()
        .key_hash(&restored.snapshot, None, deadline.remaining())?;
    let revision = i64::try_from(restored.replayed.revision).unwrap_or(i64::MAX);
    let mut client = maintenance::connect(&Address::local(spec))?;
    Ok(match client.hash_kv(revision, deadline.remaining()) {
        Ok((hash, compacted)) if compacted == found.compact_revision && hash != found.hash => {
            Err(format!(
                "the hash at revision {revision} is {}, but the member has {hash}",
                found.hash
            ))
        }
        // A later compaction makes the hashes incomparable.
        _ => Ok(Some(second)),
    })
}

/// Without the private key, this host cannot read what it has encrypted.
fn may_read_archive(spec: &Spec) -> bool {
    let remote = spec.backup.remote.as_ref();
    remote.is_none_or(|remote| remote.encrypt_to.is_empty() || remote.identity.is_some())
}

/// Without the private key, this host cannot test encrypted backups.
fn may_read(remote: &Remote, output: &Output) -> bool {
    let may = remote.encrypt_to.is_empty() || remote.identity.is_some();
    if !may {
        let text = "backups in the remote are encrypted, and this host has no backup.remote.identity: testing the local copy instead";
        output.log(StepStatus::Skipped, PHASE, text, json!({}));
    }
    may
}

/// Space for the download, the decrypted snapshot, and the restored data.
fn room_for(backup: &RemoteInfo) -> ByteSize {
    ByteSize::from_bytes(backup.size.saturating_mul(3)).plus(SPARE_ROOM)
}
