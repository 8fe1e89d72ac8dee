//! The past service: when and by whom changes were made, and the log for those who archive it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use consensus::Index;
use futures_util::Stream;
use futures_util::stream::unfold;
use proto::holdfastpb::{
    PastChangesRequest, PastChangesResponse, PastEntry, PastLogRequest, PastLogResponse,
    PastMoment, PastRevisionRequest, PastRevisionResponse, past_server,
};
use storage::wal::{self, EntryKind, FollowError, Follower, SnapshotPoint, Term};
use tonic::{Request, Response, Status, async_trait};

use super::changes::Changes;
use crate::chronicle::RevisionAt;
use crate::clock;
use crate::requests::NoAnswer;
use crate::status::of_lost_task;
use crate::this_member::Member;

/// A client hears from the member at least this often.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Entries are gathered for this long, so that a busy member reads its log once a second.
const GATHERING: Duration = Duration::from_secs(1);
/// Bytes of entries in a message. One entry may have more.
const PIECE_BYTES: usize = 1 << 20;
/// Entries that were applied must appear in the log within this time.
const UNREADABLE_AFTER: Duration = Duration::from_secs(30);

pub(super) struct Past {
    member: Arc<Member>,
    changes: Changes,
}

impl Past {
    pub(super) fn new(member: Arc<Member>) -> Past {
        let changes = Changes::new(member.clone());
        Past { member, changes }
    }
}

#[async_trait]
impl past_server::Past for Past {
    async fn revision(
        &self,
        request: Request<PastRevisionRequest>,
    ) -> Result<Response<PastRevisionResponse>, Status> {
        let caller = self.member.caller(&request)?;
        let state = self.member.state();
        caller.require_user(&state)?;
        let second = request.into_inner().second;
        let second = u64::try_from(second)
            .map_err(|_| Status::invalid_argument("a time before 1970 has no revision"))?;
        let newest = state.view.revision();
        let found = self
            .member
            .chronicle
            .moments
            .revision_at(second)
            .map_err(|error| unknown(&error))?;
        let (revision, since) = match found {
            RevisionAt::Known(revision) => (revision, 0),
            RevisionAt::Newest => (newest.0, 0),
            RevisionAt::Unknown(since) => (0, since.unwrap_or_default()),
        };
        Ok(Response::new(PastRevisionResponse {
            header: self.member.header(newest),
            revision,
            known_since: since.cast_signed(),
        }))
    }

    async fn changes(
        &self,
        request: Request<PastChangesRequest>,
    ) -> Result<Response<PastChangesResponse>, Status> {
        let caller = self.member.caller(&request)?;
        let request = request.into_inner();
        caller.require_read(&self.member.state(), &request.key, &request.range_end)?;
        self.changes.find(request).await
    }

    type LogStream = Pin<Box<dyn Stream<Item = Result<PastLogResponse, Status>> + Send>>;

    async fn log(
        &self,
        request: Request<PastLogRequest>,
    ) -> Result<Response<Self::LogStream>, Status> {
        let caller = self.member.caller(&request)?;
        caller.require_root(&self.member.state())?;
        let PastLogRequest {
            after_index,
            after_term,
        } = request.into_inner();
        let after = SnapshotPoint {
            index: wal::Index(after_index),
            term: Term(after_term),
        };
        let place = self.member.log_place.clone();
        let follower = blocking(move || Follower::open(place.disk, &place.folder, after)).await?;
        let following = Following {
            member: self.member.clone(),
            follower: follower.map_err(|error| refused(&error))?,
            read_at: clock::monotonic(),
            more: true,
        };
        Ok(Response::new(Box::pin(unfold(
            Some(following),
            |following| async {
                match following?.next().await {
                    Ok((piece, following)) => Some((Ok(piece), Some(following))),
                    Err(status) => Some((Err(status), None)),
                }
            },
        ))))
    }
}

fn unknown(error: &io::Error) -> Status {
    Status::internal(format!("cannot read the times of changes: {error}"))
}

fn refused(error: &FollowError) -> Status {
    let text = error.to_string();
    match error {
        FollowError::Storage(_) => Status::internal(text),
        FollowError::Gone(_) => Status::out_of_range(text),
        FollowError::Differs { .. } => Status::failed_precondition(text),
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|lost| of_lost_task(&lost))
}

/// A client that follows the log.
struct Following {
    member: Arc<Member>,
    follower: Follower,
    /// When the log was last as complete as it should be.
    read_at: Instant,
    /// Whether the last message was full.
    more: bool,
}

impl Following {
    /// The next message, after a while without entries.
    async fn next(mut self) -> Result<(PastLogResponse, Following), Status> {
        let after = self.follower.last().index.0;
        let next = self.member.views.applied(Index(after.saturating_add(1)));
        let next = tokio::time::timeout(SILENCE_MAX, next).await;
        if matches!(next, Ok(None)) {
            return Err(NoAnswer::Stopped.into());
        }
        let has_more = next.is_ok();
        if has_more && !self.more {
            tokio::time::sleep(GATHERING).await;
        }
        let state = self.member.state();
        let applied = wal::Index(state.applied.index);
        let mut follower = self.follower;
        let (follower, entries) = blocking(move || {
            let entries = follower.read(applied, PIECE_BYTES);
            (follower, entries)
        })
        .await?;
        let entries = entries.map_err(|error| refused(&error))?;
        self.follower = follower;
        let last = self.follower.last().index;
        let now = clock::monotonic();
        if !entries.is_empty() || last >= applied {
            self.read_at = now;
        } else if now - self.read_at > UNREADABLE_AFTER {
            let text = format!("the log cannot be read after entry {}", last.0);
            return Err(Status::internal(text));
        }
        self.more = last < applied && !entries.is_empty();
        let moments = self.member.chronicle.moments.of_entries(after, last.0);
        let moments = moments.map_err(|error| unknown(&error))?.into_iter();
        let piece = PastLogResponse {
            header: self.member.header(state.view.revision()),
            entries: entries.into_iter().map(to_wire).collect(),
            moments: moments
                .map(|moment| PastMoment {
                    second: moment.second.cast_signed(),
                    after_index: moment.index,
                })
                .collect(),
        };
        Ok((piece, self))
    }
}

fn to_wire(entry: wal::Entry) -> PastEntry {
    PastEntry {
        index: entry.index.0,
        term: entry.term.0,
        kind: match entry.kind {
            EntryKind::Normal => 0,
            EntryKind::ConfChange => 1,
            EntryKind::ConfChangeV2 => 2,
        },
        data: entry.data,
    }
}
