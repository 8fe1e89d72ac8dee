//! `provision defrag` in a cluster of several members.
//!
//! The timer fires on every host; the cluster's lock lets one of them work.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use serde_json::json;

use super::CommandError;
use super::defrag::{DefragArguments, PHASE, end, history_path, room};
use super::recover_space;
use super::restart::without_space;
use crate::clock;
use crate::exit_code::Exit;
use crate::maintenance::{self, Circumstances, Decision, LastDefrag, decide};
use crate::member::{self, Address, Alarm, Client, MemberStatus};
use crate::output::{Output, StepStatus};
use crate::paths;
use crate::rolling::{
    self, DefragRun, Defragmented, Lock, Next, RealFleet, RollingError, Step, Taken, View, gate,
};
use crate::spec::{ByteSize, Spec};

/// Records the last defragmentation of each member, for the host that works next.
const HISTORY_PREFIX: &str = "/provision/history/defrag/";
/// The operation that the lock names.
const OPERATION: &str = "defrag";
/// Once all databases are below this share of their quota, the cluster accepts writes again for a while.
pub(super) const ROOMY_PERCENT: u128 = 90;

pub(super) fn run(
    spec: &Spec,
    door: &Address,
    view: &View,
    arguments: &DefragArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let work = Work {
        spec,
        door,
        arguments,
        history: history(door, view, arguments)?,
        output,
    };
    if arguments.recover_space {
        return recover_space::run(&work, view);
    }
    if arguments.plan {
        return Ok(work.show_plan(view));
    }
    let decisions = work.decisions(view);
    if !decisions
        .iter()
        .any(|(_, it)| matches!(it, Decision::Run { .. }))
    {
        // An earlier run may have reclaimed space and stopped before it cleared the alarm.
        work.disarm()?;
        let (why, put_off) = reasons(view, &decisions);
        return Ok(match put_off {
            true => end(output, "defer", &why, Exit::Deferred),
            false => end(output, "skip", &why, Exit::Done),
        });
    }
    let against = gate(view, Step::Look);
    if !against.is_empty() {
        return Ok(end(output, "defer", &against.join("; "), Exit::Deferred));
    }
    let lock = match work.lock(view)? {
        Ok(lock) => lock,
        Err(exit) => return Ok(exit),
    };
    match work.defragment(&lock) {
        // Nothing was changed yet.
        Err(RollingError::NotNow(against)) => {
            Ok(end(output, "defer", &against.join("; "), Exit::Deferred))
        }
        Err(error) => Err(error.into()),
        Ok(ended) => {
            work.disarm()?;
            work.finish(&ended)
        }
    }
}

pub(super) struct Work<'a> {
    pub(super) spec: &'a Spec,
    /// The member through which the cluster is reached.
    pub(super) door: &'a Address,
    pub(super) arguments: &'a DefragArguments,
    history: BTreeMap<u64, LastDefrag>,
    pub(super) output: &'a Output,
}

