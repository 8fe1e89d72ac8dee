//! The directory beside the cluster's file in which the operator's machine keeps its secrets.
//!
//! ```text
//! cluster.secrets/
//!     ca.key        a copy of the CA, for the loss of all hosts
//!     cluster-id    to notice that the hosts are empty although a cluster was deployed
//!     client/       client.env, ca.crt, client.crt, client.key
//!     clients/NAME/ the files of each application
//!     hosts/NAME    from earlier releases: the ssh destination of each host, which the hosts now record
//! ```

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::client::TlsFiles;
use crate::clock;
use crate::config::{ClusterId, LeafRole, MemberName};
use crate::host::{HostError, Ownership, file_error, parent_dir, replace_file};
use crate::pki::{
    CertificateAuthority, CertificateError, LeafCertificate, TrustedCas, client_env, due_at, verify_key_pair,
};

const CA_KEY: &str = "ca.key";
const CLUSTER_ID: &str = "cluster-id";
const CLIENT_ENV: &str = "client/client.env";
const CLIENT_FILES: [&str; 3] = ["client/ca.crt", "client/client.crt", "client/client.key"];

#[derive(Clone, Debug)]
pub(crate) struct SecretsDir(PathBuf);

impl SecretsDir {
    pub(crate) fn beside(cluster_file: &Path) -> SecretsDir {
        SecretsDir(cluster_file.with_extension("secrets"))
    }

    pub(crate) fn ca_path(&self) -> PathBuf {
        self.0.join(CA_KEY)
    }

    pub(crate) fn client_env_path(&self) -> PathBuf {
        self.0.join(CLIENT_ENV)
    }

    pub(crate) fn ca(&self) -> Result<Option<CertificateAuthority>, HostError> {
        let parse =
            |text: String| CertificateAuthority::read(None, &text).map_err(|why| self.damaged(CA_KEY, why.to_string()));
        self.read(CA_KEY)?.map(parse).transpose()
    }

    /// Stores the CA. A different one that was stored before is kept under another name.
    pub(crate) fn save_ca(&self, ca: &CertificateAuthority) -> Result<(), HostError> {
        if let Some(old) = self.read(CA_KEY)? {
            self.write(&format!("{CA_KEY}.orig-{}", clock::unix_seconds()), &old)?;
        }
        self.write(CA_KEY, &ca.key_pem())
    }

    pub(crate) fn cluster_id(&self) -> Result<Option<ClusterId>, HostError> {
        let parse = |text: String| text.trim().parse().map_err(|why| self.damaged(CLUSTER_ID, why));
        self.read(CLUSTER_ID)?.map(parse).transpose()
    }

    pub(crate) fn save_cluster_id(&self, id: ClusterId) -> Result<(), HostError> {
        self.write(CLUSTER_ID, &format!("{id}\n"))
    }

    /// Whether this machine has ever had a certificate. A run without credentials writes only the variables.
    pub(crate) fn has_client(&self) -> bool {
        CLIENT_FILES.iter().any(|name| self.0.join(name).exists())
    }

    /// Whether the client's certificate is from `ca`, and is not due.
    pub(crate) fn has_current_client(&self, ca: &str, renew_at: f64) -> bool {
        let texts = CLIENT_FILES.map(|name| self.read(name).ok().flatten());
        let [Some(bundle), Some(certificate), Some(key)] = texts else {
            return false;
        };
        let now = clock::unix_seconds();
        let check = || {
            let (trust, leaf) = (
                TrustedCas::read(&bundle)?.only(ca),
                LeafCertificate::read(&certificate)?,
            );
            leaf.verify(LeafRole::Client, &trust, now)?;
            verify_key_pair(&certificate, &key)?;
            let is_due = due_at(&leaf, None, renew_at) <= now.cast_signed();
            Ok::<_, CertificateError>(!is_due)
        };
        check().unwrap_or(false)
    }

    /// Stores the trusted CAs, the certificate and the key.
    pub(crate) fn save_client(&self, texts: [&str; 3]) -> Result<(), HostError> {
        CLIENT_FILES
            .iter()
            .zip(texts)
            .try_for_each(|(name, text)| self.write(name, text))
    }

    pub(crate) fn save_client_bundle(&self, bundle: &str) -> Result<(), HostError> {
        self.write(CLIENT_FILES[0], bundle)
    }

    /// Stores the variables for `holdfast` and `etcdctl`.
    pub(crate) fn save_client_env(&self, endpoints: &[String], has_own_ca: bool) -> Result<(), HostError> {
        let dir = std::path::absolute(&self.0).map_err(file_error("find", self.0.display()))?;
        let [ca_file, certificate, key] = CLIENT_FILES.map(|name| dir.join(name));
        let tls = (has_own_ca && certificate.exists()).then_some(TlsFiles {
            ca_file,
            pair: Some((certificate, key)),
        });
        self.write(CLIENT_ENV, &client_env(endpoints, tls.as_ref()))
    }

    pub(crate) fn applications_path(&self) -> PathBuf {
        self.0.join("clients")
    }

    pub(crate) fn destination(&self, host: &MemberName) -> Result<Option<String>, HostError> {
        Ok(self.read(&format!("hosts/{host}"))?.map(|text| text.trim().to_owned()))
    }

    /// Creates the directory, so that a run which cannot store its secrets fails before it changes a host.
    pub(crate) fn create(&self) -> Result<(), HostError> {
        self.write(".gitignore", "*\n")
    }

    fn damaged(&self, name: &str, why: String) -> HostError {
        file_error("read", self.0.join(name).display())(std::io::Error::other(why))
    }

    fn read(&self, name: &str) -> Result<Option<String>, HostError> {
        let path = self.0.join(name);
        match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            result => result.map(Some).map_err(file_error("read", path.display())),
        }
    }

    /// Leaves a file with this content untouched.
    fn write(&self, name: &str, text: &str) -> Result<(), HostError> {
        if self.read(name)?.as_deref() == Some(text) {
            return Ok(());
        }
        let path = self.0.join(name);
        let dir = parent_dir(&path);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.map_err(file_error("create", dir.display()))?;
        replace_file(&path, text.as_bytes(), Ownership::current_user(0o600))
    }
}
