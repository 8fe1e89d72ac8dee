//! The directory with an application's certificate and settings. `provision` writes it, and
//! `provision pki renew-client` can keep a copy of it current.

use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::CertificateParams;
use serde::{Deserialize, Serialize};

use super::authority::PrivateKey;
use super::client::{Credential, exchange};
use super::client_env::client_env;
use super::protocol::{GrantedCertificates, LeafCsr, Purpose, SigningRequest};
use super::{
    CertificateAuthority, CertificateSpec, ClockReading, LeafCertificate, PkiError, TrustedCas, cert_dir,
    verify_key_pair,
};
use crate::client::TlsFiles;
use crate::clock;
use crate::command::{CommandError, Failure, Hint, shell_command};
use crate::config::{API_SERVER_CLIENT, HttpUrl, LeafRole, TimeSpan};
use crate::host::records::state_file;
use crate::host::{Ownership, file_error, ignore_in_git, parent_dir, replace_file};

const SETTINGS_FILE: &str = "holdfast-client.json";

/// The signer drops connections beyond its limit for an address, which then allows one each second.
const BUSY_TIMEOUT: Duration = Duration::from_secs(120);
const BUSY_PAUSE: Duration = Duration::from_secs(1);

/// Hosts of other releases read this, so a new key needs a default.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ApplicationSettings {
    pub(crate) name: String,
    /// Whether the files have kubeadm's names.
    pub(crate) kubernetes: bool,
    /// The client URLs of the members. Each of their hosts signs.
    pub(crate) endpoints: Vec<String>,
    pub(crate) signer_port: u16,
    /// The former endpoint whose signer has responded last. The present ones may be balancers without that port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) last_signer: Option<String>,
    /// The fraction of its validity after which the certificate is renewed.
    pub(crate) renew_at: f64,
}

pub(crate) struct ApplicationDir {
    path: PathBuf,
    pub(crate) settings: ApplicationSettings,
}

impl ApplicationDir {
    pub(crate) fn new(path: &Path, settings: ApplicationSettings) -> Result<ApplicationDir, PkiError> {
        let path = std::path::absolute(path).map_err(file_error("find", path.display()))?;
        Ok(ApplicationDir { path, settings })
    }

