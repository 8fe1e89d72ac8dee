//! Measures synced writes: for the log, small sequential writes into preallocated space; for the database, many pages
//! at random offsets per sync.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use nix::fcntl::OFlag;

use crate::clock;

/// The number of measurement rounds. A single round is not reliable, because other load on the disk can change the
/// result tenfold.
const ROUNDS: usize = 3;
/// The average size of an append to etcd's log, which etcd's own disk benchmark uses.
const WRITE_BYTES: usize = 2300;
/// Writes per round: enough that one outlier does not change the p99.
const WRITES_MAX: usize = 3_000;
/// Time limit of a round, so that all rounds finish within ten seconds on a slow disk.
const ROUND_LIMIT: Duration = Duration::from_secs(2);
/// The page size of the database, and the number of pages that a busy commit writes.
const PAGE_BYTES: usize = 4096;
const PAGES_PER_COMMIT: usize = 64;
/// The number of pages that the writes are spread over, as in a database of 32 MiB.
const PAGES: usize = 8192;
const COMMITS_MAX: usize = 100;
const COMMIT_ROUND_LIMIT: Duration = Duration::from_secs(1);
/// The stride between written pages. It is coprime to `PAGES`, so every page is written before one repeats.
const PAGE_STEP: usize = 3_001;

/// One round's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FsyncRound {
    pub(crate) writes: usize,
    pub(crate) p50: Duration,
    pub(crate) p99: Duration,
    pub(crate) max: Duration,
    pub(crate) total: Duration,
}

/// Measures synced log writes in `path`, or in its deepest existing ancestor. Uses `O_TMPFILE`, so no file is left
/// behind.
///
/// # Errors
/// When no file can be created there.
pub(crate) fn probe(path: &Path) -> std::io::Result<Vec<FsyncRound>> {
    let file = zero_filled(path, WRITE_BYTES * WRITES_MAX)?;
    (0..ROUNDS).map(|_| round(&file)).collect()
}

/// Like [`probe`], but measures the write pattern of database commits.
///
/// # Errors
/// When no file can be created there.
pub(crate) fn probe_commits(path: &Path) -> std::io::Result<Vec<FsyncRound>> {
    let file = zero_filled(path, PAGE_BYTES * PAGES)?;
    (0..ROUNDS).map(|_| commit_round(&file)).collect()
}

fn zero_filled(path: &Path, bytes: usize) -> std::io::Result<File> {
    let dir = crate::host::disk::measure::existing_ancestor(path);
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .mode(0o600)
        .custom_flags(OFlag::O_TMPFILE.bits())
        .open(dir)?;
    let zeroes = vec![0; 1 << 20];
    for mebibyte in 0..bytes.div_ceil(zeroes.len()) {
        file.write_all_at(&zeroes, to_offset(mebibyte * zeroes.len()))?;
    }
    file.sync_all()?;
    Ok(file)
}

fn commit_round(file: &File) -> std::io::Result<FsyncRound> {
    let page = [0x5a; PAGE_BYTES];
    let mut times = Vec::with_capacity(COMMITS_MAX);
    let start_time = clock::now();
    while times.len() < COMMITS_MAX && start_time.elapsed() < COMMIT_ROUND_LIMIT {
        let before = clock::now();
        for write in 0..PAGES_PER_COMMIT {
            let number = (times.len() * PAGES_PER_COMMIT + write) * PAGE_STEP % PAGES;
            file.write_all_at(&page, to_offset(number * PAGE_BYTES))?;
        }
        file.sync_data()?;
        times.push(before.elapsed());
    }
    Ok(summary(times))
}

fn round(file: &File) -> std::io::Result<FsyncRound> {
    let payload = [0x5a; WRITE_BYTES];
    let mut times = Vec::with_capacity(WRITES_MAX);
    let start_time = clock::now();
    while times.len() < WRITES_MAX && start_time.elapsed() < ROUND_LIMIT {
        let before = clock::now();
        file.write_all_at(&payload, to_offset(times.len() * WRITE_BYTES))?;
        file.sync_data()?;
        times.push(before.elapsed());
    }
    Ok(summary(times))
}

fn to_offset(bytes: usize) -> u64 {
    u64::try_from(bytes).expect("a few mebibytes fit")
}

fn summary(mut times: Vec<Duration>) -> FsyncRound {
    times.sort();
    let at = |percent: usize| times.get((times.len() * percent / 100).min(times.len().saturating_sub(1)));
    let at = |percent| at(percent).copied().unwrap_or_default();
    FsyncRound {
        writes: times.len(),
        p50: at(50),
        p99: at(99),
        max: times.last().copied().unwrap_or_default(),
        total: times.iter().sum(),
    }
}

/// The round with the median p99.
pub(crate) fn median(rounds: &[FsyncRound]) -> Option<FsyncRound> {
    let mut rounds = rounds.to_vec();
    rounds.sort_by_key(|round| round.p99);
    rounds.get(rounds.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_come_from_the_sorted_times() {
        let times = (1..=200).rev().map(Duration::from_millis).collect();
        let round = summary(times);
        assert_eq!(round.writes, 200);
        assert_eq!(round.p50, Duration::from_millis(101));
        assert_eq!(round.p99, Duration::from_millis(199));
        assert_eq!(round.max, Duration::from_millis(200));
        assert_eq!(summary(Vec::new()).p99, Duration::ZERO);
    }

    #[test]
    fn median_picks_the_middle_round() {
        let round = |p99| FsyncRound {
            writes: 1,
            p50: Duration::ZERO,
            p99: Duration::from_millis(p99),
            max: Duration::ZERO,
            total: Duration::ZERO,
        };
        let median = median(&[round(50), round(1), round(7)]).expect("three rounds");
        assert_eq!(median.p99, Duration::from_millis(7));
    }

    #[test]
    fn a_probe_measures_every_round_and_leaves_no_file() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let rounds = probe(&dir.path().join("not/there/yet")).expect("probe");
        assert_eq!(rounds.len(), ROUNDS);
        assert!(rounds.iter().all(|round| round.writes > 0 && round.p99 <= round.max));
        let commits = probe_commits(dir.path()).expect("probe");
        assert_eq!(commits.len(), ROUNDS);
        assert!(commits.iter().all(|round| round.writes > 0));
        assert_eq!(std::fs::read_dir(dir.path()).expect("directory").count(), 0);
    }
}
