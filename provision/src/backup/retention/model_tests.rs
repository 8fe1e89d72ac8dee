//! A year of one host, with growing data, small disks, outages, jumps of its clock and moves. The checks use their own
//! arithmetic. `RETENTION_SEED` sets the first seed, and `RETENTION_SEEDS` their number.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use timespec::timeline::ClockId;

use super::input::{Disk, ListedArchive, ListedBackup, Listing, NextBackup, Policy, Protection, Quality, Space};
use super::outcome::{KeepReason, Plan, Scope, Subject, Verdict};
use super::plan;
use crate::backup::ownership::{HostIdentity, NewSegment, Owner, Place, WriterCheck, next_segment_within};
use crate::backup::stored::archive::{Segment, SegmentChain, segment_after};
use crate::backup::stored::snapshot::Mark;
use crate::backup::stored::{
    Author, BackupMeta, BackupName, BaseBackup, Incarnation, LogIndex, Machine, Move, UnixTime, example_meta,
};
use crate::config::{ByteSize, ClusterId, IncarnationId, Spec, StoragePrefix};
use crate::desired::space::{DiskUsage, FileSystem};
use crate::host::clock::doubt::ClockReading;

const MIB: u64 = 1 << 20;
const DAY: u64 = 86_400;
/// The time between two segments.
const STEP: u64 = DAY / 4;
const START: u64 = 1000 * DAY;
const STORE: StoragePrefix = StoragePrefix {
    cluster: ClusterId(0xc),
    incarnation: Some(START << 32),
};
const INCARNATION: Option<IncarnationId> = Some(IncarnationId(START << 32));
const LOG: u64 = 384 * MIB;
/// The quota with its reserve, and the largest log.
const SERVER_SHARE: u64 = (320 + 704) * MIB;

struct Host {
    random: fastrand::Rng,
    spec: Spec,
    time: u64,
    /// By how much the clock is wrong, and how often it has jumped.
    clock: (i64, u32),
    /// That of the member. The stored files are all from the first one.
    incarnation: u64,
    place: Place,
    machine: Machine,

    size: u64,
    is_data_disk: bool,
    other_files: u64,
    database: u64,
    index: u64,

    backups: BTreeMap<BackupName, (BackupMeta, Option<Mark>)>,
    segments: BTreeMap<Segment, u64>,
    /// `None` while the member has discarded entries that the archive lacks.
    head: Option<Segment>,
    /// The end of each segment that was written; `None` while the clock was wrong.
    archived_at: Vec<Option<UnixTime>>,
    /// How often something has happened, to show that the seeds reach it.
    counts: BTreeMap<&'static str, u64>,
}

impl Host {
    fn new(seed: u64) -> Host {
        let mut random = fastrand::Rng::with_seed(seed);
        let text =
            "storage.quota = '256MiB'\nbackup.archive.interval = '6h'\nbackup.retention = { daily = 7, weekly = 4 }";
        let is_data_disk = seed % 4 < 2;
        let for_jobs = if seed % 4 == 3 { 1 << 20 } else { random.u64(700..3000) };
        Host {
            spec: crate::config::parse(text, None).expect("valid"),
            time: START,
            clock: (0, 0),
            incarnation: START << 32,
            place: if seed % 4 == 3 { Place::Shared } else { Place::Disk },
            machine: Machine::default(),
            size: for_jobs * MIB + if is_data_disk { SERVER_SHARE } else { 0 },
            is_data_disk,
            other_files: 0,
            database: random.u64(1..20) * MIB,
            index: 1,
            backups: BTreeMap::new(),
            segments: BTreeMap::new(),
            head: None,
            archived_at: Vec::new(),
            counts: BTreeMap::new(),
            random,
        }
    }

    fn now(&self) -> u64 {
        self.time.saturating_add_signed(self.clock.0)
    }

    fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
    }

    fn stored(&self) -> u64 {
        self.backups.values().map(|(meta, _)| meta.size).sum::<u64>() + self.segments.values().sum::<u64>()
    }

    fn free(&self) -> u64 {
        let server = if self.is_data_disk { self.database + LOG } else { 0 };
        self.size.saturating_sub(self.other_files + server + self.stored())
    }

    fn identity(&self) -> HostIdentity {
        HostIdentity {
            incarnation: STORE.incarnation,
            author: Author {
                machine: Some(self.machine.clone()),
                ..Author::default()
            },
            ..HostIdentity::default()
        }
    }

    fn store(&self) -> Incarnation {
        let bases = self.backups.values().map(|(meta, _)| BaseBackup {
            meta: meta.clone(),
            remote: None,
        });
        let chains = SegmentChain::all(&Vec::from_iter(self.segments.keys().copied()));
        Incarnation::new(STORE, bases.collect(), chains, UnixTime(self.now()))
    }

    fn plan(&self, next_backup: Option<NextBackup>) -> Plan {
        let (identity, bytes) = (self.identity(), ByteSize::from_bytes);
        let metas = Vec::from_iter(self.backups.values().map(|(meta, _)| meta));
        let owners = identity.owners(&metas, self.place);
        let listed = |(meta, mark): &(BackupMeta, Option<Mark>)| match owners.whose(Some(meta)) {
            Owner::ThisHost => ListedBackup {
                quality: Quality::of(Some(meta)),
                mark: *mark,
                bytes: meta.size,
            },
            _ => ListedBackup {
                quality: Quality::Foreign,
                mark: *mark,
                bytes: 0,
            },
        };
        let listing = Listing {
            backups: self
                .backups
                .iter()
                .map(|(name, backup)| (*name, listed(backup)))
                .collect(),
            archives: vec![ListedArchive {
                store: self.store(),
                sizes: self.segments.clone(),
            }],
        };

        let usage = DiskUsage {
            file_system: FileSystem {
                size: bytes(self.size),
                used: bytes(self.size - self.free()),
                available: bytes(self.free()),
                has_free_inodes: true,
                reserved: Some(0),
            },
            database: self.is_data_disk.then_some(bytes(self.database)),
            log: self.is_data_disk.then_some(bytes(LOG)),
            backups: Some(bytes(listing.backups.values().map(|backup| backup.bytes).sum())),
            archive: Some(bytes(self.segments.values().sum())),
            set_aside: Vec::new(),
        };
        let disk = Disk {
            shares: usage.divide(&self.spec),
            size: bytes(self.size),
            free_inodes: None,
            temporary: 0,
            database: bytes(self.database),
            member_log: bytes(LOG),
            next_backup,
            may_displace: true,
        };
        let clock = ClockReading {
            now: self.now(),
            expected: self.time,
        };
        let policy = Policy {
            settings: &self.spec.backup,
            is_archived: true,
            clock,
            incarnation: Some(self.incarnation),
            protection: Protection::None,
            moves: identity.unconfirmed_moves(self.place, UnixTime(clock.earliest())),
        };
        plan(&listing, Space::Disk(disk), &policy)
    }

    /// The times of the last six days that can be restored.
    fn recent_times(&self) -> Vec<UnixTime> {
        let spans = self.store().spans();
        let ends = self.archived_at.iter().rev().take(24).flatten().copied();
        ends.filter(|end| spans.iter().any(|span| span.contains(end))).collect()
    }

    fn describe(&self, plan: &Plan) -> String {
        let lines = Vec::from_iter(
            plan.items
                .iter()
                .map(|item| format!("{} {:?}", item.subject, item.verdict)),
        );
        format!("at {}\n{}", UnixTime(self.now()), lines.join("\n"))
    }

    /// Like `prune_dir`.
    fn prune(&mut self, next_backup: Option<NextBackup>, scope: Scope) -> Plan {
        let plan = self.plan(next_backup);
        if plan.removals(scope).next().is_none() {
            return plan;
        }

        let (free, recent) = (self.free(), self.recent_times());
        let newest = self.backups.values().map(|(meta, _)| meta.revision).max();
        let is_continued = self.segments.keys().any(|segment| Some(segment.last.0) == newest);
        for item in plan.removals(scope) {
            match &item.subject {
                Subject::Backup { name, .. } => assert!(self.backups.remove(name).is_some()),
                Subject::Part(part) => part
                    .segments
                    .iter()
                    .for_each(|segment| assert!(self.segments.remove(segment).is_some())),
            }
        }
        assert_eq!(self.backups.values().map(|(meta, _)| meta.revision).max(), newest);

        let displaced = Vec::from_iter(plan.items.iter().filter(|item| item.verdict == Verdict::Displaced));
        if displaced.is_empty() {
            let store = self.store();
            let mut removed = plan.removals(scope).flat_map(|item| item.segments());
            assert!(
                removed.all(|segment| Some(segment.last.0) <= newest || !is_continued),
                "the newest writes have expired"
            );
            let lost = recent.iter().find(|time| store.restore_plan(**time).is_none());
            assert_eq!(lost, None, "a time within keep has expired: {}", self.describe(&plan));
        } else {
            assert!(
                free < self.size / 5 + SERVER_SHARE + 4 * self.database,
                "displaced with {free} bytes free"
            );
            self.count("displaced history");
        }
        if displaced.iter().any(|item| !item.is_of_archive()) {
            let has_history = plan
                .items
                .iter()
                .any(|item| item.verdict == Verdict::Stays(KeepReason::WithinKeep));
            assert!(!has_history, "a backup has gone before the older archive");
            self.count("displaced backup");
        }
        self.prune(next_backup, scope)
    }

    /// Like `backup create`.
    fn back_up(&mut self, mark: Option<Mark>) {
        let size = self.database;
        if self
            .prune(
                Some(NextBackup::Regular(ByteSize::from_bytes(size))),
                Scope::OnlyIfShort,
            )
            .missing
            > 0
        {
            return self.count("refused backup");
        }
        assert!(self.free() >= size + 16 * MIB, "the backup does not fit");
        self.store_backup(mark);
        self.prune(None, Scope::OnlyIfShort);
    }

    fn store_backup(&mut self, mark: Option<Mark>) {
        self.time += 2;
        let name = BackupName {
            unix_seconds: self.now(),
            revision: self.index,
        };
        let meta = BackupMeta {
            size: self.database,
            revision: self.index,
            log_index: Some(LogIndex(self.index)),
            completed: Some(self.now()),
            incarnation: INCARNATION,
            host: Some(self.identity().author),
            ..example_meta("c", &name.to_string())
        };
        self.backups.insert(name, (meta, mark));
        self.time += 2;
    }

    /// Like the archiver, for the writes since the last step.
    fn archive(&mut self, mut bytes: u64) {
        while bytes > 0 {
            let mut plan = self.plan(None);
            if plan.wants_backup {
                self.count("backup for space");
                self.back_up(Some(Mark::ArchiveBase));
            }
            if plan.wants_backup || plan.removals(Scope::Archive).next().is_some() {
                plan = self.prune(None, Scope::Archive);
            }
            self.check_order(&plan);
            if plan.missing > 0 {
                self.count("stopped archive");
                (self.head, self.index) = (None, self.index + 10);
                return;
            }

            let is_new_chain = self.head.is_none();
            let written = if is_new_chain {
                0
            } else {
                bytes.min(plan.slack.max(MIB))
            };
            self.store_segment(written);
            bytes -= written;
            assert!(
                self.free() >= 2 * self.database + 16 * MIB,
                "the archive has taken the room for a recovery"
            );
            if is_new_chain {
                self.back_up(Some(Mark::ArchiveBase));
            }
        }
    }

    fn store_segment(&mut self, bytes: u64) {
        let before = Segment {
            last: LogIndex(self.index),
            ..Segment::default()
        };
        self.index += if self.head.is_some() { 10 } else { 0 };
        self.time += 2;
        let segment = Segment {
            clock: Some(ClockId::for_leader(2, self.clock.1)),
            ..segment_after(self.head.unwrap_or(before), self.index, self.now() - 1, self.now())
        };
        self.archived_at.push((self.clock.0 == 0).then(|| segment.end()));
        self.head = Some(segment.with_checksum("c", b""));
        self.segments.extend(self.head.map(|head| (head, bytes)));
    }

    /// Checks what the archiver has left.
    fn check_order(&self, plan: &Plan) {
        use KeepReason::{Daily, Weekly, WithinKeep};

        // After a jump of the clock, a backup that looks older may be the one with the highest revision.
        let revisions = self.backups.keys().map(|name| name.revision);
        if !revisions.is_sorted() || self.backups.keys().any(|name| name.unix_seconds > self.now()) {
            return;
        }

        let is_older = |verdict| matches!(verdict, Verdict::Stays(Daily | Weekly | WithinKeep) | Verdict::Expired);
        let older: u64 = plan
            .items
            .iter()
            .filter(|item| is_older(item.verdict))
            .map(|item| item.bytes)
            .sum();
        let for_server = if self.is_data_disk {
            SERVER_SHARE - LOG - self.database
        } else {
            0
        };
        let has_whole_share = self.size - self.other_files >= SERVER_SHARE + 768 * MIB;
        if has_whole_share && (older > 0 || plan.missing == 0) && self.free() + older >= 80 * MIB {
            assert!(self.free() >= for_server, "the server lacks its share");
        }

        let for_recovery = self.database * 9 / 4 + 32 * MIB;
        if plan.missing > 0 && older > 0 && (has_whole_share || !self.is_data_disk) {
            assert!(
                self.free() + older < for_recovery.max(for_server) + 2 * MIB,
                "older backups stop the archive: {}",
                self.describe(plan)
            );
        }
    }

    /// Each time that `status` offers has its backup, all its segments, and the space for its replay.
    fn check_offer(&mut self) {
        let store = self.store();
        let Some(span) = store.spans().pop() else { return };
        let (first, last) = (span.start().0, span.end().0);
        for time in [first, self.random.u64(first..=last), last] {
            let replay = store.restore_plan(UnixTime(time)).expect("an offered time has a plan");
            let mut index = replay.base.meta.log_index.expect("an index");
            for segment in &replay.segments {
                assert!(
                    self.segments.contains_key(segment) && segment.first <= index.next(),
                    "entries are missing"
                );
                index = segment.last;
            }
            assert!(
                self.head.is_none() || self.free() >= 2 * replay.base.meta.size,
                "no room for the replay"
            );
        }
    }

    /// Even with ample space, nothing stays for longer than the settings and a move explain.
    fn check_bounds(&self) {
        let future = self
            .backups
            .keys()
            .filter(|name| name.unix_seconds > self.now())
            .count();
        assert!(self.backups.len() - future <= 11 + 45, "{} backups", self.backups.len());
        assert!(
            self.place == Place::Disk || self.segments.len() <= 70 * 4,
            "{} segments",
            self.segments.len()
        );
    }

    /// The disk finds itself on another machine. A second copy of it would have to notice this one.
    fn move_disk(&mut self) {
        let from = std::mem::replace(&mut self.machine.id, self.time.to_string());
        let (at, incarnation) = (UnixTime(self.now()), INCARNATION);
        self.machine.moves.push(Move { from, at, incarnation });
        self.machine.moves.drain(..self.machine.moves.len().saturating_sub(16));
        self.machine.archives_from = None;
        assert!(self.identity().may_be_clone(at));

        self.machine.archives_from = Some(at);
        assert!(!self.identity().may_be_clone(at), "its findings stay out of the bucket");
        assert!(self.copy_sees_writer(), "a clone takes the archive over");
        self.count("move");
    }

    /// Runs the check of a copy whose clock may be wrong, while this host goes on archiving.
    fn copy_sees_writer(&mut self) -> bool {
        let (is_idle, now) = (self.random.bool(), self.now());
        let (pause, entries) = if is_idle { (60, 0) } else { (10, 5) };
        let last_write = if is_idle { now - 600 } else { now };
        let mut head = Segment {
            until: Some(UnixTime(now)),
            ..segment_after(Segment::default(), 100, last_write, last_write)
        };
        let mut check = WriterCheck {
            applied: LogIndex(101),
            applied_by: UnixTime(now.saturating_add_signed(self.random.i64(-1000..1000))),
            is_alone: true,
        };

        for _ in 0..3 {
            if next_segment_within(head, Duration::from_secs(10)) < Duration::from_secs(pause) {
                return false;
            }
            let end = head.end().0 + pause;
            let written = if is_idle { last_write } else { end };
            head = Segment {
                until: Some(UnixTime(end)),
                ..segment_after(head, head.last.0 + entries, written, written)
            };
            if let Some(verdict) = check.judge(NewSegment {
                segment: head,
                is_in_log: is_idle,
                is_known: false,
            }) {
                return verdict;
            }
        }
        false
    }

    fn run_year(&mut self) {
        let (mut rate, days_between_moves) = (
            self.random.u64(1..30) * MIB,
            *self.random.choice(&[1, 10]).expect("two"),
        );
        for step in 0..4 * 365 {
            match self.random.u32(..400) {
                0 | 1 => self.time += self.random.u64(8..20) * DAY,
                2 if self.place == Place::Disk => {
                    self.clock = (self.random.i64(-90..90) * DAY.cast_signed() + 7, self.clock.1 + 1);
                }
                3..40 if self.clock.0 != 0 => self.clock = (0, self.clock.1 + 1),
                40..44 if self.place == Place::Disk => self.other_files = self.random.u64(..=self.free()),
                44..70 => self.other_files = 0,
                70..76 if self.place == Place::Disk => rate = MIB << self.random.u32(..8),
                _ => {}
            }
            self.time += STEP;
            self.database += (self.random.u64(..MIB / 4)).min(self.free());
            if self.place == Place::Shared && step % (4 * days_between_moves) == 0 {
                self.move_disk();
            }

            // A shared place has ample space, and its owners take long to determine. So it is planned only twice a week.
            if self.place == Place::Shared {
                self.store_segment(rate);
            } else {
                self.archive(rate);
            }
            self.check_offer();
            if step % 4 == 3 {
                if self.place == Place::Shared {
                    self.store_backup(None);
                } else {
                    self.back_up(None);
                }
            }
            if step % if self.place == Place::Shared { 16 } else { 4 } == 3 {
                self.prune(None, Scope::All);
                self.check_bounds();
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn order_of_the_space_holds_for_a_year() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let first = number("RETENTION_SEED", 0);
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in first..first + number("RETENTION_SEEDS", 4) {
        let mut host = Host::new(seed);
        let year = catch_unwind(AssertUnwindSafe(|| host.run_year()));
        assert!(year.is_ok(), "seed {seed} fails on day {}", (host.time - START) / DAY);
        for (event, count) in host.counts {
            *counts.entry(event).or_default() += count;
        }
    }
    for event in [
        "backup for space",
        "displaced backup",
        "displaced history",
        "move",
        "stopped archive",
    ] {
        assert!(counts.contains_key(event), "no seed has a {event}: {counts:?}");
    }
}

#[test]
fn nothing_from_before_a_restore_gives_way_for_an_hour() {
    let mut host = Host::new(2);
    for _ in 0..3 {
        host.time += DAY;
        host.archive(20 * MIB);
        host.back_up(None);
    }
    host.other_files = host.free() - 3 * host.database - 10 * MIB;

    let displaces = |host: &Host| {
        host.plan(None)
            .items
            .iter()
            .any(|item| item.verdict == Verdict::Displaced)
    };
    assert!(displaces(&host));
    host.incarnation = host.now() << 32;
    assert!(!displaces(&host));
    host.time += 3600;
    assert!(displaces(&host));
}

#[test]
fn backups_of_the_archiver_give_way_before_those_of_the_schedule() {
    let mut host = Host::new(2);
    for mark in [None, Some(Mark::ArchiveBase), Some(Mark::ArchiveBase)] {
        host.time += STEP;
        host.store_backup(mark);
    }
    host.other_files = host.free() - (host.database * 9 / 4 + 32 * MIB);

    host.prune(None, Scope::Archive);
    let marks = Vec::from_iter(host.backups.values().map(|(_, mark)| *mark));
    assert_eq!(marks, [None, Some(Mark::ArchiveBase)]);
}
