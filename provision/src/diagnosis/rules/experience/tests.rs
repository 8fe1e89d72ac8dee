use super::*;
use crate::applications::ManagedUser;
use crate::config::{self, ClientEntry, MemberId};
use crate::diagnosis::Observation;
use crate::diagnosis::evidence::Verdict;
use crate::diagnosis::observation::Conditions;
use crate::diagnosis::tests::{proven_host, response_of};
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

/// What the server records about one user, from the times of its requests.
#[derive(Default)]
struct Record {
    served: Option<(u64, u64)>,
    longest_break: u64,
}

impl Record {
    fn serve(&mut self, now: u64) {
        let (mut since, last) = self.served.unwrap_or((now, 0));
        if now - last > 30 {
            (since, self.longest_break) = (now, self.longest_break.max(now - last));
        } else if now - since >= 25 * 3600 {
            self.longest_break = 0;
        }
        self.served = Some((since, now));
    }

    fn report(&self, name: &str, now: u64) -> Option<ServedUser> {
        let (since, last) = self.served?;
        Some(ServedUser {
            name: name.to_owned(),
            silent_seconds: now - last,
            served_seconds: last - since,
            break_seconds: self.longest_break,
            ..ServedUser::default()
        })
    }
}

/// Simulates thirty days of a host in steps of 20 s, and returns the times at which `status` had a doubt.
///
/// The server restarts every few days, preferably around the nightly job. The busy application restarts about daily.
fn times_of_doubt(seed: u64, busy_until: u64) -> Vec<u64> {
    let mut random = fastrand::Rng::with_seed(seed);
    let (job_start, job_seconds) = (random.u64(8..20) * 3600, random.u64(60..7200));
    let mut situation = quiet(1);
    let mut records: [Record; 3] = Default::default();
    let mut steps = std::collections::VecDeque::new();
    let (mut started, mut doubts) = (0, Vec::new());
    for now in (20..30 * DAY).step_by(20) {
        let is_near_job = (job_start - 600..job_start + job_seconds).contains(&(now % DAY));
        if (2 * DAY..25 * DAY).contains(&now) && random.u32(..if is_near_job { 500 } else { 20_000 }) == 0 {
            started = now;
            steps.clear();
        }

        let is_busy = now < busy_until && (now > 25 * DAY || random.u32(..4000) > 0);
        let is_job_running = (job_start..job_start + job_seconds).contains(&(now % DAY));
        let activity = [is_busy, is_job_running, random.u32(..10_000) == 0];
        for (record, _) in records.iter_mut().zip(activity).filter(|(_, is_active)| *is_active) {
            record.serve(now);
        }

        // A few requests are slow, also the only one of a quiet period.
        let requests = u64::from(is_busy) * random.u64(1..2000) + u64::from(is_job_running);
        let slow = requests / 200 + u64::from(requests > 0 && random.u32(..100) == 0);
        steps.push_front((requests, slow));
        steps.truncate(15);
        let period = |count: usize| RecentTraffic {
            seconds: (now - started).min(20 * count as u64),
            requests: steps.iter().take(count).map(|step| step.0).sum(),
            slow: steps.iter().take(count).map(|step| step.1).sum(),
            ..RecentTraffic::default()
        };

        let reported = conditions(&mut situation, 0);
        reported.traffic = vec![period(15), period(1)];
        let served = records.iter().zip(APPLICATIONS);
        reported.served = served.filter_map(|(record, name)| record.report(name, now)).collect();
        if !situation.doubts().is_empty() {
            doubts.push(now);
        }
    }
    doubts
}

#[test]
#[ignore = "slow"]
fn thirty_healthy_days_raise_no_doubt() {
    for seed in 0..5 {
        assert_eq!(times_of_doubt(seed, u64::MAX), [0; 0], "seed {seed}");
    }
}

#[test]
fn busy_application_that_falls_silent_is_noticed_until_it_counts_as_retired() {
    let stop = 28 * DAY;
    let doubts = times_of_doubt(7, stop);
    assert_eq!(doubts, Vec::from_iter((stop + 20..stop + DAY - 20).step_by(20)));
}

#[test]
fn application_is_silent_only_if_no_member_may_serve_it() {
    let user = |name: &str, silent_seconds| ServedUser {
        name: name.to_owned(),
        silent_seconds,
        served_seconds: 600,
        ..ServedUser::default()
    };
    let check = |change: &dyn Fn(&mut Situation), is_silent: bool| {
        let mut situation = quiet(3);
        conditions(&mut situation, 0).served = vec![user("busy", 100), user("removed", 100)];
        change(&mut situation);
        let expected = is_silent.then_some("the application busy has fallen silent");
        assert_eq!(causes(&situation), Vec::from_iter(expected));
    };
    check(&|_| {}, true);
    check(&|cluster| conditions(cluster, 1).served = vec![user("busy", 1)], false);
    check(&|cluster| conditions(cluster, 1).traffic.clear(), false);
    check(&|cluster| conditions(cluster, 1).traffic[0].seconds = 5, false);

    // Only a lost connection shows that a job has not simply ended.
    for is_connection_lost in [false, true] {
        let job = ServedUser {
            break_seconds: DAY,
            is_connection_lost,
            ..user("busy", 100)
        };
        check(
            &|cluster| conditions(cluster, 0).served = vec![job.clone()],
            is_connection_lost,
        );
    }
}

#[test]
fn bad_requests_count_only_while_they_are_many() {
    // Each period is its requests, and the failed ones.
    let check = |long: (u64, u64), short: (u64, u64), is_bad: bool| {
        let mut situation = quiet(3);
        for (period, counts) in conditions(&mut situation, 1).traffic.iter_mut().zip([long, short]) {
            (period.requests, period.failed) = counts;
        }
        let expected = is_bad.then_some("many requests are slow or fail on b");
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
fn blocked_address_counts_only_for_an_application_in_use() {
    let check = |name: &str, silent_seconds, is_noticed: bool| {
        let mut situation = quiet(3);
        conditions(&mut situation, 1).served = vec![ServedUser {
            name: name.to_owned(),
            silent_seconds,
            ..ServedUser::default()
        }];
        let evidence = host(&mut situation, 1).extended.evidence.as_mut().expect("evidence");
        evidence.access.as_mut().expect("access").blocked_clients = vec![BlockedClient {
            name: name.to_owned(),
            address: [10, 0, 0, 7].into(),
            filter: Filter::Ruleset,
        }];
        let expected = is_noticed.then_some("the firewall blocks the application busy on b");
        assert_eq!(causes(&situation), Vec::from_iter(expected));
    };
    check("busy", 0, true);
    check("busy", DAY, false);
    check("removed", 0, false);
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
    let reason = "a commit was slow on a (1.4 s), so clients may time out";
    assert_eq!(
        diagnosis.sentence(),
        format!("Not proven healthy: 1 of 1 member serving, but {reason}.")
    );
    assert_eq!(diagnosis.claims[0].verdict, Verdict::Unknown(reason.to_owned()));
}
