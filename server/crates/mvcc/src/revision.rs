//! Revisions, and the positions of changes within them.

use std::fmt;

/// A revision of the store. Every write transaction that changes something creates a new revision. A request may
/// contain any value, but the revision of a stored change is never negative.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Revision(pub i64);

impl Revision {
    /// The revision of an empty store.
    pub const FIRST: Revision = Revision(1);

    /// The revision after this one.
    pub fn next(self) -> Revision {
        Revision(self.0 + 1)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// The position of a change in the history: its revision and sub-revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChangePosition {
    /// The revision of the change.
    pub revision: Revision,
    /// The sub-revision: the index of the change within its revision, in order of execution, starting at 0.
    pub sub: u32,
}

impl ChangePosition {
    /// The position of the first change of `revision`.
    pub fn first(revision: Revision) -> ChangePosition {
        ChangePosition { revision, sub: 0 }
    }
}

impl fmt::Display for ChangePosition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}_{}", self.revision, self.sub)
    }
}

/// Maximum of [`ChangePosition::sub`], which the index stores in 31 bits. The request size and the number of existing
/// keys limit a transaction to far fewer changes.
pub const SUB_MAX: u32 = (1 << 31) - 1;

/// Length in bytes of a live record's key in bucket `key`.
pub const RECORD_KEY_BYTES: usize = 17;

/// Length in bytes of a tombstone's key in bucket `key`.
pub const TOMBSTONE_KEY_BYTES: usize = 18;

const SEPARATOR: u8 = b'_';
const TOMBSTONE_MARK: u8 = b't';

/// The key of a record in bucket `key`, as etcd stores it:
///
/// ```text
/// 0               8   9              17  (18)
/// +---------------+---+---------------+---+
/// | revision, BE  | _ | sub, BE       | t |   the mark `t` is present on tombstones only
/// +---------------+---+---------------+---+
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordKey {
    /// The position of the change in the history.
    pub position: ChangePosition,
    /// Whether the change deleted its key.
    pub tombstone: bool,
}

impl RecordKey {
    /// The key of a change that wrote a value.
    pub fn live(position: ChangePosition) -> RecordKey {
        RecordKey {
            position,
            tombstone: false,
        }
    }

    /// The key of a deletion.
    pub fn tombstone(position: ChangePosition) -> RecordKey {
        RecordKey {
            position,
            tombstone: true,
        }
    }

    /// Encodes the key. Returns a buffer and the number of bytes used.
    pub fn encode(self) -> ([u8; TOMBSTONE_KEY_BYTES], usize) {
        let mut bytes = [0; TOMBSTONE_KEY_BYTES];
        bytes[..8].copy_from_slice(&self.position.revision.0.to_be_bytes());
        bytes[8] = SEPARATOR;
        bytes[9..17].copy_from_slice(&i64::from(self.position.sub).to_be_bytes());
        bytes[17] = TOMBSTONE_MARK;
        if self.tombstone {
            (bytes, TOMBSTONE_KEY_BYTES)
        } else {
            (bytes, RECORD_KEY_BYTES)
        }
    }

    /// Decodes a stored key; `None` if the bytes are invalid or the sub-revision exceeds [`SUB_MAX`].
    pub fn decode(bytes: &[u8]) -> Option<RecordKey> {
        let tombstone = match bytes.len() {
            RECORD_KEY_BYTES => false,
            TOMBSTONE_KEY_BYTES if bytes[17] == TOMBSTONE_MARK => true,
            _ => return None,
        };
        let revision = i64::from_be_bytes(bytes[..8].try_into().ok()?);
        let sub = i64::from_be_bytes(bytes[9..17].try_into().ok()?);
        let sub = u32::try_from(sub).ok().filter(|sub| *sub <= SUB_MAX)?;
        if bytes[8] != SEPARATOR || revision < 0 {
            return None;
        }
        Some(RecordKey {
            position: ChangePosition {
                revision: Revision(revision),
                sub,
            },
            tombstone,
        })
    }
}

/// Encodes a compaction mark for bucket `meta`. The encoding is that of a live record key with sub-revision 0.
pub(crate) fn encode_mark(revision: Revision) -> [u8; RECORD_KEY_BYTES] {
    encode_live(ChangePosition::first(revision))
}

/// Encodes the key of a live (non-tombstone) record.
pub(crate) fn encode_live(position: ChangePosition) -> [u8; RECORD_KEY_BYTES] {
    let (bytes, _) = RecordKey::live(position).encode();
    let mut key = [0; RECORD_KEY_BYTES];
    key.copy_from_slice(&bytes[..RECORD_KEY_BYTES]);
    key
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn record_key_matches_etcd_encoding() {
        let position = ChangePosition::first(Revision(2));
        let (bytes, length) = RecordKey::live(position).encode();
        assert_eq!(&bytes[..length], b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0");
        let (bytes, length) = RecordKey::tombstone(position).encode();
        assert_eq!(&bytes[..length], b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0t");
    }

    #[test]
    fn invalid_record_keys_are_rejected() {
        let good = b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\x01t";
        assert!(RecordKey::decode(good).is_some());
        assert!(RecordKey::decode(&good[..17]).is_some());
        assert!(RecordKey::decode(&good[..16]).is_none());
        assert!(RecordKey::decode(b"").is_none());
        assert!(RecordKey::decode(b"\0\0\0\0\0\0\0\x02x\0\0\0\0\0\0\0\x01").is_none());
        assert!(RecordKey::decode(b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\x01x").is_none());
        assert!(RecordKey::decode(b"\xff\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\x01").is_none());
        assert!(RecordKey::decode(b"\0\0\0\0\0\0\0\x02_\0\0\0\0\xff\0\0\x01").is_none());
    }

    proptest! {
        #[test]
        fn record_keys_sort_by_position_and_read_back(
            left in (0..i64::MAX, 0..=SUB_MAX, any::<bool>()),
            right in (0..i64::MAX, 0..=SUB_MAX, any::<bool>()),
        ) {
            let key = |(revision, sub, tombstone)| RecordKey {
                position: ChangePosition { revision: Revision(revision), sub },
                tombstone,
            };
            let (left, right) = (key(left), key(right));
            let (left_bytes, left_length) = left.encode();
            let (right_bytes, right_length) = right.encode();
            prop_assert_eq!(RecordKey::decode(&left_bytes[..left_length]), Some(left));
            prop_assert_eq!(
                left_bytes[..left_length].cmp(&right_bytes[..right_length]),
                left.cmp(&right)
            );
        }
    }
}
