//! Arguments, locks and steps that several commands use.

pub(crate) mod arguments;
pub(crate) mod check;
pub(crate) mod cluster_lock;
pub(crate) mod confirm;
pub(crate) mod contact;
pub(crate) mod drop_ins;
pub(crate) mod error;
pub(crate) mod first_boot;
pub(crate) mod local_member;
pub(crate) mod maintenance_lock;
pub(crate) mod plan;
pub(crate) mod prepare;
pub(crate) mod report;
pub(crate) mod split_brain_check;
pub(crate) mod turn;
pub(crate) mod wait_for_members;
