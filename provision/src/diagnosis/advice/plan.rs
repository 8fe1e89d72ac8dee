//! What the command of each step would take away, or why it would refuse. Does no I/O.
//!
//! The answers come from the functions with which the commands decide, as far as the reports have their input. The plans of
//! `recover`, `deploy` and the commands that change the membership also read data, which takes too long. Those commands
//! show their plans, and need the operator's consent for any further loss.

use std::path::Path;
use std::sync::Arc;

use provision_base::text::list_words;

use super::{Look, Permits, Remedy, Step};
use crate::client::{Alarm, ClusterView, MemberError, MemberView, ReachError, SlowDisk, WriteRefusal};
use crate::config::ByteSize;
use crate::diagnosis::observation::{Probe, Response};
use crate::diagnosis::rules::unmask;
use crate::diagnosis::{Condition, Member, Observation, Situation};
use crate::maintenance::commands::defrag::members_for_recovery;
use crate::maintenance::rolling::{GateStep, find_blockers};
use crate::membership::check_removal;
use crate::paths::UNIT_DIR;

/// The losses of a step, each as a clause.
type Plan = Result<Vec<String>, Box<Refusal>>;

const NO_LOSS: Plan = Ok(Vec::new());

pub(super) struct Refusal {
    pub(super) reason: String,
    /// The remedy that comes first.
    pub(super) first: Remedy,
}

fn refuse(reason: impl Into<String>, first: Remedy) -> Plan {
    let reason = reason.into();
    Err(Box::new(Refusal { reason, first }))
}

fn lose(loss: impl Into<String>) -> Plan {
    Ok(vec![loss.into()])
}

impl Situation {
    pub(super) fn plan(&self, remedy: &Remedy) -> Plan {
        // A person who acts first changes the settings or the files, so the host's present plan says nothing.
        let is_current = remedy.action.is_none();
        let on_hosts = |plan: &dyn Fn(&Member, &Observation) -> Plan| -> Plan {
            let is_target = |member: &Member| remedy.run_on.is_empty() || remedy.run_on.contains(&member.name);
            let targets = self.observed().filter(|(member, _)| is_target(member));
            let losses: Result<Vec<_>, _> = targets.map(|(member, host)| plan(member, host)).collect();
            Ok(losses?.concat())
        };

        match &remedy.step {
            Step::Look(_) => NO_LOSS,

            Step::StartServer { .. } | Step::EnableServer => on_hosts(&|member, _| self.plan_start(member, remedy)),
            Step::StartUnits(units) | Step::EnableUnits(units) => {
                on_hosts(&|member, host| plan_units(member, host, units))
            }

            Step::Apply(permits) if is_current => on_hosts(&|member, host| plan_apply(member, host, permits)),
            Step::Apply(permits) => Ok(permits.losses().collect()),
            Step::Reload if is_current => on_hosts(&plan_reload),
            Step::Deploy(file, permits) => on_hosts(&|member, host| refuse_masks(member, host.masked_units()))
                .and(self.plan_deployment(file, permits)),
            Step::Upgrade => on_hosts(&|member, host| self.plan_restart(member, host)),

            Step::Recover(_) | Step::RecoverAtNewAddresses(_) | Step::ForceNewCluster(_) => self
                .plan_recovery(remedy)
                .and(on_hosts(&|member, host| self.plan_recovery_on(member, host, remedy))),
            Step::Repeat { is_restore: true, .. } => {
                // A restore replaces the data, so of the obstacles to a start only the mask is certain to remain.
                on_hosts(&|member, host| match host.server() {
                    Some(server) if server.is_masked => refuse_masks(member, host.masked_units()),
                    _ => NO_LOSS,
                })?;
                lose("writes that the restored data lacks are set aside")
            }
            Step::Replace(name) => self.plan_replacement(name),

            Step::RecoverSpace(_) => self.plan_space_recovery(),
            Step::Defragment(_) => match self.cluster_view() {
                Some(view) if view.members.len() > 1 => self.pass_gate(&view, GateStep::HealthCheck),
                _ => NO_LOSS,
            },

            Step::RenewCertificates { all: false } => match self.renewal_obstacle() {
                Some((reason, first)) => refuse(reason, first),
                None => NO_LOSS,
            },

            Step::PruneBackups => on_hosts(&|_, host| plan_pruning(host)),
            Step::RemoveBackup(dir) => lose(format!("nothing can be restored from {dir} any more")),
            Step::AllowBackupRemoval(_) => lose("the next backup may remove older ones"),
            Step::DisableAuthentication => lose("every client may read and write all keys"),

            // These refuse every loss themselves, or wait for the operator before it.
            Step::Bootstrap | Step::Join | Step::Reload | Step::RotateCa(_) | Step::Repeat { .. } => NO_LOSS,

            // These take nothing away, and the reports have nothing that would stop them.
            Step::ContinueServer
            | Step::ThawServer
            | Step::ResetCrashCount
            | Step::DisableUnits(_)
            | Step::UnmaskUnits(_)
            | Step::ReloadSystemd
            | Step::Reboot
            | Step::RetryKernel
            | Step::CancelAddition(_)
            | Step::DisarmAlarms
            | Step::ForgetCommand(_)
            | Step::BackUp(_)
            | Step::RenewCertificates { all: true }
            | Step::OwnTrees(_)
            | Step::GrantAccess(..) => NO_LOSS,
        }
    }

