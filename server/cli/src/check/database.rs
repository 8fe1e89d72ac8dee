//! Checks the contents of a database file: pages, then records.

use std::collections::HashSet;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;

use foldhash::HashMap;
use mvcc::{CHECKSUM_BUCKET, ChangePosition, ChecksumReport, LeaseId, RecordFields, RecordKey, Revision};
use prost::Message;
use proto::leasepb;
use state_machine::{StateMachine, StateMachineError, schema};
use storage::{Bucket, CheckSummary, Committed, without_advice};

use crate::{CommandError, READ_ONLY_SETTINGS};

/// Maximum number of bytes of a key that an error message shows.
const DISPLAY_BYTES_MAX: usize = 64;
/// Maximum number of keys with changed values that an error message shows.
const DISPLAY_KEYS_MAX: usize = 10;
/// Number of records checked per pass; their keys take up to 400 MiB of memory. A file with more records is read in
/// several passes.
const RECORDS_PER_PASS: u64 = 2_000_000;

/// Summary of an undamaged database.
#[derive(Debug)]
pub(crate) struct DatabaseSummary {
    /// The result of the page check.
    pages: CheckSummary,
    page_size: u32,
    /// Records in bucket `key`.
    records: u64,
    /// Records that have a checksum. Those that etcd or release 0.5.0 has written last have none.
    checksums: u64,
    /// Keys that exist.
    live_keys: u64,
    leases: usize,
    leased_keys: u64,
    /// The current revision.
    revision: Revision,
    compacted: Option<Revision>,
    /// The index of the last applied entry.
    pub(super) applied: u64,
}

impl DatabaseSummary {
    pub(super) fn json(&self) -> serde_json::Value {
        serde_json::json!({
            "page_size": self.page_size,
            "pages_in_use": self.pages.reachable_pages,
            "pages_free": self.pages.free_pages,
            "pairs": self.pages.pairs,
            "keys": self.live_keys,
            "records": self.records,
            "checksums": self.checksums,
            "revision": self.revision.0,
            "compact_revision": self.compacted.map(|revision| revision.0),
            "leases": self.leases,
            "leased_keys": self.leased_keys,
            "applied_index": self.applied,
        })
    }
}

impl fmt::Display for DatabaseSummary {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (used, free) = (self.pages.reachable_pages, self.pages.free_pages);
        writeln!(
            formatter,
            "pages      {used} in use and {free} free, of {} bytes; {} pairs in all buckets",
            self.page_size, self.pages.pairs
        )?;
        let compacted = match self.compacted {
            None => "never compacted".to_owned(),
            Some(at) => format!("compacted to {at}"),
        };
        writeln!(
            formatter,
            "keys       {} exist, in {} records; revision {}, {compacted}",
            self.live_keys, self.records, self.revision
        )?;
        writeln!(formatter, "checksums  {} of the records have one", self.checksums)?;
        writeln!(formatter, "leases     {}, with {} keys", self.leases, self.leased_keys)
    }
}

/// Checks all pages and records of the database in the file `path`. Reports the first damage with file, page and key.
/// Also returns the state that it has opened.
pub(crate) fn check_contents(
    committed: &Committed,
    path: &Path,
) -> Result<(DatabaseSummary, StateMachine), CommandError> {
    // 1. Pages: each is either reachable or free, and keys are in ascending order.
    let pages = storage::check(committed)?;

    // 2. Records: each is consistent with the previous record of its key.
    let location = |name: &'static str, bucket: Bucket| BucketLocation { path, name, bucket };
    let leases = match committed.bucket(schema::LEASE)? {
        Some(bucket) => leases(&location(schema::LEASE, bucket))?,
        None => HashSet::new(),
    };
    let counts = match committed.bucket(schema::KEY)? {
        Some(bucket) => {
            let passes = pages.pairs.div_ceil(RECORDS_PER_PASS).max(1);
            check_history(&location(schema::KEY, bucket), &leases, passes)?
        }
        None => RecordCounts::default(),
    };
    let bump_records = u64::from(counts.was_bumped);

    // 3. Everything else that is read at startup: the index, members, users, alarms, marks.
    let damaged = |error: StateMachineError| {
        CommandError::data(format!(
            "{} is damaged: {}",
            path.display(),
            without_advice(&error.to_string())
        ))
    };
    let machine = StateMachine::open(committed.clone(), READ_ONLY_SETTINGS).map_err(damaged)?;
    let view = machine.view();
    view.check_history().map_err(|error| damaged(error.into()))?;
    if view.live_keys() != counts.live_keys + bump_records {
        return Err(CommandError::data(format!(
            "{}: the records contain {} live keys, but the index built from them at startup has {}",
            path.display(),
            counts.live_keys,
            view.live_keys().saturating_sub(bump_records)
        )));
    }

    // 4. Checksums. They come last, because the other checks say more about the damage that they find.
    let checksums = view.verify_all_checksums().map_err(|error| damaged(error.into()))?;
    require_matching(&checksums, committed, path)?;
    state_machine::verify_stored_state(committed).map_err(damaged)?;
    let summary = DatabaseSummary {
        pages,
        page_size: committed.meta().page_size,
        records: counts.records,
        checksums: checksums.verified,
        live_keys: counts.live_keys,
        leases: leases.len(),
        leased_keys: counts.leased_keys,
        revision: view.revision(),
        compacted: view.compact_revision(),
        applied: machine.applied().index,
    };
    Ok((summary, machine))
}

