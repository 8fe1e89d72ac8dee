//! `provision recover` on one host.

use std::path::{Path, PathBuf};

use clap::Args;
use provision_base::subprocess::Subprocess;
use serde_json::json;

use crate::backup::ahead::{self, Records};
use crate::backup::newest::Comparison;
use crate::backup::rebuild::{LocationArguments, NewestData, OTHER_HOSTS_ADVICE, Rebuild, Rebuilt};
use crate::clock;
use crate::command::confirm::{confirm, finish_plan_only};
use crate::command::guard::{self, Confirmation, Consent};
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::{ClusterId, StoragePrefix, TimeSpan};
use crate::diagnosis::{Condition, Member, Observer, Scope, Situation, State};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::is_data_disk_unmounted;
use crate::host::lock::FileLock;
use crate::host::maintenance::lock::wait_for_maintenance_lock;
use crate::host::prepare::{WhenMissing, configuration, prepare};
use crate::output::{Output, StepStatus};
use crate::paths;
use crate::recovery::decision::{Decision, Reading, Way, decide, required_reading};
use crate::recovery::rollback::{Choice, KEEP_STEP, Rollback};
use crate::setup::commands::bootstrap::{self, BootstrapArguments};
use crate::setup::commands::join::{self, MembershipArguments, ReplaceArguments};
use crate::setup::plan::Goal;
use crate::setup::planning;

pub(crate) const PHASE: &str = "recover";
pub(crate) const RESTART_CLIENTS: &str = "The cluster continues at a new revision, so restart the clients that watch.";
pub(crate) const RESTART_CLIENTS_AFTER_ROLLBACK: &str =
    "The cluster uses revisions a second time, so restart the clients that watch.";
/// How long the recovery waits for a running backup, and for the other members.
const WAIT: TimeSpan = TimeSpan::from_secs(5 * 60);

#[derive(Debug, Args)]
pub(crate) struct RecoverArguments {
    /// Compare and recover all hosts of this file over ssh; see provision deploy
    #[arg(long, value_name = "FILE", conflicts_with_all = ["no_service", "dir"])]
    pub(crate) cluster: Option<PathBuf>,
    /// Print the comparison and the plan, and change nothing
    #[arg(long, visible_alias = "dry-run")]
    pub(crate) plan: bool,
    /// The cluster's name (cluster.token), to confirm without a prompt
    #[arg(long, value_name = "NAME")]
    pub(crate) confirm: Option<String>,
    /// Consent to a loss without a prompt, as the refusal prints it; can be repeated
    #[arg(long, value_name = "STEP:TARGET")]
    pub(crate) allow: Vec<Consent>,
    /// Continue with the data of this cluster, if there is more than one candidate
    #[arg(long, value_name = "ID")]
    pub(crate) from_cluster: Option<StoragePrefix>,
    /// With --cluster: confirm that the cluster with this id is the file's, although another one was deployed from it
    #[arg(long, value_name = "ID", requires = "cluster")]
    pub(crate) accept_cluster: Option<ClusterId>,
    /// With --cluster: also apply the file, over changes on the hosts; a copy of those is kept as NAME.orig-TIME
    #[arg(long, requires = "cluster")]
    pub(crate) overwrite_drift: bool,
    /// With --cluster: remove this member, which is no longer in the file; can be repeated
    #[arg(long, value_name = "NAME", requires = "cluster")]
    pub(crate) remove: Vec<String>,
    #[command(flatten)]
    pub(crate) locations: LocationArguments,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &RecoverArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let rebuild = Rebuild::new(&spec, &arguments.locations, output)?;
    let mut recovery = HostRecovery::decide(global, &rebuild, arguments, false, output)?;
    if recovery.keeps_serving_data {
        return recovery.keep_serving_data();
    }
    let (way, replaces_data) = (recovery.decision.way, recovery.decision.replaces_data());

    let own = recovery.situation.members[0].clone();
    let is_running = matches!(
        own.condition,
        Condition::Serving | Condition::NoLeader | Condition::Unknown(_)
    );
    if is_running && !replaces_data {
        output.line("There is nothing to recover on this host.");
        return Ok(show_result(&recovery.situation, None, output));
    }

    // A member without data gets it from a leader, so its cluster must already serve.
    let needs_data = replaces_data || own.condition == Condition::Empty;
    let must_join = way != Way::Rebuild && needs_data;
    if must_join && !rebuild.member.has_service() {
        return Err(CommandError::usage(
            "a member can join its cluster only under holdfast.service",
        ));
    }
    if must_join && way != Way::Keep {
        return Err(recovery.situation.no_leader().error(ErrorKind::Unhealthy));
    }

