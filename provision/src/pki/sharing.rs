//! How the members keep each other's copy of the CA current. At each renewal, a host asks the signers of the others.
//!
//! A certificate alone does not get the key, because it outlives the membership, and its address may have gone to
//! another host. The signer reads the members from a quorum, connects to the listed peer URL, and requires that the
//! server there presents the same certificate.
//!
//! The holder of the old CA's key could pass that test by intercepting the connection. So a rotation that answers a leak
//! is never shared here; `rotate-ca --cluster` takes it to the members over ssh.

use serde::{Deserialize, Serialize};

use super::applications::ApplicationsRecord;
use super::client::{SignerRecord, peer_port, presented_certificate, request_as_member_at};
use super::protocol::{Purpose, SIGNER_PORT, SigningRequest};
use super::shared_authority::{self, signing_files};
use super::{CaStage, CertDir, LeafCertificate, PkiError, Rotation, SharedAuthority, confirm_join};
use crate::client::{MEMBER_TIMEOUT, MemberAddress, MemberClient, MemberError, parallel_map};
use crate::command::{CommandError, Failure};
use crate::config::{HttpUrl, Spec};
use crate::desired::render::PEER_COMMON_NAME;

/// The response of a signer.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Share {
    ForMember {
        /// Absent unless the host is behind.
        authority: Option<Box<SharedAuthority>>,
        applications: ApplicationsRecord,
    },
    NotMember,
}

/// What the other members have responded.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    received: Vec<Share>,
    is_own_member_down: bool,
    /// Why the remaining ones have sent nothing.
    pub(crate) errors: Vec<String>,
}

/// What has happened to this host's copy of the CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyChange {
    Received,
    /// The host is no longer a member.
    Deleted,
}

/// Responds to the host that has authenticated with `presented`.
pub(super) fn respond(
    dir: &CertDir,
    spec: &Spec,
    presented: &LeafCertificate,
    request: &SigningRequest,
) -> Result<Share, CommandError> {
    if presented.common_name != PEER_COMMON_NAME {
        return Err(CommandError::failed("this is not the certificate of a member"));
    }
    if is_replacing_keys(dir)? {
        return Err(CommandError::failed("the CA is being replaced over ssh"));
    }

    let members = MemberClient::connect(&MemberAddress::local(spec))?.members_linearizable()?;
    let urls = members.iter().flat_map(|member| &member.peer_urls);
    let own_urls: Vec<HttpUrl> = urls
        .flat_map(|url| url.parse())
        .filter(|url| presented.is_for_peer_url(url, request.peer_port))
        .collect();
    if own_urls.is_empty() {
        return Ok(Share::NotMember);
    }

    let authority = SharedAuthority::read(dir)?;
    let stage = authority.stage()?;
    let is_behind = request.stage.as_ref().is_none_or(|theirs| stage.succeeds(theirs));

    // A plain peer port shows no certificate, and lets anybody act as a member anyway.
    let serves_it = |url: &HttpUrl| {
        !url.is_https()
            || presented_certificate(dir, url).is_ok_and(|served| served.fingerprint() == presented.fingerprint())
    };
    if is_behind && !own_urls.iter().any(serves_it) {
        let text = format!("no member responds at {} with this certificate", own_urls[0]);
        return Err(CommandError::failed(text));
    }
    Ok(Share::ForMember {
        authority: is_behind.then(|| Box::new(authority)),
        applications: ApplicationsRecord::read(dir)?,
    })
}

fn is_replacing_keys(dir: &CertDir) -> Result<bool, PkiError> {
    Ok(Rotation::read(dir)?.is_some_and(|rotation| rotation.replaces_keys))
}

/// `None` without a usable key, so that the host gets another copy.
fn own_stage(dir: &CertDir) -> Result<Option<CaStage>, PkiError> {
    let rotation = Rotation::read(dir)?;
    let stage = SharedAuthority::read(dir).ok().and_then(|own| own.stage().ok());
    Ok(stage.map(|stage| CaStage { rotation, ..stage }))
}

/// The other members' peer URLs, as this host's member lists them.
fn listed_urls(spec: &Spec) -> Result<Vec<HttpUrl>, MemberError> {
    let mut client = MemberClient::connect_for_probe(&MemberAddress::local(spec), MEMBER_TIMEOUT)?;
    let own = client.status()?.member_id;
    let others = client.members()?.into_iter().filter(|member| member.id != own);
    let urls = others.flat_map(|member| member.peer_urls);
    Ok(urls.flat_map(|url| url.parse()).collect())
}

impl Shares {
    /// Changes no file, so the host need not be locked while it waits for a member that is down. `known_peers` is used
    /// if this host's member is down.
    pub(crate) fn fetch(
        dir: &CertDir,
        spec: &Spec,
        host: &str,
        known_peers: impl FnOnce() -> Vec<HttpUrl>,
    ) -> Result<Shares, PkiError> {
        if is_replacing_keys(dir)? {
            return Ok(Shares::default());
        }

        let listed = listed_urls(spec);
        let is_own_member_down = listed.is_err();
        let urls = listed.unwrap_or_else(|_| known_peers());
        let remote = urls.into_iter().filter(|url| !url.is_loopback());
        let mut signers = Vec::from_iter(remote.map(|url| url.with_port(SIGNER_PORT).authority()));

        // The host at which this one has joined may use another port, but it may also have left since.
        let stage = own_stage(dir)?;
        if stage.is_none() || signers.is_empty() {
            signers.extend(SignerRecord::read(dir)?.map(|signer| signer.to_string()));
        }
        signers.sort();
        signers.dedup();

        // A host with the key has no other reason to connect to that host. The request below reports any failure.
        let _ = confirm_join(dir);

        let request = SigningRequest {
            host: host.to_owned(),
            leaves: Vec::new(),
            peer_port: peer_port(spec),
            purpose: Purpose::Share,
            stage,
        };
        let mut shares = Shares {
            is_own_member_down,
            ..Shares::default()
        };
        for response in parallel_map(&signers, |signer| request_as_member_at(dir, signer, &request)) {
            match response {
                Ok(granted) => shares.received.extend(granted.share),
                Err(error) => shares.errors.push(error.with_advice()),
            }
        }
        Ok(shares)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.received.is_empty()
    }

    /// Installs what is newer than this host's files. The caller holds the host's lock, and then renews.
    pub(crate) fn adopt(&self, dir: &CertDir) -> Result<Option<CopyChange>, PkiError> {
        if is_replacing_keys(dir)? {
            return Ok(None);
        }

        // The host that says so has the key and a quorum, so this copy is never the last one.
        let is_removed = self.is_own_member_down
            && !self.is_empty()
            && self.received.iter().all(|share| matches!(share, Share::NotMember));
        if is_removed && dir.has_authority() {
            shared_authority::remove(dir, &signing_files())?;
            return Ok(Some(CopyChange::Deleted));
        }

        let mut change = None;
        for share in &self.received {
            let Share::ForMember {
                authority,
                applications,
            } = share
            else {
                continue;
            };

            // The revocations come first, so that the host never signs without them.
            applications.merge_into(dir)?;
            let Some(authority) = authority else { continue };
            let stage = authority.stage()?;
            let needs_ssh = stage.rotation.as_ref().is_some_and(|rotation| rotation.replaces_keys);
            if !needs_ssh && own_stage(dir)?.is_none_or(|own| stage.succeeds(&own)) {
                authority.install(dir)?;
                change = Some(CopyChange::Received);
            }
        }
        Ok(change)
    }
}
