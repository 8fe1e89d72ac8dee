//! A member's data directory, created and opened with the server's own code.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use consensus::{ConfigurationChange, ConfigurationChangeKind, Entry, EntryKind, Index, NodeId, Options, Term};
use member::{
    ApplyLoop, ApplyStartState, CreatedDataDir, DataDirPaths, IncomingSnapshot, Journal, RetentionOptions,
    StartupNotice, clean_snapshot_dir, create, reopen, start_consensus,
};
use state_machine::{Member as MemberRecord, MemberId};
use storage::disk::Disk;
use storage::wal::{self, ZeroFillMode};
use storage::{BackupReader, Committed};

use crate::applier::{Applier, SETTINGS, apply_pace};
use crate::member::Member;
use crate::planted_bugs::Bug;
use crate::scenario::Scenario;
use crate::world::{Failure, MemberInstance};

/// The size of the writes that copy a database.
const COPY_CHUNK_BYTES: usize = 64 << 10;
const CLUSTER: u64 = 0xc1;

pub(crate) fn paths() -> DataDirPaths {
    DataDirPaths::in_dir(Path::new("/"), None)
}

/// The data of a configuration change that adds or promotes a member.
pub(crate) fn conf_change(kind: ConfigurationChangeKind, id: u64, promotes: bool) -> ConfigurationChange {
    let member = MemberRecord {
        id: MemberId(id),
        peer_urls: vec![format!("http://{id}")],
        learner: kind == ConfigurationChangeKind::AddLearnerNode,
        name: String::new(),
        client_urls: Vec::new(),
    };
    let mut json = serde_json::to_value(member).expect("plain data");
    if promotes {
        json["isPromote"] = true.into();
    }
    ConfigurationChange {
        id: 0,
        kind,
        node_id: NodeId(id),
        context: Some(Bytes::from(json.to_string())),
    }
}

/// The first log entries of every initial member.
fn bootstrap(members: u64) -> Vec<Entry> {
    let entry = |id: u64| Entry {
        kind: EntryKind::ConfChange,
        term: Term(1),
        index: Index(id),
        data: conf_change(ConfigurationChangeKind::AddNode, id, false).encode(),
    };
    (1..=members).map(entry).collect()
}

/// Starts a member from the data on its disk. If the disk has no data, the member either bootstraps as an initial
/// member, or joins and receives all data from the other members.
pub(crate) fn open(
    disk: Arc<dyn Disk>,
    instance: MemberInstance,
    joins: bool,
    scenario: &Arc<Scenario>,
) -> Result<Member, Failure> {
    let paths = paths();
    let options = wal::Options {
        segment_size: scenario.segment_size,
        zeros_ahead: scenario.segment_size / 2,
        fill_mode: ZeroFillMode::Inline,
    };
    let opened = if wal::Log::exists(&*disk, &paths.wal)? {
        reopen_existing(&disk, &paths, options)?
    } else {
        let metadata = wal::Metadata {
            node_id: wal::NodeId(instance.id),
            cluster_id: wal::ClusterId(CLUSTER),
        };
        let entries = bootstrap(if joins { 0 } else { scenario.members });
        create(&disk, &paths, SETTINGS, metadata, entries, options)?
    };
    let CreatedDataDir {
        store,
        machine,
        log,
        mut initial,
    } = opened;
    if scenario.bug == Some(Bug::VoteForgotten) {
        initial.hard_state.vote = NodeId(0);
    }
    let snapshot_index = initial.snapshot.index.0;
    let stored_state = initial.hard_state;
    let options = Options {
        id: NodeId(instance.id),
        election_ticks: scenario.election_ticks,
        heartbeat_ticks: 1,
        commit_with_entries: true,
        seed: scenario.seed ^ instance.generation,
        applied: Index(0),
        limits: scenario.limits,
    };
    let (node, configuration) = start_consensus(options, initial, &machine)?;
    let initial_state = ApplyStartState {
        machine,
        settings: SETTINGS,
        configuration,
        snapshot_index,
        has_v2_requests: false,
    };
    let applying = ApplyLoop::new(initial_state, apply_pace(scenario));
    let applier = Applier::new(instance, store, applying, scenario);
    let files = RetentionOptions {
        disk,
        snapshot_dir: paths.snap,
        segments_max: scenario.files_kept,
        entries_kept: scenario.catch_up,
        snapshots_max: scenario.files_kept,
    };
    let journal = Journal::new(log, files);
    Ok(Member::new(
        instance,
        scenario.clone(),
        node,
        journal,
        stored_state,
        applier,
    ))
}

fn reopen_existing(
    disk: &Arc<dyn Disk>,
    paths: &DataDirPaths,
    options: wal::Options,
) -> Result<CreatedDataDir, Failure> {
    let reopened = reopen(disk, paths, SETTINGS, "3.7.0", |notice| {
        assert!(matches!(notice, StartupNotice::AdoptedSnapshotDb(_)), "{notice:?}");
    })?;
    let initial = reopened.initial();
    if reopened.log.recovered().hard_state.commit.0 < initial.snapshot.index.0 {
        return Err("etcd would refuse this log: it was purged beyond its commit index".into());
    }
    let (log, _) = reopened.log.open(options)?;
    let applied = wal::Index(reopened.machine.applied().index);
    clean_snapshot_dir(&**disk, &paths.snap, applied)?;
    Ok(CreatedDataDir {
        store: reopened.store,
        machine: reopened.machine,
        log,
        initial,
    })
}

/// Stores a database received from a leader next to the member's own, durably.
pub(crate) fn receive(
    disk: Arc<dyn Disk>,
    index: Index,
    database: &Committed,
    bug: Option<Bug>,
) -> Result<(), Failure> {
    let mut receiving = IncomingSnapshot::create(disk, &paths().snap, index.0)?;
    let mut copy = BackupReader::new(database)?;
    loop {
        let chunk = copy.read(COPY_CHUNK_BYTES)?;
        if chunk.is_empty() {
            break;
        }
        receiving.write(&chunk)?;
    }
    if bug != Some(Bug::ReceivedNotSynced) {
        receiving.sync()?;
    }
    receiving.finish(index)?;
    Ok(())
}
