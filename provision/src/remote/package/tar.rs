//! Reads the tar archives that GNU tar and dpkg write, with stricter rules than those of the `tar` crate.

use std::io::{self, Read};

use super::PackageError;

const BLOCK_BYTES: usize = 512;
/// Each entry is held in memory. The largest one, a binary of a debug build, has less than a tenth of this size.
const ENTRY_BYTES_MAX: u64 = 1 << 30;
const MAGIC_OFFSET: usize = 257;
/// The part of the magic that the formats of GNU and POSIX share.
const COMMON_MAGIC: &[u8] = b"ustar";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EntryKind {
    File,
    Directory,
    /// A link or a device, or an entry in another format, whose path may be incomplete.
    Other,
}

pub(super) struct Entry {
    pub(super) path: String,
    pub(super) kind: EntryKind,
    pub(super) content: Vec<u8>,
}

/// Makes the end of the stream an error. The `tar` crate would accept an archive that is cut off between two entries.
struct ExactReader<R>(R);

impl<R: Read> Read for ExactReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read_exact(buffer)?;
        Ok(buffer.len())
    }
}

pub(super) fn for_each_entry(
    mut stream: impl Read,
    mut visit: impl FnMut(Entry) -> Result<(), PackageError>,
) -> Result<(), PackageError> {
    let mut archive = tar::Archive::new(ExactReader(&mut stream));
    let mut long_name = None;

    // Without `raw`, the crate would read extension headers of any size, and hide those of other formats.
    for entry in archive.entries()?.raw(true) {
        let mut entry = match entry {
            Ok(entry) if has_valid_size(entry.header()) => entry,
            Err(error) if error.kind() != io::ErrorKind::Other => return Err(error.into()),
            // The crate's own messages quote the bytes of the header.
            _ => return Err(io::Error::other("invalid tar header").into()),
        };
        let mut content = Vec::new();
        entry.read_to_end(&mut content)?;

        let kind = match entry.header().as_gnu().map(|header| &header.typeflag) {
            Some(b"0") => EntryKind::File,
            Some(b"5") => EntryKind::Directory,
            // The content is the name of the next entry.
            Some(b"L") => {
                long_name = Some(text(&content));
                continue;
            }
            _ => EntryKind::Other,
        };
        let path = long_name.take().unwrap_or_else(|| text(&entry.path_bytes()));
        visit(Entry { path, kind, content })?;
    }

    // A decompressor verifies its checksum only at the end of the stream.
    io::copy(&mut stream, &mut io::sink())?;
    Ok(())
}

/// The size must be octal. The crate ignores the upper bytes of a size in base 256, which GNU tar does not.
fn has_valid_size(header: &tar::Header) -> bool {
    header.as_old().size.is_ascii() && header.entry_size().is_ok_and(|size| size <= ENTRY_BYTES_MAX)
}

/// Whether `stream` begins like a tar archive. Reads it to its end, so that a decompressor reports any damage.
pub(super) fn is_archive(mut stream: impl Read) -> io::Result<bool> {
    let mut header = Vec::new();
    stream.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut header)?;
    io::copy(&mut stream, &mut io::sink())?;

    let magic = header.get(MAGIC_OFFSET..).unwrap_or_default();
    Ok(magic.starts_with(COMMON_MAGIC))
}

fn text(field: &[u8]) -> String {
    let before_nul = field.split(|byte| *byte == 0).next().unwrap_or_default();
    String::from_utf8_lossy(before_nul).into_owned()
}
