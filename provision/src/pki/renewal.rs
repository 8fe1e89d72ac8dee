//! Decides which certificates of a host must be replaced, and replaces them.

use std::fmt;
use std::path::PathBuf;

use super::CertificateError;
use super::authority::PrivateKey;
use super::client::{SignerRecord, fetch_bundle, request_certificates, retire_old_keys};
use super::protocol::GrantedCertificates;
use super::status::{ProblemKind, has_former_host_name, judge};
use super::{
    CaCopy, CertDir, CertificateAuthority, CertificateSpec, LeafCertificate, PkiError, TrustedCas, common_name, names,
};
use super::{clock_record, own_names};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{Cluster, LeafRole, Spec, Tls};
use crate::desired::DirKind;
use crate::host::clock::doubt::{ClockReading, TIME_ZONE_ERROR};
use crate::host::files::set_aside::{aside_path, move_entries};

/// Why a certificate is created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RenewalReason {
    Missing,
    /// The certificate has this problem.
    Unusable(String),
    /// The configured fraction of the certificate's lifetime has elapsed.
    Age {
        days_left: i64,
    },
    /// Another CA issues certificates now.
    CaChanged,
    /// It is valid for longer than `tls.validity`, as after a renewal under a clock that was ahead.
    EndsTooLate,
    /// The host has another name now, or a further one.
    HostRenamed,
    /// Requested by the operator.
    Requested,
}

/// Whether a renewal keeps the existing keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyPolicy {
    /// New certificates are issued for the same keys, so a client that reads the two files during a renewal, or
    /// copied one of them before, still has a matching pair.
    Reuse,
    /// New keys are generated, because the old keys may have been exposed.
    Regenerate,
}

/// A new certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IssuedCertificate {
    pub(crate) role: LeafRole,
    pub(crate) why: RenewalReason,
    /// The certificate's expiry time, in seconds since 1970.
    pub(crate) not_after: i64,
}

impl RenewalReason {
    /// `Age` if the certificate is due.
    pub(super) fn for_age(leaf: &LeafCertificate, tls: &Tls, now: u64) -> Option<Self> {
        let is_due = super::due_on_host(leaf, tls) <= i64::try_from(now).unwrap_or(i64::MAX);
        let days_left = leaf.days_left(now);
        is_due.then_some(RenewalReason::Age { days_left })
    }

    /// Whether the certificate is unusable. A certificate that is merely due for renewal is still usable.
    pub(crate) fn is_broken(&self) -> bool {
        matches!(self, RenewalReason::Missing | RenewalReason::Unusable(_))
    }
}

impl fmt::Display for RenewalReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RenewalReason::Missing => formatter.write_str("it was missing"),
            RenewalReason::Unusable(why) => write!(formatter, "the old one cannot be used: {why}"),
            RenewalReason::Age { days_left } => {
                write!(formatter, "it would have expired in {days_left} days")
            }
            RenewalReason::CaChanged => formatter.write_str("issued by another CA"),
            RenewalReason::EndsTooLate => formatter.write_str("it was valid for longer than tls.validity"),
            RenewalReason::HostRenamed => formatter.write_str("the host has a new name"),
            RenewalReason::Requested => formatter.write_str("requested"),
        }
    }
}

/// The content of a role's certificate on the host named `host`.
pub(crate) fn certificate_spec(spec: &Spec, role: LeafRole, host: &str) -> CertificateSpec {
    let names = names(spec, role, host);
    CertificateSpec {
        role,
        common_name: common_name(role, &names),
        names,
        validity: spec.tls.validity,
    }
}

