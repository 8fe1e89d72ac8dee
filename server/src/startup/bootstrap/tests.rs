//! Tests of bootstrapping, for every kind of response from peers and DNS.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::OsString;

use consensus::NodeId;
use state_machine::{MemberChange, Members, decode_member_change};

use super::join::{Downgrade, are_compatible};
use super::*;
use crate::config::Invocation;

/// A querier that responds from fixed tables. Queries for other hosts and names fail.
#[derive(Default)]
pub(crate) struct FakeQuerier {
    members: BTreeMap<&'static str, RemoteMembers>,
    versions: BTreeMap<&'static str, &'static str>,
    downgrade: bool,
    addresses: BTreeMap<&'static str, &'static str>,
    srv: BTreeMap<&'static str, Vec<SrvRecord>>,
    queried: RefCell<Vec<String>>,
}

impl FakeQuerier {
    /// A querier for which no member responds.
    pub(crate) fn unresponsive() -> FakeQuerier {
        FakeQuerier::default()
    }

    /// A running cluster in which the second member of [`config`] runs version 3.5.0, and reports the id 7 for the
    /// first member.
    pub(crate) fn running_cluster() -> FakeQuerier {
        FakeQuerier {
            members: BTreeMap::from([(URLS[1], running(member(7, &[URLS[0]], "")))]),
            versions: BTreeMap::from([(URLS[1], "3.5.0")]),
            ..FakeQuerier::default()
        }
    }

    fn lookup<T: Clone>(&self, table: &BTreeMap<&'static str, T>, queried: &str) -> Result<T, QueryError> {
        self.queried.borrow_mut().push(queried.to_owned());
        table.get(queried).cloned().ok_or_else(|| QueryError {
            target: queried.to_owned(),
            reason: "no answer".to_owned(),
        })
    }
}

impl ClusterQuerier for FakeQuerier {
    fn members(&self, url: &str, _: Duration) -> Result<RemoteMembers, QueryError> {
        self.lookup(&self.members, url)
    }

    fn cluster_version(&self, url: &str) -> Result<String, QueryError> {
        self.lookup(&self.versions, url).map(str::to_owned)
    }

    fn has_v2_consent(&self, _: &str, _: ClusterId) -> Result<bool, QueryError> {
        Ok(false)
    }

    fn downgrade_enabled(&self, url: &str) -> Result<bool, QueryError> {
        self.queried.borrow_mut().push(format!("downgrade {url}"));
        Ok(self.downgrade)
    }

    fn addresses(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, QueryError> {
        let address = match host.parse() {
            Ok(address) => address,
            Err(_) => self.lookup(&self.addresses, host)?.parse().expect("an address"),
        };
        Ok(vec![SocketAddr::new(address, port)])
    }

    fn srv(&self, name: &str) -> Result<Vec<SrvRecord>, QueryError> {
        self.lookup(&self.srv, name)
    }

    fn discovery_service(&self, discovery: &Discovery) -> Box<dyn DiscoveryService + '_> {
        panic!("unexpected query to {discovery:?}")
    }
}

/// Settings with the members of the golden values below.
pub(crate) fn config(more: &[&str]) -> Config {
    let base_flags = [
        "--name=n1",
        "--data-dir=/data",
        "--initial-cluster-token=tok1",
        "--initial-advertise-peer-urls=http://127.0.0.1:31001",
        "--initial-cluster=n1=http://127.0.0.1:31001,n2=http://127.0.0.1:31002,n3=http://127.0.0.1:31003",
    ];
    flags(&[&base_flags[..], more].concat())
}

fn flags(flags: &[&str]) -> Config {
    let arguments: Vec<OsString> = flags.iter().map(OsString::from).collect();
    match Config::from_process(&arguments, &[]) {
        Ok(Invocation::Serve(config)) => *config,
        other => panic!("{other:?}"),
    }
}

/// A member without a name; an empty `client_url` means none.
pub(crate) fn member(id: u64, urls: &[&str], client_url: &str) -> Member {
    Member {
        id: MemberId(id),
        peer_urls: urls.iter().map(|url| (*url).to_owned()).collect(),
        learner: false,
        name: String::new(),
        client_urls: Vec::from_iter((!client_url.is_empty()).then(|| client_url.to_owned())),
    }
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{text}");
}

#[track_caller]
fn assert_starts_with(text: &str, prefix: &str) {
    assert!(text.starts_with(prefix), "{text}");
}

