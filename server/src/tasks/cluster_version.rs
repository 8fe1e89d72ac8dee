//! The cluster version, on which all members agree. The leader maintains it.
//!
//! The cluster version limits what the members may write, and so determines which etcd releases can open their data. A
//! new cluster starts at the version of its oldest member. A cluster taken over from an older etcd keeps its version
//! until [`set_level`] changes the version, so that the cluster can return to that etcd. Only a cluster at 3.4 moves to
//! 3.5 automatically, once its last 3.4 member is gone. A downgrade lowers the version, and cancelling the downgrade
//! restores the version. A leader that runs etcd raises the version by etcd's own rules, and Holdfast accepts the
//! result.

use std::sync::Arc;
use std::time::Duration;

use http::header::SERVER;
use proto::etcdserverpb::InternalRaftRequest;
use proto::membershippb::DowngradeInfoSetRequest;
use serde::Deserialize;
use state_machine::{Members, version_numbers};
use tonic::Status;

use crate::config::{CURRENT_ENTRY_FORMAT_SINCE, ETCD_VERSION};
use crate::handle::caller::Caller;
use crate::handle::local_member::LocalMember;
use crate::http::is_holdfast_header;
use crate::tasks::member_attributes::{ClusterUpdate, publish_update};
use crate::threads::views::AppliedState;

/// How often the leader checks the cluster version; etcd's value.
const INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for a version query; a running member responds immediately.
const VERSION_TIMEOUT: Duration = Duration::from_secs(2);
/// The version that an etcd leader sets in a new cluster until the leader has contacted all members.
const PLACEHOLDER_VERSION: Version = (3, 0);

/// Major and minor number.
type Version = (u64, u64);

/// The version of a member's binary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServerVersion {
    pub member: state_machine::Member,
    /// The etcd release that the member reports; `None` if the member does not respond.
    pub etcd: Option<String>,
    /// Whether the member runs Holdfast, which supports every level from 3.5 on.
    pub is_holdfast: bool,
}

impl ServerVersion {
    pub(crate) fn major_minor(&self) -> Option<Version> {
        version_numbers(self.etcd.as_deref()?)
    }
}

