//! The maintenance service.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mvcc::Revision;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::downgrade_request::DowngradeAction;
use proto::etcdserverpb::maintenance_server;
use proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeInfo, DowngradeRequest,
    DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, InternalRaftRequest,
    MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use proto::membershippb::DowngradeInfoSetRequest;
use sha2::{Digest, Sha256};
use state_machine::{CommandResult, MemberId, StateMachineError, schema, version_numbers};
use storage::{BackupReader, Committed, StorageError};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, async_trait};

use crate::config::ETCD_VERSION;
use crate::handle::caller::Caller;
use crate::handle::local_member::LocalMember;
use crate::handle::status::{BadRequest, from_join_error, run_blocking};
use crate::sys::clock;
use crate::tasks::cluster_version;

/// Bytes of a snapshot per message. With etcd's 32 KiB, the hand-overs between threads cost more than the SHA-256.
const BLOB_SIZE: usize = 512 << 10;
/// Maximum number of snapshot messages queued for a slow client.
const BLOB_QUEUE_MAX: usize = 3;
/// Maximum concurrent snapshots; further requests wait. Each snapshot occupies a thread, and prevents reuse of the
/// database pages that it reads.
const SNAPSHOTS_MAX: usize = 4;
/// A snapshot is aborted when its client has read nothing for this long.
const SNAPSHOT_STALL_MAX: Duration = Duration::from_secs(60);
/// Maximum number of concurrent hash computations. Each computation reads the whole database as fast as it can.
const HASHES_MAX: usize = 1;
/// Maximum read rate of a snapshot, so that writes keep their share of the disk.
const SNAPSHOT_BYTES_PER_SECOND: f64 = 256.0 * 1024.0 * 1024.0;
/// The quota value that is reported when the database has no quota. The command line uses the same value for "no
/// quota".
const NO_QUOTA: i64 = -1;

pub(super) struct MaintenanceService {
    member: Arc<LocalMember>,
    snapshots: Arc<Semaphore>,
    hashes: Arc<Semaphore>,
}

impl MaintenanceService {
    pub(super) fn new(member: Arc<LocalMember>) -> MaintenanceService {
        MaintenanceService {
            member,
            snapshots: Arc::new(Semaphore::new(SNAPSHOTS_MAX)),
            hashes: Arc::new(Semaphore::new(HASHES_MAX)),
        }
    }

    /// The requested version as `X.Y.0`, if the cluster can be downgraded to it.
    async fn downgrade_target(&self, text: &str) -> Result<String, Status> {
        let (major, minor) = version_numbers(text).ok_or(BadRequest::InvalidDowngradeFormat)?;
        let state = self.member.linearizable_state().await?;
        let version = state.members.version_numbers().ok_or(BadRequest::NoClusterVersion)?;
        if (major, minor + 1) != version {
            return Err(BadRequest::InvalidDowngradeTarget.into());
        }
        if state.downgrade.enabled {
            return Err(BadRequest::DowngradeInProgress.into());
        }
        Ok(format!("{major}.{minor}.0"))
    }

    async fn set_downgrade(&self, caller: &Caller, enabled: bool, ver: String) -> Result<(), Status> {
        let request = InternalRaftRequest {
            downgrade_info_set: Some(DowngradeInfoSetRequest { enabled, ver }),
            ..Default::default()
        };
        self.member.submit(caller, request).await?;
        Ok(())
    }
}

#[async_trait]
impl maintenance_server::Maintenance for MaintenanceService {
    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let caller = self.member.caller(&request)?;
        let alarm = request.into_inner();
        let state = self.member.state();
        match alarm.action() {
            AlarmAction::Get => caller.require_user(&state)?,
            AlarmAction::Activate | AlarmAction::Deactivate => caller.require_root(&state)?,
        }

