//! The permissions of the service account.

use std::path::Path;

use nix::unistd::{Uid, User};
use provision_base::subprocess::Subprocess;

use crate::paths;

/// Whether the service can read the file. `None` if that is unknown: without root privileges, or before the service
/// account exists.
pub(crate) fn service_can_read(path: &Path) -> Option<bool> {
    can_access(paths::SERVICE_ACCOUNT, "-r", path)
}

/// Whether `test` with this option, such as `-w`, succeeds for the service. Before its account exists, it is judged as
/// any other user. `None` without root privileges.
pub(crate) fn service_can_access(option: &str, path: &Path) -> Option<bool> {
    can_access(paths::SERVICE_ACCOUNT, option, path).or_else(|| can_access("nobody", option, path))
}

/// Tests access while running as the user `account`. The file's mode is not enough to decide, because groups,
/// parent directories and ACLs matter as well.
fn can_access(account: &str, option: &str, path: &Path) -> Option<bool> {
    if !Uid::effective().is_root() {
        return None;
    }
    let user = User::from_name(account).ok().flatten()?;
    let result = Subprocess::new("setpriv")
        .arg(format!("--reuid={}", user.uid))
        .arg(format!("--regid={}", user.gid))
        // The shell's built-in asks the kernel. The `test` of uutils ignores ACLs and supplementary groups.
        .args(["--init-groups", "--", "sh", "-c", r#"test "$@""#, "sh", option])
        .arg(path)
        .run_unchecked()
        .ok()?;
    match result.status.code() {
        Some(0) => Some(true),
        Some(1) if result.stderr.is_empty() => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn readability_depends_on_file_and_parent_modes() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = dir.path().join("server.key");
        std::fs::write(&file, "key").expect("file");
        let set = |path: &Path, mode| {
            std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).expect("mode");
        };
        let if_root = |expected| Uid::effective().is_root().then_some(expected);
        set(dir.path(), 0o755);
        set(&file, 0o644);
        assert_eq!(can_access("nobody", "-r", &file), if_root(true));
        set(&file, 0o640);
        assert_eq!(can_access("nobody", "-r", &file), if_root(false));
        set(&file, 0o644);
        set(dir.path(), 0o700);
        assert_eq!(can_access("nobody", "-r", &file), if_root(false));
        assert_eq!(can_access("no-such-account", "-r", &file), None);
    }
}
