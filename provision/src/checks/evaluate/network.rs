//! Verdicts on the network between the members, and on names.

use std::fmt::Write;
use std::net::IpAddr;
use std::time::Duration;

use serde_json::json;

use super::{micros, millis, unknown};
use crate::checks::addresses::{NameOwner, ResolvedName};
use crate::checks::data::DataState;
use crate::checks::finding::{Finding, Verdict};
use crate::checks::firewall::Firewall;
use crate::checks::measure::Measurements;
use crate::checks::peers::{PathMtu, PeerLink};
use crate::client::srv::SrvTarget;
use crate::config::{AdvertisedUrl, CheckId, FAST_ELECTION, FAST_HEARTBEAT, Host, HttpUrl, Spec, TimeSpan};

const NO_PEERS: &str = "no other members";
const NONE_REACHABLE: &str = "no other member's host is reachable";
/// The share of lost handshakes that fails the check.
const LOSS_FAIL: f64 = 0.01;
/// Thresholds for the offset between two clocks, in seconds.
const OFFSET_OK: f64 = 0.1;
const OFFSET_FAIL: f64 = 1.0;
/// The lowest heartbeat interval and election timeout to suggest for a network that is too slow: etcd's defaults.
const HEARTBEAT_MIN: u64 = 100;
const ELECTION_MIN: u64 = 1000;
/// The minimum election timeout, in round trips and in heartbeats.
const ROUND_TRIPS_PER_ELECTION: u64 = 10;
const HEARTBEATS_PER_ELECTION: u64 = 5;

fn no_peers(id: CheckId, threshold: &str) -> Finding {
    Finding::new(id, Verdict::Ok, NO_PEERS, threshold)
}

fn reachable(measured: &Measurements) -> impl Iterator<Item = &PeerLink> {
    measured.peers.iter().filter(|peer| peer.handshakes.is_reachable())
}

pub(super) fn firewall(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "open for clients and members";
    let id = CheckId::NetFirewall;
    match &measured.firewall {
        Firewall::Open => Finding::new(id, Verdict::Ok, "no rule is known to close them", THRESHOLD),
        Firewall::Closed(filter, ports) => {
            let ports = Vec::from_iter(ports.iter().map(u16::to_string)).join(", ");
            let value = format!("{} closes {ports}", filter.name());
            Finding::new(id, Verdict::Warn, value, THRESHOLD)
                .advice(format!("{} to them", filter.action("other hosts")))
        }
        Firewall::Unreadable(why) => {
            unknown(id, THRESHOLD, why).advice("run the check as root, with nftables installed")
        }
    }
}

pub(super) fn reach(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "every member's host, fails below a quorum";
    let id = CheckId::NetReach;
    let peers = &measured.peers;
    if peers.is_empty() {
        return no_peers(id, THRESHOLD);
    }
    let (reached, unreached): (Vec<&PeerLink>, Vec<&PeerLink>) =
        peers.iter().partition(|peer| peer.handshakes.is_reachable());
    let value = if unreached.is_empty() {
        let listening = peers.iter().filter(|peer| peer.handshakes.is_listening);
        format!("all {}, {} of them listening", peers.len(), listening.count())
    } else {
        let one = |peer: &&PeerLink| {
            let reason = peer.handshakes.failure.as_deref().unwrap_or("no answer");
            format!("{} ({reason})", peer.url)
        };
        format!(
            "unreachable: {}",
            unreached.iter().map(one).collect::<Vec<_>>().join(", ")
        )
    };
    // This host counts towards the quorum.
    let has_majority = reached.len() + 1 > peers.len().div_ceil(2);
    let is_first_start = measured.data == DataState::Empty;
    let (verdict, advice) = match (unreached.is_empty(), has_majority || is_first_start) {
        (true, _) => (Verdict::Ok, ""),
        (false, true) => (
            Verdict::Warn,
            "check that these hosts run, and that firewalls allow their peer port",
        ),
        (false, false) => (
            Verdict::Fail,
            "without a quorum the cluster serves no writes: check these hosts, names, routes and firewalls",
        ),
    };
    Finding::new(id, verdict, value, THRESHOLD).advice(advice)
}

