//! The quota, the compaction and the machine that a load needs. The crate [`::sizing`] predicts the size of its database.
//!
//! `provision size`, the checks, the first boot and `init-config` all take their figures from here.

mod advice;
mod kubernetes;
mod machine;
mod quota;

pub(crate) use advice::{Advice, CompactionChange, RETENTIONS, Workload};
pub(crate) use kubernetes::KubernetesNodes;
pub(crate) use machine::{MachineClass, MemoryBasis, MemoryNeed, nominal_memory, reported_memory_min};
pub(crate) use quota::{QUOTA_ADVISED_MAX, fitting_quota, is_quota_too_low, sufficient_quota};
