//! Which members serve, and the way back for those that are stopped, silent, or without usable data.

use std::collections::BTreeMap;

use provision_base::text::list_words;

use super::start::{restore_unit_file, with_suspects};
use super::{is_explained, server_log};
use crate::client::Alarm;
use crate::client::net::{NoResponse, Reason};
use crate::diagnosis::{
    BackupAge, Condition, Finding, Look, Member, Observation, Peer, Remedy, Situation, State, Step,
};

impl Situation {
    /// Leaves out the members for which `known` has a cause.
    pub(super) fn membership_findings(&self, known: &[Finding]) -> Vec<Finding> {
        match self.serving_clusters().len() {
            0 => self.outage(known),
            1 => {
                let unexplained = self.select(|member| !is_explained(member, known)).into_iter();
                let mut findings: Vec<Finding> = unexplained.filter_map(|member| self.member_finding(member)).collect();
                findings.extend(self.never_started());
                findings.extend(self.silence(State::HostUnobserved, &findings));
                findings.extend(self.missing_members());
                findings
            }
            _ => vec![self.two_clusters()],
        }
    }

    /// Whether a cluster serves, and the data of `member` is that of another.
    pub(super) fn is_of_other_cluster(&self, member: &Member) -> bool {
        !self.is_outage()
            && member
                .cluster
                .is_some_and(|own| !self.serving_clusters().contains_key(&own))
    }

    /// Whether a cluster serves, and would not take `member` back if it started.
    pub(super) fn is_excluded(&self, member: &Member) -> bool {
        let is_voter = self
            .serving_clusters()
            .keys()
            .any(|cluster| self.voters(Some(*cluster)).contains(&member.name));
        !self.is_outage() && (self.is_of_other_cluster(member) || !is_voter)
    }

    fn two_clusters(&self) -> Finding {
        // A recovery raises the revision far above that of the former members.
        let mut groups: Vec<Vec<&Member>> = self.serving_clusters().into_values().collect();
        groups.sort_by_key(|members| members.iter().map(|member| member.revision).max());
        let newest = groups.pop().expect("there are several clusters");
        let former = groups.concat();

        let cause = format!(
            "two clusters are serving, the newer one on {} and a former one on {}",
            list_words(&newest),
            list_words(&former)
        );
        let remedy = if former.iter().any(|member| member.observation.is_some()) {
            Remedy::new(self.recovery())
        } else {
            Remedy::new(Step::Recover(None)).on(&former)
        };
        Finding::about(
            &former,
            State::TwoClusters,
            &cause,
            "clients see different data",
            remedy,
        )
    }

    /// The findings if no member is seen to serve.
    fn outage(&self, known: &[Finding]) -> Vec<Finding> {
        if let Some(hidden) = self.hidden_members() {
            let has_cause = |name: &String| self.member(name).is_some_and(|member| is_explained(member, known));
            return if hidden.hosts.iter().all(has_cause) {
                Vec::new()
            } else {
                vec![hidden]
            };
        }
        if let Some(not_set_up) = self.not_set_up() {
            return vec![not_set_up];
        }

        // One host cannot tell whether the others are lost or only stopped, so it first starts its own member.
        let with_data = self.select(|member| member.condition.has_usable_data());
        let can_elect = with_data
            .iter()
            .any(|member| self.can_have_quorum(member.cluster, &self.voters(member.cluster)));
        let is_own_stopped = self.file.is_none() && self.members[0].condition == Condition::Stopped;
        if !can_elect && !is_own_stopped {
            let added = Vec::from_iter(self.never_started());
            if !added.is_empty()
                && self.select(|member| member.condition == Condition::Unreachable).len() <= added.len()
            {
                return added;
            }

            let mut findings = self.silence(State::Unknown, &[]);
            if findings.is_empty() && !self.members.iter().any(Member::awaits_disk) {
                return vec![self.loss(&with_data)];
            }
            findings.extend(self.observed().filter_map(|(member, _)| self.unusable_data(member)));
            return findings;
        }

        let stopped = self.select(|member| member.condition == Condition::Stopped && !is_explained(member, known));
        let mut findings: Vec<Finding> = stopped
            .iter()
            .map(|member| self.stopped(member, State::Stopped))
            .collect();
        if findings.is_empty() && !known.iter().any(|finding| finding.state.affects_service()) {
            findings.push(self.no_leader());
        }
        findings.extend(self.observed().filter_map(|(member, _)| self.unusable_data(member)));
        findings.extend(self.silence(State::HostUnobserved, &[]));
        findings
    }

