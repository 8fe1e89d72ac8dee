//! Judges the claims by what the members have seen of their clients and of their links.
//!
//! A probe from the inside can succeed while clients fail. These signs then leave a claim unproven. They do not refute
//! it, because they also remain for some seconds after an outage that has ended.

#[cfg(test)]
mod tests;

use std::time::Duration;

use provision_base::text::list_words;

use super::packet_loss::locate_loss;
use super::server_log;
use super::start::with_suspects;
use crate::diagnosis::evidence::{BlockedClient, Claim};
use crate::diagnosis::traffic::{PeerTraffic, RecentTraffic};
use crate::diagnosis::{Finding, Look, Member, Remedy, Situation, State, Step};

/// A healthy cluster commits within milliseconds.
const COMMIT_TIME_MAX: Duration = Duration::from_secs(1);
/// Many requests are bad if this share of those in the short period is slow or has failed.
const BAD_REQUESTS_PERCENT: u64 = 10;
/// Fewer bad requests in the long and in the short period are too small a sample.
const BAD_REQUESTS_MIN: (u64, u64) = (10, 3);
/// The links to clients lose packets if this share of the segments in the short period was retransmitted. A member sees only
/// a third of the losses of short connections, so the share is lower than that of its own links.
const CLIENT_RETRANSMITTED_PERCENT: u64 = 2;
/// Fewer retransmissions in the long and in the short period are too small a sample.
const CLIENT_RETRANSMITTED_MIN: (u64, u64) = (5, 1);
/// The server is starved if it has not run for this share of the short period.
const PAUSED_PERCENT: u64 = 25;
/// In the long period. A snapshot or a migration of its VM pauses the server for less.
const PAUSED_MIN: Duration = Duration::from_secs(10);
/// A healthy network loses far fewer segments, and an interruption of a second stays below this share.
const RETRANSMITTED_PERCENT: u64 = 5;
const RETRANSMITTED_MIN: u64 = 5;

/// One line of what the members have seen.
pub(crate) struct Experience<'a> {
    /// `requests`, `network` or `clients`.
    pub(crate) topic: &'static str,
    /// `None` if the line is about the whole cluster.
    pub(crate) member: Option<&'a str>,
    pub(crate) text: String,
    pub(crate) is_good: bool,
}

/// The direction from one member to another.
struct Link<'a> {
    from: &'a Member,
    to: &'a Member,
    period: &'a RecentTraffic,
    sent: &'a PeerTraffic,
}

impl Link<'_> {
    fn is_lossy(&self) -> bool {
        let PeerTraffic {
            segments,
            retransmitted,
            ..
        } = *self.sent;
        retransmitted >= RETRANSMITTED_MIN && retransmitted * 100 >= segments * RETRANSMITTED_PERCENT
    }

    fn describe(&self) -> String {
        format!(
            "{} {}",
            self.from.name,
            self.period.describe_link(self.sent, &self.to.name)
        )
    }
}

/// The short period of a member, if many of its requests are still bad.
fn bad_period(traffic: &[RecentTraffic]) -> Option<&RecentTraffic> {
    let (long, short) = (traffic.first()?, traffic.last()?);
    let bad = |period: &RecentTraffic| period.slow + period.failed;
    let is_large_sample = bad(long) >= BAD_REQUESTS_MIN.0 && bad(short) >= BAD_REQUESTS_MIN.1;
    (is_large_sample && bad(short) * 100 >= short.requests * BAD_REQUESTS_PERCENT).then_some(short)
}

/// The short period of a member, if it still retransmits many segments to its clients.
fn lossy_period(traffic: &[RecentTraffic]) -> Option<&RecentTraffic> {
    let (long, short) = (traffic.first()?, traffic.last()?);
    let is_large_sample = long.client_retransmitted >= CLIENT_RETRANSMITTED_MIN.0
        && short.client_retransmitted >= CLIENT_RETRANSMITTED_MIN.1;
    let is_large_share = short.client_retransmitted * 100 >= short.client_segments * CLIENT_RETRANSMITTED_PERCENT;
    (is_large_sample && is_large_share).then_some(short)
}

/// The short period of a member, if its server still pauses for much of the time.
fn paused_period(traffic: &[RecentTraffic]) -> Option<&RecentTraffic> {
    let (long, short) = (traffic.first()?, traffic.last()?);
    let is_large_sample = Duration::from_millis(long.paused_millis) >= PAUSED_MIN && short.paused_millis > 0;
    (is_large_sample && short.paused_millis * 100 >= short.seconds * 1000 * PAUSED_PERCENT).then_some(short)
}

impl Situation {
    /// The findings that leave a claim unproven, a cause before its consequences.
    pub(super) fn doubts(&self) -> Vec<(Claim, Finding)> {
        let of_commits = self
            .starved_servers()
            .chain(self.lost_packets())
            .chain(self.lost_client_packets())
            .chain(self.bad_requests())
            .chain(self.slow_commits())
            .map(|finding| (Claim::Commits, finding));
        let of_applications = self
            .blocked_applications()
            .map(|finding| (Claim::Applications, finding));
        of_commits.chain(of_applications).collect()
    }

