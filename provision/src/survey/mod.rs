//! Which data of a cluster exists, and which is the newest. A recovery continues with that data, and a host looks for it
//! before it creates an empty store ([`EarlierStore`]).
//!
//! 1. Each host makes a [`Survey`] of its member, its backups, the log archive and the bucket. [`search`] decides which
//!    combinations of them are tried. A recovery builds a snapshot of each, which proves that it can be restored.
//! 2. A [`Comparison`] of the surveys says which source is the newest, and what each of the others would lose.

mod comparison;
mod earlier;
pub(crate) mod search;
mod source;

pub(crate) use comparison::{Comparison, Found, free_space_hint};
pub(crate) use earlier::EarlierStore;
pub(crate) use source::{Ancestor, Extent, Position, Reading, Source, SourceKind, Survey, Unread, UnreadKind, writes};
