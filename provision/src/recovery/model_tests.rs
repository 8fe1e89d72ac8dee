//! An operator follows the command that the diagnosis names, while hosts are lost, lag, hide and return, backups and
//! segments become unreadable, and recoveries are interrupted.
//!
//! The real diagnosis, search, comparison and decision run against a model of the hosts and the bucket. The model knows
//! which writes were acknowledged. `TEST_SEED` selects the first of the seeds.

use std::collections::BTreeSet;

use fastrand::Rng;
use timespec::timeline::ClockId;

use super::decision::{Decision, Way, decide, required_reading};
use super::fork::{Continuation, Fork};
use super::plan::{Action, Plan};
use super::request::{Goal, Request};
use crate::backup::stored::archive::{Segment, SegmentChain, SegmentChecksum};
use crate::backup::stored::{BaseBackup, Incarnation, RestorePlan};
use crate::backup::{BackupName, LogIndex, UnixTime, example_meta};
use crate::command::guard::Consent;
use crate::command::shell_command;
use crate::config::{ClusterId, StoragePrefix, quorum};
use crate::diagnosis::{Condition, Member, MemberState, Observation, Peer, Situation};
use crate::survey::search::{FailedPart, ReadError, SourceReader, listed_source, search};
use crate::survey::{Ancestor, Comparison, Position, Reading, Source, SourceKind, Survey, UnreadKind};

const SEEDS: u64 = 2000;
const EVENTS: usize = 60;
/// How far a recovery raises the revision.
const BUMP: u64 = 1_000_000;

/// A write, which is named by its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    time: u64,
    term: u64,
}

/// One incarnation. Its ID is its position in [`World::clusters`].
#[derive(Clone, Default)]
struct Cluster {
    /// The writes with which it began.
    inherited: Vec<Entry>,
    acknowledged: Vec<Entry>,
    term: u64,
    voters: BTreeSet<usize>,
    /// Each with whether it can be read.
    backups: Vec<(BaseBackup, bool)>,
    segments: Vec<(Segment, bool)>,
    last_segment: Segment,
}

#[derive(Clone)]
struct Data {
    cluster: usize,
    log: Vec<Entry>,
    commit: usize,
    is_damaged: bool,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Access {
    #[default]
    Open,
    /// sshd drops the operator's connections.
    Throttled,
    /// A firewall drops the packets of ssh.
    Filtered,
    Off,
}

#[derive(Clone, Default)]
struct Host {
    data: Option<Data>,
    is_enabled: bool,
    access: Access,
    ancestor: Option<Ancestor>,
}

/// The faults of release 0.2.0, which show that the model finds a loss.
#[derive(Clone, Copy, PartialEq)]
enum Planted {
    RestoreIgnoresArchive,
    SurvivorIsNotCompared,
}

struct World {
    seed: u64,
    rng: Rng,
    clock: u64,
    hosts: Vec<Host>,
    clusters: Vec<Cluster>,
    planted: Option<Planted>,
    /// The kinds of sources from which clusters were rebuilt, and the states that were diagnosed.
    seen: BTreeSet<String>,
}

fn prefix(cluster: usize) -> StoragePrefix {
    StoragePrefix {
        cluster: ClusterId(cluster as u64),
        incarnation: Some((cluster as u64) << 32),
    }
}

impl Data {
    fn position(&self) -> Position {
        let base = self.cluster as u64 * BUMP;
        Position {
            term: self.log.last().map_or(1, |entry| entry.term),
            index: self.log.len() as u64,
            revision: base + self.log.len() as u64,
            committed_index: self.commit as u64,
            committed_revision: base + self.commit as u64,
        }
    }
}

impl Host {
    fn intact(&self) -> Option<&Data> {
        self.data.as_ref().filter(|data| !data.is_damaged)
    }

    fn runs_in(&self, cluster: usize) -> bool {
        self.is_enabled && self.access != Access::Off && self.intact().is_some_and(|data| data.cluster == cluster)
    }
}

/// Builds sources as the server's tools would, and remembers their content.
struct Reader<'a> {
    id: usize,
    cluster: &'a Cluster,
    member: Option<&'a Data>,
    built: &'a mut Vec<(Source, Data)>,
}

