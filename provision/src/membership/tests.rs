//! Creating and joining clusters, with hosts and clusters in memory: every case, and an interruption at every step.

use std::collections::BTreeSet;

use super::{
    DataDirContent, JoinEnvironment, JoinMode, JoinState, JoinStep, check_departure, join_cluster, plan_steps,
};
use crate::client::{BootstrapReady, MemberAddress, PeerMember, ProbeResult};
use crate::command::CommandError;
use crate::config::{self, Cluster, ClusterId, ClusterRecord, MemberId, StartMode, initial_cluster_id};
use crate::config::{RecordedMember, Stage};
use crate::desired::{DesiredState, desired};
use crate::exit_code::Exit;
use crate::host::facts::{Facts, recorded_state};
use crate::host::fake::FakeHost;
use crate::host::{Entry, Target};
use crate::paths::{self, SERVER_UNIT};
use crate::setup::execute::{execute, record_cluster};
use crate::setup::founding::{BootstrapDecision, BootstrapRefusal, BootstrapSpec, decide_bootstrap, unknown_members};
use crate::setup::plan::{Goal, PlanOptions, plan};

fn config(own: &str) -> String {
    format!(
        "[node]\nname = \"{own}\"\n[listen]\nclient = [\"http://0.0.0.0:2379\"]\npeer = [\"http://0.0.0.0:2380\"]\n[cluster]\nmode = \"static\"\nmembers = [\n{}]\n",
        ["a", "b", "c"]
            .map(|name| format!("{{ name = \"{name}\", peer = \"{}\" }},\n", peer(name)))
            .concat()
    )
}

fn peer(name: &str) -> String {
    format!("http://{name}.example:2380")
}

fn member(id: u64, name: &str, has_started: bool) -> PeerMember {
    let client = format!("http://{name}.example:2379");
    PeerMember {
        id: MemberId(id),
        name: name.to_owned(),
        peer_urls: vec![peer(name)],
        client_urls: if has_started { vec![client] } else { Vec::new() },
        is_learner: false,
    }
}

/// A member that was added as a learner and has not started, so it has no name yet.
fn added_learner(id: u64, name: &str) -> PeerMember {
    PeerMember {
        id: MemberId(id),
        peer_urls: vec![peer(name)],
        is_learner: true,
        ..PeerMember::default()
    }
}

/// The decision of host a for these responses of b and c.
fn decide(b: ProbeResult, c: ProbeResult) -> Result<BootstrapDecision, BootstrapRefusal> {
    let spec = config::parse(&config("a"), None).expect("valid configuration");
    let Cluster::Static { members, expect, .. } = &spec.cluster else {
        panic!("static")
    };
    let bootstrap = BootstrapSpec {
        own: &members[0],
        members,
        names_known: true,
        expect: *expect,
        cluster_id: own_cluster(),
    };
    decide_bootstrap(&bootstrap, &[(&members[1], b), (&members[2], c)])
}

fn own_cluster() -> ClusterId {
    let spec = config::parse(&config("a"), None).expect("valid configuration");
    initial_cluster_id(spec.cluster.listed(), &spec.token)
}

fn no_response() -> ProbeResult {
    ProbeResult::Unreachable("connection refused".to_owned())
}

fn ready(name: &str) -> ProbeResult {
    ProbeResult::Ready(BootstrapReady {
        name: name.to_owned(),
        founds: own_cluster(),
    })
}

fn running_member(members: Vec<PeerMember>) -> ProbeResult {
    ProbeResult::Member {
        cluster_id: own_cluster(),
        members,
    }
}

