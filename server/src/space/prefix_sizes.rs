//! The sizes of prefixes, as the quota guard sees them.

use std::collections::BTreeMap;

use mvcc::{MvccError, Revision, View};

use crate::telemetry::usage::{ScanOptions, StoredSize, UsageByPrefix, leading_directories};

/// Enough for `/registry/GROUP/KIND/NAMESPACE/`.
const DEPTH_MAX: usize = 4;
/// Bounds the size of the guard's record.
const PREFIX_BYTES_MAX: usize = 256;

/// The size of each prefix, including the longer prefixes under it. The empty prefix has the total.
pub(crate) struct PrefixSizes(pub(super) BTreeMap<Vec<u8>, StoredSize>);

impl PrefixSizes {
    /// Reads the whole store. `horizon` is the revision of an early compaction, if one is possible.
    pub(crate) fn scan(view: &View, horizon: Option<Revision>) -> Result<PrefixSizes, MvccError> {
        let options = ScanOptions {
            horizon,
            ..ScanOptions::default()
        };
        let usage = UsageByPrefix::scan(view, &options, longest_prefix, drop)?;
        let mut sizes = BTreeMap::from([(Vec::new(), StoredSize::default())]);
        for (prefix, usage) in usage.iter() {
            for prefix in parents(prefix).chain([prefix]) {
                sizes.entry(prefix.to_vec()).or_default().add(usage.stored);
            }
        }
        Ok(PrefixSizes(sizes))
    }

    pub(super) fn total(&self) -> StoredSize {
        self.0[&Vec::new()]
    }
}

/// The leading directories of a key. A key without one has its first word instead: `job` of `job-17`.
fn longest_prefix(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(PREFIX_BYTES_MAX)];
    match leading_directories(key, DEPTH_MAX) {
        [] => &key[..key.iter().take_while(|byte| byte.is_ascii_alphabetic()).count()],
        directories => directories,
    }
}

/// The shorter prefixes that contain `prefix`, beginning with the empty one.
pub(super) fn parents(prefix: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut last = None;
    (0..DEPTH_MAX)
        .map(|depth| leading_directories(prefix, depth))
        .filter(move |parent| parent.len() < prefix.len() && last.replace(parent.len()) != Some(parent.len()))
}

pub(super) fn is_under(key: &[u8], prefix: &[u8]) -> bool {
    if prefix.ends_with(b"/") {
        key.starts_with(prefix)
    } else {
        longest_prefix(key) == prefix
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_belongs_to_its_leading_directories_or_its_first_word() {
        for (key, expected) in [
            (
                "/registry/pods/web/a",
                &["", "/registry/", "/registry/pods/", "/registry/pods/web/"][..],
            ),
            ("a/b/c/d/e/f", &["", "a/", "a/b/", "a/b/c/", "a/b/c/d/"]),
            ("job-17", &["", "job"]),
            ("17", &[""]),
        ] {
            let longest = longest_prefix(key.as_bytes());
            let found: Vec<_> = parents(longest).chain([longest]).map(String::from_utf8_lossy).collect();
            assert_eq!(found, expected);
            assert!(is_under(key.as_bytes(), longest));
        }
        assert!(!is_under(b"jobs-config", b"job"));
    }
}
