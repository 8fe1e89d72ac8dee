//! Gets the certificates of a host that boots from a seed of `provision seeds`.
//!
//! A rebuilt host boots from its old seed too, and `provision deploy` must be able to take it over. So the waits here
//! do not lock the host, and end when another command installs a CA.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::time::Duration;

use super::cluster_seed::DEPLOY_HINT;
use super::console::announce;
use crate::appliance::seed::{Enrollment, SeedDocument};
use crate::client::parallel_map;
use crate::clock;
use crate::command::{CommandError, Failure};
use crate::config::{HttpUrl, ListedMember, Spec};
use crate::host::file_error;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::lock_host;
use crate::output::Output;
use crate::pki::{self, CertDir, PkiError, SIGNER_PORT, SeedJoin, StoredToken, TokenSecret};
use crate::setup::first_boot_state::clear_announcement;

/// Pause between two attempts. The signing host accepts one connection a second from each address.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for connecting to another host's peer port; long enough for one lost SYN.
const PEER_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Who gave the host its certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Enrolled {
    /// The first boot did, or the host needs none.
    Done,
    /// Another command has begun to, and the first boot must leave the host to it.
    ByAnotherCommand,
}

struct Enroller<'a> {
    global: &'a GlobalArguments,
    spec: &'a Spec,
    output: &'a Output,
    dir: CertDir,
    host: String,
    expires_at: u64,
}

/// Waits, at most until the seed expires, for this host's certificates.
pub(super) fn enroll(
    global: &GlobalArguments,
    seed: &SeedDocument,
    spec: &Spec,
    output: &Output,
) -> Result<Enrolled, CommandError> {
    let (dir, host) = (CertDir::for_host(&spec.tls), pki::host_name());
    let missing = pki::missing_certificates(spec, &dir, &host, clock::unix_seconds());
    let Some(enrollment) = &seed.enrollment else {
        return Ok(Enrolled::Done);
    };
    if missing.is_none_or(|missing| missing.roles.is_empty()) {
        return Ok(Enrolled::Done);
    }
    let enroller = Enroller {
        global,
        spec,
        output,
        dir,
        host,
        expires_at: seed.expires_at,
    };
    let enrolled = match enrollment {
        Enrollment::CreateCa { tokens } => enroller.create_ca(tokens)?,
        Enrollment::Join { signer, token } => enroller.join(&signer.parse().map_err(CommandError::usage)?, token)?,
    };
    clear_announcement();
    Ok(enrolled)
}

/// Has the signing host delete the seed's token. A failure is not fatal: the token works only with this host's keys.
pub(super) fn confirm(seed: &SeedDocument, spec: &Spec, output: &Output) {
    if let Some(Enrollment::Join { .. }) = seed.enrollment
        && let Err(error) = pki::confirm_join(&CertDir::for_host(&spec.tls))
    {
        output.progress(&format!(
            "The seed's token is deleted at the next contact with the signing host: {}",
            error.with_advice()
        ));
    }
}

