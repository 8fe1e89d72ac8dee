//! The quota and the load class for a Kubernetes cluster with a given number of nodes.

use std::str::FromStr;

use crate::checks::{QUOTA_ADVISED_MAX, class_for_requests};
use crate::config::{ByteSize, LoadClass};

/// 30 pods of 10 kB: the ratio of Kubernetes' own limits, 150,000 pods on 5,000 nodes.
const OBJECT_BYTES_PER_NODE: u64 = 300_000;
/// The 250 bytes a second of the sustained benchmark, for the ten minutes that an API server keeps at most.
const HISTORY_BYTES_PER_NODE: u64 = 250 * 600;
/// The quota is this many times the values, for their keys and pages, and for bursts such as a rollout.
const HEADROOM: u64 = 2;
/// The benchmark's 0.12 updates a second, and a read for each.
const REQUESTS_PER_NODE: f64 = 0.24;
const QUOTA_MIN: ByteSize = ByteSize::from_gib(2);
const QUOTA_STEP: ByteSize = ByteSize::from_gib(1);

const QUOTA_BYTES_PER_NODE: u64 = HEADROOM * (OBJECT_BYTES_PER_NODE + HISTORY_BYTES_PER_NODE);
const NODES_MAX: u64 = QUOTA_ADVISED_MAX.bytes() / QUOTA_BYTES_PER_NODE;

/// A number of nodes whose data fits in a database of a supported size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KubernetesSize {
    nodes: u64,
}

impl FromStr for KubernetesSize {
    type Err = String;

    fn from_str(text: &str) -> Result<KubernetesSize, String> {
        match text.parse() {
            Ok(nodes @ 1..=NODES_MAX) => Ok(KubernetesSize { nodes }),
            Ok(0) | Err(_) => Err("expected a number of nodes, such as 500".to_owned()),
            Ok(_) => Err(format!(
                "more than {NODES_MAX} nodes would need more than the supported quota of {QUOTA_ADVISED_MAX}; leave the option out, and set storage.quota from the size of your objects"
            )),
        }
    }
}

impl KubernetesSize {
    pub(crate) fn quota(self) -> ByteSize {
        let bytes = (self.nodes * QUOTA_BYTES_PER_NODE).next_multiple_of(QUOTA_STEP.bytes());
        ByteSize::from_bytes(bytes).max(QUOTA_MIN)
    }

    pub(crate) fn load(self) -> LoadClass {
        class_for_requests(self.nodes as f64 * REQUESTS_PER_NODE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guide_has_the_computed_sizes() {
        let guide = include_str!("../../../docs/guides/kubernetes.md");
        for nodes in ["100", "1,000", "5,000", "10,000"] {
            let size: KubernetesSize = nodes.replace(',', "").parse().expect("valid");
            let row = format!("| {nodes} | `{}` | `{}` |", size.quota(), size.load());
            assert!(guide.contains(&row), "the guide lacks {row}");
        }
    }

    #[test]
    fn sizes_beyond_the_supported_quota_are_refused() {
        let quota = |text: &str| text.parse().map(KubernetesSize::quota);
        assert_eq!(quota(&NODES_MAX.to_string()), Ok(QUOTA_ADVISED_MAX));
        for wrong in ["", "0", "-1", "5k", &(NODES_MAX + 1).to_string(), &u64::MAX.to_string()] {
            assert!(quota(wrong).is_err(), "{wrong}");
        }
    }
}
