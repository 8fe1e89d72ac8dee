//! The headline for reports that no container can produce quickly. `tests/incidents` has the real faults.

mod advice;

use std::time::Duration;

use super::evidence::{Access, AccessFix, Claim, DeniedPath, Evidence, Verdict};
use super::observation::{Conditions, Cure, Drift, FillingPrefix, Probe, Response, Settings, Unit, Validity};
use super::*;
use crate::client::net::Reason;
use crate::client::{MemberStatus, PeerMember, WriteRefusal};
use crate::command::shell_command;
use crate::config::{ByteSize, ClusterId, Host, MemberId};
use crate::exit_code::Exit;
use crate::host::disk::data_origin::{Attachment, Location, MissingFileSystem};
use crate::host::network::admission::Filter;
use crate::host::systemd::UnitReport;

const NAMES: [&str; 3] = ["a", "b", "c"];
pub(crate) const NOW: u64 = 1_800_000_000;

fn healthy_probe(index: usize) -> Probe {
    let id = MemberId(index as u64 + 1);
    let status = MemberStatus {
        version: "3.7.0".to_owned(),
        cluster_id: ClusterId(1),
        member_id: id,
        revision: 5,
        size: ByteSize::from_mib(100),
        in_use: ByteSize::from_mib(60),
        quota: Some(ByteSize::from_mib(1000)),
        leader_id: Some(MemberId(1)),
        is_learner: false,
        term: 2,
        applied_index: 20,
        errors: Vec::new(),
    };
    let response = Response {
        url: "http://127.0.0.1:2379".to_owned(),
        status,
        latency: Duration::from_micros(1500),
        read_error: None,
        slow_disk_bytes: None,
        last_reclaim: crate::client::ReclaimRecord::Empty,
        conditions: Conditions::default(),
    };
    let listed = PeerMember {
        id,
        name: NAMES[index].to_owned(),
        peer_urls: vec![format!("http://{}:2380", NAMES[index])],
        ..PeerMember::default()
    };
    Probe {
        listed: Some(listed),
        client: Ok(response),
        peer_error: None,
        clock_offset: Some(0),
        lost_connections: 0,
    }
}

/// The report of a single host.
pub(crate) fn healthy_host() -> Observation {
    let state = UnitReport {
        name: "holdfast.service".to_owned(),
        is_active: true,
        is_enabled: true,
        sub_state: "running".to_owned(),
        ..UnitReport::default()
    };
    let mut observation = Observation {
        condition: Condition::Serving,
        has_served: true,
        cluster: Some(ClusterId(1)),
        member: Some(MemberState::default()),
        unix_seconds: NOW,
        settings: Settings {
            quota_bytes: 1000 << 20,
            certificate_warning: Duration::from_secs(86_400),
            ..Settings::default()
        },
        probe: Some(healthy_probe(0)),
        units: Some(Ok(vec![Unit {
            is_wanted: true,
            state,
            ..Unit::default()
        }])),
        ..Observation::default()
    };
    observation.extended.drift = Some(Ok(Drift::default()));
    observation
}

pub(crate) fn response_of(observation: &mut Observation) -> &mut Response {
    observation
        .probe
        .as_mut()
        .and_then(|probe| probe.client.as_mut().ok())
        .expect("a response")
}

pub(crate) fn server_of(observation: &mut Observation) -> &mut UnitReport {
    &mut observation
        .units
        .iter_mut()
        .flatten()
        .flatten()
        .next()
        .expect("a unit")
        .state
}

pub(crate) fn stop(observation: &mut Observation) {
    (observation.condition, observation.member) = (Condition::Stopped, None);
    observation.probe.as_mut().expect("a probe").client = Err(Reason::Refused.with("refused"));
    let server = server_of(observation);
    (server.is_active, server.sub_state) = (false, "dead".to_owned());
}

/// The reports of the hosts a, b and c.
struct Hosts([Observation; 3]);

impl Hosts {
    fn healthy() -> Hosts {
        let peer = |index: usize| Peer {
            name: NAMES[index].to_owned(),
            url: String::new(),
            condition: Condition::Serving,
            cluster: Some(ClusterId(1)),
            revision: Some(5),
            probe: Some(healthy_probe(index)),
        };
        Hosts([0, 1, 2].map(|own| Observation {
            probe: Some(healthy_probe(own)),
            voters: NAMES.map(str::to_owned).into(),
            peers: (0..3).filter(|other| *other != own).map(peer).collect(),
            ..healthy_host()
        }))
    }

    fn peer(&mut self, source: usize, target: usize) -> &mut Peer {
        self.0[source]
            .peers
            .iter_mut()
            .find(|peer| peer.name == NAMES[target])
            .expect("another host")
    }

    fn disconnect(&mut self, source: usize, target: usize, reason: Reason) {
        let error = reason.with("an error");
        let peer = self.peer(source, target);
        peer.condition = Condition::Unreachable;
        peer.probe = Some(Probe {
            client: Err(error.clone()),
            peer_error: Some(error),
            clock_offset: None,
            ..healthy_probe(target)
        });
    }

    fn seen_from(&self, index: usize) -> Situation {
        Situation::new(None, vec![Member::observed(NAMES[index], self.0[index].clone())])
    }

