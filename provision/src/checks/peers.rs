//! Measures the network to the other members: reachability, round trips, packet loss and MTU, and the difference of the
//! clocks.
//!
//! The other members need not be running yet, because a host that refuses a connection counts as reachable. Only the
//! clock comparison needs a running member.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use crate::client::{MemberAddress, reported_date};
use crate::clock;
use crate::config::HttpUrl;

/// The number of handshakes per member, and the number of additional handshakes if one was lost.
const SAMPLES: u32 = 100;
const EXTRA_SAMPLES: u32 = 200;
/// A host that does not respond to this many initial handshakes is unreachable.
const UNANSWERED_MAX: u32 = 3;
/// Timeout for one handshake. It is below the one second after which TCP retransmits, because a response to the
/// retransmission would hide a lost packet.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(950);
const PAUSE: Duration = Duration::from_millis(10);
/// Time limit for all handshakes with one member.
const SAMPLING_LIMIT: Duration = Duration::from_secs(8);
/// Time limit for an HTTP response of a member.
const HTTP_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the response to one datagram.
const DATAGRAM_TIMEOUT: Duration = Duration::from_millis(400);
/// The combined size of the IPv4 and UDP headers.
const DATAGRAM_HEADERS: usize = 28;
/// The maximum payload of a UDP datagram. The limit is needed because the MTU of the loopback link is larger.
const DATAGRAM_BYTES_MAX: usize = 65_507;
const CLOCK_SAMPLES_MAX: usize = 25;
const CLOCK_PAUSE: Duration = Duration::from_millis(60);
/// Clock sampling stops once the bounds are this narrow, in seconds. That is enough to detect an offset above 100 ms.
const CLOCK_WIDTH: f64 = 0.1;

/// The network to one member.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PeerLink {
    /// The peer URL, as written in the configuration.
    pub(crate) url: HttpUrl,
    pub(crate) handshakes: Handshakes,
    pub(crate) mtu: PathMtu,
    /// Bounds on the member's clock offset; `None` if the member does not report its time.
    pub(crate) clock: Option<ClockBounds>,
}

/// The results of the handshakes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Handshakes {
    /// Why no handshake could be sent, or the network error that occurred.
    pub(crate) failure: Option<String>,
    /// Whether a process accepts connections on the port.
    pub(crate) is_listening: bool,
    pub(crate) sent: u32,
    pub(crate) lost: u32,
    /// Round-trip times of the successful handshakes, shortest first.
    pub(crate) times: Vec<Duration>,
}

impl Handshakes {
    pub(crate) fn is_reachable(&self) -> bool {
        !self.times.is_empty()
    }

    pub(crate) fn p99(&self) -> Duration {
        let last = self.times.len().saturating_sub(1);
        let at = (self.times.len() * 99 / 100).min(last);
        self.times.get(at).copied().unwrap_or_default()
    }

    pub(crate) fn average(&self) -> Duration {
        let count = u32::try_from(self.times.len()).unwrap_or(u32::MAX).max(1);
        self.times.iter().sum::<Duration>() / count
    }
}

/// The maximum packet size on the path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PathMtu {
    /// The path supports the full MTU of this host's link.
    Full(usize),
    Lower {
        link: usize,
        path: usize,
    },
    /// Small packets get a response, full-sized ones are lost.
    BlackHole(usize),
    Unknown(String),
}

/// Lower and upper bounds on how far a member's clock is ahead of ours, in seconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ClockBounds {
    pub(crate) lower: f64,
    pub(crate) upper: f64,
}

impl ClockBounds {
    /// The smallest clock difference that the bounds allow, whichever of the two clocks is ahead.
    pub(crate) fn min_offset(self) -> f64 {
        self.lower.max(-self.upper).max(0.0)
    }

    pub(crate) fn midpoint(self) -> f64 {
        f64::midpoint(self.lower, self.upper)
    }

