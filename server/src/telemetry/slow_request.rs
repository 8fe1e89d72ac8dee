//! Logs requests that took too long. The log has the same two lines and fields as etcd's, and also shows where the time
//! was spent.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use consensus::{ConfigurationChange, Entry, EntryKind};
use prost::Message;
use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::{InternalRaftRequest, RangeRequest, TxnRequest, TxnResponse};
use state_machine::{AppliedEntry, Command};

use crate::rpc::range_encoding::RangeEncoding;
use crate::rpc::wire;
use crate::sys::clock;
use crate::telemetry::logging;
use crate::telemetry::request_format::{format_entry, format_message};
use crate::telemetry::trace::{Stage, Trace, TracedRequest};

/// Logs an entry that was slow to apply.
pub(crate) fn log_apply(took: Duration, expected: Duration, entry: &Entry, applied: Option<&AppliedEntry>) {
    let error = applied.and_then(|applied| applied.result.as_ref().err());
    let size = applied.and_then(wire::response_size);
    tracing::warn!(
        took = ?took,
        "expected-duration" = ?expected,
        prefix = "",
        request = entry_text(entry),
        response = size.map(|size| format!("size:{size}")).unwrap_or_default(),
        error = error.map(|error| format!("{error:?}")),
        index = entry.index.0,
        "apply request took too long"
    );
}

/// Formats the content of an entry for the log. The entry need not be a request of the v3 API.
fn entry_text(entry: &Entry) -> String {
    match entry.kind {
        EntryKind::Normal if Command::is_v2_request(&entry.data) => "v2_request".to_owned(),
        EntryKind::Normal => format_entry(&entry.data),
        EntryKind::ConfChange => match ConfigurationChange::decode(&entry.data) {
            Ok(ConfigurationChange { kind, node_id, .. }) => {
                format!("conf_change:<type:{kind:?} member:{node_id}>")
            }
            Err(error) => format!("unreadable: {error}"),
        },
        EntryKind::ConfChangeV2 => "conf_change_v2".to_owned(),
    }
}

/// Logs a slow range, including its wait for a linearizable state.
pub(crate) fn log_range(
    took: Duration,
    expected: Duration,
    request: &RangeRequest,
    response: Option<&impl RangeEncoding>,
) {
    let response = response.map(|response| {
        let (count, size) = (response.records().len(), response.encoded_len());
        format!("range_response_count:{count} size:{size}")
    });
    let request = format_message("etcdserverpb.RangeRequest", request);
    log_read(took, expected, "read-only range ", &request, response);
}

/// Logs a slow read-only transaction, like [`log_range`].
pub(crate) fn log_txn(took: Duration, expected: Duration, request: &TxnRequest, response: Option<&TxnResponse>) {
    let response = response.map(|response| {
        let counts = response
            .responses
            .iter()
            .map(|one| match &one.response {
                Some(Response::ResponseRange(range)) => {
                    format!("range_response_count:{}", range.kvs.len())
                }
                _ => "range_response:nil".to_owned(),
            })
            .collect::<Vec<_>>()
            .join(" ");
        format!("responses:<{counts}> size:{}", response.encoded_len())
    });
    let request = format_message("etcdserverpb.TxnRequest", request);
    log_read(took, expected, "read-only txn ", &request, response);
}

fn log_read(took: Duration, expected: Duration, prefix: &str, request: &str, response: Option<String>) {
    tracing::warn!(
        took = ?took,
        "expected-duration" = ?expected,
        prefix,
        request,
        response = response.unwrap_or_default(),
        "apply request took too long"
    );
}

pub(crate) struct CompletedCall<'a> {
    /// The method, such as `/etcdserverpb.KV/Put`.
    pub(crate) path: &'a str,
    /// The client's address.
    pub(crate) remote: Option<SocketAddr>,
    /// The time that the call spent in each stage.
    pub(crate) trace: &'a Trace,
    /// When the client had its response, or had disconnected.
    pub(crate) at: Instant,
    /// The gRPC code of the result.
    pub(crate) code: &'a str,
    /// Bytes of the response.
    pub(crate) response_bytes: u64,
}

impl CompletedCall<'_> {
    /// Writes etcd's line about a call: as a warning if it was slow, otherwise at debug level.
    pub(crate) fn log(&self, is_slow: bool) {
        let took = self.at - self.trace.started();
        let since_unix_epoch = clock::since_unix_epoch().saturating_sub(took);
        let start_time = logging::format_time(since_unix_epoch);
        let request = RequestStats::from_trace(self.trace);
        let remote = match self.remote {
            Some(remote) => remote.to_string(),
            None => "No remote client info.".to_owned(),
        };
        let [receive, queue, log_sync, quorum, apply, answer] = Stage::ALL.map(|stage| {
            let spent = self.trace.spent(stage, self.at);
            (!spent.is_zero()).then(|| format!("{spent:?}"))
        });
        macro_rules! line {
            ($level:ident) => {
                tracing::$level!(
                    "start time" = start_time,
                    "time spent" = ?took,
                    remote,
                    "response type" = self.path,
                    "request count" = request.count,
                    "request size" = request.bytes,
                    "response count" = request.response_count,
                    "response size" = request.response_bytes(self.response_bytes),
                    "request content" = request.content,
                    code = self.code,
                    receive,
                    queue,
                    "log-sync" = log_sync,
                    quorum,
                    apply,
                    answer,
                    "request stats"
                )
            };
        }
        if is_slow { line!(warn) } else { line!(debug) }
    }
}