impl Reader<'_> {
    fn replay(
        &mut self,
        source: Source,
        start: u64,
        segments: &[Segment],
        own_log: &[Entry],
    ) -> Result<Source, ReadError> {
        let mut end = start;
        for segment in segments {
            if !self.cluster.segments.contains(&(*segment, true)) {
                return Err(ReadError {
                    part: FailedPart::Segment(Box::new(*segment)),
                    why: String::new(),
                });
            }
            assert!(segment.first.0 <= end + 1, "the search has offered segments with a gap");
            end = end.max(segment.last.0);
        }

        let committed = &self.cluster.acknowledged[..end as usize];
        let log = if own_log.starts_with(committed) {
            own_log
        } else {
            committed
        };
        let data = Data {
            cluster: self.id,
            log: log.to_vec(),
            commit: committed.len(),
            is_damaged: false,
        };
        let source = Source {
            position: data.position(),
            is_verified: true,
            ..source
        };
        self.built.push((source.clone(), data));
        Ok(source)
    }
}

impl SourceReader for Reader<'_> {
    fn read_member(&mut self, member: &Source, segments: &[Segment]) -> Result<Source, ReadError> {
        let data = self.member.expect("a member");
        let source = Source {
            kind: SourceKind::MemberAndArchive,
            ..member.clone()
        };
        self.replay(source, data.commit as u64, segments, &data.log)
    }

    fn read_backup(&mut self, plan: &RestorePlan<'_>) -> Result<Source, ReadError> {
        let meta = &plan.base.meta;
        if !self
            .cluster
            .backups
            .iter()
            .any(|(base, is_readable)| base.meta == *meta && *is_readable)
        {
            return Err(ReadError {
                part: FailedPart::Backup,
                why: String::new(),
            });
        }
        self.replay(
            listed_source(plan),
            meta.log_index.expect("an index").0,
            &plan.segments,
            &[],
        )
    }
}

// What happens to the cluster.
impl World {
    fn new(seed: u64, planted: Option<Planted>) -> World {
        let mut rng = Rng::with_seed(seed);
        let size = [1, 3, 3, 5][rng.usize(..4)];
        let first = Cluster {
            term: 1,
            ..Cluster::default()
        };
        let mut world = World {
            seed,
            rng,
            clock: 1000,
            hosts: vec![Host::default(); size],
            clusters: vec![first],
            planted,
            seen: BTreeSet::new(),
        };
        (0..size).for_each(|host| world.join(host, 0));
        world.back_up(0);
        world
    }

    fn tick(&mut self) -> u64 {
        self.clock += 10;
        self.clock
    }

    /// The hosts that serve `cluster`; none without a quorum.
    fn serving(&self, cluster: usize) -> Vec<usize> {
        let voters = &self.clusters[cluster].voters;
        let running: Vec<usize> = voters
            .iter()
            .copied()
            .filter(|host| self.hosts[*host].runs_in(cluster))
            .collect();
        if running.len() >= quorum(voters.len()) {
            running
        } else {
            Vec::new()
        }
    }

    fn serving_clusters(&self) -> Vec<usize> {
        (0..self.clusters.len())
            .filter(|cluster| !self.serving(*cluster).is_empty())
            .collect()
    }

    /// Gives `host` all that `cluster` has acknowledged, and starts it.
    fn join(&mut self, host: usize, cluster: usize) {
        let log = self.clusters[cluster].acknowledged.clone();
        self.hosts[host].data = Some(Data {
            cluster,
            commit: log.len(),
            log,
            is_damaged: false,
        });
        self.hosts[host].is_enabled = true;
        self.clusters[cluster].voters.insert(host);
    }

    /// Only a quorum gets the write, and only the leader knows that it is committed.
    fn write(&mut self, cluster: usize) {
        let entry = Entry {
            time: self.tick(),
            term: self.clusters[cluster].term,
        };
        self.clusters[cluster].acknowledged.push(entry);
        let mut hosts = self.serving(cluster);
        self.rng.shuffle(&mut hosts);
        hosts.truncate(quorum(self.clusters[cluster].voters.len()));
        for (rank, host) in hosts.into_iter().enumerate() {
            self.join(host, cluster);
            self.hosts[host].data.as_mut().expect("data").commit -= usize::from(rank > 0);
        }
    }

    /// A leader logs writes that nobody else gets, and stops.
    fn depose_leader(&mut self, cluster: usize) {
        let leader = self.serving(cluster)[0];
        self.join(leader, cluster);
        for _ in 0..5 {
            let entry = Entry {
                time: self.tick(),
                term: self.clusters[cluster].term,
            };
            self.hosts[leader].data.as_mut().expect("data").log.push(entry);
        }
        self.hosts[leader].is_enabled = false;
        self.clusters[cluster].term += 1;
    }

