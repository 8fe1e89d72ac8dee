//! Messages between members. They are opaque to the caller. Each received message is checked before it is passed to the
//! raft crate, which panics on several messages that a faulty member could send.

use bytes::Bytes;
use raft::eraftpb::{self, EntryType, MessageType};
use raft_types::{ConfState, Index, NodeId, Term};
use thiserror::Error;

use crate::conversion::RaftConversion;
use crate::log::{INDEX_MAX, hide_conf_change, reveal_conf_change};
use crate::members::ConfigurationChange;
use crate::node::{ENTRY_BYTES_MAX, SnapshotMark};

/// Maximum size of the entries in a message, in bytes; etcd's value.
pub(crate) const APPEND_BYTES_MAX: usize = 1024 * 1024;

/// The size of an entry, as counted against [`APPEND_BYTES_MAX`].
fn entry_size(entry: &eraftpb::Entry) -> usize {
    const HEADER_BYTES: usize = 24;
    HEADER_BYTES + entry.data.len()
}

/// The kind of a message, which determines the stream that carries it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EnvelopeKind {
    /// Entries from the leader, possibly none.
    Append,
    /// The response to an append message.
    AppendResponse,
    /// A snapshot, sent instead of entries that the leader no longer has.
    Snapshot,
    /// Any other message.
    Other,
}

/// A message from one member to another.
#[derive(Clone, Debug, PartialEq)]
pub struct Envelope(eraftpb::Message);

impl Envelope {
    /// The sender.
    pub fn from(&self) -> NodeId {
        NodeId(self.0.from)
    }

    /// The recipient.
    pub fn to(&self) -> NodeId {
        NodeId(self.0.to)
    }

    /// Whether this is an append message, which an [`crate::AppendWriter`] can encode.
    pub fn is_append(&self) -> bool {
        self.kind() == EnvelopeKind::Append
    }

    /// Whether this is a proposal that another member has forwarded.
    pub fn is_proposal(&self) -> bool {
        self.message().msg_type == MessageType::MsgPropose
    }

    /// The kind of the message.
    pub fn kind(&self) -> EnvelopeKind {
        match self.message().msg_type {
            MessageType::MsgAppend => EnvelopeKind::Append,
            MessageType::MsgAppendResponse => EnvelopeKind::AppendResponse,
            MessageType::MsgSnapshot => EnvelopeKind::Snapshot,
            _ => EnvelopeKind::Other,
        }
    }

    /// The index of the snapshot in the message, if there is a snapshot.
    pub fn snapshot_index(&self) -> Option<Index> {
        let snapshot = self.message().snapshot.as_ref()?;
        Some(Index(snapshot.get_metadata().index))
    }

    /// Replaces the snapshot in the message. This is needed because the snapshot is created when the message is sent,
    /// not when the node decides to send it. `data` is opaque to this crate; in etcd it is the v2 store as JSON.
    pub fn with_snapshot(mut self, mark: &SnapshotMark, data: Bytes) -> Envelope {
        let mut snapshot = eraftpb::Snapshot {
            data,
            ..Default::default()
        };
        let metadata = snapshot.mut_metadata();
        metadata.index = mark.index.0;
        metadata.term = mark.term.0;
        metadata.set_conf_state(mark.conf_state.to_raft());
        self.message_mut().set_snapshot(snapshot);
        self
    }

    /// The size of the message's entries in bytes.
    pub fn entry_bytes(&self) -> usize {
        self.message().entries.iter().map(|entry| entry.data.len()).sum()
    }

    /// The sender's term; 0 in proposals and read requests.
    pub fn term(&self) -> Term {
        Term(self.message().term)
    }

    /// Whether both messages acknowledge entries to the same leader, and this one at least as many as `earlier`.
    pub fn supersedes(&self, earlier: &Envelope) -> bool {
        let key = |it: &eraftpb::Message| {
            (it.msg_type == MessageType::MsgAppendResponse && !it.reject).then_some((it.to, it.term))
        };
        key(&self.0).is_some() && key(&self.0) == key(&earlier.0) && self.0.index >= earlier.0.index
    }

    /// Wraps a received message that is not checked yet.
    pub(crate) fn received(message: eraftpb::Message) -> Envelope {
        Envelope(message)
    }

    pub(crate) fn message(&self) -> &eraftpb::Message {
        &self.0
    }

    pub(crate) fn message_mut(&mut self) -> &mut eraftpb::Message {
        &mut self.0
    }

