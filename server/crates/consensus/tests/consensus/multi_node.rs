//! Interaction of members: reads, snapshots, leadership transfer.

use bytes::Bytes;
use consensus::{
    ConfState, ConfigurationChangeKind, DeathEvidence, Envelope, EnvelopeKind, Index, Limits, NodeId, ReadContext,
    ReadReady, Role, SnapshotMark, Term, UNAPPLIED_BYTES_MAX,
};

use crate::member::{Disk, Member, change, text};

const IDS: [u64; 3] = [1, 2, 3];

/// Three members. The first one is the leader and has committed an entry in its term.
pub(crate) fn three_members() -> [Member; 3] {
    let mut members = IDS.map(|id| Member::start(id, 5, Disk::bootstrapped(&IDS)));
    members.iter_mut().for_each(Member::run_until_idle);
    members[0].node.campaign();
    deliver(&mut members, |_| true);
    assert_eq!(members[0].node.status().role, Role::Leader);
    members
}

/// Delivers all messages for which `passes` is true, until there are none left.
pub(crate) fn deliver(members: &mut [Member; 3], passes: impl Fn(&Envelope) -> bool) {
    deliver_by(members, passes, step);
}

fn deliver_by(
    members: &mut [Member; 3],
    passes: impl Fn(&Envelope) -> bool,
    step: impl Fn(&mut [Member; 3], &Envelope),
) {
    loop {
        let mut sent = take_messages(members);
        sent.retain(&passes);
        if sent.is_empty() {
            break;
        }
        for envelope in sent {
            step(members, &envelope);
        }
    }
}

/// Encodes and decodes the message, as between real members.
pub(crate) fn step(members: &mut [Member; 3], envelope: &Envelope) {
    let envelope = Envelope::decode(envelope.encode()).expect("our own encoding is valid");
    step_without_copy(members, &envelope);
}

/// Delivers the message without copying it, so that many large entries share memory.
fn step_without_copy(members: &mut [Member; 3], envelope: &Envelope) {
    let to = envelope.to().0 as usize - 1;
    let stepped = members[to].node.step(envelope.clone());
    stepped.expect("the message is valid");
}

/// Advances time without messages from member 3, until the leader stops keeping entries for that member.
fn time_out_member_3(members: &mut [Member; 3]) {
    for _ in 0..30 {
        members[0].node.tick();
        deliver(members, without_3);
    }
}

/// Runs all members until they are idle, and takes the messages that they have sent.
fn take_messages(members: &mut [Member; 3]) -> Vec<Envelope> {
    members.iter_mut().for_each(Member::run_until_idle);
    members
        .iter_mut()
        .map(|member| &mut member.outbox)
        .flat_map(std::mem::take)
        .collect()
}

pub(crate) fn tick_all(members: &mut [Member; 3]) {
    members.iter_mut().for_each(|member| member.node.tick());
}

fn has_leader(members: &[Member]) -> bool {
    let is_leader = |member: &Member| member.node.status().role == Role::Leader;
    members.iter().any(is_leader)
}

/// Times out member 3 and compacts the leader's log, so that member 3 needs a snapshot. Returns that snapshot's mark.
pub(crate) fn compact_past_member_3(members: &mut [Member; 3]) -> SnapshotMark {
    let status = members[0].node.status();
    time_out_member_3(members);
    members[0].node.compact_log(status.applied);
    SnapshotMark {
        index: status.applied,
        term: status.term,
        conf_state: ConfState::new(IDS.map(NodeId).to_vec(), vec![]),
    }
}

fn without_1(envelope: &Envelope) -> bool {
    envelope.from() != NodeId(1) && envelope.to() != NodeId(1)
}

pub(crate) fn without_3(envelope: &Envelope) -> bool {
    envelope.from() != NodeId(3) && envelope.to() != NodeId(3)
}

#[test]
fn follower_gets_read_index_from_leader() {
    let mut members = three_members();
    members[0].propose("a");
    deliver(&mut members, |_| true);
    let commit = members[0].node.status().commit;
    members[1].read_index(ReadContext(9));
    deliver(&mut members, |_| true);
    let expected = ReadReady {
        context: ReadContext(9),
        index: commit,
    };
    assert_eq!(members[1].reads, [expected]);
    assert!(members[0].reads.is_empty() && members[2].reads.is_empty());
}