    /// The intersection of two bounds. Returns `None` if the bounds contradict each other, which happens when a clock
    /// is set between two samples.
    fn intersect(self, other: ClockBounds) -> Option<ClockBounds> {
        let both = ClockBounds {
            lower: self.lower.max(other.lower),
            upper: self.upper.min(other.upper),
        };
        (both.lower <= both.upper).then_some(both)
    }

    fn width(self) -> f64 {
        self.upper - self.lower
    }
}

/// Measures the network to all `members` in parallel.
pub(crate) fn peers(members: &[MemberAddress]) -> Vec<PeerLink> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = members.iter().map(|member| scope.spawn(move || peer(member))).collect();
        threads
            .into_iter()
            .map(std::thread::ScopedJoinHandle::join)
            .map(|link| link.expect("measuring a peer does not panic"))
            .collect()
    })
}

fn peer(member: &MemberAddress) -> PeerLink {
    let url = &member.url;
    // Measure the address that members would use. While nothing listens there, take the first one.
    let resolved = crate::client::net::connect(url, HANDSHAKE_TIMEOUT)
        .and_then(|socket| socket.peer_addr().map(Some))
        .or_else(|_| url.authority().to_socket_addrs().map(|mut found| found.next()));
    let address = match resolved {
        Ok(Some(address)) => address,
        Ok(None) => return unreachable_link(url, "the name has no address".to_owned()),
        Err(error) => {
            return unreachable_link(url, format!("the name cannot be resolved: {error}"));
        }
    };
    let handshakes = handshakes(address);
    let (mtu, clock) = if handshakes.is_reachable() {
        let clock = handshakes
            .is_listening
            .then(|| clock_bounds(|| sample_clock(member)))
            .flatten();
        (path_mtu(address), clock)
    } else {
        (PathMtu::Unknown("unreachable".to_owned()), None)
    };
    PeerLink {
        url: url.clone(),
        handshakes,
        mtu,
        clock,
    }
}

fn unreachable_link(url: &HttpUrl, failure: String) -> PeerLink {
    PeerLink {
        url: url.clone(),
        handshakes: Handshakes {
            failure: Some(failure),
            ..Handshakes::default()
        },
        mtu: PathMtu::Unknown("unreachable".to_owned()),
        clock: None,
    }
}

fn handshakes(address: SocketAddr) -> Handshakes {
    let mut stats = Handshakes::default();
    let start_time = clock::now();
    let mut wanted = SAMPLES;
    while stats.sent < wanted && start_time.elapsed() < SAMPLING_LIMIT {
        try_handshake(address, &mut stats);
        let is_silent = stats.times.is_empty() && stats.sent >= UNANSWERED_MAX;
        if is_silent || (stats.failure.is_some() && stats.times.is_empty()) {
            break;
        }
        if stats.lost > 0 {
            wanted = SAMPLES + EXTRA_SAMPLES;
        }
        std::thread::sleep(PAUSE);
    }
    stats.times.sort();
    stats
}

fn try_handshake(address: SocketAddr, stats: &mut Handshakes) {
    let before = clock::now();
    let connected = TcpStream::connect_timeout(&address, HANDSHAKE_TIMEOUT);
    let took = before.elapsed();
    stats.sent += 1;
    match connected {
        Ok(_) => {
            stats.is_listening = true;
            stats.times.push(took);
        }
        // A refused connection still measures a round trip.
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => stats.times.push(took),
        Err(error) => {
            stats.lost += 1;
            if !matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock) {
                stats.failure = Some(error.to_string());
            }
        }
    }
}

/// The outcome of sending a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DatagramOutcome {
    /// The host responded, possibly with "port unreachable".
    Arrived,
    TooLarge,
    NoResponse,
}

