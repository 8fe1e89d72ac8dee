//! The units that rebuild a damaged member.

use askama::Template;

use super::desired::{REPAIR_TIMER, REPAIR_UNIT, RenderError};
use super::templates::render_template;

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-repair.service")]
struct RepairService {}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-repair.timer")]
struct RepairTimer {}

pub(super) fn service() -> Result<String, RenderError> {
    render_template(REPAIR_UNIT, &RepairService {})
}

pub(super) fn timer() -> Result<String, RenderError> {
    render_template(REPAIR_TIMER, &RepairTimer {})
}
