//! Executes the steps of [`join_cluster`] on this host and in its cluster.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use crate::backup::commands as backup;
use crate::checks::{DataState, data_state, preflight};
use crate::client::contact::{contact, own_peer};
use crate::client::{
    Alarm, ClusterLock, MemberAddress, MemberClient, MemberError, MemberStatus, MembershipClient,
    acquire_lock_unless_full, ensure_held, health,
};
use crate::clock;
use crate::command::confirm::{PlannedStep, finish_plan_only, show_steps};
use crate::command::{CommandError, ErrorKind, Hint, rerun, shell_command};
use crate::config::{ClusterId, ClusterRecord, HttpUrl, MemberId, MemberName, RecordedMember, Stage, size_warning};
use crate::exit_code::Exit;
use crate::host::disk::data_origin;
use crate::host::has_data;
use crate::host::{Host, MemberDirs, UnitAction, attach_data_disk, disk_steps, set_aside};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{PreparedTarget, WhenMissing, configuration, lock_host, prepare};
use crate::membership::results::{CancelledJoin, JoinedMember};
use crate::membership::{DataDirContent, JoinEnvironment, JoinMode, JoinState, JoinStep, join_cluster, plan_steps};
use crate::output::{Output, StepLine, StepStatus};
use crate::paths::{self, SERVER_UNIT};
use crate::pki::CaCopy;
use crate::pki::commands::{sharing, token};
use crate::setup::confirm::losses;
use crate::setup::execute::record_cluster;
use crate::setup::plan::Goal;
use crate::setup::{self, first_boot_state};

/// How long a learner may take to catch up: a large database on a slow network needs minutes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1800);
/// Pause between two attempts to promote a learner.
const PROMOTE_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long the members may take to clear the alarm of a removed member, including an election.
const ALARM_TIMEOUT: Duration = Duration::from_secs(30);

/// Arguments of all commands that change the membership of the cluster.
#[derive(Debug, Default, Args)]
pub(crate) struct MembershipArguments {
    /// The peer URL of a member of the cluster; defaults to those in cluster.members
    #[arg(long, value_name = "URL")]
    pub(crate) peer: Option<HttpUrl>,
    /// Print the plan and change nothing
    #[arg(long, visible_alias = "dry-run")]
    pub(crate) plan: bool,
    /// Skip the backup
    #[arg(long)]
    pub(crate) no_backup: bool,
    /// Skip the checks of this host, which the caller has just run.
    #[arg(skip)]
    pub(crate) checked: bool,
}

/// Makes this host a voting member, without a question.
pub(crate) fn join(
    global: &GlobalArguments,
    membership: &MembershipArguments,
    mode: JoinMode,
    output: &Output,
) -> Result<Exit, CommandError> {
    join_if(global, membership, mode, || Ok(true), output)
}

/// Like [`join`], if `is_confirmed` agrees to the steps that were shown.
pub(super) fn join_if(
    global: &GlobalArguments,
    membership: &MembershipArguments,
    mode: JoinMode,
    is_confirmed: impl FnOnce() -> Result<bool, CommandError>,
    output: &Output,
) -> Result<Exit, CommandError> {
    let _lock = lock_host(global)?;
    let mut environment = HostJoinEnvironment::open(global, membership, mode, output)?;
    setup::confirm::exposure::refuse_unchosen(global, &environment.prepared)?;
    let pending = environment.show_plan(mode)?;
    if pending != Exit::Done {
        setup::confirm::refuse_shared_dirs(&environment.prepared)?;
    }
    if membership.plan {
        return Ok(finish_plan_only(pending, output));
    }
    if pending != Exit::Done && !is_confirmed()? {
        output.line("Nothing was changed.");
        return Ok(Exit::Done);
    }

    // The disk for the data may be blank, and is formatted here.
    attach_data_disk(&environment.prepared.configuration.spec)?;
    environment.prepared.refresh()?;
    run_steps(&mut environment, mode)
}

pub(super) fn undo_join(
    global: &GlobalArguments,
    membership: &MembershipArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let _lock = lock_host(global)?;
    HostJoinEnvironment::open(global, membership, JoinMode::Join, output)?.undo()
}

