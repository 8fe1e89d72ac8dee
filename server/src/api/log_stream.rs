//! Streams committed log entries and their timestamps to an archiver.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::Stream;
use futures_util::stream::unfold;
use prost::Message;
use proto::etcdserverpb::InternalRaftRequest;
use proto::holdfastpb::{PastEntry, PastLogRequest, PastLogResponse, PastMoment};
use storage::StorageError;
use storage::wal::{self, EntryKind, SnapshotPoint, TailError, Term, WalTailer};
use timespec::timeline::ClockReading;
use tonic::Status;

use crate::handle::credentials::Credentials;
use crate::handle::local_member::LocalMember;
use crate::handle::status::run_blocking;
use crate::revision_log::stamp;
use crate::sys::clock;
use crate::threads::log_reader::report_if_damage;
use crate::threads::requests::SubmitError;

/// Maximum bytes of entries per message, unless a single entry is larger. The limit is small because writes wait while
/// a message is encoded.
const MESSAGE_BYTES: usize = 128 << 10;
/// The stream fails if applied entries cannot be read from the WAL for this long.
const UNREADABLE_AFTER: Duration = Duration::from_secs(30);
/// Timeout for the ReadIndex before each message. This timeout plus the one-second wait between messages must be
/// shorter than the time that calls are given to finish at shutdown.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

/// Streams the log entries after `request.after_index`. Sends one message at each full second, and more while the
/// client is behind. When the member stops, the stream ends after the last applied entry.
pub(super) async fn open(
    member: Arc<LocalMember>,
    credentials: Credentials,
    request: PastLogRequest,
) -> Result<impl Stream<Item = Result<PastLogResponse, Status>>, Status> {
    let after = SnapshotPoint {
        index: wal::Index(request.after_index),
        term: Term(request.after_term),
    };
    let location = member.wal_location.clone();
    let tailer = run_blocking(move || WalTailer::open(location.disk, &location.dir, after)).await?;
    let tailer = tailer.inspect_err(|error| report_if_damage(error, &member.metrics));
    let stream = LogStream {
        member,
        credentials,
        tailer: tailer.map_err(|error| tail_error_status(&error))?,
        unchecked: Some(request).filter(|request| request.after_checksum != 0),
        read_at: clock::monotonic(),
        is_behind: true,
        has_ended: false,
    };
    Ok(unfold(Some(stream), |stream| async {
        match stream?.next().await {
            Ok((message, stream)) => Some((Ok(message), Some(stream))),
            Err(status) => Some((Err(status), None)),
        }
    }))
}

struct LogStream {
    member: Arc<LocalMember>,
    credentials: Credentials,
    tailer: WalTailer,
    /// The request, kept until its `after_checksum` has been compared with the entry in the log.
    unchecked: Option<PastLogRequest>,
    /// The last time at which reading the WAL made progress or had nothing left to read.
    read_at: Instant,
    /// Whether applied entries remain to be sent, so that the next message is due at once.
    is_behind: bool,
    has_ended: bool,
}

