//! The security updates that apt's present package lists offer.

use std::time::Duration;

use crate::checks::measure_error::MeasureError;
use crate::host::os_update::apt;

/// apt needs about a second, and several without its cache.
const APT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SecurityUpdates {
    pub(crate) packages: Vec<String>,
    /// When the list of the security suite was published, in Unix seconds.
    pub(crate) lists_date: u64,
}

pub(super) fn security_updates(apt_options: &[&str]) -> Result<SecurityUpdates, MeasureError> {
    if !apt::is_installed() {
        return Err(MeasureError::NoApt);
    }
    let lists_date = apt::security_lists_date().ok_or(MeasureError::NoSecurityList)?;
    // apt's messages have several lines, which do not fit into the report.
    let packages = apt::pending(apt_options, APT_TIMEOUT).map_err(|_| MeasureError::AptFailed)?;
    Ok(SecurityUpdates { packages, lists_date })
}