/// [L2] A late response to the first use of a context must not confirm a read requested between its two uses.
#[test]
fn deposed_leader_confirms_no_read_when_a_read_index_context_is_reused() {
    let mut members = three_members();
    let again = ReadContext(0xA);
    let is_from_3 = |envelope: &Envelope| envelope.from() == NodeId(3);

    // 1. The leader requests a read. Member 2's heartbeat response confirms the read, while member 3's response is
    //    still
    // in flight.
    members[0].read_index(again);
    let mut late = Vec::new();
    loop {
        let sent = take_messages(&mut members).into_iter();
        let (held, passing): (Vec<_>, Vec<_>) = sent.partition(is_from_3);
        late.extend(held);
        if passing.is_empty() {
            break;
        }
        for envelope in passing {
            step(&mut members, &envelope);
        }
    }
    assert_eq!(members[0].reads.drain(..).count(), 1);
    assert!(!late.is_empty());

    // 2. The leader is partitioned. Member 2 becomes the leader and commits more entries.
    while !has_leader(&members[1..]) {
        members[1].node.tick();
        members[2].node.tick();
        deliver(&mut members, without_1);
    }
    assert_eq!(members[1].node.status().role, Role::Leader);
    members[1].propose("x=2");
    deliver(&mut members, without_1);

    // 3. The old leader requests another read. Then it receives a request with the first context, followed by member
    //    3's
    // late response.
    members[0].read_index(ReadContext(0xB));
    let repeated = Envelope::decode(read_index_request(2, 1, again)).expect("a message");
    step_without_copy(&mut members, &repeated);
    members[0].read_index(again);
    members[0].run_until_idle();
    for envelope in late {
        step(&mut members, &envelope);
    }
    members[0].run_until_idle();
    assert!(members[0].reads.is_empty(), "{:?}", members[0].reads);
}

/// `MsgReadIndex` as bytes: type 15, to, from, term 0, one entry with the context as its data.
pub(crate) fn read_index_request(from: u8, to: u8, context: ReadContext) -> bytes::Bytes {
    let mut bytes = vec![0x08, 15, 0x10, to, 0x18, from, 0x20, 0, 0x3a, 10, 0x22, 8];
    bytes.extend(context.0.to_be_bytes());
    bytes.into()
}

#[test]
fn lagging_follower_catches_up_from_snapshot() {
    let mut members = three_members();
    for number in 0..20 {
        members[0].propose(number.to_string());
        deliver(&mut members, without_3);
    }
    let mark = compact_past_member_3(&mut members);
    let applied = mark.index;

    // The leader decides to send a snapshot, and the caller adds the current state.
    members[0].propose("later");
    let mut snapshots = 0;
    for _ in 0..40 {
        members[0].node.tick();
        for mut envelope in take_messages(&mut members) {
            if envelope.kind() == EnvelopeKind::Snapshot {
                snapshots += 1;
                assert_eq!(envelope.snapshot_index(), Some(applied));
                envelope = envelope.with_snapshot(&mark, text("state"));
                step(&mut members, &envelope);
                members[0].node.report_snapshot(NodeId(3), true);
            } else {
                step(&mut members, &envelope);
            }
        }
    }
    assert_eq!(snapshots, 1);
    assert_eq!(members[2].snapshot, Some((mark, text("state"))));
    let (leader, laggard) = (members[0].node.status(), members[2].node.status());
    assert_eq!(laggard.applied, leader.applied);
    assert!(leader.applied > applied);
    assert_eq!(members[2].applied.last().map(|entry| &entry.data), Some(&text("later")));
}

/// Regression test for a bug found by simulation: in an election, the raft crate searched entries that the snapshot had
/// replaced.
#[test]
fn node_with_unapplied_snapshot_does_not_campaign() {
    let mut members = three_members();
    for _ in 0..5 {
        members[0].propose("a");
        deliver(&mut members, without_3);
    }
    let mark = compact_past_member_3(&mut members);
    let mut message = None;
    while message.is_none() {
        members[0].node.tick();
        for envelope in take_messages(&mut members) {
            match envelope.kind() {
                EnvelopeKind::Snapshot => message = Some(envelope),
                _ => step(&mut members, &envelope),
            }
        }
    }
    let message = message
        .expect("the snapshot was sent")
        .with_snapshot(&mark, text("state"));
    step(&mut members, &message);
    let laggard = &mut members[2];
    let work = laggard.node.next_work().expect("a snapshot to save");
    assert!(work.snapshot.is_some());
    laggard.node.persisted(work.number);
    laggard.node.campaign();
    for _ in 0..40 {
        laggard.node.tick();
    }
    assert_eq!(laggard.node.status().role, Role::Follower);
    laggard.node.applied(mark.index);
    laggard.node.campaign();
    assert_ne!(laggard.node.status().role, Role::Follower);
}

