//! The directories in which a member keeps its data.

use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberDirs<'a> {
    pub(crate) data: &'a Path,
    pub(crate) wal: Option<&'a Path>,
}

impl MemberDirs<'_> {
    pub(crate) fn database(&self) -> PathBuf {
        self.data.join("member/snap/db")
    }
}
