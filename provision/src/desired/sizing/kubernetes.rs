//! The load of a Kubernetes cluster with a given number of nodes.

use std::str::FromStr;

use sizing::{HistoryPolicy, KUBERNETES_INTERVAL, LoadRecord, LoadSample, RECORD_OVERHEAD, RecordTotal};

use super::{QUOTA_ADVISED_MAX, Workload};

/// The ratio of Kubernetes' own limits, 150,000 pods on 5,000 nodes.
const PODS_PER_NODE: u64 = 30;
/// The sizes of the records, with their keys.
const POD_BYTES: u64 = 10_064;
const LEASE_BYTES: u64 = 564;
/// As in the sustained benchmark, a node renews its lease every 10 s, and updates one of its pods every 50 s.
const SECONDS: u64 = 50;
const LEASE_UPDATES: u64 = 5;
/// The size of the pages, as a percentage of these records. The sizing benchmark measures it.
const PAGES_PERCENT: u64 = 128;
/// Bounds the arithmetic. Far fewer nodes fit the supported quota.
const NODES_MAX: u64 = 1_000_000;

/// A number of nodes whose data fits in a database of a supported size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KubernetesNodes(u64);

impl FromStr for KubernetesNodes {
    type Err = String;

    fn from_str(text: &str) -> Result<KubernetesNodes, String> {
        match text.parse().map(KubernetesNodes) {
            Ok(KubernetesNodes(0)) | Err(_) => Err("expected a number of nodes, such as 500".to_owned()),
            Ok(nodes) if nodes.0 <= NODES_MAX && nodes.workload().advise(1.0).fits => Ok(nodes),
            Ok(_) => Err(format!(
                "so many nodes would need more than the supported quota of {QUOTA_ADVISED_MAX}, unless their objects are small; measure a running store with: provision size"
            )),
        }
    }
}

impl KubernetesNodes {
    pub(crate) fn count(self) -> u64 {
        self.0
    }

    /// What a member of such a cluster would observe.
    pub(crate) fn workload(self) -> Workload {
        let total = |pods: u64, leases: u64| RecordTotal {
            records: self.0 * (pods + leases),
            bytes: self.0 * (pods * POD_BYTES + leases * LEASE_BYTES),
        };
        let (live, written) = (total(PODS_PER_NODE, 1), total(1, LEASE_UPDATES));
        let first = LoadSample {
            live: Some(live),
            used_bytes: (live.bytes + live.records * RECORD_OVERHEAD) * PAGES_PERCENT / 100,
            ..LoadSample::default()
        };
        let last = LoadSample {
            millis: SECONDS * 1000,
            written: Some(written),
            revisions: written.records,
            ..first
        };
        let history = HistoryPolicy {
            kubernetes_millis: KUBERNETES_INTERVAL.as_secs() * 1000,
            ..HistoryPolicy::default()
        };
        Workload {
            record: LoadRecord {
                samples: vec![first, last],
                history: Some(history),
                ..LoadRecord::default()
            },
            // Each update follows a read.
            requests_per_second: 2.0 * written.records as f64 / SECONDS as f64,
            clients: 0,
            planned_class: None,
            is_compaction_known: true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::nominal_memory;
    use super::*;

    #[test]
    fn guide_has_the_advised_sizes() {
        let guide = include_str!("../../../../docs/guides/kubernetes.md");
        for nodes in ["100", "1,000", "5,000", "10,000"] {
            let size: KubernetesNodes = nodes.replace(',', "").parse().expect("valid");
            let advice = size.workload().advise(1.0);
            let spec = crate::config::parse(&advice.settings().join("\n"), None).expect("valid");
            let memory = nominal_memory(advice.memory(&spec)).bytes() >> 30;
            let (quota, class) = (advice.quota, advice.class);
            let row = format!(
                "| {nodes} | `{quota}` | `{}` | {} | {memory} GiB |",
                class.load, class.cpus
            );
            assert!(guide.contains(&row), "the guide lacks {row}");
        }
    }

    #[test]
    fn sizes_beyond_the_supported_quota_are_refused() {
        let quota = |text: &str| {
            text.parse()
                .map(|nodes: KubernetesNodes| nodes.workload().advise(1.0).quota)
        };
        assert_eq!(quota("19088"), Ok(QUOTA_ADVISED_MAX));
        for wrong in ["", "0", "-1", "5k", "30000", &u64::MAX.to_string()] {
            assert!(quota(wrong).is_err(), "{wrong}");
        }
    }
}
