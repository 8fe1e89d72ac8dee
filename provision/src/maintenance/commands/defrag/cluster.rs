//! `provision defrag` in a cluster of several members.
//!
//! The timer fires on every host, and the cluster's lock ensures that only one host does the work.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use serde_json::json;

use super::common::{DefragArguments, PHASE, free_disk_space, history_path, report_defer, report_done, report_skip};
use super::results::{ClusterDefragPlan, ClusterDefragResult, Decision, DefragmentedMember};
use crate::client::{
    self, AcquireResult, Alarm, ClusterLock, ClusterView, MemberAddress, MemberClient, MemberError, MemberMetrics,
    MemberStatus, MemberView, acquire_lock, inspect_cluster_without, parallel_map,
};
use crate::command::{CommandError, Failure};
use crate::config::{ByteSize, MemberId, Spec};
use crate::exit_code::Exit;
use crate::host::maintenance;
use crate::host::maintenance::{LastDefrag, describe_last_reclaim};
use crate::maintenance::defrag_policy::{DefragDecision, DefragInputs, decide_defrag};
use crate::maintenance::rolling::turn::no_space_message;
use crate::maintenance::rolling::{
    self, DefragResult, DefragRun, DefragStep, GateStep, LiveCluster, RollingError, find_blockers,
};
use crate::output::{Output, StepStatus};
use crate::{clock, paths};

/// The key prefix under which each member's last defragmentation is recorded, for the host that works next.
const HISTORY_PREFIX: &str = "/provision/history/defrag/";
/// The operation name that is recorded in the cluster's lock.
const OPERATION: &str = "defrag";
/// Once all databases are below this share of their quota, the cluster accepts writes again for a while.
pub(super) const HEADROOM_THRESHOLD_PERCENT: u64 = 90;

pub(super) fn run(job: &ClusterDefrag<'_>, view: &ClusterView) -> Result<Exit, CommandError> {
    let output = job.output;
    job.log_last_reclaims(view);
    if job.arguments.plan {
        return Ok(job.show_plan(view));
    }
    let decisions = job.decisions(view);
    if !decisions.iter().any(|(_, it)| matches!(it, DefragDecision::Run { .. })) {
        // An earlier run may have reclaimed space and stopped before it cleared the NOSPACE alarm, so try to clear the
        // alarm now.
        job.disarm()?;
        let (why, is_deferred) = skip_reasons(view, &decisions);
        return Ok(if is_deferred {
            report_defer(output, &why)
        } else {
            report_skip(output, &why)
        });
    }
    let blockers = find_blockers(view, GateStep::HealthCheck);
    if !blockers.is_empty() {
        return Ok(report_defer(output, &blockers.join("; ")));
    }
    let lock = match job.lock(view)? {
        Ok(lock) => lock,
        Err(exit) => return Ok(exit),
    };
    match job.defragment(&lock) {
        // Nothing has been changed yet, so the run is reported as deferred.
        Err(RollingError::Deferred(blockers)) => Ok(report_defer(output, &blockers.join("; "))),
        Err(error) => Err(error.into()),
        Ok(outcome) => {
            job.disarm()?;
            job.finish(&outcome)
        }
    }
}

pub(crate) struct ClusterDefrag<'a> {
    pub(crate) spec: &'a Spec,
    /// The member through which the cluster is reached.
    pub(crate) endpoint: &'a MemberAddress,
    pub(crate) arguments: &'a DefragArguments,
    history: BTreeMap<MemberId, LastDefrag>,
    /// The members without which `--recover-space` works.
    pub(super) absent: Vec<MemberId>,
    pub(crate) output: &'a Output,
}

impl<'a> ClusterDefrag<'a> {
    pub(super) fn new(
        spec: &'a Spec,
        endpoint: &'a MemberAddress,
        view: &ClusterView,
        arguments: &'a DefragArguments,
        output: &'a Output,
    ) -> Result<Self, CommandError> {
        Ok(ClusterDefrag {
            spec,
            endpoint,
            arguments,
            absent: Vec::new(),
            history: history(endpoint, view, arguments)?,
            output,
        })
    }

    pub(super) fn inspect(&self) -> Result<ClusterView, MemberError> {
        inspect_cluster_without(&self.absent, self.spec, self.endpoint)
    }

    /// Logs a line that has no JSON facts.
    pub(super) fn log(&self, status: StepStatus, text: &str) {
        self.output.log(status, PHASE, text, json!({}));
    }

