//! The state of all certificates of a host.

use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::names::advertised_names;
use super::{
    CertDir, CertificateError, LeafCertificate, PkiError, PkiInventory, certificate_spec, check_signer, host_name,
    kubeadm,
};
use crate::clock;
use crate::command::{CommandError, Failure, Hint};
use crate::config::{AdvertisedUrl, Cluster, HttpUrl, LeafRole, Spec, TlsMode};
use crate::host::network::addresses::primary_address;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CertificateStatus {
    pub(crate) path: PathBuf,
    pub(crate) role: &'static str,
    /// The parsed certificate; absent if the file cannot be read, in which case `problems` has the reason.
    pub(crate) leaf: Option<LeafCertificate>,
    pub(crate) days_left: Option<i64>,
    pub(crate) is_overdue: bool,
    /// How and when the certificate will be renewed.
    pub(crate) renewal: String,
    /// The problems, the most severe first.
    pub(crate) problems: Vec<CertificateProblem>,
}

/// A problem with a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CertificateProblem {
    pub(crate) kind: ProblemKind,
    pub(crate) why: String,
}

/// The kind of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProblemKind {
    /// The certificate does not exist.
    Missing,
    /// The file or its key is damaged, or they do not match.
    File,
    /// The key is readable by all users.
    KeyExposed,
    /// No trusted CA issued the certificate for this use.
    Chain,
    /// The certificate has expired.
    Expired,
    /// The certificate is not valid yet.
    NotYetValid,
    /// The certificate lacks a name or an address that clients or members use to connect.
    Name,
}

impl ProblemKind {
    /// Whether a new certificate from the cluster's CA solves the problem.
    pub(crate) fn is_fixed_by_renewal(self) -> bool {
        self != ProblemKind::KeyExposed
    }

    fn with_reason(self, why: impl Into<String>) -> CertificateProblem {
        CertificateProblem {
            kind: self,
            why: why.into(),
        }
    }
}

impl CertificateStatus {
    /// The most severe problem.
    pub(crate) fn problem(&self) -> Option<&str> {
        self.problems.first().map(|problem| problem.why.as_str())
    }

    /// Whether the certificate needs attention.
    pub(crate) fn is_urgent(&self) -> bool {
        !self.problems.is_empty() || self.is_overdue
    }
}

/// A row for each certificate that the host should have.
pub(crate) fn certificate_statuses(dir: &CertDir, spec: &Spec, host: &str, now: u64) -> Vec<CertificateStatus> {
    let mut rows = vec![bundle(dir, spec, now)];
    let roles = spec.tls.roles().iter();
    rows.extend(roles.map(|role| row(dir, spec, *role, host, now)));
    let of_api_server = spec.tls.api_server_certificate();
    rows.extend(of_api_server.map(|path| api_server(path.as_path(), spec, now)));
    rows
}

/// What needs attention although the certificates are still valid. Connects to the signing host.
pub(crate) fn renewal_warnings(spec: &Spec) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(Err(error)) = check_signer(spec) {
        warnings.push(format!("a renewal would fail: {}", error.with_advice()));
    }
    let inventory = PkiInventory::read(spec, &host_name(), clock::unix_seconds());
    warnings.extend(inventory.ok().and_then(|it| it.rotation_warning()));
    warnings
}

/// The certificate and its problems, or the problem that kept it from being read.
fn examine<P: IntoIterator<Item = CertificateProblem>>(
    read: Result<Option<LeafCertificate>, PkiError>,
    problems: impl FnOnce(&LeafCertificate) -> P,
) -> (Option<LeafCertificate>, Vec<CertificateProblem>) {
    let problem = match read {
        Ok(Some(leaf)) => {
            let problems = problems(&leaf).into_iter().collect();
            return (Some(leaf), problems);
        }
        Ok(None) => ProblemKind::Missing.with_reason("the file is missing"),
        Err(error) => ProblemKind::File.with_reason(error.with_advice()),
    };
    (None, vec![problem])
}

fn bundle(dir: &CertDir, spec: &Spec, now: u64) -> CertificateStatus {
    let (leaf, problems) = examine(dir.bundle(), |leaf| validity_problem(leaf, now));
    let renewal = if spec.tls.mode == TlsMode::ClusterCa {
        "provision pki rotate-ca"
    } else {
        "you"
    };
    CertificateStatus {
        path: dir.bundle_path(),
        role: "ca",
        days_left: leaf.as_ref().map(|leaf| leaf.days_left(now)),
        is_overdue: is_overdue(spec, leaf.as_ref(), now),
        leaf,
        renewal: renewal.to_owned(),
        problems,
    }
}

