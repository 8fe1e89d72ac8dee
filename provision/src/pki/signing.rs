//! Decides about one request to the signing host, and signs its certificates.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rcgen::{CertificateSigningRequestParams, PublicKeyData};
use rustls::ServerConnection;

use super::authority::fingerprint;
use super::hosts::{JoinedHost, JoinedHosts};
use super::protocol::{Connection, Envelope, GrantedCertificates, Purpose, SigningRequest, SigningResponse};
use super::sharing::Share;
use super::token::{TokenClaim, allows};
use super::{
    Applications, CertDir, CertificateAuthority, CertificateSpec, LeafCertificate, PkiError, TokenStore, TrustedCas,
    application_of, cert_dir, common_name, sharing,
};
use crate::client::{MemberAddress, MemberClient};
use crate::clock;
use crate::command::CommandError;
use crate::config::{CA_VALIDITY, Cluster, LeafRole, Spec, TimeSpan, is_application_name, is_certificate_name};
use crate::desired::render::PEER_COMMON_NAME;

/// Limit of names in one certificate.
const NAMES_MAX: usize = 64;
/// How long this host's member may take to list the members. Its last list is used otherwise.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);

/// A well-formed request.
struct Signing<'a> {
    dir: &'a CertDir,
    spec: &'a Spec,
    request: SigningRequest,
    csrs: Vec<CertificateSigningRequestParams>,
    names: Vec<String>,
    now: u64,
}

/// Returns the response, and a line for the journal. `state_lock` makes concurrent requests wait for each other without
/// the timeout of the files' locks.
pub(super) fn handle_request(
    dir: &CertDir,
    spec: &Spec,
    connection: &Connection<ServerConnection>,
    envelope: &Envelope,
    state_lock: &Mutex<()>,
) -> Result<(SigningResponse, String), CommandError> {
    let signing = Signing::parse(dir, spec, &envelope.body)?;
    // A panic in another thread cannot leave incomplete files, so a poisoned lock is safe to use.
    let lock = || state_lock.lock().unwrap_or_else(PoisonError::into_inner);
    let granted = if let Some(proof) = &envelope.token {
        let keys: Vec<u8> = signing
            .csrs
            .iter()
            .flat_map(|csr| csr.public_key.subject_public_key_info())
            .collect();
        let claim = TokenClaim {
            id: &proof.id,
            host: &signing.request.host,
            keys: &fingerprint(&keys),
            binding: &connection.binding().map_err(CommandError::caused_by)?,
            message: &envelope.body,
            proof: &proof.proof,
        };
        let _guard = lock();
        JoinedHosts::update(dir, |hosts| signing.for_token(hosts, &claim)).flatten()
    } else {
        let presented = connection.tls().peer_certificates().and_then(<[_]>::first);
        let presented =
            presented.ok_or_else(|| CommandError::failed("the host sent neither a token nor a certificate"))?;
        let presented = LeafCertificate::from_der(presented).map_err(CommandError::caused_by)?;
        if signing.request.purpose == Purpose::Application {
            signing.for_application(&presented)
        } else if signing.request.purpose == Purpose::Share {
            let share = Some(sharing::respond(dir, spec, &presented, &signing.request)?);
            let granted = signing.grant(&dir.authority()?, Vec::new());
            granted.map(|granted| GrantedCertificates { share, ..granted })
        } else {
            let members = signing.needs_membership().then(|| peer_urls(spec)).flatten();
            let _guard = lock();
            JoinedHosts::update(dir, |hosts| {
                if let Some(members) = members {
                    hosts.members = members;
                }
                signing.for_joined_host(hosts, &presented)
            })
            .flatten()
        }
    };
    let granted = granted?;
    let description = signing.describe(&granted);
    Ok((SigningResponse::Granted(granted), description))
}

