//! `provision restore`: replaces this member's data with a backup.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::common::remote_of;
use super::point_in_time::{BackupSelection, Recovery, RestoreTarget};
use crate::backup::commands::common::BackupDirArguments;
use crate::backup::local_member::{LocalMember, OwnUrls, ServiceArguments};
use crate::backup::{self, BackupError, MemberDirs, NewMember, ScratchDir, catalog, split_brain_check};
use crate::clock::Deadline;
use crate::command::CommandError;
use crate::command::confirm::confirm;
use crate::config::{ByteSize, Spec, cluster_id_from_flags};
use crate::exit_code::Exit;
use crate::host::arguments::{GlobalArguments, TestPaths};
use crate::host::maintenance::lock::lock_maintenance_or_fail;
use crate::host::prepare::{WhenMissing, configuration};
use crate::output::{Output, StepStatus};

/// The phase label of this command's log lines.
const PHASE: &str = "restore";
/// The default revision bump: a week at 1,500 writes per second, which is more revisions than any client can have seen
/// since the backup.
const BUMP_DEFAULT: u64 = 1_000_000_000;
/// Timeout for the restore. It is long enough to restore and check a database of the largest recommended size on a slow
/// disk.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

#[derive(Debug, Args)]
pub(crate) struct RestoreArguments {
    /// Name of the backup; defaults to the newest verified one
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Restore this snapshot file, whatever its origin, instead of a backup
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "remote"])]
    file: Option<PathBuf>,
    /// Restore from backup.remote
    #[arg(long)]
    remote: bool,
    /// Restore the state at the start of this second, using the log archive: "10 minutes ago", 10m, "2026-12-20
    /// 14:03:10 UTC", or "latest" for the end of the archive
    #[arg(long, value_name = "TIME", conflicts_with = "file")]
    at: Option<String>,
    /// Restore this cluster instead of this host's, as `provision backup list --remote` names it
    #[arg(long, value_name = "ID", conflicts_with = "file")]
    cluster: Option<String>,
    /// All members of the new cluster, the same on each of their hosts; defaults to this member alone
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// Raise the revision by this number, so that it is above any that a watching client has seen; 0 keeps the
    /// revision
    #[arg(long, value_name = "N", default_value_t = BUMP_DEFAULT)]
    bump_revision: u64,
    /// Print the plan and change nothing; the cluster may be running
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// The cluster's name (cluster.token), to confirm without a prompt
    #[arg(long, value_name = "NAME")]
    confirm: Option<String>,
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    #[command(flatten)]
    test_paths: TestPaths,
    #[command(flatten)]
    service: ServiceArguments,
}

