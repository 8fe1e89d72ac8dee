//! The host's disks: their devices, mounts and free space, and the dedicated data disk.

pub(crate) mod backup_place;
pub(super) mod data_content;
pub(super) mod data_disk;
pub(super) mod data_move;
pub(crate) mod data_origin;
pub(crate) mod device;
pub(crate) mod instance_disk;
pub(crate) mod measure;
pub(crate) mod mount;
mod partition;
pub(crate) mod stall;