/// Replaces this host's member without a question. The caller holds the host's lock and the cluster's `lock`.
pub(super) fn replace_holding(
    lock: ClusterLock,
    global: &GlobalArguments,
    prepared: PreparedTarget,
    membership: &MembershipArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let mut environment = HostJoinEnvironment::new(global, prepared, membership, output)?;
    environment.lock = Some(Some(lock));
    run_steps(&mut environment, JoinMode::Replace)
}

fn run_steps(environment: &mut HostJoinEnvironment<'_>, mode: JoinMode) -> Result<Exit, CommandError> {
    let taken = join_cluster(environment, mode)?;
    let state = environment.observe()?;
    first_boot_state::mark_done("an operator")?;
    backup::fix_ownership(&environment.prepared.configuration.spec)?;
    let output = environment.output;
    data_origin::record(
        &environment.prepared.configuration.spec,
        Path::new(paths::MAINTENANCE_DIR),
        output,
    );
    let spec = &environment.prepared.configuration.spec;
    token::start_signing(spec, output);
    sharing::become_signer(spec, sharing::NEW_MEMBER_WAIT, output);
    CaCopy::update_or_warn(spec, output);
    let id = state.serving.unwrap_or_default();
    output.result(JoinedMember {
        changed: taken,
        cluster_id: state.cluster_id,
        member_id: id,
        members: state.members.len(),
    });
    let summary = match taken {
        0 => "Nothing changed: this host is a voting member",
        _ => "This host is a voting member",
    };
    let voters = state.members.iter().filter(|member| !member.is_learner);
    // `deploy` passes through even sizes, and warns only about the final one.
    if let Some(note) = size_warning(voters.count()).filter(|_| !output.is_json()) {
        output.progress(&note);
    }
    output.line(&format!(
        "{summary}: {id} of cluster {}, with {} members. Next: provision members",
        state.cluster_id,
        state.members.len()
    ));
    Ok(Exit::Done)
}

fn lock_step() -> PlannedStep {
    ("lock", "take the cluster's lock".to_owned())
}

/// The steps that precede a membership change.
pub(crate) fn preparations(membership: &MembershipArguments) -> Vec<PlannedStep> {
    let mut steps = vec![lock_step()];
    if !membership.no_backup {
        steps.push(("backup", "make a backup".to_owned()));
    }
    steps
}

pub(super) fn report_step(output: &Output, next: &JoinStep, elapsed: Option<Duration>) {
    output.step(&StepLine {
        status: StepStatus::Changed,
        phase: next.phase(),
        detail: &next.to_string(),
        elapsed,
        facts: json!({ "action": next.phase() }),
    });
}

struct HostJoinEnvironment<'a> {
    global: &'a GlobalArguments,
    prepared: PreparedTarget,
    name: String,
    peer: String,
    membership: &'a MembershipArguments,
    /// The member that the last `observe` used.
    via: Option<MemberAddress>,
    /// The cluster that the first `observe` found.
    cluster_id: Option<ClusterId>,
    checked: bool,
    has_backup: bool,
    /// Whether the last `observe` found the alarm CORRUPT raised for this host's member.
    is_corrupt: bool,
    /// The cluster's lock, taken before the first step. `Some(None)` means that the cluster is out of space and cannot
    /// grant a lock.
    lock: Option<Option<ClusterLock>>,
    output: &'a Output,
}

