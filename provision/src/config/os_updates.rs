//! `[os_updates]`: the maintenance window for security updates of the operating system.

use std::fmt;

use clap::ValueEnum;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::load::Validator;
use super::spanned::Spanned;
use super::time_span::at_least_a_second;
use super::{Calendar, TimeSpan};

/// The default length of the window: enough for five hosts whose firmware needs ten minutes to boot.
const WINDOW_SECONDS: u64 = 2 * 3600;

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawOsUpdates {
    enabled: Option<bool>,
    on_calendar: Option<Calendar>,
    window: Option<Spanned<TimeSpan>>,
    reboot: Option<RebootPolicy>,
}

/// The schedule of security updates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OsUpdates {
    pub(crate) enabled: bool,
    /// The start of the window.
    pub(crate) on_calendar: Calendar,
    /// The length of the window.
    pub(crate) window: TimeSpan,
    pub(crate) reboot: RebootPolicy,
}

/// When `provision update-os` reboots the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ValueEnum, JsonSchema, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum RebootPolicy {
    /// If an installed update takes effect only after a reboot
    Needed,
    /// Also if there is nothing to install
    Always,
    /// Only report that a reboot is needed
    Never,
}

impl fmt::Display for RebootPolicy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            RebootPolicy::Needed => "needed",
            RebootPolicy::Always => "always",
            RebootPolicy::Never => "never",
        })
    }
}

pub(super) fn check_os_updates(raw: &RawOsUpdates, validator: &mut Validator<'_>) -> OsUpdates {
    let window = raw.window.as_ref();
    OsUpdates {
        enabled: raw.enabled.unwrap_or(false),
        // In local time, because a reboot belongs into the local night.
        on_calendar: Calendar::or_default(raw.on_calendar.as_ref(), "Tue 04:00"),
        window: at_least_a_second("os_updates.window", window, WINDOW_SECONDS, validator),
        reboot: raw.reboot.unwrap_or(RebootPolicy::Needed),
    }
}
