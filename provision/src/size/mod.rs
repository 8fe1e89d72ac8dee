//! `provision size`: the quota, the compaction and the machine, from the measured load.
//!
//! [`measure`] asks the members and their hosts. [`crate::desired::sizing`] gives the advice, [`result`] compares it with
//! the hosts, and [`render`] makes the screen from that result.

pub(crate) mod commands;
mod measure;
mod render;
mod result;
#[cfg(test)]
mod tests;

use measure::MeasureLoad;

crate::remote::request::requests![MeasureLoad];

provision_base::command_results! {
    result::Sizing => ["size"],
}
