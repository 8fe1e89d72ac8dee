use super::Verdict::{Confirmed, Contested, Disputed, Outvoted, Unconfirmed};
use super::*;

/// Each word is the vote of the next member, from 1: a hash or `-` for unreadable data, then `<N` for a copy of member
/// N, or `L` for a learner. The first is judged.
fn check(votes: &str, voters: usize, expected: Verdict) {
    let parse = |(word, member): (&str, u64)| Vote {
        member,
        is_voter: !word.ends_with('L'),
        hash: word[..1].parse::<u8>().ok(),
        copy_of: word.split_once('<').map(|(_, sender)| sender.parse().unwrap()),
    };
    let parsed: Vec<_> = votes.split(' ').zip(1..).map(parse).collect();
    assert_eq!(judge(&parsed[0], &parsed[1..], voters), expected, "{votes} of {voters}");
}

#[test]
fn only_a_majority_of_all_voters_outvotes_a_member() {
    check("7", 1, Confirmed);
    check("-", 1, Disputed);
    check("7 8", 2, Disputed);
    check("- 8", 2, Disputed);
    check("7", 3, Unconfirmed);
    check("7 8", 3, Disputed);
    check("7 8 7", 3, Confirmed);
    check("7 8 9", 3, Disputed);
    check("7 8 8", 3, Outvoted);
    check("- 8 8", 3, Outvoted);
    check("7 8 8", 4, Disputed);
    check("7 7", 5, Unconfirmed);
    check("7 7 8 8 8", 5, Outvoted);
}

#[test]
fn learner_is_judged_but_has_no_vote() {
    check("7L 7", 1, Confirmed);
    check("7L 8", 1, Disputed);
    check("7L 7", 3, Unconfirmed);
    check("7L 7 8 8", 3, Outvoted);
    check("7 8 8L", 3, Disputed);
}

#[test]
fn copy_is_no_evidence_for_its_sender() {
    check("7 7<1", 3, Unconfirmed);
    check("7 7<1 7<1", 3, Confirmed);
    check("7 7<3", 3, Confirmed);
    check("7 7<0", 3, Unconfirmed);
    check("8 8<1 7", 3, Contested);
    check("7 8 8<2", 3, Disputed);
    check("7 8 8<0", 3, Disputed);
    check("- 8 8<2", 3, Outvoted);
    check("8 7 7<1", 3, Outvoted);
    check("8<2 7 7", 3, Outvoted);
    check("7 8 8<2 8", 5, Outvoted);
    check("7 8 8<2 8<3", 5, Disputed);
}

#[derive(Clone, Copy)]
struct ModelMember {
    /// 0 for the right data. Each damage gives a new value.
    data: u64,
    copy_of: Option<u64>,
    is_up: bool,
}

/// Members are damaged, receive snapshots, go down, return and scrub, in random order.
fn run_model(seed: u64, size: usize) -> usize {
    let mut rng = fastrand::Rng::with_seed(seed);
    let healthy = ModelMember {
        data: 0,
        copy_of: None,
        is_up: true,
    };
    let mut members = vec![healthy; size];
    let mut outvoted = 0;
    for step in 1..60 {
        let (index, other) = (rng.usize(..size), rng.usize(..size));
        match rng.u8(..12) {
            0 => members[index].data = step,
            1 | 2 if index != other && members[other].is_up => {
                members[index].data = members[other].data;
                members[index].copy_of = Some(other as u64 + 1);
            }
            3 => members[index].is_up = false,
            4..=6 => members[index].is_up = true,
            _ if members[index].is_up => outvoted += usize::from(scrub(&mut members, index, seed) == Outvoted),
            _ => {}
        }
    }
    outvoted
}

fn scrub(members: &mut [ModelMember], index: usize, seed: u64) -> Verdict {
    let vote = |index: usize| Vote {
        member: index as u64 + 1,
        is_voter: true,
        hash: Some(members[index].data),
        copy_of: members[index].copy_of,
    };
    let votes: Vec<_> = (0..members.len()).filter(|it| members[*it].is_up).map(vote).collect();
    let (own, size) = (vote(index), members.len());
    let verdict = judge(&own, &votes, size);
    let context = format!("seed {seed}: {verdict:?} for {own:?} among {votes:?}");
    let count = |data| votes.iter().filter(|it| it.hash == Some(data)).count();
    let (data, is_healthy) = (members[index].data, members[index].data == 0);

    assert!(!is_healthy || verdict != Outvoted, "a healthy member stops; {context}");
    assert!(
        is_healthy || verdict != Confirmed || members.iter().all(|it| it.data != 0),
        "damage is confirmed; {context}"
    );
    if count(data) > size / 2 {
        assert!(
            matches!(verdict, Confirmed | Unconfirmed | Contested),
            "a majority does not suffice; {context}"
        );
    }
    // A healthy copy has a vote against its damaged sender, and beside two healthy members that are no copies.
    let healthy = || votes.iter().filter(|it| it.hash == Some(0));
    let originals = healthy().filter(|it| it.copy_of.is_none()).count();
    let has_own_copy = own.copy_of.is_none() && healthy().any(|it| it.copy_of == Some(own.member));
    if !is_healthy && count(0) > size / 2 && originals + usize::from(has_own_copy) >= 2 {
        assert_eq!(verdict, Outvoted, "damage remains; {context}");
    }
    if count(0) == size {
        assert_eq!(verdict, Confirmed, "a marker remains; {context}");
    }

    match verdict {
        // If all have the same damage, no comparison can notice it any more.
        Confirmed if !is_healthy => members.iter_mut().for_each(|it| it.data = 0),
        Confirmed => members[index].copy_of = None,
        // The repair gives it the data of the majority.
        Outvoted => {
            let sender = votes
                .iter()
                .find(|it| it.hash.is_some_and(|data| count(data) > size / 2));
            let sender = sender.expect("a majority");
            members[index].data = sender.hash.expect("readable");
            members[index].copy_of = Some(sender.member);
        }
        Unconfirmed | Contested | Disputed => {}
    }
    verdict
}

#[test]
fn healthy_members_stay_and_damaged_ones_stop_in_random_histories() {
    for size in [3, 5] {
        let outvoted: usize = (0..3000).map(|seed| run_model(seed, size)).sum();
        assert!(outvoted > 500, "only {outvoted} members were outvoted");
    }
}
