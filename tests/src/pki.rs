//! The fixture's CA and certificates, under the file names that `provision` uses. All tests of a build share them.

use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, LazyLock};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use crate::network;

/// The certificate of a client.
#[derive(Clone, Copy, Debug)]
pub enum Identity {
    /// Its common name is `root`.
    Root,
    /// It has no common name, so it names no user.
    Anonymous,
    /// Its common name is `steady`.
    Steady,
    /// Its common name is `neighbour`.
    Neighbour,
}

/// The directory with the files. The first test that needs it creates it next to its executable.
///
/// # Panics
/// If it cannot be written.
pub fn directory() -> &'static Path {
    static DIRECTORY: LazyLock<PathBuf> = LazyLock::new(|| {
        // The files are made again when this module or the names change.
        let inputs = (include_str!("pki.rs"), member_names());
        let version = BuildHasherDefault::<DefaultHasher>::new().hash_one(inputs);
        let executable = std::env::current_exe().expect("this program has a path");
        let directory = executable.with_file_name(format!("test-pki-{version:x}"));
        if !directory.exists() {
            let temporary =
                tempfile::tempdir_in(executable.with_file_name("")).expect("the build directory is writable");
            generate(temporary.path());
            let renamed = fs::rename(&temporary, &directory);
            // The rename fails if a parallel test was first.
            assert!(directory.exists(), "{renamed:?}");
        }
        directory
    });
    &DIRECTORY
}

fn member_names() -> Vec<String> {
    let loopback = ["localhost", "127.0.0.1"].map(str::to_owned);
    network::all_addresses().chain(loopback).collect()
}

fn generate(directory: &Path) {
    let params = |common_name: Option<&str>| {
        let mut params = CertificateParams::new(member_names()).expect("valid names");
        let mut subject = DistinguishedName::new();
        subject.push(DnType::OrganizationName, "Holdfast tests");
        if let Some(name) = common_name {
            subject.push(DnType::CommonName, name);
        }
        params.distinguished_name = subject;
        // Python verifies strictly: it needs this extension, and the key usages of the CA.
        params.use_authority_key_identifier_extension = true;
        params
    };
    let write = |name: &str, pem: String| fs::write(directory.join(name), pem).expect("written");
    let new_key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let mut authority = params(Some("CA"));
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let authority = CertifiedIssuer::self_signed(authority, new_key()).expect("a CA");
    write("ca.crt", authority.pem());
    for (file, common_name) in [
        ("server", Some("server")),
        ("peer", Some("peer")),
        ("client", Some("root")),
        ("anonymous", None),
        ("steady", Some("steady")),
        ("neighbour", Some("neighbour")),
    ] {
        let key = new_key();
        let certificate = params(common_name).signed_by(&key, &authority).expect("a certificate");
        write(&format!("{file}.crt"), certificate.pem());
        write(&format!("{file}.key"), key.serialize_pem());
    }
}

/// The flags with which a member requires certificates from clients and peers.
pub(crate) fn server_flags() -> Vec<String> {
    let directory = directory().display();
    let flags = |prefix: &str, file: &str| {
        [
            format!("--{prefix}cert-file={directory}/{file}.crt"),
            format!("--{prefix}key-file={directory}/{file}.key"),
            format!("--{prefix}trusted-ca-file={directory}/ca.crt"),
            format!("--{prefix}client-cert-auth"),
        ]
    };
    [flags("", "server"), flags("peer-", "peer")].concat()
}

/// The TLS configuration of a client.
///
/// # Panics
/// If the files cannot be read.
pub fn client_config(identity: Identity) -> Arc<ClientConfig> {
    let own = directory().join(match identity {
        Identity::Root => "client",
        Identity::Anonymous => "anonymous",
        Identity::Steady => "steady",
        Identity::Neighbour => "neighbour",
    });
    let read = |path: PathBuf| CertificateDer::from_pem_file(path).expect("a certificate");
    let key = PrivateKeyDer::from_pem_file(own.with_extension("key")).expect("a key");
    let mut roots = RootCertStore::empty();
    roots.add(read(directory().join("ca.crt"))).expect("a CA");
    ClientConfig::builder_with_provider(certificates::provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has them")
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![read(own.with_extension("crt"))], key)
        .expect("a matching key")
        .into()
}

/// Gives `etcdctl` or `holdfast` the certificate of root, if its arguments so far have an `https` endpoint and no
/// TLS flags.
pub fn add_credentials(command: &mut Command) {
    let has = |text: &str| {
        command
            .get_args()
            .any(|argument| argument.to_string_lossy().contains(text))
    };
    if has("https://") && !["--cacert", "--cert", "--insecure"].into_iter().any(has) {
        command
            .env("ETCDCTL_CACERT", directory().join("ca.crt"))
            .env("ETCDCTL_CERT", directory().join("client.crt"))
            .env("ETCDCTL_KEY", directory().join("client.key"));
    }
}

/// The table of `provision.toml` for a host whose member has these certificates. It needs [`provision_flag`].
pub const PROVISION_SETTINGS: &str = "[tls]\nmode = \"files\"\n";

/// The flag with which `provision` finds these certificates.
pub fn provision_flag() -> String {
    format!("--tls-dir={}", directory().display())
}
