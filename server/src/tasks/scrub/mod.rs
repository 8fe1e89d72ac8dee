//! The scrub: reads all of this member's data, and compares it with its checksums and with the other members.
//!
//! Each member judges only itself, so a damaged member cannot stop a healthy one. A scrub runs after every start or
//! snapshot, and once in each interval. The hashes of compactions cost nothing, and are compared as well. A difference
//! in them only starts a scrub, because the compaction may have deleted the damaged record.

mod etcd_members;
mod steps;
pub(crate) mod votes;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use majority::Verdict;
use member::DataPart;
use tokio::sync::Notify;
use tokio::time::sleep;

use self::steps::{STEP_BYTES, Step, StepResult};
use super::corruption;
use crate::config::CorruptionChecks;
use crate::handle::local_member::LocalMember;
use crate::handle::status::run_blocking;
use crate::sys::clock;
use crate::threads::failure::NodeFailure;

/// Damage on the disk shows when the page cache is gone, so the first scrub begins once the member has settled.
const START_DELAY: Duration = Duration::from_secs(10);
/// How soon a scrub is repeated if too few members took part, and if no majority decided about a difference. The return
/// of a voter starts it at once.
const RETRY_UNCONFIRMED: Duration = Duration::from_secs(3600);
const RETRY_DISPUTED: Duration = Duration::from_secs(30);
/// The pause after a step, as a multiple of its duration: normally, and when damage is suspected or a restore is
/// unconfirmed.
const PAUSE_FACTOR: u32 = 200;
const URGENT_PAUSE_FACTOR: u32 = 3;
/// How often a compaction's hash is requested from members that may still be compacting, and at which interval.
const COMPACTION_ATTEMPTS: u32 = 12;
const COMPACTION_POLL: Duration = Duration::from_secs(5);

enum Outcome {
    Confirmed,
    Unconfirmed,
    Disputed(String),
    Outvoted(String),
}

/// Scrubs until the future is dropped.
pub(crate) async fn run(checks: CorruptionChecks, member: Arc<LocalMember>) {
    let Some(interval) = checks.scrub else {
        return std::future::pending().await;
    };
    if member.state().view.has_damaged_records() {
        record_damage(&member, "values have changed on disk");
    }
    let suspected = Notify::new();
    tokio::join!(
        scrub_repeatedly(checks, member.clone(), interval, &suspected),
        etcd_members::run(&member, interval, &suspected)
    );
}

/// Notifies `suspected` whenever a request or a differing hash starts a scrub.
async fn scrub_repeatedly(checks: CorruptionChecks, member: Arc<LocalMember>, interval: Duration, suspected: &Notify) {
    let mut delay = START_DELAY;
    let mut compared = None;
    // When the last scrub began, if it lacked votes.
    let mut undecided_since = None;
    loop {
        let returning_voter = async {
            match undecided_since {
                Some(since) => votes::wait_for_returning_voter(&member, since).await,
                None => std::future::pending().await,
            }
        };
        let scheduled = async {
            tokio::select! {
                () = sleep(delay.min(interval)) => {}
                () = new_copy(&member) => {}
                () = returning_voter => {}
            }
            (
                clock::monotonic(),
                scrub(&member, interval, scheduled_pause_factor(&member)).await,
            )
        };
        let suspicion = async {
            tokio::select! {
                () = member.scrub.request.notified() => {}
                part = differing_compaction(&member, &mut compared) => {
                    tracing::warn!(%part, "the members' hashes differ; starting a scrub");
                }
            }
            suspected.notify_one();
        };
        let (started, outcome) = tokio::select! {
            finished = scheduled => finished,
            () = suspicion => (clock::monotonic(), scrub(&member, interval, URGENT_PAUSE_FACTOR).await),
        };
        undecided_since = (!matches!(outcome, Outcome::Confirmed)).then_some(started);

        // With etcd's periodic checks, the operator has chosen that damage stops all writes. A different restore is not
        // damage.
        let raises_alarm =
            checks.interval.or(checks.compactions).is_some() && !member.scrub.origin.is_unconfirmed_restore();
        delay = match outcome {
            // A snapshot has arrived during the scrub.
            Outcome::Confirmed if member.scrub.copy_marker.sender().is_some() => {
                record_success(&member);
                RETRY_DISPUTED
            }
            Outcome::Confirmed => {
                record_success(&member);
                interval.saturating_sub(clock::monotonic() - started)
            }
            Outcome::Unconfirmed if member.scrub.damage.load().is_some() => RETRY_DISPUTED,
            Outcome::Unconfirmed => {
                tracing::info!("finished a scrub; too few members took part to confirm the data");
                RETRY_UNCONFIRMED
            }
            Outcome::Disputed(damage) => {
                record_damage(&member, &damage);
                RETRY_DISPUTED
            }
            Outcome::Outvoted(damage) if raises_alarm => {
                record_damage(&member, &damage);
                corruption::raise_alarm(&member, member.identity.member).await;
                RETRY_DISPUTED
            }
            Outcome::Outvoted(damage) => {
                // Sending fails only if the member is already stopping.
                let _ = member.failure.send(NodeFailure::Outvoted(damage));
                return std::future::pending().await;
            }
        };
    }
}