#[test]
fn entries_after_in_flight_snapshot_are_kept() {
    let mut members = three_members();
    members[0].propose("a");
    deliver(&mut members, without_3);
    let applied = compact_past_member_3(&mut members).index;
    // Member 3 still responds to heartbeats, so the leader sends it a snapshot, which takes a while to arrive.
    for _ in 0..5 {
        members[0].node.tick();
        deliver(&mut members, |envelope| envelope.kind() == EnvelopeKind::Other);
    }
    let large = "x".repeat(1 << 20);
    for _ in 0..80 {
        members[0].propose(large.clone());
        deliver(&mut members, without_3);
    }
    assert_eq!(members[0].node.status().first_index, Index(applied.0 + 1));
    // The leader's own next snapshot does not drop these entries either. Otherwise member 3 would need one snapshot
    // after another.
    let now = members[0].node.status().applied;
    members[0].node.compact_log(now);
    assert_eq!(members[0].node.status().first_index, Index(applied.0 + 1));
}

#[test]
fn log_retention_for_slow_follower_is_bounded() {
    let mut members = three_members();
    let large = Bytes::from(vec![b'x'; 32 << 20]);
    let first = members[0].node.status().first_index;
    for _ in 0..20 {
        members[0].propose(large.clone());
        deliver_by(&mut members, without_3, step_without_copy);
    }
    assert!(members[0].node.status().first_index > first);
    let now = members[0].node.status().applied;
    members[0].node.compact_log(now);
    let held = members[0].node.status().log_bytes;
    assert!(held <= Limits::DEFAULT.log_bytes_for_slow_follower, "{held}");
}

/// The follower's database disk is slow, but its WAL disk is not.
#[test]
fn backlogged_follower_drops_appends_but_keeps_leader() {
    let mut members = three_members();
    let term = members[0].node.status().term;
    members[2].is_stalled = true;
    let large = Bytes::from(vec![b'x'; 32 << 20]);
    for _ in 0..30 {
        members[0].propose(large.clone());
        deliver_by(&mut members, |_| true, step_without_copy);
        tick_all(&mut members);
        deliver_by(&mut members, |_| true, step_without_copy);
    }
    for _ in 0..50 {
        tick_all(&mut members);
        deliver_by(&mut members, |_| true, step_without_copy);
    }
    let (leader, laggard) = (members[0].node.status(), members[2].node.status());
    assert!(laggard.log_bytes < UNAPPLIED_BYTES_MAX + 2 * large.len());
    assert!(laggard.last_index < leader.last_index);
    assert_eq!((laggard.leader, laggard.term), (Some(NodeId(1)), term));

    members[2].end_stall();
    for _ in 0..50 {
        tick_all(&mut members);
        deliver_by(&mut members, |_| true, step_without_copy);
    }
    assert_eq!(members[2].node.status().applied, leader.applied);
}

#[test]
fn backlogged_leader_drops_forwarded_proposals() {
    let mut members = three_members();
    members[0].is_stalled = true;
    let large = Bytes::from(vec![b'x'; 32 << 20]);
    while members[0].node.propose(large.clone()).is_ok() {
        deliver_by(&mut members, |_| true, step_without_copy);
    }
    let last = members[0].node.status().last_index;
    members[1].propose("a");
    deliver_by(&mut members, |_| true, step_without_copy);
    assert_eq!(members[0].node.status().last_index, last);
    members[0].end_stall();
    members[1].propose("b");
    deliver_by(&mut members, |_| true, step_without_copy);
    assert_eq!(members[0].node.status().last_index.0, last.0 + 1);
}

/// [M8] Without pre-vote, the partitioned member's term would have exceeded the leader's.
#[test]
fn partitioned_member_rejoins_without_election() {
    let mut members = three_members();
    let term = members[0].node.status().term;
    for _ in 0..200 {
        tick_all(&mut members);
        deliver(&mut members, without_3);
    }
    assert_eq!(members[2].node.status().leader, None);
    for _ in 0..50 {
        tick_all(&mut members);
        deliver(&mut members, |_| true);
    }
    for member in &members {
        let status = member.node.status();
        assert_eq!((status.leader, status.term), (Some(NodeId(1)), term));
    }
}

