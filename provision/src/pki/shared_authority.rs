//! The part of `authority/` that every member has: the CA's key, and the keys and the record of a rotation.
//!
//! `deploy` copies it over ssh, and the members get it from each other (see [`super::sharing`]). Both use
//! [`CaStage::succeeds`] to find the newer of two copies, and [`SharedAuthority::changes`] to install it.

use serde::{Deserialize, Serialize};

use super::rotation::ROTATION_FILES;
use super::{CertDir, CertificateAuthority, PkiError, Rotation, RotationPhase, TrustedCas, cert_dir};
use crate::command::CommandError;
use crate::host::records::state_file;
use crate::host::remove_if_present;

/// How far a host has come in the succession of the cluster's CAs. It has no secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CaStage {
    /// The fingerprint of the CA that signs.
    pub(super) ca: String,
    pub(super) trusts_others: bool,
    pub(super) rotation: Option<Rotation>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SharedAuthority {
    /// The trusted CAs.
    bundle: String,
    /// Each key is followed by its certificate.
    ca: String,
    next: Option<String>,
    old: Option<String>,
    rotation: Option<Rotation>,
}

/// One step of an installation. The names are those of files in `authority/`.
pub(crate) enum AuthorityChange {
    Write(&'static str, String),
    WriteKey(&'static str, String),
    Remove(Vec<&'static str>),
    /// Replace the trusted CAs.
    Trust(String),
    /// The host can sign from here on. With `new_keys` it must replace its own keys now, because the next step records
    /// that it has.
    Issue {
        new_keys: bool,
    },
}

/// The files in `authority/` with which a host could sign, or admit others.
pub(crate) fn signing_files() -> Vec<&'static str> {
    [&["ca.key", "ca.crt", "tokens.json", "hosts.json"][..], &ROTATION_FILES].concat()
}

impl CaStage {
    /// Whether a host at `earlier` must follow a host at this stage. No clock decides that.
    pub(crate) fn succeeds(&self, earlier: &CaStage) -> bool {
        let rank = |rotation: &Rotation| (rotation.phase, rotation.replaces_keys, rotation.new.clone());
        match (&earlier.rotation, &self.rotation) {
            // An installation was interrupted.
            (None, _) if self.ca == earlier.ca && earlier.trusts_others => {
                self.rotation.is_some() || !self.trusts_others
            }
            (None, None) => false,
            (None, Some(started)) => started.old == earlier.ca,
            // The host that has taken the last step waits until all members reject the old CA.
            (Some(own), None) => own.phase != RotationPhase::OldRemoved && self.ca == own.new && !self.trusts_others,
            (Some(own), Some(other)) if own.new == other.new => other.phase > own.phase,
            // Two hosts have begun a rotation, and each would wait for the other.
            (Some(own), Some(other)) if own.old == other.old => {
                own.phase == RotationPhase::BundleHasBoth && rank(other) > rank(own)
            }
            (Some(own), Some(other)) => other.old == own.new,
        }
    }
}

impl SharedAuthority {
    pub(crate) fn read(dir: &CertDir) -> Result<SharedAuthority, CommandError> {
        let read_ca = |name: &str| -> Result<Option<String>, CommandError> {
            let path = dir.authority_path(&format!("{name}.key"));
            let Some(key) = cert_dir::read(&path)? else {
                return Ok(None);
            };
            let ca = match CertificateAuthority::read(None, &key) {
                Ok(ca) => Ok(ca),
                Err(_) => CertificateAuthority::read(cert_dir::read(&path.with_extension("crt"))?.as_deref(), &key),
            };
            Ok(Some(ca.map_err(|why| PkiError::file(path, why))?.key_pem()))
        };

        let path = dir.authority_path("rotation.json");
        let rotation = cert_dir::read(&path)?.map(|text| state_file::parse::<Rotation>(&path, text.as_bytes()));
        let rotation = rotation.transpose()?.and_then(Rotation::for_followers);
        let (next, old) = match rotation {
            Some(_) => (read_ca("next")?, read_ca("old")?),
            None => (None, None),
        };
        Ok(SharedAuthority {
            bundle: cert_dir::read(&dir.bundle_path())?
                .ok_or_else(|| PkiError::file(dir.bundle_path(), "it is missing"))?,
            ca: read_ca("ca")?.ok_or_else(|| PkiError::NoAuthority(dir.authority_path("ca.key")))?,
            next,
            old,
            rotation,
        })
    }

    /// Replaces each private key, such as with its ciphertext.
    pub(crate) fn map_keys(
        self,
        map: impl Fn(&str) -> Result<String, CommandError>,
    ) -> Result<SharedAuthority, CommandError> {
        Ok(SharedAuthority {
            ca: map(&self.ca)?,
            next: self.next.as_deref().map(&map).transpose()?,
            old: self.old.as_deref().map(&map).transpose()?,
            bundle: self.bundle,
            rotation: self.rotation,
        })
    }

    /// # Errors
    /// When the key is not that of a trusted CA.
    pub(super) fn stage(&self) -> Result<CaStage, PkiError> {
        let authority = CertificateAuthority::read(None, &self.ca).map_err(PkiError::refused)?;
        let trusted = TrustedCas::read(&self.bundle)
            .map_err(PkiError::refused)?
            .fingerprints();
        if !trusted.contains(&authority.fingerprint()) {
            return Err(PkiError::refused("the CA's key is not that of a trusted CA"));
        }
        Ok(CaStage {
            ca: authority.fingerprint(),
            trusts_others: trusted.len() > 1,
            rotation: self.rotation.clone(),
        })
    }

    /// The steps for a host that has the record `present`. The record changes last, so that a host whose installation
    /// was interrupted is still behind.
    pub(crate) fn changes(&self, present: Option<&Rotation>) -> Vec<AuthorityChange> {
        let is_new_to_host = |rotation: &&Rotation| present.is_none_or(|present| present.new != rotation.new);
        let entered = self.rotation.as_ref().filter(is_new_to_host);
        let new_keys = entered.is_some_and(|rotation| rotation.replaces_keys);

        let mut changes = Vec::new();
        if entered.is_some() {
            let admissions = ["tokens.json"].into_iter().chain(new_keys.then_some("hosts.json"));
            changes.push(AuthorityChange::Remove(admissions.collect()));
        }
        for (name, key) in [("next.key", &self.next), ("old.key", &self.old)] {
            changes.extend(key.clone().map(|key| AuthorityChange::WriteKey(name, key)));
        }
        changes.extend([
            AuthorityChange::Trust(self.bundle.clone()),
            AuthorityChange::WriteKey("ca.key", self.ca.clone()),
            AuthorityChange::Issue { new_keys },
        ]);

        // Each key file has its certificate, so a separate one could only be outdated.
        match &self.rotation {
            Some(rotation) => changes.extend([
                AuthorityChange::Remove(vec!["ca.crt", "next.crt", "old.crt"]),
                AuthorityChange::Write("rotation.json", rotation.to_json()),
            ]),
            None => changes.push(AuthorityChange::Remove([&["ca.crt"][..], &ROTATION_FILES].concat())),
        }
        changes
    }

    /// Installs it on this host, which then has to renew its certificates.
    pub(super) fn install(&self, dir: &CertDir) -> Result<(), PkiError> {
        dir.create(true)?;
        for change in self.changes(Rotation::read(dir)?.as_ref()) {
            match change {
                AuthorityChange::Write(name, text) | AuthorityChange::WriteKey(name, text) => {
                    dir.write_secret(name, text.as_bytes())?;
                }
                AuthorityChange::Remove(names) => remove(dir, &names)?,
                AuthorityChange::Trust(bundle) => dir.write_bundle(&bundle)?,
                AuthorityChange::Issue { new_keys: false } => {}
                AuthorityChange::Issue { new_keys: true } => {
                    unreachable!("a rotation that replaces keys travels only over ssh")
                }
            }
        }
        Ok(())
    }
}

pub(super) fn remove(dir: &CertDir, names: &[&str]) -> Result<(), PkiError> {
    for name in names {
        remove_if_present(&dir.authority_path(name))?;
    }
    Ok(())
}

/// Omits the keys, which must not appear in logs or error messages.
impl std::fmt::Debug for SharedAuthority {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("SharedAuthority").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The stages of a host that follows a rotation from `old` to `new`, without the first.
    fn rotation(old: &str, new: &str) -> [CaStage; 3] {
        let stage = |ca: &str, phase: Option<RotationPhase>| CaStage {
            ca: ca.to_owned(),
            trusts_others: phase.is_some(),
            rotation: phase.map(|phase| Rotation {
                phase,
                old: old.to_owned(),
                new: new.to_owned(),
                replaces_keys: false,
            }),
        };
        [
            stage(old, Some(RotationPhase::BundleHasBoth)),
            stage(new, Some(RotationPhase::LeavesReissued)),
            stage(new, None),
        ]
    }

    #[test]
    fn hosts_follow_forwards_and_never_backwards() {
        let history = [rotation("d", "c"), rotation("c", "b"), rotation("b", "a")].concat();
        for (index, stage) in history.iter().enumerate() {
            assert!(history.get(index + 1).is_none_or(|next| next.succeeds(stage)));
            for earlier in &history[..=index] {
                assert!(!earlier.succeeds(stage), "{earlier:?} after {stage:?}");
            }
        }
    }

    #[test]
    fn one_of_two_simultaneous_rotations_wins() {
        let ([first, switched, _], [second, ..]) = (rotation("a", "b"), rotation("a", "c"));
        assert_ne!(first.succeeds(&second), second.succeeds(&first));
        assert!(switched.succeeds(&second) && !second.succeeds(&switched));
    }
}
