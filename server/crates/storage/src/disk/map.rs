//! Memory-mapped files. The only module with unsafe code.
#![allow(unsafe_code, reason = "creating a slice of mapped memory requires it")]

use std::fs;
use std::io;
use std::slice;

use memmap2::{MmapOptions, MmapRaw, UncheckedAdvice};

/// A read-only, shared memory mapping of a file.
///
/// Writes to the file are visible in the mapping at once. The mapping may be longer than the file, to reserve address
/// space: once the file has grown, the same mapping covers the new bytes.
///
/// A holder of a mapping must follow two rules; the page code keeps both:
/// 1. A range returned by [`Map::bytes`] is not written while the slice lives. Pages are copied on write, and a page is
///    reused only when no reader can still access it.
/// 2. Only ranges inside the file are accessed, and the file is not truncated below them. The kernel kills a process
///    that reads beyond the end of a mapped file (SIGBUS).
#[derive(Debug)]
pub struct Map {
    raw: MmapRaw,
}

impl Map {
    /// Maps the first `size` bytes of `file`.
    pub(crate) fn from_file(file: &fs::File, size: u64) -> io::Result<Map> {
        let size = usize::try_from(size)
            .ok()
            .filter(|size| *size <= isize::MAX as usize)
            .ok_or_else(|| {
                io::Error::new(
                    io::ErrorKind::InvalidInput,
                    "the mapping is larger than the address space",
                )
            })?;
        Ok(Map {
            raw: MmapOptions::new().len(size).map_raw_read_only(file)?,
        })
    }

    /// Removes the pages read so far from this process's resident memory. The kernel may keep them in the page cache,
    /// and reads them again on the next access.
    pub(crate) fn release_pages(&self) {
        // SAFETY: the mapping is shared and nothing is written through it, so a dropped page has the same bytes on the
        // next access, and existing slices stay valid.
        let advised = unsafe { self.raw.unchecked_advise(UncheckedAdvice::DontNeed) };
        // The call is only advice, so a failure is ignored. Resident memory then merely stays higher.
        drop(advised);
    }

    /// Size of the mapping in bytes, which may exceed that of the file.
    pub fn size(&self) -> u64 {
        self.raw.len() as u64
    }

    /// The `length` bytes at `offset`; `None` if they are not inside the mapping.
    pub fn bytes(&self, offset: u64, length: usize) -> Option<&[u8]> {
        let offset = usize::try_from(offset).ok()?;
        let end = offset.checked_add(length)?;
        if end > self.raw.len() {
            return None;
        }
        // SAFETY: `offset..end` is inside one live mapping, which is readable, at most `isize::MAX` long and not
        // unmapped before `self` is dropped; bytes have no alignment and no invalid values. These bytes are not written
        // while the slice lives: rule 1 above. The slice covers only the requested range, so writes elsewhere in the
        // file do not affect it.
        Some(unsafe { slice::from_raw_parts(self.raw.as_ptr().add(offset), length) })
    }

    /// The offset of `bytes`, which must have been returned by [`Map::bytes`].
    pub(crate) fn offset_of(&self, bytes: &[u8]) -> u64 {
        (bytes.as_ptr().addr() - self.raw.as_ptr().addr()) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn mmap_larger_than_its_file_sees_data_appended_later() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(b"abc", 0).unwrap();
        let map = Map::from_file(&file, 1 << 30).unwrap();
        assert_eq!(map.bytes(0, 3), Some(&b"abc"[..]));
        file.write_all_at(b"later", 100_000).unwrap();
        assert_eq!(map.bytes(100_000, 5), Some(&b"later"[..]));
    }

    #[test]
    fn released_pages_leave_rss_and_stay_readable() {
        const BYTES: usize = 64 << 20;
        let resident = || {
            let status = std::fs::read_to_string("/proc/self/status").unwrap();
            let size = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
            size.trim_end_matches("kB").trim().parse::<usize>().unwrap() << 10
        };
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&vec![7; BYTES], 0).unwrap();
        let map = Map::from_file(&file, 1 << 30).unwrap();
        let bytes = map.bytes(0, BYTES).unwrap();
        assert!(bytes.iter().all(|byte| *byte == 7));
        let before = resident();
        map.release_pages();
        assert!(resident() + BYTES / 2 < before, "{before} bytes before");
        assert!(bytes.iter().all(|byte| *byte == 7));
    }

    #[test]
    fn ranges_outside_the_map_are_none() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(4096).unwrap();
        let map = Map::from_file(&file, 4096).unwrap();
        assert_eq!(map.bytes(0, 4096).map(<[u8]>::len), Some(4096));
        assert_eq!(map.bytes(4096, 0), Some(&[][..]));
        assert_eq!(map.bytes(1, 4096), None);
        assert_eq!(map.bytes(u64::MAX, 2), None);
        assert_eq!(map.bytes(2, usize::MAX), None);
    }
}
