//! Decides when free space of the database file is reclaimed, and how much at a time.
//!
//! A defrag pass (see `storage::DefragPass`) starts automatically once enough of the file is free, and advances by one
//! small commit whenever `commit_thread` is idle. The pass pauses after each commit to limit its share of disk time.
//! That share is tiny while clients write, since the raft log is synced on the same disk. Half-empty leaf pages do not
//! count as free pages, so a pass first packs such leaves. Once a member has reached its quota, even small amounts of
//! space are reclaimed. A Defragment call runs passes until there is nothing more to gain.

use std::sync::Arc;
use std::time::{Duration, Instant};

use storage::{Committed, DefragPass};
use tokio::sync::{oneshot, watch};

use crate::config::DefragPace;
use crate::space::reclaim::{Reclaim, ReclaimTracker};
use crate::sys::clock;
use crate::telemetry::metrics::Metrics;

/// No defrag pass starts automatically while fewer bytes than this are free.
const FREE_BYTES_MIN: u64 = 4 << 20;
/// No defrag pass starts automatically until at least `file size / FREE_DIVISOR` bytes are free.
const FREE_DIVISOR: u64 = 8;
/// Leaves are packed once their slack exceeds `bytes in use / SLACK_DIVISOR`. Slack that the last packing could not
/// reclaim does not count.
const SLACK_DIVISOR: u64 = 4;
/// If a defrag pass reclaims less than `file size / GAIN_DIVISOR` bytes, no further pass follows.
const GAIN_DIVISOR: u64 = 64;
/// Maximum number of defrag passes per Defragment call.
const DEFRAG_PASSES_MAX: u32 = 6;
/// Backoff after a pass that gained almost nothing, for example because a long read pins an old state.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// Minimum interval between two packings, since packing rewrites all half-empty leaves.
const PACK_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// The percentage of disk time that a defrag pass may use while clients write. A write that coincides with a pass
/// commit waits for the disk, so the same percentage of writes is slower. These writes are too few to affect the 99th
/// percentile.
const DISK_PERCENT_UNDER_WRITES: u32 = 1;
/// The longest pause of a defrag pass, so that it finishes on a slow disk, too.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Clients count as writing if they have written within this time. For comparison, ordinary commits are 100 to
/// 500 ms apart.
const RECENT_WRITE_WINDOW: Duration = Duration::from_secs(1);
/// The minimum pace for a Defragment call, whose caller is waiting. Without writes, the call does not pause at all.
const DEFRAG_PACE: DefragPace = DefragPace {
    enabled: true,
    pages: 256,
    disk_percent: 50,
};

/// Schedules the defrag passes that reclaim free space. `apply_thread` owns the scheduler.
pub(crate) struct DefragScheduler {
    pace: DefragPace,
    metrics: Arc<Metrics>,
    /// The current defrag pass and the time at which it continues; `None` while `commit_thread` runs it.
    pass: Option<(DefragPass, Instant)>,
    /// Whether `commit_thread` is running the pass.
    is_in_flight: bool,
    /// The file's size when the defrag pass started.
    size_before: u64,
    /// The file's latest known size.
    size: u64,
    /// A deadline and a number of free bytes. No pass starts automatically before the deadline, unless significantly
    /// more bytes than that number are free.
    backoff: Option<(Instant, u64)>,
    /// An upper bound on the slack that the last packing could not reclaim.
    slack_kept: u64,
    /// Leaves are not packed again before this time.
    pack_not_before: Option<Instant>,
    /// When client writes were last committed.
    last_write: Option<Instant>,
    /// Whether a member has reached its quota.
    is_out_of_space: bool,
    /// Defragment calls that wait for the next run.
    defrag_waiters: Vec<oneshot::Sender<()>>,
    /// The Defragment run in progress.
    defrag: Option<DefragRun>,
    reclaims: ReclaimTracker,
    /// Whether the last pass has packed leaves, which enlarges the file until the next pass.
    has_just_packed: bool,
    last_reclaim: watch::Sender<Option<Reclaim>>,
}

struct DefragRun {
    waiting: Vec<oneshot::Sender<()>>,
    since: Instant,
    passes: u32,
}

