//! Makes this host's member the first of a new cluster, with the data of a snapshot. Every restore and every recovery
//! ends here.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use provision_base::text::pluralize;
use serde_json::json;

use super::peers::{self, NewCluster};
use super::survey::HostData;
use super::users::NewestUsers;
use super::{access, archive_watch};
use crate::backup::BackupError;
use crate::backup::catalog::locations::BackupDirArguments;
use crate::backup::catalog::{self, ANCESTOR_FILE};
use crate::backup::ownership::{self, BUMP_MIN};
use crate::backup::reading::replay::Recovery;
use crate::client::contact::own_peer;
use crate::clock::{self, Deadline};
use crate::command::{CommandError, Failure, Hint, rerun};
use crate::config::{ClusterId, MemberId, Spec, StoragePrefix, cluster_id_from_flags};
use crate::host::maintenance::runs::write_state_file;
use crate::host::network::OwnUrls;
use crate::host::records::{commands, state_file};
use crate::host::{HostError, MemberDirs, ServerBinary, ServerTool};
use crate::invocation::arguments::TestPaths;
use crate::output::{Output, StepStatus};
use crate::recovery::data::local_member::{LocalMember, ServiceArguments};
use crate::recovery::data::revision::{highest_saved_revision, next_revision};
use crate::recovery::data::{NewMember, RestoreOutcome, SelectedSnapshot, restore_from_backup};
use crate::recovery::liveness::{ArchiveActivity, Contact, Watch};
use crate::survey::Ancestor;

const PHASE: &str = "restore";
/// Long enough to fetch, restore and check a database of the largest recommended size on a slow disk.
const TIMEOUT: Duration = Duration::from_secs(2 * 3600);

// Where the member and its backups are.
#[derive(Debug, Default, Args)]
pub(crate) struct LocationArguments {
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    #[command(flatten)]
    test_paths: TestPaths,
    #[command(flatten)]
    service: ServiceArguments,
}

impl LocationArguments {
    /// The configured locations. The tools are those of this release, even if the host has only staged it.
    pub(crate) fn with_server_of_this_package() -> Result<LocationArguments, CommandError> {
        let mut locations = LocationArguments::default();
        locations.test_paths.server = ServerBinary::path_in_this_package()?;
        Ok(locations)
    }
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
    pub(super) output: &'a Output,
}

/// The member after a rebuild.
pub(crate) struct Rebuilt {
    /// The description of its data.
    pub(crate) source: String,
    pub(crate) data: RestoreOutcome,
    pub(crate) token: String,
    pub(crate) member: MemberId,
    pub(crate) cluster: ClusterId,
    /// Whether it serves although the update of its users has failed.
    pub(crate) may_have_revoked_users: bool,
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