impl Work<'_> {
    fn only(&self, view: &View) -> Option<u64> {
        self.arguments.endpoint.as_ref().map(|_| view.asked)
    }

    fn asked_for(&self) -> bool {
        self.arguments.now || self.arguments.recover_space
    }

    fn decide(&self, view: &View, member: u64) -> Decision {
        let Some(seen) = view.member(member) else {
            return Decision::Skip {
                why: "it left the cluster".to_owned(),
            };
        };
        let status = match &seen.status {
            Ok(status) => status,
            Err(why) => return Decision::Unfit { why: why.clone() },
        };
        // The free space on the disk is known only for this host's own member.
        let room = match member == view.asked {
            true => room(self.spec, self.arguments),
            false => None,
        };
        decide(&Circumstances {
            settings: &self.spec.defrag,
            status,
            alarms: &view.kinds_of_alarm(),
            quota: status.quota.unwrap_or(self.spec.quota),
            in_place: seen.address.as_ref().is_some_and(member::is_holdfast),
            room,
            last: self.history.get(&member).copied(),
            unix_seconds: clock::unix_seconds(),
            disabled: Path::new(paths::DEFRAG_DISABLED).exists(),
            asked_for: self.asked_for(),
        })
    }

    fn decisions(&self, view: &View) -> Vec<(u64, Decision)> {
        let only = self.only(view);
        let members = view.members.iter().map(|it| it.listed.id);
        members
            .filter(|id| only.is_none_or(|only| only == *id))
            .map(|id| (id, self.decide(view, id)))
            .collect()
    }

    fn show_plan(&self, view: &View) -> Exit {
        let decisions = self.decisions(view);
        for (id, decision) in &decisions {
            let Some(member) = view.member(*id) else {
                continue;
            };
            let (status, word, why) = words(decision);
            let role = if member.leads() { "leader" } else { "follower" };
            let text = format!("{} ({role}): {word}: {why}", member.name());
            let facts = json!({ "member": format!("{id:x}"), "decision": word, "why": why });
            self.output.log(status, PHASE, &text, facts);
        }
        // Only the first step: each later one depends on the state at that time.
        let map = decisions.iter().cloned().collect();
        let first = match rolling::next(view, &map, &Default::default()) {
            Next::Finished => "nothing to do".to_owned(),
            step => describe(view, &step),
        };
        let against = gate(view, Step::Look);
        for why in &against {
            let text = format!("not now: {why}");
            self.output
                .log(StepStatus::Warning, PHASE, &text, json!({}));
        }
        self.output.log(
            StepStatus::Pending,
            PHASE,
            &format!("first: {first}"),
            json!({}),
        );
        self.output
            .result(json!({ "first": first, "against": against }));
        Exit::Done
    }

    /// Takes the cluster's lock; otherwise returns the command's exit code.
    pub(super) fn lock(&self, view: &View) -> Result<Result<Lock, Exit>, CommandError> {
        Ok(match rolling::take(view, self.door, OPERATION)? {
            Taken::Acquired(lock) => {
                if matches!(lock, Lock::Leader) {
                    let text = "the cluster is out of space and cannot grant a lock; this host's member is the leader, so this host may work";
                    self.output.log(StepStatus::Warning, PHASE, text, json!({}));
                }
                Ok(lock)
            }
            // The holder already does what this run would do.
            Taken::HeldBy(holder) if holder.op == OPERATION && !self.asked_for() => {
                Err(end(self.output, "skip", &holder.to_string(), Exit::Done))
            }
            Taken::HeldBy(holder) => Err(end(
                self.output,
                "defer",
                &holder.to_string(),
                Exit::Deferred,
            )),
            Taken::NotLeading => Err(end(
                self.output,
                "defer",
                &without_space(view),
                Exit::Deferred,
            )),
        })
    }

    pub(super) fn defragment(&self, lock: &Lock) -> Result<rolling::Ended, RollingError> {
        let mut fleet = RealFleet {
            spec: self.spec,
            door: self.door,
            new_door: None,
            lock,
            output: self.output,
            work: &mut rolling::Restart {
                door: self.door,
                limit: self.spec.defrag.timeout.as_duration(),
            },
        };
        let own = rolling::look(self.spec, self.door)?.asked;
        let run = DefragRun {
            decide: &|view, member| self.decide(view, member),
            only: self.arguments.endpoint.as_ref().map(|_| own),
            // Leadership stands in for the lock here, so it must not move.
            leadership_may_move: !matches!(lock, Lock::Leader),
            // Writes are blocked anyway, so clients gain nothing from a pause.
            settle: match self.arguments.recover_space {
                true => Duration::ZERO,
                false => self.spec.defrag.settle.as_duration(),
            },
            regardless: self.asked_for(),
        };
        let mut tell = |view: &View, step: &Next| {
            self.output
                .log(StepStatus::Ok, PHASE, &describe(view, step), json!({}));
        };
        let mut gained = |done: &Defragmented| {
            let text = format!(
                "{}: {} to {}, in use {}, took {:.3} s",
                done.name,
                done.before.rounded(),
                done.after.rounded(),
                done.in_use.rounded(),
                done.took.as_secs_f64()
            );
            let facts =
                json!({ "member": format!("{:x}", done.member), "size": done.after.bytes() });
            self.output.log(StepStatus::Changed, PHASE, &text, facts);
            self.remember(done, own);
        };
        rolling::defragment(&mut fleet, &run, &mut tell, &mut gained)
    }

    /// Records the run for the next forecast and interval. A failure here does not undo the work.
    fn remember(&self, done: &Defragmented, own: u64) {
        let last = LastDefrag {
            unix_seconds: clock::unix_seconds(),
            size_before: done.before.bytes(),
            size_after: done.after.bytes(),
            in_use: done.in_use.bytes(),
            took_ms: u64::try_from(done.took.as_millis()).unwrap_or(u64::MAX),
        };
        // A cluster that is out of space cannot store the record.
        if !self.arguments.recover_space {
            let value = serde_json::to_vec(&last).expect("numbers serialize");
            let key = format!("{HISTORY_PREFIX}{:x}", done.member);
            let noted = Client::connect(self.door).and_then(|mut client| client.put(&key, value));
            if let Err(error) = noted {
                self.output.progress(&format!(
                    "This run could not be recorded in the cluster: {error}"
                ));
            }
        }
        if done.member == own
            && let Err(error) =
                maintenance::remember_defrag(&history_path(&self.arguments.state_dir), last)
        {
            self.output.progress(&format!(
                "This run could not be recorded on this host: {error}"
            ));
        }
    }

    pub(super) fn finish(&self, ended: &rolling::Ended) -> Result<Exit, CommandError> {
        let members: Vec<_> = ended
            .done
            .iter()
            .map(|done| {
                json!({
                    "member": format!("{:x}", done.member),
                    "size_before": done.before.bytes(),
                    "size_after": done.after.bytes(),
                })
            })
            .collect();
        for why in &ended.put_off {
            self.output.log(
                StepStatus::Skipped,
                PHASE,
                &format!("defer: {why}"),
                json!({}),
            );
        }
        self.output
            .result(json!({ "decision": "run", "members": members, "put_off": ended.put_off }));
        Ok(Exit::Done)
    }

    /// Clears the NOSPACE alarm if every member is below its quota again; returns false if it stays.
    pub(super) fn disarm(&self) -> Result<bool, CommandError> {
        let view = rolling::look(self.spec, self.door)?;
        if !view.has(Alarm::NoSpace) {
            return Ok(true);
        }
        if !self.all_roomy(&view, |status| status.size) {
            return Ok(false);
        }
        let mut client = Client::connect(self.door)?;
        for (member, alarm) in &view.alarms {
            if *alarm == Alarm::NoSpace {
                client.disarm_no_space(*member)?;
            }
        }
        let text = "the NOSPACE alarm is cleared; the cluster accepts writes again";
        self.output.log(StepStatus::Changed, PHASE, text, json!({}));
        Ok(true)
    }

    pub(super) fn all_roomy(&self, view: &View, size: impl Fn(&MemberStatus) -> ByteSize) -> bool {
        let is_roomy = |status: &MemberStatus| is_roomy(size(status), self.quota(status));
        let mut statuses = view.members.iter().map(|member| &member.status);
        statuses.all(|status| status.as_ref().is_ok_and(is_roomy))
    }

    /// The member's own quota may differ from this host's configuration.
    pub(super) fn quota(&self, status: &MemberStatus) -> ByteSize {
        status.quota.unwrap_or(self.spec.quota)
    }
}

