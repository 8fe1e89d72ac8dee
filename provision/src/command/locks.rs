//! The locks that keep commands from disturbing each other. `cli/table.rs` declares those of each command.

use std::cell::Cell;

/// The kinds of lock, from the widest to the narrowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lock {
    /// One run at a time changes a cluster over ssh.
    Deploy,
    /// One member at a time is restarted, added or removed.
    Cluster,
    /// One command at a time changes a host's files and units.
    Host,
    /// One backup, restore or defragmentation at a time runs on a host.
    Maintenance,
}

thread_local! {
    /// The locks of the command that this thread runs; `None` in a unit test of one of its parts.
    static DECLARED: Cell<Option<&'static [Lock]>> = const { Cell::new(None) };
}

/// Sets the locks that the command on this thread may take.
pub(crate) fn declare(locks: &'static [Lock]) {
    DECLARED.set(Some(locks));
}

impl Lock {
    /// Called by the function that takes this lock, so that every test of a command also checks its declaration.
    ///
    /// The dispatcher cannot take the locks for a command: one that waits for its turn in the cluster must not block its
    /// host in the meantime.
    pub(crate) fn assert_declared(self) {
        let is_declared = DECLARED.get().is_none_or(|locks| locks.contains(&self));
        debug_assert!(
            is_declared,
            "cli/table.rs does not declare the lock {self:?} for this command"
        );
    }
}
