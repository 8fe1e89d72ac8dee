//! Makes this host's member the first of a new cluster, with the data of a snapshot. Every restore and every recovery
//! ends here.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use provision_base::text::pluralize;
use serde_json::json;

use super::ahead::{self, Ahead, Records};
use super::catalog::HostIdentity;
use super::local_member::{LocalMember, OwnUrls, ServiceArguments};
use super::locations::BackupDirArguments;
use super::newest::reader::HostReader;
use super::newest::{Ancestor, Source, Survey, UnreadKind, search};
use super::point_in_time::{BackupSelection, Recovery};
use super::recovery::RestoreOutcome;
use super::revision::{BUMP_MIN, highest_saved_revision, next_revision};
use super::selection::SelectedSnapshot;
use super::{BackupError, NewMember, RemoteBackups, catalog, split_brain_check};
use crate::clock::{self, Deadline};
use crate::command::{CommandError, Failure, Hint, rerun, shell_command};
use crate::config::{ClusterId, MemberId, Spec, StoragePrefix, cluster_id_from_flags};
use crate::host::ServerTool;
use crate::host::arguments::TestPaths;
use crate::host::maintenance::runs::{read_history, write_state_file};
use crate::output::{Output, StepStatus};

const PHASE: &str = "restore";
/// Long enough to fetch, restore and check a database of the largest recommended size on a slow disk.
const TIMEOUT: Duration = Duration::from_secs(2 * 3600);
/// The file with the [`Ancestor`], in the maintenance state directory.
const ANCESTOR_FILE: &str = "ancestor.json";

pub(crate) const OTHER_HOSTS_ADVICE: &str = "Do not start the other members with their old data: they would form a \
    second cluster. On each of their hosts, run: provision recover";

// Where the member and its backups are.
#[derive(Debug, Args)]
pub(crate) struct LocationArguments {
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    #[command(flatten)]
    test_paths: TestPaths,
    #[command(flatten)]
    service: ServiceArguments,
}

pub(crate) struct Rebuild<'a> {
    pub(crate) spec: &'a Spec,
    pub(crate) member: LocalMember<'a>,
    pub(crate) own: OwnUrls,
    /// The members of the new cluster, as `NAME=URL,...`. By default, only this one.
    pub(crate) initial_cluster: String,
    /// The step of the revision. By default, it rises above any that a client has seen.
    pub(crate) bump: Option<u64>,
    pub(crate) deadline: Deadline,
    pub(crate) tool: ServerTool,
    locations: &'a LocationArguments,
    output: &'a Output,
}

/// The member after a rebuild.
pub(crate) struct Rebuilt {
    pub(crate) data: RestoreOutcome,
    pub(crate) token: String,
    pub(crate) member: MemberId,
    pub(crate) cluster: ClusterId,
}

/// A survey of this host, with a snapshot of its newest source.
pub(crate) struct NewestData {
    pub(crate) survey: Survey,
    pub(crate) snapshot: Result<SelectedSnapshot, CommandError>,
    /// The configuration, without a bucket that fails.
    reachable: Spec,
}