    /// The requests of each member that has had some, each link, and each client that was served or refused.
    pub(crate) fn experience(&self) -> Vec<Experience<'_>> {
        let mut lines = Vec::new();
        for (member, traffic) in self.traffic() {
            if let Some(long) = traffic.first().filter(|long| long.requests > 0) {
                lines.push(Experience {
                    topic: "requests",
                    member: Some(&member.name),
                    text: format!("{} had {}", member.name, long.describe_requests()),
                    is_good: bad_period(traffic).is_none(),
                });
            }
            if let Some(short) = paused_period(traffic) {
                lines.push(Experience {
                    topic: "requests",
                    member: Some(&member.name),
                    text: format!("the server of {} {}", member.name, short.describe_pauses()),
                    is_good: false,
                });
            }
            if let Some(short) = traffic.last().filter(|short| short.client_segments > 0) {
                lines.push(Experience {
                    topic: "network",
                    member: Some(&member.name),
                    text: format!("{} {}", member.name, short.describe_client_links()),
                    is_good: lossy_period(traffic).is_none(),
                });
            }
        }
        lines.extend(self.links().map(|link| Experience {
            topic: "network",
            member: Some(&link.from.name),
            text: link.describe(),
            is_good: !link.is_lossy(),
        }));
        lines.extend(self.lines_of_clients());
        lines
    }

    fn traffic(&self) -> impl Iterator<Item = (&Member, &[RecentTraffic])> {
        self.responses()
            .map(|(member, response)| (member, &response.conditions.traffic[..]))
    }

    /// The links between the members that respond, in the short period.
    fn links(&self) -> impl Iterator<Item = Link<'_>> {
        let periods = self
            .traffic()
            .filter_map(|(from, traffic)| Some((from, traffic.last()?)));
        periods.flat_map(move |(from, period)| {
            period.peers.iter().filter_map(move |sent| {
                let mut responses = self.responses();
                let (to, _) = responses.find(|(_, response)| response.status.member_id == sent.member_id)?;
                Some(Link { from, to, period, sent })
            })
        })
    }

    /// A lost acknowledgement also causes a retransmission, so the direction of a link does not say which end is at fault.
    fn lost_packets(&self) -> Option<Finding> {
        let lossy = Vec::from_iter(self.links().filter(Link::is_lossy));
        let worst = lossy.iter().max_by_key(|link| link.sent.retransmitted)?;
        let ends = Vec::from_iter(
            lossy
                .iter()
                .map(|link| [link.from.name.as_str(), link.to.name.as_str()]),
        );
        let (hosts, cause) = locate_loss(&ends)?;
        let remedy = self.check_again_after(format!(
            "check the interfaces and the network of {}",
            list_words(&hosts)
        ));
        let effect = "requests can be slow or time out";
        Some(Finding::about(&hosts, State::Unproven, &cause, effect, remedy).detail(worst.describe()))
    }

    fn lost_client_packets(&self) -> impl Iterator<Item = Finding> {
        self.traffic().filter_map(|(member, traffic)| {
            let name = &member.name;
            let detail = format!("{name} {}", lossy_period(traffic)?.describe_client_links());
            let remedy = self.check_again_after(format!(
                "check the interfaces and the network of {name} and of its clients"
            ));
            let cause = format!("the network between {name} and its clients loses packets");
            let effect = "requests can be slow or time out";
            Some(Finding::about(&[member], State::Unproven, &cause, effect, remedy).detail(detail))
        })
    }

    fn starved_servers(&self) -> impl Iterator<Item = Finding> {
        self.traffic().filter_map(|(member, traffic)| {
            let mut detail = format!("it {}", paused_period(traffic)?.describe_pauses());
            if let Some(observation) = &member.observation {
                detail = with_suspects(detail, observation);
            }
            let remedy = self
                .check_again_after("find what takes its CPU or memory, on the host or on its hypervisor")
                .or("to check the host", Step::Look(Look::Check(self.file.clone())));
            let (cause, effect) = ("the server keeps pausing", "clients may time out");
            Some(Finding::on(&member.name, State::Unproven, cause, effect, remedy).detail(detail))
        })
    }

    fn bad_requests(&self) -> impl Iterator<Item = Finding> {
        self.traffic().filter_map(|(member, traffic)| {
            let detail = bad_period(traffic)?.describe_requests();
            let cause = format!("many requests through {} are slow or fail", member.name);
            Some(self.slow_service(member, &cause).detail(detail))
        })
    }

    fn slow_commits(&self) -> impl Iterator<Item = Finding> {
        self.evidence().filter_map(|(member, _, evidence)| {
            let time = evidence.commit_time.filter(|time| *time > COMMIT_TIME_MAX)?;
            let cause = format!("a commit through {} was slow", member.name);
            Some(
                self.slow_service(member, &cause)
                    .detail(format!("{:.1} s", time.as_secs_f64())),
            )
        })
    }

    /// An open connection may outlast the filter.
    fn blocked_applications(&self) -> impl Iterator<Item = Finding> {
        self.evidence().filter_map(|(member, _, evidence)| {
            let access = evidence.access.as_ref().ok()?;
            let applications = self.applications();
            let is_application = |client: &&BlockedClient| applications.contains(&client.name);
            let BlockedClient { name, address, filter } = access.blocked_clients.iter().find(is_application)?;
            let remedy = self
                .check_again_after(filter.action(address))
                .hint(format!("if {name} is retired, take its access away"));
            let cause = format!("{} blocks the application {name}", filter.name());
            let effect = "it cannot connect again, unless it has moved";
            let finding = Finding::on(&member.name, State::Unproven, &cause, effect, remedy);
            Some(finding.detail(format!("it has connected from {address}")))
        })
    }

    /// In a cluster, the member that the clients use need not be the slow one.
    fn slow_service(&self, member: &Member, cause: &str) -> Finding {
        let log = server_log()
            .note("to see where requests spend their time")
            .on(&[member]);
        let remedy = if self.members.len() == 1 {
            log
        } else {
            Remedy::look(Look::Check(self.file.clone()))
                .note("to measure the disks and the round trips")
                .or_remedy("if that finds nothing", log)
        };
        Finding::about(&[member], State::Unproven, cause, "clients may time out", remedy)
    }
}
