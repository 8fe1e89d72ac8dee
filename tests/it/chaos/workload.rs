//! The workload: clients that keep sending requests during all faults.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use holdfast_tests::client::Client;
use holdfast_tests::history::{Action, Call, CallResult, Condition, Keys, Pair, Step};
use holdfast_tests::random::{self, Choices};
use holdfast_tests::requests::{self, with_token};
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::response_op::Response as Outcome;
use proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest,
    PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};
use proto::mvccpb::KeyValue;
use tokio::time::Instant;
use tonic::Status;

/// The timeout of a call. It is longer than an election, but shorter than the server's own timeout.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// The number of keys that are written one at a time.
const REGISTERS: u64 = 6;
/// The number of keys that are written together and have leases.
const SHARED: u64 = 6;
/// How far back reads of old revisions go.
const REVISIONS_BACK: u64 = 300;
const KEEP_ALIVE_EVERY: Duration = Duration::from_millis(400);
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// Keys that are only written individually.
pub(super) fn registers() -> impl Iterator<Item = String> {
    (0..REGISTERS).map(|number| format!("r{number}"))
}

/// The range of all keys.
pub(super) fn all_keys() -> Keys {
    Keys::range("r", "t")
}

/// A client that sends one request at a time, to one member after the other.
pub(super) struct WorkloadClient {
    number: u64,
    rng: Rng,
    start: Instant,
    clients: Vec<Client>,
    token: String,
    calls: Vec<Call>,
    /// The last value and revision that this client has seen for each key.
    seen: HashMap<String, (String, i64)>,
    newest: i64,
    lease: Option<HeldLease>,
    leases: i64,
}

/// A lease that a workload client holds and renews.
#[derive(Clone, Copy)]
struct HeldLease {
    id: i64,
    renewed: Instant,
}

impl WorkloadClient {
    pub(super) fn new(number: u64, urls: &[String], token: &str, seed: u64, start: Instant) -> WorkloadClient {
        WorkloadClient {
            number,
            rng: random::generator(seed ^ (number + 1) << 32),
            start,
            clients: urls.iter().map(|url| Client::with_timeout(url, TIMEOUT)).collect(),
            token: token.to_owned(),
            calls: Vec::new(),
            seen: HashMap::new(),
            newest: 0,
            lease: None,
            leases: 0,
        }
    }

