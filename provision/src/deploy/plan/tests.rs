//! Plans for clusters in the states that a deployment can meet.

use std::path::Path;

use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::cluster_file::history::History;
use crate::cluster_file::{ClusterFile, HostEntry};
use crate::command::guard;
use crate::config::{ClusterRecord, MemberId, RecordedMember, Stage};
use crate::deploy::observe::secret_files::SecretFiles;
use crate::deploy::observe::{HostState, NewestBackup, SeenClient, SettingChange};
use crate::diagnosis::MemberState;
use crate::pki::{PkiInventory, RecordedCa};
use crate::remote::{Remote, Session};

const CA: &str = "ca";

/// Hosts named by the letters of `names`.
pub(in crate::deploy) fn file(names: &str) -> ClusterFile {
    let host = |name: char| format!("[[hosts]]\nname = \"{name}\"\naddress = \"{name}.test\"\n");
    let text: String = names.chars().map(host).collect();
    ClusterFile::parse(Path::new("c.toml"), &text).expect("valid")
}

/// Planning never opens the connection.
pub(super) fn remote(entry: &HostEntry) -> Arc<Remote> {
    let session = Session::new(None, None, Duration::ZERO).expect("a directory");
    Arc::new(Remote::new(entry.clone(), &Arc::new(session)))
}

pub(super) fn fresh(remote: Arc<Remote>) -> Host {
    let mut state = HostState::default();
    state.pki.is_incomplete = true;
    Host {
        remote,
        state,
        present: None,
        changes: Vec::new(),
        has_manual_config: false,
        has_package: true,
        needs_install: true,
        is_package_held: false,
        secrets: SecretFiles::default(),
        needs_apply: true,
        needs_restart: false,
        needs_reload: false,
        is_apply_unfinished: false,
        round: None,
        plan_warnings: Vec::new(),
        drifted: Vec::new(),
        conflicts: Vec::new(),
        history: History::default(),
        recovery: None,
    }
}

/// The hosts of `file` in a cluster of `members`, whose first member leads. Members in capitals are
/// down. The hosts in `empty` are fresh.
pub(in crate::deploy) fn cluster(file: &ClusterFile, members: &str, empty: &str) -> Vec<Host> {
    let member = |letter: char| {
        let name = letter.to_ascii_lowercase().to_string();
        ClusterMember {
            id: MemberId(letter.to_ascii_lowercase().into()),
            peer_urls: vec![format!("https://{name}.test:2380")],
            client_urls: vec![format!("https://{name}.test:2379")],
            is_serving: letter.is_lowercase(),
            name,
            ..ClusterMember::default()
        }
    };
    let members: Vec<ClusterMember> = members.chars().map(member).collect();

    let observe = |entry: &HostEntry| {
        let name = entry.name.to_string();
        let own = members.iter().find(|member| member.name == name);
        let own = match own {
            Some(own) if !empty.contains(&name) => own,
            _ => return fresh(remote(entry)),
        };

        let is_first = own.id == members[0].id;
        let recorded = |member: &ClusterMember| RecordedMember {
            name: member.name.clone(),
            peer: member.peer_urls[0].clone(),
        };
        let mut state = HostState {
            name: Some(name.clone()),
            has_data: true,
            record: Some(ClusterRecord {
                stage: Stage::Member,
                is_single: false,
                cluster_id: Some(ClusterId(0xc1)),
                member_id: Some(own.id),
                members: members.iter().map(recorded).collect(),
            }),
            pki: PkiInventory {
                trusted: vec![CA.to_owned()],
                authority: Some(CA.to_owned()),
                signer: Some(format!("{}.test:2382", members[0].name)),
                ..PkiInventory::default()
            },
            ..HostState::default()
        };

        if own.is_serving {
            state.running_version = Some("1".to_owned());
        }
        let has_quorum = members.iter().filter(|member| member.is_serving).count() > members.len() / 2;
        if own.is_serving && has_quorum {
            state.members.clone_from(&members);
            state.member = Some(MemberState {
                id: own.id,
                cluster_id: ClusterId(0xc1),
                is_leader: is_first,
                database_bytes: 0,
                revision: Some(7),
            });
        }

        Host {
            state,
            present: Some(entry.spec.clone()),
            needs_install: false,
            needs_apply: false,
            ..fresh(remote(entry))
        }
    };
    file.hosts.iter().map(observe).collect()
}

/// The steps as `Action(hosts)`, or the refusal.
pub(super) fn outcome(hosts: &[Host], intent: &Intent) -> String {
    let describe = |step: &Step<'_>| {
        let names: String = step.hosts.iter().map(|host| host.name()).collect();
        let action = match &step.action {
            Action::GetCertificates(signer) => format!("From-{}", signer.name()),
            Action::Check(_) => "Check".to_owned(),
            Action::Apply { now: false } => "Apply".to_owned(),
            Action::Apply { now: true } => "ApplyNow".to_owned(),
            Action::Remove(name) => format!("Remove-{name}"),
            Action::RemoveLost(name) => format!("RemoveLost-{name}"),
            action => format!("{action:?}"),
        };
        format!("{action}({names})")
    };

    match deployment(hosts, intent) {
        Ok(plan) => match guard::require_flags(&plan.losses, &intent.consents) {
            Ok(()) => Vec::from_iter(plan.steps.iter().map(describe)).join(" "),
            Err(error) => format!("refused: {error}"),
        },
        Err(error) => format!("refused: {error}"),
    }
}

