//! The loads of the sizing benchmark. Each is a sequence of numbered steps at a fixed rate.

use std::time::Duration;

use bytes::Bytes;
use holdfast_tests::client::Client;
use holdfast_tests::requests;
use tonic::Status;

/// The retention of the loads that the server compacts. It stands for the default of an hour.
pub(super) const RETENTION: Duration = Duration::from_secs(5);
const PODS_PER_NODE: u64 = 30;
const LARGE_KEYS: u64 = 100;
const LEASE_TTL: i64 = 5;
const QUEUE_LENGTH: u64 = 5_000;
const SERVICES: u64 = 4_000;

#[derive(Clone, Copy, Debug)]
pub(super) enum Load {
    /// With time running `speed` times as fast.
    Kubernetes {
        nodes: u64,
        speed: f64,
    },
    HotKey,
    AddedKeys,
    LargeValues,
    Leases,
    /// Jobs of different sizes are added at one end, and deleted at the other.
    Queue,
    /// Bursts of transactions rewrite a few popular keys and many rare ones, whose sizes have a heavy tail.
    Rollouts,
}

/// The loads to which the model was fitted.
pub(super) const FITTED: [Load; 5] = [
    Load::Kubernetes {
        nodes: 100,
        speed: 60.0,
    },
    Load::HotKey,
    Load::AddedKeys,
    Load::LargeValues,
    Load::Leases,
];
/// Do not tune the model to these.
pub(super) const HELD_OUT: [Load; 2] = [Load::Queue, Load::Rollouts];

impl Load {
    pub(super) fn name(self) -> &'static str {
        match self {
            Load::Kubernetes { .. } => "Kubernetes",
            Load::HotKey => "one hot key",
            Load::AddedKeys => "keys that are only added",
            Load::LargeValues => "large values",
            Load::Leases => "leases",
            Load::Queue => "a queue (held out)",
            Load::Rollouts => "rollouts (held out)",
        }
    }

    /// The time between two compactions, if the clients compact the store.
    pub(super) fn kubernetes_interval(self) -> Option<Duration> {
        match self {
            Load::Kubernetes { speed, .. } => Some(Duration::from_mins(5).div_f64(speed)),
            _ => None,
        }
    }

    /// The number of steps that fill the store before the load begins.
    pub(super) fn initial_steps(self, growth: u64) -> u64 {
        growth
            * match self {
                Load::Kubernetes { nodes, .. } => nodes * (PODS_PER_NODE + 1),
                Load::HotKey | Load::AddedKeys | Load::Leases => 0,
                Load::LargeValues => LARGE_KEYS,
                Load::Queue => QUEUE_LENGTH,
                Load::Rollouts => SERVICES,
            }
    }

    /// When a step of the load is due, counted from the end of the initial steps.
    pub(super) fn due(self, step: u64, growth: u64) -> Duration {
        let rate = match self {
            Load::Kubernetes { nodes, speed } => nodes as f64 * 0.12 * speed,
            Load::HotKey | Load::AddedKeys => 600.0,
            Load::LargeValues => 8.0,
            Load::Leases | Load::Queue => 300.0,
            Load::Rollouts => 60.0,
        };
        let seconds = step as f64 / (rate * growth as f64);
        match self {
            // The steps of two seconds come within half a second.
            Load::Rollouts => Duration::from_secs_f64(seconds - seconds % 2.0 * 0.75),
            _ => Duration::from_secs_f64(seconds),
        }
    }

    /// The numbering of `step` includes the initial steps.
    pub(super) async fn execute(self, client: &Client, step: u64, growth: u64) -> Result<(), Status> {
        let mut random = fastrand::Rng::with_seed(step);
        let is_initial = step < self.initial_steps(growth);
        let (key, bytes) = match self {
            Load::Kubernetes { nodes, .. } => {
                let (nodes, pods) = (nodes * growth, nodes * growth * PODS_PER_NODE);
                let object = match step % 6 {
                    _ if is_initial => step,
                    0 => random.u64(..pods),
                    _ => pods + random.u64(..nodes),
                };
                match object.checked_sub(pods) {
                    None => (format!("/registry/pods/default/pod-{object:012}"), 10_000),
                    Some(node) => (format!("/registry/leases/kube-node-lease/node-{node:06}"), 500),
                }
            }
            Load::HotKey => ("/leader".to_owned(), 3_000),
            Load::AddedKeys => (format!("/audit/{:016x}", random.u64(..)), 300),
            Load::LargeValues => (format!("/blobs/{}", step % (LARGE_KEYS * growth)), 500_000),
            Load::Leases => {
                let lease = client.grant_lease(0, LEASE_TTL).await?.id;
                let key = format!("/services/{step}");
                return client.put_with_lease(key, value(1_500), lease).await.map(drop);
            }
            Load::Queue => {
                if let Some(oldest) = step.checked_sub(QUEUE_LENGTH * growth) {
                    client.delete(format!("/jobs/{oldest:012}"), "").await?;
                }
                (format!("/jobs/{step:012}"), random.usize(100..6_000))
            }
            Load::Rollouts => {
                let services = SERVICES * growth;
                let popular = (random.f64().powi(3) * services as f64) as u64;
                let service = if is_initial { step } else { popular };
                let put = |file: u64| {
                    let tail = fastrand::Rng::with_seed(service * 8 + file).f64();
                    let bytes = (200.0 / tail.powf(0.9)).min(100_000.0) as usize;
                    requests::op_put(format!("/config/{service}/{file}"), value(bytes))
                };
                return client
                    .txn(requests::txn(Vec::from_iter((0..8).map(put))))
                    .await
                    .map(drop);
            }
        };
        client.put(key, value(bytes)).await.map(drop)
    }
}

fn value(bytes: usize) -> Bytes {
    vec![b'.'; bytes].into()
}
