//! The links between hosts on which some connections time out while others succeed.

use std::collections::BTreeSet;

use provision_base::text::{list_words, pluralize};

use super::is_explained;
use crate::diagnosis::{Condition, Finding, Look, Member, Situation, State, Step};

/// The hosts that may be why these links lose packets, and a clause that says so.
///
/// One link does not show at which of its ends the cause is. Several do, if they have a host in common.
pub(super) fn locate_loss<'a>(links: &[[&'a str; 2]]) -> Option<(Vec<&'a str>, String)> {
    let hosts = Vec::from_iter(BTreeSet::from_iter(links.iter().flatten().copied()));
    let is_common = |host: &&str| links.iter().all(|link| link.contains(host));
    let common = Vec::from_iter(hosts.iter().copied().filter(is_common));
    match common[..] {
        _ if hosts.is_empty() => None,
        [host] => Some((common, format!("{host} loses packets"))),
        _ => {
            let cause = format!("the network between {} loses packets", list_words(&hosts));
            Some((hosts, cause))
        }
    }
}

impl Situation {
    pub(super) fn packet_loss(&self, known: &[Finding]) -> Option<Finding> {
        let is_candidate = |member: &Member| {
            matches!(member.condition, Condition::Serving | Condition::NoLeader) && !is_explained(member, known)
        };
        let (mut links, mut lost) = (Vec::new(), 0);
        for target in self.select(is_candidate) {
            for (source, probe) in self.probes_of(target) {
                if probe.lost_connections > 0 && is_candidate(source) {
                    links.push([source.name.as_str(), target.name.as_str()]);
                    lost += probe.lost_connections;
                }
            }
        }

        let (hosts, cause) = locate_loss(&links)?;
        let is_absent = |member: &Member| hosts.contains(&member.name.as_str()) && !member.is_serving();
        let (state, effect) = if self.members.iter().any(is_absent) {
            (self.state_of_absence(), self.effect_of_absence())
        } else {
            (State::Network, "requests can be slow or time out".to_owned())
        };
        let action = format!("check the interfaces and the network of {}", list_words(&hosts));
        let measure = Look::Check(self.file.clone());
        let remedy = self
            .check_again_after(action)
            .or("to measure the loss", Step::Look(measure));
        let detail = format!("{} timed out, while others succeeded", pluralize(lost, "connection"));
        Some(Finding::about(&hosts, state, &cause, &effect, remedy).detail(detail))
    }
}