    /// Also true if that is unknown.
    pub(crate) fn had_other_members(&self) -> bool {
        let is_own = |peer: &String| self.own.advertised.split(',').any(|own| own == peer);
        !self.peers().is_ok_and(|peers| peers.keys().all(is_own))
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

    /// The peer URLs of the previous cluster and of the new one, with the names of their members.
    fn peers(&self) -> Result<BTreeMap<String, String>, CommandError> {
        let mut peers = self.member.known_peers(&self.tool)?;
        let listed = self
            .initial_cluster
            .split(',')
            .filter_map(|entry| entry.split_once('='));
        peers.extend(listed.map(|(name, peer)| (peer.to_owned(), name.to_owned())));

        // A server that waits for a quorum locks its data, but lists the members at its peer URL.
        peers.extend(own_peer(self.spec).map(|peer| (peer, self.own.name.clone())));
        Ok(peers)
    }

    /// Refuses if another member has a leader. One in the cluster that the restore of `selected` creates is accepted.
    pub(crate) fn probe_members(
        &self,
        stopping: &[String],
        selected: Option<&SelectedSnapshot>,
    ) -> Result<Vec<Contact>, CommandError> {
        let peers = self.peers()?;
        let bar = self.output.bar(PHASE);
        bar.message("checking whether the cluster is running without this host");
        let new = selected.map(|selected| {
            let token = new_token(self.spec, selected, self.bump.unwrap_or(BUMP_MIN));
            NewCluster {
                id: cluster_id_from_flags(&self.initial_cluster, &token),
                own: &self.own.advertised,
            }
        });
        let contacts = peers::probe_members(self.spec, peers, stopping, new.as_ref());
        bar.clear();
        contacts
    }

    /// The error is a part of the result, because the operator can overrule it.
    pub(in crate::recovery) fn watch_archive(&self, origin: StoragePrefix, watch: Watch) -> ArchiveActivity {
        // The archive of a clone grows because its original runs.
        let host = ownership::HostIdentity::new(self.spec, None, self.member.data_dir(), self.state_dir());
        if host.is_clone() && host.is_member_of(origin) {
            return ArchiveActivity::default();
        }
        let watched = archive_watch::watch(&self.spec.backup, self.backup_dir(), origin, watch, self.output);
        watched.unwrap_or_else(|error| ArchiveActivity {
            error: Some(error.with_advice()),
            ..ArchiveActivity::default()
        })
    }

    /// Replaces the data of the stopped member, and starts it. The new cluster has a new ID, which keeps the old members
    /// out. The operator has agreed to the revision `agreed`, and with `discards_revocations` to the users of the snapshot.
    pub(crate) fn install(
        &self,
        data: HostData,
        agreed: u64,
        users: Option<&NewestUsers>,
        discards_revocations: bool,
    ) -> Result<Rebuilt, CommandError> {
        access::require_known(self, discards_revocations)?;
        let (recovery, selected) = (&self.open(&data.reachable)?, &data.snapshot?);
        let revision = selected.position.revision;
        if revision < agreed {
            let cause =
                format!("the comparison has found revision {agreed}, but now only revision {revision} can be read");
            return Err(CommandError::refused(cause).hint(Hint::text("no data was changed; run the command again")));
        }

        let other_users = users
            .map(|users| self.compare_users(selected, users))
            .transpose()?
            .flatten();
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
            users: users.filter(|_| other_users.is_some()).map(|users| &users.records),
        };

        if let Err(error) = self.record_lineage(recovery, selected, &new) {
            let text = format!(
                "another restore of the previous cluster may need --from-cluster: {}",
                error.with_advice()
            );
            self.output.log(StepStatus::Warning, PHASE, &text, json!({}));
        }

        let mut needs_users = self.member.has_service();
        let data = self.replace_data(selected, &new, |restored| {
            // Several members must start from the same data.
            if needs_users && self.is_alone() {
                needs_users = !access::update_before_start(self, restored, discards_revocations)?;
            }
            Ok(())
        })?;
        if let Some(text) = &other_users {
            self.output.log(StepStatus::Changed, PHASE, text, json!({}));
        }
        self.member.record(&new, needs_users && self.spec.requires_users())?;
        commands::note_data_in_place();
        self.member.start(self.is_alone())?;

        // The data is in place, so the remaining steps must run.
        let failure = needs_users
            .then(|| access::update_after_start(self))
            .and_then(Result::err);
        if let Some(error) = &failure {
            self.output
                .log(StepStatus::Warning, PHASE, &error.to_string(), json!({}));
        }
        Ok(Rebuilt {
            source: selected.description.clone(),
            data,
            member: new.member_id(),
            cluster: new.cluster_id(),
            token,
            may_have_revoked_users: failure.is_some(),
        })
    }

    fn replace_data(
        &self,
        selected: &SelectedSnapshot,
        new: &NewMember<'_>,
        adjust: impl FnOnce(MemberDirs<'_>) -> Result<(), CommandError>,
    ) -> Result<RestoreOutcome, CommandError> {
        let bar = self.output.bar(PHASE);
        bar.message("restoring the data");

        let dirs = self.member.dirs();
        let replaced = restore_from_backup(dirs, &selected.snapshot, new, &self.tool, self.deadline, adjust)?;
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
            .stored_revision(self.member.data_dir(), self.deadline.remaining());
        let saved = highest_saved_revision(&recovery.repository, self.spec.token.as_str());
        saved.max(present.unwrap_or(0))
    }

    /// Records what the new cluster replaces, so that a second restore finds the same backups: this host's previous
    /// incarnations, and the restored one unless it is the source of a clone on a host that had data of its own.
    fn record_lineage(
        &self,
        recovery: &Recovery<'_>,
        selected: &SelectedSnapshot,
        new: &NewMember<'_>,
    ) -> Result<(), BackupError> {
        if let Some(origin) = selected.origin {
            let ancestor = Ancestor {
                origin,
                revision: selected.position.committed_revision,
                successor: new.cluster_id(),
                first_revision: Some(selected.position.revision.saturating_add(new.bump.unwrap_or(0))),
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
    pub(super) fn ancestor(&self) -> Result<Option<Ancestor>, HostError> {
        state_file::read(&self.state_dir().join(ANCESTOR_FILE))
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
