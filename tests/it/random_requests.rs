//! Sends random requests, including invalid ones, to the server under test and to real etcd. Every field of every
//! response, every error and all watch events must be the same.
//!
//! `TEST_WORLDS` sets the number of pairs of servers, each of which gets 4,000 requests. By default, there is one
//! pair for each selected release of etcd; the job `soak` runs more.

use std::collections::HashSet;

use bytes::Bytes;
use fastrand::Rng;
use holdfast_tests::random::{self, Choices};
use holdfast_tests::tools::EtcdVersion;
use prost::Message;
use proto::authpb::{Permission, UserAddOptions};
use proto::etcdserverpb::compare::TargetUnion;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{
    AlarmRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
    AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, AuthenticateRequest, CompactionRequest,
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use proto::v3electionpb::LeaderRequest;
use proto::v3lockpb::UnlockRequest;

use crate::differential::{CallResponse, Request, ServerPair};

/// Requests per run. Each run starts a new pair of servers.
const REQUESTS: usize = 4_000;
/// The number of parallel runs. Each run is mostly idle, because its requests are sequential.
const PARALLEL_RUNS: usize = 5;
/// The maximum nesting depth of transactions.
const DEPTH_MAX: u32 = 3;
/// Requests between two comparisons of watch events.
const WATCH_COMPARE_INTERVAL: usize = 250;
/// Attempts to shrink a failing request sequence.
const SHRINKING_TRIES: usize = 60;
const USERS: [&str; 3] = ["root", "u", "v"];

/// The first request with different responses.
struct Divergence {
    number: usize,
    description: String,
}

/// `TEST_SEED` replays one run; `TEST_KEEP`, a list of numbers, restricts it to those requests. Runs rotate through the
/// etcd releases; `TEST_ETCD` selects others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn random_requests_match_etcd() {
    const FIRST: u64 = 20_261_126;
    if EtcdVersion::selected().is_empty() {
        return;
    }
    let worlds = std::env::var("TEST_WORLDS").map(|count| count.parse().expect("a number"));
    let replayed = std::env::var("TEST_SEED").is_ok() && worlds.is_err();
    let first = random::seed(FIRST);
    let count = if replayed {
        1
    } else {
        worlds.unwrap_or(EtcdVersion::selected().len() as u64)
    };
    let seeds = first..first + count;
    let keep: Option<Vec<usize>> = std::env::var("TEST_KEEP").ok().map(|list| {
        list.split(',')
            .map(|number| number.trim().parse())
            .collect::<Result<_, _>>()
            .expect("TEST_KEEP is a list of numbers")
    });
    let all: Vec<usize> = keep.unwrap_or_else(|| (0..REQUESTS).collect());
    let mut running = tokio::task::JoinSet::new();
    let mut counts = Counts::default();
    for seed in seeds {
        if running.len() >= PARALLEL_RUNS {
            let done = running.join_next().await.expect("not empty");
            counts.add(&done.expect("no panic"));
        }
        let all = all.clone();
        running.spawn(async move {
            match run_sequence(seed, &all).await {
                Ok(counts) => counts,
                Err(divergence) => {
                    let kept = all.iter().copied().filter(|number| *number <= divergence.number);
                    let (kept, divergence) = shrink(seed, kept.collect(), divergence).await;
                    let kept: Vec<String> = kept.iter().map(ToString::to_string).collect();
                    panic!(
                        "replay with TEST_SEED={seed} TEST_KEEP={}\nrequest {}: {}",
                        kept.join(","),
                        divergence.number,
                        divergence.description
                    );
                }
            }
        });
    }
    while let Some(done) = running.join_next().await {
        counts.add(&done.expect("no panic"));
    }
    if !replayed {
        // A run with mostly rejected or ineffective requests would compare nothing.
        assert_eq!(counts.requests as u64, count * REQUESTS as u64);
        assert!(counts.refused > counts.requests / 20, "{counts:?}");
        assert!(counts.changed > counts.requests / 10, "{counts:?}");
        assert!(counts.watchers > counts.requests / 700, "{counts:?}");
    }
}