impl<'a> HostJoinEnvironment<'a> {
    fn open(
        global: &'a GlobalArguments,
        membership: &'a MembershipArguments,
        mode: JoinMode,
        output: &'a Output,
    ) -> Result<HostJoinEnvironment<'a>, CommandError> {
        // The disk may have the data of an earlier attempt. A replacement changes nothing before its question.
        if mode == JoinMode::Join && !membership.plan {
            attach_data_disk(&configuration(global, WhenMissing::Refuse)?.spec)?;
        }
        HostJoinEnvironment::new(global, prepare(global, WhenMissing::Refuse)?, membership, output)
    }

    fn new(
        global: &'a GlobalArguments,
        prepared: PreparedTarget,
        membership: &'a MembershipArguments,
        output: &'a Output,
    ) -> Result<HostJoinEnvironment<'a>, CommandError> {
        let spec = &prepared.configuration.spec;
        let needs = |key: &str| {
            CommandError::new(
                ErrorKind::BadConfiguration,
                format!("a member of a cluster needs {key}, which is not configured on this host"),
            )
            .hint(Hint::run("see", shell_command!["provision", "explain", "cluster.mode"]))
        };
        crate::command::guard::refuse_any(&losses::of_settings(&prepared))?;
        let name = spec.fixed_name().ok_or_else(|| needs("node.name"))?.to_owned();
        let peer = own_peer(spec).ok_or_else(|| needs("listen.advertise_peer"))?;
        Ok(HostJoinEnvironment {
            global,
            prepared,
            name,
            peer,
            membership,
            via: None,
            cluster_id: None,
            checked: membership.checked,
            has_backup: membership.no_backup,
            is_corrupt: false,
            lock: None,
            output,
        })
    }

    /// Shows the remaining steps, if any.
    fn show_plan(&mut self, mode: JoinMode) -> Result<Exit, CommandError> {
        let left = plan_steps(&self.observe()?, mode)?;
        if left.is_empty() {
            return Ok(Exit::Done);
        }
        let disk = disk_steps(&self.prepared.configuration.spec);
        let mut planned: Vec<PlannedStep> = disk
            .iter()
            .map(|step| (setup::execute::DISK_PHASE, step.to_string()))
            .collect();
        planned.push(("check", "check this host".to_owned()));
        if left.iter().any(JoinStep::changes_membership) {
            planned.extend(preparations(self.membership));
        } else {
            planned.push(lock_step());
        }
        planned.extend(left.iter().map(|next| (next.phase(), next.to_string())));
        show_steps(&planned, self.output);
        Ok(Exit::ChangesPending)
    }

    fn via(&self) -> &MemberAddress {
        self.via.as_ref().expect("observe runs before each step")
    }

    fn cluster(&self) -> Result<MembershipClient, MemberError> {
        MembershipClient::connect(self.via())
    }

    /// Holds the cluster's lock: two hosts that join or replace members at the same time could cause a loss of quorum.
    fn hold_cluster_lock(&mut self) -> Result<(), CommandError> {
        let spec = &self.prepared.configuration.spec;
        let held = match &self.lock {
            Some(lock) => ensure_held(lock.as_ref()).map_err(CommandError::from),
            None => acquire_lock_unless_full(spec, self.via(), "a new member")
                .map(|lock| self.lock = Some(lock))
                .map_err(CommandError::from),
        };
        held.map_err(|error| {
            CommandError::new(ErrorKind::Deferred, format!("not now: {}", error.cause()))
                .with_hints(error.hints().to_vec())
        })
    }

    fn back_up(&mut self) -> Result<(), CommandError> {
        let server = paths::SERVER_BINARY.as_ref();
        backup::before_change(self.global, self.via(), server, self.output).map_err(|error| {
            CommandError::refused(format!("the backup before the change failed: {}", error.cause()))
                .with_hints(error.hints().to_vec())
                .hint(rerun::hint("to continue without a backup", &["--no-backup"]))
        })?;
        self.has_backup = true;
        Ok(())
    }

    fn record_membership(&mut self, stage: Stage, id: MemberId) -> Result<(), CommandError> {
        let list = self.cluster()?.list()?;
        let mut members = Vec::new();
        for member in &list.members {
            let name = match MemberName::try_from(member.name.clone()) {
                _ if member.id == id => self.name.clone(),
                Ok(name) => name.to_string(),
                // The server compares only the members' addresses, so a member without a valid name is listed under its
                // id.
                Err(_) => member.id.to_string(),
            };
            for peer in &member.peer_urls {
                // Validate the URL, because it is written to the server's member list, in a file that every command
                // reads.
                let peer: HttpUrl = peer.parse().map_err(|why| {
                    CommandError::refused(format!(
                        "member {} of the cluster has a peer URL that this host cannot use: {why}",
                        member.id
                    ))
                    .hint(Hint::text("correct it with holdfast member update"))
                })?;
                members.push(RecordedMember {
                    name: name.clone(),
                    peer: peer.to_string(),
                });
            }
        }
        let record = ClusterRecord {
            stage,
            is_single: false,
            cluster_id: Some(list.cluster_id),
            member_id: Some(id),
            members,
        };
        record_cluster(&mut self.prepared.host, Some(record))?;
        self.prepared.refresh()
    }

    fn start(&mut self) -> Result<(), CommandError> {
        setup::apply_files(&mut self.prepared, Goal::Serving, self.output)?;
        self.prepared.refresh()
    }

    fn remove(&mut self, id: MemberId) -> Result<(), CommandError> {
        self.cluster()?.remove(id)?;
        if self.is_corrupt {
            // The members clear the alarm of a removed member. If they do not, the next step fails to take the lock.
            let is_cleared = |status: &MemberStatus| !status.alarms().contains(&Alarm::Corrupt);
            clock::wait_for(ALARM_TIMEOUT, || {
                MemberClient::status_at(self.via()).ok().filter(is_cleared)
            });
        }
        Ok(())
    }

    fn move_data_aside(&mut self) -> Result<(), CommandError> {
        let prepared = &mut self.prepared;
        if prepared.host.unit(SERVER_UNIT)?.active {
            prepared.host.act_on_unit(SERVER_UNIT, UnitAction::Stop)?;
        }
        let spec = &prepared.configuration.spec;
        let seconds = clock::unix_seconds();
        for (kind, dir) in MemberDirs::of(spec).with_kinds() {
            if let Some(to) = set_aside(kind, dir, seconds)? {
                self.output.progress(&format!("The old data is in {}", to.display()));
            }
        }
        if has_data(spec) {
            return Err(CommandError::refused(format!("{} is not empty", spec.data_dir))
                .hint(Hint::text("move its content away and run the command again")));
        }
        prepared.refresh()
    }

    fn promote(&mut self, id: MemberId) -> Result<(), CommandError> {
        let deadline = clock::now() + CATCH_UP_TIMEOUT;
        let mut last_error = String::new();
        let bar = self.output.bar("catch up");
        loop {
            // Only the leader knows whether the learner has caught up, so attempt the promotion to find out.
            let error = match self.cluster().and_then(|mut cluster| cluster.promote(id)) {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            if clock::now() >= deadline {
                return Err(error.into());
            }
            if error.to_string() != last_error {
                last_error = error.to_string();
                bar.clear();
                self.output.progress(&format!("Not yet: {last_error}"));
            }
            if bar.is_shown()
                && let Some((own, total)) = self.applied()
            {
                bar.count("reading the cluster's log", own, total);
            }
            std::thread::sleep(PROMOTE_RETRY_INTERVAL);
        }
    }

    /// The applied indexes of this host's member and of the contacted member.
    fn applied(&self) -> Option<(u64, u64)> {
        let own = MemberAddress::local(&self.prepared.configuration.spec);
        let applied = |address| Some(MemberClient::status_at(address).ok()?.applied_index);
        Some((applied(&own)?, applied(self.via.as_ref()?)?))
    }

    /// Cancels the addition of a member that never started.
    fn undo(&mut self) -> Result<Exit, CommandError> {
        let state = self.observe()?;
        let own = state
            .members
            .iter()
            .find(|member| member.peer_urls.contains(&state.peer) && member.client_urls.is_empty());
        let is_joining = state
            .record
            .as_ref()
            .is_some_and(|record| record.stage == Stage::Joining);
        if state.data != DataDirContent::Empty || state.serving.is_some() {
            return Err(CommandError::refused(
                "this host has already started as a member, so its addition cannot be cancelled",
            )
            .hint(Hint::run(
                "to remove it, run on another host",
                shell_command!["provision", "replace", self.name],
            )));
        }

        if self.membership.plan {
            let mut steps =
                Vec::from_iter(own.map(|own| ("remove", format!("remove the unstarted member {}", own.id))));
            if is_joining {
                steps.push(("record", "forget that this host was joining".to_owned()));
            }
            show_steps(&steps, self.output);
            let exit = if steps.is_empty() {
                Exit::Done
            } else {
                Exit::ChangesPending
            };
            return Ok(finish_plan_only(exit, self.output));
        }

        if let Some(own) = own {
            self.cluster()?.remove(own.id)?;
        }
        if is_joining {
            record_cluster(&mut self.prepared.host, None)?;
            self.prepared.refresh()?;
        }
        self.output.result(CancelledJoin { removed: own.is_some() });
        self.output.line(match own {
            Some(_) => "This host was removed from the cluster's members.",
            None => "Nothing to cancel: this host is not among the cluster's members.",
        });
        Ok(Exit::Done)
    }
}

