//! Request durations: `etcd_server_request_duration_seconds`, and Holdfast's own `holdfast_request_stage_*`, which
//! show where a write spends its time.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use prost::encoding::decode_key;

use super::catalog::{Labels, RegistryExt};
use super::durations::DurationHistogram;
use crate::rpc::methods;
use crate::telemetry::recent_traffic::RequestOutcomes;
use crate::telemetry::refused_clients::RefusedClients;
use crate::telemetry::trace::{Stage, Trace};

/// A histogram with buckets from 1 ms to 8 s.
type RequestDurations = DurationHistogram<1000, 14>;
/// A histogram with buckets from 0.1 ms to 13 s.
type StageDurations = DurationHistogram<100, 18>;

/// Durations of requests.
#[derive(Debug)]
pub(crate) struct RequestMetrics {
    durations: Family<Labels, RequestDurations>,
    /// The metrics of each request kind, sorted by its field number in `InternalRaftRequest`; read-only transactions
    /// are last.
    kinds: Vec<KindMetrics>,
    range: RequestKind,
    stages: [StageDurations; Stage::ALL.len()],
    pub(crate) outcomes: RequestOutcomes,
    pub(crate) refused: RefusedClients,
}

/// A kind of request, as etcd distinguishes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RequestKind(usize);

#[derive(Debug)]
struct KindMetrics {
    field: u32,
    name: String,
    /// One histogram for failures and one for successes, each created on first use.
    durations: [OnceLock<RequestDurations>; 2],
}

impl KindMetrics {
    fn new(field: u32, name: String) -> KindMetrics {
        KindMetrics {
            field,
            name,
            durations: Default::default(),
        }
    }
}

impl RequestMetrics {
    pub(super) fn new(r: &mut Registry) -> RequestMetrics {
        let durations = r.family(
            "etcd_server_request_duration_seconds",
            "Time to serve a request, by kind",
        );
        let stages: Family<Labels, StageDurations> = r.family(
            "holdfast_request_stage_duration_seconds",
            "Time that requests through the log spend in each stage",
        );
        let entry = methods::message("etcdserverpb.InternalRaftRequest").expect("the message is in the descriptors");
        let mut kinds: Vec<KindMetrics> = entry
            .fields()
            .map(|field| KindMetrics::new(field.number(), to_pascal_case(field.name())))
            .collect();
        kinds.push(KindMetrics::new(u32::MAX, "ReadonlyTxn".to_owned()));
        let range = kinds.iter().position(|kind| kind.name == "Range");
        RequestMetrics {
            durations,
            range: RequestKind(range.expect("a field of that message")),
            kinds,
            outcomes: RequestOutcomes::default(),
            refused: RefusedClients::default(),
            stages: Stage::ALL.map(|stage| stages.get_or_create_owned(&vec![("stage", stage.name().to_owned())])),
        }
    }

    /// The kind of an encoded entry, whose first field is the request.
    pub(crate) fn kind_of(&self, mut entry: &[u8]) -> Option<RequestKind> {
        let (field, _) = decode_key(&mut entry).ok()?;
        self.kind_of_field(field)
    }

    /// The kind of the request in this field of an entry.
    pub(crate) fn kind_of_field(&self, field: u32) -> Option<RequestKind> {
        let found = self.kinds.binary_search_by_key(&field, |kind| kind.field);
        found.ok().map(RequestKind)
    }

    /// The kind of a range request.
    pub(crate) fn range(&self) -> RequestKind {
        self.range
    }

    /// The kind of a read-only transaction.
    pub(crate) fn read_only_txn(&self) -> RequestKind {
        RequestKind(self.kinds.len() - 1)
    }

    /// Records the duration of a request.
    pub(crate) fn observe(&self, kind: RequestKind, success: bool, took: Duration) {
        let kind = &self.kinds[kind.0];
        let histogram = kind.durations[usize::from(success)].get_or_init(|| {
            let labels = vec![("type", kind.name.clone()), ("success", success.to_string())];
            self.durations.get_or_create_owned(&labels)
        });
        histogram.observe(took);
    }

    /// Records the stages of a completed call that went through the log.
    pub(crate) fn observe_stages(&self, trace: &Trace, ended: Instant) {
        for (histogram, stage) in self.stages.iter().zip(Stage::ALL) {
            histogram.observe(trace.spent(stage, ended));
        }
    }
}

/// Converts `delete_range` to `DeleteRange`.
fn to_pascal_case(name: &str) -> String {
    name.split('_')
        .map(|word| {
            let (first, rest) = word.split_at(1);
            first.to_uppercase() + rest
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use proto::etcdserverpb::{InternalRaftRequest, PutRequest, RequestHeader};

    use super::super::exposition;
    use super::*;

    #[test]
    fn request_type_labels_match_etcd() {
        let mut registry = Registry::default();
        let metrics = RequestMetrics::new(&mut registry);
        let request = InternalRaftRequest {
            header: Some(RequestHeader::default()),
            put: Some(PutRequest::default()),
            ..Default::default()
        };
        let put = metrics.kind_of(&request.encode_to_vec()).expect("known");
        let took = Duration::from_micros(1500);
        metrics.observe(put, true, took);
        metrics.observe(metrics.range(), false, took);
        metrics.observe(metrics.read_only_txn(), true, took);
        let text = exposition::text(&registry).expect("writes");
        for labels in [
            "type=\"Put\",success=\"true\"",
            "type=\"Range\",success=\"false\"",
            "type=\"ReadonlyTxn\",success=\"true\"",
        ] {
            for (bound, count) in [("0.001", 0), ("0.002", 1)] {
                let line = format!("etcd_server_request_duration_seconds_bucket{{le=\"{bound}\",{labels}}} {count}");
                assert!(text.lines().any(|other| other == line), "{line} in {text}");
            }
        }
        assert!(!text.contains("LeaseGrant"), "{text}");
        assert_eq!(to_pascal_case("delete_range"), "DeleteRange");
    }
}
