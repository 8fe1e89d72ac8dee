//! Plans which hosts start, join, leave and restart, and in which order.

use std::collections::BTreeSet;

use super::certificates::LostCa;
use super::{Action, Intent, Plan, certificates, identity, leader_last, running_cluster, select};
use crate::command::guard::Consent;
use crate::command::{Hint, ShellCommand, rerun, shell_command};
use crate::config::{Stage, quorum};
use crate::deploy::observe::{Backups, ClusterMember, Host};

/// How a host relates to the running cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Serving,
    /// A member with its data, or a first member that never started.
    Stopped,
    /// Added to the cluster, but not promoted.
    Joining,
    /// The cluster lists a member of this name, whose data is lost or given up.
    Rebuilt,
    New,
}

struct Planner<'a, 'p> {
    plan: &'p mut Plan<'a>,
    hosts: &'a [Host],
    intent: &'p Intent,
}

pub(super) fn converge<'a>(plan: &mut Plan<'a>, hosts: &'a [Host], intent: &Intent) {
    // An operator who asks for an adoption must not get an empty cluster beside etcd.
    if intent.adopt && !hosts.iter().any(|host| host.runs_etcd() || host.state.has_data) {
        for host in hosts.iter().filter(|host| host.state.other_etcd.is_some()) {
            let text = "its etcd has neither the data directory nor the ports that the file describes; write the file with --import, or leave out --adopt";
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
        let text = "--skip needs a running cluster";
        plan.refusals.push(text.to_owned());
        plan.advise(Hint::run(
            "see",
            shell_command!["provision", "status", "--cluster", intent.file],
        ));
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
    Planner { plan, hosts, intent }.prepare(&stopped, &running, LostCa::Replace);
    let is_applied = |host: &Host| {
        let mut steps = plan.steps.iter();
        steps.any(|step| matches!(step.action, Action::Apply { .. }) && step.hosts.contains(&host))
    };
    // Applying enables the server. An interrupted restore has disabled it, so that old members form no second cluster.
    let is_member = |host: &Host| host.state.has_data && host.state.record.is_some();
    let unconfigured = select(stopped, |host| {
        host.needs_apply && !is_applied(host) && !is_member(host)
    });
    plan.together(Action::Apply { now: true }, &unconfigured);
}

/// The members that no host of the file accounts for.
pub(super) fn surplus<'m>(hosts: &[Host], members: &'m [ClusterMember], intent: &Intent) -> Vec<&'m ClusterMember> {
    let is_listed = |member: &ClusterMember, host: &Host| {
        let has_peer = host
            .entry()
            .peer_url()
            .is_some_and(|peer| member.peer_urls.contains(&peer));
        member.name == host.name() || (member.name.is_empty() && has_peer)
    };
    members
        .iter()
        .filter(|member| !hosts.iter().any(|host| is_listed(member, host)))
        .filter(|member| !intent.skipped.contains(&member.name) && !intent.absent.contains(&member.name))
        .collect()
}

/// Whether no host has been a member so far. The creation of the cluster may have been interrupted.
fn is_new_cluster(hosts: &[Host]) -> bool {
    let stages: Vec<Stage> = hosts.iter().filter_map(|host| host.state.stage()).collect();
    let has_data = hosts.iter().any(|host| host.state.has_data);
    stages.iter().all(|stage| *stage == Stage::Founding) && (!has_data || !stages.is_empty())
}

fn needs_upgrade(host: &Host) -> bool {
    host.needs_install || (host.has_package && host.state.is_binary_stale)
}