const URLS: [&str; 3] = [
    "http://127.0.0.1:31001",
    "http://127.0.0.1:31002",
    "http://127.0.0.1:31003",
];

/// A running cluster of the three members, with `first` as its first member.
fn running(first: Member) -> RemoteMembers {
    RemoteMembers {
        cluster: ClusterId(0xabc),
        members: vec![
            member(2, &[URLS[1]], "http://c"),
            first,
            member(3, &[URLS[2]], "http://c"),
        ],
    }
}

/// The first entries that etcd 3.5.30 wrote for the settings of [`config`].
const ENTRIES: [(u64, &str); 3] = [
    (
        6_444_467_272_944_729_417,
        r#"{"id":6444467272944729417,"peerURLs":["http://127.0.0.1:31003"],"name":"n3"}"#,
    ),
    (
        8_665_890_131_966_107_680,
        r#"{"id":8665890131966107680,"peerURLs":["http://127.0.0.1:31001"],"name":"n1"}"#,
    ),
    (
        17_163_953_333_949_424_206,
        r#"{"id":17163953333949424206,"peerURLs":["http://127.0.0.1:31002"],"name":"n2"}"#,
    ),
];

#[test]
fn discovery_is_rejected_when_joining() {
    let config = flags(&[
        "--discovery-token=t",
        "--discovery-endpoints=a:1",
        "--initial-cluster-state=existing",
    ]);
    let error = bootstrap(&config, &FakeQuerier::unresponsive()).unwrap_err();
    assert!(error.to_string().contains("joining existing"), "{error}");
}

/// [CL-3]
#[test]
fn new_cluster_ids_and_entries_match_etcd() {
    let state = bootstrap(&config(&[]), &FakeQuerier::default()).unwrap();
    assert_eq!(state.identity.member, MemberId(0x7843_6d29_4267_2020));
    assert_eq!(state.identity.cluster, ClusterId(0x48e1_7893_9e7c_d4ea));
    assert_eq!(state.remotes, []);
    assert_eq!(state.entries.len(), 3);
    for (number, (entry, (id, context))) in state.entries.iter().zip(ENTRIES).enumerate() {
        assert_eq!(entry.index.0, number as u64 + 1);
        assert_eq!(entry.term.0, 1);
        assert_eq!(entry.kind, EntryKind::ConfChange);
        let change = ConfigurationChange::decode(&entry.data).unwrap();
        assert_eq!(change.kind, ConfigurationChangeKind::AddNode);
        assert_eq!((change.id, change.node_id.0), (0, id));
        assert_eq!(change.context.unwrap(), context);
        assert_eq!(entry.data[..4], [0x08, 0, 0x10, 0], "zeros are written");
    }
}

#[test]
fn already_bootstrapped_member_is_rejected() {
    let own = 0x7843_6d29_4267_2020;
    let with = |first: Member| FakeQuerier {
        members: BTreeMap::from([(URLS[2], running(first))]),
        ..FakeQuerier::default()
    };
    let served = with(member(own, &[URLS[0]], "http://c"));
    let error = bootstrap(&config(&[]), &served).unwrap_err().to_string();
    assert_starts_with(
        &error,
        "member 78436d2942672020 has already been bootstrapped, but /data does not contain its \
             data",
    );
    assert_eq!(*served.queried.borrow(), [URLS[1], URLS[2]]);

    // The member may start if it has never served clients, or if the running cluster does not know it.
    bootstrap(&config(&[]), &with(member(own, &[URLS[0]], ""))).unwrap();
    bootstrap(&config(&[]), &with(member(9, &[URLS[0]], "http://c"))).unwrap();

    // A single member sends no queries.
    let fake = FakeQuerier::default();
    bootstrap(&flags(&["--name=a"]), &fake).unwrap();
    assert_eq!(fake.queried.borrow().len(), 0);
}

#[test]
fn initial_cluster_must_match_own_urls_or_addresses() {
    let refusal = |config: &Config, querier| match bootstrap(config, querier).unwrap_err() {
        StartError::Setting(text) => text,
        other => panic!("{other}"),
    };
    let fake = FakeQuerier {
        addresses: BTreeMap::from([("a.b", "10.0.0.1"), ("c.d", "10.0.0.2")]),
        ..FakeQuerier::default()
    };
    let unlisted = flags(&["--name=x", "--initial-cluster=a=http://a.b:1"]);
    let text = refusal(&unlisted, &fake);
    assert_starts_with(&text, "couldn't find local name \"x\"");
    let with = |listed: &str, advertised: &str| {
        let listed = format!("--initial-cluster=x={listed}");
        let advertised = format!("--initial-advertise-peer-urls={advertised}");
        flags(&["--name=x", &listed, &advertised])
    };
    bootstrap(&with("http://a.b:1", "http://10.0.0.1:1"), &fake).unwrap();
    let missing = "--initial-cluster has http://a.b:1 but missing";
    for (advertised, expected) in [
        ("http://c.d:1", missing),
        ("http://a.b:2", missing),
        ("https://a.b:1", missing),
        ("http://e.f:1", "e.f: no answer"),
    ] {
        assert_contains(&refusal(&with("http://a.b:1", advertised), &fake), expected);
    }
}

