//! Metrics of gRPC calls: `grpc_server_*`, `etcd_server_client_requests_total` and the clients' traffic.

use std::sync::{Arc, OnceLock};

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::catalog::{Labels, RegistryExt};
use super::sharded::Counter;
use crate::config::MetricsDetail;
use crate::rpc::methods::{self, RpcMethod, StreamingMode};

/// Maximum number of client versions that get their own label. The limit is needed because clients can report any
/// version; further versions are counted together.
const CLIENT_VERSIONS_MAX: usize = 64;
/// The label for clients that report no version, or a new version after the limit on versions is reached.
const CLIENT_VERSION_UNKNOWN: &str = "unknown";
const CLIENT_VERSION_BYTES_MAX: usize = 32;

/// The names of gRPC's codes, by number.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
const CODE_UNKNOWN: usize = 2;
/// The default buckets of Prometheus' libraries.
const HANDLING_BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The name of a gRPC code; unknown numbers are `Unknown`.
pub(crate) fn code_name(code: u32) -> &'static str {
    let code = usize::try_from(code).unwrap_or(CODE_UNKNOWN);
    CODES.get(code).unwrap_or(&CODES[CODE_UNKNOWN])
}

/// The `grpc_type` label for a streaming mode.
fn grpc_type(streams: StreamingMode) -> &'static str {
    match streams {
        StreamingMode::None => "unary",
        StreamingMode::Client => "client_stream",
        StreamingMode::Server => "server_stream",
        StreamingMode::Both => "bidi_stream",
    }
}

type Histograms = Family<Labels, Histogram, fn() -> Histogram>;

/// The counters of all calls.
#[derive(Debug)]
pub(crate) struct GrpcMetrics {
    /// The counters of each RPC method, indexed by the method's number.
    methods: Vec<Arc<CallMetrics>>,
    clients: Family<Labels, Counter>,
    /// Request counters by client version. The outer index is `is_stream`; within it, versions are in the order of
    /// first use. Every call looks up its version here, so the lookup is lock-free: all threads would contend for a
    /// lock's cache line.
    client_versions: [[OnceLock<(String, Counter)>; CLIENT_VERSIONS_MAX + 1]; 2],
}

/// The counters of one method.
#[derive(Debug)]
pub(crate) struct CallMetrics {
    /// Calls started.
    pub started: Counter,
    /// Messages received from clients.
    pub messages_received: Counter,
    /// Messages sent to clients.
    pub messages_sent: Counter,
    /// Duration of calls in seconds, with extensive metrics only.
    pub handling: Option<Histogram>,
    handled: [Counter; CODES.len()],
}

impl CallMetrics {
    /// Counts a call that ended with this gRPC code; unknown numbers count as `Unknown`.
    pub(crate) fn count_handled(&self, code: u32) {
        let code = usize::try_from(code).unwrap_or(CODE_UNKNOWN);
        self.handled.get(code).unwrap_or(&self.handled[CODE_UNKNOWN]).inc();
    }
}

impl GrpcMetrics {
    pub(super) fn new(registry: &mut Registry, detail: MetricsDetail) -> GrpcMetrics {
        let started = registry.family::<Counter>("grpc_server_started", "RPCs started on the server");
        let received = registry.family::<Counter>("grpc_server_msg_received", "Messages received from clients");
        let sent = registry.family::<Counter>("grpc_server_msg_sent", "Messages sent to clients");
        let handled = registry.family::<Counter>("grpc_server_handled", "RPCs completed on the server, by code");
        let handling = (detail == MetricsDetail::Extensive).then(|| {
            let buckets: fn() -> Histogram = || Histogram::new(HANDLING_BUCKETS);
            let name = "grpc_server_handling_seconds";
            let help = "Time until RPCs were completed on the server";
            registry.add(name, help, Family::new_with_constructor(buckets))
        });
        let mut calls: Vec<&RpcMethod> = methods::all().collect();
        calls.sort_unstable_by_key(|call| call.number);
        let call_metrics = |call: &RpcMethod| {
            // Labels are in etcd's order, since scripts match whole lines.
            let labels = vec![
                ("grpc_method", call.method.clone()),
                ("grpc_service", call.service.clone()),
                ("grpc_type", grpc_type(call.streaming).to_owned()),
            ];
            let handled = CODES.map(|code| {
                let mut labels = labels.clone();
                labels.insert(0, ("grpc_code", code.to_owned()));
                handled.get_or_create_owned(&labels)
            });
            let metrics = CallMetrics {
                started: started.get_or_create_owned(&labels),
                messages_received: received.get_or_create_owned(&labels),
                messages_sent: sent.get_or_create_owned(&labels),
                handling: handling
                    .as_ref()
                    .map(|family: &Histograms| family.get_or_create_owned(&labels)),
                handled,
            };
            Arc::new(metrics)
        };
        let methods = calls.into_iter().map(call_metrics).collect();
        let help = "Client requests by kind and client version";
        let clients = registry.family("etcd_server_client_requests", help);
        GrpcMetrics {
            methods,
            clients,
            client_versions: [const { [const { OnceLock::new() }; CLIENT_VERSIONS_MAX + 1] }; 2],
        }
    }

