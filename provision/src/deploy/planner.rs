//! Decides which commands to run on which hosts. Does no I/O.
//!
//! The plan depends only on the observed state, so an interrupted run needs no journal. The commands check again that
//! each step is safe; the refusals here make sure that a run which cannot succeed changes nothing.

use std::collections::BTreeSet;

use super::split::{describe_foreign, describe_split};
use super::{ClusterMember, DeployError, HostEntry, HostState, SettingChange};
use crate::config::{AdvertisedUrl, CheckId, Host, HttpUrl, Spec, Stage, TlsMode, quorum};
use crate::exit_code::Exit;
use crate::paths;
use crate::pki::SIGNER_PORT;

/// A host of the file, and how it differs from its description.
#[derive(Clone, Debug)]
pub(crate) struct Observed<'a> {
    pub(crate) entry: &'a HostEntry,
    pub(crate) state: HostState,
    /// The configuration that is in effect.
    pub(crate) present: Option<Spec>,
    pub(crate) changes: Vec<SettingChange>,
    /// Whether `deploy` did not write the present `provision.toml`.
    pub(crate) has_manual_config: bool,
    /// Whether the file names a package for this host, and whether another one is installed.
    pub(crate) has_package: bool,
    pub(crate) needs_install: bool,
    /// Whether `apt-mark hold` keeps the installed package.
    pub(crate) is_package_held: bool,
    /// Whether the host lacks the bucket's credentials or key, as the file names them.
    pub(crate) needs_secrets: bool,
    /// What `provision plan` says about the new configuration.
    pub(crate) needs_apply: bool,
    pub(crate) needs_restart: bool,
    /// The files that were edited by hand, and the conflicts that no flag resolves.
    pub(crate) drifted: Vec<String>,
    pub(crate) conflicts: Vec<String>,
}

/// What the operator has allowed, and what earlier runs have recorded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Intent {
    pub(crate) remove: Vec<String>,
    pub(crate) replace: Vec<String>,
    pub(crate) adopt: bool,
    pub(crate) recreate: bool,
    pub(crate) overwrite_drift: bool,
    /// The id of the cluster that was last deployed from this file.
    pub(crate) known_cluster: Option<String>,
    /// The id of another cluster that the operator has confirmed as this file's.
    pub(crate) accepted_cluster: Option<String>,
    /// Whether this run has changed hosts, and so may have created the cluster that it finds.
    pub(crate) has_begun: bool,
    /// The hosts of the file that are left alone.
    pub(crate) skipped: Vec<String>,
    /// The fingerprint of the CA whose key the operator's machine has.
    pub(crate) saved_ca: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Check the host, and the network to all others.
    Check,
    Install,
    /// Copy the bucket's credentials and key.
    InstallSecrets,
    Adopt,
    /// Move the certificates of another CA aside.
    DiscardCertificates,
    /// Copy the saved CA to the host.
    RestoreCa,
    /// Create the CA unless the host has it, and the host's own certificates.
    InitCa,
    /// Get certificates from the host with this index, which listens at this address.
    GetCertificates {
        signer: usize,
        address: String,
    },
    /// Create the cluster, or start a member that has data.
    Bootstrap,
    /// Configure the host of a recovered member, and start its timers. No failing check may hold up a recovery.
    FinishRecovery,
    /// Remove the member of a rebuilt host.
    RemoveLost(String),
    Remove(String),
    Join,
    /// Like `Join`, but moves old data aside.
    Replace,
    /// Try the server of the package, and install the package if the member is healthy with it.
    Upgrade,
    /// With `now`, without the cluster's lock.
    Apply {
        now: bool,
    },
}

/// An action that runs on these hosts in parallel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) action: Action,
    pub(crate) hosts: Vec<usize>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeployPlan {
    pub(crate) steps: Vec<Step>,
    /// Whether further steps can be determined only after these.
    pub(crate) is_partial: bool,
    /// The host that has, or gets, the CA.
    pub(crate) signer: Option<usize>,
    pub(crate) notes: Vec<String>,
}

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

struct Planner<'a> {
    hosts: &'a [Observed<'a>],
    intent: &'a Intent,
    plan: DeployPlan,
    problems: Vec<String>,
}

