//! The initial members of a cluster, from a list or from DNS records.

use std::collections::BTreeSet;

use super::address::PeerUrl;
use super::error::ConfigError;
use super::flags;
use super::raw::RawSettings;
use super::validate::URLS_MAX;

/// The maximum length of a DNS name.
const DNS_NAME_BYTES_MAX: usize = 255;

/// etcd's default for `--initial-cluster`. Sample files set it, and etcd treats it as if it were unset.
const DEFAULT_LIST: &str = "default=http://localhost:2380";

/// One member of a new cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialMember {
    pub name: String,
    /// The member's peer URLs, sorted.
    pub peer_urls: Vec<PeerUrl>,
}

/// DNS records `_etcd-server-ssl._tcp.DOMAIN` and `_etcd-server._tcp.DOMAIN` that list all members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoverySrv {
    pub domain: String,
    /// A suffix appended to `etcd-server-ssl` and `etcd-server` after a dash.
    pub suffix: Option<String>,
}

/// The index of the member `name` in the initial cluster.
///
/// # Errors
/// Fails if `name` is not in the initial cluster. The error names both the name setting and the initial cluster
/// setting.
pub fn own_index(name: &str, initial_cluster: &[InitialMember]) -> Result<usize, ConfigError> {
    let index = initial_cluster.iter().position(|member| member.name == name);
    index.ok_or_else(|| {
        ConfigError::new(format!(
            "couldn't find local name {name:?} in the initial cluster configuration; \
             add {name}=URL to --initial-cluster or change --name"
        ))
    })
}

/// Checks that the member `name` is in the initial cluster with its advertised URLs. Returns the member's index in the
/// initial cluster.
///
/// # Errors
/// The error names the two settings that disagree, and how they differ.
pub fn check_own_member(
    name: &str,
    advertised: &[PeerUrl],
    initial_cluster: &[InitialMember],
) -> Result<usize, ConfigError> {
    let index = own_index(name, initial_cluster)?;
    let own = &initial_cluster[index];
    if let Some(url) = own.peer_urls.iter().find(|url| !advertised.contains(url)) {
        return Err(ConfigError::new(format!(
            "--initial-cluster has {url} but missing from \
             --initial-advertise-peer-urls={}",
            join(advertised)
        )));
    }
    if let Some(url) = advertised.iter().find(|url| !own.peer_urls.contains(url)) {
        return Err(ConfigError::new(format!(
            "--initial-advertise-peer-urls has {url} but missing from \
             --initial-cluster={}={}",
            own.name,
            join(&own.peer_urls)
        )));
    }
    Ok(index)
}

/// Whether `--initial-cluster` is set to something other than its default.
pub(super) fn lists_members(settings: &RawSettings) -> bool {
    let list = flags::INITIAL_CLUSTER.get(settings);
    list.is_some_and(|list| list.text != DEFAULT_LIST)
}

pub(super) fn initial_cluster(
    settings: &RawSettings,
    own_name: &str,
    own_urls: &[PeerUrl],
) -> Result<Vec<InitialMember>, ConfigError> {
    let flag = flags::INITIAL_CLUSTER;
    match flag.get(settings).filter(|_| lists_members(settings)) {
        None => Ok(vec![InitialMember {
            name: own_name.to_owned(),
            peer_urls: own_urls.to_vec(),
        }]),
        Some(set) => InitialMember::parse_list(&set.text).map_err(|reason| flag.invalid(settings, reason)),
    }
}

pub(super) fn discovery_srv(settings: &RawSettings) -> Result<Option<DiscoverySrv>, ConfigError> {
    let (domain, suffix) = (flags::DISCOVERY_SRV, flags::DISCOVERY_SRV_NAME);
    let Some(found) = domain.get(settings) else {
        return match suffix.get(settings) {
            Some(_) if !lists_members(settings) => {
                let reason = "needs --discovery-srv, the domain of the records";
                Err(suffix.invalid(settings, reason))
            }
            _ => Ok(None),
        };
    };
    for flag in [domain, suffix] {
        let text = flag.text(settings);
        let allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if text.len() > DNS_NAME_BYTES_MAX || !text.chars().all(allowed) {
            return Err(flag.invalid(settings, "expected a part of a DNS name"));
        }
    }
    Ok(Some(DiscoverySrv {
        domain: found.text.clone(),
        suffix: suffix.get(settings).map(|suffix| suffix.text.clone()),
    }))
}

impl InitialMember {
    /// Parses `NAME=URL,…`; a member with several URLs appears several times. Empty parts are skipped, as in etcd.
    pub fn parse_list(text: &str) -> Result<Vec<InitialMember>, String> {
        let mut members: Vec<InitialMember> = Vec::new();
        let mut seen = BTreeSet::new();
        for part in text.split(',').filter(|part| !part.trim().is_empty()) {
            let Some((name, url)) = part.trim().split_once('=').filter(|(name, _)| !name.is_empty()) else {
                return Err(format!("expected NAME=URL, not {part:?}"));
            };
            let url = PeerUrl::to_advertise(url).map_err(|error| error.to_string())?;
            if !seen.insert(url.clone()) {
                return Err(format!("initial cluster {text} has duplicate url"));
            }
            if seen.len() > URLS_MAX {
                return Err(format!("expected at most {URLS_MAX} URLs"));
            }
            match members.iter_mut().find(|member| member.name == name) {
                Some(member) => member.peer_urls.push(url),
                None => members.push(InitialMember {
                    name: name.to_owned(),
                    peer_urls: vec![url],
                }),
            }
        }
        if members.is_empty() {
            return Err(format!("expected NAME=URL, not {text:?}"));
        }
        for member in &mut members {
            member.peer_urls.sort();
        }
        Ok(members)
    }
}

fn join(urls: &[PeerUrl]) -> String {
    let urls: Vec<&str> = urls.iter().map(|url| url.as_str()).collect();
    urls.join(",")
}
