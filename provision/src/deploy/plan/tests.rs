//! Plans for clusters in the states that a deployment can meet.

use std::path::Path;

use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::config::{ClusterRecord, MemberId, RecordedMember, Stage};
use crate::deploy::observe::{HostState, MemberState};
use crate::deploy::remote::{ControlDir, Remote, Session};
use crate::deploy::{ClusterFile, HostEntry};
use crate::pki::PkiInventory;

const CA: &str = "ca";

/// Hosts named by the letters of `names`.
fn file(names: &str) -> ClusterFile {
    let host = |name: char| format!("[[hosts]]\nname = \"{name}\"\naddress = \"{name}.test\"\n");
    let text: String = names.chars().map(host).collect();
    ClusterFile::parse(Path::new("c.toml"), &text).expect("valid")
}

/// Planning never opens the connection.
fn remote(entry: &HostEntry) -> Arc<Remote> {
    let session = Session {
        control: ControlDir::create(None).expect("a directory"),
        lock_timeout: None,
        time_limit: Duration::ZERO,
        staging_dir: String::new(),
    };
    Arc::new(Remote::new(entry.clone(), &Arc::new(session)))
}

fn fresh(entry: &HostEntry) -> Host {
    let mut state = HostState::default();
    state.pki.is_incomplete = true;
    Host {
        remote: remote(entry),
        state,
        present: None,
        changes: Vec::new(),
        has_manual_config: false,
        has_package: true,
        needs_install: true,
        is_package_held: false,
        needs_secrets: false,
        needs_apply: true,
        needs_restart: false,
        drifted: Vec::new(),
        conflicts: Vec::new(),
    }
}

/// The hosts of `file` in a cluster of `members`, whose first member leads and has the CA. Members in capitals are
/// down. The hosts in `empty` are fresh.
fn cluster(file: &ClusterFile, members: &str, empty: &str) -> Vec<Host> {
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
        let own = members.iter().find(|it| it.name == name);
        let Some(own) = own.filter(|_| !empty.contains(&name)) else {
            return fresh(entry);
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
                cluster_id: Some(ClusterId(0xc1)),
                member_id: Some(own.id),
                members: members.iter().map(recorded).collect(),
            }),
            pki: PkiInventory {
                trusted: vec![CA.to_owned()],
                authority: is_first.then(|| CA.to_owned()),
                renewable: members.iter().map(|it| it.name.clone()).collect(),
                peer: Some(name),
                signer: Some(format!("{}.test:2382", members[0].name)),
                ..PkiInventory::default()
            },
            ..HostState::default()
        };
        if own.is_serving {
            state.running_version = Some("1".to_owned());
        }
        if own.is_serving && members.iter().filter(|it| it.is_serving).count() > members.len() / 2 {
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
            ..fresh(entry)
        }
    };
    file.hosts.iter().map(observe).collect()
}

