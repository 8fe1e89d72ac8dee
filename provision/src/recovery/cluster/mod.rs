//! The pipeline's target on the hosts of a cluster's file, which it reaches over ssh.

pub(super) mod requests;
mod steps;
pub(super) mod stored;

use provision_base::text::list_words;

use self::requests::{Access, ProbeMembers, ReadAhead, ReadData, ReadUsers, WatchArchive};
use self::stored::Wanted;
use super::decision::{Decision, Stored, Way};
use super::host::users::{NewestUsers, UserSearch};
use super::liveness::{ArchiveActivity, Contact, Watch};
use super::pipeline::{self, Target};
use super::plan::{Action, Plan, Step};
use super::request::{Goal, Request};
use super::results::PlanDetails;
use crate::backup::catalog::ahead::Ahead;
use crate::client::parallel_map;
use crate::command::guard::Consent;
use crate::command::{CommandError, rerun};
use crate::config::{ByteSize, StoragePrefix};
use crate::deploy::context::Context;
use crate::deploy::converge::{self, Run, with_next_step};
use crate::deploy::observe::{Host, RecoveryRecord, find_backups};
use crate::deploy::{confirm, execute, plan as deployment, situation};
use crate::diagnosis::{Condition, Situation};
use crate::exit_code::Exit;
use crate::output::StepStatus;
use crate::remote::Script;
use crate::survey::{Comparison, Reading, Source, Survey, UnreadKind};

#[derive(PartialEq)]
pub(super) enum Task {
    Recover,
    /// `description` has the source as the operator has typed it.
    Restore {
        wanted: Wanted,
        description: String,
    },
}

impl Task {
    /// The request in a [`RecoveryRecord`]. All releases write the same.
    fn description(&self) -> &str {
        match self {
            Task::Recover => "recover the quorum",
            Task::Restore { description, .. } => description,
        }
    }
}

struct Cluster<'a> {
    context: &'a Context<'a>,
    request: &'a Request,
    task: &'a Task,
    run: Run,
    hosts: Vec<Host>,
    users: Option<NewestUsers>,
}

pub(super) fn run(context: &Context<'_>, run: Run, request: Request, task: &Task) -> Result<Exit, CommandError> {
    let is_plan = request.is_plan;
    let result = begin_or_resume(context, run, request, task);
    if is_plan {
        context.remove_staged_files();
    }
    result.map_err(|error| with_next_step(context, error))
}

fn begin_or_resume(
    context: &Context<'_>,
    mut run: Run,
    mut request: Request,
    task: &Task,
) -> Result<Exit, CommandError> {
    run.is_recovery = true;
    let hosts = run.observe(context)?;

    // An operator who repeats an interrupted command must not lose the writes since its new cluster began.
    match RecoveryRecord::find(&hosts) {
        Some((host, record)) if request.goal.is_restore() && record.request == task.description() => {
            let text = "has already restored this; the run continues from there, and keeps what was written since";
            context.show(StepStatus::Ok, host.name(), "restore", text);
            return converge::converge(context, &mut run);
        }
        Some((host, _)) if request.goal == Goal::ForceNewCluster && host.state.member.is_some() => {
            request.goal = Goal::Recover;
        }
        _ if request.goal.is_restore() && !context.options.upgrade.may_repeat => {
            refuse_if_finished(&hosts, task.description())?;
        }
        _ => {}
    }

    let request = &request;
    let mut cluster = Cluster {
        context,
        request,
        task,
        run,
        hosts,
        users: None,
    };
    pipeline::run(&mut cluster, request, context.output)
}

fn refuse_if_finished(hosts: &[Host], task: &str) -> Result<(), CommandError> {
    let is_finished = hosts
        .iter()
        .filter(|host| host.state.member.is_some())
        .filter_map(|host| host.recovery.as_ref())
        .any(|record| record.is_finished && record.request == task);
    if !is_finished {
        return Ok(());
    }

    let text = "this restore was interrupted, and another run has finished it";
    let again = rerun::hint("to restore once more, and undo what was written since", &["--again"]);
    Err(CommandError::of_hosts(Exit::RefusedForSafety, text).hint(again))
}

