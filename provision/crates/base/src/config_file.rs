//! Reads a configuration file with bounded memory, because a wrong path may name a disk image or a device.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Far more than any configuration needs.
pub const CONFIG_BYTES_MAX: usize = 1 << 20;

/// The content of the file.
///
/// # Errors
/// When the file cannot be read, or is larger than [`CONFIG_BYTES_MAX`].
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(CONFIG_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() > CONFIG_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            "the file is larger than 1 MiB",
        ));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_file_is_refused() {
        let error = read(Path::new("/dev/zero")).expect_err("too large");
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
    }
}
