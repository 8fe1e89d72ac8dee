//! An in-memory disk that can simulate a power loss at any call.
//!
//! The volatile state, which callers see, is kept apart from the durable state, which survives a power loss. The rules
//! follow POSIX, read strictly, and the behaviour of real disks:
//! - Only [`File::sync`] makes a file's writes and size changes durable. Only [`Disk::sync_dir`] makes the names in a
//!   directory durable.
//! - Until then a power loss may keep a write, lose it, or keep any of its 512-byte sectors. A sector has its content
//!   of some moment since the last sync: if a later write to a sector survives, so do earlier writes to it.
//! - The file has its size of some moment since the last sync, independent of the data: it may have grown without its
//!   data, and data beyond the size is lost.
//! - Of the unsynced changes to a file's names, some number of the first ones survives. Those of different files are
//!   independent, and changes of size or data are independent of names.
//!
//! File contents are kept in memfd files, so that [`Map`] works as on a real disk. Random choices depend only on the
//! seed: the same workload, point of power loss and seed give the same disk.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nix::errno::Errno;
use nix::sys::memfd::{MFdFlags, memfd_create};

use super::map::Map;
use super::{Disk, File, LockKind, OpenMode};

/// The unit that a disk writes atomically. A torn write ends at a sector boundary.
pub const SECTOR_SIZE: u64 = 512;

/// Unit in which durable content is stored; a multiple of the sector size.
const PAGE_SIZE: usize = 4096;

/// What happens to unsynced changes in a power loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PowerLoss {
    /// All unsynced changes are lost.
    NothingKept,
    /// All unsynced changes survive.
    AllKept,
    /// Each unsynced change is kept, lost or torn, depending on the seed.
    Random(u64),
    /// All unsynced changes survive, except that the newest write is torn. The seed selects which of its sectors
    /// survive.
    LastWriteTorn(u64),
}

/// The effect of a failed sync. The next sync succeeds in both cases, as on Linux.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailedSync {
    /// The data is still waiting to be written.
    DataPending,
    /// The data never reaches the disk, although reads still return it.
    DataLost,
}

/// An in-memory disk. Clones share its content.
#[derive(Clone)]
pub struct SimulatedDisk {
    disk_state: Arc<Mutex<DiskState>>,
}

struct DiskState {
    root: Arc<Dir>,
    name_changes: Vec<NameChange>,
    next_id: u64,
    calls: u64,
    writes: u64,
    syncs: u64,
    stop_at: Option<u64>,
    fail_sync: Option<(u64, FailedSync)>,
    no_space_from: Option<u64>,
}

#[derive(Clone)]
enum Node {
    File(Arc<Inode>),
    Dir(Arc<Dir>),
}

struct Dir {
    id: u64,
    names: Mutex<Names>,
}

#[derive(Default)]
struct Names {
    volatile: BTreeMap<String, Node>,
    durable: BTreeMap<String, Node>,
}

/// A change of directory entries that is not durable yet.
struct NameChange {
    node: Node,
    removed: Option<EntryLocation>,
    added: Option<EntryLocation>,
}

#[derive(Clone)]
struct EntryLocation {
    dir: Arc<Dir>,
    name: String,
}

struct Inode {
    id: u64,
    /// The volatile content: the bytes that reads return, whether synced or not.
    memory: fs::File,
    state: Mutex<InodeState>,
}

#[derive(Default)]
struct InodeState {
    durable: Pages,
    durable_size: u64,
    size: u64,
    unsynced: Vec<Change>,
    locks: Vec<(u64, LockKind)>,
}

struct Change {
    /// Number of the disk call that made the change.
    call: u64,
    kind: ChangeKind,
    size_after: u64,
}

enum ChangeKind {
    Write { offset: u64, bytes: Vec<u8> },
    Resize,
}

impl Default for SimulatedDisk {
    fn default() -> Self {
        SimulatedDisk::new()
    }
}

impl SimulatedDisk {
    /// An empty disk that has only the directory `/`.
    pub fn new() -> SimulatedDisk {
        let root = Arc::new(Dir {
            id: 0,
            names: Mutex::default(),
        });
        SimulatedDisk {
            disk_state: Arc::new(Mutex::new(DiskState::new(root, 1))),
        }
    }

    /// Number of mutating calls so far. The first is number 1.
    pub fn calls(&self) -> u64 {
        self.disk_state().calls
    }

