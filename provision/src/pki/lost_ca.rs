//! What a host knows about a CA whose files it has lost. Absent files never mean that the operator wants a new CA.

use std::path::Path;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::client::can_renew;
use super::{APPLICATIONS_FILE, CaCopy, CertDir};
use crate::command::guard::{Consent, Loss};
use crate::config::{Cluster, Spec, TlsMode};
use crate::desired::PKI_UNIT;
use crate::host::has_data;
use crate::paths;

/// The newest CA that the cluster had at the time of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RecordedCa {
    pub(crate) fingerprint: String,
    /// In Unix seconds.
    pub(crate) time: u64,
}

/// Looks in the host's backups, which this module cannot import.
pub(crate) type ReadRecordedCa = fn(&Spec) -> Option<RecordedCa>;

/// The CA of a single host that has served clients with it, and no longer has its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct LostCa {
    /// `cluster.token`
    pub(crate) cluster: String,
    /// `tls.dir`
    pub(crate) dir: String,
    pub(crate) key: String,
    /// Whether `ca.crt` is left, beside which no new CA is created.
    pub(crate) has_bundle: bool,
}

impl LostCa {
    /// In a cluster, another host or the operator's machine may have the key, so `deploy` decides there.
    pub(crate) fn find(spec: &Spec, read_recorded: ReadRecordedCa) -> Option<LostCa> {
        let dir = CertDir::for_host(&spec.tls);
        if spec.tls.mode != TlsMode::ClusterCa || spec.cluster != Cluster::Single {
            return None;
        }
        if can_renew(&dir) && !dir.has_key_of_other_ca() {
            return None;
        }

        let has_bundle = dir.bundle_path().exists();
        if (!has_bundle && CaCopy::exists(spec)) || matches!(CaCopy::to_take(&dir, spec), Ok(Some(_))) {
            return None;
        }

        // A host that only now turns TLS on has neither the signer's unit nor such a backup. An image has no data.
        let has_had_ca = || Path::new(paths::UNIT_DIR).join(PKI_UNIT).exists() || read_recorded(spec).is_some();
        (has_bundle || (has_data(spec) && has_had_ca())).then(|| LostCa {
            cluster: spec.token.to_string(),
            dir: spec.tls.dir.to_string(),
            key: dir.authority_path("ca.key").display().to_string(),
            has_bundle,
        })
    }
}

/// Whether this host has a CA that a store has used, and not one that it has created for its first store. That one has its
/// certificate beside the key, unlike a key that was put back, and neither a list of applications nor a copy.
pub(crate) fn has_served_ca(spec: &Spec) -> bool {
    let dir = CertDir::for_host(&spec.tls);
    let is_unused = dir.authority_path("ca.crt").exists() && !dir.authority_path(APPLICATIONS_FILE).exists();
    (dir.has_authority() && !is_unused) || spec.data_dir.as_path().join(paths::CA_COPY_NAME).exists()
}

/// What a single host loses if it creates a CA in place of its former one.
pub(crate) fn new_ca_loss(spec: &Spec) -> Loss {
    Loss {
        consent: Consent::NewCa(spec.token.to_string()),
        text: format!(
            "this host lacks its CA. With a new one, all clients are locked out until they have new files. To keep the \
             CA, first put a copy of {} back",
            CertDir::for_host(&spec.tls).authority_path("ca.key").display()
        ),
    }
}

/// The loss, if issuing this host's missing certificates would replace its CA.
pub(crate) fn replacement_of_ca(spec: &Spec, read_recorded: ReadRecordedCa) -> Option<Loss> {
    let creates_ca = LostCa::find(spec, read_recorded).is_some_and(|lost| !lost.has_bundle);
    let mut loss = creates_ca.then(|| new_ca_loss(spec))?;
    if spec
        .backup
        .remote
        .as_ref()
        .is_some_and(|remote| !remote.encrypt_to.is_empty())
    {
        loss.text += ", or stop the server and run provision recover, which takes it from the bucket";
    }
    Some(loss)
}