pub(super) fn round_trip(spec: &Spec, measured: &Measurements) -> Finding {
    let id = CheckId::NetRoundTrip;
    let (heartbeat, election) = (spec.heartbeat, spec.election);
    let limit = election.as_duration() / u32::try_from(ROUND_TRIPS_PER_ELECTION).unwrap_or(10);
    let threshold = format!(
        "below half the heartbeat interval ({heartbeat}), fails if the average is a tenth of the election timeout ({election})"
    );
    if measured.peers.is_empty() {
        return no_peers(id, &threshold);
    }
    let Some(slowest) = reachable(measured).max_by_key(|peer| peer.handshakes.p99()) else {
        return unknown(id, &threshold, NONE_REACHABLE);
    };
    let p99 = slowest.handshakes.p99();
    let average = reachable(measured)
        .map(|peer| peer.handshakes.average())
        .max()
        .unwrap_or_default();
    let (proposed_heartbeat, proposed_election) = suggest_timing(average, p99);
    // If the average round trip exceeds the limit, the member keeps losing its leader. A single slow round trip only
    // costs a heartbeat.
    let verdict = if average >= limit {
        Verdict::Fail
    } else if p99 >= heartbeat.as_duration() / 2 {
        Verdict::Warn
    } else {
        Verdict::Ok
    };
    let advice = match verdict {
        Verdict::Ok => String::new(),
        _ if proposed_heartbeat <= heartbeat && proposed_election <= election => {
            "the average round trip is short enough; find out what delays individual packets".to_owned()
        }
        _ => format!(
            "set on every member: timing.heartbeat = \"{}\", timing.election = \"{}\"",
            proposed_heartbeat.max(heartbeat),
            proposed_election.max(election)
        ),
    };
    let value = format!("{} to {}, average {}", millis(p99), slowest.url, millis(average));
    let numbers = |peer: &PeerLink| {
        json!({
            "peer": peer.url.to_string(),
            "p99_us": micros(peer.handshakes.p99()),
            "average_us": micros(peer.handshakes.average()),
        })
    };
    Finding::new(id, verdict, value, threshold)
        .advice(advice)
        .recommendation(recommend_fast_timing(spec, measured))
        .numbers(json!({
            "peers": reachable(measured).map(numbers).collect::<Vec<_>>(),
            "proposed_heartbeat_ms": proposed_heartbeat.as_millis(),
            "proposed_election_ms": proposed_election.as_millis(),
        }))
}

fn recommend_fast_timing(spec: &Spec, measured: &Measurements) -> Option<String> {
    // An operator who has changed the timing had a reason, which one measurement may not show.
    let defaults = Spec::defaults(spec.profile);
    let has_default_timing = (spec.heartbeat, spec.election) == (defaults.heartbeat, defaults.election);

    // Fewer than three members elect no new leader when they lose one.
    let can_fail_over = measured.peers.len() >= 2;

    // The check must still pass with the fast timing. A retransmission would take most of its election timeout.
    let is_fast = |peer: &PeerLink| {
        let handshakes = &peer.handshakes;
        handshakes.is_reachable() && handshakes.lost == 0 && handshakes.p99() < FAST_HEARTBEAT.as_duration() / 2
    };

    (has_default_timing && can_fail_over && measured.peers.iter().all(is_fast)).then(|| {
        format!(
            "for a faster failover, once no member runs etcd, set on every member: timing.heartbeat = \"{FAST_HEARTBEAT}\", \
             timing.election = \"{FAST_ELECTION}\""
        )
    })
}

/// A heartbeat interval and an election timeout that fit these round trips, rounded up to ten milliseconds. The
/// heartbeat interval is derived from the average, and the election timeout from the p99.
fn suggest_timing(average: Duration, p99: Duration) -> (TimeSpan, TimeSpan) {
    let round_up = |time: Duration| {
        let millis = micros(time).div_ceil(1000);
        millis.div_ceil(10) * 10
    };
    let heartbeat = round_up(average).max(HEARTBEAT_MIN);
    let election = ELECTION_MIN
        .max(round_up(p99) * ROUND_TRIPS_PER_ELECTION)
        .max(heartbeat * HEARTBEATS_PER_ELECTION);
    (TimeSpan::from_millis(heartbeat), TimeSpan::from_millis(election))
}

