//! `provision backup`: saves, lists, verifies and prunes snapshots of the database, and tests that one can be
//! restored.

pub(crate) mod archiver;
pub(crate) mod drill;
pub(crate) mod history;
pub(crate) mod list;
pub(crate) mod point_in_time;
pub(crate) mod restore;
pub(crate) mod undo;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::json;

use super::CommandError;
use super::defrag::record_run;
use super::shared::maintenance_lock::{
    LockAttempt, MAINTENANCE_BUSY, try_lock_maintenance, wait_for_maintenance_lock,
};
use super::shared::prepare::{Configuration, WhenMissing, configuration};
use crate::clock::{self, Deadline};
use crate::commands::shared::arguments::GlobalArguments;
use crate::exit_code::Exit;
use crate::host::{ServerTool, chown_like, file_error};
use crate::maintenance::catalog::{self, BackupRepository};
use crate::maintenance::{
    self, BackupInfo, BackupMeta, BackupOptions, CreatedBackup, MaintenanceError, RemoteBackupInfo,
    RemoteBackups, ScratchDir, SnapshotSource,
};
use crate::member::MemberAddress;
use crate::output::{Output, StepStatus};
use crate::paths;
use crate::spec::{ByteSize, HttpUrl, Remote, Spec};
use crate::store::StoreError;
use list::pluralize;

/// The name of the log lines in the journal.
const PHASE: &str = "backup";
/// Scratch directory inside the backup directory, which has enough space and is writable by the unit.
pub(super) const SCRATCH: &str = "trial.scratch";

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Save a snapshot, from a follower if there is one. It is verified with the server's own tool before it counts
    /// as a backup
    Create(CreateArguments),
    /// List the backups, oldest first, and the times that can be restored
    List(list::ListArguments),
    /// Read and open backups completely; a damaged one no longer counts
    Verify(VerifyArguments),
    /// Remove the backups that the configured retention does not keep; never the last verified one, and never after a
    /// failed backup
    Prune(PruneArguments),
    /// Restore the newest backup into a test member on loopback, compare the content, and record the result
    Drill(drill::DrillArguments),
    /// Show the changes of a key in the log archive, newest first, including compacted ones
    History(history::HistoryArguments),
    /// Revert keys of the running cluster to their values at a given time, using the log archive
    Undo(undo::UndoArguments),
    /// Continuously store the cluster's log next to the backups; run by holdfast-archive.service
    Archive(archiver::ArchiveArguments),
}

#[derive(Debug, Args)]
pub(crate) struct CreateArguments {
    #[command(flatten)]
    place: BackupDirArguments,
    /// The client URL of the member to save; defaults to the first one in the configuration, or to a follower if that
    /// member is the leader
    #[arg(long, value_name = "URL")]
    endpoint: Option<HttpUrl>,
    /// Keep the backup on this host only, even if backup.remote is set
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    means: TestPaths,
}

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
    place: BackupDirArguments,
    #[command(flatten)]
    means: TestPaths,
}

#[derive(Debug, Args)]
pub(crate) struct PruneArguments {
    #[command(flatten)]
    place: BackupDirArguments,
    /// Print what would be removed, and remove nothing
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// Do not prune backup.remote
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    means: TestPaths,
}

#[derive(Debug, Args)]
pub(crate) struct BackupDirArguments {
    /// The backup directory; defaults to backup.dir
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// Paths that tests replace.
#[derive(Debug, Args)]
pub(crate) struct TestPaths {
    /// Directory of the lock and of the recorded state
    #[arg(long, value_name = "DIR", default_value = paths::MAINTENANCE_DIR, hide = true)]
    pub(super) state_dir: PathBuf,
    /// The server's binary, which contains the tools
    #[arg(long, value_name = "FILE", default_value = paths::SERVER_BINARY, hide = true)]
    pub(super) server: PathBuf,
}

impl BackupDirArguments {
    pub(super) fn dir<'a>(&'a self, spec: &'a Spec) -> &'a Path {
        self.dir.as_deref().unwrap_or(spec.backup.dir.as_path())
    }
}

impl TestPaths {
    pub(super) fn tool(&self) -> ServerTool {
        ServerTool::new(&self.server)
    }

