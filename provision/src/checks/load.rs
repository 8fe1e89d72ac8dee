//! The load of the member on this host, from its metrics and the kernel's socket tables.

use std::path::Path;
use std::time::Duration;

use super::ports::connected_clients;
use crate::client::{MemberAddress, MemberMetrics};
use crate::clock;
use crate::config::{ByteSize, HttpUrl};

/// Time between the two samples that give the current rate.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The load of a running member.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct MemberLoad {
    /// Connections to the client port.
    pub(crate) clients: usize,
    /// The request rate: the current rate or the average since the member started, whichever is larger.
    pub(crate) requests_per_second: f64,
    pub(crate) in_use: ByteSize,
}

/// Queries the member at `address`, whose clients use `client_port`. Returns `None` if no member responds, as before
/// the first start.
pub(crate) fn load(address: &HttpUrl, client_port: u16, proc: &Path) -> Option<MemberLoad> {
    let address = MemberAddress::at(address.clone(), None);
    let calls_before = MemberMetrics::scrape(&address).handled_calls()?;
    let start_time = clock::now();
    std::thread::sleep(SAMPLE_INTERVAL);
    let metrics = MemberMetrics::scrape(&address);

    let started = metrics.process_start_time();
    let uptime = started.and_then(|started| clock::unix_seconds().checked_sub(started));
    Some(MemberLoad {
        clients: connected_clients(proc, client_port).len(),
        requests_per_second: request_rate([calls_before, metrics.handled_calls()?], start_time.elapsed(), uptime),
        in_use: metrics.in_use()?,
    })
}

/// `calls` are two counts that are `interval` apart. The seconds of `uptime` are unknown if the clock was set back.
fn request_rate([before, after]: [f64; 2], interval: Duration, uptime: Option<u64>) -> f64 {
    let average = uptime.map_or(0.0, |seconds| after / seconds.max(1) as f64);
    average.max((after - before) / interval.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_the_larger_of_current_and_average_rate() {
        let interval = Duration::from_secs(2);
        assert_eq!(request_rate([1000.0, 1020.0], interval, Some(51)), 20.0);
        assert_eq!(request_rate([100.0, 1020.0], interval, Some(51)), 460.0);
        assert_eq!(request_rate([100.0, 100.0], interval, None), 0.0);
    }

    #[test]
    fn unreachable_member_has_no_load() {
        let (_socket, port) = crate::client::net::refusing_port();
        let url = HttpUrl::on_loopback(port);
        assert_eq!(load(&url, port, Path::new("/proc")), None);
    }
}