impl JoinEnvironment for HostJoinEnvironment<'_> {
    fn observe(&mut self) -> Result<JoinState, CommandError> {
        let spec = &self.prepared.configuration.spec;
        let record = self.prepared.record();
        let contact = contact(spec, record, self.membership.peer.as_ref())?;
        let wal = spec.wal_dir.as_ref().map(|dir| dir.as_path());
        let other = |what: &str| DataDirContent::Other(format!("{} {what}", spec.data_dir));
        let data = match data_state(spec.data_dir.as_path(), wal) {
            DataState::Empty => DataDirContent::Empty,
            DataState::Member => DataDirContent::Member,
            DataState::Incomplete(what) => other(&format!("has incomplete member data, without {what}")),
            DataState::NotADatabase => other("has another file in place of the database"),
            DataState::Unreadable => other("cannot be read"),
        };
        let url = MemberAddress::local(spec);
        let own = MemberClient::status_at(&url).ok();
        let cluster_id = contact.view.cluster_id;
        if let Some(own) = own.as_ref().filter(|own| own.cluster_id != cluster_id)
            && own.leader_id.is_some()
        {
            return Err(CommandError::refused(format!(
                "this host's member serves cluster {}, but {} belongs to cluster {cluster_id}",
                own.cluster_id, contact.via
            ))
            .hint(Hint::run(
                "if the member's data is not needed, run this again after",
                shell_command!["systemctl", "stop", SERVER_UNIT],
            )));
        }
        if *self.cluster_id.get_or_insert(cluster_id) != cluster_id {
            return Err(CommandError::refused(format!(
                "{} belongs to cluster {cluster_id}, but the member contacted earlier belongs to another",
                contact.via
            ))
            .hint(Hint::text("name a member of the right cluster with --peer URL")));
        }
        let own = own.filter(|own| own.cluster_id == cluster_id);
        // An unhealthy member does not count as serving, whatever its status says.
        let own = own.filter(|own| own.is_learner || health(&url).is_ok_and(|health| health.is_serving()));
        self.is_corrupt = contact.view.voting_beside_corrupt(&self.name).is_some();
        let healthy = contact.view.healthy_for_replacing(&self.name);
        self.via = Some(contact.via);
        Ok(JoinState {
            name: self.name.clone(),
            peer: self.peer.clone(),
            data,
            record: self.prepared.record().cloned(),
            pending: self
                .prepared
                .facts
                .is_pending(&self.prepared.desired, paths::CLUSTER_FILE),
            serving: own.map(|own| own.member_id),
            cluster_id: contact.view.cluster_id,
            members: contact.view.listed(),
            healthy,
        })
    }

    fn execute(&mut self, next: &JoinStep) -> Result<(), CommandError> {
        if !self.checked {
            let output = self.output;
            output.progress("Checking this host (the disk probe takes up to ten seconds)");
            let findings = preflight::findings(&self.prepared.configuration.spec, output)?;
            if preflight::has_failed(&findings) {
                let error = CommandError::new(ErrorKind::CheckFailed, "a check failed, so nothing was changed");
                return Err(error.hint(Hint::text(preflight::advice(&findings))));
            }
            self.checked = true;
        }
        // Under that alarm the cluster grants no lock, so no other host can begin a change either.
        if !self.is_corrupt {
            self.hold_cluster_lock()?;
        }
        if next.changes_membership() && !self.has_backup {
            // The backup may take long, so observe the state again before the next step.
            return self.back_up();
        }
        let start_time = clock::now();
        match next {
            JoinStep::Remove { id } => self.remove(*id)?,
            JoinStep::MoveDataAside => self.move_data_aside()?,
            JoinStep::Add => {
                let id = self.cluster()?.add_learner(&self.peer)?;
                self.record_membership(Stage::Joining, id)?;
            }
            JoinStep::RecordJoining { id } => self.record_membership(Stage::Joining, *id)?,
            JoinStep::Start { id } => {
                // Record the membership again, because the server must start with the current list of members.
                self.record_membership(Stage::Joining, *id)?;
                self.start()?;
            }
            JoinStep::Promote { id } => self.promote(*id)?,
            JoinStep::RecordMember { id } => {
                self.record_membership(Stage::Member, *id)?;
                self.start()?;
            }
            JoinStep::Done => {}
        }
        report_step(self.output, next, Some(start_time.elapsed()));
        Ok(())
    }
}