    /// The file in the state directory that corresponds to `path` on a host.
    pub(super) fn state_file(&self, path: &str) -> PathBuf {
        self.state_dir
            .join(Path::new(path).file_name().unwrap_or_default())
    }
}

pub(crate) fn run(
    global: &GlobalArguments,
    command: &BackupCommand,
    output: &Output,
) -> Result<Exit, CommandError> {
    let configuration = configuration(global, WhenMissing::Defaults)?;
    let spec = &configuration.spec;
    match command {
        BackupCommand::Create(arguments) => {
            let result = create(&configuration, arguments, output);
            let state = &arguments.means.state_dir;
            record_run(state, paths::BACKUP_RUNS, &result, output);
            result
        }
        BackupCommand::List(arguments) => list::run(spec, arguments, output),
        BackupCommand::Undo(arguments) => undo::run(spec, arguments, output),
        BackupCommand::Verify(arguments) => verify(spec, arguments, output),
        BackupCommand::Prune(arguments) => prune(spec, arguments, output),
        BackupCommand::Drill(arguments) => drill::run(spec, arguments, output),
        BackupCommand::History(arguments) => history::run(spec, arguments, output),
        BackupCommand::Archive(arguments) => {
            archiver::run(global, &configuration, arguments, output)
        }
    }
}

/// Makes a local backup through the member at `endpoint`, before a command changes the cluster. `server` is the binary
/// that verifies it.
pub(super) fn before_change(
    global: &GlobalArguments,
    endpoint: &MemberAddress,
    server: &Path,
    output: &Output,
) -> Result<(), CommandError> {
    let configuration = configuration(global, WhenMissing::Refuse)?;
    // A host that is not a member yet has neither directory.
    let dirs = [
        configuration.spec.backup.dir.as_path(),
        Path::new(paths::MAINTENANCE_DIR),
    ];
    for dir in dirs {
        std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
    }
    let arguments = CreateArguments {
        place: BackupDirArguments { dir: None },
        endpoint: None,
        local: true,
        means: TestPaths {
            state_dir: paths::MAINTENANCE_DIR.into(),
            server: server.to_owned(),
        },
    };
    let timeout = configuration.spec.backup.timeout.as_duration();
    let _lock = wait_for_maintenance_lock(&arguments.means.state_dir, timeout, output)?;
    save(&configuration, &arguments, endpoint, output)?;
    Ok(())
}

/// Makes the base backup of a log archive.
pub(super) fn base_for_archive(
    configuration: &Configuration,
    place: &BackupDirArguments,
    means: &TestPaths,
    output: &Output,
) -> Result<(), CommandError> {
    let arguments = CreateArguments {
        place: BackupDirArguments {
            dir: place.dir.clone(),
        },
        // A follower may not have the entry after which the archive begins.
        endpoint: Some(configuration.spec.local_client()),
        local: false,
        means: TestPaths {
            state_dir: means.state_dir.clone(),
            server: means.server.clone(),
        },
    };
    let spec = &configuration.spec;
    let timeout = spec.backup.timeout.as_duration();
    let _lock = wait_for_maintenance_lock(&means.state_dir, timeout, output)?;
    save(
        configuration,
        &arguments,
        &MemberAddress::local(spec),
        output,
    )?;
    Ok(())
}

/// Changes the owner of files that [`before_change`] made before the service account existed to the owner of their
/// directory, so that the timers can use them.
pub(super) fn fix_ownership(spec: &Spec) -> Result<(), MaintenanceError> {
    // The directory may also contain unrelated files.
    let dir = spec.backup.dir.as_path();
    for backup in maintenance::list(dir)? {
        chown_like(&dir.join(backup.name), dir)?;
    }
    let dir = Path::new(paths::MAINTENANCE_DIR);
    let entries = std::fs::read_dir(dir).map_err(file_error("read", dir.display()))?;
    for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
        chown_like(&path, dir)?;
    }
    Ok(())
}