#[track_caller]
fn check(hosts: &[Host], expected: &str) {
    assert_eq!(outcome(hosts, &Intent::default()), expected);
}

#[track_caller]
fn check_refused(hosts: &[Host], intent: &Intent, words: &str) {
    let outcome = outcome(hosts, intent);
    assert!(outcome.starts_with("refused") && outcome.contains(words), "{outcome}");
}

fn names(names: &str) -> Vec<String> {
    names.chars().map(String::from).collect()
}

fn removals(members: &str) -> Vec<Consent> {
    names(members).into_iter().map(Consent::Remove).collect()
}

fn saved(ca: &str) -> CaIdentity {
    CaIdentity {
        fingerprint: ca.to_owned(),
        created: 10,
    }
}

fn backup(ca: Option<&str>, time: u64) -> Backups {
    Backups::Newest(NewestBackup {
        time,
        ca_fingerprint: ca.map(str::to_owned),
        store_with_ca: None,
        is_encrypted: false,
    })
}

#[test]
fn cluster_is_created_only_if_the_bucket_has_none_of_its_name() {
    let hosts = cluster(&file("a"), "", "");
    let with = |backups| Intent {
        backups,
        ..Intent::default()
    };
    check_refused(&hosts, &with(backup(None, 0)), "provision recover");
    check_refused(
        &hosts,
        &with(Backups::Unknown("403".to_owned())),
        "--recreate=holdfast-cluster",
    );
    let recreating = Intent {
        consents: vec![Consent::Recreate("holdfast-cluster".to_owned())],
        saved_ca: Some(saved("revoked")),
        ..with(backup(Some(CA), 20))
    };
    assert_eq!(
        outcome(&hosts, &recreating),
        "Check(a) Install(a) InitCa(a) Bootstrap(a)"
    );
}

#[test]
fn job_creates_a_cluster_only_with_a_bucket_or_with_consent() {
    let needs_consent = |settings: &str, consents: Vec<Consent>| {
        let text = format!("hosts = [{{ name = 'a', address = 'a.test' }}]\n{settings}");
        let file = ClusterFile::parse(Path::new("c.toml"), &text).expect("valid");
        let intent = Intent {
            is_job: true,
            consents,
            ..Intent::default()
        };
        let losses = deployment(&cluster(&file, "", ""), &intent).expect("a plan").losses;
        losses.iter().any(|loss| matches!(loss.consent, Consent::Recreate(_)))
    };
    let bucket = "backup.remote = { kind = 'google', bucket = 'b', credentials = 'instance', encrypt_to = [] }";
    assert!(needs_consent("", Vec::new()));
    assert!(!needs_consent("", vec![Consent::Recreate(String::new())]));
    assert!(!needs_consent(bucket, Vec::new()));
}

#[test]
fn restore_keeps_the_ca_of_the_newest_backup_or_needs_consent() {
    let hosts = cluster(&file("a"), "", "");
    // Whether the plan needs consent, and whether it installs the saved CA.
    let check = |backups, saved_ca: Option<&str>, expected: (bool, bool)| {
        let intent = Intent {
            backups,
            saved_ca: saved_ca.map(saved),
            ..Intent::default()
        };
        let plan = before_restore(&hosts, &intent).expect("a plan");
        let installs = plan.steps.iter().any(|step| step.action == Action::RestoreCa);
        assert_eq!((!plan.losses.is_empty(), installs), expected);
    };

    check(backup(Some(CA), 20), Some(CA), (false, true));
    check(backup(Some(CA), 20), Some("earlier"), (true, false));
    check(backup(Some(CA), 5), Some("later"), (true, true));
    check(backup(Some(CA), 20), None, (true, false));
    check(backup(None, 20), Some(CA), (false, true));
    check(backup(None, 20), None, (true, false));
    check(Backups::None, None, (false, false));
}

