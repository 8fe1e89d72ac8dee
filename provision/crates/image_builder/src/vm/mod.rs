//! Local VMs under QEMU: one appliance, or a cluster of three.

pub(crate) mod appliance;
pub(crate) mod client_files;
pub(crate) mod commands;
pub(crate) mod guest;
pub(crate) mod local_cluster;
pub(crate) mod local_vm;
pub(crate) mod machine;
mod seed;