impl<'a> Planner<'a, '_> {
    fn adopt(&mut self, etcd: &[&'a Host]) {
        for host in etcd {
            if !self.intent.adopt && !host.state.is_adopting {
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
            let listed = host.present.iter().flat_map(|spec| spec.cluster.listed());
            let is_in_file = |name: &str| self.hosts.iter().any(|it| it.name() == name);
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
        let name = &self.hosts[0].spec().token;
        let restore = format!(
            "To bring it back from its backups, run: {}",
            self.intent.recover_command()
        );
        let has_flag_without_name = self.intent.consents.contains(&Consent::Recreate(String::new()));
        let earlier = match &self.intent.backups {
            _ if self.hosts.iter().any(|host| host.state.has_data) => None,
            Backups::Newest(backup) => {
                let time = timespec::format_utc(backup.time);
                Some(format!("the bucket has backups of it up to {time}. {restore}"))
            }
            _ if self.intent.known_cluster.is_some() && !has_flag_without_name => Some(format!(
                "it was deployed from this file before. Check the addresses. {restore}"
            )),
            Backups::Unknown(why) => Some(format!(
                "the bucket may have backups of it, and cannot be listed: {why}"
            )),
            Backups::None => None,
        };
        if let Some(earlier) = earlier {
            let text = format!("no host has data, so the cluster {name} would be created empty. But {earlier}");
            self.plan.lose(Consent::Recreate(name.to_string()), text);
        }
        let all = Vec::from_iter(self.hosts);
        self.prepare(&all, &[], LostCa::Replace);
        self.plan.together(Action::Bootstrap, &all);
    }

    /// Starts the stopped members of a cluster without a quorum.
    fn restart(&mut self) {
        let Planner { hosts, intent, .. } = *self;
        let with_data = select(hosts, Host::has_usable_data);
        let records = hosts.iter().filter_map(|it| it.state.record.as_ref());
        let size = records.map(|record| record.members.len()).max();
        let needed = quorum(intent.voters.unwrap_or(size.unwrap_or(1).min(hosts.len())));
        let (running, stopped): (Vec<_>, Vec<_>) =
            select(hosts, |host| intent.keeps_data(host) && host.has_usable_data())
                .into_iter()
                .partition(|host| host.state.running_version.is_some());
        // Members with expired certificates run, but reject each other.
        let expired = select(running, |host| host.state.pki.is_incomplete);
        if with_data.is_empty() {
            let text = "the hosts were members, but none has its data intact";
            self.plan.refusals.push(text.to_owned());
            self.plan.advise(Hint::run(
                "mount their disks, or continue from the backups",
                intent.recover_command(),
            ));
            self.plan.advise(Hint::run(
                "to start empty on purpose, run on every host",
                shell_command!["provision", "bootstrap", "--recreate", hosts[0].spec().token],
            ));
        } else if with_data.len() < needed {
            let names: Vec<&str> = with_data.iter().map(|host| host.name()).collect();
            self.plan.refusals.push(format!(
                "the cluster has no quorum; hosts with data: {}",
                names.join(", ")
            ));
            self.plan.advise(Hint::run(
                "see",
                shell_command!["provision", "status", "--cluster", intent.file],
            ));
            self.plan.advise(Hint::run(
                "if most members are lost for good, run",
                intent.recover_command(),
            ));
        } else if stopped.is_empty() && expired.is_empty() {
            self.plan
                .refusals
                .push("the servers run, but none responds with a leader".to_owned());
            self.plan.advise(Hint::run(
                "see",
                shell_command!["provision", "status", "--cluster", intent.file],
            ));
            self.plan.advise(Hint::run(
                "see on the hosts",
                shell_command!["journalctl", "-u", "holdfast"],
            ));
            self.plan.advise(Hint::run(
                "if most members are lost for good, run",
                intent.recover_command(),
            ));
        }
        self.install(&stopped);
        // A teardown deletes them, and an overdue backup runs as soon as its timer starts.
        let lacking = select(stopped.iter().copied(), |host| host.secrets.are_outdated);
        self.plan.together(Action::InstallSecrets, &lacking);
        certificates::provide(
            self.plan,
            hosts,
            &[&stopped[..], &expired].concat(),
            intent,
            LostCa::Replace,
        );
        self.plan.together(Action::Bootstrap, &stopped);
        self.plan.is_partial = true;
    }

    /// Plans for a running cluster. Members that are down are started or removed first, because neither a restart nor
    /// an addition is allowed while one is down.
    fn change(&mut self, members: &[ClusterMember]) {
        let Planner { hosts, intent, .. } = *self;
        let standings: Vec<(&Host, Standing)> = hosts.iter().map(|it| (it, self.standing(it, members))).collect();
        let having = |wanted: &[Standing]| -> Vec<&'a Host> {
            let found = standings.iter().filter(|(_, standing)| wanted.contains(standing));
            found.map(|(host, _)| *host).collect()
        };
        let serving = leader_last(having(&[Standing::Serving]));
        let Some(&via) = serving.first() else {
            let text = "no host has a healthy voting member";
            self.plan.advise(Hint::run(
                "see",
                shell_command!["provision", "status", "--cluster", self.intent.file],
            ));
            return self.plan.refusals.push(text.to_owned());
        };
        let (healthy_surplus, dead_surplus): (Vec<_>, Vec<_>) = self
            .remove_surplus(members)
            .into_iter()
            .partition(|member| member.is_serving && !member.is_learner);
        for host in serving.iter().filter(|host| intent.replaces(host)) {
            let note = format!("{} is healthy, so it is not replaced", host.name());
            self.plan.notes.push(note);
        }
        let is_full = members.iter().any(|member| member.is_out_of_space);

        let changed = select(serving.iter().copied(), |host| !is_full && !host.changes.is_empty());
        let (quick, probing): (Vec<_>, Vec<_>) = changed.into_iter().partition(|host| host.checks_only_settings());
        self.plan.together(Action::Check, &quick);
        // Earlier releases probe the disk, which would slow down a quorum if it happened on all members at once.
        self.plan.one_by_one(&Action::Check, &probing);

        let stopped = having(&[Standing::Stopped]);
        let newcomers = having(&[Standing::Joining, Standing::Rebuilt, Standing::New]);
        self.prepare(&[&stopped[..], &newcomers].concat(), &serving, LostCa::Rotate);
        self.plan.together(Action::Bootstrap, &stopped);
        certificates::keep_only_copy(self.plan, hosts, &healthy_surplus);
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
        self.plan.one_by_one(&Action::Join, &having(&[Standing::Joining]));
        for host in having(&[Standing::Rebuilt, Standing::New]) {
            let is_new = !rebuilt.contains(&host) && !host.state.has_data;
            self.plan
                .together(if is_new { Action::Join } else { Action::Replace }, &[host]);
        }
        for member in healthy_surplus {
            self.plan.together(Action::Remove(member.label()), &[via]);
        }
        if members.len() > 1 {
            let restarts = serving.iter().any(|host| host.needs_restart || needs_upgrade(host));
            if restarts && hosts.len() + intent.skipped.len() == 2 {
                let text = "two members lose their quorum while one restarts";
                self.plan.refusals.push(text.to_owned());
                self.plan.advise(Hint::text("add a third host, or remove one"));
            }
            let is_whole = members.iter().all(|member| member.is_serving);
            self.roll(&serving, is_full && is_whole);
        }
    }

    /// Returns the members that leave.
    fn remove_surplus<'m>(&mut self, members: &'m [ClusterMember]) -> Vec<&'m ClusterMember> {
        let surplus = surplus(self.hosts, members, self.intent);
        for name in surplus.iter().map(|member| member.label()) {
            let text =
                format!("{name}: this member is not in the file, so it would be removed. To keep it, add its host");
            self.plan.lose(Consent::Remove(name), text);
        }
        // A run that has begun may have removed it.
        let is_unknown = |name: &&str| !self.intent.has_begun && !members.iter().any(|it| it.label() == *name);
        for name in self.intent.removed().filter(is_unknown) {
            self.plan
                .notes
                .push(format!("{name} is not a member, so there is nothing to remove"));
        }
        surplus
    }

    fn standing(&mut self, host: &Host, members: &[ClusterMember]) -> Standing {
        let state = &host.state;
        let keeps_data = self.intent.keeps_data(host);
        let by_name = members.iter().find(|member| member.name == host.name());
        let own = match state.member_id() {
            Some(id) => members.iter().find(|member| member.id == id),
            None => by_name.filter(|_| state.has_data),
        };
        let peer = host.entry().peer_url();
        let is_added = |member: &ClusterMember| member.name.is_empty() && member.peer_urls.first() == peer.as_ref();
        let is_joining = state.stage() == Some(Stage::Joining);
        // The other members would reject the new certificate before the member could tell them its new address.
        if let Some((own, peer)) = own.zip(peer.as_ref())
            && !own.peer_urls.contains(peer)
            && members.len() > 1
            && (own.is_serving || keeps_data)
        {
            let text = format!(
                "the cluster knows it as {}, not as {peer}; correct the file",
                own.peer_urls.join(", ")
            );
            self.plan.refuse(host, &text);
            self.plan.advise(Hint::run(
                "to move the member, stop holdfast.service on its host, and run",
                self.replace_command(host),
            ));
        }
        match (own, by_name) {
            (Some(own), _) if is_joining || (own.is_learner && state.has_data) => Standing::Joining,
            (Some(own), _) if own.is_serving && state.member.is_some() => Standing::Serving,
            (Some(_), _) if keeps_data => {
                if let Some(damage) = &state.damage {
                    self.plan.refuse(host, &format!("its data is damaged ({damage})"));
                    self.plan.advise(Hint::run(
                        "unless the automatic repair rebuilds it first",
                        self.intent.recover_command(),
                    ));
                }
                Standing::Stopped
            }
            (None, _) if keeps_data => {
                let text = "it has data, but is not a member of the cluster";
                self.plan.refuse(host, text);
                self.plan.advise(Hint::run(
                    "to move the data aside and add the host",
                    self.replace_command(host),
                ));
                Standing::New
            }
            _ if !state.has_data && members.iter().any(is_added) => Standing::Joining,
            // The ids of the first members follow from the list, so a late one can start only with the same list.
            (_, Some(member)) if member.client_urls.is_empty() && !state.has_data && self.lists_exactly(members) => {
                Standing::Stopped
            }
            (_, Some(member)) if member.is_serving => {
                let text = format!(
                    "{} has no data, but a healthy member of this name runs at {}; correct the address, or give the new \
                     host its own name",
                    host.entry().ssh,
                    member.peer_urls.join(", ")
                );
                self.plan.refuse(host, &text);
                Standing::Rebuilt
            }
            (_, Some(_)) => Standing::Rebuilt,
            (_, None) => Standing::New,
        }
    }

    fn replace_command(&self, host: &Host) -> ShellCommand {
        let replaced = self.intent.replace.iter().map(String::as_str).chain([host.name()]);
        shell_command!["provision", "deploy", self.intent.file].args(replaced.flat_map(|name| ["--replace", name]))
    }

    fn lists_exactly(&self, members: &[ClusterMember]) -> bool {
        let names: BTreeSet<String> = members.iter().map(ClusterMember::label).collect();
        names == self.hosts.iter().map(|host| host.name().to_owned()).collect()
    }

    /// Updates the members in order. A cluster that is out of space cannot grant its lock, so only the settings are
    /// applied, which may raise the quota.
    fn roll(&mut self, members: &[&'a Host], is_full: bool) {
        for &host in members {
            if needs_upgrade(host) && !is_full {
                self.plan.together(Action::Upgrade, &[host]);
            }
            if host.state.stage() != Some(Stage::Member) && !is_full {
                // Unlike `apply`, this records the membership, which keeps the server from starting without its data.
                self.plan.together(Action::Bootstrap, &[host]);
            } else if host.needs_apply || (host.needs_install && !is_full) {
                // A package replaces the alert rules with those for the default settings.
                self.plan.together(Action::Apply { now: is_full }, &[host]);
            }
        }
    }

    fn install(&mut self, hosts: &[&'a Host]) {
        let lacking = select(hosts.iter().copied(), |host| host.needs_install);
        self.plan.together(Action::Install, &lacking);
    }

    /// Checks the hosts that are about to start, installs their package, and gets the certificates of all hosts.
    fn prepare(&mut self, starting: &[&'a Host], serving: &[&'a Host], lost_ca: LostCa) {
        let all = [serving, starting].concat();
        let empty = select(starting.iter().copied(), |host| !host.state.has_data);
        self.plan.together(Action::Check, &empty);
        self.install(starting);
        let lacking = select(all.iter().copied(), |host| host.secrets.are_outdated);
        self.plan.together(Action::InstallSecrets, &lacking);
        certificates::provide(self.plan, self.hosts, &all, self.intent, lost_ca);
    }
}
