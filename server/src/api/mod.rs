//! The gRPC API for clients: one module per service.
//!
//! Unknown services and methods return `Unimplemented`.

mod audit;
mod auth;
mod changes;
mod check;
mod cluster;
mod conditions;
mod election;
mod forward;
mod health;
mod kv;
mod lease;
mod level;
mod lock;
mod log_stream;
mod maintenance;
pub(crate) mod member_pages;
mod ownership;
mod past;
pub(crate) mod peer_handler;
mod renewal_batches;
mod renewals;
mod space;
mod stream_end;
mod unary;
mod watch;

use std::convert::Infallible;
use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{HeaderValue, Request, Response};
use proto::etcdserverpb::auth_server::AuthServer;
use proto::etcdserverpb::cluster_server::ClusterServer;
use proto::etcdserverpb::lease_server::LeaseServer;
use proto::etcdserverpb::maintenance_server::MaintenanceServer;
use proto::grpc::health::v1::health_server::HealthServer;
use proto::holdfastpb::conditions_server::ConditionsServer;
use proto::holdfastpb::level_server::LevelServer;
use proto::holdfastpb::past_server::PastServer;
use proto::holdfastpb::space_server::SpaceServer;
use proto::v3electionpb::election_server::ElectionServer;
use proto::v3lockpb::lock_server::LockServer;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::{Status, body::Body};
use tower_service::Service;

use crate::handle::credentials::CallMetadata;
use crate::handle::local_member::{LocalMember, MESSAGE_OVERHEAD};
use crate::handle::status::BadRequest;
use crate::http::CallBody;
use crate::rpc::methods::{self, RpcMethod};

/// Dispatches each gRPC call to its service.
#[derive(Clone)]
pub(crate) struct Api {
    lease: LeaseServer<lease::LeaseService>,
    auth: AuthServer<auth::AuthService>,
    lock: LockServer<lock::LockService>,
    election: ElectionServer<election::ElectionService>,
    member: Arc<LocalMember>,
    maintenance: MaintenanceServer<maintenance::MaintenanceService>,
    cluster: ClusterServer<cluster::ClusterService>,
    health: HealthServer<health::HealthService>,
    conditions: ConditionsServer<conditions::ConditionsService>,
    level: LevelServer<level::LevelService>,
    past: PastServer<past::PastService>,
    space: SpaceServer<space::SpaceService>,
}

impl Api {
    /// All services of one member.
    pub(crate) fn new(member: Arc<LocalMember>) -> Api {
        let received_max = member.limits().request_bytes + MESSAGE_OVERHEAD;
        // The generated servers all have these methods but share no trait, so a macro configures them.
        macro_rules! configured {
            ($server:expr) => {
                $server
                    .max_decoding_message_size(received_max)
                    .accept_compressed(Gzip)
                    .send_compressed(Gzip)
            };
        }
        Api {
            lease: configured!(LeaseServer::new(lease::LeaseService::new(member.clone()))),
            maintenance: configured!(MaintenanceServer::new(maintenance::MaintenanceService::new(
                member.clone()
            ))),
            cluster: configured!(ClusterServer::new(cluster::ClusterService::new(member.clone()))),
            auth: configured!(AuthServer::new(auth::AuthService::new(member.clone()))),
            lock: configured!(LockServer::new(lock::LockService::new(member.clone()))),
            election: configured!(ElectionServer::new(election::ElectionService::new(member.clone()))),
            health: HealthServer::new(health::HealthService),
            conditions: configured!(ConditionsServer::new(conditions::ConditionsService {
                member: member.clone()
            })),
            level: configured!(LevelServer::new(level::LevelService { member: member.clone() })),
            past: configured!(PastServer::new(past::PastService::new(member.clone()))),
            space: configured!(SpaceServer::new(space::SpaceService::new(member.clone()))),
            member,
        }
    }
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

impl Service<Request<CallBody>> for Api {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<CallBody>) -> ResponseFuture {
        let Some(call) = request.body().call() else {
            return reject(unknown_method(request.uri().path()));
        };
        self.start_call(call, request).unwrap_or_else(reject)
    }
}

