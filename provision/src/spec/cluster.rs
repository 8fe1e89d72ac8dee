//! `[cluster]`: the members, and how this host becomes one of them.

use std::fmt;

use serde::Deserialize;
use toml::Spanned;

use super::checked::{AdvertisedUrl, Listen, Spec};
use super::load::Checking;
use super::tls::{Caller, Tls};
use super::typed::TypedSpec;
use super::{ClusterToken, HttpUrl, MemberName};
use crate::state::{ClusterRecord, Stage};

/// More members slow down every write without a practical gain in safety.
const MEMBERS_ADVISED: usize = 7;
/// A longer list is a mistake.
pub(crate) const MEMBERS_MAX: usize = 64;
/// Longest domain name in DNS.
const DOMAIN_BYTES_MAX: usize = 253;

/// How a host becomes a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ClusterMode {
    /// As the only member.
    Single,
    /// The configuration lists all members.
    Static,
    /// DNS lists all members.
    Srv,
    /// It joins a running cluster.
    Join,
    /// Not decided yet: the configuration of an image for many hosts.
    Unset,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TypedCluster {
    pub(crate) token: Option<ClusterToken>,
    mode: Option<ClusterMode>,
    members: Option<Spanned<Vec<TypedMember>>>,
    srv_domain: Option<Spanned<DomainName>>,
    size: Option<Spanned<usize>>,
    expect: Option<Spanned<usize>>,
}

#[derive(Debug, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { name = \"n1\", peer = \"http://10.0.0.1:2380\" }"
)]
struct TypedMember {
    name: Spanned<MemberName>,
    peer: Spanned<HttpUrl>,
}

/// A domain with SRV records.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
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
        /// The listed names are the members' names.
        names_known: bool,
        /// The number of listed hosts that must be ready before the cluster is created.
        expect: usize,
    },
    /// The members in DNS, and their number if it is configured.
    Srv {
        domain: DomainName,
        size: Option<usize>,
    },
    /// The members of a running cluster, of which some are known.
    Join { known: Vec<ListedMember> },
    /// Not decided yet, so no server starts.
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
pub(crate) enum Start {
    /// As a single member, or as configured.
    New,
    /// As one of the first members of a new cluster, `NAME=URL,…`.
    Founding { initial_cluster: String },
    /// It refuses to start, because it is not yet known whether the cluster exists. The list contains only the others,
    /// so that a start without data fails.
    NotYet { others: String },
    /// As a new member of a running cluster: `NAME=URL,…` of all members.
    Joining { initial_cluster: String },
    /// It refuses to start, because it has lost its data. The list contains only the others, so that a start without
    /// data fails.
    Began { others: String },
}

/// The quorum of a cluster.
pub(crate) fn quorum(members: usize) -> usize {
    members / 2 + 1
}

