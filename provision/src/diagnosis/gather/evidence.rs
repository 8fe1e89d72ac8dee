//! Gathers the [`Evidence`] for the claims behind "Healthy".

use std::time::Duration;

use super::{ACCEPT_TIMEOUT, Observer, TIMEOUT, file_access, join};
use crate::applications::single_host;
use crate::client::net::Timeouts;
use crate::client::{MemberAddress, MemberClient, MemberError, holder};
use crate::command::CommandError;
use crate::config::{ClientEntry, Host, HttpUrl, Spec};
use crate::diagnosis::evidence::{Access, Evidence, Verdict};
use crate::diagnosis::observation::Observed;
use crate::diagnosis::rules::CRASH_WINDOW;
use crate::host::files::lock;
use crate::host::network::addresses::missing_address;
use crate::host::systemd;
use crate::paths::{self, SERVER_UNIT};
use crate::pki;

/// The default timeout of etcd's clients.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The caller lists the bucket, so its parts are left empty.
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
                || operation_on_host(server_process).or_else(|| operation_on_cluster(observer.spec)),
            )
        },
    );
    let (crashes, denied) = of_host.unzip();
    let untried_drop_in =
        systemd::is_running().then(|| file_access::untried_drop_in().map_err(|error| error.to_string()));
    Evidence {
        commit,
        crashes,
        denied,
        untried_drop_in,
        access,
        operation,
        is_in_bucket: None,
        other_store: None,
        clone_sign: None,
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

fn operation_on_host(server_process: Option<u32>) -> Option<String> {
    if !systemd::is_running() {
        return None;
    }
    let operation = if lock::is_held(paths::HOST_LOCK.as_ref()) {
        "another provision command is running"
    } else {
        // A server that waits for a quorum keeps the boot from ending.
        match systemd::system_state().as_deref() {
            Some("initializing" | "starting") if server_process.is_none() => "the host is booting",
            Some("stopping") => "the host is shutting down",
            _ => return None,
        }
    };
    Some(format!("{operation} on {}", pki::host_name()))
}

fn operation_on_cluster(spec: &Spec) -> Option<String> {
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
        deployed: None,
        revoked: crate::applications::recorded_on_host(spec)?.revoked,
        requires_users: spec.requires_users(),
        has_plain_port: spec.keeps_plain_port(),
        lost_address: single_host::lost_address(spec)?,
        endpoint_error: endpoint_error(spec),
    })
}

/// An endpoint that is no address of this host may be that of a NAT gateway, which only other hosts can reach.
fn endpoint_error(spec: &Spec) -> Option<String> {
    if spec.clients.is_empty() {
        return None;
    }
    let url: HttpUrl = single_host::endpoints(spec).pop()?.parse().ok()?;
    if !matches!(url.host(), Host::Ip(_)) || missing_address(&url).is_some() {
        return None;
    }
    let timeouts = Timeouts {
        accept: ACCEPT_TIMEOUT,
        total: TIMEOUT,
    };
    let error = MemberClient::connect_for_probe(&MemberAddress::new(spec, url), timeouts).err()?;
    Some(error.to_string())
}