fn path_mtu(address: SocketAddr) -> PathMtu {
    if address.is_ipv6() {
        return PathMtu::Unknown("not measured over IPv6".to_owned());
    }
    let probe = || -> std::io::Result<PathMtu> {
        let socket = UdpSocket::bind((IpAddr::from([0, 0, 0, 0]), 0))?;
        socket.connect(address)?;
        socket.set_read_timeout(Some(DATAGRAM_TIMEOUT))?;
        let link = known_mtu(&socket)?;
        let full = link.saturating_sub(DATAGRAM_HEADERS).min(DATAGRAM_BYTES_MAX);
        Ok(match send(&socket, full)? {
            DatagramOutcome::Arrived => PathMtu::Full(link),
            DatagramOutcome::TooLarge => lower(link, known_mtu(&socket)?),
            DatagramOutcome::NoResponse => {
                let now = known_mtu(&socket)?;
                if now < link {
                    lower(link, now)
                } else if send(&socket, 32)? != DatagramOutcome::Arrived {
                    PathMtu::Unknown("UDP probes get no response".to_owned())
                } else if send(&socket, full)? == DatagramOutcome::Arrived {
                    // The second full-sized probe got a response. Hosts rate-limit ICMP errors, so the response to the
                    // first probe was only suppressed.
                    PathMtu::Full(link)
                } else {
                    PathMtu::BlackHole(link)
                }
            }
        })
    };
    probe().unwrap_or_else(|error| PathMtu::Unknown(error.to_string()))
}

fn lower(link: usize, path: usize) -> PathMtu {
    PathMtu::Lower { link, path }
}

/// The kernel's path MTU: the link's MTU, or a smaller one that a router reported.
fn known_mtu(socket: &UdpSocket) -> std::io::Result<usize> {
    let mtu = nix::sys::socket::getsockopt(socket, nix::sys::socket::sockopt::IpMtu)?;
    Ok(usize::try_from(mtu).unwrap_or(0))
}

/// Sends a datagram of `bytes` bytes. Linux sets "don't fragment" on datagrams up to the known path MTU.
fn send(socket: &UdpSocket, bytes: usize) -> std::io::Result<DatagramOutcome> {
    let too_large = |error: &std::io::Error| error.raw_os_error() == Some(nix::errno::Errno::EMSGSIZE as i32);
    let result = socket.send(&vec![0; bytes]).and_then(|_| socket.recv(&mut [0; 16]));
    match result {
        // Any response means that the datagram arrived.
        Ok(_) => Ok(DatagramOutcome::Arrived),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(DatagramOutcome::Arrived),
        Err(error) if too_large(&error) => Ok(DatagramOutcome::TooLarge),
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
            Ok(DatagramOutcome::NoResponse)
        }
        Err(error) => Err(error),
    }
}

/// One reading of a member's clock, in whole seconds, with readings of our clock before and after it.
struct ClockSample {
    before: Duration,
    seconds: u64,
    after: Duration,
}

fn sample_clock(peer: &MemberAddress) -> Option<ClockSample> {
    let before = clock::unix_time();
    let seconds = reported_date(peer, HTTP_TIMEOUT)?;
    let after = clock::unix_time();
    Some(ClockSample { before, seconds, after })
}

/// Repeats the query until the bounds are narrow.
fn clock_bounds(mut probe: impl FnMut() -> Option<ClockSample>) -> Option<ClockBounds> {
    let mut known = bounds(&probe()?);
    for _ in 1..CLOCK_SAMPLES_MAX {
        if known.width() <= CLOCK_WIDTH {
            break;
        }
        std::thread::sleep(CLOCK_PAUSE);
        known = known.intersect(bounds(&probe()?))?;
    }
    Some(known)
}