/// [L3] The deposed leader's response arrives together with the first message of the next leader.
#[test]
fn read_index_response_of_deposed_leader_is_ignored() {
    let mut members = three_members();
    let context = ReadContext(9);
    members[2].read_index(context);
    let is_response = |envelope: &Envelope| envelope.encode()[..2] == [0x08, 16];
    let late = std::cell::RefCell::new(Vec::new());
    deliver(&mut members, |envelope| {
        if is_response(envelope) {
            late.borrow_mut().push(envelope.clone());
        }
        !is_response(envelope)
    });
    let late = late.into_inner();
    assert_eq!(late.len(), 1);
    members[0].node.transfer_leader(NodeId(2));
    deliver(&mut members, |_| true);
    assert_eq!(members[2].node.status().leader, Some(NodeId(2)));
    step(&mut members, &late[0]);
    members[2].run_until_idle();
    assert!(members[2].reads.is_empty(), "{:?}", members[2].reads);
}

/// On a stale rejection, raft 0.7 decreases the member's next index to its match index or below.
#[test]
fn stale_append_rejection_does_not_stall_replication() {
    let mut members = three_members();
    for number in 0..5 {
        members[0].propose(number.to_string());
        deliver(&mut members, |_| true);
    }
    let matched = members[0].node.status().last_index;
    // This report makes the leader probe the log of member 3 again.
    members[0].node.report_unreachable(NodeId(3));
    // Build a `MsgAppResp` from member 3 that rejects the entries after `matched`, with the hint that the member has
    // entry 1 of term 1.
    let term = members[0].node.status().term.0 as u8;
    let index = matched.0 as u8;
    let rejection = [
        0x08, 4, 0x10, 1, 0x18, 3, 0x20, term, 0x28, 1, 0x30, index, 0x50, 1, 0x58, 1,
    ];
    let rejection = Envelope::decode(Bytes::copy_from_slice(&rejection)).expect("a message");
    step(&mut members, &rejection);
    members[0].propose("later");
    for _ in 0..3 {
        members[0].node.tick();
        deliver(&mut members, |_| true);
    }
    let last = members[2].applied.last().map(|entry| &entry.data);
    assert_eq!(last, Some(&text("later")));
    let progress = members[0].node.progress();
    let last = members[0].node.status().last_index;
    assert!(progress.iter().all(|member| member.matched == last), "{progress:?}");
}

#[test]
fn leadership_transfers_on_request() {
    let mut members = three_members();
    members[0].node.transfer_leader(NodeId(2));
    deliver(&mut members, |_| true);
    assert_eq!(members[1].node.status().role, Role::Leader);
    assert_eq!(members[0].node.status().leader, Some(NodeId(2)));
    assert_eq!(members[0].node.status().term, Term(3));
    let progress = members[1].node.progress();
    assert_eq!(progress.len(), 3);
    assert!(members[0].node.progress().is_empty());
}

/// A host may refuse connections although its member is the leader and still sends messages.
#[test]
fn leader_reported_dead_is_replaced_only_if_silent() {
    let mut members = three_members();
    let led = members[0].node.status();
    for _ in 0..200 {
        for follower in &mut members[1..] {
            follower.node.report_dead(NodeId(1), DeathEvidence::Refused, true);
        }
        tick_all(&mut members);
        deliver(&mut members, |_| true);
    }
    let status = members[0].node.status();
    assert_eq!((status.role, status.term), (led.role, led.term));

    let mut ticks = 0;
    while !has_leader(&members[1..]) {
        for follower in &mut members[1..] {
            follower.node.report_dead(NodeId(1), DeathEvidence::Refused, true);
            follower.node.tick();
        }
        deliver(&mut members, without_1);
        ticks += 1;
    }
    // Without the report that the leader is dead, the followers would wait for at least ten ticks.
    assert!(ticks < 10, "{ticks}");
}

#[test]
fn dead_leader_is_replaced_without_a_tick_or_a_split_vote() {
    for (order, longer_log) in [
        ([1, 2], 1),
        ([2, 1], 1),
        ([1, 2], 2),
        ([2, 1], 2),
        ([1, 2], 0),
        ([2, 1], 0),
    ] {
        for is_simultaneous in [false, true] {
            let mut members = three_members();
            let term = members[0].node.status().term;
            members[0].propose("last");
            deliver(&mut members, |it| {
                it.to() == NodeId(longer_log as u64 + 1) && it.to() != NodeId(1)
            });
            for index in order {
                members[index]
                    .node
                    .report_dead(NodeId(1), DeathEvidence::StreamEnded, true);
                if !is_simultaneous {
                    deliver(&mut members, without_1);
                }
            }
            deliver(&mut members, without_1);
            let elected = members[longer_log.max(1)].node.status();
            assert_eq!(
                (elected.role, elected.term),
                (Role::Leader, Term(term.0 + 1)),
                "{order:?}, {longer_log}"
            );
        }
    }
}

