//! Whether the server may use the files that it opens at a start. The kernel answers, not the modes.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::{FsFlags, statvfs};

use super::Observer;
use crate::config::LeafRole;
use crate::desired::DirKind;
use crate::diagnosis::evidence::{AccessFix, DeniedPath};
use crate::host::{Credentials, HostError, systemd};
use crate::paths;
use crate::pki::CertDir;

/// A path, and the letters of the options of `test` that must hold for it.
type Needs = BTreeMap<PathBuf, &'static str>;

/// Only the outermost obstacle on the way to each file is listed.
pub(super) fn denied_paths(observer: Observer<'_>, server_process: Option<u32>) -> Result<Vec<DeniedPath>, HostError> {
    // A drop-in may give the server another user or further groups.
    let credentials = match server_process {
        Some(process) => Credentials::of_process(process)?,
        None => Credentials::of_account(paths::SERVICE_ACCOUNT)?,
    };
    let needs = needs(observer);
    let denied = credentials.denied(needs.iter().map(|(path, options)| (path.as_path(), *options)))?;

    let is_outermost = |path: &&PathBuf| denied.iter().all(|above| above == *path || !path.starts_with(above));
    let describe = |path: &PathBuf| DeniedPath {
        path: path.display().to_string(),
        fix: fix(observer, &credentials, path),
    };
    let mut found = Vec::from_iter(denied.iter().filter(is_outermost).map(describe));
    if systemd::is_running() {
        let shown = systemd::unit_properties(paths::SERVER_UNIT, &["ExecStartPre", "EnvironmentFiles"])?;
        let missing = required_files(&shown).filter(|path| !Path::new(path).exists());
        found.extend(missing.map(|path| DeniedPath {
            path: path.to_owned(),
            fix: AccessFix::Operator,
        }));
    }
    Ok(found)
}

/// The paths whose owner must change so that the jobs can use the backups and the log archive in `dir`. This only explains a
/// job's failure, so the caller may ignore an error.
pub(super) fn backups_with_wrong_owner(dir: &Path) -> Result<Vec<String>, HostError> {
    let content = DirKind::Backups.content(dir)?;
    let owner_of = |path: &Path| {
        let found = path.symlink_metadata().ok()?;
        found.is_dir().then(|| found.uid())
    };

    // Any other owner may be the account of another host that shares the directory.
    let of_root = Vec::from_iter(content.own.iter().filter(|path| owner_of(path) == Some(0)));
    if of_root.is_empty() {
        return Ok(Vec::new());
    }

    // A network file system may show root as the owner, and give access all the same.
    let account = Credentials::of_account(paths::SERVICE_ACCOUNT)?;
    let denied = account.denied(of_root.iter().map(|path| (path.as_path(), "rwx")))?;
    let mut owners = content.own.iter().filter_map(|path| owner_of(path));
    let is_shared = content.is_shared() || owners.any(|owner| owner != 0 && owner != account.user);
    if denied.is_empty() || is_shared {
        Ok(denied.iter().map(|path| path.display().to_string()).collect())
    } else {
        Ok(vec![format!("{}/", dir.display())])
    }
}

/// The programs and environment files in these properties without which the start would fail. The plan judges our own
/// environment files.
fn required_files(shown: &str) -> impl Iterator<Item = &str> {
    let required = shown.lines().filter(|line| line.contains("ignore_errors=no"));
    let files = required.filter_map(|line| match line.split_once('=')? {
        ("EnvironmentFiles", entry) => Some(entry.rsplit_once(" (")?.0),
        (_, command) => Some(command.strip_prefix("{ path=")?.split_once(" ;")?.0),
    });
    let is_own = |path: &str| [paths::ENVIRONMENT_FILE, paths::CLUSTER_FILE].contains(&path);
    let is_pattern = |path: &str| path.contains(['*', '?', '[']);
    files.filter(move |path| path.starts_with('/') && !is_pattern(path) && !is_own(path))
}