#[derive(Debug, Default)]
struct Counts {
    requests: usize,
    refused: usize,
    changed: usize,
    watchers: usize,
}

impl Counts {
    fn add(&mut self, other: &Counts) {
        self.requests += other.requests;
        self.refused += other.refused;
        self.changed += other.changed;
        self.watchers += other.watchers;
    }
}

/// Shrinks a failing request sequence by removing ever smaller parts, as long as the responses still differ.
async fn shrink(seed: u64, mut kept: Vec<usize>, mut divergence: Divergence) -> (Vec<usize>, Divergence) {
    let mut part = kept.len().div_ceil(2);
    let mut tries = 0;
    while part > 0 && tries < SHRINKING_TRIES {
        let mut at = 0;
        while at < kept.len() && tries < SHRINKING_TRIES {
            let rest: Vec<usize> = kept[..at].iter().chain(kept.iter().skip(at + part)).copied().collect();
            tries += 1;
            match run_sequence(seed, &rest).await {
                Err(found) => {
                    kept = rest.into_iter().filter(|number| *number <= found.number).collect();
                    divergence = found;
                }
                Ok(_) => at += part,
            }
        }
        part /= 2;
    }
    (kept, divergence)
}

/// The state of a run that influences the choice of requests.
struct RunState {
    revision: i64,
    auth: bool,
    watchers: i64,
    /// Revisions at which etcd must not compact: at 0 it invalidates its hashes; at a revision that deleted a key and
    /// put it again it loses the key and exits.
    uncompactable: HashSet<i64>,
}

/// Sends the requests `kept` of a run. Each request has its own RNG, so that omitting one does not change the others.
async fn run_sequence(seed: u64, kept: &[usize]) -> Result<Counts, Divergence> {
    let releases = EtcdVersion::selected();
    let release = releases[(seed % releases.len() as u64) as usize];
    let mut pair = ServerPair::start_with_release(release).await;
    pair.open_watch_streams("").await;
    let mut state = RunState {
        revision: 1,
        auth: false,
        watchers: 0,
        uncompactable: HashSet::from([0]),
    };
    let mut counts = Counts::default();
    for (index, &number) in kept.iter().enumerate() {
        let at = |description| Divergence { number, description };
        let mut rng = random::generator(seed.wrapping_mul(1_000_003).wrapping_add(number as u64));
        counts.requests += 1;
        let before = state.revision;
        let refused = step(&mut pair, &mut state, &mut rng).await.map_err(at)?;
        counts.refused += usize::from(refused);
        counts.changed += usize::from(state.revision > before);
        if index % WATCH_COMPARE_INTERVAL == WATCH_COMPARE_INTERVAL - 1 {
            pair.compare_watchers(state.revision).await.map_err(at)?;
        }
    }
    let at = |description| Divergence {
        number: kept.last().copied().unwrap_or(0),
        description,
    };
    pair.compare_watchers(state.revision).await.map_err(at)?;
    let user = if state.auth { "root" } else { "" };
    pair.send_to_both_as(user, &Request::HashKv(0)).await.map_err(at)?;
    counts.watchers = usize::try_from(state.watchers).unwrap_or(0);
    Ok(counts)
}

