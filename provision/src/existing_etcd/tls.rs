//! etcd's certificates: those that provision can log in with, and those that the new member needs.

use std::path::{Path, PathBuf};

use super::{Settings, TomlBuilder, list, path_text, text};
use crate::client::{PeerMember, TlsFiles};
use crate::command::{CommandError, Hint};
use crate::config::{API_SERVER_CLIENT, CLIENT_HTTP_URLS, LeafRole};
use crate::host::parent_dir;
use crate::pki::{LeafCertificate, TrustedCas, cert_dir};
use crate::{clock, paths};

/// The file name of the peer CA, used if it differs from the client CA.
const PEER_CA: &str = "peer-ca.crt";
/// Likewise for the CA of the server's certificate.
pub(crate) const SERVER_CA: &str = "server-ca.crt";
/// Where Debian and Red Hat keep single certificates of trusted CAs.
const SYSTEM_CA_DIRS: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/ca-trust/source/anchors"];

/// A certificate or key file, and its new name in `tls.dir`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FileToCopy {
    pub(crate) from: PathBuf,
    pub(crate) name: String,
}

fn is_secure(url: &str) -> bool {
    url.starts_with("https://")
}

fn pair_in(dir: &Path, name: &str) -> (PathBuf, PathBuf) {
    (dir.join(format!("{name}.crt")), dir.join(format!("{name}.key")))
}

impl Settings {
    fn has_https(&self, flags: &[&str]) -> bool {
        flags
            .iter()
            .flat_map(|flag| self.urls(flag, ""))
            .any(|url| is_secure(&url))
    }

    fn has_client_tls(&self) -> bool {
        self.has_https(&["listen-client-urls", CLIENT_HTTP_URLS, "listen-metrics-urls"])
    }

    fn has_peer_tls(&self) -> bool {
        self.has_https(&["listen-peer-urls", "initial-advertise-peer-urls", "initial-cluster"])
    }

    /// The TLS files with which provision may be able to log in, the most likely ones first; empty without TLS.
    ///
    /// # Errors
    /// When other programs cannot use this etcd's certificates.
    pub(crate) fn logins(&self) -> Result<Vec<TlsFiles>, CommandError> {
        for (prefix, is_used) in [("", self.has_client_tls()), ("peer-", self.has_peer_tls())] {
            if is_used && self.pair(prefix).is_none() && self.is_on(&format!("{prefix}auto-tls")) {
                return Err(CommandError::usage(format!(
                    "with --{prefix}auto-tls it generates certificates that no other program can verify"
                ))
                .hint(Hint::text(format!(
                    "give it --{prefix}cert-file, --{prefix}key-file and --{prefix}trusted-ca-file instead"
                ))));
            }
        }
        let is_used = self.has_client_tls() || self.has_peer_tls() || self.has_https(&["advertise-client-urls"]);
        let Some(first) = self.pair("").or_else(|| self.pair("peer-")).filter(|_| is_used) else {
            return Ok(Vec::new());
        };
        let Some(ca_file) = self.ca_file() else {
            let cause = "it has neither --trusted-ca-file nor --peer-trusted-ca-file, so provision cannot verify its \
                         certificate";
            let advice = "set --peer-trusted-ca-file to the CA of that certificate, which changes nothing for clients";
            return Err(CommandError::usage(cause).hint(Hint::text(advice)));
        };
        if self.has_client_tls() && self.is_on("client-cert-auth") && self.get("trusted-ca-file").is_none() {
            return Err(
                CommandError::usage("with --client-cert-auth it trusts all CAs of the system")
                    .hint(Hint::text("set --trusted-ca-file to the CA of its clients")),
            );
        }
        let dir = first.0.parent().unwrap_or(Path::new("/"));
        // The operator's certificate, and the one that kubeadm creates for health checks.
        let provided = [
            pair_in(Path::new(paths::PKI_DIR), "client"),
            pair_in(dir, "healthcheck-client"),
        ];
        let mut pairs: Vec<_> = provided.into_iter().filter(|pair| pair.0.exists()).collect();
        let mut own = [self.pair("peer-"), self.pair("")];
        if self.peer_ca_file().is_some() {
            own.reverse();
        }
        pairs.extend(own.into_iter().chain([self.pair("peer-client-")]).flatten());
        pairs.dedup();
        let ca_file = self.server_ca_file().unwrap_or(ca_file);
        let files = |pair| TlsFiles {
            ca_file: ca_file.clone(),
            pair: Some(pair),
        };
        Ok(pairs.into_iter().map(files).collect())
    }

