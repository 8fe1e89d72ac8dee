//! Moves a member's data out of the way without losing it.

use std::path::{Path, PathBuf};

use crate::desired::DirKind;
use crate::host::{HostError, file_error, sync_parent};

/// The marker that is inserted into the name of a file or directory when it is moved aside.
const SET_ASIDE_MARKER: &str = ".removed-";

/// Whether a name in a mounted directory belongs to an entry that was moved aside.
pub(crate) fn is_set_aside(name: &str) -> bool {
    name.contains(SET_ASIDE_MARKER)
}

/// Renames `dir` to `DIR.removed-SECONDS`. If it is a mount point, or has entries that are not ours, only the member's
/// entries move, to `member.removed-SECONDS` or `wal.removed-SECONDS` inside it. Returns the new path; `None` if there
/// was nothing to move.
pub(crate) fn set_aside(kind: DirKind, dir: &Path, seconds: u64) -> Result<Option<PathBuf>, HostError> {
    let content = kind.content(dir)?;
    if content.neutral.is_empty() && !content.is_shared() {
        let to = aside_path(dir, seconds);
        match std::fs::rename(dir, &to) {
            Ok(()) => return sync_parent(&to).map(|()| Some(to)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => {}
            Err(error) => return Err(file_error("move aside", dir.display())(error)),
        }
    }

    let stays = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name == crate::paths::CA_COPY_NAME || is_set_aside(&name)
    };
    let mut entries = content.own;
    entries.retain(|path| !stays(path));
    let inner = if kind == DirKind::Wal { "wal" } else { "member" };
    move_entries(&entries, aside_path(&dir.join(inner), seconds))
}

pub(crate) fn aside_path(path: &Path, seconds: u64) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!("{SET_ASIDE_MARKER}{seconds}"));
    PathBuf::from(name)
}

/// Moves them in their order into the new directory `to`. So the oldest segment of a log goes first. After an
/// interruption only newer segments remain, and a server refuses to start with such a log.
pub(crate) fn move_entries(entries: &[PathBuf], to: PathBuf) -> Result<Option<PathBuf>, HostError> {
    let Some(first) = entries.first() else {
        return Ok(None);
    };
    std::fs::create_dir_all(&to).map_err(file_error("create", to.display()))?;
    sync_parent(&to)?;

    let moved = |from: &Path| to.join(from.file_name().unwrap_or_default());
    for from in entries {
        std::fs::rename(from, moved(from)).map_err(file_error("move aside", from.display()))?;
    }
    sync_parent(&moved(first))?;
    sync_parent(first)?;
    Ok(Some(to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_aside_renames_dir_and_ignores_missing_one() {
        let parent = tempfile::tempdir().expect("temporary directory");
        let data = parent.path().join("data");
        std::fs::create_dir_all(data.join("member")).expect("directory");
        let to = set_aside(DirKind::Data, &data, 7).expect("moved").expect("was there");
        assert_eq!(to, parent.path().join("data.removed-7"));
        assert!(to.join("member").is_dir() && !data.exists());
        assert_eq!(set_aside(DirKind::Data, &data, 8).expect("nothing"), None);
    }

    #[test]
    fn entries_that_are_not_ours_stay() {
        let segment = "0000000000000000-0000000000000000.wal";
        for (kind, own, aside) in [
            (DirKind::Data, "member", "member.removed-7"),
            (DirKind::Wal, segment, "wal.removed-7"),
        ] {
            for other in ["lost+found", "aquota.user", "shop.db.wal"] {
                let dir = tempfile::tempdir().expect("temporary directory");
                let at = |name: &str| dir.path().join(name);
                for name in [own, other] {
                    std::fs::write(at(name), name).expect("file");
                }

                assert_eq!(set_aside(kind, dir.path(), 7).expect("moved"), Some(at(aside)));
                assert!(at(aside).join(own).exists() && !at(own).exists() && at(other).exists());
                assert_eq!(set_aside(kind, dir.path(), 8).expect("nothing"), None);
            }
        }
    }
}
