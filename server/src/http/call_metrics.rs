//! Records the metrics of gRPC calls, and logs slow calls.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tonic::Code;

use super::endpoints::{CallLimits, StatusProvider};
use super::message_framing::PREFIX_BYTES;
use super::monitor::{ConnectionMonitor, OpenCall};
use crate::rpc::methods::RpcMethod;
use crate::sys::clock;
use crate::telemetry::metrics::{CallMetrics, Counter, RequestMetrics, code_name};
use crate::telemetry::slow_request;
use crate::telemetry::trace::Trace;

/// The gRPC code for success.
const OK: u32 = 0;
/// The gRPC code for a call that the client canceled.
const CANCELED: u32 = 1;

/// Records the completion of a call when the guard is dropped. If no gRPC code has been set by then, the call counts as
/// canceled by the client.
#[derive(Debug)]
pub(super) struct CompletionGuard {
    counts: Option<Arc<CallMetrics>>,
    started: Instant,
    pub(super) code: Option<u32>,
    pub(super) timing: Option<CallTiming>,
    open: Option<OpenCall>,
}

impl CompletionGuard {
    pub(super) fn new(
        call: Option<&'static RpcMethod>,
        counts: Option<Arc<CallMetrics>>,
        remote: Option<SocketAddr>,
        provider: &dyn StatusProvider,
        limits: &CallLimits,
        trace: Arc<Trace>,
    ) -> CompletionGuard {
        let started = trace.started();
        let timing = call.filter(|call| !call.is_stream()).map(|call| CallTiming {
            call,
            remote,
            trace,
            slow: limits.slow_threshold,
            metrics: provider.metrics().requests.clone(),
            sent: 0,
        });
        CompletionGuard {
            counts,
            started,
            code: None,
            timing,
            open: None,
        }
    }

    /// Reports the call to the monitor of its connection.
    pub(super) fn monitored_by(mut self, monitor: Option<&Arc<ConnectionMonitor>>) -> CompletionGuard {
        self.open = monitor.map(OpenCall::new);
        self
    }
}

/// The client address and the metrics for the calls of one connection. Each connection has its own instance, because
/// every call holds a reference, and a reference count shared by all connections would cause contention between their
/// threads.
pub(crate) struct CallOrigin {
    /// Provides the metrics and limits.
    pub(crate) provider: Arc<dyn StatusProvider>,
    /// The client's address.
    pub(crate) remote: Option<SocketAddr>,
    pub(crate) monitor: Arc<ConnectionMonitor>,
}

/// A unary call whose request has arrived completely. A call that is dropped before it ends counts as canceled by the
/// client.
pub(super) struct UnaryCall {
    origin: Arc<CallOrigin>,
    call: &'static RpcMethod,
    trace: Arc<Trace>,
    /// The gRPC code, and the size of the response including its prefix.
    ended: Option<(u32, usize)>,
}

impl UnaryCall {
    /// Starts counting a call with a message of this size.
    pub(super) fn start(
        call: &'static RpcMethod,
        version: Option<&str>,
        origin: &Arc<CallOrigin>,
        received: usize,
        trace: Arc<Trace>,
    ) -> UnaryCall {
        let metrics = origin.provider.metrics();
        let counts = metrics.grpc.for_call(call);
        counts.started.inc();
        counts.messages_received.inc();
        metrics.grpc.count_client(false, version);
        let network = &metrics.network;
        network.client_grpc_received_bytes.inc_by(received as u64);
        UnaryCall {
            origin: origin.clone(),
            call,
            trace,
            ended: None,
        }
    }

    /// The timing trace of the call.
    pub(super) fn trace(&self) -> Arc<Trace> {
        self.trace.clone()
    }

    /// Ends the call with this gRPC code. `sent` is the size of the response including its prefix, or 0 if there is
    /// none.
    pub(super) fn end(mut self, code: u32, sent: usize) {
        self.ended = Some((code, sent));
    }
}

impl Drop for UnaryCall {
    fn drop(&mut self) {
        let (code, sent) = self.ended.unwrap_or((CANCELED, 0));
        let provider = &self.origin.provider;
        let metrics = provider.metrics();
        let counts = metrics.grpc.for_call(self.call);
        let ended = slow_request::CompletedCall {
            path: &self.call.path,
            remote: self.origin.remote,
            trace: &self.trace,
            at: clock::monotonic(),
            code: code_name(code),
            response_bytes: sent.saturating_sub(PREFIX_BYTES) as u64,
        };
        if sent > 0 {
            counts.messages_sent.inc();
            let network = &metrics.network;
            network.client_grpc_sent_bytes.inc_by(ended.response_bytes);
        }
        if let Some(handling) = &counts.handling {
            handling.observe((ended.at - self.trace.started()).as_secs_f64());
        }
        counts.count_handled(code);
        if code == OK {
            self.origin.monitor.mark_served();
        }
        let slow = provider.call_limits().slow_threshold;
        record_completion(&ended, code, &metrics.requests, slow);
    }
}

