//! `[cluster]`: the members, and how this host becomes one of them.

use std::fmt;

use schemars::JsonSchema;
use serde::Deserialize;

use super::listen::{AdvertisedUrl, Listen};
use super::load::Validator;
use super::raw::RawSpec;
use super::spanned::Spanned;
use super::tls::{Tls, UrlKind};
use super::validated::Spec;
use super::{ClusterToken, HttpUrl, MemberName};
use crate::config::{ClusterRecord, Stage};

/// The largest recommended cluster size. More members slow down every write without a practical gain in safety.
const MEMBERS_ADVISED: usize = 7;
/// Maximum number of listed members; a longer list is a mistake.
pub(crate) const MEMBERS_MAX: usize = 64;
/// Longest domain name in DNS.
const DOMAIN_BYTES_MAX: usize = 253;

/// How a host becomes a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ClusterMode {
    /// The host is the only member.
    Single,
    /// The configuration lists all members.
    Static,
    /// DNS lists all members.
    Srv,
    /// The host joins a running cluster.
    Join,
    /// The mode is not decided yet, as in the configuration of an image that is used for many hosts.
    Unset,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawCluster {
    pub(crate) token: Option<ClusterToken>,
    pub(crate) read_only_keys: Option<Vec<super::SshPublicKey>>,
    mode: Option<ClusterMode>,
    members: Option<Spanned<Vec<RawMember>>>,
    srv_domain: Option<Spanned<DomainName>>,
    size: Option<Spanned<usize>>,
    expect: Option<Spanned<usize>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { name = \"n1\", peer = \"http://10.0.0.1:2380\" }"
)]
struct RawMember {
    name: Spanned<MemberName>,
    peer: Spanned<HttpUrl>,
}

/// A domain with SRV records.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
pub(crate) struct DomainName(String);

/// The members, and how this host becomes one of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cluster {
    /// Only this member.
    Single,
    /// The listed members, including this one.
    Static {
        members: Vec<ListedMember>,
        /// Whether the names in the list are the members' actual names.
        names_known: bool,
        /// The number of listed hosts that must be ready before the cluster is created.
        expect: usize,
    },
    /// The members in DNS, and their number if it is configured.
    Srv { domain: DomainName, size: Option<usize> },
    /// This host joins a running cluster. `known` lists some of that cluster's members.
    Join { known: Vec<ListedMember> },
    /// The members are not decided yet, so no server starts.
    Unset,
}

/// A member in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedMember {
    pub(crate) name: MemberName,
    pub(crate) peer: HttpUrl,
}

impl fmt::Display for ListedMember {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}={}", self.name, self.peer)
    }
}

/// How the server starts without data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StartMode {
    /// The server starts as a single member, or with the configured members.
    New,
    /// The server starts as one of the initial members of a new cluster. `initial_cluster` lists them as `NAME=URL,…`.
    Bootstrapping { initial_cluster: String },
    /// The server must not start, because it is not yet known whether the cluster exists. The initial cluster lists
    /// only the other members, so that a start without data fails.
    AwaitingBootstrap { others: String },
    /// The server starts as a new member of a running cluster. `initial_cluster` lists all members as `NAME=URL,…`.
    Joining { initial_cluster: String },
    /// The server must not start without data, because it has already been a member. The initial cluster lists only the
    /// other members, so that such a start fails.
    AlreadyMember { others: String },
}

/// The quorum of a cluster.
pub(crate) fn quorum(members: usize) -> usize {
    members / 2 + 1
}

/// A warning if a cluster size is not recommended.
pub(crate) fn size_warning(members: usize) -> Option<String> {
    if members % 2 == 1 && members <= MEMBERS_ADVISED {
        return None;
    }
    let why = match members % 2 {
        0 => format!("it tolerates no more failures than one of {}", members - 1),
        _ => "every write waits for more members, and tolerating so many failures is rarely necessary".to_owned(),
    };
    let mut text = format!("a cluster of {members} members is not recommended: {why}");
    text.push_str("\n  members  quorum  may fail");
    let mut shown: Vec<usize> = (1..=MEMBERS_ADVISED)
        .step_by(2)
        .chain(Some(members).filter(|members| members % 2 == 0 || *members > MEMBERS_ADVISED))
        .collect();
    shown.sort_unstable();
    for size in shown {
        let may_fail = size - quorum(size);
        let mark = if size == members { "  <" } else { "" };
        text.push_str(&format!("\n  {size:>7}  {:>6}  {may_fail:>8}{mark}", quorum(size)));
    }
    Some(text)
}

