//! The drop-in that makes the server's unit run etcd.
//!
//! The unit keeps its name, its account and its environment files. So nothing can start holdfast on etcd's ports, and
//! the timers and commands work as before.

use std::path::Path;

use crate::host::records::state_file;
use crate::host::{
    HostError, Ownership, file_error, parent_dir, remove_if_present, replace_file, sync_parent, systemd,
};

/// It sorts after the drop-ins of `provision upgrade`.
const FILE: &str = "/etc/systemd/system/holdfast.service.d/70-etcd.conf";
/// Where etcd may be installed, in the order of `PATH`.
pub(crate) const PROGRAMS: [&str; 2] = ["/usr/local/bin/etcd", "/usr/bin/etcd"];

fn text(program: &str) -> String {
    format!(
        r#"# Written by provision adopt --back. To run holdfast again: provision adopt
[Service]
# Without its data, etcd would serve an empty store.
ExecStart=
ExecStart=/bin/sh -c 'if [ -e "$$ETCD_DATA_DIR/member/snap/db" ]; then exec {program}; fi; \
    echo "<3>This member has no data. To recover it, first run: provision adopt"; exit 78'
SyslogIdentifier=etcd
# etcd exits with 2 after a panic, and does not notify the watchdog.
RestartPreventExitStatus=
RestartPreventExitStatus=78
WatchdogSec=0
"#
    )
}

pub(crate) fn exists() -> bool {
    state_file::may_exist(Path::new(FILE))
}

pub(in crate::host) fn is_own(path: &str, content: &str) -> bool {
    path == FILE && PROGRAMS.iter().any(|program| content == text(program))
}

/// Chooses what the next start runs: one of [`PROGRAMS`], or with `None` holdfast.
pub(crate) fn select(program: Option<&str>) -> Result<(), HostError> {
    let path = Path::new(FILE);
    if let Some(program) = program {
        std::fs::create_dir_all(parent_dir(path)).map_err(file_error("create the directory of", FILE))?;
        sync_parent(parent_dir(path))?;
        replace_file(path, text(program).as_bytes(), Ownership::current_user(0o644))?;
    } else if exists() {
        remove_if_present(path)?;
        sync_parent(path)?;
    }
    systemd::reload()
}