#[test]
fn turning_a_protection_off_needs_its_flag() {
    let bucket = "backup.remote = { kind = 'google', bucket = 'b', credentials = 'instance'";
    let recipient = crate::pki::encryption::generate_identity().to_public();
    let encrypted = format!("{bucket}, encrypt_to = ['{recipient}'] }}");
    let check = |present: &str, wanted: &str, expected: &[&str]| {
        let parse = |settings: &str| {
            let text = format!("hosts = [{{ name = 'a', address = 'a.test' }}]\n{settings}");
            ClusterFile::parse(Path::new("c.toml"), &text).expect("valid")
        };
        let mut hosts = cluster(&parse(wanted), "a", "");
        hosts[0].present = Some(parse(present).hosts[0].spec.clone());
        let losses = deployment(&hosts, &Intent::default()).expect("a plan").losses;
        let keys = expected.iter().map(|key| Consent::Disable((*key).to_owned()));
        assert_eq!(
            Vec::from_iter(losses.into_iter().map(|loss| loss.consent)),
            Vec::from_iter(keys)
        );
    };

    check("", &encrypted, &[]);
    check(
        &encrypted,
        &format!("{bucket}, encrypt_to = [] }}"),
        &["backup.remote.encrypt_to"],
    );
    check(&encrypted, "", &["backup.remote"]);
    check("", "backup.enabled = false", &["backup.enabled"]);
    check("", "backup.archive.enabled = false", &["backup.archive"]);
    let open = "listen.accept_unauthenticated = true";
    check("", open, &["tls.mode"]);
    let without_certificates = format!("{open}\ntls.mode = 'cluster-ca'\ntls.client_auth = false");
    check("", &without_certificates, &["tls.client_auth"]);
    check(open, "tls.mode = 'cluster-ca'", &["tls.plain"]);
}

#[test]
fn damaged_member_is_not_started() {
    let mut hosts = cluster(&file("abc"), "abC", "");
    hosts[2].state.damage = Some("page 2".to_owned());
    check_refused(&hosts, &Intent::default(), "provision recover");
}

#[test]
fn rotation_is_refused_if_the_leader_was_lost_during_the_inspection() {
    let mut hosts = cluster(&file("a"), "a", "");
    let state = &mut hosts[0].state;
    state.member = None;
    state.has_data = false;
    state.members[0].is_serving = false;

    let Err(error) = rotation::next(&hosts, &Intent::default(), false) else {
        panic!("not refused");
    };
    assert!(error.to_string().contains("no quorum"), "{error}");
}

#[test]
fn rotation_waits_for_clients_of_the_old_ca() {
    // Each client is its name, the last byte of its address, its CA, and whether it is connected.
    let check = |clients: &[(&str, u8, &str, bool)], expected: &[&str]| {
        let mut hosts = cluster(&file("a"), "a", "");
        let state = &mut hosts[0].state;
        state.addresses.insert([10, 0, 0, 1].into());
        state.pki.rotation = Some(crate::pki::Rotation {
            phase: crate::pki::RotationPhase::BundleHasBoth,
            old: CA.to_owned(),
            new: "new".to_owned(),
            replaces_keys: true,
        });
        state
            .clients
            .extend(clients.iter().map(|(name, host, ca, is_connected)| SeenClient {
                name: (*name).to_owned(),
                address: Some([10, 0, 0, *host].into()),
                ca: Some((*ca).to_owned()),
                is_connected: *is_connected,
            }));

        let Ok(rotation::Next::Switch { losses, .. }) = rotation::next(&hosts, &Intent::default(), false) else {
            panic!("another step");
        };
        let names = expected.iter().map(|name| Consent::Revoke((*name).to_owned()));
        assert_eq!(
            Vec::from_iter(losses.into_iter().map(|loss| loss.consent)),
            Vec::from_iter(names)
        );
    };

    check(&[("web", 5, CA, false)], &["web"]);
    check(&[("web", 5, CA, false), ("web", 5, "new", false)], &[]);
    check(&[("web", 5, CA, true), ("web", 5, "new", true)], &["web"]);
    check(&[("web", 5, CA, false), ("web", 6, "new", true)], &["web"]);
    check(&[("root", 1, CA, true), ("root", 5, CA, false)], &[]);
    check(&[("root", 5, CA, true)], &["root"]);
}

#[test]
fn fresh_hosts_are_checked_before_any_change() {
    check(
        &cluster(&file("abc"), "", ""),
        "Check(abc) Install(abc) InitCa(a) From-a(b) From-a(c) Bootstrap(abc)",
    );
}

#[test]
fn matching_cluster_needs_no_step() {
    check(&cluster(&file("abc"), "abc", ""), "");
}

#[test]
fn upgrade_and_settings_roll_with_leader_last() {
    let file = file("abc");
    let mut hosts = cluster(&file, "bac", "");
    for host in &mut hosts {
        (host.needs_install, host.needs_apply) = (true, true);
    }
    check(&hosts, "Upgrade(a) Apply(a) Upgrade(c) Apply(c) Upgrade(b) Apply(b)");
}

#[test]
fn version_chosen_on_host_stays_unless_file_names_package() {
    let file = file("abc");
    let mut hosts = cluster(&file, "abc", "");
    hosts[1].state.is_binary_stale = true;
    check(&hosts, "Upgrade(b)");
    hosts[1].has_package = false;
    check(&hosts, "");
}

#[test]
fn full_cluster_gets_settings_without_lock_before_upgrade() {
    let file = file("abc");
    let mut hosts = cluster(&file, "abc", "");
    for host in &mut hosts {
        (host.needs_install, host.needs_apply) = (true, true);
        host.state.members[0].is_out_of_space = true;
    }
    check(&hosts, "ApplyNow(b) ApplyNow(c) ApplyNow(a)");
}

