//! Updates of objects as an API server makes them: a transaction that compares the revision, and puts.

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use fastrand::Rng;
use holdfast_tests::random;
use holdfast_tests::requests;
use prost::Message;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::{Compare, TxnRequest, TxnResponse};

use crate::calls::TXN;
use crate::connection::{OpenLoop, ServerAddress};

/// An upper bound for the size of a request without its value.
const REQUEST_OVERHEAD: usize = 256;
/// Calls in flight while the objects are created.
const CREATES_IN_FLIGHT: usize = 128;
/// How long the calls may take that are in flight at the end. Both servers give up a call sooner.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// A kind of object, of which each node has one.
#[derive(Clone, Copy)]
pub(super) struct Resource {
    pub(super) prefix: &'static str,
    pub(super) value_bytes: usize,
    /// The mean time between two updates of one object.
    pub(super) update_interval: Duration,
}

/// An acknowledged update.
pub(super) struct Update {
    pub(super) due: Instant,
    pub(super) acknowledged: Instant,
    pub(super) revision: i64,
}

#[derive(Default)]
pub(super) struct Outcome {
    pub(super) updates: Vec<Update>,
    /// Calls that failed, or that could not be sent because earlier ones had not ended.
    pub(super) failed_calls: usize,
}

/// Updates some of the objects of a resource in turn, over one connection.
pub(super) struct Updater {
    resource: Resource,
    /// A call's tag is the position of its object, and the time at which it was due.
    connection: OpenLoop<(usize, Instant)>,
    objects: Vec<Object>,
    value: Bytes,
    outcome: Outcome,
}

struct Object {
    key: Bytes,
    /// Zero if the object does not exist. Unknown during an update, and after a failed one.
    revision: Option<i64>,
}

impl Updater {
    /// Creates the objects of these nodes.
    #[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
    pub(super) fn create_objects(
        address: &ServerAddress,
        resource: Resource,
        nodes: impl Iterator<Item = u64>,
    ) -> Updater {
        let object = |node| Object {
            key: format!("{}node-{node:07}", resource.prefix).into(),
            revision: Some(0),
        };
        let mut updater = Updater {
            resource,
            connection: OpenLoop::connect(address),
            objects: nodes.map(object).collect(),
            value: vec![b'v'; resource.value_bytes].into(),
            outcome: Outcome::default(),
        };
        for position in 0..updater.objects.len() {
            while updater.connection.in_flight() >= CREATES_IN_FLIGHT || !updater.can_send() {
                updater.exchange(DRAIN_TIMEOUT);
            }
            updater.start(position, Instant::now());
        }
        let outcome = updater.drain();
        assert_eq!(outcome.failed_calls, 0, "the objects are created");
        updater
    }

    /// Sends updates during `period` as a Poisson process: no update waits for the response to another.
    ///
    /// # Panics
    /// If a compare fails.
    #[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
    pub(super) fn run(mut self, period: Range<Instant>, seed: u64) -> Outcome {
        let mean_gap = self.resource.update_interval / self.objects.len() as u32;
        let mut rng = random::generator(seed);
        let mut positions = (0..self.objects.len()).cycle();
        let mut due = period.start + exponential(mean_gap, &mut rng);
        while due < period.end {
            let now = Instant::now();
            if due > now {
                self.exchange(due - now);
                continue;
            }
            if self.can_send() {
                self.start(positions.next().expect("there are objects"), due);
            } else if now - due > self.resource.update_interval || now > period.end + DRAIN_TIMEOUT {
                self.outcome.failed_calls += 1;
            } else {
                self.exchange(self.resource.update_interval);
                continue;
            }
            due += exponential(mean_gap, &mut rng);
        }
        self.drain()
    }

    fn can_send(&self) -> bool {
        self.connection.can_send(self.value.len() + REQUEST_OVERHEAD)
    }

    fn start(&mut self, position: usize, due: Instant) {
        let Object { key, revision } = &mut self.objects[position];
        let Some(revision) = revision.take() else {
            self.outcome.failed_calls += 1;
            return;
        };
        let request = TxnRequest {
            compare: vec![Compare {
                key: key.clone(),
                result: CompareResult::Equal.into(),
                target: CompareTarget::Mod.into(),
                target_union: Some(TargetUnion::ModRevision(revision)),
                range_end: Bytes::new(),
            }],
            success: vec![requests::op_put(key.clone(), self.value.clone())],
            failure: vec![requests::op_range(key.clone(), "")],
        };
        self.connection.start(TXN, &request.encode_to_vec(), (position, due));
    }

    #[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
    fn exchange(&mut self, timeout: Duration) {
        self.connection.exchange(timeout, |(position, due), response| {
            let Some(response) = response else {
                self.outcome.failed_calls += 1;
                return;
            };
            let object = &mut self.objects[position];
            let response = TxnResponse::decode(response).expect("a response");
            assert!(response.succeeded, "the compare of {:?} has failed", object.key);
            let revision = response.header.expect("a header").revision;
            object.revision = Some(revision);
            self.outcome.updates.push(Update {
                due,
                acknowledged: Instant::now(),
                revision,
            });
        });
    }

    /// Waits for the calls in flight.
    #[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
    fn drain(&mut self) -> Outcome {
        let started = Instant::now();
        while self.connection.in_flight() > 0 {
            assert!(started.elapsed() < DRAIN_TIMEOUT, "every call ends");
            self.exchange(DRAIN_TIMEOUT);
        }
        std::mem::take(&mut self.outcome)
    }
}

/// The time between two events of a Poisson process.
fn exponential(mean: Duration, rng: &mut Rng) -> Duration {
    // The logarithm needs a number above zero.
    let uniform = 1.0 - rng.f64();
    mean.mul_f64(uniform.ln().abs())
}