fn create(
    configuration: &Configuration,
    arguments: &CreateArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let LockAttempt::Acquired(_lock) = try_lock_maintenance(&arguments.means.state_dir, true)?
    else {
        return Ok(deferred(PHASE, output));
    };
    let endpoint = MemberAddress::local(&configuration.spec);
    let result = save(configuration, arguments, &endpoint, output)?;
    output.result(result);
    Ok(Exit::Done)
}

/// Saves a backup and returns the JSON result. Without `--endpoint`, saves from the member at `endpoint` or from one of
/// its followers.
fn save(
    configuration: &Configuration,
    arguments: &CreateArguments,
    endpoint: &MemberAddress,
    output: &Output,
) -> Result<serde_json::Value, CommandError> {
    let spec = &configuration.spec;
    let SnapshotSource {
        mut client,
        address,
        why,
    } = match &arguments.endpoint {
        Some(url) => {
            let address = MemberAddress::new(spec, url.clone());
            SnapshotSource {
                client: maintenance::connect(&address)?,
                address,
                why: "as requested",
            }
        }
        None => maintenance::choose_source(spec, endpoint)?,
    };
    let bar = output.bar(PHASE);
    let backup_job = BackupOptions {
        dir: arguments.place.dir(spec),
        tool: &arguments.means.tool(),
        config: &configuration.text,
        incarnations: &catalog::recorded_incarnations(&arguments.means.state_dir),
        deadline: Deadline::within(spec.backup.timeout.as_duration()),
        bar: &bar,
    };
    if let Err(error) = ScratchDir::clear(&backup_job.dir.join(SCRATCH)) {
        output.progress(&format!(
            "Files of an earlier test could not be removed: {error}"
        ));
    }
    let created = match maintenance::create(&mut client, &backup_job) {
        // The previous run may have stopped after its backup, before it removed older ones.
        Err(error @ MaintenanceError::InsufficientSpace { .. }) => {
            match remove_old(backup_job.dir, spec, output)? {
                0 => return Err(error.into()),
                _ => maintenance::create(&mut client, &backup_job)?,
            }
        }
        created => created?,
    };
    let CreatedBackup {
        path,
        meta,
        elapsed: took,
    } = created;
    bar.clear();
    let text = format!(
        "saved {} from {address}: {why} ({}, revision {}, verified, took {:.3} s)",
        path.display(),
        ByteSize::from_bytes(meta.size).rounded(),
        meta.revision,
        took.as_secs_f64()
    );
    output.log(
        StepStatus::Changed,
        PHASE,
        &text,
        json!({ "path": path, "size": meta.size, "from": address.to_string() }),
    );
    let remote = spec.backup.remote.as_ref().filter(|_| !arguments.local);
    let uploaded = remote.map(|remote| upload(remote, &path, &meta, backup_job.deadline, output));
    if let Some(Err(_)) = &uploaded {
        // The local backup counts anyway. Prune, so that local backups do not fill the disk while the remote is
        // unavailable.
        remove_old(backup_job.dir, spec, output)?;
    }
    let uploaded = uploaded.transpose()?;
    Ok(json!({ "path": path, "backup": meta, "remote": uploaded }))
}

/// Removes the backups that the retention does not keep, and returns their number.
fn remove_old(dir: &Path, spec: &Spec, output: &Output) -> Result<usize, MaintenanceError> {
    let needed = needed_by_archive(spec, dir, None, output)?;
    let removed = maintenance::prune(dir, spec.backup.retention, &needed, false)?;
    for name in &removed {
        let text = format!("removed {name}");
        output.log(StepStatus::Changed, PHASE, &text, json!({ "name": name }));
    }
    Ok(removed.len())
}