    let step = match way {
        Way::Rebuild => recovery.describe_rebuild()?,
        _ if replaces_data => "stop the member, move its data aside, and rejoin the cluster".to_owned(),
        _ if must_join => "rejoin the cluster".to_owned(),
        _ => "start the member, which has its data".to_owned(),
    };
    if !recovery.confirm(&step)? {
        return Ok(finish_plan_only(Exit::ChangesPending, output));
    }

    let mut rebuilt = None;
    match way {
        Way::Rebuild => rebuilt = Some(recovery.rebuild()?),
        _ if must_join => rebuild.member.stop()?,
        _ => rebuild.member.start(true)?,
    }

    // The remaining steps are commands that take the locks themselves.
    let cluster = recovery.decision.newest.source.origin.cluster;
    drop(recovery);
    if !rebuild.member.has_service() {
        output.line("Start the server, then restart the clients that watch.");
        output.result(json!({ "revision": rebuilt.map(|rebuilt| rebuilt.data.revision) }));
        return Ok(Exit::Done);
    }

    if must_join {
        rejoin(global, &own, cluster, output)?;
    } else {
        start_other_units(global, output)?;
    }
    if rebuilt.is_some() {
        // Until the new cluster has a backup, another loss would go back to the old one.
        back_up(&rebuild, "the first backup", output);
        output.line(RESTART_CLIENTS);
    }

    let situation = Situation::of_host(&spec, Observer::new(&spec).observe(Scope::Basic));
    Ok(show_result(&situation, rebuilt.as_ref(), output))
}

/// Replaces this host's member with a new member of `cluster`.
fn rejoin(global: &GlobalArguments, own: &Member, cluster: ClusterId, output: &Output) -> Result<Exit, CommandError> {
    // Other peers may still serve a former cluster.
    let via = own
        .observation
        .iter()
        .flat_map(|observation| &observation.peers)
        .find(|peer| peer.condition == Condition::Serving && peer.cluster == Some(cluster));

    let membership = MembershipArguments {
        peer: via.and_then(|peer| peer.url.parse().ok()),
        checked: true,
        ..MembershipArguments::default()
    };
    let arguments = ReplaceArguments {
        name: own.name.clone(),
        membership,
        yes: true,
    };
    join::run_replace(global, &arguments, output)
}

/// A recovery of this host that is decided, and holds its locks.
pub(super) struct HostRecovery<'a> {
    rebuild: &'a Rebuild<'a>,
    arguments: &'a RecoverArguments,
    output: &'a Output,
    situation: Situation,
    decision: Decision,
    /// Whether the operator gives up the stored writes that the serving cluster lacks.
    keeps_serving_data: bool,
    /// Dropped before the locks, which protect its files.
    found: Option<NewestData>,
    _locks: Locks,
}

pub(super) type Locks = (Option<FileLock>, FileLock);

/// Takes the locks, and makes the data and the directories available, also on a host that was just installed.
pub(super) fn prepare_host(
    global: &GlobalArguments,
    rebuild: &Rebuild<'_>,
    is_plan: bool,
    output: &Output,
) -> Result<Locks, CommandError> {
    let host_lock = rebuild.member.lock(global)?;

    if is_plan {
        let is_readable = rebuild.state_dir().exists() && !is_data_disk_unmounted(rebuild.spec);
        if !is_readable {
            let cause = "the comparison needs this host's directories and its data disk, which --plan does not set up";
            return Err(CommandError::usage(cause).hint(Hint::text(
                "without --plan, the command still asks before it replaces data",
            )));
        }
    } else {
        let server_unit = Path::new(paths::UNIT_DIR).join(paths::SERVER_UNIT);
        let is_new_host = rebuild.member.has_service() && !server_unit.exists();
        if is_new_host {
            planning::apply(&mut prepare(global, WhenMissing::Refuse)?, Goal::Configured, output)?;
        }
        rebuild.member.prepare_dirs()?;
    }

    // This lock is in the state directory, which may not have existed until now.
    let maintenance_lock = wait_for_maintenance_lock(rebuild.state_dir(), WAIT.as_duration(), output)?;
    Ok((host_lock, maintenance_lock))
}

impl<'a> HostRecovery<'a> {
    pub(super) fn decide(
        global: &GlobalArguments,
        rebuild: &'a Rebuild<'a>,
        arguments: &'a RecoverArguments,
        must_rebuild: bool,
        output: &'a Output,
    ) -> Result<HostRecovery<'a>, CommandError> {
        let locks = prepare_host(global, rebuild, arguments.plan, output)?;
        let observer = Observer {
            spec: rebuild.spec,
            dirs: rebuild.member.dirs(),
        };
        let situation = Situation::of_host(rebuild.spec, observer.observe(Scope::Basic));