pub(super) fn loss(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "none, fails from 1 %";
    let id = CheckId::NetLoss;
    if measured.peers.is_empty() {
        return no_peers(id, THRESHOLD);
    }
    let share = |peer: &PeerLink| f64::from(peer.handshakes.lost) / f64::from(peer.handshakes.sent.max(1));

    let Some(worst) = reachable(measured).max_by(|a, b| share(a).total_cmp(&share(b))) else {
        return unknown(id, THRESHOLD, NONE_REACHABLE);
    };
    let (lost, sent) = (worst.handshakes.lost, worst.handshakes.sent);
    let (verdict, value) = match lost {
        0 => (Verdict::Ok, "none".to_owned()),
        _ if share(worst) < LOSS_FAIL => (Verdict::Warn, format!("{lost} of {sent} to {}", worst.url)),
        _ => (Verdict::Fail, format!("{lost} of {sent} to {}", worst.url)),
    };
    let advice = match verdict {
        Verdict::Ok => "",
        _ => "look for errors on the interfaces (ip -s link), and find out where packets are dropped (mtr)",
    };
    Finding::new(id, verdict, value, THRESHOLD)
        .advice(advice)
        .numbers(json!({ "lost": lost, "sent": sent }))
}

pub(super) fn mtu(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "the MTU of the link";
    let id = CheckId::NetMtu;
    if measured.peers.is_empty() {
        return no_peers(id, THRESHOLD);
    }
    let rank = |peer: &&PeerLink| match peer.mtu {
        PathMtu::Full(_) => 0,
        PathMtu::Unknown(_) => 1,
        PathMtu::Lower { .. } => 2,
        PathMtu::BlackHole(_) => 3,
    };

    let Some(worst) = reachable(measured).max_by_key(rank) else {
        return unknown(id, THRESHOLD, NONE_REACHABLE);
    };
    let url = &worst.url;
    match &worst.mtu {
        PathMtu::Full(bytes) => {
            let value = format!("{bytes} to every member");
            Finding::new(id, Verdict::Ok, value, THRESHOLD)
        }
        PathMtu::Unknown(why) => unknown(id, THRESHOLD, format!("{why} ({url})")),
        PathMtu::Lower { link, path } => {
            let value = format!("{path} to {url}, {link} on the link");
            Finding::new(id, Verdict::Warn, value, THRESHOLD).advice(format!(
                "set the MTU of the interface to {path}, so that no packet has to be sent twice"
            ))
        }
        PathMtu::BlackHole(link) => {
            let value = format!("packets of {link} bytes to {url} are lost, small ones arrive");
            Finding::new(id, Verdict::Fail, value, THRESHOLD).advice(
                "lower the MTU of the interface (1400 fits most tunnels), or allow ICMP: otherwise snapshots to members hang",
            )
        }
    }
}

pub(super) fn clock_offset(measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "within 100 ms, fails above 1 s";
    let id = CheckId::ClockOffset;
    if measured.peers.is_empty() {
        return no_peers(id, THRESHOLD);
    }
    let offsets = measured.peers.iter().filter_map(|peer| Some((&peer.url, peer.clock?)));
    let Some((url, worst)) = offsets.max_by(|a, b| a.1.min_offset().total_cmp(&b.1.min_offset())) else {
        return unknown(id, THRESHOLD, "no member reports its time")
            .advice("repeat the check once the members run and accept this host's certificate; until then rely on clock.sync of each host");
    };
    let certain = worst.min_offset();
    let verdict = if certain > OFFSET_FAIL {
        Verdict::Fail
    } else if certain > OFFSET_OK {
        Verdict::Warn
    } else {
        Verdict::Ok
    };
    let value = match verdict {
        Verdict::Ok => "no known difference above 100 ms".to_owned(),
        _ => format!("the clock of {url} is {:+.2} s from this host's", worst.midpoint()),
    };
    let advice = match verdict {
        Verdict::Ok => "",
        _ => "configure the same time sources on all hosts; provision check on each host shows whose clock is wrong",
    };
    Finding::new(id, verdict, value, THRESHOLD)
        .advice(advice)
        .numbers(json!({ "least_s": worst.lower, "most_s": worst.upper }))
}

