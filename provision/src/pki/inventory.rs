//! A summary of a host's certificates without secrets, from which `provision deploy` tells which hosts need new ones.

use serde::{Deserialize, Serialize};

use super::client::SignerRecord;
use super::hosts::JoinedHosts;
use super::{
    Applications, CaStage, CertDir, CertificateAuthority, PkiError, RecordedCa, Rotation, cert_dir,
    missing_certificates, names,
};
use crate::command::shell_command;
use crate::config::{Cluster, LeafRole, Spec, TlsMode};
use crate::host::records::deployed;

/// Certificates are identified by their SHA-256.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PkiInventory {
    /// The trusted CAs.
    pub(crate) trusted: Vec<String>,
    /// The CA whose key is on this host.
    pub(crate) authority: Option<String>,
    /// When that CA was created, in Unix seconds.
    pub(crate) authority_created: Option<u64>,
    /// The peer certificates with which hosts without the key can renew here.
    pub(crate) renewable: Vec<String>,
    pub(crate) peer: Option<String>,
    /// Where this host renews its certificates if it lacks the key, as `HOST:PORT`.
    pub(crate) signer: Option<String>,
    /// Whether a certificate is missing or unusable.
    pub(crate) is_incomplete: bool,
    /// The names that the host's certificates must contain.
    pub(crate) names: Vec<String>,
    /// The text of `ca.crt`.
    pub(crate) bundle: String,
    pub(crate) rotation: Option<Rotation>,
    pub(crate) applications: Applications,
    /// On a host that trusts no CA: the one that its newest backup records.
    pub(crate) recorded: Option<RecordedCa>,
}

/// The fingerprint of the newest CA that this host trusts, if the cluster has its own. A rotation adds its CA at the
/// start of the bundle.
pub(crate) fn newest_ca(spec: &Spec) -> Option<String> {
    trusted_cas(spec).into_iter().next()
}

/// The fingerprints of the cluster's own CAs that this host trusts, the newest first.
pub(crate) fn trusted_cas(spec: &Spec) -> Vec<String> {
    match CertDir::for_host(&spec.tls).trust() {
        Ok(Some(trust)) if spec.tls.mode == TlsMode::ClusterCa => trust.fingerprints(),
        _ => Vec::new(),
    }
}

impl PkiInventory {
    /// `None` without the CA's key.
    pub(crate) fn stage(&self) -> Option<CaStage> {
        Some(CaStage {
            ca: self.authority.clone()?,
            trusts_others: self.trusted.len() > 1,
            rotation: self.rotation.clone(),
        })
    }

    /// Whether this host has the copy of the CA that `source` would give it.
    pub(crate) fn has_authority_of(&self, source: &PkiInventory) -> bool {
        let shared = |inventory: &PkiInventory| inventory.rotation.clone().and_then(Rotation::for_followers);
        self.authority == source.authority && self.trusted == source.trusted && shared(self) == shared(source)
    }

    /// A warning if a rotation is unfinished, or was lost with the hosts that knew of it.
    pub(crate) fn rotation_warning(&self) -> Option<String> {
        const LOST: &str = "the members trust several CAs, but no replacement is in progress. If one was lost with its host, old keys still work; repeat it";
        match &self.rotation {
            Some(rotation) => Some(rotation.to_string()),
            None => (self.authority.is_some() && self.trusted.len() > 1).then(|| {
                let rotate = shell_command!["provision", "pki", "rotate-ca", "--cluster", deployed::file_argument()];
                format!("{LOST}: {rotate}")
            }),
        }
    }

    /// Compares the files of the host named `host` with `spec`. Empty unless the cluster has its own CA.
    pub(crate) fn read(spec: &Spec, host: &str, now: u64) -> Result<PkiInventory, PkiError> {
        if spec.tls.mode != TlsMode::ClusterCa {
            return Ok(PkiInventory::default());
        }
        let dir = CertDir::for_host(&spec.tls);
        let authority = if spec.cluster == Cluster::Single {
            dir.has_authority().then(|| dir.authority()).transpose()?
        } else {
            // A deployment replaces a damaged key with that of another member, and refuses if none has one.
            dir.authority().ok()
        };
        let joined = JoinedHosts::read(&dir)?.hosts.into_iter();
        let mut names: Vec<String> = LeafRole::ALL
            .into_iter()
            .flat_map(|role| names(spec, role, host))
            .collect();
        names.sort();
        names.dedup();
        // A damaged certificate counts as missing, and is replaced.
        let peer = dir.leaf(LeafRole::Peer).ok().flatten();
        let trusted = dir.trust()?.map(|it| it.fingerprints()).unwrap_or_default();
        Ok(PkiInventory {
            recorded: None,
            trusted,
            authority_created: authority.as_ref().map(CertificateAuthority::created),
            authority: authority.map(|authority| authority.fingerprint()),
            renewable: joined.flat_map(|host| host.shown).collect(),
            peer: peer.map(|peer| peer.fingerprint()),
            signer: SignerRecord::read(&dir)?.map(|signer| signer.to_string()),
            is_incomplete: missing_certificates(spec, &dir, host, now).is_some_and(|missing| !missing.roles.is_empty()),
            names,
            bundle: cert_dir::read(&dir.bundle_path())?.unwrap_or_default(),
            rotation: Rotation::read(&dir)?,
            applications: Applications::read(&dir)?,
        })
    }
}