    /// SSH reaches only the first `reached` hosts.
    fn seen_with_file(&self, reached: usize) -> Situation {
        let member = |(index, name): (usize, &str)| {
            if index < reached {
                Member::observed(name, self.0[index].clone())
            } else {
                Member::unobserved(name, Condition::Unreachable, Some(shell_command!["ssh", name]))
            }
        };
        Situation::new(
            Some("c.toml".to_owned()),
            NAMES.into_iter().enumerate().map(member).collect(),
        )
    }
}

#[track_caller]
fn check(situation: &Situation, exit: Exit, words: &str, next: &str) {
    let diagnosis = situation.diagnose();
    assert!(diagnosis.sentence().contains(words), "{}", diagnosis.headline());
    assert_eq!(
        (diagnosis.findings[0].remedy.next_line().as_str(), diagnosis.exit()),
        (next, exit)
    );
}

#[test]
fn silence_is_neither_a_loss_nor_health() {
    use Reason::{Certificate, Dns, NoRoute, Refused, TimedOut, Unresponsive};
    for reason in [Refused, TimedOut, NoRoute, Dns, Certificate, Unresponsive] {
        for own in [
            Condition::NoLeader,
            Condition::Empty,
            Condition::Damaged("page 2".to_owned()),
        ] {
            let mut hosts = Hosts::healthy();
            hosts.0[0].condition = own;
            hosts.disconnect(0, 1, reason);
            hosts.disconnect(0, 2, reason);
            for situation in [hosts.seen_from(0), hosts.seen_with_file(1)] {
                let first = situation.diagnose().findings.remove(0);
                assert_eq!((first.state, first.hosts.join(" ")), (State::Unknown, "b c".to_owned()));
                assert!(
                    first.summary().contains(&reason.with("an error").to_string()),
                    "{first:?}"
                );
                assert_eq!(first.remedy.command().words()[1], "status");
            }
        }
    }
}

#[test]
fn host_that_is_cut_off_is_one_finding() {
    let mut hosts = Hosts::healthy();
    hosts.0[2].condition = Condition::NoLeader;
    for other in [0, 1] {
        hosts.disconnect(other, 2, Reason::TimedOut);
        hosts.disconnect(2, other, Reason::TimedOut);
    }
    let summaries: Vec<String> = hosts
        .seen_with_file(3)
        .diagnose()
        .findings
        .iter()
        .map(Finding::summary)
        .collect();
    let expected = "the other hosts cannot reach the peer port 2380 of c (connection timed out), so the cluster serves with only 2 of 3 members";
    assert_eq!(summaries, [expected]);
}

#[test]
fn lost_connections_name_the_host_that_their_links_have_in_common() {
    let cause = |links: &[(usize, usize)]| {
        let mut hosts = Hosts::healthy();
        for &(source, target) in links {
            hosts
                .peer(source, target)
                .probe
                .as_mut()
                .expect("a probe")
                .lost_connections = 1;
        }

        // All attempts of one connection were lost.
        let (source, target) = links[0];
        hosts.peer(target, source).probe.as_mut().expect("a probe").peer_error = Some(Reason::TimedOut.with(""));
        let diagnosis = hosts.seen_with_file(3).diagnose();
        assert_eq!((diagnosis.findings.len(), diagnosis.exit()), (1, Exit::Unhealthy));
        diagnosis.findings[0].short_cause()
    };
    assert_eq!(cause(&[(0, 1), (0, 2)]), "a loses packets");
    assert_eq!(cause(&[(0, 2), (2, 1), (1, 2)]), "c loses packets");
    assert_eq!(cause(&[(0, 1), (1, 0)]), "the network between a and b loses packets");
    assert_eq!(
        cause(&[(0, 1), (1, 2), (2, 0)]),
        "the network between a, b and c loses packets"
    );
}

/// The hosts at the indices `moved` have left 10.0.0.N for 10.0.0.1N, and the file says so.
pub(crate) fn after_move(moved: &[usize]) -> Situation {
    let address = |number: usize| format!("10.0.0.{number}").parse().expect("an address");
    let mut hosts = Hosts::healthy();
    for (index, host) in hosts.0.iter_mut().enumerate() {
        if moved.contains(&index) {
            host.obstacles.missing_peer_address = Some(address(index + 1));
            host.probe.as_mut().expect("a probe").peer_error = Some(Reason::NoRoute.with("an error"));
        }
        if moved.contains(&index) || moved.len() > 1 {
            (host.condition, host.member) = (Condition::NoLeader, None);
        }
    }

    for &target in moved {
        for source in (0..3).filter(|source| *source != target) {
            hosts.disconnect(source, target, Reason::NoRoute);
        }
    }

    let mut situation = hosts.seen_with_file(3);
    for (index, name) in NAMES.into_iter().enumerate() {
        let present = address(index + if moved.contains(&index) { 11 } else { 1 });
        situation.deployed.addresses.insert(name.to_owned(), Host::Ip(present));
    }
    situation
}

#[test]
fn moved_hosts_are_recovered_with_the_file() {
    let next = "Next: provision recover --cluster c.toml --overwrite-drift";
    let one = "c has a new address (from 10.0.0.3 to 10.0.0.13)";
    check(&after_move(&[2]), Exit::Unhealthy, one, next);
    check(
        &after_move(&[0, 1, 2]),
        Exit::Unhealthy,
        "a, b and c have new addresses",
        next,
    );
}

