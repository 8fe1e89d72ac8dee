//! The directories that an operator copies to the hosts of the applications.

use std::path::{Path, PathBuf};

use provision_base::text::list_words;

use crate::client::for_each_concurrently;
use crate::clock;
use crate::command::CommandError;
use crate::config::{CA_VALIDITY, ClientEntry, LeafRole, Tls};
use crate::desired::DirKind;
use crate::pki::{
    ApplicationDir, ApplicationSettings, CertificateSpec, LeafCertificate, PkiError, RevokedUsers, SIGNER_PORT,
    TrustedCas, due_at,
};

pub(crate) struct ApplicationFiles<'a> {
    /// Has one directory for each application.
    pub(crate) parent: PathBuf,
    pub(crate) clients: &'a [ClientEntry],
    pub(crate) revoked: &'a RevokedUsers,
    pub(crate) tls: &'a Tls,
    pub(crate) endpoints: Vec<String>,
    /// The trusted CAs in PEM, and the fingerprint of the one that signs.
    pub(crate) bundle: String,
    pub(crate) ca: String,
    /// If so, a new certificate would last longer than its validity too.
    pub(crate) is_clock_in_doubt: bool,
}

impl ApplicationFiles<'_> {
    pub(crate) fn dir(&self, client: &ClientEntry) -> Result<ApplicationDir, PkiError> {
        let settings = ApplicationSettings {
            name: client.name.clone(),
            kubernetes: client.kubernetes,
            endpoints: self.endpoints.clone(),
            signer_port: SIGNER_PORT,
            last_signer: None,
            renew_at: self.tls.renew_at,
        };
        ApplicationDir::new(&self.parent.join(&client.name), settings)
    }

    pub(crate) fn is_due(&self, client: &ClientEntry, dir: &ApplicationDir) -> bool {
        let (Ok(leaf), Ok(trust)) = (dir.leaf(), TrustedCas::read(&self.bundle)) else {
            return true;
        };
        if !self.is_accepted(client, &leaf) {
            return true;
        }

        let (now, validity) = (clock::unix_seconds(), client.validity(self.tls));
        if validity == CA_VALIDITY {
            return !leaf.ends_with_ca(&trust);
        }
        let has_validity = leaf.has_validity(validity)
            || (self.is_clock_in_doubt && leaf.exceeds_validity(validity) && !leaf.ends_with_ca(&trust));
        due_at(&leaf, Some(validity), self.tls.renew_at) <= now.cast_signed()
            || leaf.clamp_to_validity(now) != now
            || !has_validity
    }

    /// Whether the certificate has the client's present user, and is from the CA that signs.
    fn is_accepted(&self, client: &ClientEntry, leaf: &LeafCertificate) -> bool {
        let time = leaf.clamp_to_validity(clock::unix_seconds());
        let verify = |trust: TrustedCas| leaf.verify(LeafRole::Client, &trust.only(&self.ca), time);
        leaf.common_name == self.revoked.user_of(&client.name)
            && TrustedCas::read(&self.bundle).and_then(verify).is_ok()
    }

    /// The applications whose copies of the present directories have other endpoints, another CA or another user.
    pub(crate) fn outdated(&self) -> Vec<String> {
        let is_outdated = |client: &&ClientEntry| {
            ApplicationDir::open(&self.parent.join(&client.name)).is_ok_and(|dir| {
                dir.settings.endpoints != self.endpoints
                    || dir.leaf().is_ok_and(|leaf| !self.is_accepted(client, &leaf))
            })
        };
        let outdated = self.clients.iter().filter(is_outdated);
        outdated.map(|client| client.name.clone()).collect()
    }

    /// The directories of applications that are no longer listed.
    pub(crate) fn surplus(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(&self.parent).into_iter().flatten().flatten();
        entries
            .filter(|entry| self.clients.iter().all(|client| entry.file_name() != *client.name))
            .filter(|entry| {
                ApplicationDir::open(&entry.path()).is_ok_and(|dir| entry.file_name() == *dir.settings.name)
            })
            .map(|entry| entry.path())
            .collect()
    }

    /// Writes the directories, and returns the number of new certificates. `issue` returns a certificate and its key for
    /// each request, and is called only if one is due. `report` gets a sentence as soon as a certificate is stored.
    pub(crate) fn update(
        &self,
        issue: impl FnOnce(Vec<CertificateSpec>) -> Result<Vec<(String, String)>, CommandError>,
        report: impl Fn(&str),
    ) -> Result<usize, CommandError> {
        let (mut dirs, mut requests) = (Vec::new(), Vec::new());
        for client in self.clients {
            let dir = self.dir(client)?;
            let request = self.is_due(client, &dir).then(|| CertificateSpec {
                role: LeafRole::Client,
                common_name: self.revoked.user_of(&client.name),
                names: Vec::new(),
                validity: client.validity(self.tls),
            });
            dirs.push((dir, request.is_some().then_some(requests.len())));
            requests.extend(request);
        }

        let pairs = if requests.is_empty() {
            Vec::new()
        } else {
            issue(requests.clone())?
        };
        if pairs.len() != requests.len() {
            let text = format!(
                "the signing host has issued {} of {} certificates",
                pairs.len(),
                requests.len()
            );
            return Err(CommandError::failed(text));
        }

        // Each file is synced, and the file system commits concurrent syncs together.
        let write = |(dir, position): &(ApplicationDir, Option<usize>)| -> Result<Option<String>, PkiError> {
            dir.write_settings(&self.bundle)?;
            let Some(position) = *position else { return Ok(None) };
            let (certificate, key) = &pairs[position];
            dir.write_pair(certificate, key)?;
            let validity = match requests[position].validity {
                CA_VALIDITY => "that lasts as long as the CA".to_owned(),
                validity => format!("for {validity}"),
            };
            Ok(Some(format!(
                "issued a certificate {validity} into {}",
                dir.path().display()
            )))
        };
        for_each_concurrently(&dirs, write, |line| {
            if let Some(line) = line {
                report(&line);
            }
        })?;

        for path in self.surplus() {
            DirKind::Application.remove(&path)?;
        }
        Ok(pairs.len())
    }
}

