//! Sends the same requests to the server under test and to real etcd, and defines when two responses are equal.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use bytes::Bytes;
use holdfast_tests::client::{CALL_TIMEOUT, Client};
use holdfast_tests::dynamic_client::DynamicClient;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::requests::with_token;
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::watch_session::{WatchSession, watch};
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::response_op::Response as Outcome;
use proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, HashKvRequest, HashKvResponse,
    LeaseTimeToLiveRequest, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
    ResponseOp, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse,
};
use proto::mvccpb::KeyValue;
use serde_json::Value;
use tonic::Status;

const FIXTURE: Fixture = PRODUCTION
    .single_member("followers.rs sends these requests to a cluster")
    .plaintext("etcd grants leases to a certificate without a user, and Holdfast does not");

/// A request that is sent to both the server under test and etcd.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Request {
    Range(RangeRequest),
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    HashKv(i64),
    /// Any other unary call, by its path and encoded message.
    Call(&'static str, Bytes),
}

/// A response, without values that always differ between two clusters.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum CallResponse {
    Range(RangeResponse),
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    HashKv(HashKvResponse),
    Json(Value),
    Failed { code: tonic::Code, message: String },
}

impl CallResponse {
    /// The message of an error.
    pub(crate) fn error_message(&self) -> Option<&str> {
        match self {
            CallResponse::Failed { message, .. } => Some(message),
            _ => None,
        }
    }
}

/// The clients of one server.
pub(crate) struct Clients {
    pub(crate) typed: Client,
    /// For [`Request::Call`].
    dynamic: DynamicClient,
}

impl Clients {
    pub(crate) async fn connect(member: &Member) -> Clients {
        Clients {
            typed: member.client(),
            dynamic: DynamicClient::connect(&member.endpoint()).await,
        }
    }
}

impl Request {
    /// Sends this request to one server.
    pub(crate) async fn send(&self, clients: &Clients, token: &str) -> CallResponse {
        let mut kv = clients.typed.kv.clone();
        let response = match self.clone() {
            Request::Range(request) => kv
                .range(with_token(request, token))
                .await
                .map(|a| CallResponse::Range(a.into_inner())),
            Request::Put(request) => kv
                .put(with_token(request, token))
                .await
                .map(|a| CallResponse::Put(a.into_inner())),
            Request::DeleteRange(request) => kv
                .delete_range(with_token(request, token))
                .await
                .map(|a| CallResponse::DeleteRange(a.into_inner())),
            Request::Txn(request) => kv
                .txn(with_token(request, token))
                .await
                .map(|a| CallResponse::Txn(a.into_inner())),
            Request::Compact(request) => kv
                .compact(with_token(request, token))
                .await
                .map(|a| CallResponse::Compact(a.into_inner())),
            Request::HashKv(revision) => {
                let request = with_token(HashKvRequest { revision }, token);
                let response = clients.typed.maintenance.clone().hash_kv(request).await;
                response.map(|a| CallResponse::HashKv(a.into_inner()))
            }
            Request::Call(path, message) => {
                let response = tokio::time::timeout(CALL_TIMEOUT, clients.dynamic.call_encoded(path, &message, token));
                response.await.expect("the server responds").map(CallResponse::Json)
            }
        };
        response.unwrap_or_else(|status| error_response(&status))
    }
}

fn error_response(status: &Status) -> CallResponse {
    CallResponse::Failed {
        code: status.code(),
        message: status.message().to_owned(),
    }
}

/// The server under test and real etcd, both new, at the same revision.
pub(crate) struct ServerPair {
    ours: Member,
    theirs: Member,
    release: EtcdVersion,
    our_clients: Clients,
    their_clients: Clients,
    /// The tokens of each user on both servers.
    tokens: HashMap<String, [String; 2]>,
    /// The watch stream on each server.
    watching: Option<[WatchRecorder; 2]>,
    transcript: Vec<String>,
}

/// The number of earlier requests that are printed with a difference.
const TRANSCRIPT_LINES_SHOWN: usize = 40;

impl ServerPair {
    pub(crate) async fn start() -> ServerPair {
        ServerPair::start_with_release(EtcdVersion::reference()).await
    }

