//! The hosts that have joined with a token of this host. It signs for them until they have the CA's key.

use serde::{Deserialize, Serialize};

use super::{CertDir, LeafCertificate, PkiError, cert_dir};
use crate::config::HttpUrl;
use crate::host::records::state_file;

/// Number of certificates to remember for each host: if the response to a renewal is lost, the host still uses its
/// previous certificate.
const FINGERPRINTS_MAX: usize = 3;
/// The maximum number of recorded hosts. It exceeds the number that a cluster can have, even counting replaced hosts.
const HOSTS_MAX: usize = 256;

/// A host that has joined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JoinedHost {
    pub(crate) name: String,
    /// The names that the host's certificates may contain, as set by the host's token.
    pub(crate) allowed: Vec<String>,
    /// The SHA-256 of each peer certificate with which the host may authenticate, the newest last.
    pub(super) shown: Vec<String>,
    /// The host's address for other members, as `HOST:PORT`. Earlier releases did not record it.
    #[serde(default)]
    pub(super) peer: Option<String>,
    /// The time of the host's last request, in seconds since 1970.
    pub(crate) seen: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct JoinedHosts {
    pub(crate) hosts: Vec<JoinedHost>,
    /// The peer URLs of the members when this host's member last listed them; empty if it never has.
    #[serde(default)]
    pub(super) members: Vec<String>,
}

impl JoinedHosts {
    /// Reads the recorded hosts.
    pub(crate) fn read(dir: &CertDir) -> Result<JoinedHosts, PkiError> {
        let path = dir.authority_path("hosts.json");
        Ok(state_file::read(&path)?.unwrap_or_default())
    }

    /// Reads, changes and writes the hosts under a lock. Nothing is written if nothing has changed.
    pub(super) fn update<T>(dir: &CertDir, change: impl FnOnce(&mut JoinedHosts) -> T) -> Result<T, PkiError> {
        let _lock = cert_dir::lock_file(&dir.authority_path("hosts.lock"))?;
        let before = JoinedHosts::read(dir)?;
        let mut hosts = before.clone();
        let result = change(&mut hosts);
        if hosts != before {
            dir.write_secret(
                "hosts.json",
                &serde_json::to_vec_pretty(&hosts).expect("hosts can be serialized"),
            )?;
        }
        Ok(result)
    }

    /// The host that authenticates with the certificate of this SHA-256.
    pub(super) fn find_by_fingerprint(&mut self, fingerprint: &String) -> Option<&mut JoinedHost> {
        self.hosts.iter_mut().find(|host| host.shown.contains(fingerprint))
    }

    /// Records a host that has used a token. The host that it replaces can no longer renew.
    ///
    /// # Errors
    /// When too many hosts have joined.
    pub(super) fn join(&mut self, new: JoinedHost) -> Result<(), PkiError> {
        self.hosts.retain(|old| match &old.peer {
            Some(_) => old.peer != new.peer,
            None => (&old.name, &old.allowed) != (&new.name, &new.allowed),
        });
        if self.hosts.len() >= HOSTS_MAX {
            return Err(PkiError::refused(format!("{HOSTS_MAX} hosts have joined already")));
        }
        self.hosts.push(new);
        Ok(())
    }

    /// Whether the host with this peer certificate is a member, or the members are unknown.
    pub(super) fn may_be_member(&self, certificate: &LeafCertificate, port: Option<u16>) -> bool {
        let is_own = |url: HttpUrl| certificate.is_for_peer_url(&url, port);
        self.members.is_empty() || self.members.iter().flat_map(|url| url.parse()).any(is_own)
    }
}

impl JoinedHost {
    /// Records the certificate that was issued to this host, which has authenticated with `presented`.
    pub(super) fn record_renewal(&mut self, presented: &str, issued: String) {
        self.shown.push(issued);
        // Keep the certificate that the host uses now. The host may never have received the others.
        while self.shown.len() > FINGERPRINTS_MAX {
            let oldest = self.shown.iter().position(|shown| shown != presented);
            self.shown.remove(oldest.unwrap_or(0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(peer: Option<&str>, certificate: &str) -> JoinedHost {
        JoinedHost {
            name: "n1".to_owned(),
            allowed: vec!["*".to_owned()],
            shown: vec![certificate.to_owned()],
            peer: peer.map(str::to_owned),
            seen: 0,
        }
    }

    #[test]
    fn host_can_renew_after_lost_responses() {
        let mut host = host(None, "first");
        for lost in 0..10 {
            host.record_renewal("first", format!("lost {lost}"));
        }
        assert_eq!(host.shown, ["first", "lost 8", "lost 9"]);
    }

    #[test]
    fn host_replaces_only_its_predecessor_at_the_same_address() {
        let mut hosts = JoinedHosts::default();
        for (peer, certificate) in [
            (None, "of an earlier release"),
            (Some("a:1"), "old a"),
            (Some("b:1"), "b"),
            (Some("a:1"), "new a"),
        ] {
            hosts.join(host(peer, certificate)).expect("joined");
        }
        let known: Vec<_> = hosts.hosts.iter().flat_map(|host| &host.shown).collect();
        assert_eq!(known, ["b", "new a"]);
    }
}