pub(super) fn is_roomy(size: ByteSize, quota: ByteSize) -> bool {
    u128::from(size.bytes()) * 100 < u128::from(quota.bytes()) * ROOMY_PERCENT
}

/// Earlier runs, as recorded in the cluster and, for this host's member, on this host.
fn history(
    door: &Address,
    view: &View,
    arguments: &DefragArguments,
) -> Result<BTreeMap<u64, LastDefrag>, CommandError> {
    let mut client = Client::connect(door)?;
    let mut history = BTreeMap::new();
    for member in &view.members {
        let id = member.listed.id;
        let noted = client.get(&format!("{HISTORY_PREFIX}{id:x}"))?;
        // The next run overwrites a record that cannot be read.
        let noted = noted.and_then(|value| serde_json::from_slice::<LastDefrag>(&value).ok());
        if let Some(last) = noted {
            history.insert(id, last);
        }
    }
    if arguments.endpoint.is_none()
        && let Some(last) = maintenance::last_defrag(&history_path(&arguments.state_dir))?
    {
        history.entry(view.asked).or_insert(last);
    }
    Ok(history)
}

fn words(decision: &Decision) -> (StepStatus, &'static str, &str) {
    match decision {
        Decision::Run { why, .. } => (StepStatus::Pending, "run", why),
        Decision::Skip { why } => (StepStatus::Skipped, "skip", why),
        Decision::Defer { why } => (StepStatus::Skipped, "defer", why),
        Decision::Unfit { why } => (StepStatus::Warning, "unfit", why),
    }
}

/// Why no member is defragmented, and whether any was deferred.
fn reasons(view: &View, decisions: &[(u64, Decision)]) -> (String, bool) {
    let why: Vec<String> = decisions
        .iter()
        .map(|(id, decision)| {
            let name = view.member(*id).map(rolling::SeenMember::name);
            format!("{}: {}", name.unwrap_or_default(), words(decision).2)
        })
        .collect();
    let put_off = decisions
        .iter()
        .any(|(_, it)| matches!(it, Decision::Defer { .. } | Decision::Unfit { .. }));
    (why.join("; "), put_off)
}

fn describe(view: &View, step: &Next) -> String {
    let name = |id: &u64| {
        let member = view.member(*id).map(rolling::SeenMember::name);
        member.unwrap_or_default()
    };
    match step {
        Next::Defragment { member } => format!("reclaim space on {}", name(member)),
        Next::MoveLeader { to } => format!("move leadership to {}", name(to)),
        Next::Finished => "nothing is left to do".to_owned(),
    }
}
