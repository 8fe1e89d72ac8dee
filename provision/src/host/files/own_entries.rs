//! Says which entries of a configured directory are ours. Other programs may keep files there too, so whatever changes
//! the access of such a directory, or moves its content, asks here first.

use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use glob::Pattern;
use provision_base::text::list_words;

use crate::command::{CommandError, Hint};
use crate::desired::DirKind;
use crate::host::records::state_file;
use crate::host::{HostError, file_error, parent_dir};
use crate::paths;

// The patterns are globs with `*` and `?`. The package's postrm has those of the data and the backups too.
const DATA: &str =
    "member *.removed-* restored *restoring* fixtures create-store enable-auth ca-copy.json .*.provision-new";
const WAL: &str = "????????????????-????????????????.wal ????????????????-????????????????.wal.broken 0.tmp 1.tmp \
                   wal.removed-* removed-????????T??????Z restored *restoring*";
const BACKUPS: &str = "holdfast-????????T??????Z-r* log ahead trial*.scratch before-recovery-* before-upgrade-from-* \
                       given-up-*.db unfreed-* displaced.json .*.provision-new";
const CERTIFICATES: &str = "ca.crt peer-ca.crt server-ca.crt server.crt server.key peer.crt peer.key client.crt client.key \
                            metrics.crt metrics.key *.crt.new *.key.new authority signer.json clock.json sealed-ca.json .*.provision-new";
const APPLICATION: &str = "holdfast-client.json client.env ca.crt client.crt client.key reload-pending etcd \
                           apiserver-etcd-client.crt apiserver-etcd-client.key kubeadm-etcd.yaml .gitignore \
                           .*.provision-new";
/// File systems and configuration tools leave these in a directory that nothing uses.
const NEUTRAL: &str = "lost+found aquota.user aquota.group aquota.project quota.user quota.group .keep .keep_* .gitkeep \
                       .gitignore .snapshot .snapshots .zfs";
/// How many foreign entries a message names.
const NAMED_MAX: usize = 3;

/// The entries of a directory, each list in the order of their names.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct DirContent {
    pub(crate) own: Vec<PathBuf>,
    /// Not ours, but no sign of another program either.
    pub(crate) neutral: Vec<PathBuf>,
    pub(crate) foreign: Vec<PathBuf>,
}

impl DirKind {
    /// A missing directory is empty.
    ///
    /// # Errors
    /// When the directory cannot be listed completely.
    pub(crate) fn content(self, dir: &Path) -> Result<DirContent, HostError> {
        let paths = match list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            listed => listed.map_err(file_error("read", dir.display()))?,
        };

        let mut content = DirContent::default();
        for path in paths {
            if self.owns(&path) {
                content.own.push(path);
            } else if matches_any(NEUTRAL, name_of(&path)) {
                content.neutral.push(path);
            } else {
                content.foreign.push(path);
            }
        }
        Ok(content)
    }

    /// Whether `entry`, which is directly in a directory of this kind, is ours.
    pub(crate) fn owns(self, entry: &Path) -> bool {
        let name = name_of(entry);
        match self {
            DirKind::Data => matches_any(DATA, name),
            DirKind::Wal => matches_any(WAL, name),
            // Other programs have a directory `log` too. Ours has a directory for each store, named by its IDs.
            DirKind::Backups if name == "log" => {
                list(entry).is_ok_and(|stores| stores.iter().all(|store| is_id(store)))
            }
            DirKind::Backups => matches_any(BACKUPS, name),
            DirKind::Certificates => matches_any(CERTIFICATES, name),
            DirKind::Application => matches_any(APPLICATION, name),
        }
    }

    /// Deletes our entries, and the directory if it has no others.
    pub(crate) fn remove(self, dir: &Path) -> Result<(), HostError> {
        let content = self.content(dir)?;
        for entry in &content.own {
            let removed = if entry.is_dir() {
                std::fs::remove_dir_all(entry)
            } else {
                std::fs::remove_file(entry)
            };
            removed.map_err(file_error("remove", entry.display()))?;
        }
        if content.is_shared() || !content.neutral.is_empty() {
            return Ok(());
        }
        if dir.is_symlink() {
            return crate::host::remove_if_present(dir);
        }
        std::fs::remove_dir(dir).map_err(file_error("remove", dir.display()))
    }

    /// Whether a command that gives the member new data may also set the owner and mode of `dir`.
    ///
    /// # Errors
    /// When it may not, and the new data would have another owner than `service_user`.
    pub(crate) fn may_take(self, dir: &Path, service_user: Option<u32>) -> Result<bool, CommandError> {
        let content = self.content(dir)?;
        if !content.is_shared() {
            return Ok(true);
        }
        let owner = dir.metadata().map_err(file_error("access", dir.display()))?.uid();
        if Some(owner) == service_user {
            return Ok(false);
        }

        let (dir, setting) = (dir.display(), self.setting());
        let cause = format!(
            "{dir} has files of other programs ({}), and does not belong to the user {}",
            content.foreign_names(),
            paths::SERVICE_ACCOUNT
        );
        Err(CommandError::refused(cause).hint(Hint::text(format!(
            "move the files of Holdfast to a separate directory, such as {dir}/holdfast, and name it in {setting}"
        ))))
    }
}

impl DirContent {
    pub(crate) fn is_shared(&self) -> bool {
        !self.foreign.is_empty()
    }

    /// The first foreign entries, for a message.
    pub(crate) fn foreign_names(&self) -> String {
        let named = self.foreign.iter().take(NAMED_MAX);
        let mut words = Vec::from_iter(named.map(|path| name_of(path).display().to_string()));
        if self.foreign.len() > NAMED_MAX {
            words.push(format!("{} more", self.foreign.len() - NAMED_MAX));
        }
        list_words(&words)
    }
}

