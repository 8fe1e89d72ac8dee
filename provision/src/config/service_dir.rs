//! Which directories the configuration may give to a service.

use super::AbsolutePath;
use super::load::Validator;
use super::spanned::Spanned;

/// Directories that are shared by many programs.
const SHARED_DIRS: [&str; 9] = [
    "/var",
    "/var/lib",
    "/var/backups",
    "/var/log",
    "/srv",
    "/opt",
    "/mnt",
    "/media",
    "/usr",
];
/// Directories that must not be configured, because the units' sandbox hides or replaces them, or because their
/// contents are lost at a reboot.
const FORBIDDEN_DIRS: [&str; 13] = [
    "/home", "/root", "/tmp", "/var/tmp", "/run", "/var/run", "/proc", "/sys", "/dev", "/boot", "/etc", "/usr", "/bin",
];

pub(super) fn check_service_dir(
    key: &str,
    dir: Option<&Spanned<AbsolutePath>>,
    validator: &mut Validator<'_>,
) -> Option<AbsolutePath> {
    let dir = dir?;
    let path = dir.get_ref();
    if let Some(forbidden) = FORBIDDEN_DIRS.iter().find(|forbidden| path.is_within(forbidden)) {
        let message = format!(
            "{key} = \"{path}\" cannot be used: the service's sandbox hides or protects {forbidden}; use a directory below /var/lib, /srv or a mounted data disk"
        );
        validator.reject(Some(dir.span()), message);
    }
    if SHARED_DIRS.contains(&path.as_str()) {
        let message = format!(
            "{key} = \"{path}\" is shared with other programs, which would lose access to it; use a separate directory, such as \"{path}/holdfast\""
        );
        validator.reject(Some(dir.span()), message);
    }
    Some(path.clone())
}