        let found = match required_reading(&situation)? {
            Reading::Members => rebuild.read_member()?,
            Reading::Everything => rebuild.read_all(arguments.from_cluster)?,
        };
        let comparison = Comparison {
            wanted: arguments.from_cluster,
            ..Comparison::of_host(&situation.members[0].name, found.survey.clone())
        };

        let mut recovery = HostRecovery {
            rebuild,
            arguments,
            output,
            decision: decide(&situation, comparison, must_rebuild)?,
            situation,
            found: Some(found),
            keeps_serving_data: false,
            _locks: locks,
        };

        if let Some(rollback) = Rollback::find(&recovery.decision) {
            recovery.choose_history(&rollback)?;
        }
        Ok(recovery)
    }

    fn choose_history(&mut self, rollback: &Rollback) -> Result<(), CommandError> {
        let is_serving = self.decision.way == Way::Keep && self.situation.members[0].is_serving();
        match rollback.choice(&self.arguments.allow)? {
            Some(Choice::RestoreAhead) => {
                // Both readings use the same scratch directory.
                self.found = None;
                let (source, found) = self.rebuild.read_ahead()?;
                self.found = Some(found);
                rollback.rebuild_from(source, &self.situation, &mut self.decision);
            }
            Some(Choice::KeepServing) if is_serving => self.keeps_serving_data = true,
            None if is_serving => {
                let name = self
                    .arguments
                    .confirm
                    .is_none()
                    .then_some(self.rebuild.spec.token.as_str());
                let stop = shell_command!["systemctl", "disable", "--now", "holdfast.service"];
                let stop = self
                    .has_other_members()
                    .then(|| Hint::run("only for the latter, first run on all hosts", stop));
                return Err(rollback.refusal(&self.decision, name).with_hints(stop));
            }
            _ => self.decision.losses.extend(rollback.loss(&self.decision)),
        }
        Ok(())
    }

    fn keep_serving_data(self) -> Result<Exit, CommandError> {
        let HostRecovery {
            rebuild,
            arguments,
            output,
            ..
        } = self;
        let spec = rebuild.spec;
        output.log(StepStatus::Pending, PHASE, KEEP_STEP, json!({}));
        if arguments.plan {
            return Ok(finish_plan_only(Exit::ChangesPending, output));
        }
        confirm(
            spec.token.as_str(),
            arguments.confirm.as_deref(),
            "the recovery",
            output,
        )?;

        // The backup takes the locks itself.
        let has_other_members = self.has_other_members();
        drop(self);
        if let Some(records) = discard_ahead(rebuild, output)?
            && has_other_members
            && let Err(error) = ahead::publish_decision(spec, &records)
        {
            let text = format!("the other hosts were not notified, so repeat this command there: {error}");
            output.log(StepStatus::Warning, PHASE, &text, json!({}));
        }
        output.line(RESTART_CLIENTS_AFTER_ROLLBACK);

        let observer = Observer {
            spec,
            dirs: rebuild.member.dirs(),
        };
        let situation = Situation::of_host(spec, observer.observe(Scope::Basic));
        Ok(show_result(&situation, None, output))
    }

    fn has_other_members(&self) -> bool {
        self.situation.members.len() > 1
    }

    fn refuse_if_cluster_is_running(&self) -> Result<(), CommandError> {
        // A single member is the whole cluster, and the rebuild stops it.
        let serves_alone = self.situation.members[0].is_serving() && !self.has_other_members();
        if self.decision.restores_ahead && serves_alone {
            return Ok(());
        }
        self.rebuild.refuse_if_cluster_is_running(None)
    }

    /// The step of a rebuild. Fails if the cluster runs without this host.
    pub(super) fn describe_rebuild(&self) -> Result<String, CommandError> {
        self.refuse_if_cluster_is_running()?;
        Ok(describe_rebuild(&self.decision))
    }

    /// Shows the comparison and `step`, and asks once. Returns false for `--plan`.
    pub(super) fn confirm(&self, step: &str) -> Result<bool, CommandError> {
        let HostRecovery {
            arguments,
            decision,
            output,
            ..
        } = self;

        decision.show(output);
        if decision.way == Way::Rebuild && self.has_other_members() {
            let text = format!(
                "the data on the other hosts was not read. Make sure that their members stay down. To compare all \
                 hosts: {}",
                shell_command!["provision", "recover", "--cluster", "FILE"]
            );
            output.log(StepStatus::Warning, PHASE, &text, json!({}));
        }
        output.log(StepStatus::Pending, PHASE, step, json!({}));

        if arguments.plan {
            guard::require_flags(&decision.losses, &arguments.allow)?;
        } else if decision.replaces_data() {
            let mut confirmation = Confirmation::new(self.rebuild.spec.token.as_str(), arguments.confirm.as_deref());
            confirmation.require("the recovery", &decision.losses, &mut arguments.allow.clone(), output)?;
        }
        Ok(!arguments.plan)
    }

    pub(super) fn rebuild(&mut self) -> Result<Rebuilt, CommandError> {
        // The other hosts may have returned while the operator was reading.
        self.refuse_if_cluster_is_running()?;

        // Afterwards, the host is the only member.
        let had_others = self.rebuild.had_other_members();
        let agreed = self.decision.newest.source.position.revision;
        let rebuilt = match self.found.take() {
            Some(found) if self.decision.restores_ahead => self.rebuild.continue_with_ahead(found)?,
            found => self
                .rebuild
                .continue_with_newest(found, self.arguments.from_cluster, agreed)?,
        };

        if had_others {
            self.output
                .log(StepStatus::Warning, PHASE, OTHER_HOSTS_ADVICE, json!({}));
        }
        Ok(rebuilt)
    }
}

