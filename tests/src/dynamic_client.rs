//! Calls any method of any service by its name, over gRPC or through the gateway. The request is JSON, or an encoded
//! message.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use dialer::Connector;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{Request, Response};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, SerializeOptions};
use serde_json::Value;
use tonic::{Code, Status};
use tower_service::Service;

use crate::pki::{self, Identity};

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(proto::DESCRIPTORS).expect("our own descriptors"));

/// The compression flag and the length before each message.
const PREFIX_BYTES: usize = 5;

/// The methods that the gateway serves, and their paths below `/v3/`.
const PATHS: [(&str, &str); 48] = [
    ("etcdserverpb.KV/Range", "kv/range"),
    ("etcdserverpb.KV/Put", "kv/put"),
    ("etcdserverpb.KV/DeleteRange", "kv/deleterange"),
    ("etcdserverpb.KV/Txn", "kv/txn"),
    ("etcdserverpb.KV/Compact", "kv/compaction"),
    ("etcdserverpb.Watch/Watch", "watch"),
    ("etcdserverpb.Lease/LeaseGrant", "lease/grant"),
    ("etcdserverpb.Lease/LeaseRevoke", "lease/revoke"),
    ("etcdserverpb.Lease/LeaseKeepAlive", "lease/keepalive"),
    ("etcdserverpb.Lease/LeaseTimeToLive", "lease/timetolive"),
    ("etcdserverpb.Lease/LeaseLeases", "lease/leases"),
    ("etcdserverpb.Cluster/MemberAdd", "cluster/member/add"),
    ("etcdserverpb.Cluster/MemberRemove", "cluster/member/remove"),
    ("etcdserverpb.Cluster/MemberUpdate", "cluster/member/update"),
    ("etcdserverpb.Cluster/MemberList", "cluster/member/list"),
    ("etcdserverpb.Cluster/MemberPromote", "cluster/member/promote"),
    ("etcdserverpb.Maintenance/Alarm", "maintenance/alarm"),
    ("etcdserverpb.Maintenance/Status", "maintenance/status"),
    ("etcdserverpb.Maintenance/Defragment", "maintenance/defragment"),
    ("etcdserverpb.Maintenance/Hash", "maintenance/hash"),
    ("etcdserverpb.Maintenance/HashKV", "maintenance/hashkv"),
    ("etcdserverpb.Maintenance/Snapshot", "maintenance/snapshot"),
    ("etcdserverpb.Maintenance/MoveLeader", "maintenance/transfer-leadership"),
    ("etcdserverpb.Maintenance/Downgrade", "maintenance/downgrade"),
    ("etcdserverpb.Auth/AuthEnable", "auth/enable"),
    ("etcdserverpb.Auth/AuthDisable", "auth/disable"),
    ("etcdserverpb.Auth/AuthStatus", "auth/status"),
    ("etcdserverpb.Auth/Authenticate", "auth/authenticate"),
    ("etcdserverpb.Auth/UserAdd", "auth/user/add"),
    ("etcdserverpb.Auth/UserGet", "auth/user/get"),
    ("etcdserverpb.Auth/UserList", "auth/user/list"),
    ("etcdserverpb.Auth/UserDelete", "auth/user/delete"),
    ("etcdserverpb.Auth/UserChangePassword", "auth/user/changepw"),
    ("etcdserverpb.Auth/UserGrantRole", "auth/user/grant"),
    ("etcdserverpb.Auth/UserRevokeRole", "auth/user/revoke"),
    ("etcdserverpb.Auth/RoleAdd", "auth/role/add"),
    ("etcdserverpb.Auth/RoleGet", "auth/role/get"),
    ("etcdserverpb.Auth/RoleList", "auth/role/list"),
    ("etcdserverpb.Auth/RoleDelete", "auth/role/delete"),
    ("etcdserverpb.Auth/RoleGrantPermission", "auth/role/grant"),
    ("etcdserverpb.Auth/RoleRevokePermission", "auth/role/revoke"),
    ("v3lockpb.Lock/Lock", "lock/lock"),
    ("v3lockpb.Lock/Unlock", "lock/unlock"),
    ("v3electionpb.Election/Campaign", "election/campaign"),
    ("v3electionpb.Election/Proclaim", "election/proclaim"),
    ("v3electionpb.Election/Leader", "election/leader"),
    ("v3electionpb.Election/Observe", "election/observe"),
    ("v3electionpb.Election/Resign", "election/resign"),
];

