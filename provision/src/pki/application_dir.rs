//! The directory with an application's certificate and settings. `provision` writes it, and
//! `provision pki renew-client` keeps a copy of it current.

use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use provision_base::text::shell_quote;
use rcgen::CertificateParams;
use serde::{Deserialize, Serialize};

use super::authority::PrivateKey;
use super::client::{Credential, exchange};
use super::protocol::{GrantedCertificates, LeafCsr, Purpose, SigningRequest};
use super::{
    CertificateAuthority, CertificateSpec, ClockReading, LeafCertificate, PkiError, TrustedCas, cert_dir,
    verify_key_pair,
};
use crate::client::{MEMBER_TIMEOUT, MemberAddress, MemberClient, TlsFiles, parallel_map};
use crate::command::{CommandError, Failure, Hint, shell_command};
use crate::config::{API_SERVER_CLIENT, HttpUrl, LeafRole, TimeSpan};
use crate::host::records::state_file;
use crate::host::{Ownership, file_error, ignore_in_git, parent_dir, replace_file};

const SETTINGS_FILE: &str = "holdfast-client.json";

/// Sets `holdfast_dir` to the absolute directory of the sourced `client.env`. If the text was evaluated or piped, it sets
/// a path that has no files. POSIX has no variable for a sourced file, but dash and BusyBox keep the file open.
const FIND_OWN_DIR: &str = r#"
# The certificates beside this file are used, or else those in the directory for which it was written.
if [ -n "${BASH_VERSION-}" ]; then
    holdfast_dir=${BASH_SOURCE-}
elif [ -n "${ZSH_VERSION-}" ]; then
    eval 'holdfast_dir=${(%):-%x}'
