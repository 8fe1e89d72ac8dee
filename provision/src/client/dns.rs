//! Initial members from DNS. They are looked up once, before the cluster is created, and from then on treated like
//! members that the configuration lists.

use std::collections::BTreeSet;

use crate::client::srv::{SrvTarget, srv_targets};
use crate::command::{ErrorKind, Failure};
use crate::config::{AdvertisedUrl, ListedMember, MemberName, Spec};

/// Why DNS does not provide the initial members.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DnsError {
    #[error("the DNS lookup for {domain} failed: {why}")]
    Lookup { domain: String, why: String },
    #[error(
        "DNS lists these members of {domain}: {known}; but not this host, whose peer URL is {own}. Add a record for it, or correct listen.advertise_peer"
    )]
    NotListed { domain: String, known: String, own: String },
}

impl Failure for DnsError {
    fn kind(&self) -> ErrorKind {
        match self {
            DnsError::Lookup { .. } => ErrorKind::Unhealthy,
            DnsError::NotListed { .. } => ErrorKind::BadConfiguration,
        }
    }
}

/// The members that DNS lists, in the form of the configuration, including this host under its own name.
///
/// # Errors
/// When no name server responds, or the records do not list this host.
pub(crate) fn listed_by_dns(spec: &Spec, domain: &str) -> Result<Vec<ListedMember>, DnsError> {
    let targets = srv_targets(domain).map_err(|why| DnsError::Lookup {
        domain: domain.to_owned(),
        why,
    })?;
    let fixed = |url: &AdvertisedUrl| match url {
        AdvertisedUrl::Fixed(url) => Some(url.to_string()),
        AdvertisedUrl::HostName { .. } => None,
    };
    let own: Vec<String> = spec.listen.advertise_peer.iter().filter_map(fixed).collect();
    members(
        &targets,
        spec.listen.peer[0].scheme(),
        spec.fixed_name().unwrap_or_default(),
        &own,
    )
    .map_err(|known| DnsError::NotListed {
        domain: domain.to_owned(),
        known,
        own: own.join(", "),
    })
}

/// Derives the members from the SRV records. If `own` is not among the records, fails with an error that lists them. A
/// member is named after the first label of its host name if that label is unique and valid. The member's real name
/// becomes known once it serves.
fn members(targets: &[SrvTarget], scheme: &str, own_name: &str, own: &[String]) -> Result<Vec<ListedMember>, String> {
    let mut taken = BTreeSet::from([own_name.to_owned()]);
    let mut members = Vec::new();
    let mut is_listed = false;
    for (number, target) in targets.iter().enumerate() {
        let peer = format!("{scheme}://{}:{}", target.host, target.port);
        let name = if own.contains(&peer) {
            is_listed = true;
            own_name.to_owned()
        } else {
            let first = target.host.split('.').next().unwrap_or_default().to_owned();
            if taken.insert(first.clone()) && MemberName::try_from(first.clone()).is_ok() {
                first
            } else {
                format!("member-{}", number + 1)
            }
        };
        if let (Ok(name), Ok(peer)) = (MemberName::try_from(name), peer.parse()) {
            members.push(ListedMember { name, peer });
        }
    }
    if is_listed {
        return Ok(members);
    }
    let known = targets.iter().map(|target| format!("{}:{}", target.host, target.port));
    Err(known.collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_members_are_named_after_their_srv_hosts() {
        let target = |host: &str| SrvTarget {
            host: host.to_owned(),
            port: 2380,
        };
        let targets = ["n1.kv.test", "n2.kv.test", "n2.elsewhere.test"].map(target);
        let own = ["http://n1.kv.test:2380".to_owned()];
        let found: Vec<String> = members(&targets, "http", "db", &own)
            .expect("listed")
            .iter()
            .map(ToString::to_string)
            .collect();
        let expected = [
            "db=http://n1.kv.test:2380",
            "n2=http://n2.kv.test:2380",
            "member-3=http://n2.elsewhere.test:2380",
        ];
        assert_eq!(found, expected);
        let refused = members(&targets, "https", "db", &own).expect_err("another scheme");
        assert!(refused.starts_with("n1.kv.test:2380, n2"), "{refused}");
    }
}
