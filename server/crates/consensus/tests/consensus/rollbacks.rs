//! A member returns to a majority that has used the same term for other entries.

use consensus::{Envelope, EnvelopeError, Limits, Node, NodeId, Options, ReadContext};

use crate::member::{Member, options};
use crate::multi_node::{deliver, three_members};

/// Member 3 has committed `returning`. The others have committed `serving` instead, and then `later` more entries. No
/// member keeps an applied entry in memory.
fn two_histories(returning: &'static str, serving: &'static str, later: usize) -> [Member; 3] {
    let mut first = three_members();
    let mut members = [1, 2, 3].map(|id| restarted(id, &first[id as usize - 1]));
    first = [1, 2, 3].map(|id| restarted(id, &first[id as usize - 1]));
    elect_and_commit(&mut first, returning, |_| true);

    let without_3 = |it: &Envelope| it.to() != NodeId(3);
    elect_and_commit(&mut members, serving, without_3);
    for _ in 0..later {
        members[0].propose("later");
        deliver(&mut members, without_3);
    }
    members[2] = restarted(3, &first[2]);
    assert_eq!(members[2].node.term(), members[0].node.term());
    members
}

/// Runs long enough that the leader keeps no entries for a silent member.
fn elect_and_commit(members: &mut [Member; 3], data: &'static str, passes: impl Fn(&Envelope) -> bool) {
    members[0].node.campaign();
    deliver(members, &passes);
    members[0].propose(data);
    for _ in 0..30 {
        members[0].node.tick();
        deliver(members, &passes);
        members.iter_mut().for_each(Member::read_log);
    }
    assert_eq!(members[0].applied.last().expect("entries").data, data);
}

fn restarted(id: u64, member: &Member) -> Member {
    let options = Options {
        limits: Limits {
            log_bytes: 0,
            ..Limits::DEFAULT
        },
        ..options(id, 5)
    };
    let mut member = Member::start(id, 5, member.disk.clone());
    member.node = Node::new(&options, member.disk.initial()).expect("the log is valid");
    member.run_until_idle();
    member
}

/// Runs the cluster while member 3 keeps requesting reads, and returns the first conflict. Reads from disk take `delay`
/// heartbeats.
fn run(members: &mut [Member; 3], delay: u64) -> Option<EnvelopeError> {
    for heartbeat in 0..20 * delay {
        members[0].node.tick();
        for _ in 0..10 {
            let _ = members[2].node.read_index(ReadContext(heartbeat));
            members.iter_mut().for_each(Member::run_until_idle);
            let sent: Vec<_> = members.iter_mut().flat_map(|it| it.outbox.drain(..)).collect();
            for envelope in sent {
                let stepped = members[envelope.to().0 as usize - 1].node.step(envelope);
                if let Err(conflict @ EnvelopeError::Diverged { .. }) = stepped {
                    return Some(conflict);
                }
            }
        }
        if heartbeat % delay == 0 {
            members.iter_mut().for_each(Member::read_log);
        }
    }
    None
}

#[test]
fn other_entry_is_found_on_disk_before_any_read_is_served() {
    for (later, delay) in [(1, 1), (20, 1), (20, 5)] {
        let mut members = two_histories("first", "second", later);
        let committed = members[2].node.status().commit;
        for member in [&members[0], &members[2]] {
            assert!(member.node.status().first_index > committed);
        }

        let conflict = run(&mut members, delay);
        assert!(
            matches!(conflict, Some(EnvelopeError::Diverged { index, .. }) if index == committed),
            "{conflict:?}"
        );
        members[2].run_until_idle();
        assert_eq!(members[2].reads, []);
        assert_eq!(members[2].node.status().commit, committed);
    }
}

#[test]
fn same_entry_on_disk_lets_the_member_catch_up_and_read() {
    for (later, delay) in [(0, 1), (20, 1), (20, 5)] {
        let mut members = two_histories("same", "same", later);
        assert_eq!(run(&mut members, delay), None);
        let commit = members[0].node.status().commit;
        assert_eq!(members[2].node.status().applied, commit);
        assert_eq!(members[2].reads.last().map(|it| it.index), Some(commit));
        assert!(members[2].snapshot.is_none());
    }
}
