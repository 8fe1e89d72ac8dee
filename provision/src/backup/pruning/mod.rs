//! Executes the plan of `retention`.

mod budget;
mod default_archive;
mod displacement;
mod observe;
mod space;

pub(crate) use budget::{ArchiveUsage, Shortenable, make_room};
pub(crate) use default_archive::DatabasePeak;
pub(crate) use displacement::Displacement;
#[cfg(test)]
pub(crate) use observe::qualities;
pub(crate) use observe::{expired_in_dir, plan_for_bucket, plan_for_dir, prune_bucket, prune_dir};
