//! The clients of the cluster, and what they can rely on: each response must match the model at its revision, and no
//! response may be older than one that arrived before the request began.
//!
//! This checks linearizability in linear time, because the revisions in the responses give the order in which the calls
//! took effect.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_tests::dice::Dice;
use member::Content;
use mvcc::{KeyRange, KeyValue, RangeQuery, View};
use prost::Message;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request as OperationRequest;
use proto::etcdserverpb::{
    self as wire, CompactionRequest, DeleteRangeRequest, InternalRaftRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RequestHeader, RequestOp, TxnRequest,
};
use state_machine::Applied;

use crate::leases::LeasePromises;
use crate::member::Member;
use crate::model::Model;
use crate::planted::Bug;
use crate::scenario::{MILLISECOND, Micros, SECOND, Scenario};
use crate::world::{Failure, World};

/// How long a client waits for a response; after that the outcome of its request is unknown.
const PATIENCE: Micros = 3 * SECOND;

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
    /// The host that it calls.
    pub(crate) host: u64,
    /// The id of the request in flight.
    pub(crate) waits_for: Option<u64>,
    /// The time at which that request began.
    since: Micros,
    /// The highest revision of any response before that request.
    floor: i64,
    /// The key that the client read last, and its mod revision.
    known: Option<(Bytes, i64)>,
    leases: Vec<i64>,
}

/// All clients and their shared knowledge.
pub(crate) struct Clients {
    scenario: Arc<Scenario>,
    pub(crate) all: Vec<Client>,
    /// The highest revision of any linearizable response.
    finished: i64,
    pub(crate) answered: u64,
    pub(crate) reads: u64,
    pub(crate) leases: LeasePromises,
    /// Sends requests without waiting for responses.
    thrower: Client,
}

/// The number of the client that ignores all responses.
const NO_CLIENT: u64 = 0xff;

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
            finished: 1,
            answered: 0,
            reads: 0,
            leases: LeasePromises::default(),
            thrower: client(NO_CLIENT),
        }
    }

    /// A write whose response is ignored, and its id.
    pub(crate) fn thrown_write(&mut self, dice: &mut Dice) -> (u64, Content) {
        let id = self.thrower.next_id();
        let data = self.thrower.write(id, &self.scenario, dice);
        (id, Content::Request(data))
    }

    /// The client that waits for the response to a request.
    fn waiting(&mut self, request: u64) -> Option<&mut Client> {
        let client = &mut self.all[place_of(request)];
        Some(client).filter(|client| client.waits_for == Some(request))
    }

    /// Ends the wait of a client; `None` if it has already timed out.
    fn release(&mut self, request: u64) -> Option<&mut Client> {
        let client = self.waiting(request)?;
        client.waits_for = None;
        Some(client)
    }

    /// Chooses the next request of a client.
    fn begin(&mut self, place: usize, now: Micros, dice: &mut Dice) -> (u64, Call) {
        let id = self.open(place, now);
        let (floor, odds) = (self.finished, self.scenario.compaction_odds);
        let client = &mut self.all[place];
        let call = match dice.below(10) {
            _ if place < self.scenario.readers => Call::Read,
            _ if !client.leases.is_empty() && dice.one_in(4) => {
                Call::Renew(dice.pick(&client.leases))
            }
            _ if odds > 0 && dice.one_in(odds) => Call::Write(encode(id, |request| {
                let revision = (floor - dice.below(8) as i64).max(1);
                request.compaction = Some(CompactionRequest {
                    revision,
                    physical: false,
                });
            })),
            0..=3 => Call::Read,
            4 => Call::SerializableRead,
            _ => Call::Write(client.write(id, &self.scenario, dice)),
        };
        (id, call)
    }

    /// Starts a request: its response must include every write that was acknowledged before.
    fn open(&mut self, place: usize, now: Micros) -> u64 {
        let client = &mut self.all[place];
        let id = client.next_id();
        client.waits_for = Some(id);
        client.since = now;
        client.floor = self.finished;
        id
    }

    /// Handles the response to a write.
    pub(crate) fn answer(&mut self, applied: &Applied, model: &Model) -> Result<(), String> {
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
        if effect.revision < client.floor + i64::from(effect.changed) {
            return Err(format!(
                "request {id:x} took effect at revision {}, but {} was acknowledged before it began",
                effect.revision, client.floor
            ));
        }
        // The lease has the id of the request that granted it.
        let lease = id as i64;
        let (since, is_grant) = (client.since, client.leases.contains(&lease));
        self.finished = self.finished.max(effect.revision);
        self.answered += 1;
        match is_grant {
            true => self.leases.renewed(lease, since, self.scenario.lease_ttl),
            false => Ok(()),
        }
    }

    /// Handles the response to a keepalive: the TTL, or 0 if the lease does not exist.
    pub(crate) fn answer_renewal(&mut self, id: u64, lease: i64, ttl: i64) -> Result<(), String> {
        let Some(client) = self.release(id) else {
            return Ok(());
        };
        let since = client.since;
        if ttl == 0 {
            client.leases.retain(|other| *other != lease);
        }
        self.answered += 1;
        match ttl {
            0 => self.leases.is_gone(lease),
            _ => self.leases.renewed(lease, since, ttl),
        }
    }

    /// Handles the response to a read of all keys.
    pub(crate) fn answer_read(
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
            let floor = client.floor;
            if revision < floor {
                return Err(format!(
                    "read {id:x} returned revision {revision}, but {floor} was acknowledged before it began"
                )
                .into());
            }
            self.finished = self.finished.max(revision);
            self.reads += 1;
        }
        Ok(())
    }
}