/// The backups that the log archive needs for its retention period: the remote ones of cluster `in_remote`, or else the
/// local ones.
fn needed_by_archive(
    spec: &Spec,
    dir: &Path,
    in_remote: Option<&str>,
    output: &Output,
) -> Result<BTreeSet<String>, MaintenanceError> {
    let mut needed = BTreeSet::new();
    if !spec.backup.archive.enabled || in_remote.is_some() != spec.backup.remote.is_some() {
        return Ok(needed);
    }
    let keep = spec.backup.archive.keep.as_duration().as_secs();
    let repository = BackupRepository::open(&spec.backup, dir, output.bar(PHASE))?;
    let ids = match in_remote {
        Some(id) => BTreeSet::from([id.to_owned()]),
        None => repository.ids()?,
    };
    for id in ids {
        let mut incarnation = repository.incarnation(&id)?;
        incarnation
            .bases
            .retain(|base| base.remote.is_some() == in_remote.is_some());
        needed.extend(incarnation.needed_backups(clock::unix_seconds().saturating_sub(keep)));
    }
    Ok(needed)
}

fn upload(
    remote: &Remote,
    path: &Path,
    meta: &BackupMeta,
    deadline: Deadline,
    output: &Output,
) -> Result<String, CommandError> {
    let start_time = clock::now();
    let backups = RemoteBackups::open(remote, output.bar(PHASE))?;
    let stored = backups.upload(path, meta, deadline)?;
    let location = format!(
        "{}{}/{}",
        backups.display_url(),
        meta.storage_key(),
        meta.name
    );
    let text = format!(
        "sent to {location} ({}{}, read back and compared, took {:.3} s)",
        ByteSize::from_bytes(stored.size).rounded(),
        if stored.encrypted { ", encrypted" } else { "" },
        start_time.elapsed().as_secs_f64()
    );
    output.log(
        StepStatus::Changed,
        PHASE,
        &text,
        json!({ "stored": stored }),
    );
    Ok(location)
}

pub(super) fn remote_of(spec: &Spec) -> Result<&Remote, CommandError> {
    spec.backup.remote.as_ref().ok_or_else(|| {
        CommandError::Usage("--remote needs backup.remote, which is not configured".to_owned())
    })
}

fn verify(spec: &Spec, arguments: &VerifyArguments, output: &Output) -> Result<Exit, CommandError> {
    let LockAttempt::Acquired(_lock) = try_lock_maintenance(&arguments.means.state_dir, true)?
    else {
        return Ok(deferred(PHASE, output));
    };
    let dir = arguments.place.dir(spec);
    let deadline = Deadline::within(spec.backup.timeout.as_duration());
    let tool = arguments.means.tool();
    let results = if arguments.remote {
        let remote = RemoteBackups::open(remote_of(spec)?, output.bar(PHASE))?;
        let available = remote.list(None)?;
        let chosen = select_backups(
            arguments,
            &available,
            |backup| &backup.name,
            &remote.display_url(),
        )?;
        let verify_one = |backup: &RemoteBackupInfo| {
            // The encrypted and the decrypted copy exist at the same time.
            let space_needed = ByteSize::from_bytes(backup.size.saturating_mul(2));
            let scratch = ScratchDir::create(dir.join(SCRATCH), space_needed)?;
            remote.verify(backup, &scratch.path().join("snapshot.db"), &tool, deadline)
        };
        let results = chosen
            .into_iter()
            .map(|one| (one.name.clone(), verify_one(one)));
        results.collect::<Vec<_>>()
    } else {
        let available = maintenance::list(dir)?;
        let shown = dir.display().to_string();
        let chosen = select_backups(
            arguments,
            &available,
            |backup: &BackupInfo| &backup.name,
            &shown,
        )?;
        let verify_one = |name: &str| maintenance::verify(dir, name, &tool, deadline);
        let results = chosen
            .into_iter()
            .map(|one| (one.name.clone(), verify_one(&one.name)));
        results.collect()
    };
    report_verification(results, output)
}

/// The named backups; otherwise all, or the newest.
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
        available
            .iter()
            .find(|one| name(one) == wanted)
            .ok_or_else(|| {
                CommandError::Usage(format!(
                    "there is no backup {wanted:?} in {location}; see: provision backup list"
                ))
            })
    };
    arguments.names.iter().map(find).collect()
}