    /// The members that may serve, although none is seen to. Something responds on their hosts, or no host at all does,
    /// in which case the fault may be on the operator's side.
    pub(crate) fn hidden_members(&self) -> Option<Finding> {
        let is_blind = self.observations().next().is_none();
        let hidden = self.select(|member| self.is_outage() && (member.is_hidden() || is_blind));
        (!hidden.is_empty()).then(|| unobservable(&hidden, State::Unknown, "it is unknown whether the cluster serves"))
    }

    fn not_set_up(&self) -> Option<Finding> {
        let has_past =
            |observation: &Observation| observation.has_served || observation.backup > Some(BackupAge::Missing);
        let has_served = self.deployed.has_existed || self.observations().any(has_past);
        let has_data = self
            .observations()
            .any(|observation| observation.condition != Condition::Empty);
        let awaits_disk = self.members.iter().any(Member::awaits_disk);
        if has_served || awaits_disk || (has_data && self.deployed.unfinished.is_none()) {
            return None;
        }

        let (hosts, cause, remedy) = match &self.file {
            Some(file) => (
                &self.members[..],
                "the cluster is not deployed yet",
                Remedy::new(Step::deploy(file)),
            ),
            None => {
                let instead = "to bring back the data of a lost host instead";
                (
                    &self.members[..1],
                    "this host is not a member yet",
                    Remedy::new(Step::Bootstrap).or(instead, self.recovery()),
                )
            }
        };
        Some(Finding::about(
            hosts,
            State::NotSetUp,
            cause,
            "it serves no clients",
            remedy,
        ))
    }

    /// Enough members run, and no host has found a cause.
    pub(crate) fn no_leader(&self) -> Finding {
        let running = self.select(|member| member.condition == Condition::NoLeader);
        if let [only] = &self.members[..] {
            return self.without_leader(only);
        }
        let cause = format!("{} run, but have no leader", list_words(&running));
        let check = Remedy::look(Look::Check(self.file.clone())).note("if that lasts");
        Finding::about(&running, State::NoLeader, &cause, &self.effect_of_absence(), check)
            .detail("they may be starting, lose packets, or come from different backups")
    }

    fn without_leader(&self, member: &Member) -> Finding {
        let server = member.observation.as_ref().and_then(Observation::server);
        if server.is_some_and(|server| server.sub_state == "running") {
            let check = Remedy::look(Look::Check(None)).on(&[member]).note("if that lasts");
            return Finding::on(
                &member.name,
                self.state_of_absence(),
                "the member has no leader",
                &self.effect_of_absence(),
                check,
            )
            .detail("no port is blocked, but the network may lose packets, or only large ones");
        }

        let remedy = match member.observation {
            Some(_) => server_log().note("if that lasts"),
            None => Remedy::look(Look::Status(None)),
        };
        let server = member.observation.as_ref().and_then(|observation| observation.server());
        let cause = match server.map(|server| server.sub_state.as_str()) {
            Some(state) if state.starts_with("stop") || state.starts_with("final") => {
                &format!("systemd is stopping the server ({state})")
            }
            _ => "the server is still starting or has no leader",
        };
        let finding = Finding::on(
            &member.name,
            self.state_of_absence(),
            cause,
            &self.effect_of_absence(),
            remedy.on(&[member]),
        );
        let error = self
            .probes_of(member)
            .find_map(|(_, probe)| probe.client.as_ref().err());
        finding.detail(
            server
                .map(|server| server.status_text.clone())
                .or(error.map(ToString::to_string))
                .unwrap_or_default(),
        )
    }

