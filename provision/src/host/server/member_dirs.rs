//! The directories in which a member keeps its data.

use std::path::{Path, PathBuf};

use crate::config::{AbsolutePath, Spec};
use crate::desired::DirKind;

#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberDirs<'a> {
    pub(crate) data: &'a Path,
    pub(crate) wal: Option<&'a Path>,
}

impl<'a> MemberDirs<'a> {
    pub(crate) fn of(spec: &'a Spec) -> MemberDirs<'a> {
        MemberDirs {
            data: spec.data_dir.as_path(),
            wal: spec.wal_dir.as_ref().map(AbsolutePath::as_path),
        }
    }

    pub(crate) fn with_kinds(self) -> impl Iterator<Item = (DirKind, &'a Path)> {
        let wal = self.wal.map(|dir| (DirKind::Wal, dir));
        std::iter::once((DirKind::Data, self.data)).chain(wal)
    }

    pub(crate) fn database(&self) -> PathBuf {
        self.data.join("member/snap/db")
    }
}
