//! Gathers the input of `retention::plan`, and executes its result. No other code removes a backup or a segment.

mod displacement;
mod observe;
mod removal;

pub(crate) use displacement::{Displacement, displaced_backups};
pub(crate) use observe::{Demand, plan_for_bucket, plan_for_dir, prunable_bytes, space_after};
pub(crate) use removal::{ObsoleteSegments, make_space, prune_bucket, prune_dir};