/// Missing data and certificates have their own findings, so they are left out.
fn needs(observer: Observer<'_>) -> Needs {
    let Observer { spec, dirs } = observer;
    let mut needs = Needs::new();

    let is_servers = |role: &&LeafRole| matches!(role, LeafRole::Server | LeafRole::Peer);
    for role in spec.tls.roles().iter().filter(is_servers) {
        for file in [spec.tls.certificate(*role), spec.tls.key(*role)] {
            needs.insert(file.as_path().to_owned(), "r");
        }
    }
    if spec.tls.is_on() {
        needs.insert(CertDir::for_host(&spec.tls).bundle_path(), "r");
    }

    let member = dirs.data.join("member");
    let wal = dirs.wal.map_or_else(|| member.join("wal"), Path::to_owned);
    let segments = std::fs::read_dir(&wal).into_iter().flatten().flatten();
    let segments = segments.map(|entry| entry.path());
    needs.extend(segments.filter_map(|path| (path.extension()? == "wal").then_some((path, "rw"))));
    needs.insert(member.join("snap/db"), "rw");
    needs.extend([dirs.data.to_owned(), member.join("snap"), member, wal].map(|dir| (dir, "rwx")));
    needs.retain(|path, _| !matches!(path.try_exists(), Ok(false)));

    needs.insert(paths::SERVER_BINARY.into(), "x");
    let ancestors = needs.keys().flat_map(|path| path.ancestors().skip(1));
    for dir in Vec::from_iter(ancestors.map(Path::to_owned)) {
        needs.entry(dir).or_insert("x");
    }
    needs
}

fn fix(observer: Observer<'_>, credentials: &Credentials, path: &Path) -> AccessFix {
    let Ok(metadata) = path.metadata() else {
        return AccessFix::Operator;
    };
    let (is_dir, mode) = (metadata.is_dir(), metadata.mode());
    let mut data_dirs = [observer.dirs.data].into_iter().chain(observer.dirs.wal);

    // The commands name the service's account, so they would not help another one.
    if !Credentials::of_account(paths::SERVICE_ACCOUNT).is_ok_and(|account| account.user == credentials.user) {
        AccessFix::Operator
    } else if data_dirs.any(|dir| path.starts_with(dir)) {
        let needed = if is_dir { 0o700 } else { 0o600 };
        let is_read_only = statvfs(path).is_ok_and(|file_system| file_system.flags().contains(FsFlags::ST_RDONLY));
        match (metadata.uid() == credentials.user, mode & needed == needed) {
            (false, _) => AccessFix::Owner,
            (true, false) => AccessFix::OwnerMode,
            (true, true) if is_read_only => AccessFix::Mount,
            (true, true) => AccessFix::Operator,
        }
    } else if path.starts_with(paths::CONFIG_DIR) {
        let needed = if is_dir { 0o050 } else { 0o040 };
        match (metadata.gid() == credentials.group, mode & needed == needed) {
            (false, _) => AccessFix::Group,
            (true, false) => AccessFix::GroupMode,
            (true, true) => AccessFix::Operator,
        }
    } else {
        AccessFix::Operator
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_whose_failure_is_ignored_is_not_required() {
        let command = |path, ignores| {
            format!("ExecStartPre={{ path={path} ; argv[]={path} -x ; ignore_errors={ignores} ; pid=0 }}")
        };
        let file = |path, ignores| format!("EnvironmentFiles={path} (ignore_errors={ignores})");
        let shown = [
            command("/a", "yes"),
            command("/b", "no"),
            command("true", "no"),
            file(paths::ENVIRONMENT_FILE, "no"),
            file("/c d", "no"),
            file("/e", "yes"),
            file("/f/*", "no"),
        ];
        assert_eq!(Vec::from_iter(required_files(&shown.join("\n"))), ["/b", "/c d"]);
    }
}
