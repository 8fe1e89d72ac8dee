//! The background work of the quota guard: the leader scans and compacts, and every member logs the refusals.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensus::Term;
use mvcc::{MvccError, Revision, View};
use proto::etcdserverpb::{AlarmRequest, InternalRaftRequest};
use proto::holdfastpb::{FillingPrefix, QuotaRecord};
use tonic::Status;

use super::auto_compaction;
use super::load_samples::kubernetes_interval;
use crate::config::{AutoCompaction, ReloadableSettings};
use crate::handle::local_member::LocalMember;
use crate::handle::status::run_blocking;
use crate::space::rule::Quota;
use crate::space::scan::scan;
use crate::space::{last_kubernetes_compaction, used_bytes};
use crate::sys::clock;
use crate::telemetry::logging::format_size;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// History ages without any write, so scans are also repeated after a pause of this many times their duration.
const PAUSE_FACTOR: u32 = 100;
const PAUSE_MIN: Duration = Duration::from_secs(3);
/// A scan that would have finished at this speed will not come: the leader runs etcd, or has no guard.
const SCAN_BYTES_PER_SECOND_MIN: u64 = 32 << 20;
/// A runaway takes each byte that becomes free, so its refusal often ends for a moment. The log leaves those out.
const LOG_QUIET_PERIOD: Duration = Duration::from_secs(10);

/// Runs until the future is dropped.
pub(crate) async fn run(member: &Arc<LocalMember>) {
    tokio::join!(follow_settings(member), expire_records(member), log_changes(member));
}

/// Restarts [`lead`] whenever a reload changes the settings.
async fn follow_settings(member: &Arc<LocalMember>) {
    let mut updates = member.settings.subscribe();
    loop {
        let settings = updates.borrow().clone();
        tokio::select! {
            // The change comes first, so that a scan that began with the old retention compacts nothing.
            biased;
            _ = updates.wait_for(|new| *new != settings) => {}
            () = lead(&settings, member) => unreachable!("it never ends"),
        }
    }
}

/// Keeps the record current whenever this member is the leader. Without the guard it removes the record, so that growth
/// in the meantime does not count when the guard is turned on again.
async fn lead(settings: &ReloadableSettings, member: &Arc<LocalMember>) {
    let mut leaders = member.consensus.watch_leader();
    let mut repeat_at = clock::monotonic();
    while leaders
        .wait_for(|leader| *leader == member.identity.member.0)
        .await
        .is_ok()
    {
        let (term, started) = (Term(member.consensus.term()), clock::monotonic());
        let used = used_bytes(&member.state().view);
        let near_quota = member.space.guarded_quota().filter(|quota| used >= quota.low_space());
        let has_record = member.state().quota_record.latest.is_some();
        let is_due = started >= repeat_at || member.space.is_scan_due(&member.state().view);

        let result = if near_quota.is_none() && has_record {
            store(member, term, QuotaRecord::default()).await
        } else if let Some(quota) = near_quota
            && is_due
        {
            let scanned = scan_and_compact(settings, member, quota, term).await;
            scanned.map(|took| repeat_at = started + (took * PAUSE_FACTOR).max(PAUSE_MIN))
        } else {
            let _ = tokio::time::timeout(POLL_INTERVAL, member.space.scan_request.notified()).await;
            Ok(())
        };

        if let Err(status) = result {
            tracing::warn!(error = status.message(), "the quota guard cannot act; will retry");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    std::future::pending::<()>().await;
}

/// Returns the duration of the scan.
async fn scan_and_compact(
    settings: &ReloadableSettings,
    member: &Arc<LocalMember>,
    quota: Quota,
    term: Term,
) -> Result<Duration, Status> {
    let (regular, min_history, scanner) = (settings.auto_compaction, settings.quota_min_history, member.clone());
    let (state, started) = (member.state(), clock::monotonic());
    let scanned = run_blocking(move || {
        let horizon = horizon(&scanner, &state.view, regular, min_history);
        let second = scanner.transport.cluster_time().as_secs();
        scan(quota, &state.view, &state.quota_record, horizon, second)
    });
    let scanned = scanned
        .await?
        .map_err(|error: MvccError| member.handle_read_error(error))?;
    let took = clock::monotonic() - started;
    member.metrics.space.scan_seconds.inc_by(took.as_secs_f64());

    store(member, term, scanned.record).await?;
    if let Some(horizon) = scanned.early_compaction
        && auto_compaction::compact(horizon, member).await
    {
        tracing::warn!(
            revision = horizon.0,
            "compacted early, because the store is near its quota"
        );
    }
    Ok(took)
}

/// Without scans, all writes would count as growth forever, and steady clients would be refused in the end.
async fn expire_records(member: &LocalMember) {
    let (mut record, mut current_at) = (Arc::default(), clock::monotonic());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (state, now) = (member.state(), clock::monotonic());
        let timeout = Duration::from_secs(2 + used_bytes(&state.view) / SCAN_BYTES_PER_SECOND_MIN);
        let awaits_scan = member.consensus.leader() != 0 && member.space.is_scan_due(&state.view);
        if !Arc::ptr_eq(&record, &state.quota_record) || !awaits_scan {
            (record, current_at) = (state.quota_record.clone(), now);
        } else if now - current_at > timeout && member.space.expire(&record) {
            tracing::warn!("the leader's scan for the quota guard is overdue; no single prefix is refused until then");
        }
    }
}

/// The revision of an early compaction. It keeps `min_history`, or as much as the regular compactions keep if that is
/// less. `None` if there are none, because clients may then rely on the whole history.
fn horizon(member: &LocalMember, view: &View, regular: AutoCompaction, min_history: Duration) -> Option<Revision> {
    let kubernetes = last_kubernetes_compaction(view);
    // Both of its times are rounded, and `revision_before` adds a second.
    let kept_by_kubernetes = kubernetes_interval(member, view).map(|kept| kept.saturating_sub(Duration::from_secs(2)));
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
    // When each prefix was last reported, as refused or not.
    let mut reported: BTreeMap<(Bytes, bool), _> = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (now, second) = (clock::monotonic(), member.transport.cluster_time().as_secs());
        let report = member.space.report(&member.state().view, second);
        for filling in &report {
            if reported
                .insert((filling.prefix.clone(), filling.is_refused), now)
                .is_none()
            {
                log_filling(filling);
            }
        }

        for ((prefix, was_refused), _) in reported.extract_if(.., |_, last| now - *last > LOG_QUIET_PERIOD) {
            let is_covered = |other: &FillingPrefix| other.is_refused && prefix.starts_with(&other.prefix);
            if was_refused && !report.iter().any(is_covered) {
                tracing::info!(prefix = %prefix.escape_ascii(), "space is free again; accepting writes under a prefix");
            }
        }
    }
}

fn log_filling(filling: &FillingPrefix) {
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
