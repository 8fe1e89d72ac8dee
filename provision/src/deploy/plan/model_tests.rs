//! Two operators and a CI job manage one cluster, with stale files and with stale or missing secrets, while hosts are
//! lost and runs are interrupted. The real planners decide; a model of the hosts executes their steps.
//!
//! The modelled hosts refuse what the real commands refuse, so the model also shows whether a plan foresees that.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, LazyLock};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::rotation::Next;
use super::tests::{any_change, fresh, remote};
use super::*;
use crate::client::access::{AccessState, Grant};
use crate::cluster_file::ClusterFile;
use crate::command::{CommandError, guard};
use crate::config::StoragePrefix;
use crate::config::{ByteSize, ClusterRecord, MemberId, RecordedMember, Spec, Stage, quorum};
use crate::deploy::observe::{NewestBackup, SeenClient};
use crate::diagnosis::MemberState;
use crate::pki::{PkiInventory, Rotation, RotationPhase};
use crate::remote::Remote;

const HOSTS: [&str; 3] = ["a", "b", "c"];
const APPLICATIONS: [&str; 2] = ["dns", "web"];
const NAME: &str = "prod";
/// The operators are 0 and 1. The job keeps no secrets.
const JOB: usize = 2;
const FAILED_CHECK: &str = "a check failed";

/// Version N of the file has the first N applications.
static FILES: LazyLock<Vec<ClusterFile>> = LazyLock::new(|| {
    (0..=APPLICATIONS.len())
        .map(|version| file(version, Settings::default()))
        .collect()
});

fn file(version: usize, settings: Settings) -> ClusterFile {
    let hosts = HOSTS.map(|name| format!("[[hosts]]\nname = '{name}'\naddress = '{name}.test'\n"));
    let clients = APPLICATIONS.map(|name| format!("[[clients]]\nname = '{name}'\nwrite = ['/']\n"));
    let quota = if settings.has_large_quota { "8GiB" } else { "2GiB" };
    let text = format!(
        "cluster.token = '{NAME}'\nstorage.quota = '{quota}'\n{}{}",
        hosts.concat(),
        clients[..version].concat()
    );
    ClusterFile::parse(Path::new("c.toml"), &text).expect("valid")
}

/// The settings that a host can refuse.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Settings {
    has_large_quota: bool,
    requires_ssd: bool,
    /// Stands for any setting whose change needs a restart.
    has_long_election: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Hardware {
    /// Whether it cannot hold the large quota.
    is_small: bool,
    lacks_ssd: bool,
}

/// A CA is named by the time of its creation.
type Ca = u64;

#[derive(Clone, Debug, Default)]
struct Machine {
    data: Option<(ClusterId, MemberId)>,
    is_running: bool,
    is_damaged: bool,
    /// The newest first.
    trusted: Vec<Ca>,
    authority: Option<Ca>,
    /// The CA of its certificates.
    issuer: Option<Ca>,
    rotation: Option<Rotation>,
    recovery: Option<RecoveryRecord>,
    settings: Settings,
    hardware: Hardware,
}