#[test]
fn silent_leader_is_replaced_within_a_quarter_more_than_the_timeout() {
    for longer_log in [2, 3] {
        let mut members = three_members();
        members[0].propose("last");
        deliver(&mut members, |it| it.to() == NodeId(longer_log));
        for _ in 0..12 {
            members[1..].iter_mut().for_each(|it| it.node.tick());
            deliver(&mut members, without_1);
        }
        assert_eq!(members[longer_log as usize - 1].node.status().role, Role::Leader);
    }
}

#[test]
fn one_broken_link_does_not_depose_the_leader() {
    let mut members = three_members();
    let led = members[0].node.status();
    let is_intact = |it: &Envelope| it.from().0 + it.to().0 != 3;
    for _ in 0..50 {
        members[1].node.report_dead(NodeId(1), DeathEvidence::StreamEnded, true);
        tick_all(&mut members);
        deliver(&mut members, is_intact);
    }
    let status = members[0].node.status();
    assert_eq!((status.role, status.term), (led.role, led.term));
}

/// A follower that has applied a configuration change may propose the next change before the leader has applied the
/// first change.
#[test]
fn conf_change_waits_until_leader_applies_previous() {
    // Member 4 does not exist.
    let without_4 = |envelope: &Envelope| envelope.to() != NodeId(4);
    let mut members = three_members();
    members[0].is_stalled = true;
    for (kind, id) in [
        (ConfigurationChangeKind::AddLearnerNode, 4),
        (ConfigurationChangeKind::RemoveNode, 4),
    ] {
        let proposed = members[1].node.propose_configuration(&change(kind, id));
        proposed.expect("there is a leader");
        deliver(&mut members, without_4);
    }
    assert_eq!(members[1].members.learners, [NodeId(4)]);
    members[0].end_stall();
    deliver(&mut members, without_4);
    for member in &members {
        assert_eq!(member.members.learners, []);
    }
}

#[test]
fn append_that_only_commits_is_acknowledged_when_repeated() {
    let mut members = three_members();
    members[0].propose("a");
    let is_from_3 = |envelope: &Envelope| envelope.from() == NodeId(3);
    // Member 3 stores the entry and learns of its commit. Its responses are lost.
    let responses = std::cell::Cell::new(0);
    deliver(&mut members, |envelope| {
        responses.set(responses.get() + u32::from(is_from_3(envelope)));
        !is_from_3(envelope)
    });
    let last = members[0].node.status().last_index;
    assert_eq!((members[2].node.status().commit, responses.get()), (last, 1));
    members[0].node.tick();
    deliver(&mut members, |_| true);
    assert!(members[0].node.progress().iter().all(|it| it.matched == last));
}

#[test]
fn absent_follower_gets_entries_from_disk_or_a_snapshot_if_that_fails() {
    for is_readable in [true, false] {
        let mut members = three_members();
        let large = Bytes::from(vec![b'x'; 1 << 20]);
        time_out_member_3(&mut members);
        for _ in 0..2 * (Limits::DEFAULT.log_bytes >> 20) {
            members[0].propose(large.clone());
            deliver_by(&mut members, without_3, step_without_copy);
        }
        assert!(members[0].node.status().log_bytes <= Limits::DEFAULT.log_bytes);
        let term = members[0].node.status().term;

        for _ in 0..5 {
            members[0].node.tick();
            deliver_by(&mut members, |_| true, step_without_copy);
            for read in members[0].node.take_log_reads() {
                let entry = |index| consensus::Entry {
                    kind: consensus::EntryKind::Normal,
                    term,
                    index: Index(index),
                    data: large.clone(),
                };
                let indexes = (read.after.0 + 1..=read.committed.0).take(if is_readable { 4 } else { 0 });
                members[0]
                    .node
                    .send_stored(read, &indexes.map(entry).collect::<Vec<_>>());
            }
        }
        assert_eq!(members[2].node.status().applied, members[0].node.status().applied);
        assert_eq!(members[2].snapshot.is_none(), is_readable);
    }
}