    /// Compares with this release of etcd.
    pub(crate) async fn start_with_release(release: EtcdVersion) -> ServerPair {
        // These tests have no power loss, so they skip slow syncs; a low cost speeds up password hashing.
        let flags = ["--unsafe-no-fsync", "--bcrypt-cost", "4"];
        let ours = FIXTURE.start_with(Product::subject(), &flags).await;
        let theirs = Product::Etcd(release);
        let theirs = FIXTURE.start_with(theirs, &flags).await;
        ServerPair {
            our_clients: Clients::connect(&ours).await,
            their_clients: Clients::connect(&theirs).await,
            ours,
            theirs,
            release,
            tokens: HashMap::new(),
            watching: None,
            transcript: Vec::new(),
        }
    }

    /// Sends a request to both servers. `Err` contains the difference and the preceding requests.
    pub(crate) async fn send_to_both(&mut self, request: &Request) -> Result<CallResponse, String> {
        self.send_to_both_as("", request).await
    }

    /// Like [`ServerPair::send_to_both`], as a user who has authenticated on both servers.
    pub(crate) async fn send_to_both_as(&mut self, user: &str, request: &Request) -> Result<CallResponse, String> {
        let tokens = self.tokens.get(user).cloned().unwrap_or_default();
        let (ours, theirs) = tokio::join!(
            request.send(&self.our_clients, &tokens[0]),
            request.send(&self.their_clients, &tokens[1])
        );
        let own_token = |response: &CallResponse| match response {
            CallResponse::Json(json) => json.get("token").and_then(Value::as_str).map(str::to_owned),
            _ => None,
        };
        if let (Some(own), Some(other)) = (own_token(&ours), own_token(&theirs)) {
            self.tokens.insert("latest".to_owned(), [own, other]);
        }
        for (response, member) in [(&ours, &self.ours), (&theirs, &self.theirs)] {
            let gone = matches!(
                response,
                CallResponse::Failed {
                    code: tonic::Code::Unavailable,
                    ..
                }
            );
            // Two servers that are down would agree on every later response, so the test fails immediately.
            assert!(
                !gone,
                "{:?} does not respond to {request:?}: {response:?}",
                member.product()
            );
        }
        let ours = normalize(request, ours);
        let theirs = normalize(request, theirs);
        self.transcript
            .push(format!("{user:?} asks {request:?}\n      -> {theirs:?}"));
        let explained = || explained_difference(self.release, request, &ours, &theirs).is_some();
        if ours == theirs || explained() {
            return Ok(ours);
        }
        let skipped = self.transcript.len().saturating_sub(TRANSCRIPT_LINES_SHOWN);
        Err(format!(
            "conversation ({skipped} requests before it are left out):\n{}\n  \
             {:?} answered\n      -> {ours:?}\n  {:?} answered\n      -> {theirs:?}",
            self.transcript[skipped..].join("\n"),
            self.ours.product(),
            self.theirs.product(),
        ))
    }

    /// The newest revision, which must be the same on both servers.
    pub(crate) async fn revision(&self) -> i64 {
        let (ours, theirs) = self.revisions().await;
        assert_eq!(ours, theirs, "the revisions differ");
        ours
    }

    /// Deletes every key and brings both servers to the same revision, so that one difference does not cause others.
    pub(crate) async fn resync(&mut self) {
        self.transcript.clear();
        let (ours, theirs) = self.revisions().await;
        let behind = if ours < theirs {
            &self.our_clients.typed
        } else {
            &self.their_clients.typed
        };
        for _ in 0..ours.abs_diff(theirs) {
            behind.put("step", "").await.expect("a put");
        }
        for client in [&self.our_clients.typed, &self.their_clients.typed] {
            client.put("step", "").await.expect("a put");
            let zero = Bytes::from_static(b"\0");
            client.delete(zero.clone(), zero).await.expect("a delete");
        }
    }

    async fn revisions(&self) -> (i64, i64) {
        let of = |found: RangeResponse| found.header.map_or(0, |header| header.revision);
        let ours = of(self.our_clients.typed.all_keys().await);
        let theirs = of(self.their_clients.typed.all_keys().await);
        (ours, theirs)
    }
}

/// The only allowed differences from each release, with their reasons.
fn explained_difference(
    release: EtcdVersion,
    request: &Request,
    ours: &CallResponse,
    theirs: &CallResponse,
) -> Option<&'static str> {
    match release {
        EtcdVersion::V3_7 => difference_from_3_7(request, ours, theirs),
        _ => difference_from_older(request, ours, theirs),
    }
}