/// Sends one request; returns whether it was rejected.
async fn step(pair: &mut ServerPair, state: &mut RunState, rng: &mut Rng) -> Result<bool, String> {
    let user = if state.auth {
        rng.pick(&["root", "root", "root", "u", "u", "v", ""])
    } else {
        ""
    };
    let mut request = match rng.u64(..100) {
        0..70 => any_request(rng, state.revision),
        70..76 => {
            return any_watch(pair, state, rng).await.map(|()| false);
        }
        76..88 => any_lease_call(rng),
        88..98 => any_auth_call(rng, state.auth),
        98 => any_other_call(rng),
        _ if rng.one_in(6) => return expire(pair, state, user, rng).await.map(|()| false),
        _ if rng.one_in(5) => return out_of_space(pair, state, rng).await.map(|()| false),
        _ if rng.one_in(3) => return toggle_auth(pair, state).await.map(|()| false),
        _ => any_other_call(rng),
    };
    if let Request::Compact(compaction) = &mut request {
        // etcd 3.5 lets every user compact, so only root sends compactions while authentication is enabled.
        let mine = if state.auth { "root" } else { "" };
        if user != mine {
            return Ok(false);
        }
        while state.uncompactable.contains(&compaction.revision) {
            compaction.revision -= 1;
        }
        // Events are compared before the compaction. Otherwise timing would decide whether a slow watcher is cancelled.
        pair.compare_watchers(state.revision).await?;
    }
    let response = pair.send_to_both_as(user, &request).await?;
    state.revision = revision_of(&response).unwrap_or(state.revision);
    if matches!(&request, Request::Txn(txn) if contains_delete(txn)) {
        state.uncompactable.insert(state.revision);
    }
    if let Request::Call("etcdserverpb.Auth/Authenticate", message) = &request {
        let who = AuthenticateRequest::decode(message.clone()).expect("our own");
        pair.save_tokens(&who.name);
    }
    Ok(response.error_message().is_some())
}

/// Lets a lease with keys expire before the next request.
async fn expire(pair: &mut ServerPair, state: &mut RunState, user: &str, rng: &mut Rng) -> Result<(), String> {
    let id = rng.i64(1_000..=1_000_000);
    let grant = LeaseGrantRequest { id, ttl: 1 };
    let granted = pair
        .send_to_both_as(user, &Request::Call("etcdserverpb.Lease/LeaseGrant", encoded(&grant)))
        .await?;
    if granted.error_message().is_some() {
        return Ok(());
    }
    let mut keys = 0;
    for _ in 0..rng.u64(..3) {
        let put = PutRequest {
            key: any_key(rng),
            lease: id,
            ..Default::default()
        };
        let response = pair.send_to_both_as(user, &Request::Put(put)).await?;
        keys += i64::from(response.error_message().is_none());
        state.revision = revision_of(&response).unwrap_or(state.revision);
    }
    state.revision += i64::from(keys > 0);
    pair.wait_for_lease_expiry(id, user).await
}

/// Raises an alarm, sends requests that it blocks, and clears it. Transactions are left out, because etcd 3.5 does not
/// detect puts in nested transactions. Only root sends requests, because etcd 3.5 does not check permissions during the
/// alarm.
async fn out_of_space(pair: &mut ServerPair, state: &mut RunState, rng: &mut Rng) -> Result<(), String> {
    let alarm = |action| {
        let request = AlarmRequest {
            action,
            member_id: 5,
            alarm: 1,
        };
        Request::Call("etcdserverpb.Maintenance/Alarm", encoded(&request))
    };
    let root = if state.auth { "root" } else { "" };
    pair.send_to_both_as(root, &alarm(1)).await?;
    for request in [
        Request::Put(any_put(rng)),
        Request::DeleteRange(any_delete(rng)),
        any_lease_call(rng),
        Request::Range(any_range(rng, state.revision)),
    ] {
        let response = pair.send_to_both_as(root, &request).await?;
        state.revision = revision_of(&response).unwrap_or(state.revision);
    }
    pair.send_to_both_as(root, &alarm(2)).await?;
    Ok(())
}

