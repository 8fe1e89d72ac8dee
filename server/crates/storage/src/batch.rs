//! The changes of one commit.

use std::collections::BTreeMap;

use bytes::Bytes;

/// Changes to any number of buckets, collected in memory and made durable by one commit.
///
/// Calls may come in any order; the last change of a key wins.
#[derive(Debug, Default, Clone)]
pub struct Batch {
    buckets: BTreeMap<String, Vec<(Bytes, Option<Bytes>)>>,
    operations: usize,
    bytes: usize,
}

impl Batch {
    /// An empty batch.
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Creates the bucket if it is missing, even if nothing is put into it.
    pub fn create_bucket(&mut self, name: &str) {
        self.changes_of(name);
    }

    /// Sets `key` (1 to 32,768 bytes) to `value`, creating the bucket if it is missing.
    pub fn put(&mut self, bucket: &str, key: Bytes, value: Bytes) {
        self.push(bucket, key, Some(value));
    }

    /// Reserves capacity for `changes` more changes to a bucket, and creates the bucket if it is missing.
    pub fn reserve(&mut self, bucket: &str, changes: usize) {
        self.changes_of(bucket).reserve(changes);
    }

    /// Deletes `key` if it exists.
    pub fn delete(&mut self, bucket: &str, key: Bytes) {
        self.push(bucket, key, None);
    }

    fn push(&mut self, bucket: &str, key: Bytes, value: Option<Bytes>) {
        self.operations += 1;
        self.bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        self.changes_of(bucket).push((key, value));
    }

    fn changes_of(&mut self, bucket: &str) -> &mut Vec<(Bytes, Option<Bytes>)> {
        if !self.buckets.contains_key(bucket) {
            self.buckets.insert(bucket.to_owned(), Vec::new());
        }
        self.buckets.get_mut(bucket).expect("just inserted")
    }

    /// The changes of a bucket so far, in order. A delete has no value.
    pub fn changes(&self, bucket: &str) -> &[(Bytes, Option<Bytes>)] {
        self.buckets.get(bucket).map_or(&[], Vec::as_slice)
    }

    /// Number of puts and deletes.
    pub fn operations(&self) -> usize {
        self.operations
    }

    /// Total size of keys and values, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a commit of this batch would change nothing.
    pub fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }

    /// Each bucket with its changes sorted by key, one change per key.
    pub(crate) fn into_sorted(self) -> impl Iterator<Item = (String, Vec<(Bytes, Option<Bytes>)>)> {
        self.buckets.into_iter().map(|(name, mut changes)| {
            if !changes.is_sorted_by(|a, b| a.0 < b.0) {
                // The sort is stable, so among changes of the same key the newest comes last. Keep only the newest.
                changes.sort_by(|a, b| a.0.cmp(&b.0));
                changes.reverse();
                changes.dedup_by(|a, b| a.0 == b.0);
                changes.reverse();
            }
            (name, changes)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_change_of_a_key_wins() {
        let mut batch = Batch::new();
        for (key, value) in [("b", Some("1")), ("a", Some("2")), ("b", None), ("c", Some("3"))] {
            match value {
                Some(value) => batch.put("x", key.into(), value.into()),
                None => batch.delete("x", key.into()),
            }
        }
        batch.put("x", "c".into(), "4".into());
        let (name, changes) = batch.into_sorted().next().expect("one bucket");
        assert_eq!(name, "x");
        let expected: Vec<(Bytes, Option<Bytes>)> = vec![
            ("a".into(), Some("2".into())),
            ("b".into(), None),
            ("c".into(), Some("4".into())),
        ];
        assert_eq!(changes, expected);
    }
}
