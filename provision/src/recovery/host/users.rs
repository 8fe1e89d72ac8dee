//! A restore takes the keys back in time, and never the users. This finds the newest users, roles and passwords that this
//! host can read, including those made by hand.

use std::path::PathBuf;

use provision_base::text::list_words;
use serde::{Deserialize, Serialize};

use super::access::refusal;
use super::rebuild::Rebuild;
use crate::backup::reading::replay::{BackupSelection, Recovery};
use crate::backup::stored::{began_after, is_same_log};
use crate::backup::{is_lack_of_space, ownership};
use crate::command::guard::Consent;
use crate::command::{CommandError, Hint};
use crate::config::{Spec, StoragePrefix};
use crate::host::records::state_file;
use crate::host::server::server_tool::AuthRecords;
use crate::recovery::data::SelectedSnapshot;
use crate::recovery::data::reader::HostReader;
use crate::recovery::request::REVOCATIONS;
use crate::survey::search::listed_source;
use crate::survey::{Reading, Source, Unread, UnreadKind};

/// The users of a state that is at least as new as the restored data.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct NewestUsers {
    source: Source,
    pub(super) records: AuthRecords,
}

/// The search on one host. In a cluster, each host continues with the result of the previous one.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct UserSearch {
    pub(crate) restored: Source,
    pub(crate) found: Option<NewestUsers>,
    /// Whether the backups and the log archive may reach beyond the restored data.
    pub(crate) includes_stored: bool,
}

impl UserSearch {
    /// A store that was created empty later has a lower revision, so its users do not count. Neither do those of a new
    /// store into which the snapshot of another is imported.
    fn offer(&mut self, source: Source, records: AuthRecords) {
        let is_newest = self.found.as_ref().is_none_or(|found| is_later(&source, &found.source));
        if is_newest && !is_later(&self.restored, &source) {
            self.found = Some(NewestUsers { source, records });
        }
    }

    /// Whether stored data of which only the listing is known may have newer users.
    fn may_be_behind(&self, listed: &Source) -> bool {
        let known = self.found.as_ref().map_or(&self.restored, |found| &found.source);
        if !is_same_log(listed.origin, known.origin) {
            // A store that continues another begins at a higher revision. A file may be from the listed store itself.
            let is_earlier = self.found.is_some() && listed.position.revision < known.position.revision;
            return !is_earlier && !began_after(known.origin, listed.origin);
        }
        let (stored, own) = (listed.position.index, known.position.index);
        stored == 0 || stored > own
    }
}

/// A change of users makes no revision, so within one log the index decides, even if a term is unknown.
fn is_later(source: &Source, other: &Source) -> bool {
    let (own, its) = (source.position, other.position);
    let has_indexes = is_same_log(source.origin, other.origin) && own.index > 0 && its.index > 0;
    if has_indexes && (own.term == 0 || its.term == 0) {
        own.index > its.index
    } else {
        source.is_ahead_of(other)
    }
}

