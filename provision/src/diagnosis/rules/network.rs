//! The causes between the hosts: blocked ports, changed addresses, and clocks that differ.

use std::collections::BTreeMap;

use provision_base::text::list_words;

use super::is_explained;
use super::start::{or_undo_suspects, with_suspects};
use crate::client::net::{NoResponse, Reason};
use crate::config::{HttpUrl, TimeSpan};
use crate::diagnosis::observation::Probe;
use crate::diagnosis::{Condition, Finding, Look, Member, Observation, Remedy, Situation, State, Step};

/// The time in a response has whole seconds, and may be cached for one. `provision check` measures smaller offsets.
const CLOCK_OFFSET_SECONDS_MAX: u64 = 3;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Port {
    Peer,
    Client,
}

/// A port of a running member to which some hosts cannot connect.
struct BlockedPort<'a> {
    target: &'a Member,
    port: Port,
    sources: Vec<&'a Member>,
    /// Whether no other host can connect either.
    is_blocked_for_all: bool,
    /// What the first source has seen.
    probe: &'a Probe,
    error: &'a NoResponse,
}

impl Situation {
    /// Leaves out the members for which `known` has a cause.
    pub(super) fn network_findings(&self, known: &[Finding]) -> Vec<Finding> {
        let unexplained = self.observed().filter(|(member, _)| !is_explained(member, known));
        let mut findings: Vec<Finding> = unexplained
            .filter_map(|(member, observation)| self.changed_address(member, observation))
            .collect();

        // On a link that loses packets, all attempts can fail although no port is blocked.
        findings.extend(self.packet_loss(&[known, &findings].concat()));

        let known = [known, &findings].concat();
        let is_candidate = |member: &Member| !is_explained(member, &known) && !self.is_excluded(member);
        let blocked: Vec<BlockedPort<'_>> = self
            .members
            .iter()
            .filter_map(|target| self.blocked_port(target, is_candidate))
            .collect();

        // A host that is cut off reaches nobody. That is no further finding about the others.
        let is_cut_off = |source: &&Member| {
            blocked
                .iter()
                .any(|port| port.is_blocked_for_all && port.target.name == source.name)
        };
        let mut groups: BTreeMap<(Port, String), Vec<&BlockedPort<'_>>> = BTreeMap::new();
        for port in blocked
            .iter()
            .filter(|port| port.is_blocked_for_all || !port.sources.iter().all(is_cut_off))
        {
            let sources = match &port.sources[..] {
                [_, _, ..] if port.is_blocked_for_all => "the other hosts".to_owned(),
                sources => list_words(sources),
            };
            groups.entry((port.port, sources)).or_default().push(port);
        }
        findings.extend(
            groups
                .iter()
                .map(|((_, sources), ports)| self.describe_blocked(sources, ports)),
        );
        findings
    }

    fn changed_address(&self, member: &Member, observation: &Observation) -> Option<Finding> {
        let address = observation.obstacles.missing_peer_address?;
        let error = observation.probe.as_ref()?.peer_error.as_ref()?;
        let is_reached = self.probes_of(member).any(|(_, probe)| probe.peer_error.is_none());
        let is_taken = !error.reason.is_connect_failure();
        if is_reached || (is_taken && member.is_serving()) {
            return None;
        }

        // Behind some NAT gateways, a host cannot reach its own public address, although the others can.
        let is_confirmed = self.probes_of(member).next().is_some();
        let (state, effect) = match member.condition {
            Condition::NoLeader => (State::ServerFailed, self.effect_of_absence()),
            Condition::Serving if is_confirmed => (State::Network, "others cannot connect to it".to_owned()),
            Condition::Serving => (State::Notice, "others may be unable to connect to it".to_owned()),
            _ => return None,
        };
        let cause = format!("{} does not have the address {address} of its peer URL", member.name);
        let disable = Remedy::new(Step::disable_unit("holdfast")).on(&[member]);

        // Some host has the address, but no server runs there that would tell which one it is.
        if error.reason == Reason::Refused {
            let name = &member.name;
            let give_back = self.check_again_after(format!("give {name} that address again"));
            let explanations = [
                (
                    format!("{name} is a clone of the host with the address {address}"),
                    disable,
                ),
                (format!("another host has taken that address from {name}"), give_back),
            ];
            let remedy = self.check_again_after(format!("find out which host has the address {address}"));
            let remedy = if self.members.len() > 1 {
                self.or_new_address(remedy)
            } else {
                remedy
            };
            let finding = Finding::either(&[member], state, explanations, &effect, remedy);
            return Some(finding.detail("it is that of the member's peer URL, and refuses connections"));
        }

        let remedy = if is_taken {
            disable.after("make sure that this is a clone of the host that responds at that address")
        } else {
            let remedy = self.check_again_after(format!("give {} that address again", member.name));
            if self.members.len() > 1 {
                self.or_new_address(remedy)
            } else {
                remedy
            }
        };
        Some(Finding::about(&[member], state, &cause, &effect, remedy))
    }