/// A warning if a cluster size is not recommended.
pub(crate) fn size_note(members: usize) -> Option<String> {
    if members % 2 == 1 && members <= MEMBERS_ADVISED {
        return None;
    }
    let why = match members % 2 {
        0 => format!("it tolerates no more failures than one of {}", members - 1),
        _ => "every write waits for more members, and tolerating so many failures is rarely necessary"
            .to_owned(),
    };
    let mut text = format!("a cluster of {members} members is not recommended: {why}");
    text.push_str("\n  members  quorum  may fail");
    let shown = (1..=MEMBERS_ADVISED)
        .step_by(2)
        .chain(Some(members).filter(|members| members % 2 == 0 || *members > MEMBERS_ADVISED));
    let mut shown: Vec<usize> = shown.collect();
    shown.sort_unstable();
    for size in shown {
        let may_fail = size - quorum(size);
        let mark = if size == members { "  <" } else { "" };
        text.push_str(&format!(
            "\n  {size:>7}  {:>6}  {may_fail:>8}{mark}",
            quorum(size)
        ));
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

impl Start {
    /// Derives the start mode of the member in `spec` from the recorded cluster state.
    pub(crate) fn after(record: Option<&ClusterRecord>, spec: &Spec) -> Start {
        let name = spec.fixed_name().unwrap_or_default();
        let Some(record) = record else {
            return match &spec.cluster {
                Cluster::Static { members, .. } => {
                    let others = members.iter().filter(|member| member.name.as_str() != name);
                    let others: Vec<String> = others.map(ToString::to_string).collect();
                    Start::NotYet {
                        others: others.join(","),
                    }
                }
                // They are looked up when the cluster is created.
                Cluster::Srv { .. } => Start::NotYet {
                    others: String::new(),
                },
                _ => Start::New,
            };
        };
        let list = |keep: &dyn Fn(&str) -> bool| {
            let kept = record.members.iter().filter(|member| keep(&member.name));
            let entries: Vec<String> = kept
                .map(|member| format!("{}={}", member.name, member.peer))
                .collect();
            entries.join(",")
        };
        match record.stage {
            Stage::Founding => Start::Founding {
                initial_cluster: list(&|_| true),
            },
            Stage::Joining => Start::Joining {
                initial_cluster: list(&|_| true),
            },
            Stage::Member => Start::Began {
                others: list(&|other| other != name),
            },
        }
    }
}

/// Validates `[cluster]` and adjusts the advertised URLs to it. Also returns warnings about valid but questionable
/// settings.
pub(super) fn check_cluster(
    typed: &TypedSpec,
    tls: &Tls,
    listen: &mut Listen,
    checking: &mut Checking<'_>,
) -> (Cluster, Vec<String>) {
    let cluster = &typed.cluster;
    let mode = cluster.mode.unwrap_or(ClusterMode::Single);
    keys_fit_mode(cluster, mode, checking);
    let is_member = !matches!(mode, ClusterMode::Single | ClusterMode::Unset);
    if is_member && typed.node.name.is_none() {
        let message = format!(
            "cluster.mode = \"{mode}\" needs node.name, the name of this member in the cluster"
        );
        checking.refuse(None, message);
    }
    let members = check_members(cluster, tls, checking);
    let mut notes = Vec::new();
    let checked = match mode {
        ClusterMode::Single => Cluster::Single,
        ClusterMode::Static => {
            if let Some(name) = &typed.node.name {
                check_own(typed, name, &members, listen, checking, &mut notes);
            }
            let expect = check_expect(cluster, members.len(), checking);
            Cluster::Static {
                members,
                names_known: true,
                expect,
            }
        }
        ClusterMode::Srv => {
            let domain = cluster.srv_domain.as_ref();
            let domain = domain.map_or_else(
                || {
                    let message = "cluster.mode = \"srv\" needs cluster.srv_domain".to_owned();
                    checking.refuse(None, message);
                    DomainName("missing.invalid".to_owned())
                },
                |domain| domain.get_ref().clone(),
            );
            let size = cluster.size.as_ref().map(|size| *size.get_ref());
            Cluster::Srv { domain, size }
        }
        ClusterMode::Join => {
            let told = &listen.advertise_peer;
            if told
                .iter()
                .any(|url| matches!(url, AdvertisedUrl::HostName { .. }))
            {
                let message = "cluster.mode = \"join\" needs listen.advertise_peer, the URL at which the other members reach this one".to_owned();
                checking.refuse(None, message);
            }
            Cluster::Join { known: members }
        }
        ClusterMode::Unset => Cluster::Unset,
    };
    let size = cluster
        .size
        .as_ref()
        .map(|size| *size.get_ref())
        .or(match &checked {
            Cluster::Static { members, .. } => Some(members.len()),
            _ => None,
        });
    if let Some(size) = cluster.size.as_ref().filter(|size| *size.get_ref() == 0) {
        let message = "cluster.size = 0 must be 1 or more".to_owned();
        checking.refuse(Some(size.span()), message);
    }
    // An empty list was rejected above.
    notes.extend(size.filter(|size| *size > 0).and_then(size_note));
    (checked, notes)
}

fn keys_fit_mode(cluster: &TypedCluster, mode: ClusterMode, checking: &mut Checking<'_>) {
    let mut only_with = |span: Option<std::ops::Range<usize>>, key: &str, modes: &str| {
        if let Some(span) = span {
            let message =
                format!("cluster.{key} needs cluster.mode = {modes}; the mode is \"{mode}\"");
            checking.refuse(Some(span), message);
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
        only_with(
            size.map(Spanned::span),
            "size",
            "\"static\", \"srv\" or \"join\"",
        );
    }
}

fn check_members(
    cluster: &TypedCluster,
    tls: &Tls,
    checking: &mut Checking<'_>,
) -> Vec<ListedMember> {
    let typed = cluster
        .members
        .as_ref()
        .map_or(&[][..], |members| members.get_ref().as_slice());
    if typed.len() > MEMBERS_MAX {
        let message = format!("cluster.members lists more than {MEMBERS_MAX} members");
        checking.refuse(cluster.members.as_ref().map(Spanned::span), message);
    }
    let mut members: Vec<ListedMember> = Vec::new();
    for member in typed {
        let (name, peer) = (member.name.get_ref(), member.peer.get_ref());
        if members.iter().any(|other| other.name == *name) {
            let message =
                format!("cluster.members lists {name} twice; each member needs its own name");
            checking.refuse(Some(member.name.span()), message);
        }
        if let Some(other) = members.iter().find(|other| other.peer == *peer) {
            let message = format!(
                "cluster.members has {peer} for {} and for {name}",
                other.name
            );
            checking.refuse(Some(member.peer.span()), message);
        }
        if peer.is_wildcard() {
            let message =
                format!("cluster.members has {peer}, which other hosts cannot connect to");
            checking.refuse(Some(member.peer.span()), message);
        }
        if !tls.allows(Caller::Peer, peer) {
            let (is, wanted) = match tls.is_on() {
                true => ("on", "https"),
                false => ("off", "http"),
            };
            let message = format!(
                "cluster.members has {peer}, but TLS is {is}: write {wanted}://{}, or change tls.mode",
                peer.authority()
            );
            checking.refuse(Some(member.peer.span()), message);
        }
        members.push(ListedMember {
            name: name.clone(),
            peer: peer.clone(),
        });
    }
    members
}

/// This member must be listed, with the URL that it advertises and listens on.
fn check_own(
    typed: &TypedSpec,
    name: &MemberName,
    members: &[ListedMember],
    listen: &mut Listen,
    checking: &mut Checking<'_>,
    notes: &mut Vec<String>,
) {
    let span = typed.cluster.members.as_ref().map(Spanned::span);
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
        checking.refuse(span, message);
        return;
    };
    let told = vec![AdvertisedUrl::Fixed(own.peer.clone())];
    if let Some(given) = &typed.listen.advertise_peer
        && listen.advertise_peer != told
    {
        let message = format!(
            "listen.advertise_peer and cluster.members differ for {name}: the list has {}; omit advertise_peer to advertise that URL",
            own.peer
        );
        checking.refuse(Some(given.span()), message);
    }
    listen.advertise_peer = told;
    if !own.peer.is_loopback() && listen.peer.iter().all(HttpUrl::is_loopback) {
        let message = format!(
            "listen.peer is on loopback, so the other members cannot reach {}; write peer = [\"{}\"]",
            own.peer,
            own.peer.on_every_address()
        );
        checking.refuse(typed.listen.peer.as_ref().map(Spanned::span), message);
    }
    if !own.peer.is_loopback() && listen.client.iter().all(HttpUrl::is_loopback) {
        notes.push(
            "listen.client is on loopback: clients on other hosts cannot reach this member, and other members cannot be added or replaced through it"
                .to_owned(),
        );
    }
    // Clients may not be able to resolve the host name; the address in the list is reachable.
    for url in &mut listen.advertise_client {
        if let AdvertisedUrl::HostName { port, secure } = url {
            *url = AdvertisedUrl::Fixed(own.peer.with_port(*port).with_tls(*secure));
        }
    }
}

fn check_expect(cluster: &TypedCluster, members: usize, checking: &mut Checking<'_>) -> usize {
    if let Some(size) = &cluster.size
        && *size.get_ref() != members
    {
        let message = format!(
            "cluster.size = {} but cluster.members lists {members}",
            size.get_ref()
        );
        checking.refuse(Some(size.span()), message);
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
        checking.refuse(Some(expect.span()), message);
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
    use crate::spec::parse;

    const THREE: &str = "[cluster]\nmode = \"static\"\nmembers = [\n  { name = \"a\", peer = \"http://10.0.0.1:2380\" },\n  { name = \"b\", peer = \"http://10.0.0.2:2380\" },\n  { name = \"c\", peer = \"http://10.0.0.3:2380\" },\n]\n";
    const LISTEN: &str =
        "[listen]\nclient = [\"http://0.0.0.0:2379\"]\npeer = [\"http://0.0.0.0:2380\"]\n";

    fn faults(text: &str) -> Vec<(Option<usize>, String)> {
        let found = parse(text, None).err().unwrap_or_default();
        found
            .into_iter()
            .map(|fault| (fault.line, fault.message))
            .collect()
    }

    fn only_fault(text: &str, line: Option<usize>, words: &str) {
        let found = faults(text);
        let [(at, message)] = &found[..] else {
            panic!("{text}\n{found:?}")
        };
        assert_eq!(*at, line, "{message}");
        assert!(message.contains(words), "{message}");
    }

    #[test]
    fn a_listed_member_tells_others_the_address_of_the_list() {
        let text = format!("[node]\nname = \"b\"\n{LISTEN}{THREE}");
        let spec = parse(&text, None).expect("good");
        let fixed = |text: &str| AdvertisedUrl::Fixed(text.parse().expect("url"));
        assert_eq!(spec.listen.advertise_peer, [fixed("http://10.0.0.2:2380")]);
        assert_eq!(
            spec.listen.advertise_client,
            [fixed("http://10.0.0.2:2379")]
        );
        assert!(
            matches!(&spec.cluster, Cluster::Static { members, expect: 2, .. } if members.len() == 3)
        );
        assert_eq!(spec.notes, Vec::<String>::new());
    }

    #[test]
    fn a_list_that_cannot_be_is_refused_with_its_line() {
        let named = "[node]\nname = \"b\"\n";
        only_fault(&format!("{LISTEN}{THREE}"), None, "needs node.name");
        only_fault(
            &format!("[node]\nname = \"d\"\n{LISTEN}{THREE}"),
            Some(8),
            "listed: a, b, c",
        );
        only_fault(
            &format!("{named}{LISTEN}{}", THREE.replace("\"c\"", "\"b\"")),
            Some(11),
            "lists b twice",
        );
        only_fault(
            &format!("{named}{LISTEN}{}", THREE.replace("0.3", "0.1")),
            Some(11),
            "for a and for c",
        );
        only_fault(
            &format!("{named}{THREE}"),
            None,
            "write peer = [\"http://0.0.0.0:2380\"]",
        );
        only_fault(
            &format!("{named}{LISTEN}advertise_peer = [\"http://10.0.0.9:2380\"]\n{THREE}"),
            Some(6),
            "the list has http://10.0.0.2:2380",
        );
        only_fault(
            &format!("{named}{LISTEN}{THREE}expect = 1\n"),
            Some(13),
            "from 2 (a quorum) to 3",
        );
        only_fault(
            &format!("{named}{LISTEN}{THREE}size = 5\n"),
            Some(13),
            "lists 3",
        );
    }

    #[test]
    fn a_cluster_of_nobody_is_refused() {
        let named = "[node]\nname = \"a\"\n";
        let mode = "[cluster]\nmode = \"static\"\n";
        only_fault(&format!("{named}{LISTEN}{mode}"), None, "listed: none");
        only_fault(
            "[node]\nname = \"a\"\n[cluster]\nmode = \"srv\"\nsrv_domain = \"x.example\"\nsize = 0\n",
            Some(6),
            "must be 1 or more",
        );
    }

    #[test]
    fn each_mode_has_its_own_keys() {
        only_fault(
            "[cluster]\nmembers = []\n",
            Some(2),
            "the mode is \"single\"",
        );
        only_fault(
            "[node]\nname = \"a\"\n[cluster]\nmode = \"join\"\nsrv_domain = \"x.example\"\n",
            Some(5),
            "needs cluster.mode = \"srv\"",
        );
        only_fault(
            "[node]\nname = \"a\"\n[cluster]\nmode = \"srv\"\n",
            None,
            "needs cluster.srv_domain",
        );
        only_fault(
            "[node]\nname = \"a\"\n[listen]\npeer = [\"http://0.0.0.0:2380\"]\n[cluster]\nmode = \"join\"\n",
            None,
            "needs listen.advertise_peer",
        );
        assert!(
            faults("[cluster]\nmode = \"stattic\"\n")[0]
                .1
                .contains("static")
        );
        assert!(
            faults("[cluster]\nsrv_domain = \"a b\"\n")[0]
                .1
                .contains("kv.example")
        );
    }

    #[test]
    fn even_and_large_clusters_are_warned_of_with_the_table() {
        for good in [1, 3, 5, 7] {
            assert_eq!(size_note(good), None);
        }
        let four = size_note(4).expect("a note");
        assert!(
            four.contains("it tolerates no more failures than one of 3"),
            "{four}"
        );
        assert!(four.contains("\n        4       3         1  <"), "{four}");
        let nine = size_note(9).expect("a note");
        assert!(nine.contains("\n        9       5         4  <"), "{nine}");
    }
}
