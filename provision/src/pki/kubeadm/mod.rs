//! Renews the four certificates that kubeadm made for etcd, with kubeadm's CA.
//!
//! kubeadm stops renewing these certificates once its configuration has an external etcd. They are renewed in kubeadm's
//! directory, because the API server reads one of them from that directory, and etcd needs the others after `adopt
//! --back`. The member uses copies in `tls.dir`.

#[cfg(test)]
mod tests;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::CertificateError;
use super::authority::PrivateKey;
use super::{
    CertDir, CertificateAuthority, CertificateSpec, LeafCertificate, PkiError, RenewalReason, TrustedCas,
    verify_key_pair,
};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{API_SERVER_CLIENT, LeafRole, Tls};
use crate::host::{Ownership, file_error, replace_file};

/// The certificates that are copied for the member, as paths relative to kubeadm's directory, without the extension.
const MEMBER_CERTIFICATES: [(&str, LeafRole); 3] = [
    ("etcd/server", LeafRole::Server),
    ("etcd/peer", LeafRole::Peer),
    ("etcd/healthcheck-client", LeafRole::Client),
];
const CA_CERTIFICATE: &str = "etcd/ca.crt";
const CA_KEY: &str = "etcd/ca.key";

/// The result of [`renew`]. A certificate that fails does not keep the others from being renewed.
#[derive(Debug, Default)]
pub(crate) struct RenewalOutcome {
    /// The files that were replaced, each with a description of the change.
    pub(crate) changed: Vec<(PathBuf, String)>,
    pub(crate) errors: Vec<PkiError>,
}

/// Renews the certificates in kubeadm's `dir` that are due, or every certificate if `all` is set, and updates the
/// copies in `cert_dir`. A copy is also updated if somebody else has replaced its original.
pub(crate) fn renew(dir: &Path, cert_dir: &CertDir, tls: &Tls, all: bool, now: u64) -> RenewalOutcome {
    let mut renewal = RenewalOutcome::default();
    let of_api_server = (API_SERVER_CLIENT, LeafRole::Client);
    for (name, role) in MEMBER_CERTIFICATES.into_iter().chain([of_api_server]) {
        let renewed = CertificatePair::read(dir, name, role).and_then(|pair| {
            let due = RenewalReason::for_age(&pair.leaf, tls, now);
            let Some(why) = due.or(all.then_some(RenewalReason::Requested)) else {
                return Ok(None);
            };
            let leaf = pair.renew(dir, tls, now)?;
            let until = timespec::format_utc(u64::try_from(leaf.not_after).unwrap_or(0));
            Ok(Some((pair.path, format!("is valid until {until} ({why})"))))
        });
        match renewed {
            Ok(changed) => renewal.changed.extend(changed),
            Err(error) => renewal.errors.push(error),
        }
    }
    if let Err(error) = update_copies(dir, cert_dir, now, &mut renewal.changed) {
        renewal.errors.push(error);
    }
    renewal
}

/// Updates the member's copies of the certificates. Nothing is copied unless all three pairs are valid for kubeadm's
/// CA, because the present copies may still work.
fn update_copies(
    dir: &Path,
    cert_dir: &CertDir,
    now: u64,
    changed: &mut Vec<(PathBuf, String)>,
) -> Result<(), PkiError> {
    let bundle_path = dir.join(CA_CERTIFICATE);
    let bundle = read(&bundle_path)?;
    let trust = TrustedCas::read(&bundle).map_err(invalid(&bundle_path))?;
    let mut pairs = Vec::new();
    for (name, role) in MEMBER_CERTIFICATES {
        let pair = CertificatePair::read(dir, name, role)?;
        let verified = pair.leaf.verify(role, &trust, now);
        verified.map_err(invalid(&pair.path))?;
        pairs.push(pair);
    }
    let contains = |path: &Path, text: &str| read(path).is_ok_and(|existing| existing == text);
    let copied = |from: &Path| format!("is a copy of {} again", from.display());
    if !contains(&cert_dir.bundle_path(), &bundle) {
        cert_dir.write_bundle(&bundle)?;
        changed.push((cert_dir.bundle_path(), copied(&bundle_path)));
    }
    for pair in pairs {
        let copy = cert_dir.certificate_path(pair.role);
        if !contains(&copy, &pair.certificate) || !contains(&cert_dir.key_path(pair.role), &pair.key) {
            cert_dir.write_pair(pair.role, &pair.certificate, &pair.key, |_| Ok(()))?;
            changed.push((copy, copied(&pair.path)));
        }
    }
    Ok(())
}

