//! Finds out whether the cluster has lost the end of a chain that the member's log does not continue.

use super::session::{ArchiveSession, MESSAGE_TIMEOUT, NO_INCARNATION};
use crate::backup::catalog::ahead::{self, Ahead, terms};
use crate::backup::catalog::clone_check;
use crate::backup::making::source;
use crate::backup::stored::BackupError;
use crate::backup::stored::archive::{EntryChecksum, Segment, SegmentChain};
use crate::client::member_addresses;

impl ArchiveSession<'_, '_> {
    fn last_change(&self, head: Segment) -> Result<Option<Segment>, BackupError> {
        let chains = SegmentChain::all(&self.storage.list()?);
        let chain = chains.iter().find(|chain| chain.head() == head);
        Ok(chain.map(|chain| self.storage.last_change(chain)))
    }

    /// A snapshot replaces the member's log, also if that was ahead. The other members then have another entry at the same
    /// index. Once they have discarded it, their revision at the time of this member's last write still is too low.
    fn is_denied_by_others(&mut self, head: Segment) -> Result<bool, BackupError> {
        let spec = &self.archiver.configuration.spec;
        let (own, change) = (self.member.status()?.member_id, self.last_change(head)?);
        let members = self.member.members()?;
        let written = terms::read(spec.data_dir.as_path());
        let last_write = written
            .iter()
            .rfind(|term| term.from <= head.end().0)
            .map(|term| term.last);

        let denies = |address| {
            let mut other = source::connect(&address)?;
            self.check_incarnation(other.position()?.incarnation.unwrap_or(NO_INCARNATION))?;
            if let Some(change) = change
                && !clone_check::has_entry(&mut other, change)?
            {
                return Ok(true);
            }
            let Some(last) = last_write else { return Ok(false) };
            Ok::<_, BackupError>(
                other
                    .revision_at(last.time + 1)?
                    .is_some_and(|revision| revision < last.revision),
            )
        };

        // A member that is down or runs etcd has no evidence.
        let others = members.into_iter().filter(|other| other.id != own);
        Ok(others
            .flat_map(|other| member_addresses(spec, &other))
            .any(|address| denies(address).unwrap_or(false)))
    }

    /// Whether the member has the last entry that changes the store in the chain up to `head`.
    fn has_last_change(&mut self, head: Segment) -> Result<bool, BackupError> {
        let Some(change) = self.last_change(head)? else {
            return Ok(false);
        };
        let log = self
            .member
            .log(change.last.0, EntryChecksum::encode(change.entry_checksum));
        Ok(change.entry_checksum.is_some() && log.and_then(|mut log| log.next(MESSAGE_TIMEOUT)).is_ok())
    }

    /// Records that the chain up to `head` has entries that the cluster has lost, unless the member has only discarded
    /// them. This must precede the next chain, because no later run compares this one with the log.
    pub(super) fn record_if_ahead(&mut self, head: Segment, is_contradicted: bool) -> Result<(), BackupError> {
        // After this read, a lagging follower has all committed entries.
        self.member.check_linearizable_read()?;
        let position = self.member.position()?;
        self.check_incarnation(position.incarnation.unwrap_or(NO_INCARNATION))?;
        let is_lost = if is_contradicted || position.applied_index < head.last.0 {
            !self.has_last_change(head)?
        } else {
            self.is_denied_by_others(head)?
        };
        if !is_lost {
            return Ok(());
        }

        // What a clone has archived is not lost.
        let own = self.repository()?.incarnation(position.storage_prefix())?;
        if !own.of_copies.is_empty() && own.chains.iter().all(|chain| chain.head() != head) {
            return Ok(());
        }

        let mut records = self.archiver.records(&position);
        records.add(Ahead::of_archive(
            self.storage,
            head,
            position.storage_prefix(),
            position.now,
        ))?;
        ahead::exchange(&mut records, &self.archiver.configuration.spec.backup, &self.host())?;
        if let Some(ahead) = records.undecided() {
            self.archiver.warn(&format!("{ahead}. Next: provision recover"));
        }
        Ok(())
    }
}