    /// Number of syncs of files and directories so far.
    pub fn syncs(&self) -> u64 {
        self.disk_state().syncs
    }

    /// Number of writes and allocations so far.
    pub fn writes(&self) -> u64 {
        self.disk_state().writes
    }

    /// Simulates a power loss in the middle of call number `call`. That call and all later calls fail. The change made
    /// by that call is treated like any other unsynced change.
    pub fn stop_at(&self, call: u64) {
        self.disk_state().stop_at = Some(call);
    }

    /// Makes sync number `sync` fail once with an I/O error.
    pub fn fail_sync(&self, sync: u64, failed: FailedSync) {
        self.disk_state().fail_sync = Some((sync, failed));
    }

    /// Makes the disk full from write number `write` on. Such a write may be partly done, up to a sector boundary,
    /// because file systems allocate space in blocks.
    pub fn no_space_from(&self, write: u64) {
        self.disk_state().no_space_from = Some(write);
    }

    /// Ends all simulated faults and keeps the volatile state, as when a killed process restarts or space was freed.
    pub fn resume(&self) {
        let mut disk_state = self.disk_state();
        disk_state.stop_at = None;
        disk_state.fail_sync = None;
        disk_state.no_space_from = None;
    }

    /// Returns a copy of the disk as it would be if power were lost now. The original disk does not change.
    pub fn crash(&self, loss: PowerLoss) -> SimulatedDisk {
        let disk_state = self.disk_state();
        let mut policy = LossPolicy::new(loss, disk_state.newest_write());
        let names = names_after_crash(&disk_state.name_changes, &mut policy);
        let mut crash = CrashBuilder {
            policy,
            names,
            files: BTreeMap::new(),
        };
        let root = crash.dir(&disk_state.root);
        SimulatedDisk {
            disk_state: Arc::new(Mutex::new(DiskState::new(root, disk_state.next_id))),
        }
    }

    fn disk_state(&self) -> MutexGuard<'_, DiskState> {
        lock_unpoisoned(&self.disk_state)
    }
}

/// Ignores poisoning, so that the message of a panicked test is not hidden by a second panic.
fn lock_unpoisoned<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether a mutating call completes or is interrupted by the power loss.
#[derive(PartialEq)]
enum CallOutcome {
    Done,
    PowerLost,
}

impl CallOutcome {
    fn result(self) -> io::Result<()> {
        match self {
            CallOutcome::Done => Ok(()),
            CallOutcome::PowerLost => Err(power_lost()),
        }
    }
}

fn power_lost() -> io::Error {
    io::Error::other("power lost")
}

impl DiskState {
    fn new(root: Arc<Dir>, next_id: u64) -> DiskState {
        DiskState {
            root,
            name_changes: Vec::new(),
            next_id,
            calls: 0,
            writes: 0,
            syncs: 0,
            stop_at: None,
            fail_sync: None,
            no_space_from: None,
        }
    }

    /// Counts a mutating call. Fails if power was lost before it.
    fn begin_change(&mut self) -> io::Result<CallOutcome> {
        self.check_power()?;
        self.calls += 1;
        Ok(if Some(self.calls) == self.stop_at {
            CallOutcome::PowerLost
        } else {
            CallOutcome::Done
        })
    }

    fn check_power(&self) -> io::Result<()> {
        match self.stop_at {
            Some(stop) if self.calls >= stop => Err(power_lost()),
            _ => Ok(()),
        }
    }

    fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn find(&self, path: &Path) -> io::Result<Node> {
        let mut node = Node::Dir(Arc::clone(&self.root));
        for name in path.components().filter_map(name_of) {
            let Node::Dir(dir) = &node else {
                return Err(Errno::ENOTDIR.into());
            };
            let next = lock_unpoisoned(&dir.names).volatile.get(&name).cloned();
            node = next.ok_or(Errno::ENOENT)?;
        }
        Ok(node)
    }

    fn find_dir(&self, path: &Path) -> io::Result<Arc<Dir>> {
        match self.find(path)? {
            Node::Dir(dir) => Ok(dir),
            Node::File(_) => Err(Errno::ENOTDIR.into()),
        }
    }

    fn location(&self, path: &Path) -> io::Result<EntryLocation> {
        let name = path.components().next_back().and_then(name_of).ok_or(Errno::EINVAL)?;
        let dir = self.find_dir(path.parent().ok_or(Errno::EINVAL)?)?;
        Ok(EntryLocation { dir, name })
    }