    /// The counters of a method.
    pub(crate) fn for_call(&self, call: &RpcMethod) -> &Arc<CallMetrics> {
        &self.methods[call.number]
    }

    /// The number of completed calls of all methods.
    pub(crate) fn handled_calls(&self) -> u64 {
        let counters = self.methods.iter().flat_map(|method| &method.handled);
        counters.map(Counter::get).sum()
    }

    /// Counts a call by the version in the client's metadata.
    pub(crate) fn count_client(&self, is_stream: bool, version: Option<&str>) {
        let version = version
            .filter(|version| !version.is_empty() && version.len() <= CLIENT_VERSION_BYTES_MAX)
            .unwrap_or(CLIENT_VERSION_UNKNOWN);
        let (last, slots) = self.client_versions[usize::from(is_stream)]
            .split_last()
            .expect("there is more than one");
        for slot in slots {
            let (known, counter) = slot.get_or_init(|| self.client_counter(is_stream, version));
            if known == version {
                counter.inc();
                return;
            }
        }
        let (_, others) = last.get_or_init(|| self.client_counter(is_stream, CLIENT_VERSION_UNKNOWN));
        others.inc();
    }

    fn client_counter(&self, is_stream: bool, version: &str) -> (String, Counter) {
        let kind = if is_stream { "stream" } else { "unary" };
        let labels = vec![("type", kind.to_owned()), ("client_api_version", version.to_owned())];
        let counter = self.clients.get_or_create_owned(&labels);
        (version.to_owned(), counter)
    }
}

#[cfg(test)]
mod tests {
    use super::super::exposition;
    use super::*;

    fn of_path<'m>(metrics: &'m GrpcMetrics, path: &str) -> &'m CallMetrics {
        metrics.for_call(methods::find(path).expect("a method"))
    }

    #[test]
    fn all_methods_and_codes_are_preregistered() {
        let mut registry = Registry::default();
        let metrics = GrpcMetrics::new(&mut registry, MetricsDetail::Basic);
        let put = of_path(&metrics, "/etcdserverpb.KV/Put");
        put.started.inc();
        put.count_handled(8);
        put.count_handled(99);
        for (number, path) in [
            "/etcdserverpb.KV/RangeStream",
            "/v3lockpb.Lock/Lock",
            "/v3electionpb.Election/Observe",
            "/grpc.health.v1.Health/Check",
        ]
        .into_iter()
        .enumerate()
        {
            let listed = of_path(&metrics, path);
            assert_eq!(listed.started.get(), 0, "{path} has counters of its own");
            listed.started.inc_by(number as u64 + 2);
        }
        let text = exposition::text(&registry).expect("writes");
        let line = |line: &str| assert!(text.lines().any(|l| l == line), "{line} in {text}");
        let put = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
        line(&format!("grpc_server_started_total{{{put}}} 1"));
        for (code, count) in [("ResourceExhausted", 1), ("Unknown", 1), ("OK", 0)] {
            line(&format!(
                "grpc_server_handled_total{{grpc_code=\"{code}\",{put}}} {count}"
            ));
        }
        line("# TYPE grpc_server_handled_total counter");
        let handled = text
            .lines()
            .filter(|l| l.starts_with("grpc_server_handled_total{"))
            .count();
        assert_eq!(handled, metrics.methods.len() * CODES.len());
        assert!(!text.contains("grpc_server_handling_seconds"));
    }

    #[test]
    fn extensive_metrics_time_each_method() {
        let mut registry = Registry::default();
        let metrics = GrpcMetrics::new(&mut registry, MetricsDetail::Extensive);
        let defragment = of_path(&metrics, "/etcdserverpb.Maintenance/Defragment");
        defragment.handling.as_ref().expect("extensive").observe(0.3);
        let text = exposition::text(&registry).expect("writes");
        let labels = "grpc_method=\"Defragment\",grpc_service=\"etcdserverpb.Maintenance\",\
                      grpc_type=\"unary\"";
        for (bound, count) in [("0.25", 0), ("0.5", 1), ("10", 1)] {
            let line = format!("grpc_server_handling_seconds_bucket{{le=\"{bound}\",{labels}}} {count}");
            assert!(text.lines().any(|other| other == line), "{line} in {text}");
        }
    }

    #[test]
    fn client_version_label_cardinality_is_bounded() {
        let mut registry = Registry::default();
        let metrics = GrpcMetrics::new(&mut registry, MetricsDetail::Basic);
        metrics.count_client(false, None);
        metrics.count_client(true, Some("3.6.0"));
        metrics.count_client(true, Some("3.6.0"));
        for n in 0..10 * CLIENT_VERSIONS_MAX {
            metrics.count_client(false, Some(&n.to_string()));
        }
        metrics.count_client(false, Some(&"9".repeat(10_000)));
        let text = exposition::text(&registry).expect("writes");
        let lines = text
            .lines()
            .filter(|l| l.starts_with("etcd_server_client_requests_total{"));
        assert!(lines.count() <= CLIENT_VERSIONS_MAX + 2);
        let stream = "etcd_server_client_requests_total{type=\"stream\",client_api_version=\"3.6.0\"} 2";
        assert!(text.contains(stream), "{text}");
    }
}
