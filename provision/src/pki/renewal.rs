//! Decides which certificates of a host must be replaced, and replaces them.

use std::fmt;

use super::authority::Key;
use super::client::{Signer, TrustBundle, fetch_bundle, obtain};
use super::{Authority, Folder, Leaf, PkiError, Request, Trust, common_name, names};
use crate::spec::{Cluster, LeafRole, Spec};

/// Why a certificate is created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    Missing,
    /// The certificate or its key cannot be used.
    Damaged(String),
    /// The configuration requires names that it does not contain.
    Names(Vec<String>),
    /// It was not issued by a CA that is trusted now.
    NotTrusted(String),
    /// The configured share of its validity is over.
    Age {
        days_left: i64,
    },
    /// Another CA issues certificates now.
    Authority,
    /// Requested by the operator.
    Asked,
}

/// Whether a renewal keeps the existing keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keys {
    /// New certificates are issued for the same keys, so a client that reads the two files during a renewal, or
    /// copied one of them before, still has a matching pair.
    Stay,
    /// The old keys may have been exposed.
    Change,
}

/// A new certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Made {
    pub(crate) role: LeafRole,
    pub(crate) why: Why,
    /// In seconds since 1970.
    pub(crate) not_after: i64,
}

impl Why {
    /// Whether the certificate cannot be used; an old one still can.
    pub(crate) fn is_broken(&self) -> bool {
        !matches!(self, Why::Age { .. } | Why::Authority | Why::Asked)
    }
}

impl fmt::Display for Why {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Why::Missing => formatter.write_str("it was missing"),
            Why::Damaged(what) => write!(formatter, "the old one cannot be used: {what}"),
            Why::Names(names) => write!(formatter, "it did not contain {}", names.join(", ")),
            Why::NotTrusted(what) => formatter.write_str(what),
            Why::Age { days_left } => {
                write!(formatter, "it would have expired in {days_left} days")
            }
            Why::Authority => formatter.write_str("issued by another CA"),
            Why::Asked => formatter.write_str("requested"),
        }
    }
}

/// The content of a role's certificate on the host named `host`.
pub(crate) fn request(spec: &Spec, role: LeafRole, host: &str) -> Request {
    let names = names(spec, role, host);
    Request {
        role,
        common_name: common_name(role, &names),
        names,
        validity: spec.tls.validity,
    }
}

/// Whether the certificate of `request` must be replaced, and why. `issuer` is the CA that would issue it, if known.
pub(crate) fn due(
    folder: &Folder,
    spec: &Spec,
    request: &Request,
    trust: &Trust,
    signs: Option<&Trust>,
    now: u64,
) -> Option<Why> {
    let role = request.role;
    let leaf = match folder.leaf(role) {
        Ok(Some(leaf)) => leaf,
        Ok(None) => return Some(Why::Missing),
        Err(error) => return Some(Why::Damaged(error.to_string())),
    };
    if !folder.pair_matches(role) {
        let what = format!("{} does not match it", folder.key_path(role).display());
        return Some(Why::Damaged(what));
    }
    // If it is not valid yet, the clock is behind, and a new certificate would expire too early.
    let now = now.max(u64::try_from(leaf.not_before).unwrap_or(0));
    if let Err(what) = leaf.verify(role, trust, now) {
        return Some(Why::NotTrusted(what));
    }
    let missing = |name: &&String| !leaf.bears(std::slice::from_ref(*name));
    let missing: Vec<String> = request.names.iter().filter(missing).cloned().collect();
    if !missing.is_empty() {
        return Some(Why::Names(missing));
    }
    if signs.is_some_and(|signs| leaf.verify(role, signs, now).is_err()) {
        return Some(Why::Authority);
    }
    let now = i64::try_from(now).unwrap_or(i64::MAX);
    (leaf.at_share(spec.tls.renew_at) <= now).then(|| Why::Age {
        days_left: leaf.not_after.saturating_sub(now).div_euclid(86_400),
    })
}

/// Creates the cluster's CA, unless this host already knows one.
pub(crate) fn found(folder: &Folder, spec: &Spec, now: u64) -> Result<(), PkiError> {
    folder.make(false)?;
    if folder.trust()?.is_some() {
        return Ok(());
    }
    match folder.has_authority() {
        // The CA was copied here, or created by an interrupted run.
        true => folder.write_bundle(folder.authority()?.pem()),
        false => init(folder, spec.token.as_str(), now).map(drop),
    }
}