impl LogStream {
    async fn next(mut self) -> Result<(PastLogResponse, LogStream), Status> {
        if self.has_ended {
            return Err(SubmitError::Stopped.into());
        }
        let member = self.member.clone();
        let has_waited = !self.is_behind;
        if has_waited {
            let elapsed = member.transport.cluster_time().subsec_nanos();
            tokio::time::sleep(Duration::from_nanos((1_000_000_000 - elapsed).into())).await;
        }
        let is_stopping = member.is_stopping();
        let now = member.transport.cluster_time().as_secs();
        let current = tokio::time::timeout(QUORUM_TIMEOUT, member.linearizable_state())
            .await
            .ok()
            .and_then(Result::ok);
        let state = current.clone().unwrap_or_else(|| member.state());
        // The message has only entries up to this state, so none that follows a revocation.
        member.caller_in(&state, &self.credentials)?.require_root(&state)?;
        let applied = wal::Index(state.applied.index);
        if current.is_some() && applied < self.tailer.last().index {
            return Err(Status::failed_precondition(format!(
                "the log of the cluster ends at entry {}",
                applied.0
            )));
        }

        // Beyond this index, the files may still have entries that a later leader has replaced.
        let durable = member.consensus.durable.get();
        let mut tailer = self.tailer;
        let (tailer, entries) = run_blocking(move || {
            let entries = tailer.read(applied.min(durable), MESSAGE_BYTES);
            (tailer, entries)
        })
        .await?;
        let entries = entries
            .inspect_err(|error| report_if_damage(error, &member.metrics))
            .map_err(|error| tail_error_status(&error))?;
        self.tailer = tailer;
        let last = self.tailer.last().index;
        if !entries.is_empty() || last >= applied {
            self.read_at = clock::monotonic();
            self.verify_start_checksum(!entries.is_empty() || last == applied)?;
        } else if clock::monotonic() - self.read_at > UNREADABLE_AFTER {
            let text = format!("the log cannot be read after entry {}", last.0);
            // Entries that are not durable may only be waiting for a slow disk.
            if last < durable {
                let damage = StorageError::damaged(&member.wal_location.dir, &text);
                report_if_damage(&damage.into(), &member.metrics);
            }
            return Err(Status::internal(text));
        }
        self.is_behind = last < applied && !entries.is_empty();
        self.has_ended = is_stopping && !self.is_behind;
        let is_complete = current.is_some() && last >= applied;
        let message = PastLogResponse {
            header: member.header_of(&state),
            moments: timestamps(&entries),
            last_checksum: entries.last().map_or(0, wal::Entry::checksum),
            entries: entries.into_iter().map(to_wire).collect(),
            incarnation: member.revision_log.incarnation.get().unwrap_or_default(),
            last_index: last.0,
            complete_until: if is_complete { now } else { 0 },
        };
        Ok((message, self))
    }

    /// Checks that the client's last entry has the same checksum as the entry in the log. Index and term alone do not
    /// identify an entry if a data directory was rolled back or copied.
    fn verify_start_checksum(&mut self, is_committed: bool) -> Result<(), Status> {
        let request = self.unchecked.take_if(|_| is_committed);
        match request.zip(self.tailer.start_checksum()) {
            Some((request, found)) if found != request.after_checksum => {
                let text = format!("the log has a different entry at index {}", request.after_index);
                Err(Status::failed_precondition(text))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the timestamps of the entries that carry a request. Other entries need no timestamp, because they change
/// nothing that a restore keeps.
fn timestamps(entries: &[wal::Entry]) -> Vec<PastMoment> {
    let mut timestamps: Vec<PastMoment> = Vec::new();
    for entry in entries {
        if entry.kind != EntryKind::Normal || entry.data.is_empty() {
            continue;
        }
        let time = stamp::read(&entry.data).map(|it| stamp::reading(&it, entry.term.0));
        let to_fields = |time: ClockReading| (time.second.cast_signed(), time.clock.0);
        let (second, clock) = time.map(to_fields).unwrap_or_default();
        if timestamps
            .last()
            .is_none_or(|last| (last.second, last.clock) != (second, clock))
        {
            timestamps.push(PastMoment {
                second,
                clock,
                after_index: entry.index.0 - 1,
            });
        }
    }
    timestamps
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
        data: without_login_secrets(entry.data),
    }
}

/// Overwrites the token of a login, and the password that old versions of etcd log. A restore needs neither. The entry
/// is not encoded again, which would drop unknown fields.
fn without_login_secrets(data: Bytes) -> Bytes {
    let Some(login) = InternalRaftRequest::decode(data.clone())
        .ok()
        .and_then(|it| it.authenticate)
    else {
        return data;
    };
    let mut data = data.to_vec();
    for (field, secret) in [(2, login.password), (3, login.simple_token)] {
        let mut encoded = Vec::new();
        prost::encoding::string::encode(field, &secret, &mut encoded);
        if let Some(at) = data.windows(encoded.len()).rposition(|window| window == encoded) {
            let end = at + encoded.len();
            data[end - secret.len()..end].fill(b'-');
        }
    }
    data.into()
}

fn tail_error_status(error: &TailError) -> Status {
    let text = error.to_string();
    match error {
        TailError::Storage(_) => Status::internal(text),
        TailError::EntryMissing(_) => Status::out_of_range(text),
        TailError::TermMismatch { .. } => Status::failed_precondition(text),
    }
}
