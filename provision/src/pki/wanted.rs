//! The certificates that a plan has to create.

use super::{Folder, PkiError, Trust, Why, due, make_missing, request};
use crate::clock;
use crate::spec::{Cluster, LeafRole, Spec, TlsMode};

/// The certificates that a host lacks.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Wanted {
    pub(crate) spec: Box<Spec>,
    /// The host's name.
    pub(crate) host: String,
    /// No CA is known on this host yet, so one is created.
    pub(crate) founds: bool,
    pub(crate) roles: Vec<LeafRole>,
    /// Some keys were created before the service's account existed.
    pub(crate) settles: bool,
}

impl Wanted {
    /// Issues them.
    ///
    /// # Errors
    /// When no authority can sign them, or a file cannot be written.
    pub(crate) fn make(&self) -> Result<(), PkiError> {
        let folder = Folder::of_host(&self.spec.tls);
        make_missing(&folder, &self.spec, &self.host, clock::unix_seconds()).map(drop)
    }
}

/// The certificates that this host needs before its server can start; `None` if they are managed externally.
pub(crate) fn wanted(spec: &Spec, folder: &Folder, host: &str, now: u64) -> Option<Wanted> {
    if spec.tls.mode != TlsMode::ClusterCa || spec.cluster == Cluster::Unset {
        return None;
    }
    // A damaged bundle is reported when the step is executed.
    let trust = folder.trust().ok().flatten();
    let is_due = |role: &&LeafRole| is_wanted(folder, spec, **role, host, trust.as_ref(), now);
    let roles: Vec<LeafRole> = spec.tls.roles().iter().filter(is_due).copied().collect();
    let settles = folder.is_unsettled();
    if roles.is_empty() && !settles {
        return None;
    }
    Some(Wanted {
        spec: Box::new(spec.clone()),
        host: host.to_owned(),
        founds: trust.is_none() && !folder.has_authority(),
        roles,
        settles,
    })
}

fn is_wanted(
    folder: &Folder,
    spec: &Spec,
    role: LeafRole,
    host: &str,
    trust: Option<&Trust>,
    now: u64,
) -> bool {
    let Some(trust) = trust else { return true };
    due(folder, spec, &request(spec, role, host), trust, None, now)
        .is_some_and(|why: Why| why.is_broken())
}
