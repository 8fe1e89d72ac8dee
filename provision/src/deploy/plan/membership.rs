//! Plans which hosts start, join, leave and restart, and in which order.

use super::certificates::LostCa;
use super::standing::{self, Standing};
use super::{
    Action, Intent, Plan, Step, certificates, checks, has_moved, identity, leader_last, running_cluster, securing,
    select,
};
use crate::command::guard::Consent;
use crate::command::{Hint, rerun, shell_command};
use crate::config::{Stage, quorum};
use crate::deploy::observe::{Backups, ClusterMember, Host};

struct Planner<'a, 'p> {
    plan: &'p mut Plan<'a>,
    hosts: &'a [Host],
    intent: &'p Intent,
}

pub(super) fn converge<'a>(plan: &mut Plan<'a>, hosts: &'a [Host], intent: &Intent) {
    // An operator who asks for an adoption must not get an empty cluster beside etcd.
    let has_any_member = hosts.iter().any(|host| host.runs_etcd() || host.state.has_data);
    if intent.adopt && !has_any_member {
        for host in hosts.iter().filter(|host| host.state.other_etcd.is_some()) {
            let text = "its etcd has neither the data directory nor the ports that the file describes; write the \
                        file with --import, or leave out --adopt";
            plan.refuse(host, text);
        }
    }

    let mut planner = Planner { plan, hosts, intent };
    let etcd = select(hosts, Host::runs_etcd);
    if !etcd.is_empty() {
        planner.adopt(&etcd);
    } else if let Some(problem) = identity::describe_split(hosts, intent) {
        plan.refusals.push(problem);
        plan.advise(Hint::run(
            "to compare them, and keep the newer one",
            intent.recover_command(),
        ));
    } else if let Some(members) = running_cluster(hosts) {
        planner.change(members);
    } else if !intent.skipped.is_empty() {
        // A skipped host may have data, so the others must not found a cluster without it.
        plan.refuse_cluster("--skip needs a running cluster");
        plan.advise(Hint::run("see", intent.status_command()));
    } else if is_new_cluster(hosts) {
        planner.create();
    } else {
        planner.restart();
    }
}

pub(super) fn refuse_etcd(plan: &mut Plan<'_>, hosts: &[Host]) {
    for host in select(hosts, Host::runs_etcd) {
        let text = "etcd runs on this host; first deploy with --adopt and without --restore";
        plan.refuse(host, text);
    }
}

pub(super) fn prepare_restore<'a>(plan: &mut Plan<'a>, hosts: &'a [Host], intent: &Intent) {
    let (running, stopped): (Vec<_>, Vec<_>) = hosts.iter().partition(|host| host.state.running_version.is_some());
    checks::before_restore(plan, &stopped);
    Planner { plan, hosts, intent }.prepare(&stopped, &running, LostCa::Replace);

    // A restore reads the host's settings.
    // Applying enables the server. An interrupted restore has disabled it, so that old members form no second cluster.
    let is_member = |host: &Host| host.state.has_data && host.state.record.is_some();
    let unconfigured = select(stopped, |host| host.needs_apply && !is_member(host));
    plan.together(Action::Apply { now: true }, &unconfigured);
}

/// The members that no host of the file accounts for.
pub(super) fn surplus<'m>(hosts: &[Host], members: &'m [ClusterMember], intent: &Intent) -> Vec<&'m ClusterMember> {
    let is_listed = |member: &ClusterMember, host: &Host| {
        let has_peer = host.entry().has_peer_address(&member.peer_urls);
        // A member has no name before its first start.
        member.name == host.name() || (member.name.is_empty() && has_peer)
    };
    let is_left_out = |name: &String| intent.skipped.contains(name) || intent.absent.contains(name);

    members
        .iter()
        .filter(|member| !hosts.iter().any(|host| is_listed(member, host)))
        .filter(|member| !is_left_out(&member.name))
        .collect()
}

/// Whether no host has been a member so far. The creation of the cluster may have been interrupted.
fn is_new_cluster(hosts: &[Host]) -> bool {
    hosts.iter().all(|host| match host.state.stage() {
        Some(stage) => stage == Stage::Founding,
        // A founding host writes its record before it starts, so data without a record is not from this creation.
        None => !host.state.has_data,
    })
}