/// One of kubeadm's certificates, with its key.
struct CertificatePair {
    /// Path of the certificate.
    path: PathBuf,
    role: LeafRole,
    certificate: String,
    key: String,
    leaf: LeafCertificate,
}

impl CertificatePair {
    fn read(dir: &Path, name: &str, role: LeafRole) -> Result<CertificatePair, PkiError> {
        let path = dir.join(format!("{name}.crt"));
        let (certificate, key) = (read(&path)?, read(&path.with_extension("key"))?);
        let leaf = verify_key_pair(&certificate, &key).and_then(|()| LeafCertificate::read(&certificate));
        Ok(CertificatePair {
            leaf: leaf.map_err(invalid(&path))?,
            path,
            role,
            certificate,
            key,
        })
    }

    /// Replaces the certificate with a new certificate for the same key, common name and names. The key is kept so that
    /// a reader always gets a matching pair: the API server reads both files for each new connection.
    fn renew(&self, dir: &Path, tls: &Tls, now: u64) -> Result<LeafCertificate, PkiError> {
        let clock = super::read_clock(&CertDir::for_host(tls), tls, now);
        let (bundle, ca_key) = (read(&dir.join(CA_CERTIFICATE))?, dir.join(CA_KEY));
        if !ca_key.exists() {
            return Err(PkiError::Refused(
                CommandError::failed(format!(
                    "{}: it cannot be renewed without {}",
                    self.path.display(),
                    ca_key.display()
                ))
                .hint(Hint::run(
                    "replace it with a certificate from your CA, then run",
                    shell_command!["provision", "pki", "renew"],
                )),
            ));
        }
        let authority = CertificateAuthority::read(Some(&bundle), &read(&ca_key)?).map_err(invalid(&ca_key))?;
        let key = PrivateKey::read(self.key.clone())
            .ok_or_else(|| invalid(&self.path)("its type of key is not supported".to_owned()))?;
        let request = CertificateSpec {
            role: self.role,
            common_name: self.leaf.common_name.clone(),
            names: self.leaf.names.clone(),
            validity: tls.validity,
        };
        let certificate = authority.sign(&request, &key.pair, clock)?;
        let verified = || {
            verify_key_pair(&certificate, &self.key)?;
            let leaf = LeafCertificate::read(&certificate)?;
            leaf.verify(self.role, &TrustedCas::read(&bundle)?, now)?;
            Ok::<_, CertificateError>(leaf)
        };
        let leaf = verified().map_err(|why| invalid(&self.path)(format!("its renewal is invalid: {why}")))?;
        let old = std::fs::metadata(&self.path).map_err(file_error("access", self.path.display()))?;
        let ownership = Ownership {
            ids: Some((old.uid(), old.gid())),
            mode: old.mode() & 0o777,
        };
        replace_file(&self.path, certificate.as_bytes(), ownership)?;
        Ok(leaf)
    }
}

/// Reads one of kubeadm's certificates.
pub(super) fn read_leaf(path: &Path) -> Result<LeafCertificate, PkiError> {
    LeafCertificate::read(&read(path)?).map_err(invalid(path))
}

fn read(path: &Path) -> Result<String, PkiError> {
    Ok(std::fs::read_to_string(path).map_err(file_error("read", path.display()))?)
}

fn invalid<E: std::fmt::Display>(path: &Path) -> impl FnOnce(E) -> PkiError {
    let path = path.to_owned();
    |why| PkiError::file(path, why)
}