#[test]
fn missing_address_is_no_move_unless_the_file_agrees_and_no_stranger_has_it() {
    let has_moved = |situation: &Situation| situation.has_moved(&situation.members[2]);
    let former = Host::Ip([10, 0, 0, 3].into());

    let mut unedited = after_move(&[2]);
    unedited.deployed.addresses.insert("c".to_owned(), former.clone());
    assert!(!has_moved(&unedited));
    let headline = unedited.diagnose().headline();
    assert!(
        headline.contains("that address again") && headline.contains("--overwrite-drift"),
        "{headline}"
    );

    let mut taken = after_move(&[2]);
    let probe = taken.members[2]
        .observation
        .as_mut()
        .and_then(|host| host.probe.as_mut());
    probe.expect("a probe").peer_error = Some(Reason::Certificate.with("an error"));
    assert!(!has_moved(&taken), "it may be a clone");
    taken.deployed.addresses.insert("b".to_owned(), former);
    assert!(has_moved(&taken), "another host of the file has its address");
}

#[test]
fn expired_client_gets_new_files_instead_of_a_renewal() {
    let with_client = |seconds_left: i64| {
        let not_after = NOW.cast_signed() + seconds_left;
        let validity = Validity {
            not_before: 0,
            not_after,
        };
        let mut host = healthy_host();
        response_of(&mut host).conditions.clients = vec![("web".to_owned(), validity)];
        host
    };
    let next = |file: Option<&str>, host| {
        let situation = Situation::new(file.map(str::to_owned), vec![Member::observed("a", host)]);
        situation.diagnose().findings[0].remedy.next_line()
    };
    assert!(next(None, with_client(60)).contains("renew-client"));
    assert!(next(None, with_client(-60)).ends_with("to the client's host: provision apply"));
    assert!(next(Some("c.toml"), with_client(-60)).ends_with("to the client's host: provision deploy c.toml"));
}

#[test]
fn stopped_members_start_unless_one_was_disabled() {
    let mut hosts = Hosts::healthy();
    hosts.0.iter_mut().for_each(stop);
    let words = "the server is stopped on a, b and c, so the cluster has no quorum";
    check(
        &hosts.seen_with_file(3),
        Exit::Unhealthy,
        words,
        "Next, on a, b and c: systemctl start --no-block holdfast",
    );

    server_of(&mut hosts.0[1]).is_enabled = false;
    check(
        &hosts.seen_with_file(3),
        Exit::Unhealthy,
        words,
        "Next: provision recover --cluster c.toml",
    );
}

#[test]
fn single_host_without_the_key_of_its_ca_needs_attention() {
    let mut host = healthy_host();
    host.lost_ca = Some(crate::pki::LostCa {
        cluster: "prod".to_owned(),
        dir: "/pki".to_owned(),
        key: "/pki/ca.key".to_owned(),
        has_bundle: true,
    });
    let diagnosis = Situation::new(None, vec![Member::observed("a", host)]).diagnose();
    let finding = &diagnosis.findings[0];
    assert_eq!(finding.state, State::Degraded);
    let next = finding.remedy.next_line();
    assert!(next.contains("put a copy of /pki/ca.key back"), "{next}");
}

#[test]
fn holdfast_is_not_started_on_the_ports_of_an_etcd_that_serves_the_member() {
    let mut host = healthy_host();
    let server = server_of(&mut host);
    (server.is_active, server.is_enabled, server.sub_state) = (false, false, "dead".to_owned());

    let diagnosis = Situation::new(None, vec![Member::observed("a", host)]).diagnose();
    let states = Vec::from_iter(diagnosis.findings.iter().map(|finding| finding.state));
    assert_eq!(states, [State::Notice]);
    assert!(
        diagnosis.sentence().contains("another process"),
        "{}",
        diagnosis.sentence()
    );
}

#[test]
fn open_store_gets_one_step_and_its_alternative() {
    let mut hosts = Hosts::healthy();
    hosts.0[0].settings.open_listener = Some("http://0.0.0.0:2379".to_owned());
    let diagnosis = hosts.seen_with_file(3).diagnose();
    assert_eq!(diagnosis.exit(), Exit::Unhealthy);
    let headline = diagnosis.headline();
    let advice = "and name your applications in [[clients]] in the cluster's file c.toml: provision deploy c.toml\n  \
                  to leave it open, set listen.accept_unauthenticated = true";
    assert!(headline.ends_with(advice), "{headline}");
}

#[test]
fn clock_that_differs_from_the_majority_is_named_on_its_own_host_too() {
    let mut hosts = Hosts::healthy();
    for other in [1, 2] {
        hosts.peer(0, other).probe.as_mut().expect("a probe").clock_offset = Some(-600);
    }
    let next = "Next, after you set the clock, and check the time service: provision status";
    check(
        &hosts.seen_from(0),
        Exit::Done,
        "the clock differs on a (10m ahead of c)",
        next,
    );
}