/// The request statistics that etcd logs; -1 means unknown.
#[derive(Debug, PartialEq, Eq)]
struct RequestStats {
    count: i64,
    bytes: i64,
    response_count: i64,
    content: String,
}

impl RequestStats {
    fn from_trace(trace: &Trace) -> RequestStats {
        match trace.request() {
            None => RequestStats::other(String::new()),
            Some(TracedRequest::Range(range)) => RequestStats::range(range, trace.outcome()),
            Some(TracedRequest::Txn(txn)) => RequestStats::txn(txn, trace.outcome()),
            Some(TracedRequest::Entry(data)) => RequestStats::from_entry(data, trace.outcome()),
        }
    }

    fn from_entry(data: &[u8], outcome: i64) -> RequestStats {
        let entry = InternalRaftRequest::decode(data).unwrap_or_default();
        if let Some(put) = &entry.put {
            return RequestStats {
                count: 1,
                bytes: size(put),
                response_count: 0,
                content: format_message("etcdserverpb.PutRequest", put),
            };
        }
        if let Some(delete) = &entry.delete_range {
            return RequestStats {
                count: 0,
                bytes: size(delete),
                response_count: outcome,
                content: format_message("etcdserverpb.DeleteRangeRequest", delete),
            };
        }
        match &entry.txn {
            Some(txn) => RequestStats::txn(txn, outcome),
            None => RequestStats::other(format_entry(data)),
        }
    }

    fn range(range: &RangeRequest, count: i64) -> RequestStats {
        RequestStats {
            count: 0,
            bytes: size(range),
            response_count: count,
            content: format_message("etcdserverpb.RangeRequest", range),
        }
    }

    /// The statistics of a transaction. Only the operations that were executed are counted.
    fn txn(txn: &TxnRequest, succeeded: i64) -> RequestStats {
        let operations = match succeeded {
            0 => &txn.failure,
            _ => &txn.success,
        };
        RequestStats {
            count: i64::try_from(operations.len()).unwrap_or(i64::MAX),
            bytes: operations.iter().map(size).sum(),
            response_count: 0,
            content: format_message("etcdserverpb.TxnRequest", txn),
        }
    }

    fn other(content: String) -> RequestStats {
        RequestStats {
            count: -1,
            bytes: -1,
            response_count: -1,
            content,
        }
    }

    fn response_bytes(&self, bytes: u64) -> i64 {
        match self.bytes {
            -1 => -1,
            _ => i64::try_from(bytes).unwrap_or(i64::MAX),
        }
    }
}

fn size(message: &impl Message) -> i64 {
    i64::try_from(message.encoded_len()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proto::etcdserverpb::{PutRequest, RequestOp};

    use super::*;

    fn stats(request: TracedRequest, outcome: i64) -> (i64, i64, i64, String) {
        let trace = Trace::new(clock::monotonic());
        trace.record_request(|| request);
        trace.record_result(outcome);
        let got = RequestStats::from_trace(&trace);
        (got.count, got.bytes, got.response_count, got.content)
    }

    #[test]
    fn request_stats_match_etcd() {
        let put = PutRequest {
            key: "k".into(),
            value: "secret".into(),
            ..Default::default()
        };
        let entry = InternalRaftRequest {
            put: Some(put),
            ..Default::default()
        };
        assert_eq!(
            stats(TracedRequest::Entry(entry.encode_to_vec().into()), 0),
            (1, 11, 0, "key:\"k\" value_size:6".to_owned())
        );
        let range = RangeRequest {
            key: "k".into(),
            ..Default::default()
        };
        assert_eq!(stats(TracedRequest::Range(range), 5), (0, 3, 5, "key:\"k\"".to_owned()));
        let txn = TxnRequest {
            failure: vec![RequestOp::default(); 2],
            ..Default::default()
        };
        let (count, bytes, response_count, _) = stats(TracedRequest::Txn(Arc::new(txn)), 0);
        assert_eq!((count, bytes, response_count), (2, 0, 0));
        let trace = Trace::new(clock::monotonic());
        assert_eq!(RequestStats::from_trace(&trace), RequestStats::other(String::new()));
    }
}
