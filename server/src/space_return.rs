//! Decides when free space of the database file is reclaimed, and how much at a time.
//!
//! A vacuum pass (see `storage::Vacuum`) starts automatically once enough of the file is free, and advances by one
//! small commit whenever `commit_thread` is idle. It pauses after each commit to limit its share of disk time; that
//! share is tiny while clients write, since their log is synced on the same disk. Half-empty leaves free no pages, so a
//! pass packs them first. Once a quota is reached, even small amounts are reclaimed. A Defragment call runs passes
//! until there is nothing more to gain.

use std::sync::Arc;
use std::time::{Duration, Instant};

use storage::{Committed, Vacuum};
use tokio::sync::oneshot;

use crate::config::SpaceReturnPace;
use crate::metrics::Metrics;

/// No vacuum pass starts automatically for fewer free bytes.
const FREE_BYTES_MIN: u64 = 4 << 20;
/// No vacuum pass starts automatically until the file size divided by this is free.
const FREE_PART: u64 = 8;
/// Leaves are packed once their slack, beyond what the last packing could not reclaim, exceeds the space in use divided
/// by this.
const SLACK_PART: u64 = 4;
/// A vacuum pass that gains less than the file size divided by this is the last one.
const GAIN_PART: u64 = 64;
/// Maximum number of vacuum passes per Defragment call.
const ASKED_VACUUMS_MAX: u32 = 6;
/// Backoff after a pass that gained almost nothing, for example because a long read pins an old state.
const RETRY: Duration = Duration::from_secs(60);
/// Minimum interval between two packings, since packing rewrites all half-empty leaves.
const PACKED_REST: Duration = Duration::from_secs(10);
/// The percentage of disk time for a vacuum pass while clients write. A write that coincides with a vacuum commit waits
/// for the disk, so this percentage of writes is slower: too few to affect the 99th percentile.
const PERCENT_BESIDE_WRITES: u32 = 1;
/// The longest pause of a vacuum pass, so that it finishes on a slow disk, too.
const REST_MAX: Duration = Duration::from_secs(5);
/// Clients count as writing if they have done so within this time; ordinary commits are about 100 ms apart.
const WRITES_REMEMBERED: Duration = Duration::from_secs(1);
/// The minimum pace for a Defragment call, whose caller is waiting.
const ASKED: SpaceReturnPace = SpaceReturnPace {
    enabled: true,
    pages: 256,
    disk_percent: 50,
};

/// Reclaims free space; belongs to `apply_thread`.
pub struct SpaceReturn {
    pace: SpaceReturnPace,
    metrics: Arc<Metrics>,
    /// The current vacuum pass while `commit_thread` does not have it, and when it continues.
    vacuum: Option<(Vacuum, Instant)>,
    /// Whether `commit_thread` is running the pass.
    out: bool,
    /// The file's size when the vacuum pass started.
    size_before: u64,
    /// The newest size.
    size: u64,
    /// No pass starts automatically before this time, unless significantly more than this many bytes are free.
    rest: Option<(Instant, u64)>,
    /// An upper bound on the slack that the last packing could not reclaim.
    slack_kept: u64,
    /// Leaves are not packed again before this time.
    pack_from: Option<Instant>,
    /// When changes of clients were committed last.
    written: Option<Instant>,
    /// Whether a member has reached its quota.
    is_scarce: bool,
    /// Defragment calls that wait for the next run.
    asking: Vec<oneshot::Sender<()>>,
    /// The Defragment run in progress.
    serving: Option<Serving>,
}

struct Serving {
    waiting: Vec<oneshot::Sender<()>>,
    since: Instant,
    vacuum: u32,
}

impl SpaceReturn {
    /// Starts without a vacuum pass.
    pub fn new(pace: SpaceReturnPace, metrics: Arc<Metrics>) -> SpaceReturn {
        SpaceReturn {
            pace,
            metrics,
            vacuum: None,
            out: false,
            size_before: 0,
            size: 0,
            rest: None,
            slack_kept: 0,
            pack_from: None,
            written: None,
            is_scarce: false,
            asking: Vec::new(),
            serving: None,
        }
    }

    /// Shrinks the file as far as possible, then notifies `waiting`.
    pub fn ask(&mut self, waiting: oneshot::Sender<()>) {
        self.asking.push(waiting);
        self.metrics.disk.defrag_inflight.set(1);
        // Cancel any automatic pass, which would only delay the request.
        self.vacuum = self.vacuum.take().filter(|_| self.serving.is_some());
    }

    /// Records that client writes are being committed.
    pub fn make_way(&mut self, now: Instant) {
        self.written = Some(now);
    }

    /// Records whether the alarm NOSPACE is active, which refuses writes until there is space.
    pub fn note_scarcity(&mut self, is_scarce: bool) {
        self.is_scarce = is_scarce;
    }

    /// When [`SpaceReturn::take`] has something to do, if nothing else happens.
    pub fn next_due(&self, now: Instant) -> Option<Instant> {
        match &self.vacuum {
            _ if self.out => None,
            Some((_, due)) => Some(*due),
            None if !self.asking.is_empty() => Some(now),
            None => {
                let rest = self.rest.map(|(until, _)| until);
                rest.into_iter()
                    .chain(self.pack_from.filter(|from| *from > now))
                    .min()
            }
        }
    }

