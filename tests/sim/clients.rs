//! The clients of the cluster, and what they can rely on: each response must match the model at its revision, and no
//! response may be older than one that arrived before the request began.
//!
//! This checks linearizability in linear time, because the revisions in the responses give the order in which the calls
//! took effect.

use std::sync::Arc;

use bytes::Bytes;
use fastrand::Rng;
use holdfast_tests::random::Choices;
use member::ProposalContent;
use mvcc::{KeyRange, KeyValue, RangeQuery, View};
use prost::Message;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request as OperationRequest;
use proto::etcdserverpb::{
    self as wire, CompactionRequest, DeleteRangeRequest, InternalRaftRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RequestHeader, RequestOp, TxnRequest,
};
use state_machine::AppliedEntry;

use crate::leases::LeaseChecker;
use crate::member::Member;
use crate::model::Model;
use crate::planted_bugs::Bug;
use crate::scenario::{MILLISECOND, Micros, SECOND, Scenario};
use crate::world::{Failure, World};

/// How long a client waits for a response; after that the outcome of its request is unknown.
const TIMEOUT: Micros = 3 * SECOND;

/// A client's call to a member.
pub(crate) enum Call {
    /// Appends this request to the log.
    Write(Bytes),
    /// A linearizable read of all keys.
    Read,
    /// A serializable read of all keys.
    SerializableRead,
    /// A keepalive for this lease.
    Renew(i64),
}

/// A client, with at most one request in flight.
#[derive(Default)]
pub(crate) struct Client {
    number: u64,
    calls: u64,
    /// The host to which the client sends its requests.
    pub(crate) host: u64,
    /// The id of the request in flight.
    pub(crate) pending_request: Option<u64>,
    /// The time at which the pending request began.
    since: Micros,
    /// The highest revision of any response that arrived before the pending request began.
    min_revision: i64,
    /// The key that the client read last, and its mod revision.
    known: Option<(Bytes, i64)>,
    leases: Vec<i64>,
}

/// All clients and their shared knowledge.
pub(crate) struct Clients {
    scenario: Arc<Scenario>,
    pub(crate) all: Vec<Client>,
    /// The highest revision of any linearizable response.
    acknowledged_revision: i64,
    pub(crate) acknowledged_writes: u64,
    pub(crate) reads: u64,
    pub(crate) leases: LeaseChecker,
    /// Sends requests without waiting for responses.
    flood_client: Client,
}

/// The index of the client that ignores all responses.
const FLOOD_CLIENT: u64 = 0xff;

impl Clients {
    pub(crate) fn new(scenario: &Arc<Scenario>) -> Clients {
        let client = |number: u64| Client {
            number,
            host: (number - 1) % scenario.members + 1,
            ..Client::default()
        };
        Clients {
            scenario: scenario.clone(),
            all: (1..=scenario.clients as u64).map(client).collect(),
            acknowledged_revision: 1,
            acknowledged_writes: 0,
            reads: 0,
            leases: LeaseChecker::default(),
            flood_client: client(FLOOD_CLIENT),
        }
    }

    /// A write whose response is ignored, and its id.
    pub(crate) fn flood_write(&mut self, rng: &mut Rng) -> (u64, ProposalContent) {
        let id = self.flood_client.next_id();
        let data = self.flood_client.write(id, &self.scenario, rng);
        (id, ProposalContent::Request(data))
    }

    /// The client that waits for the response to a request.
    fn waiting(&mut self, request: u64) -> Option<&mut Client> {
        let client = self.all.get_mut(client_index(request))?;
        Some(client).filter(|client| client.pending_request == Some(request))
    }

    /// Ends a client's wait for a request and returns the client. Returns `None` if the client has already timed out.
    fn release(&mut self, request: u64) -> Option<&mut Client> {
        let client = self.waiting(request)?;
        client.pending_request = None;
        Some(client)
    }

    /// Chooses the next request of a client.
    fn next_call(&mut self, index: usize, now: Micros, rng: &mut Rng) -> (u64, Call) {
        let id = self.start_request(index, now);
        let (min_revision, odds) = (self.acknowledged_revision, self.scenario.compaction_odds);
        let client = &mut self.all[index];
        let call = match rng.u64(..10) {
            _ if index < self.scenario.readers => Call::Read,
            _ if !client.leases.is_empty() && rng.one_in(4) => Call::Renew(rng.pick(&client.leases)),
            _ if odds > 0 && rng.one_in(odds) => Call::Write(encode(id, |request| {
                let revision = (min_revision - rng.u64(..8) as i64).max(1);
                request.compaction = Some(CompactionRequest {
                    revision,
                    physical: false,
                });
            })),
            0..=3 => Call::Read,
            4 => Call::SerializableRead,
            _ => Call::Write(client.write(id, &self.scenario, rng)),
        };
        (id, call)
    }

