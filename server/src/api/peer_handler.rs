//! Handles messages and requests from other members.

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use consensus::{DeathEvidence, Envelope, NodeId};
use http::header::{ALLOW, AUTHORIZATION, CONTENT_TYPE, DATE, SERVER};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use mvcc::{LeaseId, Revision};
use prost::Message;
use proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveResponse, ResponseHeader};
use proto::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use serde_json::json;
use state_machine::MemberId;
use tokio::sync::mpsc::UnboundedSender;
use tonic::{Code, Status};

use crate::config::ETCD_VERSION;
use crate::handle::caller::Caller;
use crate::handle::local_member::LocalMember;
use crate::http::SERVER_HEADER;
use crate::peer::{BoxFuture, CLUSTER_ID, PeerRequest, TransportHandler, is_grpc};
use crate::startup::v2_keys;
use crate::sys::clock;
use crate::tasks::change_times;
use crate::tasks::scrub::votes;
use crate::threads::failure::NodeFailure;
use crate::threads::inputs::RaftInput;
use crate::threads::raft_queue::RaftSender;
use crate::threads::views::Views;

pub(crate) struct PeerHandler {
    /// The input queue of `raft_thread`.
    pub raft: RaftSender,
    /// Reports the removal of this member.
    pub failure: UnboundedSender<NodeFailure>,
    /// The published state, which contains the member list.
    pub views: Arc<Views>,
    /// The local member, set once it is constructed. Weak, because the member holds the transport, which holds this
    /// handler.
    pub member: OnceLock<Weak<LocalMember>>,
    /// After `--force-new-cluster`: the index of the entry that removes the last of the other members.
    pub forced_index: Option<u64>,
}

impl PeerHandler {
    /// Queues an input for the raft thread. If the queue is full, the input is dropped, as a congested network would
    /// drop it.
    fn enqueue(&self, input: RaftInput) {
        let _ = self.raft.try_send(input);
    }

    async fn route(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let path = request.uri().path().to_owned();
        let member = self
            .member
            .get()
            .and_then(Weak::upgrade)
            .ok_or(HttpError::text(StatusCode::SERVICE_UNAVAILABLE, "starting"))?;
        if is_grpc(request.headers()) {
            return Ok(refuse_client(&member));
        }
        if let Some(id) = path.strip_prefix("/members/promote/") {
            require_method(&request, &Method::POST, Some("POST"))?;
            return promote(&member, id, &request).await;
        }
        let require_get = || require_method(&request, &Method::GET, Some("GET"));
        match path.as_str() {
            "/version" => {
                require_get()?;
                Ok(with_date(version(&member)))
            }
            "/members" => {
                require_get()?;
                Ok(with_date(json_response(member.members_json())))
            }
            "/downgrade/enabled" => {
                require_get()?;
                let state = member.linearizable_state().await?;
                let enabled = state.downgrade.enabled.to_string();
                Ok(ok_response("text/plain", enabled.into()))
            }
            "/members/hashkv" => {
                require_get()?;
                hash_kv(&member, &request).await
            }
            votes::HASH_ROUTE => {
                require_get()?;
                let request = serde_json::from_slice(request.body()).map_err(|_| malformed())?;
                let hash = votes::respond(&member, request).await;
                Ok(json_response(json!(hash).to_string().into_bytes()))
            }
            change_times::REVISION_ROUTE => {
                require_get()?;
                let found = member.own_revision_at(parse_number(&request)?).await?;
                Ok(protobuf_response(&found))
            }
            change_times::TIMES_ROUTE => {
                require_get()?;
                let records = member.export_times(parse_number(&request)?).await?;
                Ok(ok_response("application/octet-stream", records))
            }
            v2_keys::CONSENT_ROUTE => {
                require_get()?;
                let consent = member.v2_writes.has_consent();
                let consent = consent.map_err(|error| Status::internal(error.to_string()))?;
                Ok(ok_response("text/plain", consent.to_string().into()))
            }
            PeerRequest::RENEWAL_BATCH => {
                require_method(&request, &Method::POST, None)?;
                let ttls = member.renew_batch(request.uri().query(), request.body()).await?;
                Ok(ok_response("application/octet-stream", ttls))
            }
            PeerRequest::RENEWAL => {
                require_method(&request, &Method::POST, None)?;
                renew(&member, request.into_body()).await
            }
            "/leases/internal" => {
                require_method(&request, &Method::POST, None)?;
                time_to_live(&member, request.into_body()).await
            }
            _ => Err(HttpError::text(StatusCode::NOT_FOUND, "404 page not found")),
        }
    }
}

impl TransportHandler for PeerHandler {
    fn step(&self, mut envelopes: Vec<Envelope>) {
        // The former members are connected until their removal is applied. If they still have a leader, its log conflicts
        // with the forced entries, and this member would stop as diverged.
        if let Some(forced_index) = self.forced_index {
            let is_removing = self.views.load().applied.index < forced_index;
            envelopes.retain(|envelope| !is_removing && !self.is_removed(envelope.from()));
        }
        self.raft.send_lossy(envelopes.into_iter().map(RaftInput::Step));
    }