/// Creates the certificates that are missing or unusable. A host with the CA signs them itself; at the first start of a
/// single member the CA is created too. A host that has joined gets them from the signing host. Usable certificates are
/// kept, however old.
///
/// # Errors
/// When something cannot be created or written, or the signing host is unknown.
pub(crate) fn make_missing(
    folder: &Folder,
    spec: &Spec,
    host: &str,
    now: u64,
) -> Result<Vec<Made>, PkiError> {
    if folder.trust()?.is_none() {
        // Otherwise each host would create its own CA, and the members would not trust each other.
        if !folder.has_authority() && spec.cluster != Cluster::Single {
            return Err(PkiError::Refused(format!(
                "this host knows no CA, and a cluster has only one: on one of its hosts run provision pki init and provision token create, on the others provision pki join TOKEN@HOST:PORT; or set tls.mode = \"files\" and put your own certificates into {}",
                folder.path().display()
            )));
        }
        found(folder, spec, now)?;
    }
    folder.make(false)?;
    make(folder, spec, host, now, Keys::Stay, |why| {
        why.filter(Why::is_broken)
    })
}

/// Renews the certificates that are due, and updates the trusted CAs from the signing host.
///
/// # Errors
/// When something cannot be created or written; the present files stay unchanged.
pub(crate) fn renew(
    folder: &Folder,
    spec: &Spec,
    host: &str,
    now: u64,
) -> Result<Vec<Made>, PkiError> {
    make(folder, spec, host, now, Keys::Stay, |why| why)
}

/// Renews all certificates, even if not due.
///
/// # Errors
/// When something cannot be created or written; the present files stay unchanged.
pub(crate) fn renew_all(
    folder: &Folder,
    spec: &Spec,
    host: &str,
    now: u64,
    keys: Keys,
) -> Result<Vec<Made>, PkiError> {
    make(folder, spec, host, now, keys, |why| {
        why.or(Some(Why::Asked))
    })
}

/// Creates a CA, and trusts it.
pub(crate) fn init(folder: &Folder, cluster: &str, now: u64) -> Result<Authority, PkiError> {
    let authority = Authority::make(cluster, now)?;
    folder.write_authority("ca", &authority)?;
    // Last, so that an interrupted run starts over.
    folder.write_bundle(authority.pem())?;
    Ok(authority)
}

fn make(
    folder: &Folder,
    spec: &Spec,
    host: &str,
    now: u64,
    keys: Keys,
    counts: impl Fn(Option<Why>) -> Option<Why>,
) -> Result<Vec<Made>, PkiError> {
    for role in spec.tls.roles() {
        folder.finish_pair(*role)?;
    }
    folder.settle()?;
    let wanted = |trust: &Trust, signs: Option<&Trust>| -> Vec<(Request, Why)> {
        // The server and peer certificates come last, as other hosts use them to track progress.
        let roles = spec.tls.roles().iter().rev();
        let request = roles.map(|role| request(spec, *role, host));
        request
            .filter_map(|request| {
                let why = counts(due(folder, spec, &request, trust, signs, now))?;
                Some((request, why))
            })
            .collect()
    };
    let unsigned = || PkiError::NoAuthority(folder.authority_path("ca.key"));
    let trust = folder.trust()?.ok_or_else(unsigned)?;
    let mut made = Vec::new();
    if folder.has_authority() {
        let authority = folder.authority()?;
        let signs = Trust::read(authority.pem()).map_err(PkiError::Refused)?;
        for (request, why) in wanted(&trust, Some(&signs)) {
            let key = key(folder, &request, keys)?;
            let certificate = authority.sign(&request, &key.pair, now)?;
            made.push(put(
                folder,
                &request,
                why,
                &certificate,
                &key.pem,
                &trust,
                now,
            )?);
        }
        return Ok(made);
    }
    let Some(signer) = Signer::read(folder)? else {
        return match wanted(&trust, None).is_empty() {
            true => Ok(made),
            false => Err(unsigned()),
        };
    };
    let (trust, signs) = match fetch_bundle(folder, &signer) {
        Ok(told) => take_over(folder, spec, &told, now)?,
        // Certificates that are not due can wait until that host is up.
        Err(PkiError::Unreached { .. }) if wanted(&trust, None).is_empty() => return Ok(made),
        Err(error) => return Err(error),
    };
    let wanted = wanted(&trust, Some(&signs));
    if wanted.is_empty() {
        return Ok(made);
    }
    let requests: Vec<Request> = wanted.iter().map(|(request, _)| request.clone()).collect();
    let pairs = obtain(folder, &signer, &requests, keys)?;
    for ((request, why), (certificate, key)) in wanted.into_iter().zip(&pairs) {
        made.push(put(
            folder,
            &request,
            why,
            certificate,
            &key.pem,
            &trust,
            now,
        )?);
    }
    Ok(made)
}