/// Enables authentication, with some users and roles, or disables it.
async fn toggle_auth(pair: &mut ServerPair, state: &mut RunState) -> Result<(), String> {
    // Unlike etcd, Holdfast ends a stream that has no user when authentication is enabled. So new streams take over.
    pair.compare_watchers(state.revision).await?;

    let mut calls = Vec::new();
    if state.auth {
        calls.push(("etcdserverpb.Auth/AuthDisable", Bytes::new()));
    } else {
        for name in USERS {
            let add = AuthUserAddRequest {
                name: name.to_owned(),
                password: name.to_owned(),
                ..Default::default()
            };
            calls.push(("etcdserverpb.Auth/UserAdd", encoded(&add)));
            let change = AuthUserChangePasswordRequest {
                name: name.to_owned(),
                password: name.to_owned(),
                ..Default::default()
            };
            calls.push(("etcdserverpb.Auth/UserChangePassword", encoded(&change)));
        }
        let grant = AuthUserGrantRoleRequest {
            user: "root".to_owned(),
            role: "root".to_owned(),
        };
        calls.push(("etcdserverpb.Auth/UserGrantRole", encoded(&grant)));
        calls.push(("etcdserverpb.Auth/AuthEnable", Bytes::new()));
    }
    for (path, message) in calls {
        pair.send_to_both_as("root", &Request::Call(path, message)).await?;
    }
    state.auth = !state.auth;
    if state.auth {
        for name in USERS {
            let message = encoded(&AuthenticateRequest {
                name: name.to_owned(),
                password: name.to_owned(),
            });
            pair.send_to_both(&Request::Call("etcdserverpb.Auth/Authenticate", message))
                .await?;
            pair.save_tokens(name);
        }
    }
    pair.open_watch_streams(if state.auth { "root" } else { "" }).await;
    Ok(())
}