    /// Starts a request: its response must include every write that was acknowledged before.
    fn start_request(&mut self, index: usize, now: Micros) -> u64 {
        let client = &mut self.all[index];
        let id = client.next_id();
        client.pending_request = Some(id);
        client.since = now;
        client.min_revision = self.acknowledged_revision;
        id
    }

    /// Handles the response to a write.
    pub(crate) fn on_write_response(&mut self, applied: &AppliedEntry, model: &Model) -> Result<(), String> {
        let id = applied.id.0;
        let effect = model
            .effect(id)
            .ok_or_else(|| format!("request {id:x} was acknowledged before it was committed"))?;
        if applied.result != effect.result || applied.revision.0 != effect.revision {
            return Err(format!(
                "the response to request {id:x} was {applied:?}, the model expects {effect:?}"
            ));
        }
        let Some(client) = self.release(id) else {
            return Ok(());
        };
        if effect.revision < client.min_revision + i64::from(effect.changed) {
            return Err(format!(
                "request {id:x} took effect at revision {}, but {} was acknowledged before it began",
                effect.revision, client.min_revision
            ));
        }
        // The lease has the id of the request that granted it.
        let lease = id as i64;
        let (since, is_grant) = (client.since, client.leases.contains(&lease));
        self.acknowledged_revision = self.acknowledged_revision.max(effect.revision);
        self.acknowledged_writes += 1;
        if is_grant {
            self.leases.renewed(lease, since, self.scenario.lease_ttl)
        } else {
            Ok(())
        }
    }

    /// Handles the response to a keepalive: the TTL, or 0 if the lease does not exist.
    pub(crate) fn on_renewal_response(&mut self, id: u64, lease: i64, ttl: i64) -> Result<(), String> {
        let Some(client) = self.release(id) else {
            return Ok(());
        };
        let since = client.since;
        if ttl == 0 {
            client.leases.retain(|other| *other != lease);
        }
        self.acknowledged_writes += 1;
        match ttl {
            0 => self.leases.check_gone(lease),
            _ => self.leases.renewed(lease, since, ttl),
        }
    }

    /// Handles the response to a read of all keys.
    pub(crate) fn on_read_response(
        &mut self,
        id: u64,
        is_linearizable: bool,
        view: &View,
        model: &Model,
    ) -> Result<(), Failure> {
        check_content(view, model)?;
        let Some(client) = self.release(id) else {
            return Ok(());
        };
        let revision = view.revision().0;
        let pairs: Vec<&KeyValue> = model.at(revision).collect();
        let known = pairs.get(id as usize % pairs.len().max(1));
        client.known = known
            .map(|pair| (pair.key_bytes(), pair.mod_revision.0))
            .filter(|(key, _)| &key[..] != b"both");
        if is_linearizable {
            let min_revision = client.min_revision;
            if revision < min_revision {
                return Err(format!(
                    "read {id:x} returned revision {revision}, but {min_revision} was acknowledged before it began"
                )
                .into());
            }
            self.acknowledged_revision = self.acknowledged_revision.max(revision);
            self.reads += 1;
        }
        Ok(())
    }
}

/// The index of the client that made a request.
fn client_index(request: u64) -> usize {
    (request >> 40) as usize - 1
}

impl Client {
    fn next_id(&mut self) -> u64 {
        self.calls += 1;
        self.number << 40 | self.calls
    }

    fn write(&mut self, id: u64, scenario: &Scenario, rng: &mut Rng) -> Bytes {
        let key = Bytes::from(format!("k{}", rng.u64(..scenario.keys)));
        let value = Bytes::from(format!("{id:x}{}", ".".repeat(rng.usize(..80))));
        let put = PutRequest {
            key: key.clone(),
            value,
            prev_kv: rng.one_in(2),
            ..PutRequest::default()
        };
        let choice = rng.u64(..14);
        encode(id, |request| match choice {
            0 | 1 => {
                let range_end = if rng.one_in(3) { "k3" } else { "" };
                request.delete_range = Some(DeleteRangeRequest {
                    key,
                    range_end: range_end.into(),
                    prev_kv: false,
                });
            }
            2..=4 => request.txn = Some(self.compare_and_put(&put)),
            5 => {
                let (id, ttl) = (id as i64, scenario.lease_ttl);
                self.leases.push(id);
                request.lease_grant = Some(LeaseGrantRequest { id, ttl });
            }
            6 if !self.leases.is_empty() => {
                let index = rng.usize(..self.leases.len());
                let id = self.leases.remove(index);
                request.lease_revoke = Some(LeaseRevokeRequest { id });
            }
            7 | 8 if !self.leases.is_empty() => {
                let lease = rng.pick(&self.leases);
                request.put = Some(PutRequest { lease, ..put });
            }
            _ => request.put = Some(put),
        })
    }