#[test]
fn all_lost_members_are_removed_before_any_host_joins() {
    check(
        &cluster(&file("abcdef"), "abCDe", "cd"),
        "Check(cdf) Install(cdf) From-a(c) From-a(d) From-a(f) RemoveLost-c(b) RemoveLost-d(b) \
         Replace(c) Replace(d) Join(f)",
    );
}

#[test]
fn removal_needs_flag_and_healthy_member_leaves_after_its_successor_joined() {
    let file = file("abf");
    let hosts = cluster(&file, "abcdE", "");
    let mut intent = Intent {
        consents: removals("cd"),
        ..Intent::default()
    };
    check_refused(&hosts, &intent, "--remove e");
    intent.consents = removals("cde");
    assert_eq!(
        outcome(&hosts, &intent),
        "Check(f) Install(f) From-a(f) Remove-e(b) Join(f) Remove-c(b) Remove-d(b)"
    );
}

fn without_ca_key(mut hosts: Vec<Host>, names: &str) -> Vec<Host> {
    for host in hosts.iter_mut().filter(|host| names.contains(host.name())) {
        host.state.pki.authority = None;
    }
    hosts
}

#[test]
fn every_member_gets_the_key_of_the_ca() {
    check(
        &without_ca_key(cluster(&file("abc"), "abc", ""), "ac"),
        "From-b(c) From-b(a)",
    );
    check(
        &cluster(&file("abc"), "Abc", "a"),
        "Check(a) Install(a) From-b(a) RemoveLost-a(b) Replace(a)",
    );
}

#[test]
fn host_that_has_missed_a_rotation_does_not_spread_the_old_ca() {
    let mut hosts = cluster(&file("abc"), "Abc", "");
    hosts[0].state.pki.authority = Some("old".to_owned());
    hosts[0].state.pki.trusted = vec!["old".to_owned()];
    check(&hosts, "Check(a) DiscardCertificates(a) From-b(a) Bootstrap(a)");
}

#[test]
fn advice_for_a_key_that_is_gone_removes_the_lost_member() {
    let hosts = without_ca_key(cluster(&file("bcd"), "Abc", ""), "bc");
    let intent = Intent {
        file: "c.toml".to_owned(),
        consents: removals("a"),
        ..Intent::default()
    };
    let command = "rotate-ca --cluster c.toml --remove a";
    check_refused(&hosts, &intent, command);

    let next = rotation::next(&hosts, &intent, false).expect("a step");
    let removal = Action::Remove("a".to_owned());
    assert!(matches!(next, rotation::Next::Execute(steps) if steps[0].action == removal));

    let unasked = Intent {
        consents: Vec::new(),
        ..intent
    };
    let refusal = rotation::next(&hosts, &unasked, false).expect_err("refused");
    assert!(refusal.to_string().contains(command), "{refusal}");
}

#[test]
fn lost_ca_is_restored_on_a_member_from_matching_copy_only() {
    let file = file("abc");
    let hosts = without_ca_key(cluster(&file, "Abc", "a"), "bc");
    let with_copy = |ca: &str| Intent {
        saved_ca: Some(saved(ca)),
        ..Intent::default()
    };
    check_refused(&hosts, &with_copy("other"), "no host has the CA's key");
    assert_eq!(
        outcome(&hosts, &with_copy(CA)),
        "Check(a) Install(a) RestoreCa(b) InitCa(b) From-b(c) From-b(a) RemoveLost-a(b) Replace(a)"
    );
}

/// The hosts after `/etc/holdfast` was deleted on all of them.
fn without_configuration(file: &ClusterFile, are_running: bool) -> Vec<Host> {
    let mut hosts = cluster(file, "ABC", "");
    for host in &mut hosts {
        (host.present, host.state.name, host.needs_apply) = (None, None, true);
        host.state.running_version = are_running.then(|| "1".to_owned());
        host.state.pki = PkiInventory {
            is_incomplete: true,
            ..PkiInventory::default()
        };
    }
    hosts
}

#[test]
fn deleted_ca_is_put_back_or_replaced_with_consent() {
    let file = file("abc");
    let flag = Consent::NewCa(file.name.to_string());
    let copies = [None, Some(CA), Some("replaced")];
    for (are_running, has_begun) in [(false, false), (false, true), (true, false), (true, true)] {
        for (copy, consents) in copies
            .into_iter()
            .flat_map(|copy| [(copy, vec![]), (copy, vec![flag.clone()])])
        {
            let mut hosts = without_configuration(&file, are_running);
            let recorded = |fingerprint: &str, time| {
                let fingerprint = fingerprint.to_owned();
                Some(RecordedCa { fingerprint, time })
            };
            hosts[0].state.pki.recorded = recorded("replaced", 15);
            hosts[1].state.pki.recorded = recorded(CA, 20);
            let keeps_ca = copy == Some(CA) && consents.is_empty();
            let intent = Intent {
                saved_ca: copy.map(saved),
                consents,
                has_begun,
                ..Intent::default()
            };

            for planner in [deployment, before_recovery] {
                let plan = planner(&hosts, &intent).expect("a plan");
                let restores = plan.steps.iter().any(|step| step.action == Action::RestoreCa);
                let asks = plan.losses.iter().any(|loss| loss.consent == flag);
                assert_eq!((restores, asks), (keeps_ca, !keeps_ca), "{intent:?}");
            }
        }
    }
}

