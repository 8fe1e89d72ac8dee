//! An open cluster is secured while runs are interrupted, and members stop or lose their host. The real planner decides;
//! a model of the hosts executes its steps.

use std::path::Path;
use std::sync::LazyLock;

use proptest::prelude::*;

use super::model_tests::seeded;
use super::securing::{Round, assign_rounds};
use super::tests::{cluster, outcome};
use super::*;
use crate::cluster_file::ClusterFile;
use crate::cluster_file::listeners;
use crate::cluster_file::listeners::PLAIN_PORT;
use crate::config::Spec;
use crate::pki::PkiInventory;

const NAMES: [&str; 3] = ["a", "b", "c"];
const OPEN: &str = "listen.accept_unauthenticated = true";
const SECURED: &str = "tls.mode = 'cluster-ca'";

static FILE: LazyLock<ClusterFile> = LazyLock::new(|| file(SECURED, &NAMES));

fn file(settings: &str, names: &[&str]) -> ClusterFile {
    let hosts = names
        .iter()
        .map(|name| format!("[[hosts]]\nname = '{name}'\naddress = '{name}.test'\n"));
    let text = format!("{settings}\n{}", String::from_iter(hosts));
    ClusterFile::parse(Path::new("c.toml"), &text).expect(&text)
}

fn consenting() -> Intent {
    Intent {
        file: "c.toml".to_owned(),
        consents: vec![Consent::Disable(PLAIN_PORT.to_owned())],
        ..Intent::default()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    #[default]
    Open,
    Transitional,
    Secured,
}

impl Stage {
    fn spec(self, host: usize) -> Spec {
        let wanted = &FILE.hosts[host].settings;
        let settings = match self {
            Stage::Open => listeners::without_tls(wanted),
            Stage::Transitional => listeners::transitional(wanted, true),
            Stage::Secured => wanted.clone(),
        };
        settings.spec().expect("valid")
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Machine {
    /// `None` without data.
    applied: Option<Stage>,
    running: Option<Stage>,
    is_apply_unfinished: bool,
    has_certificates: bool,
    has_ca: bool,
}

#[derive(Clone, Debug)]
enum Event {
    /// The run is interrupted after this many changes.
    Deploy(usize),
    Stop(usize),
    Start(usize),
    Reinstall(usize),
}

#[derive(Debug)]
struct World {
    machines: [Machine; 3],
    /// For each member, whether the cluster lists it with https.
    listed: [Option<bool>; 3],
    has_saved_ca: bool,
    changes_left: usize,
}

impl World {
    fn new() -> World {
        let open = Machine {
            applied: Some(Stage::Open),
            running: Some(Stage::Open),
            ..Machine::default()
        };
        World {
            machines: [open; 3],
            listed: [Some(false); 3],
            has_saved_ca: false,
            changes_left: 0,
        }
    }

    fn observe(&self) -> Vec<Host> {
        let (mut members, mut empty) = (String::new(), String::new());
        for (index, name) in NAMES.iter().enumerate() {
            match (self.listed[index], self.machines[index].running) {
                (Some(_), Some(_)) => members += name,
                (Some(_), None) => members += &name.to_uppercase(),
                (None, _) => {}
            }
            empty.extend(self.machines[index].applied.is_none().then_some(*name));
        }

        let mut hosts = cluster(&FILE, &members, &empty);
        for (index, (host, machine)) in hosts.iter_mut().zip(self.machines).enumerate() {
            host.present = machine.applied.map(|stage| stage.spec(index));
            host.is_apply_unfinished = machine.is_apply_unfinished;
            host.needs_install = false;
            host.state.pki = PkiInventory {
                trusted: Vec::from_iter(machine.has_certificates.then(|| "ca".to_owned())),
                authority: machine.has_ca.then(|| "ca".to_owned()),
                is_incomplete: !machine.has_certificates,
                ..PkiInventory::default()
            };
        }

        assign_rounds(&mut hosts);
        for (host, machine) in hosts.iter_mut().zip(self.machines) {
            host.needs_apply = machine.applied != Some(next_stage(host)) || machine.is_apply_unfinished;
            host.needs_restart = host.needs_apply;
        }
        hosts
    }

    fn proceed(&mut self) -> Result<(), CommandError> {
        self.assert_members_reach_each_other();
        self.changes_left = self
            .changes_left
            .checked_sub(1)
            .ok_or_else(|| CommandError::failed("interrupted"))?;
        Ok(())
    }

    fn deploy(&mut self, changes: usize) -> Result<(), CommandError> {
        self.changes_left = changes;
        for _ in 0..5 {
            let intent = Intent {
                saved_ca: self.has_saved_ca.then(|| CaIdentity {
                    fingerprint: "ca".to_owned(),
                    created: 0,
                }),
                ..consenting()
            };
            let hosts = self.observe();
            let plan = deployment(&hosts, &intent)?;
            crate::command::guard::require_flags(&plan.losses, &intent.consents).expect("one consent");
            if plan.steps.is_empty() {
                return Ok(());
            }
            for step in &plan.steps {
                step.hosts
                    .iter()
                    .try_for_each(|host| self.execute(&step.action, host))?;
            }
        }
        panic!("the run does not converge");
    }

    fn execute(&mut self, action: &Action<'_>, host: &Host) -> Result<(), CommandError> {
        let position = |name: &str| NAMES.iter().position(|other| *other == name).expect("a host");
        let (index, stage) = (position(host.name()), next_stage(host));
        self.proceed()?;
        match action {
            Action::Check(_) => {}
            Action::RestoreCa => self.machines[index].has_ca = true,
            Action::InitCa => {
                let machine = &mut self.machines[index];
                (machine.has_ca, machine.has_certificates, self.has_saved_ca) = (true, true, true);
            }
            Action::GetCertificates(_) => {
                let machine = &mut self.machines[index];
                (machine.has_ca, machine.has_certificates) = (true, true);
            }
            Action::RemoveLost(name) => self.listed[position(name)] = None,
            Action::Apply { now: false } => self.apply(index, stage)?,
            Action::Bootstrap | Action::Join | Action::Replace => self.start(index, stage),
            other => panic!("unexpected: {other:?}"),
        }
        Ok(())
    }

    fn apply(&mut self, index: usize, stage: Stage) -> Result<(), CommandError> {
        let machine = self.machines[index];
        assert!(machine.applied <= Some(stage), "a secured member is opened again");
        if machine.running.is_none() {
            self.machines[index].applied = Some(stage);
            return Ok(());
        }

        let is_down = |other: usize| self.listed[other].is_some() && self.machines[other].running.is_none();
        if (0..NAMES.len()).any(is_down) {
            return Err(CommandError::failed("the health gate defers the restart"));
        }
        if machine.applied == Some(Stage::Transitional) && stage == Stage::Secured {
            self.listed[index] = Some(true);
            self.proceed()?;
        }
        (self.machines[index].applied, self.machines[index].is_apply_unfinished) = (Some(stage), true);
        self.proceed()?;
        self.start(index, stage);
        Ok(())
    }

    fn start(&mut self, index: usize, stage: Stage) {
        let machine = &mut self.machines[index];
        assert!(
            stage == Stage::Open || machine.has_certificates,
            "a member lacks its certificates"
        );
        (machine.applied, machine.running, machine.is_apply_unfinished) = (Some(stage), Some(stage), false);

        // A member corrects its URL only after the others have reached it.
        self.assert_members_reach_each_other();
        self.listed[index] = Some(stage == Stage::Secured);
    }

    fn assert_members_reach_each_other(&self) {
        for (machine, listed) in self.machines.iter().zip(self.listed) {
            match (machine.running, listed) {
                (Some(stage), Some(false)) => assert_ne!(stage, Stage::Secured, "it refuses http: {self:#?}"),
                (_, Some(true)) => {
                    let lacks_tls = |other: &Machine| [other.running, other.applied].contains(&Some(Stage::Open));
                    assert!(!self.machines.iter().any(lacks_tls), "one cannot dial https: {self:#?}");
                }
                _ => {}
            }
        }
    }

    fn happen(&mut self, event: &Event) {
        match *event {
            // A refusal is a valid result.
            Event::Deploy(changes) => drop(self.deploy(changes)),
            Event::Stop(host) => self.machines[host].running = None,
            Event::Start(host) => self.machines[host].running = self.machines[host].applied,
            Event::Reinstall(host) if self.machines.iter().all(|machine| machine.running.is_some()) => {
                self.machines[host] = Machine::default();
            }
            Event::Reinstall(_) => {}
        }
        self.assert_members_reach_each_other();
    }

    /// `provision recover`, which the planner advises only while no member has TLS, or one still lacks it.
    fn recover(&mut self) {
        let least_secure = self.machines.iter().filter_map(|machine| machine.applied).min();
        assert_eq!(least_secure, Some(Stage::Open), "a needless recovery");
        for index in 0..NAMES.len() {
            let stage = self.machines[index].applied.unwrap_or_default();
            self.start(index, stage);
        }
    }
}

fn next_stage(host: &Host) -> Stage {
    if host.round == Some(Round::First) {
        Stage::Transitional
    } else {
        Stage::Secured
    }
}

fn event() -> impl Strategy<Value = Event> {
    let host = 0..NAMES.len();
    prop_oneof![
        6 => (0..12_usize).prop_map(Event::Deploy),
        1 => host.clone().prop_map(Event::Stop),
        1 => host.clone().prop_map(Event::Start),
        1 => host.prop_map(Event::Reinstall),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..seeded() })]

    #[test]
    #[ignore = "slow"]
    fn members_always_reach_each_other_and_the_advice_secures_them(events in proptest::collection::vec(event(), 0..8)) {
        let mut world = World::new();
        for event in &events {
            world.happen(event);
        }

        if let Err(refusal) = world.deploy(usize::MAX) {
            assert!(refusal.to_string().contains("provision recover"), "{refusal}\n{world:#?}");
            world.recover();
            world.deploy(usize::MAX).expect("a whole cluster");
        }
        assert_eq!(world.machines.map(|machine| machine.running), [Some(Stage::Secured); 3]);
        assert_eq!(world.listed, [Some(true); 3]);
    }
}

#[test]
fn plan_has_both_rounds_and_needs_consent() {
    let hosts = World::new().observe();
    assert_eq!(
        outcome(&hosts, &consenting()),
        "InitCa(b) From-b(c) From-b(a) Apply(b) Apply(c) Apply(a)"
    );
    let plan = deployment(&hosts, &consenting()).expect("a plan");
    assert_eq!(plan.second_round, [&hosts[1], &hosts[2], &hosts[0]]);
    assert!(outcome(&hosts, &Intent::default()).contains("--allow disable:tls.plain"));

    let skipping = Intent {
        skipped: vec!["c".to_owned()],
        ..consenting()
    };
    assert!(outcome(&hosts[..2], &skipping).contains("needs all hosts"));
}

#[test]
fn members_are_upgraded_before_they_are_secured() {
    let mut hosts = World::new().observe();
    hosts.iter_mut().for_each(|host| host.needs_install = true);
    assert_eq!(outcome(&hosts, &consenting()), "Upgrade(b) Upgrade(c) Upgrade(a)");

    let mut alone = cluster(&FILE, "a", "");
    alone[0].present = Some(file(OPEN, &["a"]).hosts.remove(0).spec);
    alone[0].needs_install = true;
    assert_eq!(outcome(&alone, &consenting()), "Upgrade(a)");
}

#[test]
fn former_member_without_tls_does_not_open_a_secured_cluster() {
    let mut hosts = cluster(&FILE, "ab", "");
    hosts[2].state.has_data = true;
    hosts[2].present = Some(Stage::Open.spec(2));
    assign_rounds(&mut hosts);
    assert!(hosts.iter().all(|host| host.round.is_none()));
}

#[test]
fn cluster_without_tls_has_no_ca_to_replace() {
    let refusal = rotation::next(&World::new().observe(), &consenting(), false).err();
    assert!(refusal.expect("refused").to_string().contains("no TLS yet"));
}

#[test]
#[should_panic(expected = "cuts a member off")]
fn invariants_find_a_member_that_skips_the_first_round() {
    let mut hosts = World::new().observe();
    hosts[0].round = None;
    let mut plan = Plan::default();
    plan.together(Action::Apply { now: false }, &[&hosts[0]]);
    invariants::assert_deployment(&plan, &hosts, &consenting());
}

/// The result for the host `a`, which has applied `present` alone, and gets a file with `wanted` for `names`.
fn outcome_for_single_host(present: &str, wanted: &str, names: &[&str]) -> String {
    let wanted = file(wanted, names);
    let mut hosts = cluster(&wanted, "a", "");
    hosts[0].present = Some(file(present, &["a"]).hosts.remove(0).spec);
    let intent = Intent {
        clients: wanted.clients.clone(),
        ..consenting()
    };
    outcome(&hosts, &intent)
}

#[test]
fn existing_cluster_is_neither_closed_nor_left_open_unasked() {
    let (plain, without_users) = ("tls.mode = 'off'", "tls.require_users = false");
    let web = "clients = [{ name = 'web', write = ['/web/'] }]";
    let plain_port = format!("{OPEN}\ntls.plain = ['client']");
    for (present, wanted, choices) in [
        (plain, plain, &["[[clients]]", OPEN][..]),
        (plain, "", &["[[clients]]", OPEN]),
        (plain, OPEN, &[]),
        (plain, SECURED, &[]),
        (plain, web, &[]),
        (plain, &plain_port, &[]),
        (&plain_port, "", &[]),
        (without_users, SECURED, &["[[clients]]", without_users]),
        (without_users, without_users, &[]),
        (without_users, web, &[]),
    ] {
        let outcome = outcome_for_single_host(present, wanted, &["a"]);
        assert_eq!(
            outcome.starts_with("refused"),
            !choices.is_empty(),
            "{wanted}: {outcome}"
        );
        assert!(choices.iter().all(|choice| outcome.contains(choice)), "{outcome}");
    }
}

#[test]
fn growing_a_private_host_never_publishes_it() {
    let on = |address: &str| format!("listen.client = ['http://{address}:1']\nlisten.peer = ['http://{address}:2']");
    let (local, public) = (on("127.0.0.1"), on("0.0.0.0"));
    let open = format!("{OPEN}\n{local}");
    for (present, wanted, is_refused) in [
        (&open, format!("tls.mode = 'off'\n{local}"), true),
        (&open, open.clone(), true),
        (&open, format!("{open}\ntls.plain = ['client']"), true),
        (&open, format!("{SECURED}\n{local}"), false),
        (&open, format!("{OPEN}\n{public}"), false),
        (&format!("{OPEN}\n{public}"), open.clone(), false),
    ] {
        let outcome = outcome_for_single_host(present, &wanted, &NAMES);
        assert_eq!(outcome.starts_with("refused"), is_refused, "{wanted}: {outcome}");
    }
}
