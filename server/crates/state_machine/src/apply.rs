//! The replicated state, and how committed entries are applied to it.

mod invariants;

use std::sync::Arc;

use bytes::Bytes;
use mvcc::{Checkpoint, ChecksumReport, KeyRange, LeaseId, Revision, RevisionEvents, Store, View};
use prost::Message;
use proto::holdfastpb::QuotaRecord;
use serde::{Deserialize, Serialize};
use storage::{Batch, Committed};

use crate::alarm::{AlarmKind, Alarms};
use crate::auth::{Auth, AuthChange, MEMBER_AUTH_REVISION};
use crate::checksum::{StateChecksum, StateVersion, verify_stored_state};
use crate::command::{AlarmRequest, AuthRequest, Command, Identity, Operation, Request, RequestId, Txn};
use crate::error::{ApplyError, RequestError, StateMachineError};
use crate::kv::KvWriter;
use crate::lease::{LeaseChange, Leases};
use crate::members::{LogStart, LoggedEntry, MemberChange, MemberId, Members, go_json};
use crate::operations::{AppliedOperation, KeyOperations};
use crate::result::CommandResult;
use crate::{kv, schema, txn};

/// The position of an entry in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogPosition {
    /// The index of the entry.
    pub index: u64,
    /// The term of the entry.
    pub term: u64,
}

/// The record of the raft configuration, with etcd's field names. etcd stores the IDs as numbers.
#[derive(Serialize)]
struct ConfStateRecord {
    voters: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    learners: Vec<u64>,
    auto_leave: bool,
}

/// A downgrade of the cluster. It is stored as JSON with etcd's field names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Downgrade {
    /// The target version, `X.Y.0`; empty if no downgrade is in progress.
    pub target_version: String,
    /// Whether a downgrade is in progress.
    pub enabled: bool,
}

impl Downgrade {
    fn load(committed: &Committed) -> Result<Downgrade, StateMachineError> {
        let record = match committed.bucket(schema::CLUSTER)? {
            Some(bucket) => bucket.get(schema::DOWNGRADE)?,
            None => None,
        };
        let Some(record) = record else {
            return Ok(Downgrade::default());
        };
        serde_json::from_slice(&record)
            .map_err(|error| StateMachineError::invalid_record(schema::CLUSTER, schema::DOWNGRADE, &error))
    }
}

fn load_quota_record(committed: &Committed) -> Result<QuotaRecord, StateMachineError> {
    let stored = match committed.bucket(schema::CLUSTER)? {
        Some(bucket) => bucket.get(schema::QUOTA_RECORD)?,
        None => None,
    };
    // Decoding from a slice copies the prefixes, so that they keep no page of the file in use.
    QuotaRecord::decode(&stored.unwrap_or_default()[..])
        .map_err(|error| StateMachineError::invalid_record(schema::CLUSTER, schema::QUOTA_RECORD, &error))
}

/// Settings that must be equal on all members of a cluster, as in etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateMachineSettings {
    /// Minimum time to live of a lease, in seconds.
    pub lease_ttl_min: i64,
    /// Whether lease checkpoints are persisted even if the cluster version is below 3.6.
    pub persist_lease_checkpoints: bool,
    /// Maximum number of learners in the cluster.
    pub learners_max: usize,
    /// Whether data that differs from its checksum is refused. Only this setting may differ between members.
    pub verifies_checksums: bool,
}

/// The result of applying an entry.
#[derive(Debug)]
pub struct AppliedEntry {
    /// The request whose caller may be waiting.
    pub id: RequestId,
    /// The operation, if its duration is measured.
    pub operation: Option<AppliedOperation>,
    /// What the entry did to the key space.
    pub key_operations: KeyOperations,
    /// The result for the caller.
    pub result: Result<CommandResult, RequestError>,
    /// The store's revision after the entry was applied.
    pub revision: Revision,
}

/// Consecutive revisions that one user made, while authentication was on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthoredRevisions {
    /// The first revision of the run.
    pub first: Revision,
    /// The last revision of the run, inclusive.
    pub last: Revision,
    /// The user's name.
    pub user: String,
}