pub(crate) fn encoded(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

async fn any_watch(pair: &mut ServerPair, state: &mut RunState, rng: &mut Rng) -> Result<(), String> {
    if state.watchers > 0 && rng.one_in(3) {
        let id = rng.i64(0..=state.watchers);
        return pair.cancel(id, state.revision).await;
    }
    let (key, range_end) = any_interval(rng);
    let start_revision = match rng.u64(..3) {
        0 => 0,
        // A future revision would delay the progress notifications of all other watchers.
        _ => any_revision(rng, state.revision).clamp(0, state.revision),
    };
    let create = WatchCreateRequest {
        key,
        range_end,
        start_revision,
        filters: match rng.u64(..6) {
            0 => vec![0],
            1 => vec![1],
            2 => vec![0, 1, 7],
            _ => Vec::new(),
        },
        prev_kv: rng.one_in(2),
        // A cancelled id may become available again at different times on the two servers.
        watch_id: if rng.one_in(8) { 10_000 + state.watchers } else { 0 },
        fragment: rng.one_in(4),
        progress_notify: false,
    };
    state.watchers += 1;
    pair.watch(&create).await;
    Ok(())
}

pub(crate) fn any_lease_call(rng: &mut Rng) -> Request {
    let id = rng.pick(&[1, 2, 3, -1, 77]);
    match rng.u64(..8) {
        0..3 => {
            let ttl = rng.pick(&[1_000, 100_000, 9_000_000_000, 9_000_000_001]);
            let grant = LeaseGrantRequest { id, ttl };
            Request::Call("etcdserverpb.Lease/LeaseGrant", encoded(&grant))
        }
        3 | 4 => {
            let revoke = LeaseRevokeRequest { id };
            Request::Call("etcdserverpb.Lease/LeaseRevoke", encoded(&revoke))
        }
        5 | 6 => {
            let keys = rng.one_in(2);
            let request = LeaseTimeToLiveRequest { id, keys };
            Request::Call("etcdserverpb.Lease/LeaseTimeToLive", encoded(&request))
        }
        _ => Request::Call("etcdserverpb.Lease/LeaseLeases", Bytes::new()),
    }
}

pub(crate) fn any_auth_call(rng: &mut Rng, auth: bool) -> Request {
    let user = |rng: &mut Rng| rng.pick(&["u", "v", "w", "root", ""]).to_owned();
    let role = |rng: &mut Rng| rng.pick(&["r", "s", "t", ""]).to_owned();
    let (path, message) = match rng.u64(..16) {
        0 => (
            "UserAdd",
            encoded(&AuthUserAddRequest {
                name: user(rng),
                password: "u".to_owned(),
                options: rng.one_in(4).then_some(UserAddOptions { no_password: true }),
                ..Default::default()
            }),
        ),
        1 => ("UserGet", encoded(&AuthUserGetRequest { name: user(rng) })),
        2 => ("UserList", Bytes::new()),
        3 => (
            "UserDelete",
            encoded(&AuthUserDeleteRequest {
                // The user root is kept, because without it no later request could succeed.
                name: rng.pick(&["w", "w", "v", "x"]).to_owned(),
            }),
        ),
        4 => (
            "UserGrantRole",
            encoded(&AuthUserGrantRoleRequest {
                user: user(rng),
                role: role(rng),
            }),
        ),
        5 => (
            "UserRevokeRole",
            encoded(&AuthUserRevokeRoleRequest {
                name: user(rng),
                role: role(rng),
            }),
        ),
        6 => ("RoleAdd", encoded(&AuthRoleAddRequest { name: role(rng) })),
        7 => ("RoleGet", encoded(&AuthRoleGetRequest { role: role(rng) })),
        8 => ("RoleList", Bytes::new()),
        9 => ("RoleDelete", encoded(&AuthRoleDeleteRequest { role: role(rng) })),
        10..13 => {
            let (key, range_end) = any_interval(rng);
            (
                "RoleGrantPermission",
                encoded(&AuthRoleGrantPermissionRequest {
                    name: role(rng),
                    perm: (!rng.one_in(12)).then(|| Permission {
                        perm_type: rng.i32(0..=2),
                        key,
                        range_end,
                    }),
                }),
            )
        }
        13 => {
            let (key, range_end) = any_interval(rng);
            (
                "RoleRevokePermission",
                encoded(&AuthRoleRevokePermissionRequest {
                    role: role(rng),
                    key,
                    range_end,
                }),
            )
        }
        14 if auth => (
            "Authenticate",
            encoded(&AuthenticateRequest {
                name: rng.pick(&USERS).to_owned(),
                password: rng.pick(&USERS).to_owned(),
            }),
        ),
        _ => ("AuthStatus", Bytes::new()),
    };
    let paths = [
        "etcdserverpb.Auth/UserAdd",
        "etcdserverpb.Auth/UserGet",
        "etcdserverpb.Auth/UserList",
        "etcdserverpb.Auth/UserDelete",
        "etcdserverpb.Auth/UserGrantRole",
        "etcdserverpb.Auth/UserRevokeRole",
        "etcdserverpb.Auth/RoleAdd",
        "etcdserverpb.Auth/RoleGet",
        "etcdserverpb.Auth/RoleList",
        "etcdserverpb.Auth/RoleDelete",
        "etcdserverpb.Auth/RoleGrantPermission",
        "etcdserverpb.Auth/RoleRevokePermission",
        "etcdserverpb.Auth/Authenticate",
        "etcdserverpb.Auth/AuthStatus",
    ];
    let path = paths.into_iter().find(|whole| whole.ends_with(&format!("/{path}")));
    Request::Call(path.expect("listed"), message)
}

fn any_other_call(rng: &mut Rng) -> Request {
    match rng.u64(..4) {
        0 => Request::Call("etcdserverpb.Maintenance/Alarm", Bytes::new()),
        1 => Request::Call("etcdserverpb.Cluster/MemberList", Bytes::new()),
        2 => Request::Call(
            "v3electionpb.Election/Leader",
            encoded(&LeaderRequest { name: "k".into() }),
        ),
        _ => Request::Call("v3lockpb.Lock/Unlock", encoded(&UnlockRequest { key: any_key(rng) })),
    }
}

pub(crate) fn revision_of(response: &CallResponse) -> Option<i64> {
    let header = match response {
        CallResponse::Range(found) => &found.header,
        CallResponse::Put(found) => &found.header,
        CallResponse::DeleteRange(found) => &found.header,
        CallResponse::Txn(found) => &found.header,
        CallResponse::Compact(found) => &found.header,
        CallResponse::HashKv(found) => &found.header,
        CallResponse::Json(json) => return json["header"]["revision"].as_str()?.parse().ok(),
        CallResponse::Failed { .. } => return None,
    };
    header.as_ref().map(|header| header.revision)
}

/// A request of any kind that may change something.
pub(crate) fn any_change(rng: &mut Rng, revision: i64) -> Request {
    match rng.u64(..10) {
        0..7 => any_request(rng, revision),
        7 => any_lease_call(rng),
        _ => any_auth_call(rng, false),
    }
}

pub(crate) fn any_request(rng: &mut Rng, revision: i64) -> Request {
    match rng.u64(..100) {
        0..30 => Request::Put(any_put(rng)),
        30..42 => Request::DeleteRange(any_delete(rng)),
        42..65 => Request::Range(any_range(rng, revision)),
        65..96 => {
            let mut txn = any_txn(rng, revision, DEPTH_MAX);
            if contains_delete(&txn) {
                clear_ignore_flags(&mut txn);
            }
            Request::Txn(txn)
        }
        96..98 => Request::HashKv(any_revision(rng, revision).max(0)),
        _ => {
            let compacted = revision - rng.i64(-1..=60);
            Request::Compact(CompactionRequest {
                revision: compacted,
                // The compaction is physical, because deleting in the background would race with the hash requests.
                physical: true,
            })
        }
    }
}

fn any_put(rng: &mut Rng) -> PutRequest {
    let ignore_value = rng.one_in(8);
    PutRequest {
        key: any_key(rng),
        value: if ignore_value && !rng.one_in(4) {
            Bytes::new()
        } else {
            any_value(rng)
        },
        lease: if rng.one_in(6) {
            rng.pick(&[1, 2, 3, -1, i64::MAX])
        } else {
            0
        },
        prev_kv: rng.one_in(3),
        ignore_value,
        ignore_lease: rng.one_in(8),
    }
}

fn any_delete(rng: &mut Rng) -> DeleteRangeRequest {
    let (key, range_end) = any_interval(rng);
    DeleteRangeRequest {
        key,
        range_end,
        prev_kv: rng.one_in(2),
    }
}

fn any_range(rng: &mut Rng, revision: i64) -> RangeRequest {
    let (key, range_end) = any_interval(rng);
    let filter = |rng: &mut Rng| {
        if rng.one_in(10) { any_revision(rng, revision) } else { 0 }
    };
    RangeRequest {
        key,
        range_end,
        limit: if rng.one_in(2) { rng.i64(-1..=6) } else { 0 },
        revision: if rng.one_in(3) { any_revision(rng, revision) } else { 0 },
        sort_order: rng.i32(0..=2),
        sort_target: if rng.one_in(3) { rng.i32(0..=4) } else { 0 },
        serializable: rng.one_in(4),
        keys_only: rng.one_in(5),
        count_only: rng.one_in(8),
        min_mod_revision: filter(rng),
        max_mod_revision: filter(rng),
        min_create_revision: filter(rng),
        max_create_revision: filter(rng),
    }
}

fn any_txn(rng: &mut Rng, revision: i64, depth: u32) -> TxnRequest {
    let compares = rng.u64(..3);
    TxnRequest {
        compare: (0..compares).map(|_| any_compare(rng, revision)).collect(),
        success: any_operations(rng, revision, depth),
        failure: any_operations(rng, revision, depth),
    }
}

/// A transaction that deletes a key and then puts it with its old value or lease crashes etcd, whose earlier check
/// still finds the key. `kv.rs` tests that it does not crash holdfast.
fn clear_ignore_flags(txn: &mut TxnRequest) {
    for operation in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut operation.request {
            Some(Operation::RequestPut(put)) => {
                (put.ignore_value, put.ignore_lease) = (false, false);
            }
            Some(Operation::RequestTxn(txn)) => clear_ignore_flags(txn),
            _ => {}
        }
    }
}

