//! The findings about the store of a serving cluster: wrong data, refused writes, and space that runs out.

use provision_base::text::list_words;

use super::server_log;
use crate::backup::ownership::CloneSign;
use crate::client::{Alarm, MemberStatus, WriteRefusal};
use crate::config::{ByteSize, MemberId, TimeSpan};
use crate::diagnosis::observation::{Budget, FillingPrefix, Response};
use crate::diagnosis::{Finding, Look, Member, Observation, Remedy, Situation, State, Step};

/// The default of `alerts.database_warning`, as a percentage of the quota.
const DATABASE_WARNING_PERCENT: f64 = 75.0;
/// The percentage of a budget from which its alert fires.
const BUDGET_WARNING_PERCENT: u64 = 90;

impl Observation {
    pub(crate) fn is_database_large(&self, status: &MemberStatus) -> bool {
        match self.settings.database_warning {
            Some(limit) => status.size > limit,
            None => self.percent_of_quota(status) > DATABASE_WARNING_PERCENT,
        }
    }
}

impl Budget {
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.bytes > self.limit / 100 * BUDGET_WARNING_PERCENT
    }

    pub(crate) fn describe(&self) -> String {
        format!("{} uses {} of {}", self.prefix, size(self.bytes), size(self.limit))
    }
}

impl FillingPrefix {
    /// What fills the store, and which writes the quota guard refuses because of it.
    fn subject_and_writes(&self) -> (String, &'static str) {
        match (self.prefix.as_str(), self.is_history) {
            ("", _) => (
                "the growth of all keys".to_owned(),
                "new keys and larger values of all clients",
            ),
            (prefix, true) => (format!("the history of {prefix}"), "puts there"),
            (prefix, false) => (prefix.to_owned(), "new keys and larger values there"),
        }
    }

    fn usage(&self) -> String {
        let growth = (self.bytes_per_hour > 0).then(|| format!("{} more each hour", size(self.bytes_per_hour)));
        let left = self
            .seconds_left
            .filter(|seconds| *seconds > 0)
            .map(|seconds| format!("{} left", TimeSpan::from_secs(seconds)));
        Vec::from_iter([Some(size(self.bytes)), growth, left].into_iter().flatten()).join(", ")
    }

    pub(crate) fn describe(&self) -> String {
        let (subject, writes) = self.subject_and_writes();
        if self.is_refused {
            format!(
                "{subject} has filled the store ({}); {writes} are refused",
                self.usage()
            )
        } else {
            format!("{subject} fills the store ({}); {writes} will be refused", self.usage())
        }
    }
}

impl Situation {
    pub(super) fn refused_writes(&self) -> Vec<Finding> {
        let finding = |(member, refusal): (&Member, &WriteRefusal)| {
            let (effect, remedy) = (
                "clients get \"database space exceeded\"",
                self.way_to_free_space(refusal),
            );
            Finding::on(&member.name, State::WritesRefused, &refusal.to_string(), effect, remedy)
        };
        self.refusals().map(finding).collect()
    }

