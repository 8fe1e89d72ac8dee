//! Reads the data of this host: its member, its backups, the log archive and the bucket.

use super::rebuild::Rebuild;
use crate::backup::RemoteBackups;
use crate::backup::ahead::{self, Ahead, Records};
use crate::backup::newest::reader::HostReader;
use crate::backup::newest::{Reading, SelectedSnapshot, Source, Survey, UnreadKind, search, terms};
use crate::backup::point_in_time::{BackupSelection, Recovery};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{Spec, StoragePrefix};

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
    pub(super) fn without_failing_bucket(&self) -> (Spec, Survey) {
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
        let (reachable, mut survey) = if reading == Reading::Member {
            let mut local = self.spec.clone();
            local.backup.remote = None;
            (local, Survey::default())
        } else {
            self.without_failing_bucket()
        };
        survey.ancestor = self.ancestor();
        let recovery = self.open(&reachable)?;
        let selection = BackupSelection {
            cluster,
            ..BackupSelection::default()
        };

        let mut reader = HostReader::new(&recovery, &self.member, selection, self.deadline)?;
        reader.add_member(&self.own.name, &mut survey);
        if reading == Reading::Everything {
            if let Err(error) = reader.add_stored(&mut survey) {
                survey.add_failure("the list of backups", &error);
            }
            reader.add_log_of_damaged_member(&mut survey);
        }
        if reading != Reading::Member {
            survey.ahead = self.find_ahead(&recovery, survey.sources.last().map(|source| source.origin));
        }

        // A member that has started empty leaves an empty backup, which is not the data that an operator wants back.
        let snapshot = reader.into_snapshot();
        if let Ok(snapshot) = &snapshot
            && snapshot.base.is_some()
            && cluster.is_none()
            && let Err(error) = snapshot.require_keys(&recovery, self.deadline)
        {
            survey.add_failure("the newest backup", &error);
        }
        Ok(HostData {
            survey,
            snapshot,
            reachable: reachable.clone(),
        })
    }

    /// A member is read from a copy in the backup directory, which a plan does not create.
    pub(super) fn survey_without_backup_dir(&self) -> Survey {
        if !self.member.data_dir().join("member").exists() {
            return Survey::default();
        }
        let why = format!("{} does not exist yet", self.backup_dir().display());
        Survey::unread_member(UnreadKind::Member, why)
    }

    /// The undecided finding of the member's incarnation. A host without a member uses that of `stored`.
    fn find_ahead(&self, recovery: &Recovery<'_>, stored: Option<StoragePrefix>) -> Option<Ahead> {
        let incarnation = recovery
            .host
            .incarnation
            .or(stored.and_then(|stored| stored.incarnation))?;
        let mut records = Records::read(self.backup_dir(), incarnation);

        // After a failure, the records still have what is known.
        let _ = records.fetch(recovery.repository.settings);
        if recovery.host.running.is_some() {
            let _ = ahead::check_listings(self.spec, &recovery.repository, &mut records);
        }
        if let Some(origin) = stored.filter(|stored| recovery.host.is_member_of(*stored))
            && self.member.status().is_none_or(|status| status.leader_id.is_none())
        {
            let terms = terms::read(self.member.data_dir());
            let _ = ahead::check_write_times(&recovery.repository, origin, &terms, &mut records);
        }
        records.undecided().cloned()
    }

    /// Builds a snapshot with the stored writes that the incarnation `serving` lacks.
    pub(crate) fn read_ahead(&self, serving: Option<StoragePrefix>) -> Result<(Source, HostData), CommandError> {
        let recovery = self.open(self.spec)?;
        let ahead = self
            .find_ahead(&recovery, serving)
            .ok_or_else(|| CommandError::refused("no backup and no log archive is ahead of this member"))?;

        let mut survey = Survey::default();
        let mut reader = HostReader::new(&recovery, &self.member, BackupSelection::default(), self.deadline)?;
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
        Ok((source, found))
    }
}