/// Until a restore is confirmed, damage looks like a restore from another file, and is not repaired. At the normal pace,
/// that could last for half of the interval.
fn scheduled_pause_factor(member: &LocalMember) -> u32 {
    // A disputed scrub is repeated until it is decided, which at the urgent pace would be a constant load.
    let is_disputed = member.scrub.damage.load().is_some();
    if member.scrub.origin.is_unconfirmed_restore() && !is_disputed {
        tracing::info!("starting an urgent scrub to confirm the restored data");
        URGENT_PAUSE_FACTOR
    } else {
        PAUSE_FACTOR
    }
}

/// Waits until a snapshot has replaced confirmed data, and the member has settled.
async fn new_copy(member: &LocalMember) {
    let marker = &member.scrub.copy_marker;
    if marker.sender().is_some() {
        return std::future::pending().await;
    }
    while marker.sender().is_none() {
        sleep(START_DELAY).await;
    }
    sleep(START_DELAY).await;
}

/// Runs all steps, up to the first damage. After a changed record it continues, because reads must refuse every such record.
async fn scrub(member: &LocalMember, interval: Duration, mut pause_factor: u32) -> Outcome {
    // Small records make up to five times as many steps as the size suggests. On a slow disk, the pauses then still
    // take only half of the interval.
    let steps = member.state().size_in_use / STEP_BYTES as u64 + 1;
    let pause_max = interval / u32::try_from(steps * 10).unwrap_or(u32::MAX);
    let mut outcome = Outcome::Confirmed;
    let applied = member.state().applied.index;
    let mut next = Some(Step::first(&member.state().view));
    while let Some(step) = next {
        let Some(Judged { result, verdict, took }) = judge(member, step).await else {
            return Outcome::Unconfirmed;
        };
        let damage = |others: &str| match &result.hash {
            Ok(_) => format!("the data differs from that of {others} in {}", result.part),
            Err(damage) => damage.clone(),
        };
        match verdict {
            Verdict::Outvoted => return Outcome::Outvoted(damage("the majority")),
            Verdict::Disputed | Verdict::Contested if result.hash.is_ok() || result.next.is_none() => {
                return Outcome::Disputed(damage("another member"));
            }
            _ if matches!(outcome, Outcome::Disputed(_)) => {}
            Verdict::Disputed | Verdict::Contested => {
                let damage = damage("another member");
                if member.scrub.damage.load().is_none() {
                    pause_factor = URGENT_PAUSE_FACTOR;
                }
                record_damage(member, &damage);
                outcome = Outcome::Disputed(damage);
            }
            // The other parts can be compared only while they do not change.
            Verdict::Unconfirmed if matches!(step, Step::Records { .. }) => outcome = Outcome::Unconfirmed,
            Verdict::Unconfirmed | Verdict::Confirmed => {}
        }
        next = result.next;
        if next.is_some() {
            sleep((took * pause_factor).min(pause_max)).await;
        }
    }
    if matches!(outcome, Outcome::Confirmed) {
        let (marker, origin) = (member.scrub.copy_marker.clone(), member.scrub.origin.clone());
        if let Ok(Err(error)) = run_blocking(move || marker.remove(applied).and_then(|()| origin.confirm())).await {
            tracing::warn!(%error, "cannot record that the data is confirmed");
        }
    }
    outcome
}

