//! Replaces the CA of a running cluster without downtime, in three steps: all hosts trust both CAs, then all hosts use
//! certificates from the new CA, and finally no host trusts the old CA. Each step starts when a connection to every
//! address of every member has shown that the previous step is complete.

use std::fmt;
use std::sync::Arc;

use hyper::Method;
use rustls::ClientConfig;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::hosts::JoinedHosts;
use super::probe::{self, ProbeError};
use super::renewal::renew;
use super::{
    CertDir, CertificateAuthority, CertificateSpec, KeyPolicy, PkiError, TokenStore, cert_dir, common_name, renew_all,
};
use crate::client::{MEMBER_TIMEOUT, MemberAddress, MemberClient, PeerMember, reach_member};
use crate::command::{CommandError, shell_command};
use crate::config::{HttpUrl, LeafRole, Spec, TimeSpan};
use crate::host::records::deployed;
use crate::host::records::state_file;
use crate::host::remove_if_present;

/// Validity of a certificate that is only used to test a member. Its key is never stored. Members would report a short
/// one as about to expire.
const PROBE_VALIDITY: TimeSpan = TimeSpan::from_hours(24 * 365);
/// Files of a rotation, removed at its end.
pub(super) const ROTATION_FILES: [&str; 5] = ["next.key", "next.crt", "old.key", "old.crt", "rotation.json"];

/// The stage of a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RotationPhase {
    /// Both CAs are distributed. This phase lasts until every member trusts both CAs.
    BundleHasBoth,
    /// The new CA issues certificates. This phase lasts until every member uses a certificate from the new CA.
    LeavesReissued,
    /// Only the new CA is distributed. This phase lasts until every member rejects the old CA.
    OldRemoved,
}

/// A rotation in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Rotation {
    pub(crate) phase: RotationPhase,
    /// SHA-256 of both CA certificates. `old` is empty if the key of that CA is lost.
    pub(crate) old: String,
    pub(crate) new: String,
    /// Whether every host gets the new CA over ssh and replaces its keys, so that no copy of an old key can follow.
    #[serde(default)]
    pub(crate) replaces_keys: bool,
}

/// The result of one call to `advance_rotation`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RotationProgress {
    /// Some members have not completed the step yet. Each is listed by name, with the reason.
    Waiting {
        phase: RotationPhase,
        pending: Vec<String>,
    },
    /// The next step has started.
    Reached(RotationPhase),
    Done,
}

impl fmt::Display for RotationPhase {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            RotationPhase::BundleHasBoth => "both CAs are distributed",
            RotationPhase::LeavesReissued => "the new CA issues certificates",
            RotationPhase::OldRemoved => "only the new CA is distributed",
        })
    }
}

impl fmt::Display for Rotation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut resume = shell_command!["provision", "pki", "rotate-ca"];
        if self.replaces_keys {
            resume = resume.args(["--cluster", &deployed::file_argument()]);
        }
        write!(
            formatter,
            "the replacement of the CA is unfinished ({}); resume it: {resume}",
            self.phase
        )
    }
}

impl Rotation {
    pub(crate) fn lacks_old_key(&self) -> bool {
        self.old.is_empty()
    }

    /// The rotation in progress; `None` if there is none.
    ///
    /// # Errors
    /// When the rotation's file cannot be read or is damaged.
    pub(crate) fn read(dir: &CertDir) -> Result<Option<Rotation>, PkiError> {
        Ok(state_file::read(&dir.authority_path("rotation.json"))?)
    }

    /// The record that the other members get. For them the rotation ends when they drop the old CA.
    pub(crate) fn for_followers(self) -> Option<Rotation> {
        (self.phase != RotationPhase::OldRemoved).then_some(self)
    }

    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("it can be serialized")
    }

    fn write(&self, dir: &CertDir) -> Result<(), PkiError> {
        dir.write_secret("rotation.json", self.to_json().as_bytes())
    }
}