    fn stopped(&self, member: &Member, state: State) -> Finding {
        // A recovery and a teardown disable the members that must not return. A start could then revive a former cluster,
        // whereas a recovery first compares the data.
        let may_return = |other: &&Member| {
            let server = other.observation.as_ref().and_then(Observation::server);
            server.is_some_and(|server| server.is_enabled && !server.is_missing) && other.cluster == member.cluster
        };
        let are_all_current = self
            .select(|other| other.condition.has_usable_data())
            .iter()
            .all(may_return);
        let can_compare = self.file.is_some() || self.members.len() == 1;

        let observation = member.observation.as_ref();
        let server = observation
            .and_then(Observation::server)
            .filter(|server| !server.is_missing);
        let needs_recovery = if self.is_outage() {
            can_compare && !are_all_current
        } else {
            // A reinstalled host that has kept its disk must be set up again.
            server.is_none() || observation.is_some_and(|observation| !observation.has_served)
        };

        let is_disabled = server.is_some_and(|server| !server.is_enabled);
        let start = |step| Remedy::new(step).on(&[member]);
        let remedy = if needs_recovery {
            Remedy::new(self.recovery())
        } else if let Some(restore) = observation.and_then(restore_unit_file) {
            restore.on(&[member])
        } else if is_disabled && !self.is_outage() {
            start(Step::EnableServer)
        } else {
            start(self.start_server())
        };
        let finding = Finding::on(
            &member.name,
            state,
            "the server is stopped",
            &self.effect_of_absence(),
            remedy,
        );
        finding.detail(if is_disabled { "its unit is disabled" } else { "" })
    }

    /// Every host has reported, and too few have data for a quorum.
    fn loss(&self, with_data: &[&Member]) -> Finding {
        let lost = self.select(|member| !member.condition.has_usable_data());
        let is_damaged = |member: &&Member| matches!(member.condition, Condition::Damaged(_));
        let (state, effect) = match with_data {
            [] if lost.iter().any(is_damaged) => (
                State::DataLost,
                "the store must be rebuilt from what is left, or from a backup".to_owned(),
            ),
            [] => (State::DataLost, "only a backup can bring the store back".to_owned()),
            _ => (
                State::QuorumLost,
                format!("the quorum is lost, and data is left only on {}", list_words(with_data)),
            ),
        };
        let (hosts, cause) = match &lost[..] {
            [] => (with_data, "too few of the hosts are voters of one cluster".to_owned()),
            lost => (lost, format!("there is no usable data on {}", list_words(lost))),
        };
        let damage = lost.iter().find_map(|member| match &member.condition {
            Condition::Damaged(damage) => Some(format!("that of {} is damaged: {damage}", member.name)),
            _ => member.disk_note(),
        });
        Finding::about(hosts, state, &cause, &effect, Remedy::new(self.recovery())).detail(damage.unwrap_or_default())
    }

    fn unusable_data(&self, member: &Member) -> Option<Finding> {
        let disk_note = member.disk_note().unwrap_or_default();
        let (state, problem, detail) = match &member.condition {
            _ if member.awaits_disk() => return None,
            Condition::Empty if self.deployed.new_hosts.contains(&member.name) => return None,
            Condition::Empty => (State::MemberDown, "has no data", disk_note.as_str()),
            Condition::Damaged(damage) => (State::MemberUnusable, "has damaged data", damage.as_str()),
            _ if self.is_of_other_cluster(member) => (State::MemberUnusable, "has the data of another cluster", ""),
            _ if self.is_excluded(member) => (State::MemberDown, "is not a voting member", ""),
            _ => return None,
        };
        let cause = format!("{} {problem}", member.name);
        Some(
            Finding::about(
                &[member],
                state,
                &cause,
                &self.effect_of_absence(),
                Remedy::new(self.recovery()),
            )
            .detail(detail),
        )
    }

