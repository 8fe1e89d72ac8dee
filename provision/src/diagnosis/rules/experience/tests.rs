use super::*;
use crate::applications::ManagedUser;
use crate::config::{self, ClientEntry, MemberId};
use crate::diagnosis::Observation;
use crate::diagnosis::evidence::Verdict;
use crate::diagnosis::observation::Conditions;
use crate::diagnosis::tests::{proven_host, response_of};
use crate::diagnosis::traffic::{RefusedClient, ServedUser};
use crate::host::network::admission::Filter;

const DAY: u64 = 86_400;
const NAMES: [&str; 3] = ["a", "b", "c"];
const APPLICATIONS: [&str; 3] = ["busy", "nightly", "idle"];

fn users() -> Vec<ManagedUser> {
    let entry = |name| format!("[[clients]]\nname = \"{name}\"\nwrite = [\"/{name}/\"]\n");
    let spec = config::parse(&APPLICATIONS.map(entry).concat(), None).expect("a configuration");
    spec.clients.iter().map(ClientEntry::user).collect()
}

/// Members that have run for long, and have had no traffic.
fn quiet(count: usize) -> Situation {
    let member = |index: usize| {
        let mut host = proven_host();
        let response = response_of(&mut host);
        response.status.member_id = MemberId(index as u64);
        let period = |seconds| RecentTraffic {
            seconds,
            ..RecentTraffic::default()
        };
        response.conditions.traffic = vec![period(300), period(20)];
        Member::observed(NAMES[index], host)
    };
    let mut situation = Situation::new(Some("c.toml".to_owned()), (0..count).map(member).collect());
    situation.deployed.users = Some(users());
    situation
}

fn host(situation: &mut Situation, index: usize) -> &mut Observation {
    situation.members[index].observation.as_mut().expect("a report")
}

fn conditions(situation: &mut Situation, index: usize) -> &mut Conditions {
    &mut response_of(host(situation, index)).conditions
}

fn causes(situation: &Situation) -> Vec<String> {
    let doubts = situation.doubts();
    doubts.iter().map(|(_, finding)| finding.short_cause()).collect()
}

fn served(name: &str, silent_seconds: u64) -> ServedUser {
    ServedUser {
        name: name.to_owned(),
        silent_seconds,
        addresses: vec![[10, 0, 0, 7].into()],
    }
}

#[test]
fn silence_is_shown_but_is_no_finding() {
    let mut situation = quiet(3);
    conditions(&mut situation, 0).served = vec![served("busy", DAY), served("removed", 0)];
    conditions(&mut situation, 1).served = vec![served("busy", 180)];
    let evidence = host(&mut situation, 0).extended.evidence.as_mut().expect("evidence");
    let access = evidence.access.as_mut().expect("access");
    access.state.revoked.extend(["removed".to_owned()]);
    assert!(causes(&situation).is_empty() && situation.refused_applications().is_empty());
    let lines = Vec::from_iter(situation.experience().into_iter().map(|line| line.text));
    assert_eq!(lines, ["busy was last served 3 minutes ago"]);
}

#[test]
fn only_an_application_that_keeps_being_refused_is_a_finding() {
    let is_finding = |silent_seconds: u64, change: fn(&mut RefusedClient)| {
        let mut refused = RefusedClient {
            name: "busy".to_owned(),
            address: Some([10, 0, 0, 7].into()),
            count: 60,
            is_ongoing: true,
            is_about_certificates: true,
            ..RefusedClient::default()
        };
        change(&mut refused);
        let mut situation = quiet(3);
        conditions(&mut situation, 0).served = vec![served("busy", silent_seconds)];
        for member in 1..3 {
            conditions(&mut situation, member).refused = vec![refused.clone()];
        }
        situation.refused_applications().len() == 1
    };
    assert!(is_finding(0, |_| {}), "an idle watch does not hide denials");
    assert!(!is_finding(0, |it| it.is_ongoing = false), "a mistake");
    assert!(!is_finding(0, |it| it.name = "revoked".to_owned()));

    fn from_elsewhere(refused: &mut RefusedClient) {
        (refused.is_handshake, refused.address) = (true, Some([10, 0, 0, 8].into()));
    }
    assert!(is_finding(0, |it| it.is_handshake = true));
    assert!(is_finding(60, from_elsewhere));
    assert!(!is_finding(0, from_elsewhere), "a stranger claims the name");

    fn without_certificate(refused: &mut RefusedClient) {
        (refused.is_handshake, refused.name) = (true, String::new());
    }
    assert!(is_finding(60, without_certificate));
    assert!(!is_finding(0, without_certificate), "a probe on its host");
    let scanner = |refused: &mut RefusedClient| {
        from_elsewhere(refused);
        without_certificate(refused);
    };
    assert!(!is_finding(60, scanner));
    let without_tls = |refused: &mut RefusedClient| {
        without_certificate(refused);
        refused.is_about_certificates = false;
    };
    assert!(!is_finding(60, without_tls), "a scanner on its host");
}