/// The key for the next certificate of `request`.
pub(super) fn key(folder: &Folder, request: &Request, keys: Keys) -> Result<Key, PkiError> {
    let known = match keys {
        Keys::Stay => folder.key(request.role),
        Keys::Change => None,
    };
    known
        .map_or_else(Key::make, Ok)
        .map_err(|cause| PkiError::Make {
            what: format!("a key for the {} certificate", request.role),
            cause,
        })
}

/// Adopts the trusted CAs from the signing host, unless that would make this host's certificates invalid.
fn take_over(
    folder: &Folder,
    spec: &Spec,
    told: &TrustBundle,
    now: u64,
) -> Result<(Trust, Trust), PkiError> {
    let read = |pem: &str| {
        Trust::read(pem).map_err(|why| {
            PkiError::Refused(format!("the CAs received from the host that signs: {why}"))
        })
    };
    let (trust, signs) = (read(&told.bundle)?, read(&told.authority)?);
    let before = folder.trust()?;
    if before.as_ref() == Some(&trust) {
        return Ok((trust, signs));
    }
    for role in spec.tls.roles() {
        let held = |trust: &Trust, leaf: &Leaf| leaf.verify(*role, trust, now).is_ok();
        let Ok(Some(leaf)) = folder.leaf(*role) else {
            continue;
        };
        let was_held = before.as_ref().is_some_and(|before| held(before, &leaf));
        if was_held && !held(&trust, &leaf) {
            return Err(PkiError::Refused(format!(
                "the host that signs no longer trusts the CA that issued {}; nothing was changed",
                folder.certificate_path(*role).display()
            )));
        }
    }
    folder.write_bundle(&told.bundle)?;
    Ok((trust, signs))
}

