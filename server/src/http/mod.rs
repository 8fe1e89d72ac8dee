//! HTTP listeners that serve gRPC, the JSON gateway, health checks and metrics.

mod accept;
mod call_body;
mod call_metrics;
mod call_timeouts;
mod cancel_throttle;
mod client_certificate;
mod connection_workers;
mod connections;
mod endpoints;
mod gateway;
mod half_close;
mod head_timer;
mod http2;
mod listener;
mod message_framing;
mod monitor;
mod name_verifier;
mod origin;
mod peer_address_check;
mod pending_connections;
mod protocol_detection;
mod remote_address;
mod request_body;
mod serve;
pub(crate) mod sockets;
mod status_page;
mod tls;
mod trusted_client;
mod upgrade;
mod write_timeout;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};

pub(crate) use self::trusted_client::Distrust;
pub(crate) use accept::{ConnectionLimits, Encryption, ListenerConfig, accept_all};
pub(crate) use call_body::CallBody;
pub(crate) use client_certificate::ClientCertificate;
pub(crate) use connection_workers::ConnectionWorkers;
pub(crate) use connections::{ConnectionBudget, ConnectionSlots};
pub(crate) use endpoints::{Alarms, CallLimits, CheckFuture, StatusProvider, Versions};
pub(crate) use endpoints::{DIVERGED, SERVER_HEADER, foreign_origin, is_holdfast_header, plain_error, redirect};
pub use gateway::gateway_frame;
pub(crate) use half_close::HalfClose;
pub(crate) use http2::Disconnect;
pub(crate) use http2::inline_stream::{ResponseSink, StreamHandler, StreamSetup};
pub(crate) use http2::unary::{CallHead, FastPathService, UnaryHandler, UnaryReply, UnaryRequest, UnaryResponse};
pub(crate) use listener::{Connection, Listener, dial, reregister, set_nodelay_and_keepalive};
pub(crate) use message_framing::PREFIX_BYTES;
pub(crate) use monitor::{ConnectionMonitor, Remote};
pub(crate) use remote_address::{RemoteAddress, remote_address};
pub(crate) use request_body::RequestBody;
pub(crate) use serve::{HttpPolicy, Protocols, serve, serve_metrics};
pub(crate) use tls::{Tls, load_trusted_cas, self_signed};
pub(crate) use upgrade::UpgradeTask;

/// The error type of request and response bodies.
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type BoxBody = UnsyncBoxBody<Bytes, BoxError>;

pub(crate) fn full_body(bytes: impl Into<Bytes>) -> BoxBody {
    let body = Full::new(bytes.into());
    body.map_err(|never| match never {}).boxed_unsync()
}

#[cfg(test)]
mod tests;
