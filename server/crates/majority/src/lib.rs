//! Decides whose data is right. The scrub, etcd's corruption checks, backups and the repair all call [`judge`].
//!
//! A member is right if a majority of the voters has its hash. A member that has received a snapshot is a copy of the
//! sender, with any damage that the sender had. Its vote counts, but it proves nothing about that sender. So a majority
//! that consists of one member and its copies neither confirms that member nor outvotes another: the hashes are the
//! same whether the sender was damaged before the snapshot, or the other member after it.

#[cfg(test)]
mod tests;

/// One member's hash of the data that is being compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Vote<H> {
    /// The member's ID.
    pub member: u64,
    /// A learner is judged, but its hash does not count.
    pub is_voter: bool,
    /// `None` if the member's data is damaged in a way that needs no comparison.
    pub hash: Option<H>,
    /// The sender of a snapshot that no comparison has confirmed yet; 0 if the sender is unknown.
    pub copy_of: Option<u64>,
}

/// What the votes say about one member's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// All voters have or had the same data, or a majority with two independent members has.
    Confirmed,
    /// No hash differs, but there are too few independent ones.
    Unconfirmed,
    /// A majority has the same data, but only as copies of one member, and another voter differs.
    Contested,
    /// Some member is damaged, and no majority says which.
    Disputed,
    /// A majority has other data, and can continue without this member.
    Outvoted,
}

/// Judges the member that cast `own`. `others` may be any of the other members; `voters` is the number of all voters,
/// including those without a vote.
pub fn judge<H: Copy + Eq>(own: &Vote<H>, others: &[Vote<H>], voters: usize) -> Verdict {
    let all = || others.iter().filter(|it| it.member != own.member).chain([own]);
    let counted = || all().filter(|it| it.is_voter && it.hash.is_some());
    let with_hash = |hash: Option<H>| counted().filter(move |it| it.hash == hash);
    // The member from whose disk the data comes, if that is known.
    let origin = |vote: &Vote<H>| match vote.copy_of {
        None => Some(vote.member),
        Some(sender) => all()
            .find(|it| it.member == sender && it.copy_of.is_none())
            .map(|it| it.member),
    };
    let is_independent = |hash: Option<H>| {
        let mut origins = with_hash(hash).filter_map(origin);
        origins.next().is_some_and(|first| origins.any(|other| other != first))
    };
    let majority = counted()
        .map(|it| it.hash)
        .find(|hash| with_hash(*hash).count() > voters / 2);
    let is_unanimous = own.hash.is_some() && counted().all(|it| it.hash == own.hash);
    match majority {
        Some(hash) if hash == own.hash => {
            // If the only absent voter sent all these copies, it had the same data too.
            let is_absent = |sender: u64| sender != 0 && all().all(|it| it.member != sender);
            let mut senders = with_hash(hash).filter_map(|it| it.copy_of).peekable();
            let has_absent_sender = is_unanimous && senders.peek().is_some() && senders.all(is_absent);
            if is_independent(hash) || with_hash(hash).count() + usize::from(has_absent_sender) >= voters {
                Verdict::Confirmed
            } else if is_unanimous {
                Verdict::Unconfirmed
            } else {
                Verdict::Contested
            }
        }
        Some(hash) if is_independent(hash) || own.hash.is_none() && with_hash(hash).count() >= 2 => Verdict::Outvoted,
        _ if is_unanimous => Verdict::Unconfirmed,
        _ => Verdict::Disputed,
    }
}
