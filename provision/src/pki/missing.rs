//! The certificates that a plan has to create.

use std::path::PathBuf;

use super::{CaCopy, CertDir, PkiError, issue_missing, renewal_reason};
use crate::clock;
use crate::config::{Cluster, LeafRole, Spec, TlsMode};

/// The certificates that a host lacks.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct MissingCertificates {
    pub(crate) spec: Box<Spec>,
    /// The host's name.
    pub(crate) host: String,
    /// Whether a CA must be created, because this host does not know a CA yet.
    pub(crate) creates_ca: bool,
    /// Whether the host has lost the CA's key, and its data directory has it.
    pub(crate) takes_key: bool,
    pub(crate) roles: Vec<LeafRole>,
    /// The paths whose group or mode keeps the service out.
    pub(crate) inaccessible: Vec<PathBuf>,
}

impl MissingCertificates {
    /// Issues the missing certificates.
    ///
    /// # Errors
    /// When no CA can sign them, or a file cannot be written.
    pub(crate) fn issue(&self) -> Result<(), PkiError> {
        let dir = CertDir::for_host(&self.spec.tls);
        issue_missing(&dir, &self.spec, &self.host, clock::unix_seconds()).map(drop)
    }
}

/// The certificates that this host needs before its server can start; `None` if they are managed externally.
pub(crate) fn missing_certificates(spec: &Spec, dir: &CertDir, host: &str, now: u64) -> Option<MissingCertificates> {
    if spec.tls.mode != TlsMode::ClusterCa || spec.cluster == Cluster::Unset {
        return None;
    }
    // An error is ignored while planning, because a damaged bundle is reported when the step is executed.
    let trust = dir.trust().ok().flatten();
    let is_due = |role: &&LeafRole| {
        trust.is_none() || renewal_reason(dir, spec, **role, host, None, now.into()).is_some_and(|why| why.is_broken())
    };
    let roles: Vec<LeafRole> = spec.tls.roles().iter().filter(is_due).copied().collect();
    let inaccessible = dir.inaccessible();
    let takes_key = trust.is_some() && matches!(CaCopy::to_take(dir, spec), Ok(Some(_)));
    if roles.is_empty() && inaccessible.is_empty() && !takes_key {
        return None;
    }
    Some(MissingCertificates {
        spec: Box::new(spec.clone()),
        host: host.to_owned(),
        creates_ca: trust.is_none() && !dir.has_authority() && !CaCopy::exists(spec),
        takes_key,
        roles,
        inaccessible,
    })
}
