//! Moves a directory out of the way without losing its contents.

use std::path::{Path, PathBuf};

use super::{HostError, file_error, sync_parent};

/// The marker that is inserted into the name of a file or directory when it is moved aside.
const SET_ASIDE_MARKER: &str = ".removed-";

/// Whether a name in a mounted directory belongs to an entry that was moved aside.
pub(crate) fn is_set_aside(name: &str) -> bool {
    name.contains(SET_ASIDE_MARKER)
}

/// Renames `dir` to `DIR.removed-SECONDS`. A mount point cannot be renamed: then its contents are moved to
/// `INNER.removed-SECONDS` inside it. Returns the new path; `None` if there was nothing to move.
pub(crate) fn set_aside(dir: &Path, inner: &str, seconds: u64) -> Result<Option<PathBuf>, HostError> {
    let mut name = dir.as_os_str().to_owned();
    name.push(format!("{SET_ASIDE_MARKER}{seconds}"));
    let to = PathBuf::from(name);
    match std::fs::rename(dir, &to) {
        Ok(()) => {
            sync_parent(&to)?;
            Ok(Some(to))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => set_content_aside(dir, inner, seconds),
        Err(error) => Err(file_error("move aside", dir.display())(error)),
    }
}

fn set_content_aside(dir: &Path, inner: &str, seconds: u64) -> Result<Option<PathBuf>, HostError> {
    let to = dir.join(format!("{inner}{SET_ASIDE_MARKER}{seconds}"));
    let entries = std::fs::read_dir(dir).map_err(file_error("read", dir.display()))?;
    let stays = |name: &str| name == "lost+found" || name == crate::paths::CA_COPY_NAME || is_set_aside(name);
    let mut names: Vec<_> = entries
        .filter_map(|entry| Some(entry.ok()?.file_name()))
        .filter(|name| !stays(&name.to_string_lossy()))
        .collect();
    if names.is_empty() {
        return Ok(None);
    }
    // Move the oldest log segment first. After an interruption only newer segments remain, and a server refuses to
    // start with such a log.
    names.sort();
    std::fs::create_dir_all(&to).map_err(file_error("create", to.display()))?;
    for name in names {
        let from = dir.join(&name);
        std::fs::rename(&from, to.join(&name)).map_err(file_error("move aside", from.display()))?;
    }
    sync_parent(&to.join(inner))?;
    sync_parent(&to)?;
    Ok(Some(to))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::{DataState, data_state};

    #[test]
    fn set_aside_renames_dir_and_ignores_missing_one() {
        let parent = tempfile::tempdir().expect("temporary directory");
        let data = parent.path().join("data");
        std::fs::create_dir_all(data.join("member")).expect("directory");
        let to = set_aside(&data, "member", 7).expect("moved").expect("was there");
        assert_eq!(to, parent.path().join("data.removed-7"));
        assert!(to.join("member").is_dir() && !data.exists());
        assert_eq!(set_aside(&data, "member", 8).expect("nothing"), None);
    }
    #[test]
    fn mount_point_contents_move_to_subdir() {
        let mounted = tempfile::tempdir().expect("temporary directory");
        let path = mounted.path();
        for file in ["0-0.wal", "1-9.wal"] {
            std::fs::write(path.join(file), file).expect("file");
        }
        std::fs::create_dir(path.join("lost+found")).expect("directory");
        let to = path.join("wal.removed-7");
        let moved = set_content_aside(path, "wal", 7).expect("moved");
        assert_eq!(moved.as_ref(), Some(&to));
        assert!(to.join("0-0.wal").is_file() && to.join("1-9.wal").is_file());
        assert_eq!(data_state(path, None), DataState::Empty);
        let again = set_content_aside(path, "wal", 8);
        assert_eq!(again.expect("nothing"), None);
    }
}