#[test]
fn deleted_ca_needs_no_backup_to_be_put_back_or_missed() {
    let hosts = without_configuration(&file("abc"), true);
    check_refused(&hosts, &Intent::default(), "every client is locked out");
    let intent = Intent {
        saved_ca: Some(saved(CA)),
        ..Intent::default()
    };
    assert_eq!(outcome(&hosts, &intent), "RestoreCa(a) InitCa(a) From-a(b) From-a(c)");
}

#[test]
fn foreign_ca_on_empty_host_is_moved_aside() {
    let file = file("abc");
    let mut hosts = cluster(&file, "bcA", "a");
    hosts[0].state.pki.authority = Some("other".to_owned());
    check(
        &hosts,
        "Check(a) Install(a) DiscardCertificates(a) From-b(a) RemoveLost-a(c) Replace(a)",
    );
}

#[test]
fn stopped_members_are_started_and_never_replaced_without_flag() {
    let file = file("abc");
    check(&cluster(&file, "abC", ""), "Check(c) Bootstrap(c)");
    check(&cluster(&file, "aBC", ""), "Bootstrap(bc)");
    check(&cluster(&file, "ABC", ""), "Bootstrap(abc)");
    let intent = Intent {
        replace: names("bc"),
        ..Intent::default()
    };
    let replaced = outcome(&cluster(&file, "abC", ""), &intent);
    assert_eq!(replaced, "Check(c) RemoveLost-c(b) Replace(c)");
}

#[test]
fn no_new_cluster_is_created_in_place_of_a_lost_one() {
    let (file, default) = (file("abc"), Intent::default());
    check_refused(&cluster(&file, "aBC", "bc"), &default, "provision recover");
    let mut hosts = cluster(&file, "ABC", "");
    for host in &mut hosts {
        host.state.has_data = false;
    }
    check_refused(&hosts, &default, "none has its data");
    let known = Intent {
        known_cluster: Some(ClusterId(0xc1)),
        ..Intent::default()
    };
    check_refused(&cluster(&file, "", ""), &known, "--recreate");
}

#[test]
fn interrupted_creation_and_join_resume() {
    let file = file("abc");
    let mut hosts = cluster(&file, "aBC", "");
    hosts[0].state.record.as_mut().expect("a record").stage = Stage::Founding;
    for host in &mut hosts[1..] {
        (host.state.has_data, host.state.record) = (false, None);
    }
    check(&hosts, "Check(bc) Bootstrap(abc)");

    let mut hosts = cluster(&file, "abC", "");
    (hosts[2].state.has_data, hosts[2].state.record) = (false, None);
    hosts[0].state.members[2].client_urls.clear();
    check(&hosts, "Check(c) Bootstrap(c)");
    hosts[0].state.members[2].name.clear();
    check(&hosts, "Check(c) Join(c)");
}

#[test]
fn interrupted_creation_does_not_resume_beside_other_data() {
    let file = file("abc");
    let mut hosts = cluster(&file, "ABC", "");
    hosts[0].state.record.as_mut().expect("a record").stage = Stage::Founding;
    hosts[0].state.has_data = false;
    hosts[1].state.record = None;
    (hosts[2].state.has_data, hosts[2].state.record) = (false, None);

    check_refused(&hosts, &Intent::default(), "hosts with data: b");

    // The two hosts with data could be a quorum of one cluster, so they start. The empty host stays stopped.
    hosts[0].state.has_data = true;
    check(&hosts, "Bootstrap(ab)");
}

#[test]
fn hosts_that_do_not_fit_their_entry_are_refused() {
    let at = |address: &str| {
        let text = format!("[[hosts]]\nname = \"c\"\naddress = \"{address}\"\n");
        ClusterFile::parse(Path::new("c.toml"), &text).expect("valid")
    };
    let (file, moved, mistyped) = (file("abc"), at("new.test"), at("10.0.0.33"));
    for (entry, words) in [(&moved, "the cluster knows it as"), (&mistyped, "no interface of")] {
        let mut hosts = cluster(&file, "abc", "");
        hosts[2].remote = remote(&entry.hosts[0]);
        check_refused(&hosts, &Intent::default(), words);
    }

    let refused = |words, change: &dyn Fn(&mut Host)| {
        let mut hosts = cluster(&file, "abc", "");
        change(&mut hosts[2]);
        check_refused(&hosts, &Intent::default(), words);
    };
    refused("data of member x", &|host| {
        host.state.name = Some("x".to_owned());
    });
    refused("different clusters", &|host| {
        host.state.member.as_mut().expect("a member").cluster_id = ClusterId(0xc2);
    });
    refused("--replace c", &|host| {
        (host.state.member, host.state.members) = (None, Vec::new());
        host.state.record.as_mut().expect("a record").member_id = Some(MemberId(0));
    });
    refused("a healthy member of this name", &|host| {
        *host = fresh(host.remote.clone());
    });
    refused("tls.mode", &|host| {
        host.present.as_mut().expect("a spec").tls.mode = crate::config::TlsMode::Files;
    });
    refused("--adopt", &|host| host.state.etcd_config = Some(String::new()));
}