impl<'a> Rebuild<'a> {
    pub(crate) fn new(
        spec: &'a Spec,
        locations: &'a LocationArguments,
        output: &'a Output,
    ) -> Result<Rebuild<'a>, CommandError> {
        let own = OwnUrls::from_spec(spec)?;
        Ok(Rebuild {
            spec,
            member: LocalMember::new(spec, &locations.service)?,
            initial_cluster: own.initial_cluster(),
            own,
            bump: None,
            deadline: Deadline::within(TIMEOUT),
            tool: locations.test_paths.tool(),
            locations,
            output,
        })
    }

    pub(crate) fn state_dir(&self) -> &Path {
        &self.locations.test_paths.state_dir
    }

    pub(crate) fn backup_dir(&self) -> &Path {
        self.locations.backup_dir.dir(self.spec)
    }

    /// Whether this member is the only one of the new cluster.
    pub(crate) fn is_alone(&self) -> bool {
        let is_own = |entry: &str| entry.split_once('=').is_some_and(|(name, _)| name == self.own.name);
        self.initial_cluster.split(',').all(is_own)
    }

    pub(crate) fn had_other_members(&self) -> bool {
        self.peers()
            .iter()
            .any(|peer| self.own.advertised.split(',').all(|own| own != peer))
    }

    /// The configuration, without its bucket if that fails. The survey then says why.
    pub(super) fn without_failing_bucket(&self) -> (Spec, Survey) {
        let (mut spec, mut survey) = (self.spec.clone(), Survey::default());
        if let Some(remote) = &spec.backup.remote
            && let Err(error) = RemoteBackups::open(remote, self.output.bar(PHASE)).and_then(|remote| remote.clusters())
        {
            survey.add_failure("the bucket", &error.into());
            spec.backup.remote = None;
        }
        (spec, survey)
    }

    pub(super) fn open<'b>(&'b self, reachable: &'b Spec) -> Result<Recovery<'b>, BackupError> {
        Recovery::open(
            reachable,
            self.backup_dir(),
            self.member.data_dir(),
            &self.locations.test_paths,
            self.output,
        )
    }

    /// The survey of the member alone. It sends no request to the bucket.
    pub(crate) fn survey_member(&self) -> Survey {
        match self.read_member() {
            Ok(found) => found.survey,
            Err(error) => Survey::unread_member(UnreadKind::Member, error.to_string()),
        }
    }

    /// Like [`Rebuild::survey_member`], with the snapshot.
    pub(crate) fn read_member(&self) -> Result<NewestData, CommandError> {
        let mut reachable = self.spec.clone();
        reachable.backup.remote = None;
        let recovery = self.open(&reachable)?;
        let mut survey = Survey {
            ancestor: self.ancestor(),
            ahead: self.find_ahead(&recovery.host),
            ..Survey::default()
        };
        let mut reader = HostReader::new(&recovery, &self.member, BackupSelection::default(), self.deadline)?;
        reader.add_member(&self.own.name, &mut survey);
        Ok(NewestData {
            survey,
            snapshot: reader.into_snapshot(),
            reachable: reachable.clone(),
        })
    }

    /// Reads the member, the backups and the log archive. `cluster` is the one that the operator has named.
    pub(crate) fn read_all(&self, cluster: Option<StoragePrefix>) -> Result<NewestData, CommandError> {
        let (reachable, mut survey) = self.without_failing_bucket();
        survey.ancestor = self.ancestor();
        let recovery = self.open(&reachable)?;
        survey.ahead = self.find_ahead(&recovery.host);
        let selection = BackupSelection {
            cluster,
            ..BackupSelection::default()
        };

        let mut reader = HostReader::new(&recovery, &self.member, selection, self.deadline)?;
        reader.add_member(&self.own.name, &mut survey);
        if let Err(error) = reader.add_stored(&mut survey) {
            survey.add_failure("the list of backups", &error);
        }
        reader.add_log_of_damaged_member(&mut survey);

        // A member that has started empty leaves an empty backup, which is not the data that an operator wants back.
        let snapshot = reader.into_snapshot();
        if let Ok(snapshot) = &snapshot
            && snapshot.base.is_some()
            && cluster.is_none()
            && let Err(error) = snapshot.require_keys(&recovery, self.deadline)
        {
            survey.add_failure("the newest backup", &error);
        }
        Ok(NewestData {
            survey,
            snapshot,
            reachable: reachable.clone(),
        })
    }

    /// Stops the member, and continues with the newest data of this host. The operator has agreed to the revision `agreed`.
    /// `found` is that data, if this process has read it.
    pub(crate) fn continue_with_newest(
        &self,
        found: Option<NewestData>,
        cluster: Option<StoragePrefix>,
        agreed: u64,
    ) -> Result<Rebuilt, CommandError> {
        self.member.stop()?;

        // A member that was running may have received entries since.
        let found = match found {
            Some(found) if !self.member.is_active() => found,
            outdated => {
                drop(outdated);
                self.read_all(cluster)?
            }
        };
        let snapshot = found.snapshot?;
        let revision = snapshot.position.revision;
        if revision < agreed {
            let cause =
                format!("the comparison has found revision {agreed}, but now only revision {revision} can be read");
            return Err(CommandError::refused(cause).hint(Hint::text("no data was changed; run the command again")));
        }
        self.install(&self.open(&found.reachable)?, &snapshot)
    }

    /// The records of what is ahead of the member, running or not.
    pub(crate) fn records(&self) -> Option<Records> {
        let host = HostIdentity::query(self.spec, self.member.data_dir(), self.state_dir());
        Some(Records::read(self.backup_dir(), host.incarnation?))
    }

    fn find_ahead(&self, host: &HostIdentity) -> Option<Ahead> {
        let mut records = Records::read(self.backup_dir(), host.incarnation?);
        if host.running.is_some()
            && let Ok(mut member) = ahead::connect(self.spec)
        {
            // After a failure, the records still have what is known.
            let _ = ahead::check_backups(self.spec, self.backup_dir(), &[], &mut member, &mut records);
        }
        records.undecided().cloned()
    }

    /// Builds a snapshot with the stored writes that the member lacks.
    pub(crate) fn read_ahead(&self) -> Result<(Source, NewestData), CommandError> {
        let recovery = self.open(self.spec)?;
        let ahead = self
            .find_ahead(&recovery.host)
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
        let found = NewestData {
            survey,
            snapshot: reader.into_snapshot(),
            reachable: self.spec.clone(),
        };
        Ok((source, found))
    }

    /// Stops the member, and continues with the result of [`Rebuild::read_ahead`].
    pub(crate) fn continue_with_ahead(&self, found: NewestData) -> Result<Rebuilt, CommandError> {
        let snapshot = found.snapshot?;
        self.member.stop()?;
        self.install(&self.open(&found.reachable)?, &snapshot)
    }

    /// Copies all data of the stopped member into the backup directory.
    pub(crate) fn copy_data(&self) -> Result<PathBuf, CommandError> {
        let (copy, _) = super::copy_aside(self.member.dirs(), self.backup_dir(), &self.tool, self.deadline)?;
        Ok(copy)
    }

    /// The peer URLs of the previous cluster and of the new one.
    fn peers(&self) -> Vec<String> {
        let mut peers = self
            .member
            .known_peers(&self.tool)
            // Unreadable data may be the reason for the restore, so on an error fall back to the peers in the
            // configuration.
            .unwrap_or_else(|_| {
                self.spec
                    .cluster
                    .listed()
                    .iter()
                    .map(|it| it.peer.to_string())
                    .collect()
            });
        let listed = self
            .initial_cluster
            .split(',')
            .filter_map(|entry| entry.split_once('='));
        peers.extend(listed.map(|(_, peer)| peer.to_owned()));
        peers
    }

    /// Refuses if another member has a leader. One in the cluster that the restore of `selected` creates is accepted.
    pub(crate) fn refuse_if_cluster_is_running(&self, selected: Option<&SelectedSnapshot>) -> Result<(), CommandError> {
        let new = selected.map(|selected| {
            let token = new_token(self.spec, selected, self.bump.unwrap_or(BUMP_MIN));
            split_brain_check::NewCluster {
                id: cluster_id_from_flags(&self.initial_cluster, &token),
                own: &self.own.advertised,
            }
        });
        split_brain_check::refuse_if_cluster_is_running(self.spec, self.peers(), new.as_ref(), self.output)
    }

    /// Replaces the data of the stopped member, and starts it. The new cluster has a new ID, which keeps the old members
    /// out.
    pub(super) fn install(
        &self,
        recovery: &Recovery<'_>,
        selected: &SelectedSnapshot,
    ) -> Result<Rebuilt, CommandError> {
        let bump = match self.bump {
            Some(bump) => bump,
            None => default_bump(
                selected.position.revision,
                self.highest_revision(recovery),
                self.is_alone(),
            )?,
        };
        let token = new_token(self.spec, selected, bump);
        let new = NewMember {
            name: &self.own.name,
            initial_cluster: &self.initial_cluster,
            advertised: &self.own.advertised,
            token: &token,
            bump: (bump > 0).then_some(bump),
        };

        if let Err(error) = self.record_lineage(recovery, selected, new.cluster_id()) {
            let text = format!(
                "another restore of the previous cluster may need --from-cluster: {}",
                error.with_advice()
            );
            self.output.log(StepStatus::Warning, PHASE, &text, json!({}));
        }
        let data = self.replace_data(selected, &new)?;
        self.member.record(&new)?;
        self.member.start(self.is_alone())?;
        Ok(Rebuilt {
            data,
            member: new.member_id(),
            cluster: new.cluster_id(),
            token,
        })
    }

    fn replace_data(&self, selected: &SelectedSnapshot, new: &NewMember<'_>) -> Result<RestoreOutcome, BackupError> {
        let bar = self.output.bar(PHASE);
        bar.message("restoring the data");
        let replaced =
            super::restore_from_backup(self.member.dirs(), &selected.snapshot, new, &self.tool, self.deadline)?;
        bar.clear();
        let text = format!(
            "{} is restored: {} of revision {}, now at revision {}",
            selected.description,
            pluralize(replaced.keys as usize, "key"),
            selected.position.revision,
            replaced.revision
        );
        let facts = json!({ "revision": replaced.revision });
        self.output.log(StepStatus::Changed, PHASE, &text, facts);
        for kept in &replaced.kept {
            let text = format!("the previous data is kept in {}", kept.display());
            self.output.log(StepStatus::Ok, PHASE, &text, json!({ "kept": kept }));
        }
        Ok(replaced)
    }

    /// The highest revision of this cluster in the backups and in the member's data, as far as they can be read.
    fn highest_revision(&self, recovery: &Recovery<'_>) -> u64 {
        let present = self
            .tool
            .snapshot_status(&self.member.dirs().database(), self.deadline.remaining());
        let saved = highest_saved_revision(&recovery.repository, self.spec.token.as_str());
        saved.max(present.map_or(0, |status| status.revision))
    }

    /// Records what the new cluster replaces, so that a second restore finds the same backups: this host's previous
    /// incarnations, and the restored one unless it is the source of a clone on a host that had data of its own.
    fn record_lineage(
        &self,
        recovery: &Recovery<'_>,
        selected: &SelectedSnapshot,
        successor: ClusterId,
    ) -> Result<(), BackupError> {
        if let Some(origin) = selected.origin {
            let ancestor = Ancestor {
                origin,
                revision: selected.position.committed_revision,
                successor,
            };
            write_state_file(
                &self.state_dir().join(ANCESTOR_FILE),
                json!(ancestor).to_string().as_bytes(),
            )?;
        }

        let own = recovery.repository.lineage(&recovery.host)?;
        let mut replaced: Vec<StoragePrefix> = own.incarnations.iter().map(|incarnation| incarnation.id).collect();
        let is_clone = selected
            .base
            .as_ref()
            .is_some_and(|base| base.cluster_name.as_deref() != Some(recovery.name));
        if !is_clone || !own.has_data() {
            replaced.extend(selected.origin);
        }
        replaced
            .into_iter()
            .try_for_each(|id| catalog::record_incarnation(self.state_dir(), id))
    }

    /// Without the record, a former member that returns is only said to have an unknown number of further writes.
    fn ancestor(&self) -> Option<Ancestor> {
        read_history(&self.state_dir().join(ANCESTOR_FILE)).ok().flatten()
    }
}

/// The step from the revision `restored` to the first one of the new cluster. Several hosts must take the same step, so
/// theirs cannot depend on the time or on what each of them knows.
fn default_bump(restored: u64, known: u64, is_alone: bool) -> Result<u64, CommandError> {
    let bump = next_revision(known.max(restored), clock::unix_time()) - restored;
    if is_alone {
        Ok(bump)
    } else if known <= restored + BUMP_MIN {
        Ok(BUMP_MIN)
    } else {
        Err(CommandError::refused(format!(
            "the cluster has already served revision {known}, so clients that watch would miss changes"
        ))
        .hint(Hint::run(
            "run on all hosts",
            rerun::with(["--bump-revision".to_owned(), bump.to_string()]),
        )))
    }
}

/// Members get the same cluster ID only if they have the same data at the same revision.
fn new_token(spec: &Spec, selected: &SelectedSnapshot, bump: u64) -> String {
    let token = format!("{}-{}", spec.token.as_str(), selected.token_suffix);
    if bump == BUMP_MIN {
        token
    } else {
        format!("{token}-{bump:x}")
    }
}