fn difference_from_3_7(request: &Request, ours: &CallResponse, theirs: &CallResponse) -> Option<&'static str> {
    (without_leases_of_keys_only_ranges(request, ours.clone()) == *theirs)
        .then_some("for keys_only, etcd 3.7 reads only its index, which does not have the leases")
}

fn without_leases_of_keys_only_ranges(request: &Request, mut response: CallResponse) -> CallResponse {
    fn of_txn(request: &TxnRequest, found: &mut TxnResponse) {
        let branch = executed_branch(request, found);
        for (RequestOp { request }, ResponseOp { response }) in branch.iter().zip(&mut found.responses) {
            match (request, response) {
                (Some(Operation::RequestRange(inner)), Some(Outcome::ResponseRange(found))) => of_range(inner, found),
                (Some(Operation::RequestTxn(inner)), Some(Outcome::ResponseTxn(found))) => of_txn(inner, found),
                _ => {}
            }
        }
    }
    fn of_range(request: &RangeRequest, found: &mut RangeResponse) {
        // To sort by value, etcd reads the whole pairs.
        if request.keys_only && request.sort_target() != SortTarget::Value {
            found.kvs.iter_mut().for_each(|pair| pair.lease = 0);
        }
    }
    match (request, &mut response) {
        (Request::Range(request), CallResponse::Range(found)) => of_range(request, found),
        (Request::Txn(request), CallResponse::Txn(found)) => of_txn(request, found),
        _ => {}
    }
    response
}

/// The known differences of etcd 3.5 and 3.6 from 3.7, which Holdfast follows.
fn difference_from_older(request: &Request, ours: &CallResponse, theirs: &CallResponse) -> Option<&'static str> {
    let errors = [ours.error_message(), theirs.error_message()];
    if let (Request::HashKv(_), [Some(own), Some(other)]) = (request, errors)
        && own.strip_prefix("etcdserver: ") == other.strip_prefix("auth: ")
    {
        return Some("AU-18: etcd 3.5 rejects maintenance calls with the error text of an inner layer");
    }
    if let Request::Call(path, _) = request {
        let needs_root = ["etcdserverpb.Auth/AuthStatus", "etcdserverpb.Maintenance/Alarm"];
        if needs_root.contains(path) && theirs.error_message().is_some() {
            return Some("AU-18: etcd 3.5 requires root for calls that need any user, or none");
        }
        if *path == "etcdserverpb.Auth/RoleGet" && ours.error_message().is_none() {
            return Some("AU-3: 3.5 does not return the permissions of the role root");
        }
    }
    let is_sort_error = ours.error_message() == Some("etcdserver: invalid sort option");
    if is_sort_error && has_invalid_sort(request) {
        return Some("KV-8: etcd checks sort options from 3.6 on, and we report that version or a later one");
    }
    let either = [ours.error_message(), theirs.error_message()];
    if matches!(request, Request::Txn(_))
        && either
            .iter()
            .all(|refusal| refusal.is_some_and(|text| TXN_PRECHECK_ERRORS.contains(&text)))
    {
        return Some(
            "KV-37: which of several faults is named. etcd 3.5 looks at all puts first; 3.6 takes \
             the operations in order, and 3.7 a put's lease before its key, as holdfast does",
        );
    }
    if let (Request::HashKv(_), CallResponse::HashKv(ours), CallResponse::HashKv(theirs)) = (request, ours, theirs) {
        let without = HashKvResponse {
            hash_revision: 0,
            ..*ours
        };
        if without == *theirs {
            return Some("MT-21: hash_revision exists from 3.6 on");
        }
    }
    None
}

/// Errors that a transaction can return after its compares are evaluated and before it makes its first change.
const TXN_PRECHECK_ERRORS: [&str; 4] = [
    "etcdserver: key not found",
    "etcdserver: requested lease not found",
    "etcdserver: mvcc: required revision has been compacted",
    "etcdserver: mvcc: required revision is a future revision",
];

