//! The units that bring a member back: they rebuild a damaged one, and start one whose disk has come late.

use askama::Template;

use super::templates::render_template;
use crate::desired::state::{REPAIR_TIMER, REPAIR_UNIT, RETRY_START_UNIT, RenderError};

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-repair.service")]
struct RepairService {}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-repair.timer")]
struct RepairTimer {}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-retry-start.service")]
struct RetryStartService {}

pub(in crate::desired) fn retry_start_service() -> Result<String, RenderError> {
    render_template(RETRY_START_UNIT, &RetryStartService {})
}

pub(in crate::desired) fn service() -> Result<String, RenderError> {
    render_template(REPAIR_UNIT, &RepairService {})
}

pub(in crate::desired) fn timer() -> Result<String, RenderError> {
    render_template(REPAIR_TIMER, &RepairTimer {})
}