/// A verified snapshot.
struct SelectedSnapshot {
    snapshot: PathBuf,
    description: String,
    /// Part of the new cluster's token: the same on all hosts that restore the same backup.
    token_suffix: String,
    revision: u64,
    /// The incarnation that the backup belongs to; `None` for `--file`.
    origin: Option<String>,
    /// The scratch directory that holds the snapshot, if it was fetched.
    _scratch: Option<ScratchDir>,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &RestoreArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    if let (Some(at), Some(_)) = (&arguments.at, &arguments.initial_cluster) {
        refuse_relative(at)?;
    }
    let member = LocalMember::new(&spec, &arguments.service)?;
    let _host = if arguments.plan { None } else { member.lock(global)? };
    let running = member.describe_if_has_leader().map(|description| {
        BackupError::Refused(format!(
            "the server answers at {} ({description}), and a restore would replace its data. To restore anyway, first run on all hosts of the cluster: systemctl disable --now holdfast.service",
            spec.local_client()
        ))
    });
    let running = match running {
        Some(refusal) if !arguments.plan => return Err(refusal.into()),
        running => running,
    };
    let _lock = lock_maintenance_or_fail(&arguments.test_paths.state_dir)?;
    let deadline = Deadline::within(RESTORE_TIMEOUT);
    let selected = select_snapshot(&spec, arguments, &member, deadline, output)?;
    let own = OwnUrls::from_spec(&spec)?;
    let initial_cluster = arguments
        .initial_cluster
        .clone()
        .unwrap_or_else(|| own.initial_cluster());
    let token = format!("{}-{}", spec.token.as_str(), selected.token_suffix);
    let alone = initial_cluster
        .split(',')
        .all(|entry| entry.split_once('=').is_some_and(|(name, _)| name == own.name));
    let mut peers = member
        .known_peers(&arguments.test_paths.tool())
        // Unreadable data may be the reason for the restore, so on an error fall back to the peers in the
        // configuration.
        .unwrap_or_else(|_| spec.cluster.listed().iter().map(|it| it.peer.to_string()).collect());
    let listed = initial_cluster.split(',').filter_map(|entry| entry.split_once('='));
    peers.extend(listed.map(|(_, peer)| peer.to_owned()));
    let is_other = |peer: &String| !own.advertised.split(',').any(|own| own == peer);
    let had_others = peers.iter().any(is_other);
    let new = split_brain_check::NewCluster {
        id: cluster_id_from_flags(&initial_cluster, &token),
        own: &own.advertised,
    };
    let allowed = match running {
        Some(refusal) => Err(refusal.into()),
        None => split_brain_check::refuse_if_cluster_is_running(&spec, peers, Some(&new), output),
    };
    let obstacle = match allowed {
        Err(refusal) if !arguments.plan => return Err(refusal),
        allowed => allowed.err().map(|refusal| refusal.to_string()),
    };
    show_plan(&spec, arguments, &member, &selected, &initial_cluster, output);
    if arguments.plan {
        if let Some(obstacle) = &obstacle {
            let text = format!("this would be refused now: {obstacle}");
            output.log(StepStatus::Warning, PHASE, &text, json!({}));
        }
        output.result(json!({ "backup": selected.description, "revision": selected.revision, "obstacle": obstacle }));
        return Ok(Exit::ChangesPending);
    }

    let given = arguments.confirm.as_deref();
    confirm(spec.token.as_str(), given, "the restore", output)?;

    member.stop()?;
    record_lineage(&spec, arguments, &member, &selected, output);
    let dirs = MemberDirs {
        data: member.data_dir(),
        wal: member.wal_dir(),
    };
    let new = NewMember {
        name: &own.name,
        initial_cluster: &initial_cluster,
        advertised: &own.advertised,
        token: &token,
        bump: (arguments.bump_revision > 0).then_some(arguments.bump_revision),
    };
    let tool = arguments.test_paths.tool();
    let bar = output.bar(PHASE);
    bar.message("restoring the backup");
    let replaced = backup::restore_from_backup(dirs, &selected.snapshot, &new, &tool, deadline)?;
    bar.clear();
    let text = format!(
        "{} is restored: {} keys, revision {}",
        selected.description, replaced.keys, replaced.revision
    );
    let facts = json!({ "revision": replaced.revision });
    output.log(StepStatus::Changed, PHASE, &text, facts);
    for kept in &replaced.kept {
        let text = format!("the previous data is kept in {}", kept.display());
        output.log(StepStatus::Ok, PHASE, &text, json!({ "kept": kept }));
    }
    member.start(alone)?;
    let next = match (alone, member.has_service()) {
        (true, true) => "The member is running. Restart the clients that watch; then: provision backup create",
        (true, false) => "Start the server, then restart the clients that watch; then: provision backup create",
        (false, _) => {
            "Run the same command on the other hosts, with the same backup and --initial-cluster; the cluster is available once a majority of them have started. To see whether it is: provision members"
        }
    };
    output.progress(next);
    if alone && had_others {
        output.progress("Do not start any other member with its old data: they would form a second cluster. On each of the other hosts, first: systemctl disable --now holdfast.service, then provision replace NAME");
    }
    output.result(json!({
        "backup": selected.description,
        "revision": replaced.revision,
        "keys": replaced.keys,
        "kept": replaced.kept,
        "token": token,
    }));
    Ok(Exit::Done)
}

/// Refuses a relative time. Each host would resolve it to a different timestamp, and members restored to different
/// times do not form one cluster.
fn refuse_relative(at: &str) -> Result<(), CommandError> {
    let now = crate::clock::unix_seconds();
    match (timespec::parse(at, now), timespec::parse(at, now + 1)) {
        (Ok(second), Ok(later)) if second != later => Err(CommandError::Usage(format!(
            "--at {at} resolves to a different time on each host; with --initial-cluster, use on all of them: --at {}",
            timespec::format_utc(second)
        ))),
        _ => Ok(()),
    }
}