    /// Wraps an outgoing message. Clears the fields that exist in the raft crate's messages but not in etcd's, because
    /// etcd members neither send nor expect them.
    pub(crate) fn outgoing(mut message: eraftpb::Message) -> Envelope {
        message.commit_term = 0;
        message.priority = 0;
        message.deprecated_priority = 0;
        if !matches!(message.msg_type, MessageType::MsgAppend | MessageType::MsgHeartbeat) {
            message.commit = 0;
        }
        message.entries.iter_mut().for_each(reveal_conf_change);
        Envelope(message)
    }

    /// Splits a message whose entries exceed `APPEND_BYTES_MAX`. The raft crate puts all entries for a member into one
    /// message of unlimited size, and the receiver must keep a whole message in memory.
    pub(crate) fn split(mut message: eraftpb::Message) -> Vec<eraftpb::Message> {
        let entries = message.entries.iter();
        if entries.map(entry_size).sum::<usize>() <= APPEND_BYTES_MAX {
            return vec![message];
        }
        let mut messages = Vec::new();
        let mut chunk: Vec<eraftpb::Entry> = Vec::new();
        let mut bytes = 0;
        for entry in message.take_entries().into_vec() {
            if bytes + entry_size(&entry) > APPEND_BYTES_MAX
                && let Some(last) = chunk.last()
            {
                let (index, term) = (last.index, last.term);
                let mut full_message = message.clone();
                full_message.entries = std::mem::take(&mut chunk).into();
                messages.push(full_message);
                (message.index, message.log_term) = (index, term);
                bytes = 0;
            }
            bytes += entry_size(&entry);
            chunk.push(entry);
        }
        message.entries = chunk.into();
        messages.push(message);
        messages
    }

    pub(crate) fn check(&self, receiver: &ReceiverState) -> Result<(), EnvelopeError> {
        check(&self.0, receiver)
    }

    /// Checks and unwraps a received message for the raft crate.
    pub(crate) fn validate(self, receiver: &ReceiverState) -> Result<eraftpb::Message, EnvelopeError> {
        let mut message = self.0;
        check(&message, receiver)?;
        if message.msg_type == MessageType::MsgPropose {
            message.entries.iter_mut().for_each(hide_conf_change);
            // This member's own proposals use the field for their term.
            message.log_term = 0;
        }
        Ok(message)
    }
}

/// The state of the receiving member that the checks need.
pub(crate) struct ReceiverState {
    pub(crate) id: NodeId,
    pub(crate) term: Term,
    pub(crate) last_index: Index,
}

/// Why a message was rejected. The node's term and log have not changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EnvelopeError {
    /// The message is for another member.
    #[error("message is for member {to}, but this is member {id}")]
    WrongRecipient {
        /// The recipient.
        to: NodeId,
        /// The member that received it.
        id: NodeId,
    },
    /// The sender's ID is not a valid ID for another member.
    #[error("message has the invalid sender {0}")]
    InvalidSender(NodeId),
    /// The message is a response, but its sender is not a member.
    #[error("message is a response from {0}, which is not a member")]
    UnknownMember(NodeId),
    /// Members do not send this type of message to each other.
    #[error("messages of type {0} are not accepted from other members")]
    UnexpectedType(i32),
    /// A heartbeat commits entries that the receiver lacks. A leader does that only for entries that the receiver has
    /// acknowledged, so they were durable once. The member must stop, because it may have forgotten a vote too.
    #[error("the leader's heartbeat commits {commit}, but the log ends at {last}")]
    LogLost {
        /// The commit index in the heartbeat.
        commit: Index,
        /// The last index of the receiver.
        last: Index,
    },
    /// The leader lacks an entry that the receiver has committed, so the disks of a majority have gone back in time. The
    /// member must stop serving, and keep its data.
    #[error("this member has committed entry {committed}, but the log of the leader {leader} differs at entry {index}")]
    Diverged {
        /// The sender.
        leader: NodeId,
        /// An index at which the logs are known to differ. They may differ earlier.
        index: Index,
        /// The commit index of the receiver.
        committed: Index,
    },
    /// The message is inconsistent, or contradicts the log of the receiver.
    #[error("invalid message from {from}: {reason}")]
    Inconsistent {
        /// The sender.
        from: NodeId,
        /// The reason.
        reason: String,
    },
}

