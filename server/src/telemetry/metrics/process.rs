//! The kernel's data about this process: `process_*` and `os_*`.
//!
//! Everything comes from `/proc/self` and system calls, so that it also works with systemd's `ProcSubset=pid`,
//! which hides everything but processes in `/proc`. Values that cannot be read are left out.

use std::fs;
use std::sync::OnceLock;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};
use nix::time::{ClockId, clock_gettime};
use procfs::process::Process;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::sys::clock;

/// A collector that reads the process metrics at each scrape.
#[derive(Debug)]
pub(super) struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let mut counter = |name, help, value: Option<f64>| match value {
            Some(value) => encode_one(&mut encoder, name, help, &ConstCounter::new(value)),
            None => Ok(()),
        };
        let stat = ProcStat::read();
        let traffic = NetworkTraffic::read();
        counter(
            "process_cpu_seconds",
            "User and system CPU time spent in seconds",
            stat.as_ref().map(|stat| stat.cpu_seconds),
        )?;
        counter(
            "process_network_receive_bytes",
            "Bytes received over the network",
            traffic.as_ref().map(|traffic| traffic.received),
        )?;
        counter(
            "process_network_transmit_bytes",
            "Bytes sent over the network",
            traffic.as_ref().map(|traffic| traffic.sent),
        )?;
        let mut gauge = |name, help, value: Option<f64>| match value {
            Some(value) => encode_one(&mut encoder, name, help, &ConstGauge::new(value)),
            None => Ok(()),
        };
        let open_files = fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count() as f64);
        let max_files = soft_limit(Resource::RLIMIT_NOFILE);
        gauge("process_open_fds", "Open file descriptors", open_files)?;
        gauge("process_max_fds", "Maximum number of open file descriptors", max_files)?;
        gauge("os_fd_used", "File descriptors in use", open_files)?;
        gauge("os_fd_limit", "Limit of file descriptors", max_files)?;
        gauge(
            "process_resident_memory_bytes",
            "Resident memory in bytes",
            stat.as_ref().map(|stat| stat.resident_bytes),
        )?;
        gauge(
            "process_virtual_memory_bytes",
            "Virtual memory in bytes",
            stat.as_ref().map(|stat| stat.virtual_bytes),
        )?;
        gauge(
            "process_virtual_memory_max_bytes",
            "Maximum virtual memory in bytes",
            soft_limit(Resource::RLIMIT_AS),
        )?;
        gauge(
            "process_start_time_seconds",
            "Start of the process in seconds since 1970",
            stat.as_ref().and_then(|stat| stat.start_time_seconds),
        )
    }
}

fn encode_one(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    metric: &impl EncodeMetric,
) -> Result<(), std::fmt::Error> {
    metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
}

/// When the host booted, in seconds since 1970. It is computed once, because two readings of the clocks never give the
/// same difference, and alerts take every change of the start time for a restart.
fn boot_time() -> Option<f64> {
    static BOOT_TIME: OnceLock<Option<f64>> = OnceLock::new();
    *BOOT_TIME.get_or_init(|| {
        let since_boot = Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME).ok()?);
        Some(clock::since_unix_epoch().as_secs_f64() - since_boot.as_secs_f64())
    })
}

fn soft_limit(resource: Resource) -> Option<f64> {
    getrlimit(resource).ok().map(|(soft, _)| soft as f64)
}

/// The fields of `/proc/self/stat` that the metrics show.
struct ProcStat {
    cpu_seconds: f64,
    resident_bytes: f64,
    virtual_bytes: f64,
    start_time_seconds: Option<f64>,
}

impl ProcStat {
    fn read() -> Option<ProcStat> {
        let stat = Process::myself().ok()?.stat().ok()?;
        let seconds = |ticks: u64| ticks as f64 / procfs::ticks_per_second() as f64;
        Some(ProcStat {
            cpu_seconds: seconds(stat.utime + stat.stime),
            start_time_seconds: boot_time().map(|boot| boot + seconds(stat.starttime)),
            virtual_bytes: stat.vsize as f64,
            resident_bytes: (stat.rss * procfs::page_size()) as f64,
        })
    }
}

/// The byte counters in `/proc/self/net/netstat`. As in etcd, they cover the whole network namespace.
#[derive(Debug, PartialEq)]
struct NetworkTraffic {
    received: f64,
    sent: f64,
}

impl NetworkTraffic {
    fn read() -> Option<NetworkTraffic> {
        NetworkTraffic::parse(&fs::read_to_string("/proc/self/net/netstat").ok()?)
    }

    /// Reads a line of names and a line of values, both starting with `IpExt:`.
    fn parse(text: &str) -> Option<NetworkTraffic> {
        let mut lines = text.lines().filter_map(|line| line.strip_prefix("IpExt:"));
        let (names, values) = (lines.next()?, lines.next()?);
        let value_of = |wanted: &str| {
            names
                .split_ascii_whitespace()
                .zip(values.split_ascii_whitespace())
                .find(|(name, _)| *name == wanted)
                .and_then(|(_, value)| value.parse().ok())
        };
        Some(NetworkTraffic {
            received: value_of("InOctets")?,
            sent: value_of("OutOctets")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_start_time_is_constant_and_in_the_past() {
        let stat = ProcStat::read().expect("Linux");
        let started = stat.start_time_seconds.expect("the clocks are there");
        assert!(started <= clock::since_unix_epoch().as_secs_f64() + 1.0);
        assert!(stat.resident_bytes > 0.0);
        for _ in 0..100 {
            assert_eq!(ProcStat::read().expect("Linux").start_time_seconds, Some(started));
        }
    }

    #[test]
    fn netstat_columns_are_found_by_name() {
        let text = "TcpExt: A B\nTcpExt: 1 2\nIpExt: X InOctets OutOctets\nIpExt: 1 20 30\n";
        let traffic = NetworkTraffic::parse(text).expect("parses");
        assert_eq!((traffic.received, traffic.sent), (20.0, 30.0));
        assert_eq!(NetworkTraffic::parse("IpExt: InOctets\n"), None);
    }
}
