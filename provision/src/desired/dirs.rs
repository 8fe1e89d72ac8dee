//! The directories that the settings name.

use crate::config::{AbsolutePath, Spec};
use crate::paths;

/// What a configured directory is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DirKind {
    Data,
    Wal,
    Backups,
    Certificates,
    /// The files of one entry in `[[clients]]`.
    Application,
}

impl DirKind {
    /// The directories that settings name. `tls.dir` is left out if it is inside our configuration directory.
    pub(crate) fn configured(spec: &Spec) -> Vec<(DirKind, &AbsolutePath)> {
        let mut dirs = vec![(DirKind::Data, &spec.data_dir)];
        dirs.extend(spec.wal_dir.as_ref().map(|dir| (DirKind::Wal, dir)));
        dirs.push((DirKind::Backups, &spec.backup.dir));
        if spec.tls.is_on() && !spec.tls.dir.is_within(paths::CONFIG_DIR) {
            dirs.push((DirKind::Certificates, &spec.tls.dir));
        }
        dirs
    }

    pub(crate) fn setting(self) -> &'static str {
        match self {
            DirKind::Data => "node.data_dir",
            DirKind::Wal => "node.wal_dir",
            DirKind::Backups => "backup.dir",
            DirKind::Certificates => "tls.dir",
            DirKind::Application => "clients",
        }
    }
}
