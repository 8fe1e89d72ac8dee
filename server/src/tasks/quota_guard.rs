//! Runs the quota guard's [`rule`] on the leader, and logs its result on every member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use consensus::Term;
use mvcc::{MvccError, Revision, View};
use proto::etcdserverpb::{AlarmRequest, InternalRaftRequest};
use proto::holdfastpb::QuotaRecord;
use tonic::Status;

use super::auto_compaction;
use crate::config::{AutoCompaction, ReloadableSettings};
use crate::handle::local_member::LocalMember;
use crate::handle::status::run_blocking;
use crate::space::prefix_sizes::PrefixSizes;
use crate::space::rule::{self, Measurement, Quota};
use crate::space::{last_kubernetes_compaction, used_bytes};
use crate::sys::clock;
use crate::telemetry::logging::format_size;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// History ages without any write, so scans are also repeated after a pause of this many times their duration.
const PAUSE_FACTOR: u32 = 500;

/// When the next scan is due.
struct Schedule {
    term: Term,
    /// The bytes in use at the last scan, and the fewest since.
    used: u64,
    used_min: u64,
    headroom: u64,
    repeat_at: Instant,
    is_any_refused: bool,
}

impl Schedule {
    /// Whether a scan is due although the store has not grown: after the pause, or if a refusal may have ended.
    fn is_due(&self, quota: Quota, used: u64) -> bool {
        clock::monotonic() >= self.repeat_at || self.is_any_refused && used + quota.allowance() <= self.used
    }
}

/// Runs until the future is dropped.
pub(crate) async fn run(member: &Arc<LocalMember>) {
    tokio::join!(follow_settings(member), log_changes(member));
}

/// Restarts [`lead`] whenever a reload changes the settings, or an operator resets the guard.
async fn follow_settings(member: &Arc<LocalMember>) {
    let mut updates = member.settings.subscribe();
    let mut previous_quota = None;
    let mut is_reset = false;
    loop {
        let settings = updates.borrow().clone();
        let quota = settings.guarded_quota();
        let is_relaxed = previous_quota.is_some_and(|previous| quota.is_none_or(|quota| quota > previous));
        let guarding = async {
            if is_relaxed || is_reset {
                clear_record(member).await;
            }
            previous_quota = quota;
            is_reset = false;
            lead(&settings, member).await;
        };
        tokio::select! {
            // The change comes first, so that a scan that began with the old retention compacts nothing.
            biased;
            _ = updates.wait_for(|new| *new != settings) => {}
            () = member.space.reset_request.notified() => is_reset = true,
            () = guarding => unreachable!("it never ends"),
        }
    }
}