    fn way_to_free_space(&self, refusal: &WriteRefusal) -> Remedy {
        // The file may already have the larger limit.
        if let Some(file) = &self.file
            && self.deployed.unfinished.is_some()
            && !self.deployed.has_changes
        {
            return Remedy::new(Step::deploy(file));
        }

        let mut recover_space = Remedy::new(Step::RecoverSpace(self.file.clone()));
        if let WriteRefusal::Budget { prefix } = refusal {
            return recover_space.after_edit(format!("delete keys below {prefix}, or raise its budget"));
        }

        // A compaction frees only past versions. If the refusal names a directory, the advice must not name another one.
        let is_concerned = |prefix: &str| match refusal {
            WriteRefusal::Guard { prefix: refused } if !refused.is_empty() => prefix == refused,
            _ => !prefix.is_empty(),
        };
        let filling = || {
            let all = self.responses().flat_map(|(_, response)| &response.conditions.filling);
            all.filter(|filling| is_concerned(&filling.prefix))
        };
        let delete = filling()
            .find(|filling| filling.is_refused && !filling.is_history)
            .map(|keys| format!("delete keys below {}, or raise storage.quota", keys.prefix));

        // While the client runs, the refusal returns, and each recovery costs the history again. A refused client cannot
        // be told from one that has stopped.
        let mut stop = None;
        if let Some(FillingPrefix { prefix, .. }) =
            filling().find(|filling| filling.is_history && filling.bytes_per_hour > 0)
        {
            stop = Some(format!(
                "stop the client that rewrites keys below {prefix}, if it still runs"
            ));
            recover_space = recover_space.or("to see which client that is", Step::Look(key_usage(prefix)));
        }
        recover_space = match (stop, delete) {
            (Some(stop), Some(delete)) => recover_space.after_edit(format!("{stop}, and {delete}")),
            (Some(stop), None) => recover_space.after(stop),
            (None, Some(delete)) => recover_space.after_edit(delete),
            (None, None) => recover_space,
        };

        // A full store grants no lock, so only the leader's host may act.
        match self.responses().find(|(_, response)| response.status.is_leader()) {
            Some((leader, _)) if self.file.is_none() && *refusal == WriteRefusal::NoSpace => {
                recover_space.on(&[leader])
            }
            _ => recover_space,
        }
    }

    pub(super) fn store_findings(&self) -> Vec<Finding> {
        let mut findings = self.clones();
        if findings.iter().all(|finding| finding.state != State::Cloned) {
            findings.extend(self.rollback());
        }
        for (member, response) in self.responses().filter(|(member, _)| member.is_serving()) {
            let alarms = response.status.raised_alarms().into_iter();
            findings.extend(
                alarms
                    .filter(|(_, alarm)| *alarm == Alarm::Corrupt)
                    .map(|(id, _)| self.corrupt(id)),
            );
            findings.extend(member_conditions(member, response, self.recovery()));
            if response.conditions.refusals.is_empty() {
                findings
                    .extend(reserve_in_use(member, response).or_else(|| self.large_database(member, &response.status)));
            }
        }
        findings.extend(self.unequal_quotas().map(|quotas| {
            let effect = "the first member to reach its quota stops the writes of all";
            let remedy = self.check_again_after("set the same storage.quota on all hosts");
            Finding::about(&self.members, State::Notice, &quotas, effect, remedy)
        }));
        findings
    }

    fn clones(&self) -> Vec<Finding> {
        let finding = |(member, observation): (&Member, &Observation)| {
            let sign = observation.extended.evidence.as_ref()?.clone_sign.as_ref()?;
            let there = Remedy::look(Look::Status(None)).note("on the other machine");
            let notice = |cause: String, backup| {
                let effect = "two machines share these backups, and each uses only its own";
                Finding::about(&[member], State::Notice, &cause, effect, there).detail(backup)
            };
            Some(match sign {
                CloneSign::IsClone => {
                    let cause = format!("{} is a clone of a machine that has kept running", member.name);
                    let effect = "it archives no changes, and only their names restore its backups";
                    let remedy = Remedy::new(Step::ForceNewCluster(self.file.clone()))
                        .after("run systemctl stop holdfast")
                        .note("to make it a store of its own, with the data that it has");
                    Finding::about(&[member], State::Cloned, &cause, effect, remedy)
                }
                CloneSign::HasClone(backup) => notice(format!("a clone of {} has made a backup", member.name), backup),
                CloneSign::HasOriginal(backup) => notice(
                    format!(
                        "{} is a clone, or the machine from which it was moved has run again",
                        member.name
                    ),
                    backup,
                ),
            })
        };
        self.observed().filter_map(finding).collect()
    }

