//! The slow and failed requests, the retransmissions and the pauses of the last minutes, as differences between samples of
//! counters.
//!
//! The duration of a request begins when the server reads it. The retransmissions and the pauses show a delay before that.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto::holdfastpb::{PeerTraffic, RecentTraffic};
use tonic::Code;

use super::metrics::Counter;
use super::slow_request::CompletedCall;
use super::trace::TracedRequest;

/// The long period shows how much has happened, and the short one whether it still happens.
const PERIODS: [Duration; 2] = [Duration::from_mins(5), Duration::from_secs(20)];
/// A healthy member needs a few milliseconds.
const SLOW: Duration = Duration::from_millis(500);
/// A larger response may take long on a healthy member.
const SMALL_RESPONSE_BYTES: u64 = 1 << 20;

/// The results of the requests that a healthy member ends quickly.
#[derive(Debug, Default)]
pub(crate) struct RequestOutcomes {
    all: Counter,
    slow: Counter,
    failed: Counter,
}

impl RequestOutcomes {
    /// A handshake that hangs until it fails stands for the request that it has prevented. Probes of a port and rejected
    /// certificates end at once.
    pub(crate) fn count_failed_handshake(&self, duration: Duration, is_of_user: impl FnOnce() -> bool) {
        if duration > SLOW && is_of_user() {
            self.all.inc();
            self.failed.inc();
        }
    }

    pub(crate) fn count(&self, call: &CompletedCall<'_>, code: Code) {
        if !should_be_quick(call) {
            return;
        }
        self.all.inc();
        let is_late = call.at - call.trace.started() > SLOW;
        match code {
            Code::Unavailable | Code::Internal | Code::DataLoss => self.failed.inc(),
            // A client that gives up sooner has a reason of its own.
            Code::DeadlineExceeded | Code::Cancelled | Code::Unknown if is_late => self.failed.inc(),
            Code::Ok if is_late && call.response_bytes <= SMALL_RESPONSE_BYTES => self.slow.inc(),
            _ => 0,
        };
    }
}

fn should_be_quick(call: &CompletedCall<'_>) -> bool {
    match call.path {
        // The probes of `etcdctl endpoint health` and of provision are no application's requests.
        "/etcdserverpb.KV/Range" => !matches!(
            call.trace.request(),
            Some(TracedRequest::Range(range)) if range.key == "health" || range.key.starts_with(b"/provision/")
        ),
        "/etcdserverpb.KV/Put"
        | "/etcdserverpb.KV/DeleteRange"
        | "/etcdserverpb.KV/Txn"
        | "/etcdserverpb.Lease/LeaseGrant"
        | "/etcdserverpb.Lease/LeaseRevoke" => true,
        _ => false,
    }
}

/// The TCP segments of all streams to one member, or of all connections of clients.
#[derive(Debug, Default)]
pub(crate) struct SegmentCounts {
    sent: AtomicU64,
    retransmitted: AtomicU64,
}

impl SegmentCounts {
    pub(crate) fn add(&self, sent: u32, retransmitted: u32) {
        self.sent.fetch_add(sent.into(), Ordering::Relaxed);
        self.retransmitted.fetch_add(retransmitted.into(), Ordering::Relaxed);
    }

    /// The segments that were sent, and the retransmissions.
    fn get(&self) -> (u64, u64) {
        let retransmitted = self.retransmitted.load(Ordering::Relaxed);
        (self.sent.load(Ordering::Relaxed), retransmitted)
    }

    /// The counts since the member `member_id` was added.
    pub(crate) fn totals(&self, member_id: u64) -> PeerTraffic {
        let (segments, retransmitted) = self.get();
        PeerTraffic {
            member_id,
            segments,
            retransmitted,
        }
    }
}

/// The counters at one time.
#[derive(Debug)]
pub(crate) struct Sample {
    at: Instant,
    requests: u64,
    slow: u64,
    failed: u64,
    peers: BTreeMap<u64, PeerTraffic>,
    client_segments: u64,
    client_retransmitted: u64,
    paused_millis: u64,
}