    /// Puts the key if it has not changed since this client read it; otherwise puts another one.
    fn compare_and_put(&self, put: &PutRequest) -> TxnRequest {
        let (key, revision) = self.known.clone().unwrap_or((put.key.clone(), 0));
        let compare = wire::Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Mod as i32,
            key: key.clone(),
            range_end: Bytes::new(),
            target_union: Some(TargetUnion::ModRevision(revision)),
        };
        let operation = |key: Bytes| RequestOp {
            request: Some(OperationRequest::RequestPut(PutRequest {
                key,
                value: put.value.clone(),
                ..PutRequest::default()
            })),
        };
        TxnRequest {
            compare: vec![compare],
            success: vec![operation(key), operation("both".into())],
            failure: vec![operation("lost".into())],
        }
    }
}

pub(crate) fn encode(id: u64, fill: impl FnOnce(&mut InternalRaftRequest)) -> Bytes {
    let mut request = InternalRaftRequest {
        header: Some(RequestHeader {
            id,
            ..RequestHeader::default()
        }),
        ..InternalRaftRequest::default()
    };
    fill(&mut request);
    request.encode_to_vec().into()
}

/// Checks that a state is exactly that of the model at its revision.
pub(crate) fn check_content(view: &View, model: &Model) -> Result<(), Failure> {
    let revision = view.revision().0;
    if revision > model.revision() {
        return Err(format!("revision {revision} is not committed").into());
    }
    let found = view.range(&RangeQuery::new(KeyRange::All))?.pairs;
    if model.at(revision).eq(&found) {
        Ok(())
    } else {
        let expected: Vec<_> = model.at(revision).collect();
        Err(format!("at revision {revision} there is {found:?}, not {expected:?}").into())
    }
}

impl Member {
    /// Executes a client's call.
    fn call(&mut self, request: u64, call: Call, world: &mut World) -> Result<(), Failure> {
        match call {
            Call::SerializableRead => self.serve_read(request, false, world)?,
            _ if !self.is_voter() => world.abort_request(request),
            Call::Write(data) => {
                self.waiting.insert(request);
                self.enqueue(move |member| {
                    member.propose(request, ProposalContent::Request(data), None);
                });
            }
            Call::Read if self.reads_locally() => self.serve_read(request, true, world)?,
            Call::Renew(lease) if self.has_bug(Bug::RenewalWithoutQuorum) => {
                self.renew(request, lease, world)?;
            }
            // Another leader may already exist and have revoked a lease, so a quorum must confirm the leadership first.
            Call::Renew(lease) => self.enqueue(move |member| member.read((request, Some(lease)))),
            Call::Read => self.enqueue(move |member| member.read((request, None))),
        }
        Ok(())
    }

    pub(crate) fn serve_read(&self, read: u64, is_linearizable: bool, world: &mut World) -> Result<(), Failure> {
        let (clients, view) = (&mut world.clients, &self.applier.view);
        clients.on_read_response(read, is_linearizable, view, &world.model)
    }
}

impl World {
    pub(crate) fn client_turn(&mut self, index: usize) -> Result<(), Failure> {
        let wait = self.random_delay(self.scenario.client_gap);
        self.after(wait, move |world| world.client_turn(index));
        if !self.clients_active || self.clients.all[index].pending_request.is_some() {
            return Ok(());
        }
        if self.rng.one_in(self.scenario.switch_odds) {
            self.switch_host(index);
        }
        let (request, call) = self.clients.next_call(index, self.now, &mut self.rng);
        self.call(request, call);
        Ok(())
    }

    /// Starts a linearizable read through a host.
    pub(crate) fn read_through(&mut self, host: u64) {
        self.clients.all[0].host = host;
        let request = self.clients.start_request(0, self.now);
        self.call(request, Call::Read);
    }

    fn call(&mut self, request: u64, call: Call) {
        let host = self.clients.all[client_index(request)].host;
        let Some(instance) = self.running_instance(host) else {
            self.abort_request(request);
            return;
        };
        let wait = self.random_delay(MILLISECOND);
        self.at_host(wait, host, move |world| {
            world.step(instance, |member, world| member.call(request, call, world))
        });
        self.after(TIMEOUT, move |world| {
            if world.clients.waiting(request).is_some() {
                world.log(|| format!("request {request:x} to {host} gets no response"));
                if let Some(member) = world.member(instance) {
                    member.waiting.remove(&request);
                }
                world.abort_request(request);
            }
            Ok(())
        });
    }

    fn switch_host(&mut self, index: usize) {
        self.clients.all[index].host = self.rng.pick(&self.host_ids());
    }

    /// The client waiting for this request, if any, abandons it and switches to another member.
    pub(crate) fn abort_request(&mut self, request: u64) {
        if self.clients.release(request).is_some() {
            self.switch_host(client_index(request));
        }
    }

    pub(crate) fn break_connections(&mut self, host: u64) {
        let broken: Vec<u64> = self
            .clients
            .all
            .iter()
            .filter(|client| client.host == host)
            .filter_map(|client| client.pending_request)
            .collect();
        broken.into_iter().for_each(|it| self.abort_request(it));
    }
}
