//! The key index: which keys exist, and the positions of their values in the history. It is kept in memory, and is
//! rebuilt from the records or from a checkpoint when the store opens.
//!
//! It is a copy-on-write B+tree: cloning it increments one reference count, and a clone never changes, because shared
//! nodes are copied before a change. Each parent stores a summary of every subtree, which makes counting cheap:
//!
//! - `live`: number of existing keys. A count at the current revision visits only one path at each end of the range.
//! - `newest`: the last revision that changed the subtree. From that revision on the subtree is as it is now, so a
//!   count at a recent revision, or a search for later changes, visits only what changed since.
//! - `compactable`: number of changes that a compaction could remove. It skips subtrees without any.
//!
//! An inner node also caches its last count at an older revision, because each page of a list counts the rest of it.

mod change_search;

use std::iter::Peekable;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::history::{KeyChange, KeyHistory, KeyMetadata};
use crate::key_block::{KeyBlock, KeyParts, separator};
use crate::range::KeyRange;
use crate::revision::{ChangePosition, Revision};
pub use change_search::FoundChanges;

/// Maximum number of keys in a leaf. A leaf that readers hold is copied before it changes, and 32 keys of usual length
/// take about 2 KiB. In a benchmark with a million keys (`examples/costs.rs`), a limit of 64 or 128 saved only four to
/// six bytes per key and did not speed up puts.
const LEAF_KEYS_MAX: usize = 32;

/// Maximum number of children of an inner node. It is lower than for a leaf, because copying a node updates the
/// reference count of every child.
const CHILDREN_MAX: usize = 16;

/// A node with more key bytes than this is split if possible. Otherwise 32 keys of 1 MiB would be copied whenever one
/// of them changes.
const NODE_KEY_BYTES_MAX: usize = 16 << 10;

/// A node that is less than a quarter full is merged with a neighbour, if the result is at most three quarters full.
const MERGE_DIVISOR: usize = 4;

/// The index. A clone is a snapshot.
#[derive(Debug, Clone, Default)]
pub(crate) struct KeyIndex {
    root: Arc<Node>,
    summary: Summary,
}

#[derive(Debug, Clone)]
enum Node {
    Leaf(Leaf),
    Inner(Inner),
}

#[derive(Debug, Clone, Default)]
struct Leaf {
    keys: KeyBlock,
    histories: Vec<KeyHistory>,
}

/// An inner node. `bounds[i]` separates child `i` from child `i + 1`: all keys of child `i + 1` are greater than or
/// equal to `bounds[i]`.
#[derive(Debug, Clone)]
struct Inner {
    bounds: KeyBlock,
    children: Vec<Child>,
    past_count: PastCount,
}

/// The number of keys that a subtree had at a past revision. Writes and compactions do not change the count of a
/// readable revision, so it is valid until keys move to another node.
#[derive(Debug, Default)]
struct PastCount(Mutex<(Revision, u64)>);

impl PastCount {
    fn get_or_count(&self, revision: Revision, count: impl FnOnce() -> u64) -> u64 {
        let (cached_revision, cached) = *self.lock();
        if cached_revision == revision {
            return cached;
        }
        let count = count();
        *self.lock() = (revision, count);
        count
    }

    fn lock(&self) -> MutexGuard<'_, (Revision, u64)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clone for PastCount {
    fn clone(&self) -> PastCount {
        PastCount(Mutex::new(*self.lock()))
    }
}

#[derive(Debug, Clone)]
struct Child {
    node: Arc<Node>,
    summary: Summary,
}

/// The summary of a subtree, stored in its parent; see the module documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Summary {
    live: u64,
    newest: Revision,
    compactable: u64,
}

/// The result of a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PutOutcome {
    /// The key's previous metadata, if it existed.
    pub(crate) previous: Option<KeyMetadata>,
    pub(crate) created: Revision,
    pub(crate) version: i64,
}

/// A record read while the store opens.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IndexRecord {
    pub(crate) change: KeyChange,
    pub(crate) created: Revision,
    pub(crate) version: i64,
}

/// Direction of a walk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Ascending,
    Descending,
}

impl KeyIndex {
    /// Number of existing keys, including the empty key.
    pub(crate) fn live(&self) -> u64 {
        self.summary.live
    }

    /// The key's current metadata, if it exists.
    pub(crate) fn metadata(&self, key: &[u8]) -> Option<KeyMetadata> {
        self.history(key)?.metadata()
    }

    /// Position of the value of `key` at `revision`.
    pub(crate) fn get(&self, key: &[u8], revision: Revision) -> Option<ChangePosition> {
        self.history(key)?.at(revision)
    }

    /// The last change of `key` up to and including `revision`.
    pub(crate) fn last_change(&self, key: &[u8], revision: Revision) -> Option<KeyChange> {
        self.history(key)?.last_change(revision)
    }

    /// All changes of `key`, in order.
    pub(crate) fn changes(&self, key: &[u8]) -> Vec<KeyChange> {
        self.history(key).map_or_else(Vec::new, KeyHistory::changes)
    }

    /// Number of keys in `range` that existed at `revision`.
    pub(crate) fn count(&self, range: &KeyRange, revision: Revision) -> u64 {
        if let KeyRange::Single(key) = range {
            return u64::from(self.get(key, revision).is_some());
        }
        let bounds = Bounds::from_range(range);
        if bounds.is_empty() {
            return 0;
        }
        self.root.count(bounds, revision, self.summary)
    }

    /// Whether any key existed at `revision`, including the empty key.
    pub(crate) fn has_any_key(&self, revision: Revision) -> bool {
        let everything = Bounds { from: None, to: None };
        let found = self
            .root
            .walk(everything, revision, Direction::Ascending, &mut |_, _, _| {
                ControlFlow::Break(())
            });
        found.is_break()
    }

