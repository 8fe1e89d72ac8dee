//! The gRPC API for clients: one file per service.
//!
//! Unknown services and methods return `Unimplemented`.

mod auth;
mod changes;
pub mod check;
mod cluster;
mod desk;
mod election;
mod health;
mod kv;
mod leader;
pub(crate) mod lease;
mod level;
mod list;
mod lock;
mod maintenance;
mod ownership;
mod past;
mod range_stream;
mod renewal_batches;
mod renewals;
mod space;
mod txn;
mod unary;
mod until_no_leader;
mod watch;
mod write;

use std::convert::Infallible;
use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{HeaderMap, Request, Response};
use proto::etcdserverpb::auth_server::AuthServer;
use proto::etcdserverpb::cluster_server::ClusterServer;
use proto::etcdserverpb::kv_server::KvServer;
use proto::etcdserverpb::lease_server::LeaseServer;
use proto::etcdserverpb::maintenance_server::MaintenanceServer;
use proto::grpc::health::v1::health_server::HealthServer;
use proto::holdfastpb::level_server::LevelServer;
use proto::holdfastpb::past_server::PastServer;
use proto::holdfastpb::space_server::SpaceServer;
use proto::v3electionpb::election_server::ElectionServer;
use proto::v3lockpb::lock_server::LockServer;
use tokio::runtime::Handle;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::{Status, body::Body};
use tower_service::Service;

use crate::calls::{self, Call};
use crate::http::CallBody;
use crate::requests::NoAnswer;
use crate::status::BadRequest;
use crate::this_member::{MESSAGE_OVERHEAD, Member};
use until_no_leader::UntilNoLeader;

/// Dispatches each gRPC call to its service.
#[derive(Clone)]
pub struct Api {
    kv: KvServer<kv::Kv>,
    runtime: Handle,
    txn: Arc<kv::Kv>,
    lease: LeaseServer<lease::Lease>,
    auth: AuthServer<auth::AuthService>,
    lock: LockServer<lock::Lock>,
    election: ElectionServer<election::Election>,
    member: Arc<Member>,
    maintenance: MaintenanceServer<maintenance::Maintenance>,
    cluster: ClusterServer<cluster::Cluster>,
    health: HealthServer<health::Health>,
    level: LevelServer<level::Level>,
    past: PastServer<past::Past>,
    space: SpaceServer<space::Space>,
}

impl Api {
    /// All services of one member. Must be called within the runtime that has time for long calls.
    pub fn new(member: Arc<Member>) -> Api {
        let received_max = member.limits().request_bytes + MESSAGE_OVERHEAD;
        let kv = Arc::new(kv::Kv::new(member.clone()));
        Api {
            runtime: Handle::current(),
            txn: kv.clone(),
            kv: KvServer::from_arc(kv)
                .max_decoding_message_size(received_max)
                .accept_compressed(Gzip)
                .max_encoding_message_size(usize::MAX),
            lease: LeaseServer::new(lease::Lease::new(member.clone()))
                .max_decoding_message_size(received_max)
                .accept_compressed(Gzip)
                .max_encoding_message_size(usize::MAX),
            maintenance: MaintenanceServer::new(maintenance::Maintenance::new(member.clone()))
                .max_decoding_message_size(received_max)
                .accept_compressed(Gzip),
            cluster: ClusterServer::new(cluster::Cluster::new(member.clone()))
                .max_decoding_message_size(received_max)
                .accept_compressed(Gzip),
            auth: AuthServer::new(auth::AuthService::new(member.clone()))
                .max_decoding_message_size(received_max)
                .accept_compressed(Gzip),
            lock: LockServer::new(lock::Lock::new(member.clone()))
                .max_decoding_message_size(received_max)
                .accept_compressed(Gzip),
            election: ElectionServer::new(election::Election::new(member.clone()))
                .max_decoding_message_size(received_max)
                .accept_compressed(Gzip),
            health: HealthServer::new(health::Health),
            level: LevelServer::new(level::Level {
                member: member.clone(),
            })
            .max_decoding_message_size(received_max)
            .accept_compressed(Gzip),
            past: PastServer::new(past::Past::new(member.clone()))
                .max_decoding_message_size(received_max)
                .max_encoding_message_size(usize::MAX)
                .accept_compressed(Gzip),
            space: SpaceServer::new(space::Space::new(member.clone()))
                .max_decoding_message_size(received_max)
                .max_encoding_message_size(usize::MAX)
                .accept_compressed(Gzip),
            member,
        }
    }
}

