//! The slow and failed requests and the retransmissions of the last minutes, as differences between samples of counters.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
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

/// The TCP segments of all streams to one member.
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

    /// The counts since the member `member_id` was added.
    pub(crate) fn totals(&self, member_id: u64) -> PeerTraffic {
        PeerTraffic {
            member_id,
            retransmitted: self.retransmitted.load(Ordering::Relaxed),
            segments: self.sent.load(Ordering::Relaxed),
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
}

impl Sample {
    pub(crate) fn new(at: Instant, outcomes: &RequestOutcomes, peers: Vec<PeerTraffic>) -> Sample {
        Sample {
            at,
            slow: outcomes.slow.get(),
            failed: outcomes.failed.get(),
            requests: outcomes.all.get(),
            peers: peers.into_iter().map(|peer| (peer.member_id, peer)).collect(),
        }
    }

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
        }
    }
}

/// The samples of the longest period, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct TrafficSamples(Mutex<VecDeque<Sample>>);

impl TrafficSamples {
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
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
            Sample::new(
                started + Duration::from_secs(second),
                &outcomes,
                vec![segments.totals(7)],
            )
        };
        for second in 0..1000 {
            samples.push(sample(second));
            outcomes.failed.inc();
            segments.add(10, 2);
        }
        let report = samples.report(&sample(1000));
        let counts = report
            .iter()
            .map(|period| (period.seconds, period.failed, period.peers[0].retransmitted));
        assert_eq!(Vec::from_iter(counts), [(300, 300, 600), (20, 20, 40)]);
        assert_eq!(samples.samples().len(), 301);
    }
}