/// Why the certificate of `role` must be replaced; `None` if it can be kept. `issuer` is the CA that would issue the
/// replacement, if known.
pub(crate) fn renewal_reason(
    dir: &CertDir,
    spec: &Spec,
    role: LeafRole,
    host: &str,
    issuer: Option<&TrustedCas>,
    clock: ClockReading,
) -> Option<RenewalReason> {
    let (leaf, problems) = judge(dir, spec, role, host, clock.now);
    if let Some(problem) = problems.into_iter().find(|problem| problem.kind.is_fixed_by_renewal()) {
        return Some(match problem.kind {
            ProblemKind::Missing => RenewalReason::Missing,
            _ => RenewalReason::Unusable(problem.why),
        });
    }

    let leaf = leaf?;
    if issuer.is_some_and(|issuer| leaf.verify(role, issuer, clock.now).is_err()) {
        return Some(RenewalReason::CaChanged);
    }
    if has_former_host_name(dir, spec, role, host) {
        return Some(RenewalReason::HostRenamed);
    }
    if let Some(age) = RenewalReason::for_age(&leaf, &spec.tls, clock.latest()) {
        return Some(age);
    }

    // Another host's CA follows that host's settings.
    let end_max =
        clock.latest().cast_signed() + (spec.tls.validity.as_duration().as_secs() + TIME_ZONE_ERROR).cast_signed();
    (dir.has_authority() && leaf.not_after > end_max).then_some(RenewalReason::EndsTooLate)
}

/// Creates the cluster's CA, unless this host already knows one, or its data has one.
pub(crate) fn ensure_ca(dir: &CertDir, spec: &Spec, now: u64) -> Result<(), PkiError> {
    CaCopy::take(dir, spec)?;
    dir.create(false)?;
    if dir.trust()?.is_some() {
        return Ok(());
    }
    if dir.has_authority() {
        // The CA was copied to this host or created by an interrupted run, so only the bundle is missing.
        dir.write_bundle(dir.authority()?.pem())
    } else {
        init(dir, spec.token.as_str(), now).map(drop)
    }
}

/// Creates the certificates that are missing or unusable. A host with the CA signs them itself; at the first start of a
/// single member the CA is created too. A host that has joined gets them from the signing host. Usable certificates are
/// kept, however old.
///
/// # Errors
/// When something cannot be created or written, or the signing host is unknown.
pub(crate) fn issue_missing(
    dir: &CertDir,
    spec: &Spec,
    host: &str,
    now: u64,
) -> Result<Vec<IssuedCertificate>, PkiError> {
    CaCopy::take(dir, spec)?;
    if dir.trust()?.is_none() {
        // A host of a multi-member cluster must not create a CA automatically: each host would create its own, and the
        // members would not trust each other.
        if !dir.has_authority() && spec.cluster != Cluster::Single {
            return Err(PkiError::Refused(
                CommandError::failed("this host knows no CA, and a cluster has only one")
                    .hint(Hint::run(
                        "on one of its hosts, run",
                        shell_command!["provision", "pki", "init"],
                    ))
                    .hint(Hint::run(
                        "then run there",
                        shell_command!["provision", "token", "create", "--allow", "NAME"],
                    ))
                    .hint(Hint::run(
                        "on the others, run",
                        shell_command!["provision", "pki", "join", "TOKEN@HOST:PORT"],
                    ))
                    .hint(Hint::text(format!(
                        "or set tls.mode = \"files\" and put your own certificates into {}",
                        dir.path().display()
                    ))),
            ));
        }
        ensure_ca(dir, spec, now)?;
    }
    dir.create(false)?;
    issue_certificates(dir, spec, host, now, KeyPolicy::Reuse, |why| {
        why.filter(RenewalReason::is_broken)
    })
}

/// Renews the certificates that are due, and updates the trusted CAs from the signing host.
///
/// # Errors
/// When something cannot be created or written; the present files stay unchanged.
pub(crate) fn renew(dir: &CertDir, spec: &Spec, host: &str, now: u64) -> Result<Vec<IssuedCertificate>, PkiError> {
    issue_certificates(dir, spec, host, now, KeyPolicy::Reuse, |why| why)
}

