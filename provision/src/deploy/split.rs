//! Detects hosts of another cluster: after a wrong address, or after a recovery that former members have missed.

use std::collections::BTreeMap;

use super::{Intent, Observed};

/// The refusal, if the hosts serve or keep the data of several clusters. It favours none of them: neither the majority
/// nor the one that runs need have the right data.
pub(super) fn describe_split(hosts: &[Observed<'_>], intent: &Intent) -> Option<String> {
    let mut clusters: BTreeMap<&str, Vec<&Observed<'_>>> = BTreeMap::new();
    for host in hosts {
        let keeps_data = host.state.has_data && !intent.replace.iter().any(|name| name == host.name());
        if let Some(id) = host.state.cluster_id()
            && (keeps_data || host.state.member.is_some())
        {
            clusters.entry(id).or_default().push(host);
        }
    }
    if clusters.len() < 2 {
        return None;
    }
    let mut text = "the hosts have the data of different clusters. A restored or recovered cluster has a much higher revision than its former members. It is not the last deployed one if its recovery was interrupted, or run on a host.".to_owned();
    for (id, hosts) in clusters {
        let names: Vec<&str> = hosts.iter().map(|host| host.name()).collect();
        let members = || hosts.iter().filter_map(|host| host.state.member.as_ref());
        let state = match members().map(|member| member.revision).max() {
            Some(Some(revision)) => format!("running at revision {revision}"),
            Some(None) => "running".to_owned(),
            None => "not serving".to_owned(),
        };
        let mark = if intent.known_cluster.as_deref() == Some(id) {
            ", last deployed from this file"
        } else {
            ""
        };
        text += &format!("\n  cluster {id} on {}: {state}{mark}", names.join(", "));
    }
    Some(text + "\nStop holdfast.service on each host whose data you give up, and add --replace with its name")
}

/// The refusal, if the host has data of a cluster that is not this file's. A restore changes the id, but keeps the name
/// and the CA.
pub(super) fn describe_foreign(host: &Observed<'_>, intent: &Intent) -> Option<String> {
    let is_given_up = intent.replace.iter().any(|name| name == host.name()) && host.state.member.is_none();
    let id = host
        .state
        .cluster_id()
        .filter(|_| host.state.has_data && !is_given_up && !intent.has_begun)?;
    if [&intent.known_cluster, &intent.accepted_cluster]
        .iter()
        .any(|it| it.as_deref() == Some(id))
    {
        return None;
    }
    let wanted = &host.entry.spec.token;
    let name = host.present.as_ref().map_or(wanted, |present| &present.token);
    let has_our_ca = intent
        .saved_ca
        .as_ref()
        .is_some_and(|ca| host.state.pki.trusted.contains(ca));
    if name == wanted && (intent.known_cluster.is_none() || has_our_ca) {
        return None;
    }
    let known = intent
        .known_cluster
        .as_ref()
        .map(|id| format!(" ({id})"))
        .unwrap_or_default();
    Some(format!(
        "{}: it belongs to the cluster {name} ({id}), but this file is for {wanted}{known}. Check the addresses. If that is this cluster after a restore, deploy with --accept-cluster {id}",
        host.name()
    ))
}