    fn add(&mut self, location: EntryLocation, node: Node) {
        location.names().volatile.insert(location.name.clone(), node.clone());
        self.name_changes.push(NameChange {
            node,
            removed: None,
            added: Some(location),
        });
    }

    fn unlink(&mut self, location: EntryLocation, node: Node) {
        location.names().volatile.remove(&location.name);
        self.name_changes.push(NameChange {
            node,
            removed: Some(location),
            added: None,
        });
    }

    /// Number of the newest call whose written data is not synced.
    fn newest_write(&self) -> Option<u64> {
        let mut newest = None;
        let mut dirs = vec![Arc::clone(&self.root)];
        while let Some(dir) = dirs.pop() {
            for node in lock_unpoisoned(&dir.names).volatile.values() {
                match node {
                    Node::Dir(inner) => dirs.push(Arc::clone(inner)),
                    Node::File(content) => {
                        let state = lock_unpoisoned(&content.state);
                        let writes = state.unsynced.iter().filter(|change| change.is_write());
                        newest = newest.max(writes.map(|change| change.call).max());
                    }
                }
            }
        }
        newest
    }
}

fn name_of(component: Component<'_>) -> Option<String> {
    match component {
        Component::Normal(name) => Some(name.to_string_lossy().into_owned()),
        _ => None,
    }
}

impl EntryLocation {
    fn names(&self) -> MutexGuard<'_, Names> {
        lock_unpoisoned(&self.dir.names)
    }
}

impl Node {
    fn id(&self) -> u64 {
        match self {
            Node::File(content) => content.id,
            Node::Dir(dir) => dir.id,
        }
    }
}

impl NameChange {
    fn affects(&self, dir: &Dir) -> bool {
        [&self.removed, &self.added]
            .into_iter()
            .flatten()
            .any(|location| location.dir.id == dir.id)
    }

    /// Applies the change. `change` is called for each location with its new node, or `None` for a removal.
    fn apply(&self, mut change: impl FnMut(&EntryLocation, Option<Node>)) {
        if let Some(location) = &self.removed {
            change(location, None);
        }
        if let Some(location) = &self.added {
            change(location, Some(self.node.clone()));
        }
    }

    /// Applies the change to `names`, the entries of the directory that contains `location`. A name that now refers to
    /// another node is not removed.
    fn change(&self, names: &mut BTreeMap<String, Node>, location: &EntryLocation, node: Option<Node>) {
        let is_same_node = |found: &Node| found.id() == self.node.id();
        if let Some(node) = node {
            names.insert(location.name.clone(), node);
        } else if names.get(&location.name).is_some_and(is_same_node) {
            names.remove(&location.name);
        }
    }
}