type Answer = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

impl Service<Request<CallBody>> for Api {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Answer;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<CallBody>) -> Answer {
        let Some(call) = request.body().call() else {
            return refuse(unknown(request.uri().path()));
        };
        let admitted = self
            .admit(request.headers())
            .and_then(|()| self.check_learner(call));
        if let Err(status) = admitted {
            return refuse(status);
        }
        let leaders = wants_leader(request.headers()).then(|| self.member.consensus.leaders());
        let answer = self.dispatch(call, request);
        match leaders.filter(|_| call.is_stream()) {
            None => answer,
            Some(leaders) => {
                let election_timeout = self.member.limits().election_timeout;
                Box::pin(async move {
                    let response = answer.await?;
                    Ok(UntilNoLeader::wrap(response, leaders, election_timeout))
                })
            }
        }
    }
}

fn wants_leader(headers: &HeaderMap) -> bool {
    headers
        .get("hasleader")
        .is_some_and(|value| value == "true")
}

impl Api {
    fn dispatch(&mut self, call: &Call, request: Request<CallBody>) -> Answer {
        match call.service.as_str() {
            "etcdserverpb.KV" if call.method == "Txn" => {
                let limits = self.member.limits();
                let received_max = limits.request_bytes + MESSAGE_OVERHEAD;
                txn::serve(
                    self.txn.clone(),
                    received_max,
                    limits.txn_operations,
                    request,
                )
            }
            "etcdserverpb.KV" => self.kv.call(request),
            "etcdserverpb.Watch" => {
                let response = watch::serve(self.member.clone(), request);
                Box::pin(ready(Ok(response)))
            }
            "etcdserverpb.Lease" => self.lease.call(request),
            "etcdserverpb.Maintenance" => self.maintenance.call(request),
            "etcdserverpb.Cluster" => self.cluster.call(request),
            "etcdserverpb.Auth" => self.auth.call(request),
            "v3lockpb.Lock" => self.lock.call(request),
            "v3electionpb.Election" => self.election.call(request),
            "grpc.health.v1.Health" => self.health.call(request),
            "holdfastpb.Level" => self.level.call(request),
            "holdfastpb.Past" => self.past.call(request),
            "holdfastpb.Space" => self.space.call(request),
            _ => refuse(unknown(&call.path)),
        }
    }
}

impl Api {
    /// A learner rejects most calls. Of ranges, [`kv`] accepts only serializable ones.
    fn check_learner(&self, call: &Call) -> Result<(), Status> {
        match self.member.is_learner() && !call.rules.learner {
            true => Err(BadRequest::Learner.into()),
            false => Ok(()),
        }
    }

    /// Checks a call's metadata.
    fn admit(&self, headers: &HeaderMap) -> Result<(), Status> {
        if let Some(version) = headers.get("client-api-version")
            && std::str::from_utf8(version.as_bytes()).is_err()
        {
            let text = "etcdserver: invalid client api version";
            return Err(Status::invalid_argument(text));
        }
        if wants_leader(headers) && self.member.leader() == 0 {
            return Err(NoAnswer::NoLeader.into());
        }
        match headers.get("grpc-encoding") {
            Some(encoding) if encoding != "identity" && encoding != "gzip" => {
                let name = String::from_utf8_lossy(encoding.as_bytes());
                Err(Status::unimplemented(format!(
                    "grpc: Decompressor is not installed for grpc-encoding {name:?}"
                )))
            }
            _ => Ok(()),
        }
    }
}

/// The error for an unknown service or method, in the words of etcd's gRPC library.
fn unknown(path: &str) -> Status {
    let path = path.trim_start_matches('/');
    let (service, method) = path.split_once('/').unwrap_or((path, ""));
    Status::unimplemented(match calls::has_service(service) {
        true => format!("unknown method {method} for service {service}"),
        false => format!("unknown service {service}"),
    })
}

fn refuse(status: Status) -> Answer {
    Box::pin(ready(Ok(status.into_http())))
}