    fn rollback(&self) -> Option<Finding> {
        let found = self.observations().filter_map(|observation| observation.ahead.as_ref());
        let ahead = found.max_by_key(|ahead| ahead.reach())?;
        let serving = self.select(Member::is_serving);
        if ahead.is_of_copy {
            let cause = format!(
                "another machine, such as a clone, runs a copy of the data on {}",
                list_words(&serving)
            );
            let remedy = Remedy::new(self.recovery()).after("stop the machine that is not to serve");
            let effect = "the backups have two histories";
            return Some(Finding::about(&serving, State::Cloned, &cause, effect, remedy).detail(ahead));
        }

        let data = format!("the data on {}", list_words(&serving));
        let recover = || Remedy::new(self.recovery());
        let remedy = recover().note("to choose which data continues");
        if !ahead.is_successor && ahead.origin == ahead.serving {
            let explanations = [
                (
                    format!("{data} was rolled back"),
                    recover().note("to bring back the acknowledged writes that are missing"),
                ),
                (
                    "a clone shares these backups".to_owned(),
                    recover()
                        .after("stop the clone")
                        .note("to keep the data of the original"),
                ),
            ];
            let effect = "there are two histories";
            return Some(Finding::either(&serving, State::RolledBack, explanations, effect, remedy).detail(ahead));
        }

        let cause = if ahead.is_successor {
            format!("{data} is that of a former cluster, which has returned after a recovery")
        } else {
            format!("{data} has started empty")
        };
        Some(
            Finding::about(
                &serving,
                State::RolledBack,
                &cause,
                "acknowledged writes are missing",
                remedy,
            )
            .detail(ahead),
        )
    }

    fn corrupt(&self, id: MemberId) -> Finding {
        const EFFECT: &str = "the cluster refuses all writes";
        let mut probes = self
            .observed()
            .flat_map(|(observer, observation)| observation.probes(&observer.name));
        match probes.find(|(_, probe)| probe.listed.as_ref().is_some_and(|listed| listed.id == id)) {
            Some((name, _)) if self.members.len() > 1 => {
                let replace = Remedy::new(Step::Replace(name.to_owned()));
                let cause = format!("the alarm CORRUPT is raised for {name}");
                Finding::about(&[name], State::Corrupt, &cause, EFFECT, replace.on(&[name]))
            }
            _ => {
                let cause = format!("the alarm CORRUPT is raised on {}", list_words(&self.members));
                let disarm = Remedy::new(Step::DisarmAlarms).on(&self.members[..1]);
                Finding::about(
                    &self.members,
                    State::Corrupt,
                    &cause,
                    EFFECT,
                    disarm.after("find and repair the wrong data"),
                )
            }
        }
    }

    fn large_database(&self, member: &Member, status: &MemberStatus) -> Option<Finding> {
        let observation = member.observation.as_ref().or(self.observations().next())?;
        if !observation.is_database_large(status) {
            return None;
        }

        let after_defrag = MemberStatus {
            size: status.in_use,
            ..status.clone()
        };
        let mut remedy = Remedy::new(Step::Defragment(self.file.clone()));
        if observation.is_database_large(&after_defrag) {
            remedy = remedy.after_edit("delete keys, shorten the history, or raise storage.quota");
        }
        let finding = Finding::on(
            &member.name,
            State::StoreFilling,
            "the database nears its quota",
            "writes may soon be refused",
            remedy,
        );
        Some(finding.detail(format!(
            "{} of {}",
            status.size.rounded(),
            observation.quota_of(status).rounded()
        )))
    }

    /// Lists the quotas if they differ. A reload changes one host, so it is easy to forget the others.
    pub(crate) fn unequal_quotas(&self) -> Option<String> {
        let mut quotas: Vec<_> = self
            .responses()
            .filter_map(|(member, response)| Some((&member.name, response.status.quota?)))
            .collect();
        quotas.sort();
        let listed: Vec<String> = quotas
            .iter()
            .map(|(name, quota)| format!("{quota} on {name}"))
            .collect();
        quotas
            .iter()
            .any(|(_, quota)| *quota != quotas[0].1)
            .then(|| format!("storage.quota is {}", listed.join(", ")))
    }
}