fn has_invalid_sort(request: &Request) -> bool {
    let invalid = |range: &RangeRequest| {
        SortOrder::try_from(range.sort_order).is_err() || SortTarget::try_from(range.sort_target).is_err()
    };
    fn any(txn: &TxnRequest, invalid: &dyn Fn(&RangeRequest) -> bool) -> bool {
        txn.success
            .iter()
            .chain(&txn.failure)
            .any(|operation| match &operation.request {
                Some(Operation::RequestRange(range)) => invalid(range),
                Some(Operation::RequestTxn(txn)) => any(txn, invalid),
                _ => false,
            })
    }
    match request {
        Request::Range(range) => invalid(range),
        Request::Txn(txn) => any(txn, &invalid),
        _ => false,
    }
}

/// The response without the fields that may differ between two members.
pub(crate) fn normalize(request: &Request, mut response: CallResponse) -> CallResponse {
    match (request, &mut response) {
        (Request::Range(request), CallResponse::Range(found)) => normalize_range(request, found),
        (Request::Txn(request), CallResponse::Txn(found)) => normalize_txn(request, found),
        (_, CallResponse::Put(found)) => normalize_header(&mut found.header),
        (_, CallResponse::DeleteRange(found)) => normalize_header(&mut found.header),
        (_, CallResponse::Compact(found)) => normalize_header(&mut found.header),
        (_, CallResponse::HashKv(found)) => normalize_header(&mut found.header),
        (Request::Call(path, _), CallResponse::Json(json)) => normalize_call(path, json),
        _ => {}
    }
    response
}

/// Removes the parts that may differ between two servers: identity, time, and the order of unordered lists.
fn normalize_call(path: &str, json: &mut Value) {
    if let Some(Value::Object(header)) = json.get_mut("header") {
        for name in ["cluster_id", "member_id", "raft_term"] {
            header.remove(name);
        }
    }
    let Value::Object(json) = json else {
        return;
    };
    if json.contains_key("token") {
        json.insert("token".to_owned(), Value::from("a token"));
    }
    match path {
        "etcdserverpb.Lease/LeaseTimeToLive" => {
            // A second may pass between the two responses, so the remaining TTL is not compared.
            if json.get("TTL").is_some_and(|ttl| ttl != "-1") {
                json.remove("TTL");
            }
            sort(json.get_mut("keys"));
        }
        "etcdserverpb.Lease/LeaseLeases" => sort(json.get_mut("leases")),
        "etcdserverpb.Cluster/MemberList" => {
            let members = json.get_mut("members").and_then(Value::as_array_mut);
            for member in members.into_iter().flatten().filter_map(Value::as_object_mut) {
                for name in ["ID", "clientURLs", "peerURLs"] {
                    member.remove(name);
                }
            }
        }
        _ => {}
    }
}

fn sort(list: Option<&mut Value>) {
    if let Some(list) = list.and_then(Value::as_array_mut) {
        list.sort_by_key(ToString::to_string);
    }
}

/// Whether a response is only a progress notification.
fn is_progress(response: &WatchResponse) -> bool {
    response.watch_id == -1 && !response.created && response.events.is_empty()
}

/// A watch stream, and the events of each watcher since the last comparison.
struct WatchRecorder {
    stream: WatchSession,
    received: BTreeMap<i64, Vec<String>>,
    /// Watchers that were created and not cancelled.
    live: BTreeSet<i64>,
    /// Watchers whose revision was compacted. The response to our cancellation may arrive at any time.
    compacted: BTreeSet<i64>,
}

/// A watcher that stays open all the time.
const PERMANENT_WATCH_ID: i64 = 1_000_000;

impl WatchRecorder {
    async fn open(client: &Client, token: &str) -> WatchRecorder {
        let first = WatchCreateRequest {
            watch_id: PERMANENT_WATCH_ID,
            ..watch("always", "", 0)
        };
        let mut stream = WatchSession::open_with(client, token, first).await;
        // Wait here, or this watcher's creation response could be mistaken for the next watcher's.
        stream.created().await;
        WatchRecorder {
            stream,
            received: BTreeMap::new(),
            live: BTreeSet::new(),
            compacted: BTreeSet::new(),
        }
    }

