//! `provision backup create`, and the backups that other commands make.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::common::PHASE;
use crate::backup::catalog::ahead::{self, Records};
use crate::backup::catalog::locations::BackupDirArguments;
use crate::backup::catalog::{BackupRepository, Listings, LocalBackups, clone_check};
use crate::backup::making::source::{self, SnapshotSource};
use crate::backup::making::{self, BackupOptions, CreatedBackup, NameSlot};
use crate::backup::ownership::HostIdentity;
use crate::backup::pruning::{Demand, displaced_backups, make_space, prune_bucket, prune_dir, space_after};
use crate::backup::retention::{NextBackup, Scope};
use crate::backup::stored::snapshot::Mark;
use crate::backup::stored::store::StoreError;
use crate::backup::stored::{Author, BackupError, BackupInfo, BackupMeta, RemoteBackups};
use crate::client::{MemberAddress, MemberClient};
use crate::clock::{self, Deadline};
use crate::command::{CommandError, Failure};
use crate::config::{ByteSize, HttpUrl, Remote, Spec};
use crate::exit_code::Exit;
use crate::host::disk::data_origin;
use crate::host::maintenance::lock::{LockAttempt, try_lock_maintenance, wait_for_maintenance_lock};
use crate::host::maintenance::report::{deferred, record_run};
use crate::host::systemd::is_run_by_unit;
use crate::host::{chown_like, file_error};
use crate::invocation::arguments::{GlobalArguments, TestPaths};
use crate::invocation::prepare::{Configuration, WhenMissing, configuration};
use crate::output::{Output, StepStatus};
use crate::{paths, pki};

#[derive(Debug, Default, Args)]
pub(crate) struct CreateArguments {
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    /// The client URL of the member to save; defaults to the first one in the configuration, or to a follower if that
    /// member is the leader
    #[arg(long, value_name = "URL")]
    endpoint: Option<HttpUrl>,
    /// Keep the backup on this host only, even if backup.remote is set
    #[arg(long)]
    pub(crate) local: bool,
    /// Make the backup over ssh, on a host of this file; see provision deploy
    #[arg(long, value_name = "FILE", conflicts_with_all = ["endpoint", "dir"])]
    pub(crate) cluster: Option<PathBuf>,
    /// With --cluster: also fetch the snapshot into this new file
    #[arg(long, value_name = "FILE", requires = "cluster")]
    pub(crate) out: Option<PathBuf>,
    /// Only compare the member with the earlier backups; used by a unit after each boot
    #[arg(long, hide = true, conflicts_with_all = ["endpoint", "local", "cluster"])]
    check_only: bool,
    #[command(flatten)]
    test_paths: TestPaths,
}

impl CreateArguments {
    pub(crate) fn new(endpoint: Option<HttpUrl>, local: bool) -> CreateArguments {
        CreateArguments {
            endpoint,
            local,
            ..CreateArguments::default()
        }
    }
}

/// A new, verified backup.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct SavedBackup {
    /// The directory of the backup on the host.
    pub(crate) path: PathBuf,
    pub(crate) backup: BackupMeta,
    /// The URL of the copy in the bucket; null if none was made.
    remote: Option<String>,
    /// An earlier backup in the bucket that this cluster cannot have made.
    #[serde(skip)]
    rival: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    Regular,
    BeforeChange,
    BeforeUpgrade,
    ForArchive,
}

pub(super) fn run(
    configuration: &Configuration,
    arguments: &CreateArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    if arguments.check_only {
        check(
            arguments.backup_dir.backups(&configuration.spec, &arguments.test_paths),
            output,
        )?;
        return Ok(Exit::Done);
    }
    let result = create(configuration, arguments, output);
    let state = &arguments.test_paths.state_dir;
    record_run(state, paths::BACKUP_RUNS, &result, output);
    data_origin::record(&configuration.spec, state, output);
    result
}