/// The names of all methods, in the form `service/method`.
pub fn all_methods() -> BTreeSet<String> {
    let of_service = |service: prost_reflect::ServiceDescriptor| {
        let methods: Vec<_> = service.methods().collect();
        let name = move |method: MethodDescriptor| format!("{}/{}", method.parent_service().full_name(), method.name());
        methods.into_iter().map(name)
    };
    POOL.services().flat_map(of_service).collect()
}

/// The protocol of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallProtocol {
    /// gRPC.
    Grpc,
    /// JSON, through the gateway.
    Json,
}

/// A call.
#[derive(Clone, Debug)]
pub struct Call<'a> {
    /// `service/method`.
    pub method: &'a str,
    /// The request.
    pub request: &'a Value,
    /// The client's token; empty for an unauthenticated call.
    pub token: &'a str,
    /// The protocol.
    pub protocol: CallProtocol,
}

impl<'a> Call<'a> {
    /// An unauthenticated call over gRPC.
    pub fn new(method: &'a str, request: &'a Value) -> Call<'a> {
        Call {
            method,
            request,
            token: "",
            protocol: CallProtocol::Grpc,
        }
    }

    /// Whether the gateway serves the method.
    pub fn has_path(&self) -> bool {
        self.path().is_some()
    }

    fn path(&self) -> Option<String> {
        let found = PATHS.iter().find(|(method, _)| *method == self.method);
        found.map(|(_, path)| format!("/v3/{path}"))
    }

    fn encoded_request(&self) -> Vec<u8> {
        let request = DynamicMessage::deserialize(descriptor(self.method).input(), self.request);
        request.expect("a request that fits the method").encode_to_vec()
    }
}

fn descriptor(method: &str) -> MethodDescriptor {
    let (service, method) = method.split_once('/').expect("service/method");
    let service = POOL.get_service_by_name(service).expect("a service");
    let found = service.methods().find(|other| other.name() == method);
    found.expect("a method of the service")
}

/// The result of a call: the first message of a stream, or the error.
#[derive(Clone, Debug)]
pub struct CallOutcome {
    /// Whether the call returned a message.
    pub is_ok: bool,
    /// The message as JSON, or the error's code and text.
    pub text: String,
}

/// A connection to one member.
#[derive(Debug)]
pub struct DynamicClient {
    client: SendRequest<Bytes>,
    endpoint: String,
}

impl DynamicClient {
    /// Connects to `host:port`.
    ///
    /// # Panics
    /// If the server does not listen.
    pub async fn connect(endpoint: &str) -> DynamicClient {
        DynamicClient::connect_as(endpoint, Identity::Root).await
    }

    /// Like [`DynamicClient::connect`], with a choice of the certificate.
    ///
    /// # Panics
    /// If the server does not listen.
    pub async fn connect_as(endpoint: &str, identity: Identity) -> DynamicClient {
        let address = endpoint.trim_start_matches("https://");
        let tls = (address != endpoint).then(|| pki::client_config(identity));
        let uri = address.parse().expect("host:port");
        let connection = Connector::new(tls, std::time::Duration::MAX).call(uri).await;
        let handshake = h2::client::handshake(connection.expect("the server listens").into_inner()).await;
        let (client, connection) = handshake.expect("the server speaks HTTP/2");
        tokio::spawn(connection);
        DynamicClient {
            client,
            endpoint: address.to_owned(),
        }
    }

