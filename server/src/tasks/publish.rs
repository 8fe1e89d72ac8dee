//! After startup, publishes the member's name and client URLs to the cluster, and the cluster version if there is none
//! yet.

use std::time::Duration;

use dialer::primary_address;
use tonic::{Code, Status};

use crate::config::Config;
use crate::handle::local_member::LocalMember;
use crate::tasks::cluster_version;
use crate::tasks::member_attributes::{ClusterUpdate, publish_update};

/// Pause between attempts while there is no leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// How long clients may be sent to an address that DHCP has taken away.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Publishes the member's attributes and, if needed, the cluster version. Returns once both are published, which
/// requires a leader.
pub(crate) async fn publish(config: &Config, member: &LocalMember) -> Result<(), Status> {
    let address = if config.advertise_address_for.is_empty() {
        None
    } else {
        primary_address()
    };
    publish_urls(config, member, config.client_urls_at(address)).await
}

/// With `--advertise-address-for`, publishes the client URLs again whenever the host's address changes. Never returns.
pub(crate) async fn follow_address(config: &Config, member: &LocalMember) {
    if config.advertise_address_for.is_empty() {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(ADDRESS_CHECK_INTERVAL).await;

        // A host that has lost its link will probably get the same address back.
        let Some(address) = primary_address() else {
            continue;
        };
        let urls = config.client_urls_at(Some(address));
        let members = member.state().members.clone();
        if members
            .get(member.identity().member)
            .is_some_and(|own| own.client_urls != urls)
        {
            match publish_urls(config, member, urls).await {
                Ok(()) => tracing::info!(%address, "advertising the host's new address to clients"),
                Err(status) => {
                    tracing::warn!(%address, error = status.message(), "cannot advertise the host's new address");
                }
            }
        }
    }
}

async fn publish_urls(config: &Config, member: &LocalMember, urls: Vec<String>) -> Result<(), Status> {
    let id = member.identity().member;
    loop {
        let members = member.state().members.clone();
        let update = match members.get(id) {
            Some(own) if own.name != config.name || own.client_urls != urls => ClusterUpdate::Attributes {
                id,
                name: config.name.clone(),
                client_urls: urls.clone(),
            },
            Some(_) if member.linearizable_state().await.is_ok() => {
                if member.is_leader() && member.cluster_version().is_none() {
                    cluster_version::reconcile(member).await;
                }

                // Clients such as Patroni cannot parse the version "not_decided". A follower learns the first one a moment later.
                let decided = async {
                    while member.cluster_version().is_none() {
                        tokio::time::sleep(RETRY_INTERVAL).await;
                    }
                };
                let _ = tokio::time::timeout(config.election_timeout, decided).await;
                return Ok(());
            }
            _ => {
                // The entry that adds this member is not applied yet, or there is no leader, so wait and try again.
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
        };
        match publish_update(member, update, members.version_numbers()).await {
            // There is no leader, or the existing log is still being applied ("too many requests"), so wait and try
            // again.
            Err(status)
                if matches!(
                    status.code(),
                    Code::Unavailable | Code::DeadlineExceeded | Code::Unknown
                ) =>
            {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(status) => return Err(status),
            Ok(()) => {}
        }
    }
}
