//! `provision backup verify`: reads and opens backups completely.

use clap::Args;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use super::common::PHASE;
use crate::backup::catalog::ScratchDir;
use crate::backup::catalog::locations::{BackupDirArguments, remote_of};
use crate::backup::stored::snapshot::{self, VerifiedBackup};
use crate::backup::stored::store::StoreError;
use crate::backup::stored::{BackupError, BackupInfo, RemoteBackupInfo, RemoteBackups};
use crate::clock::Deadline;
use crate::command::{CommandError, Failure, Hint, shell_command};
use crate::config::{ByteSize, Spec};
use crate::exit_code::Exit;
use crate::host::maintenance::lock::{LockAttempt, try_lock_maintenance};
use crate::host::maintenance::report::deferred;
use crate::invocation::arguments::TestPaths;
use crate::output::{Output, StepStatus};

#[derive(Debug, Args)]
pub(crate) struct VerifyArguments {
    /// Names as printed by `provision backup list`; defaults to the newest
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Verify all backups
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// Verify the backups in backup.remote: fetch and open each
    #[arg(long)]
    remote: bool,
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    #[command(flatten)]
    test_paths: TestPaths,
}

/// The outcome of reading backups completely.
#[derive(Serialize, JsonSchema)]
pub(crate) struct VerifiedBackups {
    /// The number of intact backups.
    verified: usize,
    /// The names of the damaged backups.
    damaged: Vec<String>,
    /// The names of the backups that could not be read, and may be intact.
    unreadable: Vec<String>,
}

pub(super) fn run(spec: &Spec, arguments: &VerifyArguments, output: &Output) -> Result<Exit, CommandError> {
    let LockAttempt::Acquired(_lock) = try_lock_maintenance(&arguments.test_paths.state_dir, true)? else {
        return Ok(deferred(PHASE, output));
    };
    let local = arguments.backup_dir.backups(spec, &arguments.test_paths);
    let dir = local.dir;
    let deadline = Deadline::within(spec.backup.timeout.as_duration());
    let tool = arguments.test_paths.tool();
    let results = if arguments.remote {
        let remote = RemoteBackups::open(remote_of(spec)?, output.bar(PHASE))?;
        let mut available = remote.list(None)?;
        if arguments.names.is_empty() {
            // Another host may be uploading a backup.
            available.retain(|backup| backup.is_complete);
            let own = local
                .newest_store()?
                .filter(|own| available.iter().any(|it| it.directory == *own));
            available.retain(|backup| arguments.all || own.as_ref().is_none_or(|own| backup.directory == *own));
        }
        let location = remote.display_url();
        let chosen = select_backups(arguments, &available, |it| &it.name, &location)?;
        let verify_one = |backup: &RemoteBackupInfo| {
            // The encrypted and the decrypted copy exist at the same time, so twice the backup's size is needed.
            let space_needed = ByteSize::from_bytes(backup.size.saturating_mul(2));
            let scratch = ScratchDir::for_job(local, space_needed)?;
            remote.verify(backup, &scratch.path().join("snapshot.db"), &tool, deadline)
        };
        chosen
            .into_iter()
            .map(|one| (one.name.clone(), verify_one(one)))
            .collect::<Vec<_>>()
    } else {
        // The operator may name the backup of any host.
        let available: Vec<BackupInfo> = if arguments.names.is_empty() {
            local.relied_on()?
        } else {
            snapshot::list(dir)?
        };
        let location = dir.display().to_string();
        let chosen = select_backups(arguments, &available, |it| &it.name, &location)?;
        let bar = output.bar(PHASE);
        let verify_one = |name: &str| {
            bar.message(&format!("verifying {name}"));
            snapshot::verify(dir, name, &tool, deadline)
        };
        chosen
            .into_iter()
            .map(|one| (one.name.clone(), verify_one(&one.name)))
            .collect()
    };
    report_verification(results, output)
}

/// Selects the named backups. Without names, selects either all backups or the newest one.
fn select_backups<'a, B>(
    arguments: &VerifyArguments,
    available: &'a [B],
    name: impl Fn(&B) -> &String,
    location: &str,
) -> Result<Vec<&'a B>, CommandError> {
    if arguments.all {
        return Ok(available.iter().collect());
    }
    if arguments.names.is_empty() {
        return Ok(available.last().into_iter().collect());
    }
    let find = |wanted: &String| {
        available.iter().find(|one| name(one) == wanted).ok_or_else(|| {
            CommandError::usage(format!("there is no backup {wanted:?} in {location}"))
                .hint(Hint::run("see", shell_command!["provision", "backup", "list"]))
        })
    };
    arguments.names.iter().map(find).collect()
}

fn report_verification(
    results: Vec<(String, Result<VerifiedBackup, BackupError>)>,
    output: &Output,
) -> Result<Exit, CommandError> {
    let (mut intact, mut damaged, mut unreadable) = (0, Vec::new(), Vec::new());
    for (name, verdict) in results {
        let (status, text) = match verdict {
            Ok(VerifiedBackup { meta, .. }) => {
                intact += 1;
                let text = format!(
                    "{name} is intact, revision {}, of cluster {}",
                    meta.revision,
                    meta.storage_prefix()
                );
                (StepStatus::Ok, text)
            }
            Err(error @ BackupError::Damaged { .. }) => {
                damaged.push(name.clone());
                (StepStatus::Failed, error.with_advice())
            }
            Err(error @ (BackupError::Unreadable { .. } | BackupError::Remote(StoreError::Refused { .. }))) => {
                unreadable.push(name.clone());
                (StepStatus::Failed, error.with_advice())
            }
            Err(error) => return Err(error.into()),
        };
        output.log(status, PHASE, &text, json!({ "name": name }));
    }
    output.result(VerifiedBackups {
        verified: intact,
        damaged: damaged.clone(),
        unreadable: unreadable.clone(),
    });
    if damaged.is_empty() && !unreadable.is_empty() {
        return Err(CommandError::failed(format!(
            "could not read {}",
            unreadable.join(", ")
        )));
    }
    Ok(if damaged.is_empty() {
        Exit::Done
    } else {
        Exit::VerificationFailed
    })
}