    fn back_up(&mut self, id: usize) {
        let (time, index) = (self.tick(), self.clusters[id].acknowledged.len() as u64);
        let name = BackupName {
            unix_seconds: time,
            revision: id as u64 * BUMP + index,
        };
        let mut meta = example_meta("c", &name.to_string());
        (meta.revision, meta.log_index, meta.completed) = (name.revision, Some(LogIndex(index)), Some(time));
        self.clusters[id]
            .backups
            .push((BaseBackup { meta, remote: None }, true));
    }

    fn archive(&mut self, id: usize) {
        let cluster = &mut self.clusters[id];
        let previous = cluster.last_segment;
        let entries = &cluster.acknowledged[previous.last.0 as usize..];
        let Some((first, last)) = entries.first().zip(entries.last()) else {
            return;
        };
        let segment = Segment {
            first: previous.last.next(),
            last: LogIndex(cluster.acknowledged.len() as u64),
            clock: Some(ClockId::for_leader(2, 0)),
            from: UnixTime(first.time),
            to: UnixTime(last.time),
            // A real archive begins before its first backup.
            previous: previous.checksum.or(SegmentChecksum::decode(1)),
            ..Segment::default()
        };
        cluster.last_segment = segment.with_checksum("c", b"");
        cluster.segments.push((cluster.last_segment, true));
    }

    fn harm_bucket(&mut self) {
        let World { rng, clusters, .. } = self;
        let Cluster { backups, segments, .. } = clusters.last_mut().expect("a cluster");
        match (rng.u8(..3), rng.choice(0..segments.len())) {
            (0, Some(position)) => segments[position].1 = false,
            (1, Some(position)) => drop(segments.remove(position)),
            // The very first backup stays, so that there is always a way back.
            _ => {
                if let Some((base, is_readable)) = rng.choice(backups.iter_mut()) {
                    *is_readable = base.meta.revision == 0;
                }
            }
        }
    }

    fn random_event(&mut self) {
        let host = self.rng.usize(..self.hosts.len());
        let serving = self.serving_clusters();
        match (self.rng.u8(..40), self.rng.choice(serving)) {
            (0..12, Some(cluster)) => self.write(cluster),
            (12..18, Some(cluster)) => self.archive(cluster),
            (18, Some(cluster)) => self.back_up(cluster),
            (19, Some(cluster)) => self.depose_leader(cluster),
            (20..23, _) => self.harm_bucket(),
            (23..26, _) => self.hosts[host] = Host::default(),
            (26..29, _) => self.hosts[host].access = Access::Off,
            (29, _) => self.hosts[host].access = Access::Throttled,
            (30, _) => self.hosts[host].access = Access::Filtered,
            (31..33, _) => self.hosts.iter_mut().for_each(|host| host.access = Access::Open),
            (33, _) => self.hosts[host].is_enabled = false,
            (34, _) => self.hosts[host].data.iter_mut().for_each(|data| data.is_damaged = true),
            // The operator runs the command, whatever the diagnosis says. It may be interrupted.
            (35.., _) | (0..6, None) => {
                let steps = self.rng.usize(..12);
                self.recover(steps);
            }
            _ => {}
        }
    }
}

// What the hosts report.
impl World {
    fn observe(&self, index: usize) -> Observation {
        let host = &self.hosts[index];
        let Some(data) = &host.data else {
            return Observation::default();
        };

        let is_serving = self.serving(data.cluster).contains(&index);
        let is_running = host.runs_in(data.cluster);
        let condition = if data.is_damaged {
            Condition::Damaged(String::new())
        } else if is_serving {
            Condition::Serving
        } else if is_running {
            Condition::NoLeader
        } else {
            Condition::Stopped
        };

        Observation {
            condition,
            cluster: Some(prefix(data.cluster).cluster),
            member: is_serving.then(|| MemberState {
                revision: Some(data.position().revision),
                ..MemberState::default()
            }),
            voters: if is_running {
                self.voter_names(data.cluster)
            } else {
                Vec::new()
            },
            ..Observation::default()
        }
    }

    fn voter_names(&self, cluster: usize) -> Vec<String> {
        self.clusters[cluster].voters.iter().map(usize::to_string).collect()
    }