impl DefragScheduler {
    /// Creates a scheduler with no defrag pass in progress.
    pub(crate) fn new(
        pace: DefragPace,
        metrics: Arc<Metrics>,
        last_reclaim: watch::Sender<Option<Reclaim>>,
    ) -> DefragScheduler {
        DefragScheduler {
            pace,
            metrics,
            pass: None,
            is_in_flight: false,
            size_before: 0,
            size: 0,
            backoff: None,
            slack_kept: 0,
            pack_not_before: None,
            last_write: None,
            is_out_of_space: false,
            defrag_waiters: Vec::new(),
            defrag: None,
            reclaims: ReclaimTracker::default(),
            has_just_packed: false,
            last_reclaim,
        }
    }

    /// Shrinks the file as far as possible, then notifies `waiting`.
    pub(crate) fn request_defrag(&mut self, waiting: oneshot::Sender<()>) {
        self.defrag_waiters.push(waiting);
        self.metrics.disk.defrag_inflight.set(1);
        // Cancel any automatic pass, which would only delay the request.
        self.pass = self.pass.take().filter(|_| self.defrag.is_some());
    }

    /// Records that client writes are being committed.
    pub(crate) fn record_write(&mut self, now: Instant) {
        self.last_write = Some(now);
    }

    /// Records whether the alarm NOSPACE is active or imminent.
    pub(crate) fn set_out_of_space(&mut self, is_out_of_space: bool) {
        self.is_out_of_space = is_out_of_space;
    }

    /// The time at which [`DefragScheduler::take_due_pass`] will next have work, unless something changes before then.
    pub(crate) fn next_due(&self, now: Instant) -> Option<Instant> {
        match &self.pass {
            _ if self.is_in_flight => None,
            Some((_, due)) => Some(*due),
            None if !self.defrag_waiters.is_empty() => Some(now),
            None => self
                .backoff
                .map(|(until, _)| until)
                .into_iter()
                .chain(self.pack_not_before.filter(|from| *from > now))
                .min(),
        }
    }

    /// The defrag pass to continue now, with the number of pages for its next commit.
    pub(crate) fn take_due_pass(&mut self, now: Instant, committed: &Committed) -> Option<(DefragPass, u64)> {
        self.record_size(committed);
        let due = match self.pass.take() {
            Some((pass, due)) if due <= now => Some(pass),
            Some(later) => {
                self.pass = Some(later);
                None
            }
            None => {
                if !std::mem::take(&mut self.has_just_packed) {
                    self.record_reclaim();
                }
                self.start_pass(now, committed)
            }
        };
        self.is_in_flight = due.is_some();
        let pages = match self.defrag {
            Some(_) => self.pace.pages.max(DEFRAG_PACE.pages),
            None => self.pace.pages,
        };
        due.map(|pass| (pass, pages))
    }

    fn start_pass(&mut self, now: Instant, committed: &Committed) -> Option<DefragPass> {
        if self.defrag.is_none() && !self.defrag_waiters.is_empty() {
            self.defrag = Some(DefragRun {
                waiting: std::mem::take(&mut self.defrag_waiters),
                since: now,
                passes: 0,
            });
            self.size_before = self.size;
            // The first pass packs leaves, which requires reading the whole file.
            return Some(DefragPass::new(committed, true));
        }
        let threshold = |part: u64| {
            if self.is_out_of_space {
                FREE_BYTES_MIN
            } else {
                FREE_BYTES_MIN.max(part)
            }
        };
        let needs_packing = self.reclaimable_slack(committed) > threshold(committed.size_in_use() / SLACK_DIVISOR);
        let enough = threshold(self.size / FREE_DIVISOR);
        let may_pack = self.pack_not_before.is_none_or(|from| from <= now);
        if self.pace.enabled && needs_packing && may_pack {
            self.size_before = self.size;
            tracing::debug!(slack = committed.slack(), "packing half-empty pages");
            return Some(DefragPass::new(committed, true));
        }
        let free = committed.size() - committed.size_in_use();
        self.backoff = self
            .backoff
            .filter(|(until, before)| now < *until && free < before + enough);
        if !self.pace.enabled || self.backoff.is_some() || free < enough {
            return None;
        }
        self.size_before = self.size;
        tracing::debug!(size = self.size, free, "reclaiming free space");
        Some(DefragPass::new(committed, false))
    }

