//! The expected state: the committed log and the keys that result from it. The model shares no approach with the
//! server: it stores every version of every key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consensus::{Entry, EntryKind};
use mvcc::{KeyRange, KeyValue, Revision};
use prost::Message;
use proto::mvccpb as wire;
use state_machine::{
    Command, CommandResult, Compare, CompareOperand, DeleteRangeResult, Operation, OperationResult, Put, PutLease,
    PutResult, Request, RequestError, Txn, TxnResult,
};

/// The result of a request, and the revision after it.
#[derive(Clone, Debug)]
pub(crate) struct ExpectedResult {
    pub(crate) result: Result<CommandResult, RequestError>,
    pub(crate) revision: i64,
    /// Whether the request created that revision.
    pub(crate) changed: bool,
}

#[derive(Clone, Default)]
pub(crate) struct Model {
    /// The committed entries in the order of their index, from 1 on.
    log: Vec<Entry>,
    /// The revision after each entry.
    revisions: Vec<i64>,
    /// All changes in order. A deleted key has no create revision.
    changes: Vec<KeyValue>,
    /// For each key, the positions of its changes in `changes`.
    keys: BTreeMap<Bytes, Vec<usize>>,
    pub(crate) compacted: i64,
    pub(crate) leases: BTreeSet<i64>,
    effects: BTreeMap<u64, ExpectedResult>,
}

impl Model {
    /// Adds entries that a member considers committed. Returns the leases that the entries revoke, each with whether it
    /// expired by a leader's clock.
    ///
    /// # Errors
    /// If the entries differ from the entries that another member committed.
    pub(crate) fn commit(&mut self, id: u64, entries: &[Entry]) -> Result<Vec<(i64, bool)>, String> {
        let mut revoked = Vec::new();
        for entry in entries {
            let position = entry.index.0 as usize - 1;
            match self.log.get(position) {
                Some(agreed) if agreed == entry => {}
                Some(agreed) => {
                    return Err(format!(
                        "member {id} committed a different entry {} (term {}) than other members (term {})",
                        entry.index, entry.term, agreed.term
                    ));
                }
                None if position > self.log.len() => {
                    return Err(format!("member {id} skips to entry {}", entry.index));
                }
                None => {
                    revoked.extend(self.apply(entry)?);
                    self.log.push(entry.clone());
                    self.revisions.push(self.revision());
                }
            }
        }
        Ok(revoked)
    }

    pub(crate) fn revision(&self) -> i64 {
        self.changes.last().map_or(1, |last| last.mod_revision.0)
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.log.len() as u64
    }

    /// The revision after the entry at an index.
    pub(crate) fn revision_at(&self, index: u64) -> Option<i64> {
        match index {
            0 => Some(1),
            _ => self.revisions.get(index as usize - 1).copied(),
        }
    }

    /// The result of a request; `None` until it is committed.
    pub(crate) fn effect(&self, request: u64) -> Option<&ExpectedResult> {
        self.effects.get(&request)
    }

    /// All keys at a revision.
    pub(crate) fn at(&self, revision: i64) -> impl Iterator<Item = &KeyValue> {
        self.keys.values().filter_map(move |positions| {
            let is_past = |position: &usize| self.changes[*position].mod_revision.0 <= revision;
            let end = positions.partition_point(is_past);
            let last = &self.changes[positions[end.checked_sub(1)?]];
            Some(last).filter(|last| last.create_revision.0 > 0)
        })
    }

    /// The changes of some keys from a revision on.
    pub(crate) fn changes(&self, from: i64, keys: &KeyRange) -> impl Iterator<Item = &KeyValue> {
        let first = self.changes.partition_point(|it| it.mod_revision.0 < from);
        self.changes[first..]
            .iter()
            .filter(|change| keys.contains(change.key()))
    }

    fn current(&self, key: &Bytes) -> Option<&KeyValue> {
        let last = &self.changes[*self.keys.get(key)?.last()?];
        Some(last).filter(|last| last.create_revision.0 > 0)
    }

    /// Applies an entry, and returns the lease that the entry revokes, if any.
    fn apply(&mut self, entry: &Entry) -> Result<Option<(i64, bool)>, String> {
        if entry.kind != EntryKind::Normal {
            return Ok(None);
        }
        let command = Command::decode(&entry.data).map_err(|error| error.to_string())?;
        let before = self.revision();
        let effect = ExpectedResult {
            result: self.execute(&command.request, before + 1),
            revision: self.revision(),
            changed: self.revision() > before,
        };
        let revoked = match (&command.request, &effect.result) {
            (Request::LeaseRevoke(lease), Ok(_)) => Some((lease.0, command.id.0 == 0)),
            _ => None,
        };
        // A request may be in the log only once, because no client repeats it.
        if command.id.0 != 0 && self.effects.insert(command.id.0, effect).is_some() {
            return Err(format!("request {:x} is in the log twice", command.id.0));
        }
        Ok(revoked)
    }

