//! The names under which the binary runs.

use std::path::PathBuf;

use holdfast_server::config::{ETCD_VERSION, holdfast_version};

/// The name under which the binary runs. The container image has links with etcd's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProgramName {
    Holdfast,
    Etcd,
    Etcdctl,
    Etcdutl,
}

impl ProgramName {
    /// The name of this process.
    pub(crate) fn current() -> ProgramName {
        let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
        match program.file_name().and_then(|name| name.to_str()) {
            Some("etcd") => ProgramName::Etcd,
            Some("etcdctl") => ProgramName::Etcdctl,
            Some("etcdutl") => ProgramName::Etcdutl,
            _ => ProgramName::Holdfast,
        }
    }

    /// The version as etcd's program of this name prints it, because scripts parse the first line.
    pub(crate) fn etcd_version(self) -> Option<String> {
        let (api, _) = ETCD_VERSION.rsplit_once('.')?;
        let first = match self {
            ProgramName::Holdfast => return None,
            ProgramName::Etcd => format!("etcd Version: {ETCD_VERSION}"),
            ProgramName::Etcdctl => format!("etcdctl version: {ETCD_VERSION}\nAPI version: {api}"),
            ProgramName::Etcdutl => format!("etcdutl version: {ETCD_VERSION}\nAPI version: {api}"),
        };
        Some(format!("{first}\nholdfast Version: {}\n", holdfast_version()))
    }
}