impl Disk for SimulatedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let mut disk_state = self.disk_state();
        disk_state.check_power()?;
        let found = disk_state.find(path);
        let content = match (mode, found) {
            (_, Ok(Node::Dir(_))) => return Err(Errno::EISDIR.into()),
            (OpenMode::Create, Ok(_)) => return Err(Errno::EEXIST.into()),
            (_, Ok(Node::File(content))) => content,
            (OpenMode::Create, Err(_)) => {
                let location = disk_state.location(path)?;
                let outcome = disk_state.begin_change()?;
                let content = Inode::new(disk_state.new_id(), Pages::default(), 0)?;
                disk_state.add(location, Node::File(Arc::clone(&content)));
                outcome.result()?;
                content
            }
            (_, Err(error)) => return Err(error),
        };
        let handle = disk_state.new_id();
        let disk_state = Arc::clone(&self.disk_state);
        Ok(Arc::new(SimulatedFile {
            disk_state,
            content,
            handle,
            writable: mode != OpenMode::Read,
        }))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let mut disk_state = self.disk_state();
        if disk_state.find(path).is_ok() {
            return Err(Errno::EEXIST.into());
        }
        let location = disk_state.location(path)?;
        let outcome = disk_state.begin_change()?;
        let dir = Arc::new(Dir {
            id: disk_state.new_id(),
            names: Mutex::default(),
        });
        disk_state.add(location, Node::Dir(dir));
        outcome.result()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk_state = self.disk_state();
        let node = disk_state.find(from)?;
        match (&node, disk_state.find(to)) {
            (Node::File(_), Ok(Node::Dir(_))) => return Err(Errno::EISDIR.into()),
            (Node::Dir(_), Ok(Node::File(_))) => return Err(Errno::ENOTDIR.into()),
            (Node::Dir(_), Ok(Node::Dir(old))) if !lock_unpoisoned(&old.names).volatile.is_empty() => {
                return Err(Errno::ENOTEMPTY.into());
            }
            _ => {}
        }
        let (removed, added) = (disk_state.location(from)?, disk_state.location(to)?);
        let outcome = disk_state.begin_change()?;
        removed.names().volatile.remove(&removed.name);
        added.names().volatile.insert(added.name.clone(), node.clone());
        let change = NameChange {
            node,
            removed: Some(removed),
            added: Some(added),
        };
        disk_state.name_changes.push(change);
        outcome.result()
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut disk_state = self.disk_state();
        let node = disk_state.find(path)?;
        if matches!(node, Node::Dir(_)) {
            return Err(Errno::EISDIR.into());
        }
        let location = disk_state.location(path)?;
        let outcome = disk_state.begin_change()?;
        disk_state.unlink(location, node);
        outcome.result()
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let mut disk_state = self.disk_state();
        let dir = disk_state.find_dir(path)?;
        let location = disk_state.location(path)?;
        let outcome = disk_state.begin_change()?;
        remove_all_in(&mut disk_state, &dir);
        disk_state.unlink(location, Node::Dir(dir));
        outcome.result()
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let mut disk_state = self.disk_state();
        let dir = disk_state.find_dir(path)?;
        let outcome = disk_state.begin_change()?;
        disk_state.syncs += 1;
        if outcome == CallOutcome::PowerLost {
            return Err(power_lost());
        }
        if let Some((sync, _)) = disk_state.fail_sync
            && sync == disk_state.syncs
        {
            return Err(Errno::EIO.into());
        }
        for change in disk_state.name_changes.extract_if(.., |change| change.affects(&dir)) {
            change.apply(|location, node| {
                change.change(&mut location.names().durable, location, node);
            });
        }
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let disk_state = self.disk_state();
        disk_state.check_power()?;
        let dir = disk_state.find_dir(path)?;
        let names = lock_unpoisoned(&dir.names);
        Ok(names.volatile.keys().cloned().collect())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let disk_state = self.disk_state();
        disk_state.check_power()?;
        Ok(disk_state.find(path).is_ok())
    }
}

fn remove_all_in(disk_state: &mut DiskState, dir: &Arc<Dir>) {
    let names = lock_unpoisoned(&dir.names).volatile.clone();
    for (name, node) in names {
        if let Node::Dir(inner) = &node {
            remove_all_in(disk_state, inner);
        }
        let dir = Arc::clone(dir);
        disk_state.unlink(EntryLocation { dir, name }, node);
    }
}

struct SimulatedFile {
    disk_state: Arc<Mutex<DiskState>>,
    content: Arc<Inode>,
    handle: u64,
    writable: bool,
}

impl SimulatedFile {
    fn begin_change(&self) -> io::Result<(MutexGuard<'_, DiskState>, CallOutcome)> {
        let mut disk_state = lock_unpoisoned(&self.disk_state);
        if !self.writable {
            return Err(Errno::EBADF.into());
        }
        let outcome = disk_state.begin_change()?;
        Ok((disk_state, outcome))
    }
}

impl File for SimulatedFile {
    fn size(&self) -> io::Result<u64> {
        lock_unpoisoned(&self.disk_state).check_power()?;
        Ok(lock_unpoisoned(&self.content.state).size)
    }

    fn has_name(&self) -> io::Result<bool> {
        let disk_state = lock_unpoisoned(&self.disk_state);
        disk_state.check_power()?;
        Ok(disk_state.root.contains(&self.content))
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        let (disk_state, outcome) = self.begin_change()?;
        self.content.resize(disk_state.calls, size)?;
        outcome.result()
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        let (mut disk_state, outcome) = self.begin_change()?;
        disk_state.writes += 1;
        if disk_state.is_full() {
            return Err(Errno::ENOSPC.into());
        }
        if lock_unpoisoned(&self.content.state).size < size {
            self.content.resize(disk_state.calls, size)?;
        }
        outcome.result()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        lock_unpoisoned(&self.disk_state).check_power()?;
        self.content.memory.read_exact_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let (mut disk_state, outcome) = self.begin_change()?;
        disk_state.writes += 1;
        if disk_state.is_full() {
            let middle = (offset + bytes.len() as u64 / 2) / SECTOR_SIZE * SECTOR_SIZE;
            let part = &bytes[..middle.saturating_sub(offset) as usize];
            self.content.write(disk_state.calls, part, offset)?;
            return Err(Errno::ENOSPC.into());
        }
        self.content.write(disk_state.calls, bytes, offset)?;
        outcome.result()
    }