#[test]
fn unrelated_etcd_matters_only_to_an_adoption() {
    let mut hosts = cluster(&file("a"), "", "a");
    let without_etcd = outcome(&hosts, &Intent::default());
    hosts[0].state.other_etcd = Some(Err("it runs in a container".to_owned()));
    check(&hosts, &without_etcd);

    let adopt = Intent {
        adopt: true,
        ..Intent::default()
    };
    check_refused(&hosts, &adopt, "--import");
}

#[test]
fn single_member_is_reconfigured_before_others_join_but_two_cannot_restart() {
    let (three, two) = (file("abc"), file("ab"));
    let mut hosts = cluster(&three, "a", "");
    hosts[0].needs_apply = true;
    check(
        &hosts,
        "Check(bc) Install(bc) From-a(b) From-a(c) Apply(a) Join(b) Join(c)",
    );
    let mut hosts = cluster(&two, "ab", "");
    hosts[0].needs_restart = true;
    check_refused(&hosts, &Intent::default(), "add a third host");
}

#[test]
fn former_members_are_not_favoured_over_the_recovered_one() {
    let file = file("abc");
    let intent = Intent {
        known_cluster: Some(ClusterId(0xc2)),
        ..Intent::default()
    };
    for (members, state) in [
        ("abc", "running at revision 7"),
        ("abC", "not serving"),
        ("ABC", "not serving"),
    ] {
        let mut hosts = cluster(&file, members, "");
        hosts[2].state.record.as_mut().expect("a record").cluster_id = Some(ClusterId(0xc2));
        if let Some(member) = &mut hosts[2].state.member {
            member.cluster_id = ClusterId(0xc2);
        }
        check_refused(&hosts, &intent, "cluster c1 on a, b: ");
        check_refused(&hosts, &intent, &format!("cluster c2 on c: {state}, last deployed"));
        assert!(!outcome(&hosts, &intent).contains("--replace c"));
    }
}

#[test]
fn preparing_a_restore_leaves_disabled_members_alone() {
    let file = file("abc");
    let mut hosts = cluster(&file, "ABC", "");
    for host in &mut hosts {
        host.needs_apply = true;
    }
    assert_eq!(before_restore(&hosts, &Intent::default()).expect("a plan").steps, []);
}

#[test]
fn running_members_with_expired_certificates_get_new_ones() {
    let file = file("abc");
    let mut hosts = cluster(&file, "ABC", "");
    for host in &mut hosts {
        host.state.running_version = Some("1".to_owned());
        host.state.pki.is_incomplete = true;
    }
    check(&hosts, "InitCa(a) From-a(b) From-a(c)");
}

#[test]
fn host_with_the_only_copy_of_the_ca_is_not_removed() {
    let file = file("bcd");
    let intent = Intent {
        consents: removals("a"),
        ..Intent::default()
    };
    let hosts = without_ca_key(cluster(&file, "abcd", ""), "bcd");
    check_refused(&hosts, &intent, "a: its host has the only copy");
}

#[test]
fn another_cluster_needs_the_same_ca_or_a_flag() {
    let file = file("abc");
    let hosts = cluster(&file, "abc", "");
    let other = || Intent {
        known_cluster: Some(ClusterId(0xc0)),
        ..Intent::default()
    };
    check_refused(&hosts, &other(), "--accept-cluster c1");
    assert!(before_restore(&hosts, &other()).is_err());
    for intent in [
        Intent {
            saved_ca: Some(saved(CA)),
            ..other()
        },
        Intent {
            accepted_cluster: Some(ClusterId(0xc1)),
            ..other()
        },
    ] {
        assert_eq!(outcome(&hosts, &intent), "");
    }
}

#[test]
fn new_name_needs_a_flag_on_every_machine() {
    let text = "cluster.token = 'old'\nhosts = [{ name = 'a', address = 'a.test' }]";
    let old = ClusterFile::parse(Path::new("c.toml"), text).expect("valid");
    let mut hosts = cluster(&file("abc"), "abc", "");
    for host in &mut hosts {
        host.present.as_mut().expect("a member").token = old.hosts[0].spec.token.clone();
    }

    for known_cluster in [None, Some(ClusterId(0xc1))] {
        let mut intent = Intent {
            known_cluster,
            ..Intent::default()
        };
        check_refused(&hosts, &intent, "--accept-cluster c1");
        assert!(before_restore(&hosts, &intent).is_err());
        assert!(before_comparison(&hosts, &intent).is_err());

        intent.accepted_cluster = Some(ClusterId(0xc1));
        assert_eq!(outcome(&hosts, &intent), "");
    }

    // The machine that has begun to rename the cluster continues without the flag.
    hosts[1].present = Some(hosts[1].spec().clone());
    let intent = Intent {
        known_cluster: Some(ClusterId(0xc1)),
        ..Intent::default()
    };
    assert_eq!(outcome(&hosts, &intent), "");
}

