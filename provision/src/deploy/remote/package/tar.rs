//! Reads the tar archives that GNU tar and dpkg write. Headers and contents are padded to blocks of 512 bytes.
//!
//! ```text
//! name 100 | … | octal size 12 at 124 | … | type 1 at 156 | … | magic 8 at 257 | …
//! ```

use std::io::{self, Read};

const BLOCK_BYTES: usize = 512;
/// Each entry is held in memory. The largest one, a binary of a debug build, has less than a tenth of this size.
const ENTRY_BYTES_MAX: usize = 1 << 30;
const MAGIC_OFFSET: usize = 257;
/// The part of the magic that the formats of GNU and POSIX share.
const COMMON_MAGIC: &[u8] = b"ustar";
const GNU_MAGIC: &[u8] = b"ustar  \0";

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

/// Returns `None` at the end of the archive.
pub(super) fn next_entry(archive: &mut impl Read) -> io::Result<Option<Entry>> {
    let mut long_name = None;
    loop {
        let mut header = [0; BLOCK_BYTES];
        archive.read_exact(&mut header)?;
        if header == [0; BLOCK_BYTES] {
            // A decompressor verifies its checksum only at the end of the stream.
            io::copy(archive, &mut io::sink())?;
            return Ok(None);
        }

        let size = usize::from_str_radix(text(&header[124..136]).trim(), 8)
            .ok()
            .filter(|size| *size <= ENTRY_BYTES_MAX)
            .ok_or_else(|| io::Error::other("invalid tar header"))?;
        let mut content = vec![0; size.next_multiple_of(BLOCK_BYTES)];
        archive.read_exact(&mut content)?;
        content.truncate(size);

        let kind = match header[156] {
            _ if !header[MAGIC_OFFSET..].starts_with(GNU_MAGIC) => EntryKind::Other,
            b'0' => EntryKind::File,
            b'5' => EntryKind::Directory,
            // The content is the name of the next entry.
            b'L' => {
                long_name = Some(text(&content));
                continue;
            }
            _ => EntryKind::Other,
        };
        let path = long_name.unwrap_or_else(|| text(&header[..100]));
        return Ok(Some(Entry { path, kind, content }));
    }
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