/// An advertised peer address that no interface of this host has.
fn missing_address(spec: &Spec, measured: &Measurements) -> Option<IpAddr> {
    let mut advertised = spec.listen.advertise_peer.iter();
    let own = &measured.own_addresses;
    let is_missing = |ip: &IpAddr| !own.is_empty() && !ip.is_loopback() && !own.contains(ip);
    advertised.find_map(|url| match url {
        AdvertisedUrl::Fixed(url) => match url.host() {
            Host::Ip(ip) => Some(*ip).filter(is_missing),
            Host::Name(_) => None,
        },
        AdvertisedUrl::HostName { .. } => None,
    })
}

pub(super) fn names(spec: &Spec, measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "every name resolves to its host";
    let id = CheckId::NameResolve;
    let mut problems: Vec<(Verdict, String)> = measured
        .names
        .iter()
        .filter_map(|name| name_problem(name, measured))
        .collect();
    let mut advice = "correct DNS or /etc/hosts, or use IP addresses in the configuration";
    if let Some(ip) = missing_address(spec, measured) {
        if problems.is_empty() {
            advice = "assign it to an interface (on an image: a file in /etc/systemd/network), or correct listen.advertise_peer; behind NAT this is correct, override the check there";
        }
        let text = format!("{ip} is advertised to the other members, but no interface of this host has it");
        problems.push((Verdict::Warn, text));
    }
    problems.sort_by_key(|(verdict, _)| *verdict != Verdict::Fail);
    let Some(&(verdict, _)) = problems.first() else {
        let value = match measured.names.len() {
            0 => "no names are used".to_owned(),
            count => format!("{count} names resolve to their hosts"),
        };
        return Finding::new(id, Verdict::Ok, value, THRESHOLD);
    };
    let value = problems
        .into_iter()
        .map(|(_, text)| text)
        .collect::<Vec<_>>()
        .join("; ");
    Finding::new(id, verdict, value, THRESHOLD).advice(advice)
}

fn name_problem(name: &ResolvedName, measured: &Measurements) -> Option<(Verdict, String)> {
    let addresses = match &name.addresses {
        Ok(addresses) if addresses.is_empty() => {
            return Some((Verdict::Fail, format!("{} has no address", name.name)));
        }
        Ok(addresses) => addresses,
        Err(error) => return Some((Verdict::Fail, format!("{}: {error}", name.name))),
    };
    let is_only_loopback = addresses.iter().all(IpAddr::is_loopback);
    match name.owner {
        NameOwner::Peer if is_only_loopback => {
            Some((Verdict::Warn, format!("{} resolves to this host itself", name.name)))
        }
        NameOwner::ThisHost if is_only_loopback && (!measured.peers.is_empty() || name.name != "localhost") => Some((
            Verdict::Warn,
            format!(
                "{} resolves to a loopback address, which only works on this host",
                name.name
            ),
        )),
        NameOwner::ThisHost if addresses.is_disjoint(&measured.own_addresses) && !is_only_loopback => {
            let mut text = format!("{} resolves to", name.name);
            for address in addresses {
                // Writing into a string does not fail.
                let _ = write!(text, " {address}");
            }
            Some((Verdict::Warn, format!("{text}, which is not this host")))
        }
        NameOwner::Peer | NameOwner::ThisHost => None,
    }
}

pub(super) fn srv(spec: &Spec, measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "a record for every member, this one among them";
    let id = CheckId::NameSrv;
    let targets = match &measured.srv {
        None => return Finding::new(id, Verdict::Ok, "not used", THRESHOLD),
        Some(Err(error)) => return unknown(id, THRESHOLD, error),
        Some(Ok(targets)) => targets,
    };
    let fail = |value: String| {
        Finding::new(id, Verdict::Fail, value, THRESHOLD).advice(
            "add _etcd-server._tcp.DOMAIN SRV 0 0 2380 HOST for each member, with the host of its advertised peer URL",
        )
    };
    if targets.is_empty() {
        return fail("there are no records".to_owned());
    }
    let listed = targets
        .iter()
        .map(|target| format!("{}:{}", target.host, target.port))
        .collect::<Vec<_>>()
        .join(", ");
    if !own_authorities(spec, measured)
        .iter()
        .any(|own| has_target(targets, own))
    {
        return fail(format!("this member is not among {listed}"));
    }
    let missing = measured
        .peers
        .iter()
        .find(|peer| !has_target(targets, &authority(&peer.url)));
    match missing {
        Some(peer) => fail(format!("{} is not among {listed}", peer.url)),
        None => Finding::new(id, Verdict::Ok, listed, THRESHOLD),
    }
}