impl<'a> Signing<'a> {
    fn parse(dir: &'a CertDir, spec: &'a Spec, body: &str) -> Result<Signing<'a>, CommandError> {
        let request: SigningRequest = serde_json::from_str(body).map_err(CommandError::caused_by)?;
        let names: Vec<String> = request.leaves.iter().flat_map(|leaf| leaf.names.clone()).collect();
        if names.len() > NAMES_MAX * LeafRole::ALL.len() || request.leaves.len() > LeafRole::ALL.len() {
            return Err(CommandError::failed(
                "the request has more certificates or names than a host needs",
            ));
        }
        let is_valid_name = match request.purpose {
            Purpose::Application => is_application_name,
            _ => is_certificate_name,
        };
        if !is_valid_name(&request.host) {
            return Err(CommandError::failed(format!(
                "{:?} is not a valid host name",
                request.host
            )));
        }
        if let Some(bad) = names.iter().find(|name| !is_certificate_name(name)) {
            return Err(CommandError::failed(format!(
                "{bad:?} is not a valid name for a certificate"
            )));
        }
        let mut csrs = Vec::new();
        for leaf in &request.leaves {
            let listens = matches!(leaf.role, LeafRole::Server | LeafRole::Peer);
            if listens == leaf.names.is_empty() {
                return Err(CommandError::failed(format!(
                    "the names do not match a {} certificate",
                    leaf.role
                )));
            }
            let csr = CertificateSigningRequestParams::from_pem(&leaf.request);
            csrs.push(csr.map_err(|error| CommandError::failed(format!("the request for {}: {error}", leaf.role)))?);
        }
        Ok(Signing {
            dir,
            spec,
            request,
            csrs,
            names,
            now: clock::unix_seconds(),
        })
    }

    /// A host that is about to become a member may already fetch the CAs.
    fn needs_membership(&self) -> bool {
        !self.csrs.is_empty() || self.request.purpose == Purpose::Check
    }

    fn for_token(&self, hosts: &mut JoinedHosts, claim: &TokenClaim<'_>) -> Result<GrantedCertificates, PkiError> {
        let redeemed = TokenStore::update(self.dir, |tokens| tokens.redeem(claim, &self.names, self.now))?
            .map_err(PkiError::refused)?;
        let (granted, peer) = self.sign_for_host()?;
        let host = JoinedHost {
            name: self.request.host.clone(),
            allowed: redeemed.allowed,
            shown: peer.iter().map(LeafCertificate::fingerprint).collect(),
            peer: peer.and_then(|peer| self.peer_address(&peer)),
            seen: self.now,
        };
        hosts.join(host)?;
        Ok(GrantedCertificates {
            signer_proof: Some(redeemed.signer_proof),
            ..granted
        })
    }

    fn for_joined_host(
        &self,
        hosts: &mut JoinedHosts,
        presented: &LeafCertificate,
    ) -> Result<GrantedCertificates, PkiError> {
        let name = &self.request.host;
        let may_be_member = hosts.may_be_member(presented, self.request.peer_port);
        let fingerprint = presented.fingerprint();
        let host = hosts
            .find_by_fingerprint(&fingerprint)
            .filter(|host| host.name == *name && presented.common_name == PEER_COMMON_NAME)
            .ok_or_else(|| {
                PkiError::refused("no host has joined with this certificate; join again with a token".to_owned())
            })?;
        if let Some(other) = self.names.iter().find(|it| !allows(&host.allowed, it)) {
            return Err(PkiError::refused(format!(
                "{name} is not allowed to use the name {other}; join again with a token that allows it"
            )));
        }
        if self.needs_membership() && !may_be_member {
            return Err(PkiError::refused(format!(
                "{name} is not a member of the cluster, so it needs a token"
            )));
        }
        delete_seed_token(self.dir, name, &host.allowed)?;
        let (granted, peer) = self.sign_for_host()?;
        if self.request.peer_port.is_some() {
            host.peer = self.peer_address(presented);
        }
        if let Some(peer) = peer {
            host.record_renewal(&fingerprint, peer.fingerprint());
        }
        match self.request.purpose {
            Purpose::RetireOldKeys => host.shown = vec![fingerprint],
            Purpose::Sign => host.seen = self.now,
            Purpose::Check | Purpose::Application | Purpose::Share => {}
        }
        Ok(granted)
    }

    /// An application stays with the CA of its certificate, so that a leaked key cannot follow a rotation.
    fn for_application(&self, presented: &LeafCertificate) -> Result<GrantedCertificates, PkiError> {
        let (name, user) = (&self.request.host, &presented.common_name);
        let Applications {
            validities,
            endpoints,
            revoked,
        } = Applications::read(self.dir)?;
        let is_own_certificate = application_of(user) == name && presented.names.is_empty();
        let Some(seconds) = validities.get(name).filter(|_| is_own_certificate) else {
            return Err(PkiError::refused(format!("the cluster's file has no client {user:?}")));
        };
        if revoked.user_of(name) != *user || !self.may_be_user(user)? {
            return Err(PkiError::refused(format!(
                "this certificate was revoked when {name} was removed; copy its new files here"
            )));
        }

        let has_issued = |ca: &CertificateAuthority| {
            TrustedCas::read(ca.pem())
                .and_then(|ca| presented.verify(LeafRole::Client, &ca, self.now))
                .is_ok()
        };
        let candidates = [Some(self.dir.authority()?), self.dir.authority_named("next").ok()];
        let Some(authority) = candidates.into_iter().flatten().find(has_issued) else {
            return Err(PkiError::refused(format!(
                "the CA was replaced; {name} needs new files from provision deploy"
            )));
        };
        let certificate = CertificateSpec {
            role: LeafRole::Client,
            common_name: user.clone(),
            names: Vec::new(),
            validity: TimeSpan::from_secs(*seconds),
        };
        let leaves = self
            .csrs
            .iter()
            .map(|csr| authority.sign(&certificate, &csr.public_key, self.clock()))
            .collect::<Result<_, _>>()?;

        // On a clone, the record has the address of the original.
        let is_alone = self.spec.cluster == Cluster::Single && !self.spec.clients.is_empty();
        Ok(GrantedCertificates {
            endpoints: if is_alone {
                super::own_endpoints(self.spec)
            } else {
                endpoints
            },
            has_short_validity: certificate.validity < CA_VALIDITY,
            ..self.grant(&authority, leaves)?
        })
    }

    /// This host may have missed a revocation while it was down, so in a cluster a quorum has the last word.
    fn may_be_user(&self, user: &str) -> Result<bool, PkiError> {
        if self.spec.cluster == Cluster::Single {
            return Ok(true);
        }
        let access = MemberClient::connect(&MemberAddress::local(self.spec)).and_then(|mut client| {
            client.members_linearizable()?;
            client.access_names()
        });
        let access = access.map_err(|error| PkiError::refused(format!("cannot list the users: {error}")))?;
        Ok(access.users.contains_key(user) && !access.revoked.contains(user))
    }

    fn clock(&self) -> super::ClockReading {
        super::read_clock(self.dir, &self.spec.tls, self.now)
    }

    /// Also returns the new peer certificate, if there is one.
    fn sign_for_host(&self) -> Result<(GrantedCertificates, Option<LeafCertificate>), PkiError> {
        let authority = self.dir.authority()?;
        let mut leaves = Vec::new();
        let mut peer = None;
        for (leaf, csr) in self.request.leaves.iter().zip(&self.csrs) {
            let certificate = CertificateSpec {
                role: leaf.role,
                common_name: common_name(leaf.role, &leaf.names),
                names: leaf.names.clone(),
                validity: self.spec.tls.validity,
            };
            let pem = authority.sign(&certificate, &csr.public_key, self.clock())?;
            if leaf.role == LeafRole::Peer {
                peer = Some(LeafCertificate::read(&pem).map_err(PkiError::refused)?);
            }
            leaves.push(pem);
        }
        Ok((self.grant(&authority, leaves)?, peer))
    }

    fn grant(&self, authority: &CertificateAuthority, leaves: Vec<String>) -> Result<GrantedCertificates, PkiError> {
        Ok(GrantedCertificates {
            bundle: cert_dir::read(&self.dir.bundle_path())?.unwrap_or_default(),
            authority: authority.pem().to_owned(),
            leaves,
            signer_proof: None,
            endpoints: Vec::new(),
            has_short_validity: false,
            share: None,
        })
    }

    /// The first name of a peer certificate is the advertised one.
    fn peer_address(&self, peer: &LeafCertificate) -> Option<String> {
        Some(format!("{}:{}", peer.names.first()?, self.request.peer_port?))
    }

    fn describe(&self, granted: &GrantedCertificates) -> String {
        let SigningRequest {
            host, leaves, purpose, ..
        } = &self.request;
        let roles: Vec<&str> = leaves.iter().map(|leaf| leaf.role.name()).collect();
        match purpose {
            _ if !roles.is_empty() => format!("signed {} for {host}", roles.join(", ")),
            Purpose::Sign => format!("sent the trusted CAs to {host}"),
            Purpose::RetireOldKeys => format!("the earlier keys of {host} can no longer renew"),
            Purpose::Share if matches!(granted.share, Some(Share::ForMember { authority: Some(_), .. })) => {
                format!("sent the CA's key to {host}")
            }
            Purpose::Check | Purpose::Application | Purpose::Share => String::new(),
        }
    }
}

fn peer_urls(spec: &Spec) -> Option<Vec<String>> {
    let mut client = MemberClient::connect_for_probe(&MemberAddress::local(spec), MEMBERS_TIMEOUT).ok()?;
    Some(
        client
            .members()
            .ok()?
            .into_iter()
            .flat_map(|member| member.peer_urls)
            .collect(),
    )
}

/// Deletes the token of a host's seed, after the host has shown that it has its certificates.
fn delete_seed_token(dir: &CertDir, host: &str, allowed: &[String]) -> Result<(), PkiError> {
    // Most requests are renewals, which must not depend on writing the tokens.
    if TokenStore::read(dir)?.seed_token_of(host, allowed).is_none() {
        return Ok(());
    }
    TokenStore::update(dir, |tokens| {
        if let Some(at) = tokens.seed_token_of(host, allowed) {
            tokens.tokens.remove(at);
        }
    })
}
