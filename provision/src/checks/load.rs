//! The load of the member on this host, from its metrics and the kernel's socket tables.

use std::path::Path;
use std::time::Duration;

use hyper::Method;

use super::ports::established;
use crate::client::net::{HttpEndpoint, HttpRequest};
use crate::clock;
use crate::config::{ByteSize, HttpUrl};

/// Time between the two samples that give the current rate.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for reading the member's metrics. It is short, because the member runs on this host.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);
/// The size limit of a `/metrics` response, which normally has about 100 KiB.
const PAGE_BYTES_MAX: usize = 4 << 20;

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
    let first = scrape(address)?;
    let start_time = clock::now();
    std::thread::sleep(SAMPLE_INTERVAL);
    let second = scrape(address)?;
    let seconds = start_time.elapsed().as_secs_f64();
    let now = clock::unix_time().as_secs_f64();
    Some(load_from_samples(
        &first,
        &second,
        seconds,
        now,
        established(proc, client_port),
    ))
}

fn scrape(url: &HttpUrl) -> Option<String> {
    let request = HttpRequest {
        method: &Method::GET,
        path: "/metrics",
        header: None,
        body: "",
        timeout: SCRAPE_TIMEOUT,
        bytes_max: PAGE_BYTES_MAX,
    };
    let response = HttpEndpoint::from_url(url, None).execute(&request).ok()?;
    (response.status == 200).then_some(response.body)
}

fn load_from_samples(first: &str, second: &str, seconds: f64, now: f64, clients: usize) -> MemberLoad {
    let requests = |page| sum(page, "grpc_server_handled_total");
    let current_rate = (requests(second) - requests(first)) / seconds.max(f64::MIN_POSITIVE);
    let started = sum(second, "process_start_time_seconds");
    let average_rate = if started > 0.0 && now > started {
        requests(second) / (now - started)
    } else {
        0.0
    };
    let in_use = sum(second, "etcd_mvcc_db_total_size_in_use_in_bytes");
    MemberLoad {
        clients,
        requests_per_second: current_rate.max(average_rate),
        in_use: ByteSize::from_bytes(in_use.max(0.0) as u64),
    }
}

/// The sum of all series of a metric.
fn sum(page: &str, metric: &str) -> f64 {
    let value = |line: &str| -> Option<f64> {
        let rest = line.strip_prefix(metric)?;
        if !rest.starts_with(['{', ' ']) {
            return None;
        }
        rest.rsplit(' ').next()?.parse().ok()
    };
    page.lines().filter_map(value).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_the_larger_of_current_and_average_rate() {
        let page = |handled: u32| {
            format!(
                "# TYPE grpc_server_handled_total counter\n\
                 grpc_server_handled_total{{grpc_method=\"Put\"}} {handled}\n\
                 grpc_server_handled_total{{grpc_method=\"Range\"}} 100\n\
                 grpc_server_handled_total_other 5\n\
                 process_start_time_seconds 1000\n\
                 etcd_mvcc_db_total_size_in_use_in_bytes 1048576\n"
            )
        };
        let load = load_from_samples(&page(900), &page(920), 2.0, 1100.0, 7);
        assert!((load.requests_per_second - 10.2).abs() < 1e-9, "{load:?}");
        assert_eq!((load.clients, load.in_use), (7, ByteSize::from_mib(1)));
        let load = load_from_samples(&page(0), &page(920), 1.0, 1100.0, 7);
        assert!((load.requests_per_second - 920.0).abs() < 1e-9, "{load:?}");
        // If the clock shows a time before the member's start, no average since the start can be computed.
        let load = load_from_samples(&page(0), &page(0), 1.0, 10.0, 0);
        assert!(load.requests_per_second.abs() < 1e-9);
    }

    #[test]
    fn unreachable_member_has_no_load() {
        let (_socket, port) = crate::client::net::refusing_port();
        let url = HttpUrl::on_loopback(port);
        assert_eq!(load(&url, port, Path::new("/proc")), None);
    }
}
