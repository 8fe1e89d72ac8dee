//! Invariants that are checked after every step.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use consensus::Role;
use member::DataPart;
use mvcc::View;

use crate::member::Member;
use crate::model::Model;
use crate::scenario::Micros;

#[derive(Default)]
pub(crate) struct Checks {
    /// The leader of each term.
    pub(crate) leaders: BTreeMap<u64, u64>,
    /// The first digest seen at each index, with the member that had it.
    digests: BTreeMap<u64, (u64, String)>,
    /// The term, commit index and revision of each member instance, which never decrease.
    seen: BTreeMap<(u64, u64), [u64; 3]>,
    /// Parts that members have scrubbed, by their applied index, each with its hash.
    scrubbed: BTreeMap<u64, Vec<(DataPart, u64)>>,
    /// A hash of all checked states.
    pub(crate) fingerprint: u64,
}

impl Checks {
    /// Checks a member after each of its steps. Returns the term whose leader it has just become.
    pub(crate) fn check_member(&mut self, member: &Member, model: &Model, now: Micros) -> Result<Option<u64>, String> {
        let id = member.instance.id;
        let status = member.raft.status();
        let (term, commit) = (status.term.0, status.commit.0);
        let mut new_leader_of = None;
        if status.role == Role::Leader {
            let leader = *self.leaders.entry(term).or_insert_with(|| {
                new_leader_of = Some(term);
                id
            });
            if leader != id {
                return Err(format!("both {leader} and {id} lead term {term}"));
            }
        }
        if status.durable > status.persisted {
            return Err(format!(
                "member {id} lets its database commit {}, but only {} is synced",
                status.durable, status.persisted
            ));
        }
        let applier = &member.applier;
        let (index, revision) = (applier.published_index, applier.view.revision().0);
        let expected = model.revision_at(index);
        if expected != Some(revision) {
            return Err(format!(
                "member {id} has revision {revision} at entry {index}, the model {expected:?}"
            ));
        }
        let current = [term, commit, revision as u64];
        let seen = self.seen.entry((id, member.instance.generation)).or_default();
        if current.iter().zip(&*seen).any(|(now, before)| now < before) {
            return Err(format!("member {id} went back from {seen:?} to {current:?}"));
        }
        *seen = current;
        let mixed = id << 56 ^ term << 40 ^ commit << 20 ^ index ^ now;
        self.fingerprint = (self.fingerprint ^ mixed)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(23);
        Ok(new_leader_of)
    }

    /// No scrub finds damage, and a member has the same hashes as members had earlier, whatever it has compacted since.
    pub(crate) fn scrub(&mut self, id: u64, index: u64, view: &View) -> Result<(), String> {
        let checksums = view.verify_all_checksums().map_err(|error| error.to_string())?;
        if let Some(problem) = checksums.problem() {
            return Err(format!("member {id}: {problem}"));
        }

        let hash = |part: DataPart| part.hash(view, index).map_err(|error| format!("member {id}: {error}"));
        for (part, expected) in self.scrubbed.range(..=index).rev().take(2).flat_map(|(_, parts)| parts) {
            if hash(*part)?.is_some_and(|found| found != *expected) {
                return Err(format!("member {id} differs at entry {index} in {part:?}"));
            }
        }
        if let Entry::Vacant(entry) = self.scrubbed.entry(index) {
            let last = view.revision().0;
            let records = [view.history_floor().0, last].map(|floor| DataPart::Records { first: 1, last, floor });
            let hashes = entry.insert(Vec::new());
            for part in records.into_iter().chain(DataPart::compactions(view).pop()) {
                hashes.push((part, hash(part)?.expect("the view has the part")));
            }
        }
        Ok(())
    }

    /// [P2] Members that have applied the same entries have the same state.
    pub(crate) fn compare(&mut self, id: u64, index: u64, digest: String) -> Result<(), String> {
        match self.digests.get(&index) {
            Some((first, expected)) if *expected != digest => Err(format!(
                "members {first} and {id} differ at entry {index}: {expected} and {digest}"
            )),
            Some(_) => Ok(()),
            None => {
                self.digests.insert(index, (id, digest));
                Ok(())
            }
        }
    }
}