#[test]
fn bootstrap_waits_for_a_quorum_of_empty_hosts() {
    let only_b_started = ["a", "b", "c"].map(|name| member(1, name, name == "b"));
    for (b, c, hosts) in [
        (ready("b"), no_response(), 2),
        (no_response(), ready("c"), 2),
        (ready("b"), ready("c"), 3),
        // Another initial member has already started. The cases cover that member before and after it has read its own
        // log.
        (running_member(vec![]), no_response(), 2),
        (running_member(only_b_started.to_vec()), no_response(), 2),
    ] {
        let expected = Ok(BootstrapDecision::Create { ready: hosts });
        assert_eq!(decide(b.clone(), c), expected, "{b:?}");
    }
    let Ok(BootstrapDecision::Wait { ready, missing }) = decide(no_response(), no_response()) else {
        panic!("one of three is no quorum")
    };
    assert_eq!((ready, missing.len()), (1, 2));
}

#[test]
fn configured_members_missing_from_member_list_are_reported_as_unknown() {
    let spec = config::parse(&config("a"), None).expect("valid configuration");
    let entry = |name: &str, peer: String| PeerMember {
        id: MemberId(1),
        name: name.to_owned(),
        peer_urls: vec![peer],
        ..PeerMember::default()
    };
    let alone = [entry("a", "http://a:2380".to_owned())];
    assert_eq!(unknown_members(spec.cluster.listed(), &alone), ["b", "c"]);
    // One member was added after the cluster was created, and another member has not published its name yet.
    let all = [
        entry("a", peer("a")),
        entry("", peer("b")),
        entry("c", "http://192.0.2.3:2380".to_owned()),
        entry("d", peer("d")),
    ];
    let unknown = unknown_members(spec.cluster.listed(), &all);
    assert_eq!(unknown, Vec::<String>::new());
}

#[test]
fn healthy_member_leaves_only_if_quorum_remains() {
    #[track_caller]
    fn check(voters: u64, healthy: &[u64], exit: Exit) {
        let members: Vec<PeerMember> = (1..=voters).map(|id| member(id, "n", true)).collect();
        let healthy = healthy.iter().copied().map(MemberId).collect();
        let result = check_departure(&members, &healthy, &members[0]);
        let code = result
            .as_ref()
            .map_or_else(|error| error.kind().exit(), |()| Exit::Done);
        assert_eq!(code, exit, "{result:?}");
    }
    check(3, &[1, 2, 3], Exit::Done);
    check(2, &[1, 2], Exit::Done);
    check(5, &[1, 2, 3, 4], Exit::Done);
    // Two of three are a quorum, but without this member only one of the two remaining would be healthy.
    check(3, &[1, 2], Exit::Unhealthy);
    check(4, &[1, 2], Exit::Unhealthy);
    check(1, &[1], Exit::RefusedForSafety);
    let members = [
        member(1, "a", true),
        PeerMember {
            is_learner: true,
            ..member(2, "b", true)
        },
    ];
    check_departure(&members, &BTreeSet::new(), &members[1]).expect("it has no vote");
}

#[test]
fn running_cluster_is_never_bootstrapped_again() {
    let served = running_member(vec![member(7, "a", true), member(8, "b", true)]);
    for (b, c) in [(served.clone(), ready("c")), (ready("b"), served)] {
        let refusal = decide(b, c).expect_err("it has served");
        assert!(
            matches!(
                refusal,
                BootstrapRefusal::LostData {
                    member: MemberId(7),
                    ..
                }
            ),
            "{refusal}"
        );
        let refusal = CommandError::from(refusal);
        assert!(refusal.to_string().contains("provision replace a"), "{refusal}");
        assert_eq!(refusal.exit().code(), 8);
    }
    let assert_refusal = |b: ProbeResult, is_expected: fn(&BootstrapRefusal) -> bool| {
        let refusal = decide(b, ready("c")).expect_err("a cluster exists");
        assert!(is_expected(&refusal), "{refusal}");
    };
    let b = member(8, "b", true);
    assert_refusal(running_member(vec![b.clone()]), |refusal| {
        matches!(refusal, BootstrapRefusal::NotAMember { .. })
    });
    assert_refusal(running_member(vec![added_learner(9, "a"), b]), |refusal| {
        matches!(refusal, BootstrapRefusal::AlreadyAdded { .. })
    });

    // Another cluster may also list a member of this name.
    let other_cluster = |members| ProbeResult::Member {
        cluster_id: ClusterId(5),
        members,
    };
    let members = vec![member(1, "a", false), member(2, "b", true)];
    assert_refusal(other_cluster(members), |refusal| {
        matches!(
            refusal,
            BootstrapRefusal::AlreadyAdded {
                cluster: ClusterId(5),
                ..
            }
        )
    });
    assert_refusal(other_cluster(vec![]), |refusal| {
        matches!(
            refusal,
            BootstrapRefusal::NotAMember {
                cluster: ClusterId(5),
                ..
            }
        )
    });
}

