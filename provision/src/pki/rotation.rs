//! Replaces the CA of a running cluster without downtime: first all hosts trust both CAs, then all use certificates
//! of the new one, then none trusts the old one. Each step starts when a connection to every address of every member
//! has shown that the previous step is complete.

use std::fmt;

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::probe::{self, NoAnswer};
use super::renewal::renew;
use super::{Authority, Folder, PkiError, Request, common_name, folder};
use crate::host::file_error;
use crate::spec::{HttpUrl, LeafRole, Spec, TimeSpan};

/// Validity of a certificate that is only used to test a member.
const PROBE_VALIDITY: TimeSpan = TimeSpan::from_hours(1);
/// Files of a rotation, removed at its end.
const LEFTOVERS: [&str; 5] = [
    "next.key",
    "next.crt",
    "old.key",
    "old.crt",
    "rotation.json",
];

/// The stage of a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Phase {
    /// Both CAs are distributed; lasts until every member trusts both.
    BundleHasBoth,
    /// The new CA issues certificates; lasts until every member uses one of these.
    LeavesReissued,
    /// Only the new CA is distributed; lasts until every member rejects the old one.
    OldRemoved,
}

/// A rotation in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rotation {
    pub(crate) phase: Phase,
    /// SHA-256 of both CA certificates.
    pub(crate) old: String,
    pub(crate) new: String,
}

/// The result of one call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// Some members have not completed the step yet: their names, with the reason.
    Waiting {
        phase: Phase,
        who: Vec<String>,
    },
    /// The next step has started.
    Reached(Phase),
    Done,
}

impl fmt::Display for Phase {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Phase::BundleHasBoth => "both CAs are distributed",
            Phase::LeavesReissued => "the new CA issues certificates",
            Phase::OldRemoved => "only the new CA is distributed",
        })
    }
}

impl Rotation {
    /// The rotation in progress; `None` if there is none.
    ///
    /// # Errors
    /// What is wrong with the file.
    pub(crate) fn read(folder: &Folder) -> Result<Option<Rotation>, PkiError> {
        let path = folder.authority_path("rotation.json");
        let Some(text) = folder::read(&path)? else {
            return Ok(None);
        };
        let rotation = serde_json::from_str(&text).map_err(|error| PkiError::File {
            path,
            why: format!("it is damaged: {error}"),
        })?;
        Ok(Some(rotation))
    }

    fn write(&self, folder: &Folder) -> Result<(), PkiError> {
        let bytes = serde_json::to_vec_pretty(self).expect("it can be serialized");
        folder.write_secret("rotation.json", &bytes)
    }
}

/// Starts a rotation, or takes its next step if all members have completed the last one. Each call first completes
/// what an interrupted run left undone.
///
/// # Errors
/// When the CA is not on this host, or a file cannot be read or written.
pub(crate) fn advance(
    folder: &Folder,
    spec: &Spec,
    host: &str,
    now: u64,
) -> Result<Progress, PkiError> {
    let Some(mut rotation) = Rotation::read(folder)? else {
        return begin(folder, spec, now);
    };
    match rotation.phase {
        Phase::BundleHasBoth => {
            let (old, new) = (folder.authority()?, folder.authority_named("next")?);
            let both = format!("{}{}", new.pem(), old.pem());
            hand_out(folder, &both)?;
            let who = lacking(folder, spec, now, |url, role| {
                let config = shown(&new, role, &both, now)?;
                answered(url, config).map_err(|error| error.to_string())
            })?;
            if !who.is_empty() {
                return Ok(waiting(&rotation, who));
            }
            folder.write_authority("old", &old)?;
            rotation.phase = Phase::LeavesReissued;
            rotation.write(folder)?;
            reissue(folder, spec, host, now)?;
        }
        Phase::LeavesReissued => {
            reissue(folder, spec, host, now)?;
            let new = folder.authority()?;
            let who = lacking(folder, spec, now, |url, role| {
                let config = shown(&new, role, new.pem(), now)?;
                answered(url, config).map_err(|error| error.to_string())
            })?;
            if !who.is_empty() {
                return Ok(waiting(&rotation, who));
            }
            rotation.phase = Phase::OldRemoved;
            rotation.write(folder)?;
            hand_out(folder, new.pem())?;
        }
        Phase::OldRemoved => {
            let new = folder.authority()?;
            hand_out(folder, new.pem())?;
            // If this key is gone, all members were already seen to reject it, and the clean-up was interrupted.
            if folder.authority_path("old.key").exists() {
                let old = folder.authority_named("old")?;
                let who = lacking(folder, spec, now, |url, role| {
                    let config = shown(&old, role, new.pem(), now)?;
                    match answered(url, config) {
                        Err(NoAnswer::Refused(_)) => Ok(()),
                        Err(error) => Err(error.to_string()),
                        Ok(()) => Err("it still trusts the old CA".to_owned()),
                    }
                })?;
                if !who.is_empty() {
                    return Ok(waiting(&rotation, who));
                }
            }
            for name in LEFTOVERS {
                let path = folder.authority_path(name);
                match std::fs::remove_file(&path) {
                    Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                        return Err(file_error("remove", path.display())(error).into());
                    }
                    _ => {}
                }
            }
            return Ok(Progress::Done);
        }
    }
    Ok(Progress::Reached(rotation.phase))
}

