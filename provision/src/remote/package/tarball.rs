//! Reads our tarball: one directory `holdfast-VERSION-linux-ARCH` with the files for `/usr`.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;

use flate2::bufread::GzDecoder;
use md5::{Digest, Md5};
use provision_base::elf;
use tar::EntryType;

use super::PackageError::Unsuitable;
use super::{BINARIES, Format, Package, PackageError};
use crate::host::records::state::Sha256Hex;

/// The archive is held in memory. That of a debug build has less than a quarter of this size.
const ARCHIVE_BYTES_MAX: u64 = 1 << 30;

pub(super) fn read(path: &Path, content: &[u8]) -> Result<Package, PackageError> {
    let mut archive = Vec::new();
    GzDecoder::new(content)
        .take(ARCHIVE_BYTES_MAX)
        .read_to_end(&mut archive)?;
    if archive.get(257..262) != Some(b"ustar") {
        return Err(Unsuitable("this gzip file does not contain a tar archive".to_owned()));
    }
    // The `tar` crate would accept an archive that is cut off between two entries.
    if !archive.ends_with(&[0; 1024]) {
        return Err(io::Error::other("the tar archive has no end").into());
    }

    let mut top_dir = None;
    let mut sums = BTreeMap::new();
    for entry in tar::Archive::new(archive.as_slice()).entries()? {
        let mut entry = entry?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let top_dir = top_dir.get_or_insert_with(|| name.split('/').next().unwrap_or_default().to_owned());
        let (_, architecture) = parse_top_dir(top_dir)?;
        let Some(target) = path_below_usr(&name, entry.header().entry_type(), top_dir) else {
            return Err(Unsuitable(format!("{name:?} does not belong in Holdfast's tarball")));
        };
        if BINARIES.contains(&target) {
            let mut binary = Vec::new();
            entry.read_to_end(&mut binary)?;
            if elf::architecture(&binary) != Some(architecture) {
                return Err(Unsuitable(format!("its {target} is not a binary for {architecture}")));
            }
            sums.insert(target.to_owned(), hex::encode(Md5::digest(&binary)));
        }
    }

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
fn path_below_usr<'a>(name: &'a str, kind: EntryType, top_dir: &str) -> Option<&'a str> {
    let path = name.strip_prefix(top_dir)?.strip_prefix('/')?;

    // The scripts on the host treat paths as words.
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-+@".contains(&byte);
    let is_safe = path.bytes().all(is_plain) && !path.contains("..");

    // No package manager guards the installation, so this rule keeps it away from the files of other software.
    let is_ours = match kind {
        EntryType::Regular => path.contains("holdfast") || path.contains("provision"),
        EntryType::Directory => true,
        _ => false,
    };
    (is_safe && is_ours).then_some(path)
}
