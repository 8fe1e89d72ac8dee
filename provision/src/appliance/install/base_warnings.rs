//! What a base system lacks, or should not have. A company may have its own answer to each, so none stops a build.

use std::fs;
use std::path::Path;

use super::image_files::is_masked;
use crate::paths::NODE_EXPORTER;

const TIME_DAEMONS: [&str; 3] = [
    "/usr/sbin/chronyd",
    "/usr/sbin/ntpd",
    "/usr/lib/systemd/systemd-timesyncd",
];

/// The warnings about the system in the directory `root`.
pub(super) fn find(root: &Path) -> Vec<String> {
    let in_root = |path: &str| root.join(path.trim_start_matches('/'));
    let has = |path: &str| in_root(path).symlink_metadata().is_ok();
    let mut warnings = Vec::new();
    let mut warn = |text: &str| warnings.push(text.to_owned());

    if !TIME_DAEMONS.into_iter().any(has) {
        warn("nothing synchronises the clock, on which certificates and backups rely; install chrony");
    }
    let has_networkd =
        has("/etc/systemd/system/multi-user.target.wants/systemd-networkd.service") || has("/run/systemd/netif/state");
    if !has_networkd {
        warn("systemd-networkd is not in use, so seeds with a static address will fail; use DHCP, or enable it");
    }
    if !has(NODE_EXPORTER) {
        warn("prometheus-node-exporter is missing; the alerts about backups and certificates need a node exporter");
    }
    if has("/usr/bin/unattended-upgrade") && !is_masked(&in_root("/etc/systemd/system/apt-daily-upgrade.timer")) {
        warn("unattended-upgrades can restart services on all members at once; purge it, and use provision update-os");
    }

    // Many templates log in with a well-known password. It cannot be locked here: `sudo` may need it for the shutdown.
    let shadow = fs::read_to_string(in_root("/etc/shadow")).unwrap_or_default();
    for (user, fields) in shadow.lines().filter_map(|line| line.split_once(':')) {
        if !fields.starts_with(['!', '*']) {
            warn(&format!(
                "all hosts will accept the present password of {user}; to lock it: passwd --lock {user}"
            ));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(files: &[&str], shadow: &str, expected: &[&str]) {
        let root = tempfile::tempdir().expect("temporary directory");
        for (path, text) in files.iter().map(|path| (*path, "")).chain([("etc/shadow", shadow)]) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().expect("parent")).expect("directory");
            fs::write(path, text).expect("file");
        }

        let warnings = find(root.path());
        assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
        for (warning, expected) in warnings.iter().zip(expected) {
            assert!(warning.contains(expected), "{warning}");
        }
    }

    #[test]
    fn each_shortcoming_of_a_base_is_named() {
        let expected = ["clock", "networkd", "node-exporter", "unattended", "password of packer"];
        check(
            &["usr/bin/unattended-upgrade"],
            "root:*:1\npacker:$y$abc:1\n",
            &expected,
        );
    }

    #[test]
    fn complete_base_has_no_warning() {
        let files = [
            "usr/sbin/chronyd",
            "run/systemd/netif/state",
            "usr/bin/prometheus-node-exporter",
            "usr/bin/unattended-upgrade",
            "etc/systemd/system/apt-daily-upgrade.timer",
        ];
        check(&files, "root:*:1\ndebian:!$y$abc:1\n", &[]);
    }
}
