//! Executes a plan in transactions. Each transaction compares its keys' `mod_revision` with the revisions in the plan,
//! which makes it idempotent.
//!
//! A failed batch is bisected until the offending key is isolated. Bisection also discovers the server's limits, which
//! no RPC reports.

use bytes::Bytes;
use holdfast_server::console::print_error;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use proto::mvccpb::KeyValue;
use tonic::Status;

use super::plan::{Plan, State, Step};
use super::session::Session;
use crate::CommandError;
use crate::client::Connection;
use crate::keys::kubernetes::Namespace;
use crate::keys::{display, pages};

/// Maximum keys and bytes per transaction, chosen to stay below etcd's default limits. Batches are also kept small
/// because an undo needs room for one extra batch in the database quota.
pub(super) const BATCH_KEYS_MAX: usize = 100;
pub(super) const BATCH_BYTES_MAX: usize = 256 << 10;
/// Progress is reported after every 5 % of the keys, but at least this many keys apart.
const PROGRESS_KEYS_MIN: usize = 1_000;

/// Executes the pending steps and records their states. The states are recorded even if the run fails halfway.
pub(super) async fn run(
    session: &mut Session<'_>,
    plan: &mut Plan,
    namespace: Option<&Namespace>,
) -> Result<(), CommandError> {
    let mut steps: Vec<&mut Step> = plan
        .steps
        .iter_mut()
        .filter(|step| step.state == State::Pending)
        .collect();
    if let Some(namespace) = namespace.map(Namespace::key) {
        // Owners are older than their dependents. The Namespace object comes last, because the API server lets no
        // controller create objects in a missing namespace, where they would take the place of the old ones.
        let created = |step: &Step| step.desired.as_ref().map(|pair| pair.create_revision);
        steps.sort_by_key(|step| (step.key == namespace && step.observed_revision == 0, created(step)));
    }

    let total = steps.len();
    let (mut keys_max, mut bytes_max) = (BATCH_KEYS_MAX, BATCH_BYTES_MAX);
    // The size of the next batch: halved after a conflict, doubled after a success.
    let mut window = keys_max;
    let (mut finished, mut reported) = (0, 0);
    while finished < total {
        let count = batch_len(&steps[finished..], window.min(keys_max), bytes_max);
        let batch = &mut steps[finished..finished + count];
        let outcome = commit(session, txn(batch))
            .await
            .map_err(|status| session.call_failure("write the keys", &status))?;
        let state = match (outcome, &*batch) {
            (Outcome::Applied, _) => State::Done,
            (Outcome::Conflict, [step]) => step.state_after_write(get(session, &step.key, 0).await?.as_ref()),
            (Outcome::LeaseNotFound, [_]) => State::LeaseLost,
            (Outcome::TooLarge, [step]) => put_large(session, step).await?,
            (Outcome::TooManyOperations, [_]) => {
                let text = "the server allows no transactions; raise its --max-txn-ops";
                return Err(CommandError::environment(text));
            }
            (outcome, batch) => {
                match outcome {
                    Outcome::TooManyOperations => keys_max = count / 2,
                    Outcome::TooLarge => {
                        bytes_max = batch.iter().map(|step| step.bytes()).sum::<usize>() / 2;
                    }
                    _ => window = count / 2,
                }
                continue;
            }
        };
        for step in batch {
            step.state = state;
        }
        window = keys_max.min(window * 2);
        finished += count;
        if finished - reported >= PROGRESS_KEYS_MIN.max(total / 20) {
            print_error(&format!("progress: {finished} of {total} keys"));
            reported = finished;
        }
    }
    Ok(())
}

/// Returns how many steps from the start of `steps` fit into one batch. The result is at least one.
fn batch_len(steps: &[&mut Step], keys_max: usize, bytes_max: usize) -> usize {
    let mut bytes = 0;
    steps
        .iter()
        .take(keys_max)
        .take_while(|step| {
            bytes += step.bytes();
            bytes <= bytes_max
        })
        .count()
        .max(1)
}

#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Applied,
    /// A key has changed since the plan was made.
    Conflict,
    LeaseNotFound,
    TooLarge,
    TooManyOperations,
}