/// Joins a cluster in which only the second member is up, with these responses.
fn join_with(remote: RemoteMembers, versions: &[(&'static str, &'static str)]) -> Result<BootstrapState, String> {
    let fake = FakeQuerier {
        members: BTreeMap::from([(URLS[1], remote)]),
        versions: versions.iter().copied().collect(),
        addresses: BTreeMap::from([("one", "127.0.0.1"), ("two", "127.0.0.2")]),
        ..FakeQuerier::default()
    };
    try_join(&fake)
}

fn try_join(fake: &FakeQuerier) -> Result<BootstrapState, String> {
    match bootstrap(&config(&["--initial-cluster-state=existing"]), fake) {
        Ok(state) => Ok(state),
        Err(StartError::Cluster(text)) => Err(text),
        Err(other) => panic!("{other}"),
    }
}

const VERSIONS: &[(&str, &str)] = &[(URLS[2], "3.5.0")];

#[test]
fn join_takes_member_and_cluster_id_from_peers() {
    for own_url in [URLS[0], "http://one:31001"] {
        let remote = running(member(7, &[own_url], ""));
        let others = [remote.members[0].clone(), remote.members[2].clone()];
        let state = join_with(remote, VERSIONS).unwrap();
        assert_eq!(state.identity.cluster, ClusterId(0xabc));
        assert_eq!(state.identity.member, MemberId(7));
        assert_eq!(state.entries, []);
        assert_eq!(state.remotes, others);
    }
}

#[test]
fn join_fails_when_member_lists_differ() {
    let check = |remote: RemoteMembers, expected: &str| {
        let text = join_with(remote, VERSIONS).unwrap_err();
        assert_contains(&text, expected);
    };
    let mut few = running(member(7, &[URLS[0]], ""));
    few.members.pop();
    check(
        few,
        "error validating peerURLs 2=http://127.0.0.1:31002 7=http://127.0.0.1:31001: member count is \
         unequal",
    );
    check(
        running(member(7, &["http://two:31001"], "")),
        "PeerURLs: no match found for existing member (7, [\"http://two:31001\"]), last resolver error \
         (none)",
    );
    check(
        running(member(7, &["http://three:31001"], "")),
        "last resolver error (three: no answer)",
    );
    check(
        running(member(7, &[URLS[0], "http://two:31001"], "")),
        "no match found for existing member (7,",
    );
    check(
        running(member(7, &["unix:///a:1"], "")),
        "no match found for existing member (7,",
    );
    check(
        RemoteMembers {
            cluster: ClusterId(1),
            members: Vec::new(),
        },
        "failed to get raft cluster member(s) from the given URLs",
    );
    let mut learners = running(member(7, &[URLS[0]], ""));
    learners.members[0].learner = true;
    learners.members[1].learner = true;
    check(learners, "membership: too many learner members in cluster");
    let text = try_join(&FakeQuerier::default()).unwrap_err();
    assert_starts_with(
        &text,
        "cannot fetch cluster info from peer urls: could not retrieve cluster information from the \
             given URLs (http://127.0.0.1:31002: no answer; http://127.0.0.1:31003: no answer)",
    );
}