    fn pair(&self, prefix: &str) -> Option<(PathBuf, PathBuf)> {
        let certificate = self.path(&format!("{prefix}cert-file"))?;
        Some((certificate, self.path(&format!("{prefix}key-file"))?))
    }

    fn ca_file(&self) -> Option<PathBuf> {
        let peer = || self.path("peer-trusted-ca-file");
        self.path("trusted-ca-file").or_else(peer)
    }

    /// The peer CA file, if it differs from the client CA file.
    fn peer_ca_file(&self) -> Option<PathBuf> {
        let peer = self.path("peer-trusted-ca-file");
        peer.filter(|path| Some(path) != self.ca_file().as_ref())
    }

    /// A file that verifies the server's certificate, if the client CA does not. etcd has no flag for it, so it is searched
    /// near etcd's other files. Only provision and the tools read it, so it admits no client.
    fn server_ca_file(&self) -> Option<PathBuf> {
        let (certificate, _) = self.pair("").or_else(|| self.pair("peer-"))?;
        let leaf = LeafCertificate::read(&std::fs::read_to_string(&certificate).ok()?).ok()?;
        let verifies = |path: &PathBuf| {
            // A file with a key must not be copied as a public one.
            let pem = cert_dir::read(path)
                .ok()
                .flatten()
                .filter(|pem| !pem.contains("PRIVATE KEY"));
            let trust = pem.and_then(|pem| TrustedCas::read(&pem).ok());
            let time = leaf.clamp_to_validity(clock::unix_seconds());
            trust.is_some_and(|trust| leaf.verify(LeafRole::Server, &trust, time).is_ok())
        };
        let client_ca = self.ca_file()?;
        if verifies(&client_ca) {
            return None;
        }

        let dirs = [&certificate, &client_ca].map(|file| parent_dir(file));
        let entries = dirs
            .into_iter()
            .chain(SYSTEM_CA_DIRS.map(Path::new))
            .flat_map(std::fs::read_dir);
        let mut found = Vec::from_iter(entries.flatten().flatten().map(|entry| entry.path()));

        // The certificate itself would verify neither its successor nor another member, and
        // a large bundle has CAs that are not needed.
        let is_copy = |path: &Path| {
            let first = cert_dir::read(path)
                .ok()
                .flatten()
                .and_then(|pem| LeafCertificate::read(&pem).ok());
            first.is_some_and(|first| first.fingerprint() == leaf.fingerprint())
        };
        found.retain(|path| path.is_file() && (leaf.is_self_issued() || !is_copy(path)));
        found.sort_by_cached_key(|path| (path.metadata().map_or(0, |it| it.len()), path.clone()));
        let named = [Some(Path::new(paths::PKI_DIR).join(SERVER_CA)), self.peer_ca_file()];
        named.into_iter().flatten().chain(found).find(verifies)
    }

    /// kubeadm's certificate directory, if this is the etcd of a control plane host and uses the files there.
    fn kubeadm_dir(&self) -> Option<PathBuf> {
        let dir = self.ca_file()?.parent()?.parent()?.to_owned();
        let etcd = dir.join("etcd");
        let is_kubeadms = self.ca_file()? == etcd.join("ca.crt")
            && self.peer_ca_file().is_none()
            && self.pair("") == Some(pair_in(&etcd, "server"))
            && self.pair("peer-") == Some(pair_in(&etcd, "peer"))
            && etcd.join("healthcheck-client.crt").exists()
            && dir.join(format!("{API_SERVER_CLIENT}.crt")).exists();
        is_kubeadms.then_some(dir)
    }