fn create(configuration: &Configuration, arguments: &CreateArguments, output: &Output) -> Result<Exit, CommandError> {
    let LockAttempt::Acquired(_lock) = try_lock_maintenance(&arguments.test_paths.state_dir, true)? else {
        return Ok(deferred(PHASE, output));
    };
    let endpoint = MemberAddress::local(&configuration.spec);
    let result = save(configuration, arguments, &endpoint, Occasion::Regular, output)?;
    if let Some(rival) = result.rival {
        return Err(BackupError::OtherHistory(rival).into());
    }
    output.result(result);
    Ok(Exit::Done)
}

/// Makes a local backup through the member at `endpoint`, before a command changes the cluster. `server` is the binary
/// that verifies it.
pub(crate) fn before_change(
    global: &GlobalArguments,
    endpoint: &MemberAddress,
    server: &Path,
    output: &Output,
) -> Result<(), CommandError> {
    let configuration = configuration(global, WhenMissing::Refuse)?;
    let lock_wait = configuration.spec.backup.timeout.as_duration();
    save_locally(
        &configuration,
        endpoint,
        server,
        lock_wait,
        Occasion::BeforeChange,
        output,
    )
    .map(drop)
}

/// Like [`before_change`], for a backup that the next ones do not displace. Returns its path.
pub(crate) fn before_upgrade(
    configuration: &Configuration,
    server: &Path,
    lock_wait: Duration,
    output: &Output,
) -> Result<PathBuf, CommandError> {
    let endpoint = MemberAddress::local(&configuration.spec);
    save_locally(
        configuration,
        &endpoint,
        server,
        lock_wait,
        Occasion::BeforeUpgrade,
        output,
    )
}

fn save_locally(
    configuration: &Configuration,
    endpoint: &MemberAddress,
    server: &Path,
    lock_wait: Duration,
    occasion: Occasion,
    output: &Output,
) -> Result<PathBuf, CommandError> {
    // On a host that is not a member yet, the backup directory and the maintenance directory do not exist.
    let dirs = [
        configuration.spec.backup.dir.as_path(),
        Path::new(paths::MAINTENANCE_DIR),
    ];
    for dir in dirs {
        std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
    }
    let arguments = CreateArguments {
        test_paths: TestPaths {
            server: server.to_owned(),
            ..TestPaths::default()
        },
        ..CreateArguments::new(None, true)
    };
    let _lock = wait_for_maintenance_lock(&arguments.test_paths.state_dir, lock_wait, output)?;
    Ok(save(configuration, &arguments, endpoint, occasion, output)?.path)
}

/// Makes the base backup of a log archive. The caller holds the maintenance lock.
pub(super) fn base_for_archive(
    configuration: &Configuration,
    backup_dir: &BackupDirArguments,
    test_paths: &TestPaths,
    output: &Output,
) -> Result<(), CommandError> {
    let arguments = CreateArguments {
        backup_dir: backup_dir.clone(),
        // Back up the local member: a follower may not yet have the entry after which the archive begins.
        endpoint: Some(configuration.spec.local_client()),
        local: false,
        cluster: None,
        out: None,
        check_only: false,
        test_paths: test_paths.clone(),
    };
    let endpoint = MemberAddress::local(&configuration.spec);
    save(configuration, &arguments, &endpoint, Occasion::ForArchive, output).map(drop)
}

/// [`before_change`] may have created files before the service account existed. This gives those files the owner of
/// their directory, so that the timer units can use them.
pub(crate) fn fix_ownership(spec: &Spec) -> Result<(), BackupError> {
    // The backup directory may also contain unrelated files, so change only the owner of the backups.
    let dir = spec.backup.dir.as_path();
    for backup in LocalBackups::configured(spec).own()? {
        chown_like(&dir.join(backup.name), dir)?;
    }
    let dir = Path::new(paths::MAINTENANCE_DIR);
    let entries = std::fs::read_dir(dir).map_err(file_error("read", dir.display()))?;
    for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
        chown_like(&path, dir)?;
    }
    Ok(())
}