    fn log_last_reclaims(&self, view: &ClusterView) {
        let records = parallel_map(&view.members, |member| {
            let metrics = member.address.as_ref().map(MemberMetrics::scrape);
            metrics.map(|metrics| metrics.reclaim_record()).unwrap_or_default()
        });
        for (member, record) in view.members.iter().zip(records) {
            let id = member.listed.id;
            let text = describe_last_reclaim(record, self.history.get(&id).copied());
            let facts = json!({ "member": id.to_string(), "last_reclaim": record });
            self.output
                .log(StepStatus::Ok, PHASE, &format!("{}: {text}", member.name()), facts);
        }
    }

    fn selected_member(&self, view: &ClusterView) -> Option<MemberId> {
        self.arguments.endpoint.as_ref().map(|_| view.local_id)
    }

    fn is_forced(&self) -> bool {
        self.arguments.now || self.arguments.recover_space
    }

    /// Whether this is a recovery that pauses no member, because none of them runs etcd.
    pub(super) fn recovers_in_place(&self, view: &ClusterView) -> bool {
        let is_holdfast = |member: &MemberView| member.address.as_ref().is_some_and(client::is_holdfast);
        self.arguments.recover_space && view.members.iter().all(is_holdfast)
    }

    fn decide(&self, view: &ClusterView, member: MemberId) -> DefragDecision {
        let Some(observed) = view.member(member) else {
            return DefragDecision::Skip {
                why: "it left the cluster".to_owned(),
            };
        };
        let status = match &observed.status {
            Ok(status) => status,
            Err(why) => return DefragDecision::Unhealthy { why: why.to_string() },
        };
        // The free space on the disk is known only for this host's own member.
        let free_space = if member == view.local_id {
            free_disk_space(self.spec, self.arguments)
        } else {
            None
        };
        decide_defrag(&DefragInputs {
            settings: &self.spec.defrag,
            status,
            alarms: &view.alarm_kinds(),
            quota: self.quota(status),
            in_place: observed.address.as_ref().is_some_and(client::is_holdfast),
            free_space,
            last: self.history.get(&member).copied(),
            unix_seconds: clock::unix_seconds(),
            disabled: Path::new(paths::DEFRAG_DISABLED).exists(),
            forced: self.is_forced(),
        })
    }

    fn decisions(&self, view: &ClusterView) -> Vec<(MemberId, DefragDecision)> {
        let only = self.selected_member(view);
        view.members
            .iter()
            .map(|it| it.listed.id)
            .filter(|id| only.is_none_or(|only| only == *id))
            .map(|id| (id, self.decide(view, id)))
            .collect()
    }

    fn show_plan(&self, view: &ClusterView) -> Exit {
        const NOTHING: &str = "nothing to do";
        let decisions = self.decisions(view);
        for (id, decision) in &decisions {
            let Some(member) = view.member(*id) else {
                continue;
            };
            let (status, word, why) = describe_decision(decision);
            let role = if member.is_leader() { "leader" } else { "follower" };
            let text = format!("{} ({role}): {word}: {why}", member.name());
            let facts = json!({ "member": id.to_string(), "decision": word, "why": why });
            self.output.log(status, PHASE, &text, facts);
        }
        // Show only the first step, because each later step depends on the state at that time.
        let map = decisions.iter().cloned().collect();
        let first = match rolling::next_step(view, &map, &Default::default()) {
            DefragStep::Finished => None,
            step => Some(describe(view, &step)),
        };
        let blockers = find_blockers(view, GateStep::HealthCheck);
        for why in &blockers {
            self.log(StepStatus::Warning, &format!("not now: {why}"));
        }
        match &first {
            Some(step) => self.log(StepStatus::Pending, &format!("the first step would be: {step}")),
            None => self.log(StepStatus::Ok, NOTHING),
        }
        let first = first.unwrap_or_else(|| NOTHING.to_owned());
        self.output.result(ClusterDefragPlan {
            first,
            against: blockers,
        });
        Exit::Done
    }