        let alarm = Some(alarm);
        let request = InternalRaftRequest {
            alarm,
            ..Default::default()
        };
        let (result, revision) = self.member.submit(&caller, request).await?;
        let alarms = match result {
            CommandResult::Alarms(alarms) => alarms,
            _ => Vec::new(),
        };
        let alarms = alarms.iter().map(|alarm| AlarmMember {
            member_id: alarm.member.0,
            alarm: alarm.kind.to_wire(),
        });
        let header = self.member.header(revision);
        Ok(Response::new(AlarmResponse {
            header,
            alarms: alarms.collect(),
        }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let caller = self.member.caller(&request)?;
        let state = self.member.state();
        caller.require_user(&state)?;
        let leader = self.member.consensus.leader();
        let mut errors = Vec::new();
        if leader == 0 {
            errors.push("etcdserver: no leader".to_owned());
        }
        for alarm in state.alarms.iter() {
            let (member, kind) = (alarm.member.0, alarm.kind.name());
            errors.push(format!("memberID:{member} alarm:{kind} "));
        }
        let version = state.members.version().unwrap_or_default();
        Ok(Response::new(StatusResponse {
            header: self.member.header_of(&state),
            version: ETCD_VERSION.to_owned(),
            db_size: to_i64(state.size),
            leader,
            // The published commit index may briefly lag behind the applied index. Applied entries are always
            // committed, so report the higher index.
            raft_index: self.member.consensus.commit().max(state.applied.index),
            raft_term: state.applied.term,
            raft_applied_index: state.applied.index,
            errors,
            db_size_in_use: to_i64(state.size_in_use),
            is_learner: self.member.is_learner(),
            storage_version: version.to_owned(),
            db_size_quota: self.member.space.quota().map_or(NO_QUOTA, to_i64),
            downgrade_info: Some(DowngradeInfo {
                enabled: state.downgrade.enabled,
                target_version: state.downgrade.target_version.clone(),
            }),
        }))
    }

    async fn defragment(&self, request: Request<DefragmentRequest>) -> Result<Response<DefragmentResponse>, Status> {
        let caller = self.member.caller(&request)?;
        caller.require_root(&self.member.state())?;
        self.member.defragment().await?;
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let caller = self.member.caller(&request)?;
        caller.require_root(&self.member.state())?;
        let permit = acquire(&self.hashes).await;
        let committed = self.member.flush().await?;
        let metrics = self.member.metrics.clone();
        let hash = run_blocking(move || {
            let _permit = permit;
            let started = clock::monotonic();
            let hash = database_hash(&committed);
            let took = clock::monotonic() - started;
            metrics.mvcc.hash_duration.observe(took.as_secs_f64());
            hash
        })
        .await?
        .map_err(|error| self.member.handle_read_error(StateMachineError::from(error)))?;
        let header = self.member.header_of(&self.member.state());
        Ok(Response::new(HashResponse { header, hash }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        let caller = self.member.caller(&request)?;
        let revision = request.into_inner().revision;
        caller.require_root(&self.member.state())?;
        let permit = acquire(&self.hashes).await;
        let member = self.member.clone();
        // Compute the hash in a separate task, so that the permit is held until the computation ends even if the client
        // disconnects.
        let hash = tokio::spawn(async move {
            let _permit = permit;
            member.hash_kv(Revision(revision)).await
        })
        .await
        .map_err(|lost| from_join_error(&lost))??;
        Ok(Response::new(HashKvResponse {
            header: self.member.header(hash.current),
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.revision.0,
        }))
    }

    type SnapshotStream = ReceiverStream<SnapshotChunk>;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let caller = self.member.caller(&request)?;
        caller.require_root(&self.member.state())?;
        let permit = acquire(&self.snapshots).await;
        let committed = self.member.flush().await?;
        // The snapshot may have writes that follow a revocation during these waits.
        self.member.caller(&request)?.require_root(&self.member.state())?;
        let (sender, receiver) = mpsc::channel(BLOB_QUEUE_MAX);
        let member = self.member.clone();
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let started = clock::monotonic();
            let on_read_error = |error: StorageError| member.handle_read_error(StateMachineError::from(error));
            send_snapshot(&committed, &sender, SNAPSHOT_STALL_MAX, on_read_error);
            let took = (clock::monotonic() - started).as_secs_f64();
            let metrics = &member.metrics;
            metrics.disk.backend_snapshot_duration.observe(took);
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Result<Response<MoveLeaderResponse>, Status> {
        let caller = self.member.caller(&request)?;
        let target = MemberId(request.into_inner().target_id);
        let state = self.member.state();
        caller.require_root(&state)?;
        if self.member.leader() != self.member.identity().member.0 {
            return Err(BadRequest::NotLeader.into());
        }
        match state.members.get(target) {
            Some(member) if !member.learner => {
                self.member.transfer_leadership(target).await?;
                Ok(Response::new(MoveLeaderResponse { header: None }))
            }
            _ => Err(BadRequest::BadTransferee.into()),
        }
    }

    async fn downgrade(&self, request: Request<DowngradeRequest>) -> Result<Response<DowngradeResponse>, Status> {
        let caller = self.member.caller(&request)?;
        let request = request.into_inner();
        caller.require_root(&self.member.state())?;
        match request.action() {
            _ if DowngradeAction::try_from(request.action).is_err() => {
                return Err(BadRequest::UnknownAction.into());
            }
            DowngradeAction::Validate => drop(self.downgrade_target(&request.version).await?),
            DowngradeAction::Enable => {
                let target = self.downgrade_target(&request.version).await?;
                self.set_downgrade(&caller, true, target).await?;
            }
            DowngradeAction::Cancel if self.member.state().downgrade.enabled => {
                self.set_downgrade(&caller, false, String::new()).await?;
            }
            DowngradeAction::Cancel => {}
        }
        let state = self.member.state();
        let version = state.members.version_numbers();
        let response = DowngradeResponse {
            header: self.member.header_of(&state),
            version: version.map_or_else(String::new, |(major, minor)| format!("{major}.{minor}")),
        };
        cluster_version::start_downgrade(&self.member).await;
        Ok(Response::new(response))
    }
}

async fn acquire(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    let permit = semaphore.clone().acquire_owned().await;
    permit.expect("the semaphore is never closed")
}

type SnapshotChunk = Result<SnapshotResponse, Status>;

/// Sends the database file in chunks, followed by a final message with its SHA-256 or with the error. A queue slot for
/// the final message is reserved up front. Otherwise a client that stops reading would mistake a truncated snapshot for
/// a complete one.
fn send_snapshot(
    committed: &Committed,
    client: &mpsc::Sender<SnapshotChunk>,
    stall_max: Duration,
    on_read_error: impl Fn(StorageError) -> Status,
) {
    let Ok(last) = client.clone().try_reserve_owned() else {
        // The client has disconnected.
        return;
    };
    last.send(send_chunks(committed, client, stall_max, on_read_error));
}

/// Sends the database file in chunks, and returns the final message for the caller to send.
fn send_chunks(
    committed: &Committed,
    client: &mpsc::Sender<SnapshotChunk>,
    stall_max: Duration,
    on_read_error: impl Fn(StorageError) -> Status,
) -> SnapshotChunk {
    let started = clock::monotonic();
    let version = storage_version(committed).map_err(&on_read_error)?;
    let mut copy = BackupReader::new(committed).map_err(&on_read_error)?;
    let mut rest = copy.size();
    let mut hash = Sha256::new();
    while rest > 0 {
        let blob = copy.read(BLOB_SIZE).map_err(&on_read_error)?;
        hash.update(&blob);
        rest -= blob.len() as u64;
        let message = SnapshotResponse {
            header: None,
            remaining_bytes: rest,
            blob,
            version: version.clone(),
        };
        let sent = client.send_timeout(Ok(message), stall_max);
        if Handle::current().block_on(sent).is_err() {
            let text = format!("holdfast: client read nothing for {stall_max:?}; request the snapshot again");
            return Err(Status::deadline_exceeded(text));
        }
        let due = (copy.size() - rest) as f64 / SNAPSHOT_BYTES_PER_SECOND;
        std::thread::sleep(Duration::from_secs_f64(due).saturating_sub(clock::monotonic() - started));
    }
    Ok(SnapshotResponse {
        blob: Bytes::copy_from_slice(&hash.finalize()),
        version,
        ..Default::default()
    })
}

/// Returns the storage version (level) recorded in a database. Databases below level 3.6 record none.
fn storage_version(committed: &Committed) -> Result<String, StorageError> {
    let meta = committed.bucket(schema::META)?;
    let version = meta
        .map(|meta| meta.get(schema::STORAGE_VERSION))
        .transpose()?
        .flatten();
    Ok(version.map_or_else(String::new, |text| String::from_utf8_lossy(&text).into_owned()))
}

fn to_i64(size: u64) -> i64 {
    i64::try_from(size).expect("no file is larger than 2^63 bytes")
}

/// CRC-32C over the names and records of all buckets, except the records that differ even between consistent members.
fn database_hash(committed: &Committed) -> Result<u32, StorageError> {
    let mut hash = 0;
    for name in committed.bucket_names()? {
        let Ok(text) = std::str::from_utf8(&name) else {
            continue;
        };
        if text == mvcc::CHECKSUM_BUCKET {
            continue;
        }
        let bucket = committed.bucket(text)?.expect("the bucket was listed");
        hash = crc32c::crc32c_append(hash, &name);
        let is_meta = name == schema::META.as_bytes();
        for record in bucket.range(&[])? {
            let (key, value) = record?;
            let excluded = [
                schema::CONSISTENT_INDEX,
                schema::TERM,
                schema::STORAGE_VERSION,
                schema::STATE_CHECKSUM,
                schema::MARKS_CHECKSUM,
            ];
            if is_meta && excluded.contains(&&key[..]) {
                continue;
            }
            hash = crc32c::crc32c_append(hash, &key);
            hash = crc32c::crc32c_append(hash, &value);
        }
    }
    Ok(hash)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use storage::disk::simulated::SimulatedDisk;
    use storage::{Batch, Store};

    use super::*;

    /// Without the error, the truncated snapshot would look complete and be kept as a backup.
    #[tokio::test]
    async fn stalled_snapshot_ends_with_an_error() {
        let disk = Arc::new(SimulatedDisk::new());
        let mut store = Store::create(disk, Path::new("/db")).unwrap();
        let mut batch = Batch::new();
        let value = vec![1; 2 * BLOB_SIZE * BLOB_QUEUE_MAX];
        batch.put("key", "k".into(), value.into());
        store.commit(batch).unwrap();
        let committed = store.committed().clone();
        let (sender, mut receiver) = mpsc::channel(BLOB_QUEUE_MAX);
        let sending = tokio::task::spawn_blocking(move || {
            let on_read_error = |fault: StorageError| panic!("{fault}");
            send_snapshot(&committed, &sender, Duration::from_millis(1), on_read_error);
        });
        sending.await.unwrap();
        let mut chunks = Vec::new();
        while let Some(chunk) = receiver.recv().await {
            chunks.push(chunk);
        }
        let (last, before) = chunks.split_last().unwrap();
        assert!(before.iter().all(Result::is_ok));
        let refused = last.as_ref().expect_err("the snapshot is incomplete");
        assert_eq!(refused.code(), tonic::Code::DeadlineExceeded);
    }
}
