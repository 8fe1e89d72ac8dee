//! The units that show pending changes in `systemctl status holdfast`, and those that complete or defer a reload.

use askama::Template;

use super::templates::render_template;
use crate::desired::state::{DEFER_RELOAD_UNIT, PENDING_PATH, PENDING_UNIT, RELOAD_UNIT, RenderError};

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-pending.service")]
struct PendingService {}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-pending.path")]
struct PendingPath {}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-reload.service")]
struct ReloadService {}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-defer-reload.service")]
struct DeferReloadService {}

pub(in crate::desired) fn service() -> Result<String, RenderError> {
    render_template(PENDING_UNIT, &PendingService {})
}

pub(in crate::desired) fn path() -> Result<String, RenderError> {
    render_template(PENDING_PATH, &PendingPath {})
}

pub(in crate::desired) fn reload_service() -> Result<String, RenderError> {
    render_template(RELOAD_UNIT, &ReloadService {})
}

pub(in crate::desired) fn defer_reload_service() -> Result<String, RenderError> {
    render_template(DEFER_RELOAD_UNIT, &DeferReloadService {})
}