/// Adds the private key `file` to the `.gitignore` beside it, which also protects a copy of the directory. The other lines
/// stay, and no other file is hidden.
pub(crate) fn ignore_in_git(file: &Path) -> Result<(), HostError> {
    let mut pattern = vec![b'/'];
    for &byte in name_of(file).as_encoded_bytes() {
        match byte {
            b'\\' | b'*' | b'?' | b'[' | b' ' => pattern.extend([b'\\', byte]),
            b'\n' | b'\r' => pattern.push(b'?'),
            _ => pattern.push(byte),
        }
    }

    let path = parent_dir(file).join(".gitignore");
    let present = state_file::read_bytes(&path)?.unwrap_or_default();
    if present.split(|byte| *byte == b'\n').any(|line| line == pattern) {
        return Ok(());
    }
    if present.last().is_some_and(|byte| *byte != b'\n') {
        pattern.insert(0, b'\n');
    }
    pattern.push(b'\n');

    // git does not follow a link either.
    OpenOptions::new()
        .append(true)
        .create(true)
        .custom_flags(nix::libc::O_NOFOLLOW)
        .open(&path)
        .and_then(|mut list| list.write_all(&pattern))
        .map_err(file_error("write", path.display()))
}

fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

fn name_of(path: &Path) -> &OsStr {
    path.file_name().unwrap_or_default()
}

fn is_id(path: &Path) -> bool {
    let mut name = name_of(path).as_encoded_bytes().iter();
    name.all(|byte| byte.is_ascii_hexdigit() || *byte == b'-') && path.is_dir()
}

fn matches_any(patterns: &str, name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    patterns
        .split_whitespace()
        .any(|pattern| Pattern::new(pattern).expect("a valid glob").matches(&name))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates the files, and compares the top-level entries with the lists that they come from.
    #[track_caller]
    fn check(kind: DirKind, own: &[&str], foreign: &[&str]) {
        let dir = tempfile::tempdir().expect("temporary directory");
        let create = |files: &[&str]| {
            let mut entries = Vec::new();
            for file in files {
                let path = dir.path().join(file);
                std::fs::create_dir_all(path.parent().expect("a parent")).expect("directory");
                std::fs::write(path, "").expect("file");
                entries.push(dir.path().join(file.split('/').next().expect("a name")));
            }
            entries.sort();
            entries
        };
        let expected = DirContent {
            own: create(own),
            neutral: create(&[".keep", "aquota.user", "lost+found/1"]),
            foreign: create(foreign),
        };
        assert_eq!(kind.content(dir.path()).expect("readable"), expected);
    }

    #[test]
    fn entries_are_own_neutral_or_foreign() {
        let data = [
            "member/snap/db",
            "member.removed-7/a",
            paths::STORE_REQUEST_NAME,
            paths::CA_COPY_NAME,
        ];
        check(DirKind::Data, &data, &["sql/table", "members", ".profile"]);
        let segment = "0000000000000001-00000000000003e8.wal";
        check(DirKind::Wal, &[segment, "0.tmp"], &["shop.db.wal", "upload.tmp"]);
        let backup = "holdfast-20260131T020000Z-r123/snapshot.db";
        check(DirKind::Backups, &[backup, "log/1f-00a0/1.log.gz"], &["holdfast-notes"]);
        check(DirKind::Backups, &[], &["log/dump.log"]);
        check(DirKind::Certificates, &["ca.crt"], &["ca-certificates.crt"]);

        for role in crate::config::LeafRole::ALL {
            check(
                DirKind::Certificates,
                &[&format!("{role}.crt"), &format!("{role}.key")],
                &[],
            );
        }
    }

    #[test]
    fn missing_directory_is_empty_and_unreadable_one_is_not() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("data");
        assert_eq!(DirKind::Data.content(&path).expect("missing"), DirContent::default());
        // Even root cannot list a file.
        std::fs::write(&path, "").expect("file");
        assert!(DirKind::Data.content(&path).is_err());
    }

    #[test]
    fn removal_keeps_foreign_files() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let at = |name: &str| dir.path().join("web").join(name);
        std::fs::create_dir_all(at("etcd")).expect("directory");
        for name in ["etcd/ca.crt", "client.key", "notes"] {
            std::fs::write(at(name), "").expect("file");
        }
        DirKind::Application.remove(&at("")).expect("removed");
        assert_eq!(list(&at("")).expect("kept"), [at("notes")]);

        std::fs::remove_file(at("notes")).expect("removed");
        DirKind::Application.remove(&at("")).expect("removed");
        assert!(!at("").exists());
    }

    #[test]
    fn gitignore_gets_each_key_once_and_keeps_its_lines() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join(".gitignore");
        std::fs::write(&path, "target").expect("file");
        for name in ["client.key", "a *.key", "client.key"] {
            ignore_in_git(&dir.path().join(name)).expect("added");
        }
        let text = std::fs::read_to_string(&path).expect("file");
        assert_eq!(text, "target\n/client.key\n/a\\ \\*.key\n");

        assert!(DirKind::Application.owns(&path));
        assert!(!DirKind::Certificates.content(dir.path()).expect("readable").is_shared());
    }

    #[test]
    fn purge_has_the_same_patterns() {
        let script = include_str!("../../../../packaging/debian/postrm");
        for patterns in [DATA, BACKUPS] {
            assert!(script.contains(&format!("'{patterns}'")), "{patterns}");
        }
    }
}