/// Reports the page of the first mismatch, and the keys of some changed values.
fn require_matching(checksums: &ChecksumReport, committed: &Committed, path: &Path) -> Result<(), CommandError> {
    let Some(problem) = checksums.problem() else {
        return Ok(());
    };
    let (name, stored_key) = match checksums.damage.first() {
        Some(first) => {
            let (key, length) = RecordKey::live(first.position).encode();
            (schema::KEY, key[..length].to_vec())
        }
        None => (CHECKSUM_BUCKET, checksums.damaged_chunks[0].to_vec()),
    };
    let bucket = committed.bucket(name)?.expect("the bucket was just read");

    let keys = checksums.damage.iter().filter_map(|damage| damage.key.as_deref());
    let keys = keys
        .take(DISPLAY_KEYS_MAX)
        .map(|key| format!("; key {}", display_key(key)));
    let what = problem + &String::from_iter(keys);
    Err(BucketLocation { path, name, bucket }.damaged(&stored_key, "checksums", &what))
}

/// The file and bucket of a record, for error messages.
struct BucketLocation<'a> {
    path: &'a Path,
    name: &'static str,
    bucket: Bucket,
}

impl BucketLocation<'_> {
    fn damaged(&self, stored_key: &[u8], shown_key: &str, what: &str) -> CommandError {
        let page = match self.bucket.page_of(stored_key) {
            Ok(page) => page.to_string(),
            Err(error) => error.to_string(),
        };
        CommandError::data(format!(
            "{} is damaged: {page}: bucket {}, {shown_key}: {what}",
            self.path.display(),
            self.name
        ))
    }
}

fn leases(location: &BucketLocation<'_>) -> Result<HashSet<LeaseId>, CommandError> {
    let mut leases = HashSet::new();
    for pair in location.bucket.range(&[])? {
        let (key, value) = pair?;
        let damaged = |what: &str| {
            let shown = format!("lease {}", key.escape_ascii());
            Err(location.damaged(&key, &shown, what))
        };
        let Some(id) = schema::decode_u64(&key) else {
            return damaged("its id is not eight bytes long");
        };
        let id = id.cast_signed();
        match leasepb::Lease::decode(value) {
            Err(error) => return damaged(&error.to_string()),
            Ok(lease) if lease.id != id => {
                return damaged(&format!("its record is for lease {:x}", lease.id));
            }
            Ok(lease) if lease.ttl <= 0 => return damaged("its TTL is not positive"),
            Ok(_) => drop(leases.insert(LeaseId(id))),
        }
    }
    Ok(leases)
}

/// Totals of all records in a file.
#[derive(Default)]
struct RecordCounts {
    records: u64,
    /// Keys that exist.
    live_keys: u64,
    /// Number of existing keys that have a lease.
    leased_keys: u64,
    /// Whether the file is a restored backup whose revision was bumped. The bump record has no key, but the key index
    /// counts it as one more key, as etcd's index does.
    was_bumped: bool,
}

/// Checks all records in `passes` passes. Reports the damage that comes first in the file.
fn check_history(
    location: &BucketLocation<'_>,
    leases: &HashSet<LeaseId>,
    passes: u64,
) -> Result<RecordCounts, CommandError> {
    let mut counts = RecordCounts::default();
    let mut first: Option<(ChangePosition, CommandError)> = None;
    for number in 0..passes {
        let mut history = HistoryChecker::for_partition(number, passes);
        let checked = history
            .read(location)
            .and_then(|()| history.check_leases(location, leases));
        match checked {
            Ok(()) => history.add_to(&mut counts),
            Err(failure) => {
                let is_first = first.as_ref().is_none_or(|(at, _)| history.reached < *at);
                if is_first {
                    first = Some((history.reached, failure));
                }
            }
        }
    }
    first.map_or(Ok(counts), |(_, failure)| Err(failure))
}