#[test]
fn mismatched_configurations_refuse_to_bootstrap() {
    for (name, founds) in [("b", ClusterId(0x2a)), ("c", own_cluster())] {
        let name = name.to_owned();
        let reported = BootstrapReady { name, founds };
        let refusal = decide(ProbeResult::Ready(reported), ready("c")).expect_err("they differ");
        assert!(matches!(refusal, BootstrapRefusal::ConfigMismatch { .. }), "{refusal}");
        assert_eq!(CommandError::from(refusal).kind().exit(), Exit::BadConfiguration);
    }
}

/// A host and its cluster, both in memory.
#[derive(Clone, Debug)]
struct FakeEnvironment {
    host: FakeHost,
    name: &'static str,
    data: DataDirContent,
    archived: usize,
    members: Vec<PeerMember>,
    healthy: BTreeSet<MemberId>,
    next_id: u64,
    /// The run is interrupted after this many changes to the cluster or the data.
    changes_left: Option<usize>,
    /// The steps taken so far.
    taken: Vec<String>,
}

impl FakeEnvironment {
    /// A host `c` whose cluster has these members, all but `c` healthy.
    fn new(members: Vec<PeerMember>) -> FakeEnvironment {
        FakeEnvironment {
            host: FakeHost::fresh(Target::Live),
            name: "c",
            data: DataDirContent::Empty,
            archived: 0,
            healthy: members
                .iter()
                .filter(|member| member.name != "c")
                .map(|member| member.id)
                .collect(),
            members,
            next_id: 100,
            changes_left: None,
            taken: Vec::new(),
        }
    }

