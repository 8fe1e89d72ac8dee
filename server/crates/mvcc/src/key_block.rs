//! Sorted keys in one block of bytes. Their common prefix is stored once.
//!
//! ```text
//! bytes   /registry/pods/ | a/web-1 | a/web-2 | b/db-0
//!         prefix            ^ends[0]  ^ends[1]  ^ends[2]   each end is where that suffix stops
//! ```
//!
//! A block is copied with one memcpy, regardless of the number of keys. That is why the index stores keys in blocks and
//! not as shared pointers: a node that a reader holds is copied before it changes, and copying pointers would update
//! every key's reference count.

use std::cmp::Ordering;

/// Maximum length of a key in the index. Offsets in a block have 32 bits, which is enough because a node holds only a
/// few keys of this size. The log already rejects requests that are far smaller than this limit.
pub const KEY_BYTES_MAX: usize = 1 << 29;

#[derive(Debug, Clone, Default)]
pub(crate) struct KeyBlock {
    bytes: Vec<u8>,
    prefix: u32,
    ends: Vec<u32>,
}

impl KeyBlock {
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Size of the stored key bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Heap memory in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.bytes.capacity() + self.ends.capacity() * size_of::<u32>()
    }

    pub(crate) fn key(&self, position: usize) -> KeyParts<'_> {
        KeyParts { keys: self, position }
    }

    /// The position of `key`: `Ok` if found, or `Err` with the position to insert it at.
    pub(crate) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let prefix = self.prefix();
        let shared = key.len().min(prefix.len());
        match key[..shared].cmp(&prefix[..shared]) {
            Ordering::Less => return Err(0),
            Ordering::Greater => return Err(self.len()),
            Ordering::Equal if key.len() < prefix.len() => return Err(0),
            Ordering::Equal => {}
        }
        let suffix = &key[shared..];
        let leading = storage::key_prefix(suffix);
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = (low + high) / 2;
            match self.compare(middle, suffix, leading) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Compares the suffix at `slot` with `other`. `leading` holds the first eight bytes of `other`, which are enough
    /// to decide most comparisons.
    fn compare(&self, slot: usize, other: &[u8], leading: u64) -> Ordering {
        let (start, end) = (self.start(slot), self.ends[slot] as usize);
        if let Some(bytes) = self.bytes[start..].first_chunk() {
            // Mask out the bytes of the following suffixes.
            let excess_bits = u64::BITS - 8 * (end - start).min(8) as u32;
            let own = u64::from_be_bytes(*bytes) & u64::MAX.checked_shl(excess_bits).unwrap_or(0);
            if own != leading {
                return own.cmp(&leading);
            }
        }
        self.bytes[start..end].cmp(other)
    }

    /// Number of keys that are less than or equal to `key`.
    pub(crate) fn count_up_to(&self, key: &[u8]) -> usize {
        match self.search(key) {
            Ok(slot) => slot + 1,
            Err(slot) => slot,
        }
    }

    /// Inserts `key` at `slot`, as returned by [`KeyBlock::search`].
    pub(crate) fn insert(&mut self, slot: usize, key: &[u8]) {
        assert!(
            key.len() <= KEY_BYTES_MAX,
            "a key of {} bytes reached the index",
            key.len()
        );
        if self.ends.is_empty() {
            self.bytes.clear();
            self.bytes.extend_from_slice(key);
            self.prefix = key.len() as u32;
            self.ends.push(self.prefix);
            return;
        }
        if !key.starts_with(self.prefix()) {
            self.shorten_prefix(shared_length(self.prefix(), key));
        }
        let suffix = &key[self.prefix as usize..];
        let at = self.start(slot);
        let old_length = self.bytes.len();
        self.bytes.resize(old_length + suffix.len(), 0);
        self.bytes.copy_within(at..old_length, at + suffix.len());
        self.bytes[at..at + suffix.len()].copy_from_slice(suffix);
        self.ends.insert(slot, at as u32);
        for end in &mut self.ends[slot..] {
            *end += suffix.len() as u32;
        }
    }

    /// Removes the keys at the positions for which `keep` returns false.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(usize) -> bool) {
        let mut kept = KeyBlock {
            bytes: self.prefix().to_vec(),
            prefix: self.prefix,
            ends: Vec::with_capacity(self.len()),
        };
        for slot in 0..self.len() {
            if keep(slot) {
                kept.bytes.extend_from_slice(self.suffix(slot));
                kept.ends.push(kept.bytes.len() as u32);
            }
        }
        kept.lengthen_prefix();
        *self = kept;
    }

    /// Moves the keys from `slot` on to a new block.
    pub(crate) fn split_off(&mut self, slot: usize) -> KeyBlock {
        let mut right = KeyBlock {
            bytes: self.prefix().to_vec(),
            prefix: self.prefix,
            ends: vec![],
        };
        let (start, prefix) = (self.start(slot), self.prefix as usize);
        right.bytes.extend_from_slice(&self.bytes[start..]);
        let shift = (start - prefix) as u32;
        right.ends.extend(self.ends[slot..].iter().map(|end| end - shift));
        self.bytes.truncate(start);
        self.ends.truncate(slot);
        right.lengthen_prefix();
        self.lengthen_prefix();
        right
    }

    /// Appends the keys of `right`, which must all be greater than those in this block.
    pub(crate) fn append(&mut self, right: &KeyBlock) {
        let mut key = Vec::new();
        for slot in 0..right.len() {
            right.key(slot).copy_to(&mut key);
            self.insert(self.len(), &key);
        }
    }

    /// Frees unused capacity.
    pub(crate) fn shrink(&mut self) {
        self.bytes.shrink_to_fit();
        self.ends.shrink_to_fit();
    }

    fn prefix(&self) -> &[u8] {
        &self.bytes[..self.prefix as usize]
    }

    fn suffix(&self, slot: usize) -> &[u8] {
        &self.bytes[self.start(slot)..self.ends[slot] as usize]
    }

    fn start(&self, slot: usize) -> usize {
        match slot {
            0 => self.prefix as usize,
            _ => self.ends[slot - 1] as usize,
        }
    }

    fn shorten_prefix(&mut self, length: usize) {
        let mut rebuilt = Vec::with_capacity(self.bytes.len() + (self.prefix as usize - length) * self.ends.len());
        rebuilt.extend_from_slice(&self.bytes[..length]);
        let mut ends = Vec::with_capacity(self.ends.len() + 1);
        for slot in 0..self.len() {
            rebuilt.extend_from_slice(&self.prefix()[length..]);
            rebuilt.extend_from_slice(self.suffix(slot));
            ends.push(rebuilt.len() as u32);
        }
        *self = KeyBlock {
            bytes: rebuilt,
            prefix: length as u32,
            ends,
        };
    }

    fn lengthen_prefix(&mut self) {
        let Some(last) = self.len().checked_sub(1) else {
            *self = KeyBlock::default();
            return;
        };
        let more = shared_length(self.suffix(0), self.suffix(last));
        if more == 0 {
            return;
        }
        let mut rebuilt = Vec::with_capacity(self.bytes.len() - more * last);
        rebuilt.extend_from_slice(self.prefix());
        rebuilt.extend_from_slice(&self.suffix(0)[..more]);
        let mut ends = Vec::with_capacity(self.len());
        for slot in 0..self.len() {
            rebuilt.extend_from_slice(&self.suffix(slot)[more..]);
            ends.push(rebuilt.len() as u32);
        }
        *self = KeyBlock {
            bytes: rebuilt,
            prefix: self.prefix + more as u32,
            ends,
        };
    }
}

