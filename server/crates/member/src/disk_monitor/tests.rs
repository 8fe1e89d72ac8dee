use std::ops::Range;

use consensus::{NodeId, Term};

use super::*;

const TICK: Duration = Duration::from_millis(100);

/// A member whose cluster commits one entry in each tick.
struct Member {
    monitor: DiskMonitor,
    status: Status,
    ticks: u32,
    /// The ticks at which the member handed over, and at which its verdict changed.
    transfers: Vec<u32>,
    verdicts: Vec<(u32, DiskHealth)>,
}

impl Member {
    fn new(role: Role) -> Member {
        let status = Status {
            id: NodeId(1),
            role,
            term: Term(1),
            vote: None,
            leader: None,
            commit: Index(0),
            leader_commit: Index(0),
            applied: Index(0),
            persisted: Index(0),
            durable: Index(0),
            unsynced_bytes: 0,
            unsynced_bytes_max: 1000,
            last_index: Index(0),
            first_index: Index(1),
            log_bytes: 0,
            voters: Vec::new(),
            learners: Vec::new(),
            transferee: None,
            is_replication_stalled: false,
        };

        Member {
            monitor: DiskMonitor::default(),
            status,
            ticks: 0,
            transfers: Vec::new(),
            verdicts: Vec::new(),
        }
    }

    /// Runs until tick `end`. The disk stalls during `stall`, and `adjust` changes the status of those ticks.
    fn run(&mut self, end: u32, stall: Range<u32>, adjust: impl Fn(&mut Status)) {
        while self.ticks < end {
            self.ticks += 1;
            let (now, index) = (TICK * self.ticks, Index(self.ticks.into()));
            (self.status.commit, self.status.leader_commit) = (index, index);
            if self.monitor.writing_since.is_none() {
                self.monitor.write_started(now);
            }
            if stall.contains(&self.ticks) {
                adjust(&mut self.status);
            } else {
                self.monitor.write_finished(now);
                (self.status.persisted, self.status.unsynced_bytes) = (index, 0);
            }
            let before = self.monitor.health();
            if self.monitor.sample(now, &self.status) {
                self.monitor.transferred(now);
                self.transfers.push(self.ticks);
            }
            if self.monitor.health() != before {
                self.verdicts.push((self.ticks, self.monitor.health()));
            }
        }
    }
}

fn verdict(tick: u32, is_slow: bool, is_refusing: bool) -> (u32, DiskHealth) {
    let health = DiskHealth {
        is_slow,
        is_database_stalled: false,
        is_refusing,
    };
    (tick, health)
}

#[test]
fn stalled_database_is_reported_and_only_then_stops_requests_if_it_blocks_apply() {
    let mut member = Member::new(Role::Leader);
    let mut check = |seconds, blocks_apply| {
        member.monitor.database = DatabaseActivity {
            writing_for: Duration::from_secs(seconds),
            blocks_apply,
        };
        member.run(member.ticks + 10, 0..0, |_| {});
        let health = member.monitor.health();
        (health.is_database_stalled, health.is_refusing, member.transfers.len())
    };
    assert_eq!(check(4, true), (false, false, 0));
    assert_eq!(check(5, false), (true, false, 0));
    assert_eq!(check(6, true), (true, true, 1));
    assert_eq!(check(0, false), (false, false, 1));
}

#[test]
fn short_stall_has_no_effect() {
    let mut member = Member::new(Role::Leader);
    member.run(100, 10..18, |_| {});
    assert_eq!((member.transfers, member.verdicts), (vec![], vec![]));
}

#[test]
fn stalled_leader_hands_over_at_most_once_a_minute_and_is_reported_once() {
    let mut member = Member::new(Role::Leader);
    member.run(800, 10..700, |_| {});
    assert_eq!(member.transfers, [30, 630]);
    let expected = [verdict(20, true, false), verdict(730, false, false)];
    assert_eq!(member.verdicts, expected);
}

#[test]
fn leader_stays_if_its_followers_are_no_faster() {
    let mut member = Member::new(Role::Leader);
    member.run(100, 10..100, |status| {
        (status.commit, status.leader_commit) = (status.persisted, status.persisted);
    });
    assert!(member.transfers.is_empty());
    assert_eq!(member.verdicts, [verdict(20, true, false)]);
}

#[test]
fn leader_hands_over_at_once_before_its_backlog_is_full() {
    let mut member = Member::new(Role::Leader);
    member.run(20, 10..20, |status| {
        status.unsynced_bytes = status.unsynced_bytes_max / 2;
    });
    assert_eq!(member.transfers, [11]);
}

#[test]
fn follower_refuses_only_while_its_disk_keeps_it_behind() {
    let mut member = Member::new(Role::Follower);
    member.run(40, 10..18, |status| status.commit = status.persisted);
    let expected = [verdict(15, false, true), verdict(18, false, false)];
    assert_eq!(member.verdicts, expected);
}
