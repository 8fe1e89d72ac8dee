//! Certificates as kubeadm makes them: valid for a year, with RSA keys in PKCS #1.

use std::os::unix::fs::PermissionsExt;

use provision_base::subprocess::Subprocess;

use super::*;
use crate::config::{self, Spec};
use crate::pki::{FileOwner, certificate_statuses};

const DAY: u64 = 86_400;
const ALL: [&str; 4] = ["etcd/server", "etcd/peer", "etcd/healthcheck-client", API_SERVER_CLIENT];

struct Fixture {
    dir: PathBuf,
    cert_dir: CertDir,
    spec: Spec,
    _root: tempfile::TempDir,
}

impl Fixture {
    fn adopted() -> Fixture {
        let root = tempfile::tempdir().expect("temporary directory");
        let dir = root.path().join("kubeadm");
        std::fs::create_dir_all(dir.join("etcd")).expect("directory");
        let text = format!(
            "schema = 1\n[listen]\nclient = [\"https://10.0.0.1:2379\"]\npeer = [\"https://10.0.0.1:2380\"]\n\
             [tls]\nmode = \"files\"\nvalidity = \"365d\"\nkubeadm_dir = {dir:?}\n",
            dir = dir.display().to_string()
        );
        let host = Fixture {
            dir,
            cert_dir: CertDir::new(&root.path().join("pki"), FileOwner::current_user()),
            spec: config::parse(&text, None).expect("valid"),
            _root: root,
        };
        host.make_ca();
        for name in ALL {
            host.issue(name);
        }
        host.cert_dir.create(false).expect("directory");
        assert_eq!(host.renew_after(0).changed.len(), 4, "the CA and three pairs");
        host
    }

    fn openssl(&self, arguments: &str) {
        let child = Subprocess::new("openssl").dir(&self.dir);
        child.args(arguments.split(' ')).run().expect("openssl");
    }

    fn make_ca(&self) {
        self.openssl("genrsa -traditional -out etcd/ca.key 2048");
        self.openssl("req -x509 -key etcd/ca.key -days 3650 -subj /CN=etcd-ca -out etcd/ca.crt");
    }

    fn issue(&self, name: &str) {
        let common_name = name.replace('/', "-");
        self.openssl(&format!("genrsa -traditional -out {name}.key 2048"));
        self.openssl(&format!(
            "req -x509 -key {name}.key -CA etcd/ca.crt -CAkey etcd/ca.key -days 365 -subj /CN={common_name} \
             -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:cp-1,IP:10.0.0.1,IP:::1 \
             -addext extendedKeyUsage=serverAuth,clientAuth -out {name}.crt"
        ));
    }

    fn renew_after(&self, days: u64) -> RenewalOutcome {
        let now = crate::clock::unix_seconds() + days * DAY;
        renew(&self.dir, &self.cert_dir, &self.spec.tls, false, now)
    }

    fn pair(&self, name: &str) -> CertificatePair {
        CertificatePair::read(&self.dir, name, LeafRole::Client).expect("a matching pair")
    }

    fn copies_match(&self) -> bool {
        MEMBER_CERTIFICATES.into_iter().all(|(name, role)| {
            let copy = self.cert_dir.leaf(role).expect("a copy");
            copy == Some(self.pair(name).leaf) && self.cert_dir.pair_matches(role)
        })
    }
}

#[test]
#[ignore = "needs openssl"]
fn renewal_keeps_private_key_and_subject_names_and_file_mode() {
    prerequisites::require!("openssl");
    let host = Fixture::adopted();
    let before = ALL.map(|name| host.pair(name));
    std::fs::set_permissions(&before[3].path, PermissionsExt::from_mode(0o604)).expect("mode");
    assert_eq!(host.renew_after(200).changed, []);

    // Renewal also works after the certificates have expired.
    for days in [250, 700] {
        let renewal = host.renew_after(days);
        assert!(renewal.errors.is_empty(), "{renewal:?}");
        assert_eq!(renewal.changed.len(), 4 + 3, "{renewal:?}");
        assert!(host.copies_match());
        assert_eq!(host.renew_after(days).changed, []);
    }
    let later = crate::clock::unix_seconds() + 1000 * DAY;
    for (name, old) in ALL.into_iter().zip(&before) {
        let new = host.pair(name);
        assert_eq!(new.key, old.key);
        assert_eq!(new.leaf.common_name, old.leaf.common_name);
        assert_eq!(new.leaf.names, ["cp-1", "10.0.0.1", "::1"]);
        host.openssl(&format!(
            "verify -CAfile etcd/ca.crt -purpose sslclient -attime {later} {name}.crt"
        ));
    }
    let mode = std::fs::metadata(&before[3].path).expect("metadata").mode();
    assert_eq!(mode & 0o777, 0o604);

    let watched = &host.spec.alerts.certificates;
    let roles: Vec<&str> = watched.keys().map(String::as_str).collect();
    assert_eq!(roles, [API_SERVER_CLIENT, "ca", "client", "peer", "server"]);
    assert_eq!(watched[API_SERVER_CLIENT].as_path(), before[3].path);
    let rows = certificate_statuses(&host.cert_dir, &host.spec, "cp-1", later + 60 * DAY);
    let row = rows.iter().find(|row| row.path == before[3].path);
    assert!(row.expect("a row for the API server").is_urgent());
}

#[test]
#[ignore = "needs openssl"]
fn certificates_are_copied_only_if_trusted_and_renewed_only_with_ca_key() {
    prerequisites::require!("openssl");
    let host = Fixture::adopted();
    host.issue("etcd/peer");
    assert_eq!(host.renew_after(0).changed.len(), 1);
    assert!(host.copies_match());

    std::fs::remove_file(host.dir.join(CA_KEY)).expect("removed");
    assert!(host.renew_after(200).errors.is_empty());
    let renewal = host.renew_after(250);
    assert_eq!((renewal.changed.len(), renewal.errors.len()), (0, 4));
    let error = renewal.errors[0].to_string();
    assert!(error.contains("cannot be renewed without"), "{error}");

    // With a new CA, the member would trust none of the existing certificates, so nothing is copied.
    host.make_ca();
    let renewal = host.renew_after(0);
    assert_eq!((renewal.changed.len(), renewal.errors.len()), (0, 1));
}