    pub(super) async fn run(mut self, stop: Arc<AtomicBool>) -> Vec<Call> {
        while !stop.load(Ordering::Relaxed) {
            let action = self.next();
            let client = self.rng.pick(&self.clients);
            let call = call(&client, &self.token, action, self.start).await;
            self.observe(&call);
            let pause = if call.response.is_some() { 0 } else { 20 } + self.rng.u64(..20);
            self.calls.push(call);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        self.calls
    }

    fn observe(&mut self, call: &Call) {
        match (&call.action, &call.response) {
            (Action::Read { keys, at: 0 }, Some(CallResult::Pairs { revision, pairs })) => {
                self.newest = self.newest.max(*revision);
                self.seen.retain(|key, _| !keys.contains(key));
                let seen = pairs.iter().cloned().map(|it| (it.key, (it.value, it.revision)));
                self.seen.extend(seen);
            }
            (
                action,
                Some(CallResult::Written {
                    revision, done: true, ..
                }),
            ) => {
                for step in action.steps() {
                    if let Step::Put { key, value, .. } = step {
                        self.seen.insert(key.clone(), (value.clone(), *revision));
                    }
                }
            }
            // Another user has taken the lease over.
            (
                Action::Write {
                    only_if: Some(condition),
                    ..
                },
                _,
            ) => {
                self.seen.remove(&condition.key);
            }
            (Action::Grant { lease, .. }, Some(_)) => {
                let renewed = self.start + call.begin;
                self.lease = Some(HeldLease { id: *lease, renewed });
            }
            (Action::KeepAlive { .. }, Some(CallResult::LeaseNotFound)) => self.lease = None,
            (Action::KeepAlive { lease }, Some(_)) => {
                let renewed = self.start + call.begin;
                self.lease = Some(HeldLease { id: *lease, renewed });
            }
            _ => {}
        }
    }

    fn next(&mut self) -> Action {
        if let Some(held) = self.lease
            && held.renewed.elapsed() > KEEP_ALIVE_EVERY
        {
            return Action::KeepAlive { lease: held.id };
        }
        let register = format!("r{}", self.rng.u64(..REGISTERS));
        match self.rng.u64(..24) {
            0..=4 => Action::put(&register, &self.value()),
            5..=7 => self.compare_and_swap(&register, vec![self.put(&register)]),
            8 => delete(Keys::one(&register)),
            9..=12 => read(Keys::one(&register), 0),
            13 => read(all_keys(), 0),
            14 | 15 => {
                let at = self.newest - self.rng.u64(..REVISIONS_BACK) as i64;
                read(all_keys(), at.max(0))
            }
            16 => delete(Keys::one(&self.shared())),
            17..=19 => self.transaction(),
            20 => self.delete_several(),
            21 => match self.lease.take() {
                Some(held) if self.rng.one_in(2) => Action::Revoke { lease: held.id },
                // The old lease is left to expire.
                _ => self.grant(),
            },
            _ if self.lease.is_none() => self.grant(),
            _ => {
                let key = self.shared();
                write(vec![self.put(&key)])
            }
        }
    }

    /// A transaction that puts or deletes one to three keys. The first operation is always a put.
    fn transaction(&mut self) -> Action {
        let first = self.rng.u64(..SHARED);
        let several = (first..=first + self.rng.u64(..3)).map(|number| format!("s{}", number % SHARED));
        let mut steps = Vec::new();
        for key in several {
            let is_put = steps.is_empty() || !self.rng.one_in(3);
            steps.push(if is_put {
                self.put(&key)
            } else {
                Step::Delete(Keys::one(&key))
            });
        }
        if self.rng.one_in(2) {
            self.compare_and_swap(&format!("s{first}"), steps)
        } else {
            write(steps)
        }
    }

    /// A transaction that deletes a range of keys, and puts a key that follows the range.
    fn delete_several(&mut self) -> Action {
        let end = 1 + self.rng.u64(..SHARED - 1);
        let range = Keys::range("s0", &format!("s{end}"));
        write(vec![Step::Delete(range), self.put(&format!("s{end}"))])
    }

    fn grant(&mut self) -> Action {
        self.leases += 1;
        Action::Grant {
            lease: (self.number as i64 + 1) << 32 | self.leases,
            seconds: self.rng.i64(1..=4),
        }
    }

    /// A put of `key`. A shared key is attached to this client's lease, if the client has a lease.
    fn put(&self, key: &str) -> Step {
        let lease = self.lease.filter(|_| key.starts_with('s'));
        Step::Put {
            key: key.to_owned(),
            value: self.value(),
            lease: lease.map_or(0, |held| held.id),
        }
    }

    fn compare_and_swap(&self, key: &str, steps: Vec<Step>) -> Action {
        let seen = self.seen.get(key).cloned();
        let key = key.to_owned();
        let only_if = Some(Condition { key, seen });
        Action::Write { only_if, steps }
    }

    fn shared(&mut self) -> String {
        format!("s{}", self.rng.u64(..SHARED))
    }

    fn value(&self) -> String {
        format!("{}/{}", self.number, self.calls.len())
    }
}

fn write(steps: Vec<Step>) -> Action {
    let only_if = None;
    Action::Write { only_if, steps }
}

fn delete(keys: Keys) -> Action {
    write(vec![Step::Delete(keys)])
}

fn read(keys: Keys, at: i64) -> Action {
    Action::Read { keys, at }
}

/// Calls a member and records the result. An error leaves the outcome unknown.
pub(super) async fn call(client: &Client, token: &str, action: Action, start: Instant) -> Call {
    let begin = start.elapsed();
    let result = tokio::time::timeout(TIMEOUT, execute(client, token, &action)).await;
    let response = result.ok().and_then(Result::ok);
    Call {
        begin,
        end: response.is_some().then(|| start.elapsed()),
        action,
        response,
    }
}

async fn execute(client: &Client, token: &str, action: &Action) -> Result<CallResult, Status> {
    let mut lease_client = client.lease.clone();
    match action {
        Action::Write { only_if, steps } => execute_write(client, token, only_if.as_ref(), steps).await,
        Action::Read { keys, at } => {
            let request = RangeRequest {
                key: keys.first.clone().into(),
                range_end: keys.end.clone().into(),
                revision: *at,
                ..RangeRequest::default()
            };
            let found = client.kv.clone().range(with_token(request, token)).await;
            match found {
                Err(status) if status.message() == COMPACTED => Ok(CallResult::Compacted),
                found => {
                    let found = found?.into_inner();
                    Ok(CallResult::Pairs {
                        revision: revision(found.header),
                        pairs: found.kvs.iter().map(pair).collect(),
                    })
                }
            }
        }
        Action::Grant { lease, seconds } => {
            let (id, ttl) = (*lease, *seconds);
            let request = with_token(LeaseGrantRequest { id, ttl }, token);
            let granted = lease_client.lease_grant(request).await?.into_inner();
            let seconds = granted.ttl;
            Ok(CallResult::LeaseAlive { seconds })
        }
        Action::KeepAlive { lease } => {
            let requests = tokio_stream::once(LeaseKeepAliveRequest { id: *lease });
            let responses = lease_client.lease_keep_alive(with_token(requests, token)).await;
            let response = responses?.into_inner().message().await?;
            match response.ok_or_else(|| Status::unknown("no answer"))?.ttl {
                ..=0 => Ok(CallResult::LeaseNotFound),
                seconds => Ok(CallResult::LeaseAlive { seconds }),
            }
        }
        Action::Revoke { lease } => {
            let request = with_token(LeaseRevokeRequest { id: *lease }, token);
            let revoked = lease_client.lease_revoke(request).await?.into_inner();
            let revision = revision(revoked.header);
            Ok(CallResult::Done { revision })
        }
        Action::Compact { revision: at } => {
            let request = CompactionRequest {
                revision: *at,
                physical: false,
            };
            let compacted = client.kv.clone().compact(with_token(request, token)).await?;
            let revision = revision(compacted.into_inner().header);
            Ok(CallResult::Done { revision })
        }
    }
}

async fn execute_write(
    client: &Client,
    token: &str,
    only_if: Option<&Condition>,
    steps: &[Step],
) -> Result<CallResult, Status> {
    let mut kv = client.kv.clone();
    let (header, done, deleted) = match (only_if, steps) {
        (None, [step @ Step::Put { .. }]) => {
            let put = kv.put(with_token(put_request(step), token)).await?;
            (put.into_inner().header, true, 0)
        }
        (None, [Step::Delete(keys)]) => {
            let deleted = kv
                .delete_range(with_token(delete_request(keys), token))
                .await?
                .into_inner();
            (deleted.header, true, deleted.deleted)
        }
        _ => {
            let request = TxnRequest {
                compare: only_if.map(compare).into_iter().collect(),
                success: steps.iter().map(operation).collect(),
                failure: vec![],
            };
            let txn_response = kv.txn(with_token(request, token)).await?.into_inner();
            let deleted = txn_response.responses.iter().map(|response| match &response.response {
                Some(Outcome::ResponseDeleteRange(deleted)) => deleted.deleted,
                _ => 0,
            });
            (txn_response.header, txn_response.succeeded, deleted.sum())
        }
    };
    let revision = revision(header);
    Ok(CallResult::Written {
        revision,
        done,
        deleted,
    })
}

fn compare(condition: &Condition) -> Compare {
    let seen = condition.seen.as_ref().map_or(0, |(_, revision)| *revision);
    Compare {
        key: condition.key.clone().into(),
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(seen)),
        ..Compare::default()
    }
}

fn operation(step: &Step) -> RequestOp {
    let request = match step {
        Step::Put { .. } => Operation::RequestPut(put_request(step)),
        Step::Delete(keys) => Operation::RequestDeleteRange(delete_request(keys)),
    };
    requests::op(request)
}

fn put_request(step: &Step) -> PutRequest {
    match step {
        Step::Put { key, value, lease } => PutRequest {
            key: key.clone().into(),
            value: value.clone().into(),
            lease: *lease,
            ..PutRequest::default()
        },
        Step::Delete(_) => unreachable!("a put"),
    }
}

fn delete_request(keys: &Keys) -> DeleteRangeRequest {
    requests::delete(keys.first.clone(), keys.end.clone())
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.expect("every response has a header").revision
}

/// Converts a key from the API.
pub(super) fn pair(wire: &KeyValue) -> Pair {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Pair {
        key: text(&wire.key),
        value: text(&wire.value),
        created: wire.create_revision,
        revision: wire.mod_revision,
        version: wire.version,
        lease: wire.lease,
    }
}