    fn report_unreachable(&self, id: NodeId) {
        self.enqueue(RaftInput::Unreachable(id));
    }

    fn report_down(&self, id: NodeId, evidence: DeathEvidence) {
        self.enqueue(RaftInput::PeerDown(id, evidence));
    }

    fn report_snapshot(&self, id: NodeId, success: bool) {
        // This report must not be dropped, or the leader would wait for it forever. Waiting for space in the queue is
        // safe, because `raft_thread` always drains its queue.
        self.raft.send(RaftInput::SnapshotSent(id, success));
    }

    fn report_removed(&self) {
        // Sending only fails if the member is already stopping, so the error is ignored.
        let _ = self.failure.send(NodeFailure::Removed);
    }

    fn is_removed(&self, id: NodeId) -> bool {
        self.views.load().members.is_removed(MemberId(id.0))
    }

    fn handle_request(&self, request: Request<Bytes>) -> BoxFuture<'_, Response<Bytes>> {
        Box::pin(async {
            let mut response = self.route(request).await.unwrap_or_else(HttpError::into_response);
            let member = self.member.get().and_then(Weak::upgrade);
            if let Some(member) = member {
                let cluster = member.identity().cluster.to_string();
                let cluster = HeaderValue::try_from(cluster).expect("hex digits are valid");
                response.headers_mut().insert(CLUSTER_ID, cluster);
            }
            response
        })
    }
}

/// An error response.
struct HttpError {
    status: StatusCode,
    text: String,
    allow: Option<&'static str>,
}

impl HttpError {
    fn text(status: StatusCode, text: impl Into<String>) -> HttpError {
        HttpError {
            status,
            text: text.into(),
            allow: None,
        }
    }

    fn into_response(self) -> Response<Bytes> {
        let body = format!("{}\n", self.text);
        let mut response = ok_response("text/plain; charset=utf-8", body.into());
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert("x-content-type-options", HeaderValue::from_static("nosniff"));
        if let Some(allow) = self.allow {
            headers.insert(ALLOW, HeaderValue::from_static(allow));
        }
        response
    }
}