fn authority(url: &HttpUrl) -> (String, u16) {
    (url.host().to_string().to_ascii_lowercase(), url.port())
}

/// Host and port of the peer URLs that this member advertises.
fn own_authorities(spec: &Spec, measured: &Measurements) -> Vec<(String, u16)> {
    spec.listen
        .advertise_peer
        .iter()
        .filter_map(|url| match url {
            AdvertisedUrl::Fixed(url) => Some(authority(url)),
            AdvertisedUrl::HostName { port, .. } => Some((measured.host_name.clone()?.to_ascii_lowercase(), *port)),
        })
        .collect()
}

/// Whether one of the SRV targets has this host and port. The records contain fully qualified names, while a host may
/// know only its short name.
fn has_target(targets: &[SrvTarget], (host, port): &(String, u16)) -> bool {
    targets.iter().any(|target| {
        let name = target.host.to_ascii_lowercase();
        let is_same = name == *host
            || name
                .strip_prefix(host.as_str())
                .is_some_and(|rest| rest.starts_with('.'));
        is_same && target.port == *port
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::tests::{check, check_with, finding_of};
    use super::*;
    use crate::checks::peers::{ClockBounds, Handshakes};

    fn peer(number: u8, change: impl FnOnce(&mut PeerLink)) -> PeerLink {
        let url = format!("http://192.0.2.{number}:2380");
        let mut link = PeerLink {
            url: url.parse().expect("address"),
            handshakes: Handshakes {
                is_listening: true,
                sent: 100,
                times: vec![Duration::from_millis(1); 100],
                ..Handshakes::default()
            },
            mtu: PathMtu::Full(1500),
            clock: Some(ClockBounds {
                lower: -0.05,
                upper: 0.05,
            }),
        };
        change(&mut link);
        link
    }

    fn healthy(_: &mut PeerLink) {}

    fn down(link: &mut PeerLink) {
        link.handshakes = Handshakes {
            sent: 3,
            lost: 3,
            ..Handshakes::default()
        };
        link.mtu = PathMtu::Unknown("unreachable".to_owned());
        link.clock = None;
    }

    /// Sets up two peers, and applies `change` to the second peer.
    fn with(change: impl FnOnce(&mut PeerLink)) -> impl FnOnce(&mut Measurements) {
        |measured| measured.peers = vec![peer(2, healthy), peer(3, change)]
    }

    const PEER_CHECKS: [CheckId; 5] = [
        CheckId::NetReach,
        CheckId::NetRoundTrip,
        CheckId::NetLoss,
        CheckId::NetMtu,
        CheckId::ClockOffset,
    ];

    #[test]
    fn peer_checks_pass_with_healthy_or_no_peers() {
        for id in PEER_CHECKS {
            check(id, Verdict::Ok, with(healthy));
            check(id, Verdict::Ok, |measured| measured.peers.clear());
        }
        let only_peer_down = |measured: &mut Measurements| measured.peers = vec![peer(2, down)];
        for id in &PEER_CHECKS[1..] {
            check(*id, Verdict::Unknown, only_peer_down);
        }
    }

    #[test]
    fn member_with_data_must_reach_a_quorum() {
        let id = CheckId::NetReach;
        check(id, Verdict::Warn, with(down));
        let none = |data: DataState| {
            move |measured: &mut Measurements| {
                measured.peers = vec![peer(2, down), peer(3, down)];
                measured.data = data;
            }
        };
        check(id, Verdict::Fail, none(DataState::Member));
        // The other members may still be starting, so this is only a warning.
        check(id, Verdict::Warn, none(DataState::Empty));
        // The quorum of two members is two.
        check(id, Verdict::Fail, |measured| {
            measured.peers = vec![peer(2, down)];
            measured.data = DataState::Member;
        });
        // The quorum of four members is three.
        let of_four = |lost: u8| {
            move |measured: &mut Measurements| {
                let one = |n: u8| peer(n, if n < lost { down } else { healthy });
                measured.peers = (0..3).map(one).collect();
                measured.data = DataState::Member;
            }
        };
        check(id, Verdict::Warn, of_four(1));
        check(id, Verdict::Fail, of_four(2));
    }

    #[test]
    fn round_trip_is_compared_with_raft_timeouts() {
        let id = CheckId::NetRoundTrip;
        let slow = |millis: u64| with(move |link| link.handshakes.times = vec![Duration::from_millis(millis); 100]);
        check(id, Verdict::Ok, slow(49));
        check(id, Verdict::Warn, slow(50));
        check(id, Verdict::Warn, slow(99));
        check(id, Verdict::Fail, slow(100));
        let few_are_late = |link: &mut PeerLink| {
            link.handshakes.times[95..].fill(Duration::from_millis(400));
        };
        check(id, Verdict::Warn, with(few_are_late));
        let wide = "[timing]\nheartbeat = \"400ms\"\nelection = \"4s\"\n";
        check_with(wide, id, Verdict::Ok, slow(150));
        check_with(wide, id, Verdict::Fail, slow(400));
        let finding = finding_of("", id, slow(123));
        assert!(
            finding
                .advice
                .contains("timing.heartbeat = \"130ms\", timing.election = \"1s300ms\""),
            "{finding:?}"
        );
        assert_eq!(finding.numbers["proposed_election_ms"], 1300);
    }

    #[test]
    fn fast_timing_is_recommended_only_where_every_link_allows_it() {
        let id = CheckId::NetRoundTrip;
        let taking = |millis: u64| with(move |link| link.handshakes.times = vec![Duration::from_millis(millis); 100]);

        let text = finding_of("", id, taking(14)).recommendation.expect("a recommendation");
        let (_, settings) = text.split_once(": ").expect("settings");
        let fast = settings.replace(", ", "\n");
        check_with(&fast, id, Verdict::Ok, taking(14));

        for finding in [
            finding_of("", id, taking(15)),
            finding_of("", id, with(down)),
            finding_of("", id, with(|link| link.handshakes.lost = 1)),
            finding_of("", id, |measured| measured.peers = vec![peer(2, healthy)]),
            finding_of("timing.election = '4s'", id, taking(1)),
            finding_of(&fast, id, taking(1)),
        ] {
            assert_eq!(finding.recommendation, None, "{finding:?}");
        }
    }

    #[test]
    fn suggested_timing_follows_etcd_rules() {
        let millis = Duration::from_millis;
        let proposed = |average, p99| {
            let (heartbeat, election) = suggest_timing(millis(average), millis(p99));
            (heartbeat.as_millis(), election.as_millis())
        };
        assert_eq!(proposed(1, 2), (100, 1000));
        assert_eq!(proposed(130, 131), (130, 1400));
        assert_eq!(proposed(380, 400), (380, 4000));
        assert_eq!(proposed(301, 10), (310, 1550));
    }

    #[test]
    fn advertised_address_without_interface_warns() {
        let id = CheckId::NameResolve;
        let config = "[listen]\npeer = [\"http://0.0.0.0:2380\"]\nadvertise_peer = [\"http://192.0.2.7:2380\"]\n";
        let has = |last: u8| {
            move |measured: &mut Measurements| {
                measured.own_addresses = BTreeSet::from([IpAddr::from([192, 0, 2, last])]);
            }
        };
        check_with(config, id, Verdict::Ok, has(7));
        check_with(config, id, Verdict::Warn, has(8));
    }

    #[test]
    fn lost_handshakes_are_counted() {
        let id = CheckId::NetLoss;
        let lost = |lost, sent| {
            with(move |link| {
                link.handshakes.lost = lost;
                link.handshakes.sent = sent;
            })
        };
        check(id, Verdict::Ok, lost(0, 100));
        check(id, Verdict::Warn, lost(1, 300));
        check(id, Verdict::Fail, lost(3, 300));
    }

    #[test]
    fn low_path_mtu_warns_and_black_hole_fails() {
        let id = CheckId::NetMtu;
        let mtu = |mtu| with(|link: &mut PeerLink| link.mtu = mtu);
        let lower = PathMtu::Lower { link: 1500, path: 1400 };
        check(id, Verdict::Warn, mtu(lower));
        check(id, Verdict::Fail, mtu(PathMtu::BlackHole(1500)));
        let unknown = PathMtu::Unknown("no response".to_owned());
        check(id, Verdict::Unknown, mtu(unknown));
    }

    #[test]
    fn clock_offset_within_measurement_error_is_not_reported() {
        let id = CheckId::ClockOffset;
        let clock = |lower, upper| with(move |link| link.clock = Some(ClockBounds { lower, upper }));
        check(id, Verdict::Ok, clock(-0.9, 0.1));
        check(id, Verdict::Ok, clock(0.09, 0.2));
        check(id, Verdict::Warn, clock(0.11, 0.2));
        check(id, Verdict::Warn, clock(-1.1, -0.9));
        check(id, Verdict::Fail, clock(-1.2, -1.1));
        check(id, Verdict::Unknown, |measured| {
            measured.peers = vec![peer(2, |link| link.clock = None)];
        });
    }

    #[test]
    fn names_must_resolve_to_their_hosts() {
        let id = CheckId::NameResolve;
        let own: IpAddr = "192.0.2.1".parse().expect("address");
        let loopback: IpAddr = "127.0.1.1".parse().expect("address");
        let other: IpAddr = "192.0.2.9".parse().expect("address");
        let name = |owner, addresses: Result<Vec<IpAddr>, &str>, has_peers: bool| {
            let addresses = addresses
                .map(|all| all.into_iter().collect())
                .map_err(|why| std::io::Error::other(why).into());
            move |measured: &mut Measurements| {
                measured.own_addresses = BTreeSet::from([own, "127.0.0.1".parse().expect("address")]);
                measured.names = vec![ResolvedName {
                    name: "n1.example".to_owned(),
                    owner,
                    addresses,
                }];
                if has_peers {
                    measured.peers = vec![peer(2, healthy)];
                }
            }
        };
        use NameOwner::*;
        check(id, Verdict::Ok, |measured| measured.names.clear());
        check(id, Verdict::Ok, name(ThisHost, Ok(vec![own, loopback]), true));
        check(id, Verdict::Warn, name(ThisHost, Ok(vec![loopback]), true));
        check(id, Verdict::Warn, name(ThisHost, Ok(vec![loopback]), false));
        check(id, Verdict::Warn, name(ThisHost, Ok(vec![other]), true));
        check(id, Verdict::Fail, name(ThisHost, Err("no such host"), true));
        check(id, Verdict::Ok, name(Peer, Ok(vec![other]), true));
        check(id, Verdict::Warn, name(Peer, Ok(vec![loopback]), true));
        check(id, Verdict::Fail, name(Peer, Ok(vec![]), true));
        check(id, Verdict::Fail, name(Peer, Err("no such host"), true));
    }

    #[test]
    fn srv_records_must_list_every_member() {
        let id = CheckId::NameSrv;
        let config = "[listen]\nadvertise_peer = [\"http://N1.example:2380\"]\n";
        let target = |host: &str, port| SrvTarget {
            host: host.to_owned(),
            port,
        };
        let records = |targets: Vec<SrvTarget>| move |measured: &mut Measurements| measured.srv = Some(Ok(targets));
        check(id, Verdict::Ok, |measured| measured.srv = None);
        check(id, Verdict::Unknown, |measured| {
            measured.srv = Some(Err(crate::client::srv::SrvError::TimedOut));
        });
        let own = || target("n1.example", 2380);
        check_with(config, id, Verdict::Ok, records(vec![own()]));
        check_with(config, id, Verdict::Fail, records(Vec::new()));
        for other in [target("n1.example", 2381), target("n10.example", 2380)] {
            check_with(config, id, Verdict::Fail, records(vec![other]));
        }
        let with_peer = |targets: Vec<SrvTarget>| {
            move |measured: &mut Measurements| {
                measured.srv = Some(Ok(targets));
                measured.peers = vec![peer(2, healthy)];
            }
        };
        check_with(config, id, Verdict::Fail, with_peer(vec![own()]));
        let both = vec![own(), target("192.0.2.2", 2380)];
        check_with(config, id, Verdict::Ok, with_peer(both));
        // A host that knows only its short name.
        let wildcard = "[listen]\npeer = [\"http://0.0.0.0:2380\"]\n";
        check_with(wildcard, id, Verdict::Ok, |measured: &mut Measurements| {
            measured.host_name = Some("n1".to_owned());
            measured.srv = Some(Ok(vec![own()]));
        });
    }
}