struct Judged {
    result: StepResult,
    verdict: Verdict,
    took: Duration,
}

/// Runs a step and has the others vote on it. `None` if the member is stopping.
async fn judge(member: &LocalMember, step: Step) -> Option<Judged> {
    member.scrub.is_abstaining.store(false, Ordering::SeqCst);
    let mut judged = vote_on(member, step, false).await?;
    // The others may have compacted meanwhile.
    let skips_history = judged.verdict == Verdict::Unconfirmed;
    if skips_history {
        judged = vote_on(member, step, true).await?;
    }
    if judged.verdict != Verdict::Outvoted {
        return Some(judged);
    }
    // Two members that are damaged in different places could outvote each other, and leave no quorum. So a member
    // abstains before it repeats the vote: the later of the two then finds no majority.
    member.scrub.is_abstaining.store(true, Ordering::SeqCst);
    // The read proves that the others follow the same log. After a restore, they could have only the same IDs.
    if member.linearizable_state().await.is_ok() {
        judged = vote_on(member, step, skips_history).await?;
    } else {
        judged.verdict = Verdict::Disputed;
    }
    if judged.verdict == Verdict::Unconfirmed {
        judged.verdict = Verdict::Disputed;
    }
    member
        .scrub
        .is_abstaining
        .store(judged.verdict == Verdict::Outvoted, Ordering::SeqCst);
    Some(judged)
}

async fn vote_on(member: &LocalMember, step: Step, skips_history: bool) -> Option<Judged> {
    let state = member.state();
    let timed = move || {
        let started = clock::monotonic();
        (step.run(&state, skips_history), clock::monotonic() - started)
    };
    let (result, took) = run_blocking(timed).await.ok()?;
    member.metrics.scrub.seconds.inc_by(took.as_secs_f64());
    let verdict = votes::collect(member, result.part, result.hash.as_ref().ok().copied()).await;
    Some(Judged { result, verdict, took })
}

/// Waits for a compaction whose hash differs from another member's. `compared` is the last one that is settled.
async fn differing_compaction(member: &LocalMember, compared: &mut Option<DataPart>) -> DataPart {
    let mut attempts = 0;
    loop {
        // The wait gives the others time to finish the same compaction.
        let finished = DataPart::compactions(&member.state().view).pop();
        sleep(COMPACTION_POLL).await;
        // Only the last few hashes are kept. If compactions are very frequent, the others have those in the middle.
        let kept = DataPart::compactions(&member.state().view);
        let newest = finished.max(kept.get(kept.len() / 2).copied());
        let Some(part) = newest.filter(|_| newest != *compared) else {
            continue;
        };
        let Ok(Some(hash)) = part.hash(&member.state().view, 0) else {
            continue;
        };
        let verdict = votes::collect(member, part, Some(hash)).await;
        attempts += 1;
        if verdict != Verdict::Unconfirmed || attempts == COMPACTION_ATTEMPTS {
            *compared = newest;
            attempts = 0;
        }
        if !matches!(verdict, Verdict::Confirmed | Verdict::Unconfirmed) {
            return part;
        }
    }
}

fn record_success(member: &LocalMember) {
    member.scrub.damage.store(None);
    member.metrics.scrub.damage.set(0);
    member
        .metrics
        .scrub
        .last_success
        .set(clock::since_unix_epoch().as_secs().cast_signed());
    tracing::info!("finished a scrub; found no damage");
}

fn record_damage(member: &LocalMember, damage: &str) {
    member.metrics.scrub.damage.set(1);
    if member.scrub.damage.swap(Some(Arc::new(damage.to_owned()))).is_none() {
        tracing::error!(
            damage,
            advice = "start all members; if none stops, compare their values and replace the damaged ones; \
                      if there is no healthy member, run `provision recover` or restore a backup",
            "the scrub found damage; this member keeps running"
        );
    }
}
