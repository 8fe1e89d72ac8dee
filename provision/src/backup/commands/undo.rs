//! `provision backup undo`: like `holdfast undo`, but also for points in time whose revisions have been compacted.

use std::path::Path;

use clap::Args;
use provision_base::text::shell_word;
use serde::Deserialize;

use crate::backup::catalog::ANCESTOR_FILE;
use crate::backup::catalog::locations::BackupDirArguments;
use crate::backup::reading::replay::{BackupSelection, Recovery, RestoreTarget, parse_time};
use crate::backup::stored::{BackupError, UnixTime, is_same_log};
use crate::client::{MemberAddress, MemberClient};
use crate::clock::Deadline;
use crate::command::{CommandError, Hint, rerun};
use crate::config::{ClusterId, Spec, StoragePrefix};
use crate::exit_code::Exit;
use crate::host::maintenance::lock::lock_maintenance_or_fail;
use crate::host::records::state_file;
use crate::invocation::arguments::TestPaths;
use crate::output::Output;

#[derive(Debug, Args)]
pub(crate) struct UndoArguments {
    /// The key
    #[arg(value_name = "KEY")]
    key: String,
    /// All keys that begin with KEY
    #[arg(long)]
    prefix: bool,
    /// The time to revert to: "10 minutes ago", 10m, or "2026-12-20 14:03:10 UTC"
    #[arg(long, value_name = "TIME")]
    to: String,
    /// Exclude keys with this prefix; may be repeated
    #[arg(long, value_name = "PREFIX")]
    exclude: Vec<String>,
    /// Only bring back the keys that are missing; keys that exist stay as they are
    #[arg(long)]
    only_deleted: bool,
    /// Also undo keys that had or have a lease
    #[arg(long)]
    include_leased: bool,
    /// Execute the plan that was made at this revision: keys that were written later are skipped
    #[arg(long, value_name = "N")]
    plan_revision: Option<u64>,
    /// Take the keys from this cluster's archive, as `provision backup list --remote` names it
    #[arg(long = "from-cluster", value_name = "ID")]
    cluster: Option<StoragePrefix>,
    /// Make the changes without asking
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    #[command(flatten)]
    test_paths: TestPaths,
}

pub(crate) fn run(spec: &Spec, arguments: &UndoArguments, output: &Output) -> Result<Exit, CommandError> {
    let second = parse_time("--to", &arguments.to)?;
    // Take the maintenance lock, because the restore drill (`provision backup drill`) uses the same scratch directory.
    let _lock = lock_maintenance_or_fail(&arguments.test_paths.state_dir)?;
    let recovery = Recovery::beside_server(spec, arguments.backup_dir.dir(spec), &arguments.test_paths, output)?;
    // Unlike a restore, an undo never falls back to the archive of another cluster.
    let own = recovery
        .host
        .running
        .ok_or_else(|| CommandError::refused(format!("no member responds at {}", spec.local_client())))?;
    let plan_revision = match (arguments.plan_revision, arguments.cluster) {
        (None, Some(former)) if !is_same_log(former, own) => Some(default_plan_revision(
            spec,
            &arguments.test_paths.state_dir,
            former,
            own,
            output,
        )?),
        (given, _) => given,
    };
    let lineage = recovery.repository.lineage(&recovery.host)?;
    let choice = BackupSelection {
        cluster: arguments
            .cluster
            .or(lineage.restore_plan(UnixTime(second)).is_none().then_some(own)),
        ..BackupSelection::default()
    };
    let deadline = Deadline::within(spec.backup.timeout.as_duration());
    let restored = recovery.restore(RestoreTarget::Second(second), choice, deadline)?;

    let mut flags = vec![
        format!("--snapshot-time={second}"),
        format!("--repeat-command={}", repeat_command(second)),
    ];
    let switches = [
        (arguments.prefix, "--prefix"),
        (arguments.only_deleted, "--only-deleted"),
        (arguments.include_leased, "--include-leased"),
        (arguments.yes, "--yes"),
        (output.is_json(), "--write-out=json"),
    ];
    flags.extend(switches.iter().filter(|it| it.0).map(|it| it.1.to_owned()));
    flags.extend(arguments.exclude.iter().map(|it| format!("--exclude={it}")));
    flags.extend(plan_revision.map(|it| format!("--plan-revision={it}")));
    let (tool, member) = (arguments.test_paths.tool(), MemberAddress::local(spec));
    let code = tool.undo(&member, &restored.snapshot, &flags, &arguments.key);
    Ok(match code.map_err(BackupError::Tool)? {
        Some(0) => Exit::Done,
        Some(2) => Exit::BadConfiguration,
        _ => Exit::Failed,
    })
}

/// The part of [`ANCESTOR_FILE`] that says where a recovered cluster began.
#[derive(Deserialize)]
struct RecoveredStart {
    origin: StoragePrefix,
    successor: ClusterId,
    first_revision: Option<u64>,
}

/// The revision at which `own` was made from `former`. A plan of that revision spares the writes since the recovery.
fn default_plan_revision(
    spec: &Spec,
    state: &Path,
    former: StoragePrefix,
    own: StoragePrefix,
    output: &Output,
) -> Result<u64, CommandError> {
    let present = MemberClient::status_at(&MemberAddress::local(spec))?.revision;
    let revert_all = rerun::with(["--plan-revision".to_owned(), present.to_string()]);

    let recorded = state_file::read::<RecoveredStart>(&state.join(ANCESTOR_FILE));
    let why = match recorded {
        Ok(Some(RecoveredStart {
            origin,
            successor,
            first_revision: Some(revision),
        })) if is_same_log(origin, former) && successor == own.cluster => {
            output.progress(&format!(
                "Keys that were written since the recovery, at revision {revision}, are skipped. To revert them too, \
                 or if that revision is compacted, run: {revert_all}"
            ));
            return Ok(revision);
        }
        Ok(_) => format!("this host has no record of a recovery from {former}"),
        Err(error) => error.to_string(),
    };
    let cause = format!("the keys of {former} may replace later writes of this cluster, because {why}");
    Err(CommandError::refused(cause)
        .hint(rerun::hint(
            "to skip the keys that were written since the recovery, give the revision that it has printed",
            &["--plan-revision", "REVISION"],
        ))
        .hint(Hint::run("to revert those keys too", revert_all)))
}

/// Builds the shell command that repeats the current invocation. The time is made absolute, and the flags that
/// `holdfast undo` appends are left out.
fn repeat_command(second: u64) -> String {
    let mut words = Vec::new();
    let mut given = std::env::args();
    while let Some(word) = given.next() {
        match word.split_once('=').map_or(word.as_str(), |(flag, _)| flag) {
            flag @ ("--to" | "--plan-revision") if flag == word => drop(given.next()),
            "--to" | "--plan-revision" | "--yes" => {}
            _ => words.push(shell_word(&word)),
        }
    }
    format!("{} --to {}", words.join(" "), timespec::format_utc(second))
}