    /// What is wrong with one member while its cluster serves.
    fn member_finding(&self, member: &Member) -> Option<Finding> {
        match &member.condition {
            Condition::Serving if member.is_hidden() => Some(unobservable(
                &[member],
                State::HostUnobserved,
                "it is only known that its member serves",
            )),
            _ if member.is_hidden() => Some(unobservable(
                &[member],
                State::HostUnobserved,
                "its state is unknown, although the cluster serves",
            )),
            Condition::Serving => self.serving_member(member),
            Condition::Unreachable => None,
            _ if member.observation.is_none() => Some(self.without_leader(member)),
            Condition::Stopped if !self.is_excluded(member) => Some(self.stopped(member, State::MemberDown)),
            Condition::NoLeader if !self.is_excluded(member) => Some(self.without_leader(member)),
            _ => self.unusable_data(member),
        }
    }

    fn serving_member(&self, member: &Member) -> Option<Finding> {
        if self.is_excluded(member) {
            // On another host, a learner may be intended.
            let join = Remedy::new(Step::Join).on(&[member]);
            let (state, remedy) = match (&member.observation, &self.file) {
                (Some(_), Some(_)) => (State::MemberDown, Remedy::new(self.recovery())),
                (Some(_), None) => (State::MemberDown, join),
                (None, _) => (State::Notice, join),
            };
            let cause = format!("{} has not finished joining the cluster", member.name);
            return Some(Finding::about(&[member], state, &cause, "it does not vote", remedy));
        }

        let response = self.response_of(member)?;
        if response.status.alarms().contains(&Alarm::Corrupt) {
            return None;
        }
        let error = response.read_error.as_ref()?;
        let check = Remedy::look(Look::Check(None)).on(&[member]).note("if that lasts");
        let cause = "the member has a leader, but cannot complete a read";
        Some(Finding::on(&member.name, State::Network, cause, "its clients get errors", check).detail(error))
    }

    fn never_started(&self) -> impl Iterator<Item = Finding> {
        let peers = self.observations().flat_map(|observation| &observation.peers);
        peers
            .filter(|peer| peer.has_never_started())
            .map(|Peer { name, url, .. }| {
                let cause = format!("member {name} at {url} was added, but has never started");
                let join = self.check_again_after("run provision join on that host");
                if self.is_outage() {
                    let remedy = join.or("to continue without it", self.recovery());
                    return Finding::about(&[name], State::NoLeader, &cause, "the cluster has no quorum", remedy);
                }

                let remove = Step::CancelAddition(name.clone());
                let effect = "it holds up changes and maintenance";
                Finding::about(
                    &[name],
                    State::HostUnobserved,
                    &cause,
                    effect,
                    join.or("to cancel its addition, on a member", remove),
                )
            })
    }

    /// The members that respond to nobody, with one finding for each reason. Silence does not prove that they are down.
    fn silence(&self, state: State, known: &[Finding]) -> Vec<Finding> {
        let mut groups: BTreeMap<Option<Reason>, Vec<&Member>> = BTreeMap::new();
        for member in self.select(|member| member.condition == Condition::Unreachable && !is_explained(member, known)) {
            groups
                .entry(self.error_of(member).map(|error| error.reason))
                .or_default()
                .push(member);
        }
        let effect = if self.is_outage() {
            "it is unknown whether the cluster serves".to_owned()
        } else {
            format!("the cluster is seen to serve with only {}", self.serving_count())
        };

        let finding = |(reason, mut silent): (Option<Reason>, Vec<&Member>)| {
            silent.sort_by_key(|member| &member.name);
            let names = list_words(&silent);
            let cause = match self.file {
                Some(_) => format!("there is no response from {names}"),
                None => format!("{} cannot reach {names}", self.members[0].name),
            };
            let over_ssh = silent[0].host_error.as_ref().map(|(_, message)| message.clone());
            let detail = over_ssh.or(self.error_of(silent[0]).map(ToString::to_string));
            Finding::about(
                &silent,
                state,
                &cause,
                &effect,
                self.remedy_for_silence(&silent, reason),
            )
            .detail(detail.unwrap_or_default())
        };
        groups.into_iter().map(finding).collect()
    }

