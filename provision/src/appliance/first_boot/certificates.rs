//! Gets the certificates of a host in a cluster that has its own CA.

use std::time::Duration;

use super::console::announce;
use crate::clock;
use crate::command::{CommandError, Failure, Hint, shell_command};
use crate::config::{Cluster, Spec, TlsMode};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::lock_host;
use crate::output::Output;
use crate::pki::{self, CertDir, JoinTarget, PkiError};

/// Pause between two attempts to reach the host that signs certificates.
const SIGNER_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How often to check whether certificates were installed.
const CERTIFICATES_POLL: Duration = Duration::from_secs(1);

/// Gets this host's certificates in a cluster that has its own CA. A host with a token requests the certificates; a
/// host without a token waits until an operator has installed them.
pub(super) fn get_certificates(
    global: &GlobalArguments,
    token: Option<&str>,
    spec: &Spec,
    output: &Output,
) -> Result<(), CommandError> {
    let is_alone = spec.cluster == Cluster::Single && token.is_none();
    if spec.tls.mode != TlsMode::ClusterCa || is_alone {
        return Ok(());
    }
    let dir = CertDir::for_host(&spec.tls);
    let host = pki::host_name();
    let is_missing_certificates = || {
        pki::missing_certificates(spec, &dir, &host, clock::unix_seconds())
            .is_some_and(|wanted| !wanted.roles.is_empty())
    };
    if !is_missing_certificates() {
        return Ok(());
    }
    if let Some(token) = token {
        let invitation: JoinTarget = token
            .trim()
            .parse()
            .map_err(|error| CommandError::usage(format!("provision.token: {error}")))?;
        let mut last_error = String::new();
        loop {
            // Lock the host only during each attempt, so that an operator can install certificates between attempts.
            let joined = {
                let _lock = lock_host(global)?;
                if !is_missing_certificates() {
                    return Ok(());
                }
                pki::join(
                    &dir,
                    spec,
                    &host,
                    &invitation,
                    pki::KeyPolicy::Reuse,
                    clock::unix_seconds(),
                )
            };
            match joined {
                // The signing host may start later than this host, so keep retrying.
                Err(error @ PkiError::SignerUnreachable { .. }) => {
                    if error.with_advice() != last_error {
                        last_error = error.with_advice();
                        output.progress(&last_error);
                    }
                    std::thread::sleep(SIGNER_RETRY_INTERVAL);
                }
                // The token has expired or is for other hosts. Retrying would not help.
                Err(PkiError::Refused(why)) => {
                    return Err(CommandError::usage(format!("this host's token was rejected: {why}"))
                        .hint(Hint::run(
                            "create a new one on the host that signs",
                            shell_command!["provision", "token", "create", "--allow", "NAME"],
                        ))
                        .hint(Hint::text("pass it to this host as provision.token")));
                }
                joined => {
                    let made = joined?.len();
                    output.progress(&format!("Received {made} certificates with the token"));
                    return Ok(());
                }
            }
        }
    }
    let text = "This host waits for certificates. On the first host of the cluster:\n\
                \x20   provision pki init\n\
                \x20   provision token create --allow NAME   # for each other host\n\
                On the other hosts: provision pki join TOKEN@HOST:2382, or the credential provision.token";
    announce(text)?;
    output.progress(text);
    while is_missing_certificates() {
        std::thread::sleep(CERTIFICATES_POLL);
    }
    Ok(())
}
