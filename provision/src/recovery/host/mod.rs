//! The pipeline's target on the host where the command runs.

mod access;
mod archive_watch;
mod authority;
mod given_up;
mod peers;
pub(super) mod rebuild;
pub(super) mod selection;
pub(super) mod stored;
mod survey;
pub(super) mod units;
pub(super) mod users;

use self::authority::CaChange;
use self::rebuild::{Rebuild, Rebuilt};
use self::selection::SourceArguments;
use self::stored::RestorePreview;
use self::survey::HostData;
use self::units::Locks;
use self::users::{NewestUsers, UserSearch};
use super::decision::{Data, Decision, Stored, Way};
use super::liveness::{ArchiveActivity, Contact, Watch};
use super::pipeline::Target;
use super::plan::{Action, Plan, Step};
use super::request::{Goal, REVOCATIONS, Request, UNSAVED_KEYS};
use super::results::{NoRebuild, PlanDetails, RebuiltMember};
use crate::backup::catalog::ahead::Ahead;
use crate::backup::making::first_backup;
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::{ByteSize, StoragePrefix, exposure};
use crate::deploy::converge::RESTART_CLIENTS;
use crate::diagnosis::{Condition, Diagnosis, Member, Observer, Scope, Situation, State};
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::survey::{Comparison, Position, Reading, Source};

pub(super) struct ThisHost<'a> {
    global: &'a GlobalArguments,
    request: &'a Request,
    rebuild: &'a Rebuild<'a>,
    /// What a restore names.
    wanted: Option<&'a SourceArguments>,
    /// The host's member before any change.
    own: Option<Member>,
    preview: Option<RestorePreview>,
    /// Why a restore cannot run. The run then only verifies the named data, and ends with this.
    pub(super) refusal: Option<CommandError>,
    /// Whether this is a step of a run on all hosts of a cluster's file. That run decides about the CA and the users.
    pub(super) is_step_of_cluster: bool,
    pub(super) users: Option<NewestUsers>,
    ca: Option<CaChange>,
    rebuilt: Option<Rebuilt>,
    /// Dropped before the locks, which protect its files.
    data: Option<HostData>,
    locks: Locks,
}

impl<'a> ThisHost<'a> {
    pub(super) fn new(
        global: &'a GlobalArguments,
        request: &'a Request,
        rebuild: &'a Rebuild<'a>,
        wanted: Option<&'a SourceArguments>,
    ) -> ThisHost<'a> {
        ThisHost {
            global,
            request,
            rebuild,
            wanted,
            own: None,
            preview: None,
            refusal: None,
            is_step_of_cluster: false,
            users: None,
            ca: None,
            rebuilt: None,
            data: None,
            locks: Locks::default(),
        }
    }

    fn situation(&self) -> Situation {
        let (spec, dirs) = (self.rebuild.spec, self.rebuild.member.dirs());
        let own = Member::observed(&self.rebuild.own.name, Observer { spec, dirs }.observe(Scope::Basic));
        Situation::new(None, vec![own])
    }

    /// Whether the member needs the data of a leader.
    fn must_join(&self, decision: &Decision) -> bool {
        let is_empty = self.own.as_ref().is_some_and(|own| own.condition == Condition::Empty);
        decision.way != Way::Rebuild && (is_empty || decision.replaces_data())
    }

    /// The operator's consent counts as soon as it is in the file, because `apply` may need a quorum.
    fn refuse_open_store(&self) -> Result<(), CommandError> {
        let edited = configuration(&self.global.edited(), WhenMissing::Refuse);
        if edited.is_ok_and(|edited| edited.is_from_deploy || edited.spec.listen.accepts_unauthenticated) {
            return Ok(());
        }
        exposure::refuse_open(self.rebuild.spec).map_err(|refusal| {
            refusal.hint(Hint::run(
                "if you close it, run this before the recovery",
                shell_command!["provision", "apply"],
            ))
        })
    }

    /// The snapshot of the chosen data. The member has stopped.
    fn chosen_data(&mut self, decision: &Decision) -> Result<HostData, CommandError> {
        // A member that was running may have received entries since the survey.
        let is_final = matches!(decision.data, Data::Stored | Data::Ahead(_)) || !self.rebuild.member.is_active();
        let is_chosen = |data: &HostData| {
            data.snapshot
                .as_ref()
                .is_ok_and(|snapshot| snapshot.position == decision.newest.source.position)
        };
        if let Some(data) = self.data.take()
            && is_final
            && is_chosen(&data)
        {
            return Ok(data);
        }

        match &decision.data {
            Data::Newest => self.rebuild.read(Reading::Everything, decision.comparison.wanted),
            Data::Member => self.rebuild.read(Reading::Member, None),
            Data::Ahead(ahead) => Ok(self.rebuild.read_ahead(Some(ahead.serving))?.1),
            Data::Stored => unreachable!("a restore keeps its snapshot"),
        }
    }

    fn install(&mut self, decision: &Decision) -> Result<(), CommandError> {
        // The unit of a host without data may be waiting for its next start.
        self.rebuild.member.stop()?;

        let had_others = self.rebuild.is_alone() && self.rebuild.had_other_members();
        let data = self.chosen_data(decision)?;
        let agreed = decision.newest.source.position.revision;
        self.rebuilt =
            Some(
                self.rebuild
                    .install(data, agreed, self.users.as_ref(), self.request.discards(REVOCATIONS))?,
            );
        if had_others {
            self.rebuild.output.progress(
                "Do not start the other members with their old data: they would form a second cluster. On each of their \
                 hosts, run: provision recover",
            );
        }
        Ok(())
    }

    /// The remaining steps are operations that take the locks themselves.
    fn unlock(&mut self) {
        self.data = None;
        self.locks = Locks::default();
    }

    /// What a restore with `--initial-cluster` or `--bump-revision` does.
    fn describe_custom_rebuild(&self, source: &Source) -> String {
        let revision = match self.rebuild.bump {
            None => "at a higher revision".to_owned(),
            Some(0) => "at the same revision, so that clients that have seen later ones miss changes".to_owned(),
            Some(bump) => format!("with the revision raised by {bump}"),
        };
        let members = &self.rebuild.initial_cluster;
        format!(
            "start as a member of {members} from {}, {revision}; any old data is kept",
            source.description
        )
    }

    /// A backup can be verified on a host that is not set up, so this plan does not end at the setup.
    fn previews_restore(&self) -> bool {
        self.is_read_only() && self.request.goal.is_restore()
    }

    fn is_read_only(&self) -> bool {
        self.request.is_plan || self.refusal.is_some()
    }
}

