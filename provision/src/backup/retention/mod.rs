//! What stays. [`plan`] decides that for the directory and for the bucket, from a listing, the space and the time. It does no
//! I/O, and reads no clock.

mod decision;
mod history;
mod input;
#[cfg(test)]
mod model_tests;
mod outcome;
mod schedule;
mod space;
#[cfg(test)]
mod tests;

pub(crate) use decision::plan;
pub(crate) use input::{Disk, ListedArchive, ListedBackup, Listing, NextBackup, Policy, Protection, Quality, Space};
pub(crate) use outcome::{Item, KeepReason, Plan, Scope, Subject, Verdict};
pub(crate) use space::ARCHIVE_STEP;
