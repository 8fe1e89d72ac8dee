//! The directories that a key belongs to, and a table of their sizes that needs bounded memory.

use std::collections::BTreeMap;
use std::ops::Add;

use proto::holdfastpb::DirectorySize;

use crate::telemetry::usage::leading_directories;

/// Enough for `/registry/GROUP/KIND/NAMESPACE/`.
const DEPTH_MAX: usize = 4;
const PREFIX_BYTES_MAX: usize = 256;
/// For each depth. A size is then too small by at most a thousandth of all bytes that were added.
const DIRECTORIES_MAX: usize = 2000;
/// The revision, metadata and page element of a record.
const RECORD_OVERHEAD: u64 = 50;

/// A group of keys whose growth is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Directory<'k> {
    pub(super) prefix: &'k [u8],
    pub(super) depth: usize,
}

/// The directories of a key, from the top. The keys that lie directly in a directory count as one more directory below
/// it. Keys without a directory share one, and are then grouped by their first word: `job` of `job-17`.
pub(super) fn directories_of(key: &[u8]) -> impl Iterator<Item = Directory<'_>> {
    let key = &key[..key.len().min(PREFIX_BYTES_MAX)];
    let top = leading_directories(key, 1);
    let mut prefixes = [top; DEPTH_MAX];
    let mut count = 1;

    if is_root(top) {
        let word = key[top.len()..].iter().take_while(|byte| byte.is_ascii_alphabetic());
        prefixes[1] = &key[..top.len() + word.count()];
        count = 2;
    } else {
        for depth in 1..DEPTH_MAX {
            prefixes[depth] = leading_directories(key, depth + 1);
            count += 1;
            let is_directly_in_parent = prefixes[depth].len() == prefixes[depth - 1].len();
            if is_directly_in_parent {
                break;
            }
        }
    }

    prefixes
        .into_iter()
        .take(count)
        .enumerate()
        .map(|(depth, prefix)| Directory { prefix, depth })
}

fn is_root(prefix: &[u8]) -> bool {
    prefix.iter().all(|byte| *byte == b'/')
}

impl<'k> Directory<'k> {
    /// The directories that contain this one, from the top.
    pub(super) fn parents(self) -> impl Iterator<Item = Directory<'k>> {
        directories_of(self.prefix).take(self.depth)
    }

    /// The parents, and then this directory.
    pub(super) fn path(self) -> impl Iterator<Item = Directory<'k>> {
        self.parents().chain([self])
    }

    /// The name for operators. For the keys without a directory, `/` alone would suggest all keys.
    pub(super) fn name(self) -> Vec<u8> {
        let suffix: &[u8] = if is_root(self.prefix) { b"*" } else { b"" };
        [self.prefix, suffix].concat()
    }
}

/// The approximate bytes that records take in the database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) total: u64,
    /// The part that recent updates have written. Deleted keys do not count, or a cleanup would get updates refused.
    pub(super) history: u64,
}

impl Size {
    pub(super) fn of_record(pair_bytes: u64, is_recent_update: bool) -> Size {
        let total = pair_bytes + RECORD_OVERHEAD;
        Size {
            total,
            history: if is_recent_update { total } else { 0 },
        }
    }
}

impl Add for Size {
    type Output = Size;

    fn add(self, other: Size) -> Size {
        Size {
            total: self.total + other.total,
            history: self.history + other.history,
        }
    }
}

/// The sizes of the largest directories: for each depth, a summary of frequent items (Misra and Gries, 1982).
#[derive(Default)]
pub(super) struct DirectoryTable([BTreeMap<Vec<u8>, Counter>; DEPTH_MAX]);

struct Counter {
    size: Size,
    /// The size, less the cost of each eviction that the directory has survived.
    weight: u64,
}