    fn situation(&self) -> Situation {
        let peer = |index: usize| {
            let Observation {
                condition,
                cluster,
                member,
                ..
            } = self.observe(index);
            let responds = matches!(condition, Condition::Serving | Condition::NoLeader);
            responds.then(|| Peer {
                name: index.to_string(),
                url: String::new(),
                probe: None,
                condition,
                cluster,
                revision: member.and_then(|member| member.revision),
            })
        };
        let peers: Vec<Peer> = (0..self.hosts.len()).filter_map(peer).collect();

        let member = |(index, host): (usize, &Host)| {
            let (name, login) = (index.to_string(), Some(shell_command!["ssh", index]));
            match host.access {
                Access::Open => Member::observed(
                    &name,
                    Observation {
                        peers: peers.clone(),
                        ..self.observe(index)
                    },
                ),
                Access::Throttled => Member::unobserved(&name, Condition::Unknown(String::new()), login),
                Access::Filtered | Access::Off => Member::unobserved(&name, Condition::Unreachable, login),
            }
        };

        let mut situation = Situation::new(
            Some("c.toml".to_owned()),
            self.hosts.iter().enumerate().map(member).collect(),
        );
        situation.deployed.has_existed = true;
        situation
    }

    fn survey(&self, host: &Host, reading: Reading, built: &mut Vec<(Source, Data)>) -> Survey {
        let mut survey = Survey::default();
        if let Some(data) = host.intact() {
            let source = Source::member(prefix(data.cluster), data.position());
            built.push((source.clone(), data.clone()));
            survey.sources.push(source);
            survey.voters = self.voter_names(data.cluster);
        } else if host.data.is_some() {
            survey = Survey::unread_member(UnreadKind::DamagedMember, String::new());
        }
        survey.ancestor = host.ancestor;

        let has_survivor = self.open_hosts().any(|(_, host)| host.intact().is_some());
        if reading == Reading::Listings || (has_survivor && self.planted == Some(Planted::SurvivorIsNotCompared)) {
            return survey;
        }

        let ignores_archive = !has_survivor && self.planted == Some(Planted::RestoreIgnoresArchive);
        let own = survey.sources.first().cloned();
        for (id, cluster) in self.clusters.iter().enumerate().rev() {
            let bases = cluster.backups.iter().map(|(base, _)| base.clone()).collect();
            let segments: Vec<Segment> = cluster.segments.iter().map(|(segment, _)| *segment).collect();
            let chains = SegmentChain::all(if ignores_archive { &[] } else { &segments });
            let mut reader = Reader {
                id,
                cluster,
                member: host.intact(),
                built,
            };
            let member = own.as_ref().filter(|own| own.origin == prefix(id));
            search(
                Incarnation::new(prefix(id), bases, chains, UnixTime(self.clock)),
                member,
                &mut reader,
                &mut survey,
            );
            if survey.sources.iter().any(|source| source.origin == prefix(id)) {
                break;
            }
        }
        survey
    }

    fn open_hosts(&self) -> impl Iterator<Item = (usize, &Host)> {
        self.hosts
            .iter()
            .enumerate()
            .filter(|(_, host)| host.access == Access::Open)
    }
}