#[test]
fn learner_that_never_started_is_a_finding_in_both_views() {
    let mut hosts = Hosts::healthy();
    hosts.0[0].peers.push(Peer {
        name: "9".to_owned(),
        url: "http://d:2380".to_owned(),
        condition: Condition::Unreachable,
        cluster: None,
        revision: None,
        probe: Some(Probe {
            listed: Some(PeerMember::default()),
            client: Err(Reason::NoRoute.with("")),
            ..healthy_probe(0)
        }),
    });
    for (situation, file) in [(hosts.seen_from(0), ""), (hosts.seen_with_file(3), " --cluster c.toml")] {
        check(
            &situation,
            Exit::Unhealthy,
            "member 9 at http://d:2380 was added, but has never started",
            &format!("Next, after you run provision join on that host: provision status{file}"),
        );
        assert_eq!(situation.diagnose().findings.len(), 1);
    }
}

#[test]
fn two_serving_clusters_are_named_with_their_hosts() {
    let mut split = Hosts::healthy().seen_with_file(3);
    (split.members[0].cluster, split.members[0].revision) = (Some(ClusterId(2)), Some(1_000_000));
    let words = "two clusters are serving, the newer one on a and a former one on b and c";
    check(
        &split,
        Exit::Unhealthy,
        words,
        "Next: provision recover --cluster c.toml",
    );
}

#[test]
fn host_without_ssh_is_not_lost() {
    let words = "c cannot be observed, so it is only known that its member serves";
    check(
        &Hosts::healthy().seen_with_file(2),
        Exit::Unhealthy,
        words,
        "Next, after you restore the access over SSH, unless that host is only rebooting: ssh c",
    );
    let words = "a, b and c cannot be observed, so it is unknown whether the cluster serves";
    check(
        &Hosts::healthy().seen_with_file(0),
        Exit::Unhealthy,
        words,
        "Next, after you restore the access over SSH, unless that host is only rebooting: ssh a",
    );
}

#[test]
fn unfinished_deployment_needs_the_current_file() {
    let mut situation = Hosts::healthy().seen_with_file(3);
    assert_eq!(situation.diagnose().headline(), "Healthy: 3 of 3 members serving.");

    situation.deployed.unfinished = Some("by ann".to_owned());
    check(
        &situation,
        Exit::ChangesPending,
        "the deployment by ann was interrupted",
        "Next: provision deploy c.toml",
    );

    situation.deployed.undone = Some("by ann".to_owned());
    check(
        &situation,
        Exit::ChangesPending,
        "c.toml is outdated",
        "Next, to see what it lacks: provision deploy c.toml --plan",
    );
}

#[test]
fn advice_for_a_refused_directory_names_no_other_one() {
    let mut host = healthy_host();
    for (prefix, is_history) in [("/a/", false), ("/b/", false), ("/c/", true)] {
        let prefix = prefix.to_owned();
        host.refusals.push(WriteRefusal::Guard { prefix: prefix.clone() });
        response_of(&mut host).conditions.filling.push(FillingPrefix {
            prefix,
            is_history,
            is_refused: true,
            ..FillingPrefix::default()
        });
    }

    let diagnosis = Situation::new(None, vec![Member::observed("a", host)]).diagnose();
    let refusals = diagnosis
        .findings
        .iter()
        .filter(|finding| finding.state == State::WritesRefused);
    let actions = Vec::from_iter(refusals.map(|finding| finding.remedy.action.as_deref()));
    let expected = [
        Some("delete keys below /a/, or raise storage.quota"),
        Some("delete keys below /b/, or raise storage.quota"),
        None,
    ];
    assert_eq!(actions, expected);
}

/// Only the first `current` hosts have this release. The own `status` of the others has ended with `exit`.
fn with_other_release(hosts: &Hosts, current: usize, exit: Exit) -> Diagnosis {
    let member = |(index, name): (usize, &str)| {
        if index < current {
            let extended = proven_host().extended;
            return Member::observed(
                name,
                Observation {
                    extended,
                    ..hosts.0[index].clone()
                },
            );
        }
        Member::of_other_release(name, "0.5.0", exit)
    };
    let members = NAMES.into_iter().enumerate().map(member).collect();
    Situation::new(Some("c.toml".to_owned()), members).diagnose_with_claims()
}

#[test]
fn hosts_of_another_release_are_not_proven_and_keep_their_exit_code() {
    for (current, start) in [
        (0, "3 hosts reporting, but evidence is missing on a, b and c"),
        (1, "3 of 3 members serving, but evidence is missing on b and c"),
        (2, "3 of 3 members serving, but evidence is missing on c"),
    ] {
        let diagnosis = with_other_release(&Hosts::healthy(), current, Exit::Done);
        let expected = format!(
            "Not proven healthy: {start} (it has release 0.5.0), so it is unknown whether writes are committed."
        );
        assert_eq!(diagnosis.sentence(), expected);
        assert_eq!((diagnosis.findings.len(), diagnosis.exit()), (1, Exit::Done));
        assert_eq!(claims_in_doubt(&diagnosis).len(), diagnosis.claims.len());

        for exit in [Exit::Unhealthy, Exit::ChangesPending, Exit::BadConfiguration] {
            let diagnosis = with_other_release(&Hosts::healthy(), current, exit);
            let has_verdict =
                |finding: &Finding<Advice>| finding.summary().contains("c (its own status, of release 0.5.0");
            assert!(diagnosis.findings.iter().any(has_verdict), "{diagnosis:?}");
            assert_eq!(diagnosis.exit(), exit);
        }
    }
}