/// A refusal keeps its exit code, although the hosts may have been set up for the survey.
fn keeping_refusal(error: CommandError) -> CommandError {
    if error.exit() == Exit::RefusedForSafety {
        return error.without_progress_note();
    }
    error
}

impl Cluster<'_> {
    fn host(&self, name: &str) -> &Host {
        self.hosts
            .iter()
            .find(|host| host.name() == name)
            .expect("a plan has only observed hosts")
    }

    fn survey(&self, host: &Host, reading: Reading) -> Result<Survey, CommandError> {
        host.remote.send(&ReadData {
            reading,
            from_cluster: self.request.from_cluster,
            access: if self.request.is_plan {
                Access::ReadOnly
            } else {
                Access::Full
            },
        })
    }

    /// The steps of a deployment as one step of the pipeline.
    fn step_of(&self, action: Action, steps: &[deployment::Step<'_>]) -> Step {
        let mut lines = Vec::new();
        for step in steps {
            let describe = |host: &&Host| {
                (
                    host.name().to_owned(),
                    execute::describe(self.context, &step.action, host).1,
                )
            };
            lines.extend(step.hosts.iter().map(describe));
        }
        Step::of_lines(action, lines)
    }

    /// Tells the planner of deployments which data the decision gives up.
    fn intend(&mut self, decision: &Decision) {
        // A data directory with only the remains of an interrupted restore has no member, but is not empty either.
        let has_remains = |host: &&Host| host.state.has_data && host.state.observation.condition == Condition::Empty;
        let with_remains = self.hosts.iter().filter(has_remains).map(|host| host.name().to_owned());
        self.run.intent.replace = decision.given_up.iter().cloned().chain(with_remains).collect();
        if let Way::Start { voters } = decision.way {
            self.run.intent.voters = Some(voters);
        }
    }
}

