//! Finds the members of a cluster through the SRV records of a domain.

use std::net::SocketAddr;

use super::{ClusterQuerier, SrvRecord, addresses};
use crate::config::{DiscoverySrv, InitialMember, PeerUrl};
use crate::startup::start_error::StartError;

/// URL schemes and their SRV services.
const SERVICES: [(&str, &str); 2] = [("https", "etcd-server-ssl"), ("http", "etcd-server")];

/// The URL of a record and its resolved addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SrvTarget {
    pub(super) url: PeerUrl,
    pub(super) addresses: Vec<SocketAddr>,
}

/// The local member, to be found in the records.
pub(super) struct OwnMember<'a> {
    pub(super) name: &'a str,
    /// The member's advertised URLs with their resolved addresses.
    pub(super) targets: &'a [SrvTarget],
}

/// Queries the SRV records. At least one of the two services (https and http) must list the members. If both services
/// do, the members get the URLs from both.
pub(super) fn members(
    discovery: &DiscoverySrv,
    name: &str,
    advertised: &[PeerUrl],
    querier: &dyn ClusterQuerier,
) -> Result<Vec<InitialMember>, StartError> {
    let resolve = |url: &PeerUrl| {
        let addresses = addresses(url, &|host, port| querier.addresses(host, port));
        addresses.map(|addresses| SrvTarget {
            url: url.clone(),
            addresses,
        })
    };
    let targets: Result<Vec<SrvTarget>, _> = advertised.iter().map(resolve).collect();
    let targets = targets.map_err(|error| {
        StartError::Cluster(format!(
            "error setting up initial cluster: the host of --initial-advertise-peer-urls has no address: {error}"
        ))
    })?;
    let own = OwnMember {
        name,
        targets: &targets,
    };
    let suffix = discovery.suffix.as_ref();
    let suffix = suffix.map_or_else(String::new, |suffix| format!("-{suffix}"));
    let mut found = Vec::new();
    let mut failures = Vec::new();
    for (scheme, service) in SERVICES {
        let service = format!("_{service}{suffix}._tcp.{}", discovery.domain);
        let listed = (|| {
            let mut records = querier.srv(&service).map_err(|error| error.reason)?;
            records.sort();
            let targets: Result<Vec<SrvTarget>, String> =
                records.iter().map(|record| target(scheme, record, querier)).collect();
            name_targets(&targets?, &own)
        })();
        match listed {
            Ok(listed) => merge_members(&mut found, listed),
            Err(failure) => failures.push(format!("{service}: {failure}")),
        }
    }
    if found.is_empty() {
        Err(StartError::Cluster(format!(
            "error setting up initial cluster: error querying DNS SRV records: {}; add them to the \
             domain, or list the members in --initial-cluster",
            failures.join("; ")
        )))
    } else {
        Ok(found)
    }
}

fn target(scheme: &str, record: &SrvRecord, querier: &dyn ClusterQuerier) -> Result<SrvTarget, String> {
    let text = format!("{scheme}://{}:{}", record.host, record.port);
    let url = PeerUrl::to_advertise(&text).map_err(|error| error.to_string())?;
    let addresses = addresses(&url, &|host, port| querier.addresses(host, port));
    Ok(SrvTarget {
        url,
        addresses: addresses.map_err(|error| error.to_string())?,
    })
}

/// Assigns a member name to each target. The local member gets its own name. The other members get numbers, because
/// their names are not known yet.
pub(super) fn name_targets(targets: &[SrvTarget], own: &OwnMember<'_>) -> Result<Vec<InitialMember>, String> {
    let mut members = Vec::new();
    let mut number = 0;
    for target in targets {
        let is_same = |own: &&SrvTarget| own.addresses.iter().any(|address| target.addresses.contains(address));
        let name = match own.targets.iter().find(is_same) {
            Some(same) if same.url.is_secure() != target.url.is_secure() => {
                return Err(format!("{} is this member, which advertises {}", target.url, same.url));
            }
            Some(_) => own.name.to_owned(),
            None => {
                number += 1;
                (number - 1).to_string()
            }
        };
        let member = InitialMember {
            name,
            peer_urls: vec![target.url.clone()],
        };
        merge_members(&mut members, vec![member]);
    }
    Ok(members)
}

/// Adds the members in `more` to the list. If the list already has a member of the same name, the URLs are added to
/// that member.
fn merge_members(members: &mut Vec<InitialMember>, more: Vec<InitialMember>) {
    for new in more {
        match members.iter_mut().find(|member| member.name == new.name) {
            Some(member) => {
                member.peer_urls.extend(new.peer_urls);
                member.peer_urls.sort();
                member.peer_urls.dedup();
            }
            None => members.push(new),
        }
    }
}