    fn sync(&self) -> io::Result<()> {
        let (mut disk_state, outcome) = self.begin_change()?;
        disk_state.syncs += 1;
        if outcome == CallOutcome::PowerLost {
            return Err(power_lost());
        }
        let mut state = lock_unpoisoned(&self.content.state);
        match disk_state.fail_sync {
            Some((sync, failed)) if sync == disk_state.syncs => {
                if failed == FailedSync::DataLost {
                    state.unsynced.clear();
                }
                Err(Errno::EIO.into())
            }
            _ => {
                state.make_durable();
                Ok(())
            }
        }
    }

    fn map(&self, size: u64) -> io::Result<Arc<Map>> {
        lock_unpoisoned(&self.disk_state).check_power()?;
        Map::from_file(&self.content.memory, size).map(Arc::new)
    }

    fn lock(&self, lock: LockKind) -> io::Result<bool> {
        lock_unpoisoned(&self.disk_state).check_power()?;
        let mut state = lock_unpoisoned(&self.content.state);
        let taken = |(handle, held): &(u64, LockKind)| *handle != self.handle && conflict(*held, lock);
        if state.locks.iter().any(taken) {
            return Ok(false);
        }
        state.locks.push((self.handle, lock));
        Ok(true)
    }
}

impl Drop for SimulatedFile {
    fn drop(&mut self) {
        lock_unpoisoned(&self.content.state)
            .locks
            .retain(|(handle, _)| *handle != self.handle);
    }
}

fn conflict(held: LockKind, wanted: LockKind) -> bool {
    match (held, wanted) {
        (LockKind::OpenFileDescription, LockKind::OpenFileDescription) => true,
        (LockKind::OpenFileDescription, _) | (_, LockKind::OpenFileDescription) => false,
        (held, wanted) => held == LockKind::Exclusive || wanted == LockKind::Exclusive,
    }
}

impl DiskState {
    fn is_full(&self) -> bool {
        self.no_space_from.is_some_and(|first| self.writes >= first)
    }
}

impl Dir {
    /// Whether the file is in this directory or below it.
    fn contains(&self, inode: &Arc<Inode>) -> bool {
        let names = lock_unpoisoned(&self.names);
        names.volatile.values().any(|node| match node {
            Node::File(other) => Arc::ptr_eq(other, inode),
            Node::Dir(dir) => dir.contains(inode),
        })
    }
}

impl Inode {
    fn new(id: u64, durable: Pages, size: u64) -> io::Result<Arc<Inode>> {
        let memory = fs::File::from(memfd_create(c"simulated", MFdFlags::MFD_CLOEXEC)?);
        memory.set_len(size)?;
        for (number, page) in &durable.pages {
            let offset = number * PAGE_SIZE as u64;
            let length = size.saturating_sub(offset).min(PAGE_SIZE as u64) as usize;
            memory.write_all_at(&page[..length], offset)?;
        }
        let state = InodeState {
            durable,
            durable_size: size,
            size,
            ..InodeState::default()
        };
        Ok(Arc::new(Inode {
            id,
            memory,
            state: Mutex::new(state),
        }))
    }

    fn write(&self, call: u64, bytes: &[u8], offset: u64) -> io::Result<()> {
        let end = offset.checked_add(bytes.len() as u64).ok_or(Errno::EFBIG)?;
        self.memory.write_all_at(bytes, offset)?;
        let mut state = lock_unpoisoned(&self.state);
        state.size = state.size.max(end);
        let size_after = state.size;
        let kind = ChangeKind::Write {
            offset,
            bytes: bytes.to_vec(),
        };
        state.unsynced.push(Change { call, kind, size_after });
        Ok(())
    }

    fn resize(&self, call: u64, size: u64) -> io::Result<()> {
        self.memory.set_len(size)?;
        let mut state = lock_unpoisoned(&self.state);
        state.size = size;
        state.unsynced.push(Change {
            call,
            kind: ChangeKind::Resize,
            size_after: size,
        });
        Ok(())
    }
}

impl Change {
    fn is_write(&self) -> bool {
        matches!(self.kind, ChangeKind::Write { .. })
    }

