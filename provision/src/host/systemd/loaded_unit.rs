//! Which versions of its files a running service has started with.

use std::time::Duration;

use super::crashes::time_since_boot;
use super::{control, property, show};
use crate::host::HostError;

const PROPERTIES: &str =
    "--property=ActiveState,InvocationID,DropInPaths,NeedDaemonReload,ExecMainStartTimestampMonotonic";

#[derive(Debug, Default)]
pub(crate) struct LoadedUnit {
    /// Identifies the start.
    pub(crate) invocation: String,
    pub(crate) drop_ins: Vec<String>,
    /// The start has not used a file that was modified less than this long ago.
    pub(crate) age: Duration,
}

/// `None` unless the service has finished its start.
pub(crate) fn loaded_unit(name: &str) -> Result<Option<LoadedUnit>, HostError> {
    let shown = show(name, PROPERTIES)?;
    let value = |key| property(&shown, key);
    if !matches!(value("ActiveState"), "active" | "reloading") {
        return Ok(None);
    }

    let mut time: u64 = value("ExecMainStartTimestampMonotonic")
        .parse()
        .map_err(|_| HostError::NotShown {
            origin: "systemd".to_owned(),
            what: format!("the start of {name}"),
        })?;
    if value("NeedDaemonReload") == "yes" {
        // Older versions of systemd lack this property.
        let request = control().args(["show", "--value", "--property=UnitsLoadTimestampMonotonic"]);
        if let Ok(reload @ 1..) = request.run()?.text().parse::<u64>() {
            time = time.min(reload);
        }
    }
    Ok(Some(LoadedUnit {
        invocation: value("InvocationID").to_owned(),
        drop_ins: value("DropInPaths").split_whitespace().map(str::to_owned).collect(),
        age: time_since_boot()?.saturating_sub(Duration::from_micros(time)),
    }))
}
