//! Reads a Debian package: an ar archive with `debian-binary`, `control.tar` and `data.tar`, as in deb(5).
//!
//! ```text
//! "!<arch>\n" | { name 16 | … | decimal size 10 at 48 | "`\n" | content, padded to an even size }
//! ```

use std::io::{self, Read};
use std::path::Path;

use flate2::bufread::GzDecoder;
use provision_base::subprocess::{Subprocess, SubprocessError};

use super::{BINARIES, Format, Package, PackageError, tar};
use crate::host::records::state::Sha256Hex;

pub(super) const MAGIC: &[u8] = b"!<arch>\n";
const HEADER_BYTES: usize = 60;
/// Our control archive has about 30 KiB.
const CONTROL_BYTES_MAX: u64 = 16 << 20;

pub(super) fn read(path: &Path, content: &[u8]) -> Result<Package, PackageError> {
    let find = |name: &str| member(content, name).ok_or_else(|| io::Error::other(format!("{name} is incomplete")));
    let (suffix, compressed) = find("control.tar")?;
    find("data.tar")?;

    let control = decompress_control(path, suffix, compressed)?;
    let (mut fields, mut sums) = (String::new(), String::new());
    tar::for_each_entry(control.as_slice(), |entry| {
        let text = String::from_utf8_lossy(&entry.content).into_owned();
        match entry.path.trim_start_matches("./") {
            "control" => fields = text,
            "md5sums" => sums = text,
            _ => {}
        }
        Ok(())
    })?;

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
fn member<'a>(archive: &'a [u8], prefix: &str) -> Option<(&'a str, &'a [u8])> {
    let mut rest = archive.strip_prefix(MAGIC)?;
    loop {
        let (header, body) = rest.split_at_checked(HEADER_BYTES)?;
        let name = str::from_utf8(&header[..16]).ok()?.trim_end_matches([' ', '/']);
        let size: usize = str::from_utf8(&header[48..58]).ok()?.trim().parse().ok()?;
        if let Some(suffix) = name.strip_prefix(prefix) {
            return Some((suffix, body.get(..size)?));
        }
        rest = body.get(size.next_multiple_of(2)..)?;
    }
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