    /// The sectors of a write, by number.
    fn sectors(&self) -> Range<u64> {
        match &self.kind {
            ChangeKind::Write { bytes, .. } if bytes.is_empty() => 0..0,
            ChangeKind::Write { offset, bytes } => {
                offset / SECTOR_SIZE..(offset + bytes.len() as u64).div_ceil(SECTOR_SIZE)
            }
            ChangeKind::Resize => 0..0,
        }
    }
}

impl InodeState {
    fn make_durable(&mut self) {
        for change in self.unsynced.drain(..) {
            match change.kind {
                ChangeKind::Write { offset, bytes } => self.durable.write(&bytes, offset),
                ChangeKind::Resize => self.durable.zero_from(change.size_after, |_| true),
            }
            self.durable_size = change.size_after;
        }
    }

    /// The content and size after a power loss.
    fn after_crash(&self, policy: &mut LossPolicy) -> (Pages, u64) {
        let sizes_kept = policy.surviving_prefix(self.unsynced.len());
        let size = match sizes_kept.checked_sub(1) {
            Some(last) => self.unsynced[last].size_after,
            None => self.durable_size,
        };
        let found_at = self.newest_surviving_writes(policy);
        let found = |sector: u64, change: usize| found_at.get(&sector).is_some_and(|newest| *newest >= change);
        let mut pages = self.durable.clone();
        for (number, change) in self.unsynced.iter().enumerate() {
            match &change.kind {
                ChangeKind::Write { offset, bytes } => {
                    for sector in change.sectors().filter(|sector| found(*sector, number)) {
                        let start = (sector * SECTOR_SIZE).max(*offset);
                        let end = ((sector + 1) * SECTOR_SIZE).min(offset + bytes.len() as u64);
                        let part = &bytes[(start - offset) as usize..(end - offset) as usize];
                        pages.write(part, start);
                    }
                }
                ChangeKind::Resize => {
                    pages.zero_from(change.size_after, |sector| number < sizes_kept || found(sector, number));
                }
            }
        }
        pages.zero_from(size, |_| true);
        (pages, size)
    }

    /// For each sector with a surviving write, the index of the newest such write. The sector reached the disk just
    /// after that write.
    fn newest_surviving_writes(&self, policy: &mut LossPolicy) -> BTreeMap<u64, usize> {
        let mut newest_writes = BTreeMap::new();
        let changes = self.unsynced.iter().enumerate();
        for (number, change) in changes.filter(|(_, change)| change.is_write()) {
            let write = policy.write_survival(change.call);
            for sector in change.sectors() {
                if policy.keeps_sector(write) {
                    newest_writes.insert(sector, number);
                }
            }
        }
        newest_writes
    }
}

/// Sparse content: missing pages are zero.
#[derive(Clone, Default)]
struct Pages {
    pages: BTreeMap<u64, Arc<[u8; PAGE_SIZE]>>,
}

impl Pages {
    fn write(&mut self, mut bytes: &[u8], mut offset: u64) {
        while !bytes.is_empty() {
            let (number, start) = (offset / PAGE_SIZE as u64, offset as usize % PAGE_SIZE);
            let (now, later) = bytes.split_at(bytes.len().min(PAGE_SIZE - start));
            if now.len() == PAGE_SIZE && now.iter().all(|byte| *byte == 0) {
                self.pages.remove(&number);
            } else {
                let page = self.pages.entry(number).or_insert_with(|| Arc::new([0; PAGE_SIZE]));
                Arc::make_mut(page)[start..start + now.len()].copy_from_slice(now);
            }
            offset += now.len() as u64;
            bytes = later;
        }
    }

    /// Zeros the bytes at or beyond `size` in the sectors for which `which` is true.
    fn zero_from(&mut self, size: u64, which: impl Fn(u64) -> bool) {
        for (number, page) in self.pages.range_mut(size / PAGE_SIZE as u64..) {
            let page_start = number * PAGE_SIZE as u64;
            for start in (0..PAGE_SIZE).step_by(SECTOR_SIZE as usize) {
                let sector_start = page_start + start as u64;
                let sector_end = sector_start + SECTOR_SIZE;
                if sector_end > size && which(sector_start / SECTOR_SIZE) {
                    let from = size.saturating_sub(page_start).max(start as u64) as usize;
                    Arc::make_mut(page)[from..start + SECTOR_SIZE as usize].fill(0);
                }
            }
        }
    }
}