    /// Makes a call; a stream is cancelled after its first message.
    ///
    /// # Panics
    /// If the request does not fit the method, or there is no response.
    pub async fn call(&self, call: &Call<'_>) -> CallOutcome {
        match call.protocol {
            CallProtocol::Grpc => self.call_grpc(call).await,
            CallProtocol::Json => self.call_json(call).await,
        }
    }

    async fn call_grpc(&self, call: &Call<'_>) -> CallOutcome {
        match self
            .call_encoded(call.method, &call.encoded_request(), call.token)
            .await
        {
            Ok(response) => CallOutcome {
                is_ok: true,
                text: response.to_string(),
            },
            Err(status) => CallOutcome {
                is_ok: false,
                text: format!("{}: {}", status.code() as i32, status.message()),
            },
        }
    }

    /// Calls `service/method` over gRPC with these bytes as the request, and returns the response as JSON. A stream is
    /// cancelled after its first message. An empty token is not sent.
    ///
    /// # Errors
    /// The call's status, if the call fails or returns no message.
    ///
    /// # Panics
    /// If there is no such method, or no response.
    pub async fn call_encoded(&self, method: &str, request: &[u8], token: &str) -> Result<Value, Status> {
        let descriptor = descriptor(method);
        let (head, mut body) = self.start_grpc(method, request, token).await.into_parts();
        // A response without messages may have its status in the headers.
        if let Some(status) = Status::from_header_map(&head.headers) {
            return Err(status);
        }
        let mut received = BytesMut::new();
        while read_more(&mut body, &mut received).await {
            if descriptor.is_server_streaming()
                && let Some(message) = first_message(&received)
            {
                return Ok(to_json(&descriptor, message));
            }
        }
        let trailers = body.trailers().await.expect("the trailers of a response");
        let status = Status::from_header_map(&trailers.expect("trailers")).expect("a status");
        match first_message(&received) {
            Some(message) if status.code() == Code::Ok => Ok(to_json(&descriptor, message)),
            _ => Err(status),
        }
    }

    async fn call_json(&self, call: &Call<'_>) -> CallOutcome {
        let (head, mut body) = self.start_call(call).await.into_parts();
        let is_stream = descriptor(call.method).is_server_streaming();
        let mut received = BytesMut::new();
        while read_more(&mut body, &mut received).await {
            if is_stream && received.contains(&b'\n') {
                break;
            }
        }
        CallOutcome {
            is_ok: head.status == 200,
            text: String::from_utf8_lossy(&received).into_owned(),
        }
    }

    /// Makes a call and waits for the headers of the response.
    ///
    /// # Panics
    /// If the request does not fit the method, or there is no response.
    pub async fn start_call(&self, call: &Call<'_>) -> Response<RecvStream> {
        let token = call.token;
        match call.protocol {
            CallProtocol::Grpc => self.start_grpc(call.method, &call.encoded_request(), token).await,
            CallProtocol::Json => {
                let path = call.path().expect("the gateway serves the method");
                let mut headers = vec![("content-type", "application/json")];
                headers.extend((!token.is_empty()).then_some(("authorization", token)));
                self.send(&path, &headers, call.request.to_string().into()).await
            }
        }
    }

    async fn start_grpc(&self, method: &str, request: &[u8], token: &str) -> Response<RecvStream> {
        let mut headers = vec![("content-type", "application/grpc"), ("te", "trailers")];
        headers.extend((!token.is_empty()).then_some(("token", token)));
        self.send(&format!("/{method}"), &headers, framed(0, request)).await
    }

