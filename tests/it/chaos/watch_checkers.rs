//! Watchers that move from member to member, and resume each time where they stopped.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use fastrand::Rng;
use holdfast_tests::client::Client;
use holdfast_tests::history::{Action, Call, Change, History, Keys, WatchEvent, WatchRecord};
use holdfast_tests::member::Member;
use holdfast_tests::random::{self, Choices};
use holdfast_tests::watch_session::WatchSession;
use proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use proto::mvccpb::Event;
use proto::mvccpb::event::EventType;
use tokio::sync::watch;
use tokio::time::Instant;

use super::SETTLE_TIMEOUT;
use super::workload::{all_keys, call, pair};

/// The interval between progress requests.
const PROGRESS_EVERY: Duration = Duration::from_millis(300);
/// The number of revisions that a compaction keeps.
const REVISIONS_KEPT: i64 = 250;

/// A watcher of some keys.
pub(super) struct WatchChecker {
    keys: Keys,
    /// Whether the watcher requests previous values.
    prev_kv: bool,
    /// Whether the watcher sometimes compacts revisions that it has already received.
    compacts: bool,
    clients: Vec<Client>,
    token: String,
    rng: Rng,
    start: Instant,
    parts: Vec<WatchRecord>,
    /// The highest revision at which any client has requested a compaction.
    compacted: Arc<AtomicI64>,
    /// The compaction calls that this checker has made.
    pub(super) calls: Vec<Call>,
}

impl WatchChecker {
    /// Creates all checkers. The first checker watches all changes.
    pub(super) fn all(urls: &[String], token: &str, seed: u64, start: Instant) -> Vec<WatchChecker> {
        let clients: Vec<Client> = urls.iter().map(|url| Client::new(url)).collect();
        let compacted = Arc::new(AtomicI64::new(0));
        let checker = |number: u64, keys: Keys, prev_kv| WatchChecker {
            keys,
            prev_kv,
            compacts: number == 0,
            clients: clients.clone(),
            token: token.to_owned(),
            rng: random::generator(seed ^ (number + 100) << 32),
            start,
            parts: vec![WatchRecord::from(1)],
            compacted: compacted.clone(),
            calls: Vec::new(),
        };
        vec![
            checker(0, all_keys(), false),
            checker(1, all_keys(), true),
            checker(2, Keys::range("r3", "s2"), true),
            checker(3, Keys::one("s0"), false),
        ]
    }

    /// The history of a member from revision `from` to `last`.
    pub(super) async fn read_history(member: &Member, from: i64, last: i64) -> Vec<Change> {
        let checker = WatchChecker {
            keys: all_keys(),
            prev_kv: false,
            compacts: false,
            clients: vec![member.client()],
            token: String::new(),
            rng: random::generator(0),
            start: Instant::now(),
            parts: vec![WatchRecord::from(from)],
            compacted: Arc::default(),
            calls: Vec::new(),
        };
        let (_end, last) = watch::channel(last);
        let received = tokio::time::timeout(SETTLE_TIMEOUT, checker.run(last)).await;
        received.expect("a member returns its history").changes()
    }

    /// Watches until the checker has received all changes up to the revision in `last`.
    pub(super) async fn run(mut self, mut last: watch::Receiver<i64>) -> WatchChecker {
        while self.part().until < *last.borrow() {
            let client = self.rng.pick(&self.clients);
            let duration = Duration::from_millis(self.rng.u64(500..6500));
            let following = self.follow(&client, &mut last);
            // Follows the stream until it ends, or for a limited time.
            let _ = tokio::time::timeout(duration, following).await;
            if self.compacts && *last.borrow() == i64::MAX && self.rng.one_in(2) {
                self.compact_history().await;
            }
        }
        self
    }

    async fn compact_history(&mut self) {
        let revision = self.part().until - REVISIONS_KEPT;
        if revision > 1 {
            let client = self.rng.pick(&self.clients);
            let compact = Action::Compact { revision };
            self.compacted.store(revision, Ordering::Relaxed);
            self.calls.push(call(&client, &self.token, compact, self.start).await);
        }
    }

    fn part(&mut self) -> &mut WatchRecord {
        self.parts.last_mut().expect("there is always a part")
    }

    async fn follow(&mut self, client: &Client, last: &mut watch::Receiver<i64>) -> Option<()> {
        let first = WatchCreateRequest {
            key: self.keys.first.clone().into(),
            range_end: self.keys.end.clone().into(),
            start_revision: self.part().until + 1,
            prev_kv: self.prev_kv,
            ..WatchCreateRequest::default()
        };
        let mut watching = WatchSession::try_open(client, &self.token, first).await.ok()?;
        let mut progress = tokio::time::interval(PROGRESS_EVERY);
        while self.part().until < *last.borrow() {
            tokio::select! {
                response = watching.next_or_end() => self.record(&response.ok()??)?,
                _ = progress.tick() => watching.request_progress(),
            }
        }
        Some(())
    }

    /// Records a response; returns `None` at the end of the watch.
    fn record(&mut self, response: &WatchResponse) -> Option<()> {
        if response.canceled {
            if response.compact_revision > 0 {
                self.parts.push(WatchRecord::from(response.compact_revision));
            }
            return None;
        }
        let compacted = self.compacted.load(Ordering::Relaxed);
        let received: Vec<WatchEvent> = response.events.iter().map(|event| seen(event, compacted)).collect();
        let until = match (received.first(), received.last()) {
            (Some(WatchEvent { change: first, .. }), Some(WatchEvent { change: last, .. })) => {
                let until = self.part().until;
                assert!(first.revision > until, "{first:?} after progress up to {until}");
                last.revision
            }
            _ if response.created => return Some(()),
            _ => response.header.as_ref()?.revision,
        };
        let part = self.part();
        part.seen.extend(received);
        part.until = part.until.max(until);
        Some(())
    }

    /// All changes that this checker has received.
    pub(super) fn changes(&self) -> Vec<Change> {
        let seen = self.parts.iter().flat_map(|part| &part.seen);
        seen.map(|seen| seen.change.clone()).collect()
    }

    /// Checks the received events.
    pub(super) fn check(&self, history: &History<'_>, compacted: i64) -> Result<(), String> {
        history.check_watched(&self.parts, &self.keys, self.prev_kv, compacted)
    }
}

fn seen(event: &Event, compacted: i64) -> WatchEvent {
    let now = pair(event.kv.as_ref().expect("every event has a key"));
    let change = Change {
        revision: now.revision,
        key: now.key.clone(),
        pair: (event.r#type() == EventType::Put).then_some(now),
    };
    WatchEvent {
        change,
        before: event.prev_kv.as_ref().map(pair),
        compacted,
    }
}