#[derive(Clone, Debug, Default)]
struct Cluster {
    members: BTreeMap<usize, MemberId>,
    users: BTreeSet<String>,
    /// Whether it has the first cluster's keys.
    has_data: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Operator {
    version: usize,
    cluster: Option<ClusterId>,
    ca: Option<Ca>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Command {
    Deploy,
    Restore,
    Recover,
    Rotate,
}

#[derive(Clone, Debug)]
enum Event {
    /// Without a flag, except for the confirmation that a restore and a recovery always need. The run is interrupted
    /// after this many changes.
    Run(usize, Command, usize),
    Pull(usize),
    AddApplication(usize),
    LoseSecrets(usize),
    ShareSecrets(usize),
    Reinstall(usize),
    LoseAllHosts,
    DeleteCaKeys,
    Stop(usize),
    Damage(usize),
    /// The application gets the files that were issued last.
    CopyFiles(usize),
    /// All checkouts get these settings.
    Edit(Settings),
    ChangeHardware(usize, Hardware),
}

#[derive(Default)]
struct World {
    remotes: Vec<Arc<Remote>>,
    clock: u64,
    machines: [Machine; 3],
    clusters: BTreeMap<ClusterId, Cluster>,
    backup: Option<(Cluster, NewestBackup)>,
    operators: [Operator; 3],
    newest_version: usize,
    settings: Settings,
    /// The CA of each connected application, and of the files that were last issued for it.
    connected: BTreeMap<String, Ca>,
    issued: BTreeMap<String, Ca>,
    revoked: BTreeSet<Ca>,
    changes_left: usize,
    flags: Intent,
    /// The present run's operator, and whether it has changed a host.
    operator: usize,
    has_begun: bool,
}

/// What the operator reads: a refusal, a pause or an interruption.
type Stop = String;

fn position(name: &str) -> usize {
    HOSTS.iter().position(|host| *host == name).expect("a host")
}

fn stop(error: impl Into<CommandError>) -> Stop {
    error.into().to_string()
}

impl World {
    fn new() -> World {
        let mut world = World {
            remotes: FILES[0].hosts.iter().map(remote).collect(),
            ..World::default()
        };
        world.run(0, Command::Deploy, usize::MAX).expect("a new cluster");
        world.clusters.values_mut().for_each(|cluster| cluster.has_data = true);
        world.back_up();
        world
    }

    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    fn is_up(&self, host: usize, id: ClusterId) -> bool {
        let (machine, own) = (&self.machines[host], self.clusters[&id].members.get(&host));
        machine.is_running && own.is_some_and(|own| machine.data == Some((id, *own)))
    }

    /// The cluster with a quorum, and its serving hosts.
    fn serving(&self) -> Option<(ClusterId, Vec<usize>)> {
        let mut with_quorum = self.clusters.iter().filter_map(|(id, cluster)| {
            let up: Vec<usize> = (0..HOSTS.len()).filter(|host| self.is_up(*host, *id)).collect();
            (up.len() >= quorum(cluster.members.len())).then_some((*id, up))
        });
        let first = with_quorum.next();
        assert_eq!(with_quorum.next(), None, "two clusters serve");
        first
    }

    fn back_up(&mut self) {
        if let Some((id, up)) = self.serving() {
            let time = self.tick();
            let store = StoragePrefix {
                cluster: id,
                incarnation: None,
            };
            let is_encrypted = time.is_multiple_of(2);
            let backup = NewestBackup {
                time,
                ca_fingerprint: self.machines[up[0]].trusted.first().map(Ca::to_string),
                store_with_ca: is_encrypted.then_some(store),
                is_encrypted,
            };
            self.backup = Some((self.clusters[&id].clone(), backup));
        }
    }

    fn observe(&self) -> Vec<Host> {
        let serving = self.serving();
        let observe = |(index, machine): (usize, &Machine)| {
            let mut host = fresh(self.remotes[index].clone());
            (host.needs_install, host.needs_apply) = (false, false);
            host.recovery.clone_from(&machine.recovery);
            host.state.pki = self.inventory(index);
            host.state.running_version = machine.is_running.then(String::new);
            host.state.damage = machine.is_damaged.then(|| "page 2".to_owned());

            if let Some((cluster_id, id)) = machine.data {
                let quota = ByteSize::from_gib(if machine.settings.has_large_quota { 8 } else { 2 });
                host.present = Some(Spec {
                    quota,
                    ..host.spec().clone()
                });
                host.needs_apply = machine.settings != self.settings;
                host.changes.extend(host.needs_apply.then(any_change));
                host.needs_restart =
                    machine.is_running && machine.settings.has_long_election != self.settings.has_long_election;
                host.state.has_data = true;
                host.state.record = Some(ClusterRecord {
                    stage: Stage::Member,
                    is_single: false,
                    cluster_id: Some(cluster_id),
                    member_id: Some(id),
                    members: HOSTS
                        .map(|name| RecordedMember {
                            name: name.to_owned(),
                            peer: String::new(),
                        })
                        .into(),
                });

                if serving.as_ref().is_some_and(|(_, up)| up.contains(&index)) {
                    host.state.member = Some(MemberState {
                        id,
                        cluster_id,
                        ..MemberState::default()
                    });
                    self.observe_cluster(cluster_id, &mut host);
                }
            }
            host
        };
        let hosts = self.machines.iter().enumerate().map(observe);
        hosts
            .filter(|host| !self.flags.skipped.iter().any(|name| name == host.name()))
            .collect()
    }

    fn inventory(&self, index: usize) -> PkiInventory {
        let machine = &self.machines[index];
        PkiInventory {
            trusted: machine.trusted.iter().map(Ca::to_string).collect(),
            authority: machine.authority.map(|ca| ca.to_string()),
            authority_created: machine.authority,
            is_incomplete: machine.issuer.is_none(),
            rotation: machine.rotation.clone(),
            ..PkiInventory::default()
        }
    }

    fn observe_cluster(&self, id: ClusterId, host: &mut Host) {
        let cluster = &self.clusters[&id];
        host.state
            .members
            .extend(cluster.members.iter().map(|(index, member)| ClusterMember {
                id: *member,
                name: HOSTS[*index].to_owned(),
                peer_urls: Vec::from_iter(self.remotes[*index].entry.peer_url()),
                client_urls: vec![self.remotes[*index].entry.client_url().to_string()],
                is_serving: self.is_up(*index, id),
                ..ClusterMember::default()
            }));

        let users = cluster.users.iter();
        host.state.access = Some(Ok(AccessState {
            is_enabled: true,
            users: users
                .clone()
                .map(|name| (name.clone(), [format!("provision:{name}")].into()))
                .collect(),
            managed: users
                .map(|name| (name.clone(), [Grant::for_prefix("/", true)].into()))
                .collect(),
            ..AccessState::default()
        }));

        host.state
            .clients
            .extend(self.connected.iter().map(|(name, ca)| SeenClient {
                name: name.clone(),
                address: None,
                ca: Some(ca.to_string()),
                is_connected: true,
            }));
    }

    fn intent(&self) -> Intent {
        let operator = self.operators[self.operator];
        let is_empty = self.machines.iter().all(|machine| machine.data.is_none());
        let backup = if is_empty { self.backup.clone() } else { None };
        Intent {
            file: "c.toml".to_owned(),
            has_begun: self.has_begun,
            known_cluster: operator.cluster,
            saved_ca: operator.ca.map(|ca| CaIdentity {
                fingerprint: ca.to_string(),
                created: ca,
            }),
            backups: backup.map_or(Backups::None, |(_, backup)| Backups::Newest(backup)),
            ..self.flags.clone()
        }
    }

    fn require_consent(&self, losses: &[Loss]) -> Result<(), Stop> {
        guard::require_flags(losses, &self.flags.consents).map_err(stop)
    }

    /// Precedes each change.
    fn proceed(&mut self) -> Result<(), Stop> {
        self.changes_left = self.changes_left.checked_sub(1).ok_or("interrupted")?;
        self.has_begun = true;
        Ok(())
    }

    /// Makes `hosts` the members of a new cluster.
    fn found(&mut self, hosts: &[usize], content: Cluster) {
        let id = ClusterId(self.tick());
        self.clusters.insert(
            id,
            Cluster {
                members: BTreeMap::new(),
                ..content
            },
        );
        hosts.iter().for_each(|host| self.join(*host, id));
    }

    fn join(&mut self, host: usize, id: ClusterId) {
        let member = MemberId(self.tick());
        self.clusters
            .get_mut(&id)
            .expect("a cluster")
            .members
            .insert(host, member);
        let machine = &mut self.machines[host];
        assert!(machine.issuer.is_some(), "a member has no certificate");
        (machine.data, machine.is_running, machine.is_damaged) = (Some((id, member)), true, false);
        machine.settings = self.settings;
    }

    fn check(&self, host: &Host, quota: QuotaChange) -> Result<(), Stop> {
        let hardware = self.machines[position(host.name())].hardware;
        let is_too_small = self.settings.has_large_quota && hardware.is_small && quota != QuotaChange::Kept;
        if is_too_small || (self.settings.requires_ssd && hardware.lacks_ssd) {
            return Err(FAILED_CHECK.to_owned());
        }
        Ok(())
    }

    /// The refusals of a host's commands and of the server.
    fn admit(&self, action: &Action<'_>, host: &Host) -> Result<(), Stop> {
        let (healthy, voters) = self
            .serving()
            .map_or((0, 0), |(id, up)| (up.len(), self.clusters[&id].members.len()));
        match action {
            Action::Check(quota) => self.check(host, *quota),
            Action::Apply { now: false } if host.needs_restart && healthy < voters => {
                Err("no turn to restart".to_owned())
            }
            Action::Join | Action::Replace if voters > 1 && healthy < quorum(voters + 1) => {
                Err("unhealthy cluster".to_owned())
            }
            _ => Ok(()),
        }
    }

    fn execute(&mut self, steps: &[Step<'_>]) -> Result<(), Stop> {
        for Step { action, hosts } in steps {
            hosts.iter().try_for_each(|host| self.admit(action, host))?;
            self.proceed()?;
            let indexes: Vec<usize> = hosts.iter().map(|host| position(host.name())).collect();
            if *action == Action::Bootstrap && self.machines.iter().all(|machine| machine.data.is_none()) {
                self.found(&indexes, Cluster::default());
            }
            for index in indexes {
                self.execute_on(action, index);
            }
        }
        Ok(())
    }

    fn execute_on(&mut self, action: &Action<'_>, index: usize) {
        let (now, serving) = (self.tick(), self.serving().map(|(id, _)| id));
        let (machine, operator) = (&mut self.machines[index], &mut self.operators[self.operator]);

        match action {
            Action::DiscardCertificates => {
                machine.trusted.clear();
                (machine.authority, machine.issuer, machine.rotation) = (None, None, None);
            }
            Action::RestoreCa => machine.authority = operator.ca,
            Action::FetchCa { .. } => {
                let (_, backup) = self.backup.as_ref().expect("a backup");
                machine.authority = backup.ca_fingerprint.as_ref().map(|ca| ca.parse().expect("a CA"));
            }
            Action::InitCa => {
                assert!(
                    machine.authority.is_some() || machine.trusted.is_empty(),
                    "pki init would fail"
                );
                let ca = *machine.authority.get_or_insert(now);
                machine.trusted.extend(machine.trusted.is_empty().then_some(ca));
                machine.issuer.get_or_insert(ca);
                operator.ca = Some(ca);
            }
            Action::GetCertificates(signer) => {
                let source = self.machines[position(signer.name())].clone();
                let machine = &mut self.machines[index];
                machine.authority = Some(source.authority.expect("a signer has a CA"));
                machine.issuer = machine
                    .issuer
                    .filter(|ca| source.trusted.contains(ca))
                    .or(source.authority);
                machine.trusted = source.trusted;
                machine.rotation = source.rotation.and_then(Rotation::for_followers);
            }
            Action::Bootstrap => (machine.is_running, machine.settings) = (!machine.is_damaged, self.settings),
            Action::RemoveLost(name) => {
                let cluster = self.clusters.get_mut(&serving.expect("a quorum")).expect("a cluster");
                cluster.members.remove(&position(name));
            }
            Action::Join | Action::Replace => {
                let is_given_up = machine.data.is_none_or(|(id, _)| Some(id) != serving);
                assert!(
                    is_given_up || self.flags.replace.iter().any(|name| name == HOSTS[index]),
                    "data was replaced"
                );
                self.join(index, serving.expect("a quorum"));
            }
            Action::Apply { .. } => machine.settings = self.settings,
            Action::Check(_) => {}
            other => panic!("unexpected: {other:?}"),
        }
    }

    fn begin(&mut self, operator: usize, changes: usize) {
        (self.operator, self.changes_left, self.has_begun) = (operator, changes, false);
        if operator == JOB {
            (self.operators[JOB].cluster, self.operators[JOB].ca) = (None, None);
        }
    }

    /// `deploy --plan`. Returns whether the plan is partial.
    fn preview(&mut self, operator: usize) -> Result<bool, Stop> {
        self.begin(operator, 0);
        let hosts = self.observe();
        let plan = deployment(&hosts, &self.intent()).map_err(stop)?;
        let file = &FILES[self.operators[operator].version];
        let access = applications::plan(file, &hosts, plan.signer).map_err(stop)?;
        self.require_consent(&[&plan.losses[..], &access.losses].concat())?;
        for (host, quota) in plan.checks() {
            self.check(host, quota)?;
        }
        Ok(plan.is_partial)
    }

    fn run(&mut self, operator: usize, command: Command, changes: usize) -> Result<(), Stop> {
        self.begin(operator, changes);
        match command {
            Command::Deploy => self.deploy(),
            Command::Restore | Command::Recover => self.recover(command),
            Command::Rotate => self.rotate(),
        }
    }

    fn deploy(&mut self) -> Result<(), Stop> {
        let file = &FILES[self.operators[self.operator].version];
        for _ in 0..5 {
            let hosts = self.observe();
            let plan = deployment(&hosts, &self.intent()).map_err(stop)?;
            self.require_consent(&plan.losses)?;
            if !plan.steps.is_empty() {
                self.execute(&plan.steps)?;
                continue;
            }

            let has_key = |host: &Host| self.machines[position(host.name())].authority.is_some();
            assert!(
                plan.signer.is_none() || hosts.iter().all(has_key),
                "a member lacks the key"
            );

            // The hosts match the file, so the steps that need all members follow.
            self.require_consent(&applications::plan(file, &hosts, plan.signer).map_err(stop)?.losses)?;
            self.proceed()?;
            let (id, _) = self.serving().expect("a cluster that matches its file");
            self.clusters.get_mut(&id).expect("a cluster").users =
                file.clients.iter().map(|client| client.name.clone()).collect();
            self.machines.iter_mut().for_each(|machine| machine.recovery = None);
            self.operators[self.operator].cluster = Some(id);
            if let Some(signer) = plan.signer {
                self.issue_files(signer);
            }
            self.back_up();
            return Ok(());
        }
        panic!("the run does not converge");
    }

    fn issue_files(&mut self, signer: &Host) {
        let (machine, operator) = (
            &self.machines[position(signer.name())],
            &mut self.operators[self.operator],
        );
        operator.ca = machine.authority.or(operator.ca);
        let next = machine
            .rotation
            .as_ref()
            .map(|rotation| rotation.new.parse().expect("a CA"));
        let ca = next.or(machine.authority).expect("a signer has a CA");
        self.issued.extend(
            FILES[operator.version]
                .clients
                .iter()
                .map(|client| (client.name.clone(), ca)),
        );
    }

    fn recover(&mut self, command: Command) -> Result<(), Stop> {
        let (hosts, task) = (self.observe(), format!("{command:?}"));
        let is_done = RecoveryRecord::find(&hosts).is_some_and(|(host, record)| match command {
            Command::Restore => record.request == task,
            _ => host.state.member.is_some(),
        });
        if is_done {
            return self.deploy();
        }

        let (best, content) = if command == Command::Restore {
            let plan = before_restore(&hosts, &self.intent()).map_err(stop)?;
            self.require_consent(&plan.losses)?;
            self.execute(&plan.steps)?;
            (0, self.backup.clone().expect("a backup").0)
        } else {
            let plan = before_recovery(&hosts, &self.intent()).map_err(stop)?;
            self.require_consent(&plan.losses)?;
            if self.serving().is_some() {
                return Err("the cluster has a leader".to_owned());
            }
            let survivors = hosts.iter().filter(|host| host.has_usable_data());
            let best = survivors
                .max_by_key(|host| host.state.cluster_id())
                .ok_or("only the backups have usable data")?;
            self.execute(&plan.steps)?;
            (
                position(best.name()),
                self.clusters[&best.state.cluster_id().expect("data")].clone(),
            )
        };

        // The run can be interrupted between stopping the old cluster and founding the new one.
        self.proceed()?;
        for machine in &mut self.machines {
            (machine.is_running, machine.recovery) = (false, None);
        }
        self.machines[best].recovery = Some(RecoveryRecord::new(&task, &hosts));
        self.proceed()?;
        self.found(&[best], content);
        self.deploy()
    }

    fn rotate(&mut self) -> Result<(), Stop> {
        let (mut has_installed_key, mut is_done) = (false, false);
        for _ in 0..9 {
            let hosts = self.observe();
            let next = rotation::next(&hosts, &self.intent(), has_installed_key).map_err(stop)?;
            self.proceed()?;

            match next {
                Next::Execute(steps) => self.execute(&steps)?,
                Next::Start(signer) if is_done => {
                    self.issue_files(signer);
                    return Ok(());
                }
                Next::Start(signer) | Next::StartWithoutKey(signer) => self.start_rotation(position(signer.name())),
                Next::Distribute { signer, to } => {
                    let new = signer
                        .state
                        .pki
                        .rotation
                        .as_ref()
                        .expect("a rotation")
                        .new
                        .parse()
                        .expect("a CA");
                    to.iter()
                        .for_each(|host| self.machines[position(host.name())].trusted.insert(0, new));
                }
                Next::Switch {
                    signer,
                    rotation,
                    losses,
                } => {
                    self.issue_files(signer);
                    self.require_consent(&losses)
                        .map_err(|refusal| format!("Paused: {refusal}"))?;
                    self.back_up();
                    let phase = RotationPhase::LeavesReissued;
                    self.machines[position(signer.name())].rotation = Some(Rotation {
                        phase,
                        ..rotation.clone()
                    });
                }
                Next::InstallKey(signer) => {
                    let machine = &mut self.machines[position(signer.name())];
                    machine.authority = machine
                        .rotation
                        .as_ref()
                        .map(|rotation| rotation.new.parse().expect("a CA"));
                    (machine.issuer, self.operators[self.operator].ca) = (machine.authority, machine.authority);
                    has_installed_key = true;
                }
                Next::Complete {
                    signer,
                    rotation,
                    losses,
                } => {
                    self.require_consent(&losses)?;
                    let (signer, new) = (position(signer.name()), rotation.new.parse().expect("a CA"));
                    self.revoked
                        .extend(self.machines[signer].trusted.iter().filter(|ca| **ca != new));
                    for member in rotation::members(&hosts) {
                        let machine = &mut self.machines[position(member.name())];
                        (machine.trusted, machine.issuer) = (vec![new], Some(new));
                        (machine.authority, machine.rotation) = (Some(new), None);
                    }
                    (self.operators[self.operator].ca, is_done) = (Some(new), true);
                }
            }
        }
        panic!("the rotation does not end");
    }

    fn start_rotation(&mut self, signer: usize) {
        let new = self.tick();
        let machine = &mut self.machines[signer];
        let old = machine.authority.filter(|ca| machine.trusted.contains(ca));
        if old.is_some() {
            machine.trusted.insert(0, new);
        }
        machine.rotation = Some(Rotation {
            phase: RotationPhase::BundleHasBoth,
            old: old.map(|ca| ca.to_string()).unwrap_or_default(),
            new: new.to_string(),
            replaces_keys: true,
        });
    }

    /// Whether the serving cluster accepts the application with a certificate of `ca`.
    fn accepts(&self, name: &str, ca: Ca) -> Option<bool> {
        let (id, up) = self.serving()?;
        let is_trusted = up.iter().all(|host| self.machines[*host].trusted.contains(&ca));
        Some(is_trusted && self.clusters[&id].users.contains(name))
    }

    fn apply(&mut self, event: &Event) {
        match *event {
            // A refusal is a valid result.
            Event::Run(operator, command, changes) => drop(self.run(operator, command, changes)),
            Event::Pull(operator) => self.operators[operator].version = self.newest_version,
            Event::AddApplication(operator) => {
                self.newest_version = APPLICATIONS.len().min(self.newest_version + 1);
                self.operators[operator].version = self.newest_version;
            }
            Event::LoseSecrets(operator) => {
                (self.operators[operator].cluster, self.operators[operator].ca) = (None, None);
            }
            Event::ShareSecrets(from) => {
                self.operators[1 - from] = Operator {
                    version: self.operators[1 - from].version,
                    ..self.operators[from]
                };
            }
            Event::Reinstall(host) => {
                self.machines[host] = Machine {
                    hardware: self.machines[host].hardware,
                    ..Machine::default()
                };
            }
            Event::Edit(settings) => {
                self.settings = settings;
                self.remotes = file(0, settings).hosts.iter().map(remote).collect();
            }
            Event::ChangeHardware(host, hardware) => self.machines[host].hardware = hardware,
            Event::DeleteCaKeys => {
                for machine in &mut self.machines {
                    (machine.authority, machine.rotation) = (None, None);
                }
            }
            Event::LoseAllHosts => self.machines = Default::default(),
            Event::Stop(host) => self.machines[host].is_running = false,
            Event::Damage(host) => {
                let machine = &mut self.machines[host];
                (machine.is_running, machine.is_damaged) = (false, machine.data.is_some());
            }
            Event::CopyFiles(application) => self.copy_files(APPLICATIONS[application]),
        }
    }

    /// The cluster runs with a quota that its hosts can no longer hold.
    fn outgrow_hosts(&mut self) {
        self.apply(&Event::Edit(Settings {
            has_large_quota: true,
            ..Settings::default()
        }));
        self.run(0, Command::Deploy, usize::MAX).expect("a quota that fits");
        self.machines
            .iter_mut()
            .for_each(|machine| machine.hardware.is_small = true);
    }

    fn copy_files(&mut self, name: &str) {
        if let Some(&ca) = self.issued.get(name)
            && self.accepts(name, ca) == Some(true)
        {
            self.connected.insert(name.to_owned(), ca);
        }
    }

    fn assert_no_revoked_key_or_lost_data(&self) {
        let Some((id, up)) = self.serving() else { return };
        assert!(self.clusters[&id].has_data, "an empty cluster serves");
        for host in up {
            assert!(
                self.machines[host].trusted.iter().all(|ca| !self.revoked.contains(ca)),
                "a revoked key works"
            );
        }
    }

    /// Stops the hosts of all other clusters, and gives up their data.
    fn keep_newest_cluster(&mut self) {
        let cluster = |machine: &Machine| machine.data.map(|(id, _)| id);
        let intact = self.machines.iter().filter(|machine| !machine.is_damaged);
        let newest = intact.filter_map(cluster).max();
        for (name, machine) in HOSTS.iter().zip(&mut self.machines) {
            if machine.data.is_some() && cluster(machine) != newest {
                machine.is_running = false;
                self.flags.replace.push((*name).to_owned());
            }
        }
    }

    /// Does what each message says, but never creates an empty cluster.
    fn follow_advice(&mut self, operator: usize) {
        let (mut command, mut messages) = (Command::Deploy, Vec::new());
        for _ in 0..12 {
            let message = match self.run(operator, command, usize::MAX) {
                Ok(()) if command == Command::Deploy => return,
                Ok(()) => String::new(),
                Err(message) => message,
            };

            // A message about backups also offers to start empty, so its flags are ignored.
            let words: Vec<&str> = if message.contains("backups") {
                Vec::new()
            } else {
                message.split_whitespace().collect()
            };
            let flags_before = format!("{:?}", self.flags);
            for pair in words.windows(2) {
                match (pair[0], pair[1].trim_end_matches(['.', ';'])) {
                    ("--allow", value) => self.flags.consents.push(value.parse().expect("a consent")),
                    ("--replace", name) if HOSTS.contains(&name) => self.flags.replace.push(name.to_owned()),
                    ("--accept-cluster", id) => self.flags.accepted_cluster = id.parse().ok(),
                    _ => {}
                }
            }

            // These are the choices of `provision recover`, which has a model of its own.
            if message.contains("the automatic repair") {
                let damaged = HOSTS
                    .iter()
                    .zip(&self.machines)
                    .filter(|(_, machine)| machine.is_damaged);
                self.flags.replace.extend(damaged.map(|(name, _)| (*name).to_owned()));
            }
            if message.contains("keep the newer one") {
                self.keep_newest_cluster();
            }

            let has_new_flags = flags_before != format!("{:?}", self.flags);
            if !has_new_flags {
                command = if message.contains("backups") {
                    Command::Restore
                } else if message.contains("provision recover") {
                    Command::Recover
                } else if message.contains("rotate-ca") {
                    Command::Rotate
                } else {
                    Command::Deploy
                };
            }
            messages.push(message);
        }
        panic!("the advice leads nowhere: {messages:#?}\n{:#?}", self.machines);
    }
}

fn event() -> impl Strategy<Value = Event> {
    let (operator, host) = (0..=JOB, 0..HOSTS.len());
    let commands = [
        Command::Deploy,
        Command::Deploy,
        Command::Rotate,
        Command::Rotate,
        Command::Restore,
        Command::Recover,
    ];
    let changes = prop_oneof![Just(usize::MAX), 0..10_usize];
    prop_oneof![
        14 => (operator.clone(), proptest::sample::select(commands.to_vec()), changes)
            .prop_map(|(operator, command, changes)| Event::Run(operator, command, changes)),
        1 => operator.prop_map(Event::Pull),
        2 => (0..JOB).prop_map(Event::AddApplication),
        1 => (0..JOB).prop_map(Event::LoseSecrets),
        1 => (0..JOB).prop_map(Event::ShareSecrets),
        2 => host.clone().prop_map(Event::Reinstall),
        1 => prop_oneof![Just(Event::LoseAllHosts), Just(Event::DeleteCaKeys)],
        1 => host.clone().prop_map(Event::Stop),
        1 => host.prop_map(Event::Damage),
        4 => (0..APPLICATIONS.len()).prop_map(Event::CopyFiles),
    ]
}

/// Like [`event`], with settings that a host may refuse.
fn event_or_edit() -> impl Strategy<Value = Event> {
    let edit = any::<[bool; 3]>().prop_map(|[has_large_quota, requires_ssd, has_long_election]| {
        Event::Edit(Settings {
            has_large_quota,
            requires_ssd,
            has_long_election,
        })
    });
    let hardware = (0..HOSTS.len(), any::<[bool; 2]>())
        .prop_map(|(host, [is_small, lacks_ssd])| Event::ChangeHardware(host, Hardware { is_small, lacks_ssd }));
    prop_oneof![8 => event(), 3 => edit, 1 => hardware, 1 => (0..HOSTS.len()).prop_map(Event::Stop)]
}

/// `PROPTEST_RNG_SEED` selects other events, and `PROPTEST_CASES` more of them.
pub(super) fn seeded() -> ProptestConfig {
    let mut config = ProptestConfig::default();
    if config.rng_seed == RngSeed::Random {
        config.rng_seed = RngSeed::Fixed(1);
    }
    config
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn team_does_no_harm_without_a_flag_and_the_advice_leads_to_health(
        events in proptest::collection::vec(event(), 0..30),
        helper in 0..=JOB,
    ) {
        let mut world = World::new();
        for event in &events {
            world.apply(event);
            world.assert_no_revoked_key_or_lost_data();
            for (name, ca) in &world.connected {
                assert_ne!(world.accepts(name, *ca), Some(false), "{name} has lost its access");
            }
        }
        world.follow_advice(helper);
        world.assert_no_revoked_key_or_lost_data();
        assert_eq!(world.serving().map(|(_, up)| up.len()), Some(HOSTS.len()));
    }

    #[test]
    #[ignore = "slow"]
    fn plan_that_passes_deploys(
        has_outgrown_hosts in any::<bool>(),
        events in proptest::collection::vec(event_or_edit(), 0..16),
        skipped in proptest::option::of(0..HOSTS.len()),
    ) {
        let mut world = World::new();
        if has_outgrown_hosts {
            world.outgrow_hosts();
        }
        events.iter().for_each(|event| world.apply(event));
        world.flags.skipped.extend(skipped.map(|host| HOSTS[host].to_owned()));

        let before = world.machines.clone();
        let planned = world.preview(JOB);
        let deployed = world.run(JOB, Command::Deploy, usize::MAX);
        match planned {
            Ok(false) => assert_eq!(deployed, Ok(())),
            // The plan says that it ends where the members have a quorum again.
            Ok(true) => assert!(world.has_begun, "{deployed:?}"),
            Err(refusal) => assert!(deployed.is_err(), "only the plan fails: {refusal}"),
        }

        // Without a requirement, only a larger quota may fail a check: a cluster that has it can be repaired.
        let has_quota = |machine: &Machine| machine.data.is_none() || machine.settings.has_large_quota;
        let has_all_data = before.iter().all(|machine| machine.data.is_some());
        if !world.settings.requires_ssd && has_all_data && before.iter().all(has_quota) {
            assert_ne!(deployed, Err(FAILED_CHECK.to_owned()));
        }
        for (old, new) in before.iter().zip(&world.machines) {
            let is_raised = !has_quota(old) && new.settings.has_large_quota;
            assert!(!(is_raised && new.hardware.is_small), "a host has got a quota that it cannot hold");
        }
    }
}