/// Renews all certificates, even if not due.
///
/// # Errors
/// When something cannot be created or written; the present files stay unchanged.
pub(crate) fn renew_all(
    dir: &CertDir,
    spec: &Spec,
    host: &str,
    now: u64,
    keys: KeyPolicy,
) -> Result<Vec<IssuedCertificate>, PkiError> {
    issue_certificates(dir, spec, host, now, keys, |why| why.or(Some(RenewalReason::Requested)))
}

/// Gives this host a new CA, and no certificates yet. Returns the directory that keeps its former keys.
pub(crate) fn replace_ca(dir: &CertDir, spec: &Spec, now: u64) -> Result<Option<PathBuf>, PkiError> {
    // The copies of a key that the host has are not the last ones.
    if dir.has_usable_authority() {
        CaCopy::remove_all(spec)?;
    }
    CaCopy::set_aside(spec)?;
    let kept = move_entries(
        &DirKind::Certificates.content(dir.path())?.own,
        aside_path(dir.path(), now),
    )?;
    dir.create(false)?;
    init(dir, spec.token.as_str(), now)?;
    Ok(kept)
}

/// Creates a CA, and writes its certificate to the bundle of trusted CAs.
pub(crate) fn init(dir: &CertDir, cluster: &str, now: u64) -> Result<CertificateAuthority, PkiError> {
    let authority = CertificateAuthority::generate(cluster, now)?;
    dir.write_authority("ca", &authority)?;
    // Write the bundle last, so that an interrupted run starts over.
    dir.write_bundle(authority.pem())?;
    Ok(authority)
}

fn issue_certificates(
    dir: &CertDir,
    spec: &Spec,
    host: &str,
    now: u64,
    keys: KeyPolicy,
    select: impl Fn(Option<RenewalReason>) -> Option<RenewalReason>,
) -> Result<Vec<IssuedCertificate>, PkiError> {
    CaCopy::take(dir, spec)?;
    if dir.has_authority() && !dir.bundle_path().exists() {
        ensure_ca(dir, spec, now)?;
    }
    for role in spec.tls.roles() {
        dir.recover_pair(*role)?;
    }
    dir.fix_access()?;
    let clock = clock_record::read_and_record(dir, &spec.tls, now);
    let lacks_own_name = dir.has_authority()
        && matches!(dir.leaf(LeafRole::Server), Ok(Some(leaf)) if !leaf.has_names(&own_names::dns_names(dir, spec, host)));
    let wanted = |issuer: Option<&TrustedCas>| -> Vec<(CertificateSpec, RenewalReason)> {
        // The server and peer certificates are renewed last, because other hosts use those two to track this host's
        // progress.
        let request = spec
            .tls
            .roles()
            .iter()
            .rev()
            .map(|role| certificate_spec(spec, *role, host));
        request
            .filter_map(|request| {
                let new_name =
                    (lacks_own_name && request.role == LeafRole::Server).then_some(RenewalReason::HostRenamed);
                let why = select(renewal_reason(dir, spec, request.role, host, issuer, clock).or(new_name))?;
                Some((request, why))
            })
            .collect()
    };
    let no_ca_error = || PkiError::NoAuthority(dir.authority_path("ca.key"));
    let trust = dir.trust()?.ok_or_else(no_ca_error)?;
    let mut issued = Vec::new();
    if dir.has_authority() {
        let authority = dir.authority()?;
        let issuer = TrustedCas::read(authority.pem()).map_err(PkiError::refused)?;
        for (mut request, why) in wanted(Some(&issuer)) {
            if request.role == LeafRole::Server {
                for name in own_names::all(dir, spec, host)? {
                    if !request.names.contains(&name) {
                        request.names.push(name);
                    }
                }
            }
            let key = key(dir, &request, keys)?;
            let pem = authority.sign(&request, &key.pair, clock)?;
            let installed = install_certificate(dir, &request, why, &pem, &key.pem, &trust, now)?;
            issued.push(installed);
        }
        return Ok(issued);
    }
    let Some(signer) = SignerRecord::read(dir)? else {
        return if wanted(None).is_empty() {
            Ok(issued)
        } else {
            Err(no_ca_error())
        };
    };
    let (trust, issuer) = match fetch_bundle(dir, &signer) {
        Ok(received) => adopt_bundle(dir, spec, &received, now)?,
        // If no certificate is due, the run can wait until the signing host is reachable again.
        Err(PkiError::SignerUnreachable { .. }) if wanted(None).is_empty() => {
            return Ok(issued);
        }
        Err(error) => return Err(error),
    };
    let wanted = wanted(Some(&issuer));
    if wanted.is_empty() {
        return Ok(issued);
    }
    let requests: Vec<CertificateSpec> = wanted.iter().map(|(request, _)| request.clone()).collect();
    let pairs = request_certificates(dir, spec, &signer, &requests, keys)?;
    for ((request, why), (pem, key)) in wanted.into_iter().zip(&pairs) {
        let installed = install_certificate(dir, &request, why, pem, &key.pem, &trust, now)?;
        issued.push(installed);
    }
    if keys == KeyPolicy::Regenerate {
        retire_old_keys(dir, &signer)?;
    }
    Ok(issued)
}