/// The state of one hash partition of the keys, after the records read so far.
struct HistoryChecker {
    /// The index of the partition, and the number of partitions.
    partition: (u64, u64),
    keys: HashMap<Box<[u8]>, KeyMetadata>,
    /// Number of records read, including keys of other partitions.
    records: u64,
    was_bumped: bool,
    /// The record that was read last.
    reached: ChangePosition,
}

/// The newest record of a key.
struct KeyMetadata {
    at: RecordKey,
    created: Revision,
    version: i64,
    lease: Option<LeaseId>,
}

impl HistoryChecker {
    fn for_partition(number: u64, parts: u64) -> HistoryChecker {
        HistoryChecker {
            partition: (number, parts),
            keys: HashMap::default(),
            records: 0,
            was_bumped: false,
            reached: ChangePosition::first(Revision(0)),
        }
    }

    fn read(&mut self, location: &BucketLocation<'_>) -> Result<(), CommandError> {
        for pair in location.bucket.borrowed_range(&[])? {
            let (key, record) = pair?;
            let Some(at) = RecordKey::decode(key) else {
                let shown = format!("key {}", key.escape_ascii());
                return Err(location.damaged(key, &shown, "it is not a revision"));
            };
            self.reached = at.position;
            self.check_next(at, record.bytes()).map_err(|error| {
                let shown = format!("revision {}{}", at.position, error.key);
                location.damaged(key, &shown, &error.what)
            })?;
        }
        Ok(())
    }

    fn check_next(&mut self, at: RecordKey, record: &[u8]) -> Result<(), RecordError> {
        self.records += 1;
        if record.is_empty() && !at.tombstone {
            self.was_bumped = true;
            return Ok(());
        }
        let pair = RecordFields::decode(record).map_err(|malformed| RecordError {
            key: String::new(),
            what: malformed.to_string(),
        })?;
        if !self.covers(pair.key) {
            return Ok(());
        }
        let before = self.keys.get_mut(pair.key);
        check_record(at, &pair, before.as_deref()).map_err(|what| RecordError {
            key: format!(" of key {}", display_key(pair.key)),
            what,
        })?;
        let metadata = KeyMetadata {
            at,
            created: pair.create_revision,
            version: pair.version,
            lease: pair.lease,
        };
        match before {
            Some(before) => *before = metadata,
            None => _ = self.keys.insert(pair.key.into(), metadata),
        }
        Ok(())
    }

    fn covers(&self, key: &[u8]) -> bool {
        let (number, parts) = self.partition;
        let hash = || {
            let mut hasher = DefaultHasher::new();
            key.hash(&mut hasher);
            hasher.finish()
        };
        parts == 1 || hash() % parts == number
    }

    fn check_leases(&mut self, location: &BucketLocation<'_>, leases: &HashSet<LeaseId>) -> Result<(), CommandError> {
        // Report the orphan that comes first in the file, so that the result is deterministic.
        let is_missing = |lease| !leases.contains(&lease);
        let orphan = self
            .keys
            .iter()
            .filter(|(_, metadata)| metadata.active_lease().is_some_and(is_missing))
            .min_by_key(|(_, metadata)| metadata.at);
        let Some((key, metadata)) = orphan else {
            return Ok(());
        };
        self.reached = metadata.at.position;
        let (stored, length) = metadata.at.encode();
        let shown = format!("revision {} of key {}", metadata.at.position, display_key(key));
        let lease = metadata.lease.map_or(0, |lease| lease.0);
        let what = format!("it is attached to lease {lease:x}, which does not exist");
        Err(location.damaged(&stored[..length], &shown, &what))
    }

    fn add_to(&self, counts: &mut RecordCounts) {
        let live = self.keys.values().filter(|it| !it.at.tombstone).count();
        let leased = self.keys.values().filter_map(KeyMetadata::active_lease);
        counts.records = self.records;
        counts.live_keys += live as u64;
        counts.leased_keys += leased.count() as u64;
        counts.was_bumped |= self.was_bumped;
    }
}

impl KeyMetadata {
    fn active_lease(&self) -> Option<LeaseId> {
        self.lease.filter(|_| !self.at.tombstone)
    }
}

struct RecordError {
    key: String,
    what: String,
}

