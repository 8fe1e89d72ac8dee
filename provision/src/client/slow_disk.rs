//! Whether a member's disk is slow. Only its metrics tell, because it keeps serving clients and stays healthy.

use std::time::Duration;

use super::MemberAddress;
use super::http_get::http_get_limited;

const METRICS_TIMEOUT: Duration = Duration::from_secs(2);
/// The size limit of a `/metrics` response, which normally has about 100 KiB.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// A disk on which writes to the log keep taking more than 100 ms, or a commit of the database has stalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SlowDisk {
    /// The size of the entries that wait for it.
    pub(crate) unsynced_bytes: u64,
}

/// Returns `None` also for a member that does not tell, such as etcd.
pub(crate) fn slow_disk(address: &MemberAddress) -> Option<SlowDisk> {
    let get = |address: &MemberAddress| http_get_limited(address, "/metrics", METRICS_TIMEOUT, PAGE_BYTES_MAX).ok();
    // Another member need not have the separate HTTP listener that this host has.
    let page = address.http.as_deref().and_then(get).or_else(|| get(address))?;
    parse(&page.body)
}

fn parse(page: &str) -> Option<SlowDisk> {
    let value = |name: &str| {
        page.lines()
            .filter_map(|line| line.strip_prefix(name))
            .find_map(|rest| rest.strip_prefix(' ')?.parse::<u64>().ok())
    };
    (value("holdfast_disk_slow")? == 1).then(|| SlowDisk {
        unsynced_bytes: value("holdfast_wal_unsynced_bytes").unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_set_gauge_means_a_slow_disk() {
        let page = |slow| {
            format!("# TYPE holdfast_disk_slow gauge\nholdfast_disk_slow {slow}\nholdfast_wal_unsynced_bytes 70\n")
        };
        assert_eq!(parse(&page(1)), Some(SlowDisk { unsynced_bytes: 70 }));
        assert_eq!(parse(&page(0)), None);
        assert_eq!(parse("etcd_server_has_leader 1\n"), None);
    }
}