#[test]
fn skipped_host_keeps_its_member_and_its_ca() {
    let file = file("bc");
    let intent = Intent {
        skipped: names("a"),
        saved_ca: Some(saved(CA)),
        ..Intent::default()
    };
    assert_eq!(outcome(&cluster(&file, "Abc", ""), &intent), "");
    check_refused(&cluster(&file, "abc", "bc"), &intent, "needs a running cluster");
}

#[test]
fn steps_that_need_a_skipped_member_are_refused() {
    let intent = Intent {
        skipped: names("e"),
        consents: removals("d"),
        ..Intent::default()
    };
    let mut hosts = cluster(&file("ab"), "abE", "");
    hosts[1].needs_apply = true;
    assert_eq!(outcome(&hosts, &intent), "Apply(b)");
    hosts[1].needs_restart = true;
    check_refused(&hosts, &intent, "so b cannot restart");

    check_refused(&cluster(&file("abc"), "abE", ""), &intent, "healthy to add c");
    assert!(outcome(&cluster(&file("abcd"), "abcDE", "d"), &intent).ends_with("Replace(d)"));
    check_refused(&cluster(&file("a"), "adE", ""), &intent, "no quorum without d");
    assert_eq!(outcome(&cluster(&file("ab"), "abdE", ""), &intent), "Remove-d(b)");
}

#[test]
fn quota_is_held_against_a_host_unless_the_cluster_already_runs_with_it() {
    use QuotaChange::{Initial, Kept, Raised};

    // The members run with 4 GiB. The result is the check of the host c.
    let check = |settings: &str, members: &str, empty: &str, expected: QuotaChange| {
        let host = |name| format!("[[hosts]]\nname = '{name}'\naddress = '{name}.test'\n");
        let text = format!("{settings}\n{}", ["a", "b", "c"].map(host).concat());
        let file = ClusterFile::parse(Path::new("c.toml"), &text).expect("valid");
        let mut hosts = cluster(&file, members, empty);
        for host in &mut hosts {
            if let Some(present) = &mut host.present {
                present.quota = crate::config::ByteSize::from_gib(4);
                host.changes.push(any_change());
            }
        }
        let checks = deployment(&hosts, &Intent::default()).expect("a plan").checks();
        assert!(
            checks.contains(&(&hosts[2], expected)),
            "{settings} {members}: {checks:?}"
        );
    };

    for (members, empty) in [("abc", ""), ("abC", ""), ("ABC", ""), ("abC", "c")] {
        check("storage.quota = '8GiB'", members, empty, Raised);
        check("storage.quota = '4GiB'", members, empty, Kept);
        check("storage.quota = '3GiB'", members, empty, Kept);
    }
    check("storage.quota = '4GiB'", "ab", "", Initial);
    check("storage.quota = '4GiB'", "", "", Raised);
    check("storage.quota = '4GiB'\nprofile = 'dev'", "", "", Initial);
    check("", "", "", Initial);
}

/// The planners only ask whether a host has changes, and who has set the former value.
pub(super) fn any_change() -> SettingChange {
    SettingChange {
        key: "storage.quota".to_owned(),
        old: String::new(),
        new: String::new(),
        set_in: None,
    }
}

#[test]
fn held_package_is_refused_before_any_upgrade() {
    let file = file("abc");
    let mut hosts = cluster(&file, "abc", "");
    hosts[2].is_package_held = true;
    check(&hosts, "");
    for host in &mut hosts {
        host.needs_install = true;
    }
    check_refused(&hosts, &Intent::default(), "c: the package holdfast is on hold");
}

#[test]
fn different_quotas_that_are_in_effect_cause_a_warning() {
    let hosts = "[[hosts]]\nname = \"a\"\naddress = \"a.test\"\n[[hosts]]\nname = \"b\"\naddress = \"b.test\"\n";
    let notes = |text: String| {
        let file = ClusterFile::parse(Path::new("c.toml"), &text).expect("valid");
        let hosts = cluster(&file, "ab", "");
        deployment(&hosts, &Intent::default()).expect("a plan").notes.concat()
    };
    let quota = "storage.quota = \"4GiB\"\n";
    assert_eq!(notes(format!("{quota}{hosts}")), "");
    let warning = notes(format!("{hosts}{quota}"));
    assert!(
        warning.starts_with("storage.quota is 2GiB on a, 4GiB on b"),
        "{warning}"
    );
}