    /// Takes the cluster's lock. If the lock is not available, returns the exit code with which the command should end.
    pub(crate) fn lock(&self, view: &ClusterView) -> Result<Result<ClusterLock, Exit>, CommandError> {
        let result = acquire_lock(view, self.endpoint, OPERATION)?;
        Ok(match result {
            AcquireResult::Acquired(lock) => {
                if matches!(lock, ClusterLock::Leader) {
                    let text = "the cluster is out of space and cannot grant a lock; this host's member is the leader, so this host may work";
                    self.log(StepStatus::Warning, text);
                }
                Ok(lock)
            }
            // The lock's holder is already defragmenting the cluster, so this run has nothing to do.
            AcquireResult::HeldBy(holder) if holder.op == OPERATION && !self.is_forced() => {
                Err(report_skip(self.output, &holder.to_string()))
            }
            AcquireResult::HeldBy(holder) => Err(report_defer(self.output, &holder.to_string())),
            AcquireResult::NotLeader if self.recovers_in_place(view) => Ok(ClusterLock::NotNeeded),
            AcquireResult::NotLeader => Err(report_defer(self.output, &no_space_message(view))),
        })
    }

    pub(crate) fn defragment(&self, lock: &ClusterLock) -> Result<rolling::DefragOutcome, RollingError> {
        let mut work = rolling::ServiceRestart {
            endpoint: self.endpoint,
            timeout: self.spec.defrag.timeout.as_duration(),
        };
        let mut cluster = LiveCluster::new(self.spec, self.endpoint, lock, self.output, &mut work);
        cluster.absent = &self.absent;
        let view = self.inspect()?;
        let own = view.local_id;
        let run = DefragRun {
            decide: &|view, member| self.decide(view, member),
            only: self.arguments.endpoint.as_ref().map(|_| own),
            // In a cluster that is out of space, leadership is used in place of the lock, so leadership must not move.
            leadership_may_move: !matches!(lock, ClusterLock::Leader) && !self.recovers_in_place(&view),
            // While the cluster is out of space, writes are blocked anyway, so clients gain nothing from a pause
            // between members.
            settle: if self.arguments.recover_space {
                Duration::ZERO
            } else {
                self.spec.rolling_pause.as_duration()
            },
            allow_quorum_loss: self.is_forced(),
        };
        let mut report_step = |view: &ClusterView, step: &DefragStep| {
            self.log(StepStatus::Ok, &describe(view, step));
        };
        let mut report_result = |done: &DefragResult| {
            let text = format!(
                "{}: {} to {}, in use {}, {} reclaimed, took {:.3} s",
                done.name,
                done.before.rounded(),
                done.after.rounded(),
                done.in_use.rounded(),
                ByteSize::from_bytes(done.before.bytes().saturating_sub(done.after.bytes())).rounded(),
                done.elapsed.as_secs_f64()
            );
            let facts = json!({ "member": done.member.to_string(), "size": done.after.bytes() });
            report_done(self.arguments, self.output, &text, facts);
            self.record_history(done, own);
        };
        rolling::defragment(&mut cluster, &run, &mut report_step, &mut report_result)
    }

    /// Records the run, so that the next run can forecast its duration and observe the minimum interval. A failure to
    /// record the run does not undo the defragmentation.
    fn record_history(&self, done: &DefragResult, own: MemberId) {
        let last = LastDefrag {
            unix_seconds: clock::unix_seconds(),
            size_before: done.before.bytes(),
            size_after: done.after.bytes(),
            in_use: done.in_use.bytes(),
            took_ms: u64::try_from(done.elapsed.as_millis()).unwrap_or(u64::MAX),
        };
        // A cluster that is out of space cannot store the record.
        if !self.arguments.recover_space {
            let value = serde_json::to_vec(&last).expect("numbers serialize");
            let key = format!("{HISTORY_PREFIX}{}", done.member);
            let recorded = MemberClient::connect(self.endpoint).and_then(|mut client| client.put(&key, value));
            if let Err(error) = recorded {
                self.output
                    .progress(&format!("This run could not be recorded in the cluster: {error}"));
            }
        }
        if done.member == own
            && let Err(error) = maintenance::record_defrag(&history_path(&self.arguments.state_dir), last)
        {
            self.output.progress(&format!(
                "This run could not be recorded on this host: {}",
                error.with_advice()
            ));
        }
    }

