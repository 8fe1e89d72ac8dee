//! Code shared by the provisioner and the image builder: the clock, exit codes, output and progress, subprocesses,
//! sizes, versions, file paths, the builder's command line and image checks.

pub mod builder;
pub mod checks;
pub mod clock;
pub mod config_file;
pub mod config_layers;
pub mod elf;
pub mod exit_code;
mod failure_log;
pub mod hint;
pub mod image_release;
pub mod image_review;
pub mod nearest;
pub mod output;
pub mod package;
pub mod package_manager;
pub mod paths;
pub mod progress;
pub mod schema;
pub mod seed_disk;
pub mod size;
pub mod subprocess;
pub mod text;
pub mod time_zone;
pub mod unit_file;
pub mod version;
