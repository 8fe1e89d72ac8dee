//! In-memory files and directories that track which data was synced, and that can lose any of the rest.
//!
//! The model has the weakest guarantees of POSIX and journaling file systems. Syncing a file makes its content and size
//! durable, but not its name. Syncing a directory makes its entries durable, but not the files that they refer to.
//! Unsynced data may still have reached the disk: each page of a file independently, in any order; the changes of one
//! directory in order, each completely or not at all; changes of different directories in any order.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;

use crate::random::Choices;

/// The unit of atomic writes.
pub(crate) const PAGE_BYTES: usize = 4096;
/// The inode number of the root directory.
pub(crate) const ROOT: u64 = 1;

/// What happens to unsynced data.
#[derive(Debug)]
pub enum Loss {
    /// All of it is lost.
    Everything,
    /// A random part of it is lost.
    Random(Rng),
}

impl Loss {
    fn keeps(&mut self) -> bool {
        match self {
            Loss::Everything => false,
            Loss::Random(rng) => rng.one_in(2),
        }
    }

    fn kept_count(&mut self, count: usize) -> usize {
        match self {
            Loss::Everything => 0,
            Loss::Random(rng) => rng.u64(..=count as u64) as usize,
        }
    }
}

/// The amount of lost data.
#[derive(Clone, Copy, Debug, Default)]
pub struct LossStats {
    /// Pages of files.
    pub pages: usize,
    /// Changes of directory entries.
    pub changes: usize,
}

/// Whether the disk accepts writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Power {
    On,
    /// The power fails at the next sync of a file with unsynced data.
    FailsAtSync,
    Off,
}

/// All nodes by inode number.
#[derive(Debug)]
pub(crate) struct Disk {
    pub(crate) power: Power,
    /// The minimum duration of a file sync.
    pub(crate) sync_delay: Duration,
    nodes: BTreeMap<u64, Node>,
    last_inode: u64,
}

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) mode: u16,
    pub(crate) kind: Kind,
}

#[derive(Debug)]
pub(crate) enum Kind {
    File(File),
    Dir(Dir),
}

type Names = BTreeMap<OsString, u64>;
/// An atomic change of one directory: the affected names, and the inode that each refers to afterwards.
type Change = Vec<(OsString, Option<u64>)>;

#[derive(Debug, Default)]
pub(crate) struct Dir {
    current: Names,
    synced: Names,
    unsynced: Vec<Change>,
}

#[derive(Debug, Default)]
pub(crate) struct File {
    current: Content,
    synced: Content,
    /// The smallest size since the last sync: the content beyond it was truncated.
    smallest: u64,
    unsynced: BTreeSet<u64>,
}

/// Pages of bytes. Missing pages and the rest of a page beyond the size are zero.
#[derive(Clone, Debug, Default)]
struct Content {
    size: u64,
    pages: BTreeMap<u64, Arc<[u8; PAGE_BYTES]>>,
}

impl Disk {
    /// An empty root directory.
    pub(crate) fn new() -> Disk {
        let mut disk = Disk {
            power: Power::On,
            sync_delay: Duration::ZERO,
            nodes: BTreeMap::new(),
            last_inode: 0,
        };
        disk.add(0o755, Kind::Dir(Dir::default()));
        disk
    }

    /// Adds a node without a name.
    pub(crate) fn add(&mut self, mode: u16, kind: Kind) -> u64 {
        self.last_inode += 1;
        self.nodes.insert(self.last_inode, Node { mode, kind });
        self.last_inode
    }

    pub(crate) fn node(&mut self, number: u64) -> Option<&mut Node> {
        self.nodes.get_mut(&number)
    }

    pub(crate) fn file(&mut self, number: u64) -> Option<&mut File> {
        match &mut self.nodes.get_mut(&number)?.kind {
            Kind::File(file) => Some(file),
            Kind::Dir(_) => None,
        }
    }

    pub(crate) fn dir(&mut self, number: u64) -> Option<&mut Dir> {
        match &mut self.nodes.get_mut(&number)?.kind {
            Kind::Dir(dir) => Some(dir),
            Kind::File(_) => None,
        }
    }

    /// Applies the loss. The remaining state becomes current and durable, and the disk works again.
    pub(crate) fn apply_loss(&mut self, mut loss: Loss) -> LossStats {
        self.power = Power::On;
        let mut lost = LossStats::default();
        for node in self.nodes.values_mut() {
            match &mut node.kind {
                Kind::File(file) => lost.pages += file.apply_loss(&mut loss),
                Kind::Dir(dir) => lost.changes += dir.apply_loss(&mut loss),
            }
        }
        let mut named = BTreeSet::new();
        self.collect(ROOT, &mut named);
        self.nodes.retain(|number, _| named.contains(number));
        lost
    }

