//! Frees the space of removed segments in steps.
//!
//! A file system that is mounted with `discard` passes all blocks of a file to the disk when the file is closed. For one
//! segment that can stall the syncs of the log for 50 ms, and all members remove their segments at the same entry.

use std::io;
use std::sync::Arc;

use crate::disk::{File, LockKind};

/// A segment whose name has been removed durably, but which is still open. Dropping it frees all its space.
pub struct RemovedSegment(pub(super) Arc<dyn File>);

impl RemovedSegment {
    /// Frees the space in steps of `step_bytes`, and calls `pause` after each. A segment that has a hard link, or that
    /// a reader of this crate has open, is only closed. Other programs take no lock, so they see it shrink.
    ///
    /// # Errors
    /// When the disk fails. The rest is then freed at once.
    pub fn free_in_steps(self, step_bytes: u64, mut pause: impl FnMut()) -> io::Result<()> {
        let file = self.0;
        if file.has_name()? || !file.lock(LockKind::Exclusive)? {
            return Ok(());
        }
        let mut size = file.size()?;
        while size > 0 {
            size = size.saturating_sub(step_bytes);
            file.set_size(size)?;
            pause();
        }
        Ok(())
    }
}