impl From<Status> for HttpError {
    fn from(status: Status) -> HttpError {
        let text = status.message();
        let code = match status.code() {
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::Unavailable if text.contains("applied index") => {
                let text = "waiting for node to catch up its applied index has timed out";
                return HttpError::text(StatusCode::REQUEST_TIMEOUT, text);
            }
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        HttpError::text(code, text)
    }
}

fn require_method(request: &Request<Bytes>, expected: &Method, allow: Option<&'static str>) -> Result<(), HttpError> {
    let is_expected = request.method() == expected;
    if is_expected || *expected == Method::GET && *request.method() == Method::HEAD {
        Ok(())
    } else {
        Err(HttpError {
            allow,
            ..HttpError::text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed")
        })
    }
}

/// Parses a request body that consists of one decimal number.
fn parse_number(request: &Request<Bytes>) -> Result<u64, HttpError> {
    let number = serde_json::from_slice(request.body());
    number.map_err(|_| HttpError::text(StatusCode::BAD_REQUEST, "expected a number"))
}

fn ok_response(content_type: &'static str, body: Bytes) -> Response<Bytes> {
    let mut response = Response::new(body);
    let content_type = HeaderValue::from_static(content_type);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

fn protobuf_response(message: &impl Message) -> Response<Bytes> {
    ok_response("application/protobuf", message.encode_to_vec().into())
}

/// `provision` compares the clocks by this header. The date that hyper caches stands still after the clock was set back.
fn with_date(mut response: Response<Bytes>) -> Response<Bytes> {
    let date = HeaderValue::try_from(httpdate::fmt_http_date(clock::wall())).expect("a date is text");
    response.headers_mut().insert(DATE, date);
    response
}

fn json_response(body: Vec<u8>) -> Response<Bytes> {
    ok_response("application/json", body.into())
}

/// Up to 3.5, etcd also served gRPC clients at the peer port, and scripts still rely on that.
fn refuse_client(member: &LocalMember) -> Response<Bytes> {
    let members = member.state().members.clone();
    let urls = match members.get(member.identity().member) {
        Some(own) if !own.client_urls.is_empty() => own.client_urls.join(","),
        _ => "see --advertise-client-urls".to_owned(),
    };
    tracing::warn!("client-urls" = urls, "refused a gRPC client at the peer port");
    let text = format!("this is the peer port, which serves only other members; use the client URL ({urls})");
    Status::unimplemented(text).into_http()
}

fn version(member: &LocalMember) -> Response<Bytes> {
    let cluster = member.cluster_version();
    let versions = json!({
        "etcdserver": ETCD_VERSION,
        "etcdcluster": cluster.as_deref().unwrap_or("not_decided"),
        "storage": cluster.as_deref().unwrap_or("unknown"),
    });
    let mut page = json_response(versions.to_string().into_bytes());
    page.headers_mut().insert(SERVER, SERVER_HEADER);
    page
}

async fn promote(member: &Arc<LocalMember>, id: &str, request: &Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
    let Ok(id) = id.parse() else {
        let text = format!("member {id} not found in cluster");
        return Err(HttpError::text(StatusCode::NOT_FOUND, text));
    };
    let token = request.headers().get(AUTHORIZATION);
    let token = token.and_then(|token| token.to_str().ok());
    let status = match member.promote_for_peer(MemberId(id), token).await {
        Ok(members) => return Ok(json_response(members)),
        Err(status) => status,
    };
    let error = match (status.code(), status.message()) {
        (Code::NotFound, _) => HttpError::text(StatusCode::NOT_FOUND, "membership: ID not found"),
        (Code::FailedPrecondition, "etcdserver: can only promote a learner member") => {
            let text = "membership: can only promote a learner member";
            HttpError::text(StatusCode::PRECONDITION_FAILED, text)
        }
        (Code::FailedPrecondition, text) => HttpError::text(StatusCode::PRECONDITION_FAILED, text),
        _ => {
            let text = r#"{"message":"Internal Server Error"}"#;
            HttpError::text(StatusCode::INTERNAL_SERVER_ERROR, text)
        }
    };
    let mut response = error.into_response();
    // etcd's response format cannot represent most errors, so add the gRPC status. A Holdfast follower passes that
    // status to its client instead of retrying. After a leader change the follower should retry, so the status is only
    // added while this member is the leader.
    if member.is_leader() {
        // Encoding can only fail for status details, and this status has none.
        let _ = status.add_header(response.headers_mut());
    }
    Ok(response)
}

async fn renew(member: &LocalMember, body: Bytes) -> Result<Response<Bytes>, HttpError> {
    let request = LeaseKeepAliveRequest::decode(body).map_err(|_| malformed())?;
    let ttl = member.renew_as_leader(LeaseId(request.id)).await?;
    if ttl == 0 {
        return Err(HttpError::text(StatusCode::NOT_FOUND, "lease not found"));
    }
    let reply = LeaseKeepAliveResponse {
        header: None,
        id: request.id,
        ttl,
    };
    Ok(protobuf_response(&reply))
}

async fn time_to_live(member: &LocalMember, body: Bytes) -> Result<Response<Bytes>, HttpError> {
    let request = LeaseInternalRequest::decode(body).map_err(|_| malformed())?;
    let params = request.lease_time_to_live_request.ok_or_else(malformed)?;
    let id = LeaseId(params.id);
    let Some((ttl, granted_ttl)) = member.time_to_live_as_leader(id).await? else {
        return Err(HttpError::text(StatusCode::NOT_FOUND, "lease not found"));
    };
    // Only etcd members ask the leader for the keys. A Holdfast follower reads them from its own state.
    let (keys, permit) = if params.keys {
        member.keys_of_lease(&Caller::member(), id, |_| Ok(())).await?
    } else {
        Default::default()
    };
    let reply = LeaseInternalResponse {
        lease_time_to_live_response: Some(LeaseTimeToLiveResponse {
            header: Some(ResponseHeader::default()),
            id: params.id,
            ttl,
            granted_ttl,
            keys,
        }),
    };
    let encode = move || reply.encode_to_vec();
    let body = member.build_response(&permit, encode).await?;
    let mut response = ok_response("application/protobuf", permit.attach_to(body.into()));
    response.extensions_mut().insert(permit);
    Ok(response)
}

fn malformed() -> HttpError {
    HttpError::text(StatusCode::BAD_REQUEST, "error unmarshalling request")
}

async fn hash_kv(member: &LocalMember, request: &Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
    #[derive(serde::Deserialize)]
    struct HashKvParams {
        #[serde(default)]
        revision: i64,
    }
    let own = member.identity().cluster.to_string();
    let cluster = request.headers().get(CLUSTER_ID);
    if cluster.is_some_and(|cluster| cluster.as_bytes() != own.as_bytes()) {
        let text = "cluster ID mismatch";
        return Err(HttpError::text(StatusCode::PRECONDITION_FAILED, text));
    }
    let params: HashKvParams = serde_json::from_slice(request.body()).map_err(|_| malformed())?;
    let hash = member.hash_kv(Revision(params.revision)).await.map_err(|status| {
        let text = status.message().replacen("etcdserver: ", "", 1);
        HttpError::text(StatusCode::BAD_REQUEST, text)
    })?;
    let mut body = json!({
        "header": { "revision": hash.current.0 },
        "hash": hash.hash,
    });
    // Fields with the value 0 are omitted, as in etcd.
    for (name, value) in [
        ("compact_revision", hash.compact_revision),
        ("hash_revision", hash.revision.0),
    ] {
        if value != 0 {
            body[name] = value.into();
        }
    }
    // etcd ignores these fields.
    if let Some(origin) = member.scrub.origin.id() {
        body["origin"] = origin.into();
    }
    if let Some(sender) = member.scrub.copy_marker.sender() {
        body["copy_of"] = sender.into();
    }
    Ok(json_response(body.to_string().into_bytes()))
}