// The recovery, and what must hold for it.
impl World {
    /// Runs `provision recover` with every consent. `None` if it refuses, or is interrupted after `steps` changes.
    fn recover(&mut self, steps: usize) -> Option<()> {
        // Serving members have caught up by the time that somebody looks.
        for cluster in self.serving_clusters() {
            self.serving(cluster)
                .into_iter()
                .for_each(|host| self.join(host, cluster));
        }

        let situation = self.situation();
        let reading = required_reading(&situation, Goal::Recover).ok()?;
        let mut built = Vec::new();
        let surveys = self
            .open_hosts()
            .map(|(index, host)| (index.to_string(), self.survey(host, reading, &mut built)))
            .collect();
        let decision = decide(&situation, Comparison { surveys, wanted: None }, false).ok()?;
        self.check_other_history(&situation, &decision);

        let Source {
            origin, position, kind, ..
        } = decision.newest.source;
        let mut cluster = origin.cluster.0 as usize;
        let log = if decision.way == Way::Rebuild {
            self.seen.insert(format!("{kind:?}"));
            &built
                .iter()
                .find(|(source, _)| *source == decision.newest.source)
                .expect("it was read")
                .1
                .log
        } else {
            &self.clusters[cluster].acknowledged
        };
        let kept = [&self.clusters[cluster].inherited[..], log].concat();
        self.check(&decision, reading, &kept);

        let mut steps = 0..steps;
        let open: Vec<usize> = self.open_hosts().map(|(index, _)| index).collect();
        let is_given_up = |host: &usize| decision.given_up.contains(&host.to_string());
        for host in open.iter().filter(|host| is_given_up(host)) {
            steps.next()?;
            self.hosts[*host].is_enabled = false;
        }
        if decision.way == Way::Rebuild {
            steps.next()?;
            cluster = self.clusters.len();
            self.clusters.push(Cluster {
                inherited: kept,
                term: 1,
                ..Cluster::default()
            });
            let host: usize = decision.newest.host.parse().expect("a host");
            self.hosts[host].ancestor = Some(Ancestor {
                origin,
                revision: position.committed_revision,
                successor: prefix(cluster).cluster,
                first_revision: Some(cluster as u64 * BUMP),
            });
            self.join(host, cluster);
        }

        let (joining, starting): (Vec<usize>, Vec<usize>) = open
            .iter()
            .partition(|host| is_given_up(host) || self.hosts[**host].data.is_none());
        steps.next()?;
        starting.into_iter().for_each(|host| self.hosts[host].is_enabled = true);
        assert!(
            !self.serving(cluster).is_empty(),
            "seed {}: the chosen cluster has no quorum",
            self.seed
        );
        for host in joining {
            steps.next()?;
            self.join(host, cluster);
        }
        self.back_up(cluster);
        Some(())
    }

    /// If there are two histories, nothing happens without a choice, and the operator can also give up the newer one.
    fn check_other_history(&mut self, situation: &Situation, newest: &Decision) {
        let (seed, newer) = (self.seed, newest.newest.source.origin.cluster);
        let choose = |consents| {
            let request = Request {
                goal: Goal::Recover,
                is_plan: false,
                from_cluster: None,
                confirmation: None,
                consents,
            };
            Fork::find(situation, newest, &request).map(|fork| fork.choice(&request, situation, "c"))
        };
        Plan::new(situation, newest).expect("a plan");
        let Some(undecided) = choose(Vec::new()) else {
            return;
        };
        assert!(undecided.is_err(), "seed {seed}: a history was chosen for the operator");

        let choice = choose(vec![Consent::Discard(newer.to_string())])
            .expect("a fork")
            .expect("a choice");
        let Ok(Continuation::Members(mut former)) = choice.continuation(situation, newest.clone(), Goal::Recover)
        else {
            return;
        };
        assert_ne!(former.newest.source.origin.cluster, newer, "seed {seed}");
        former.choice = Some(choice);
        let mut plan = Plan::new(situation, &former).expect("a plan");

        let has_newer =
            |(_, host): &(usize, &Host)| host.intact().is_some_and(|data| prefix(data.cluster).cluster == newer);
        for (host, _) in self.open_hosts().filter(has_newer) {
            let is_stopped = plan
                .step_mut(&Action::Stop)
                .is_some_and(|step| step.hosts.contains(&host.to_string()));
            assert!(is_stopped, "seed {seed}: both histories continue");
            assert!(
                plan.step_mut(&Action::SaveMember).is_some(),
                "seed {seed}: the keys are not saved"
            );
        }
        self.seen.insert("FormerKept".to_owned());
    }

    /// `kept` has the writes with which the cluster continues.
    fn check(&self, decision: &Decision, reading: Reading, kept: &[Entry]) {
        let seed = self.seed;
        if decision.way != Way::Keep {
            let mut serving = self
                .serving_clusters()
                .into_iter()
                .flat_map(|cluster| self.serving(cluster));
            let is_stopped_first = |host: usize| decision.given_up.contains(&host.to_string());
            assert!(
                serving.all(is_stopped_first),
                "seed {seed}: a serving cluster was recovered"
            );
            let is_any_hidden = self.hosts.iter().any(|host| host.access == Access::Throttled);
            assert!(
                reading == Reading::Listings || !is_any_hidden,
                "seed {seed}: a hidden host was given up"
            );
        }

        // All that can be read of the newest incarnation is kept.
        let readable = (0..self.clusters.len())
            .rev()
            .find_map(|cluster| Some((cluster, self.readable_count(cluster)?)));
        if let (Some((cluster, count)), Reading::Everything) = (readable, reading) {
            let Cluster {
                inherited,
                acknowledged,
                ..
            } = &self.clusters[cluster];
            assert!(
                kept.starts_with(&[inherited, &acknowledged[..count]].concat()),
                "seed {seed}: a readable write was lost"
            );
        }

        // The writes of a former cluster cannot be merged, but they are given up only with consent.
        for data in self.open_hosts().filter_map(|(_, host)| host.intact()) {
            let consent = Consent::Discard(prefix(data.cluster).cluster.to_string());
            let is_announced = decision.losses.iter().any(|loss| loss.consent == consent);
            let is_kept = self.acknowledged_in(data).iter().all(|entry| kept.contains(entry));
            assert!(is_kept || is_announced, "seed {seed}: a write was lost without consent");
        }
    }