fn check(message: &eraftpb::Message, receiver: &ReceiverState) -> Result<(), EnvelopeError> {
    let (from, to) = (NodeId(message.from), NodeId(message.to));
    if to != receiver.id {
        return Err(EnvelopeError::WrongRecipient { to, id: receiver.id });
    }
    // A request that is forwarded during a leader change can return to its sender.
    let is_request = matches!(message.msg_type, MessageType::MsgPropose | MessageType::MsgReadIndex);
    if !from.is_valid() || (from == receiver.id && !is_request) {
        return Err(EnvelopeError::InvalidSender(from));
    }
    let reason = numbers_error(message).or_else(|| match message.msg_type {
        MessageType::MsgPropose => proposal_error(message),
        MessageType::MsgSnapshot => snapshot_error(message),
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => {
            let count = message.entries.len();
            (count != 1).then(|| format!("a read with {count} contexts"))
        }
        MessageType::MsgAppend => append_error(message),
        _ => None,
    });
    if let Some(reason) = reason {
        return Err(EnvelopeError::Inconsistent { from, reason });
    }
    match message.msg_type {
        MessageType::MsgHeartbeat if message.term >= receiver.term.0 && message.commit > receiver.last_index.0 => {
            Err(EnvelopeError::LogLost {
                commit: Index(message.commit),
                last: receiver.last_index,
            })
        }
        MessageType::MsgPropose
        | MessageType::MsgAppend
        | MessageType::MsgAppendResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgHeartbeat
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgSnapshot
        | MessageType::MsgReadIndex
        | MessageType::MsgReadIndexResp
        | MessageType::MsgTransferLeader
        | MessageType::MsgTimeoutNow => Ok(()),
        other => Err(EnvelopeError::UnexpectedType(other as i32)),
    }
}

fn numbers_error(message: &eraftpb::Message) -> Option<String> {
    let numbers = [
        ("term", message.term),
        ("log term", message.log_term),
        ("index", message.index),
        ("commit", message.commit),
        ("reject hint", message.reject_hint),
    ];
    if let Some((name, value)) = numbers.into_iter().find(|(_, value)| *value >= INDEX_MAX) {
        return Some(format!("{name} {value} is out of range"));
    }
    // The raft crate treats term 0 as a local message. Only read requests and proposals that any leader may process have
    // no term.
    let is_valid = match message.msg_type {
        MessageType::MsgPropose => true,
        MessageType::MsgReadIndex => message.term == 0,
        _ => message.term != 0,
    };
    (!is_valid).then(|| format!("unexpected term {}", message.term))
}

fn proposal_error(message: &eraftpb::Message) -> Option<String> {
    if message.entries.is_empty() {
        return Some("a proposal without entries".to_owned());
    }
    message.entries.iter().find_map(|entry| match entry.entry_type {
        _ if !entry.context.is_empty() => Some("an entry with a context".to_owned()),
        _ if entry.data.len() > ENTRY_BYTES_MAX => Some("a proposal is too large".to_owned()),
        EntryType::EntryNormal => None,
        EntryType::EntryConfChange => conf_change_error(&entry.data),
        EntryType::EntryConfChangeV2 => Some("a joint configuration change".to_owned()),
    })
}

fn snapshot_error(message: &eraftpb::Message) -> Option<String> {
    let Some(snapshot) = &message.snapshot.as_ref() else {
        return Some("an empty snapshot".to_owned());
    };
    let metadata = snapshot.get_metadata();
    let (index, term) = (metadata.index, metadata.term);
    if index == 0 || index >= INDEX_MAX || term == 0 || term > message.term {
        return Some(format!(
            "a snapshot at entry {index} of term {term} in a message of term {}",
            message.term
        ));
    }
    let members = metadata.get_conf_state();
    let is_joint = !members.voters_outgoing.is_empty() || !members.learners_next.is_empty() || members.auto_leave;
    if is_joint || members.voters.is_empty() {
        return Some("a snapshot whose configuration is joint or has no voter".to_owned());
    }
    ConfState::from_raft(members.clone()).validation_error()
}

fn conf_change_error(data: &Bytes) -> Option<String> {
    ConfigurationChange::decode(data).err().map(|error| error.to_string())
}