/// Checks a record against its revision and against the previous record of the key. If the previous record was
/// compacted, any plausible version and create revision are accepted.
fn check_record(at: RecordKey, pair: &RecordFields<'_>, before: Option<&KeyMetadata>) -> Result<(), String> {
    let ChangePosition { revision, .. } = at.position;
    if pair.key.is_empty() {
        return Err("it has no key".to_owned());
    }
    if at.tombstone {
        return match before {
            Some(before) if before.at.tombstone => Err(format!(
                "it deletes a key that was already deleted at {}",
                before.at.position
            )),
            _ => Ok(()),
        };
    }
    if pair.mod_revision != revision {
        return Err(format!("its mod revision is {}", pair.mod_revision));
    }
    let (created, version) = (pair.create_revision, pair.version);
    let expected = match before {
        Some(before) if before.at.tombstone => (revision, 1),
        Some(before) => (before.created, before.version + 1),
        None if version == 1 => (revision, 1),
        None => (created, version),
    };
    if (created, version) != expected {
        return Err(format!(
            "it has version {version} and create revision {created}, expected version {} and \
             create revision {}",
            expected.1, expected.0
        ));
    }
    if created.0 >= 1 && created <= revision && version >= 1 {
        Ok(())
    } else {
        Err(format!(
            "version {version} with create revision {created} is impossible"
        ))
    }
}

/// The first [`DISPLAY_BYTES_MAX`] of a key, escaped.
fn display_key(key: &[u8]) -> String {
    let start = key.get(..DISPLAY_BYTES_MAX).unwrap_or(key);
    let more = if start.len() < key.len() { "..." } else { "" };
    format!("{:?}{more}", start.escape_ascii().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn live(revision: i64) -> RecordKey {
        RecordKey::live(ChangePosition::first(Revision(revision)))
    }

    fn tombstone(revision: i64) -> RecordKey {
        RecordKey::tombstone(ChangePosition::first(Revision(revision)))
    }

    fn record(created: i64, modified: i64, version: i64) -> Bytes {
        let record = proto::mvccpb::KeyValue {
            key: "k".into(),
            create_revision: created,
            mod_revision: modified,
            version,
            ..Default::default()
        };
        record.encode_to_vec().into()
    }

    fn check(records: &[(RecordKey, Bytes)]) -> Result<(), String> {
        let halves = [0, 1].map(|number| check_part(records, HistoryChecker::for_partition(number, 2)));
        let whole = check_part(records, HistoryChecker::for_partition(0, 1));
        // Each key is checked in exactly one pass.
        let [first, second] = halves;
        assert_eq!(first.and(second), whole);
        whole
    }

    fn check_part(records: &[(RecordKey, Bytes)], mut history: HistoryChecker) -> Result<(), String> {
        for (at, record) in records {
            history
                .check_next(*at, record)
                .map_err(|error| format!("{}{}: {}", at.position, error.key, error.what))?;
        }
        Ok(())
    }

    #[test]
    fn valid_key_histories_pass_the_check() {
        let gone = || Bytes::from_static(&[0x0a, 1, b'k']);
        let histories: [&[(RecordKey, Bytes)]; 5] = [
            &[(live(2), record(2, 2, 1)), (live(3), record(2, 3, 2))],
            &[
                (live(2), record(2, 2, 1)),
                (tombstone(3), gone()),
                (live(4), record(4, 4, 1)),
                (tombstone(5), gone()),
            ],
            // Longer histories after a compaction.
            &[(live(9), record(2, 9, 7)), (live(11), record(2, 11, 8))],
            &[(tombstone(9), gone()), (live(10), record(10, 10, 1))],
            // A backup whose revision was raised, and writes after it.
            &[
                (live(2), record(2, 2, 1)),
                (live(1_000), Bytes::new()),
                (live(1_001), record(2, 1_001, 2)),
            ],
        ];
        for history in histories {
            assert_eq!(check(history), Ok(()));
        }
    }

    #[test]
    fn invalid_histories_report_specific_errors() {
        let gone = || Bytes::from_static(&[0x0a, 1, b'k']);
        let cases: [(&[(RecordKey, Bytes)], &str); 6] = [
            (&[(live(2), record(2, 3, 1))], "2_0 of key \"k\": its mod revision is 3"),
            (
                &[(live(2), record(2, 2, 1)), (live(3), record(2, 3, 3))],
                "3_0 of key \"k\": it has version 3 and create revision 2, expected version 2 and \
                 create revision 2",
            ),
            (
                &[(tombstone(3), gone()), (live(4), record(2, 4, 2))],
                "4_0 of key \"k\": it has version 2 and create revision 2, expected version 1 and \
                 create revision 4",
            ),
            (
                &[(tombstone(3), gone()), (tombstone(4), gone())],
                "4_0 of key \"k\": it deletes a key that was already deleted at 3_0",
            ),
            (
                &[(live(5), record(6, 5, 2))],
                "5_0 of key \"k\": version 2 with create revision 6 is impossible",
            ),
            (
                &[(live(2), Bytes::from_static(&[0x10, 2, 0x18, 2, 0x20, 1]))],
                "2_0 of key \"\": it has no key",
            ),
        ];
        for (history, expected) in cases {
            assert_eq!(check(history), Err(expected.to_owned()));
        }
    }
}