    fn acknowledged_in<'a>(&self, data: &'a Data) -> &'a [Entry] {
        let pairs = data.log.iter().zip(&self.clusters[data.cluster].acknowledged);
        &data.log[..pairs.take_while(|(own, acknowledged)| own == acknowledged).count()]
    }

    /// How many of the cluster's writes can be had, by trying every member and every backup with every segment.
    fn readable_count(&self, id: usize) -> Option<usize> {
        let cluster = &self.clusters[id];
        let with_archive = |start: u64| {
            let readable = cluster.segments.iter().filter(|(_, is_readable)| *is_readable);
            readable.fold(start, |end, (segment, _)| {
                if segment.first.0 <= end + 1 {
                    end.max(segment.last.0)
                } else {
                    end
                }
            }) as usize
        };

        let members = self
            .open_hosts()
            .filter_map(|(_, host)| host.intact())
            .filter(|data| data.cluster == id);
        let of_members = members.map(|data| with_archive(data.commit as u64).max(self.acknowledged_in(data).len()));
        let backups = cluster.backups.iter().filter(|(_, is_readable)| *is_readable);
        of_members
            .chain(
                backups
                    .filter_map(|(base, _)| base.meta.log_index)
                    .map(|index| with_archive(index.0)),
            )
            .max()
    }

    /// Runs the commands that the diagnosis names. The hosts return at the latest after the first one.
    fn follow_diagnosis(&mut self) {
        for _ in 0..3 {
            let diagnosis = self.situation().diagnose();
            if let Some(finding) = diagnosis.findings.first() {
                self.seen.insert(format!("{:?}", finding.state));
                if finding.remedy.command().to_string() == "provision recover --cluster c.toml" {
                    self.recover(usize::MAX);
                }
            }
            self.hosts.iter_mut().for_each(|host| host.access = Access::Open);
        }

        let sizes: Vec<usize> = self
            .serving_clusters()
            .iter()
            .map(|cluster| self.serving(*cluster).len())
            .collect();
        let findings = self.situation().diagnose().findings;
        assert_eq!(
            (sizes, findings),
            (vec![self.hosts.len()], Vec::new()),
            "seed {}",
            self.seed
        );
    }
}

fn run_seeds(planted: Option<Planted>) -> BTreeSet<String> {
    let first = std::env::var("TEST_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    let mut seen = BTreeSet::new();
    for seed in first..first + SEEDS {
        let mut world = World::new(seed, planted);
        (0..EVENTS).for_each(|_| world.random_event());
        world.follow_diagnosis();
        seen.append(&mut world.seen);
    }
    seen
}

#[test]
#[ignore = "slow"]
fn named_command_gives_one_healthy_cluster_with_every_readable_write() {
    let seen = run_seeds(None);
    for case in [
        "Member",
        "MemberAndArchive",
        "Backup",
        "BackupAndArchive",
        "TwoClusters",
        "FormerKept",
        "Unknown",
        "DataLost",
        "QuorumLost",
        "Stopped",
    ] {
        assert!(seen.contains(case), "no seed had the case {case}");
    }
}

#[test]
#[should_panic(expected = "a readable write was lost")]
fn model_finds_a_restore_that_ignores_the_archive() {
    run_seeds(Some(Planted::RestoreIgnoresArchive));
}

#[test]
#[should_panic(expected = "a readable write was lost")]
fn model_finds_a_survivor_that_is_not_compared_with_the_archive() {
    run_seeds(Some(Planted::SurvivorIsNotCompared));
}
