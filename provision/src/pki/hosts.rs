//! The hosts that have joined, as recorded on the signing host.

use serde::{Deserialize, Serialize};

use super::{CertDir, PkiError, cert_dir};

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
    /// The time of the host's last request, in seconds since 1970.
    pub(crate) seen: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct JoinedHosts {
    pub(crate) hosts: Vec<JoinedHost>,
}

impl JoinedHosts {
    /// Reads the recorded hosts.
    pub(crate) fn read(dir: &CertDir) -> Result<JoinedHosts, PkiError> {
        let path = dir.authority_path("hosts.json");
        Ok(cert_dir::read_json(path)?.unwrap_or_default())
    }

    pub(super) fn write(&self, dir: &CertDir) -> Result<(), PkiError> {
        let bytes = serde_json::to_vec_pretty(self).expect("hosts can be serialized");
        dir.write_secret("hosts.json", &bytes)
    }

    /// The host that authenticates with the certificate of this SHA-256.
    pub(super) fn find_by_fingerprint(&self, fingerprint: &String) -> Option<&JoinedHost> {
        self.hosts.iter().find(|host| host.shown.contains(fingerprint))
    }

    /// Records a request from a host, which authenticated with the certificate `presented` or with a token, and the
    /// certificate issued to it, if any.
    ///
    /// A host that joins with a token gets only the names of that token, not those of another host that joined under
    /// the same name.
    ///
    /// # Errors
    /// When too many hosts have joined.
    pub(super) fn record(
        &mut self,
        name: &str,
        allowed: &[String],
        presented: Option<&String>,
        issued: Option<String>,
        now: u64,
    ) -> Result<(), String> {
        let is_same_host = |host: &JoinedHost| host.name == name && host.allowed == allowed;
        let at = match self.hosts.iter().position(is_same_host) {
            Some(at) => at,
            None if self.hosts.len() >= HOSTS_MAX => {
                return Err(format!("{HOSTS_MAX} hosts have joined already"));
            }
            None => {
                self.hosts.push(JoinedHost {
                    name: name.to_owned(),
                    allowed: allowed.to_vec(),
                    shown: Vec::new(),
                    seen: now,
                });
                self.hosts.len() - 1
            }
        };
        let host = &mut self.hosts[at];
        host.seen = now;
        host.shown.extend(issued);
        // Keep the certificate that the host uses now. The host may never have received the others.
        while host.shown.len() > FINGERPRINTS_MAX {
            let oldest = host.shown.iter().position(|shown| Some(shown) != presented);
            host.shown.remove(oldest.unwrap_or(0));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strings(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn host_can_renew_after_lost_responses() {
        let mut hosts = JoinedHosts::default();
        let (allowed, first) = (strings(&["n1"]), "first".to_owned());
        hosts
            .record("n1", &allowed, None, Some(first.clone()), 1)
            .expect("joined");
        for lost in 0..10 {
            assert!(
                hosts.find_by_fingerprint(&first).is_some(),
                "after {lost} lost responses"
            );
            hosts
                .record("n1", &allowed, Some(&first), Some(format!("lost {lost}")), 2)
                .expect("renewed");
        }
        assert_eq!(hosts.hosts[0].shown.len(), FINGERPRINTS_MAX);
        assert!(hosts.find_by_fingerprint(&"lost 9".to_owned()).is_some());
    }

    #[test]
    fn reusing_a_host_name_does_not_inherit_allowed_names() {
        let mut hosts = JoinedHosts::default();
        let mut join = |allowed: &[&str], issued: &str| {
            let issued = Some(issued.to_owned());
            hosts.record("n1", &strings(allowed), None, issued, 1).expect("joined");
        };
        join(&["n1", "10.0.0.1"], "right");
        join(&["x"], "wrong");
        join(&["n1", "10.0.0.1"], "right again");
        let allowed = |shown: &str| {
            let host = hosts.find_by_fingerprint(&shown.to_owned()).expect(shown);
            host.allowed.clone()
        };
        assert_eq!(allowed("wrong"), strings(&["x"]));
        assert_eq!(allowed("right"), strings(&["n1", "10.0.0.1"]));
        assert_eq!(allowed("right again"), strings(&["n1", "10.0.0.1"]));
    }
}
