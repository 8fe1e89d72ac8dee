//! The messages that reads and commits need, and those that they do without.

use consensus::{Envelope, NodeId, ReadContext, Term};

use crate::member::{Disk, Member};

/// Voters with the ids `1..=count`. The first one leads, and has committed an entry in its term.
fn cluster(count: u64) -> Vec<Member> {
    let ids: Vec<u64> = (1..=count).collect();
    let start = |id: &u64| Member::start(*id, 5, Disk::bootstrapped(&ids));
    let mut members: Vec<Member> = ids.iter().map(start).collect();
    members.iter_mut().for_each(Member::run_until_idle);
    members[0].node.campaign();
    deliver(&mut members, |_| true);
    members
}

/// Delivers all messages for which `passes` is true, until there are none left. Returns them.
fn deliver(members: &mut [Member], passes: impl Fn(&Envelope) -> bool) -> Vec<Envelope> {
    let mut delivered = Vec::new();
    loop {
        members.iter_mut().for_each(Member::run_until_idle);
        let sent: Vec<Envelope> = members
            .iter_mut()
            .flat_map(|it| std::mem::take(&mut it.outbox))
            .filter(&passes)
            .collect();
        if sent.is_empty() {
            return delivered;
        }
        for envelope in sent {
            let receiver = &mut members[envelope.to().0 as usize - 1];
            receiver.node.step(envelope.clone()).expect("a valid message");
            delivered.push(envelope);
        }
    }
}

fn among(ids: &[u64]) -> impl Fn(&Envelope) -> bool {
    |envelope| ids.contains(&envelope.from().0) && ids.contains(&envelope.to().0)
}

#[test]
fn read_on_a_follower_of_three_takes_two_messages() {
    let mut members = cluster(3);
    members[1].read_index(ReadContext(9));
    assert_eq!(deliver(&mut members, |_| true).len(), 2);
    assert_eq!(members[1].reads[0].index, members[0].node.status().commit);
}

#[test]
fn leader_and_one_follower_confirm_a_read_only_if_they_are_a_quorum() {
    for (voters, is_confirmed) in [(2, true), (3, true), (4, false), (5, false)] {
        let mut members = cluster(voters);
        members[1].read_index(ReadContext(9));
        deliver(&mut members, among(&[1, 2]));
        assert_eq!(!members[1].reads.is_empty(), is_confirmed, "{voters} voters");
    }
}

#[test]
fn only_another_voter_in_the_leaders_term_confirms_the_commit_index() {
    let members = cluster(3);
    let (leader, status) = (&members[0].node, members[0].node.status());
    assert_eq!(leader.commit_confirmed_by(NodeId(2), status.term), Some(status.commit));
    for (id, term) in [
        (1, status.term.0),
        (4, status.term.0),
        (2, status.term.0 - 1),
        (2, status.term.0 + 1),
    ] {
        assert_eq!(
            leader.commit_confirmed_by(NodeId(id), Term(term)),
            None,
            "member {id} in term {term}"
        );
    }
    assert_eq!(members[1].node.commit_confirmed_by(NodeId(3), status.term), None);
}

#[test]
fn lost_acknowledgement_is_repeated_after_a_heartbeat() {
    let mut members = cluster(3);
    members[0].propose("a");
    deliver(&mut members, |it| it.from() != NodeId(3));
    members[0].node.broadcast_commit();
    deliver(&mut members, |_| true);
    members[0].node.tick();
    deliver(&mut members, |_| true);
    let last = members[0].node.status().last_index;
    assert!(members[0].node.progress().iter().all(|it| it.matched == last));
}