impl Api {
    fn start_call(&mut self, call: &'static RpcMethod, request: Request<CallBody>) -> Result<ResponseFuture, Status> {
        let metadata = CallMetadata::from_headers(request.headers());
        admit(&metadata)?;
        // A learner serves only serializable ranges.
        if self.member.is_learner() && !call.rules.learner {
            return Err(BadRequest::NotSupportedForLearner.into());
        }
        let (requires_leader, is_gzip) = (metadata.requires_leader(), metadata.is_gzip());
        let credentials = metadata.credentials(request.extensions().get());
        let is_token_ahead = self.member.is_token_ahead(&credentials);
        let start = move |api: &mut Api, mut request: Request<CallBody>| {
            let end = stream_end::for_call(&api.member, call, requires_leader, &credentials);
            if is_long_lived(call) {
                request.extensions_mut().insert(api.member.pin_login(credentials));
            }
            // Like etcd, compress responses only if the request is compressed. Advertised gzip support is not enough,
            // because most clients advertise it by default.
            let headers = request.headers_mut();
            if is_gzip {
                headers.insert("grpc-accept-encoding", HeaderValue::from_static("gzip"));
            } else {
                headers.remove("grpc-accept-encoding");
            }
            let response = api.dispatch(call, request);
            match end {
                None => response,
                Some(end) => Box::pin(async move { Ok(stream_end::wrap(response.await?, end)) }),
            }
        };
        let lacks_leader = requires_leader && self.member.leader() == 0;
        if !is_token_ahead && !lacks_leader {
            return Ok(start(self, request));
        }
        let mut api = self.clone();
        Ok(Box::pin(async move {
            let admitted = async {
                if lacks_leader {
                    api.member.await_election().await?;
                }
                if is_token_ahead {
                    api.member.await_logins().await?;
                }
                Ok::<(), Status>(())
            };
            match admitted.await {
                Ok(()) => start(&mut api, request).await,
                Err(status) => Ok(status.into_http()),
            }
        }))
    }

    fn dispatch(&mut self, call: &'static RpcMethod, request: Request<CallBody>) -> ResponseFuture {
        match call.service.as_str() {
            "etcdserverpb.KV" => {
                let kv = kv::KvService::new(self.member.clone());
                Box::pin(async move {
                    let response = kv::task::serve(kv, &call.method, request).await;
                    Ok(response.unwrap_or_else(Status::into_http))
                })
            }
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
            "holdfastpb.Conditions" => self.conditions.call(request),
            "holdfastpb.Space" => self.space.call(request),
            _ => reject(unknown_method(&call.path)),
        }
    }
}

/// Whether calls of this method may still check permissions long after they have started.
fn is_long_lived(call: &RpcMethod) -> bool {
    const METHODS: [&str; 7] = [
        "Watch",
        "LeaseKeepAlive",
        "Lock",
        "Campaign",
        "Observe",
        "Log",
        "Snapshot",
    ];
    METHODS.contains(&call.method.as_str()) && !call.service.starts_with("grpc.")
}

/// Checks a call's metadata.
fn admit(metadata: &CallMetadata<'_>) -> Result<(), Status> {
    let version = metadata.client_version.unwrap_or_default();
    if std::str::from_utf8(version).is_err() {
        let text = "etcdserver: invalid client api version";
        return Err(Status::invalid_argument(text));
    }
    match metadata.encoding {
        None | Some(b"identity" | b"gzip") => Ok(()),
        Some(encoding) => {
            let name = String::from_utf8_lossy(encoding);
            Err(Status::unimplemented(format!(
                "grpc: Decompressor is not installed for grpc-encoding {name:?}"
            )))
        }
    }
}

/// The error for an unknown service or method, with the same message as etcd's gRPC library.
fn unknown_method(path: &str) -> Status {
    let path = path.trim_start_matches('/');
    let (service, method) = path.split_once('/').unwrap_or((path, ""));
    Status::unimplemented(if methods::has_service(service) {
        format!("unknown method {method} for service {service}")
    } else {
        format!("unknown service {service}")
    })
}

fn reject(status: Status) -> ResponseFuture {
    Box::pin(ready(Ok(status.into_http())))
}