/// Saves a backup. Without `--endpoint`, saves from the member at `endpoint` or from one of
/// its followers.
fn save(
    configuration: &Configuration,
    arguments: &CreateArguments,
    endpoint: &MemberAddress,
    occasion: Occasion,
    output: &Output,
) -> Result<SavedBackup, CommandError> {
    let spec = &configuration.spec;
    let SnapshotSource {
        mut client,
        mut address,
        mut why,
    } = match &arguments.endpoint {
        Some(url) => {
            let address = MemberAddress::new(spec, url.clone());
            SnapshotSource {
                client: source::connect(&address)?,
                address,
                why: "as requested",
            }
        }
        None => source::choose_source(spec, endpoint)?,
    };
    let bar = output.bar(PHASE);
    let remote = spec.backup.remote.as_ref().filter(|_| !arguments.local);
    // If the bucket fails, the upload reports it.
    let listings = Listings::default();
    let earlier = remote.and_then(|remote| backups_in(remote, &listings, &mut client, output).ok());
    let space = arguments.backup_dir.backups(spec, &arguments.test_paths);
    let dir = space.dir;
    let precedes_change = matches!(occasion, Occasion::BeforeChange | Occasion::BeforeUpgrade);
    if !precedes_change && (spec.backup.remote.is_none() || earlier.is_some()) {
        check_for_clone(space, output);
    }
    let host = HostIdentity::new(
        spec,
        client.position().ok().as_ref(),
        spec.data_dir.as_path(),
        space.state,
    );
    let kept_at = check_for_rollback(spec, &host, dir, earlier.as_deref(), &listings, &mut client, output);
    let earlier = ahead::of_own_past(&host, &earlier.unwrap_or_default());
    let mut incarnations = host.recorded.clone();
    // Only the host that has restored the cluster knows the predecessors by itself, and its backups may be pruned.
    incarnations.extend(earlier.iter().flat_map(|meta| &meta.predecessors));
    incarnations.extend(
        space
            .own()?
            .iter()
            .filter_map(BackupInfo::verified_meta)
            .map(BackupMeta::storage_prefix),
    );

    // On a full disk, the backup is made under the provisional ID.
    if let Err(error) = space.remove_leftovers().and(Author::create_id(space.state)) {
        output.progress(&format!(
            "The backup directory could not be prepared: {}",
            error.with_advice()
        ));
    }
    let author = space.author();
    let slot = match remote.map(|_| client.members()) {
        Some(Ok(members)) => NameSlot::of_member(&author.name, &members),
        // A learner does not list the members. At worst, the upload then finds the name taken.
        Some(Err(_)) | None => NameSlot::ANY,
    };
    let backup_job = BackupOptions {
        dir,
        author,
        slot,
        kept_at,
        tool: &arguments.test_paths.tool(),
        config: &configuration.text,
        cluster_name: spec.token.as_str(),
        ca_fingerprint: pki::newest_ca(spec),
        incarnations: &incarnations,
        deadline: Deadline::within(spec.backup.timeout.as_duration()),
        bar: &bar,
    };

    let size = client.status().map_err(BackupError::from)?.size;
    let next = if precedes_change {
        NextBackup::BeforeChange(size)
    } else {
        NextBackup::Regular(size)
    };
    let mut removed = make_space(space, next, output)?;

    let created = match making::create_confirmed(spec, &mut client, &backup_job) {
        Err(BackupError::SuspectSource { name, why: damage })
            if arguments.endpoint.is_none() && address.to_string() != endpoint.to_string() =>
        {
            let text = format!("the member {name} may be damaged: {damage}");
            output.log(StepStatus::Warning, PHASE, &text, json!({}));
            address = endpoint.clone();
            why = "the follower may be damaged";
            making::create_confirmed(spec, &mut source::connect(endpoint)?, &backup_job)?
        }
        created => created?,
    };
    let CreatedBackup { path, meta, elapsed } = created;
    bar.clear();
    let text = format!(
        "saved {} from {address}: {why} ({}, revision {}, verified, took {:.3} s)",
        path.display(),
        ByteSize::from_bytes(meta.size).rounded(),
        meta.revision,
        elapsed.as_secs_f64()
    );
    let facts = json!({ "path": path, "size": meta.size, "from": address.to_string() });
    output.log(StepStatus::Changed, PHASE, &text, facts);
    if meta.lacks_quorum() {
        let text = "the member has no quorum, so the cluster may have newer data; this backup replaces no other";
        output.log(StepStatus::Warning, PHASE, text, json!({}));
    } else if meta.is_confirmed == Some(false) {
        let text = "no majority has confirmed this backup, so older confirmed ones are kept. See: provision members";
        output.log(StepStatus::Warning, PHASE, text, json!({}));
    }

    // The first backup of a store counts as a regular one, also if the archiver has made it.
    let is_other_backup =
        |other: &BackupMeta| other.name != meta.name && other.storage_prefix() == meta.storage_prefix();
    if occasion == Occasion::BeforeUpgrade {
        Mark::BeforeUpgrade.set(&path)?;
    } else if occasion == Occasion::Regular && !is_run_by_unit() {
        Mark::Manual.set(&path)?;
    } else if occasion == Occasion::ForArchive
        && remote.is_none()
        && space
            .own()?
            .iter()
            .filter_map(BackupInfo::verified_meta)
            .any(is_other_backup)
    {
        Mark::ArchiveBase.set(&path)?;
    }

    // Now that the backup is verified, its predecessor may give way too. A failure must not keep the backup from the bucket.
    if !precedes_change {
        let pruned = prune_dir(space, Demand::default(), Scope::OnlyIfShort, output).and_then(|pruned| {
            removed.extend(pruned.removed);
            let meets_retention = occasion == Occasion::Regular && displaced_backups(&removed).is_empty();
            if meets_retention && space.is_configured_dir() {
                space.forget_displacement()
            } else {
                Ok(())
            }
        });
        if let Err(error) = pruned {
            let text = format!("older backups could not be removed: {error}");
            output.log(StepStatus::Warning, PHASE, &text, json!({}));
        }
    }

    let uploaded = remote.map(|remote| upload(spec, remote, &path, &meta, backup_job.deadline, output));
    if let Some(Err(error)) = &uploaded {
        // A full bucket refuses every upload until something is removed. The upload's error is the one to report.
        if let Some(BackupError::Remote(refusal @ StoreError::Refused { .. })) = error.downcast_ref() {
            let _ = prune_bucket(space, meta.storage_prefix(), space_after(refusal), output);
        }
        // The local backup is valid even though the upload failed. Prune, so that local backups do not fill the disk
        // while the remote is unavailable.
        prune_dir(space, Demand::default(), Scope::All, output)?;
    }
    let uploaded = uploaded.transpose()?;
    Ok(SavedBackup {
        path,
        rival: find_rival(&meta, &earlier),
        backup: meta,
        remote: uploaded,
    })
}

