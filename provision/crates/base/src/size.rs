//! Sizes with a unit: `2GiB`.

use std::fmt;
use std::str::FromStr;

use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

/// A number of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(u64);

const UNITS: [(&str, u64); 5] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("B", 1),
];

impl ByteSize {
    pub const fn from_bytes(bytes: u64) -> ByteSize {
        ByteSize(bytes)
    }

    pub const fn from_mib(mebibytes: u64) -> ByteSize {
        ByteSize(mebibytes << 20)
    }

    pub const fn from_gib(gibibytes: u64) -> ByteSize {
        ByteSize(gibibytes << 30)
    }

    pub const fn bytes(self) -> u64 {
        self.0
    }

    /// The product, saturating.
    pub fn times(self, times: u64) -> ByteSize {
        ByteSize(self.0.saturating_mul(times))
    }

    /// The sum, saturating.
    pub fn plus(self, other: ByteSize) -> ByteSize {
        ByteSize(self.0.saturating_add(other.0))
    }

    /// Formats the size for humans, with one decimal place in the largest unit that fits.
    pub fn rounded(self) -> String {
        bytesize::ByteSize(self.0).to_string()
    }
}

/// The exact value in the largest unit that divides it, so that [`FromStr`] returns the same value.
impl fmt::Display for ByteSize {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, unit) = UNITS
            .iter()
            .find(|(_, unit)| self.0 != 0 && self.0.is_multiple_of(*unit))
            .copied()
            .unwrap_or(("B", 1));
        write!(formatter, "{}{name}", self.0 / unit)
    }
}

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<ByteSize, String> {
        let refuse = || match in_other_spelling(text) {
            Some(meant) => format!("{text:?} is not a size; write \"{meant}\""),
            None => format!(
                "{text:?} is not a size; write a whole number and a unit, such as \"2GiB\" (units: B, KiB, MiB, GiB, TiB)"
            ),
        };
        let digits = text.bytes().take_while(u8::is_ascii_digit).count();
        let (number, unit) = text.split_at(digits);
        let number: u64 = number.parse().map_err(|_| refuse())?;
        let (_, unit) = UNITS
            .iter()
            .find(|(name, _)| *name == unit.trim_start())
            .ok_or_else(refuse)?;
        number
            .checked_mul(*unit)
            .map(ByteSize)
            .ok_or_else(|| format!("{text:?} is too large"))
    }
}

/// What `text` means to Kubernetes (`8Gi`), systemd (`8G`) or etcd (bytes). `8GB` counts as binary too, as it does in etcd's
/// documents. The settings do not accept these, so that a host can go back to a release that would refuse them.
fn in_other_spelling(text: &str) -> Option<ByteSize> {
    let text = text.trim().to_ascii_uppercase();
    let short = text.strip_suffix('B').unwrap_or(&text);
    let short = short.strip_suffix('I').unwrap_or(short);
    let binary = if short.ends_with(['K', 'M', 'G', 'T']) {
        format!("{short}iB")
    } else {
        short.to_owned()
    };
    let bytes = binary.parse::<bytesize::ByteSize>().ok()?.as_u64();

    // A small number lacks its unit, and the parser saturates.
    let is_plausible = (1 << 10..u64::MAX).contains(&bytes);
    is_plausible.then_some(ByteSize(bytes))
}

crate::string_schema!(ByteSize, "A size with its unit, such as \"2GiB\".");

impl serde::Serialize for ByteSize {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ByteSize, D::Error> {
        struct Size;

        impl Visitor<'_> for Size {
            type Value = ByteSize;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("a size with its unit, such as \"2GiB\"")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<ByteSize, E> {
                text.parse().map_err(E::custom)
            }

            fn visit_i64<E: Error>(self, number: i64) -> Result<ByteSize, E> {
                match in_other_spelling(&number.to_string()) {
                    Some(meant) => Err(E::custom(format!("{number} is not a size; write \"{meant}\""))),
                    None => Err(E::invalid_type(Unexpected::Signed(number), &self)),
                }
            }
        }

        deserializer.deserialize_string(Size)
    }
}

impl TryFrom<String> for ByteSize {
    type Error = String;

    fn try_from(text: String) -> Result<ByteSize, String> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn sizes_require_binary_unit() {
        assert_eq!("2GiB".parse(), Ok(ByteSize::from_gib(2)));
        assert_eq!("512 KiB".parse(), Ok(ByteSize::from_bytes(512 << 10)));
        for bad in ["", "2", "2GB", "2 gib", "-1GiB", "1.5GiB", "GiB", "99999999999TiB"] {
            assert!(bad.parse::<ByteSize>().is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn spelling_of_another_tool_is_answered_with_ours() {
        for (text, ours) in [
            ("8Gi", "8GiB"),
            ("8G", "8GiB"),
            ("8 gb", "8GiB"),
            ("1.5GiB", "1536MiB"),
            ("8589934592", "8GiB"),
        ] {
            let error = text.parse::<ByteSize>().expect_err(text);
            assert!(error.ends_with(&format!("write \"{ours}\"")), "{error}");
        }
    }

    proptest! {
        #[test]
        fn size_round_trips(bytes: u64) {
            let size = ByteSize::from_bytes(bytes);
            prop_assert_eq!(size.to_string().parse(), Ok(size));
        }
    }
}