    /// The vacuum pass to continue now, with the number of pages for its next commit.
    pub fn take(&mut self, now: Instant, committed: &Committed) -> Option<(Vacuum, u64)> {
        self.note_size(committed);
        let due = match self.vacuum.take() {
            Some((vacuum, due)) if due <= now => Some(vacuum),
            Some(later) => {
                self.vacuum = Some(later);
                None
            }
            None => self.begin(now, committed),
        };
        self.out = due.is_some();
        let pages = match self.serving {
            Some(_) => self.pace.pages.max(ASKED.pages),
            None => self.pace.pages,
        };
        due.map(|vacuum| (vacuum, pages))
    }

    fn begin(&mut self, now: Instant, committed: &Committed) -> Option<Vacuum> {
        if self.serving.is_none() && !self.asking.is_empty() {
            self.serving = Some(Serving {
                waiting: std::mem::take(&mut self.asking),
                since: now,
                vacuum: 0,
            });
            self.size_before = self.size;
            // The first pass packs, for which it reads the whole file.
            return Some(Vacuum::new(committed, true));
        }
        let least = |part: u64| match self.is_scarce {
            true => FREE_BYTES_MIN,
            false => FREE_BYTES_MIN.max(part),
        };
        let is_loose = self.loose(committed) > least(committed.size_in_use() / SLACK_PART);
        let enough = least(self.size / FREE_PART);
        let may_pack = self.pack_from.is_none_or(|from| from <= now);
        if self.pace.enabled && is_loose && may_pack {
            self.size_before = self.size;
            tracing::debug!(slack = committed.slack(), "packing half-empty pages");
            return Some(Vacuum::new(committed, true));
        }
        let free = committed.size() - committed.size_in_use();
        self.rest = self
            .rest
            .filter(|(until, before)| now < *until && free < before + enough);
        if !self.pace.enabled || self.rest.is_some() || free < enough {
            return None;
        }
        self.size_before = self.size;
        tracing::debug!(size = self.size, free, "reclaiming free space");
        Some(Vacuum::new(committed, false))
    }

    /// Takes a vacuum pass back after a commit that lasted `took`, and schedules its next step.
    pub fn give(&mut self, now: Instant, vacuum: Vacuum, took: Duration, committed: &Committed) {
        self.out = false;
        self.note_size(committed);
        if self.serving.is_none() && !self.asking.is_empty() {
            return;
        }
        if !vacuum.is_done() {
            let rest = took * 100 / self.disk_percent(now) - took;
            self.vacuum = Some((vacuum, now + rest.min(REST_MAX)));
            return;
        }
        if vacuum.is_dense() {
            self.slack_kept = vacuum.slack_kept();
            self.pack_from = Some(now + PACKED_REST);
        }
        let gained = self.size_before.saturating_sub(self.size);
        let worthwhile = gained > self.size / GAIN_PART;
        if gained > 0 {
            tracing::info!(
                size_before = self.size_before,
                size = self.size,
                moved_pages = vacuum.moved_pages(),
                "reclaimed space of the database"
            );
        }
        self.size_before = self.size;
        if let Some(serving) = &mut self.serving {
            serving.vacuum += 1;
            // The first pass packs, which needs space of its own; only later ones truncate the file.
            if (worthwhile || serving.vacuum < 2) && serving.vacuum < ASKED_VACUUMS_MAX {
                self.vacuum = Some((Vacuum::new(committed, false), now));
                return;
            }
            let serving = self.serving.take().expect("it was just checked");
            for waiting in serving.waiting {
                // The caller may have given up.
                let _ = waiting.send(());
            }
            let took = (now - serving.since).as_secs_f64();
            self.metrics.disk.backend_defrag_duration.observe(took);
            let inflight = i64::from(!self.asking.is_empty());
            self.metrics.disk.defrag_inflight.set(inflight);
        }
        // Packing frees pages, which the next vacuum pass can reclaim.
        if !worthwhile && !vacuum.is_dense() {
            let free = committed.size() - committed.size_in_use();
            self.rest = Some((now + RETRY, free));
        }
    }

    fn disk_percent(&self, now: Instant) -> u32 {
        let is_written = self
            .written
            .is_some_and(|written| now - written < WRITES_REMEMBERED);
        match self.serving {
            Some(_) => self.pace.disk_percent.max(ASKED.disk_percent),
            None if is_written && !self.is_scarce => PERCENT_BESIDE_WRITES,
            None => self.pace.disk_percent,
        }
    }

    /// Resets after the database was replaced: the current pass is dropped, and its callers keep waiting.
    pub fn start_over(&mut self) {
        self.vacuum = None;
        self.rest = None;
        self.slack_kept = 0;
        if let Some(serving) = self.serving.take() {
            self.asking.extend(serving.waiting);
        }
    }

    pub fn moved(&self, pages: u64) {
        self.metrics.space.moved_pages.inc_by(pages);
    }

    /// Bytes that packing leaves would probably free.
    fn loose(&self, committed: &Committed) -> u64 {
        committed.slack().saturating_sub(self.slack_kept)
    }

    fn note_size(&mut self, committed: &Committed) {
        self.slack_kept = self.slack_kept.min(committed.slack());
        let size = committed.size();
        let cut = self.size.saturating_sub(size);
        self.metrics.space.cut_bytes.inc_by(cut);
        self.size = size;
        let free = size - committed.size_in_use();
        let to_go = i64::try_from(free + self.loose(committed)).expect("no file is that large");
        self.metrics.space.bytes_to_go.set(to_go);
    }
}