fn reserve_in_use(member: &Member, response: &Response) -> Option<Finding> {
    let (in_use, quota, reserve) = (
        response.status.in_use,
        response.status.quota?,
        response.conditions.reserve,
    );
    if reserve == 0 || in_use < quota {
        return None;
    }
    let remedy = Remedy::look(Look::KeyUsage(None))
        .note("to see whether to delete keys, shorten the history or raise storage.quota");
    let (cause, effect) = (
        "the database is in the reserve above its quota",
        "the client that grows most will be refused",
    );
    let finding = Finding::on(&member.name, State::ReserveInUse, cause, effect, remedy.on(&[member]));
    Some(finding.detail(format!("{} of {}", in_use.rounded(), quota.rounded())))
}

fn member_conditions(member: &Member, response: &Response, recover: Step) -> Vec<Finding> {
    let Response { status, conditions, .. } = response;
    let finding = |state, cause: &str, effect: &str, remedy: Remedy| {
        Finding::on(&member.name, state, cause, effect, remedy.on(&[member]))
    };
    let mut findings = Vec::new();

    if let Some(damage) = member.damage_of_only_voter() {
        let (cause, effect) = (
            "the disk has changed data",
            "backups fail, and so do reads of changed keys",
        );
        let remedy = Remedy::new(recover).note("to repair it from a backup");
        findings.push(Finding::on(&member.name, State::Corrupt, cause, effect, remedy).detail(damage));
    } else if let Some(damage) = &conditions.damage {
        let remedy = server_log().note("to see the damage before you replace a member");
        findings.push(
            finding(
                State::Corrupt,
                "the scrub has found damage",
                "clients may get wrong data",
                remedy,
            )
            .detail(damage),
        );
    }
    for (name, difference) in &conditions.differing_members {
        let remedy = Remedy::look(Look::Hashes)
            .note("to see which member differs from the others; replace that one, and do not adopt it");
        let cause = format!("{name} runs etcd, and has other data");
        findings.push(finding(State::Corrupt, &cause, "clients may get wrong data", remedy).detail(difference));
    }
    for error in status
        .errors
        .iter()
        .filter(|error| !error.contains("alarm:NOSPACE") && !error.contains("alarm:CORRUPT"))
    {
        findings.push(
            finding(
                State::Degraded,
                "the server reports an error",
                "requests may fail",
                server_log(),
            )
            .detail(error),
        );
    }
    if let Some(error) = &conditions.error {
        let (cause, effect) = (
            "the server's conditions cannot be read",
            "damage and refused writes are unknown",
        );
        findings.push(finding(State::Notice, cause, effect, server_log()).detail(error));
    }
    if let Some(bytes) = response.slow_disk_bytes {
        // The disk may be stalled. `provision check` would then wait for it without end.
        let kernel_log = Remedy::look(Look::KernelLog).note("to look for errors of the disk");
        findings.push(
            finding(State::SlowDisk, "the disk is slow", "writes may be delayed", kernel_log)
                .detail(format!("{} wait for it", size(bytes))),
        );
    }

    let show_usage = |prefix: &str| Remedy::look(key_usage(prefix)).note("to find the keys to delete");
    for filling in conditions.filling.iter().filter(|filling| !filling.is_refused) {
        let (subject, writes) = filling.subject_and_writes();
        let (cause, effect) = (
            format!("{subject} fills the store"),
            format!("{writes} will be refused"),
        );
        let mut remedy = show_usage(&filling.prefix);
        if filling.is_history {
            remedy = remedy.note("to find the client that rewrites those keys");
        }
        findings.push(finding(State::StoreFilling, &cause, &effect, remedy).detail(filling.usage()));
    }
    for budget in conditions.budgets.iter().filter(|budget| budget.is_nearly_full()) {
        if !conditions.refusals.contains(&WriteRefusal::Budget {
            prefix: budget.prefix.clone(),
        }) {
            let (cause, effect) = ("a budget is nearly full", "writes may soon be refused");
            findings.push(
                finding(State::StoreFilling, cause, effect, show_usage(&budget.prefix)).detail(budget.describe()),
            );
        }
    }
    findings
}

fn key_usage(prefix: &str) -> Look {
    let is_directory = !prefix.is_empty() && !prefix.ends_with('*');
    Look::KeyUsage(is_directory.then(|| prefix.to_owned()))
}

fn size(bytes: u64) -> String {
    ByteSize::from_bytes(bytes).rounded()
}