/// Derives bounds on the clock offset from one sample. The member's clock showed `sample.seconds` at some time between
/// the two readings of our clock.
fn bounds(sample: &ClockSample) -> ClockBounds {
    let seconds = sample.seconds as f64;
    ClockBounds {
        lower: seconds - sample.after.as_secs_f64(),
        upper: seconds + 1.0 - sample.before.as_secs_f64(),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    fn address(port: u16) -> MemberAddress {
        MemberAddress::at(HttpUrl::on_loopback(port), None)
    }

    #[test]
    fn refused_connection_counts_as_reachable() {
        let (_socket, port) = crate::client::net::refusing_port();
        let link = peers(&[address(port)]).remove(0);
        let handshakes = &link.handshakes;
        assert!(handshakes.is_reachable() && !handshakes.is_listening, "{link:?}");
        assert_eq!((handshakes.sent, handshakes.lost), (SAMPLES, 0));
        assert!(handshakes.p99() < HANDSHAKE_TIMEOUT);
        assert!(handshakes.average() <= handshakes.p99());
        assert!(matches!(link.mtu, PathMtu::Full(_)), "{link:?}");
        assert_eq!(link.clock, None);
    }

    #[test]
    fn unresolvable_name_is_unreachable_with_reason() {
        let url = "http://no-such-host.invalid:2380".parse().expect("address");
        let link = peer(&MemberAddress::at(url, None));
        assert!(!link.handshakes.is_reachable());
        let failure = link.handshakes.failure.expect("why");
        assert!(failure.contains("cannot be resolved"), "{failure}");
    }

    /// Starts a fake member that responds with the time of a clock that is `ahead`.
    fn member(ahead: Duration) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
        let port = listener.local_addr().expect("address").port();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let Ok(mut stream) = stream else { return };
                // The handshake probes send no request, so respond only if data arrives.
                if stream.read(&mut [0; 512]).is_ok_and(|read| read > 0) {
                    let time = std::time::UNIX_EPOCH + clock::unix_time() + ahead;
                    let date = httpdate::fmt_http_date(time);
                    let response = format!("HTTP/1.0 200 OK\r\nDate: {date}\r\n\r\n{{}}");
                    let _ = stream.write_all(response.as_bytes());
                }
            }
        });
        port
    }

    #[test]
    fn date_header_bounds_the_clock_offset() {
        for ahead in [0_u32, 3] {
            let port = member(Duration::from_secs(u64::from(ahead)));
            let link = peers(&[address(port)]).remove(0);
            assert!(link.handshakes.is_listening);
            let bounds = link.clock.expect("a date");
            let ahead = f64::from(ahead);
            assert!(
                bounds.lower <= ahead && ahead <= bounds.upper && bounds.width() < 1.0,
                "{bounds:?}"
            );
        }
    }

    #[test]
    fn clock_offset_bounds_narrow_when_peer_clock_ticks_between_samples() {
        let sample = |before: u64, seconds, after: u64| ClockSample {
            before: Duration::from_millis(before),
            seconds,
            after: Duration::from_millis(after),
        };
        // The member's clock still shows 10 when ours shows 10.950, and shows 11 when ours shows 11.010. So the clocks
        // are at most about 60 ms apart.
        let mut samples = vec![sample(11_000, 11, 11_010), sample(10_940, 10, 10_950)];
        let bounds = clock_bounds(|| samples.pop()).expect("bounds");
        assert!(bounds.width() < 0.071 && bounds.min_offset() == 0.0, "{bounds:?}");
        assert!(bounds.midpoint().abs() < 0.05);
        // The member's clock shows 12 when ours shows 10.5, so it is at least 1.5 seconds ahead.
        let ahead = super::bounds(&sample(10_490, 12, 10_500));
        assert!((ahead.min_offset() - 1.5).abs() < 1e-9, "{ahead:?}");
        let behind = super::bounds(&sample(10_500, 8, 10_510));
        assert!((behind.min_offset() - 1.5).abs() < 1e-9, "{behind:?}");
        // If a clock is stepped between two responses, the bounds do not intersect.
        assert_eq!(ahead.intersect(behind), None);
    }

    #[test]
    fn percentiles_exclude_lost_handshakes() {
        let handshakes = Handshakes {
            times: (1..=100).map(Duration::from_millis).collect(),
            sent: 101,
            lost: 1,
            ..Handshakes::default()
        };
        assert_eq!(handshakes.p99(), Duration::from_millis(100));
        assert_eq!(handshakes.average(), Duration::from_micros(50_500));
        assert_eq!(Handshakes::default().p99(), Duration::ZERO);
    }
}