/// Decides which unsynced changes survive.
struct LossPolicy {
    loss: PowerLoss,
    newest_write: Option<u64>,
    rng: Rng,
}

#[derive(Clone, Copy)]
enum WriteSurvival {
    Lost,
    Kept,
    Torn,
}

impl LossPolicy {
    fn new(loss: PowerLoss, newest_write: Option<u64>) -> LossPolicy {
        let seed = match loss {
            PowerLoss::Random(seed) | PowerLoss::LastWriteTorn(seed) => seed,
            PowerLoss::NothingKept | PowerLoss::AllKept => 0,
        };
        LossPolicy {
            loss,
            newest_write,
            rng: Rng { state: seed },
        }
    }

    fn write_survival(&mut self, call: u64) -> WriteSurvival {
        match self.loss {
            PowerLoss::NothingKept => WriteSurvival::Lost,
            PowerLoss::AllKept => WriteSurvival::Kept,
            PowerLoss::LastWriteTorn(_) if Some(call) == self.newest_write => WriteSurvival::Torn,
            PowerLoss::LastWriteTorn(_) => WriteSurvival::Kept,
            PowerLoss::Random(_) => match self.rng.below(3) {
                0 => WriteSurvival::Lost,
                1 => WriteSurvival::Kept,
                _ => WriteSurvival::Torn,
            },
        }
    }

    fn keeps_sector(&mut self, write: WriteSurvival) -> bool {
        match write {
            WriteSurvival::Lost => false,
            WriteSurvival::Kept => true,
            WriteSurvival::Torn => self.rng.below(2) == 0,
        }
    }

    /// How many of `count` changes survive, counted from the first.
    fn surviving_prefix(&mut self, count: usize) -> usize {
        match self.loss {
            PowerLoss::NothingKept => 0,
            PowerLoss::AllKept | PowerLoss::LastWriteTorn(_) => count,
            PowerLoss::Random(_) => self.rng.below(count as u64 + 1) as usize,
        }
    }
}

/// A small random number generator (SplitMix64, Steele, Lea and Flood 2014).
struct Rng {
    state: u64,
}

impl Rng {
    fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

/// The names after a power loss in each directory that has unsynced changes.
fn names_after_crash(changes: &[NameChange], policy: &mut LossPolicy) -> BTreeMap<u64, BTreeMap<String, Node>> {
    let mut of_node: BTreeMap<u64, usize> = BTreeMap::new();
    for change in changes {
        *of_node.entry(change.node.id()).or_default() += 1;
    }
    for count in of_node.values_mut() {
        *count = policy.surviving_prefix(*count);
    }
    let mut names = BTreeMap::new();
    for change in changes {
        let left = of_node.entry(change.node.id()).or_default();
        if *left == 0 {
            continue;
        }
        *left -= 1;
        change.apply(|location, node| {
            let durable = || location.names().durable.clone();
            let names = names.entry(location.dir.id).or_insert_with(durable);
            change.change(names, location, node);
        });
    }
    names
}

/// Builds the disk as it is after a power loss.
struct CrashBuilder {
    policy: LossPolicy,
    names: BTreeMap<u64, BTreeMap<String, Node>>,
    files: BTreeMap<u64, Arc<Inode>>,
}

impl CrashBuilder {
    fn dir(&mut self, dir: &Dir) -> Arc<Dir> {
        let durable = || lock_unpoisoned(&dir.names).durable.clone();
        let found = self.names.remove(&dir.id).unwrap_or_else(durable);
        let mut names = BTreeMap::new();
        for (name, node) in found {
            let node = match node {
                Node::Dir(inner) => Node::Dir(self.dir(&inner)),
                Node::File(content) => Node::File(self.file(&content)),
            };
            names.insert(name, node);
        }
        let names = Names {
            volatile: names.clone(),
            durable: names,
        };
        Arc::new(Dir {
            id: dir.id,
            names: Mutex::new(names),
        })
    }

    fn file(&mut self, content: &Inode) -> Arc<Inode> {
        if let Some(done) = self.files.get(&content.id) {
            return Arc::clone(done);
        }
        let (pages, size) = lock_unpoisoned(&content.state).after_crash(&mut self.policy);
        let file = Inode::new(content.id, pages, size).expect("memory for the simulated file after the crash");
        self.files.insert(content.id, Arc::clone(&file));
        file
    }
}

#[cfg(test)]
mod tests;
