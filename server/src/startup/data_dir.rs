//! Opens a member's data directory: determines its identity, and logs notices for the operator.
//!
//! The directory's layout, creation and recovery are in [`member`], which the simulation also runs.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use consensus::EntryKind;
pub(crate) use member::DataDirPaths;
use member::{DataDirError, RecoveredDataDir, StartupNotice, clean_snapshot_dir};
use state_machine::{Command, LogPosition, Member, MemberId, StateMachine, StateMachineSettings, read_position};
use storage::disk::Disk;
use storage::{StorageError, Store, wal};

use crate::config::identity::NodeIdentity;
use crate::config::{Config, ETCD_VERSION};
use crate::revision_log::Incarnation;
use crate::startup::bootstrap::{self, BootstrapState, ClusterQuerier, ForceNewClusterPlan};
use crate::startup::start_error::StartError;
use crate::startup::{managed_host, v2_keys};
use crate::telemetry::damaged_records::log_damaged_records;

/// Everything that the threads of a member start with.
pub(crate) struct OpenedDataDir {
    /// The ids of this member and its cluster.
    pub identity: NodeIdentity,
    /// The database file.
    pub store: Store,
    /// The state machine, loaded from the database.
    pub machine: StateMachine,
    /// The revision of the index checkpoint from which it was loaded.
    pub checkpoint: Option<mvcc::Revision>,
    /// The log.
    pub log: wal::Log,
    /// The initial state of consensus.
    pub initial: consensus::InitialState,
    /// The other members of the cluster that this member is joining. The local log does not contain them yet.
    pub remotes: Vec<Member>,
    /// Whether the log holds requests of etcd's v2 API.
    pub has_v2_requests: bool,
    /// Whether the directory has just been created.
    pub is_new: bool,
}

/// The paths for a configuration.
pub(crate) fn data_paths(config: &Config) -> DataDirPaths {
    DataDirPaths::in_dir(&config.data_dir, config.wal_dir.as_deref())
}

/// Opens the configured data directory, or creates it if there is none. Contacts other members only when creating it,
/// or if it has keys of the v2 API.
pub(crate) fn open(
    config: &Config,
    disk: &Arc<dyn Disk>,
    querier: &dyn ClusterQuerier,
) -> Result<OpenedDataDir, StartError> {
    managed_host::require_own_settings(config, &**disk)?;
    let paths = data_paths(config);
    let opened = if wal::Log::exists(&**disk, &paths.wal)? {
        reopen(config, &paths, disk, querier)?
    } else {
        create(config, &paths, disk, querier)?
    };
    managed_host::consume_request(config, &**disk)?;
    Ok(opened)
}

fn create(
    config: &Config,
    paths: &DataDirPaths,
    disk: &Arc<dyn Disk>,
    querier: &dyn ClusterQuerier,
) -> Result<OpenedDataDir, StartError> {
    // 1. A database without a log is accepted only if it is left over from an interrupted start.
    let has_file = disk.exists(&paths.db);
    if Store::exists(&**disk, &paths.db)? {
        refuse_database_without_log(paths, disk)?;
    } else if has_file.map_err(StorageError::io("look for", &paths.db))? {
        refuse_truncated_database(paths, &**disk)?;
    }
    managed_host::require_request(config, &**disk)?;

    // 2. Determine the identity of this member.
    let BootstrapState {
        identity,
        entries,
        remotes,
    } = bootstrap::bootstrap(config, querier)?;

    // 3. Create the files on disk.
    let metadata = wal::Metadata {
        node_id: wal::NodeId(identity.member.0),
        cluster_id: identity.cluster,
    };
    let options = wal::Options::default();
    let created = member::create(disk, paths, settings(config), metadata, entries, options)?;
    Ok(OpenedDataDir {
        identity,
        store: created.store,
        machine: created.machine,
        checkpoint: None,
        log: created.log,
        initial: created.initial,
        remotes,
        has_v2_requests: false,
        is_new: true,
    })
}