impl Rebuild<'_> {
    /// The member has stopped. `reachable` lacks a bucket that fails. `scratch` replaces the host's scratch directory, if
    /// that is in use.
    ///
    /// # Errors
    /// When newer users may exist in data that is intact, but cannot be read now.
    pub(crate) fn newest_users(
        &self,
        search: UserSearch,
        reachable: &Spec,
        scratch: Option<PathBuf>,
    ) -> Result<Option<NewestUsers>, CommandError> {
        self.search_users(search, reachable, scratch)
            .map_err(|error| refusal(&error))
    }

    fn search_users(
        &self,
        mut search: UserSearch,
        reachable: &Spec,
        scratch: Option<PathBuf>,
    ) -> Result<Option<NewestUsers>, CommandError> {
        let recovery = self.open(reachable)?;
        let scratch = scratch.unwrap_or_else(|| recovery.scratch());

        // 1. The member.
        let mut is_damaged = false;
        if state_file::may_exist(&self.member.data_dir().join("member")) {
            let selection = BackupSelection::default();
            match HostReader::new(scratch.clone(), &recovery, &self.member, selection, self.deadline)?.read_users()? {
                Some((source, records)) => search.offer(source, records),
                None => is_damaged = true,
            }
        }
        let needs_repair = is_damaged && search.found.is_none();
        if !needs_repair && !search.includes_stored {
            return Ok(search.found);
        }

        // 2. The data that a recovery would take. Building it can take minutes, so the listing is compared first.
        let listed = end_of_store(&recovery, search.restored.origin)?;
        if !needs_repair && !listed.as_ref().is_some_and(|listed| search.may_be_behind(listed)) {
            return Ok(search.found);
        }
        let data = self.read_in(Some(scratch), Reading::Everything, listed.map(|listed| listed.origin))?;
        let is_temporary = |unread: &&Unread| unread.kind == UnreadKind::Member || is_lack_of_space(&unread.why);
        if let Some(Unread { description, why, .. }) = data.survey.unread.iter().find(is_temporary) {
            return Err(CommandError::failed(format!("{description} cannot be read: {why}")));
        }

        // The survey before the question has named the sources that are damaged.
        if let Ok(newest) = &data.snapshot {
            let source = Source {
                description: newest.description.clone(),
                ..Source::member(newest.origin.unwrap_or(search.restored.origin), newest.position)
            };
            search.offer(source, self.tool.users(&newest.snapshot, self.deadline.remaining())?);
        }
        Ok(search.found)
    }

    /// What the restore of `selected` does about its users, in words. `None` if it has the `newest` ones already.
    ///
    /// # Errors
    /// When several hosts restore, which must all begin with the same data.
    pub(super) fn compare_users(
        &self,
        selected: &SelectedSnapshot,
        newest: &NewestUsers,
    ) -> Result<Option<String>, CommandError> {
        let stored = self.tool.users(&selected.snapshot, self.deadline.remaining())?;
        if stored.gives_same_access_as(&newest.records) {
            return Ok(None);
        }
        if !self.is_alone() {
            let cause =
                "the users have changed since, and all members in --initial-cluster must begin with the same data";
            let instead = "restore on one host without --initial-cluster, and run provision recover on the others";
            return Err(refusal(&CommandError::failed(cause).hint(Hint::text(instead))));
        }

        let kept = format!(
            "kept the newest users, roles and passwords, from {}",
            newest.source.description
        );
        let is_gone = |name: &&String| !newest.records.users.contains_key(*name);
        let gone = Vec::from_iter(stored.users.keys().filter(is_gone));
        if gone.is_empty() {
            return Ok(Some(kept));
        }
        let consent = Consent::Discard(REVOCATIONS.to_owned());
        Ok(Some(format!(
            "{kept}. Only a restore with {consent} brings back {}",
            list_words(&gone)
        )))
    }
}

/// The listing of the newest stored data that continues `origin`. The origin of a file is unknown, so it gets this host's.
fn end_of_store(recovery: &Recovery<'_>, origin: StoragePrefix) -> Result<Option<Source>, CommandError> {
    let all = recovery.repository.incarnations()?;
    let own = match all.iter().find(|store| is_same_log(store.id, origin)) {
        Some(own) => own,
        None => match ownership::candidates(&recovery.host.possible_stores(&all), recovery.name)[..] {
            [only] => all.iter().find(|store| store.id == only.id).expect("it is one of them"),
            _ => return Ok(None),
        },
    };
    let last = ownership::successor(&all, own.name().unwrap_or(recovery.name), own).unwrap_or(own);
    Ok(last.furthest_plan().as_ref().map(listed_source))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ClusterId;
    use crate::survey::Position;

    /// A cluster, a term, an index and a revision.
    type State = (u64, u64, u64, u64);

    fn source((cluster, term, index, revision): State) -> Source {
        let origin = StoragePrefix {
            cluster: ClusterId(cluster),
            incarnation: Some(cluster << 32),
        };
        Source::member(origin, Position::committed(term, index, revision))
    }

    /// The order of the hosts must not matter.
    #[track_caller]
    fn check(restored: State, states: &[State], expected: Option<State>) {
        let records = r#"{ "is_enabled": true, "revision": 1, "users": {}, "roles": {} }"#;
        for states in [states.to_vec(), states.iter().rev().copied().collect()] {
            let mut search = UserSearch {
                restored: source(restored),
                found: None,
                includes_stored: true,
            };
            for state in states {
                search.offer(source(state), serde_json::from_str(records).expect("valid"));
            }
            assert_eq!(search.found.map(|found| found.source), expected.map(source));
        }
    }

    #[test]
    fn users_come_from_the_newest_state_that_is_not_behind_the_restored_one() {
        // The deletion of a user makes no revision.
        check((1, 0, 10, 5), &[(1, 2, 11, 5), (1, 2, 12, 5)], Some((1, 2, 12, 5)));
        // A file has only a revision.
        check((1, 0, 0, 5), &[(1, 2, 11, 5)], Some((1, 2, 11, 5)));
        // A deposed leader has entries that were never committed.
        check((1, 0, 10, 5), &[(1, 2, 20, 9), (1, 3, 15, 6)], Some((1, 3, 15, 6)));
        // An earlier restore has made the cluster 2.
        check(
            (1, 0, 10, 5),
            &[(1, 2, 20, 9), (2, 2, 4, 1 << 40)],
            Some((2, 2, 4, 1 << 40)),
        );
        // A disk was reverted, or the store was created empty.
        check((1, 0, 10, 5), &[(1, 2, 8, 5), (2, 2, 30, 1)], None);
    }
}