/// Records the outcome of a call, and its stage durations if it went through the raft log. Logs a slow call.
fn record_completion(ended: &slow_request::CompletedCall<'_>, code: u32, metrics: &RequestMetrics, slow: Duration) {
    metrics.outcomes.count(ended, Code::from_i32(code.cast_signed()));
    if code == Code::PermissionDenied as u32
        && let Some(denial) = ended.trace.denial()
    {
        let call = ended.path.rsplit('/').next().unwrap_or_default();
        metrics.refused.deny(denial, call, ended.remote, ended.at);
    }
    if ended.trace.is_logged() {
        metrics.observe_stages(ended.trace, ended.at);
    }
    let is_slow = ended.at - ended.trace.started() > slow;
    if is_slow || tracing::enabled!(tracing::Level::DEBUG) {
        ended.log(is_slow);
    }
}

/// The timing data of a call, which is used to log the call if it is slow.
#[derive(Debug)]
pub(super) struct CallTiming {
    call: &'static RpcMethod,
    remote: Option<SocketAddr>,
    pub(super) trace: Arc<Trace>,
    slow: Duration,
    metrics: Arc<RequestMetrics>,
    /// Bytes of the response.
    pub(super) sent: u64,
}

impl CallTiming {
    fn end(&self, code: u32) {
        let ended = slow_request::CompletedCall {
            path: &self.call.path,
            remote: self.remote,
            trace: &self.trace,
            at: clock::monotonic(),
            code: code_name(code),
            response_bytes: self.sent.saturating_sub(PREFIX_BYTES as u64),
        };
        record_completion(&ended, code, &self.metrics, self.slow);
    }
}

impl Drop for CompletionGuard {
    fn drop(&mut self) {
        let code = self.code.unwrap_or(CANCELED);
        if let Some(OpenCall(monitor)) = &self.open
            && code == OK
        {
            monitor.mark_served();
        }
        if let Some(timing) = &self.timing {
            timing.end(code);
        }
        if let Some(counts) = &self.counts {
            if let Some(handling) = &counts.handling {
                handling.observe((clock::monotonic() - self.started).as_secs_f64());
            }
            counts.count_handled(code);
        }
    }
}

/// A streaming call whose messages are counted individually. A call that is dropped before it ends counts as canceled
/// by the client.
pub(super) struct StreamCall {
    received_bytes: Counter,
    sent_bytes: Counter,
    completion: CompletionGuard,
}

impl StreamCall {
    pub(super) fn start(call: &'static RpcMethod, version: Option<&str>, origin: &CallOrigin) -> StreamCall {
        let provider = &*origin.provider;
        let metrics = provider.metrics();
        let counts = metrics.grpc.for_call(call);
        counts.started.inc();
        metrics.grpc.count_client(true, version);
        let limits = provider.call_limits();
        StreamCall {
            received_bytes: metrics.network.client_grpc_received_bytes.clone(),
            sent_bytes: metrics.network.client_grpc_sent_bytes.clone(),
            completion: CompletionGuard::new(
                Some(call),
                Some(counts.clone()),
                origin.remote,
                provider,
                &limits,
                Arc::new(Trace::new(clock::monotonic())),
            )
            .monitored_by(Some(&origin.monitor)),
        }
    }

    /// Counts a request message of this size.
    pub(super) fn record_received(&self, bytes: usize) {
        self.received_bytes.inc_by(bytes as u64);
        if let Some(counts) = &self.completion.counts {
            counts.messages_received.inc();
        }
    }

    /// Counts a response message of this size.
    pub(super) fn record_sent(&self, bytes: usize) {
        self.sent_bytes.inc_by(bytes as u64);
        if let Some(OpenCall(monitor)) = &self.completion.open {
            monitor.mark_served();
        }
        if let Some(counts) = &self.completion.counts {
            counts.messages_sent.inc();
        }
    }

    /// Records the final gRPC code.
    pub(super) fn end(&mut self, code: u32) {
        self.completion.code = Some(code);
    }
}