    fn plan_start(&self, member: &Member, remedy: &Remedy) -> Plan {
        let Some(obstacle) = self.start_obstacle(member) else {
            return NO_LOSS;
        };

        // If only a person can remove the obstacle, the remedy's own action is the more specific request.
        if remedy.action.is_some() && obstacle.remedy.action.is_some() {
            return NO_LOSS;
        }
        refuse(obstacle.cause, obstacle.remedy.on(&[member]))
    }

    fn plan_deployment(&self, file: &str, permits: &Permits) -> Plan {
        if let Some(undone) = &self.deployed.undone {
            let look = Remedy::look(Look::DeployPlan(file.to_owned())).note("to see what it lacks");
            return refuse(format!("{file} would undo the deployment {undone}"), look);
        }
        let overwrites = permits
            .overwrites_drift
            .then(|| "the edits on the hosts are overwritten".to_owned());
        Ok(permits.losses().chain(overwrites).collect())
    }

    fn plan_restart(&self, member: &Member, host: &Observation) -> Plan {
        if let Some(finding) = self.cannot_start(member, host) {
            return refuse(finding.short_cause(), finding.remedy);
        }
        let Some((view, own)) = self.cluster_view().zip(host.response()) else {
            return NO_LOSS;
        };
        let member = own.status.member_id;
        self.pass_gate(&view, GateStep::TakeOffline { member })?;

        if view.has_alarm(Alarm::NoSpace) {
            let recover_space = Remedy::new(Step::RecoverSpace(self.file.clone()));
            refuse("a full store cannot grant the cluster's lock", recover_space)
        } else if view.voters() == 1 {
            lose("clients get no service while the server restarts")
        } else {
            NO_LOSS
        }
    }

    /// A recovery does not act while the cluster may be serving unseen.
    fn plan_recovery(&self, remedy: &Remedy) -> Plan {
        match self.hidden_members() {
            Some(hidden) if remedy.run_on.is_empty() => refuse(hidden.short_cause(), hidden.remedy),
            _ => NO_LOSS,
        }
    }

    fn plan_recovery_on(&self, member: &Member, host: &Observation, remedy: &Remedy) -> Plan {
        // A recovery sets up a host that lacks its data or its unit. Any other member is started as it is.
        let is_set_up = host.server().is_some_and(|server| !server.is_missing);
        let is_masked = host.server().is_some_and(|server| server.is_masked);
        if is_masked || (member.condition == Condition::Stopped && is_set_up) {
            self.plan_start(member, remedy)?;
        }
        let (losses, _) = host.obstacles.disk_losses(&member.name);
        Ok(losses.into_iter().map(|loss| loss.text).collect())
    }

    fn plan_replacement(&self, name: &str) -> Plan {
        if let Some(view) = self.cluster_view()
            && let Some(old) = view.members.iter().find(|member| member.listed.name == name)
            && let Err(refusal) = check_removal(&view.listed(), &view.healthy_for_replacing(name), &old.listed)
        {
            let first = self.check_again_after("correct that").hints_of(&refusal);
            return refuse(refusal.cause().to_string(), first);
        }
        lose(format!(
            "{name} gives up its data, and copies that of the other members"
        ))
    }

    /// Only a scan of all keys would show whether the history must go, so the advice names the worst case.
    fn plan_space_recovery(&self) -> Plan {
        // A budget counts only the current keys, so the command changes nothing for one.
        let is_store_full = self.refusals().any(|(_, refusal)| refusal.is_of_store());
        if !is_store_full {
            return NO_LOSS;
        }

        // The reports do not say which members run etcd. With one, the command needs all members, and says so.
        if let Some(view) = self.cluster_view() {
            let members = members_for_recovery(&view, |_| true);
            self.pass_gate(&members, GateStep::HealthCheck)?;
        }
        if self.observations().all(|host| host.settings.is_compaction_off) {
            return NO_LOSS;
        }
        lose("unless reclaiming free space is enough, it discards the history of all keys, which holdfast undo needs")
    }

    /// The refusals that each member reports.
    pub(in crate::diagnosis) fn refusals(&self) -> impl Iterator<Item = (&Member, &WriteRefusal)> {
        self.members.iter().flat_map(|member| {
            let own = member.observation.as_ref().map(|observation| &observation.refusals);
            let refusals = own.or(self.response_of(member).map(|response| &response.conditions.refusals));
            refusals.into_iter().flatten().map(move |refusal| (member, refusal))
        })
    }