pub(crate) fn contains_delete(txn: &TxnRequest) -> bool {
    txn.success
        .iter()
        .chain(&txn.failure)
        .any(|operation| match &operation.request {
            Some(Operation::RequestDeleteRange(_)) => true,
            Some(Operation::RequestTxn(txn)) => contains_delete(txn),
            _ => false,
        })
}

fn any_operations(rng: &mut Rng, revision: i64, depth: u32) -> Vec<RequestOp> {
    let count = rng.u64(..4);
    (0..count).map(|_| any_operation(rng, revision, depth)).collect()
}

fn any_operation(rng: &mut Rng, revision: i64, depth: u32) -> RequestOp {
    let request = match rng.u64(..20) {
        0..8 => Operation::RequestPut(any_put(rng)),
        8..11 => Operation::RequestDeleteRange(any_delete(rng)),
        11..16 => Operation::RequestRange(any_range(rng, revision)),
        _ if depth > 0 => Operation::RequestTxn(any_txn(rng, revision, depth - 1)),
        _ => return RequestOp { request: None },
    };
    RequestOp { request: Some(request) }
}

fn any_compare(rng: &mut Rng, revision: i64) -> Compare {
    let union = match rng.u64(..7) {
        0 => None,
        1 => Some(TargetUnion::CreateRevision(any_revision(rng, revision))),
        2 => Some(TargetUnion::ModRevision(any_revision(rng, revision))),
        3 => Some(TargetUnion::Value(any_value(rng))),
        4 => Some(TargetUnion::Lease(rng.i64(-1..=1))),
        _ => Some(TargetUnion::Version(rng.i64(0..=3))),
    };
    let fitting = match &union {
        None | Some(TargetUnion::Version(_)) => 0,
        Some(TargetUnion::CreateRevision(_)) => 1,
        Some(TargetUnion::ModRevision(_)) => 2,
        Some(TargetUnion::Value(_)) => 3,
        Some(TargetUnion::Lease(_)) => 4,
    };
    let (key, range_end) = any_interval(rng);
    Compare {
        result: if rng.one_in(20) { 9 } else { rng.i32(0..=3) },
        target: if rng.one_in(6) { rng.i32(0..=5) } else { fitting },
        key,
        target_union: union,
        range_end: if rng.one_in(3) { range_end } else { Bytes::new() },
    }
}

