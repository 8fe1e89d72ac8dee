//! The data of this host's member: [`reader`] builds a snapshot from each source, and [`restore_from_backup`] replaces the
//! member's data with one, at a higher [`revision`].

pub(crate) mod local_member;
mod member_data;
pub(crate) mod reader;
pub(crate) mod revision;
mod snapshot;

pub(crate) use member_data::{NewMember, RestoreOutcome, restore_from_backup, space_for_restore, space_to_restore};
pub(crate) use snapshot::SelectedSnapshot;