fn refuse_database_without_log(paths: &DataDirPaths, disk: &Arc<dyn Disk>) -> Result<(), StartError> {
    let (committed, _lock) = storage::open_read_only(&**disk, &paths.db)?;
    let position = read_position(&committed).map_err(|source| DataDirError::Database {
        path: paths.db.clone(),
        source,
    })?;
    if position == LogPosition::default() {
        return Ok(());
    }
    let reason = format!(
        "there is a database that holds entries up to {}, but no log in {}; \
         put the log back or name its directory with --wal-dir, or restore from a backup",
        position.index,
        paths.wal.display()
    );
    Err(StartError::refused(&paths.data, reason))
}

/// An empty database file is treated as left over from a first start only if there is no other evidence that a member
/// has run here: a raft snapshot, a log in the default location, or recorded change times.
fn refuse_truncated_database(paths: &DataDirPaths, disk: &dyn Disk) -> Result<(), StartError> {
    const FIRST_START_FILES: [&str; 6] = ["snap", "db", "tmp-db", "wal", "wal.tmp", "lost+found"];
    let default_log = DataDirPaths::in_dir(&paths.data, None).wal;
    let mut evidence = wal::Log::exists(disk, &default_log)?.then_some(default_log);
    for directory in [&paths.data.join("member"), &paths.snap] {
        let names = disk.list(directory).map_err(StorageError::io("list", directory))?;
        let mut others = names
            .iter()
            .filter(|name| !FIRST_START_FILES.contains(&name.as_str()))
            .map(|name| directory.join(name));
        evidence = evidence.or_else(|| others.find(|path| *path != paths.wal));
    }
    let Some(evidence) = evidence else {
        tracing::warn!(
            path = %paths.db.display(),
            "replacing the empty database file of an interrupted first start"
        );
        return Ok(());
    };
    let reason = format!(
        "the database is empty and there is no log in {}, but {} shows that a member has run here; \
         put the log back or name its directory with --wal-dir, or restore from a backup",
        paths.wal.display(),
        evidence.display()
    );
    Err(StartError::refused(&paths.data, reason))
}

fn reopen(
    config: &Config,
    paths: &DataDirPaths,
    disk: &Arc<dyn Disk>,
    querier: &dyn ClusterQuerier,
) -> Result<OpenedDataDir, StartError> {
    let reopened = member::reopen(disk, paths, settings(config), ETCD_VERSION, log_notice)?;
    log_damaged_records(&reopened.verify_loaded()?);
    let found = reopened.initial();
    v2_keys::check(config, disk, &reopened, querier)?;
    let RecoveredDataDir {
        store,
        machine,
        checkpoint,
        log,
        ..
    } = reopened;
    if let Some(revision) = checkpoint {
        tracing::info!(revision = revision.0, "loaded the index checkpoint");
    }
    let recovered = log.recovered();
    let identity = NodeIdentity {
        cluster: recovered.metadata.cluster_id,
        member: MemberId(recovered.metadata.node_id.0),
    };
    let forced = if config.force_new_cluster {
        Some(plan_force_new_cluster(paths, &machine, identity, &found)?)
    } else {
        None
    };

    // Prepare the log for appending, which removes the remains of a torn write.
    let (mut log, recovered) = log.open(wal::Options::default())?;
    if let Some(copy) = &recovered.repaired {
        tracing::warn!(copy = %copy.display(), "removed a torn write from the end of the log");
    }
    let initial = match forced {
        Some(forced) => {
            // End the incarnation first: the new cluster must never run under the identity of the old one.
            let directory = paths.data.join("member");
            let ended = Incarnation::end(&**disk, &directory, forced.kept.0);
            ended.map_err(StorageError::io("write to", &directory))?;
            let initial = write_force_new_cluster(&mut log, found, forced)?;
            member::Marker::diverged(&paths.data).remove(&**disk)?;
            initial
        }
        None => found,
    };
    let applied = wal::Index(machine.applied().index);
    log_removed(&clean_snapshot_dir(&**disk, &paths.snap, applied)?);
    let has_v2_requests = initial
        .entries
        .iter()
        .any(|entry| entry.kind == EntryKind::Normal && Command::is_v2_request(&entry.data));
    Ok(OpenedDataDir {
        identity,
        store,
        machine,
        checkpoint,
        log,
        initial,
        remotes: Vec::new(),
        has_v2_requests,
        is_new: false,
    })
}