impl Target for Cluster<'_> {
    fn cluster_name(&self) -> &str {
        self.context.file.name.as_str()
    }

    /// Leaves out the data that the operator has given up in an interrupted run.
    fn observe(&mut self) -> Result<Situation, CommandError> {
        deployment::before_comparison(&self.hosts, &self.run.intent(self.context)?)?;

        let mut situation = situation::of_hosts(self.context, &self.hosts);
        for member in &mut situation.members {
            let is_given_up = |host: &Host| host.name() == member.name && was_given_up(host, &self.hosts);
            if self.hosts.iter().any(is_given_up) {
                member.condition = Condition::Empty;
            }
        }

        let moved = situation.select(|member| situation.has_moved(member) && !member.is_serving());
        if !moved.is_empty() && self.context.keeps_settings() && !self.request.goal.is_restore() {
            let cause = format!(
                "the address of {} has changed, but a recovery keeps the settings that the hosts have",
                list_words(&moved)
            );
            let apply = rerun::hint("to apply the file, with its addresses", &["--overwrite-drift"]);
            return Err(CommandError::refused(cause).hint(apply));
        }
        Ok(situation)
    }

    fn plan_setup(&mut self, reading: Reading) -> Result<Plan, CommandError> {
        let is_restore = self.request.goal.is_restore();
        let is_needed = is_restore || (reading == Reading::Everything && need_setup_to_read(&self.hosts));
        if !is_needed {
            return Ok(Plan::default());
        }

        // After a total loss, the newest backup says which CA and which protections the cluster had.
        if self.hosts.iter().all(|host| !host.state.has_data) {
            self.run.intent.backups = find_backups(&self.hosts[0].remote, self.request.from_cluster)?;
        }
        let setup = deployment::before_restore(&self.hosts, &self.run.intent(self.context)?)?;

        // A restore should not stop a cluster that a host then cannot join. A recovery first ends the outage.
        let has_only_checks = setup.steps.iter().all(|step| step.action.is_check());
        if setup.steps.is_empty() || (has_only_checks && (self.request.is_plan || !is_restore)) {
            return Ok(Plan::default());
        }
        Ok(Plan {
            steps: vec![self.step_of(Action::SetUp, &setup.steps)],
            losses: confirm::with_undone(self.context, &self.hosts, &setup.losses, &self.request.consents),
            notes: setup.notes,
            ..Plan::default()
        })
    }

    fn set_up(&mut self) -> Result<(), CommandError> {
        let context = self.context;
        context.secrets.create()?;
        execute::steps(
            context,
            &deployment::before_restore(&self.hosts, &self.run.intent(context)?)?.steps,
        )?;
        self.hosts = self.run.observe(context)?;
        Ok(())
    }

    /// The hosts read in parallel. One that fails counts as a source that cannot be read.
    fn read(&mut self, reading: Reading) -> Result<Comparison, CommandError> {
        let is_configured = |host: &&Host| host.present.is_some() && !was_given_up(host, &self.hosts);
        let configured = || self.hosts.iter().filter(is_configured);

        // Hosts without data or backups of their own all see the same bucket.
        let reads_backups = reading == Reading::Everything;
        let mut asked: Vec<&Host> = configured()
            .filter(|host| host.state.has_data || (reads_backups && host.has_backups()))
            .collect();
        if asked.is_empty() && reads_backups {
            asked.extend(configured().next());
        }

        let table = self.context.output.progress_table("compare");
        let surveys = parallel_map(asked, |host| {
            let row = table.row(host.name());
            row.show("reading its data");
            let unread = |error: CommandError| Survey::unread_member(UnreadKind::Member, error.to_string());
            (
                host.name().to_owned(),
                self.survey(host, reading).unwrap_or_else(unread),
            )
        });
        Ok(Comparison {
            surveys,
            wanted: self.request.from_cluster,
        })
    }

    fn fetch_stored(&mut self, members: &Comparison) -> Result<Stored, CommandError> {
        match self.task {
            Task::Restore { wanted, .. } => self.fetch(wanted, members),
            Task::Recover => unreachable!("only a restore names its data"),
        }
    }

    fn fetch_ahead(&mut self, host: &str, ahead: &Ahead) -> Result<Source, CommandError> {
        self.query(host, &ReadAhead(ahead.serving), "reading the data")
            .map_err(keeping_refusal)
    }

    fn probe_members(&self, host: &str, stopping: &[String]) -> Result<Vec<Contact>, CommandError> {
        // A restore replaces the data of all hosts, whatever they do meanwhile.
        let stopping = if self.request.goal.is_restore() {
            self.hosts.iter().map(|host| host.name().to_owned()).collect()
        } else {
            stopping.to_vec()
        };
        self.query(host, &ProbeMembers { stopping }, "probing the other members")
            .map_err(keeping_refusal)
    }

    fn watch_archive(&self, host: &str, origin: StoragePrefix, watch: Watch) -> Result<ArchiveActivity, CommandError> {
        let activity = "waiting to see whether the log archive still grows";
        self.query(host, &WatchArchive { origin, watch }, activity)
    }

    fn quotas(&self) -> Vec<(String, ByteSize)> {
        let quota = |host: &Host| (host.name().to_owned(), host.spec().quota);
        self.hosts.iter().map(quota).collect()
    }

    fn complete_plan(&mut self, plan: &mut Plan, decision: &Decision) -> Result<(), CommandError> {
        if decision.way != Way::Rebuild {
            self.intend(decision);
        }
        let (context, hosts) = (self.context, &self.hosts);
        let intent = self.run.intent(context)?;

        if decision.way == Way::Rebuild {
            let best = self.host(&decision.newest.host);
            plan.compare_ca(&decision.newest.source, &best.state.pki.trusted);

            let setup = deployment::before_recovery(hosts, &intent)?;
            plan.steps.insert(0, self.step_of(Action::SetUp, &setup.steps));
            plan.losses.extend(setup.losses);
        } else if decision.replaces_data() {
            plan.losses
                .extend(deployment::before_comparison(hosts, &intent)?.losses);
        } else {
            // No member stops, so the planner already knows its first round in detail.
            let round = deployment::deployment(hosts, &intent)?;
            let step = plan.step_mut(&Action::Assemble).expect("every plan has it");
            let mut detailed = self.step_of(Action::Assemble, &round.steps);
            step.lines.retain(|(host, _)| !detailed.hosts.contains(host));
            detailed.lines.append(&mut step.lines);

            // Only a cluster that serves can list its users.
            if self.request.is_plan && decision.way == Way::Keep {
                detailed
                    .lines
                    .extend(converge::preview_clients(context, hosts, &round)?);
            }
            *step = detailed;
            plan.losses.extend(round.losses);
        }
        plan.losses = confirm::with_undone(context, hosts, &plan.losses, &self.request.consents);

        // `deploy --restore` and `--overwrite-drift` also apply the file.
        confirm::show_settings(context, hosts);

        plan.steps.retain(|step| match step.action {
            Action::BackUp => step.hosts.iter().any(|name| self.host(name).spec().backup.enabled),
            _ => true,
        });

        // A restore on empty hosts replaces nothing, but a name that the operator has given must be right.
        if self.request.goal.is_restore() && hosts.iter().all(|host| !host.state.has_data) {
            plan.needs_confirmation = self.request.confirmation.is_some();
        }
        Ok(())
    }

    fn accept(&mut self, consents: &[Consent]) {
        self.run.intent.consents = consents.to_vec();
    }

    /// The members come first, because no stored data needs to be fetched that one of them has.
    fn read_users(&mut self, decision: &Decision) -> Result<(), CommandError> {
        let is_readable = |host: &&Host| host.present.is_some() && !was_given_up(host, &self.hosts);
        let hosts = || self.hosts.iter().filter(is_readable);
        let search = |host: &Host, found, includes_stored| {
            let request = ReadUsers(UserSearch {
                restored: decision.newest.source.clone(),
                found,
                includes_stored,
            });
            self.query(host.name(), &request, "reading the users")
                .map_err(keeping_refusal)
        };

        let (chosen, is_older) = (
            self.host(&decision.newest.host),
            self.request.goal != Goal::RestoreLatest,
        );
        let mut found = None;
        for host in hosts().filter(|host| host.state.has_data && *host != chosen) {
            found = search(host, found, false)?;
        }
        found = search(chosen, found, is_older)?;

        // Without a bucket, each host has backups and an archive of its own.
        if is_older && chosen.spec().backup.remote.is_none() {
            for host in hosts().filter(|host| !host.state.has_data && *host != chosen && host.has_backups()) {
                found = search(host, found, true)?;
            }
        }
        self.users = found;
        Ok(())
    }

    fn execute(&mut self, step: &Step, decision: &Decision) -> Result<(), CommandError> {
        self.execute_step(step, decision)
    }

    fn restart(&self, host: &str) -> Result<(), CommandError> {
        self.query(host, &requests::RecoveryStep::Start, "starting the member")
    }

    fn plan_result(&self, _plan: &Plan) -> PlanDetails {
        PlanDetails::Scope {
            partial: self.hosts.iter().all(|host| host.state.member.is_none()),
        }
    }

    fn finish(&mut self, plan: &Plan) -> Result<Exit, CommandError> {
        // The reports still have the finding that this step has ended.
        if plan.steps.iter().any(|step| step.action == Action::DiscardAhead) {
            self.hosts = self.run.observe(self.context)?;
        }
        converge::finish(self.context, &mut self.run, &self.hosts)
    }
}

/// A member that serves again may have new writes, which nobody has given up.
fn was_given_up(host: &Host, hosts: &[Host]) -> bool {
    host.state.member.is_none() && RecoveryRecord::find(hosts).is_some_and(|(_, record)| record.gives_up(host))
}

/// Whether there is data that only a host without a configuration can read: the bucket, or a disk that it has kept.
fn need_setup_to_read(hosts: &[Host]) -> bool {
    let has_kept_backups = |host: &Host| {
        let dir = host.remote.run(&Script::FindDir(host.spec().backup.dir.as_str()));
        !dir.is_ok_and(|dir| dir.is_empty()) && host.has_backups()
    };
    let has_unread_data = |host: &Host| host.present.is_none() && (host.state.has_data || has_kept_backups(host));

    let has_survivor = hosts.iter().any(Host::has_usable_data);
    !has_survivor || hosts.iter().any(has_unread_data)
}