impl Cluster {
    /// The members that the configuration lists.
    pub(crate) fn listed(&self) -> &[ListedMember] {
        match self {
            Cluster::Static { members, .. } | Cluster::Join { known: members } => members,
            Cluster::Single | Cluster::Srv { .. } | Cluster::Unset => &[],
        }
    }
}

impl StartMode {
    /// Derives the start mode of the member in `spec` from the recorded cluster state.
    pub(crate) fn from_record(record: Option<&ClusterRecord>, spec: &Spec) -> StartMode {
        let name = spec.fixed_name().unwrap_or_default();
        let Some(record) = record.filter(|record| !record.is_single) else {
            return match &spec.cluster {
                Cluster::Static { members, .. } => {
                    let others: Vec<String> = members
                        .iter()
                        .filter(|member| member.name.as_str() != name)
                        .map(ToString::to_string)
                        .collect();
                    StartMode::AwaitingBootstrap {
                        others: others.join(","),
                    }
                }
                // The members are looked up in DNS only when the cluster is created, so no other members are known yet.
                Cluster::Srv { .. } => StartMode::AwaitingBootstrap { others: String::new() },
                _ => StartMode::New,
            };
        };
        let list = |keep: &dyn Fn(&str) -> bool| {
            let entries: Vec<String> = record
                .members
                .iter()
                .filter(|member| keep(&member.name))
                .map(|member| format!("{}={}", member.name, member.peer))
                .collect();
            entries.join(",")
        };
        match record.stage {
            Stage::Founding => StartMode::Bootstrapping {
                initial_cluster: list(&|_| true),
            },
            Stage::Joining => StartMode::Joining {
                initial_cluster: list(&|_| true),
            },
            Stage::Member => StartMode::AlreadyMember {
                others: list(&|other| other != name),
            },
        }
    }
}

/// Validates `[cluster]` and adjusts the advertised URLs to it. Also returns warnings about valid but questionable
/// settings.
pub(super) fn check_cluster(
    raw: &RawSpec,
    tls: &Tls,
    listen: &mut Listen,
    validator: &mut Validator<'_>,
) -> (Cluster, Vec<String>) {
    let cluster = &raw.cluster;
    let mode = cluster.mode.unwrap_or(ClusterMode::Single);
    check_keys_for_mode(cluster, mode, validator);
    let is_member = !matches!(mode, ClusterMode::Single | ClusterMode::Unset);
    if is_member && raw.node.name.is_none() {
        let message = format!("cluster.mode = \"{mode}\" needs node.name, the name of this member in the cluster");
        validator.reject(None, message);
    }
    let members = check_members(cluster, tls, validator);
    let size = cluster.size.as_ref().map(|size| *size.get_ref());
    let mut notes = Vec::new();
    let checked = match mode {
        ClusterMode::Single => Cluster::Single,
        ClusterMode::Static => {
            if let Some(name) = &raw.node.name {
                check_own_entry(raw, name, &members, listen, validator, &mut notes);
            }
            let expect = check_expect(cluster, members.len(), validator);
            Cluster::Static {
                members,
                names_known: true,
                expect,
            }
        }
        ClusterMode::Srv => {
            let domain = if let Some(domain) = &cluster.srv_domain {
                domain.get_ref().clone()
            } else {
                let message = "cluster.mode = \"srv\" needs cluster.srv_domain".to_owned();
                validator.reject(None, message);
                DomainName("missing.invalid".to_owned())
            };
            Cluster::Srv { domain, size }
        }
        ClusterMode::Join => {
            let advertised = &listen.advertise_peer;
            if advertised
                .iter()
                .any(|url| matches!(url, AdvertisedUrl::HostName { .. }))
            {
                let message = "cluster.mode = \"join\" needs listen.advertise_peer, the URL at which the other members reach this one".to_owned();
                validator.reject(None, message);
            }
            Cluster::Join { known: members }
        }
        ClusterMode::Unset => Cluster::Unset,
    };
    let size = size.or(match &checked {
        Cluster::Static { members, .. } => Some(members.len()),
        _ => None,
    });
    if let Some(size) = cluster.size.as_ref().filter(|size| *size.get_ref() == 0) {
        let message = "cluster.size = 0 must be 1 or more".to_owned();
        validator.reject(Some(size.span()), message);
    }
    // An empty list was rejected above.
    notes.extend(size.filter(|size| *size > 0).and_then(size_warning));
    (checked, notes)
}