impl Target for ThisHost<'_> {
    fn cluster_name(&self) -> &str {
        self.rebuild.spec.token.as_str()
    }

    fn observe(&mut self) -> Result<Situation, CommandError> {
        self.refuse_open_store()?;
        if self.is_read_only() {
            if !self.previews_restore() {
                units::require_comparable(self.rebuild)?;
            }
            self.locks.take_for_reading(self.rebuild)?;
        } else {
            self.locks.take(self.global, self.rebuild)?;
        }
        let situation = self.situation();
        self.own = situation.members.first().cloned();
        Ok(situation)
    }

    fn plan_setup(&mut self, _reading: Reading) -> Result<Plan, CommandError> {
        if self.previews_restore() {
            return Ok(Plan::default());
        }
        Ok(units::plan_setup(self.rebuild))
    }

    fn set_up(&mut self) -> Result<(), CommandError> {
        self.locks.set_up(self.global, self.rebuild)
    }

    fn read(&mut self, reading: Reading) -> Result<Comparison, CommandError> {
        let wanted = self.request.from_cluster;
        let survey = if self.previews_restore() && !self.rebuild.backup_dir().exists() {
            self.rebuild.survey_without_backup_dir()
        } else {
            self.data.insert(self.rebuild.read(reading, wanted)?).survey.clone()
        };
        Ok(Comparison {
            wanted,
            ..Comparison::of_host(&self.rebuild.own.name, survey)
        })
    }

    fn fetch_stored(&mut self, members: &Comparison) -> Result<Stored, CommandError> {
        self.data = None;
        let present = members.sources().next().map(|(_, member)| member.origin);
        let (stored, preview, data) =
            stored::fetch(self.rebuild, self.wanted.expect("a restore names its data"), present)?;
        (self.preview, self.data) = (Some(preview), Some(data));
        Ok(stored)
    }

    fn fetch_ahead(&mut self, _host: &str, ahead: &Ahead) -> Result<Source, CommandError> {
        self.data = None;
        let (source, data) = self.rebuild.read_ahead(Some(ahead.serving))?;
        self.data = Some(data);
        Ok(source)
    }

    fn probe_members(&self, _host: &str, stopping: &[String]) -> Result<Vec<Contact>, CommandError> {
        if self.request.goal.is_restore() {
            refuse_restore_of_serving_member(self.rebuild)?;
        }
        let selected = self.data.as_ref().and_then(|data| data.snapshot.as_ref().ok());
        self.rebuild.probe_members(stopping, selected)
    }

    fn watch_archive(&self, _host: &str, origin: StoragePrefix, watch: Watch) -> Result<ArchiveActivity, CommandError> {
        Ok(self.rebuild.watch_archive(origin, watch))
    }

    fn quotas(&self) -> Vec<(String, ByteSize)> {
        vec![(self.rebuild.own.name.clone(), self.rebuild.spec.quota)]
    }

    fn complete_plan(&mut self, plan: &mut Plan, decision: &Decision) -> Result<(), CommandError> {
        if let Some(refusal) = self.refusal.take() {
            return Err(refusal);
        }
        let ThisHost { rebuild, global, .. } = *self;
        if self.must_join(decision) && !rebuild.member.has_service() {
            return Err(CommandError::usage(
                "a member can join its cluster only under holdfast.service",
            ));
        }

        if !self.is_step_of_cluster {
            self.ca = authority::plan(rebuild, self.request.goal, decision, plan);
        }
        let source = &decision.newest.source;
        if let Some(step) = plan.step_mut(&Action::Rebuild) {
            access::require_known(rebuild, self.request.discards(REVOCATIONS))?;
            if rebuild.bump.is_some() || !rebuild.is_alone() {
                *step = Step::new(
                    Action::Rebuild,
                    step.hosts.clone(),
                    &self.describe_custom_rebuild(source),
                );
            }
            if let Some(trusted) = CaChange::trusted(self.ca.as_ref(), rebuild.spec) {
                plan.compare_ca(source, &trusted);
            }
        }

        // The units need a quorum, and use the host's own configuration. `deploy --restore` passes another one, and
        // starts them itself.
        let has_other_config =
            self.request.goal != Goal::Recover && (global.sent_config.is_some() || !global.flags().is_empty());
        let has_units = rebuild.member.has_service() && rebuild.is_alone() && !has_other_config;
        plan.steps.retain(|step| match step.action {
            Action::Assemble => !step.lines.is_empty() && (has_units || decision.way != Way::Rebuild),
            Action::BackUp => has_units && rebuild.spec.backup.enabled,
            _ => true,
        });

        // A deposed leader may have the highest revision, and still lack acknowledged writes.
        let Position { term, index, .. } = source.position;
        let compares_hosts = self.request.is_plan && !self.request.goal.is_restore() && decision.way == Way::Rebuild;
        if compares_hosts && term > 0 && rebuild.had_other_members() {
            plan.notes.push(format!(
                "this data ends at term {term}, index {index}. Of several hosts, recover the one with the highest term, \
                 and among those the one with the highest index"
            ));
        }

        if self.previews_restore() {
            units::preview_setup(rebuild, plan);
        }
        let on_disk = units::pending_disk_steps(rebuild).into_iter();
        plan.notes
            .extend(on_disk.map(|step| format!("before its question, the run would {step}")));
        Ok(())
    }

    fn read_users(&mut self, decision: &Decision) -> Result<(), CommandError> {
        if self.is_step_of_cluster {
            return Ok(());
        }
        let search = UserSearch {
            restored: decision.newest.source.clone(),
            found: None,
            includes_stored: self.request.goal != Goal::RestoreLatest,
        };

        // The chosen snapshot is in the scratch directory.
        let selected = self.data.as_ref().and_then(|data| data.snapshot.as_ref().ok());
        let scratch = selected.and_then(|selected| Some(selected.scratch.as_ref()?.path().join("users")));
        let reachable = self.data.as_ref().map_or(self.rebuild.spec, |data| &data.reachable);
        self.users = self.rebuild.newest_users(search, reachable, scratch)?;
        Ok(())
    }

    fn execute(&mut self, step: &Step, decision: &Decision) -> Result<(), CommandError> {
        let rebuild = self.rebuild;
        match &step.action {
            Action::SetUp => self.ca.take().expect("the plan has this step").execute(rebuild)?,
            Action::Stop => rebuild.member.stop()?,
            Action::SaveMember => {
                self.data = None;
                rebuild.save_member(
                    self.request.discards(UNSAVED_KEYS) || decision.has_unread_member(&rebuild.own.name),
                )?;
            }
            Action::SaveAhead(ahead) => {
                self.data = None;
                let may_fail = self.request.discards(UNSAVED_KEYS) || !ahead.must_be_saved();
                rebuild.save_ahead(ahead.serving, may_fail)?;
            }
            Action::Rebuild => self.install(decision)?,
            Action::Assemble if self.must_join(decision) => {
                rebuild.member.stop()?;
                self.unlock();
                let own = self.own.as_ref().expect("the host was observed");
                units::rejoin(self.global, own, decision.newest.source.origin.cluster, rebuild.output)?;
            }
            Action::Assemble => {
                rebuild.member.start(true)?;
                self.unlock();
                units::start_timers(rebuild, self.request.goal)?;
            }
            Action::DiscardAhead => rebuild.discard_ahead()?,
            Action::BackUp => {
                self.unlock();
                first_backup::make(rebuild.spec, rebuild.output);
            }
        }
        Ok(())
    }

    fn restart(&self, _host: &str) -> Result<(), CommandError> {
        self.rebuild.member.start(false)
    }

    fn plan_result(&self, plan: &Plan) -> PlanDetails {
        match self.preview.clone() {
            Some(mut preview) => {
                preview.obstacle.clone_from(&plan.obstacle);
                PlanDetails::Restore(preview)
            }
            None if plan.steps.is_empty() => PlanDetails::Unchanged {
                diagnosis: self.situation().diagnose().json(),
                revision: (),
            },
            None => PlanDetails::None {},
        }
    }

    fn finish_empty_plan(&self, situation: &Situation) -> Exit {
        let diagnosis = situation.diagnose();
        self.rebuild.output.line(&diagnosis.headline());
        exit_of_recovery(&diagnosis)
    }

    fn finish(&mut self, plan: &Plan) -> Result<Exit, CommandError> {
        let Rebuild { member, output, .. } = self.rebuild;
        let is_stopped = !member.has_service() && member.status().is_none();
        if is_stopped {
            output.line("Start the server, then restart the clients that watch.");
        } else if plan.steps.is_empty() {
            output.line("There is nothing to recover on this host.");
        } else if !self.rebuild.is_alone() {
            output.line(
                "Run the same command on the other hosts. The cluster serves once a majority of them has started.",
            );
        } else if self.rebuilt.is_some() {
            output.line(RESTART_CLIENTS);
        }

        // The other commands promise only the new member. A recovery is complete when the other hosts have rejoined.
        let (mut exit, mut diagnosis) = (Exit::Done, None);
        if self.request.goal == Goal::Recover && !is_stopped {
            let found = self.situation().diagnose();
            output.line(&found.headline());
            (exit, diagnosis) = (exit_of_recovery(&found), Some(found.json()));
        } else if !is_stopped && let Some(refused) = self.situation().diagnose().find(State::WritesRefused) {
            output.line(&refused.error(ErrorKind::Unhealthy).to_string());
            exit = Exit::Unhealthy;
        }

        // A script must notice this, but must not replace the data once more.
        if self
            .rebuilt
            .as_ref()
            .is_some_and(|rebuilt| rebuilt.may_have_revoked_users)
        {
            output.line("The data is restored, but revoked applications may have access to it; see the warning above.");
            exit = Exit::Unhealthy;
        }

        match self.rebuilt.take() {
            Some(rebuilt) => output.result(RebuiltMember {
                backup: rebuilt.source,
                revision: rebuilt.data.revision,
                keys: rebuilt.data.keys,
                kept: rebuilt.data.kept,
                token: rebuilt.token,
                member: rebuilt.member,
                cluster: rebuilt.cluster,
                copy: None,
                diagnosis,
            }),
            None => output.result(NoRebuild {
                revision: (),
                diagnosis,
            }),
        }
        Ok(exit)
    }
}

/// A restore on one host cannot stop the other members, so the operator must have stopped all of them.
pub(super) fn refuse_restore_of_serving_member(rebuild: &Rebuild<'_>) -> Result<(), CommandError> {
    let Some(description) = rebuild.member.describe_if_has_leader() else {
        return Ok(());
    };
    let url = rebuild.spec.local_client();
    let cause = format!("the server answers at {url} ({description}), and a restore would replace its data");
    let stop = shell_command!["systemctl", "disable", "--now", "holdfast.service"];
    let hint = Hint::run("to restore anyway, first run on all hosts of the cluster", stop);
    Err(CommandError::refused(cause).hint(hint))
}

fn exit_of_recovery(diagnosis: &Diagnosis) -> Exit {
    if diagnosis.find(State::MembersMissing).is_some() {
        Exit::PartlyDone
    } else if diagnosis.findings.iter().any(|finding| finding.state.affects_service()) {
        Exit::Unhealthy
    } else {
        Exit::Done
    }
}
