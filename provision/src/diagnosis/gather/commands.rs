//! Reads the records of the commands that have not finished their work.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use super::ReadErrors;
use crate::diagnosis::observation::{Commands, OpenRecord};
use crate::host::records::commands::{self, CommandRecord};
use crate::paths::{CONFIG_FILE, CONFIG_LAYERS, PROVISION_DIR};

pub(super) fn read(errors: &mut ReadErrors) -> Commands {
    let dir = Path::new(PROVISION_DIR);
    let mut unfinished = Vec::new();
    for (path, record) in commands::unfinished(dir) {
        // If an unreadable record exists, some command is unfinished. Otherwise that is unknown.
        let record = match record {
            Err(_) if path.symlink_metadata().is_ok() => Some(None),
            record => errors.keep(record).map(Some),
        };
        let path = path.display().to_string();
        unfinished.extend(record.map(|record| OpenRecord { path, record }));
    }
    let failed_reload = errors.keep(commands::failed_reload(dir)).flatten();
    Commands {
        unfinished,
        failed_reload: failed_reload.filter(|reload| !is_edited_since(reload)),
    }
}

/// An edit may have removed the cause of the failure.
fn is_edited_since(reload: &CommandRecord) -> bool {
    let start = UNIX_EPOCH + Duration::from_secs(reload.operation.unix_seconds.saturating_add(1));
    let layers = std::fs::read_dir(CONFIG_LAYERS).into_iter().flatten().flatten();
    let mut paths = layers
        .map(|layer| layer.path())
        .chain([CONFIG_FILE.into(), CONFIG_LAYERS.into()]);
    paths.any(|path| {
        path.metadata()
            .and_then(|file| file.modified())
            .is_ok_and(|time| time >= start)
    })
}