    /// Calls `visit` for each key in `range` that existed at `revision`, in order, until `visit` returns `Break`.
    pub(crate) fn walk(
        &self,
        range: &KeyRange,
        revision: Revision,
        direction: Direction,
        mut visit: impl FnMut(KeyParts<'_>, ChangePosition, &KeyHistory) -> ControlFlow<()>,
    ) {
        let bounds = Bounds::from_range(range);
        if !bounds.is_empty() {
            // A break only means that the caller needs no more keys.
            let _ = self.root.walk(bounds, revision, direction, &mut visit);
        }
    }

    /// Records a new value of `key` at `position`, which must be later than all positions in the index.
    pub(crate) fn put(&mut self, key: &[u8], position: ChangePosition) -> PutOutcome {
        let mut outcome = PutOutcome {
            previous: None,
            created: position.revision,
            version: 1,
        };
        self.update(key, |existing| {
            if let Some(metadata) = existing.as_ref().and_then(|history| history.metadata()) {
                outcome = PutOutcome {
                    previous: Some(metadata),
                    created: metadata.created,
                    version: metadata.version.saturating_add(1),
                };
            }
            IndexRecord {
                change: KeyChange::new(position, false),
                created: outcome.created,
                version: outcome.version,
            }
        });
        outcome
    }

    /// Deletes the first `keys_max` existing keys of a range, placing the tombstones at consecutive positions from
    /// `first` on. Returns the deleted keys with the positions of their last values. Traverses the tree once for all
    /// keys.
    pub(crate) fn tombstone_range(
        &mut self,
        range: &KeyRange,
        first: ChangePosition,
        keys_max: usize,
    ) -> Vec<(Vec<u8>, ChangePosition)> {
        let bounds = Bounds::from_range(range);
        let mut step = DeleteStep {
            next: first,
            keys_max,
            deleted: Vec::new(),
        };
        if !bounds.is_empty() {
            step.delete_below(&mut self.root, bounds, &mut self.summary);
        }
        step.deleted
    }

    /// Deletes `key`, which must exist, at `position`.
    #[cfg(test)]
    pub(crate) fn tombstone(&mut self, key: &[u8], position: ChangePosition) {
        let key = KeyRange::Single(key.to_vec().into());
        assert_eq!(self.tombstone_range(&key, position, 1).len(), 1);
    }

    /// Adds records of the file. They must be sorted by key and then position, and be later than all changes in the
    /// index. Rebuilds the whole tree with well-filled nodes and frees the old nodes as it goes.
    pub(crate) fn merge<'a>(&mut self, records: impl Iterator<Item = (&'a [u8], IndexRecord)>) {
        let mut records = records.peekable();
        let mut loader = BulkLoader::default();
        let old = std::mem::take(self);
        Node::drain(old.root, &mut Vec::new(), &mut |key, mut history| {
            while let Some((new, record)) = records.next_if(|(new, _)| *new < key) {
                loader.push(new, new_history(new, record, &mut records));
            }
            while let Some((_, record)) = records.next_if(|(new, _)| *new == key) {
                history.push(record.change, record.created, record.version);
            }
            loader.push(key, history);
        });
        while let Some((new, record)) = records.next() {
            loader.push(new, new_history(new, record, &mut records));
        }
        *self = loader.finish();
    }

    /// Adds one record of the file, which must be later than all changes in the index.
    pub(crate) fn insert(&mut self, key: &[u8], record: IndexRecord) {
        self.update(key, |_| record);
    }

    /// Calls `visit` for all keys in order, including deleted ones, until it fails.
    pub(crate) fn try_for_each<E>(&self, mut visit: impl FnMut(&[u8], &KeyHistory) -> Result<(), E>) -> Result<(), E> {
        let (mut nodes, mut key) = (vec![&*self.root], Vec::new());
        while let Some(node) = nodes.pop() {
            match node {
                Node::Inner(inner) => nodes.extend(inner.children.iter().rev().map(|it| &*it.node)),
                Node::Leaf(leaf) => {
                    for (slot, history) in leaf.histories.iter().enumerate() {
                        leaf.keys.key(slot).copy_to(&mut key);
                        visit(&key, history)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Compacts at most `keys_max` keys at revision `at`, starting at the key `from`. A subtree with nothing to remove
    /// counts as one key. Returns the key to continue from, or `None` if the end of the index was reached.
    pub(crate) fn compact(&mut self, from: &[u8], at: Revision, keys_max: usize) -> Option<Vec<u8>> {
        let mut step = CompactStep {
            at,
            left: keys_max.max(1),
            resume: None,
        };
        compact_node(&mut self.root, from, &mut self.summary, &mut step);
        self.collapse_root();
        step.resume
    }

    /// Heap memory of the index in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.root.heap_bytes()
    }

    fn history(&self, key: &[u8]) -> Option<&KeyHistory> {
        let mut node = &self.root;
        loop {
            match &**node {
                Node::Inner(inner) => node = &inner.children[inner.bounds.count_up_to(key)].node,
                Node::Leaf(leaf) => {
                    let slot = leaf.keys.search(key).ok()?;
                    return Some(&leaf.histories[slot]);
                }
            }
        }
    }

    fn update(&mut self, key: &[u8], change: impl FnOnce(Option<&KeyHistory>) -> IndexRecord) {
        let (summary, split) = update_node(&mut self.root, self.summary, key, change);
        self.summary = summary;
        if let Some(split) = split {
            let left = Child {
                node: std::mem::take(&mut self.root),
                summary: split.left,
            };
            let mut bounds = KeyBlock::default();
            bounds.insert(0, &split.bound);
            let children = vec![left, split.right];
            self.root = Arc::new(Node::Inner(Inner::new(bounds, children)));
        }
    }

    fn collapse_root(&mut self) {
        while let Node::Inner(inner) = &*self.root {
            match &inner.children[..] {
                [] => self.root = Arc::default(),
                [only] => self.root = only.node.clone(),
                _ => break,
            }
        }
    }
}

impl Child {
    fn new(node: Node) -> Child {
        Child {
            summary: node.summary(),
            node: Arc::new(node),
        }
    }
}

impl Default for Node {
    fn default() -> Node {
        Node::Leaf(Leaf::default())
    }
}

/// The bounds of a range; `None` means unbounded.
#[derive(Debug, Clone, Copy)]
struct Bounds<'a> {
    from: Option<&'a [u8]>,
    to: Option<UpperBound<'a>>,
}

#[derive(Debug, Clone, Copy)]
enum UpperBound<'a> {
    Excluded(&'a [u8]),
    Included(&'a [u8]),
}

impl<'a> Bounds<'a> {
    fn from_range(range: &'a KeyRange) -> Bounds<'a> {
        let (from, to): (&[u8], _) = match range {
            KeyRange::Single(key) => (key, Some(UpperBound::Included(key))),
            KeyRange::Range { from, to } => (from, Some(UpperBound::Excluded(to))),
            KeyRange::From(from) => (from, None),
            KeyRange::All => (b"\0", None),
        };
        let from = Some(from);
        Bounds { from, to }
    }

    fn is_empty(self) -> bool {
        match (self.from, self.to) {
            (Some(from), Some(UpperBound::Excluded(to))) => from >= to,
            (Some(from), Some(UpperBound::Included(to))) => from > to,
            _ => false,
        }
    }

    fn is_unbounded(self) -> bool {
        self.from.is_none() && self.to.is_none()
    }

    /// First and last child (inclusive) that may contain keys of the range.
    fn children(self, bounds: &KeyBlock) -> (usize, usize) {
        let first = self.from.map_or(0, |key| bounds.count_up_to(key));
        let last = match self.to {
            None => bounds.len(),
            Some(UpperBound::Included(key)) => bounds.count_up_to(key),
            Some(UpperBound::Excluded(key)) => match bounds.search(key) {
                Ok(slot) | Err(slot) => slot,
            },
        };
        (first, last.max(first))
    }

    /// The keys of a leaf in the range, as start (inclusive) and end (exclusive).
    fn leaf_range(self, keys: &KeyBlock) -> (usize, usize) {
        let first = self.from.map_or(0, |key| keys.search(key).unwrap_or_else(|slot| slot));
        let end = match self.to {
            None => keys.len(),
            Some(UpperBound::Included(key)) => keys.count_up_to(key),
            Some(UpperBound::Excluded(key)) => keys.search(key).unwrap_or_else(|slot| slot),
        };
        (first, end.max(first))
    }

    /// The bounds for child `at`. Only the first and the last child of the range need a bound, because the children
    /// between them are entirely inside the range.
    fn for_child(self, at: usize, first: usize, last: usize) -> Bounds<'a> {
        Bounds {
            from: self.from.filter(|_| at == first),
            to: self.to.filter(|_| at == last),
        }
    }
}

impl Node {
    fn count(&self, bounds: Bounds<'_>, revision: Revision, summary: Summary) -> u64 {
        if bounds.is_unbounded() && summary.newest <= revision {
            return summary.live;
        }
        match self {
            Node::Inner(inner) => {
                let (first, last) = bounds.children(&inner.bounds);
                let counts = (first..=last).map(|at| {
                    let child = &inner.children[at];
                    let bounds = bounds.for_child(at, first, last);
                    child.node.count(bounds, revision, child.summary)
                });
                if bounds.is_unbounded() {
                    inner.past_count.get_or_count(revision, || counts.sum())
                } else {
                    counts.sum()
                }
            }
            Node::Leaf(leaf) => {
                let (first, end) = bounds.leaf_range(&leaf.keys);
                let histories = &leaf.histories[first..end];
                histories
                    .iter()
                    .filter(|history| history.at(revision).is_some())
                    .count() as u64
            }
        }
    }

    fn walk(
        &self,
        bounds: Bounds<'_>,
        revision: Revision,
        direction: Direction,
        visit: &mut impl FnMut(KeyParts<'_>, ChangePosition, &KeyHistory) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        match self {
            Node::Inner(inner) => {
                let (first, last) = bounds.children(&inner.bounds);
                let mut enter = |at: usize| {
                    let child = &inner.children[at];
                    if child.summary.live == 0 && child.summary.newest <= revision {
                        return ControlFlow::Continue(());
                    }
                    let bounds = bounds.for_child(at, first, last);
                    child.node.walk(bounds, revision, direction, visit)
                };
                match direction {
                    Direction::Ascending => (first..=last).try_for_each(&mut enter),
                    Direction::Descending => (first..=last).rev().try_for_each(&mut enter),
                }
            }
            Node::Leaf(leaf) => {
                let (first, end) = bounds.leaf_range(&leaf.keys);
                let mut visit_slot = |at: usize| match leaf.histories[at].at(revision) {
                    Some(position) => visit(leaf.keys.key(at), position, &leaf.histories[at]),
                    None => ControlFlow::Continue(()),
                };
                match direction {
                    Direction::Ascending => (first..end).try_for_each(&mut visit_slot),
                    Direction::Descending => (first..end).rev().try_for_each(&mut visit_slot),
                }
            }
        }
    }

    fn summary(&self) -> Summary {
        match self {
            Node::Inner(inner) => inner
                .children
                .iter()
                .map(|child| child.summary)
                .fold(Summary::default(), Summary::combine),
            Node::Leaf(leaf) => leaf
                .histories
                .iter()
                .map(Summary::from_history)
                .fold(Summary::default(), Summary::combine),
        }
    }

    fn keys(&self) -> &KeyBlock {
        match self {
            Node::Inner(inner) => &inner.bounds,
            Node::Leaf(leaf) => &leaf.keys,
        }
    }

    /// Number of entries, which is limited by [`Node::len_max`].
    fn len(&self) -> usize {
        match self {
            Node::Inner(inner) => inner.children.len(),
            Node::Leaf(leaf) => leaf.histories.len(),
        }
    }

    fn len_max(&self) -> usize {
        match self {
            Node::Inner(_) => CHILDREN_MAX,
            Node::Leaf(_) => LEAF_KEYS_MAX,
        }
    }

    fn is_too_large(&self) -> bool {
        // Both halves of a split inner node need at least two children.
        let splittable = match self {
            Node::Inner(_) => self.len() >= 4,
            Node::Leaf(_) => self.len() >= 2,
        };
        splittable && (self.len() > self.len_max() || self.keys().bytes() > NODE_KEY_BYTES_MAX)
    }

    /// Moves the entries from `at` on to a new node. Returns the separator key and the new node.
    fn split(&mut self, at: usize) -> (Vec<u8>, Node) {
        match self {
            Node::Leaf(leaf) => {
                let last = leaf.keys.key(at - 1).to_vec();
                let keys = leaf.keys.split_off(at);
                let bound = separator(&last, &keys.key(0).to_vec()).to_vec();
                leaf.keys.shrink();
                let histories = leaf.histories.split_off(at);
                leaf.histories.shrink_to_fit();
                (bound, Node::Leaf(Leaf { keys, histories }))
            }
            Node::Inner(inner) => {
                let bounds = inner.bounds.split_off(at);
                let bound = inner.bounds.key(at - 1).to_vec();
                inner.bounds.retain(|slot| slot != at - 1);
                let children = inner.children.split_off(at);
                inner.past_count = PastCount::default();
                (bound, Node::Inner(Inner::new(bounds, children)))
            }
        }
    }

    /// Passes all keys to `take` in order and frees the nodes as it goes.
    fn drain(node: Arc<Node>, key: &mut Vec<u8>, take: &mut impl FnMut(&[u8], KeyHistory)) {
        match Arc::unwrap_or_clone(node) {
            Node::Inner(inner) => {
                for child in inner.children {
                    Node::drain(child.node, key, take);
                }
            }
            Node::Leaf(leaf) => {
                for (slot, history) in leaf.histories.into_iter().enumerate() {
                    leaf.keys.key(slot).copy_to(key);
                    take(key, history);
                }
            }
        }
    }

    fn heap_bytes(&self) -> usize {
        let own = size_of::<Node>() + 2 * size_of::<usize>() + self.keys().heap_bytes();
        own + match self {
            Node::Inner(inner) => {
                let below = inner.children.iter().map(|child| child.node.heap_bytes());
                inner.children.capacity() * size_of::<Child>() + below.sum::<usize>()
            }
            Node::Leaf(leaf) => {
                let older = leaf.histories.iter().map(KeyHistory::heap_bytes);
                leaf.histories.capacity() * size_of::<KeyHistory>() + older.sum::<usize>()
            }
        }
    }
}

impl Summary {
    fn from_history(history: &KeyHistory) -> Summary {
        Summary {
            live: u64::from(history.is_live()),
            newest: history.newest().position().revision,
            compactable: history.compactable(),
        }
    }

    fn combine(self, other: Summary) -> Summary {
        Summary {
            live: self.live + other.live,
            newest: self.newest.max(other.newest),
            compactable: self.compactable + other.compactable,
        }
    }

    /// The summary after a part of the subtree changed from `before` to `after`.
    fn replace(self, before: Summary, after: Summary) -> Summary {
        Summary {
            live: self.live + after.live - before.live,
            newest: self.newest.max(after.newest),
            compactable: self.compactable + after.compactable - before.compactable,
        }
    }
}

/// The progress of [`KeyIndex::tombstone_range`].
struct DeleteStep {
    next: ChangePosition,
    keys_max: usize,
    deleted: Vec<(Vec<u8>, ChangePosition)>,
}

impl DeleteStep {
    fn delete_below(&mut self, node: &mut Arc<Node>, bounds: Bounds<'_>, summary: &mut Summary) {
        if summary.live == 0 || self.deleted.len() == self.keys_max {
            return;
        }
        match Arc::make_mut(node) {
            Node::Inner(inner) => {
                let (first, last) = bounds.children(&inner.bounds);
                for (at, child) in inner.children.iter_mut().enumerate().take(last + 1).skip(first) {
                    let Child { node, summary: own } = child;
                    let before = *own;
                    self.delete_below(node, bounds.for_child(at, first, last), own);
                    *summary = summary.replace(before, *own);
                }
            }
            Node::Leaf(leaf) => {
                let (first, end) = bounds.leaf_range(&leaf.keys);
                for at in first..end {
                    let history = &mut leaf.histories[at];
                    if let Some(metadata) = history.metadata()
                        && self.deleted.len() < self.keys_max
                    {
                        let before = Summary::from_history(history);
                        history.push(KeyChange::new(self.next, true), Revision(0), 0);
                        *summary = summary.replace(before, Summary::from_history(history));
                        self.deleted.push((leaf.keys.key(at).to_vec(), metadata.position));
                        self.next.sub += 1;
                    }
                }
            }
        }
    }
}

/// The result of splitting a node.
struct Split {
    left: Summary,
    bound: Vec<u8>,
    right: Child,
}

/// Changes the history of `key` below `node`, and returns the new summary of the subtree. If the node was split, the
/// summary covers both halves.
fn update_node(
    node: &mut Arc<Node>,
    summary: Summary,
    key: &[u8],
    change: impl FnOnce(Option<&KeyHistory>) -> IndexRecord,
) -> (Summary, Option<Split>) {
    let node = Arc::make_mut(node);
    let summary = match node {
        Node::Leaf(leaf) => leaf.update(key, summary, change),
        Node::Inner(inner) => {
            let at = inner.bounds.count_up_to(key);
            let child = &mut inner.children[at];
            let before = child.summary;
            let (after, split) = update_node(&mut child.node, before, key, change);
            child.summary = after;
            if let Some(split) = split {
                child.summary = split.left;
                inner.bounds.insert(at, &split.bound);
                inner.children.insert(at + 1, split.right);
            }
            summary.replace(before, after)
        }
    };
    if !node.is_too_large() {
        return (summary, None);
    }
    // If the key is the node's last, split near the end. Splitting in the middle would leave half-full nodes when keys
    // arrive in ascending order.
    let at = if node.keys().count_up_to(key) >= node.keys().len() {
        (node.len() * 7 / 8).clamp(1, node.len() - 1)
    } else {
        node.len() / 2
    };
    let at = if matches!(node, Node::Inner(_)) {
        at.clamp(2, node.len() - 2)
    } else {
        at
    };
    let (bound, right) = node.split(at);
    let (left, right) = (node.summary(), Child::new(right));
    (summary, Some(Split { left, bound, right }))
}

impl Leaf {
    fn update(
        &mut self,
        key: &[u8],
        summary: Summary,
        change: impl FnOnce(Option<&KeyHistory>) -> IndexRecord,
    ) -> Summary {
        match self.keys.search(key) {
            Ok(slot) => {
                let history = &mut self.histories[slot];
                let before = Summary::from_history(history);
                let record = change(Some(history));
                history.push(record.change, record.created, record.version);
                summary.replace(before, Summary::from_history(history))
            }
            Err(slot) => {
                let record = change(None);
                let history = KeyHistory::new(record.change, record.created, record.version);
                let after = Summary::from_history(&history);
                self.keys.insert(slot, key);
                self.histories.insert(slot, history);
                summary.combine(after)
            }
        }
    }
}

struct CompactStep {
    at: Revision,
    left: usize,
    resume: Option<Vec<u8>>,
}

/// Compacts the subtree of `node` from `from` on until the step's limit is reached.
fn compact_node(node: &mut Arc<Node>, from: &[u8], summary: &mut Summary, step: &mut CompactStep) {
    match &**node {
        Node::Leaf(leaf) => {
            compact_leaf_if_needed(node, first_slot_from(leaf, from), summary, step);
        }
        Node::Inner(inner) => {
            let first = inner.bounds.count_up_to(from);
            compact_children(node, first, from, summary, step);
        }
    }
}

fn first_slot_from(leaf: &Leaf, from: &[u8]) -> usize {
    leaf.keys.search(from).unwrap_or_else(|slot| slot)
}

fn compact_leaf_if_needed(node: &mut Arc<Node>, first: usize, summary: &mut Summary, step: &mut CompactStep) {
    let Node::Leaf(leaf) = &**node else {
        unreachable!("called for leaves")
    };
    let end = leaf.histories.len().min(first.saturating_add(step.left));
    step.left -= end - first;
    if end < leaf.histories.len() {
        step.resume = Some(leaf.keys.key(end).to_vec());
    }
    let at = step.at;
    if !leaf.histories[first..end].iter().any(|history| history.can_compact(at)) {
        return;
    }
    let Node::Leaf(leaf) = Arc::make_mut(node) else {
        unreachable!("called for leaves")
    };
    let mut survives = vec![true; leaf.histories.len()];
    for (slot, history) in leaf.histories.iter_mut().enumerate().take(end).skip(first) {
        survives[slot] = history.compact(at);
    }
    if survives.contains(&false) {
        leaf.keys.retain(|slot| survives[slot]);
        let mut survives = survives.into_iter();
        leaf.histories.retain(|_| survives.next() == Some(true));
        leaf.histories.shrink_to_fit();
    }
    *summary = Summary {
        newest: summary.newest,
        ..node.summary()
    };
}

fn compact_children(node: &mut Arc<Node>, first: usize, from: &[u8], summary: &mut Summary, step: &mut CompactStep) {
    let mut changed = false;
    let Node::Inner(inner) = &**node else {
        unreachable!("called for inner nodes")
    };
    for at in first..inner.children.len() {
        let Node::Inner(inner) = &**node else {
            unreachable!("called for inner nodes")
        };
        if step.left == 0 {
            step.resume.get_or_insert_with(|| inner.bounds.key(at - 1).to_vec());
            break;
        }
        let child = &inner.children[at];
        if child.summary.compactable == 0 {
            step.left -= 1;
            continue;
        }
        // `make_mut` copies a shared node before it is known whether anything below it changes. The copy is rarely
        // wasted, because a subtree with removable changes usually does change.
        let Node::Inner(inner) = Arc::make_mut(node) else {
            unreachable!("an inner node")
        };
        let child = &mut inner.children[at];
        let from = if at == first { from } else { b"" };
        compact_node(&mut child.node, from, &mut child.summary, step);
        changed = true;
        if step.resume.is_some() {
            break;
        }
    }
    if !changed {
        return;
    }
    let Node::Inner(inner) = Arc::make_mut(node) else {
        unreachable!("an inner node")
    };
    inner.rebalance();
    *summary = Summary {
        newest: summary.newest,
        ..node.summary()
    };
}

impl Inner {
    fn new(bounds: KeyBlock, children: Vec<Child>) -> Inner {
        Inner {
            bounds,
            children,
            past_count: PastCount::default(),
        }
    }

    /// Removes children without keys and merges underfilled ones with a neighbour.
    fn rebalance(&mut self) {
        let mut at = 0;
        while at < self.children.len() && self.children.len() > 1 {
            if self.children[at].node.is_empty_subtree() {
                self.children.remove(at);
                let bound = at.saturating_sub(1);
                self.bounds.retain(|slot| slot != bound);
            } else if at + 1 < self.children.len() && self.can_merge(at) {
                self.merge_children(at);
            } else {
                at += 1;
            }
        }
    }

    fn can_merge(&self, at: usize) -> bool {
        let (left, right) = (&*self.children[at].node, &*self.children[at + 1].node);
        let underfull = left.len_max() / MERGE_DIVISOR;
        let bytes = left.keys().bytes() + right.keys().bytes() + self.bounds.bytes();
        // Estimate the merged size generously, because the merged block may lose its common prefix, which is then
        // stored with every key.
        let uncompressed_bytes = bytes.saturating_mul(2);
        (left.len() < underfull || right.len() < underfull)
            && left.len() + right.len() <= left.len_max() * 3 / 4
            && uncompressed_bytes <= NODE_KEY_BYTES_MAX
    }

    /// Merges child `at + 1` into child `at`.
    fn merge_children(&mut self, at: usize) {
        let right = self.children.remove(at + 1);
        let bound = self.bounds.key(at).to_vec();
        self.bounds.retain(|slot| slot != at);
        let left = &mut self.children[at];
        match (Arc::make_mut(&mut left.node), &*right.node) {
            (Node::Leaf(left), Node::Leaf(right)) => {
                left.keys.append(&right.keys);
                left.histories.extend(right.histories.iter().cloned());
            }
            (Node::Inner(left), Node::Inner(right)) => {
                left.bounds.insert(left.bounds.len(), &bound);
                left.bounds.append(&right.bounds);
                left.children.extend(right.children.iter().cloned());
                left.past_count = PastCount::default();
            }
            _ => unreachable!("neighbours have the same height"),
        }
        left.summary = left.summary.combine(right.summary);
    }
}

impl Node {
    /// Whether the subtree has no keys.
    fn is_empty_subtree(&self) -> bool {
        match self {
            Node::Leaf(leaf) => leaf.histories.is_empty(),
            Node::Inner(inner) => match &inner.children[..] {
                [] => true,
                [only] => only.node.is_empty_subtree(),
                _ => false,
            },
        }
    }
}

/// Builds the history of a key from `first` and the following records of the same key.
fn new_history<'a>(
    key: &[u8],
    first: IndexRecord,
    records: &mut Peekable<impl Iterator<Item = (&'a [u8], IndexRecord)>>,
) -> KeyHistory {
    let mut history = KeyHistory::new(first.change, first.created, first.version);
    while let Some((_, record)) = records.next_if(|(new, _)| *new == key) {
        history.push(record.change, record.created, record.version);
    }
    history
}

/// Builds a tree of well-filled nodes from keys in ascending order.
#[derive(Default)]
pub(crate) struct BulkLoader {
    /// The finished leaves, each with the bound that separates it from the previous leaf.
    leaves: Vec<(Vec<u8>, Child)>,
    leaf: Leaf,
    /// The last key of the previous leaf.
    last_key: Vec<u8>,
}

impl BulkLoader {
    /// Number of entries per node. It is less than the maximum, so that the first change does not split a node.
    fn fill(len_max: usize) -> usize {
        len_max * 9 / 10
    }

    pub(crate) fn push(&mut self, key: &[u8], history: KeyHistory) {
        let full = self.leaf.histories.len() >= BulkLoader::fill(LEAF_KEYS_MAX)
            || self.leaf.keys.bytes() + key.len() > NODE_KEY_BYTES_MAX;
        if full && !self.leaf.histories.is_empty() {
            self.finish_leaf();
        }
        let slot = self.leaf.keys.len();
        if slot == 0 {
            self.leaf.histories.reserve_exact(BulkLoader::fill(LEAF_KEYS_MAX));
        }
        self.leaf.keys.insert(slot, key);
        self.leaf.histories.push(history);
    }

    fn finish_leaf(&mut self) {
        let mut leaf = std::mem::take(&mut self.leaf);
        let Some(last) = leaf.keys.len().checked_sub(1) else {
            return;
        };
        leaf.keys.shrink();
        leaf.histories.shrink_to_fit();
        let bound = if self.leaves.is_empty() {
            Vec::new()
        } else {
            separator(&self.last_key, &leaf.keys.key(0).to_vec()).to_vec()
        };
        leaf.keys.key(last).copy_to(&mut self.last_key);
        self.leaves.push((bound, Child::new(Node::Leaf(leaf))));
    }

    pub(crate) fn finish(mut self) -> KeyIndex {
        self.finish_leaf();
        let mut level = self.leaves;
        while level.len() > 1 {
            level = BulkLoader::level_above(level);
        }
        match level.pop() {
            Some((_, Child { node, summary })) => KeyIndex { root: node, summary },
            None => KeyIndex::default(),
        }
    }

    fn level_above(below: Vec<(Vec<u8>, Child)>) -> Vec<(Vec<u8>, Child)> {
        let fill = BulkLoader::fill(CHILDREN_MAX);
        // Distribute the children evenly, so that the last node is not underfilled.
        let nodes = below.len().div_ceil(fill);
        let mut above = Vec::with_capacity(nodes);
        let mut left = below.len();
        let mut below = below.into_iter();
        for node in 0..nodes {
            let children_in_node = left.div_ceil(nodes - node);
            left -= children_in_node;
            let mut own_bound = Vec::new();
            let mut bounds = KeyBlock::default();
            let mut children = Vec::with_capacity(children_in_node);
            for (slot, (bound, child)) in below.by_ref().take(children_in_node).enumerate() {
                match slot {
                    0 => own_bound = bound,
                    _ => bounds.insert(slot - 1, &bound),
                }
                children.push(child);
            }
            bounds.shrink();
            let node = Node::Inner(Inner::new(bounds, children));
            above.push((own_bound, Child::new(node)));
        }
        above
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    /// A map of the existing keys for each revision.
    type Model = Vec<BTreeMap<Vec<u8>, ChangePosition>>;

    impl KeyIndex {
        /// Checks every summary, bound and size. Returns the keys in order.
        fn check(&self) -> Vec<Vec<u8>> {
            let mut keys = Vec::new();
            let mut depths = Vec::new();
            check_node(&self.root, self.summary, 0, &mut depths, &mut keys);
            assert!(
                depths.windows(2).all(|pair| pair[0] == pair[1]),
                "leaves are at different depths"
            );
            assert!(keys.is_sorted_by(|left, right| left < right), "keys are out of order");
            keys
        }
    }

    fn check_node(node: &Node, summary: Summary, depth: usize, depths: &mut Vec<usize>, keys: &mut Vec<Vec<u8>>) {
        let own = node.summary();
        // After a compaction, `newest` may be too high because it refers to a removed change. It is never too low.
        assert_eq!((own.live, own.compactable), (summary.live, summary.compactable));
        assert!(own.newest <= summary.newest);
        match node {
            Node::Leaf(leaf) => {
                depths.push(depth);
                assert_eq!(leaf.keys.len(), leaf.histories.len());
                assert!(leaf.histories.len() <= LEAF_KEYS_MAX);
                keys.extend((0..leaf.keys.len()).map(|slot| leaf.keys.key(slot).to_vec()));
            }
            Node::Inner(inner) => {
                assert_eq!(inner.bounds.len() + 1, inner.children.len());
                assert!(inner.children.len() <= CHILDREN_MAX);
                for (at, child) in inner.children.iter().enumerate() {
                    let start = keys.len();
                    check_node(&child.node, child.summary, depth + 1, depths, keys);
                    let inside = &keys[start..];
                    if at > 0 {
                        let bound = inner.bounds.key(at - 1).to_vec();
                        assert!(inside.iter().all(|key| *key >= bound));
                    }
                    if at < inner.bounds.len() {
                        let bound = inner.bounds.key(at).to_vec();
                        assert!(inside.iter().all(|key| *key < bound));
                    }
                }
            }
        }
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            prop::collection::vec(0_u8..4, 1..5),
            (0..600_u32).prop_map(|number| format!("/registry/pods/{number:05}").into_bytes()),
            (0..40_usize).prop_map(|length| vec![b'x'; length * 1000 + 1]),
        ]
    }

    fn range() -> impl Strategy<Value = KeyRange> {
        let bytes = || key().prop_map(Bytes::from);
        prop_oneof![
            bytes().prop_map(KeyRange::Single),
            (bytes(), bytes()).prop_map(|(from, to)| KeyRange::Range { from, to }),
            bytes().prop_map(KeyRange::From),
            Just(KeyRange::All),
        ]
    }

    #[derive(Debug, Clone)]
    enum Step {
        Put(Vec<u8>),
        Delete(Vec<u8>),
        DeleteRange(KeyRange),
        Compact { back: i64, keys_max: usize },
        Snapshot,
        Rebuild,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            20 => key().prop_map(Step::Put),
            6 => key().prop_map(Step::Delete),
            1 => range().prop_map(Step::DeleteRange),
            1 => (0..60_i64, 1..90_usize)
                .prop_map(|(back, keys_max)| Step::Compact { back, keys_max }),
            1 => Just(Step::Snapshot),
            1 => Just(Step::Rebuild),
        ]
    }

    fn collect_keys(
        index: &KeyIndex,
        range: &KeyRange,
        revision: Revision,
        direction: Direction,
    ) -> Vec<(Vec<u8>, ChangePosition)> {
        let mut found = Vec::new();
        index.walk(range, revision, direction, |key, position, _| {
            found.push((key.to_vec(), position));
            ControlFlow::Continue(())
        });
        found
    }

    fn compare(index: &KeyIndex, model: &Model, from: i64, ranges: &[KeyRange]) {
        index.check();
        for (revision, map) in model.iter().enumerate().skip(from as usize) {
            let revision = Revision(revision as i64);
            assert_eq!(index.has_any_key(revision), !map.is_empty());
            for range in ranges {
                let mut expected: Vec<_> = map
                    .iter()
                    .filter(|(key, _)| range.contains(key))
                    .map(|(key, position)| (key.clone(), *position))
                    .collect();
                assert_eq!(index.count(range, revision), expected.len() as u64);
                let walk = |direction| collect_keys(index, range, revision, direction);
                assert_eq!(walk(Direction::Ascending), expected);
                expected.reverse();
                assert_eq!(walk(Direction::Descending), expected);
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        #[ignore = "slow"]
        fn index_matches_map_per_revision_model(
            steps in prop::collection::vec(step(), 1..400),
            ranges in prop::collection::vec(range(), 3),
        ) {
            let mut index = KeyIndex::default();
            let mut model: Model = vec![BTreeMap::new(); 2];
            let mut compacted = 0;
            let mut snapshots = Vec::new();
            for step in steps {
                let current = model.len() as i64 - 1;
                let next = ChangePosition::first(Revision(current + 1));
                let mut map = model[current as usize].clone();
                match step {
                    Step::Put(key) => {
                        let outcome = index.put(&key, next);
                        prop_assert_eq!(
                            outcome.previous.map(|metadata| metadata.position),
                            map.insert(key, next)
                        );
                        model.push(map);
                    }
                    Step::Delete(key) if map.contains_key(&key) => {
                        index.tombstone(&key, next);
                        map.remove(&key);
                        model.push(map);
                    }
                    Step::Delete(key) => prop_assert!(index.metadata(&key).is_none()),
                    Step::DeleteRange(range) => {
                        let found = collect_keys(&index, &range, Revision(current), Direction::Ascending);
                        for (sub, (key, _)) in found.iter().enumerate() {
                            index.tombstone(key, ChangePosition { sub: sub as u32, ..next });
                            map.remove(key);
                        }
                        if !found.is_empty() {
                            model.push(map);
                        }
                    }
                    Step::Compact { back, keys_max } => {
                        compacted = compacted.max(current - back);
                        let at = Revision(compacted);
                        let mut from = Some(Vec::new());
                        while let Some(key) = from {
                            from = index.compact(&key, at, keys_max);
                            prop_assert!(from.as_ref().is_none_or(|next| *next > key));
                        }
                    }
                    Step::Snapshot => snapshots.push((index.clone(), model.clone(), compacted)),
                    Step::Rebuild => {
                        let before = index.check();
                        index.merge(std::iter::empty());
                        prop_assert_eq!(index.check(), before);
                    }
                }
            }
            compare(&index, &model, compacted.max(0), &ranges);
            for (snapshot, model, compacted) in snapshots.iter().rev().take(3) {
                compare(snapshot, model, (*compacted).max(0), &ranges);
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

            #[test]
            #[ignore = "slow"]
            fn bulk_loaded_index_equals_incremental_index(
                puts in prop::collection::vec((key(), any::<bool>()), 1..300),
                run_length in 1..200_usize,
                ranges in prop::collection::vec(range(), 3),
            ) {
                let mut grown = KeyIndex::default();
                let mut model: Model = vec![BTreeMap::new(); 2];
                let mut records = Vec::new();
                for (key, delete) in puts {
                    let mut map = model.last().expect("never empty").clone();
                    let position = ChangePosition::first(Revision(model.len() as i64));
                    let (created, version) = if delete && map.remove(&key).is_some() {
    grown.tombstone(&key, position);
                            (Revision(0), 0)
    } else {
    let outcome = grown.put(&key, position);
                            map.insert(key.clone(), position);
                            (outcome.created, outcome.version)
    };
                    let change = KeyChange::new(position, version == 0);
                    records.push((key, IndexRecord { change, created, version }));
                    model.push(map);
                }
                let mut merged = KeyIndex::default();
                for run in records.chunks(run_length) {
                    let mut run = run.to_vec();
                    run.sort_by(|left, right| left.0.cmp(&right.0));
                    merged.merge(run.iter().map(|(key, record)| (&key[..], *record)));
                }
                prop_assert_eq!(merged.check(), grown.check());
                prop_assert_eq!(merged.summary, grown.summary);
                compare(&merged, &model, 0, &ranges);
                for (key, _) in &records {
                    prop_assert_eq!(merged.metadata(key), grown.metadata(key));
                }
            }
        }

    #[test]
    fn count_at_a_past_revision_survives_splits_and_merges() {
        let key = |number: u32| number.to_be_bytes();
        let (mut index, mut revision) = (KeyIndex::default(), Revision(1));
        let mut next = || {
            revision = revision.next();
            ChangePosition::first(revision)
        };
        // The compaction below removes nine of ten keys, so nodes are merged.
        for number in 0..10_000 {
            index.put(&key(number * 100), next());
            if number % 10 != 0 {
                index.tombstone(&key(number * 100), next());
            }
        }
        let past = next().revision;
        let check = |index: &KeyIndex| {
            for first in [0, 123, 500, 999] {
                let rest = KeyRange::From(key(first * 1000).to_vec().into());
                assert_eq!(index.count(&rest, past), u64::from(1000 - first));
            }
        };

        for number in 0..1000 {
            index.put(&key(number * 1000), next());
        }
        check(&index);
        assert_eq!(index.compact(b"", past, usize::MAX), None);
        check(&index);
        for number in 0..10_000 {
            index.put(&key(number * 100 + 1), next());
        }
        check(&index);
    }

    #[test]
    fn compacting_all_deleted_keys_leaves_an_empty_tree() {
        let mut index = KeyIndex::default();
        let keys: Vec<_> = (0..5000_u32).map(|number| format!("{:08x}", number * 77_777)).collect();
        let mut revision = 2;
        for key in &keys {
            index.put(key.as_bytes(), ChangePosition::first(Revision(revision)));
            revision += 1;
        }
        let full = index.heap_bytes();
        for (sub, key) in keys.iter().enumerate() {
            let position = ChangePosition {
                revision: Revision(revision),
                sub: sub as u32,
            };
            index.tombstone(key.as_bytes(), position);
        }
        let mut from = Some(Vec::new());
        let mut steps = 0;
        while let Some(key) = from {
            from = index.compact(&key, Revision(revision + 1), 100);
            index.check();
            steps += 1;
        }
        assert_eq!(
            (index.check().len(), index.live(), index.summary.compactable),
            (0, 0, 0)
        );
        assert!(steps >= keys.len() / 100, "{steps} steps");
        assert!(index.heap_bytes() < full / 100);
    }
}