/// Verifies a new certificate and installs it with its key.
pub(crate) fn put(
    folder: &Folder,
    request: &Request,
    why: Why,
    certificate: &str,
    key: &str,
    trust: &Trust,
    now: u64,
) -> Result<Made, PkiError> {
    let role = request.role;
    let judge = |leaf: &Leaf| {
        leaf.verify(role, trust, now)?;
        leaf.serves(&request.names)?;
        match leaf.common_name == request.common_name {
            true => Ok(()),
            false => Err(format!(
                "its common name is {:?}, not {:?}",
                leaf.common_name, request.common_name
            )),
        }
    };
    folder.write_pair(role, certificate, key, judge)?;
    let leaf = folder.leaf(role)?;
    Ok(Made {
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

    use super::super::{Keeper, is_fit};
    use super::*;
    use crate::spec;

    const NOW: u64 = 1_800_000_000;
    const DAY: u64 = 86_400;
    const CONFIG: &str = "[tls]\nmode = \"cluster-ca\"\n";

    struct Ground {
        _temporary: tempfile::TempDir,
        folder: Folder,
        spec: Spec,
    }

    fn ground() -> Ground {
        let temporary = tempfile::tempdir().expect("temporary folder");
        Ground {
            folder: Folder::new(&temporary.path().join("pki"), Keeper::of_caller()),
            _temporary: temporary,
            spec: spec::parse(CONFIG, None).expect("good"),
        }
    }

    impl Ground {
        fn make(&self, now: u64) -> Vec<Made> {
            make_missing(&self.folder, &self.spec, "n1", now).expect("made")
        }

        fn renew(&self, now: u64) -> Vec<(LeafRole, Why)> {
            let made = renew(&self.folder, &self.spec, "n1", now).expect("renewed");
            made.into_iter().map(|made| (made.role, made.why)).collect()
        }

        fn mode(&self, name: &str) -> u32 {
            let path = self.folder.path().join(name);
            let metadata = std::fs::metadata(&path).expect(name);
            metadata.permissions().mode() & 0o777
        }

        fn content(&self, name: &str) -> String {
            std::fs::read_to_string(self.folder.path().join(name)).expect(name)
        }

        fn write(&self, name: &str, text: &str) {
            std::fs::write(self.folder.path().join(name), text).expect(name);
        }
    }

    #[test]
    fn a_first_run_makes_everything_and_a_second_nothing() {
        let ground = ground();
        let made: Vec<LeafRole> = ground.make(NOW).iter().map(|made| made.role).collect();
        let mut expected = LeafRole::ALL;
        expected.reverse();
        assert_eq!(made, expected);
        assert_eq!(ground.make(NOW), []);
        assert_eq!(ground.renew(NOW), []);
        for (name, mode) in [
            (".", 0o750),
            ("authority", 0o700),
            ("authority/ca.key", 0o600),
            ("ca.crt", 0o644),
            ("server.crt", 0o644),
            ("server.key", 0o640),
        ] {
            assert_eq!(ground.mode(name), mode, "{name}");
        }
    }

    #[test]
    fn what_is_old_is_renewed_at_its_share_of_life_and_no_earlier() {
        let ground = ground();
        ground.make(NOW);
        assert_eq!(ground.renew(NOW + 59 * DAY), []);
        let renewed = ground.renew(NOW + 60 * DAY);
        assert_eq!(renewed.len(), 4);
        assert_eq!(renewed[0], (LeafRole::Metrics, Why::Age { days_left: 30 }));
        assert_eq!(ground.renew(NOW + 61 * DAY), []);
        // A start replaces only unusable certificates.
        assert_eq!(ground.make(NOW + 140 * DAY), []);
    }

    #[test]
    fn what_is_of_no_use_is_made_anew() {
        let mut ground = ground();
        ground.make(NOW);
        let peer_key = ground.content("peer.key");
        ground.write("server.crt", "no certificate");
        ground.write("client.key", &peer_key);
        ground.spec = spec::parse(
            &format!("{CONFIG}[listen]\nadvertise_peer = [\"https://10.0.0.9:2380\"]\n"),
            None,
        )
        .expect("good");
        let made = ground.make(NOW);
        let whys: Vec<&Why> = made.iter().map(|made| &made.why).collect();
        assert!(matches!(whys[0], Why::Damaged(_)), "{whys:?}");
        assert_eq!(*whys[1], Why::Names(vec!["10.0.0.9".to_owned()]));
        assert!(matches!(whys[2], Why::Damaged(_)), "{whys:?}");
        assert_eq!(whys.len(), 3);
        assert_eq!(ground.make(NOW), []);
    }

    #[test]
    fn certificates_that_have_ended_are_made_at_a_start() {
        let ground = ground();
        ground.make(NOW);
        let made = ground.make(NOW + 91 * DAY);
        assert_eq!(made.len(), 4);
        assert!(matches!(made[0].why, Why::NotTrusted(_)), "{made:?}");
    }

    #[test]
    fn a_clock_that_is_behind_renews_nothing_and_signs_nothing() {
        let ground = ground();
        ground.make(NOW);
        let before = LeafRole::ALL.map(|role| ground.content(&format!("{role}.crt")));
        for behind in [DAY, 400 * DAY, NOW] {
            assert_eq!(ground.renew(NOW - behind), []);
            assert_eq!(ground.make(NOW - behind), []);
            let asked = renew_all(&ground.folder, &ground.spec, "n1", NOW - behind, Keys::Stay);
            let error = asked.expect_err("it would end too early").to_string();
            assert!(error.contains("clock is behind 2027-01-15"), "{error}");
        }
        let after = LeafRole::ALL.map(|role| ground.content(&format!("{role}.crt")));
        assert_eq!(before, after);
    }

    #[test]
    fn a_pair_that_is_no_good_leaves_the_old_one_in_place() {
        let ground = ground();
        ground.make(NOW);
        let before = ["server.crt", "server.key"].map(|name| ground.content(name));
        let stranger = Authority::make("other", NOW).expect("authority");
        let request = request(&ground.spec, LeafRole::Server, "n1");
        let (certificate, key) = stranger.issue(&request, NOW).expect("issued");
        let trust = ground.folder.trust().expect("bundle").expect("trust");
        let refused = put(
            &ground.folder,
            &request,
            Why::Asked,
            &certificate,
            &key,
            &trust,
            NOW,
        );
        let error = refused.expect_err("a stranger signed").to_string();
        assert!(error.contains("not issued by a trusted CA"), "{error}");
        let after = ["server.crt", "server.key"].map(|name| ground.content(name));
        assert_eq!(before, after);
        assert!(!ground.folder.path().join("server.crt.new").exists());
    }

    #[test]
    fn a_change_that_was_cut_off_between_its_renames_is_ended() {
        let ground = ground();
        ground.make(NOW);
        let folder = &ground.folder;
        let request = request(&ground.spec, LeafRole::Server, "n1");
        let signer = folder.authority().expect("authority");
        let (certificate, key) = signer.issue(&request, NOW).expect("issued");
        ground.write("server.crt.new", &certificate);
        ground.write("server.key", &key);
        assert!(!folder.pair_matches(LeafRole::Server));
        assert_eq!(ground.make(NOW), []);
        assert_eq!(ground.content("server.crt"), certificate);
    }

    /// Reads a pair as a client does: two files, in either order, with a pause in between.
    fn read_pairs(folder: &Folder, over: &AtomicBool) -> usize {
        let paths = [
            folder.certificate_path(LeafRole::Client),
            folder.key_path(LeafRole::Client),
        ];
        let text = |path: &Path| std::fs::read_to_string(path).expect("it is never missing");
        let mut count = 0;
        while !over.load(Ordering::SeqCst) {
            let first = count % 2;
            let mut texts = [String::new(), String::new()];
            texts[first] = text(&paths[first]);
            std::thread::sleep(Duration::from_millis(count as u64 % 3));
            texts[1 - first] = text(&paths[1 - first]);
            is_fit(&texts[0], &texts[1]).expect("a pair");
            count += 1;
        }
        count
    }

    #[test]
    fn whoever_reads_a_pair_while_it_is_renewed_finds_both_fitting() {
        let ground = ground();
        ground.make(NOW);
        let folder = &ground.folder;
        let over = AtomicBool::new(false);
        let renewed = |keys| renew_all(folder, &ground.spec, "n1", NOW, keys).expect("renewed");
        let read = std::thread::scope(|scope| {
            let readers = [(); 2].map(|()| scope.spawn(|| read_pairs(folder, &over)));
            let ended = std::panic::catch_unwind(AssertUnwindSafe(|| {
                for _ in 0..50 {
                    assert_eq!(renewed(Keys::Stay).len(), 4);
                }
            }));
            over.store(true, Ordering::SeqCst);
            ended.expect("renewals go on");
            readers.map(|reader| reader.join().expect("every pair fits"))
        });
        assert!(read.iter().all(|count| *count > 10), "{read:?}");

        // The key changes only on request.
        let key = ground.content("client.key");
        renewed(Keys::Stay);
        assert_eq!(ground.content("client.key"), key);
        renewed(Keys::Change);
        assert_ne!(ground.content("client.key"), key);
        assert!(folder.pair_matches(LeafRole::Client));
        assert_eq!(ground.mode("client.key"), 0o640);
    }

    #[test]
    fn whoever_reads_the_authority_while_it_is_replaced_finds_one_of_the_two() {
        let ground = ground();
        ground.make(NOW);
        let folder = &ground.folder;
        let authorities = [(); 2].map(|()| Authority::make("x", NOW).expect("authority"));
        folder
            .write_authority("ca", &authorities[0])
            .expect("written");
        let known = [0, 1].map(|which: usize| authorities[which].fingerprint());
        let over = AtomicBool::new(false);
        let read = std::thread::scope(|scope| {
            let reader = scope.spawn(|| {
                let mut count = 0;
                while !over.load(Ordering::SeqCst) {
                    let read = folder.authority().expect("a whole authority");
                    assert!(known.contains(&read.fingerprint()));
                    count += 1;
                }
                count
            });
            for authority in authorities.iter().cycle().take(100) {
                // No assertion here: after a panic the reader would never stop.
                let _ = folder.write_authority("ca", authority);
            }
            over.store(true, Ordering::SeqCst);
            reader.join().expect("each is whole")
        });
        assert!(read > 10, "{read}");
        assert!(folder.is_authority("ca", &authorities[1]));
    }

    #[test]
    fn an_authority_of_two_files_is_read_as_earlier_versions_wrote_it() {
        let ground = ground();
        ground.make(NOW);
        let authority = ground.folder.authority().expect("authority");
        let both = ground.content("authority/ca.key");
        let end = both.find("-----BEGIN CERTIFICATE").expect("both are in it");
        ground.write("authority/ca.key", &both[..end]);
        let read = ground.folder.authority().expect("of two files");
        assert_eq!(read.fingerprint(), authority.fingerprint());
        ground.write("authority/ca.key", &both);
        std::fs::remove_file(ground.folder.authority_path("ca.crt")).expect("removed");
        let read = ground.folder.authority().expect("of one file");
        assert_eq!(read.fingerprint(), authority.fingerprint());
    }

    /// Interrupts a key replacement after each file operation, and checks the recovery.
    #[test]
    fn a_change_of_the_key_that_was_cut_off_leaves_a_whole_pair() {
        let ground = ground();
        ground.make(NOW);
        let folder = &ground.folder;
        let request = request(&ground.spec, LeafRole::Server, "n1");
        let signer = folder.authority().expect("authority");
        let old = ["server.crt", "server.key"].map(|name| ground.content(name));
        let next = signer.issue(&request, NOW).expect("issued");
        for calls in 0..=3 {
            ground.write("server.crt", &old[0]);
            ground.write("server.key", &old[1]);
            ground.write("server.crt.new", &next.0);
            ground.write("server.key.new", &next.1);
            let path = |name: &str| folder.path().join(name);
            let steps: [&dyn Fn() -> std::io::Result<()>; 3] = [
                &|| std::fs::remove_file(path("server.crt")),
                &|| std::fs::rename(path("server.key.new"), path("server.key")),
                &|| std::fs::rename(path("server.crt.new"), path("server.crt")),
            ];
            for step in &steps[..calls] {
                step().expect("done");
            }
            let finished = folder.finish_pair(LeafRole::Server).expect("ended");
            assert_eq!(finished, calls == 1 || calls == 2, "after {calls} calls");
            let expected = if calls == 0 { &old[0] } else { &next.0 };
            assert_eq!(&ground.content("server.crt"), expected, "after {calls}");
            assert!(folder.pair_matches(LeafRole::Server), "after {calls} calls");
        }
    }

    #[test]
    fn a_member_of_a_cluster_founds_an_authority_only_when_asked() {
        let mut ground = ground();
        ground.spec.cluster = Cluster::Join { known: Vec::new() };
        let error = make_missing(&ground.folder, &ground.spec, "n1", NOW).expect_err("whose?");
        assert!(error.to_string().contains("provision pki join"), "{error}");
        assert!(!ground.folder.has_authority());
        found(&ground.folder, &ground.spec, NOW).expect("founded");
        assert_eq!(ground.make(NOW).len(), ground.spec.tls.roles().len());
    }

    #[test]
    fn a_host_that_trusts_another_authority_founds_none() {
        let ground = ground();
        let elsewhere = Authority::make("x", NOW).expect("authority");
        ground.folder.make(false).expect("folder");
        ground.folder.write_bundle(elsewhere.pem()).expect("bundle");
        let error = make_missing(&ground.folder, &ground.spec, "n1", NOW).expect_err("no key");
        assert!(matches!(error, PkiError::NoAuthority(_)), "{error}");
    }

    #[test]
    fn openssl_is_content_with_chain_names_and_usage() {
        let ground = ground();
        ground.make(NOW);
        let run = |arguments: &[&str]| {
            let ended = std::process::Command::new("openssl")
                .args(arguments)
                .current_dir(ground.folder.path())
                .output()
                .expect("openssl must be installed");
            let said = String::from_utf8_lossy(&ended.stdout).into_owned();
            assert!(
                ended.status.success(),
                "{arguments:?}: {said}{}",
                String::from_utf8_lossy(&ended.stderr)
            );
            said
        };
        let at = NOW.to_string();
        for (role, purpose) in [
            ("server", "sslserver"),
            ("peer", "sslserver"),
            ("peer", "sslclient"),
            ("client", "sslclient"),
            ("metrics", "sslclient"),
        ] {
            let file = format!("{role}.crt");
            run(&[
                "verify",
                "-attime",
                &at,
                "-x509_strict",
                "-purpose",
                purpose,
                "-CAfile",
                "ca.crt",
                &file,
            ]);
        }
        run(&[
            "verify",
            "-attime",
            &at,
            "-CAfile",
            "ca.crt",
            "-verify_hostname",
            "localhost",
            "server.crt",
        ]);
        let text = run(&["x509", "-noout", "-text", "-in", "ca.crt"]);
        assert!(text.contains("CA:TRUE, pathlen:0"), "{text}");
        assert!(text.contains("ASN1 OID: prime256v1"), "{text}");
    }
}