    fn blocked_port<'a>(
        &'a self,
        target: &'a Member,
        is_candidate: impl Fn(&Member) -> bool,
    ) -> Option<BlockedPort<'a>> {
        let is_running = match target.condition {
            Condition::Serving | Condition::NoLeader => true,
            Condition::Unknown(_) => target.observation.is_some(),
            _ => false,
        };
        if !is_running || !is_candidate(target) {
            return None;
        }

        // A host without data may lack its certificates.
        let is_witness = |source: &Member| source.condition != Condition::Empty && is_candidate(source);
        let probes: Vec<_> = self
            .probes_of(target)
            .filter(|(source, _)| is_witness(source))
            .collect();
        let own = target
            .observation
            .as_ref()
            .and_then(|observation| observation.probe.as_ref());

        // A server that is still starting refuses the connections of its own host too.
        let is_closed = own
            .and_then(|own| own.client.as_ref().err())
            .is_some_and(|error| error.reason == Reason::Refused);
        if is_closed && target.condition == Condition::NoLeader {
            return None;
        }

        [Port::Peer, Port::Client].into_iter().find_map(|port| {
            let failure =
                |&(source, probe): &(&'a Member, &'a Probe)| Some((source, probe, port.error(probe, source, target)?));
            let mut failures: Vec<_> = probes.iter().filter_map(failure).collect();
            let is_blocked_for_all = failures.len() == probes.len();
            if failures.is_empty() && port == Port::Client {
                failures.extend(own.and_then(|own| failure(&(target, own))));
            }
            let &(_, probe, error) = failures.first()?;
            let sources = failures.iter().map(|(source, ..)| *source).collect();
            Some(BlockedPort {
                target,
                port,
                sources,
                is_blocked_for_all,
                probe,
                error,
            })
        })
    }

    fn describe_blocked(&self, sources: &str, ports: &[&BlockedPort<'_>]) -> Finding {
        let BlockedPort { port, probe, error, .. } = ports[0];
        let targets: Vec<&Member> = ports.iter().map(|port| port.target).collect();
        let subject = format!("{} of {}", port.describe(probe), list_words(&targets));

        let mut concerned = targets.clone();
        concerned.extend(
            ports
                .iter()
                .flat_map(|port| &port.sources)
                .filter(|source| source.condition == Condition::NoLeader),
        );
        concerned.sort_by_key(|member| &member.name);
        concerned.dedup_by_key(|member| member.name.clone());

        let are_all_serving = concerned.iter().all(|member| member.is_serving());
        let (state, effect) = match port {
            Port::Peer if are_all_serving => (
                State::Network,
                "a restart or an election can cut members off".to_owned(),
            ),
            Port::Peer => (self.state_of_absence(), self.effect_of_absence()),
            Port::Client => (State::Network, "clients probably cannot either".to_owned()),
        };

        // The server's unit can filter connections too.
        let target = targets[0].observation.as_ref();
        let open_port = format!(
            "open {} in the firewalls on both sides, or repair the network",
            port.describe(probe)
        );
        let remedy = match error.reason {
            Reason::Certificate => Remedy::look(Look::Certificates).on(&concerned),
            Reason::Dns => self.check_again_after("correct the name resolution"),
            _ => match target {
                Some(target) => self.check_again_after(or_undo_suspects(&open_port, target)),
                None => self.check_again_after(open_port),
            },
        };
        Finding::about(
            &concerned,
            state,
            &format!("{sources} cannot reach {subject}"),
            &effect,
            remedy,
        )
        .detail(target.map_or(error.to_string(), |target| with_suspects(error, target)))
    }

    /// The members whose clocks differ from that of the majority.
    pub(super) fn clock_skew(&self) -> Vec<Finding> {
        let views = self.observed().map(|(observer, observation)| {
            let probes = observation.probes(&observer.name).into_iter();
            Vec::from_iter(probes.filter_map(|(name, probe)| Some((probe.clock_offset?, name))))
        });
        let mut offsets = views.max_by_key(Vec::len).unwrap_or_default();
        offsets.sort_unstable();
        let Some(&(median, reference)) = offsets.get(offsets.len() / 2) else {
            return Vec::new();
        };

        offsets.retain(|(offset, _)| offset.abs_diff(median) > CLOCK_OFFSET_SECONDS_MAX);
        let finding = |(offset, name): (i64, &str)| {
            let direction = if offset > median { "ahead of" } else { "behind" };
            let effect = "certificates may be rejected, and a restore to a time may be inexact";
            let remedy = self.check_again_after("set the clock, and check the time service");
            Finding::on(name, State::ClockSkew, "the clock differs", effect, remedy).detail(format!(
                "{} {direction} {reference}",
                TimeSpan::from_secs(offset.abs_diff(median))
            ))
        };
        offsets.into_iter().map(finding).collect()
    }
}

impl Port {
    /// The error of `source` at this port of `target`, if its cause is between the two.
    fn error<'a>(self, probe: &'a Probe, source: &Member, target: &Member) -> Option<&'a NoResponse> {
        let error = match self {
            Port::Peer => probe.peer_error.as_ref()?,
            Port::Client => probe.client.as_ref().err()?,
        };

        // Members that serve accept each other, also if this program lacks their certificates, as with etcd's auto-TLS.
        let has_proven_trust = self == Port::Peer && source.is_serving() && target.is_serving();
        let is_rejected = error.reason == Reason::Certificate && !has_proven_trust;
        (error.reason.is_connect_failure() || is_rejected).then_some(error)
    }

    fn describe(self, probe: &Probe) -> String {
        let listed = probe.listed.clone().unwrap_or_default();
        let (name, urls) = match self {
            Port::Peer => ("peer", listed.peer_urls),
            Port::Client => ("client", listed.client_urls),
        };
        match urls.iter().find_map(|url| url.parse::<HttpUrl>().ok()) {
            Some(url) => format!("the {name} port {}", url.port()),
            None => format!("the {name} port"),
        }
    }
}
