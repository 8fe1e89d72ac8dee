//! The cluster version, on which all members agree. The leader maintains it.
//!
//! It limits what the members may write, and so determines which etcd can open their data. A new cluster starts at the
//! version of its oldest member. A cluster taken over from an older etcd keeps its version, so that it can return to
//! that etcd, until [`set_level`] changes it; only a cluster at 3.4 moves to 3.5 automatically, once its last 3.4
//! member is gone. A downgrade lowers the version, and cancelling it restores the version. An etcd leader raises it by
//! its own rules, which Holdfast accepts.

use std::sync::Arc;
use std::time::Duration;

use http::header::SERVER;
use proto::etcdserverpb::InternalRaftRequest;
use proto::membershippb::DowngradeInfoSetRequest;
use serde::Deserialize;
use state_machine::{Members, version_numbers};
use tonic::Status;

use crate::caller::Caller;
use crate::config::{ETCD_VERSION, FORM_OF_TODAY_SINCE};
use crate::http::is_program;
use crate::member_attributes::{News, tell};
use crate::this_member::Member;
use crate::views::State;

/// How often the leader checks; etcd's value.
const INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for a version query; a running member responds immediately.
const PATIENCE: Duration = Duration::from_secs(2);
/// The version that an etcd leader sets in a new cluster until it has reached all members.
const UNDECIDED: Version = (3, 0);

/// Major and minor number.
type Version = (u64, u64);

/// The version of a member's binary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerVersion {
    pub member: state_machine::Member,
    /// The release of etcd that it reports; `None` if it does not respond.
    pub etcd: Option<String>,
    /// Whether it runs Holdfast, which supports every level from 3.5 on.
    pub is_holdfast: bool,
}

impl ServerVersion {
    fn numbers(&self) -> Option<Version> {
        version_numbers(self.etcd.as_deref()?)
    }
}