else
    read -r holdfast_dir 2>/dev/null </proc/self/stat || holdfast_dir=
    holdfast_dir=$(readlink "/proc/${holdfast_dir%% *}"/fd/* 2>/dev/null | sed -n '/\/client\.env$/h; $ { g; p; }') || :
fi
case $holdfast_dir in
/client.env | /*/client.env) holdfast_dir=${holdfast_dir%/*} ;;
*/client.env) holdfast_dir=$PWD/${holdfast_dir%/*} ;;
client.env) holdfast_dir=$PWD ;;
*) holdfast_dir=/dev/null ;;
esac
"#;

/// Hosts of other releases read this, so a new key needs a default.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ApplicationSettings {
    pub(crate) name: String,
    /// Whether the files have kubeadm's names.
    pub(crate) kubernetes: bool,
    /// The client URLs of the members. Each of their hosts signs.
    pub(crate) endpoints: Vec<String>,
    pub(crate) signer_port: u16,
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
        super::due_at(leaf, None, self.settings.renew_at) <= now.cast_signed()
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
    pub(super) fn update(&mut self, renews: bool, now: u64) -> Result<(), PkiError> {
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
        let granted = self.send(&SigningRequest {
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
        TrustedCas::read(&granted.bundle)
            .and_then(|trust| leaf.verify(LeafRole::Client, &trust, leaf.clamp_to_validity(now)))
            .map_err(|why| PkiError::refused(format!("the response of the signing host is unusable: {why}")))?;
        self.settings.endpoints = granted.endpoints;
        self.write_settings(&granted.bundle)?;
        write(&self.certificate_path(), &certificate)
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

    /// Shows the certificate to the members. They would otherwise report the one of a long-lived connection.
    pub(super) fn connect_to_members(&self) {
        parallel_map(self.urls().collect::<Vec<_>>(), |url| {
            let address = MemberAddress::at(url, Some(self.tls_files()));
            // Only the handshake matters, and a member that is down has no old connection.
            let _ = MemberClient::connect_for_probe(&address, MEMBER_TIMEOUT).and_then(|mut client| client.status());
        });
    }

    fn urls(&self) -> impl Iterator<Item = HttpUrl> {
        self.settings.endpoints.iter().flat_map(|url| url.parse())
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

    /// Tries every host, because some may be down.
    fn send(&self, request: &SigningRequest) -> Result<GrantedCertificates, PkiError> {
        let config = self
            .tls_files()
            .client_config()
            .map_err(|error| PkiError::refused(error.to_string()))?;
        let mut problems = vec!["no host renews this certificate:".to_owned()];
        for url in self.urls() {
            match exchange(
                &url.with_port(self.settings.signer_port),
                config.clone(),
                request,
                Credential::Member,
            ) {
                Ok(granted) => return Ok(granted),
                Err(PkiError::SignerUnreachable { signer, cause }) => problems.push(format!("{signer}: {cause}")),
                Err(error) => problems.push(error.with_advice()),
            }
        }
        problems.push("If the CA was replaced, copy the client's new files here.".to_owned());
        Err(PkiError::refused(problems.join("\n")))
    }
}

/// The variables for `holdfast` and `etcdctl`, as a shell script for the directory of the certificate. A copy of that
/// directory uses its own files.
pub(crate) fn client_env(endpoints: &[String], tls: Option<&TlsFiles>) -> String {
    let mut text = "# Written by provision, for holdfast and etcdctl.\n".to_owned();
    text += &format!("export ETCDCTL_ENDPOINTS={}\n", shell_quote(&endpoints.join(",")));
    let Some(TlsFiles {
        ca_file,
        pair: Some((certificate, key)),
    }) = tls
    else {
        return text;
    };

    let dir = parent_dir(certificate);
    let quote = |path: &Path| shell_quote(&path.to_string_lossy());
    let in_dir = |path: &Path| {
        let relative = path.strip_prefix(dir);
        relative.map_or_else(|_| quote(path), |name| format!("\"$holdfast_dir\"/{}", quote(name)))
    };
    text += FIND_OWN_DIR;
    text += &format!("[ -e {} ] || holdfast_dir={}\n\n", in_dir(certificate), quote(dir));
    for (name, path) in [("CACERT", ca_file), ("CERT", certificate), ("KEY", key)] {
        text += &format!("export ETCDCTL_{name}={}\n", in_dir(path));
    }
    text + "unset holdfast_dir\n"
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

#[cfg(test)]
mod tests {
    use provision_base::subprocess::Subprocess;

    use super::*;

    /// Writes the directory `first`, and copies it to `it's a/copy`. Each way to read `client.env` must give the files of
    /// one of them, also after a change of the working directory.
    fn check_shell(shell: &str) {
        let root = tempfile::tempdir().expect("temporary directory");
        let root = root.path().canonicalize().expect("it exists");
        let (first, copy) = (root.join("first"), root.join("it's a/copy"));
        let settings = ApplicationSettings {
            name: "k8s".to_owned(),
            kubernetes: true,
            endpoints: vec!["https://[fd00::1]:2379".to_owned()],
            signer_port: 1,
            renew_at: 0.5,
        };
        let dir = ApplicationDir::new(&first, settings).expect("a path");
        dir.write_settings("bundle").expect("written");
        dir.write_pair("certificate", "key").expect("written");
        assert_eq!(
            read(&first.join(".gitignore")).expect("a file"),
            "/apiserver-etcd-client.key\n"
        );
        let prepare = r#"mkdir "it's a" alone && cp -r first "it's a/copy" && cp first/client.env alone"#;
        Subprocess::new("sh")
            .args(["-c", prepare])
            .dir(&root)
            .run()
            .expect("copied");

        for (read, expected) in [
            (". first/client.env", &first),
            (r#". "it's a/copy/client.env""#, &copy),
            (r#". "$PWD/it's a/copy/client.env""#, &copy),
            ("cd it*/copy; . ./client.env", &copy),
            ("cd first; load() { . ../it*/copy/client.env; }; load", &copy),
            (". alone/client.env", &first),
            (r#"cd it*/copy; eval "$(cat client.env)""#, &first),
        ] {
            // The subshell has another process ID than `$$`.
            let script = format!("set -eu; ({read}; cd /; printenv ETCDCTL_ENDPOINTS ETCDCTL_CACERT ETCDCTL_KEY; :)");
            let output = Subprocess::new(shell).args(["-c", &script]).dir(&root).run();
            let printed = output.expect(read).text();
            let (endpoints, paths) = printed.split_once('\n').expect(read);
            assert_eq!(endpoints, "https://[fd00::1]:2379");

            let paths = Vec::from_iter(
                paths
                    .lines()
                    .map(|path| Path::new("/").join(path).canonicalize().expect(read)),
            );
            let files = ["etcd/ca.crt", "apiserver-etcd-client.key"].map(|name| expected.join(name));
            assert_eq!(paths, files, "{shell}: {read}");
        }
    }

    #[test]
    fn copy_of_the_directory_uses_its_own_files() {
        check_shell("sh");
    }

    #[test]
    #[ignore = "needs bash, dash and zsh"]
    fn client_env_works_in_each_shell() {
        prerequisites::require!("bash", "dash", "zsh");
        for shell in ["bash", "dash", "zsh"] {
            check_shell(shell);
        }
    }
}