#[test]
fn join_requires_compatible_cluster_version() {
    let compatible = |versions: &[&str], downgrade| {
        let versions: Vec<String> = versions.iter().map(|text| (*text).to_owned()).collect();
        are_compatible(&versions, downgrade)
    };
    for (versions, normally, downgrading) in [
        (&["3.5.0"][..], true, true),
        (&["3.6.0", "3.6.0"], true, true),
        (&["3.0.0"], true, true),
        (&["3.5.0", "not_decided"], true, true),
        (&["3.7.0"], true, true),
        (&["3.8.0"], false, true),
        (&["3.9.0"], false, false),
        (&["2.3.0"], false, false),
        (&["3.5.0", "4.0.0"], false, false),
        (&["not_decided"], false, false),
        (&[], false, false),
    ] {
        let found = [Downgrade::Off, Downgrade::Enabled].map(|it| compatible(versions, it));
        assert_eq!(found, [normally, downgrading], "{versions:?}");
    }

    let remote = || running(member(7, &[URLS[0]], ""));
    let text = join_with(remote(), &[]).unwrap_err();
    assert_starts_with(&text, "incompatible with current running cluster");
    let mut fake = FakeQuerier {
        members: BTreeMap::from([(URLS[1], remote())]),
        versions: BTreeMap::from([(URLS[1], "3.8.0")]),
        ..FakeQuerier::default()
    };
    try_join(&fake).unwrap_err();
    fake.downgrade = true;
    try_join(&fake).unwrap();
    // A compatible member skips the query that needs a quorum.
    fake.versions = BTreeMap::from([(URLS[1], "3.7.0")]);
    fake.queried.borrow_mut().clear();
    try_join(&fake).unwrap();
    let queried = fake.queried.borrow();
    assert!(!queried.iter().any(|query| query.starts_with("downgrade")));
}

fn record(host: &str, port: u16) -> SrvRecord {
    SrvRecord {
        priority: 0,
        host: host.to_owned(),
        port,
    }
}

#[test]
fn members_are_discovered_from_srv_records() {
    let fake = FakeQuerier {
        addresses: BTreeMap::from([("a.x", "10.0.0.1"), ("b.x", "10.0.0.2"), ("c.x", "10.0.0.3")]),
        srv: BTreeMap::from([(
            "_etcd-server-ssl-east._tcp.x",
            ["c.x", "a.x", "b.x"].map(|host| record(host, 2380)).into(),
        )]),
        ..FakeQuerier::default()
    };
    let arguments = [
        "--name=me",
        "--discovery-srv=x",
        "--discovery-srv-name=east",
        "--initial-advertise-peer-urls=https://10.0.0.2:2380",
    ];
    let state = bootstrap(&flags(&arguments), &fake).unwrap();
    let urls = ["https://a.x:2380", "https://b.x:2380", "https://c.x:2380"];
    let ids = urls.map(|url| MemberId::from_peer_urls(&[url.to_owned()], "etcd-cluster"));
    assert_eq!(state.identity.member, ids[1]);
    assert_eq!(state.identity.cluster, ClusterId::from_members(&ids));
    let names: Vec<String> = state
        .entries
        .iter()
        .map(|entry| {
            let change = ConfigurationChange::decode(&entry.data).unwrap();
            let member: Member = serde_json::from_slice(&change.context.unwrap()).unwrap();
            format!("{}={}", member.name, member.peer_urls.join(","))
        })
        .collect();
    for expected in ["0=https://a.x:2380", "me=https://b.x:2380", "1=https://c.x:2380"] {
        assert!(names.iter().any(|name| name == expected), "{names:?}");
    }
}

#[test]
fn srv_records_must_list_own_member_and_scheme() {
    let with = |scheme: &str, records: Vec<SrvRecord>| {
        let fake = FakeQuerier {
            addresses: BTreeMap::from([("a.x", "10.0.0.1"), ("b.x", "10.0.0.2")]),
            srv: BTreeMap::from([("_etcd-server._tcp.x", records)]),
            ..FakeQuerier::default()
        };
        let advertised = format!("--initial-advertise-peer-urls={scheme}://10.0.0.1:1");
        let arguments = ["--name=me", "--discovery-srv=x", &advertised];
        bootstrap(&flags(&arguments), &fake).map_err(|error| error.to_string())
    };
    with("http", vec![record("a.x", 1), record("b.x", 1)]).unwrap();
    let text = with("https", vec![record("a.x", 1)]).unwrap_err();
    assert_contains(
        &text,
        "_etcd-server._tcp.x: http://a.x:1 is this member, which advertises https://",
    );
    assert_starts_with(
        &text,
        "error setting up initial cluster: error querying DNS SRV records: \
                          _etcd-server-ssl._tcp.x: ",
    );
    let text = with("http", vec![record("b.x", 1)]).unwrap_err();
    assert_starts_with(&text, "couldn't find local name \"me\"");
    let text = with("http", vec![record("a.x", 1), record("unknown.x", 1)]).unwrap_err();
    assert_contains(&text, "unknown.x: no answer");
}