#[test]
fn failed_status_of_a_serving_host_is_a_finding() {
    let mut situation = Hosts::healthy().seen_with_file(3);
    situation.members[0].host_error = Some((Exit::Unhealthy, "an error".to_owned()));
    check(
        &situation,
        Exit::Unhealthy,
        "on a (an error)",
        "Next, on a: provision status",
    );
}

#[test]
fn host_of_another_release_is_never_taken_for_lost() {
    let seen = [Condition::Serving, Condition::NoLeader, Condition::Unreachable];
    for own in [Condition::Serving, Condition::NoLeader, Condition::Stopped] {
        for others in seen.iter().flat_map(|b| seen.iter().map(move |c| [b, c])) {
            let mut hosts = Hosts::healthy();
            if own == Condition::Stopped {
                stop(&mut hosts.0[0]);
            }
            hosts.0[0].condition = own.clone();
            for (index, condition) in (1..).zip(others) {
                hosts.peer(0, index).condition = condition.clone();
                if *condition == Condition::Unreachable {
                    hosts.disconnect(0, index, Reason::TimedOut);
                }
            }

            let is_whole = own == Condition::Serving && others == [&Condition::Serving; 2];
            for exit in [Exit::Done, Exit::Unhealthy] {
                let diagnosis = with_other_release(&hosts, 1, exit);
                assert_eq!(diagnosis.exit() == Exit::Done, is_whole && exit == Exit::Done);
                for finding in diagnosis.findings {
                    let is_loss = matches!(
                        finding.state,
                        State::DataLost | State::QuorumLost | State::MemberUnusable
                    );
                    let is_harmless =
                        ["status", "check", "start"].contains(&finding.remedy.command().words()[1].as_str());
                    assert!(
                        !is_loss && is_harmless && finding.remedy.hints().is_empty(),
                        "{finding:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn host_in_its_first_boot_is_not_advised_to_bootstrap_or_recover() {
    use super::observation::FirstBoot;
    let refused = FirstBoot::SeedRefused("no header".to_owned());
    for condition in [Condition::Empty, Condition::Stopped] {
        for (first_boot, words, next) in [
            (
                FirstBoot::Running,
                "still running",
                "Next, if that lasts: journalctl -u provision-first-boot",
            ),
            (
                refused.clone(),
                "refused the seed on a (no header)",
                "Next, after you correct the seed, and give it a new instance-id: systemctl reboot",
            ),
        ] {
            let mut host = healthy_host();
            stop(&mut host);
            (host.condition, host.first_boot) = (condition.clone(), Some(first_boot));
            check(
                &Situation::new(None, vec![Member::observed("a", host)]),
                Exit::Unhealthy,
                words,
                next,
            );
        }
    }
}

pub(crate) fn proven_host() -> Observation {
    let mut host = healthy_host();
    host.extended.evidence = Some(Evidence {
        commit: Verdict::Proven,
        commit_time: Some(Duration::from_millis(2)),
        crashes: Some(Ok(0)),
        denied: Some(Ok(Vec::new())),
        access: Ok(Access::default()),
        operation: None,
        is_in_bucket: Some(Ok(true)),
        other_store: Some(Ok(None)),
        clone_sign: None,
    });
    host
}

fn judge(change: impl Fn(&mut Evidence)) -> Diagnosis {
    let mut host = proven_host();
    change(host.extended.evidence.as_mut().expect("evidence"));
    Situation::new(None, vec![Member::observed("a", host)]).diagnose_with_claims()
}

fn claims_in_doubt(diagnosis: &Diagnosis) -> Vec<Claim> {
    let in_doubt = diagnosis
        .claims
        .iter()
        .filter(|judged| judged.verdict != Verdict::Proven);
    in_doubt.map(|judged| judged.claim).collect()
}

#[test]
fn any_missing_evidence_withholds_healthy() {
    let proven = judge(|_| {});
    assert_eq!(proven.headline(), "Healthy: 1 of 1 member serving.");
    assert_eq!((proven.claims.len(), claims_in_doubt(&proven)), (7, vec![]));

    let why = || "no access".to_owned();
    for (claim, diagnosis) in [
        (
            Claim::Commits,
            judge(|evidence| evidence.commit = Verdict::Unknown(why())),
        ),
        (Claim::StaysUp, judge(|evidence| evidence.crashes = Some(Err(why())))),
        (Claim::CanStart, judge(|evidence| evidence.denied = Some(Err(why())))),
        (Claim::Applications, judge(|evidence| evidence.access = Err(why()))),
        (
            Claim::Applications,
            judge(|evidence| evidence.access.as_mut().expect("access").firewall_error = Some(why())),
        ),
        (
            Claim::Backups,
            judge(|evidence| evidence.is_in_bucket = Some(Err(why()))),
        ),
    ] {
        let sentence = diagnosis.sentence();
        assert!(
            sentence.starts_with("Not proven healthy") && sentence.contains(&why()),
            "{sentence}"
        );
        assert_eq!(
            (claims_in_doubt(&diagnosis), diagnosis.exit()),
            (vec![claim], Exit::Done)
        );
    }
}

#[test]
fn refuted_claim_of_a_serving_member_is_never_met_with_a_restart() {
    let key = DeniedPath {
        path: "/etc/holdfast/pki/server.key".to_owned(),
        fix: AccessFix::GroupMode,
    };
    let without_user = |evidence: &mut Evidence| {
        let state = &mut evidence.access.as_mut().expect("access").state;
        state.is_enabled = true;
        state.managed.insert("web".to_owned(), [].into());
    };
    let stalled = Verdict::Refuted("timed out".to_owned());
    for (claim, diagnosis, command) in [
        (
            Claim::Commits,
            judge(|evidence| evidence.commit = stalled.clone()),
            "journalctl -u holdfast",
        ),
        (
            Claim::StaysUp,
            judge(|evidence| evidence.crashes = Some(Ok(3))),
            "journalctl -u holdfast",
        ),
        (
            Claim::CanStart,
            judge(|evidence| evidence.denied = Some(Ok(vec![key.clone()]))),
            "chmod g+rX /etc/holdfast/pki/server.key",
        ),
        (Claim::Applications, judge(without_user), "provision status"),
        (
            Claim::Applications,
            judge(|evidence| evidence.access.as_mut().expect("access").closed_port = Some((2379, Filter::Ruleset))),
            "provision status",
        ),
        (
            Claim::Applications,
            judge(|evidence| evidence.access.as_mut().expect("access").endpoint_error = Some("timed out".to_owned())),
            "provision status",
        ),
    ] {
        assert_eq!(
            (claims_in_doubt(&diagnosis), diagnosis.exit()),
            (vec![claim], Exit::Unhealthy)
        );
        assert_eq!(diagnosis.findings[0].remedy.command().words().join(" "), command);
    }
}

#[test]
fn silent_server_is_unknown_and_shows_its_log() {
    let mut host = healthy_host();
    (host.condition, host.member) = (Condition::NoLeader, None);
    host.probe.as_mut().expect("a probe").client = Err(Reason::Unresponsive.with("connection closed"));
    host.log_lines = vec!["too many connections".to_owned()];
    let diagnosis = Situation::new(None, vec![Member::observed("a", host)]).diagnose();
    let headline = diagnosis.headline();
    assert_eq!(
        (diagnosis.findings.len(), diagnosis.findings[0].state),
        (1, State::Unknown)
    );
    assert!(
        headline.contains("journalctl -u holdfast\n  its log: too many connections\n"),
        "{headline}"
    );
}

#[test]
fn debugger_that_holds_the_server_is_named() {
    let mut host = healthy_host();
    (host.condition, host.member) = (Condition::NoLeader, None);
    host.probe.as_mut().expect("a probe").client = Err(Reason::Unresponsive.with("timed out"));
    host.obstacles.debugger = Some(4711);
    let diagnosis = Situation::new(None, vec![Member::observed("a", host)]).diagnose();
    let headline = diagnosis.headline();
    assert!(headline.contains("the process 4711 holds it"), "{headline}");
}

#[test]
fn member_that_is_down_during_an_operation_is_left_alone() {
    let mut hosts = Hosts::healthy();
    hosts.0[0].extended.evidence = proven_host().extended.evidence;
    stop(&mut hosts.0[2]);
    let advice = |hosts: &Hosts| {
        let diagnosis = hosts.seen_with_file(3).diagnose_with_claims();
        assert_eq!(diagnosis.exit(), Exit::Unhealthy);
        diagnosis.findings[0].remedy.next_line()
    };
    assert_eq!(advice(&hosts), "Next, on c: systemctl start holdfast");

    hosts.0[0].extended.evidence.as_mut().expect("evidence").operation = Some("c holds the lock".to_owned());
    assert_eq!(
        advice(&hosts),
        "Next, after you wait for that operation to end: provision status --cluster c.toml"
    );
}

fn judge_host(host: Observation) -> Diagnosis {
    Situation::new(None, vec![Member::observed("a", host)]).diagnose_with_claims()
}

#[test]
fn host_without_systemd_is_not_proven() {
    let diagnosis = judge_host(Observation {
        units: None,
        ..proven_host()
    });
    assert_eq!(
        claims_in_doubt(&diagnosis),
        [Claim::StaysUp, Claim::CanStart, Claim::Configuration]
    );
    assert_eq!((diagnosis.findings.len(), diagnosis.exit()), (1, Exit::Done));
}

#[test]
fn member_that_sees_no_backup_is_not_proven() {
    let mut hosts = Hosts::healthy();
    let mut evidence = proven_host().extended.evidence.expect("evidence");
    hosts.0[0].backup = Some(BackupAge::Missing);
    hosts.0[0].extended.evidence = Some(evidence.clone());
    assert_eq!(hosts.seen_from(0).diagnose_with_claims().findings, []);

    evidence.is_in_bucket = None;
    hosts.0[0].extended.evidence = Some(evidence);
    let diagnosis = hosts.seen_from(0).diagnose_with_claims();
    assert_eq!(claims_in_doubt(&diagnosis), [Claim::Backups]);
    assert_eq!(
        diagnosis.findings[0].remedy.next_line(),
        "Next: systemctl start holdfast-backup"
    );
}

#[test]
fn apply_is_advised_only_if_its_plan_repairs_the_file() {
    let advice = |planned: &str, cure| {
        let mut host = proven_host();
        host.extended.evidence.as_mut().expect("evidence").denied = Some(Ok(vec![DeniedPath {
            path: "/key".to_owned(),
            fix: AccessFix::Group,
        }]));
        host.extended.drift = Some(Ok(Drift {
            steps: 1,
            paths: vec![planned.to_owned()],
            cure,
            ..Drift::default()
        }));
        judge_host(host).findings[0].remedy.next_line()
    };
    assert_eq!(advice("/key", Some(Cure::Apply)), "Next: provision apply");
    assert_eq!(
        advice("/key", Some(Cure::Overwrite)),
        "Next: provision apply --overwrite-drift"
    );
    assert_eq!(advice("/key", None), "Next: chgrp holdfast /key");
    assert_eq!(advice("/other", Some(Cure::Apply)), "Next: chgrp holdfast /key");
}

#[test]
fn single_host_that_boots_is_left_alone() {
    let mut host = proven_host();
    stop(&mut host);
    host.extended.evidence.as_mut().expect("evidence").operation = Some("the host is booting on a".to_owned());
    let diagnosis = judge_host(host);
    assert_eq!(
        (diagnosis.findings[0].state, diagnosis.exit()),
        (State::OperationRunning, Exit::Unhealthy)
    );
}

#[test]
fn added_voter_that_costs_the_quorum_is_named() {
    let mut host = healthy_host();
    (host.condition, host.member) = (Condition::NoLeader, None);
    host.voters = vec!["a".to_owned(), "9".to_owned()];
    host.peers.push(Peer {
        name: "9".to_owned(),
        url: "http://d:2380".to_owned(),
        condition: Condition::Unreachable,
        cluster: None,
        revision: None,
        probe: Some(Probe {
            listed: Some(PeerMember::default()),
            client: Err(Reason::NoRoute.with("")),
            ..healthy_probe(0)
        }),
    });
    check(
        &Situation::new(None, vec![Member::observed("a", host)]),
        Exit::Unhealthy,
        "member 9 at http://d:2380 was added, but has never started, so the cluster has no quorum",
        "Next, after you run provision join on that host: provision status",
    );
}

fn lose_disk(host: &mut Observation, attachment: Attachment) {
    stop(host);
    host.condition = Condition::Empty;
    let location = Location {
        dir: "/data".into(),
        mount_point: "/data".into(),
        uuid: Some("1234".to_owned()),
        ..Location::default()
    };
    host.obstacles.missing_file_systems = vec![MissingFileSystem { location, attachment }];
}

#[test]
fn empty_directory_is_a_loss_only_if_its_disk_was_replaced() {
    let diagnose = |attachment: &Attachment, count: usize| {
        let members = NAMES[..count].iter().map(|name| {
            let mut host = healthy_host();
            lose_disk(&mut host, attachment.clone());
            Member::observed(name, host)
        });
        Situation::new((count > 1).then(|| "cluster.toml".to_owned()), members.collect()).diagnose()
    };

    for count in [1, 3] {
        for (attachment, words) in [
            (Attachment::Attached("/dev/sdb".into()), "still attached as /dev/sdb"),
            (Attachment::Detached, "not attached"),
            (
                Attachment::Unknown("of a test".to_owned()),
                "unknown whether that is attached",
            ),
        ] {
            let diagnosis = diagnose(&attachment, count);
            let [finding] = &diagnosis.findings[..] else {
                panic!("{:?}", diagnosis.findings);
            };
            assert!(finding.summary().contains(words), "{}", finding.summary());
            assert!(
                finding
                    .remedy
                    .next_line()
                    .contains("mount it at /data: systemctl start")
            );
        }

        let replaced = &diagnose(&Attachment::Replaced, count).findings[0];
        assert!(replaced.summary().contains("erased or replaced"));
        assert!(replaced.remedy.next_line().starts_with("Next: provision recover"));
    }
}

#[test]
fn clock_is_blamed_only_if_it_has_jumped_and_rejects_a_certificate() {
    const DAY: i64 = 86_400;
    let state = |jump: Option<i64>, days_left: i64| {
        let mut host = healthy_host();
        host.clock_jump = jump.map(|days| days * DAY);
        let not_after = NOW.cast_signed() + days_left * DAY;
        host.application_certificates = vec![super::observation::Validity {
            not_before: not_after - 90 * DAY,
            not_after,
        }];
        let diagnosis = Situation::new(None, vec![Member::observed("a", host)]).diagnose();
        diagnosis.findings.first().map(|finding| finding.state)
    };
    assert_eq!(state(Some(100), -20), Some(State::ClockWrong));
    assert_eq!(state(Some(-100), 150), Some(State::ClockWrong));
    assert_eq!(state(Some(10), 50), None);
    assert_eq!(state(Some(10), -200), None);
}

#[test]
fn deployed_host_is_never_advised_to_change_its_own_settings() {
    let faults: [fn(&mut Observation); 4] = [
        |host| host.settings.open_listener = Some("http://10.0.0.1:2379".to_owned()),
        |host| {
            let prefix = "/web/".to_owned();
            host.refusals.push(WriteRefusal::Budget { prefix });
        },
        |host| {
            let status = &mut response_of(host).status;
            (status.size, status.in_use) = (ByteSize::from_mib(950), ByteSize::from_mib(950));
        },
        |host| {
            host.extended.drift = Some(Ok(Drift {
                steps: 1,
                has_edits: true,
                is_reloadable: true,
                ..Drift::default()
            }));
        },
    ];
    for fault in faults {
        let advice = |recorded: Option<&str>, given: Option<&str>| {
            let mut host = healthy_host();
            host.settings.cluster_file = recorded.map(str::to_owned);
            fault(&mut host);
            let situation = Situation::new(given.map(str::to_owned), vec![Member::observed("a", host)]);
            situation.diagnose().findings[0].remedy.next_line()
        };
        assert!(!advice(None, None).contains("deploy"));
        for next in [advice(Some("prod.toml"), None), advice(None, Some("prod.toml"))] {
            assert!(
                next.contains("the cluster's file prod.toml") && next.contains("deploy"),
                "{next}"
            );
            let local = ["provision.toml", "provision apply", "systemctl reload"];
            assert!(!local.iter().any(|words| next.contains(words)), "{next}");
        }
    }
}

fn can_start(diagnosis: &Diagnosis) -> &Verdict {
    let mut claims = diagnosis.claims.iter();
    &claims
        .find(|judged| judged.claim == Claim::CanStart)
        .expect("the claim")
        .verdict
}

fn host_with_drop_in() -> Observation {
    let mut host = proven_host();
    host.unit_files = Some(Ok(crate::host::systemd::server_unit::ServerUnitFiles {
        is_altered: false,
        drop_ins: vec![("/old.conf".to_owned(), vec!["MemoryMax".to_owned()])],
    }));
    host
}

#[test]
fn drop_in_alone_is_no_doubt() {
    assert_eq!(*can_start(&judge_host(host_with_drop_in())), Verdict::Proven);
}

#[test]
fn failure_of_unknown_cause_names_the_drop_ins() {
    let faults: [fn(&mut Observation); 5] = [
        |host| {
            stop(host);
            let server = server_of(host);
            (server.failure, server.errno) = (Some("failed".to_owned()), Some(12));
        },
        |host| {
            (host.condition, host.member) = (Condition::NoLeader, None);
            host.probe.as_mut().expect("a probe").client = Err(Reason::Unresponsive.with("closed"));
        },
        |host| {
            (host.condition, host.member) = (Condition::Unknown("timed out".to_owned()), None);
            host.probe.as_mut().expect("a probe").client = Err(Reason::TimedOut.with("timed out"));
        },
        |host| host.extended.evidence.as_mut().expect("evidence").crashes = Some(Ok(3)),
        |host| {
            let access = &mut host.extended.evidence.as_mut().expect("evidence").access;
            access.as_mut().expect("access").endpoint_error = Some("timed out".to_owned());
        },
    ];
    for fault in faults {
        let mut host = host_with_drop_in();
        fault(&mut host);
        let sentence = judge_host(host).sentence();
        let suspects = "the drop-in /old.conf sets MemoryMax";
        assert!(sentence.contains(suspects), "{sentence}");
    }
}

#[test]
fn stopped_server_is_not_started_against_a_known_obstacle() {
    fn deny(host: &mut Observation) {
        host.obstacles.denied = vec![DeniedPath {
            path: "/data".to_owned(),
            fix: AccessFix::OwnerMode,
        }];
    }
    let advice = |obstacle: fn(&mut Observation)| {
        let mut host = host_with_drop_in();
        stop(&mut host);
        obstacle(&mut host);
        let diagnosis = judge_host(host);
        assert_eq!(diagnosis.findings.len(), 1, "{diagnosis:?}");
        let is_refuted = matches!(can_start(&diagnosis), Verdict::Refuted(_));
        let command = diagnosis.findings[0].remedy.command().to_string();
        assert_eq!(is_refuted, command != "systemctl start holdfast");
        command
    };

    assert_eq!(
        advice(|host| server_of(host).is_masked = true),
        "systemctl unmask holdfast.service"
    );
    assert_eq!(advice(deny), "chmod u+rwX /data");
    let with_other_owner = advice(|host| {
        deny(host);
        host.obstacles.dirs_with_wrong_owner = vec!["/data".to_owned()];
    });
    assert_eq!(with_other_owner, "chown -R holdfast: /data/");
    let with_etcd = advice(|host| {
        host.obstacles.taken_port = Some("port 2379 is taken".to_owned());
        host.obstacles.competing_service = Some("etcd.service".to_owned());
    });
    assert_eq!(with_etcd, "systemctl disable --now etcd.service");

    // The kernel allows every access.
    let with_stray_file = advice(|host| host.obstacles.dirs_with_wrong_owner = vec!["/data".to_owned()]);
    assert_eq!(with_stray_file, "systemctl start holdfast");
}

#[test]
fn public_report_has_no_log_lines() {
    let observation = Observation {
        log_lines: vec![r#"request stats: key:"/secret/name""#.to_owned()],
        ..Observation::default()
    };
    assert!(!format!("{:?}", observation.without_prefixes()).contains("/secret/"));
}