#[test]
fn new_quota_that_is_appended_to_the_file_is_refused() {
    let (a, b) = (
        "[[hosts]]\nname = 'a'\naddress = 'a.test'\n",
        "[[hosts]]\nname = 'b'\naddress = 'b.test'\n",
    );
    let is_refused = |text: &str, members: &str, empty: &str| {
        let file = ClusterFile::parse(Path::new("c.toml"), text).expect("valid");
        let mut hosts = cluster(&file, members, empty);
        for present in hosts.iter_mut().filter_map(|host| host.present.as_mut()) {
            present.quota = crate::config::ByteSize::from_gib(2);
        }
        outcome(&hosts, &Intent::default()).contains("b: storage.quota stands below the last [[hosts]]")
    };

    let appended = format!("{a}{b}storage.quota = '4GiB'");
    assert!(is_refused(&appended, "ab", ""));
    assert!(is_refused(&appended, "", ""));
    assert!(!is_refused(&appended, "ab", "b"), "a lost host is replaced");
    assert!(!is_refused(&format!("storage.quota = '4GiB'\n{a}{b}"), "ab", ""));
    assert!(!is_refused(
        &format!("{a}storage.quota = '2GiB'\n{b}storage.quota = '4GiB'"),
        "ab",
        ""
    ));
}

#[test]
fn only_the_ca_that_the_members_trust_signs() {
    let file = file("abc");
    assert_eq!(signing_host(&cluster(&file, "Abc", "")).map(Host::name), Some("b"));
    assert_eq!(signing_host(&cluster(&file, "ABC", "a")).map(Host::name), Some("b"));

    let mut hosts = cluster(&file, "bAc", "");
    hosts[0].state.pki.authority = Some("old".to_owned());
    hosts[0].state.pki.trusted = vec!["old".to_owned()];
    assert_eq!(signing_host(&hosts).map(Host::name), Some("b"));
    assert_eq!(signing_host(&without_ca_key(hosts, "bc")).map(Host::name), None);
}

/// Asserts the invariants on a plan with one step for all of `hosts`.
fn assert_planted_step(action: Action<'_>, hosts: &[Host]) {
    let mut plan = Plan::default();
    plan.together(action, &Vec::from_iter(hosts));
    invariants::assert_deployment(&plan, hosts, &Intent::default());
}

#[test]
#[should_panic(expected = "discards data without consent")]
fn invariants_find_a_replacement_without_consent() {
    assert_planted_step(Action::Replace, &cluster(&file("abc"), "abc", ""));
}

#[test]
#[should_panic(expected = "changes several members at once")]
fn invariants_find_a_parallel_upgrade() {
    assert_planted_step(Action::Upgrade, &cluster(&file("abc"), "abc", ""));
}

#[test]
#[should_panic(expected = "a cluster is created over a member")]
fn invariants_find_a_cluster_created_over_a_survivor() {
    assert_planted_step(Action::Bootstrap, &cluster(&file("abc"), "aBC", "bc"));
}

#[test]
fn plan_names_the_settings_in_which_the_images_of_hosts_differ() {
    let notes = |images: [&str; 3]| {
        let mut file = file("abc");
        for (entry, image) in file.hosts.iter_mut().zip(images) {
            let defaults = crate::cluster_file::settings::Settings::from_table(image.parse().expect("TOML"));
            *entry = crate::deploy::image_defaults::complete(entry, &defaults, false).expect("valid");
        }
        let hosts = cluster(&file, "abc", "");
        deployment(&hosts, &Intent::default()).expect("a plan").notes
    };

    let baked = "storage.quota = '1GiB'\ndefrag.on_calendar = 'Sat 02:00'\nprofile = 'prod'";
    assert_eq!(notes([baked; 3]), [""; 0]);
    assert_eq!(notes(["profile = 'prod'\nnode.data_disk = 'a'", "", ""]), [""; 0]);

    let [quota, schedule] = &notes([baked, baked, ""])[..] else {
        panic!("two notes");
    };
    assert!(quota.contains("1GiB on b (from its image), 2GiB on c"), "{quota}");
    assert!(schedule.contains("\"Sat 02:00\" on b, the default on c"), "{schedule}");
}

#[test]
fn adoption_drops_a_script_only_with_consent() {
    let mut hosts = cluster(&file("a"), "", "");
    let consent = Consent::Disable("ExecStartPre".to_owned());
    hosts[0].state.etcd_config = Some(String::new());
    hosts[0].state.adoption_losses = vec![(consent.clone(), "a script is lost".to_owned())];

    let mut intent = Intent {
        adopt: true,
        ..Intent::default()
    };
    check_refused(&hosts, &intent, "a: a script is lost");
    intent.consents.push(consent);
    assert!(outcome(&hosts, &intent).contains("Adopt(a)"));
}

#[test]
fn recovery_installs_the_package_of_a_survivor_before_it_starts_a_cluster() {
    let mut hosts = cluster(&file("abc"), "abc", "c");
    assert_eq!(before_recovery(&hosts, &Intent::default()).expect("a plan").steps, []);

    hosts[0].needs_install = true;
    let install = Step {
        action: Action::Install,
        hosts: vec![&hosts[0]],
    };
    assert_eq!(
        before_recovery(&hosts, &Intent::default()).expect("a plan").steps,
        [install]
    );
}
