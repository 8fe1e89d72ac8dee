//! Reads our tarball: one directory `holdfast-VERSION-linux-ARCH` with the files for `/usr`.

use std::collections::BTreeMap;
use std::path::Path;

use flate2::bufread::GzDecoder;
use md5::{Digest, Md5};
use provision_base::elf;

use super::PackageError::Unsuitable;
use super::tar::{self, Entry, EntryKind};
use super::{BINARIES, Format, Package, PackageError};
use crate::host::records::state::Sha256Hex;

pub(super) fn read(path: &Path, content: &[u8]) -> Result<Package, PackageError> {
    let mut top_dir = None;
    let mut sums = BTreeMap::new();
    let result = tar::for_each_entry(GzDecoder::new(content), |entry| {
        let top_dir = top_dir.get_or_insert_with(|| entry.path.split('/').next().unwrap_or_default().to_owned());
        let (_, architecture) = parse_top_dir(top_dir)?;
        let Some(target) = path_below_usr(&entry, top_dir) else {
            return Err(Unsuitable(format!(
                "{:?} does not belong in Holdfast's tarball",
                entry.path
            )));
        };
        if entry.kind == EntryKind::File && BINARIES.contains(&target) {
            if elf::architecture(&entry.content) != Some(architecture) {
                return Err(Unsuitable(format!("its {target} is not a binary for {architecture}")));
            }
            sums.insert(target.to_owned(), hex::encode(Md5::digest(&entry.content)));
        }
        Ok(())
    });

    // If the compressed stream is intact, another download would not help.
    let is_first_entry_unreadable = result.is_err() && top_dir.is_none();
    if is_first_entry_unreadable && !tar::is_archive(GzDecoder::new(content))? {
        return Err(Unsuitable("this gzip file does not contain a tar archive".to_owned()));
    }
    result?;

    let (version, architecture) = parse_top_dir(top_dir.as_deref().unwrap_or_default())?;
    let sum = |binary: &str| {
        sums.remove(binary)
            .ok_or_else(|| Unsuitable(format!("it has no {binary}")))
    };
    Ok(Package {
        path: path.to_owned(),
        format: Format::Tarball,
        version: version.to_owned(),
        architecture: architecture.to_owned(),
        sha256: Sha256Hex::of(content),
        binaries: BINARIES.into_iter().map(sum).collect::<Result<_, _>>()?,
    })
}

/// Returns the version and the architecture.
fn parse_top_dir(name: &str) -> Result<(&str, &str), PackageError> {
    if name.starts_with("etcd-") {
        let text = "this tarball has etcd's layout, which is for other installers and lacks provision";
        return Err(Unsuitable(text.to_owned()));
    }
    name.strip_prefix("holdfast-")
        .and_then(|rest| rest.rsplit_once("-linux-"))
        .ok_or_else(|| Unsuitable(format!("this is not Holdfast's tarball: it begins with {name:?}")))
}

/// Where the entry is installed; `None` if it must not be.
fn path_below_usr<'a>(entry: &'a Entry, top_dir: &str) -> Option<&'a str> {
    let path = entry.path.strip_prefix(top_dir)?.strip_prefix('/')?;

    // The scripts on the host treat paths as words.
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-+@".contains(&byte);
    let is_safe = path.bytes().all(is_plain) && !path.contains("..");

    // No package manager guards the installation, so this rule keeps it away from the files of other software.
    let is_ours = match entry.kind {
        EntryKind::File => path.contains("holdfast") || path.contains("provision"),
        EntryKind::Directory => true,
        EntryKind::Other => false,
    };
    (is_safe && is_ours).then_some(path)
}