/// The replicated state: key space, leases, members, alarms, cluster version.
///
/// Changes are kept in memory until [`StateMachine::take_batch`] returns them for a storage commit, together with the
/// index of the last applied entry. After a crash, lost changes are replayed from the log.
pub struct StateMachine {
    settings: StateMachineSettings,
    store: Store,
    /// Changes of keys since the last [`StateMachine::take_changes`].
    changes: Vec<RevisionEvents>,
    /// The key operations of the entry that is being applied.
    key_operations: KeyOperations,
    /// The users who changed keys since the last [`StateMachine::take_authors`].
    authors: Vec<AuthoredRevisions>,
    auth: Arc<Auth>,
    /// Changes of tokens since the last [`StateMachine::take_auth_changes`].
    auth_changes: Vec<AuthChange>,
    leases: Leases,
    /// Changes of leases since the last [`StateMachine::take_lease_changes`].
    lease_changes: Vec<LeaseChange>,
    members: Arc<Members>,
    alarms: Arc<Alarms>,
    downgrade: Arc<Downgrade>,
    quota_record: Arc<QuotaRecord>,
    /// Whether an etcd v2 request was applied since the last [`StateMachine::take_v2_request_flag`].
    has_v2_requests: bool,
    applied: LogPosition,
    /// Index of the last entry whose membership changes are applied. It is behind `applied` only after
    /// [`StateMachine::start_at`].
    members_applied: u64,
    /// The applied position that was stored with the last batch.
    saved: LogPosition,
    checksum: StateChecksum,
}

impl StateMachine {
    /// Loads a committed state. Missing buckets of [`schema::ALL_BUCKETS`] are created with the first batch.
    pub fn open(committed: Committed, settings: StateMachineSettings) -> Result<StateMachine, StateMachineError> {
        StateMachine::open_from(committed, None, settings)
    }

    /// Like [`StateMachine::open`]; see [`Store::open_from`].
    pub fn open_from(
        committed: Committed,
        checkpoint: Option<Checkpoint>,
        settings: StateMachineSettings,
    ) -> Result<StateMachine, StateMachineError> {
        let mut checksum = StateChecksum::load(&committed)?;
        if settings.verifies_checksums {
            checksum.continue_stored(&committed)?;
        }

        let applied = read_position(&committed)?;
        let mut members = Members::load(&committed)?;
        members.set_learners_max(settings.learners_max);
        let members = Arc::new(members);
        let alarms = Arc::new(Alarms::load(&committed)?);
        let auth = Arc::new(Auth::load(&committed)?);
        let downgrade = Arc::new(Downgrade::load(&committed)?);
        let quota_record = Arc::new(load_quota_record(&committed)?);
        let mut leases = Leases::load(&committed, settings.lease_ttl_min)?;
        let mut missing = Vec::new();
        for name in schema::ALL_BUCKETS {
            if committed.bucket(name)?.is_none() {
                missing.push(name);
            }
        }
        let opened = Store::open_from(committed, checkpoint)?;
        for (key, lease) in opened.attached {
            leases.attach(&key, Some(lease));
        }
        let mut store = opened.store;
        if !settings.verifies_checksums {
            store.ignore_checksums();
        }
        for name in missing {
            store.batch_mut().create_bucket(name);
        }
        Ok(StateMachine {
            settings,
            store,
            changes: Vec::new(),
            key_operations: KeyOperations::default(),
            authors: Vec::new(),
            auth,
            auth_changes: Vec::new(),
            leases,
            lease_changes: Vec::new(),
            members,
            alarms,
            downgrade,
            quota_record,
            has_v2_requests: false,
            applied,
            members_applied: applied.index,
            saved: applied,
            checksum,
        })
    }

    /// Verifies what was loaded into memory: users, roles, leases, and the records from which the key index was built. A
    /// member can run with changed values, because reads refuse them; the report has those.
    ///
    /// # Errors
    /// If anything else has changed, or a record is missing. Any response may then be wrong.
    pub fn verify_loaded(&self) -> Result<ChecksumReport, StateMachineError> {
        if !self.settings.verifies_checksums {
            return Ok(ChecksumReport::default());
        }
        verify_stored_state(self.store.committed())?;
        let report = self.store.verify_indexed_records()?;
        match report.damage.iter().find(|damage| damage.affects_index()) {
            None => Ok(report),
            Some(damage) => Err(damage.into()),
        }
    }