/// Starts a rotation, or takes the next step if all members have completed the previous step. Each call first completes
/// whatever an interrupted run left undone.
///
/// # Errors
/// When the CA is not on this host, or a file cannot be read or written.
pub(crate) fn advance_rotation(dir: &CertDir, spec: &Spec, host: &str, now: u64) -> Result<RotationProgress, PkiError> {
    let Some(mut rotation) = Rotation::read(dir)? else {
        return start_rotation(dir, spec, KeyPolicy::Reuse, now);
    };
    match rotation.phase {
        RotationPhase::BundleHasBoth => {
            let (old, new) = (dir.authority()?, dir.authority_named("next")?);
            let both = add_to_bundle(dir, &new)?;
            let pending = failing_members(spec, |url, role| {
                let config = probe_config(&new, role, &both, now)?;
                probe_version(url, config).map_err(CommandError::caused_by)
            })?;
            if !pending.is_empty() {
                return Ok(waiting(&rotation, pending));
            }
            // An interrupted copy from another member has already replaced both.
            if old.fingerprint() != new.fingerprint() {
                dir.write_authority("old", &old)?;
            }
            rotation.phase = RotationPhase::LeavesReissued;
            rotation.write(dir)?;
            reissue(dir, spec, host, now)?;
        }
        RotationPhase::LeavesReissued => {
            reissue(dir, spec, host, now)?;
            let new = dir.authority()?;
            let pending = failing_members(spec, |url, role| {
                let config = probe_config(&new, role, new.pem(), now)?;
                probe_version(url, config).map_err(CommandError::caused_by)
            })?;
            if !pending.is_empty() {
                return Ok(waiting(&rotation, pending));
            }
            rotation.phase = RotationPhase::OldRemoved;
            rotation.write(dir)?;
            publish_bundle(dir, new.pem())?;
        }
        RotationPhase::OldRemoved => {
            let new = dir.authority()?;
            publish_bundle(dir, new.pem())?;
            // If the old CA's key is gone, an earlier run already saw all members reject the old CA, and was
            // interrupted during cleanup.
            if dir.authority_path("old.key").exists() {
                let old = dir.authority_named("old")?;
                let pending = failing_members(spec, |url, role| {
                    let config = probe_config(&old, role, new.pem(), now)?;
                    match probe_version(url, config) {
                        Err(ProbeError::Refused(_)) => Ok(()),
                        Err(error) => Err(CommandError::caused_by(error)),
                        Ok(()) => Err(CommandError::failed("it still trusts the old CA")),
                    }
                })?;
                if !pending.is_empty() {
                    return Ok(waiting(&rotation, pending));
                }
            }
            for name in ROTATION_FILES {
                remove_if_present(&dir.authority_path(name))?;
            }
            return Ok(RotationProgress::Done);
        }
    }
    Ok(RotationProgress::Reached(rotation.phase))
}

/// Starts a rotation that replaces all keys, unless a rotation is in progress.
pub(crate) fn start_key_rotation(dir: &CertDir, spec: &Spec, host: &str, now: u64) -> Result<(), PkiError> {
    dir.authority()?;
    if Rotation::read(dir)?.is_none() {
        renew_all(dir, spec, host, now, KeyPolicy::Regenerate)?;
        start_rotation(dir, spec, KeyPolicy::Regenerate, now)?;
    }
    Ok(())
}

fn start_rotation(dir: &CertDir, spec: &Spec, keys: KeyPolicy, now: u64) -> Result<RotationProgress, PkiError> {
    let old = dir.authority()?;
    TokenStore::update(dir, |tokens| tokens.tokens.clear())?;
    let replaces_keys = keys == KeyPolicy::Regenerate;
    if replaces_keys {
        JoinedHosts::update(dir, |joined| joined.hosts.clear())?;
    }
    // Earlier versions kept the CA's key and certificate in separate files, which could not be replaced in one step.
    // Rewrite such a CA in the current format first.
    if !dir.is_authority("ca", &old) {
        dir.write_authority("ca", &old)?;
    }
    let new = CertificateAuthority::generate(spec.token.as_str(), now)?;
    dir.write_authority("next", &new)?;
    let rotation = Rotation {
        phase: RotationPhase::BundleHasBoth,
        old: old.fingerprint(),
        new: new.fingerprint(),
        replaces_keys,
    };
    add_to_bundle(dir, &new)?;
    rotation.write(dir)?;
    Ok(RotationProgress::Reached(RotationPhase::BundleHasBoth))
}