/// Returns the outcome if the status shows that the server rejected the request and did not apply it. Any other status
/// is returned as an error.
fn outcome_of(status: Status) -> Result<Outcome, Status> {
    let mut outcomes = [
        ("requested lease not found", Outcome::LeaseNotFound),
        ("too many operations", Outcome::TooManyOperations),
        ("too large", Outcome::TooLarge),
        // The error message of Go's gRPC library.
        ("larger than max", Outcome::TooLarge),
    ]
    .into_iter();
    let found = outcomes.find(|(text, _)| status.message().contains(text));
    found.map(|(_, outcome)| outcome).ok_or(status)
}

async fn commit(session: &mut Session<'_>, txn: TxnRequest) -> Result<Outcome, Status> {
    let response = session.call(async |connection| {
        let mut client = KvClient::new(connection.channel.clone());
        client.txn(connection.request(txn.clone())).await
    });
    match response.await {
        Ok(response) if response.get_ref().succeeded => Ok(Outcome::Applied),
        Ok(_) => Ok(Outcome::Conflict),
        Err(status) => outcome_of(status),
    }
}

/// Writes a value that fits into a put, but not into a transaction. A put is unconditional, so the key is read before
/// and after the put. If the put overwrote a concurrent write by another client, that client's value is restored.
async fn put_large(session: &mut Session<'_>, step: &Step) -> Result<State, CommandError> {
    let Some(desired) = &step.desired else {
        return Ok(State::TooLarge);
    };
    let written = session.call(async |connection| {
        let (current, _) = pages::get(connection, &step.key, 0).await?;
        if !step.is_unchanged(current.as_ref()) {
            return Ok(Err(step.state_after_write(current.as_ref())));
        }
        put(connection, desired).await.map(Ok)
    });
    let revision = match written.await.map_err(outcome_of) {
        Ok(Ok(revision)) => revision,
        Ok(Err(state)) => return Ok(state),
        Err(Ok(Outcome::LeaseNotFound)) => return Ok(State::LeaseLost),
        Err(Ok(_)) => return Ok(State::TooLarge),
        Err(Err(status)) => return Err(session.call_failure("write the keys", &status)),
    };
    let replaced = get(session, &step.key, revision - 1).await?;
    if step.is_unchanged(replaced.as_ref()) {
        return Ok(State::Done);
    }
    let mut rollback = Step {
        key: step.key.clone(),
        observed_revision: revision,
        desired: replaced,
        state: State::Pending,
    };
    match commit(session, txn(&[&mut rollback])).await {
        Ok(Outcome::Applied | Outcome::Conflict) => Ok(State::Conflict),
        _ => Err(CommandError::environment(format!(
            "{} is too large for a transaction, and undo has overwritten a concurrent write; that value is in \
             revision {}",
            display::key(&step.key),
            revision - 1
        ))),
    }
}

/// Returns the revision of the put.
async fn put(connection: &Connection, pair: &KeyValue) -> Result<i64, Status> {
    let mut client = KvClient::new(connection.channel.clone());
    let response = client.put(connection.request(put_request(pair))).await?;
    let header = response.into_inner().header;
    Ok(header.map_or(0, |header| header.revision))
}

async fn get(session: &mut Session<'_>, key: &[u8], revision: i64) -> Result<Option<KeyValue>, CommandError> {
    let read = session
        .call(async |connection| pages::get(connection, key, revision).await)
        .await;
    Ok(read.map_err(|status| session.call_failure("read a key", &status))?.0)
}

fn put_request(pair: &KeyValue) -> PutRequest {
    PutRequest {
        key: pair.key.clone(),
        value: pair.value.clone(),
        lease: pair.lease,
        ..Default::default()
    }
}

fn txn(steps: &[&mut Step]) -> TxnRequest {
    let compares = steps.iter().map(|step| Compare {
        key: step.key.clone(),
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(step.observed_revision)),
        range_end: Bytes::new(),
    });
    let operations = steps.iter().map(|step| RequestOp {
        request: Some(match &step.desired {
            Some(pair) => Operation::RequestPut(put_request(pair)),
            None => Operation::RequestDeleteRange(DeleteRangeRequest {
                key: step.key.clone(),
                ..Default::default()
            }),
        }),
    });
    TxnRequest {
        compare: compares.collect(),
        success: operations.collect(),
        failure: Vec::new(),
    }
}
