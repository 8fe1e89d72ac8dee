//! Refuses to join a cluster in which an etcd can serve keys of its v2 API, unless the operator has consented.

use std::time::Duration;

use member::{V2_API_REMOVED_IN, v2_refusal};

use crate::config::Config;
use crate::handle::local_member::LocalMember;
use crate::startup::start_error::StartError;
use crate::startup::v2_keys::CONSENT_ROUTE;
use crate::sys::service_notify::ServiceNotify;
use crate::tasks::cluster_version::{ServerVersion, server_versions};

const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a member that waits for the deletion of the keys looks again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Only the log shows whether a cluster has v2 keys, so a joining member catches up before it publishes itself.
pub(super) async fn check(config: &Config, member: &LocalMember, notify: &ServiceNotify) -> Result<(), StartError> {
    let v2_writes = &member.v2_writes;
    if !v2_writes.is_joining() {
        return Ok(());
    }

    let mut has_reported = false;
    loop {
        catch_up(config, member).await?;
        let Some(names) = v2_writes.names_at_join() else {
            break;
        };
        if v2_writes.has_consent()? || has_peer_with_consent(member).await {
            tracing::warn!(
                keys = names,
                "dropping the keys of the v2 API, as --v2-deprecation allows"
            );
            v2_writes.record_consent(&names)?;
            break;
        }

        let servers = server_versions(member).await;
        let has_v2_api = |server: &ServerVersion| server.major_minor().is_some_and(|it| it < V2_API_REMOVED_IN);
        if !servers.iter().any(has_v2_api) {
            tracing::warn!(
                keys = names,
                "the log has keys of the v2 API, but no member that responds can serve them"
            );
            break;
        }

        // Without a quorum, the operator could neither delete the keys nor remove this member.
        let refusal = v2_refusal(&names);
        if others_have_quorum(member, &servers) {
            return Err(StartError::refused(&config.data_dir, refusal));
        }
        if !std::mem::replace(&mut has_reported, true) {
            tracing::error!("this member keeps the quorum, but serves no clients yet: {refusal}");
            notify.status("waiting for the deletion of etcd's v2 keys; see the log");
        }
        tokio::time::sleep(RECHECK_INTERVAL).await;
    }
    Ok(v2_writes.finish_join()?)
}

async fn catch_up(config: &Config, member: &LocalMember) -> Result<(), StartError> {
    while member.linearizable_state().await.is_err() {
        tokio::time::sleep(config.heartbeat_interval).await;
    }

    // Entries are applied before this member's log has them, but the database waits for the log.
    let flushed = member.flush().await;
    flushed
        .map(drop)
        .map_err(|status| StartError::Cluster(status.message().to_owned()))
}

async fn has_peer_with_consent(member: &LocalMember) -> bool {
    let members = member.state().members.clone();
    let others = members.iter().filter(|other| other.id != member.identity().member);
    let urls: Vec<&String> = others.flat_map(|other| &other.peer_urls).collect();
    for url in urls {
        let response = member.peer_client().get(url, CONSENT_ROUTE, PEER_TIMEOUT).await;
        if response.is_ok_and(|response| response.body() == "true") {
            return true;
        }
    }
    false
}

fn others_have_quorum(member: &LocalMember, servers: &[ServerVersion]) -> bool {
    let voters: Vec<_> = servers.iter().filter(|server| !server.member.learner).collect();
    let responding = voters
        .iter()
        .filter(|server| server.member.id != member.identity().member && server.etcd.is_some());
    responding.count() > voters.len() / 2
}