    pub(crate) fn open(path: &Path) -> Result<ApplicationDir, PkiError> {
        let settings = state_file::read(&path.join(SETTINGS_FILE))?.ok_or_else(|| PkiError::File {
            path: path.to_owned(),
            why: format!("it has no {SETTINGS_FILE}; copy all files that provision wrote for the client"),
        })?;
        ApplicationDir::new(path, settings)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    fn bundle_path(&self) -> PathBuf {
        self.path.join(if self.settings.kubernetes {
            "etcd/ca.crt"
        } else {
            "ca.crt"
        })
    }

    fn certificate_path(&self) -> PathBuf {
        let stem = if self.settings.kubernetes {
            API_SERVER_CLIENT
        } else {
            "client"
        };
        self.path.join(format!("{stem}.crt"))
    }

    fn key_path(&self) -> PathBuf {
        self.certificate_path().with_extension("key")
    }

    fn tls_files(&self) -> TlsFiles {
        TlsFiles {
            ca_file: self.bundle_path(),
            pair: Some((self.certificate_path(), self.key_path())),
        }
    }

    /// The certificate, if it matches the key.
    pub(crate) fn leaf(&self) -> Result<LeafCertificate, PkiError> {
        self.match_key(&read(&self.certificate_path())?)
    }

    fn match_key(&self, certificate: &str) -> Result<LeafCertificate, PkiError> {
        verify_key_pair(certificate, &read(&self.key_path())?)
            .and_then(|()| LeafCertificate::read(certificate))
            .map_err(|why| PkiError::file(self.certificate_path(), why))
    }

    pub(super) fn is_due(&self, leaf: &LeafCertificate, now: u64) -> bool {
        // A damaged bundle is replaced by the renewal, or reported by it.
        let trust = read(&self.bundle_path())
            .ok()
            .and_then(|pem| TrustedCas::read(&pem).ok());
        !trust.is_some_and(|trust| leaf.ends_with_ca(&trust))
            && super::due_at(leaf, None, self.settings.renew_at) <= now.cast_signed()
    }

    pub(crate) fn write_pair(&self, certificate: &str, key: &str) -> Result<(), PkiError> {
        create_dir(&self.path)?;

        // A renewal must not fail for a file that it does not need.
        if !state_file::may_exist(&self.key_path()) {
            ignore_in_git(&self.key_path())?;
        }
        write(&self.key_path(), key)?;
        write(&self.certificate_path(), certificate)
    }

    /// Writes the trusted CAs and the settings.
    pub(crate) fn write_settings(&self, bundle: &str) -> Result<(), PkiError> {
        write(&self.bundle_path(), bundle)?;
        let json = serde_json::to_string_pretty(&self.settings).expect("it can be serialized");
        write(&self.path.join(SETTINGS_FILE), &format!("{json}\n"))?;
        write(
            &self.path.join("client.env"),
            &client_env(&self.settings.endpoints, Some(&self.tls_files())),
        )?;
        if self.settings.kubernetes {
            write(
                &self.path.join("kubeadm-etcd.yaml"),
                &kubeadm_settings(&self.settings.endpoints),
            )?;
        }
        Ok(())
    }

    /// Gets the trusted CAs and the endpoints from the signing host, and with `renews` a certificate for the same key.
    /// Returns whether the certificate lasts as long as the CA, although the settings now have a validity.
    pub(super) fn update(&mut self, renews: bool, now: u64) -> Result<bool, PkiError> {
        if let Some(expiry) = certificates::describe_expiry(&self.certificate_path(), now) {
            return Err(PkiError::Refused(
                CommandError::failed(expiry)
                    .hint(Hint::run(
                        "to issue new files, run",
                        shell_command!["provision", "deploy", "FILE"],
                    ))
                    .hint(Hint::text(
                        "on a single host, run provision apply instead; then copy the client's new files here",
                    )),
            ));
        }
        let (granted, signer) = self.send(&SigningRequest {
            host: self.settings.name.clone(),
            leaves: Vec::from_iter(renews.then(|| self.csr()).transpose()?),
            peer_port: None,
            purpose: Purpose::Application,
            stage: None,
        })?;
        let certificate = match granted.leaves.into_iter().next() {
            Some(certificate) => certificate,
            None => read(&self.certificate_path())?,
        };
        let leaf = self.match_key(&certificate)?;
        let unusable = |why| PkiError::refused(format!("the response of the signing host is unusable: {why}"));
        let trust = TrustedCas::read(&granted.bundle).map_err(unusable)?;
        leaf.verify(LeafRole::Client, &trust, leaf.clamp_to_validity(now))
            .map_err(unusable)?;

        self.settings.last_signer = Some(signer.to_string()).filter(|signer| !granted.endpoints.contains(signer));
        self.settings.endpoints = granted.endpoints;
        self.write_settings(&granted.bundle)?;
        write(&self.certificate_path(), &certificate)?;
        Ok(granted.has_short_validity && leaf.ends_with_ca(&trust))
    }

    /// Gives the key a new certificate, on the host that has the CA. As with a signer, a certificate of another user or
    /// another CA gets none, because its key may have leaked.
    pub(super) fn renew_if_due(
        &self,
        authority: &CertificateAuthority,
        user: &str,
        validity: TimeSpan,
        clock: ClockReading,
    ) -> Result<(), PkiError> {
        let leaf = self.leaf()?;
        let issuer = TrustedCas::read(authority.pem()).map_err(PkiError::refused)?;
        let is_of_issuer = leaf
            .verify(LeafRole::Client, &issuer, leaf.clamp_to_validity(clock.now))
            .is_ok();
        if !self.is_due(&leaf, clock.latest()) || leaf.common_name != user || !is_of_issuer {
            return Ok(());
        }
        let request = CertificateSpec {
            role: LeafRole::Client,
            common_name: leaf.common_name,
            names: Vec::new(),
            validity,
        };
        write(
            &self.certificate_path(),
            &authority.sign(&request, &self.key()?.pair, clock)?,
        )
    }

    fn key(&self) -> Result<PrivateKey, PkiError> {
        PrivateKey::read(read(&self.key_path())?)
            .ok_or_else(|| PkiError::file(self.key_path(), "its type of key is not supported"))
    }

    fn csr(&self) -> Result<LeafCsr, PkiError> {
        let request = CertificateParams::default()
            .serialize_request(&self.key()?.pair)
            .and_then(|it| it.pem());
        Ok(LeafCsr {
            role: LeafRole::Client,
            names: Vec::new(),
            request: request.map_err(|error| PkiError::file(self.key_path(), error))?,
        })
    }

    /// Tries every host, because some may be down. Returns the response and its sender.
    fn send(&self, request: &SigningRequest) -> Result<(GrantedCertificates, HttpUrl), PkiError> {
        let config = self
            .tls_files()
            .client_config()
            .map_err(|error| PkiError::refused(error.to_string()))?;
        let urls = self.settings.endpoints.iter().chain(&self.settings.last_signer);
        let urls: Vec<HttpUrl> = urls.flat_map(|url| url.parse()).collect();

        let deadline = clock::now() + BUSY_TIMEOUT;
        loop {
            let (mut problems, mut is_busy) = (Vec::new(), false);
            for url in &urls {
                let signer = url.with_port(self.settings.signer_port);
                match exchange(&signer, config.clone(), request, Credential::Member) {
                    Ok(granted) => return Ok((granted, url.clone())),
                    Err(PkiError::SignerUnreachable {
                        signer,
                        cause,
                        has_hung_up,
                    }) => {
                        is_busy |= has_hung_up;
                        problems.push(format!("{signer}: {cause}"));
                    }
                    Err(error) => problems.push(error.with_advice()),
                }
            }

            if !is_busy || clock::now() >= deadline {
                return Err(PkiError::refused(format!(
                    "no host renews this certificate:\n{}\nIf the CA or all members were replaced, copy the client's new files here.",
                    problems.join("\n")
                )));
            }
            std::thread::sleep(BUSY_PAUSE);
        }
    }
}

fn kubeadm_settings(endpoints: &[String]) -> String {
    format!(
        "apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
etcd:
  external:
    endpoints: {}
    caFile: /etc/kubernetes/pki/etcd/ca.crt
    certFile: /etc/kubernetes/pki/{API_SERVER_CLIENT}.crt
    keyFile: /etc/kubernetes/pki/{API_SERVER_CLIENT}.key
",
        serde_json::json!(endpoints)
    )
}

fn read(path: &Path) -> Result<String, PkiError> {
    Ok(std::fs::read_to_string(path).map_err(file_error("read", path.display()))?)
}

fn create_dir(dir: &Path) -> Result<(), PkiError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    Ok(created.map_err(file_error("create", dir.display()))?)
}

/// Keeps the owner and mode of an existing file, by which the application can read it.
fn write(path: &Path, text: &str) -> Result<(), PkiError> {
    if cert_dir::read(path)?.as_deref() == Some(text) {
        return Ok(());
    }
    create_dir(parent_dir(path))?;
    let ownership = std::fs::metadata(path).map_or(Ownership::current_user(0o600), |old| Ownership {
        ids: Some((old.uid(), old.gid())),
        mode: old.mode() & 0o777,
    });
    Ok(replace_file(path, text.as_bytes(), ownership)?)
}