impl Sample {
    fn since(&self, earlier: &Sample) -> RecentTraffic {
        let peers = self.peers.values().map(|peer| {
            let before = earlier.peers.get(&peer.member_id).copied().unwrap_or_default();
            PeerTraffic {
                member_id: peer.member_id,
                segments: peer.segments.saturating_sub(before.segments),
                retransmitted: peer.retransmitted.saturating_sub(before.retransmitted),
            }
        });
        RecentTraffic {
            seconds: self.at.saturating_duration_since(earlier.at).as_secs(),
            requests: self.requests.saturating_sub(earlier.requests),
            slow: self.slow.saturating_sub(earlier.slow),
            failed: self.failed.saturating_sub(earlier.failed),
            peers: peers.collect(),
            client_segments: self.client_segments.saturating_sub(earlier.client_segments),
            client_retransmitted: self.client_retransmitted.saturating_sub(earlier.client_retransmitted),
            paused_millis: self.paused_millis.saturating_sub(earlier.paused_millis),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct TrafficSamples {
    pub(crate) client_segments: Arc<SegmentCounts>,
    paused_millis: AtomicU64,
    /// Those of the longest period, the oldest first.
    samples: Mutex<VecDeque<Sample>>,
}

impl TrafficSamples {
    pub(crate) fn add_pause(&self, pause: Duration) {
        let millis = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
        self.paused_millis.fetch_add(millis, Ordering::Relaxed);
    }

    pub(crate) fn take(&self, at: Instant, outcomes: &RequestOutcomes, peers: Vec<PeerTraffic>) -> Sample {
        let (client_segments, client_retransmitted) = self.client_segments.get();
        Sample {
            at,
            slow: outcomes.slow.get(),
            failed: outcomes.failed.get(),
            requests: outcomes.all.get(),
            peers: peers.into_iter().map(|peer| (peer.member_id, peer)).collect(),
            client_segments,
            client_retransmitted,
            paused_millis: self.paused_millis.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn push(&self, sample: Sample) {
        let mut samples = self.samples();
        samples.retain(|earlier| earlier.at + PERIODS[0] >= sample.at);
        samples.push_back(sample);
    }

    /// The traffic in each period that ends with `current`. A period begins at its first sample.
    pub(crate) fn report(&self, current: &Sample) -> Vec<RecentTraffic> {
        let samples = self.samples();
        let of_period = |period| {
            let first = samples.iter().find(|sample| sample.at + period >= current.at);
            current.since(first.unwrap_or(current))
        };
        PERIODS.map(of_period).into()
    }

    fn samples(&self) -> MutexGuard<'_, VecDeque<Sample>> {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::RangeRequest;

    use super::*;
    use crate::sys::clock;
    use crate::telemetry::trace::Trace;

    #[test]
    fn only_faults_of_the_server_count() {
        let check = |method: &str, key: &'static str, code, millis, expected: [u64; 3]| {
            let (outcomes, trace) = (RequestOutcomes::default(), Trace::new(clock::monotonic()));
            trace.record_request(|| {
                TracedRequest::Range(RangeRequest {
                    key: key.into(),
                    ..RangeRequest::default()
                })
            });
            assert!(crate::rpc::methods::find(method).is_some(), "{method}");
            let call = CompletedCall {
                path: method,
                remote: None,
                trace: &trace,
                at: trace.started() + Duration::from_millis(millis),
                code: "",
                response_bytes: 10,
            };
            outcomes.count(&call, code);
            let counts = [&outcomes.all, &outcomes.slow, &outcomes.failed].map(Counter::get);
            assert_eq!(counts, expected, "{method} {key} {code:?} {millis}");
        };
        let range = "/etcdserverpb.KV/Range";
        check(range, "k", Code::Ok, 1, [1, 0, 0]);
        check(range, "k", Code::Ok, 900, [1, 1, 0]);
        check(range, "k", Code::Unavailable, 1, [1, 0, 1]);
        check(range, "k", Code::Cancelled, 5000, [1, 0, 1]);
        check(range, "k", Code::Cancelled, 1, [1, 0, 0]);
        check(range, "k", Code::PermissionDenied, 1, [1, 0, 0]);
        check(range, "k", Code::OutOfRange, 1, [1, 0, 0]);
        check(range, "health", Code::Unavailable, 1, [0, 0, 0]);
        check("/v3lockpb.Lock/Lock", "k", Code::Cancelled, 9000, [0, 0, 0]);
        check("/etcdserverpb.Maintenance/Defragment", "k", Code::Ok, 9000, [0, 0, 0]);
    }

    #[test]
    fn each_period_has_only_its_own_traffic() {
        let (samples, outcomes, segments) = <(TrafficSamples, RequestOutcomes, SegmentCounts)>::default();
        let started = clock::monotonic();
        let sample = |second| {
            samples.take(
                started + Duration::from_secs(second),
                &outcomes,
                vec![segments.totals(7)],
            )
        };
        for second in 0..1000 {
            samples.push(sample(second));
            outcomes.failed.inc();
            segments.add(10, 2);
            samples.client_segments.add(10, 3);
            samples.add_pause(Duration::from_millis(400));
        }
        let report = samples.report(&sample(1000));
        let counts = report
            .iter()
            .map(|period| (period.seconds, period.failed, period.peers[0].retransmitted));
        assert_eq!(Vec::from_iter(counts), [(300, 300, 600), (20, 20, 40)]);
        let short = &report[1];
        assert_eq!(
            (short.client_segments, short.client_retransmitted, short.paused_millis),
            (200, 60, 8000)
        );
        assert_eq!(samples.samples().len(), 301);
    }
}