fn check_keys_for_mode(cluster: &RawCluster, mode: ClusterMode, validator: &mut Validator<'_>) {
    let mut only_with = |span: Option<std::ops::Range<usize>>, key: &str, modes: &str| {
        if let Some(span) = span {
            let message = format!("cluster.{key} needs cluster.mode = {modes}; the mode is \"{mode}\"");
            validator.reject(Some(span), message);
        }
    };
    use ClusterMode::{Single, Srv, Static, Unset};
    if matches!(mode, Single | Srv | Unset) {
        let span = cluster.members.as_ref().map(Spanned::span);
        only_with(span, "members", "\"static\" or \"join\"");
    }
    if mode != Srv {
        let span = cluster.srv_domain.as_ref().map(Spanned::span);
        only_with(span, "srv_domain", "\"srv\"");
    }
    if mode != Static {
        let span = cluster.expect.as_ref().map(Spanned::span);
        only_with(span, "expect", "\"static\"");
    }
    if matches!(mode, Single | Unset) {
        let size = cluster.size.as_ref().filter(|size| *size.get_ref() != 1);
        only_with(size.map(Spanned::span), "size", "\"static\", \"srv\" or \"join\"");
    }
}

fn check_members(cluster: &RawCluster, tls: &Tls, validator: &mut Validator<'_>) -> Vec<ListedMember> {
    let raw = cluster
        .members
        .as_ref()
        .map_or(&[][..], |members| members.get_ref().as_slice());
    if raw.len() > MEMBERS_MAX {
        let message = format!("cluster.members lists more than {MEMBERS_MAX} members");
        validator.reject(cluster.members.as_ref().map(Spanned::span), message);
    }
    let mut members: Vec<ListedMember> = Vec::new();
    for member in raw {
        let (name, peer) = (member.name.get_ref(), member.peer.get_ref());
        if members.iter().any(|other| other.name == *name) {
            let message = format!("cluster.members lists {name} twice; each member needs its own name");
            validator.reject(Some(member.name.span()), message);
        }
        if let Some(other) = members.iter().find(|other| other.peer == *peer) {
            let message = format!("cluster.members has {peer} for {} and for {name}", other.name);
            validator.reject(Some(member.peer.span()), message);
        }
        if peer.is_wildcard() {
            let message = format!("cluster.members has {peer}, which other hosts cannot connect to");
            validator.reject(Some(member.peer.span()), message);
        }
        if !tls.allows(UrlKind::Peer, peer) {
            let (is, wanted) = if tls.is_on() { ("on", "https") } else { ("off", "http") };
            let message = format!(
                "cluster.members has {peer}, but TLS is {is}: write {wanted}://{}, or change tls.mode",
                peer.authority()
            );
            validator.reject(Some(member.peer.span()), message);
        }
        members.push(ListedMember {
            name: name.clone(),
            peer: peer.clone(),
        });
    }
    members
}

