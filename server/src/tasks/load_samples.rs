//! Samples the load for as long as the member serves, and describes what compacts its store.

use std::sync::Arc;
use std::time::Duration;

use mvcc::{Revision, View};
use sizing::{HistoryPolicy, KUBERNETES_INTERVAL, LoadRecord};
use state_machine::AlarmKind;
use tonic::Status;

use crate::config::AutoCompaction;
use crate::handle::local_member::LocalMember;
use crate::handle::status::run_blocking;
use crate::space::load_log::LoadCounters;
use crate::space::{last_kubernetes_compaction, used_bytes};
use crate::sys::clock;

/// The time between two samples is a quarter of the member's uptime, within these bounds.
const INTERVAL_MIN: Duration = Duration::from_secs(10);
const INTERVAL_MAX: Duration = Duration::from_mins(1);
/// A sample is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 500;
/// The first sample waits for a second for each of these, because the cache of a large database may be cold.
const WARM_UP_BYTES: u64 = 8 << 20;
/// The samples are stored whenever the uptime has doubled, and at least this often.
const STORE_INTERVAL_MAX: Duration = Duration::from_mins(10);
/// An API server that has not compacted for this long no longer uses the store.
const KUBERNETES_SILENCE_MAX: Duration = Duration::from_hours(24);

/// Runs until the future is dropped.
pub(crate) async fn run(member: &Arc<LocalMember>) {
    let started = clock::monotonic();
    let mut store_at = started + INTERVAL_MIN;
    let mut pause = Duration::from_secs(used_bytes(&member.state().view) / WARM_UP_BYTES);
    loop {
        tokio::time::sleep(pause).await;
        let before = clock::monotonic();
        if let Err(status) = take_sample(member).await {
            tracing::warn!(error = status.message(), "cannot take a sample of the load");
        }
        let now = clock::monotonic();
        let uptime = now - started;
        pause = ((now - before) * PAUSE_FACTOR).max((uptime / 4).clamp(INTERVAL_MIN, INTERVAL_MAX));

        if now >= store_at {
            store_at = now + uptime.min(STORE_INTERVAL_MAX);
            let member = member.clone();
            if let Ok(Err(error)) = run_blocking(move || member.load_log.store()).await {
                tracing::warn!(%error, "cannot store the samples of the load");
            }
        }
    }
}

pub(crate) async fn take_sample(member: &Arc<LocalMember>) -> Result<(), Status> {
    let sampled = member.clone();
    let taken = run_blocking(move || {
        sampled.load_log.take_sample(|| LoadCounters {
            time: clock::monotonic(),
            view: sampled.state().view.clone(),
            requests: sampled.metrics.grpc.handled_calls(),
        })
    });
    taken.await?.map_err(|error| member.handle_read_error(error))
}

/// The samples so far, with the present sizes and settings.
pub(crate) async fn record(member: &Arc<LocalMember>) -> Result<LoadRecord, Status> {
    let member = member.clone();
    // The times of Kubernetes' compactions are in a file.
    run_blocking(move || {
        let state = member.state();
        let view = &state.view;
        LoadRecord {
            samples: member.load_log.samples(),
            quota: member.space.quota().unwrap_or(0),
            file_bytes: view.committed().size(),
            used_bytes: used_bytes(view),
            history: Some(history_policy(&member, view)),
            has_space_alarm: state.alarms.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace),
        }
    })
    .await
}

fn history_policy(member: &LocalMember, view: &View) -> HistoryPolicy {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let settings = member.settings.borrow().clone();
    let mut policy = HistoryPolicy {
        early_millis: member.space.guarded_quota().map(|_| millis(settings.quota_min_history)),
        ..HistoryPolicy::default()
    };
    match settings.auto_compaction {
        AutoCompaction::Off => {}
        AutoCompaction::Periodic(retention) => policy.periodic_millis = millis(retention),
        AutoCompaction::Revisions(count) => policy.revisions = count.get(),
    }

    if let Some(revisions) = last_kubernetes_compaction(view) {
        let now = member.transport.cluster_time();
        let has_left = time_of(member, *revisions.end()).is_some_and(|last| last + KUBERNETES_SILENCE_MAX < now);
        if !has_left {
            policy.kubernetes_millis = millis(kubernetes_interval(member, view).unwrap_or(KUBERNETES_INTERVAL));
        }
    }
    policy
}

/// The time between the last two compactions by Kubernetes, in whole seconds, if the member knows it.
pub(super) fn kubernetes_interval(member: &LocalMember, view: &View) -> Option<Duration> {
    let revisions = last_kubernetes_compaction(view).filter(|revisions| revisions.start().0 > 0)?;
    let (first, last) = (time_of(member, *revisions.start())?, time_of(member, *revisions.end())?);
    last.checked_sub(first).filter(|interval| !interval.is_zero())
}

/// The time since 1970.
fn time_of(member: &LocalMember, revision: Revision) -> Option<Duration> {
    let time = member.revision_log.reader().get(revision.0).ok()?.time?;
    Some(Duration::from_secs(time.second))
}
