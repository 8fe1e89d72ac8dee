//! Finds the newest data of a cluster. Every restore and every recovery uses this module.
//!
//! 1. Each host makes a [`Survey`] of its member, its backups, the log archive and the bucket. [`search`] decides which
//!    combinations of them are tried, and [`reader`] builds a snapshot of each, which proves that it can be restored.
//! 2. A [`Comparison`] of the surveys says which source is the newest, and what each of the others would lose.

mod comparison;
mod earlier;
pub(crate) mod reader;
pub(crate) mod search;
mod snapshot;
mod source;
pub(crate) mod terms;

pub(crate) use comparison::{Comparison, Found, free_space_hint};
pub(crate) use earlier::EarlierStore;
pub(crate) use snapshot::SelectedSnapshot;
pub(crate) use source::{
    Ancestor, Extent, Position, Reading, Source, SourceKind, Survey, Unread, UnreadKind, began_after, is_lack_of_space,
    is_same_log, writes,
};