fn needs_upgrade(host: &Host) -> bool {
    host.needs_install || (host.has_package && host.state.is_binary_stale)
}

impl<'a> Planner<'a, '_> {
    fn adopt(&mut self, etcd: &[&'a Host]) {
        for host in etcd {
            // The operator has already agreed to an adoption that was interrupted.
            let may_adopt = self.intent.adopt || host.state.is_adopting;
            if !may_adopt {
                let text = "etcd runs on this host";
                self.plan.refuse(host, text);
                self.plan.advise(rerun::hint(
                    "to replace it with holdfast on the same data",
                    &["--adopt"],
                ));
            }
            for note in &host.state.adoption_notes {
                self.plan.notes.push(format!("{}: {note}", host.name()));
            }
            for (consent, text) in &host.state.adoption_losses {
                self.plan.lose(consent.clone(), format!("{}: {text}", host.name()));
            }

            // A member that the file omits would stay with etcd.
            let listed = host.present.iter().flat_map(|spec| spec.cluster.listed());
            let is_in_file = |name: &str| self.hosts.iter().any(|other| other.name() == name);
            for member in listed.filter(|member| !is_in_file(member.name.as_str())) {
                let text = format!(
                    "its cluster has the member {}, which the file does not list; add that host",
                    member.name
                );
                self.plan.refuse(host, &text);
            }
        }

        self.install(etcd);
        self.plan.one_by_one(&Action::Adopt, etcd);
        self.plan.is_partial = true;
    }

    fn create(&mut self) {
        // If a host has data, an interrupted run has already begun the creation.
        if self.hosts.iter().all(|host| !host.state.has_data) {
            self.guard_recreation();
        }

        // The first members start together, because each waits for a quorum.
        let all = Vec::from_iter(self.hosts);
        checks::before_start(self.plan, &all, self.hosts);
        self.prepare(&all, &[], LostCa::Replace);
        self.plan.together(Action::Bootstrap, &all);
    }

    /// After a total loss, the hosts look like new ones. Only the backups and the operator's machine know better.
    fn guard_recreation(&mut self) {
        let name = &self.hosts[0].spec().token;
        let restore = format!(
            "To bring it back from its backups, run: {}",
            self.intent.recover_command()
        );

        // A bare `--recreate` overrides what this machine has, but no backup.
        let has_flag_without_name = self.intent.consents.contains(&Consent::Recreate(String::new()));
        let was_deployed = self.intent.known_cluster.is_some() && !has_flag_without_name;
        let has_saved_ca = self.intent.saved_ca.is_some() && !has_flag_without_name;
        let has_no_record = self.intent.is_job && self.hosts[0].spec().backup.remote.is_none();
        let on_host = self
            .hosts
            .iter()
            .find_map(|host| Some((host.name(), host.state.earlier_data.as_ref()?)));
        let earlier = match &self.intent.backups {
            Backups::Newest(backup) => {
                let time = timespec::format_utc(backup.time);
                format!("the bucket has backups of it up to {time}. {restore}")
            }
            _ if let Some((host, backup)) = on_host => format!("{host} has {backup}. {restore}"),
            _ if was_deployed => format!("it was deployed from this file before. Check the addresses. {restore}"),
            _ if has_saved_ca => format!("this machine has the key of its CA, so it has existed before. {restore}"),
            Backups::Unknown(why) => format!("the bucket may have backups of it, and cannot be listed: {why}"),
            Backups::None if has_no_record && !has_flag_without_name => {
                "without a bucket, a job cannot tell a new cluster from one that has lost all its hosts. Create a new \
                 one from your own machine, without --no-credentials"
                    .to_owned()
            }
            Backups::None => return,
        };

        let text = format!("no host has data, so the cluster {name} would be created empty. But {earlier}");
        self.plan.lose(Consent::Recreate(name.to_string()), text);
    }

    /// Starts the stopped members of a cluster without a quorum.
    fn restart(&mut self) {
        let Planner { hosts, intent, .. } = *self;
        let intact = select(hosts, |host| intent.keeps_data(host) && host.has_usable_data());

        // A start with the new settings would hide the move, and the members would still dial the former address.
        let moved = select(intact.iter().copied(), |host| has_moved(host, hosts));
        if !moved.is_empty() {
            for host in moved {
                self.plan.refuse(
                    host,
                    "it has a new address, and the cluster has no quorum to record that",
                );
            }
            let recover = intent.recover_command().args(["--overwrite-drift"]);
            return self.plan.advise(Hint::run("to continue at the new addresses", recover));
        }

        let (running, stopped): (Vec<_>, Vec<_>) = intact
            .into_iter()
            .partition(|host| host.state.running_version.is_some());

        // Members with expired certificates run, but reject each other.
        let expired = select(running, |host| host.state.pki.is_incomplete);
        let returning = [&stopped[..], &expired].concat();
        self.refuse_unless_quorum_returns(&returning);

        // With its former settings, a member starts as it would at a boot. No check prolongs that outage.
        let changed = select(stopped.iter().copied(), |host| !host.changes.is_empty());
        checks::before_start(self.plan, &changed, hosts);

        self.install(&stopped);
        // A teardown deletes the secrets, and an overdue backup runs as soon as its timer starts.
        self.install_secrets(&stopped);
        certificates::provide(self.plan, hosts, &returning, intent, LostCa::Replace);

        // All other changes depend on the list of members, which only a quorum reports.
        self.plan.together(Action::Bootstrap, &stopped);
        self.plan.is_partial = true;
    }

    /// `returning` has the hosts that a start or a new certificate brings back.
    fn refuse_unless_quorum_returns(&mut self, returning: &[&Host]) {
        let Planner { hosts, intent, .. } = *self;
        let with_data = select(hosts, Host::has_usable_data);
        if with_data.is_empty() {
            self.plan
                .refuse_cluster("the hosts were members, but none has its data intact");
            self.plan.advise(Hint::run(
                "mount their disks, or continue from the backups",
                intent.recover_command(),
            ));
            self.plan.advise(Hint::run(
                "to start empty on purpose, run on every host",
                shell_command!["provision", "bootstrap", "--recreate", hosts[0].spec().token],
            ));
            return;
        }

        // A record may still list members that have left, so the file limits the estimate.
        let records = hosts.iter().filter_map(|host| host.state.record.as_ref());
        let recorded_size = records.map(|record| record.members.len()).max().unwrap_or(1);
        let voters = intent.voters.unwrap_or(recorded_size.min(hosts.len()));

        let status = Hint::run("see", intent.status_command());
        let recover = Hint::run("if most members are lost for good, run", intent.recover_command());
        if with_data.len() < quorum(voters) {
            let names: Vec<&str> = with_data.iter().map(|host| host.name()).collect();
            let text = format!("the cluster has no quorum; hosts with data: {}", names.join(", "));
            self.plan.refuse_cluster(&text);
            self.plan.hints.extend([status, recover]);
        } else if returning.is_empty() {
            let journal = Hint::run("see on the hosts", shell_command!["journalctl", "-u", "holdfast"]);
            self.plan
                .refuse_cluster("the servers run, but none responds with a leader");
            self.plan.hints.extend([status, journal, recover]);
        }
    }

    /// Plans for a running cluster. Members that are down are started or removed first, because neither a restart nor
    /// an addition is allowed while one is down.
    fn change(&mut self, members: &[ClusterMember]) {
        let Planner { hosts, intent, .. } = *self;
        let standings: Vec<(&Host, Standing)> = hosts
            .iter()
            .map(|host| (host, standing::classify(self.plan, host, hosts, members, intent)))
            .collect();
        let having = |wanted: &[Standing]| -> Vec<&'a Host> {
            standings
                .iter()
                .filter(|(_, standing)| wanted.contains(standing))
                .map(|(host, _)| *host)
                .collect()
        };

        // The leader restarts last, so that the leadership moves only once.
        let serving = leader_last(having(&[Standing::Serving]));
        let Some(&via) = serving.first() else {
            self.plan.refuse_cluster("no host has a healthy voting member");
            self.plan.advise(Hint::run("see", intent.status_command()));
            return;
        };

        let (healthy_surplus, dead_surplus): (Vec<_>, Vec<_>) = self
            .guard_surplus(members)
            .into_iter()
            .partition(|member| member.is_serving && !member.is_learner);
        for host in serving.iter().filter(|host| intent.replaces(host)) {
            let note = format!("{} is healthy, so it is not replaced", host.name());
            self.plan.notes.push(note);
        }

        // No check may hold up the settings of a full cluster, because they may raise its quota.
        let is_full = ClusterMember::any_out_of_space(members);
        if !is_full {
            checks::of_new_settings(self.plan, &serving, hosts);
        }

        // An upgrade may be rolled back, so it ends before the rounds of restarts that secure the cluster.
        let gains_tls =
            |host: &&Host| host.spec().tls.is_on() && host.present.as_ref().is_some_and(|spec| !spec.tls.is_on());
        let is_being_secured = securing::is_under_way(hosts) || serving.iter().any(gains_tls);
        let outdated = select(serving.iter().copied(), needs_upgrade);
        let is_whole = ClusterMember::why_none_can_restart(members).is_none();
        if is_being_secured && !outdated.is_empty() && is_whole && !is_full {
            if members.len() > 1 {
                self.refuse_restart_of_two();
            }
            self.plan.one_by_one(&Action::Upgrade, &outdated);
            self.plan.is_partial = true;
            return;
        }

        let stopped = having(&[Standing::Stopped]);
        let newcomers = having(&[Standing::Joining, Standing::Rebuilt, Standing::New]);
        let starting = [&stopped[..], &newcomers].concat();
        checks::before_start(self.plan, &starting, hosts);
        self.prepare(&starting, &serving, LostCa::Rotate);
        self.plan.together(Action::Bootstrap, &stopped);

        certificates::keep_only_copy(self.plan, hosts, &healthy_surplus);

        // A lost voter raises the quorum without contributing to it, so it leaves before any host joins.
        for member in dead_surplus {
            self.plan.together(Action::Remove(member.label()), &[via]);
        }
        let rebuilt = having(&[Standing::Rebuilt]);
        for host in &rebuilt {
            self.plan.together(Action::RemoveLost(host.name().to_owned()), &[via]);
        }

        // A single member may have to listen on another address, or enable TLS, before others can join.
        if members.len() == 1 {
            self.roll(&serving, is_full);
        }

        // Interrupted joins finish first, because a cluster limits the number of its learners.
        self.plan.one_by_one(&Action::Join, &having(&[Standing::Joining]));
        for host in having(&[Standing::Rebuilt, Standing::New]) {
            let is_new = !rebuilt.contains(&host) && !host.state.has_data;
            let action = if is_new { Action::Join } else { Action::Replace };
            self.plan.together(action, &[host]);
        }

        // A healthy member leaves only after its successor has joined, so the cluster keeps its fault tolerance.
        for member in healthy_surplus {
            self.plan.together(Action::Remove(member.label()), &[via]);
        }

        if members.len() > 1 {
            if serving.iter().any(|host| host.needs_restart || needs_upgrade(host)) {
                self.refuse_restart_of_two();
            }

            // A restart without the lock is safe only while no other member is down.
            self.roll(&serving, is_full && is_whole);
        }
        self.refuse_steps_that_need_skipped(members);
    }

    /// Follows the steps with the number of healthy voters. The members of skipped hosts stay as they are, so a step that
    /// needs one of them would wait in vain.
    fn refuse_steps_that_need_skipped(&mut self, members: &[ClusterMember]) {
        let is_unfit = |member: &&ClusterMember| !member.is_serving || member.is_learner;
        let skipped = members
            .iter()
            .filter(|member| self.intent.skipped.contains(&member.name));
        let unfit = Vec::from_iter(skipped.filter(is_unfit));
        let Some(first) = unfit.first() else { return };

        let down = unfit.iter().filter(|member| !member.is_learner).count();
        let is_voter = |member: &&ClusterMember| member.is_serving && !member.is_learner;
        let mut healthy = members.iter().filter(is_voter).count();
        let is_blocked = |step: &&Step<'_>| match &step.action {
            Action::Upgrade => true,
            Action::Bootstrap if step.hosts[0].state.member.is_none() => {
                healthy += step.hosts.len();
                false
            }
            Action::Apply { .. } | Action::Bootstrap => step.hosts[0].needs_restart,
            Action::Join | Action::Replace => {
                healthy += 1;
                healthy - 1 < quorum(healthy + down)
            }
            Action::Remove(name) if members.iter().filter(is_voter).any(|member| member.label() == *name) => {
                healthy -= 1;
                healthy < quorum(healthy + down)
            }
            _ => false,
        };
        let Some(blocked) = self.plan.steps.iter().find(is_blocked) else {
            return;
        };

        let consequence = match &blocked.action {
            Action::Join | Action::Replace => {
                format!("too few members would be healthy to add {}", blocked.hosts[0].name())
            }
            Action::Remove(name) => format!("the cluster would have no quorum without {name}"),
            _ => format!("{} cannot restart", blocked.hosts[0].name()),
        };
        let name = &first.name;
        self.plan.refuse_cluster(&format!(
            "the skipped member {name} is not a healthy voter, so {consequence}"
        ));
        self.plan.advise(Hint::run(
            format!("bring {name} back; or if it is gone for good, delete it from the file, and run"),
            self.intent.deploy_command().args(["--remove", name.as_str()]),
        ));
    }

    fn refuse_restart_of_two(&mut self) {
        if self.hosts.len() + self.intent.skipped.len() == 2 {
            self.plan
                .refuse_cluster("two members lose their quorum while one restarts");
            self.plan.advise(Hint::text("add a third host, or remove one"));
        }
    }

    /// Returns the members that leave. Each needs the operator's consent.
    fn guard_surplus<'m>(&mut self, members: &'m [ClusterMember]) -> Vec<&'m ClusterMember> {
        let surplus = surplus(self.hosts, members, self.intent);
        for name in surplus.iter().map(|member| member.label()) {
            let text =
                format!("{name}: this member is not in the file, so it would be removed. To keep it, add its host");
            self.plan.lose(Consent::Remove(name), text);
        }

        // A run that has begun may have removed the member itself.
        if !self.intent.has_begun {
            let is_unknown = |name: &&str| members.iter().all(|member| member.label() != *name);
            for name in self.intent.removed().filter(is_unknown) {
                let note = format!("{name} is not a member, so there is nothing to remove");
                self.plan.notes.push(note);
            }
        }
        surplus
    }

    /// Updates the members in order. A cluster that is out of space cannot grant its lock, so only the settings are
    /// applied, which may raise the quota.
    fn roll(&mut self, members: &[&'a Host], is_full: bool) {
        for &host in members {
            if needs_upgrade(host) && !is_full {
                self.plan.together(Action::Upgrade, &[host]);
            }

            let is_recorded = host.state.stage() == Some(Stage::Member);
            let gets_package = host.needs_install && !is_full;
            if !is_recorded && !is_full {
                // Unlike `apply`, this records the membership, which keeps the server from starting without its data.
                self.plan.together(Action::Bootstrap, &[host]);
            } else if host.needs_apply || gets_package {
                // A package replaces the alert rules with those for the default settings.
                self.plan.together(Action::Apply { now: is_full }, &[host]);
            }
        }
    }

    fn install(&mut self, hosts: &[&'a Host]) {
        let lacking = select(hosts.iter().copied(), |host| host.needs_install);
        self.plan.together(Action::Install, &lacking);
    }

    fn install_secrets(&mut self, hosts: &[&'a Host]) {
        let lacking = select(hosts.iter().copied(), |host| host.secrets.are_outdated);
        self.plan.together(Action::InstallSecrets, &lacking);
    }

    /// Installs the package on the hosts that are about to start, and gets the certificates of all hosts.
    fn prepare(&mut self, starting: &[&'a Host], serving: &[&'a Host], lost_ca: LostCa) {
        self.install(starting);

        let all = [serving, starting].concat();
        self.install_secrets(&all);
        certificates::provide(self.plan, self.hosts, &all, self.intent, lost_ca);
    }
}