/// The steps towards the cluster that `hosts` describe.
///
/// # Errors
/// When a step would lose data or settings without the operator's consent, or cannot succeed.
pub(crate) fn plan(hosts: &[Observed<'_>], intent: &Intent) -> Result<DeployPlan, DeployError> {
    let mut planner = Planner::new(hosts, intent);
    let etcd = planner.select(|host| host.state.etcd_config.is_some() || host.state.is_adopting);
    if !etcd.is_empty() {
        planner.adopt(&etcd);
    } else if let Some(problem) = describe_split(hosts, intent) {
        planner.problems.push(problem);
    } else if let Some(members) = planner.running_cluster() {
        planner.converge(members);
    } else if !intent.skipped.is_empty() {
        planner
            .problems
            .push("--skip needs a running cluster; see provision status --cluster".to_owned());
    } else {
        planner.start();
    }
    planner.finish()
}

/// The steps after which every host can restore a backup. None of them starts or stops a server.
pub(crate) fn plan_before_restore(hosts: &[Observed<'_>], intent: &Intent) -> Result<DeployPlan, DeployError> {
    let mut planner = Planner::new(hosts, intent);
    for host in hosts
        .iter()
        .filter(|it| it.state.etcd_config.is_some() || it.state.is_adopting)
    {
        planner.refuse(
            host,
            "etcd runs on this host; first deploy with --adopt and without --restore",
        );
    }
    let (running, stopped): (Vec<usize>, Vec<usize>) =
        (0..hosts.len()).partition(|host| hosts[*host].state.running_version.is_some());
    planner.prepare(&stopped, &running);
    let is_applied = |host: &usize| {
        planner
            .plan
            .steps
            .iter()
            .any(|step| matches!(step.action, Action::Apply { .. }) && step.hosts.contains(host))
    };
    // Applying enables the server. An interrupted restore has disabled it, so that old members form no second cluster.
    let is_member = |host: usize| hosts[host].state.has_data && hosts[host].state.record.is_some();
    let unconfigured: Vec<usize> = stopped
        .into_iter()
        .filter(|host| hosts[*host].needs_apply && !is_applied(host) && !is_member(*host))
        .collect();
    planner.together(Action::Apply { now: true }, &unconfigured);
    planner.finish()
}

/// The host with the CA that all members trust. A host that has missed a replacement of the CA may have an earlier one.
pub(crate) fn signing_host(hosts: &[Observed<'_>]) -> Option<usize> {
    let is_serving = |host: &Observed<'_>| host.state.member.is_some();
    let has_cluster = hosts.iter().any(is_serving);
    let members = || {
        hosts.iter().filter(|host| {
            if has_cluster {
                is_serving(host)
            } else {
                host.state.has_data
            }
        })
    };
    hosts.iter().position(|host| {
        host.state.pki.authority.as_ref().is_some_and(|ca| {
            host.state.pki.trusted.contains(ca) && members().all(|member| member.state.pki.trusted.contains(ca))
        })
    })
}

impl Observed<'_> {
    pub(crate) fn name(&self) -> &str {
        self.entry.name.as_str()
    }

    /// The URL at which clients on other hosts reach the member.
    pub(crate) fn client_url(&self) -> HttpUrl {
        self.entry.client_url()
    }
}

impl HostEntry {
    pub(crate) fn client_url(&self) -> HttpUrl {
        first_url(&self.spec.listen.advertise_client).unwrap_or_else(|| self.spec.local_client())
    }
}

fn first_url(urls: &[AdvertisedUrl]) -> Option<HttpUrl> {
    urls.iter()
        .filter_map(|url| match url {
            AdvertisedUrl::Fixed(url) => Some(url),
            AdvertisedUrl::HostName { .. } => None,
        })
        .min_by_key(|url| url.is_loopback())
        .cloned()
}

impl<'a> Planner<'a> {
    /// Begins with the checks that every plan needs.
    fn new(hosts: &'a [Observed<'a>], intent: &'a Intent) -> Planner<'a> {
        let mut planner = Planner {
            hosts,
            intent,
            plan: DeployPlan::default(),
            problems: Vec::new(),
        };
        for host in hosts {
            planner.problems.extend(describe_foreign(host, intent));
            planner.check_identity(host);
            planner.check_settings(host);
            if host.needs_install && host.is_package_held {
                let text = "the package holdfast is on hold, so apt would refuse to replace it; run there: apt-mark unhold holdfast";
                planner.refuse(host, text);
            }
        }
        planner.check_quotas();
        planner
    }

    fn check_quotas(&mut self) {
        let quota = |host: &Observed<'_>| host.entry.spec.quota.bytes();
        if self.hosts.windows(2).any(|pair| quota(&pair[0]) != quota(&pair[1])) {
            let quotas: Vec<String> = self
                .hosts
                .iter()
                .map(|host| format!("{} on {}", host.entry.spec.quota, host.name()))
                .collect();
            self.plan.notes.push(format!(
                "storage.quota is {}, and the first member to reach its quota stops the writes of all. Set it above the first [[hosts]]; a key below one applies only to that host",
                quotas.join(", ")
            ));
        }
    }

    fn finish(self) -> Result<DeployPlan, DeployError> {
        if self.problems.is_empty() {
            Ok(self.plan)
        } else {
            Err(DeployError {
                exit: Exit::RefusedForSafety,
                problems: self.problems,
            })
        }
    }

    fn select(&self, keep: impl Fn(&Observed<'_>) -> bool) -> Vec<usize> {
        (0..self.hosts.len()).filter(|host| keep(&self.hosts[*host])).collect()
    }

    fn together(&mut self, action: Action, hosts: &[usize]) {
        if !hosts.is_empty() {
            let hosts = hosts.to_vec();
            self.plan.steps.push(Step { action, hosts });
        }
    }

    fn one_by_one(&mut self, action: &Action, hosts: &[usize]) {
        for host in hosts {
            self.together(action.clone(), &[*host]);
        }
    }

    fn refuse(&mut self, host: &Observed<'_>, problem: &str) {
        self.problems.push(format!("{}: {problem}", host.name()));
    }

    fn is_replaced(&self, host: &Observed<'_>) -> bool {
        self.intent.replace.iter().any(|name| name == host.name())
    }

    /// Whether the host has data that is to be kept.
    fn keeps_data(&self, host: &Observed<'_>) -> bool {
        host.state.has_data && !self.is_replaced(host)
    }

    fn check_identity(&mut self, host: &Observed<'_>) {
        if let Host::Ip(ip) = &host.entry.address {
            let others = self.hosts.iter().filter(|it| it.name() != host.name());
            for other in others.filter(|it| it.state.addresses.contains(ip)) {
                let text = format!(
                    "its address {ip} is assigned to {}; correct the file or that host's network configuration",
                    other.name()
                );
                self.refuse(host, &text);
            }
            let is_behind_nat = host
                .entry
                .spec
                .skipped_checks
                .iter()
                .any(|check| check.id == CheckId::NameResolve);
            if !host.state.addresses.contains(ip) && !is_behind_nat {
                let text = format!(
                    "no interface of {} has the address {ip}; correct it. Behind NAT, override the check name.resolve in [preflight] skip",
                    host.entry.ssh
                );
                self.refuse(host, &text);
            }
        }
        let is_member = self.keeps_data(host) || host.state.etcd_config.is_some();
        if let Some(name) = &host.state.name
            && is_member
            && name != host.name()
        {
            let text = format!(
                "{} has the data of member {name}; use that name in the file, or correct the host's address",
                host.entry.ssh
            );
            self.refuse(host, &text);
        }
    }

    fn check_settings(&mut self, host: &Observed<'_>) {
        if host.needs_apply || host.needs_install {
            if let Some(why) = &host.state.rejection {
                self.refuse(host, &format!("the server rejects its settings: {why}"));
            }
            self.check_listeners(host);
        }
        for conflict in &host.conflicts {
            self.refuse(host, conflict);
        }
        if let Some(present) = &host.present
            && (host.state.members.len() > 1 || present.cluster.listed().len() > 1)
            && (self.keeps_data(host) || host.state.etcd_config.is_some())
        {
            let tls = |spec: &Spec| (spec.tls.mode, spec.listen.peer[0].is_https());
            if tls(present) != tls(&host.entry.spec) {
                let text = "the file changes tls.mode or TLS between members, which would cut the first changed member off from the others; keep the host's setting. provision init-config --import writes a file with the present settings";
                return self.refuse(host, text);
            }
        }
        if self.intent.overwrite_drift {
            return;
        }
        for change in &host.changes {
            let SettingChange { key, old, new, .. } = change;
            if let Some(source) = &change.set_in {
                let text = format!(
                    "{key} is {old} in {source}, but would become {new}; put it into the cluster's file, or discard it with --overwrite-drift"
                );
                self.refuse(host, &text);
            }
        }
        for path in host.drifted.iter().filter(|it| *it != paths::CONFIG_FILE) {
            let text = format!(
                "{path} was edited by hand; move the change into the cluster's file, or discard it with --overwrite-drift"
            );
            self.refuse(host, &text);
        }
    }

    /// A server waits for an address that its host does not have, and the address of another host never comes.
    fn check_listeners(&mut self, host: &Observed<'_>) {
        let listen = &host.entry.spec.listen;
        for url in [&listen.client, &listen.peer, &listen.metrics].into_iter().flatten() {
            if let Host::Ip(ip) = url.host()
                && !host.state.addresses.contains(ip)
                && let Some(owner) = self.hosts.iter().find(|it| it.state.addresses.contains(ip))
            {
                self.refuse(host, &format!("it cannot listen on {url}, which is an address of {}; use 0.0.0.0, or set it in that host's table", owner.name()));
            }
        }
    }

    fn adopt(&mut self, etcd: &[usize]) {
        for host in etcd.iter().map(|host| &self.hosts[*host]) {
            if !self.intent.adopt && !host.state.is_adopting {
                self.refuse(
                    host,
                    "etcd runs on this host; to replace it with holdfast on the same data, add --adopt",
                );
            }
            let listed = host.present.iter().flat_map(|spec| spec.cluster.listed());
            let is_in_file = |name: &str| self.hosts.iter().any(|it| it.name() == name);
            for member in listed.filter(|member| !is_in_file(member.name.as_str())) {
                let text = format!(
                    "its cluster has the member {}, which the file does not list; add that host",
                    member.name
                );
                self.problems.push(format!("{}: {text}", host.name()));
            }
        }
        self.install(etcd);
        self.one_by_one(&Action::Adopt, etcd);
        self.plan.is_partial = true;
    }

    /// The members of the cluster, if it has a quorum.
    fn running_cluster(&self) -> Option<&'a [ClusterMember]> {
        self.hosts
            .iter()
            .map(|host| &host.state.members[..])
            .find(|members| !members.is_empty())
    }

    /// Plans for hosts without a running cluster: creates it, or starts its stopped members.
    fn start(&mut self) {
        let all = self.select(|_| true);
        let with_data = self.select(|host| host.state.has_data);
        let stages = || self.hosts.iter().filter_map(|host| host.state.stage());
        let is_new =
            stages().all(|stage| stage == Stage::Founding) && (with_data.is_empty() || stages().next().is_some());
        if is_new {
            if let Some(id) = &self.intent.known_cluster
                && with_data.is_empty()
                && !self.intent.recreate
            {
                self.problems.push(format!(
                    "no host has data, but cluster {id} was deployed from this file. Check the addresses. To bring it back from its backups, add --restore latest. To create an empty cluster in its place, add --recreate"
                ));
            }
            self.prepare(&all, &[]);
            return self.together(Action::Bootstrap, &all);
        }
        let size = self
            .hosts
            .iter()
            .filter_map(|it| it.state.record.as_ref())
            .map(|record| record.members.len())
            .max();
        let needed = quorum(size.unwrap_or(1).min(all.len()));
        let stopped = self.select(|it| self.keeps_data(it) && it.state.running_version.is_none());
        // Members with expired certificates run, but reject each other.
        let expired =
            self.select(|it| self.keeps_data(it) && it.state.running_version.is_some() && it.state.pki.is_incomplete);
        if with_data.is_empty() {
            self.problems.push("the hosts were members, but none has its data; mount their disks, or restore a backup with --restore latest. To start empty, reinstall the hosts and add --recreate".to_owned());
        } else if with_data.len() >= needed && stopped.is_empty() && expired.is_empty() {
            self.problems.push("the servers run, but none responds with a leader; see provision status --cluster, and journalctl -u holdfast on the hosts".to_owned());
        } else if with_data.len() < needed {
            let names = with_data.iter().map(|host| self.hosts[*host].name());
            self.problems.push(format!(
                "the cluster has no quorum; hosts with data: {}. See provision status --cluster. If most members are lost for good, run provision recover-quorum --cluster with this file",
                names.collect::<Vec<_>>().join(", ")
            ));
        }
        self.install(&stopped);
        self.certificates(&[&stopped[..], &expired].concat());
        self.together(Action::Bootstrap, &stopped);
        self.plan.is_partial = true;
    }

    fn standing(&mut self, host: &Observed<'_>, members: &[ClusterMember]) -> Standing {
        let state = &host.state;
        let by_name = members.iter().find(|member| member.name == host.name());
        let own = match state.member_id() {
            Some(id) => members.iter().find(|member| member.id == id),
            None => by_name.filter(|_| state.has_data),
        };
        let peer = first_url(&host.entry.spec.listen.advertise_peer).map(|url| url.to_string());
        let is_added = |member: &ClusterMember| member.name.is_empty() && member.peer_urls.first() == peer.as_ref();
        let is_joining = state.stage() == Some(Stage::Joining);
        // The other members would reject the new certificate before the member could tell them its new address.
        if let Some((own, peer)) = own.zip(peer.as_ref())
            && !own.peer_urls.contains(peer)
            && members.len() > 1
            && (own.is_serving || self.keeps_data(host))
        {
            let text = format!(
                "the cluster knows it as {}, not as {peer}; correct the file. To move the member, stop holdfast.service on the host and add --replace {}",
                own.peer_urls.join(", "),
                host.name()
            );
            self.refuse(host, &text);
        }
        match own {
            Some(own) if is_joining || (own.is_learner && state.has_data) => Standing::Joining,
            Some(own) if own.is_serving && state.member.is_some() => Standing::Serving,
            Some(_) if self.keeps_data(host) => Standing::Stopped,
            None if self.keeps_data(host) => {
                let text = format!(
                    "it has data, but is not a member of the cluster. To move the data aside and add the host: --replace {}",
                    host.name()
                );
                self.refuse(host, &text);
                Standing::New
            }
            _ if !state.has_data && members.iter().any(is_added) => Standing::Joining,
            _ => match by_name {
                // The ids of the first members follow from the list, so a late one can start only with the same list.
                Some(member) if member.client_urls.is_empty() && !state.has_data && self.lists_exactly(members) => {
                    Standing::Stopped
                }
                Some(member) if member.is_serving => {
                    let text = format!(
                        "{} has no data, but a healthy member of this name runs at {}; correct the address, or give the new host its own name",
                        host.entry.ssh,
                        member.peer_urls.join(", ")
                    );
                    self.refuse(host, &text);
                    Standing::Rebuilt
                }
                Some(_) => Standing::Rebuilt,
                None => Standing::New,
            },
        }
    }

    fn lists_exactly(&self, members: &[ClusterMember]) -> bool {
        let names: BTreeSet<&str> = members.iter().map(ClusterMember::label).collect();
        names == self.hosts.iter().map(Observed::name).collect()
    }

    /// The members that no host of the file accounts for.
    fn surplus(&mut self, members: &'a [ClusterMember]) -> Vec<&'a ClusterMember> {
        let is_listed = |member: &ClusterMember, host: &Observed<'_>| {
            let peer = first_url(&host.entry.spec.listen.advertise_peer);
            let has_peer = peer.is_some_and(|peer| member.peer_urls.contains(&peer.to_string()));
            member.name == host.name() || (member.name.is_empty() && has_peer)
        };
        let surplus: Vec<&ClusterMember> = members
            .iter()
            .filter(|member| !self.hosts.iter().any(|host| is_listed(member, host)))
            .filter(|member| !self.intent.skipped.contains(&member.name))
            .collect();
        for name in surplus.iter().map(|member| member.label()) {
            if !self.intent.remove.iter().any(|allowed| allowed == name) {
                self.problems.push(format!(
                    "{name}: this member is not in the file; add its host, or remove it from the cluster with --remove {name}"
                ));
            }
        }
        let is_unknown = |name: &&String| !members.iter().any(|member| member.label() == *name);
        for name in self.intent.remove.iter().filter(is_unknown) {
            self.plan
                .notes
                .push(format!("{name} is not a member, so there is nothing to remove"));
        }
        surplus
    }

    /// Plans for a running cluster. Members that are down are started or removed first, because neither a restart nor
    /// an addition is allowed while one is down.
    fn converge(&mut self, members: &'a [ClusterMember]) {
        let hosts = self.hosts;
        let standings: Vec<Standing> = hosts.iter().map(|it| self.standing(it, members)).collect();
        let having = |wanted: &[Standing]| -> Vec<usize> {
            let all = 0..hosts.len();
            all.filter(|it| wanted.contains(&standings[*it])).collect()
        };
        let mut serving = having(&[Standing::Serving]);
        serving.sort_by_key(|host| hosts[*host].state.is_leader());
        let Some(&via) = serving.first() else {
            let text = "no host has a healthy voting member; see provision status --cluster";
            return self.problems.push(text.to_owned());
        };
        let (healthy_surplus, dead_surplus): (Vec<_>, Vec<_>) =
            (self.surplus(members).into_iter()).partition(|member| member.is_serving && !member.is_learner);
        for host in serving.iter().map(|host| &hosts[*host]) {
            if self.is_replaced(host) {
                self.plan
                    .notes
                    .push(format!("{} is healthy, so it is not replaced", host.name()));
            }
        }
        let is_full = members.iter().any(|member| member.is_out_of_space);

        // The disk probes would slow down a quorum if they ran on all members at once.
        let changed: Vec<usize> = serving
            .iter()
            .copied()
            .filter(|host| !is_full && !hosts[*host].changes.is_empty())
            .collect();
        self.one_by_one(&Action::Check, &changed);
        let stopped = having(&[Standing::Stopped]);
        let newcomers = having(&[Standing::Joining, Standing::Rebuilt, Standing::New]);
        self.prepare(&[&stopped[..], &newcomers].concat(), &serving);
        self.together(Action::Bootstrap, &stopped);
        self.keep_only_ca(&healthy_surplus);
        for member in dead_surplus {
            self.together(Action::Remove(member.label().to_owned()), &[via]);
        }
        for host in having(&[Standing::Rebuilt]) {
            self.together(Action::RemoveLost(hosts[host].name().to_owned()), &[via]);
        }
        // A single member may have to listen on another address, or enable TLS, before others can join.
        if members.len() == 1 {
            self.roll(&serving, is_full);
        }
        self.one_by_one(&Action::Join, &having(&[Standing::Joining]));
        for host in having(&[Standing::Rebuilt, Standing::New]) {
            let is_new = standings[host] == Standing::New && !hosts[host].state.has_data;
            self.together(if is_new { Action::Join } else { Action::Replace }, &[host]);
        }
        for member in healthy_surplus {
            self.together(Action::Remove(member.label().to_owned()), &[via]);
        }
        if members.len() > 1 {
            let restarts = |it: &Observed<'_>| it.needs_restart || needs_upgrade(it);
            if hosts.len() + self.intent.skipped.len() == 2 && serving.iter().any(|host| restarts(&hosts[*host])) {
                self.problems.push(
                    "two members lose their quorum while one restarts; add a third host, or remove one".to_owned(),
                );
            }
            let is_whole = members.iter().all(|member| member.is_serving);
            self.roll(&serving, is_full && is_whole);
        }
    }

    /// Refuses to remove the member whose host has the only copy of the CA.
    fn keep_only_ca(&mut self, leaving: &[&ClusterMember]) {
        if self.plan.signer.is_some() {
            return;
        }
        let is_signer = |url: HttpUrl| {
            let address = Some(url.with_port(SIGNER_PORT).authority());
            self.hosts.iter().any(|host| host.state.pki.signer == address)
        };
        if let Some(member) = leaving
            .iter()
            .find(|member| member.client_urls.iter().flat_map(|url| url.parse()).any(is_signer))
        {
            self.problems.push(format!("{}: its host has the only copy of the CA; first copy /etc/holdfast/pki/authority/ca.key to a host that stays", member.label()));
        }
    }

    /// Updates the members in order. A cluster that is out of space cannot grant its lock, so only the settings are
    /// applied, which may raise the quota.
    fn roll(&mut self, members: &[usize], is_full: bool) {
        for &index in members {
            let host = &self.hosts[index];
            if needs_upgrade(host) && !is_full {
                self.together(Action::Upgrade, &[index]);
            }
            if host.state.stage() != Some(Stage::Member) && !is_full {
                // Unlike `apply`, this records the membership, which keeps the server from starting without its data.
                self.together(Action::Bootstrap, &[index]);
            } else if host.needs_apply || (host.needs_install && !is_full) {
                // A package replaces the alert rules with those for the default settings.
                self.together(Action::Apply { now: is_full }, &[index]);
            }
        }
    }

    fn install(&mut self, hosts: &[usize]) {
        let hosts: Vec<usize> = hosts
            .iter()
            .copied()
            .filter(|it| self.hosts[*it].needs_install)
            .collect();
        self.together(Action::Install, &hosts);
    }

    /// Checks the hosts that are about to start, installs their package, and gets the certificates of all hosts.
    fn prepare(&mut self, starting: &[usize], serving: &[usize]) {
        let empty: Vec<usize> = starting
            .iter()
            .copied()
            .filter(|it| !self.hosts[*it].state.has_data)
            .collect();
        self.together(Action::Check, &empty);
        self.install(starting);
        let lacking: Vec<usize> = [serving, starting]
            .concat()
            .into_iter()
            .filter(|it| self.hosts[*it].needs_secrets)
            .collect();
        self.together(Action::InstallSecrets, &lacking);
        self.certificates(&[serving, starting].concat());
    }

    /// Gives the `wanted` hosts certificates that they can renew. The first of them gets the CA if no host has it.
    fn certificates(&mut self, wanted: &[usize]) {
        let hosts = self.hosts;
        if wanted.is_empty() || hosts[0].entry.spec.tls.mode != TlsMode::ClusterCa {
            return;
        }
        // The CAs of the members; in a new cluster, the first that a host or the operator has.
        let mut trusted: Vec<&String> = hosts
            .iter()
            .filter(|host| self.keeps_data(host))
            .flat_map(|it| &it.state.pki.trusted)
            .collect();
        let is_in_use = !trusted.is_empty();
        if !is_in_use {
            let existing = hosts.iter().find_map(|it| it.state.pki.authority.as_ref());
            trusted.extend(existing.or(self.intent.saved_ca.as_ref()));
        }
        let is_trusted = |ca: &Option<String>| ca.as_ref().is_some_and(|ca| trusted.contains(&ca));
        let holder = hosts.iter().position(|it| is_trusted(&it.state.pki.authority));
        let is_foreign = |host: &usize| {
            let own = &hosts[*host].state.pki;
            let mut known = own.trusted.iter().chain(&own.authority).peekable();
            known.peek().is_some() && !known.any(|ca| trusted.contains(&ca))
        };
        let foreign: Vec<usize> = wanted.iter().copied().filter(is_foreign).collect();
        let is_unusable = |it: &usize| foreign.contains(it) || hosts[*it].state.pki.is_incomplete;
        let is_saved = is_trusted(&self.intent.saved_ca);
        let may_be_skipped = !self.intent.skipped.is_empty();
        if holder.is_none() && is_in_use && (!is_saved || may_be_skipped) {
            let text = if may_be_skipped {
                "the CA is on none of the hosts of this run, so it issues no certificates"
            } else if self.intent.saved_ca.is_some() {
                "no host has the CA's key, and the copy on this machine is of an earlier CA, which must not be used. Deploy from the machine that has replaced it"
            } else {
                "no host has the CA's key, so no certificate can be issued or renewed. Copy your copy of it to /etc/holdfast/pki/authority/ca.key on a member"
            };
            let list = if wanted.iter().any(is_unusable) {
                &mut self.problems
            } else {
                &mut self.plan.notes
            };
            return list.push(text.to_owned());
        }

        let signer = holder.unwrap_or(wanted[0]);
        self.together(Action::DiscardCertificates, &foreign);
        if holder.is_none() && is_saved {
            self.together(Action::RestoreCa, &[signer]);
        }
        if holder.is_none() || is_unusable(&signer) {
            self.together(Action::InitCa, &[signer]);
        }
        let address = hosts[signer].client_url().with_port(SIGNER_PORT).authority();
        let can_renew = |host: &usize| {
            let (own, known) = (&hosts[*host].state.pki, &hosts[signer].state.pki.renewable);
            let is_known = own.peer.as_ref().is_some_and(|peer| known.contains(peer));
            is_trusted(&own.authority) || (holder.is_some() && is_known && own.signer.as_ref() == Some(&address))
        };
        let joining: Vec<usize> = wanted
            .iter()
            .copied()
            .filter(|host| *host != signer)
            .filter(|host| is_unusable(host) || !can_renew(host))
            .collect();
        let present = hosts[signer].present.as_ref();
        let has_signing_unit =
            hosts[signer].state.has_data && present.is_some_and(|spec| spec.tls.mode == TlsMode::ClusterCa);
        if !joining.is_empty() && !has_signing_unit {
            self.together(Action::Apply { now: false }, &[signer]);
        }
        self.one_by_one(&Action::GetCertificates { signer, address }, &joining);
        self.plan.signer = Some(signer);
    }
}

fn needs_upgrade(host: &Observed<'_>) -> bool {
    host.needs_install || (host.has_package && host.state.is_binary_stale)
}
