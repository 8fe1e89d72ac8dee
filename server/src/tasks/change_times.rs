//! Maps a time to a revision, using this member's records or those of its peers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::StatusCode;
use mvcc::Revision;
use prost::Message;
use proto::holdfastpb::{PastRevisionResponse, PastUnknown};
use timespec::timeline::LocateError;
use tonic::Status;

use crate::handle::local_member::LocalMember;
use crate::handle::status::from_join_error;
use crate::revision_log::RevisionAt;

/// The peer route that returns the revision at a given time, according to one member's records. The request body is the
/// Unix time, in decimal.
pub(crate) const REVISION_ROUTE: &str = "/holdfast/revision";
/// The peer route that exports the timestamp records up to a log index. The request body is that index, in decimal.
pub(crate) const TIMES_ROUTE: &str = "/holdfast/times";
/// Maximum records per response, so that a response stays below the peer client's size limit. This many records cover a
/// day of continuous writes.
const EXPORTED_RECORDS_MAX: u64 = 86_400;
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of attempts to fetch the timestamps of the revisions in a snapshot, and the pause between attempts.
const IMPORT_ROUNDS: u32 = 10;
const IMPORT_PAUSE: Duration = Duration::from_secs(2);

/// The outcome of a request to another member.
enum PeerResponse {
    Body(Bytes),
    /// The member runs etcd or an earlier Holdfast release.
    Unsupported,
    Failed,
}

impl LocalMember {
    /// Looks up the store's revision at the Unix time `second`. Queries the other members if the local records give no
    /// exact answer.
    pub(crate) async fn revision_at(&self, second: u64) -> Result<PastRevisionResponse, Status> {
        let own = self.own_revision_at(second).await?;
        if own.revision > 0 && !own.is_lower_bound {
            return Ok(own);
        }
        let state = self.state();
        let requests = state
            .members
            .iter()
            .filter(|it| it.id != self.identity.member)
            .map(|other| self.get(&other.peer_urls, REVISION_ROUTE, second));
        let responses = join_all(requests).await;
        let mut bounds = Vec::from_iter(own.is_lower_bound.then_some(own.revision));
        for response in &responses {
            let PeerResponse::Body(body) = response else {
                continue;
            };
            match PastRevisionResponse::decode(&body[..]).unwrap_or_default() {
                other if other.is_lower_bound => bounds.push(other.revision),
                PastRevisionResponse { revision: 0, .. } => {}
                PastRevisionResponse { revision, .. } => return Ok(own.with_outcome(Ok(revision))),
            }
        }
        // For entries without stamps, each member knows only a lower bound, and the highest bound is the exact
        // revision. Any member may hold that bound, so all must respond, and a majority must have records.
        let all_responded = !responses.iter().any(|it| matches!(it, PeerResponse::Failed));
        let is_majority = bounds.len() * 2 > responses.len() + 1;
        Ok(match bounds.into_iter().max() {
            Some(revision) if all_responded && is_majority => own.with_outcome(Ok(revision)),
            Some(_) => own.with_outcome(Err(PastUnknown::TooFewMembers)),
            None => own,
        })
    }

    /// Like [`Self::revision_at`], but uses only this member's records.
    pub(crate) async fn own_revision_at(&self, second: u64) -> Result<PastRevisionResponse, Status> {
        let now = self.transport.cluster_time().as_secs();
        let newest = self.linearizable_state().await?.view.revision();
        let revision_log = self.revision_log.clone();
        let (found, first) = run_blocking(move || {
            let found = revision_log.times.revision_at(second, now, newest.0)?;
            Ok((found, revision_log.times.first_second()?))
        })
        .await?;
        let response = PastRevisionResponse {
            header: self.header(newest),
            known_since: first.unwrap_or_default().cast_signed(),
            now: now.cast_signed(),
            ..Default::default()
        };
        Ok(match found {
            RevisionAt::Exact(revision) => response.with_outcome(Ok(revision)),
            RevisionAt::AtLeast(revision) => PastRevisionResponse {
                is_lower_bound: true,
                ..response.with_outcome(Ok(revision))
            },
            RevisionAt::Unknown(why) => response.with_outcome(Err(match why {
                LocateError::Before => PastUnknown::BeforeRecords,
                LocateError::After => PastUnknown::Future,
                LocateError::Gap => PastUnknown::Gap,
                LocateError::ClockStep => PastUnknown::ClockStep,
            })),
        })
    }

