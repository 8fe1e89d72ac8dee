//! Wall clocks of members that a test can set, with libfaketime. The monotonic clock is not affected.

use std::fs;
use std::path::{Path, PathBuf};

use prerequisites::{Need, has};
use tempfile::TempDir;

/// A wall clock for each member of a cluster.
#[derive(Debug)]
pub struct FakeClocks {
    library: PathBuf,
    dir: TempDir,
}

impl FakeClocks {
    /// Creates clocks that show the correct time. Without the library, reports a skip and returns `None`.
    ///
    /// # Panics
    /// If temporary files cannot be created.
    pub fn new(members: usize) -> Option<FakeClocks> {
        let architecture = std::env::consts::ARCH;
        let library = format!("/usr/lib/{architecture}-linux-gnu/faketime/libfaketimeMT.so.1");
        if !has(Need::File(&library)) {
            return None;
        }
        let clocks = FakeClocks {
            library: library.into(),
            dir: tempfile::tempdir().expect("a temporary directory can be made"),
        };
        for member in 0..members {
            clocks.set(member, 0);
        }
        Some(clocks)
    }

    /// Sets a member's clock `days` days ahead of the correct time.
    ///
    /// # Panics
    /// If a temporary file cannot be written.
    pub fn set(&self, member: usize, days: i64) {
        // The file is replaced by a rename, so that a concurrent reader never sees partial content.
        let temporary = self.dir.path().join("aside");
        fs::write(&temporary, format!("{days:+}d\n")).expect("a file can be written");
        fs::rename(temporary, self.file(member)).expect("a file can be renamed");
    }

    /// The environment variables with which a member uses its clock.
    pub fn environment(&self, member: usize) -> [(&'static str, String); 5] {
        let text = |path: &Path| path.to_string_lossy().into_owned();
        [
            ("LD_PRELOAD", text(&self.library)),
            ("FAKETIME_TIMESTAMP_FILE", text(&self.file(member))),
            ("FAKETIME_NO_CACHE", "1".to_owned()),
            ("DONT_FAKE_MONOTONIC", "1".to_owned()),
            ("NO_FAKE_STAT", "1".to_owned()),
        ]
    }

    /// Deletes the files that the library leaves behind for a killed process.
    pub(crate) fn clean_up(process: u32) {
        for name in ["faketime_shm_", "sem.faketime_sem_"] {
            // Most processes did not use a fake clock and left no files, so errors are ignored.
            let _ = fs::remove_file(format!("/dev/shm/{name}{process}"));
        }
    }

    fn file(&self, member: usize) -> PathBuf {
        self.dir.path().join(member.to_string())
    }
}