    fn collect(&self, number: u64, named: &mut BTreeSet<u64>) {
        named.insert(number);
        if let Kind::Dir(dir) = &self.nodes[&number].kind {
            for inner in dir.current.values() {
                self.collect(*inner, named);
            }
        }
    }
}

impl Dir {
    pub(crate) fn names(&self) -> &BTreeMap<OsString, u64> {
        &self.current
    }

    pub(crate) fn number(&self, name: &OsStr) -> Option<u64> {
        self.current.get(name).copied()
    }

    pub(crate) fn change(&mut self, change: Change) {
        apply(&change, &mut self.current);
        self.unsynced.push(change);
    }

    pub(crate) fn sync(&mut self) {
        self.synced.clone_from(&self.current);
        self.unsynced.clear();
    }

    fn apply_loss(&mut self, loss: &mut Loss) -> usize {
        let kept = loss.kept_count(self.unsynced.len());
        for change in &self.unsynced[..kept] {
            apply(change, &mut self.synced);
        }
        self.current.clone_from(&self.synced);
        let lost = self.unsynced.len() - kept;
        self.unsynced.clear();
        lost
    }
}

fn apply(change: &Change, names: &mut Names) {
    for (name, number) in change {
        match number {
            Some(number) => names.insert(name.clone(), *number),
            None => names.remove(name),
        };
    }
}

impl File {
    pub(crate) fn size(&self) -> u64 {
        self.current.size
    }

    /// The number of pages that are not holes.
    pub(crate) fn pages(&self) -> u64 {
        self.current.pages.len() as u64
    }

    /// Reads up to `count` bytes, fewer at the end of the file.
    pub(crate) fn read(&self, offset: u64, count: u64) -> Vec<u8> {
        let end = self.current.size.min(offset + count).max(offset);
        let mut bytes = vec![0; (end - offset) as usize];
        for (page, inside, part) in parts(offset, bytes.len()) {
            if let Some(page) = self.current.pages.get(&page) {
                bytes[part.clone()].copy_from_slice(&page[inside..inside + part.len()]);
            }
        }
        bytes
    }

    pub(crate) fn write(&mut self, offset: u64, bytes: &[u8]) {
        for (number, inside, part) in parts(offset, bytes.len()) {
            let page = self.current.pages.entry(number);
            let page = Arc::make_mut(page.or_insert_with(|| Arc::new([0; PAGE_BYTES])));
            page[inside..inside + part.len()].copy_from_slice(&bytes[part]);
            self.unsynced.insert(number);
        }
        self.current.size = self.current.size.max(offset + bytes.len() as u64);
    }

    pub(crate) fn resize(&mut self, size: u64) {
        self.current.resize(size);
        self.smallest = self.smallest.min(size);
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.unsynced.is_empty()
    }

    pub(crate) fn sync(&mut self) {
        self.synced.resize(self.smallest);
        for page in std::mem::take(&mut self.unsynced) {
            self.synced.copy_page(page, &self.current);
        }
        self.synced.resize(self.current.size);
        self.smallest = self.current.size;
    }

    fn apply_loss(&mut self, loss: &mut Loss) -> usize {
        let is_resized = loss.keeps();
        if is_resized {
            self.synced.resize(self.smallest);
        }
        let mut lost = 0;
        for page in std::mem::take(&mut self.unsynced) {
            let was_there = (page + 1) * PAGE_BYTES as u64 <= self.smallest;
            if (is_resized || was_there) && loss.keeps() {
                self.synced.copy_page(page, &self.current);
            } else {
                lost += 1;
            }
        }
        let size = if is_resized {
            self.current.size
        } else {
            self.synced.size
        };
        self.synced.resize(size);
        self.current = self.synced.clone();
        self.smallest = size;
        lost
    }
}

impl Content {
    fn resize(&mut self, size: u64) {
        let (page, inside) = (size / PAGE_BYTES as u64, size as usize % PAGE_BYTES);
        self.pages.split_off(&(page + u64::from(inside > 0)));
        if inside > 0
            && let Some(last) = self.pages.get_mut(&page)
        {
            Arc::make_mut(last)[inside..].fill(0);
        }
        self.size = size;
    }

    fn copy_page(&mut self, number: u64, from: &Content) {
        match from.pages.get(&number) {
            Some(page) => self.pages.insert(number, page.clone()),
            None => self.pages.remove(&number),
        };
    }
}

/// Splits `count` bytes at `offset` by pages: page number, start within the page, range within the bytes.
fn parts(offset: u64, count: usize) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let at = offset + done as u64;
        let inside = (at % PAGE_BYTES as u64) as usize;
        let length = (PAGE_BYTES - inside).min(count - done);
        let part = done..done + length;
        done += length;
        (length > 0).then_some((at / PAGE_BYTES as u64, inside, part))
    })
}
