//! Replication makes progress when followers are slow, and a member that cannot take part says so.

use consensus::{Envelope, EnvelopeError, EnvelopeKind, Limits, NodeId, ReadContext, Role};

use crate::member::Member;
use crate::multi_node::{compact_past_member_3, deliver, read_index_request, step, three_members, tick_all, without_3};

fn run_ticks(members: &mut [Member; 3], ticks: usize, passes: impl Fn(&Envelope) -> bool) {
    for _ in 0..ticks {
        tick_all(members);
        deliver(members, &passes);
    }
}

fn assert_no_snapshot(envelope: &Envelope) -> bool {
    assert_ne!(envelope.kind(), EnvelopeKind::Snapshot);
    true
}

/// The network of a first member whose large packets are lost.
fn without_entries_of_1(envelope: &Envelope) -> bool {
    envelope.from() != NodeId(1) || !envelope.is_append()
}

#[test]
fn follower_with_stalled_disk_gets_each_entry_at_once_beyond_the_window() {
    let mut members = three_members();
    members[2].is_disk_stalled = true;
    for _ in 0..5 {
        for _ in 0..Limits::DEFAULT.appends_in_flight / 2 {
            members[0].propose("a");
            deliver(&mut members, assert_no_snapshot);
            assert_eq!(members[2].applied.len(), members[0].applied.len());
        }
        run_ticks(&mut members, 1, assert_no_snapshot);
    }
}

#[test]
fn new_leader_sends_no_snapshot_to_a_follower_that_has_the_entries_in_memory() {
    let mut members = three_members();
    members[2].is_disk_stalled = true;
    for _ in 0..20 {
        members[0].propose("a");
        deliver(&mut members, assert_no_snapshot);
    }
    let applied = members[1].node.status().applied;
    assert_eq!(members[1].node.compact_log(applied), applied);
    members[0].node.transfer_leader(NodeId(2));
    run_ticks(&mut members, 2, assert_no_snapshot);
    for is_loss_reported in [false, true] {
        members[1].propose("lost");
        deliver(&mut members, without_3);
        if is_loss_reported {
            members[1].node.report_unreachable(NodeId(3));
        }
        members[1].propose("next");
        run_ticks(&mut members, 3, assert_no_snapshot);
        assert_eq!(members[2].applied, members[1].applied);
    }
}

/// The follower would ignore entries that begin below its commit index, and reject the append after them. That rejection
/// would start the same read again.
#[test]
fn rejection_starts_no_read_of_entries_that_a_follower_has_in_memory() {
    let mut members = three_members();
    members[2].is_disk_stalled = true;
    for _ in 0..2 * (Limits::DEFAULT.log_bytes >> 20) {
        members[0].propose(vec![b'x'; 1 << 20]);
        deliver(&mut members, assert_no_snapshot);
    }
    // The new leader has had no acknowledgement from member 3, and has the first entries only on disk.
    members[0].node.transfer_leader(NodeId(2));
    run_ticks(&mut members, 2, assert_no_snapshot);
    members[1].propose("lost");
    deliver(&mut members, without_3);
    members[1].propose("rejected");
    deliver(&mut members, assert_no_snapshot);
    assert_eq!(members[1].node.take_log_reads(), []);
    run_ticks(&mut members, 1, assert_no_snapshot);
    assert_eq!(members[2].node.status().applied, members[1].node.status().applied);
}

#[test]
fn entries_are_kept_for_a_follower_that_is_silent_during_and_after_its_snapshot() {
    let mut members = three_members();
    members[0].propose("a");
    deliver(&mut members, without_3);
    let mark = compact_past_member_3(&mut members);
    run_ticks(&mut members, 5, |it| it.kind() != EnvelopeKind::Snapshot);
    let compact_after = |members: &mut [Member; 3], ticks| {
        members[0].propose("b");
        run_ticks(members, ticks, without_3);
        let applied = members[0].node.status().applied;
        members[0].node.compact_log(applied)
    };
    assert_eq!(compact_after(&mut members, 1000), mark.index);
    members[0].node.report_snapshot(NodeId(3), true);
    assert_eq!(compact_after(&mut members, 100), mark.index);
    assert!(compact_after(&mut members, 1000) > mark.index);
}

#[test]
fn leader_whose_entries_reach_no_quorum_steps_down() {
    let mut members = three_members();
    members[0].propose("large");
    run_ticks(&mut members, 55, without_entries_of_1);
    let status = members[0].node.status();
    assert_eq!((status.role, status.is_replication_stalled), (Role::Follower, true));
    run_ticks(&mut members, 60, without_entries_of_1);
    members[1].propose("small");
    run_ticks(&mut members, 1, without_entries_of_1);
    assert_eq!(members[0].applied.last().unwrap().data, "small");
    assert!(!members[0].node.status().is_replication_stalled);
}

#[test]
fn stalled_leader_stays_if_the_others_could_not_elect_one() {
    let mut members = three_members();
    members[0].propose("large");
    run_ticks(&mut members, 200, |it| without_3(it) && without_entries_of_1(it));
    let status = members[0].node.status();
    assert_eq!((status.role, status.is_replication_stalled), (Role::Leader, true));
    run_ticks(&mut members, 2, without_3);
    assert!(!members[0].node.status().is_replication_stalled);
}

#[test]
fn entries_that_wait_for_the_disks_of_followers_neither_commit_nor_depose_the_leader() {
    let mut members = three_members();
    let before = members[0].node.status();
    members[1].is_disk_stalled = true;
    members[2].is_disk_stalled = true;
    members[0].propose("a");
    run_ticks(&mut members, 200, |_| true);
    let after = members[0].node.status();
    assert_eq!((after.role, after.commit), (Role::Leader, before.commit));
    assert!(!after.is_replication_stalled);
}

#[test]
fn member_with_an_older_log_learns_that_from_a_heartbeat() {
    let mut members = three_members();
    let older = members[2].disk.clone();
    members[0].propose("a");
    deliver(&mut members, |_| true);
    members[2] = Member::start(3, 5, older);
    members[0].node.tick();
    members[0].run_until_idle();
    let heartbeat = members[0].outbox.drain(..).find(|it| it.to() == NodeId(3));
    let error = members[2].node.step(heartbeat.unwrap()).unwrap_err();
    assert!(matches!(error, EnvelopeError::LogLost { .. }), "{error}");
}

#[test]
fn read_request_that_returns_to_its_sender_is_ignored() {
    let mut members = three_members();
    let request = Envelope::decode(read_index_request(1, 1, ReadContext(9))).unwrap();
    step(&mut members, &request);
    assert_eq!(members[0].node.next_work(), None);
}