    fn record(&mut self, response: &WatchResponse) {
        // A surplus progress notification contains nothing new.
        if is_progress(response) {
            return;
        }
        if response.canceled && self.compacted.remove(&response.watch_id) {
            return;
        }
        match (response.created, response.canceled) {
            (true, false) => drop(self.live.insert(response.watch_id)),
            (false, true) => drop(self.live.remove(&response.watch_id)),
            _ => {}
        }
        let received = self.received.entry(response.watch_id).or_default();
        if response.created || response.canceled {
            received.push(format!(
                "created {} canceled {} compact_revision {} reason {:?}",
                response.created, response.canceled, response.compact_revision, response.cancel_reason
            ));
        }
        received.extend(response.events.iter().map(|event| format!("{event:?}")));
        if response.compact_revision > 0 {
            // The server sends no progress notification until the client has cancelled this compacted watcher.
            self.compacted.insert(response.watch_id);
            self.stream.cancel(response.watch_id);
        }
    }

    /// Cancels a watcher, if it exists, and waits for the confirmation: etcd may send later events first.
    async fn cancel(&mut self, id: i64) {
        self.stream.cancel(id);
        while self.live.contains(&id) {
            let response = self.stream.next().await;
            self.record(&response);
        }
    }

    /// Receives all events up to a revision.
    async fn receive_until(&mut self, revision: i64) {
        let started = tokio::time::Instant::now();
        loop {
            assert!(
                started.elapsed().as_secs() < 60,
                "no progress to {revision}; received before: {:#?}",
                self.received
            );
            self.stream.request_progress();
            while let Some(response) = self.stream.next_within(Duration::from_millis(50)).await {
                self.record(&response);
                let header = response.header.as_ref();
                if is_progress(&response) && header.is_some_and(|it| it.revision >= revision) {
                    return;
                }
            }
        }
    }
}

impl ServerPair {
    /// Opens a watch stream on each server as `user`, in place of the earlier one.
    pub(crate) async fn open_watch_streams(&mut self, user: &str) {
        let tokens = self.tokens.get(user).cloned().unwrap_or_default();
        let (ours, theirs) = tokio::join!(
            WatchRecorder::open(&self.our_clients.typed, &tokens[0]),
            WatchRecorder::open(&self.their_clients.typed, &tokens[1])
        );
        self.watching = Some([ours, theirs]);
    }

    /// Creates a watcher on both servers and waits for both responses: etcd may send later events first.
    pub(crate) async fn watch(&mut self, create: &WatchCreateRequest) {
        self.transcript.push(format!("watch {create:?}"));
        for recorder in self.watching.iter_mut().flatten() {
            recorder.stream.create(create.clone());
            loop {
                let response = recorder.stream.next().await;
                recorder.record(&response);
                if response.created {
                    break;
                }
            }
        }
    }

    /// Cancels a watcher after all events up to `revision` were compared.
    pub(crate) async fn cancel(&mut self, id: i64, revision: i64) -> Result<(), String> {
        self.compare_watchers(revision).await?;
        self.transcript.push(format!("cancel {id}"));
        for recorder in self.watching.iter_mut().flatten() {
            recorder.cancel(id).await;
        }
        Ok(())
    }

    /// Compares the events of all watchers up to `revision`.
    pub(crate) async fn compare_watchers(&mut self, revision: i64) -> Result<(), String> {
        let Some([ours, theirs]) = &mut self.watching else {
            return Ok(());
        };
        tokio::join!(ours.receive_until(revision), theirs.receive_until(revision));
        let (ours, theirs) = (std::mem::take(&mut ours.received), std::mem::take(&mut theirs.received));
        if ours == theirs {
            return Ok(());
        }
        let ids: BTreeSet<&i64> = ours.keys().chain(theirs.keys()).collect();
        let differ = ids.into_iter().find(|id| ours.get(id) != theirs.get(id));
        let id = differ.expect("they differ");
        let skipped = self.transcript.len().saturating_sub(TRANSCRIPT_LINES_SHOWN);
        Err(format!(
            "conversation ({skipped} requests before it are left out):\n{}\n  watcher {id} of \
             {:?} was told\n      {:#?}\n  and of {:?}\n      {:#?}",
            self.transcript[skipped..].join("\n"),
            self.ours.product(),
            ours.get(id),
            self.theirs.product(),
            theirs.get(id),
        ))
    }