    /// The revision that the store had `age` ago, or up to two seconds earlier; `None` if this member has no record
    /// of it. The records have whole seconds, and the result is interpolated so that it advances evenly.
    pub(crate) fn revision_before(&self, age: Duration) -> Option<Revision> {
        let now = self.transport.cluster_time();
        let newest = self.state().view.revision().0;
        let at = |second: u64| match self
            .revision_log
            .times
            .revision_at(second, now.as_secs(), newest)
            .ok()?
        {
            RevisionAt::Exact(revision) | RevisionAt::AtLeast(revision) => Some(revision),
            RevisionAt::Unknown(_) => None,
        };
        let then = now.saturating_sub(age);
        let later = at(then.as_secs())?;
        let earlier = at(then.as_secs().saturating_sub(1)).unwrap_or(later);
        Some(Revision(
            earlier + (later - earlier) * i64::from(then.subsec_millis()) / 1000,
        ))
    }

    /// The store's approximate revision one minute ago; `None` if this member has no record of it.
    pub(crate) fn revision_a_minute_ago(&self) -> Option<Revision> {
        self.revision_before(Duration::from_secs(60))
    }

    /// Builds the response body for [`TIMES_ROUTE`].
    pub(crate) async fn export_times(&self, index: u64) -> Result<Bytes, Status> {
        let revision_log = self.revision_log.clone();
        let records = run_blocking(move || revision_log.times.export(index, EXPORTED_RECORDS_MAX));
        Ok(records.await?.into())
    }

    async fn get(&self, urls: &[String], route: &str, number: u64) -> PeerResponse {
        for url in &self.peer_client.ordered(urls) {
            let (cluster, body) = (self.identity.cluster, number.to_string().into());
            let response = self
                .peer_client
                .get_from_member(url, route, cluster, body, PEER_TIMEOUT);
            match response.await.map(|it| (it.status(), it.into_body())) {
                Ok((StatusCode::OK, body)) => return PeerResponse::Body(body),
                Ok((StatusCode::NOT_FOUND, _)) => return PeerResponse::Unsupported,
                _ => {}
            }
        }
        PeerResponse::Failed
    }

    /// Fetches the timestamps of the entries that a snapshot has replaced. Returns whether any member had them.
    async fn import_times(&self, index: u64, revision: i64) -> bool {
        let state = self.state();
        let members = state.members.iter();
        for other in members.filter(|it| it.id != self.identity.member) {
            if let PeerResponse::Body(body) = self.get(&other.peer_urls, TIMES_ROUTE, index).await {
                let revision_log = self.revision_log.clone();
                match run_blocking(move || revision_log.times.import(&body, index, revision)).await {
                    Ok(true) => return true,
                    Ok(false) => {}
                    Err(status) => tracing::warn!("{}", status.message()),
                }
            }
        }
        false
    }
}

/// After each received snapshot, fetches the timestamps of the snapshot's revisions from other members, so that the
/// timestamps survive even if all members are replaced one by one. Runs until the future is dropped.
pub(crate) async fn run(member: Arc<LocalMember>) {
    let mut snapshots = member.revision_log.watch_snapshots();
    loop {
        let received = *snapshots.borrow_and_update();
        if let Some((index, revision)) = received {
            for _ in 0..IMPORT_ROUNDS {
                if member.import_times(index, revision).await {
                    break;
                }
                tokio::time::sleep(IMPORT_PAUSE).await;
            }
        }
        // This cannot fail: `member` owns the sender.
        let _ = snapshots.changed().await;
    }
}

trait WithOutcome {
    fn with_outcome(self, outcome: Result<i64, PastUnknown>) -> Self;
}

impl WithOutcome for PastRevisionResponse {
    fn with_outcome(self, outcome: Result<i64, PastUnknown>) -> PastRevisionResponse {
        PastRevisionResponse {
            revision: outcome.unwrap_or_default(),
            unknown: outcome.err().unwrap_or_default().into(),
            is_lower_bound: false,
            ..self
        }
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    let done = done.map_err(|lost| from_join_error(&lost))?;
    done.map_err(|error| Status::internal(format!("cannot access the revision timestamps: {error}")))
}