/// A key of a block. Its prefix and suffix are concatenated only on demand.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyParts<'a> {
    keys: &'a KeyBlock,
    position: usize,
}

impl KeyParts<'_> {
    /// Replaces the content of `buffer` with the key.
    pub(crate) fn copy_to(self, buffer: &mut Vec<u8>) {
        buffer.clear();
        self.append_to(buffer);
    }

    pub(crate) fn append_to(self, buffer: &mut Vec<u8>) {
        buffer.extend_from_slice(self.keys.prefix());
        buffer.extend_from_slice(self.keys.suffix(self.position));
    }

    pub(crate) fn to_vec(self) -> Vec<u8> {
        [self.keys.prefix(), self.keys.suffix(self.position)].concat()
    }
}

/// The shortest prefix of `right` that is greater than `left`, given that `left < right`.
pub(crate) fn separator<'a>(left: &[u8], right: &'a [u8]) -> &'a [u8] {
    &right[..shared_length(left, right) + 1]
}

/// Length of the common prefix.
pub(crate) fn shared_length(left: &[u8], right: &[u8]) -> usize {
    left.iter().zip(right).take_while(|(left, right)| left == right).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn keys() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0_u8..3, 0..6)
    }

    fn keys_of(block: &KeyBlock) -> Vec<Vec<u8>> {
        (0..block.len()).map(|slot| block.key(slot).to_vec()).collect()
    }

    proptest! {
        #[test]
        fn block_matches_sorted_list_model(
            inserted in prop::collection::vec(keys(), 0..40),
            probe in keys(),
            cut in 0_usize..40,
        ) {
            let mut block = KeyBlock::default();
            let mut model: Vec<Vec<u8>> = Vec::new();
            for key in &inserted {
                prop_assert_eq!(block.search(key), model.binary_search(key));
                if let Err(slot) = block.search(key) {
                    block.insert(slot, key);
                    model.insert(slot, key.clone());
                }
                prop_assert_eq!(&keys_of(&block), &model);
            }
            prop_assert_eq!(block.search(&probe), model.binary_search(&probe));
            prop_assert_eq!(
                block.count_up_to(&probe),
                model.iter().filter(|key| **key <= probe).count()
            );

            let cut = cut.min(model.len());
            let right = block.split_off(cut);
            prop_assert_eq!(&keys_of(&block), &model[..cut]);
            prop_assert_eq!(&keys_of(&right), &model[cut..]);
            prop_assert_eq!(right.search(&probe), model[cut..].binary_search(&probe));
            block.append(&right);
            prop_assert_eq!(&keys_of(&block), &model);

            block.retain(|slot| slot % 3 != 1);
            let model: Vec<_> =
                model.into_iter().enumerate().filter(|(at, _)| at % 3 != 1).map(|(_, key)| key).collect();
            prop_assert_eq!(&keys_of(&block), &model);
            prop_assert_eq!(block.search(&probe), model.binary_search(&probe));
        }

        #[test]
        fn separator_lies_between_its_keys(one in keys(), other in keys()) {
            prop_assume!(one != other);
            let (left, right) = if one < other { (one, other) } else { (other, one) };
            let between = separator(&left, &right);
            prop_assert!(&left[..] < between && between <= &right[..]);
        }
    }
}