    fn count_change(&mut self) -> Result<(), CommandError> {
        match &mut self.changes_left {
            Some(0) => Err(CommandError::failed("cut off")),
            Some(changes_left) => {
                *changes_left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn record(&self) -> Option<ClusterRecord> {
        recorded_state(&self.host).expect("state").cluster
    }

    fn record_stage(&mut self, stage: Stage, id: MemberId) -> Result<(), CommandError> {
        let name = |member: &PeerMember| {
            if member.id == id {
                self.name.to_owned()
            } else {
                member.name.clone()
            }
        };
        let record = ClusterRecord {
            stage,
            is_single: false,
            cluster_id: Some(ClusterId(5)),
            member_id: Some(id),
            members: self
                .members
                .iter()
                .map(|member| RecordedMember {
                    name: name(member),
                    peer: member.peer_urls[0].clone(),
                })
                .collect(),
        };
        self.count_change()?;
        record_cluster(&mut self.host, Some(record))?;
        Ok(())
    }

    fn desired_and_facts(&self) -> Result<(DesiredState, Facts), CommandError> {
        let config = config(self.name);
        let mut spec = config::parse(&config, None).expect("valid configuration");
        spec.start = StartMode::from_record(self.record().as_ref(), &spec);
        let desired = desired(&spec, &config)?;
        let facts = Facts::gather(&self.host, &desired)?;
        Ok((desired, facts))
    }

    fn bring_up(&mut self) -> Result<(), CommandError> {
        let (desired, facts) = self.desired_and_facts()?;
        let options = PlanOptions {
            has_store: false,
            has_had_store: false,
            goal: Goal::Serving,
            overwrite_drift: false,
            client: MemberAddress::local(&config::parse("", None).expect("defaults")),
            certificates: None,
            conflicts: Vec::new(),
            shared_dirs: Vec::new(),
            disk: Vec::new(),
        };
        let plan = plan(&desired, &facts, &options);
        assert_eq!(plan.conflicts, []);
        execute(&mut self.host, &desired, &plan, &mut |_| {})?;
        Ok(())
    }

    fn environment(&self) -> String {
        match self.host.entries.get(paths::CLUSTER_FILE) {
            Some(Entry::File { content, .. }) => String::from_utf8_lossy(content).into_owned(),
            other => panic!("{other:?}"),
        }
    }

    fn own(&mut self) -> Option<&mut PeerMember> {
        let peer = peer(self.name);
        self.members.iter_mut().find(|member| member.peer_urls.contains(&peer))
    }

    /// Everything that a later run can observe.
    fn observable_state(&self) -> impl PartialEq + std::fmt::Debug {
        let mut members = self.members.clone();
        for member in &mut members {
            // A member that was added a second time gets a different id, so ids are not compared.
            member.id = MemberId(0);
        }
        let (_, enabled) = self.host.durable();
        (
            members,
            self.data.clone(),
            self.archived,
            enabled.clone(),
            self.environment(),
            self.record().map(|record| record.stage),
        )
    }
}

impl JoinEnvironment for FakeEnvironment {
    fn observe(&mut self) -> Result<JoinState, CommandError> {
        let is_up = self.host.active.contains(SERVER_UNIT) && self.data == DataDirContent::Member;
        let serving = if is_up {
            self.own().filter(|own| !own.client_urls.is_empty()).map(|own| own.id)
        } else {
            None
        };
        let (desired, facts) = self.desired_and_facts()?;
        Ok(JoinState {
            pending: facts.is_pending(&desired, paths::CLUSTER_FILE),
            name: self.name.to_owned(),
            peer: peer(self.name),
            data: self.data.clone(),
            record: self.record(),
            serving,
            cluster_id: ClusterId(5),
            members: self.members.clone(),
            healthy: self.healthy.clone(),
        })
    }

    fn execute(&mut self, next: &JoinStep) -> Result<(), CommandError> {
        self.taken.push(next.to_string());
        match next {
            JoinStep::Remove { id } => {
                self.count_change()?;
                self.members.retain(|member| member.id != *id);
            }
            JoinStep::MoveDataAside => {
                self.count_change()?;
                self.host.active.remove(SERVER_UNIT);
                self.data = DataDirContent::Empty;
                self.archived += 1;
            }
            JoinStep::Add => {
                self.count_change()?;
                let id = self.next_id;
                self.next_id += 1;
                self.members.push(added_learner(id, self.name));
                self.record_stage(Stage::Joining, MemberId(id))?;
            }
            JoinStep::RecordJoining { id } => self.record_stage(Stage::Joining, *id)?,
            JoinStep::Start { id } => {
                self.record_stage(Stage::Joining, *id)?;
                self.bring_up()?;
                let environment = self.environment();
                assert!(environment.contains("STATE=\"existing\""), "{environment}");
                for name in ["a", "b", "c"] {
                    let entry = format!("{name}={}", peer(name));
                    assert!(environment.contains(&entry), "{environment}");
                }
                self.count_change()?;
                self.data = DataDirContent::Member;
                let started = member(id.0, self.name, true);
                let own = self.own().expect("added before it is started");
                own.name = started.name;
                own.client_urls = started.client_urls;
            }
            JoinStep::Promote { id } => {
                self.count_change()?;
                let own = self.own().expect("a learner");
                assert_eq!(own.id, *id);
                own.is_learner = false;
            }
            JoinStep::RecordMember { id } => {
                self.record_stage(Stage::Member, *id)?;
                self.bring_up()?;
            }
            JoinStep::Done => {}
        }
        Ok(())
    }
}

fn two_members() -> Vec<PeerMember> {
    vec![member(1, "a", true), member(2, "b", true)]
}

fn three_members() -> Vec<PeerMember> {
    vec![member(1, "a", true), member(2, "b", true), member(3, "c", true)]
}

/// Runs all steps without interruption, then again with an interruption after each change, and expects the same final
/// state every time.
fn check_resumable(start: &FakeEnvironment, mode: JoinMode, archives: usize) {
    let mut complete = start.clone();
    let planned = plan_steps(&complete.observe().expect("the state"), mode).expect("a plan");
    let taken = join_cluster(&mut complete, mode).expect("an uninterrupted run");
    assert!(taken >= 4, "only {taken} steps");
    let planned: Vec<String> = planned.iter().map(JoinStep::to_string).collect();
    assert_eq!(planned, complete.taken, "the executed steps match the plan");
    assert_eq!(complete.archived, archives);
    let own = complete.own().expect("a member").clone();
    assert!(!own.is_learner && own.name == "c" && own.id.0 >= 100, "{own:?}");
    assert_eq!(complete.members.len(), 3);
    let environment = complete.environment();
    assert!(
        !environment.contains("c=http"),
        "a start without data is refused: {environment}"
    );
    let changes = complete.host.calls.clone();
    assert_eq!(join_cluster(&mut complete, mode).expect("a second run"), 0);
    assert_eq!(complete.host.calls, changes, "the second run changes nothing");

    let mut cuts = 0;
    loop {
        let mut fake = start.clone();
        fake.changes_left = Some(cuts);
        if join_cluster(&mut fake, mode).is_ok() {
            break;
        }
        fake.changes_left = None;
        join_cluster(&mut fake, mode).unwrap_or_else(|error| panic!("after {cuts} changes: {error}"));
        assert_eq!(
            fake.observable_state(),
            complete.observable_state(),
            "after {cuts} changes"
        );
        cuts += 1;
    }
    assert!(cuts >= 6, "only {cuts} interruption points");
    for cut in 0..changes.len() {
        let mut fake = start.clone();
        fake.host.cut_power_after(cut);
        if join_cluster(&mut fake, mode).is_ok() {
            continue;
        }
        fake.host.boot();
        join_cluster(&mut fake, mode).unwrap_or_else(|error| panic!("after {cut} changes of the host: {error}"));
        assert_eq!(
            fake.observable_state(),
            complete.observable_state(),
            "after {cut} changes of the host"
        );
    }
}

#[test]
#[ignore = "slow"]
fn join_resumes_after_any_interruption() {
    check_resumable(&FakeEnvironment::new(two_members()), JoinMode::Join, 0);
}

#[test]
fn join_reuses_manually_added_member() {
    let mut fake = FakeEnvironment::new(two_members());
    fake.members.push(added_learner(100, "c"));
    join_cluster(&mut fake, JoinMode::Join).expect("joined");
    assert_eq!(fake.members.len(), 3);
}

#[test]
#[ignore = "slow"]
fn replace_resumes_after_any_interruption() {
    // 1. The host has lost both its data and its membership record.
    check_resumable(&FakeEnvironment::new(three_members()), JoinMode::Replace, 0);
    // 2. Only the data is lost.
    let mut recorded = FakeEnvironment::new(three_members());
    recorded.record_stage(Stage::Member, MemberId(3)).expect("record");
    check_resumable(&recorded, JoinMode::Replace, 0);
    // 3. The data is there but unusable.
    recorded.data = DataDirContent::Other("half a member".to_owned());
    check_resumable(&recorded, JoinMode::Replace, 1);
    // 4. Another host has already removed the member.
    recorded.members.retain(|member| member.id != MemberId(3));
    check_resumable(&recorded, JoinMode::Replace, 1);
}

/// What `provision bootstrap` does once enough hosts are ready.
fn run_bootstrap(fake: &mut FakeEnvironment) -> Result<(), CommandError> {
    if fake.data == DataDirContent::Empty {
        let before = fake.record().map(|record| record.stage);
        assert_ne!(before, Some(Stage::Member), "it would start again as an empty member");
        fake.record_stage(Stage::Founding, MemberId(3))?;
    }
    fake.bring_up()?;
    fake.record_stage(Stage::Member, MemberId(3))?;
    fake.bring_up()
}

#[test]
fn bootstrap_resumes_after_any_power_cut() {
    let start = FakeEnvironment::new(three_members());
    let mut complete = start.clone();
    run_bootstrap(&mut complete).expect("an uninterrupted run");
    let environment = complete.environment();
    assert!(!environment.contains("c=http"), "{environment}");
    let restarts = complete.host.calls.iter().filter(|call| call.starts_with("restart"));
    assert_eq!(restarts.count(), 0, "{:?}", complete.host.calls);
    let changes = complete.host.calls.len();
    for cut in 0..changes {
        let mut fake = start.clone();
        fake.host.cut_power_after(cut);
        run_bootstrap(&mut fake).expect_err("the power was cut");
        if fake.host.active.contains(SERVER_UNIT) {
            fake.data = DataDirContent::Member;
        }
        fake.host.boot();
        run_bootstrap(&mut fake).unwrap_or_else(|error| panic!("after {cut} of {changes}: {error}"));
        assert_eq!(fake.environment(), complete.environment(), "after {cut}");
        assert_eq!(fake.record(), complete.record(), "after {cut}");
        assert_eq!(fake.host.active, complete.host.active, "after {cut}");
    }
}

#[test]
fn apply_before_bootstrap_cannot_create_a_cluster() {
    let mut fake = FakeEnvironment::new(three_members());
    fake.bring_up().expect("an apply");
    let environment = fake.environment();
    assert!(environment.contains("STATE=\"existing\""), "{environment}");
    assert!(!environment.contains("c=http"), "{environment}");
}

fn assert_refused(fake: &FakeEnvironment, mode: JoinMode, exit: Exit, words: &str) {
    let mut tried = fake.clone();
    let error = join_cluster(&mut tried, mode).expect_err(words);
    assert!(error.to_string().contains(words), "{error}");
    assert_eq!(error.kind().exit(), exit, "{error}");
    assert_eq!(tried.members, fake.members);
    assert_eq!(tried.host.calls, fake.host.calls, "nothing was changed");
}

#[test]
fn replace_refuses_healthy_member_or_missing_quorum() {
    let mut fake = FakeEnvironment::new(three_members());
    let (replace, refused) = (JoinMode::Replace, Exit::RefusedForSafety);
    fake.healthy.insert(MemberId(3));
    assert_refused(&fake, replace, refused, "is healthy, so it is not replaced");
    fake.healthy = BTreeSet::from([MemberId(1)]);
    assert_refused(
        &fake,
        replace,
        Exit::Unhealthy,
        "1 of 3 voting members are healthy, but 2",
    );
    let mut alone = FakeEnvironment::new(vec![member(3, "c", true)]);
    assert_refused(&alone, replace, refused, "only voting member");
    // One of two members is lost, so there is no quorum to remove the lost member.
    alone.members = vec![member(1, "a", true), member(3, "c", true)];
    alone.healthy = BTreeSet::from([MemberId(1)]);
    assert_refused(&alone, replace, Exit::Unhealthy, "1 of 2");
}

#[test]
fn join_refuses_cluster_with_loopback_peer_url() {
    let mut alone = FakeEnvironment::new(vec![member(1, "a", true)]);
    alone.members[0].peer_urls = vec!["http://127.0.0.1:2380".to_owned()];
    let join = JoinMode::Join;
    assert_refused(&alone, join, Exit::RefusedForSafety, "provision apply");
}

#[test]
fn join_does_not_replace_a_member_that_lost_its_data() {
    let mut fake = FakeEnvironment::new(three_members());
    let join = JoinMode::Join;
    assert_refused(&fake, join, Exit::RefusedForSafety, "provision replace c");
    fake.data = DataDirContent::Member;
    assert_refused(&fake, join, Exit::Unhealthy, "provision bootstrap");
    fake.members.pop();
    assert_refused(&fake, join, Exit::RefusedForSafety, "is not in cluster");
    fake.data = DataDirContent::Other("/var/lib/holdfast has notes".to_owned());
    assert_refused(&fake, join, Exit::RefusedForSafety, "has notes");
}