/// Names the applications that need the new content of their directories below `parent`.
pub(crate) fn copy_advice(outdated: &[String], parent: &Path) -> Option<String> {
    (!outdated.is_empty()).then(|| {
        format!(
            "The files of {} have other endpoints or credentials now. Copy them again from {}, and restart the applications.",
            list_words(outdated),
            parent.display()
        )
    })
}

/// Adds the revocations that the certificates below `parent` imply. They are the last record when all hosts are lost. A
/// certificate that cannot be read is issued again.
pub(crate) fn add_revocations(parent: &Path, revoked: &mut RevokedUsers) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        if let Ok(leaf) = ApplicationDir::open(&entry.path()).and_then(|dir| dir.leaf()) {
            revoked.add_predecessor(&leaf.common_name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;
    use crate::pki::{CertificateAuthority, ClockReading};

    #[test]
    fn due_certificates_are_issued_in_one_request() {
        let clients = Vec::from_iter((0..6).map(|number| format!("{{ name = 'app-{number}', read = [''] }}")));
        let spec = config::parse(&format!("clients = [{}]", clients.join(", ")), None).expect("valid");
        let now = clock::unix_seconds();
        let authority = CertificateAuthority::generate("test", now).expect("a CA");
        let parent = tempfile::tempdir().expect("temporary directory");
        let files = ApplicationFiles {
            parent: parent.path().to_owned(),
            clients: &spec.clients,
            revoked: &RevokedUsers::default(),
            tls: &spec.tls,
            endpoints: Vec::new(),
            bundle: authority.pem().to_owned(),
            ca: authority.fingerprint(),
            is_clock_in_doubt: false,
        };
        let issue = |requests: Vec<CertificateSpec>| {
            let pairs = requests.iter().map(|request| Ok(authority.issue(request, now)?));
            pairs.collect()
        };

        assert_eq!(files.update(issue, |_| {}).expect("updated"), 6);
        for name in ["app-1", "app-4"] {
            std::fs::remove_dir_all(parent.path().join(name)).expect("removed");
        }
        files.update(|_| Ok(Vec::new()), |_| {}).expect_err("too few");
        assert_eq!(files.update(issue, |_| {}).expect("updated"), 2);

        // A certificate in the wrong directory would be due again.
        let unchanged = files.update(|due| panic!("{due:?}"), |line| panic!("{line}"));
        assert_eq!(unchanged.expect("updated"), 0);
    }

    #[test]
    fn files_change_only_with_the_validity_the_endpoints_or_the_ca() {
        let now = clock::unix_seconds();
        let parent = tempfile::tempdir().expect("temporary directory");
        let update = |settings: &str, endpoint: &str, authority: &CertificateAuthority| {
            let text = format!("clients = [{{ name = 'web', write = ['/web/'] }}]\n{settings}");
            let spec = config::parse(&text, None).expect("valid");
            let files = ApplicationFiles {
                parent: parent.path().to_owned(),
                clients: &spec.clients,
                revoked: &RevokedUsers::default(),
                tls: &spec.tls,
                endpoints: vec![endpoint.to_owned()],
                bundle: authority.pem().to_owned(),
                ca: authority.fingerprint(),
                is_clock_in_doubt: false,
            };
            let is_outdated = files.outdated() == ["web"];
            let issue = |request| Ok(authority.issue(&request, now)?);
            let issued = files.update(|requests| requests.into_iter().map(issue).collect(), |_| {});
            let leaf = files
                .dir(&spec.clients[0])
                .and_then(|dir| dir.leaf())
                .expect("a certificate");
            (issued.expect("updated"), is_outdated, leaf.days_left(now))
        };

        // A CA in its last month must not cause a new certificate in each run.
        let [old, new] = [3630, 0].map(|age| CertificateAuthority::generate("test", now - age * 86_400).expect("a CA"));
        assert_eq!(update("", "a", &old), (1, false, 20));
        assert_eq!(update("", "a", &old), (0, false, 20));
        assert_eq!(update("", "b", &old), (0, true, 20));
        assert_eq!(update("", "b", &new), (1, true, 3650));
        assert_eq!(update("tls.validity = '90d'", "b", &new), (1, false, 90));
        assert_eq!(update("", "b", &new), (1, false, 3650));
    }

    #[test]
    fn files_converge_while_the_clock_is_in_doubt() {
        let text = "clients = [{ name = 'web', write = ['/web/'], validity = '90d' }]";
        let spec = config::parse(text, None).expect("valid");
        let now = clock::unix_seconds();
        let authority = CertificateAuthority::generate("test", now).expect("a CA");
        for days in [-3000, -1, 1, 3000] {
            let parent = tempfile::tempdir().expect("temporary directory");
            let update = |expected: u64| {
                let files = ApplicationFiles {
                    parent: parent.path().to_owned(),
                    clients: &spec.clients,
                    revoked: &RevokedUsers::default(),
                    tls: &spec.tls,
                    endpoints: Vec::new(),
                    bundle: authority.pem().to_owned(),
                    ca: authority.fingerprint(),
                    is_clock_in_doubt: expected != now,
                };
                let issue = |request| Ok(authority.issue(&request, ClockReading { now, expected })?);
                let issued = files.update(|requests| requests.into_iter().map(issue).collect(), |_| {});
                issued.expect("updated")
            };

            let wrong = now.saturating_add_signed(days * 86_400);
            assert_eq!([wrong, wrong, now, now].map(update), [1, 0, 1, 0], "{days}");
        }
    }
}
