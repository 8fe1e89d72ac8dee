//! The units that show pending changes in `systemctl status holdfast`, and the one that completes a reload.

use askama::Template;

use super::desired::{PENDING_PATH, PENDING_UNIT, RELOAD_UNIT, RenderError};
use super::templates::render_template;

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-pending.service")]
struct PendingService {}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-pending.path")]
struct PendingPath {}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-reload.service")]
struct ReloadService {}

pub(super) fn service() -> Result<String, RenderError> {
    render_template(PENDING_UNIT, &PendingService {})
}

pub(super) fn path() -> Result<String, RenderError> {
    render_template(PENDING_PATH, &PendingPath {})
}

pub(super) fn reload_service() -> Result<String, RenderError> {
    render_template(RELOAD_UNIT, &ReloadService {})
}