/// The steps as `Action(hosts)`, or the refusal.
fn outcome(hosts: &[Host], intent: &Intent) -> String {
    let describe = |step: &Step<'_>| {
        let names: String = step.hosts.iter().map(|it| it.name()).collect();
        let action = match &step.action {
            Action::GetCertificates(signer) => format!("From-{}", signer.name()),
            Action::Apply { now: false } => "Apply".to_owned(),
            Action::Apply { now: true } => "ApplyNow".to_owned(),
            Action::Remove(name) => format!("Remove-{name}"),
            Action::RemoveLost(name) => format!("RemoveLost-{name}"),
            action => format!("{action:?}"),
        };
        format!("{action}({names})")
    };
    match deployment(hosts, intent) {
        Ok(plan) => Vec::from_iter(plan.steps.iter().map(describe)).join(" "),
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

#[test]
fn fresh_hosts_are_checked_before_any_change() {
    check(
        &cluster(&file("abc"), "", ""),
        "Check(abc) Install(abc) InitCa(a) Apply(a) From-a(b) From-a(c) Bootstrap(abc)",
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
        "Check(cdf) Install(cdf) From-a(c) From-a(d) From-a(f) RemoveLost-c(b) RemoveLost-d(b) Replace(c) Replace(d) Join(f)",
    );
}

#[test]
fn removal_needs_flag_and_healthy_member_leaves_after_its_successor_joined() {
    let file = file("abf");
    let hosts = cluster(&file, "abcdE", "");
    let mut intent = Intent {
        remove: names("cd"),
        ..Intent::default()
    };
    check_refused(&hosts, &intent, "--remove e");
    intent.remove = names("cde");
    assert_eq!(
        outcome(&hosts, &intent),
        "Check(f) Install(f) From-a(f) Remove-e(b) Join(f) Remove-c(b) Remove-d(b)"
    );
}

#[test]
fn lost_ca_is_restored_on_a_member_from_matching_copy_only() {
    let file = file("abc");
    let hosts = cluster(&file, "Abc", "a");
    let with_copy = |ca: &str| Intent {
        saved_ca: Some(ca.to_owned()),
        ..Intent::default()
    };
    check_refused(&hosts, &with_copy("other"), "no host has the CA's key");
    assert_eq!(
        outcome(&hosts, &with_copy(CA)),
        "Check(a) Install(a) RestoreCa(b) InitCa(b) From-b(c) From-b(a) RemoveLost-a(b) Replace(a)"
    );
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
    check(&cluster(&file, "abC", ""), "Bootstrap(c)");
    check(&cluster(&file, "aBC", ""), "Bootstrap(bc)");
    check(&cluster(&file, "ABC", ""), "Bootstrap(abc)");
    let intent = Intent {
        replace: names("bc"),
        ..Intent::default()
    };
    let replaced = outcome(&cluster(&file, "abC", ""), &intent);
    assert_eq!(replaced, "RemoveLost-c(b) Replace(c)");
}

#[test]
fn no_new_cluster_is_created_in_place_of_a_lost_one() {
    let (file, default) = (file("abc"), Intent::default());
    check_refused(&cluster(&file, "aBC", "bc"), &default, "recover-quorum");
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
    refused("data of member x", &|it| {
        it.state.name = Some("x".to_owned());
    });
    refused("different clusters", &|it| {
        it.state.member.as_mut().expect("a member").cluster_id = ClusterId(0xc2);
    });
    refused("--replace c", &|it| {
        (it.state.member, it.state.members) = (None, Vec::new());
        it.state.record.as_mut().expect("a record").member_id = Some(MemberId(0));
    });
    refused("a healthy member of this name", &|it| *it = fresh(it.entry()));
    refused("tls.mode", &|it| {
        it.present.as_mut().expect("a spec").tls.mode = crate::config::TlsMode::Off;
    });
    refused("--adopt", &|it| it.state.etcd_config = Some(String::new()));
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
        remove: names("a"),
        ..Intent::default()
    };
    check_refused(&cluster(&file, "abcd", ""), &intent, "a: its host has the only copy");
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
            saved_ca: Some(CA.to_owned()),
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
fn skipped_host_keeps_its_member_and_its_ca() {
    let file = file("bc");
    let intent = Intent {
        skipped: names("a"),
        saved_ca: Some(CA.to_owned()),
        ..Intent::default()
    };
    assert_eq!(outcome(&cluster(&file, "Abc", ""), &intent), "");
    check_refused(&cluster(&file, "abc", "bc"), &intent, "needs a running cluster");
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
fn quota_that_is_appended_to_the_file_causes_a_warning() {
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
fn only_the_ca_that_the_members_trust_signs() {
    let file = file("abc");
    assert_eq!(signing_host(&cluster(&file, "bac", "")).map(Host::name), Some("b"));
    assert_eq!(signing_host(&cluster(&file, "BAC", "")).map(Host::name), Some("b"));
    assert_eq!(signing_host(&cluster(&file, "Bac", "b")).map(Host::name), None);

    let mut hosts = cluster(&file, "bAc", "");
    hosts[0].state.pki.authority = Some("old".to_owned());
    hosts[0].state.pki.trusted = vec!["old".to_owned()];
    assert_eq!(signing_host(&hosts).map(Host::name), Some("b"));
    hosts.remove(1);
    assert_eq!(signing_host(&hosts).map(Host::name), None);
}