/// Ends the refusals, if this member is the leader. After the quota was raised or space was freed, the rule alone would
/// keep them until the store is below 70 % of the quota.
async fn clear_record(member: &LocalMember) {
    while member.is_leader()
        && let Err(status) = store(member, Term(member.consensus.term()), QuotaRecord::default()).await
    {
        tracing::warn!(
            error = status.message(),
            "the quota guard cannot end its refusals; will retry"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn lead(settings: &ReloadableSettings, member: &Arc<LocalMember>) {
    let Some(quota) = member.space.guarded_quota() else {
        return std::future::pending().await;
    };
    let mut schedule: Option<Schedule> = None;
    let mut leaders = member.consensus.watch_leader();
    loop {
        if leaders
            .wait_for(|leader| *leader == member.identity.member.0)
            .await
            .is_err()
        {
            return std::future::pending().await;
        }
        let term = Term(member.consensus.term());
        schedule = schedule.filter(|it| it.term == term);
        let due_at = schedule
            .as_ref()
            .map_or(0, |it| it.used_min + it.headroom)
            .max(quota.low_space());
        let _ = tokio::time::timeout(POLL_INTERVAL, member.space.wait_for_use(due_at)).await;
        if !member.is_leader() || member.consensus.term() != term.0 {
            continue;
        }
        let used = used_bytes(&member.state().view);
        let result = match &mut schedule {
            _ if used < quota.low_space() => {
                schedule = None;
                if *member.state().quota_record == QuotaRecord::default() {
                    continue;
                }
                store(member, term, QuotaRecord::default()).await
            }
            Some(last) if used < due_at && !last.is_due(quota, used) => {
                last.used_min = last.used_min.min(used);
                continue;
            }
            last => {
                let result = scan_and_act(settings, member, quota, term, last.is_none()).await;
                result.map(|next| *last = Some(next))
            }
        };
        if let Err(status) = result {
            tracing::warn!(error = status.message(), "the quota guard cannot act; will retry");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn scan_and_act(
    settings: &ReloadableSettings,
    member: &Arc<LocalMember>,
    quota: Quota,
    term: Term,
    is_first: bool,
) -> Result<Schedule, Status> {
    let state = member.state();
    let before = state.quota_record.clone();
    let (regular, min_history, scanner) = (settings.auto_compaction, settings.quota_min_history, member.clone());
    let started = clock::monotonic();
    let scanned = run_blocking(move || {
        let horizon = horizon(&scanner, &state.view, regular, min_history);
        let measurement = Measurement {
            sizes: PrefixSizes::scan(&state.view, horizon)?,
            used: used_bytes(&state.view),
            second: scanner.transport.cluster_time().as_secs(),
        };
        let decision = rule::decide(quota, &state.quota_record, &measurement);
        Ok((decision, measurement.used, horizon))
    });
    let (decision, used, horizon) = scanned
        .await?
        .map_err(|error: MvccError| member.handle_read_error(error))?;
    let took = clock::monotonic() - started;
    member.metrics.space.scan_seconds.inc_by(took.as_secs_f64());
    let is_any_refused = decision.record.growing.iter().any(|it| it.refused_at != 0);
    // A member that ran etcd or an earlier release has missed the updates, so a new leader repeats the record.
    if decision.record != *before || is_first && decision.record != QuotaRecord::default() {
        store(member, term, decision.record).await?;
    }
    if let Some(horizon) = horizon.filter(|_| decision.compacts)
        && auto_compaction::compact(horizon, member).await
    {
        tracing::warn!(
            revision = horizon.0,
            "compacted early, because the store is near its quota"
        );
    }
    Ok(Schedule {
        term,
        used,
        used_min: used,
        headroom: decision.headroom,
        repeat_at: started + took * PAUSE_FACTOR,
        is_any_refused,
    })
}

/// The revision of an early compaction. It keeps `min_history`, or as much as the regular compactions keep if that is
/// less. `None` if there are none, because clients may then rely on the whole history.
fn horizon(member: &LocalMember, view: &View, regular: AutoCompaction, min_history: Duration) -> Option<Revision> {
    let kubernetes = last_kubernetes_compaction(view);
    let kept_by_kubernetes = kubernetes.as_ref().filter(|it| it.start().0 > 0).and_then(|revisions| {
        let mut reader = member.revision_log.reader();
        let mut second = |revision: &Revision| Some(reader.get(revision.0).ok()?.time?.second);
        let (first, last) = (second(revisions.start())?, second(revisions.end())?);
        let seconds = last.checked_sub(first).filter(|seconds| *seconds > 0)?;
        // Both times are rounded, and `revision_before` adds a second.
        Some(Duration::from_secs(seconds.saturating_sub(2)))
    });
    let kept = min_history.min(kept_by_kubernetes.unwrap_or(Duration::MAX));
    match regular {
        AutoCompaction::Off => kubernetes.and_then(|_| member.revision_before(kept)),
        AutoCompaction::Periodic(period) => member.revision_before(kept.min(period)),
        AutoCompaction::Revisions(count) => {
            let by_count = Revision(view.revision().0.saturating_sub_unsigned(count.get()));
            member.revision_before(kept).max(Some(by_count).filter(|it| it.0 > 0))
        }
    }
}

/// Replicates the record. To etcd and to earlier releases, the entry is a request for the list of alarms.
async fn store(member: &LocalMember, term: Term, record: QuotaRecord) -> Result<(), Status> {
    let request = InternalRaftRequest {
        alarm: Some(AlarmRequest::default()),
        quota_record: Some(record),
        ..Default::default()
    };
    let pending = member.requests.enqueue_as_leader(term, None, request.into())?;
    pending.wait().await?;
    Ok(())
}

async fn log_changes(member: &LocalMember) {
    // Each prefix with its cause, and whether it is refused.
    let mut logged: BTreeSet<(Bytes, bool, bool)> = BTreeSet::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (state, second) = (member.state(), member.transport.cluster_time().as_secs());
        let before = std::mem::take(&mut logged);
        let report = |quota| rule::report(quota, &state.quota_record, used_bytes(&state.view), second);
        for filling in member.space.guarded_quota().map(report).unwrap_or_default() {
            let entry = (filling.prefix.clone(), filling.is_history, filling.is_refused);
            if !before.contains(&entry) {
                let message = match (filling.prefix.is_empty(), filling.is_history, filling.is_refused) {
                    (true, _, true) => "the store is nearly full; refusing all growth",
                    (true, _, false) => "the store is filling, and no single prefix is the cause",
                    (false, false, true) => "the store is nearly full; refusing growth under a prefix",
                    (false, true, true) => "the store is nearly full; refusing puts under a prefix",
                    (false, false, false) => "a prefix is filling the store",
                    (false, true, false) => "the history of a prefix is filling the store",
                };
                let per_minute = filling.bytes_per_hour / 60;
                tracing::warn!(
                    prefix = %filling.prefix.escape_ascii(),
                    size = format_size(filling.bytes),
                    "growth-per-minute" = (per_minute > 0).then(|| format_size(per_minute)),
                    "seconds-left" = filling.seconds_left,
                    "{message}"
                );
            }
            logged.insert(entry);
        }
        let is_refused = |prefix: &Bytes| {
            logged
                .iter()
                .any(|(other, _, is_refused)| other == prefix && *is_refused)
        };
        for (prefix, ..) in before
            .iter()
            .filter(|(prefix, _, was_refused)| *was_refused && !is_refused(prefix))
        {
            tracing::info!(prefix = %prefix.escape_ascii(), "space is free again; accepting writes under a prefix");
        }
    }
}