    fn pass_gate(&self, view: &ClusterView, step: GateStep) -> Plan {
        let blockers = find_blockers(view, step);
        if blockers.is_empty() {
            return NO_LOSS;
        }
        refuse(blockers.join("; "), self.check_again_after("make all members healthy"))
    }

    /// The cluster as a command on the host of a serving member would see it.
    fn cluster_view(&self) -> Option<ClusterView> {
        let (member, host) = self.observed().find(|(member, _)| member.is_serving())?;
        let Response { status, .. } = host.response()?;
        let probes = host.probes(&member.name);
        let members: Option<Vec<_>> = probes
            .into_iter()
            .map(|(name, probe)| member_view(name, probe))
            .collect();
        Some(ClusterView {
            cluster_id: status.cluster_id,
            local_id: status.member_id,
            members: members?,
            alarms: status.raised_alarms(),
        })
    }
}

/// `None` if the list of members could not be read.
fn member_view(name: &str, probe: &Probe) -> Option<MemberView> {
    let response = probe.client.as_ref().ok();
    let status = match &probe.client {
        Ok(response) => Ok(response.status.clone()),
        Err(error) => Err(Arc::new(ReachError::Member(MemberError::Unreachable {
            url: name.to_owned(),
            cause: error.message.clone(),
            reason: error.reason,
        }))),
    };
    let unsynced_bytes = response.and_then(|response| response.slow_disk_bytes);
    Some(MemberView {
        listed: probe.listed.clone()?,
        address: None,
        status,
        read_error: response.and_then(|response| response.read_error.clone()),
        slow_disk: unsynced_bytes.map(|unsynced_bytes| SlowDisk { unsynced_bytes }),
    })
}

/// `systemctl` cannot start a unit whose file is missing, masked or damaged, nor a timer without its service.
fn plan_units(member: &Member, host: &Observation, units: &[String]) -> Plan {
    let is_of_units = |name: &str| {
        units
            .iter()
            .any(|unit| Path::new(name).file_stem() == Path::new(unit).file_stem())
    };
    let masked = host.masked_units();
    if masked.iter().any(|name| is_of_units(name)) {
        return refuse_masks(member, masked);
    }

    let Some(drift) = host.drift() else {
        return NO_LOSS;
    };
    let is_needed = |path: &&String| Path::new(path).starts_with(UNIT_DIR) && is_of_units(path);
    match drift.paths.iter().find(is_needed) {
        Some(path) => refuse(
            format!("{path} is missing, or differs from the configuration"),
            drift.remedy().on(&[member]),
        ),
        None => NO_LOSS,
    }
}

/// Neither `apply` nor `deploy` writes a unit's file over the link that masks it.
fn refuse_masks(member: &Member, masked: Vec<String>) -> Plan {
    if masked.is_empty() {
        return NO_LOSS;
    }
    refuse(
        format!("a mask is on {}", list_words(&masked)),
        unmask(masked).on(&[member]),
    )
}

fn plan_apply(member: &Member, host: &Observation, permits: &Permits) -> Plan {
    refuse_masks(member, host.masked_units())?;

    // `apply` also updates the applications' files, and fails without the CA's key.
    if let Some(lost) = &host.lost_ca
        && permits.accepted.is_empty()
    {
        return refuse("the CA's key is missing", Remedy::for_lost_ca(lost).on(&[member]));
    }

    let look = Remedy::look(Look::Plan).on(&[member]);
    let mut losses = Vec::from_iter(permits.losses());
    let drift = match &host.extended.drift {
        None => return Ok(losses),
        Some(Err(invalid)) => return refuse(&invalid.error, look.after("correct that")),
        Some(Ok(drift)) => drift,
    };
    if let Some(choice) = &drift.open_choice {
        return refuse(&choice.cause, choice.remedy().on(&[member]));
    }
    if drift.conflicts > 0 && !permits.overwrites_drift {
        return refuse(&drift.first, drift.remedy().on(&[member]));
    }

    // The cure is a plan without losses and without an interruption.
    if drift.cure.is_none() {
        losses.extend(drift.losses.iter().cloned());
    }
    if drift.conflicts > 0 {
        losses.push("files that were changed by hand are overwritten; a copy of each is kept".to_owned());
    }
    Ok(losses)
}

fn plan_reload(member: &Member, host: &Observation) -> Plan {
    match host.drift() {
        Some(drift) if drift.describe().is_some() && !drift.is_reloadable => {
            refuse("a reload cannot make the pending changes", drift.remedy().on(&[member]))
        }
        _ => NO_LOSS,
    }
}

fn plan_pruning(host: &Observation) -> Plan {
    let bytes = host.disks.iter().map(|disk| disk.prunable).sum();
    if bytes == 0 {
        return NO_LOSS;
    }
    let size = ByteSize::from_bytes(bytes).rounded();
    lose(format!("at least {size} of the oldest backups are removed"))
}
