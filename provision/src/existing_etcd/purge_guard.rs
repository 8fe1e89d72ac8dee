//! Keeps a purge of etcd's Debian package from deleting the member's data.
//!
//! The package's postrm deletes its directory, even a disk that is mounted there, and its user. dpkg can divert no
//! maintainer script, and every upgrade replaces it. So a hook of dpkg gives that script a first line which ends a purge
//! early. The data stays where it is: a move would need a restart, other settings, and for a mounted disk another fstab.

use std::path::Path;

use provision_base::subprocess::Subprocess;

use crate::command::{CommandError, Hint, shell_command};
use crate::config::Spec;
use crate::desired::DirKind;
use crate::host::{HostError, Ownership, parent_dir, remove_if_present, replace_file, sync_parent};

const PACKAGE_DIR: &str = "/var/lib/etcd";
const PACKAGE_SCRIPTS: [&str; 2] = [
    "/var/lib/dpkg/info/etcd-server.postrm",
    "/var/lib/dpkg/info/etcd.postrm",
];
const HOOK_FILE: &str = "/etc/dpkg/dpkg.cfg.d/holdfast";
/// dpkg does not read a file with a dot in its name.
const SCRIPT_FILE: &str = "/etc/dpkg/dpkg.cfg.d/holdfast.sh";
const SCRIPT: &str = include_str!("purge_guard.sh");
const SETTINGS_FILE: &str = "/etc/default/etcd";
/// Where the script keeps the settings that a purge has deleted.
const PURGED_SETTINGS_FILE: &str = "/etc/default/etcd.before-purge";

fn hook() -> String {
    format!("# Written by provision: see {SCRIPT_FILE}\npre-invoke=test ! -e {SCRIPT_FILE} || sh {SCRIPT_FILE} guard\n")
}

/// Whether a purge could do harm on this host, and is not guarded. The way back of an adopted member also needs the
/// package's user, and the certificates in its directory.
pub(crate) fn is_missing(spec: &Spec, is_adopted: bool) -> bool {
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let is_inside = |dir: &Path| dir.starts_with(PACKAGE_DIR) || resolve(dir).starts_with(PACKAGE_DIR);
    let uses_dir = DirKind::configured(spec)
        .iter()
        .any(|(_, dir)| is_inside(dir.as_path()));
    let has_package = PACKAGE_SCRIPTS.iter().any(|script| Path::new(script).exists());
    let has_dpkg = parent_dir(Path::new(HOOK_FILE)).is_dir();

    let has_text = |path: &str, text: &str| std::fs::read_to_string(path).is_ok_and(|found| found == text);
    let is_installed = has_text(HOOK_FILE, &hook()) && has_text(SCRIPT_FILE, SCRIPT);
    has_dpkg && (uses_dir || (is_adopted && has_package)) && !is_installed
}

pub(crate) fn install_if_missing(spec: &Spec, is_adopted: bool) -> Result<(), HostError> {
    if !is_missing(spec, is_adopted) {
        return Ok(());
    }
    let write = |path: &str, text: &str| replace_file(Path::new(path), text.as_bytes(), Ownership::current_user(0o644));
    write(SCRIPT_FILE, SCRIPT)?;
    // The dpkg that is installing our package has read its hooks already.
    Subprocess::new("sh").args([SCRIPT_FILE, "guard"]).run()?;
    write(HOOK_FILE, &hook())
}

/// Leaves the package's script as it was.
pub(crate) fn remove() -> Result<(), HostError> {
    let script = Path::new(SCRIPT_FILE);
    if !script.exists() {
        return Ok(());
    }
    remove_if_present(Path::new(HOOK_FILE))?;
    Subprocess::new("sh").args([SCRIPT_FILE, "unguard"]).run()?;
    remove_if_present(script)?;
    sync_parent(script)
}

/// Fails if a purge has deleted etcd's settings. With the package's defaults, etcd could start an empty store.
pub(crate) fn check_settings() -> Result<(), CommandError> {
    let (kept, present) = (Path::new(PURGED_SETTINGS_FILE), Path::new(SETTINGS_FILE));
    let is_restored =
        matches!((std::fs::read(kept), std::fs::read(present)), (Ok(kept), Ok(present)) if kept == present);
    if !kept.exists() || is_restored {
        return Ok(());
    }
    let cause = format!("a purge of etcd's package has deleted its settings in {SETTINGS_FILE}");
    Err(CommandError::refused(cause).hint(Hint::run(
        "put them back",
        shell_command!["mv", PURGED_SETTINGS_FILE, SETTINGS_FILE],
    )))
}