impl DirectoryTable {
    pub(super) fn from_record(directories: &[DirectorySize]) -> DirectoryTable {
        let mut table = DirectoryTable::default();
        for recorded in directories {
            // The record comes from the log or the disk, so its depth may be out of range.
            let depth = recorded.depth as usize;
            if depth >= DEPTH_MAX {
                continue;
            }

            let directory = Directory {
                prefix: &recorded.prefix,
                depth,
            };
            table.add(
                directory,
                Size {
                    total: recorded.total,
                    history: recorded.history,
                },
            );
        }
        table
    }

    /// The directories of at least `bytes_min`.
    pub(super) fn to_record(&self, bytes_min: u64) -> Vec<DirectorySize> {
        self.iter()
            .filter(|(_, size)| size.total >= bytes_min)
            .map(|(directory, size)| DirectorySize {
                prefix: directory.prefix.to_vec().into(),
                depth: u32::try_from(directory.depth).expect("below DEPTH_MAX"),
                total: size.total,
                history: size.history,
            })
            .collect()
    }

    /// Adds a record to all directories of its key.
    pub(super) fn add_record(&mut self, key: &[u8], size: Size) {
        directories_of(key).for_each(|directory| self.add(directory, size));
    }

    fn add(&mut self, directory: Directory<'_>, size: Size) {
        let counters = &mut self.0[directory.depth];
        if let Some(counter) = counters.get_mut(directory.prefix) {
            counter.size = counter.size + size;
            counter.weight += size.total;
            return;
        }

        // The survivors lose weight too. Otherwise they could keep out a large directory whose records are far apart.
        if counters.len() >= DIRECTORIES_MAX {
            let mut weights: Vec<u64> = counters.values().map(|counter| counter.weight).collect();
            let median = *weights.select_nth_unstable(DIRECTORIES_MAX / 2).1;
            counters.retain(|_, counter| {
                counter.weight = counter.weight.saturating_sub(median);
                counter.weight > 0
            });
        }

        counters.insert(
            directory.prefix.to_vec(),
            Counter {
                size,
                weight: size.total,
            },
        );
    }

    pub(super) fn get(&self, directory: Directory<'_>) -> Size {
        self.0[directory.depth]
            .get(directory.prefix)
            .map(|counter| counter.size)
            .unwrap_or_default()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Directory<'_>, Size)> {
        self.0.iter().enumerate().flat_map(|(depth, counters)| {
            counters
                .iter()
                .map(move |(prefix, counter)| (Directory { prefix, depth }, counter.size))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_belongs_to_its_leading_directories_or_its_first_word() {
        for (key, expected) in [
            (
                "/registry/pods/a",
                &["/registry/", "/registry/pods/", "/registry/pods/"][..],
            ),
            ("a/b/c/d/e/f", &["a/", "a/b/", "a/b/c/", "a/b/c/d/"]),
            ("a//b/k", &["a/", "a//b/", "a//b/"]),
            ("/status", &["/*", "/status"]),
            ("job-17", &["*", "job"]),
            ("17", &["*", "*"]),
        ] {
            let path: Vec<_> = directories_of(key.as_bytes()).collect();
            let names: Vec<_> = path
                .iter()
                .map(|directory| String::from_utf8(directory.name()).unwrap())
                .collect();
            assert_eq!(names, expected);
            assert!(path.last().unwrap().path().eq(path.iter().copied()), "{key}");
        }
    }

    #[test]
    fn table_stays_bounded_and_finds_a_directory_whose_records_are_far_apart() {
        let mut table = DirectoryTable::default();
        let bytes = |total| Size { total, history: 0 };
        for number in 0..40_000 {
            table.add_record(
                format!("/{number}/k").as_bytes(),
                bytes(if number < 1500 { 50 } else { 1 }),
            );
            if number % 40 == 0 {
                table.add_record(b"/large/k", bytes(1));
            }
        }
        assert!(table.iter().count() <= 2 * DIRECTORIES_MAX);
        let large = table.get(Directory {
            prefix: b"/large/",
            depth: 0,
        });
        assert!((885..=1000).contains(&large.total), "{large:?}");
    }
}