    async fn send(&self, path: &str, headers: &[(&str, &str)], body: Bytes) -> Response<RecvStream> {
        let response = self.try_send(path, headers, body).await;
        response.unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    /// Posts arbitrary bytes with arbitrary headers, and waits for the headers of the response.
    ///
    /// # Errors
    /// If the server closes the connection or resets the stream instead.
    ///
    /// # Panics
    /// If a header is invalid.
    pub async fn try_send<V>(
        &self,
        path: &str,
        headers: &[(&str, V)],
        body: Bytes,
    ) -> Result<Response<RecvStream>, h2::Error>
    where
        V: Clone + TryInto<http::HeaderValue, Error: Into<http::Error>>,
    {
        self.post(path, headers, body, true).await
    }

    /// Like [`DynamicClient::try_send`], but leaves the request stream open.
    ///
    /// # Errors
    /// If the server closes the connection or resets the stream instead.
    ///
    /// # Panics
    /// If a header is invalid.
    pub async fn try_send_part<V>(
        &self,
        path: &str,
        headers: &[(&str, V)],
        body: Bytes,
    ) -> Result<Response<RecvStream>, h2::Error>
    where
        V: Clone + TryInto<http::HeaderValue, Error: Into<http::Error>>,
    {
        self.post(path, headers, body, false).await
    }

    /// Like [`DynamicClient::try_send`], but sends the body in chunks, with pauses between them and before its end.
    ///
    /// # Errors
    /// If the server closes the connection or resets the stream instead.
    ///
    /// # Panics
    /// If a header is invalid.
    pub async fn try_send_chunks(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        chunks: &[Bytes],
    ) -> Result<Response<RecvStream>, h2::Error> {
        let (response, mut sending) = self.open_stream(path, headers).await?;
        for chunk in chunks {
            if !chunk.is_empty() {
                sending.send_data(chunk.clone(), false)?;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // The server may have responded to the complete message already, so a send error is ignored.
        drop(sending.send_data(Bytes::new(), true));
        response.await
    }

    async fn post<V>(
        &self,
        path: &str,
        headers: &[(&str, V)],
        body: Bytes,
        ends: bool,
    ) -> Result<Response<RecvStream>, h2::Error>
    where
        V: Clone + TryInto<http::HeaderValue, Error: Into<http::Error>>,
    {
        let (response, mut sending) = self.open_stream(path, headers).await?;
        // The server may reject the request before all of it is sent, so a send error is ignored.
        drop(sending.send_data(body, ends));
        response.await
    }

    /// Sends the head of a POST request.
    ///
    /// # Errors
    /// If the connection has failed.
    ///
    /// # Panics
    /// If a header is invalid.
    pub async fn open_stream<V>(
        &self,
        path: &str,
        headers: &[(&str, V)],
    ) -> Result<(ResponseFuture, SendStream<Bytes>), h2::Error>
    where
        V: Clone + TryInto<http::HeaderValue, Error: Into<http::Error>>,
    {
        let mut request = Request::post(format!("http://{}{path}", self.endpoint));
        for (name, value) in headers {
            request = request.header(*name, value.clone());
        }
        let request = request.body(()).expect("a request");
        let mut client = self.client.clone().ready().await?;
        client.send_request(request, false)
    }
}

/// Reads more of a response; returns false at its end.
///
/// # Panics
/// If the stream fails.
pub async fn read_more(body: &mut RecvStream, into: &mut BytesMut) -> bool {
    let Some(data) = body.data().await else {
        return false;
    };
    let data = data.expect("the rest of the response");
    // The stream may have ended, so the error is ignored.
    let _ = body.flow_control().release_capacity(data.len());
    into.extend_from_slice(&data);
    true
}

/// Frames a message for gRPC, with the compression flag and the length in front.
///
/// # Panics
/// If the message is too large.
pub fn framed(flag: u8, message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).expect("small");
    [&[flag][..], &length.to_be_bytes(), message].concat().into()
}

fn first_message(received: &[u8]) -> Option<&[u8]> {
    let length = u32::from_be_bytes(received.get(1..PREFIX_BYTES)?.try_into().ok()?);
    received.get(PREFIX_BYTES..PREFIX_BYTES + length as usize)
}

fn to_json(method: &MethodDescriptor, message: &[u8]) -> Value {
    let message = DynamicMessage::decode(method.output(), message).expect("a response of this type");
    let options = SerializeOptions::new().use_proto_field_name(true);
    let json = message.serialize_with_options(serde_json::value::Serializer, &options);
    json.expect("a response converts to JSON")
}