    pub(crate) fn error_of<'a>(&'a self, member: &'a Member) -> Option<&'a NoResponse> {
        self.probes_of(member).find_map(|(_, probe)| probe.peer_error.as_ref())
    }

    fn remedy_for_silence(&self, silent: &[&Member], reason: Option<Reason>) -> Remedy {
        let names = list_words(silent);
        let ask_there = Remedy::look(Look::Status(None)).on(silent);
        let remedy = match reason {
            Some(Reason::Certificate | Reason::Unauthorized | Reason::Unresponsive) => return ask_there,
            Some(Reason::Refused) if self.file.is_none() => {
                ask_there.hint("if the server runs there, a firewall rejects the connections")
            }
            _ => self.check_again_after(format!(
                "check the power, the address and the firewall of {names}, and the network here"
            )),
        };

        if self.is_outage() {
            remedy.or(format!("only if the data of {names} is gone for good"), self.recovery())
        } else {
            remedy.hint("if a host is gone for good, reinstall it, and ask again")
        }
    }

    /// That is how a recovery on one host ends.
    fn missing_members(&self) -> Option<Finding> {
        let ([own], None) = (&self.members[..], &self.file) else {
            return None;
        };
        let mut missing = own.observation.as_ref()?.settings.members.clone();
        missing.retain(|name| *name != own.name);
        let cause = format!("the configuration also lists {}", list_words(&missing));
        let remedy = Remedy::new(self.recovery()).on(&missing);
        (!missing.is_empty()).then(|| {
            Finding::about(
                &missing,
                State::MembersMissing,
                &cause,
                "the cluster lacks its redundancy",
                remedy,
            )
        })
    }
}

/// The command shows why the first of them cannot be observed. On its own host, the cause is usually a setting.
fn unobservable(hidden: &[&Member], state: State, effect: &str) -> Finding {
    let without_verdict = hidden.iter().copied().find(|member| member.other_release.is_none());
    let first = without_verdict.unwrap_or(hidden[0]);
    let why = match (&first.host_error, &first.condition) {
        (Some((_, why)), _) | (None, Condition::Unknown(why)) => why.as_str(),
        _ => first.other_release.as_deref().unwrap_or_default(),
    };
    let probe = first
        .observation
        .as_ref()
        .and_then(|observation| observation.probe.as_ref());
    let is_unauthorized = probe.is_some_and(|probe| {
        probe
            .client
            .as_ref()
            .is_err_and(|error| error.reason == Reason::Unauthorized)
    });
    if is_unauthorized {
        let cause = format!("authentication rejects provision on {}", list_words(hidden));
        let remedy = Remedy::look(Look::Status(None))
            .on(&[first])
            .after("enable TLS, and grant the role root to the name in the host's client certificate")
            .or("to open the store to all clients instead", Step::DisableAuthentication);
        return Finding::about(
            hidden,
            state,
            &cause,
            &format!("no backup is made, and {effect}"),
            remedy,
        )
        .detail(why);
    }

    let remedy = match &first.login {
        Some(login) => Remedy::look(Look::Login(login.clone()))
            .after("restore the access over SSH, unless that host is only rebooting"),
        None if first.other_release.is_some() => Remedy::look(Look::Status(None)).on(&[first]),
        None => Remedy::look(Look::Plan).on(&[first]),
    };
    Finding::about(
        hidden,
        state,
        &format!("{} cannot be observed", list_words(hidden)),
        effect,
        remedy,
    )
    .detail(
        first
            .observation
            .as_ref()
            .map_or(why.to_owned(), |own| with_suspects(why, own)),
    )
}
