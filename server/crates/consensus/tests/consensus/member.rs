//! A test member: a node with a simulated log on disk. It executes the node's work and can simulate a crash.

use std::collections::VecDeque;

use bytes::Bytes;
use consensus::{
    ConfState, ConfigurationChange, ConfigurationChangeKind, Entry, EntryKind, Envelope, HardState, Index,
    InitialState, Node, NodeId, Options, ReadContext, ReadReady, SnapshotMark, Term, Work, WorkNumber,
};

#[derive(Clone)]
enum Record {
    Entry(Entry),
    HardState(HardState),
}

/// The log on disk: records in the order of writing. The first `durable` ones are synced.
#[derive(Clone)]
pub(crate) struct Disk {
    records: Vec<Record>,
    durable: usize,
}

impl Disk {
    /// The initial log of an etcd member: one committed entry for each member.
    pub(crate) fn bootstrapped(ids: &[u64]) -> Disk {
        let entry = |(index, id): (u64, &u64)| Entry {
            kind: EntryKind::ConfChange,
            term: Term(1),
            index: Index(index),
            data: change(ConfigurationChangeKind::AddNode, *id).encode(),
        };
        let mut records: Vec<Record> = (1..).zip(ids).map(entry).map(Record::Entry).collect();
        let commit = Index(ids.len() as u64);
        records.push(Record::HardState(HardState {
            term: Term(1),
            vote: NodeId(0),
            commit,
        }));
        let durable = records.len();
        Disk { records, durable }
    }

    /// Loses all unsynced records except the first `kept`.
    pub(crate) fn lose_unsynced(&mut self, kept: usize) {
        self.records.truncate(self.durable + kept);
        self.durable = self.records.len();
    }

    pub(crate) fn unsynced(&self) -> usize {
        self.records.len() - self.durable
    }

    pub(crate) fn initial(&self) -> InitialState {
        let mut initial = InitialState::default();
        for record in &self.records {
            match record {
                Record::Entry(entry) => {
                    initial.entries.truncate(entry.index.0 as usize - 1);
                    initial.entries.push(entry.clone());
                }
                Record::HardState(state) => initial.hard_state = *state,
            }
        }
        initial
    }
}

pub(crate) fn change(kind: ConfigurationChangeKind, id: u64) -> ConfigurationChange {
    ConfigurationChange {
        id: 0,
        kind,
        node_id: NodeId(id),
        context: None,
    }
}

pub(crate) fn options(id: u64, seed: u64) -> Options {
    Options {
        id: NodeId(id),
        election_ticks: 10,
        heartbeat_ticks: 1,
        commit_with_entries: false,
        limits: consensus::Limits::DEFAULT,
        seed,
        applied: Index(0),
    }
}

pub(crate) struct Member {
    pub(crate) node: Node,
    pub(crate) disk: Disk,
    /// Everything delivered since the last start, in order.
    pub(crate) applied: Vec<Entry>,
    pub(crate) members: ConfState,
    pub(crate) outbox: Vec<Envelope>,
    /// While this is set, delivered entries are not applied.
    pub(crate) is_stalled: bool,
    /// While this is set, nothing becomes durable.
    pub(crate) is_disk_stalled: bool,
    /// Confirmed reads.
    pub(crate) reads: Vec<ReadReady>,
    /// The last snapshot received from a leader.
    pub(crate) snapshot: Option<(SnapshotMark, Bytes)>,
    /// The `Work` that carries `snapshot`, until it is durable.
    installing: Option<WorkNumber>,
    /// Work that is written but not yet reported durable, with the messages to send once it is durable.
    writing: VecDeque<(WorkNumber, Vec<Envelope>)>,
}

impl Member {
    pub(crate) fn start(id: u64, seed: u64, disk: Disk) -> Member {
        let node = Node::new(&options(id, seed), disk.initial()).expect("the log is valid");
        Member {
            node,
            disk,
            applied: Vec::new(),
            members: ConfState::default(),
            outbox: Vec::new(),
            is_stalled: false,
            is_disk_stalled: false,
            reads: Vec::new(),
            snapshot: None,
            installing: None,
            writing: VecDeque::new(),
        }
    }

    /// A single member that is the leader and has committed the first entry of its term.
    pub(crate) fn single_leader() -> Member {
        let mut member = Member::start(1, 7, Disk::bootstrapped(&[1]));
        member.run_until_idle();
        member.node.campaign();
        member.run_until_idle();
        member
    }

    /// Proposes a command, which the node must accept.
    #[track_caller]
    pub(crate) fn propose(&mut self, data: impl Into<Bytes>) {
        self.node.propose(data.into()).expect("there is a leader");
    }

    /// Requests a read index, which the node must accept.
    #[track_caller]
    pub(crate) fn read_index(&mut self, context: ReadContext) {
        self.node.read_index(context).expect("a leader is known");
    }

    /// Executes work and makes it durable until the node has no work left.
    pub(crate) fn run_until_idle(&mut self) {
        loop {
            let took = self.take_work();
            let wrote = !self.is_disk_stalled && self.finish_write();
            if !took && !wrote {
                break;
            }
        }
    }

    /// Executes the node's reads from disk.
    pub(crate) fn read_log(&mut self) {
        for read in self.node.take_log_reads() {
            let entries = self.disk.initial().entries;
            self.node
                .send_stored(read, &entries[read.after.0 as usize..read.committed.0 as usize]);
        }
    }

    /// Writes the next work without syncing it.
    pub(crate) fn take_work(&mut self) -> bool {
        let Some(work) = self.node.next_work() else {
            return false;
        };
        self.execute(work);
        true
    }

    /// Syncs everything written so far and reports the oldest work durable.
    pub(crate) fn finish_write(&mut self) -> bool {
        let Some((number, messages)) = self.writing.pop_front() else {
            return false;
        };
        self.disk.durable = self.disk.records.len();
        self.node.persisted(number);
        if self.installing == Some(number) {
            self.installing = None;
            let (mark, _) = self.snapshot.as_ref().expect("this work has a snapshot");
            self.node.applied(mark.index);
        }
        self.outbox.extend(messages);
        true
    }

    fn execute(&mut self, work: Work) {
        self.outbox.extend(work.messages);
        self.reads.extend(work.reads);
        if let Some(received) = work.snapshot {
            self.snapshot = Some((received.mark, received.data));
            self.installing = Some(work.number);
        }
        for entry in work.committed {
            self.apply(entry);
        }
        let records = &mut self.disk.records;
        records.extend(work.entries.into_iter().map(Record::Entry));
        records.extend(work.hard_state.map(Record::HardState));
        self.writing.push_back((work.number, work.messages_after_sync));
    }

    fn apply(&mut self, entry: Entry) {
        if entry.kind == EntryKind::ConfChange {
            let change = ConfigurationChange::decode(&entry.data).expect("the change was proposed by a test");
            self.members = self
                .node
                .apply_configuration(Some(&change))
                .expect("at least one voter remains");
        }
        if !self.is_stalled {
            self.node.applied(entry.index);
        }
        self.applied.push(entry);
    }

    pub(crate) fn end_stall(&mut self) {
        self.is_stalled = false;
        let last = self.applied.last().expect("an entry was delivered");
        self.node.applied(last.index);
    }
}

pub(crate) fn text(value: impl Into<String>) -> Bytes {
    Bytes::from(value.into())
}
