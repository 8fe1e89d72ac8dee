//! Files that both the Debian package and provision write.

use super::desired;
use crate::config::{Profile, Spec};
use crate::paths;

/// The files that the package ships too, because it needs the service account and the directories before a
/// configuration exists.
pub(crate) const PACKAGED: [&str; 2] = [paths::SYSUSERS_FILE, paths::TMPFILES_FILE];

/// Whether `content` is the unmodified content that the package installs at `path`. Provision may replace such a file.
pub(crate) fn is_packaged_content(path: &str, content: &[u8]) -> bool {
    if !PACKAGED.contains(&path) {
        return false;
    }
    let defaults = desired(&Spec::defaults(Profile::Prod), "");
    defaults.is_ok_and(|desired| {
        desired
            .files
            .iter()
            .any(|file| file.path == path && file.content.as_bytes() == content)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unmodified_package_files_are_recognized() {
        let defaults = desired(&Spec::defaults(Profile::Prod), "").expect("defaults");
        for path in PACKAGED {
            let file = defaults.files.iter().find(|file| file.path == path);
            let content = &file.expect("it is rendered").content;
            assert!(is_packaged_content(path, content.as_bytes()));
            assert!(!is_packaged_content(path, format!("{content}# mine\n").as_bytes()));
        }
        let unit = "/etc/systemd/system/holdfast.service";
        let file = defaults.files.iter().find(|file| file.path == unit);
        let content = &file.expect("the unit").content;
        assert!(
            !is_packaged_content(unit, content.as_bytes()),
            "the units of the package have other paths"
        );
    }
}
