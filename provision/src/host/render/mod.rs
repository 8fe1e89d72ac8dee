//! Renders the desired files, directories and units of a target from a checked spec. Pure code without side effects.

#[cfg(test)]
mod alert_tests;
mod backup;
pub(crate) mod desired;
#[cfg(test)]
mod golden_tests;
#[cfg(test)]
mod hostile_tests;
pub(crate) mod jobs;
mod monitoring;
mod os_update;
mod packaged;
mod pending;
pub(crate) mod quote;
#[cfg(test)]
mod quoting_tests;
mod repair;
mod templates;

#[cfg(test)]
pub(crate) use desired::desired_for;
pub(crate) use desired::{
    ARCHIVE_UNIT, Access, Account, BACKUP_TIMER, DEFRAG_TIMER, DRILL_TIMER, DesiredFile, DesiredState, DesiredUnit,
    FileRole, PENDING_UNIT, PKI_UNIT, REPAIR_TIMER, RenderError, desired,
};
pub(crate) use monitoring::{alert_rules, dashboard};
pub(crate) use os_update::reboot_unlock_service;
pub(crate) use packaged::{PACKAGED, is_packaged_content};
pub(crate) use templates::{
    PEER_COMMON_NAME, commented_out_config, data_mount, init_config, packaged_server_unit, render_template,
};