/// Whether the certificate of `role` is right for this host now: its key, its CA, its validity and its names. The renewal,
/// the plan, the checks and `status` all ask this.
pub(super) fn judge(
    dir: &CertDir,
    spec: &Spec,
    role: LeafRole,
    host: &str,
    now: u64,
) -> (Option<LeafCertificate>, Vec<CertificateProblem>) {
    examine(dir.leaf(role), |leaf| find_problems(dir, spec, role, host, leaf, now))
}

fn row(dir: &CertDir, spec: &Spec, role: LeafRole, host: &str, now: u64) -> CertificateStatus {
    let (leaf, problems) = judge(dir, spec, role, host, now);
    CertificateStatus {
        path: dir.certificate_path(role),
        role: role.name(),
        days_left: leaf.as_ref().map(|leaf| leaf.days_left(now)),
        is_overdue: is_overdue(spec, leaf.as_ref(), now),
        renewal: renewal(spec, leaf.as_ref()),
        leaf,
        problems,
    }
}

fn is_overdue(spec: &Spec, leaf: Option<&LeafCertificate>, now: u64) -> bool {
    let warning = spec.alerts.certificate_warning.as_duration();
    leaf.is_some_and(|leaf| super::is_overdue(leaf.not_before, leaf.not_after, warning, now.cast_signed()))
}

fn renewal(spec: &Spec, leaf: Option<&LeafCertificate>) -> String {
    match leaf {
        _ if !spec.tls.is_renewed() => "you".to_owned(),
        Some(leaf) => {
            let at = u64::try_from(super::due_on_host(leaf, &spec.tls)).unwrap_or(0);
            format!("holdfast-cert-renew.timer from {}", timespec::format_utc(at))
        }
        None => "provision pki renew".to_owned(),
    }
}

/// The client certificate of the Kubernetes API server, which has no copy in `tls.dir`.
fn api_server(path: &Path, spec: &Spec, now: u64) -> CertificateStatus {
    let read = kubeadm::read_leaf(path).map(Some);
    let (leaf, problems) = examine(read, |leaf| validity_problem(leaf, now));
    CertificateStatus {
        path: path.to_owned(),
        role: "apiserver",
        days_left: leaf.as_ref().map(|leaf| leaf.days_left(now)),
        is_overdue: is_overdue(spec, leaf.as_ref(), now),
        renewal: renewal(spec, leaf.as_ref()),
        leaf,
        problems,
    }
}

fn find_problems(
    dir: &CertDir,
    spec: &Spec,
    role: LeafRole,
    host: &str,
    leaf: &LeafCertificate,
    now: u64,
) -> Vec<CertificateProblem> {
    let mut problems = Vec::new();
    if !dir.pair_matches(role) {
        let key = dir.key_path(role);
        let problem = if key.exists() {
            "does not match it"
        } else {
            "is missing"
        };
        problems.push(ProblemKind::File.with_reason(format!("{} {problem}", key.display())));
    } else if let Err(why) = check_key_mode(dir, role, leaf) {
        problems.push(ProblemKind::KeyExposed.with_reason(why.to_string()));
    }

    // `adopt` has copied the server's certificate for a peer port without TLS, and nothing uses that copy.
    let has_peer_tls = spec.listen.peer.iter().any(HttpUrl::is_https);
    if role == LeafRole::Peer && spec.tls.server_ca.is_some() && !has_peer_tls {
        return problems;
    }

    // An invalid ca.crt is reported in its own row, and expiry is checked separately, so this check ignores both.
    let authorities = spec.tls.authorities_name(role);
    let verified = dir
        .trust_for(&spec.tls, role)
        .map(|trust| Some(leaf.verify(role, &trust?, leaf.clamp_to_validity(now))));
    let chain_problem = match verified {
        Ok(Some(Ok(()))) => None,
        Ok(Some(Err(why))) if authorities == "ca.crt" => Some(why.to_string()),
        Ok(Some(Err(why))) => Some(format!("with the CAs in {authorities}, {why}")),
        _ if authorities == "ca.crt" => None,
        Ok(None) => Some(format!("{authorities} is missing")),
        Err(error) => Some(error.with_advice()),
    };
    problems.extend(chain_problem.map(|why| ProblemKind::Chain.with_reason(why)));
    problems.extend(validity_problem(leaf, now));
    let names = match spec.tls.mode {
        TlsMode::ClusterCa => {
            // The server of a renamed host advertises the former name until its next start, which renews first.
            let host = if follows_host_name(dir, spec) { "" } else { host };
            let mut names = certificate_spec(spec, role, host).names;
            names.extend(followed_address(dir, spec, role).map(|address| address.to_string()));
            names
        }
        // Certificates from other CAs usually do not contain loopback addresses, so only the advertised names are
        // required.
        TlsMode::Files | TlsMode::Off => advertised_names(spec, role, host),
    };

    // The cluster's own certificates have each name literally, also one with a wildcard.
    let is_absent = |name: &&String| spec.tls.mode == TlsMode::ClusterCa && !leaf.has_names(std::slice::from_ref(name));
    let verified = match names.iter().find(is_absent) {
        Some(name) => Err(CertificateError::WrongName { name: name.clone() }),
        None => leaf.verify_names(&names),
    };
    if let Err(why) = verified {
        problems.push(ProblemKind::Name.with_reason(why.to_string()));
    }
    problems
}