/// The index of the client that made a request.
fn place_of(request: u64) -> usize {
    (request >> 40) as usize - 1
}

impl Client {
    fn next_id(&mut self) -> u64 {
        self.calls += 1;
        self.number << 40 | self.calls
    }

    fn write(&mut self, id: u64, scenario: &Scenario, dice: &mut Dice) -> Bytes {
        let key = Bytes::from(format!("k{}", dice.below(scenario.keys)));
        let value = Bytes::from(format!("{id:x}{}", ".".repeat(dice.below(80) as usize)));
        let put = PutRequest {
            key: key.clone(),
            value,
            prev_kv: dice.one_in(2),
            ..PutRequest::default()
        };
        let choice = dice.below(14);
        encode(id, |request| match choice {
            0 | 1 => {
                let range_end = if dice.one_in(3) { "k3" } else { "" };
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
                let place = dice.below(self.leases.len() as u64) as usize;
                let id = self.leases.remove(place);
                request.lease_revoke = Some(LeaseRevokeRequest { id });
            }
            7 | 8 if !self.leases.is_empty() => {
                let lease = dice.pick(&self.leases);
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
    match model.at(revision).eq(&found) {
        true => Ok(()),
        false => {
            let expected: Vec<_> = model.at(revision).collect();
            Err(format!("at revision {revision} there is {found:?}, not {expected:?}").into())
        }
    }
}

impl Member {
    /// Executes a client's call.
    fn call(&mut self, request: u64, call: Call, world: &mut World) -> Result<(), Failure> {
        match call {
            Call::SerializableRead => self.answer_read(request, false, world)?,
            _ if !self.is_voter() => world.client_is_free(request),
            Call::Write(data) => {
                self.waiting.insert(request);
                self.ask(move |member| member.propose(request, Content::Request(data), None));
            }
            Call::Read if self.reads_locally() => self.answer_read(request, true, world)?,
            Call::Renew(lease) if self.has(Bug::RenewalWithoutQuorum) => {
                self.renew(request, lease, world)?;
            }
            // Another leader may already exist and have revoked a lease, so a quorum must confirm the leadership first.
            Call::Renew(lease) => self.ask(move |member| member.read((request, Some(lease)))),
            Call::Read => self.ask(move |member| member.read((request, None))),
        }
        Ok(())
    }

    pub(crate) fn answer_read(
        &self,
        read: u64,
        is_linearizable: bool,
        world: &mut World,
    ) -> Result<(), Failure> {
        let (clients, view) = (&mut world.clients, &self.applier.view);
        clients.answer_read(read, is_linearizable, view, &world.model)
    }
}

impl World {
    pub(crate) fn client_turn(&mut self, place: usize) -> Result<(), Failure> {
        let wait = self.around(self.scenario.client_gap);
        self.after(wait, move |world| world.client_turn(place));
        if !self.is_busy || self.clients.all[place].waits_for.is_some() {
            return Ok(());
        }
        if self.dice.one_in(self.scenario.switch_odds) {
            self.call_elsewhere(place);
        }
        let (request, call) = self.clients.begin(place, self.now, &mut self.dice);
        self.call(request, call);
        Ok(())
    }

    /// Starts a linearizable read through a host.
    pub(crate) fn read_through(&mut self, host: u64) {
        self.clients.all[0].host = host;
        let request = self.clients.open(0, self.now);
        self.call(request, Call::Read);
    }

    fn call(&mut self, request: u64, call: Call) {
        let host = self.clients.all[place_of(request)].host;
        let Some(who) = self.who(host) else {
            self.client_is_free(request);
            return;
        };
        let wait = self.around(MILLISECOND);
        self.at_host(wait, host, move |world| {
            world.step(who, |member, world| member.call(request, call, world))
        });
        self.after(PATIENCE, move |world| {
            if world.clients.waiting(request).is_some() {
                world.note(|| format!("request {request:x} to {host} gets no response"));
                if let Some(member) = world.member(who) {
                    member.waiting.remove(&request);
                }
                world.client_is_free(request);
            }
            Ok(())
        });
    }

    fn call_elsewhere(&mut self, place: usize) {
        let hosts: Vec<u64> = self.hosts.keys().copied().collect();
        self.clients.all[place].host = self.dice.pick(&hosts);
    }

    /// The client waiting for this request, if any, abandons it and switches to another member.
    pub(crate) fn client_is_free(&mut self, request: u64) {
        if self.clients.release(request).is_some() {
            self.call_elsewhere(place_of(request));
        }
    }

    pub(crate) fn connections_break(&mut self, host: u64) {
        let clients = self.clients.all.iter();
        let broken = clients.filter(|client| client.host == host);
        let broken: Vec<u64> = broken.filter_map(|client| client.waits_for).collect();
        broken.into_iter().for_each(|it| self.client_is_free(it));
    }
}