#[test]
fn bad_requests_count_only_while_they_are_many() {
    // Each period is its requests, and the failed ones.
    let check = |long: (u64, u64), short: (u64, u64), is_bad: bool| {
        let mut situation = quiet(3);
        for (period, counts) in conditions(&mut situation, 1).traffic.iter_mut().zip([long, short]) {
            (period.requests, period.failed) = counts;
        }
        let expected = is_bad.then_some("many requests through b are slow or fail");
        assert_eq!(causes(&situation), Vec::from_iter(expected), "{long:?} {short:?}");
    };
    check((9000, 100), (300, 100), true);
    check((12, 12), (4, 4), true);
    check((4, 4), (4, 4), false);
    check((9000, 300), (600, 20), false);
    check((9000, 8000), (600, 0), false);
}

#[test]
fn retransmissions_to_clients_count_only_while_they_are_many() {
    // Each period is its segments, and the retransmitted ones.
    let check = |long: (u64, u64), short: (u64, u64), is_lossy: bool| {
        let mut situation = quiet(3);
        for (period, counts) in conditions(&mut situation, 1).traffic.iter_mut().zip([long, short]) {
            (period.client_segments, period.client_retransmitted) = counts;
        }
        let expected = is_lossy.then_some("the network between b and its clients loses packets");
        assert_eq!(causes(&situation), Vec::from_iter(expected), "{long:?} {short:?}");
    };
    check((9000, 100), (300, 60), true);
    check((40, 12), (10, 3), true);
    check((8, 4), (8, 4), false);
    check((9000, 100), (600, 7), false);
    check((9000, 4000), (0, 0), false);
}

#[test]
fn pauses_count_only_while_they_go_on() {
    let check = |long_seconds: u64, short_seconds: u64, is_starved: bool| {
        let mut situation = quiet(3);
        let periods = conditions(&mut situation, 1).traffic.iter_mut();
        for (period, seconds) in periods.zip([long_seconds, short_seconds]) {
            period.paused_millis = seconds * 1000;
        }
        let expected = is_starved.then_some("the server keeps pausing on b");
        assert_eq!(causes(&situation), Vec::from_iter(expected));
    };
    check(20, 15, true);
    check(6, 6, false);
    check(200, 1, false);
}

#[test]
fn blocked_address_counts_only_for_an_application() {
    let check = |name: &str, is_noticed: bool| {
        let mut situation = quiet(3);
        let evidence = host(&mut situation, 1).extended.evidence.as_mut().expect("evidence");
        evidence.access.as_mut().expect("access").blocked_clients = vec![BlockedClient {
            name: name.to_owned(),
            address: [10, 0, 0, 7].into(),
            filter: Filter::Ruleset,
        }];
        let expected = is_noticed.then_some("the firewall blocks the application busy on b");
        assert_eq!(causes(&situation), Vec::from_iter(expected));
    };
    check("busy", true);
    check("removed", false);
}

#[test]
fn lost_packets_name_only_the_hosts_that_may_be_at_fault() {
    let check = |lossy: &[(usize, usize)], place: Option<&str>| {
        let mut situation = quiet(3);
        for from in 0..3 {
            let sent = (0..3).filter(|to| *to != from).map(|to| PeerTraffic {
                member_id: MemberId(to as u64),
                segments: 200,
                retransmitted: if lossy.contains(&(from, to)) { 60 } else { 6 },
            });
            conditions(&mut situation, from).traffic[1].peers = sent.collect();
        }
        let expected = place.map(|place| format!("{place} loses packets"));
        assert_eq!(causes(&situation), Vec::from_iter(expected));
    };
    check(&[], None);
    check(&[(2, 0)], Some("the network between a and c"));
    check(&[(1, 0), (2, 0), (0, 1)], Some("a"));
    check(&[(0, 1), (1, 2), (2, 0)], Some("the network between a, b and c"));
}

#[test]
fn slow_probe_leaves_commits_unproven() {
    let mut observation = proven_host();
    observation.extended.evidence.as_mut().expect("evidence").commit_time = Some(Duration::from_millis(1400));
    let diagnosis = Situation::new(None, vec![Member::observed("a", observation)]).diagnose_with_claims();
    let reason = "a commit through a was slow (1.4 s), so clients may time out";
    assert_eq!(
        diagnosis.sentence(),
        format!("Not proven healthy: 1 of 1 member serving, but {reason}.")
    );
    assert_eq!(diagnosis.claims[0].verdict, Verdict::Unknown(reason.to_owned()));
}