fn change(index: u64, kind: ConfigurationChangeKind, id: u64) -> Entry {
    let change = ConfigurationChange {
        id: 0,
        kind,
        node_id: consensus::NodeId(id),
        context: None,
    };
    Entry {
        kind: EntryKind::ConfChange,
        term: consensus::Term(1),
        index: consensus::Index(index),
        data: change.encode(),
    }
}

/// Computes what `--force-new-cluster` appends on member 5. Its log has the given voters and learners at entry 10,
/// followed by the given changes, and is committed up to `commit`.
fn forced(
    voters: &[u64],
    learners: &[u64],
    changes: &[(ConfigurationChangeKind, u64)],
    commit: u64,
) -> ForceNewClusterPlan {
    let ids = |ids: &[u64]| ids.iter().copied().map(consensus::NodeId).collect();
    let snapshot = consensus::SnapshotMark {
        index: consensus::Index(10),
        term: consensus::Term(1),
        conf_state: consensus::ConfState::new(ids(voters), ids(learners)),
    };
    let entries: Vec<Entry> = (11..)
        .zip(changes)
        .map(|(index, (kind, id))| change(index, *kind, *id))
        .collect();
    plan_single_member(&RecoveredLog {
        own: consensus::NodeId(5),
        snapshot: &snapshot,
        hard_state: consensus::HardState {
            term: consensus::Term(4),
            vote: NodeId(3),
            commit: consensus::Index(commit),
        },
        applied: consensus::Index(10),
        entries: &entries,
    })
    .unwrap()
}

#[test]
fn force_new_cluster_leaves_self_as_only_voter() {
    use ConfigurationChangeKind::{AddLearnerNode, AddNode, RemoveNode, UpdateNode};
    let check = |plan: ForceNewClusterPlan, kept: u64, expected: &[(ConfigurationChangeKind, u64, Option<&str>)]| {
        assert_eq!(plan.kept.0, kept);
        let appended: Vec<_> = plan
            .appended
            .iter()
            .map(|entry| {
                assert_eq!(entry.term.0, 4);
                let change = ConfigurationChange::decode(&entry.data).unwrap();
                assert_eq!(change.id, 0);
                (change.kind, change.node_id.0, change.context)
            })
            .collect();
        let expected: Vec<_> = expected
            .iter()
            .map(|(kind, id, context)| (*kind, *id, context.map(|it| it.to_owned().into())))
            .collect();
        assert_eq!(appended, expected);
        let indexes: Vec<u64> = plan.appended.iter().map(|entry| entry.index.0).collect();
        let last = kept + expected.len() as u64;
        assert_eq!(indexes, (kept + 1..=last).collect::<Vec<_>>());
        assert_eq!((plan.hard_state.term.0, plan.hard_state.vote.0), (4, 3));
        assert_eq!(plan.hard_state.commit.0, last);
    };
    let remove = |id| (RemoveNode, id, None);
    let add_self = |context| (AddNode, 5, Some(context));
    // The others are removed in the order of their ids.
    let plan = forced(&[3, 5, 9], &[2], &[], 10);
    check(plan, 10, &[remove(2), remove(3), remove(9)]);
    // Uncommitted entries are dropped.
    let changes = [(AddNode, 7), (RemoveNode, 3), (UpdateNode, 8), (AddNode, 1)];
    check(forced(&[3, 5], &[], &changes, 13), 13, &[remove(7)]);
    // A learner, or a member that is not in the log, becomes a voter first.
    let promote = add_self(r#"{"id":5,"peerURLs":null,"isPromote":true}"#);
    check(forced(&[3], &[5], &[], 10), 10, &[promote, remove(3)]);
    let add = add_self(r#"{"id":5,"peerURLs":["http://localhost:2380"]}"#);
    let plan = forced(&[3], &[], &[(AddLearnerNode, 4)], 11);
    check(plan, 11, &[add, remove(3), remove(4)]);
    // If the member is already the only member, nothing is appended. Applied entries count as committed.
    check(forced(&[5], &[], &[], 9), 10, &[]);
}

#[test]
fn state_machine_accepts_the_conf_changes_that_force_new_cluster_writes() {
    let promotion = decode_member_change(0, 5, br#"{"id":5,"peerURLs":null,"isPromote":true}"#);
    assert_eq!(promotion, Ok(MemberChange::Promote(MemberId(5))));
    let context = br#"{"id":5,"peerURLs":["http://localhost:2380"]}"#;
    let addition = decode_member_change(0, 5, context).unwrap();
    assert_eq!(Members::default().check(&addition), Ok(()));
}
