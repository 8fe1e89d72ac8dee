//! What stays. Does no I/O, and reads no clock.

mod expiry;
mod schedule;

pub(crate) use schedule::{Expired, KeepReason, Policy, Protection, PrunePlan, Quality, Removable, plan};
