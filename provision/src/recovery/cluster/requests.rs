//! The requests with which a restore or a recovery of a whole cluster works on a host, each beside the code that serves it.

use serde::{Deserialize, Serialize};

use crate::command::CommandError;
use crate::command::guard::Consent;
use crate::config::StoragePrefix;
use crate::exit_code::Exit;
use crate::host::records::commands;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::Output;
use crate::recovery::host::ThisHost;
use crate::recovery::host::rebuild::{LocationArguments, Rebuild};
use crate::recovery::host::selection::SourceArguments;
use crate::recovery::host::stored::RestorePreview;
use crate::recovery::host::units::{self, Locks};
use crate::recovery::host::users::{NewestUsers, UserSearch};
use crate::recovery::liveness::{ArchiveActivity, Contact, Watch};
use crate::recovery::{pipeline, request};
use crate::remote::request::{Request, requests, require_exit, result_of};
use crate::survey::{Reading, Source, Survey};

requests![
    ReadData,
    ReadAhead,
    ProbeMembers,
    WatchArchive,
    PreviewRestore,
    ReadUsers,
    RecoveryStep
];

/// What a request does with the host's data.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Access {
    None,
    /// It mounts no disk, and creates no directory.
    ReadOnly,
    Full,
}

/// Runs `work` under the locks that `access` needs.
fn on_member<T>(
    global: &GlobalArguments,
    access: Access,
    output: &Output,
    work: impl FnOnce(&Rebuild<'_>) -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let locations = LocationArguments::with_server_of_this_package()?;
    let rebuild = Rebuild::new(&spec, &locations, output)?;

    let mut locks = Locks::default();
    match access {
        Access::None => {}
        Access::ReadOnly => {
            units::require_comparable(&rebuild)?;
            locks.take_for_reading(&rebuild)?;
        }
        Access::Full => {
            locks.take(global, &rebuild)?;
            if units::is_new_host(&rebuild) {
                locks.set_up(global, &rebuild)?;
            }
        }
    }
    work(&rebuild)
}

#[derive(Serialize, Deserialize)]
pub(super) struct ReadData {
    pub(super) reading: Reading,
    pub(super) from_cluster: Option<StoragePrefix>,
    pub(super) access: Access,
}

impl Request for ReadData {
    type Response = Survey;

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<Survey, CommandError> {
        on_member(global, self.access, output, |rebuild| {
            Ok(rebuild.read(self.reading, self.from_cluster)?.survey)
        })
    }
}

/// Verifies the stored writes that the member of this cluster lacks.
#[derive(Serialize, Deserialize)]
pub(super) struct ReadAhead(pub(super) StoragePrefix);

impl Request for ReadAhead {
    type Response = Source;

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<Source, CommandError> {
        on_member(global, Access::ReadOnly, output, |rebuild| {
            Ok(rebuild.read_ahead(Some(self.0))?.0)
        })
    }
}

/// The member has stopped.
#[derive(Serialize, Deserialize)]
pub(super) struct ReadUsers(pub(super) UserSearch);

impl Request for ReadUsers {
    type Response = Option<NewestUsers>;

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<Self::Response, CommandError> {
        on_member(global, Access::Full, output, |rebuild| {
            let reachable = self.0.includes_stored.then(|| rebuild.without_failing_bucket().0);
            let mut local = rebuild.spec.clone();
            local.backup.remote = None;
            rebuild.newest_users(self.0, &reachable.unwrap_or(local), None)
        })
    }
}

/// Fails if the cluster runs without this host.
#[derive(Serialize, Deserialize)]
pub(super) struct ProbeMembers {
    /// The members that may have a leader, because the run stops them.
    pub(super) stopping: Vec<String>,
}

impl Request for ProbeMembers {
    type Response = Vec<Contact>;

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<Vec<Contact>, CommandError> {
        on_member(global, Access::None, output, |rebuild| {
            rebuild.probe_members(&self.stopping, None)
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WatchArchive {
    pub(super) origin: StoragePrefix,
    pub(super) watch: Watch,
}

impl Request for WatchArchive {
    type Response = ArchiveActivity;

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<ArchiveActivity, CommandError> {
        on_member(global, Access::None, output, |rebuild| {
            Ok(rebuild.watch_archive(self.origin, self.watch))
        })
    }
}

/// What `provision restore` on the host would be given.
#[derive(Serialize, Deserialize)]
pub(super) struct Restore {
    pub(super) source: SourceArguments,
    pub(super) consents: Vec<Consent>,
    pub(super) users: Option<NewestUsers>,
}

impl Restore {
    /// Without the cluster's name as its `confirmation`, this is a plan.
    fn run(
        self,
        confirmation: Option<String>,
        global: &GlobalArguments,
        output: &Output,
    ) -> Result<Exit, CommandError> {
        let request = request::Request {
            goal: self.source.goal(),
            is_plan: confirmation.is_none(),
            from_cluster: None,
            confirmation,
            consents: self.consents,
        };

        // The pipeline takes the locks itself.
        on_member(global, Access::None, output, |rebuild| {
            let mut host = ThisHost::new(global, &request, rebuild, Some(&self.source));
            (host.is_step_of_cluster, host.users) = (true, self.users);
            pipeline::run(&mut host, &request, output)
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct PreviewRestore(pub(super) Restore);

impl Request for PreviewRestore {
    type Response = RestorePreview;

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<RestorePreview, CommandError> {
        result_of(self.0.run(None, global, output)?, Exit::ChangesPending, output)
    }
}

/// The requests that change a host.
#[derive(Serialize, Deserialize)]
pub(super) enum RecoveryStep {
    /// Stops the member, and records the units that stop with it.
    Stop,
    /// Starts it again, on the data that it had.
    Start,
    /// Saves the keys of the stopped member.
    SaveMember { may_fail: bool },
    /// Saves the keys of the stored writes that the member of the cluster `serving` lacks.
    SaveAhead { serving: StoragePrefix, may_fail: bool },
    /// Gives those writes up.
    DiscardAhead,
    /// Continues alone, with data that has at least the `revision` to which the operator has agreed.
    Rebuild {
        data: RebuildData,
        revision: u64,
        users: Option<NewestUsers>,
        discards_revocations: bool,
    },
    /// Continues alone, with stored data.
    Restore { restore: Restore, confirmation: String },
}

#[derive(Serialize, Deserialize)]
pub(super) enum RebuildData {
    /// Of this cluster, if the operator has named one.
    Newest(Option<StoragePrefix>),
    Member,
    Ahead(StoragePrefix),
}

impl RecoveryStep {
    pub(super) fn progress_text(&self) -> &'static str {
        match self {
            RecoveryStep::Stop => "stopping the member",
            RecoveryStep::Start => "starting the member",
            RecoveryStep::SaveMember { .. } | RecoveryStep::SaveAhead { .. } => "saving the keys that are given up",
            RecoveryStep::DiscardAhead => "recording the decision",
            RecoveryStep::Rebuild { .. } | RecoveryStep::Restore { .. } => "starting a cluster of one",
        }
    }
}

impl Request for RecoveryStep {
    type Response = ();

    const CHANGES_HOST: bool = true;

    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<(), CommandError> {
        if matches!(
            self,
            RecoveryStep::Stop | RecoveryStep::SaveMember { .. } | RecoveryStep::SaveAhead { .. }
        ) {
            commands::note_partial_data_change()?;
        }
        match self {
            RecoveryStep::Stop => on_member(global, Access::None, output, |rebuild| rebuild.member.stop()),
            RecoveryStep::Start => on_member(global, Access::None, output, |rebuild| rebuild.member.start(false)),
            RecoveryStep::SaveMember { may_fail } => {
                on_member(global, Access::Full, output, |rebuild| rebuild.save_member(may_fail))
            }
            RecoveryStep::SaveAhead { serving, may_fail } => on_member(global, Access::Full, output, |rebuild| {
                rebuild.save_ahead(serving, may_fail)
            }),
            RecoveryStep::DiscardAhead => on_member(global, Access::None, output, |rebuild| rebuild.discard_ahead()),
            RecoveryStep::Rebuild {
                data,
                revision,
                users,
                discards_revocations,
            } => on_member(global, Access::Full, output, |rebuild| {
                rebuild.probe_members(&[], None)?;
                rebuild.member.stop()?;
                let data = match data {
                    RebuildData::Newest(cluster) => rebuild.read(Reading::Everything, cluster)?,
                    RebuildData::Member => rebuild.read(Reading::Member, None)?,
                    RebuildData::Ahead(serving) => rebuild.read_ahead(Some(serving))?.1,
                };
                rebuild
                    .install(data, revision, users.as_ref(), discards_revocations)
                    .map(drop)
            }),
            // The operator's machine lets the other hosts join, and then judges the health of the result.
            RecoveryStep::Restore { restore, confirmation } => require_exit(
                restore.run(Some(confirmation), global, output)?,
                Exit::Unhealthy,
                output,
            ),
        }
    }
}