fn show_plan(
    spec: &Spec,
    arguments: &RestoreArguments,
    member: &LocalMember<'_>,
    selected: &SelectedSnapshot,
    initial_cluster: &str,
    output: &Output,
) {
    let data = member.data_dir().display();
    let mut steps = vec![format!(
        "restore {} (revision {}, opened and hashed)",
        selected.description, selected.revision
    )];
    if member.is_active() {
        steps.push("stop holdfast.service".to_owned());
    }
    steps.push(format!(
        "create a member of a new cluster from it, next to the data in {data}: {initial_cluster}"
    ));
    steps.push(match arguments.bump_revision {
        0 => "keep the revision: clients that have seen later revisions will miss changes".to_owned(),
        bump => format!(
            "raise the revision by {bump} and mark all earlier ones as compacted, so that clients that have seen later revisions start over"
        ),
    });
    steps.push(format!(
        "switch to the new data in one step; the present content of {data} is kept there under another name"
    ));
    if member.has_service() {
        steps.push(format!("start holdfast.service, serving {}", spec.local_client()));
    }
    for step in steps {
        output.log(StepStatus::Pending, PHASE, &step, json!({}));
    }
}

fn select_snapshot(
    spec: &Spec,
    arguments: &RestoreArguments,
    member: &LocalMember<'_>,
    deadline: Deadline,
    output: &Output,
) -> Result<SelectedSnapshot, CommandError> {
    let tool = arguments.test_paths.tool();
    if let Some(file) = &arguments.file {
        let meta = tool.snapshot_status(file, deadline.remaining());
        let status = meta.map_err(BackupError::Tool)?;
        return Ok(SelectedSnapshot {
            snapshot: file.clone(),
            description: file.display().to_string(),
            token_suffix: format!("{:08x}", status.hash),
            revision: status.revision,
            origin: None,
            _scratch: None,
        });
    }
    let dir = arguments.backup_dir.dir(spec);
    if arguments.remote {
        remote_of(spec)?;
    }
    if arguments.remote || arguments.at.is_some() || arguments.cluster.is_some() {
        let target = arguments
            .at
            .as_ref()
            .map(|at| RestoreTarget::parse("--at", at))
            .transpose()?;
        let recovery = Recovery::open(spec, dir, member.data_dir(), &arguments.test_paths, output)?;
        let selection = BackupSelection {
            backup: arguments.name.as_deref(),
            cluster: arguments.cluster.as_deref(),
            is_remote_only: arguments.remote,
        };
        return match target {
            Some(target) => at_time(&recovery, target, selection, deadline),
            None => newest(&recovery, selection, deadline),
        };
    }
    let backups = backup::list(dir)?;
    let found = backups.iter().rev().find(|backup| match &arguments.name {
        Some(name) => backup.name == *name,
        None => backup.verified,
    });
    let Some(backup) = found else {
        return Err(match &arguments.name {
            Some(name) => CommandError::Usage(format!(
                "there is no backup {name:?} in {}; see: provision backup list",
                dir.display()
            )),
            None if spec.backup.remote.is_some() => {
                let location = format!("{} (--remote restores from the bucket)", dir.display());
                BackupError::NoBackup(location).into()
            }
            None => BackupError::NoBackup(dir.display().to_string()).into(),
        });
    };
    let bar = output.bar(PHASE);
    bar.message(&format!(
        "verifying {} ({})",
        backup.name,
        ByteSize::from_bytes(backup.size).rounded()
    ));
    let meta = backup::verify(dir, &backup.name, &tool, deadline)?;
    let host = catalog::HostIdentity::new(None, member.data_dir(), &arguments.test_paths.state_dir);
    if host
        .incarnation
        .is_some_and(|own| meta.incarnation != Some(format!("{own:016x}")))
    {
        let text = format!(
            "{} belongs to cluster {}, not to the member's present incarnation; see: provision backup list, also with --remote",
            backup.name,
            meta.storage_key()
        );
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
    }
    Ok(SelectedSnapshot {
        snapshot: dir.join(&backup.name).join("snapshot.db"),
        description: backup.name.clone(),
        token_suffix: format!("{:08x}", meta.content_hash),
        revision: meta.revision,
        origin: Some(meta.storage_key()),
        _scratch: None,
    })
}