/// The key for the next certificate of `request`.
pub(super) fn key(dir: &CertDir, request: &CertificateSpec, keys: KeyPolicy) -> Result<PrivateKey, PkiError> {
    let known = match keys {
        KeyPolicy::Reuse => dir.key(request.role),
        KeyPolicy::Regenerate => None,
    };
    known
        .map_or_else(PrivateKey::generate, Ok)
        .map_err(|cause| PkiError::Generate {
            what: format!("a key for the {} certificate", request.role),
            cause,
        })
}

/// Adopts the trusted CAs from the signing host, unless that would make this host's certificates invalid.
fn adopt_bundle(
    dir: &CertDir,
    spec: &Spec,
    received: &GrantedCertificates,
    now: u64,
) -> Result<(TrustedCas, TrustedCas), PkiError> {
    let read = |pem: &str| {
        TrustedCas::read(pem).map_err(|why| PkiError::refused(format!("the CAs received from the signing host: {why}")))
    };
    let (trust, issuer) = (read(&received.bundle)?, read(&received.authority)?);
    let before = dir.trust()?;
    if before.as_ref() == Some(&trust) {
        return Ok((trust, issuer));
    }
    for role in spec.tls.roles() {
        let is_trusted = |trust: &TrustedCas, leaf: &LeafCertificate| leaf.verify(*role, trust, now).is_ok();
        let Ok(Some(leaf)) = dir.leaf(*role) else {
            continue;
        };
        let was_trusted = before.as_ref().is_some_and(|before| is_trusted(before, &leaf));
        if was_trusted && !is_trusted(&trust, &leaf) {
            return Err(PkiError::refused(format!(
                "the signing host no longer trusts the CA that issued {}; nothing was changed",
                dir.certificate_path(*role).display()
            )));
        }
    }
    dir.write_bundle(&received.bundle)?;
    Ok((trust, issuer))
}