fn report_verification(
    results: Vec<(String, Result<BackupMeta, MaintenanceError>)>,
    output: &Output,
) -> Result<Exit, CommandError> {
    let (mut intact, mut damaged) = (0, Vec::new());
    for (name, verdict) in results {
        let (status, text) = match verdict {
            Ok(meta) => {
                intact += 1;
                let text = format!("{name} is intact, revision {}", meta.revision);
                (StepStatus::Ok, text)
            }
            Err(error @ MaintenanceError::Damaged { .. }) => {
                damaged.push(name.clone());
                (StepStatus::Failed, error.to_string())
            }
            Err(error) => return Err(error.into()),
        };
        output.log(status, PHASE, &text, json!({ "name": name }));
    }
    output.result(json!({ "verified": intact, "damaged": damaged }));
    Ok(if damaged.is_empty() {
        Exit::Done
    } else {
        Exit::VerificationFailed
    })
}

fn prune(spec: &Spec, arguments: &PruneArguments, output: &Output) -> Result<Exit, CommandError> {
    let held = try_lock_maintenance(&arguments.means.state_dir, !arguments.plan)?;
    if matches!(held, LockAttempt::Busy) {
        return Ok(deferred(PHASE, output));
    }
    refuse_if_last_backup_failed(&arguments.means)?;
    let dir = arguments.place.dir(spec);
    let needed = needed_by_archive(spec, dir, None, output)?;
    let removed = maintenance::prune(dir, spec.backup.retention, &needed, arguments.plan)?;
    // Only the directory of this host's own cluster is pruned in the remote.
    let cluster = maintenance::cluster_of_newest(dir)?;
    let removed_remotely = match (&spec.backup.remote, cluster) {
        (Some(remote), Some(cluster)) if !arguments.local => {
            let remote = RemoteBackups::open(remote, output.bar(PHASE))?;
            let needed = needed_by_archive(spec, dir, Some(&cluster), output)?;
            // The listing shows that the credentials work.
            remote.list(Some(&cluster))?;
            match remote.prune(&cluster, spec.backup.retention, &needed, arguments.plan) {
                // A bucket may refuse deletes by design.
                Err(
                    error @ MaintenanceError::Remote(StoreError::Refused {
                        status: 400..500, ..
                    }),
                ) => {
                    let text = format!("old backups stay in the remote: {error}");
                    output.log(StepStatus::Warning, PHASE, &text, json!({}));
                    Vec::new()
                }
                removed => removed?,
            }
        }
        _ => Vec::new(),
    };
    let (status, word) = if arguments.plan {
        (StepStatus::Pending, "would remove")
    } else {
        (StepStatus::Changed, "removed")
    };
    let local_names = removed.iter().map(|name| (name, ""));
    let remote_names = removed_remotely
        .iter()
        .map(|name| (name, " from the remote"));
    for (name, location) in local_names.chain(remote_names) {
        let text = format!("{word} {name}{location}");
        output.log(status, PHASE, &text, json!({ "name": name }));
    }
    let kept = maintenance::list(dir)?.len();
    let kept = if arguments.plan {
        kept - removed.len()
    } else {
        kept
    };
    let text = format!("{word} {}, {kept} kept", pluralize(removed.len(), "backup"));
    let facts = json!({ "removed": removed.len(), "kept": kept });
    output.log(StepStatus::Ok, PHASE, &text, facts);
    output.result(
        json!({ "removed": removed, "removed_from_remote": removed_remotely, "kept": kept }),
    );
    Ok(Exit::Done)
}

/// Refuses to prune while backups are failing: no new ones would replace the old.
fn refuse_if_last_backup_failed(means: &TestPaths) -> Result<(), CommandError> {
    let runs = maintenance::last_runs(&means.state_file(paths::BACKUP_RUNS))?;
    match runs.and_then(|runs| runs.result) {
        Some(code) if code != Exit::Done.code() => {
            Err(MaintenanceError::Refused(format!(
                "the last backup failed (exit code {code}), so nothing is removed; first make a new one: provision backup create"
            ))
            .into())
        }
        _ => Ok(()),
    }
}

pub(super) fn deferred(phase: &str, output: &Output) -> Exit {
    output.log(StepStatus::Skipped, phase, MAINTENANCE_BUSY, json!({}));
    output.result(json!({ "deferred": MAINTENANCE_BUSY }));
    Exit::Deferred
}