    pub(crate) fn finish(&self, outcome: &rolling::DefragOutcome) -> Result<Exit, CommandError> {
        let members: Vec<_> = outcome
            .done
            .iter()
            .map(|done| DefragmentedMember {
                member: done.member,
                size_before: done.before.bytes(),
                size_after: done.after.bytes(),
            })
            .collect();
        for why in &outcome.deferred {
            self.log(StepStatus::Skipped, &format!("defer: {why}"));
        }
        self.output.result(ClusterDefragResult {
            decision: Decision::Run,
            members,
            put_off: outcome.deferred.clone(),
        });
        Ok(Exit::Done)
    }

    /// Clears the NOSPACE alarm if every member is below its quota again.
    fn disarm(&self) -> Result<(), CommandError> {
        let view = self.inspect()?;
        let has_headroom =
            |status: &MemberStatus| is_below(status.size, HEADROOM_THRESHOLD_PERCENT, self.quota(status));
        let all_have_headroom = view
            .members
            .iter()
            .all(|member| member.status.as_ref().is_ok_and(has_headroom));
        if view.has_alarm(Alarm::NoSpace) && all_have_headroom {
            self.clear_alarm(&view)?;
        }
        Ok(())
    }

    pub(super) fn clear_alarm(&self, view: &ClusterView) -> Result<(), CommandError> {
        let mut client = MemberClient::connect(self.endpoint)?;
        for (member, alarm) in &view.alarms {
            if *alarm == Alarm::NoSpace {
                client.disarm_no_space(*member)?;
            }
        }
        self.log(StepStatus::Changed, "the NOSPACE alarm is cleared");
        Ok(())
    }

    /// The member's storage quota. The quota that the member reports is preferred, because it may differ from this
    /// host's configuration.
    pub(crate) fn quota(&self, status: &MemberStatus) -> ByteSize {
        status.quota.unwrap_or(self.spec.quota)
    }
}

pub(super) fn is_below(size: ByteSize, percent: u64, quota: ByteSize) -> bool {
    u128::from(size.bytes()) * 100 < u128::from(quota.bytes()) * u128::from(percent)
}

/// Earlier runs, as recorded in the cluster and, for this host's member, on this host.
fn history(
    endpoint: &MemberAddress,
    view: &ClusterView,
    arguments: &DefragArguments,
) -> Result<BTreeMap<MemberId, LastDefrag>, CommandError> {
    let mut client = MemberClient::connect(endpoint)?;
    let mut history = BTreeMap::new();
    for member in &view.members {
        let id = member.listed.id;
        let recorded = client.get(&format!("{HISTORY_PREFIX}{id}"))?;
        // The next run overwrites a record that cannot be read.
        let recorded = recorded.and_then(|value| serde_json::from_slice::<LastDefrag>(&value).ok());
        if let Some(last) = recorded {
            history.insert(id, last);
        }
    }
    if arguments.endpoint.is_none()
        && let Some(last) = maintenance::last_defrag(&history_path(&arguments.state_dir))?
    {
        history.entry(view.local_id).or_insert(last);
    }
    Ok(history)
}

fn describe_decision(decision: &DefragDecision) -> (StepStatus, &'static str, &str) {
    match decision {
        DefragDecision::Run { why, .. } => (StepStatus::Pending, "run", why),
        DefragDecision::Skip { why } => (StepStatus::Skipped, "skip", why),
        DefragDecision::Defer { why } => (StepStatus::Skipped, "defer", why),
        DefragDecision::Unhealthy { why } => (StepStatus::Warning, "unfit", why),
    }
}

/// Why no member is defragmented, and whether any was deferred.
fn skip_reasons(view: &ClusterView, decisions: &[(MemberId, DefragDecision)]) -> (String, bool) {
    let why: Vec<String> = decisions
        .iter()
        .map(|(id, it)| format!("{}: {}", member_name(view, *id), describe_decision(it).2))
        .collect();
    let is_deferred = decisions
        .iter()
        .any(|(_, it)| matches!(it, DefragDecision::Defer { .. } | DefragDecision::Unhealthy { .. }));
    (why.join("; "), is_deferred)
}

fn member_name(view: &ClusterView, id: MemberId) -> String {
    view.member(id).map(MemberView::name).unwrap_or_default()
}

fn describe(view: &ClusterView, step: &DefragStep) -> String {
    let name = |id: &MemberId| member_name(view, *id);
    match step {
        DefragStep::Defragment { member } => format!("reclaim space on {}", name(member)),
        DefragStep::MoveLeader { to } => format!("move leadership to {}", name(to)),
        DefragStep::Finished => "nothing is left to do".to_owned(),
    }
}