    /// Waits until a lease has ended on both servers.
    pub(crate) async fn wait_for_lease_expiry(&self, id: i64, user: &str) -> Result<(), String> {
        let tokens = self.tokens.get(user).cloned().unwrap_or_default();
        let started = tokio::time::Instant::now();
        for (client, token) in [&self.our_clients.typed, &self.their_clients.typed]
            .into_iter()
            .zip(tokens)
        {
            loop {
                let request = LeaseTimeToLiveRequest { id, keys: false };
                let mut lease = client.lease.clone();
                let response = lease.lease_time_to_live(with_token(request, &token)).await;
                if response.is_ok_and(|told| told.get_ref().ttl == -1) {
                    break;
                }
                if started.elapsed().as_secs() > 30 {
                    return Err(format!("lease {id} does not expire"));
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }

    /// Stores the latest tokens as those of a user.
    pub(crate) fn save_tokens(&mut self, user: &str) {
        if let Some(tokens) = self.tokens.remove("latest") {
            self.tokens.insert(user.to_owned(), tokens);
        }
    }
}

fn normalize_header(header: &mut Option<ResponseHeader>) {
    if let Some(header) = header {
        // Zero stays zero, because fields that etcd omits must be omitted.
        header.cluster_id = header.cluster_id.min(1);
        header.member_id = header.member_id.min(1);
        header.raft_term = header.raft_term.min(1);
    }
}

fn executed_branch<'a>(request: &'a TxnRequest, found: &TxnResponse) -> &'a [RequestOp] {
    if found.succeeded {
        &request.success
    } else {
        &request.failure
    }
}

fn normalize_txn(request: &TxnRequest, found: &mut TxnResponse) {
    normalize_header(&mut found.header);
    let branch = executed_branch(request, found);
    for (RequestOp { request }, ResponseOp { response }) in branch.iter().zip(&mut found.responses) {
        match (request, response) {
            (Some(Operation::RequestRange(inner)), Some(Outcome::ResponseRange(found))) => {
                normalize_range(inner, found);
            }
            (Some(Operation::RequestTxn(inner)), Some(Outcome::ResponseTxn(found))) => {
                normalize_txn(inner, found);
            }
            (_, Some(Outcome::ResponsePut(found))) => normalize_header(&mut found.header),
            (_, Some(Outcome::ResponseDeleteRange(found))) => normalize_header(&mut found.header),
            _ => {}
        }
    }
}

/// KV-14: the order of pairs with equal sort keys is unspecified; with a limit, so is the choice of returned pairs. In
/// that case only the sequence of sort keys is compared.
fn normalize_range(request: &RangeRequest, found: &mut RangeResponse) {
    normalize_header(&mut found.header);
    let Ok(target) = SortTarget::try_from(request.sort_target) else {
        return;
    };
    if target == SortTarget::Key {
        return;
    }
    assert_sorted(request, target, &found.kvs);
    if request.limit > 0 {
        found.kvs = found.kvs.iter().map(|pair| only_sort_key(target, pair)).collect();
    } else {
        found.kvs.sort_by(|one, other| one.key.cmp(&other.key));
    }
}

fn assert_sorted(request: &RangeRequest, target: SortTarget, pairs: &[KeyValue]) {
    // Values are removed after sorting by them.
    if request.keys_only && target == SortTarget::Value {
        return;
    }
    let Ok(order) = SortOrder::try_from(request.sort_order) else {
        return;
    };
    let descending = order == SortOrder::Descend;
    let in_order = pairs.windows(2).all(|pair| {
        let (one, other) = (sort_key(target, &pair[0]), sort_key(target, &pair[1]));
        if descending { one >= other } else { one <= other }
    });
    assert!(in_order, "{request:?} is out of order: {pairs:?}");
}

fn sort_key(target: SortTarget, pair: &KeyValue) -> (i64, Bytes) {
    match target {
        SortTarget::Key => (0, pair.key.clone()),
        SortTarget::Version => (pair.version, Bytes::new()),
        SortTarget::Create => (pair.create_revision, Bytes::new()),
        SortTarget::Mod => (pair.mod_revision, Bytes::new()),
        SortTarget::Value => (0, pair.value.clone()),
    }
}

fn only_sort_key(target: SortTarget, pair: &KeyValue) -> KeyValue {
    let mut only = KeyValue::default();
    match target {
        SortTarget::Key => only.key = pair.key.clone(),
        SortTarget::Version => only.version = pair.version,
        SortTarget::Create => only.create_revision = pair.create_revision,
        SortTarget::Mod => only.mod_revision = pair.mod_revision,
        SortTarget::Value => only.value = pair.value.clone(),
    }
    only
}