impl Enroller<'_> {
    fn create_ca(&self, tokens: &[StoredToken]) -> Result<Enrolled, CommandError> {
        let is_resumed = self.knows_ca();
        if !is_resumed {
            self.wait_for_all_hosts()?;
        }
        let _lock = lock_host(self.global)?;
        if !is_resumed && self.knows_ca() {
            return Ok(Enrolled::ByAnotherCommand);
        }
        let now = clock::unix_seconds();
        pki::create_seeded_ca(&self.dir, self.spec, tokens, now)?;
        pki::issue_missing(&self.dir, self.spec, &self.host, now)?;
        self.output.progress("This host has the cluster's CA");
        Ok(Enrolled::Done)
    }

    /// Waits until every other host has requested certificates with its seed, or another command has installed a CA.
    ///
    /// A quorum would not do: a majority that was rebuilt from its old seeds would create a second cluster while the
    /// hosts with the data are down.
    fn wait_for_all_hosts(&self) -> Result<(), CommandError> {
        let listener = listen()?;
        let mut missing: Vec<&str> = self.others().iter().map(|other| other.name.as_str()).collect();
        let mut shown = 0;
        loop {
            let waiting = pki::waiting_hosts(&listener);
            missing.retain(|name| !waiting.iter().any(|waiting| waiting == name));
            if self.knows_ca() {
                return Ok(());
            }
            self.refuse_running_cluster()?;
            self.refuse_expired_seed()?;
            if missing.is_empty() {
                return Ok(());
            }
            if shown != missing.len() {
                shown = missing.len();
                self.show(&format!(
                    "This host creates the cluster when all hosts have booted from their seeds. It waits on port {SIGNER_PORT} for: {}",
                    missing.join(", ")
                ))?;
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    fn join(&self, signer: &HttpUrl, token: &TokenSecret) -> Result<Enrolled, CommandError> {
        let is_resumed = self.knows_ca();
        let is_taken_over = || !is_resumed && self.knows_ca();
        self.refuse_expired_seed()?;
        let join = {
            let _lock = lock_host(self.global)?;
            SeedJoin::prepare(&self.dir, self.spec, &self.host, signer, token)?
        };
        let address = signer.authority();
        self.show(&format!("This host waits for its certificates from {address}."))?;
        let mut last_cause = String::new();
        let response = loop {
            let result = join.send();
            if is_taken_over() {
                return Ok(Enrolled::ByAnotherCommand);
            }
            match result {
                Err(PkiError::SignerUnreachable { cause, .. }) if cause == last_cause => {}
                Err(PkiError::SignerUnreachable { cause, .. }) => {
                    self.output.progress(&format!("{address} does not sign yet: {cause}"));
                    last_cause = cause;
                }
                Err(PkiError::Refused(why)) => {
                    return Err(refusal(format!(
                        "no certificates for this host's seed from {why}. A seed works once, and only with the seeds that were written together with it"
                    )));
                }
                result => break result?,
            }
            self.refuse_expired_seed()?;
            std::thread::sleep(RETRY_INTERVAL);
        };
        {
            let _lock = lock_host(self.global)?;
            if is_taken_over() {
                return Ok(Enrolled::ByAnotherCommand);
            }
            let count = join.install(&response, clock::unix_seconds())?.len();
            self.output
                .progress(&format!("Received {count} certificates with the seed's token"));
        }
        Ok(Enrolled::Done)
    }

    fn knows_ca(&self) -> bool {
        self.dir.has_authority() || self.dir.bundle_path().exists()
    }

    fn refuse_expired_seed(&self) -> Result<(), CommandError> {
        if clock::unix_seconds() < self.expires_at {
            return Ok(());
        }
        let end = timespec::format_utc(self.expires_at);
        Err(refusal(format!("this host's seed expired at {end}")))
    }

    fn others(&self) -> Vec<&ListedMember> {
        self.spec
            .cluster
            .listed()
            .iter()
            .filter(|member| Some(member.name.as_str()) != self.spec.fixed_name())
            .collect()
    }

    /// A host listens on its peer port only once it has certificates, so if one does, the cluster has a CA already.
    fn refuse_running_cluster(&self) -> Result<(), CommandError> {
        let running = parallel_map(self.others(), |member| is_listening(&member.peer).then_some(member));
        match running.into_iter().flatten().next() {
            None => Ok(()),
            Some(ListedMember { name, peer }) => Err(refusal(format!(
                "{name} already listens at {peer}, so the cluster exists, and this host created no second CA"
            ))),
        }
    }

    fn show(&self, text: &str) -> Result<(), CommandError> {
        let text = format!("{text}\n{DEPLOY_HINT}");
        self.output.progress(&text);
        Ok(announce(&text)?)
    }
}

/// An error after which systemd does not restart the first boot.
fn refusal(why: String) -> CommandError {
    CommandError::refused(why)
}

fn listen() -> Result<TcpListener, CommandError> {
    let addresses = [
        SocketAddr::from((Ipv6Addr::UNSPECIFIED, SIGNER_PORT)),
        SocketAddr::from((Ipv4Addr::UNSPECIFIED, SIGNER_PORT)),
    ];
    let listener =
        TcpListener::bind(&addresses[..]).and_then(|listener| listener.set_nonblocking(true).map(|()| listener));
    Ok(listener.map_err(file_error("listen on port", SIGNER_PORT))?)
}

fn is_listening(url: &HttpUrl) -> bool {
    crate::client::net::connect(url, PEER_CONNECT_TIMEOUT).is_ok()
}