/// Logs a startup notice for the operator.
fn log_notice(notice: &StartupNotice<'_>) {
    match notice {
        StartupNotice::UnreadableSnapshot { path, reason: why } => {
            tracing::warn!(path = %path.display(), why, "skipping an unreadable raft snapshot");
        }
        StartupNotice::AdoptedSnapshotDb(index) => {
            tracing::info!(index = index.0, "switched to the database received from a leader");
        }
        StartupNotice::DiscardedCheckpoint(why) => {
            tracing::info!(%why, "discarded the index checkpoint; reading the whole database");
        }
        StartupNotice::CorrectedMembers => {
            tracing::info!("the members in the database differ from those in the log; corrected the database");
        }
    }
}

/// Logs the names of obsolete files.
pub(crate) fn log_removed(removed: &[PathBuf]) {
    for path in removed {
        tracing::info!(path = %path.display(), "removed an obsolete file");
    }
}

/// The changes that `--force-new-cluster` makes.
fn plan_force_new_cluster(
    paths: &DataDirPaths,
    machine: &StateMachine,
    identity: NodeIdentity,
    found: &consensus::InitialState,
) -> Result<ForceNewClusterPlan, StartError> {
    let refused = |reason: String| StartError::refused(&paths.data, reason);
    if machine.members().is_removed(identity.member) {
        return Err(refused(format!(
            "--force-new-cluster: member {} was removed from its cluster, and its id cannot be used again; \
             create a new cluster from its database with: holdfast snapshot restore {} --skip-hash-check",
            identity.member,
            paths.db.display()
        )));
    }
    let found = bootstrap::RecoveredLog {
        own: identity.node(),
        snapshot: &found.snapshot,
        hard_state: found.hard_state,
        applied: consensus::Index(machine.applied().index),
        entries: &found.entries,
    };
    bootstrap::plan_single_member(&found).map_err(refused)
}

/// Durably appends the entries that make this member the only member of its cluster.
fn write_force_new_cluster(
    log: &mut wal::Log,
    found: consensus::InitialState,
    forced: ForceNewClusterPlan,
) -> Result<consensus::InitialState, StorageError> {
    let ForceNewClusterPlan {
        kept,
        appended,
        hard_state,
    } = forced;
    let mut entries = found.entries;
    let dropped = entries.iter().filter(|entry| entry.index > kept).count();
    entries.retain(|entry| entry.index <= kept);
    tracing::warn!(
        dropped_entries = dropped,
        appended_changes = appended.len(),
        "forcing a new cluster: this member continues alone"
    );
    log.append(&appended, Some(&hard_state))?;
    log.sync()?;
    entries.extend(appended);
    Ok(consensus::InitialState {
        hard_state,
        entries,
        ..found
    })
}

/// The minimum TTL of a lease in seconds: longer than an election may take, as etcd computes it.
fn ttl_min(heartbeat_interval: Duration, election_timeout: Duration) -> i64 {
    let heartbeat = heartbeat_interval.as_millis().max(1);
    let election_ticks = election_timeout.as_millis() / heartbeat;
    let milliseconds = 3 * election_ticks / 2 * heartbeat;
    i64::try_from(milliseconds.div_ceil(1000)).unwrap_or(i64::MAX)
}

/// The settings of the state machine.
pub(crate) fn settings(config: &Config) -> StateMachineSettings {
    StateMachineSettings {
        lease_ttl_min: ttl_min(config.heartbeat_interval, config.election_timeout),
        persist_lease_checkpoints: config.lease_checkpoint_persist,
        learners_max: config.max_learners,
        verifies_checksums: config.corruption_checks.scrub.is_some(),
    }
}

#[cfg(test)]
mod tests;