fn append_error(message: &eraftpb::Message) -> Option<String> {
    if message.log_term > message.term {
        return Some(format!("log term {} is above term {}", message.log_term, message.term));
    }
    // The term must be 0 exactly when the index is 0. The raft crate returns term 0 for an index beyond the end of the
    // log, so a message with term 0 would wrongly match there.
    if (message.log_term == 0) != (message.index == 0) {
        return Some(format!(
            "it follows the impossible entry {} of term {}",
            message.index, message.log_term
        ));
    }
    let (mut index, mut term) = (message.index, message.log_term);
    for entry in message.entries.iter() {
        if !entry.context.is_empty() {
            return Some(format!("entry {} has a context", entry.index));
        }
        if entry.index != index + 1 {
            return Some(format!("entry {} follows entry {index}", entry.index));
        }
        if entry.term < term || entry.term > message.term {
            return Some(format!(
                "entry {} of term {} follows term {term} in a message of term {}",
                entry.index, entry.term, message.term
            ));
        }
        (index, term) = (entry.index, entry.term);
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raft::eraftpb::MessageType::*;

    use super::*;
    use crate::node::{InitialState, Node, Options};
    use crate::wire::kind_from_wire;
    use raft_types::Entry;
    use raft_types::EntryKind;
    use raft_types::HardState;

    /// Creates a node in a cluster of three, with entries 4 and 5 after a snapshot at index 3. Entry 4 is committed.
    fn node() -> Node {
        let voters = vec![NodeId(1), NodeId(2), NodeId(3)];
        let entry = |index| Entry {
            kind: EntryKind::Normal,
            term: Term(2),
            index: Index(index),
            data: Bytes::from_static(b"x"),
        };
        let options = Options {
            id: NodeId(1),
            election_ticks: 10,
            heartbeat_ticks: 1,
            commit_with_entries: false,
            limits: crate::Limits::DEFAULT,
            seed: 0,
            applied: Index(4),
        };
        let initial = InitialState {
            hard_state: HardState {
                term: Term(2),
                vote: NodeId(0),
                commit: Index(4),
            },
            snapshot: SnapshotMark {
                index: Index(3),
                term: Term(1),
                conf_state: ConfState::new(voters, vec![]),
            },
            entries: vec![entry(4), entry(5)],
        };
        Node::new(&options, initial).unwrap()
    }

    fn message(kind: MessageType) -> eraftpb::Message {
        eraftpb::Message {
            msg_type: kind,
            from: 2,
            to: 1,
            term: if kind == MsgPropose { 0 } else { 2 },
            ..Default::default()
        }
    }

    fn raft_entry(index: u64, term: u64) -> eraftpb::Entry {
        eraftpb::Entry {
            index,
            term,
            ..Default::default()
        }
    }

    #[test]
    fn messages_that_would_panic_raft_are_rejected() {
        type Corrupt = fn(&mut eraftpb::Message);
        let cases: [(MessageType, Corrupt, &str); 12] = [
            (MsgHeartbeat, |m| m.commit = 6, "heartbeat commits 6"),
            (MsgHeartbeat, |m| m.term = 0, "term 0"),
            (MsgPropose, |_| {}, "without entries"),
            (MsgAppend, |m| m.index = u64::MAX, "out of range"),
            (MsgAppend, |m| m.index = 9, "entry 9 of term 0"),
            (MsgAppend, |m| m.log_term = 3, "above term"),
            (MsgAppend, |m| m.entries = vec![raft_entry(9, 2)].into(), "follows"),
            (MsgAppend, |m| m.entries = vec![raft_entry(1, 3)].into(), "of term 3"),
            (MsgSnapshot, |_| {}, "an empty snapshot"),
            (MsgReadIndex, |_| {}, "term 2"),
            (MsgReadIndexResp, |_| {}, "0 contexts"),
            (MsgHup, |_| {}, "type 0"),
        ];
        for (kind, corrupt, expected) in cases {
            let mut corrupted = message(kind);
            corrupt(&mut corrupted);
            let error = node().step(Envelope(corrupted)).unwrap_err().to_string();
            assert!(error.contains(expected), "{kind:?}: {error}");
        }
    }

    #[test]
    fn only_a_conflict_with_a_committed_entry_is_a_divergence() {
        // The term of the message, and a position in its sender's log.
        for (term, index, log_term, is_diverged) in [
            (3, 4, 2, false),
            (3, 5, 3, false),
            (3, 2, 1, false),
            (1, 4, 1, false),
            (3, 4, 3, true),
            (3, 3, 2, true),
            (3, 2, 3, true),
            (3, 9, 1, true),
        ] {
            for kind in [MsgAppend, MsgHeartbeat] {
                let result = node().step(Envelope(eraftpb::Message {
                    term,
                    index,
                    log_term,
                    ..message(kind)
                }));
                let found = matches!(result, Err(EnvelopeError::Diverged { .. }));
                assert_eq!(found, is_diverged, "{kind:?} {term} {index} {log_term}: {result:?}");
            }
        }
    }

    #[test]
    fn leader_rejects_responses_for_entries_beyond_its_log() {
        for kind in [MsgAppendResponse, MsgHeartbeatResponse] {
            let response = Envelope(eraftpb::Message {
                term: 3,
                index: 7,
                ..message(kind)
            });
            let error = leader().step(response).unwrap_err().to_string();
            assert!(error.contains("the log ends at 6"), "{kind:?}: {error}");
        }
    }

    #[test]
    fn messages_for_or_from_the_wrong_member_are_refused() {
        let mut wrong = message(MsgHeartbeat);
        wrong.to = 3;
        let error = EnvelopeError::WrongRecipient {
            to: NodeId(3),
            id: NodeId(1),
        };
        assert_eq!(node().step(Envelope(wrong)), Err(error));
        for from in [0, 1, u64::MAX] {
            let mut wrong = message(MsgHeartbeat);
            wrong.from = from;
            let error = EnvelopeError::InvalidSender(NodeId(from));
            assert_eq!(node().step(Envelope(wrong)), Err(error));
        }
        let mut non_member = message(MsgAppendResponse);
        non_member.from = 9;
        let error = EnvelopeError::UnknownMember(NodeId(9));
        assert_eq!(node().step(Envelope(non_member)), Err(error));
    }

    #[test]
    fn forwarded_conf_change_keeps_etcd_encoding() {
        let mut node = node();
        let mut heartbeat = message(MsgHeartbeat);
        heartbeat.commit = 5;
        node.step(Envelope(heartbeat)).unwrap();
        let data = Bytes::from_static(&[0x08, 5, 0x10, 3, 0x18, 4]);
        let change = ConfigurationChange::decode(&data).unwrap();
        node.propose_configuration(&change).unwrap();
        let work = node.next_work().unwrap();
        let mut sent = work.messages.iter().chain(&work.messages_after_sync);
        let forwarded = sent.find(|sent| sent.0.msg_type == MsgPropose).unwrap();
        assert_eq!(forwarded.to(), NodeId(2));
        assert_eq!(forwarded.0.entries[0].data, data);
        assert!(forwarded.0.entries[0].context.is_empty());
    }

    fn small_or_extreme() -> impl Strategy<Value = u64> {
        prop_oneof![8 => 0..9u64, 1 => Just(u64::MAX), 1 => Just(INDEX_MAX - 1), 1 => any::<u64>()]
    }

    prop_compose! {
        fn any_entry()(
            kind in 0..3u8, term in small_or_extreme(), index in small_or_extreme(),
            data in prop::collection::vec(any::<u8>(), 0..12),
        ) -> eraftpb::Entry {
            let entry_type = match kind {
                0 => EntryType::EntryNormal,
                1 => EntryType::EntryConfChange,
                _ => EntryType::EntryConfChangeV2,
            };
            eraftpb::Entry { entry_type, term, index, data: data.into(), ..Default::default() }
        }
    }

    prop_compose! {
        fn any_message()(
            kind in 0..19i32, from in 0..5u64, numbers in prop::array::uniform5(small_or_extreme()),
            reject in any::<bool>(), mut entries in prop::collection::vec(any_entry(), 0..4),
            contiguous in prop::bool::weighted(0.7), context in prop::collection::vec(any::<u8>(), 0..9),
            snapshot in any_snapshot(),
        ) -> eraftpb::Message {
            let [term, log_term, index, commit, reject_hint] = numbers;
            if contiguous {
                for (step, entry) in entries.iter_mut().enumerate() {
                    entry.index = index.wrapping_add(step as u64 + 1);
                    entry.term = log_term;
                }
            }
            let mut message = eraftpb::Message {
                msg_type: kind_from_wire(kind).unwrap(), from, to: 1, term, log_term, index, commit,
                reject_hint, reject, entries: entries.into(), context: context.into(),
                ..Default::default()
            };
            if message.msg_type == MsgSnapshot {
                message.set_snapshot(snapshot);
            }
            message
        }
    }

    /// Executes all pending work and returns the outgoing messages.
    fn drain_work(node: &mut Node) -> Vec<eraftpb::Message> {
        let mut sent = Vec::new();
        while let Some(work) = node.next_work() {
            node.persisted(work.number);
            sent.extend(work.messages.into_iter().map(|envelope| envelope.0));
            if let Some(last) = work.committed.last() {
                node.applied(last.index);
            }
        }
        sent
    }

    fn respond(node: &mut Node, kind: MessageType, from: u64, index: u64) {
        let response = eraftpb::Message {
            from,
            index,
            term: 3,
            ..message(kind)
        };
        node.step(Envelope(response)).unwrap();
    }

    /// A leader in term 3 whose log ends at index 6. Member 2 has all its entries.
    fn leader() -> Node {
        let mut node = node();
        node.campaign();
        drain_work(&mut node);
        for kind in [MsgRequestPreVoteResponse, MsgRequestVoteResponse, MsgAppendResponse] {
            respond(&mut node, kind, 2, 6);
            drain_work(&mut node);
        }
        node
    }

    /// The messages that a leader sends to member 2 after proposals of the given lengths.
    fn sent_with_proposals(lengths: &[usize]) -> Vec<eraftpb::Message> {
        let mut node = leader();
        for length in lengths {
            node.propose(vec![1; *length].into()).unwrap();
        }
        let mut sent = drain_work(&mut node);
        sent.retain(|message| message.to == 2 && !message.entries.is_empty());
        sent
    }

    /// An empty append that carries only the new commit index is still queued when a lost connection reveals that the
    /// member lacks entries.
    #[test]
    fn resent_append_has_correct_previous_index() {
        let mut node = leader();
        respond(&mut node, MsgAppendResponse, 3, 6);
        drain_work(&mut node);
        node.propose(Bytes::from_static(b"lost")).unwrap();
        drain_work(&mut node);
        respond(&mut node, MsgAppendResponse, 3, 7);
        node.report_unreachable(NodeId(2));
        node.propose(Bytes::from_static(b"next")).unwrap();
        let mut sent = drain_work(&mut node);
        sent.retain(|message| message.to == 2 && !message.entries.is_empty());
        let first = sent.first().expect("an append");
        assert_eq!(first.entries[0].index, 7);
        assert_eq!((first.index, first.log_term), (6, 3));
        assert_eq!(append_error(first), None);
    }

    #[test]
    fn large_appends_are_split_at_size_limit() {
        let lengths = |sent: &[eraftpb::Message]| -> Vec<Vec<usize>> {
            let of = |it: &eraftpb::Message| it.entries.iter().map(|it| it.data.len()).collect();
            sent.iter().map(of).collect()
        };
        let third = APPEND_BYTES_MAX / 3;
        let sent = sent_with_proposals(&[third, third, third, 1, 2 * APPEND_BYTES_MAX, 1]);
        let expected = [vec![third, third], vec![third, 1], vec![2 * APPEND_BYTES_MAX], vec![1]];
        assert_eq!(lengths(&sent), expected);
        let mut next = (6, 3);
        for message in sent {
            assert_eq!((message.index, message.log_term), next);
            assert_eq!(append_error(&message), None);
            let last = message.entries.last().unwrap();
            next = (last.index, last.term);
        }
        assert_eq!(lengths(&sent_with_proposals(&[1, 2])), [vec![1, 2]]);
    }

    prop_compose! {
        fn any_snapshot()(
            index in small_or_extreme(), term in small_or_extreme(),
            voters in prop::collection::vec(0..5u64, 0..5), learners in prop::collection::vec(0..7u64, 0..2),
        ) -> eraftpb::Snapshot {
            let mut snapshot = eraftpb::Snapshot::default();
            let metadata = snapshot.mut_metadata();
            (metadata.index, metadata.term) = (index, term);
            let mut members = eraftpb::ConfState::default();
            members.set_voters(voters);
            members.set_learners(learners);
            metadata.set_conf_state(members);
            snapshot
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(3_000))]
        #[test]
        #[ignore = "slow"]
        fn no_sequence_of_messages_causes_a_panic(
            messages in prop::collection::vec(any_message(), 1..30),
            action in prop::collection::vec(0..4u8, 30),
        ) {
            let mut node = node();
            for (message, action) in messages.into_iter().zip(action) {
                let _ = node.step(Envelope(message));
                match action {
                    0 => node.tick(),
                    1 => node.campaign(),
                    2 => { let _ = node.propose(Bytes::from_static(b"p")); }
                    _ => {}
                }
                while let Some(work) = node.next_work() {
                    node.persisted(work.number);
                    if let Some(snapshot) = work.snapshot {
                        node.applied(snapshot.mark.index);
                    }
                    if let Some(last) = work.committed.last() {
                        node.applied(last.index);
                    }
                }
            }
        }
    }
}
