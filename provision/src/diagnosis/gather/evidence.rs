//! Gathers the [`Evidence`] for the claims behind "Healthy".

use std::time::Duration;

use super::{Observer, TIMEOUT, file_access, join};
use crate::applications::single_host;
use crate::client::{MemberAddress, MemberClient, MemberError, holder};
use crate::command::CommandError;
use crate::config::{ClientEntry, Spec};
use crate::diagnosis::evidence::{Access, Evidence, Verdict};
use crate::diagnosis::observation::Observed;
use crate::diagnosis::rules::CRASH_WINDOW;
use crate::host::systemd;
use crate::paths::SERVER_UNIT;

/// The default timeout of etcd's clients.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The caller lists the bucket, so `is_in_bucket` is left empty.
pub(super) fn observe(observer: Observer<'_>, server_process: Option<u32>) -> Evidence {
    let of_host = || {
        let crashes = systemd::recent_crashes(SERVER_UNIT, CRASH_WINDOW);
        let denied = file_access::denied_paths(observer, server_process);
        (
            crashes.map_err(|error| error.to_string()),
            denied.map_err(|error| error.to_string()),
        )
    };
    let ((commit, access), (of_host, operation)) = join(
        || ask_member(observer.spec),
        || {
            join(
                || systemd::is_running().then(of_host),
                || running_operation(observer.spec),
            )
        },
    );
    let (crashes, denied) = of_host.unzip();
    Evidence {
        commit,
        crashes,
        denied,
        access,
        operation,
        is_in_bucket: None,
    }
}

fn ask_member(spec: &Spec) -> (Verdict, Observed<Access>) {
    let mut client = match connect_to_voter(spec) {
        Ok(client) => client,
        Err(why) => return (Verdict::Unknown(why.clone()), Err(why)),
    };

    // A request for the alarms goes through the log, and changes no revision.
    let commit = match client.alarms() {
        Ok(_) => Verdict::Proven,
        Err(error) if is_unavailable(&error) => {
            return (Verdict::Refuted(error.to_string()), Err(error.to_string()));
        }
        Err(error) => Verdict::Unknown(error.to_string()),
    };
    (commit, access(spec, &mut client).map_err(|error| error.to_string()))
}

fn running_operation(spec: &Spec) -> Option<String> {
    let mut client = MemberClient::connect_for_probe(&MemberAddress::local(spec), TIMEOUT).ok()?;
    Some(holder(&mut client).ok()??.to_string())
}

/// Without a leader, a proposal would only wait for its timeout.
fn connect_to_voter(spec: &Spec) -> Observed<MemberClient> {
    let connect = |timeout| MemberClient::connect_for_probe(&MemberAddress::local(spec), timeout);
    let status = connect(TIMEOUT).and_then(|mut client| client.status());
    match status.map_err(|error| error.to_string())? {
        status if status.leader_id.is_none() => Err("the member has no leader".to_owned()),
        status if status.is_learner => Err("the member is a learner".to_owned()),
        _ => connect(COMMIT_TIMEOUT).map_err(|error| error.to_string()),
    }
}

/// Whether a write would have failed in the same way.
fn is_unavailable(error: &MemberError) -> bool {
    use tonic::Code::{DeadlineExceeded, ResourceExhausted, Unavailable};

    matches!(
        error,
        MemberError::TimedOut { .. }
            | MemberError::Refused {
                code: Unavailable | DeadlineExceeded | ResourceExhausted,
                ..
            }
    )
}

fn access(spec: &Spec, client: &mut MemberClient) -> Result<Access, CommandError> {
    let seen = client.conditions()?.certificates;
    Ok(Access {
        state: client.access()?,
        connecting: seen.into_iter().map(|certificate| certificate.name).collect(),
        configured: spec.clients.iter().map(ClientEntry::user).collect(),
        lost_address: single_host::lost_address(spec)?,
    })
}