    /// Rebuilds the member list from the raft snapshot and the entries after it, up to this state's position, as etcd
    /// does. Returns whether the list has changed.
    ///
    /// The members in the database may be wrong: etcd 3.4 writes membership changes ahead of the applied index, most
    /// 3.5 releases never update an existing member's record, and a restored database may list the old cluster's
    /// members.
    pub fn rebuild_members<'e>(
        &mut self,
        log_start: &LogStart<'_>,
        entries: impl IntoIterator<Item = LoggedEntry<'e>>,
    ) -> bool {
        let members = self.members.rebuilt(log_start, entries);
        let differs = members != *self.members;
        if differs {
            members.write_diff(&self.members, self.store.batch_mut());
            self.members = Arc::new(members);
        }
        differs
    }

    /// Sets the applied position of a state that was received with a snapshot at `position`.
    ///
    /// # Errors
    /// If the state contains later entries.
    pub fn set_applied(&mut self, position: LogPosition) -> Result<(), StateMachineError> {
        if self.applied.index > position.index {
            return Err(StateMachineError::AheadOfSnapshot {
                applied: self.applied.index,
                index: position.index,
            });
        }
        self.applied = position;
        Ok(())
    }

    /// Records that the log starts after the raft snapshot at `mark`, from which the members were rebuilt.
    ///
    /// The database may already contain entries after `mark`. This happens when an etcd leader has just restarted: it
    /// labels the database that it sends with the position up to which it has replayed its log. When those entries
    /// arrive, only their membership changes are applied.
    pub fn start_at(&mut self, mark: LogPosition) {
        if self.applied.index <= mark.index {
            self.applied = mark;
        }
        self.members_applied = mark.index;
    }

    /// Index of the last entry whose membership changes are applied.
    pub fn members_applied(&self) -> u64 {
        self.members_applied
    }

    /// The position of the last applied entry.
    pub fn applied(&self) -> LogPosition {
        self.applied
    }

    /// The members of the cluster.
    pub fn members(&self) -> Arc<Members> {
        self.members.clone()
    }

    /// The active alarms.
    pub fn alarms(&self) -> Arc<Alarms> {
        self.alarms.clone()
    }

    /// The state of the downgrade.
    pub fn downgrade(&self) -> Arc<Downgrade> {
        self.downgrade.clone()
    }

    /// The state of the quota guard. It has no effect on how entries are applied.
    pub fn quota_record(&self) -> Arc<QuotaRecord> {
        self.quota_record.clone()
    }

    /// Users and roles.
    pub fn auth(&self) -> Arc<Auth> {
        self.auth.clone()
    }

    /// Changes of tokens since the last call, in order.
    pub fn take_auth_changes(&mut self) -> Vec<AuthChange> {
        std::mem::take(&mut self.auth_changes)
    }

    /// Whether an etcd v2 request was applied since the last call.
    pub fn take_v2_request_flag(&mut self) -> bool {
        std::mem::take(&mut self.has_v2_requests)
    }

    /// All leases.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Changes of keys since the last call, by ascending revision.
    pub fn take_changes(&mut self) -> Vec<RevisionEvents> {
        std::mem::take(&mut self.changes)
    }

    /// The users who changed keys since the last call, by ascending revision. The expiry of a lease has no author.
    pub fn take_authors(&mut self) -> Vec<AuthoredRevisions> {
        std::mem::take(&mut self.authors)
    }

    /// Changes of leases since the last call, in order.
    pub fn take_lease_changes(&mut self) -> Vec<LeaseChange> {
        std::mem::take(&mut self.lease_changes)
    }

    /// The key space, for compaction and commits.
    pub fn store(&mut self) -> &mut Store {
        &mut self.store
    }

    /// A view of everything applied so far, for readers.
    pub fn view(&self) -> View {
        self.store.view()
    }

    /// Applies the data of the normal entry at `position`. Entries must come in order. Returns `None` for an entry that
    /// was already applied.
    pub fn apply(&mut self, position: LogPosition, data: &Bytes) -> Result<Option<AppliedEntry>, StateMachineError> {
        if position.index <= self.applied.index {
            if position.index > self.members_applied {
                self.members_applied = position.index;
                self.replay_member_attributes(data);
            }
            return Ok(None);
        }

        let command = Command::decode(data).map_err(|source| StateMachineError::Entry {
            index: position.index,
            source,
        })?;

        self.applied = position;
        self.members_applied = position.index;
        self.has_v2_requests |= command.is_v2_request;

        let operation = AppliedOperation::from_request(&command.request);
        let before = self.store.revision();
        let counters_before = cfg!(debug_assertions).then(|| self.counters());
        let result = match self.execute(command.request, command.identity.as_ref()) {
            Ok(result) => Ok(result),
            Err(ApplyError::Rejected(error)) => Err(error),
            Err(ApplyError::Fatal(error)) => return Err(error),
        };
        if let Some(counters) = &counters_before {
            self.debug_assert_entry_effect(counters, result.as_ref().err());
        }

        if let Some(identity) = command.identity
            && identity.auth_revision != MEMBER_AUTH_REVISION
        {
            self.record_author(before, identity.user);
        }

        Ok(Some(AppliedEntry {
            id: command.id,
            operation,
            key_operations: std::mem::take(&mut self.key_operations),
            result,
            revision: self.store.revision(),
        }))
    }

    /// Attributes the revisions after `before` to this user.
    fn record_author(&mut self, before: Revision, user: String) {
        let last = self.store.revision();
        if last == before {
            return;
        }
        match self.authors.last_mut() {
            Some(authored) if authored.last == before && authored.user == user => {
                authored.last = last;
            }
            _ => self.authors.push(AuthoredRevisions {
                first: before.next(),
                last,
                user,
            }),
        }
    }

    /// Applies the configuration change at `position`. If the change is refused, only the applied position advances,
    /// and the caller must cancel the change in consensus.
    pub fn apply_member_change(&mut self, position: LogPosition, change: MemberChange) -> Result<(), RequestError> {
        if position.index <= self.members_applied {
            return Ok(());
        }

        if position.index > self.applied.index {
            self.applied = position;
        }
        self.members_applied = position.index;

        self.members.check(&change)?;
        let has_voter = |members: &Members| members.iter().any(|member| !member.learner);
        let had_voter = has_voter(&self.members);
        Arc::make_mut(&mut self.members).apply(change, self.store.batch_mut());
        debug_assert!(has_voter(&self.members) || !had_voter, "a cluster keeps its last voter");
        Ok(())
    }

    /// Applies only the member attributes of an entry that the database already contains.
    fn replay_member_attributes(&mut self, data: &Bytes) {
        if let Ok(command) = Command::decode(data)
            && let Request::SetMemberAttributes { id, name, client_urls } = command.request
        {
            let batch = self.store.batch_mut();
            Arc::make_mut(&mut self.members).set_attributes(id, name, client_urls, batch);
        }
    }

    /// Stores the raft configuration. Must be called after each configuration change.
    pub fn set_configuration(&mut self, voters: &[MemberId], learners: &[MemberId]) {
        let key = Bytes::from_static(schema::CONF_STATE);
        self.store
            .batch_mut()
            .put(schema::META, key, encode_conf_state(voters, learners));
    }

    /// Whether [`StateMachine::take_batch`] would return any changes.
    pub fn has_batch(&self) -> bool {
        !self.store.batch().is_empty() || self.applied != self.saved
    }

    /// Returns all changes since the last call, with the applied position, for one commit. Pass the committed state to
    /// [`Store::batch_committed`].
    pub fn take_batch(&mut self) -> Batch {
        // With a lower index on disk, the next start would apply entries a second time.
        assert!(
            self.applied.index >= self.saved.index,
            "the applied index never decreases"
        );

        let version = StateVersion {
            applied: self.applied,
            revision: self.store.revision(),
            auth_revision: self.auth.revision(),
        };
        let batch = self.store.batch_mut();
        self.auth.store_roles(batch);
        self.checksum.follow(batch);

        // etcd 3.4 may get this database as a snapshot, and changes leases without storing its applied index.
        if self.members.is_version_at_least(3, 5) {
            self.checksum.store(version, batch);
        }
        if self.applied.index > 0 {
            for (key, value) in [
                (schema::CONSISTENT_INDEX, self.applied.index),
                (schema::TERM, self.applied.term),
            ] {
                let value = schema::encode_u64(value);
                batch.put(schema::META, Bytes::from_static(key), value);
            }
        }

        self.saved = self.applied;
        self.store.take_batch()
    }

    fn execute(&mut self, request: Request, identity: Option<&Identity>) -> Result<CommandResult, ApplyError> {
        self.check_alarms(&request)?;
        self.check_permission(&request, identity)?;
        match request {
            Request::Noop => Ok(CommandResult::Done),
            Request::Put(put) => self.write_txn(|writer| kv::put(writer, &put).map(CommandResult::Put)),
            Request::DeleteRange(delete) => {
                self.write_txn(|writer| kv::delete_range(writer, &delete).map(CommandResult::DeleteRange))
            }
            Request::Txn(txn) => self.write_txn(|writer| txn::apply(writer, &txn).map(CommandResult::Txn)),
            // In etcd, the compacted revision of a store without compactions is -1, so a negative revision counts as
            // already compacted.
            Request::Compact(revision) if revision < Revision(0) => Err(RequestError::Compacted.into()),
            Request::Compact(revision) => {
                self.store.schedule_compaction(revision).map_err(RequestError::from)?;
                Ok(CommandResult::Done)
            }
            Request::Alarm(alarm) => Ok(self.alarm(alarm)),
            Request::LeaseGrant { id, ttl } => {
                let ttl_min = self.settings.lease_ttl_min;
                let batch = self.store.batch_mut();
                let ttl = self.leases.grant(id, ttl, ttl_min, batch)?;
                self.lease_changes.push(LeaseChange::Granted { id, ttl });
                Ok(CommandResult::LeaseGranted(ttl))
            }
            // `Authenticate` is handled separately because it is the most frequent auth request, and does not require a
            // copy of the users and roles.
            Request::Auth(AuthRequest::Authenticate { name, token }) => {
                // A simple token ends with a log index. etcd 3.5 and later use the index of the entry before the login
                // entry, and accept no other index.
                let index = self.applied.index - 1;
                let change = self.auth.authenticate(name, token, index)?;
                self.auth_changes.push(change);
                Ok(CommandResult::Authenticated { index })
            }
            Request::Auth(request) => {
                let index = self.applied.index;
                let auth = Arc::make_mut(&mut self.auth);
                let changes = &mut self.auth_changes;
                auth.apply(request, index, self.store.batch_mut(), changes)?;
                Ok(CommandResult::Done)
            }
            Request::LeaseRevoke(id) => self.revoke(id),
            Request::LeaseCheckpoint(leases) => {
                self.checkpoint(&leases);
                Ok(CommandResult::Done)
            }
            Request::SetClusterVersion(version) => {
                let batch = self.store.batch_mut();
                Arc::make_mut(&mut self.members).set_version(version, &self.downgrade, batch);
                Ok(CommandResult::Done)
            }
            Request::SetMemberAttributes { id, name, client_urls } => {
                let batch = self.store.batch_mut();
                Arc::make_mut(&mut self.members).set_attributes(id, name, client_urls, batch);
                Ok(CommandResult::Done)
            }
            Request::SetDowngrade { enabled, version } => {
                let downgrade = Downgrade {
                    target_version: version,
                    enabled,
                };
                let key = Bytes::from_static(schema::DOWNGRADE);
                self.store
                    .batch_mut()
                    .put(schema::CLUSTER, key, go_json(&downgrade).into());
                self.downgrade = Arc::new(downgrade);
                Ok(CommandResult::Done)
            }
            Request::SetQuotaRecord(record) => {
                let (key, batch) = (Bytes::from_static(schema::QUOTA_RECORD), self.store.batch_mut());
                if record == QuotaRecord::default() {
                    batch.delete(schema::CLUSTER, key);
                } else {
                    batch.put(schema::CLUSTER, key, record.encode_to_vec().into());
                }
                self.quota_record = Arc::new(record);
                Ok(CommandResult::Done)
            }
        }
    }

    /// Runs a write transaction. `body` must check everything before it changes anything.
    fn write_txn(
        &mut self,
        body: impl FnOnce(&mut KvWriter<'_>) -> Result<CommandResult, ApplyError>,
    ) -> Result<CommandResult, ApplyError> {
        let before = self.store.revision();
        let (result, changed) = {
            let mut writer = KvWriter {
                change: self.store.write_txn(),
                leases: &mut self.leases,
                operations: &mut self.key_operations,
            };
            let result = body(&mut writer)?;
            (result, writer.change.finish())
        };

        if let Some(changed) = changed {
            assert_eq!(changed.revision, before.next(), "revisions are consecutive");
            self.debug_assert_changes(&changed);
            self.changes.push(changed);
        }
        Ok(result)
    }

    /// Deletes the keys of a lease in one revision, then the lease.
    fn revoke(&mut self, id: LeaseId) -> Result<CommandResult, ApplyError> {
        let lease = self.leases.get(id).ok_or(RequestError::LeaseNotFound)?;
        let keys: Vec<Bytes> = lease.keys().cloned().collect();
        self.write_txn(|writer| {
            for key in keys {
                let deleted = writer.delete(&KeyRange::Single(key));
                debug_assert_eq!(deleted.len(), 1, "an attached key exists");
            }
            Ok(CommandResult::Done)
        })?;
        self.leases.remove(id, self.store.batch_mut());
        self.lease_changes.push(LeaseChange::Revoked(id));
        Ok(CommandResult::Done)
    }

    fn checkpoint(&mut self, leases: &[(LeaseId, i64)]) {
        let durably = self.settings.persist_lease_checkpoints || self.members.is_version_at_least(3, 6);
        for &(id, remaining) in leases {
            let batch = durably.then(|| self.store.batch_mut());
            self.leases.checkpoint(id, remaining, batch);
            self.lease_changes.push(LeaseChange::Checkpointed { id, remaining });
        }
    }

    /// Checks the permissions again at apply time. The member that received the request has already checked them, but
    /// users and roles may have changed since then.
    fn check_permission(&self, request: &Request, identity: Option<&Identity>) -> Result<(), RequestError> {
        let (auth, leases) = (&self.auth, &self.leases);
        match request {
            Request::Put(put) => auth.check_put(identity, leases, put),
            Request::DeleteRange(delete) => auth.check_delete(identity, &delete.keys, delete.prev_kv),
            Request::Txn(txn) => auth.check_txn(identity, leases, txn),
            Request::LeaseRevoke(id) => auth.check_lease(identity, leases, *id),
            Request::Auth(AuthRequest::Authenticate { .. }) => Ok(()),
            Request::Auth(_) => auth.check_root(identity),
            _ => Ok(()),
        }
    }

    fn check_alarms(&self, request: &Request) -> Result<(), RequestError> {
        let changes_keys = matches!(request, Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_));
        let is_compaction_or_lease = matches!(
            request,
            Request::Compact(_) | Request::LeaseGrant { .. } | Request::LeaseRevoke(_)
        );
        if (changes_keys || is_compaction_or_lease) && self.alarms.any(AlarmKind::Corrupt) {
            return Err(RequestError::Corrupt);
        }
        let grows = match request {
            Request::Put(_) | Request::LeaseGrant { .. } => true,
            Request::Txn(txn) => has_put(txn),
            _ => false,
        };
        if grows && self.alarms.any(AlarmKind::NoSpace) {
            return Err(RequestError::NoSpace);
        }
        Ok(())
    }

    fn alarm(&mut self, request: AlarmRequest) -> CommandResult {
        let batch = self.store.batch_mut();
        CommandResult::Alarms(match request {
            AlarmRequest::Noop => Vec::new(),
            AlarmRequest::List(kind) => {
                let is_requested = |alarm: &crate::Alarm| kind.is_none_or(|kind| alarm.kind == kind);
                self.alarms.iter().filter(is_requested).collect()
            }
            AlarmRequest::Activate(alarm) => {
                Arc::make_mut(&mut self.alarms).activate(alarm, batch);
                vec![alarm]
            }
            AlarmRequest::Deactivate(alarm) => {
                if Arc::make_mut(&mut self.alarms).deactivate(alarm, batch) {
                    vec![alarm]
                } else {
                    Vec::new()
                }
            }
        })
    }
}

pub(crate) fn has_put(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match operation {
        Operation::Put(_) => true,
        Operation::Txn(txn) => has_put(txn),
        Operation::Range(_) | Operation::DeleteRange(_) => false,
    })
}

/// Encodes the record of the raft configuration.
pub(crate) fn encode_conf_state(voters: &[MemberId], learners: &[MemberId]) -> Bytes {
    let configuration = ConfStateRecord {
        voters: voters.iter().map(|id| id.0).collect(),
        learners: learners.iter().map(|id| id.0).collect(),
        auto_leave: false,
    };
    go_json(&configuration).into()
}

/// The applied position stored in a committed state.
pub fn read_position(committed: &Committed) -> Result<LogPosition, StateMachineError> {
    let Some(meta) = committed.bucket(schema::META)? else {
        return Ok(LogPosition::default());
    };
    let number = |key: &[u8]| match meta.get(key)? {
        None => Ok(0),
        Some(value) => schema::decode_u64(&value)
            .ok_or_else(|| StateMachineError::invalid_record(schema::META, key, &"not an 8-byte integer")),
    };
    Ok(LogPosition {
        index: number(schema::CONSISTENT_INDEX)?,
        term: number(schema::TERM)?,
    })
}