    /// Takes a defrag pass back after a commit that lasted `took`, and schedules its next step.
    pub(crate) fn finish_step(&mut self, now: Instant, pass: DefragPass, took: Duration, committed: &Committed) {
        self.is_in_flight = false;
        self.record_size(committed);
        if self.defrag.is_none() && !self.defrag_waiters.is_empty() {
            return;
        }
        if !pass.is_done() {
            let pause = took * 100 / self.disk_percent(now) - took;
            self.pass = Some((pass, now + pause.min(PAUSE_MAX)));
            return;
        }
        self.has_just_packed = pass.is_dense();
        if pass.is_dense() {
            self.slack_kept = pass.slack_kept();
            self.pack_not_before = Some(now + PACK_INTERVAL_MIN);
        }
        let gained = self.size_before.saturating_sub(self.size);
        let worthwhile = gained > self.size / GAIN_DIVISOR;
        if gained > 0 {
            tracing::info!(
                size_before = self.size_before,
                size = self.size,
                moved_pages = pass.moved_pages(),
                "reclaimed space of the database"
            );
        }
        self.size_before = self.size;
        if let Some(defrag) = &mut self.defrag {
            defrag.passes += 1;
            // The first pass packs leaves, which needs extra space. Only later passes truncate the file, so a second
            // pass always runs.
            if (worthwhile || defrag.passes < 2) && defrag.passes < DEFRAG_PASSES_MAX {
                self.pass = Some((DefragPass::new(committed, false), now));
                return;
            }
            self.record_reclaim();
            let defrag = self.defrag.take().expect("a Defragment run is in progress");
            for waiting in defrag.waiting {
                // The caller may have stopped waiting, so a send error is ignored.
                let _ = waiting.send(());
            }
            let took = (now - defrag.since).as_secs_f64();
            self.metrics.disk.backend_defrag_duration.observe(took);
            let inflight = i64::from(!self.defrag_waiters.is_empty());
            self.metrics.disk.defrag_inflight.set(inflight);
        }
        // A pass that packed leaves has freed pages that the next pass can reclaim, so there is no backoff after such a
        // pass.
        if !worthwhile && !pass.is_dense() {
            let free = committed.size() - committed.size_in_use();
            self.backoff = Some((now + RETRY_DELAY, free));
        }
    }

    fn disk_percent(&self, now: Instant) -> u32 {
        let is_written = self
            .last_write
            .is_some_and(|last_write| now - last_write < RECENT_WRITE_WINDOW);
        match &self.defrag {
            // The commits of a compaction just before the call say nothing about clients.
            Some(run) if is_written && self.last_write > Some(run.since) => {
                self.pace.disk_percent.max(DEFRAG_PACE.disk_percent)
            }
            Some(_) => 100,
            None if is_written && !self.is_out_of_space => DISK_PERCENT_UNDER_WRITES,
            None => self.pace.disk_percent,
        }
    }

    /// Resets the scheduler after the database was replaced. The current pass is dropped, and the Defragment calls keep
    /// waiting.
    pub(crate) fn reset(&mut self) {
        self.pass = None;
        self.backoff = None;
        self.slack_kept = 0;
        self.reclaims = ReclaimTracker::default();
        if let Some(defrag) = self.defrag.take() {
            self.defrag_waiters.extend(defrag.waiting);
        }
    }

    pub(crate) fn record_moved_pages(&self, pages: u64) {
        self.metrics.space.moved_pages.inc_by(pages);
    }

    /// Bytes that packing leaves would probably free.
    fn reclaimable_slack(&self, committed: &Committed) -> u64 {
        committed.slack().saturating_sub(self.slack_kept)
    }

    fn record_reclaim(&mut self) {
        let now = clock::since_unix_epoch().as_secs();
        if let Some(reclaim) = self.reclaims.observe(self.size, now, self.defrag.is_some()) {
            self.last_reclaim.send_replace(Some(reclaim));
        }
    }

    fn record_size(&mut self, committed: &Committed) {
        self.slack_kept = self.slack_kept.min(committed.slack());
        let size = committed.size();
        let cut = self.size.saturating_sub(size);
        self.metrics.space.truncated_bytes.inc_by(cut);
        self.size = size;
        let free = size - committed.size_in_use();
        let to_go = i64::try_from(free + self.reclaimable_slack(committed)).expect("no file is that large");
        self.metrics.space.reclaimable_bytes.set(to_go);
    }
}