/// Replays the log archive onto the last backup before the target time.
fn at_time(
    recovery: &Recovery<'_>,
    target: RestoreTarget,
    selection: BackupSelection<'_>,
    deadline: Deadline,
) -> Result<SelectedSnapshot, CommandError> {
    let restored = recovery.restore(target, selection, deadline)?;
    let (origin, replayed) = (restored.base.storage_key(), restored.replayed);
    let end = match (target, replayed.last) {
        (RestoreTarget::Second(second), _) => format!("up to {}", timespec::format_utc(second)),
        (RestoreTarget::Latest, Some(last)) => {
            format!("the last from {}", timespec::format_utc(last))
        }
        (RestoreTarget::Latest, None) => "which has no later changes".to_owned(),
    };
    Ok(SelectedSnapshot {
        snapshot: restored.snapshot,
        description: format!(
            "{} of cluster {origin} and {} of the log, {end}",
            restored.base.name,
            if replayed.entries == 1 {
                "1 entry".to_owned()
            } else {
                format!("{} entries", replayed.entries)
            },
        ),
        // The last log index is the same on all hosts, whichever base backups they use.
        token_suffix: format!("{:x}", replayed.index),
        revision: replayed.revision,
        origin: Some(origin),
        _scratch: Some(restored.scratch),
    })
}

/// The newest backup of the chosen cluster.
fn newest(
    recovery: &Recovery<'_>,
    selection: BackupSelection<'_>,
    deadline: Deadline,
) -> Result<SelectedSnapshot, CommandError> {
    let lineage = recovery.lineage(selection, |_| false)?;
    let repository = &recovery.repository;
    let remote = repository.remote.as_ref().map(backup::RemoteBackups::display_url);
    let local = repository.directory.display().to_string();
    let Some(base) = lineage.newest_backup() else {
        let location = remote.unwrap_or(local);
        if repository.others(&lineage)?.is_empty() {
            return Err(BackupError::NoBackup(location).into());
        }
        let text = format!("{location} has no verified backup of this host's cluster");
        return Err(recovery.no_backup_error(text, &lineage));
    };
    let (scratch, snapshot) = recovery.fetch_backup(base, 0, deadline)?;
    let (meta, origin) = (&base.meta, base.meta.storage_key());
    let location = remote.filter(|_| base.remote.is_some()).unwrap_or(local);
    Ok(SelectedSnapshot {
        snapshot,
        description: format!("{} of cluster {origin} from {location}", meta.name),
        token_suffix: format!("{:08x}", meta.content_hash),
        revision: meta.revision,
        origin: Some(origin),
        _scratch: Some(scratch),
    })
}

/// Records the predecessor of the new cluster, so that a second restore finds the same backups. The predecessor is this
/// host's previous cluster or, on a host without data, the cluster that was restored.
fn record_lineage(
    spec: &Spec,
    arguments: &RestoreArguments,
    member: &LocalMember<'_>,
    selected: &SelectedSnapshot,
    output: &Output,
) {
    // Restoring a local backup needs no predecessor record, and the bucket may be unreachable.
    if !(arguments.remote || arguments.at.is_some() || arguments.cluster.is_some()) {
        return;
    }
    let record = || {
        let recovery = Recovery::open(
            spec,
            arguments.backup_dir.dir(spec),
            member.data_dir(),
            &arguments.test_paths,
            output,
        )?;
        let own = recovery.repository.lineage(&recovery.host)?;
        let ids = if own.has_data() || own.get(selected.origin.as_deref().unwrap_or_default()).is_some() {
            own.incarnations.into_iter().map(|it| it.id).collect()
        } else {
            Vec::from_iter(selected.origin.clone())
        };
        ids.iter()
            .try_for_each(|id| catalog::record_incarnation(&arguments.test_paths.state_dir, id))
    };
    if let Err(error) = record() {
        let text = format!("another restore of the previous cluster may need --cluster: {error}");
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
    }
}