/// Checks that this member is listed, with the URL that it advertises and listens on.
fn check_own_entry(
    raw: &RawSpec,
    name: &MemberName,
    members: &[ListedMember],
    listen: &mut Listen,
    validator: &mut Validator<'_>,
    notes: &mut Vec<String>,
) {
    let span = raw.cluster.members.as_ref().map(Spanned::span);
    let Some(own) = members.iter().find(|member| member.name == *name) else {
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        let message = format!(
            "cluster.members does not list this member: node.name = \"{name}\", listed: {}",
            if names.is_empty() {
                "none".to_owned()
            } else {
                names.join(", ")
            }
        );
        validator.reject(span, message);
        return;
    };
    let advertised = vec![AdvertisedUrl::Fixed(own.peer.clone())];
    if let Some(given) = &raw.listen.advertise_peer
        && listen.advertise_peer != advertised
    {
        let message = format!(
            "listen.advertise_peer and cluster.members differ for {name}: the list has {}; omit advertise_peer to advertise that URL",
            own.peer
        );
        validator.reject(Some(given.span()), message);
    }
    listen.advertise_peer = advertised;
    if !own.peer.is_loopback() && listen.peer.iter().all(HttpUrl::is_loopback) {
        let message = format!(
            "listen.peer is on loopback, so the other members cannot reach {}; write peer = [\"{}\"]",
            own.peer,
            own.peer.with_wildcard_host()
        );
        validator.reject(raw.listen.peer.as_ref().map(Spanned::span), message);
    }
    if !own.peer.is_loopback() && listen.client.iter().all(HttpUrl::is_loopback) {
        notes.push(
            "listen.client is on loopback: clients on other hosts cannot reach this member, and other members cannot be added or replaced through it"
                .to_owned(),
        );
    }
    // Clients may not be able to resolve the host name, so advertise the address from the member list, which is known
    // to be reachable.
    for url in &mut listen.advertise_client {
        if let AdvertisedUrl::HostName { port, secure } = url {
            *url = AdvertisedUrl::Fixed(own.peer.with_port(*port).with_tls(*secure));
        }
    }
}

fn check_expect(cluster: &RawCluster, members: usize, validator: &mut Validator<'_>) -> usize {
    if let Some(size) = &cluster.size
        && *size.get_ref() != members
    {
        let message = format!("cluster.size = {} but cluster.members lists {members}", size.get_ref());
        validator.reject(Some(size.span()), message);
    }
    let Some(expect) = &cluster.expect else {
        return quorum(members);
    };
    if !(quorum(members)..=members).contains(expect.get_ref()) {
        let message = format!(
            "cluster.expect = {} must be from {} (a quorum) to {members} (all listed members)",
            expect.get_ref(),
            quorum(members)
        );
        validator.reject(Some(expect.span()), message);
    }
    *expect.get_ref()
}

impl DomainName {
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for DomainName {
    type Error = String;

    fn try_from(text: String) -> Result<DomainName, String> {
        let is_label = |label: &str| {
            !label.is_empty()
                && label
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
        };
        if text.len() > DOMAIN_BYTES_MAX || !text.split('.').all(is_label) {
            return Err(format!("{text:?} is not a domain such as \"kv.example\""));
        }
        Ok(DomainName(text))
    }
}

impl fmt::Display for ClusterMode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            ClusterMode::Single => "single",
            ClusterMode::Static => "static",
            ClusterMode::Srv => "srv",
            ClusterMode::Join => "join",
            ClusterMode::Unset => "unset",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::load::{assert_single_issue, issues};
    use crate::config::parse;

    const THREE: &str = "[cluster]\nmode = \"static\"\nmembers = [\n  { name = \"a\", peer = \"http://10.0.0.1:2380\" },\n  { name = \"b\", peer = \"http://10.0.0.2:2380\" },\n  { name = \"c\", peer = \"http://10.0.0.3:2380\" },\n]\n";
    const LISTEN: &str = "[listen]\nclient = [\"http://0.0.0.0:2379\"]\npeer = [\"http://0.0.0.0:2380\"]\n";

