//! Makes backups, and the segments of the log archive.

pub(crate) mod before_upgrade;
mod confirmation;
mod create;
pub(crate) mod first_backup;
pub(crate) mod source;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use confirmation::create_confirmed;
pub(crate) use create::{BackupOptions, CreatedBackup, NameSlot};
pub(crate) use writer::SegmentWriter;
