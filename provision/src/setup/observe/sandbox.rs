//! Checks the paths in `server.flags` against the sandbox of the server's unit. A server that cannot open one of them
//! does not start, and that must be known before the running one is stopped.

use std::path::{Component, Path, PathBuf};

use crate::config::{LOG_OUTPUTS, Spec, log_files};
use crate::host::disk::measure::existing_ancestor;
use crate::host::{DropInSetting, Target, server_drop_ins, service_can_access};
use crate::setup::plan::{Conflict, ConflictKind};

/// Flags that name a file to read, beside those that end in `-file`.
const DISCOVERY_FILES: [&str; 3] = ["discovery-cert", "discovery-key", "discovery-cacert"];
/// `ProtectHome=` and `PrivateTmp=` hide these.
const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];
/// Writable in every configuration: `RuntimeDirectory=`, `PrivateTmp=` and `PrivateDevices=`. `/dev/stderr` is not: it
/// is the journal's socket, which cannot be opened.
const WRITABLE: [&str; 6] = [
    "/run/holdfast",
    "/var/run/holdfast",
    "/tmp",
    "/var/tmp",
    "/dev/null",
    "/dev/shm",
];
/// Settings with which systemd creates a writable directory, and where.
const MANAGED_DIRS: [(&str, &str); 4] = [
    ("LogsDirectory", "/var/log"),
    ("StateDirectory", "/var/lib"),
    ("CacheDirectory", "/var/cache"),
    ("RuntimeDirectory", "/run"),
];
/// A drop-in with a key that starts like one of these makes another sandbox, which is not judged here.
const OTHER_SANDBOX: [&str; 10] = [
    "ProtectSystem",
    "ProtectHome",
    "PrivateTmp",
    "BindPaths",
    "BindReadOnlyPaths",
    "LoadCredential",
    "User",
    "Group",
    "SupplementaryGroups",
    "Root",
];

#[derive(Clone, Copy)]
enum Use {
    Read,
    Write,
}

/// The paths that the server could not use. Only on a live host are the files themselves examined.
pub(crate) fn conflicts(spec: &Spec, target: &Target) -> Vec<Conflict> {
    let drop_ins = server_drop_ins(target);
    if is_replaced(&drop_ins) {
        return Vec::new();
    }
    let sandbox = Sandbox {
        spec,
        drop_ins,
        is_live: *target == Target::Live,
    };
    let mut conflicts = Vec::new();
    for (flag, value) in &spec.flags {
        for (path, purpose) in paths_in(flag, value) {
            // The server's working directory is the root.
            let absolute = Path::new("/").join(path);
            let is_dir = sandbox.is_live && absolute.is_dir();
            let problem = match purpose {
                _ if absolute.components().any(|part| part == Component::ParentDir) => {
                    Some("which has \"..\" in it; write the plain path")
                }
                _ if is_dir => Some("which is a directory"),
                Use::Read => sandbox.read_problem(&absolute),
                Use::Write => sandbox.write_problem(&absolute),
            };
            conflicts.extend(problem.map(|problem| Conflict {
                path: path.to_owned(),
                kind: ConflictKind::OutsideSandbox(format!("server.flags: {flag} names {path}, {problem}")),
            }));
        }
    }
    conflicts
}

/// Whether the sandbox that the units have in common hides `path`.
pub(crate) fn is_hidden(path: &Path) -> bool {
    HIDDEN.iter().any(|dir| path.starts_with(dir))
}

/// Whether a unit's drop-ins give it another sandbox.
pub(super) fn is_replaced(drop_ins: &[DropInSetting]) -> bool {
    let replaces = |it: &DropInSetting| OTHER_SANDBOX.iter().any(|key| it.key.starts_with(key));
    drop_ins.iter().any(replaces)
}

fn paths_in<'v>(flag: &str, value: &'v str) -> Vec<(&'v str, Use)> {
    let after = |prefixes: [&str; 2], purpose| {
        value
            .split(',')
            .map(str::trim)
            .filter_map(|part| prefixes.iter().find_map(|it| part.strip_prefix(it)))
            .map(|path| (path, purpose))
            .collect()
    };
    match flag {
        _ if value.is_empty() => Vec::new(),
        LOG_OUTPUTS => log_files(value).map(|path| (path, Use::Write)).collect(),
        "auth-token" => after(["pub-key=", "priv-key="], Use::Read),
        "listen-client-http-urls" => after(["unix://", "unixs://"], Use::Write),
        _ if flag.ends_with("-file") || DISCOVERY_FILES.contains(&flag) => vec![(value, Use::Read)],
        _ => Vec::new(),
    }
}

