//! What is wrong with a cluster, and the one command that helps. `status`, `members`, the login greeting, `deploy` and
//! `recover` all use this module, so that they agree.
//!
//! 1. [`observe`] gathers what one host knows.
//! 2. A [`Situation`] combines the observations of one host or of all.
//! 3. [`Situation::diagnose`] applies the rules, without I/O.

mod finding;
mod gather;
mod observation;
mod rules;
mod situation;
#[cfg(test)]
mod tests;

pub(crate) use finding::{Diagnosis, Finding, State};
pub(crate) use gather::{observe, observe_in};
pub(crate) use observation::{BackupAge, Condition, MemberState, Observation, Peer};
pub(crate) use situation::{Deployed, Member, Situation};
