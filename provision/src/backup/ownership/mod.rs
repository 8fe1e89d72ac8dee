//! Whose data it is: a host's own, that of a peer, a clone or another store. Does no I/O, and reads no clock.
//!
//! Backups and the log archive are stored per incarnation, under the *storage prefix* `CLUSTER-INCARNATION`, or
//! `CLUSTER` if the member had no incarnation. A host's *lineage* is its current incarnation and that incarnation's
//! predecessors. [`choice`] has the rules by which a restore selects an incarnation without being told.

mod choice;
mod copies;
mod identity;
mod lineage;
#[cfg(test)]
mod model_tests;
mod owners;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use choice::{BUMP_MIN, candidates, describe, replacement_hints, rivals, successor};
pub(crate) use copies::CloneSign;
pub(crate) use identity::HostIdentity;
pub(crate) use lineage::Lineage;
pub(crate) use owners::{Division, Owner, Place};
pub(crate) use writer::{NewSegment, WriterCheck, next_segment_within};
