//! A tailer returns each committed entry once, while the log is appended to, overwritten and rotated.

use proptest::prelude::*;

use super::*;

/// The next step of the member or the tailer.
#[derive(Debug, Clone)]
enum Action {
    /// Appends `entries` entries. A new leader first overwrites the last `replaced` entries, but never committed ones.
    Append { entries: u64, replaced: u64 },
    /// Commits a fraction of the uncommitted entries, and writes the commit index to the log if `persisted`.
    Commit { of_rest: u64, persisted: bool },
    /// Saves a snapshot at the commit index, and removes the segments before it.
    Snapshot,
    /// Reads up to `bytes` bytes.
    Read { bytes: usize },
    /// Opens a new tailer where the previous one stopped.
    Reopen,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        4 => (1..6_u64, 0..4_u64).prop_map(|(entries, replaced)| Action::Append { entries, replaced }),
        3 => (1..4_u64, any::<bool>()).prop_map(|(of_rest, persisted)| Action::Commit { of_rest, persisted }),
        1 => Just(Action::Snapshot),
        4 => (1..3_000_usize).prop_map(|bytes| Action::Read { bytes }),
        1 => Just(Action::Reopen),
    ]
}

fn open_tailer(disk: &SimulatedDisk, after: SnapshotPoint) -> Result<WalTailer, TailError> {
    WalTailer::open(Arc::new(disk.clone()), dir(), after)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn each_committed_entry_is_returned_once(actions in prop::collection::vec(action(), 1..60)) {
        let (disk, mut log) = new_log(SMALL);
        let mut written: Vec<Entry> = Vec::new();
        let (mut term, mut commit) = (1, 0);
        let mut tailer = open_tailer(&disk, SnapshotPoint::default()).unwrap();
        let mut read = Vec::new();
        for action in actions {
            match action {
                Action::Append { entries, replaced } => {
                    let kept = (written.len() as u64 - replaced.min(written.len() as u64)).max(commit);
                    if kept < written.len() as u64 {
                        term += 1;
                        written.truncate(kept as usize);
                    }
                    let new: Vec<Entry> = (1..=entries)
                        .map(|number| entry(term, kept + number, vec![term as u8; 300]))
                        .collect();
                    log.append(&new, Some(&state(term, commit))).unwrap();
                    log.sync().unwrap();
                    written.extend(new);
                }
                Action::Commit { of_rest, persisted } => {
                    commit += (written.len() as u64 - commit) / of_rest;
                    if persisted {
                        log.append(&[], Some(&state(term, commit))).unwrap();
                    }
                }
                // Take a snapshot only if the tailer has read all committed entries, so that no unread entry is purged.
                Action::Snapshot if commit > 0 && read.len() as u64 >= commit => {
                    log.append(&[], Some(&state(term, commit))).unwrap();
                    let at = written[commit as usize - 1].term.0;
                    log.save_snapshot(&mark(at, commit)).unwrap();
                    log.release_to(Index(commit));
                    log.purge(1).unwrap();
                }
                Action::Snapshot => {}
                Action::Read { bytes } => read.extend(tailer.read(Index(commit), bytes).unwrap()),
                Action::Reopen => tailer = open_tailer(&disk, tailer.last()).unwrap(),
            }
            prop_assert!(read.len() as u64 <= commit, "{} entries of {commit}", read.len());
            prop_assert_eq!(&read[..], &written[..read.len()]);
        }
        read.extend(tailer.read(Index(commit), usize::MAX).unwrap());
        prop_assert_eq!(read, &written[..commit as usize]);
    }
}

#[test]
fn missing_or_conflicting_entries_are_reported() {
    let (disk, mut log) = new_log(SMALL);
    for index in 1..=30 {
        append_one(&mut log, index, 400);
    }
    let differs = open_tailer(&disk, point(2, 5)).unwrap().read(Index(30), 1);
    assert!(matches!(differs, Err(TailError::TermMismatch { .. })));
    let mut early = open_tailer(&disk, point(1, 5)).unwrap();
    assert_eq!(early.read(Index(30), 1).unwrap()[0].index, Index(6));

    log.save_snapshot(&mark(1, 29)).unwrap();
    log.release_to(Index(29));
    log.purge(1).unwrap();
    assert!(matches!(
        open_tailer(&disk, point(1, 5)),
        Err(TailError::EntryMissing(Index(6)))
    ));
    // Simulate a snapshot received from the leader. The log lacks the entries that such a snapshot covers.
    let mut last = open_tailer(&disk, point(1, 30)).unwrap();
    assert_eq!(last.read(Index(30), 1).unwrap(), []);
    log.save_snapshot(&mark(2, 50)).unwrap();
    let gap = last.read(Index(50), 1);
    assert!(matches!(gap, Err(TailError::EntryMissing(Index(31)))));
}