    /// Certificates and keys to copy, so that the service can read them. Provision logs in with `login`.
    pub(crate) fn files_to_copy(&self, login: &TlsFiles) -> Vec<FileToCopy> {
        let mut files = vec![
            (self.ca_file(), "ca.crt".to_owned()),
            (self.server_ca_file(), SERVER_CA.to_owned()),
            (self.peer_ca_file(), PEER_CA.to_owned()),
        ];
        let (server, peer) = (self.pair(""), self.pair("peer-"));
        for (role, pair) in [
            (LeafRole::Server, server.clone().or_else(|| peer.clone())),
            (LeafRole::Peer, peer.or(server)),
            (LeafRole::Client, login.pair.clone()),
        ] {
            let (certificate, key) = pair.unzip();
            files.extend([(certificate, format!("{role}.crt")), (key, format!("{role}.key"))]);
        }
        let copy = |(from, name): (Option<PathBuf>, String)| Some(FileToCopy { from: from?, name });
        files.into_iter().filter_map(copy).collect()
    }

    /// Why the other members would be cut off. Holdfast verifies them with the client CA if etcd has no peer CA, and
    /// their certificates are assumed to be like this member's.
    pub(crate) fn peer_problem(&self) -> Option<String> {
        if !self.has_peer_tls() || self.get("peer-trusted-ca-file").is_some() {
            return None;
        }
        let (certificate, ca_file) = (self.path("peer-cert-file")?, self.ca_file()?);
        let verify = || {
            let read = |path: &Path| std::fs::read_to_string(path);
            let trust = TrustedCas::read(&read(&ca_file)?)?;
            LeafCertificate::read(&read(&certificate)?)?.verify(LeafRole::Peer, &trust, clock::unix_seconds())
        };
        verify().err().map(|why| {
            format!(
                "members would verify each other with {}, which rejects {} ({why}); set --peer-trusted-ca-file on all members",
                ca_file.display(),
                certificate.display()
            )
        })
    }

    /// Adds the TLS settings, with the same certificate requirements that etcd had.
    pub(super) fn add_tls(&self, members: &[PeerMember], table: &mut TomlBuilder) -> Result<(), CommandError> {
        let mut client_urls = self.client_urls();
        client_urls.extend(self.urls("advertise-client-urls", ""));
        let mut peer_urls = self.urls("listen-peer-urls", "http://localhost:2380");
        peer_urls.extend(members.iter().flat_map(|member| member.peer_urls.clone()));
        if !self.has_client_tls() && !client_urls.iter().chain(&peer_urls).any(|url| is_secure(url)) {
            table.add("tls", "mode", text("off"));
            return Ok(());
        }
        if self.logins()?.is_empty() {
            return Err(CommandError::usage(
                "it advertises https:// URLs, but has neither --cert-file nor --peer-cert-file",
            )
            .hint(Hint::text("give it certificate files, or advertise http:// URLs")));
        }
        table.add("tls", "mode", text("files"));
        // Follow etcd's rules: if a trusted CA is set, every client must present a certificate, but the certificate's
        // common name is used as a user name only with client-cert-auth.
        let cn_is_user = self.is_on("client-cert-auth");
        let requires_cert = cn_is_user || self.get("trusted-ca-file").is_some();
        table.add("tls", "client_auth", requires_cert);
        if requires_cert && !cn_is_user {
            table.add("tls", "names_users", false);
        }
        table.add_comment(
            "tls",
            "Authentication stays as it was under etcd: provision does not enable it.",
        );
        table.add("tls", "require_users", false);
        let plain: Vec<&str> = [("client", &client_urls), ("peer", &peer_urls)]
            .iter()
            .filter(|(_, urls)| !urls.iter().all(|url| is_secure(url)))
            .map(|(kind, _)| *kind)
            .collect();
        if !plain.is_empty() {
            table.add("tls", "plain", list(plain.into_iter()));
        }
        if self.peer_ca_file().is_some() {
            table.add("tls", "peer_ca", text(PEER_CA));
        }
        if self.server_ca_file().is_some() {
            table.add("tls", "server_ca", text(SERVER_CA));
        }
        if let Some(dir) = self.kubeadm_dir() {
            table.add("tls", "kubeadm_dir", path_text(&dir));
            // Use the same validity as kubeadm, whose upgrades renew the certificates again after `adopt --back`.
            table.add("tls", "validity", text("365d"));
        }
        Ok(())
    }
}
