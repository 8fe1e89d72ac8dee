//! What only a member's metrics tell: whether its disk is slow, when it last reclaimed space, when it has started, and
//! how many calls it has served.

use std::str::FromStr;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::MemberAddress;
use super::http_get::http_get_limited;
use crate::config::ByteSize;

const METRICS_TIMEOUT: Duration = Duration::from_secs(2);
/// The size limit of a `/metrics` response, which normally has about 100 KiB.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// A disk on which writes to the log keep taking more than 100 ms, or a commit of the database has stalled. The member
/// keeps serving clients and stays healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SlowDisk {
    /// The size of the entries that wait for it.
    pub(crate) unsynced_bytes: u64,
}

/// A decrease of a database's size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Reclaim {
    pub(crate) unix_seconds: u64,
    pub(crate) bytes: u64,
    /// Whether a defragmentation was requested, by the timer or by an operator.
    pub(crate) is_requested: bool,
}

/// A server's record of the space that it last reclaimed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ReclaimRecord {
    Last(Reclaim),
    /// The server keeps a record, and has nothing in it.
    Empty,
    /// The server is etcd, or a release before 0.5.0.
    NotKept,
    /// Its metrics were not read.
    #[default]
    Unavailable,
}

/// One scrape of a member.
pub(crate) struct MemberMetrics {
    /// `None` if the request has failed.
    page: Option<String>,
}

impl MemberMetrics {
    pub(crate) fn scrape(address: &MemberAddress) -> MemberMetrics {
        let get = |address: &MemberAddress| {
            let response = http_get_limited(address, "/metrics", METRICS_TIMEOUT, PAGE_BYTES_MAX).ok()?;
            (response.status == 200).then_some(response.body)
        };
        // Another member need not have the separate HTTP listener that this host has.
        let page = address.http.as_deref().and_then(get).or_else(|| get(address));
        MemberMetrics { page }
    }

    /// Returns `None` also for a member that does not tell, such as etcd.
    pub(crate) fn slow_disk(&self) -> Option<SlowDisk> {
        (self.value("holdfast_disk_slow")? == 1).then(|| SlowDisk {
            unsynced_bytes: self.value("holdfast_wal_unsynced_bytes").unwrap_or(0),
        })
    }

    pub(crate) fn reclaim_record(&self) -> ReclaimRecord {
        if self.page.is_none() {
            return ReclaimRecord::Unavailable;
        }
        let time = self.value("holdfast_space_return_last_timestamp_seconds");
        match time.zip(self.value("holdfast_space_return_last_bytes")) {
            None => ReclaimRecord::NotKept,
            Some((0, _)) => ReclaimRecord::Empty,
            Some((unix_seconds, bytes)) => ReclaimRecord::Last(Reclaim {
                unix_seconds,
                bytes,
                is_requested: self.value("holdfast_space_return_last_requested") == Some(1),
            }),
        }
    }

    /// In Unix seconds.
    pub(crate) fn process_start_time(&self) -> Option<u64> {
        self.sample::<f64>("process_start_time_seconds").map(|time| time as u64)
    }

    /// The completed gRPC calls since the member's start.
    pub(crate) fn handled_calls(&self) -> Option<f64> {
        self.samples::<f64>("grpc_server_handled_total")
            .reduce(|sum, calls| sum + calls)
    }

    pub(crate) fn in_use(&self) -> Option<ByteSize> {
        self.size("etcd_mvcc_db_total_size_in_use_in_bytes")
    }

    pub(crate) fn quota(&self) -> Option<ByteSize> {
        self.size("etcd_server_quota_backend_bytes")
    }

    fn size(&self, name: &str) -> Option<ByteSize> {
        self.sample::<f64>(name).map(|bytes| ByteSize::from_bytes(bytes as u64))
    }

    fn value(&self, name: &str) -> Option<u64> {
        self.sample(name)
    }

    fn sample<T: FromStr>(&self, name: &str) -> Option<T> {
        self.samples(name).next()
    }

    /// The values of all series of a metric.
    fn samples<T: FromStr>(&self, name: &str) -> impl Iterator<Item = T> {
        let lines = self.page.iter().flat_map(|page| page.lines());
        let series = lines.filter_map(move |line| line.strip_prefix(name));
        series
            .filter(|rest| rest.starts_with(['{', ' ']))
            .filter_map(|rest| rest.rsplit(' ').next()?.parse().ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ETCD_PAGE: &str = "etcd_server_has_leader 1\n";

    fn metrics(page: &str) -> MemberMetrics {
        MemberMetrics {
            page: Some(page.to_owned()),
        }
    }

    #[test]
    fn handled_calls_are_summed_over_all_series() {
        let page = "# TYPE grpc_server_handled_total counter\n\
                    grpc_server_handled_total{grpc_method=\"Put\"} 9e+02\n\
                    grpc_server_handled_total{grpc_method=\"Range\"} 100\n\
                    grpc_server_handled_total_other 5\n";
        assert_eq!(metrics(page).handled_calls(), Some(1000.0));
        assert_eq!(metrics(ETCD_PAGE).handled_calls(), None);
    }

    #[test]
    fn only_a_set_gauge_means_a_slow_disk() {
        let page = |slow| {
            format!("# TYPE holdfast_disk_slow gauge\nholdfast_disk_slow {slow}\nholdfast_wal_unsynced_bytes 70\n")
        };
        assert_eq!(metrics(&page(1)).slow_disk(), Some(SlowDisk { unsynced_bytes: 70 }));
        assert_eq!(metrics(&page(0)).slow_disk(), None);
        assert_eq!(metrics(ETCD_PAGE).slow_disk(), None);
    }

    #[test]
    fn missing_reclaim_record_is_not_taken_for_an_empty_one() {
        let record = |time: u64| {
            let name = "holdfast_space_return_last";
            let page = format!("{name}_bytes 9\n{name}_requested 1\n{name}_timestamp_seconds {time}\n");
            metrics(&page).reclaim_record()
        };
        let last = Reclaim {
            unix_seconds: 7,
            bytes: 9,
            is_requested: true,
        };
        assert_eq!(record(7), ReclaimRecord::Last(last));
        assert_eq!(record(0), ReclaimRecord::Empty);
        assert_eq!(metrics(ETCD_PAGE).reclaim_record(), ReclaimRecord::NotKept);
        let failed = MemberMetrics { page: None };
        assert_eq!(failed.reclaim_record(), ReclaimRecord::Unavailable);
    }
}
