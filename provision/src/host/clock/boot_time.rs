//! A time that no change of the date affects, but that counts only within one boot.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::paths::BOOT_ID;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BootTime {
    boot: String,
    uptime: u64,
}

impl BootTime {
    /// `None` if the boot cannot be identified.
    pub(crate) fn in_seconds(seconds: u64) -> Option<BootTime> {
        Some(BootTime {
            boot: std::fs::read_to_string(BOOT_ID).ok()?.trim().to_owned(),
            uptime: uptime().saturating_add(seconds),
        })
    }

    /// False for a time of another boot, about which the uptime says nothing.
    pub(crate) fn has_passed(&self) -> bool {
        BootTime::in_seconds(0).is_some_and(|now| now.boot == self.boot && now.uptime > self.uptime)
    }
}

/// The seconds since the boot.
pub(super) fn uptime() -> u64 {
    clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(0, |time| Duration::from(time).as_secs())
}