fn follows_host_name(dir: &CertDir, spec: &Spec) -> bool {
    spec.cluster == Cluster::Single && dir.has_authority()
}

/// Whether the certificate of `role` is from before the host got the name `host`. That makes it due, but not unusable.
pub(crate) fn has_former_host_name(dir: &CertDir, spec: &Spec, role: LeafRole, host: &str) -> bool {
    let lacks_name = |leaf: LeafCertificate| !leaf.has_names(&advertised_names(spec, role, host));
    spec.tls.mode == TlsMode::ClusterCa
        && follows_host_name(dir, spec)
        && dir.leaf(role).is_ok_and(|leaf| leaf.is_some_and(lacks_name))
}

/// The address at which clients find a server that advertises no fixed one. Only the primary address counts, because
/// containers and IPv6 add others all the time, and only a host with the CA can have it signed.
fn followed_address(dir: &CertDir, spec: &Spec, role: LeafRole) -> Option<IpAddr> {
    let is_of_host = |url: &AdvertisedUrl| matches!(url, AdvertisedUrl::HostName { .. });
    let follows_host =
        spec.listen.advertise_client.iter().any(is_of_host) && spec.listen.client.iter().any(HttpUrl::is_wildcard);
    (role == LeafRole::Server && follows_host && dir.has_authority()).then(primary_address)?
}

fn validity_problem(leaf: &LeafCertificate, now: u64) -> Option<CertificateProblem> {
    let moment = leaf.clamp_to_validity(now);
    if moment == now {
        return None;
    }
    let at = timespec::format_utc(moment);
    Some(if moment > now {
        ProblemKind::NotYetValid.with_reason(format!("it is valid only from {at}; is this host's clock behind?"))
    } else {
        ProblemKind::Expired.with_reason(format!("it expired at {at}"))
    })
}

