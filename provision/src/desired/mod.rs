//! What a host should have. Everything here follows from a checked spec, and does no I/O.
//!
//! The [`DesiredState`] lists the files, directories and units of a host, and [`render`] makes the content of the files.
//! [`jobs`] has the scheduled jobs, and [`space`] divides a disk between them and the server. [`self::sizing`] says
//! how large a host must be.

mod dirs;
pub(crate) mod jobs;
mod packaged;
pub(crate) mod render;
pub(crate) mod sizing;
pub(crate) mod space;
pub(crate) mod state;

pub(crate) use dirs::DirKind;
pub(crate) use packaged::{PACKAGED, is_packaged_content};
#[cfg(test)]
pub(crate) use state::desired_for;
pub(crate) use state::{
    ARCHIVE_UNIT, Access, Account, BACKUP_TIMER, DEFRAG_TIMER, DEFRAG_UNIT, DRILL_TIMER, DesiredFile, DesiredState,
    DesiredUnit, FileRole, PENDING_UNIT, PKI_UNIT, REPAIR_TIMER, RenderError, desired,
};
