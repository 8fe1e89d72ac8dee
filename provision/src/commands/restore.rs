//! `provision restore`: replaces this member's data with a backup.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::CommandError;
use super::backup::{Means, Place, remote_of};
use super::confirm::confirm;
use super::local_member::{MemberHere, OwnUrls, ServiceArguments};
use super::maintenance_lock::demand_maintenance;
use super::point_in_time::{Choice, Recovery, Target};
use super::prepare::{WhenMissing, configuration};
use super::split_check;
use crate::clock::Deadline;
use crate::cluster::cluster_of;
use crate::commands::arguments::Global;
use crate::exit_code::Exit;
use crate::maintenance::{self, Folders, MaintenanceError, NewMember, Scratch, catalog};
use crate::output::{Output, StepStatus};
use crate::spec::{ByteSize, Spec};

/// The name of the log lines in the journal.
const PHASE: &str = "restore";
/// A week at 1,500 writes a second: more than any client can have seen since the backup.
const BUMP_DEFAULT: u64 = 1_000_000_000;
/// Enough to restore and check a database of the largest recommended size on a slow disk.
const LIMIT: Duration = Duration::from_secs(2 * 3600);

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
    place: Place,
    #[command(flatten)]
    means: Means,
    #[command(flatten)]
    service: ServiceArguments,
}

/// A verified snapshot.
struct Chosen {
    snapshot: PathBuf,
    shown: String,
    /// Part of the new cluster's token: the same on all hosts that restore the same backup.
    mark: String,
    revision: u64,
    /// The incarnation that the backup belongs to; `None` for `--file`.
    origin: Option<String>,
    /// Holds the snapshot if it was fetched.
    _scratch: Option<Scratch>,
}

pub(crate) fn run(
    global: &Global,
    arguments: &RestoreArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    if let Some(at) = arguments
        .at
        .as_ref()
        .filter(|_| arguments.initial_cluster.is_some())
    {
        refuse_relative(at)?;
    }
    let here = MemberHere::of(&spec, &arguments.service)?;
    let _host = if arguments.plan {
        None
    } else {
        here.lock(global)?
    };
    let running = here.answers().map(|says| {
        MaintenanceError::Refused(format!(
            "the server answers at {} ({says}), and a restore would replace its data. To restore anyway, first run on all hosts of the cluster: systemctl disable --now holdfast.service",
            spec.local_client()
        ))
    });
    let running = match running {
        Some(refusal) if !arguments.plan => return Err(refusal.into()),
        running => running,
    };
    let _lock = demand_maintenance(&arguments.means.state_dir)?;
    let deadline = Deadline::within(LIMIT);
    let chosen = choose(&spec, arguments, &here, deadline, output)?;
    let own = OwnUrls::of(&spec)?;
    let initial_cluster = arguments
        .initial_cluster
        .clone()
        .unwrap_or_else(|| own.initial_cluster());
    let token = format!("{}-{}", spec.token.as_str(), chosen.mark);
    let alone = initial_cluster.split(',').all(|member| {
        member
            .split_once('=')
            .is_some_and(|(name, _)| name == own.name)
    });
    let mut peers = here
        .known_peers(&arguments.means.tool())
        // Unreadable data may be the reason for the restore.
        .unwrap_or_else(|_| {
            spec.cluster
                .listed()
                .iter()
                .map(|it| it.peer.to_string())
                .collect()
        });
    let listed = initial_cluster
        .split(',')
        .filter_map(|member| member.split_once('='));
    peers.extend(listed.map(|(_, peer)| peer.to_owned()));
    let is_other = |peer: &String| !own.advertised.split(',').any(|own| own == peer);
    let had_others = peers.iter().any(is_other);
    let new = split_check::NewCluster {
        id: cluster_of(&initial_cluster, &token),
        own: &own.advertised,
    };
    let allowed = match running {
        Some(refusal) => Err(refusal.into()),
        None => split_check::refuse_beside(&spec, peers, Some(&new), output),
    };
    if arguments.plan {
        show_plan(&spec, arguments, &here, &chosen, &initial_cluster, output);
        let obstacle = allowed.err().map(|refusal| refusal.to_string());
        if let Some(obstacle) = &obstacle {
            let text = format!("this would be refused now: {obstacle}");
            output.log(StepStatus::Warning, PHASE, &text, json!({}));
        }
        output.result(
            json!({ "backup": chosen.shown, "revision": chosen.revision, "obstacle": obstacle }),
        );
        return Ok(Exit::ChangesPending);
    }
    allowed?;
    show_plan(&spec, arguments, &here, &chosen, &initial_cluster, output);
    let given = arguments.confirm.as_deref();
    confirm(spec.token.as_str(), given, "the restore", output)?;

    here.stop()?;
    record_lineage(&spec, arguments, &here, &chosen, output);
    let folders = Folders {
        data: here.data_dir(),
        wal: here.wal_dir(),
    };
    let new = NewMember {
        name: &own.name,
        initial_cluster: &initial_cluster,
        advertised: &own.advertised,
        token: &token,
        bump: (arguments.bump_revision > 0).then_some(arguments.bump_revision),
    };
    let tool = arguments.means.tool();
    let bar = output.bar(PHASE);
    bar.say("restoring the backup");
    let replaced =
        maintenance::replace_by_backup(folders, &chosen.snapshot, &new, &tool, deadline)?;
    bar.clear();
    let text = format!(
        "{} is restored: {} keys, revision {}",
        chosen.shown, replaced.keys, replaced.revision
    );
    output.log(
        StepStatus::Changed,
        PHASE,
        &text,
        json!({ "revision": replaced.revision }),
    );
    for kept in &replaced.kept {
        let text = format!("the previous data is kept in {}", kept.display());
        output.log(StepStatus::Ok, PHASE, &text, json!({ "kept": kept }));
    }
    here.start(alone)?;
    let next = match (alone, here.has_service()) {
        (true, true) => {
            "The member is running. Restart the clients that watch; then: provision backup create"
        }
        (true, false) => {
            "Start the server, then restart the clients that watch; then: provision backup create"
        }
        (false, _) => {
            "Run the same command on the other hosts, with the same backup and --initial-cluster; the cluster is available once a majority of them have started. To see whether it is: provision members"
        }
    };
    output.progress(next);
    if alone && had_others {
        output.progress("Do not start any other member with its old data: they would form a second cluster. On each of the other hosts, first: systemctl disable --now holdfast.service, then provision replace NAME");
    }
    output.result(json!({
        "backup": chosen.shown,
        "revision": replaced.revision,
        "keys": replaced.keys,
        "kept": replaced.kept,
        "token": token,
    }));
    Ok(Exit::Done)
}

