//! Watchers that move from member to member, and resume each time where they stopped.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use holdfast_tests::client::Client;
use holdfast_tests::dice::Dice;
use holdfast_tests::history::{Action, Call, Change, History, Keys, Seen, Watched};
use holdfast_tests::member::Member;
use holdfast_tests::watching::Watching;
use proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use proto::mvccpb::Event;
use proto::mvccpb::event::EventType;
use tokio::sync::watch;
use tokio::time::Instant;

use super::SETTLE;
use super::load::{all_keys, call, pair};

/// The interval between progress requests.
const PROGRESS_EVERY: Duration = Duration::from_millis(300);
/// The number of revisions that a compaction keeps.
const REVISIONS_KEPT: i64 = 250;

/// A watcher of some keys.
pub(super) struct Witness {
    keys: Keys,
    /// Whether it requests previous values.
    asks_before: bool,
    /// Whether it sometimes compacts revisions that it has already received.
    has_forgotten: bool,
    clients: Vec<Client>,
    token: String,
    dice: Dice,
    start: Instant,
    parts: Vec<Watched>,
    /// The highest revision at which any client has requested a compaction.
    compacted: Arc<AtomicI64>,
    /// Its compactions.
    pub(super) calls: Vec<Call>,
}

impl Witness {
    /// Creates all checkers. The first one sees all changes.
    pub(super) fn all(urls: &[String], token: &str, seed: u64, start: Instant) -> Vec<Witness> {
        let clients: Vec<Client> = urls.iter().map(|url| Client::new(url)).collect();
        let compacted = Arc::new(AtomicI64::new(0));
        let witness = |number: u64, keys: Keys, asks_before| Witness {
            keys,
            asks_before,
            has_forgotten: number == 0,
            clients: clients.clone(),
            token: token.to_owned(),
            dice: Dice::new(seed ^ (number + 100) << 32),
            start,
            parts: vec![Watched::from(1)],
            compacted: compacted.clone(),
            calls: Vec::new(),
        };
        vec![
            witness(0, all_keys(), false),
            witness(1, all_keys(), true),
            witness(2, Keys::range("r3", "s2"), true),
            witness(3, Keys::one("s0"), false),
        ]
    }

    /// The history of a member from revision `from` to `last`.
    pub(super) async fn tell(member: &Member, from: i64, last: i64) -> Vec<Change> {
        let witness = Witness {
            keys: all_keys(),
            asks_before: false,
            has_forgotten: false,
            clients: vec![member.client()],
            token: String::new(),
            dice: Dice::new(0),
            start: Instant::now(),
            parts: vec![Watched::from(from)],
            compacted: Arc::default(),
            calls: Vec::new(),
        };
        let (_end, last) = watch::channel(last);
        let told = tokio::time::timeout(SETTLE, witness.go_on(last)).await;
        told.expect("a member returns its history").changes()
    }

    /// Watches until it has received everything up to a revision.
    pub(super) async fn go_on(mut self, mut last: watch::Receiver<i64>) -> Witness {
        while self.part().until < *last.borrow() {
            let client = self.dice.pick(&self.clients);
            let a_while = Duration::from_millis(500 + self.dice.below(6000));
            let following = self.follow(&client, &mut last);
            // Follows the stream until it ends, or for a limited time.
            let _ = tokio::time::timeout(a_while, following).await;
            if self.has_forgotten && *last.borrow() == i64::MAX && self.dice.one_in(2) {
                self.have_forgotten().await;
            }
        }
        self
    }

    async fn have_forgotten(&mut self) {
        let revision = self.part().until - REVISIONS_KEPT;
        if revision > 1 {
            let client = self.dice.pick(&self.clients);
            let compact = Action::Compact { revision };
            self.compacted.store(revision, Ordering::Relaxed);
            self.calls
                .push(call(&client, &self.token, compact, self.start).await);
        }
    }

    fn part(&mut self) -> &mut Watched {
        self.parts.last_mut().expect("there is always a part")
    }

    async fn follow(&mut self, client: &Client, last: &mut watch::Receiver<i64>) -> Option<()> {
        let first = WatchCreateRequest {
            key: self.keys.first.clone().into(),
            range_end: self.keys.end.clone().into(),
            start_revision: self.part().until + 1,
            prev_kv: self.asks_before,
            ..WatchCreateRequest::default()
        };
        let mut watching = Watching::try_open(client, &self.token, first).await.ok()?;
        let mut progress = tokio::time::interval(PROGRESS_EVERY);
        while self.part().until < *last.borrow() {
            tokio::select! {
                answer = watching.next_or_end() => self.take(&answer.ok()??)?,
                _ = progress.tick() => watching.ask_progress(),
            }
        }
        Some(())
    }

    /// Records a response; returns `None` at the end of the watch.
    fn take(&mut self, answer: &WatchResponse) -> Option<()> {
        if answer.canceled {
            if answer.compact_revision > 0 {
                self.parts.push(Watched::from(answer.compact_revision));
            }
            return None;
        }
        let compacted = self.compacted.load(Ordering::Relaxed);
        let told = answer.events.iter().map(|event| seen(event, compacted));
        let told: Vec<Seen> = told.collect();
        let until = match (told.first(), told.last()) {
            (Some(Seen { change: first, .. }), Some(Seen { change: last, .. })) => {
                let until = self.part().until;
                assert!(
                    first.revision > until,
                    "{first:?} after progress up to {until}"
                );
                last.revision
            }
            _ if answer.created => return Some(()),
            _ => answer.header.as_ref()?.revision,
        };
        let part = self.part();
        part.seen.extend(told);
        part.until = part.until.max(until);
        Some(())
    }

    /// All changes that it received.
    pub(super) fn changes(&self) -> Vec<Change> {
        let seen = self.parts.iter().flat_map(|part| &part.seen);
        seen.map(|seen| seen.change.clone()).collect()
    }

    /// Checks the received events.
    pub(super) fn check(&self, history: &History<'_>, compacted: i64) -> Result<(), String> {
        history.check_watched(&self.parts, &self.keys, self.asks_before, compacted)
    }
}

fn seen(event: &Event, compacted: i64) -> Seen {
    let now = pair(event.kv.as_ref().expect("every event has a key"));
    let change = Change {
        revision: now.revision,
        key: now.key.clone(),
        pair: (event.r#type() == EventType::Put).then_some(now),
    };
    Seen {
        change,
        before: event.prev_kv.as_ref().map(pair),
        compacted,
    }
}