/// Usually a recent revision; sometimes none or an invalid one.
fn any_revision(rng: &mut Rng, newest: i64) -> i64 {
    match rng.u64(..12) {
        0 => 0,
        1 => rng.pick(&[-1, i64::MIN, i64::MAX, newest + 1]),
        2 => rng.i64(1..=newest),
        _ => (newest - rng.i64(0..=20)).max(1),
    }
}

fn any_interval(rng: &mut Rng) -> (Bytes, Bytes) {
    let key = any_key(rng);
    let range_end = match rng.u64(..6) {
        0 | 1 => Bytes::new(),
        2 => Bytes::from_static(b"\0"),
        3 => [&key[..], b"\xff"].concat().into(),
        _ => any_key(rng),
    };
    // A range that ends before its start is empty; in etcd, the permission to read it depends on the shape of an
    // internal tree.
    match &range_end[..] != b"\0" && !range_end.is_empty() && range_end <= key {
        true if range_end == key => (key, Bytes::new()),
        true => (range_end, key),
        false => (key, range_end),
    }
}

pub(crate) fn any_key(rng: &mut Rng) -> Bytes {
    let keys: [&'static [u8]; 16] = [
        b"a",
        b"b",
        b"c",
        b"d",
        b"aa",
        b"ab",
        b"b\0",
        b"ba",
        b"\0",
        b"\0\0",
        b"\xff",
        b"\xff\xff",
        b"k/1",
        b"k/2",
        b"k/10",
        b"k/",
    ];
    if rng.one_in(60) {
        Bytes::new()
    } else {
        Bytes::from_static(rng.pick(&keys))
    }
}

fn any_value(rng: &mut Rng) -> Bytes {
    match rng.u64(..10) {
        0 => Bytes::new(),
        1 => vec![b'v'; rng.usize(..5_000)].into(),
        _ => format!("{}", rng.u64(..30)).into(),
    }
}