/// The checks that precede a backup. It fails unless they are complete, so that its unit repeats it.
fn check(local: LocalBackups<'_>, output: &Output) -> Result<(), BackupError> {
    let repository = BackupRepository::open(&local.spec.backup, local.dir, output.bar(PHASE))?;
    if clone_check::run(local.spec, &repository, local.state, output)? == clone_check::Standing::Clone {
        return Ok(());
    }
    ahead::connect(local.spec)?.check_linearizable_read()?;
    if let Some(ahead) = ahead::check_and_exchange(local, output)? {
        output.log(
            StepStatus::Warning,
            PHASE,
            &format!("{ahead}. Next: provision recover"),
            json!({}),
        );
    }
    Ok(())
}

/// A failure must not prevent the backup.
fn check_for_clone(local: LocalBackups<'_>, output: &Output) {
    let repository = BackupRepository::open(&local.spec.backup, local.dir, output.bar(PHASE));
    let text = match repository.and_then(|found| clone_check::run(local.spec, &found, local.state, output)) {
        Ok(clone_check::Standing::Clone) => {
            "this machine is a clone, so only its name restores this backup. Next: provision status".to_owned()
        }
        // The member of this host need not be the one that is saved.
        Ok(_) | Err(BackupError::Member(_)) => return,
        Err(error) => format!("the check for a clone is incomplete: {error}"),
    };
    output.log(StepStatus::Warning, PHASE, &text, json!({}));
}

