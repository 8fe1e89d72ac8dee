//! Reads a Debian package: an ar archive with `debian-binary`, `control.tar` and `data.tar`, as in deb(5).

use std::ffi::OsStr;
use std::io::{self, Read};
use std::path::Path;

use flate2::bufread::GzDecoder;
use provision_base::subprocess::{Subprocess, SubprocessError};

use super::{BINARIES, Format, Package, PackageError};
use crate::host::records::state::Sha256Hex;

pub(super) const MAGIC: &[u8] = b"!<arch>\n";
/// Our control archive has about 30 KiB.
const CONTROL_BYTES_MAX: u64 = 16 << 20;

pub(super) fn read(path: &Path, content: &[u8]) -> Result<Package, PackageError> {
    let (suffix, compressed) = member(content, "control.tar")?;
    member(content, "data.tar")?;

    let control = decompress_control(path, &suffix, &compressed)?;
    let (mut fields, mut sums) = (String::new(), String::new());
    for entry in tar::Archive::new(control.as_slice()).entries()? {
        let entry = entry?;
        let name = entry.path()?.into_owned();
        match name.file_name().and_then(OsStr::to_str) {
            Some("control") => fields = io::read_to_string(entry)?,
            Some("md5sums") => sums = io::read_to_string(entry)?,
            _ => {}
        }
    }

    let field = |name: &str| {
        let value = fields.lines().find_map(|line| line.strip_prefix(name));
        value.unwrap_or_default().trim().to_owned()
    };
    let sum = |binary: &str| {
        let line = sums
            .lines()
            .find_map(|line| line.strip_suffix(binary)?.strip_suffix(" usr/"));
        line.map(|sum| sum.trim().to_owned())
    };
    let binaries: Option<Vec<String>> = BINARIES.into_iter().map(sum).collect();
    match (field("Package:").as_str(), binaries) {
        ("holdfast", Some(binaries)) => Ok(Package {
            path: path.to_owned(),
            format: Format::Deb,
            version: field("Version:"),
            architecture: field("Architecture:"),
            sha256: Sha256Hex::of(content),
            binaries,
        }),
        (name, _) => Err(PackageError::Unsuitable(format!(
            "this is the package {name}; hosts need the package holdfast"
        ))),
    }
}

/// Finds the member whose name begins with `prefix`, and returns the rest of its name and its content.
fn member(content: &[u8], prefix: &str) -> io::Result<(String, Vec<u8>)> {
    let mut archive = ar::Archive::new(content);
    while let Some(mut entry) = archive.next_entry().transpose()? {
        if let Some(suffix) = entry.header().identifier().strip_prefix(prefix.as_bytes()) {
            let suffix = String::from_utf8_lossy(suffix).into_owned();
            let mut bytes = Vec::new();
            if entry.read_to_end(&mut bytes)? as u64 == entry.header().size() {
                return Ok((suffix, bytes));
            }
        }
    }
    Err(io::Error::other(format!("{prefix} is incomplete")))
}

fn decompress_control(package: &Path, suffix: &str, compressed: &[u8]) -> Result<Vec<u8>, PackageError> {
    let program = match suffix {
        "" => return Ok(compressed.to_vec()),
        ".gz" => {
            let mut control = Vec::new();
            GzDecoder::new(compressed)
                .take(CONTROL_BYTES_MAX)
                .read_to_end(&mut control)?;
            return Ok(control);
        }
        ".xz" => "xz",
        ".zst" => "zstd",
        _ => return Err(io::Error::other(format!("control.tar{suffix} has an unknown compression")).into()),
    };

    let output = match Subprocess::new(program)
        .args(["--decompress", "--stdout"])
        .input(compressed)
        .run()
    {
        // A minimal Debian has neither program, because dpkg links their libraries.
        Err(missing @ SubprocessError::Missing { .. }) => {
            let dpkg = Subprocess::new("dpkg-deb").args(["--ctrl-tarfile", "--"]).arg(package);
            dpkg.run_unchecked().map_err(|_| missing)?.success()?
        }
        result => result?,
    };
    Ok(output.stdout)
}