/// Runs until it is dropped.
pub async fn run(member: Arc<Member>) {
    loop {
        if member.leads() {
            see_to(&member).await;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Updates the cluster version if it differs from the desired one.
pub async fn see_to(member: &Member) {
    let state = member.state();
    match under_way(&state) {
        Some((version, target)) => downgrade(member, version, target).await,
        None if is_settled(&state.members) => {}
        None => decide(member).await,
    }
}

/// The current version, and the target of the downgrade in progress.
fn under_way(state: &State) -> Option<(Version, Version)> {
    let target = version_numbers(&state.downgrade.target_version)?;
    let version = state.members.version_numbers()?;
    state.downgrade.enabled.then_some((version, target))
}

/// Lowers the version for a downgrade that has just started: the operator may stop members as soon as that request
/// is answered.
pub async fn begin_downgrade(member: &Member) {
    if let Some((version, target)) = under_way(&member.state()) {
        lower(member, version, target).await;
    }
}

fn is_settled(members: &Members) -> bool {
    let version = members.version_numbers();
    let settled = members.settled_numbers().max(Some(FORM_OF_TODAY_SINCE));
    version != Some(UNDECIDED) && version >= settled
}

/// The next version of a cluster whose oldest member is at `oldest`; `None` if the version stays.
fn next(members: &Members, oldest: Version) -> Option<Version> {
    let now = members.version_numbers().filter(|now| *now != UNDECIDED);
    let next = match now {
        None => oldest,
        Some(_) => members
            .settled_numbers()
            .max(Some(FORM_OF_TODAY_SINCE))?
            .min(oldest),
    };
    (now < Some(next)).then_some(next)
}

/// Raises the version to the highest one that all members support, if all of them report theirs.
async fn decide(member: &Member) {
    let versions = server_versions(member).await;
    let versions: Option<Vec<Version>> = versions.iter().map(ServerVersion::numbers).collect();
    let oldest = versions.and_then(|versions| versions.into_iter().min());
    if let Some(oldest) = oldest
        && let Some(version) = next(&member.state().members, oldest)
    {
        // The next check retries.
        let _ = set(member, version, Some(oldest)).await;
    }
}

/// Why the cluster cannot move to the requested version, and what to do about it.
fn refusal(members: &Members, versions: &[ServerVersion], target: Version) -> Option<String> {
    let name = |of: &ServerVersion| match of.member.name.as_str() {
        "" => of.member.id.to_string(),
        name => name.to_owned(),
    };
    if target < FORM_OF_TODAY_SINCE {
        let oldest = short(FORM_OF_TODAY_SINCE);
        return Some(format!(
            "{} is below {oldest}, the lowest supported level",
            short(target)
        ));
    }
    if let Some(silent) = versions.iter().find(|of| of.numbers().is_none()) {
        return Some(format!(
            "member {} does not report its version; start it, or remove it from the cluster",
            name(silent)
        ));
    }
    if let Some(old) = versions.iter().find(|of| of.numbers() < Some(target)) {
        return Some(format!(
            "member {} runs version {}, which does not support level {}; upgrade it first",
            name(old),
            old.etcd.as_deref().unwrap_or_default(),
            short(target)
        ));
    }
    let is_lower = Some(target) < members.version_numbers();
    let raises = |of: &&ServerVersion| !of.is_holdfast && of.numbers() > Some(target);
    let raising = versions.iter().find(raises).filter(|_| is_lower)?;
    Some(format!(
        "member {} does not run a holdfast that supports levels, and would raise it again; use \
         `etcdctl downgrade enable {}`",
        name(raising),
        short(target)
    ))
}

/// Moves the cluster to another version, up or down, at the operator's request.
pub async fn settle(member: &Member, target: Version) -> Result<(), Status> {
    let state = member.linearizable_state().await?;
    if state.downgrade.enabled {
        return Err(Status::failed_precondition(format!(
            "a downgrade to {} is in progress; finish it, or cancel it with `etcdctl downgrade cancel`",
            state.downgrade.target_version
        )));
    }
    let versions = server_versions(member).await;
    if let Some(refusal) = refusal(&state.members, &versions, target) {
        return Err(Status::failed_precondition(refusal));
    }
    match state.members.version_numbers() == Some(target) && is_settled(&state.members) {
        true => Ok(()),
        false => set(member, target, Some(target)).await,
    }
}

/// Lowers the version, but not below [`FORM_OF_TODAY_SINCE`]: an older member would exit on the entry that records
/// a downgrade.
async fn lower(member: &Member, version: Version, target: Version) {
    let (major, minor) = target;
    if version == (major, minor + 1) && target >= FORM_OF_TODAY_SINCE {
        // The next check retries.
        let _ = set(member, target, Some(target)).await;
    }
}

async fn downgrade(member: &Member, version: Version, target: Version) {
    lower(member, version, target).await;
    let versions = server_versions(member).await;
    if !versions.iter().all(|of| of.numbers() == Some(target)) {
        return;
    }
    let request = InternalRaftRequest {
        downgrade_info_set: Some(DowngradeInfoSetRequest::default()),
        ..Default::default()
    };
    match member.submit(&Caller::member(), request).await {
        Ok(_) => tracing::info!(
            "cluster-version" = text(target),
            "the cluster has been downgraded"
        ),
        Err(status) => tracing::warn!(error = status.message(), "cannot end the downgrade"),
    }
}

async fn set(member: &Member, version: Version, oldest: Option<Version>) -> Result<(), Status> {
    let version = text(version);
    let told = tell(member, News::Version(version.clone()), oldest).await;
    match &told {
        Ok(()) => {
            tracing::info!(version, "set the cluster version");
            member.cut_log().await;
        }
        Err(status) => {
            tracing::warn!(error = status.message(), "cannot set the cluster version");
        }
    }
    told
}

/// The binary versions of all members.
pub async fn server_versions(member: &Member) -> Vec<ServerVersion> {
    let state = member.state();
    let own = member.identity().member;
    let mut versions = Vec::new();
    for of in state.members.iter() {
        let version = match of.id == own {
            true => Some((ETCD_VERSION.to_owned(), true)),
            false => server_version(member, of).await,
        };
        let (etcd, is_holdfast) = version.unzip();
        versions.push(ServerVersion {
            member: of.clone(),
            etcd,
            is_holdfast: is_holdfast.unwrap_or(false),
        });
    }
    versions
}

/// The release of etcd that a member reports, and whether it runs Holdfast.
async fn server_version(member: &Member, of: &state_machine::Member) -> Option<(String, bool)> {
    #[derive(Deserialize)]
    struct Versions {
        etcdserver: String,
    }
    for url in &of.peer_urls {
        match member.peer_client().get(url, "/version", PATIENCE).await {
            Ok(response) => {
                let is_holdfast = response.headers().get(SERVER).is_some_and(is_program);
                if let Ok(versions) = serde_json::from_slice::<Versions>(response.body()) {
                    return Some((versions.etcdserver, is_holdfast));
                }
            }
            Err(error) => {
                tracing::debug!(member = %of.id, url, error, "cannot ask a member for its version");
            }
        }
    }
    None
}

fn text((major, minor): Version) -> String {
    format!("{major}.{minor}.0")
}

fn short((major, minor): Version) -> String {
    format!("{major}.{minor}")
}