    #[test]
    fn listed_member_advertises_its_listed_address() {
        let text = format!("[node]\nname = \"b\"\n{LISTEN}{THREE}");
        let spec = parse(&text, None).expect("good");
        let fixed = |text: &str| AdvertisedUrl::Fixed(text.parse().expect("url"));
        assert_eq!(spec.listen.advertise_peer, [fixed("http://10.0.0.2:2380")]);
        assert_eq!(spec.listen.advertise_client, [fixed("http://10.0.0.2:2379")]);
        assert!(matches!(&spec.cluster, Cluster::Static { members, expect: 2, .. } if members.len() == 3));
        assert_eq!(spec.notes, Vec::<String>::new());
    }

    #[test]
    fn invalid_member_list_is_rejected_with_line() {
        let named = "[node]\nname = \"b\"\n";
        assert_single_issue(&format!("{LISTEN}{THREE}"), None, "needs node.name");
        let text = format!("[node]\nname = \"d\"\n{LISTEN}{THREE}");
        assert_single_issue(&text, Some(8), "listed: a, b, c");
        let text = format!("{named}{LISTEN}{}", THREE.replace("\"c\"", "\"b\""));
        assert_single_issue(&text, Some(11), "lists b twice");
        let text = format!("{named}{LISTEN}{}", THREE.replace("0.3", "0.1"));
        assert_single_issue(&text, Some(11), "for a and for c");
        let text = format!("{named}[listen]\naccept_unauthenticated = true\n{THREE}");
        assert_single_issue(&text, None, "write peer = [\"http://0.0.0.0:2380\"]");
        let text = format!("{named}{LISTEN}advertise_peer = [\"http://10.0.0.9:2380\"]\n{THREE}");
        assert_single_issue(&text, Some(6), "the list has http://10.0.0.2:2380");
        let text = format!("{named}{LISTEN}{THREE}expect = 1\n");
        assert_single_issue(&text, Some(13), "from 2 (a quorum) to 3");
        let text = format!("{named}{LISTEN}{THREE}size = 5\n");
        assert_single_issue(&text, Some(13), "lists 3");
    }

    #[test]
    fn empty_cluster_is_rejected() {
        let named = "[node]\nname = \"a\"\n";
        let mode = "[cluster]\nmode = \"static\"\n";
        assert_single_issue(&format!("{named}{LISTEN}{mode}"), None, "listed: none");
        assert_single_issue(
            "[node]\nname = \"a\"\n[cluster]\nmode = \"srv\"\nsrv_domain = \"x.example\"\nsize = 0\n",
            Some(6),
            "must be 1 or more",
        );
    }

    #[test]
    fn cluster_mode_requires_its_own_keys_and_rejects_other_keys() {
        assert_single_issue("[cluster]\nmembers = []\n", Some(2), "the mode is \"single\"");
        assert_single_issue(
            "[node]\nname = \"a\"\n[cluster]\nmode = \"join\"\nsrv_domain = \"x.example\"\n",
            Some(5),
            "needs cluster.mode = \"srv\"",
        );
        assert_single_issue(
            "[node]\nname = \"a\"\n[cluster]\nmode = \"srv\"\n",
            None,
            "needs cluster.srv_domain",
        );
        assert_single_issue(
            "[node]\nname = \"a\"\n[listen]\npeer = [\"http://0.0.0.0:2380\"]\n[cluster]\nmode = \"join\"\n",
            None,
            "needs listen.advertise_peer",
        );
        let found = issues("[cluster]\nmode = \"stattic\"\n");
        assert!(found[0].1.contains("static"));
        let found = issues("[cluster]\nsrv_domain = \"a b\"\n");
        assert!(found[0].1.contains("kv.example"));
    }

    #[test]
    fn even_or_large_cluster_size_warns_and_shows_quorum_table() {
        for good in [1, 3, 5, 7] {
            assert_eq!(size_warning(good), None);
        }
        let four = size_warning(4).expect("a note");
        assert!(four.contains("it tolerates no more failures than one of 3"), "{four}");
        assert!(four.contains("\n        4       3         1  <"), "{four}");
        let nine = size_warning(9).expect("a note");
        assert!(nine.contains("\n        9       5         4  <"), "{nine}");
    }
}
