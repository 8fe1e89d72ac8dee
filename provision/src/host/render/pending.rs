//! The units that show pending changes in `systemctl status holdfast`.

use askama::Template;

use super::desired::{PENDING_PATH, PENDING_UNIT, RenderError};
use super::templates::render_template;

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-pending.service")]
struct PendingService {}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-pending.path")]
struct PendingPath {}

pub(super) fn service() -> Result<String, RenderError> {
    render_template(PENDING_UNIT, &PendingService {})
}

pub(super) fn path() -> Result<String, RenderError> {
    render_template(PENDING_PATH, &PendingPath {})
}
