//! Reads the data of this host: its member, its backups, the log archive and the bucket.

use std::path::PathBuf;

use super::rebuild::Rebuild;
use crate::backup::catalog::ahead::{self, Ahead, Records, terms};
use crate::backup::reading::replay::{BackupSelection, Recovery};
use crate::backup::{BackupMeta, RemoteBackups, is_lack_of_space};
use crate::clock;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{Spec, StoragePrefix};
use crate::host::is_data_disk_unmounted;
use crate::host::records::state_file;
use crate::recovery::data::reader::{HostReader, require_space_to_read};
use crate::recovery::data::{SelectedSnapshot, space_for_restore};
use crate::survey::{Reading, Source, Survey, UnreadKind, search};

/// A survey of this host, with a snapshot of its newest source. Only one may exist at a time, because all use the same
/// scratch directory.
pub(crate) struct HostData {
    pub(crate) survey: Survey,
    pub(crate) snapshot: Result<SelectedSnapshot, CommandError>,
    /// The configuration, without a bucket that fails.
    pub(super) reachable: Spec,
}

impl Rebuild<'_> {
    /// The configuration, without its bucket if that fails. The survey then says why.
    pub(crate) fn without_failing_bucket(&self) -> (Spec, Survey) {
        let (mut spec, mut survey) = (self.spec.clone(), Survey::default());
        if let Some(remote) = &spec.backup.remote
            && let Err(error) =
                RemoteBackups::open(remote, self.output.bar("compare")).and_then(|remote| remote.clusters())
        {
            survey.add_failure("the bucket", &error.into());
            spec.backup.remote = None;
        }
        (spec, survey)
    }

    /// `cluster` is the one that the operator has named.
    pub(crate) fn read(&self, reading: Reading, cluster: Option<StoragePrefix>) -> Result<HostData, CommandError> {
        self.read_in(None, reading, cluster)
    }

    /// `scratch` replaces the host's scratch directory, if that is in use.
    pub(super) fn read_in(
        &self,
        scratch: Option<PathBuf>,
        reading: Reading,
        cluster: Option<StoragePrefix>,
    ) -> Result<HostData, CommandError> {
        let is_member_only = matches!(reading, Reading::Position | Reading::Member);
        let (reachable, mut survey) = if is_member_only {
            let mut local = self.spec.clone();
            local.backup.remote = None;
            (local, Survey::default())
        } else {
            self.without_failing_bucket()
        };
        match self.ancestor() {
            Ok(ancestor) => survey.ancestor = ancestor,
            Err(error) => survey.ancestor_error = Some(error.to_string()),
        }
        let recovery = self.open(&reachable)?;
        let selection = BackupSelection {
            cluster,
            ..BackupSelection::default()
        };

        let scratch = scratch.unwrap_or_else(|| recovery.scratch());
        let mut reader = match HostReader::new(scratch, &recovery, &self.member, selection, self.deadline) {
            Ok(reader) => reader,
            // Even the scratch directory does not fit. The operator needs to know the whole amount.
            Err(error) if is_lack_of_space(&error.to_string()) => {
                let needed = require_space_to_read(self.member.dirs(), self.backup_dir());
                let needed = needed.err().filter(|needed| is_lack_of_space(&needed.to_string()));
                return Err(needed.unwrap_or(error).into());
            }
            Err(error) => return Err(error.into()),
        };
        reader.add_member(&self.own.name, reading, &mut survey);
        if reading == Reading::Everything {
            reader.add_database_without_log(&mut survey);
            if let Err(error) = reader.add_stored(&mut survey) {
                survey.add_failure("the list of backups", &error);
            }
            reader.add_log_of_damaged_member(&mut survey);
        }
        if !is_member_only {
            let stored = survey.sources.last().map(|source| source.origin);
            survey.ahead = self.find_ahead(&recovery, stored, reader.other_history.as_ref());
        }

        // The error of a reader without a snapshot lists all backups and archives, which takes time.
        let snapshot = if reading == Reading::Position {
            Err(CommandError::failed("only the member's position was read"))
        } else {
            reader.into_snapshot()
        };
        let available = self.space_for_restore();
        for source in &mut survey.sources {
            source.available = available;
        }

        // A member that has started empty leaves an empty backup, which is not the data that an operator wants back.
        if let Ok(snapshot) = &snapshot
            && snapshot.base.is_some()
            && cluster.is_none()
            && let Err(error) = snapshot.require_keys(&recovery)
        {
            survey.add_failure("the newest backup", &error);
        }
        Ok(HostData {
            survey,
            snapshot,
            reachable: reachable.clone(),
        })
    }

    /// `None` if the data disk cannot be measured.
    pub(super) fn space_for_restore(&self) -> Option<u64> {
        if self.member.has_service() && is_data_disk_unmounted(self.spec) {
            return None;
        }
        space_for_restore(self.member.data_dir()).ok()
    }

    /// A member is read from a copy in the backup directory, which a plan does not create.
    pub(super) fn survey_without_backup_dir(&self) -> Survey {
        if !state_file::may_exist(&self.member.data_dir().join("member")) {
            return Survey::default();
        }
        let why = format!("{} does not exist yet", self.backup_dir().display());
        Survey::unread_member(UnreadKind::Member, why)
    }

    /// The undecided finding of the member's incarnation. A host without a member uses that of `stored`.
    fn find_ahead(
        &self,
        recovery: &Recovery<'_>,
        stored: Option<StoragePrefix>,
        other_history: Option<&BackupMeta>,
    ) -> Option<Ahead> {
        // What a clone lacks is its original's.
        if recovery.host.is_clone() {
            return None;
        }
        let incarnation = recovery
            .host
            .incarnation
            .or(stored.and_then(|stored| stored.incarnation))?;
        let mut records = Records::read(self.backup_dir(), incarnation);

        // After a failure, the records still have what is known.
        let _ = records.fetch(recovery.repository.settings);
        let Recovery { host, repository, .. } = recovery;
        if let Some(Ok(listed)) = host.running.map(|id| repository.incarnation(id)) {
            let _ = ahead::check_listings(self.spec, host, repository, &listed, &mut records);
        }
        if let Some(origin) = stored.filter(|stored| recovery.host.is_member_of(*stored))
            && self.member.status().is_none_or(|status| status.leader_id.is_none())
        {
            let terms = terms::read(self.member.data_dir());
            let _ = ahead::check_write_times(&recovery.repository, origin, &terms, &mut records);
        }
        if let Some(meta) = other_history
            && !records.is_decided(meta.unix_seconds())
            && records.undecided().is_none()
        {
            let _ = records.add(Ahead::of_backup(meta, meta.storage_prefix(), clock::unix_seconds()));
        }
        match recovery.host.running.or(stored) {
            Some(serving) => records.finding(serving),
            None => records.undecided().cloned(),
        }
    }

    /// Builds a snapshot with the stored writes that the incarnation `serving` lacks.
    pub(crate) fn read_ahead(&self, serving: Option<StoragePrefix>) -> Result<(Source, HostData), CommandError> {
        let recovery = self.open(self.spec)?;
        let ahead = self
            .find_ahead(&recovery, serving, None)
            .ok_or_else(|| CommandError::refused("no backup and no log archive is ahead of this member"))?;

        let mut survey = Survey::default();
        let mut reader = HostReader::new(
            recovery.scratch(),
            &recovery,
            &self.member,
            BackupSelection::default(),
            self.deadline,
        )?;
        let history = ahead.history(recovery.repository.incarnation(ahead.origin)?);
        search::search(history, None, &mut reader, &mut survey);

        let Some(source) = survey.sources.pop().filter(|source| ahead.is_reached_by(source)) else {
            let mut lines = vec![format!("{ahead}, but they cannot be read")];
            lines.extend(
                survey
                    .unread
                    .iter()
                    .map(|unread| format!("{}: {}", unread.description, unread.why)),
            );
            let list = shell_command!["provision", "backup", "list"];
            return Err(
                CommandError::refused(lines.join("\n")).hint(Hint::run("to see what a restore can reach", list))
            );
        };
        let found = HostData {
            survey,
            snapshot: reader.into_snapshot(),
            reachable: self.spec.clone(),
        };
        let available = self.space_for_restore();
        Ok((Source { available, ..source }, found))
    }
}
