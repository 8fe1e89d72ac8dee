//! Reads the architecture and the library dependencies of a program for the package's metadata.

use std::io::BufRead;

/// The supported architectures, by the machine number in the ELF header.
const MACHINES: [(u16, &str); 2] = [(0x3e, "amd64"), (0xb7, "arm64")];

/// Debian's name for the architecture of a program. Returns `None` if the bytes are not a program for a supported
/// architecture.
///
/// ```text
/// 7f 'E' 'L' 'F' | class 1 | byte order 1 | … | type 2 at 16 | machine 2 at 18
/// ```
pub fn architecture(program: &[u8]) -> Option<&'static str> {
    // Only 64-bit, little-endian ELF files are supported.
    if !program.starts_with(b"\x7fELF\x02\x01") {
        return None;
    }
    let machine = u16::from_le_bytes(program.get(18..20)?.try_into().ok()?);
    let known = MACHINES.iter().find(|(number, _)| *number == machine)?;
    Some(known.1)
}

/// The newest glibc version that a symbol of the program requires: `2.34`.
pub fn libc_version(program: &[u8]) -> Option<(u32, u32)> {
    let mut rest = program;
    let mut newest = None;

    // `skip_until` is fast although this crate is not optimised. Comparing at each offset would take seconds.
    while rest.skip_until(b'G').is_ok_and(|skipped| skipped > 0) {
        if let Some(version) = rest.strip_prefix(b"LIBC_2.") {
            let digits = version.iter().take_while(|byte| byte.is_ascii_digit()).take(3);
            let minor: String = digits.map(|digit| char::from(*digit)).collect();
            newest = newest.max(minor.parse::<u32>().ok());
        }
    }
    newest.map(|minor| (2, minor))
}

/// Whether the program needs libgcc, which unwinds stacks.
pub fn needs_libgcc(program: &[u8]) -> bool {
    const NAME: &[u8] = b"libgcc_s.so.1\0";
    program.windows(NAME.len()).any(|window| window == NAME)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_binary_has_the_host_architecture() {
        let own = std::fs::read("/proc/self/exe").expect("own program");
        let expected = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => panic!("{other} is not packaged"),
        };
        assert_eq!(architecture(&own), Some(expected));
        let (major, minor) = libc_version(&own).expect("it is linked with glibc");
        assert!(major == 2 && minor >= 17, "{major}.{minor}");
        assert!(needs_libgcc(&own));
    }

    #[test]
    fn required_glibc_version_is_the_numerically_highest_in_the_binary() {
        let found = libc_version(b"GLIBC_2.9\0GLIBC_2.34\0GLIBC_2.4\0GLIBC_2.x GLIBC_2.");
        assert_eq!(found, Some((2, 34)));
        assert_eq!(libc_version(b"static"), None);
        assert_eq!(architecture(b"#!/bin/sh\n"), None);
        assert_eq!(architecture(b"\x7fELF\x02\x01"), None);
        assert!(!needs_libgcc(b"libgcc_s.so.1"));
    }
}
