//! The version of this build, and the order of versions.
//!
//! A version such as `0.2.0+20261229124106.g98a1276d` has the release, then the time and the hash of the commit.

use std::sync::OnceLock;

/// The oldest release from which a host can be upgraded, and to which it can go back. The package's `preinst` has it
/// too. Stored data of any release stays readable.
pub const OLDEST_COMPATIBLE: &str = "0.6.0";

static CURRENT: OnceLock<&str> = OnceLock::new();

/// Sets the version of this build. `main` passes it in, so that a new commit does not recompile the libraries.
pub fn set_current(version: &'static str) {
    CURRENT.get_or_init(|| version);
}

/// The version of this build; in unit tests, only the release.
#[must_use]
pub fn current() -> &'static str {
    CURRENT.get().unwrap_or(&env!("CARGO_PKG_VERSION"))
}

/// The version without the commit.
#[must_use]
pub fn release(version: &str) -> &str {
    version.split_once('+').map_or(version, |(release, _)| release)
}

/// The version in the output of `--version` of any of our binaries: the last word of the first line.
#[must_use]
pub fn from_output(output: &str) -> &str {
    let first_line = output.lines().next().unwrap_or_default();
    first_line.rsplit(' ').next().unwrap_or_default()
}

/// Whether `version` sorts before `other`. The order is dpkg's, which hosts that use the tarball do not have.
#[must_use]
pub fn is_older(version: &str, other: &str) -> bool {
    sort_key(version) < sort_key(other)
}

/// Whether this build does not work with the programs of `version`.
#[must_use]
pub fn is_too_old(version: &str) -> bool {
    is_older(version, OLDEST_COMPATIBLE)
}

/// Splits a version into pairs of a text and a number, as in deb-version(7). In a text, `~` sorts before the end, and
/// letters sort before other characters.
fn sort_key(mut version: &str) -> Vec<(Vec<i32>, u128)> {
    const END: i32 = 0;
    let weight = |byte: u8| match byte {
        b'~' => END - 1,
        _ if byte.is_ascii_alphabetic() => i32::from(byte),
        _ => i32::from(byte) + 256,
    };
    let mut key = Vec::new();
    while !version.is_empty() {
        let (text, rest) = version.split_at(version.find(|c: char| c.is_ascii_digit()).unwrap_or(version.len()));
        let (digits, rest) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()));
        let text = text.bytes().map(weight).chain([END]).collect();
        key.push((text, digits.parse().unwrap_or(0)));
        version = rest;
    }
    key.push((vec![END], 0));
    key
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subprocess::Subprocess;

    #[test]
    fn only_releases_before_the_oldest_compatible_one_are_too_old() {
        assert!(is_too_old("0.5.0+20270105134336.g364454fa"));
        for version in [OLDEST_COMPATIBLE, &format!("{OLDEST_COMPATIBLE}+1.gabc"), current()] {
            assert!(!is_too_old(version), "{version}");
        }

        let preinst = include_str!("../../../../packaging/debian/preinst");
        assert!(preinst.contains(&format!("\noldest_compatible={OLDEST_COMPATIBLE}\n")));
    }

    #[test]
    fn later_commit_sorts_later_here_and_for_dpkg() {
        let ascending = [
            "0.1.0",
            "0.2.0~rc1",
            "0.2.0",
            "0.2.0+20261229124106.gffffffff",
            "0.2.0+20261229124107.g00000000",
            "0.2.0+20270101000000.g98a1276d",
            "0.2.1+20260101000000.g98a1276d",
            "0.10.0",
        ];
        for (i, left) in ascending.into_iter().enumerate() {
            for (j, right) in ascending.into_iter().enumerate() {
                assert_eq!(is_older(left, right), i < j, "{left} {right}");
                let dpkg = Subprocess::new("dpkg").args(["--compare-versions", left, "lt", right]);
                if let Ok(compared) = dpkg.run_unchecked() {
                    assert_eq!(compared.status.success(), i < j, "dpkg: {left} {right}");
                }
            }
        }
    }
}
