//! Initial members from DNS. They are looked up once, before the cluster is created, and from then on treated like
//! members that the configuration lists.

use std::collections::BTreeSet;

use crate::client::srv::{SrvTarget, srv_targets};
use crate::command::{CommandError, ErrorKind, Hint};
use crate::config::{AdvertisedUrl, ListedMember, MemberName, Spec};

/// The members that DNS lists, in the form of the configuration, including this host under its own name.
///
/// # Errors
/// When no name server responds, or the records do not list this host.
pub(crate) fn listed_by_dns(spec: &Spec, domain: &str) -> Result<Vec<ListedMember>, CommandError> {
    let targets = srv_targets(domain).map_err(|error| {
        CommandError::new(ErrorKind::Unhealthy, error).context(format!("the DNS lookup for {domain} failed"))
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
    .ok_or_else(|| {
        let known = Vec::from_iter(targets.iter().map(|target| format!("{}:{}", target.host, target.port)));
        let (known, own) = (known.join(", "), own.join(", "));
        let cause = format!("DNS lists these members of {domain}: {known}; but not this host, whose peer URL is {own}");
        CommandError::bad_configuration(cause).hint(Hint::text("add a record for it, or correct listen.advertise_peer"))
    })
}

/// Derives the members from the SRV records. If `own` is not among the records, returns `None`. A
/// member is named after the first label of its host name if that label is unique and valid. The member's real name
/// becomes known once it serves.
fn members(targets: &[SrvTarget], scheme: &str, own_name: &str, own: &[String]) -> Option<Vec<ListedMember>> {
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
    is_listed.then_some(members)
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
        assert!(members(&targets, "https", "db", &own).is_none(), "another scheme");
    }
}