/// Records whether an earlier backup is ahead of the cluster, and returns [`Records::kept_at`]. `in_bucket` is `None`
/// unless a bucket responds. A failure must not prevent the backup.
fn check_for_rollback(
    spec: &Spec,
    host: &HostIdentity,
    dir: &Path,
    in_bucket: Option<&[BackupMeta]>,
    listings: &Listings,
    client: &mut MemberClient,
    output: &Output,
) -> Option<u64> {
    if host.is_clone() {
        return None;
    }
    let warn = |text: String| output.log(StepStatus::Warning, PHASE, &text, json!({}));
    let mut records = Records::read(dir, client.position().ok()?.incarnation?);

    let mut result = ahead::check_backups(spec, host, dir, in_bucket.unwrap_or_default(), client, &mut records);

    // A bucket that fails is left out, because its client retries for minutes.
    let mut reachable = spec.backup.clone();
    reachable.remote.take_if(|_| in_bucket.is_none());
    let repository = BackupRepository::open(&reachable, dir, output.bar(PHASE))
        .map(|found| found.seen_by(host).listing_once(listings));
    result = result.and(repository.and_then(|found| ahead::check_other_stores(spec, &found, client, &mut records)));
    if in_bucket.is_some() {
        result = result.and(ahead::exchange(&mut records, &spec.backup, host));
    }
    if let Err(error) = result {
        warn(format!("the check for a rollback is incomplete: {error}"));
    }
    if let Some(ahead) = records.undecided() {
        warn(format!("{ahead}. Next: provision recover"));
    }
    records.kept_at()
}

/// The backups of the member's incarnation in the bucket.
fn backups_in(
    remote: &Remote,
    listings: &Listings,
    client: &mut MemberClient,
    output: &Output,
) -> Result<Vec<BackupMeta>, BackupError> {
    let bucket = RemoteBackups::open(remote, output.bar(PHASE))?.listing_once(listings);
    let backups = bucket.list(Some(client.position()?.storage_prefix()))?;
    Ok(backups.into_iter().filter_map(|backup| backup.meta).collect())
}

/// A backup with a quorum has every revision that was committed before it began. So if an earlier backup is ahead of it,
/// the incarnation has two histories.
fn find_rival(new: &BackupMeta, earlier: &[BackupMeta]) -> Option<String> {
    if new.lacks_quorum() || new.incarnation.is_none() {
        return None;
    }
    let is_ahead = |other: &&BackupMeta| {
        other.storage_prefix() == new.storage_prefix() && other.revision > new.revision && !new.overrules(other)
    };
    earlier.iter().rfind(is_ahead).map(|other| other.name.clone())
}

fn upload(
    spec: &Spec,
    remote: &Remote,
    path: &Path,
    meta: &BackupMeta,
    deadline: Deadline,
    output: &Output,
) -> Result<String, CommandError> {
    let start_time = clock::now();
    let backups = RemoteBackups::open(remote, output.bar(PHASE))?;

    // The data matters more, and `status` reports that the bucket lacks the CA.
    let ca = pki::SealedCa::for_backup(spec).unwrap_or_else(|error| {
        output.log(
            StepStatus::Warning,
            PHASE,
            &format!("the backup lacks the CA: {error}"),
            json!({}),
        );
        None
    });
    let stored = backups.upload(path, meta, ca, deadline)?;
    let location = format!("{}{}/{}", backups.display_url(), meta.storage_prefix(), meta.name);
    let text = format!(
        "sent to {location} ({}{}, read back and compared, took {:.3} s)",
        ByteSize::from_bytes(stored.size).rounded(),
        if stored.encrypted { ", encrypted" } else { "" },
        start_time.elapsed().as_secs_f64()
    );
    let facts = json!({ "stored": stored });
    output.log(StepStatus::Changed, PHASE, &text, facts);
    Ok(location)
}
