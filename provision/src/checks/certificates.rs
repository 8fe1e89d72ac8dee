//! The state of this host's certificates as its server sees it.

use std::io::ErrorKind;
use std::path::PathBuf;

use crate::checks::measure_error::MeasureError;
use crate::clock;
use crate::config::{LeafRole, Spec};
use crate::host::service_can_read;
use crate::pki::{self, CertDir, CertificateStatus};

/// The contents of the certificate directory.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Certificates {
    /// One row for each expected file.
    pub(crate) rows: Vec<CertificateStatus>,
    /// Existing files that the service has no permission to read.
    pub(crate) unreadable: Vec<PathBuf>,
}

/// Reads `tls.dir`.
///
/// # Errors
/// When the caller has no permission to read the directory.
pub(super) fn certificates(spec: &Spec) -> Result<Certificates, MeasureError> {
    let dir = CertDir::for_host(&spec.tls);
    if let Err(error) = std::fs::read_dir(dir.path())
        && error.kind() == ErrorKind::PermissionDenied
    {
        return Err(MeasureError::NoPermission {
            dir: dir.path().to_owned(),
        });
    }
    // The scraper's key pair is left out: it is copied to the monitoring host.
    let roles = [LeafRole::Server, LeafRole::Peer, LeafRole::Client];
    let files = roles
        .map(|role| [dir.certificate_path(role), dir.key_path(role)])
        .into_iter()
        .flatten()
        .chain([dir.bundle_path()]);
    // If the service cannot enter the directory, its files are not reported as unreadable, because the plan corrects
    // the directory's owner.
    let can_enter = service_can_read(dir.path()) != Some(false);
    Ok(Certificates {
        rows: pki::certificate_statuses(&dir, spec, &pki::host_name(), clock::unix_seconds()),
        unreadable: files
            .filter(|path| can_enter && path.exists() && service_can_read(path) == Some(false))
            .collect(),
    })
}
