//! What is wrong with a cluster, and the one command that helps. `status` in all its forms, `members`, the login
//! greeting, `metrics`, `deploy` and `recover` only render the results of this module, so they agree.
//!
//! 1. [`Observer::observe`] gathers the report of one host.
//! 2. A [`Situation`] combines the reports of one host or of all.
//! 3. [`Situation::diagnose`] turns them into findings, without I/O.

mod advice;
mod disk_loss;
pub(crate) mod evidence;
mod finding;
mod gather;
pub(crate) mod observation;
mod rules;
mod situation;
#[cfg(test)]
pub(crate) mod tests;
mod traffic;

pub(crate) use advice::Advice;
use advice::{Look, Permits, Remedy, Step};
pub(crate) use disk_loss::DiskLoss;
pub(crate) use finding::{Diagnosis, DiagnosisJson, Finding, State};
pub(crate) use gather::{ObservedPeer, Observer, Scope, observe_peer};
pub(crate) use observation::{BackupAge, Condition, MemberState, Observation, Peer};
pub(crate) use situation::{Deployed, Member, Situation};
