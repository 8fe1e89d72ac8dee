//! Backups from a mock member that speaks real gRPC and sends the given data.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use proto::etcdserverpb::maintenance_server::{Maintenance, MaintenanceServer};
use proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeRequest, DowngradeResponse,
    HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse, ResponseHeader,
    SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use sha2::{Digest, Sha256};
use tonic::codegen::tokio_stream;
use tonic::{Request, Response, Status};

use super::confirmation::Reference;
use super::create::{BackupOptions, NameSlot, create};
use crate::backup::stored::snapshot::{SNAPSHOT, file_names};
use crate::backup::stored::{Author, BackupError};
use crate::client::{MemberAddress, MemberClient};
use crate::clock::Deadline;
use crate::command::runtime;
use crate::host::server_tool_built as built;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A member that streams `chunks` as its snapshot. If `aborts` is set, the member sends an error instead of the last
/// chunk.
#[derive(Clone)]
struct MockMember {
    chunks: Vec<Bytes>,
    aborts: bool,
}

#[tonic::async_trait]
impl Maintenance for MockMember {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        Ok(Response::new(StatusResponse {
            header: Some(ResponseHeader {
                revision: 42,
                member_id: 7,
                ..Default::default()
            }),
            version: "3.6.0".to_owned(),
            db_size: 4096,
            ..Default::default()
        }))
    }

    type SnapshotStream = std::pin::Pin<Box<dyn tokio_stream::Stream<Item = Result<SnapshotResponse, Status>> + Send>>;

    async fn snapshot(&self, _: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let mut left: u64 = self.chunks.iter().map(|chunk| chunk.len() as u64).sum();
        let mut responses: Vec<Result<SnapshotResponse, Status>> = Vec::new();
        for chunk in &self.chunks {
            left -= chunk.len() as u64;
            responses.push(Ok(SnapshotResponse {
                remaining_bytes: left,
                blob: chunk.clone(),
                ..Default::default()
            }));
        }
        if self.aborts {
            responses.pop();
            responses.push(Err(Status::unavailable("the member is going down")));
        }
        Ok(Response::new(Box::pin(tokio_stream::iter(responses))))
    }

    async fn alarm(&self, _: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        Err(Status::unimplemented("alarm"))
    }

    async fn defragment(&self, _: Request<DefragmentRequest>) -> Result<Response<DefragmentResponse>, Status> {
        Err(Status::unimplemented("defragment"))
    }

    async fn hash(&self, _: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        Err(Status::unimplemented("hash"))
    }

    async fn hash_kv(&self, _: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        Err(Status::unimplemented("hash_kv"))
    }

    async fn move_leader(&self, _: Request<MoveLeaderRequest>) -> Result<Response<MoveLeaderResponse>, Status> {
        Err(Status::unimplemented("move_leader"))
    }

    async fn downgrade(&self, _: Request<DowngradeRequest>) -> Result<Response<DowngradeResponse>, Status> {
        Err(Status::unimplemented("downgrade"))
    }
}

/// Serves on a free port until the test process exits.
fn serve(member: MockMember) -> MemberClient {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listen");
    let address: SocketAddr = listener.local_addr().expect("address");
    listener.set_nonblocking(true).expect("nonblocking");
    std::thread::spawn(move || {
        let runtime = runtime::current_thread();
        runtime.expect("runtime").block_on(async move {
            let listener = tokio::net::TcpListener::from_std(listener).expect("listener");
            loop {
                let (stream, _) = listener.accept().await.expect("accept");
                let service = TowerToHyperService::new(MaintenanceServer::new(member.clone()));
                let executor = TokioExecutor::new();
                tokio::spawn(
                    hyper::server::conn::http2::Builder::new(executor).serve_connection(TokioIo::new(stream), service),
                );
            }
        });
    });
    let url = format!("http://{address}").parse().expect("url");
    MemberClient::connect(&MemberAddress::at(url, None)).expect("connect")
}

/// A one-page database in three chunks. The trailing hash is split across the last two chunks.
fn valid_chunks() -> Vec<Bytes> {
    let page = vec![7; 4096];
    let mut all = page.clone();
    all.extend_from_slice(&Sha256::digest(&page));
    [&all[..3000], &all[3000..4100], &all[4100..]]
        .map(Bytes::copy_from_slice)
        .to_vec()
}

fn names(dir: &Path) -> Vec<String> {
    let mut names = file_names(dir).expect("directory");
    names.sort();
    names
}

fn create_in(dir: &Path, client: &mut MemberClient) -> BackupError {
    let tool = built();
    let options = BackupOptions {
        kept_at: None,
        cluster_name: "test",
        ca_fingerprint: None,
        author: Author::default(),
        slot: NameSlot::ANY,
        incarnations: &[],
        dir,
        tool: &tool,
        config: "schema = 1\n",
        deadline: Deadline::within(TIMEOUT),
        bar: &crate::progress::ProgressLine::new("test", false),
    };
    create(client, &options, Reference::NotNeeded).expect_err("no backup")
}

/// Writes a backup that was never verified.
fn write_unverified(dir: &Path, name: &str) {
    std::fs::create_dir(dir.join(name)).expect("directory");
    std::fs::write(dir.join(name).join(SNAPSHOT), "x").expect("file");
}

#[test]
fn invalid_snapshot_creates_no_backup_and_keeps_old_backups() {
    let mut flipped = valid_chunks().concat();
    flipped[100] ^= 1;
    let cut = valid_chunks().concat()[..4096 - 512].to_vec();
    let cases = [
        (vec![Bytes::from(flipped)], false, "but the hash at offset"),
        (vec![Bytes::from(cut)], false, "not a multiple of the page size"),
        (Vec::new(), false, "0 bytes"),
        (valid_chunks(), true, "going down"),
        // The hash is right, but no server could start with this content.
        (valid_chunks(), false, "snapshot verify"),
    ];
    for (chunks, aborts, expected) in cases {
        let dir = tempfile::tempdir().expect("temporary directory");
        write_unverified(dir.path(), "holdfast-20260101T000000Z-r1");
        let before = names(dir.path());
        let mut client = serve(MockMember { chunks, aborts });
        let error = create_in(dir.path(), &mut client).to_string();
        assert!(error.contains(expected), "wanted {expected:?}: {error}");
        assert_eq!(names(dir.path()), before, "{expected}");
    }
}

#[test]
fn cleanup_removes_only_our_partial_backups() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let spec = crate::config::parse("", None).expect("the defaults");
    let local = crate::backup::LocalBackups {
        spec: &spec,
        dir: dir.path(),
        state: dir.path(),
    };
    let id = local.author().id;
    let own = [
        format!("holdfast-20260101T000000Z-r1.{id}.part"),
        format!("trial-{id}.scratch"),
        "holdfast-20260101T000000Z-r1.part".to_owned(),
    ];
    let others = [
        "holdfast-20260101T000000Z-r1.0123456789ab.part",
        "holdfast-20260102T000000Z-r2",
        "notes.part",
        "trial-0123456789ab.scratch",
    ];
    for name in own.iter().map(String::as_str).chain(others) {
        write_unverified(dir.path(), name);
    }
    local.remove_leftovers().expect("removed");
    assert_eq!(names(dir.path()), others);
}