struct Sandbox<'a> {
    spec: &'a Spec,
    drop_ins: Vec<DropInSetting>,
    is_live: bool,
}

impl Sandbox<'_> {
    fn read_problem(&self, path: &Path) -> Option<&'static str> {
        if is_hidden(path) {
            return Some("which the server's unit hides; move the file, for example to /etc/holdfast");
        }
        // The plan may still create certificates.
        let is_pending = path.starts_with(self.spec.tls.dir.as_path()) && !path.exists();
        (!is_pending && !self.is_own(path) && self.is_denied("-r", path)).then_some(
            "which is missing, or which the user holdfast may not read; check its mode and those of its directories",
        )
    }

    fn write_problem(&self, path: &Path) -> Option<&'static str> {
        if self.is_own(path) || WRITABLE.iter().any(|dir| path.starts_with(dir)) {
            return None;
        }
        let mut granted = self.drop_ins.iter().filter(|it| it.key == "ReadWritePaths");
        if !granted.any(|it| path.starts_with(it.value.trim_start_matches(['-', '+']))) {
            return Some(
                "which the server's unit cannot write. Remove it (the log then goes to the journal), or open its directory with LogsDirectory= or ReadWritePaths= in: systemctl edit holdfast.service",
            );
        }
        self.is_denied("-w", &existing_ancestor(path))
            .then_some("which the user holdfast may not write; change its owner")
    }

    /// Whether `path` is in a directory that provision or systemd gives to the service.
    fn is_own(&self, path: &Path) -> bool {
        let managed = self.drop_ins.iter().filter_map(|setting| {
            let (_, parent) = MANAGED_DIRS.iter().find(|(key, _)| *key == setting.key)?;
            Some(Path::new(parent).join(&setting.value))
        });
        [Some(&self.spec.data_dir), self.spec.wal_dir.as_ref()]
            .into_iter()
            .flatten()
            .map(|dir| PathBuf::from(dir.as_str()))
            .chain(managed)
            .any(|dir| path.starts_with(dir))
    }

    fn is_denied(&self, option: &str, path: &Path) -> bool {
        self.is_live && service_can_access(option, path) == Some(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(flag: &str, value: &str, drop_in: &str, refused: &[&str]) {
        let root = tempfile::tempdir().expect("temporary directory");
        let dir = root.path().join("etc/systemd/system/holdfast.service.d");
        std::fs::create_dir_all(&dir).expect("directory");
        std::fs::write(dir.join("own.conf"), drop_in).expect("file");
        let text = format!("[server]\nflags = {{ {flag} = {value:?} }}\n");
        let spec = crate::config::parse(&text, None).expect("valid");
        let found = conflicts(&spec, &Target::Tree(root.path().to_owned()));
        let paths: Vec<&str> = found.iter().map(|it| it.path.as_str()).collect();
        assert_eq!(paths, refused);
    }

    #[test]
    fn log_file_needs_a_writable_directory() {
        let file = "/var/log/etcd/a.log";
        check(LOG_OUTPUTS, &format!("stderr,{file}"), "", &[file]);
        for path in ["etcd.log", "/dev/stderr", "/var/lib/holdfast/../log"] {
            check(LOG_OUTPUTS, path, "", &[path]);
        }
        check(LOG_OUTPUTS, "default,/var/lib/holdfast/log", "", &[]);
        check(LOG_OUTPUTS, file, "LogsDirectory=etcd", &[]);
        check(LOG_OUTPUTS, file, "LogsDirectory=etc", &[file]);
        check(LOG_OUTPUTS, file, "ReadWritePaths=/srv -/var/log", &[]);
        check(LOG_OUTPUTS, file, "ProtectSystem=no", &[]);
    }

    #[test]
    fn files_to_read_must_not_be_hidden() {
        check("client-crl-file", "/root/crl", "", &["/root/crl"]);
        check("client-crl-file", "/etc/holdfast/crl", "", &[]);
        let jwt = "jwt,pub-key=/etc/a,priv-key=/tmp/b,sign-method=RS256";
        check("auth-token", jwt, "", &["/tmp/b"]);
    }
}