    /// Changes keys at the next revision.
    fn execute(&mut self, request: &Request, next: i64) -> Result<CommandResult, RequestError> {
        match request {
            Request::Put(put) => self.put(put, next).map(CommandResult::Put),
            Request::DeleteRange(delete) => {
                let deleted = self.delete(next, |pair| delete.keys.contains(pair.key()));
                let previous = Vec::new();
                Ok(CommandResult::DeleteRange(DeleteRangeResult { deleted, previous }))
            }
            Request::Txn(txn) => self.txn(txn, next).map(CommandResult::Txn),
            Request::Compact(at) if at.0 <= self.compacted => Err(RequestError::Compacted),
            Request::Compact(at) if at.0 >= next => Err(RequestError::FutureRevision),
            Request::Compact(at) => {
                self.compacted = at.0;
                Ok(CommandResult::Done)
            }
            Request::LeaseGrant { id, ttl } => {
                if self.leases.insert(id.0) {
                    Ok(CommandResult::LeaseGranted(*ttl))
                } else {
                    Err(RequestError::LeaseExists)
                }
            }
            Request::LeaseRevoke(id) if !self.leases.remove(&id.0) => Err(RequestError::LeaseNotFound),
            Request::LeaseRevoke(id) => {
                self.delete(next, |pair| pair.lease == Some(*id));
                Ok(CommandResult::Done)
            }
            _ => Ok(CommandResult::Done),
        }
    }

    fn put(&mut self, put: &Put, revision: i64) -> Result<PutResult, RequestError> {
        let lease = match put.lease {
            PutLease::Lease(id) if !self.leases.contains(&id.0) => {
                return Err(RequestError::LeaseNotFound);
            }
            PutLease::Lease(id) => id.0,
            PutLease::None | PutLease::Keep => 0,
        };
        let before = self.current(&put.key).cloned();
        let created = before.as_ref().map(|before| before.create_revision.0);
        self.change(&wire::KeyValue {
            key: put.key.clone(),
            create_revision: created.unwrap_or(revision),
            mod_revision: revision,
            version: before.as_ref().map_or(1, |before| before.version + 1),
            value: put.value.clone().unwrap_or_default(),
            lease,
        });
        let previous = before.filter(|_| put.prev_kv);
        Ok(PutResult { previous })
    }

    /// Deletes keys and returns how many.
    fn delete(&mut self, revision: i64, matches: impl Fn(&KeyValue) -> bool) -> u64 {
        let gone: Vec<Bytes> = self
            .at(revision)
            .filter(|pair| matches(pair))
            .map(KeyValue::key_bytes)
            .collect();
        for key in &gone {
            self.change(&wire::KeyValue {
                key: key.clone(),
                mod_revision: revision,
                ..wire::KeyValue::default()
            });
        }
        gone.len() as u64
    }

    fn change(&mut self, pair: &wire::KeyValue) {
        let positions = self.keys.entry(pair.key.clone()).or_default();
        positions.push(self.changes.len());
        let pair = KeyValue::decode(pair.encode_to_vec().into());
        self.changes.push(pair.expect("a valid pair"));
    }

    /// Applies one of the simulation's transactions: compares of revisions, then puts of different keys.
    fn txn(&mut self, txn: &Txn, revision: i64) -> Result<TxnResult, RequestError> {
        let succeeded = txn.compares.iter().all(|compare| self.holds(compare));
        let list = if succeeded { &txn.success } else { &txn.failure };
        let mut operations = Vec::new();
        for operation in list {
            let Operation::Put(put) = operation else {
                unreachable!("no other operations are sent");
            };
            let response = self.put(put, revision)?;
            operations.push(OperationResult::Put(response, Revision(revision)));
        }
        Ok(TxnResult { succeeded, operations })
    }

    fn holds(&self, compare: &Compare) -> bool {
        let (KeyRange::Single(key), CompareOperand::ModRevision(wanted)) = (&compare.keys, &compare.operand) else {
            unreachable!("no other compares are sent");
        };
        self.current(key).map_or(0, |now| now.mod_revision.0) == *wanted
    }
}