/// Records that the operator keeps the data of this host's member. Returns `None` if the host has no member.
pub(super) fn discard_ahead(rebuild: &Rebuild<'_>, output: &Output) -> Result<Option<Records>, CommandError> {
    let Some(mut records) = rebuild.records() else {
        return Ok(None);
    };
    let had_finding = records.undecided().is_some();
    records.keep(clock::unix_seconds())?;
    output.log(StepStatus::Changed, PHASE, "kept the serving data", json!({}));
    if let Err(error) = records.share(&rebuild.spec.backup) {
        let text = format!("the bucket gets this decision with the next backup: {error}");
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
    }

    // A restore prefers the highest revision, until a backup records the decision.
    if had_finding && rebuild.member.has_service() {
        back_up(rebuild, "a backup of the kept data", output);
    }
    Ok(Some(records))
}

/// What happens on the host with the newest data.
pub(crate) fn describe_rebuild(decision: &Decision) -> String {
    format!(
        "start a cluster of one from {}, at a higher revision; any old data is kept",
        decision.newest.source.description
    )
}

/// Starts the timers and the archiver, and records the membership. No failing check may hold up a recovery.
fn start_other_units(global: &GlobalArguments, output: &Output) -> Result<(), CommandError> {
    let arguments = BootstrapArguments {
        verbose: true,
        plan: false,
        overwrite_drift: false,
        wait: WAIT,
        recreate: None,
        checked: true,
        is_first_boot: false,
        is_recovery: true,
    };
    if bootstrap::run(global, &arguments, output)? == Exit::Done {
        return Ok(());
    }

    let cause = "the member serves, but its timers were not started because of the conflicts above";
    Err(CommandError::new(ErrorKind::PartlyDone, cause).hint(Hint::run(
        "resolve them, and run",
        shell_command!["provision", "bootstrap"],
    )))
}

fn back_up(rebuild: &Rebuild<'_>, description: &str, output: &Output) {
    let backup = &rebuild.spec.backup;
    if !backup.enabled {
        return;
    }

    let unit = Subprocess::new("systemctl").args(["start", "holdfast-backup.service"]);
    let (status, text) = match unit.timeout(backup.timeout.as_duration()).run() {
        Ok(_) => (StepStatus::Changed, format!("made {description}")),
        Err(_) => (
            StepStatus::Warning,
            format!("{description} failed; see: journalctl -u holdfast-backup"),
        ),
    };
    output.log(status, "backup", &text, json!({}));
}

fn show_result(situation: &Situation, rebuilt: Option<&Rebuilt>, output: &Output) -> Exit {
    let diagnosis = situation.diagnose();
    output.line(&diagnosis.headline());
    let revision = rebuilt.map(|rebuilt| rebuilt.data.revision);
    output.result(json!({ "diagnosis": diagnosis.json(), "revision": revision }));

    // The recovery is complete only when the other hosts have rejoined.
    if diagnosis.find(State::MembersMissing).is_some() {
        Exit::PartlyDone
    } else if diagnosis.findings.iter().any(|finding| finding.state.affects_service()) {
        Exit::Unhealthy
    } else {
        Exit::Done
    }
}