fn waiting(rotation: &Rotation, pending: Vec<String>) -> RotationProgress {
    RotationProgress::Waiting {
        phase: rotation.phase,
        pending,
    }
}

/// Makes the next CA the one that issues certificates, and renews this host's certificates.
fn reissue(dir: &CertDir, spec: &Spec, host: &str, now: u64) -> Result<(), PkiError> {
    let next = dir.authority_named("next")?;
    if !dir.is_authority("ca", &next) {
        dir.write_authority("ca", &next)?;
    }
    renew(dir, spec, host, now).map(|_| ())
}

/// Keeps the other CAs: applications may have certificates from the new CA of a rotation that was lost.
fn add_to_bundle(dir: &CertDir, new: &CertificateAuthority) -> Result<String, PkiError> {
    let mut bundle = cert_dir::read(&dir.bundle_path())?.unwrap_or_default();
    for pem in [dir.authority()?.pem(), new.pem()] {
        if !bundle.contains(pem) {
            bundle.insert_str(0, pem);
        }
    }
    publish_bundle(dir, &bundle)?;
    Ok(bundle)
}

fn publish_bundle(dir: &CertDir, bundle: &str) -> Result<(), PkiError> {
    match cert_dir::read(&dir.bundle_path())? {
        Some(text) if text == bundle => Ok(()),
        _ => dir.write_bundle(bundle),
    }
}

/// A client configuration with a certificate that `authority` issued for `role`, and with `bundle` as the trusted
/// CAs.
fn probe_config(
    authority: &CertificateAuthority,
    role: LeafRole,
    bundle: &str,
    now: u64,
) -> Result<Arc<ClientConfig>, CommandError> {
    // The certificate has no names, because members would compare them with the connection's source address.
    let request = CertificateSpec {
        role,
        common_name: common_name(role, &[]),
        names: Vec::new(),
        validity: PROBE_VALIDITY,
    };
    let (certificate, key) = authority.issue(&request, now)?;
    probe::config(bundle, &certificate, &key)
}

fn probe_version(url: &HttpUrl, config: Arc<ClientConfig>) -> Result<(), ProbeError> {
    probe::send_request(url, config, &Method::GET, "/version", "").map(|_| ())
}

/// The members that fail `check` at one of their addresses, with the reason.
fn failing_members(
    spec: &Spec,
    check: impl Fn(&HttpUrl, LeafRole) -> Result<(), CommandError>,
) -> Result<Vec<String>, PkiError> {
    let mut failing = Vec::new();
    for member in members(spec)? {
        // All client URLs of a member have the same certificates, and this host may reach only some of them.
        let client_urls = match reach_member(spec, &member, MEMBER_TIMEOUT) {
            Ok(reached) => vec![reached.address.to_string()],
            Err(_) => member.client_urls.clone(),
        };
        let urls = [(LeafRole::Client, &client_urls), (LeafRole::Peer, &member.peer_urls)];
        let results = urls.iter().flat_map(|(role, urls)| {
            urls.iter().map(|url| {
                let parsed = url.parse::<HttpUrl>().map_err(CommandError::failed)?;
                check(&parsed, *role).map_err(|error| error.context(url))
            })
        });
        let name = match member.name.as_str() {
            "" => "a member that never started",
            name => name,
        };
        let found: Result<Vec<()>, CommandError> = results.collect();
        match found {
            Err(why) => failing.push(format!("{name} ({why})")),
            Ok(_) if member.client_urls.is_empty() => {
                failing.push(format!("{name} (it has no client URL)"));
            }
            Ok(_) => {}
        }
    }
    Ok(failing)
}

/// Requests the list of members from this host's member.
fn members(spec: &Spec) -> Result<Vec<PeerMember>, PkiError> {
    MemberClient::connect(&MemberAddress::local(spec))
        .and_then(|mut client| client.members())
        .map_err(|error| {
            PkiError::refused(format!(
                "this host's member did not return the list of members: {error}"
            ))
        })
}
