//! Fills the templates with the values of a spec. Each value is quoted for the format of its file.

#[cfg(test)]
mod alert_tests;
pub(super) mod backup;
#[cfg(test)]
mod golden_tests;
#[cfg(test)]
mod hostile_tests;
pub(super) mod monitoring;
pub(super) mod os_update;
pub(super) mod pending;
pub(crate) mod quote;
#[cfg(test)]
mod quoting_tests;
pub(super) mod read_only_login;
pub(super) mod repair;
pub(super) mod templates;

pub(crate) use monitoring::{alert_rules, dashboard};
pub(crate) use os_update::reboot_unlock_service;
pub(crate) use templates::{
    PEER_COMMON_NAME, commented_out_config, data_mount, init_config, packaged_server_unit, render_template,
};
