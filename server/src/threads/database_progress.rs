//! Tells consensus whether the database's disk keeps up. `commit_thread` and `apply_thread` cannot, while they wait for
//! it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use member::DatabaseActivity;

#[derive(Default)]
pub(crate) struct DatabaseProgress {
    writing_since: Mutex<Option<Instant>>,
    blocks_apply: AtomicBool,
}

impl DatabaseProgress {
    pub(crate) fn set_writing_since(&self, since: Option<Instant>) {
        *self.writing_since() = since;
    }

    pub(crate) fn set_blocks_apply(&self, blocks_apply: bool) {
        self.blocks_apply.store(blocks_apply, Ordering::Relaxed);
    }

    pub(crate) fn activity(&self, now: Instant) -> DatabaseActivity {
        let since = *self.writing_since();
        DatabaseActivity {
            writing_for: since.map_or(Duration::ZERO, |at| now.saturating_duration_since(at)),
            blocks_apply: self.blocks_apply.load(Ordering::Relaxed),
        }
    }

    fn writing_since(&self) -> MutexGuard<'_, Option<Instant>> {
        let locked = self.writing_since.lock();
        locked.unwrap_or_else(PoisonError::into_inner)
    }
}