fn begin(folder: &Folder, spec: &Spec, now: u64) -> Result<Progress, PkiError> {
    let old = folder.authority()?;
    // Earlier versions used two files, which could not be replaced in one step.
    if !folder.is_authority("ca", &old) {
        folder.write_authority("ca", &old)?;
    }
    let new = Authority::make(spec.token.as_str(), now)?;
    folder.write_authority("next", &new)?;
    let rotation = Rotation {
        phase: Phase::BundleHasBoth,
        old: old.fingerprint(),
        new: new.fingerprint(),
    };
    rotation.write(folder)?;
    hand_out(folder, &format!("{}{}", new.pem(), old.pem()))?;
    Ok(Progress::Reached(Phase::BundleHasBoth))
}

fn waiting(rotation: &Rotation, who: Vec<String>) -> Progress {
    Progress::Waiting {
        phase: rotation.phase,
        who,
    }
}

/// Makes the next CA the one that issues certificates, and renews this host's certificates.
fn reissue(folder: &Folder, spec: &Spec, host: &str, now: u64) -> Result<(), PkiError> {
    let next = folder.authority_named("next")?;
    if !folder.is_authority("ca", &next) {
        folder.write_authority("ca", &next)?;
    }
    renew(folder, spec, host, now).map(|_| ())
}

fn hand_out(folder: &Folder, bundle: &str) -> Result<(), PkiError> {
    match folder::read(&folder.bundle_path())? {
        Some(text) if text == bundle => Ok(()),
        _ => folder.write_bundle(bundle),
    }
}

/// A client configuration with a certificate that `authority` issued for `role`, and with `bundle` as the trusted
/// CAs.
fn shown(
    authority: &Authority,
    role: LeafRole,
    bundle: &str,
    now: u64,
) -> Result<std::sync::Arc<rustls::ClientConfig>, String> {
    // Without names: members would compare them with the address of the connection.
    let request = Request {
        role,
        common_name: common_name(role, &[]),
        names: Vec::new(),
        validity: PROBE_VALIDITY,
    };
    let (certificate, key) = authority
        .issue(&request, now)
        .map_err(|error| error.to_string())?;
    probe::config(bundle, &certificate, &key)
}

fn answered(url: &HttpUrl, config: std::sync::Arc<rustls::ClientConfig>) -> Result<(), NoAnswer> {
    probe::ask(url, config, (&Method::GET, "/version", "")).map(|_| ())
}

/// The members that fail `check` at one of their addresses, with the reason.
fn lacking(
    folder: &Folder,
    spec: &Spec,
    now: u64,
    look: impl Fn(&HttpUrl, LeafRole) -> Result<(), String>,
) -> Result<Vec<String>, PkiError> {
    let mut lacking = Vec::new();
    for member in members(folder, spec, now)? {
        let urls = [
            (LeafRole::Client, &member.client_urls),
            (LeafRole::Peer, &member.peer_urls),
        ];
        let seen = urls.iter().flat_map(|(role, urls)| {
            urls.iter().map(|url| {
                let parsed: HttpUrl = url.parse()?;
                look(&parsed, *role).map_err(|why| format!("{url}: {why}"))
            })
        });
        let name = match member.name.as_str() {
            "" => "a member that never started",
            name => name,
        };
        let found: Result<Vec<()>, String> = seen.collect();
        match found {
            Err(why) => lacking.push(format!("{name} ({why})")),
            Ok(_) if member.client_urls.is_empty() => {
                lacking.push(format!("{name} (it has no client URL)"));
            }
            Ok(_) => {}
        }
    }
    Ok(lacking)
}

/// A member in the response of the JSON gateway.
#[derive(Debug, Deserialize)]
struct Member {
    #[serde(default)]
    name: String,
    #[serde(default, rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(default, rename = "clientURLs")]
    client_urls: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Members {
    members: Vec<Member>,
}

/// Requests the list of members from this host's member.
fn members(folder: &Folder, spec: &Spec, now: u64) -> Result<Vec<Member>, PkiError> {
    let fault = |why: String| {
        PkiError::Refused(format!(
            "this host's member did not return the list of members: {why}"
        ))
    };
    let bundle = folder::read(&folder.bundle_path())?.unwrap_or_default();
    let config = shown(&folder.authority()?, LeafRole::Client, &bundle, now).map_err(fault)?;
    let url = spec.local_client();
    let answer = probe::ask(
        &url,
        config,
        (&Method::POST, "/v3/cluster/member/list", "{}"),
    )
    .map_err(|error| fault(format!("{url}: {error}")))?;
    let members: Members =
        serde_json::from_str(&answer).map_err(|error| fault(format!("{url}: {error}")))?;
    Ok(members.members)
}
