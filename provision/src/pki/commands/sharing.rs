//! The steps with which commands keep this host's copy of the CA current.

use std::time::Duration;

use serde_json::json;

use super::common::{PHASE, show_issued};
use super::token::start_signing;
use crate::client::contact::other_peer_urls;
use crate::clock::{self, Deadline};
use crate::command::{CommandError, shell_command};
use crate::config::{Cluster, Spec, TlsMode};
use crate::host::RealHost;
use crate::host::facts::recorded_state;
use crate::host::records::deployed;
use crate::output::{Output, StepStatus};
use crate::pki::{self, CaCopy, CertDir, CopyChange, PkiError, Shares};

/// How long a new member tries to get the key. The member of the host that has it may start a little later.
pub(crate) const NEW_MEMBER_WAIT: Duration = Duration::from_secs(20);
/// A signer accepts one connection a second from each address, and an attempt has two.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub(super) fn fetch(dir: &CertDir, spec: &Spec) -> Result<Shares, PkiError> {
    Shares::fetch(dir, spec, &pki::host_name(), || {
        // Without the record, the settings may still name a member.
        let state = RealHost::open(None).ok().and_then(|host| recorded_state(&host).ok());
        other_peer_urls(spec, state.and_then(|state| state.cluster).as_ref())
    })
}

/// The caller holds the host's lock.
pub(super) fn adopt(dir: &CertDir, spec: &Spec, shares: &Shares, output: &Output) -> Result<(), PkiError> {
    let had_key = dir.has_usable_authority();
    let change = shares.adopt(dir)?;
    if change == Some(CopyChange::Deleted) {
        CaCopy::remove_all(spec)?;
    }
    let (status, text) = match change {
        Some(CopyChange::Received) if had_key => (StepStatus::Changed, "followed the replacement of the CA".to_owned()),
        Some(CopyChange::Received) => {
            start_signing(spec, output);
            (StepStatus::Changed, "got the CA's key from another member".to_owned())
        }
        Some(CopyChange::Deleted) => (
            StepStatus::Changed,
            "deleted the CA's key, because this host is no longer a member".to_owned(),
        ),
        None if !had_key && CaCopy::to_take(dir, spec)?.is_some() => {
            CaCopy::take(dir, spec)?;
            start_signing(spec, output);
            (
                StepStatus::Changed,
                "took the CA's key from its copy in the data directory".to_owned(),
            )
        }
        None if had_key || shares.errors.is_empty() => return Ok(()),
        None => (
            StepStatus::Warning,
            format!(
                "no member has given this host the CA's key; each renewal tries again ({}). If no member has the key, \
                 put a copy into {} and start holdfast-pki, or replace the CA: {}",
                shares.errors.join("; "),
                dir.authority_path("ca.key").display(),
                shell_command!["provision", "pki", "rotate-ca", "--cluster", deployed::file_argument()]
            ),
        ),
    };
    output.log(status, PHASE, &text, json!({}));
    Ok(())
}

/// Gets the CA's key for a serving member that lacks it. The member serves without, so a failure is only a warning. The
/// caller holds the host's lock.
pub(crate) fn become_signer(spec: &Spec, wait: Duration, output: &Output) {
    let dir = CertDir::for_host(&spec.tls);
    if spec.tls.mode != TlsMode::ClusterCa || spec.cluster == Cluster::Single || dir.has_authority() {
        return;
    }
    if let Err(error) = try_become_signer(&dir, spec, Deadline::within(wait), output) {
        let text = format!("this host may lack the CA's key: {error}. Next: provision pki renew");
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
    }
}

fn try_become_signer(dir: &CertDir, spec: &Spec, deadline: Deadline, output: &Output) -> Result<(), CommandError> {
    let mut shares = fetch(dir, spec)?;
    while shares.is_empty() && pki::can_renew(dir) && !deadline.remaining().is_zero() {
        std::thread::sleep(RETRY_INTERVAL);
        shares = fetch(dir, spec)?;
    }
    adopt(dir, spec, &shares, output)?;

    // A host with the key also signs its own addresses.
    if dir.has_authority() {
        show_issued(
            &pki::renew(dir, spec, &pki::host_name(), clock::unix_seconds())?,
            output,
        );
    }
    Ok(())
}