/// Periodically checks and updates the cluster version, until the future is dropped.
pub(crate) async fn run(member: Arc<LocalMember>) {
    loop {
        if member.is_leader() {
            reconcile(&member).await;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Updates the cluster version if it differs from the desired one.
pub(crate) async fn reconcile(member: &LocalMember) {
    let state = member.state();
    match active_downgrade(&state) {
        Some((version, target)) => advance_downgrade(member, version, target).await,
        None if is_settled(&state.members) => {}
        None => raise_if_supported(member).await,
    }
}

/// The current version, and the target of the downgrade in progress.
fn active_downgrade(state: &AppliedState) -> Option<(Version, Version)> {
    let target = version_numbers(&state.downgrade.target_version)?;
    let version = state.members.version_numbers()?;
    state.downgrade.enabled.then_some((version, target))
}

/// Lowers the cluster version for a downgrade that has just started. This cannot wait for the periodic check, because
/// the operator may stop members as soon as the downgrade request is answered.
pub(crate) async fn start_downgrade(member: &LocalMember) {
    if let Some((version, target)) = active_downgrade(&member.state()) {
        lower_version(member, version, target).await;
    }
}

fn is_settled(members: &Members) -> bool {
    let version = members.version_numbers();
    let settled = members.settled_numbers().max(Some(CURRENT_ENTRY_FORMAT_SINCE));
    version != Some(PLACEHOLDER_VERSION) && version >= settled
}

/// The next version of a cluster whose oldest member is at `oldest`; `None` if the version stays.
fn next_version(members: &Members, oldest: Version) -> Option<Version> {
    let now = members.version_numbers().filter(|now| *now != PLACEHOLDER_VERSION);
    let next = match now {
        None => oldest,
        Some(_) => members
            .settled_numbers()
            .max(Some(CURRENT_ENTRY_FORMAT_SINCE))?
            .min(oldest),
    };
    (now < Some(next)).then_some(next)
}

/// Raises the cluster version to the highest version that all members support, provided that every member reports its
/// version.
async fn raise_if_supported(member: &LocalMember) {
    let mut versions = server_versions(member).await;
    if member.state().members.version_numbers().is_none() {
        // An added member has no name until it has started, and it cannot start until the cluster has a version.
        versions.retain(|server| !server.member.name.is_empty());
    }
    let versions: Option<Vec<Version>> = versions.iter().map(ServerVersion::major_minor).collect();
    let oldest = versions.and_then(|versions| versions.into_iter().min());
    if let Some(oldest) = oldest
        && let Some(version) = next_version(&member.state().members, oldest)
    {
        // An error is ignored, because the next periodic check tries again.
        let _ = set_version(member, version, Some(oldest)).await;
    }
}

/// Why the cluster cannot move to the requested version, and what to do about it.
fn rejection_reason(members: &Members, versions: &[ServerVersion], target: Version) -> Option<String> {
    let name = |server: &ServerVersion| match server.member.name.as_str() {
        "" => server.member.id.to_string(),
        name => name.to_owned(),
    };
    if target < CURRENT_ENTRY_FORMAT_SINCE {
        let oldest = format_major_minor(CURRENT_ENTRY_FORMAT_SINCE);
        return Some(format!(
            "{} is below {oldest}, the lowest supported level",
            format_major_minor(target)
        ));
    }
    if let Some(unresponsive) = versions.iter().find(|it| it.major_minor().is_none()) {
        return Some(format!(
            "member {} does not report its version; start it, or remove it from the cluster",
            name(unresponsive)
        ));
    }
    if let Some(old) = versions.iter().find(|it| it.major_minor() < Some(target)) {
        return Some(format!(
            "member {} runs version {}, which does not support level {}; upgrade it first",
            name(old),
            old.etcd.as_deref().unwrap_or_default(),
            format_major_minor(target)
        ));
    }
    let is_lower = Some(target) < members.version_numbers();
    let raises = |server: &&ServerVersion| !server.is_holdfast && server.major_minor() > Some(target);
    let raising = versions.iter().find(raises).filter(|_| is_lower)?;
    Some(format!(
        "member {} does not run a holdfast that supports levels, and would raise it again; use \
         `etcdctl downgrade enable {}`",
        name(raising),
        format_major_minor(target)
    ))
}

/// Moves the cluster to another version, up or down, at the operator's request.
pub(crate) async fn set_level(member: &LocalMember, target: Version) -> Result<(), Status> {
    let state = member.linearizable_state().await?;
    if state.downgrade.enabled {
        return Err(Status::failed_precondition(format!(
            "a downgrade to {} is in progress; finish it, or cancel it with `etcdctl downgrade cancel`",
            state.downgrade.target_version
        )));
    }
    let versions = server_versions(member).await;
    if let Some(reason) = rejection_reason(&state.members, &versions, target) {
        return Err(Status::failed_precondition(reason));
    }
    if state.members.version_numbers() == Some(target) && is_settled(&state.members) {
        Ok(())
    } else {
        set_version(member, target, Some(target)).await
    }
}

/// Lowers the version, but not below [`CURRENT_ENTRY_FORMAT_SINCE`]: an older member would exit on the entry that
/// records a downgrade.
async fn lower_version(member: &LocalMember, version: Version, target: Version) {
    let (major, minor) = target;
    if version == (major, minor + 1) && target >= CURRENT_ENTRY_FORMAT_SINCE {
        // An error is ignored, because the next periodic check tries again.
        let _ = set_version(member, target, Some(target)).await;
    }
}

async fn advance_downgrade(member: &LocalMember, version: Version, target: Version) {
    lower_version(member, version, target).await;
    let versions = server_versions(member).await;
    if !versions.iter().all(|it| it.major_minor() == Some(target)) {
        return;
    }
    let request = InternalRaftRequest {
        downgrade_info_set: Some(DowngradeInfoSetRequest::default()),
        ..Default::default()
    };
    match member.submit(&Caller::member(), request).await {
        Ok(_) => tracing::info!(
            "cluster-version" = format_full(target),
            "the cluster has been downgraded"
        ),
        Err(status) => tracing::warn!(error = status.message(), "cannot end the downgrade"),
    }
}

async fn set_version(member: &LocalMember, version: Version, oldest: Option<Version>) -> Result<(), Status> {
    let version = format_full(version);
    let result = publish_update(member, ClusterUpdate::Version(version.clone()), oldest).await;
    match &result {
        Ok(()) => {
            tracing::info!(version, "set the cluster version");
            member.truncate_log().await;
        }
        Err(status) => {
            tracing::warn!(error = status.message(), "cannot set the cluster version");
        }
    }
    result
}

/// The binary versions of all members.
pub(crate) async fn server_versions(member: &LocalMember) -> Vec<ServerVersion> {
    let state = member.state();
    let own = member.identity().member;
    let mut versions = Vec::new();
    for server in state.members.iter() {
        let version = if server.id == own {
            Some((ETCD_VERSION.to_owned(), true))
        } else {
            server_version(member, server).await
        };
        let (etcd, is_holdfast) = version.unzip();
        versions.push(ServerVersion {
            member: server.clone(),
            etcd,
            is_holdfast: is_holdfast.unwrap_or(false),
        });
    }
    versions
}

/// The release of etcd that a member reports, and whether it runs Holdfast.
async fn server_version(member: &LocalMember, server: &state_machine::Member) -> Option<(String, bool)> {
    #[derive(Deserialize)]
    struct Versions {
        etcdserver: String,
    }
    let client = member.peer_client();
    for url in &client.ordered(&server.peer_urls) {
        match client.get(url, "/version", VERSION_TIMEOUT).await {
            Ok(response) => {
                let header = response.headers().get(SERVER);
                let is_holdfast = header.is_some_and(is_holdfast_header);
                if let Ok(versions) = serde_json::from_slice::<Versions>(response.body()) {
                    return Some((versions.etcdserver, is_holdfast));
                }
            }
            Err(error) => {
                tracing::debug!(member = %server.id, url, error, "cannot query a member's version");
            }
        }
    }
    None
}

fn format_full((major, minor): Version) -> String {
    format!("{major}.{minor}.0")
}

fn format_major_minor((major, minor): Version) -> String {
    format!("{major}.{minor}")
}