/// Verifies a new certificate and installs it with its key.
pub(crate) fn install_certificate(
    dir: &CertDir,
    request: &CertificateSpec,
    why: RenewalReason,
    certificate: &str,
    key: &str,
    trust: &TrustedCas,
    now: u64,
) -> Result<IssuedCertificate, PkiError> {
    let role = request.role;
    let validate = |leaf: &LeafCertificate| {
        leaf.verify(role, trust, now)?;
        leaf.verify_names(&request.names)?;
        if leaf.common_name == request.common_name {
            Ok(())
        } else {
            Err(CertificateError::CommonName {
                found: leaf.common_name.clone(),
                wanted: request.common_name.clone(),
            })
        }
    };
    dir.write_pair(role, certificate, key, validate)?;
    let leaf = dir.leaf(role)?;
    Ok(IssuedCertificate {
        role,
        why,
        not_after: leaf.map_or(0, |leaf| leaf.not_after),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::panic::AssertUnwindSafe;
    use std::path::Path;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use super::super::{FileOwner, certificate_statuses, verify_key_pair};
    use super::*;
    use crate::command::Failure;
    use crate::config;

    const NOW: u64 = 1_800_000_000;
    const DAY: u64 = 86_400;
    const CONFIG: &str = "[tls]\nmode = \"cluster-ca\"\n";

    struct Fixture {
        _temporary: tempfile::TempDir,
        dir: CertDir,
        spec: Spec,
    }

    fn fixture() -> Fixture {
        let temporary = tempfile::tempdir().expect("temporary directory");
        Fixture {
            dir: CertDir::new(&temporary.path().join("pki"), FileOwner::current_user()),
            _temporary: temporary,
            spec: config::parse(CONFIG, None).expect("good"),
        }
    }

    fn with_certificates() -> Fixture {
        let fixture = fixture();
        fixture.issue_missing(NOW);
        fixture
    }

    impl Fixture {
        fn issue_missing(&self, now: u64) -> Vec<IssuedCertificate> {
            issue_missing(&self.dir, &self.spec, "n1", now).expect("made")
        }

        fn renew(&self, now: u64) -> Vec<(LeafRole, RenewalReason)> {
            let issued = renew(&self.dir, &self.spec, "n1", now).expect("renewed");
            issued.into_iter().map(|issued| (issued.role, issued.why)).collect()
        }

        fn mode(&self, name: &str) -> u32 {
            let path = self.dir.path().join(name);
            let metadata = std::fs::metadata(&path).expect(name);
            metadata.permissions().mode() & 0o777
        }

        fn content(&self, name: &str) -> String {
            std::fs::read_to_string(self.dir.path().join(name)).expect(name)
        }

        fn write(&self, name: &str, text: &str) {
            std::fs::write(self.dir.path().join(name), text).expect(name);
        }
    }

    #[test]
    fn first_run_issues_all_certificates_and_second_run_is_noop() {
        let fixture = fixture();
        let issued: Vec<LeafRole> = fixture.issue_missing(NOW).iter().map(|issued| issued.role).collect();
        let mut expected = LeafRole::ALL;
        expected.reverse();
        assert_eq!(issued, expected);
        assert_eq!(fixture.issue_missing(NOW), []);
        assert_eq!(fixture.renew(NOW), []);
        for (name, mode) in [
            (".", 0o750),
            ("authority", 0o700),
            ("authority/ca.key", 0o600),
            ("ca.crt", 0o644),
            ("server.crt", 0o644),
            ("server.key", 0o640),
        ] {
            assert_eq!(fixture.mode(name), mode, "{name}");
        }
    }

    #[test]
    fn renewal_happens_at_configured_lifetime_fraction() {
        let fixture = with_certificates();
        assert_eq!(fixture.renew(NOW + 59 * DAY), []);
        let renewed = fixture.renew(NOW + 60 * DAY);
        assert_eq!(renewed.len(), 4);
        assert_eq!(renewed[0], (LeafRole::Metrics, RenewalReason::Age { days_left: 30 }));
        assert_eq!(fixture.renew(NOW + 61 * DAY), []);
        // Startup replaces only unusable certificates.
        assert_eq!(fixture.issue_missing(NOW + 140 * DAY), []);
    }

    #[test]
    fn unusable_certificates_are_reissued() {
        let mut fixture = with_certificates();
        let peer_key = fixture.content("peer.key");
        fixture.write("server.crt", "no certificate");
        fixture.write("client.key", &peer_key);
        fixture.spec = config::parse(
            &format!("{CONFIG}[listen]\nadvertise_peer = [\"https://10.0.0.9:2380\"]\n"),
            None,
        )
        .expect("good");
        let issued = fixture.issue_missing(NOW);
        let reasons: Vec<&RenewalReason> = issued.iter().map(|issued| &issued.why).collect();
        assert!(reasons.iter().all(|why| why.is_broken()), "{reasons:?}");
        assert!(reasons[1].to_string().contains("10.0.0.9"), "{reasons:?}");
        assert_eq!(reasons.len(), 3);
        assert_eq!(fixture.issue_missing(NOW), []);
    }

    #[test]
    fn expired_certificates_are_reissued_at_startup() {
        let fixture = with_certificates();
        let issued = fixture.issue_missing(NOW + 91 * DAY);
        assert_eq!(issued.len(), 4);
        assert!(matches!(issued[0].why, RenewalReason::Unusable(_)), "{issued:?}");
    }

    #[test]
    fn renewal_under_a_wrong_clock_locks_nobody_out_and_is_undone() {
        let has_problems = |fixture: &Fixture, now| {
            let statuses = certificate_statuses(&fixture.dir, &fixture.spec, "n1", now);
            statuses.iter().any(|status| !status.problems.is_empty())
        };
        for has_record in [true, false] {
            for wrong in [1, 70, 400]
                .into_iter()
                .flat_map(|days| [NOW + days * DAY, NOW - days * DAY])
            {
                let fixture = with_certificates();
                if !has_record {
                    fixture.write("clock.json", "");
                }
                fixture.renew(wrong);
                assert!(!has_problems(&fixture, wrong), "{wrong}");

                // Without a record, only the age of the old certificate says how early the true time may be.
                let right = if has_record || wrong < NOW { NOW } else { NOW + 61 * DAY };
                assert!(!has_problems(&fixture, right), "{wrong}");

                fixture.renew(NOW);
                assert!(!has_problems(&fixture, NOW), "{wrong}");
                let leaf = fixture
                    .dir
                    .leaf(LeafRole::Server)
                    .expect("readable")
                    .expect("a certificate");
                assert!(!has_record || leaf.days_left(NOW) == 90, "{wrong}");
            }
        }
    }

    #[test]
    fn first_certificates_from_a_wrong_clock_need_no_new_ca() {
        let fixture = fixture();
        fixture.issue_missing(NOW + 10 * 3600);
        assert_eq!(fixture.renew(NOW), []);

        let fixture = self::fixture();
        fixture.issue_missing(NOW + 400 * DAY);
        let ca = fixture.content("ca.crt");
        assert_eq!(fixture.renew(NOW).len(), 4);
        assert_eq!((fixture.renew(NOW), fixture.content("ca.crt")), (vec![], ca));
    }

    #[test]
    fn certificate_from_untrusted_ca_does_not_replace_installed_certificate_and_key() {
        let fixture = with_certificates();
        let before = ["server.crt", "server.key"].map(|name| fixture.content(name));
        let other_ca = CertificateAuthority::generate("other", NOW).expect("authority");
        let request = certificate_spec(&fixture.spec, LeafRole::Server, "n1");
        let (certificate, key) = other_ca.issue(&request, NOW).expect("issued");
        let trust = fixture.dir.trust().expect("bundle").expect("trust");
        let refused = install_certificate(
            &fixture.dir,
            &request,
            RenewalReason::Requested,
            &certificate,
            &key,
            &trust,
            NOW,
        );
        let error = refused.expect_err("untrusted CA").to_string();
        assert!(error.contains("not issued by a trusted CA"), "{error}");
        let after = ["server.crt", "server.key"].map(|name| fixture.content(name));
        assert_eq!(before, after);
        assert!(!fixture.dir.path().join("server.crt.new").exists());
    }

    #[test]
    fn replacement_interrupted_between_renames_is_completed() {
        let fixture = with_certificates();
        let dir = &fixture.dir;
        let request = certificate_spec(&fixture.spec, LeafRole::Server, "n1");
        let signer = dir.authority().expect("authority");
        let (certificate, key) = signer.issue(&request, NOW).expect("issued");
        fixture.write("server.crt.new", &certificate);
        fixture.write("server.key", &key);
        assert!(!dir.pair_matches(LeafRole::Server));
        assert_eq!(fixture.issue_missing(NOW), []);
        assert_eq!(fixture.content("server.crt"), certificate);
    }

    /// Reads a pair as a client does: two files, in either order, with a pause in between.
    fn read_pairs(dir: &CertDir, stopped: &AtomicBool) -> usize {
        let paths = [dir.certificate_path(LeafRole::Client), dir.key_path(LeafRole::Client)];
        let text = |path: &Path| std::fs::read_to_string(path).expect("it is never missing");
        let mut count = 0;
        while !stopped.load(Ordering::SeqCst) {
            let first = count % 2;
            let mut texts = [String::new(), String::new()];
            texts[first] = text(&paths[first]);
            std::thread::sleep(Duration::from_millis(count as u64 % 3));
            texts[1 - first] = text(&paths[1 - first]);
            verify_key_pair(&texts[0], &texts[1]).expect("a pair");
            count += 1;
        }
        count
    }

    #[test]
    fn readers_see_matching_pair_during_renewal() {
        let fixture = with_certificates();
        let dir = &fixture.dir;
        let stopped = AtomicBool::new(false);
        let renewed = |keys| renew_all(dir, &fixture.spec, "n1", NOW, keys).expect("renewed");
        let read = std::thread::scope(|scope| {
            let readers = [(); 2].map(|()| scope.spawn(|| read_pairs(dir, &stopped)));
            let result = std::panic::catch_unwind(AssertUnwindSafe(|| {
                for _ in 0..50 {
                    assert_eq!(renewed(KeyPolicy::Reuse).len(), 4);
                }
            }));
            stopped.store(true, Ordering::SeqCst);
            result.expect("renewals succeed");
            readers.map(|reader| reader.join().expect("every pair matches"))
        });
        assert!(read.iter().all(|count| *count > 10), "{read:?}");

        // The key changes only on request.
        let key = fixture.content("client.key");
        renewed(KeyPolicy::Reuse);
        assert_eq!(fixture.content("client.key"), key);
        renewed(KeyPolicy::Regenerate);
        assert_ne!(fixture.content("client.key"), key);
        assert!(dir.pair_matches(LeafRole::Client));
        assert_eq!(fixture.mode("client.key"), 0o640);
    }

    #[test]
    fn ca_replacement_is_atomic_for_readers() {
        let fixture = with_certificates();
        let dir = &fixture.dir;
        let authorities = [(); 2].map(|()| CertificateAuthority::generate("x", NOW).expect("authority"));
        dir.write_authority("ca", &authorities[0]).expect("written");
        let known = [0, 1].map(|which: usize| authorities[which].fingerprint());
        let stopped = AtomicBool::new(false);
        let read = std::thread::scope(|scope| {
            let reader = scope.spawn(|| {
                let mut count = 0;
                while !stopped.load(Ordering::SeqCst) {
                    let read = dir.authority().expect("a whole authority");
                    assert!(known.contains(&read.fingerprint()));
                    count += 1;
                }
                count
            });
            for authority in authorities.iter().cycle().take(100) {
                // A failed write is not asserted, because after a panic the reader thread would never stop.
                let _ = dir.write_authority("ca", authority);
            }
            stopped.store(true, Ordering::SeqCst);
            reader.join().expect("each is whole")
        });
        assert!(read > 10, "{read}");
        assert!(dir.is_authority("ca", &authorities[1]));
    }

    #[test]
    fn legacy_two_file_ca_is_readable() {
        let fixture = with_certificates();
        let authority = fixture.dir.authority().expect("authority");
        let both = fixture.content("authority/ca.key");
        let end = both.find("-----BEGIN CERTIFICATE").expect("both are in it");
        fixture.write("authority/ca.key", &both[..end]);
        let read = fixture.dir.authority().expect("of two files");
        assert_eq!(read.fingerprint(), authority.fingerprint());
        fixture.write("authority/ca.key", &both);
        std::fs::remove_file(fixture.dir.authority_path("ca.crt")).expect("removed");
        let read = fixture.dir.authority().expect("of one file");
        assert_eq!(read.fingerprint(), authority.fingerprint());
    }

    /// Interrupts a key replacement after each file operation, and checks the recovery.
    #[test]
    fn interrupted_key_change_recovers_matching_pair() {
        let fixture = with_certificates();
        let dir = &fixture.dir;
        let request = certificate_spec(&fixture.spec, LeafRole::Server, "n1");
        let signer = dir.authority().expect("authority");
        let old = ["server.crt", "server.key"].map(|name| fixture.content(name));
        let next = signer.issue(&request, NOW).expect("issued");
        for calls in 0..=3 {
            fixture.write("server.crt", &old[0]);
            fixture.write("server.key", &old[1]);
            fixture.write("server.crt.new", &next.0);
            fixture.write("server.key.new", &next.1);
            let path = |name: &str| dir.path().join(name);
            let steps: [&dyn Fn() -> std::io::Result<()>; 3] = [
                &|| std::fs::remove_file(path("server.crt")),
                &|| std::fs::rename(path("server.key.new"), path("server.key")),
                &|| std::fs::rename(path("server.crt.new"), path("server.crt")),
            ];
            for step in &steps[..calls] {
                step().expect("done");
            }
            let finished = dir.recover_pair(LeafRole::Server).expect("ended");
            assert_eq!(finished, calls == 1 || calls == 2, "after {calls} calls");
            let expected = if calls == 0 { &old[0] } else { &next.0 };
            assert_eq!(&fixture.content("server.crt"), expected, "after {calls}");
            assert!(dir.pair_matches(LeafRole::Server), "after {calls} calls");
        }
    }

    #[test]
    fn cluster_member_creates_ca_only_on_request() {
        let mut fixture = fixture();
        fixture.spec.cluster = Cluster::Join { known: Vec::new() };
        let error = issue_missing(&fixture.dir, &fixture.spec, "n1", NOW).expect_err("no CA yet");
        assert!(error.with_advice().contains("provision pki join"), "{error}");
        assert!(!fixture.dir.has_authority());
        ensure_ca(&fixture.dir, &fixture.spec, NOW).expect("CA created");
        assert_eq!(fixture.issue_missing(NOW).len(), fixture.spec.tls.roles().len());
    }

    #[test]
    fn host_that_trusts_another_ca_does_not_create_its_own() {
        let fixture = fixture();
        let elsewhere = CertificateAuthority::generate("x", NOW).expect("authority");
        fixture.dir.create(false).expect("directory");
        fixture.dir.write_bundle(elsewhere.pem()).expect("bundle");
        let error = issue_missing(&fixture.dir, &fixture.spec, "n1", NOW).expect_err("no key");
        assert!(matches!(error, PkiError::NoAuthority(_)), "{error}");
    }

    #[test]
    #[ignore = "needs openssl"]
    fn openssl_accepts_chain_names_and_usage() {
        prerequisites::require!("openssl");
        let fixture = with_certificates();
        let run = |arguments: &str| {
            let result = std::process::Command::new("openssl")
                .args(arguments.split(' '))
                .current_dir(fixture.dir.path())
                .output()
                .expect("openssl must be installed");
            let stdout = String::from_utf8_lossy(&result.stdout).into_owned();
            assert!(
                result.status.success(),
                "{arguments:?}: {stdout}{}",
                String::from_utf8_lossy(&result.stderr)
            );
            stdout
        };
        let verify = format!("verify -attime {NOW} -CAfile ca.crt");
        for (role, purpose) in [
            ("server", "sslserver"),
            ("peer", "sslserver"),
            ("peer", "sslclient"),
            ("client", "sslclient"),
            ("metrics", "sslclient"),
        ] {
            run(&format!("{verify} -x509_strict -purpose {purpose} {role}.crt"));
        }
        run(&format!("{verify} -verify_hostname localhost server.crt"));
        let text = run("x509 -noout -text -in ca.crt");
        assert!(text.contains("CA:TRUE, pathlen:0"), "{text}");
        assert!(text.contains("ASN1 OID: prime256v1"), "{text}");
    }
}
