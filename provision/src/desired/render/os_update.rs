//! The units for security updates of the operating system.

use askama::Template;

use super::templates::render_template;
use crate::config::{RebootPolicy, Spec};
use crate::desired::state::RenderError;

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-os-update.service")]
struct UpdateService {
    reboot: RebootPolicy,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-os-update.timer")]
struct UpdateTimer<'a> {
    on_calendar: &'a str,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-reboot-unlock.service")]
struct UnlockService<'a> {
    config: &'a str,
    lease: i64,
}

pub(in crate::desired) fn service(spec: &Spec) -> Result<String, RenderError> {
    let reboot = spec.os_updates.reboot;
    render_template("holdfast-os-update.service", &UpdateService { reboot })
}

pub(in crate::desired) fn timer(spec: &Spec) -> Result<String, RenderError> {
    let on_calendar = spec.os_updates.on_calendar.as_str();
    render_template("holdfast-os-update.timer", &UpdateTimer { on_calendar })
}

/// The unit that revokes `lease` after a reboot. It exists only from before the reboot until then.
pub(crate) fn reboot_unlock_service(config: &str, lease: i64) -> Result<String, RenderError> {
    let template = UnlockService { config, lease };
    render_template("holdfast-reboot-unlock.service", &template)
}
