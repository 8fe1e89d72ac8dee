//! Which directories the configuration may give to a service.

use super::AbsolutePath;
use super::load::Validator;
use super::spanned::Spanned;

/// Directories for many programs that may still be empty. Their content gives the others away.
const SYSTEM_DIRS: [&str; 5] = ["/var/backups", "/srv", "/opt", "/mnt", "/media"];
/// Directories that must not be configured, because the units' sandbox hides or replaces them, or because their
/// contents are lost at a reboot.
const FORBIDDEN_DIRS: [&str; 13] = [
    "/home", "/root", "/tmp", "/var/tmp", "/run", "/var/run", "/proc", "/sys", "/dev", "/boot", "/etc", "/usr", "/bin",
];

pub(crate) fn is_system_dir(dir: &AbsolutePath) -> bool {
    SYSTEM_DIRS.contains(&dir.as_str())
}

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
    if is_system_dir(path) {
        let message = format!(
            "{key} = \"{path}\" is shared with other programs, which would lose access to it; use a separate directory, such as \"{path}/holdfast\""
        );
        validator.reject(Some(dir.span()), message);
    }
    Some(path.clone())
}