/// Hosts that restore different seconds form no cluster.
fn refuse_relative(at: &str) -> Result<(), CommandError> {
    let now = crate::clock::unix_seconds();
    match (moment::parse(at, now), moment::parse(at, now + 1)) {
        (Ok(second), Ok(later)) if second != later => Err(CommandError::Usage(format!(
            "--at {at} is another second on each host; with --initial-cluster, use on all of them: --at {}",
            moment::shown(second)
        ))),
        _ => Ok(()),
    }
}

fn show_plan(
    spec: &Spec,
    arguments: &RestoreArguments,
    here: &MemberHere<'_>,
    chosen: &Chosen,
    initial_cluster: &str,
    output: &Output,
) {
    let data = here.data_dir().display();
    let mut steps = vec![format!(
        "restore {} (revision {}, opened and hashed)",
        chosen.shown, chosen.revision
    )];
    if here.is_active() {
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
    if here.has_service() {
        steps.push(format!(
            "start holdfast.service, serving {}",
            spec.local_client()
        ));
    }
    for step in steps {
        output.log(StepStatus::Pending, PHASE, &step, json!({}));
    }
}

fn choose(
    spec: &Spec,
    arguments: &RestoreArguments,
    here: &MemberHere<'_>,
    deadline: Deadline,
    output: &Output,
) -> Result<Chosen, CommandError> {
    let tool = arguments.means.tool();
    if let Some(file) = &arguments.file {
        let meta = tool.snapshot_status(file, deadline.remaining());
        let status = meta.map_err(MaintenanceError::Tool)?;
        return Ok(Chosen {
            snapshot: file.clone(),
            shown: file.display().to_string(),
            mark: format!("{:08x}", status.hash),
            revision: status.revision,
            origin: None,
            _scratch: None,
        });
    }
    let folder = arguments.place.folder(spec);
    if arguments.remote {
        remote_of(spec)?;
    }
    if arguments.remote || arguments.at.is_some() || arguments.cluster.is_some() {
        let target = arguments.at.as_ref().map(|at| Target::parse("--at", at));
        let target = target.transpose()?;
        let recovery = Recovery::open(spec, (folder, here.data_dir()), &arguments.means, output)?;
        let choice = Choice {
            backup: arguments.name.as_deref(),
            cluster: arguments.cluster.as_deref(),
            is_remote_only: arguments.remote,
        };
        return match target {
            Some(target) => at_time(&recovery, target, choice, deadline),
            None => newest(&recovery, choice, deadline),
        };
    }
    let there = maintenance::list(folder)?;
    let found = there.iter().rev().find(|backup| match &arguments.name {
        Some(name) => backup.name == *name,
        None => backup.verified,
    });
    let Some(backup) = found else {
        return Err(match &arguments.name {
            Some(name) => CommandError::Usage(format!(
                "there is no backup {name:?} in {}; see: provision backup list",
                folder.display()
            )),
            None if spec.backup.remote.is_some() => {
                let location = format!("{} (--remote restores from the bucket)", folder.display());
                MaintenanceError::NoBackup(location).into()
            }
            None => MaintenanceError::NoBackup(folder.display().to_string()).into(),
        });
    };
    let bar = output.bar(PHASE);
    bar.say(&format!(
        "verifying {} ({})",
        backup.name,
        ByteSize::from_bytes(backup.size).rounded()
    ));
    let meta = maintenance::verify(folder, &backup.name, &tool, deadline)?;
    let host = catalog::HostIdentity::of(None, here.data_dir(), &arguments.means.state_dir);
    if host
        .incarnation
        .is_some_and(|own| meta.incarnation != Some(format!("{own:016x}")))
    {
        let text = format!(
            "{} is of cluster {}, not of the member's present incarnation; see: provision backup list, also with --remote",
            backup.name,
            meta.filed_under()
        );
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
    }
    Ok(Chosen {
        snapshot: folder.join(&backup.name).join("snapshot.db"),
        shown: backup.name.clone(),
        mark: format!("{:08x}", meta.content_hash),
        revision: meta.revision,
        origin: Some(meta.filed_under()),
        _scratch: None,
    })
}

/// Replays the log archive onto the last backup before the target time.
fn at_time(
    recovery: &Recovery<'_>,
    target: Target,
    choice: Choice<'_>,
    deadline: Deadline,
) -> Result<Chosen, CommandError> {
    let restored = recovery.restore(target, choice, deadline)?;
    let (origin, replayed) = (restored.base.filed_under(), restored.replayed);
    let end = match (target, replayed.last) {
        (Target::Second(second), _) => format!("up to {}", moment::shown(second)),
        (Target::Latest, Some(last)) => format!("the last from {}", moment::shown(last)),
        (Target::Latest, None) => "which has no more".to_owned(),
    };
    Ok(Chosen {
        snapshot: restored.snapshot,
        shown: format!(
            "{} of cluster {origin} and {} of the log, {end}",
            restored.base.name,
            if replayed.entries == 1 {
                "1 entry".to_owned()
            } else {
                format!("{} entries", replayed.entries)
            },
        ),
        // The same on all hosts, whichever base backups they use.
        mark: format!("{:x}", replayed.index),
        revision: replayed.revision,
        origin: Some(origin),
        _scratch: Some(restored.scratch),
    })
}

/// The newest backup of the chosen cluster.
fn newest(
    recovery: &Recovery<'_>,
    choice: Choice<'_>,
    deadline: Deadline,
) -> Result<Chosen, CommandError> {
    let lineage = recovery.lineage(choice, |_| false)?;
    let repository = &recovery.repository;
    let remote = repository
        .remote
        .as_ref()
        .map(maintenance::RemoteBackups::shown);
    let local = repository.directory.display().to_string();
    let Some(base) = lineage.newest_backup() else {
        let location = remote.unwrap_or(local);
        if repository.others(&lineage)?.is_empty() {
            return Err(MaintenanceError::NoBackup(location).into());
        }
        let text = format!("{location} has no verified backup of this host's cluster");
        return Err(recovery.refusal(text, &lineage));
    };
    let (scratch, snapshot) = recovery.fetch_backup(base, 0, deadline)?;
    let (meta, origin) = (&base.meta, base.meta.filed_under());
    let location = remote.filter(|_| base.remote.is_some()).unwrap_or(local);
    Ok(Chosen {
        snapshot,
        shown: format!("{} of cluster {origin} from {location}", meta.name),
        mark: format!("{:08x}", meta.content_hash),
        revision: meta.revision,
        origin: Some(origin),
        _scratch: Some(scratch),
    })
}

/// Records the new cluster's predecessor, so that a second attempt finds the same backups: this host's previous
/// cluster, or the restored one on a host without data.
fn record_lineage(
    spec: &Spec,
    arguments: &RestoreArguments,
    here: &MemberHere<'_>,
    chosen: &Chosen,
    output: &Output,
) {
    // A local backup needs no such record, and the bucket may be down.
    if !(arguments.remote || arguments.at.is_some() || arguments.cluster.is_some()) {
        return;
    }
    let record = || {
        let directories = (arguments.place.folder(spec), here.data_dir());
        let recovery = Recovery::open(spec, directories, &arguments.means, output)?;
        let own = recovery.repository.lineage(&recovery.host)?;
        let ids = if own.has_data()
            || own
                .get(chosen.origin.as_deref().unwrap_or_default())
                .is_some()
        {
            own.incarnations.into_iter().map(|it| it.id).collect()
        } else {
            Vec::from_iter(chosen.origin.clone())
        };
        ids.iter()
            .try_for_each(|id| catalog::record_incarnation(&arguments.means.state_dir, id))
    };
    if let Err(error) = record() {
        let text = format!("another restore of the previous cluster may need --cluster: {error}");
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
    }
}