fn check_key_mode(dir: &CertDir, role: LeafRole, leaf: &LeafCertificate) -> Result<(), CommandError> {
    let path = dir.key_path(role);
    let mode = std::fs::metadata(&path)
        .map_err(|error| CommandError::failed(format!("{}: {error}", path.display())))?
        .permissions()
        .mode();
    match mode & 0o007 {
        0 => Ok(()),
        _ => Err(CommandError::failed(format!(
            "all users can read the {} key {}",
            leaf.key_kind,
            path.display()
        ))
        .hint(Hint::text("set its mode to 0640"))),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{CertificateAuthority, FileOwner, issue_missing};
    use super::*;
    use crate::config;

    const NOW: u64 = 1_800_000_000;
    const DAY: u64 = 86_400;

    #[test]
    fn status_shows_days_left_renewal_and_problems() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let dir = CertDir::new(&temporary.path().join("pki"), FileOwner::current_user());
        let spec = config::parse("[tls]\nmode = \"cluster-ca\"\n", None).expect("good");
        issue_missing(&dir, &spec, "n1", NOW).expect("made");
        let statuses_after = |days: u64| certificate_statuses(&dir, &spec, "n1", NOW + days * DAY);
        let fresh = statuses_after(0);
        assert_eq!(fresh.len(), 5);
        assert!(fresh.iter().all(|row| !row.is_urgent()), "{fresh:?}");
        let server = &fresh[1];
        assert_eq!((server.role, server.days_left), ("server", Some(90)));
        assert_eq!(server.renewal, "holdfast-cert-renew.timer from 2027-03-15T17:36:00Z");
        assert!(statuses_after(74).iter().all(|row| !row.is_urgent()));
        assert!(statuses_after(75)[1].is_urgent());
        let expired = statuses_after(91);
        assert!(
            expired[1].problem().is_some() && expired[0].problem().is_none(),
            "{expired:?}"
        );

        let open = PermissionsExt::from_mode(0o644);
        std::fs::set_permissions(dir.key_path(LeafRole::Client), open).expect("mode");
        std::fs::remove_file(dir.certificate_path(LeafRole::Peer)).expect("removed");
        let damaged = statuses_after(0);
        assert!(
            damaged[3].problem().is_some_and(|why| why.contains("the P-256 key")),
            "{damaged:?}"
        );
        let roles: Vec<&str> = damaged
            .iter()
            .filter(|row| row.problem().is_some())
            .map(|row| row.role)
            .collect();
        assert_eq!(roles, ["peer", "client"]);
    }

    #[test]
    fn every_certificate_problem_is_reported() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let dir = CertDir::new(&temporary.path().join("pki"), FileOwner::current_user());
        let text = "[tls]\nmode = \"cluster-ca\"\n[listen]\nclient = [\"https://0.0.0.0:2379\"]\n";
        let spec = config::parse(text, None).expect("good");
        issue_missing(&dir, &spec, "n1", NOW).expect("made");
        let kinds = |host: &str, now: u64| -> Vec<ProblemKind> {
            let server = certificate_statuses(&dir, &spec, host, now).remove(1);
            let kind = |problem: &CertificateProblem| problem.kind;
            server.problems.iter().map(kind).collect()
        };
        assert_eq!(kinds("n1", NOW), []);

        // A new host name only makes the certificate due. Any other missing name is a problem.
        let is_due = |host: &str| has_former_host_name(&dir, &spec, LeafRole::Server, host);
        assert_eq!((kinds("n2", NOW), is_due("n2"), is_due("n1")), (vec![], true, false));
        let mut wider = spec.clone();
        wider.tls.names.push("n2".to_owned());
        let (_, problems) = judge(&dir, &wider, LeafRole::Server, "n1", NOW + 91 * DAY);
        let found: Vec<ProblemKind> = problems.iter().map(|problem| problem.kind).collect();
        assert_eq!(found, [ProblemKind::Expired, ProblemKind::Name]);

        assert_eq!(kinds("n1", NOW - DAY), [ProblemKind::NotYetValid]);
        let other_ca = CertificateAuthority::generate("other", NOW).expect("authority");
        dir.write_bundle(other_ca.pem()).expect("bundle");
        assert_eq!(kinds("n1", NOW), [ProblemKind::Chain]);
        assert_eq!(kinds("n1", NOW + 91 * DAY), [ProblemKind::Chain, ProblemKind::Expired]);
        std::fs::write(dir.key_path(LeafRole::Server), "no key").expect("key");
        assert_eq!(kinds("n1", NOW), [ProblemKind::File, ProblemKind::Chain]);
    }

    #[test]
    fn external_certificate_needs_only_advertised_names() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let dir = CertDir::new(temporary.path(), FileOwner::current_user());
        let spec = |mode: &str, address: &str| {
            let text = format!("[tls]\nmode = \"{mode}\"\n[listen]\nadvertise_client = [\"https://{address}:2379\"]\n");
            config::parse(&text, None).expect("good")
        };
        let authority = CertificateAuthority::generate("elsewhere", NOW).expect("authority");
        dir.write_bundle(authority.pem()).expect("bundle");
        let mut wanted = certificate_spec(&spec("cluster-ca", "a.example"), LeafRole::Server, "n1");
        wanted.names = vec!["a.example".to_owned()];
        let (certificate, key) = authority.issue(&wanted, NOW).expect("issued");
        dir.write_pair(LeafRole::Server, &certificate, &key, |_| Ok(()))
            .expect("written");
        let server = |spec: &Spec| certificate_statuses(&dir, spec, "n1", NOW).remove(1);
        assert_eq!(server(&spec("files", "a.example")).problem(), None);
        assert!(server(&spec("files", "b.example")).problem().is_some());
        assert!(server(&spec("cluster-ca", "a.example")).problem().is_some());

        let rows = certificate_statuses(&dir, &spec("files", "a.example"), "n1", NOW);
        assert!(rows.iter().all(|row| row.renewal == "you"), "{rows:?}");
    }
}
