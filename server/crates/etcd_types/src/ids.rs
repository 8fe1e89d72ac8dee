//! The IDs of clusters and members, and how etcd derives them.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha1::{Digest, Sha1};

macro_rules! hexadecimal_id {
    ($name:ident, $subject:literal) => {
        #[doc = concat!("The ID of ", $subject, ", which never changes.")]
        ///
        /// It is displayed, parsed and serialized as etcdctl prints it: in hexadecimal, without leading zeros.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(formatter, "{:x}", self.0)
            }
        }

        impl FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<$name, String> {
                u64::from_str_radix(text, 16)
                    .map($name)
                    .map_err(|_| format!("{text:?} is not the hexadecimal ID of {}", $subject))
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<$name, D::Error> {
                let text = String::deserialize(deserializer)?;
                text.parse::<$name>().map_err(serde::de::Error::custom)
            }
        }
    };
}

hexadecimal_id!(ClusterId, "a cluster");
hexadecimal_id!(MemberId, "a member");

impl MemberId {
    /// The ID of a new member: SHA-1 over its sorted peer URLs and a salt. For initial members the salt is the cluster
    /// token. For later members it is the Unix time at which they are added.
    pub fn from_peer_urls(peer_urls: &[impl AsRef<str>], salt: &str) -> MemberId {
        let mut sorted: Vec<&str> = peer_urls.iter().map(AsRef::as_ref).collect();
        sorted.sort_unstable();

        let mut hash = Sha1::new();
        for url in sorted {
            hash.update(url.as_bytes());
        }
        hash.update(salt.as_bytes());
        MemberId(first_eight_bytes(hash))
    }
}

impl ClusterId {
    /// The ID of a new cluster: SHA-1 over the IDs of its initial members, ascending.
    pub fn from_members(members: &[MemberId]) -> ClusterId {
        let mut sorted = members.to_vec();
        sorted.sort_unstable();

        let mut hash = Sha1::new();
        for member in sorted {
            hash.update(member.0.to_be_bytes());
        }
        ClusterId(first_eight_bytes(hash))
    }
}

fn first_eight_bytes(hash: Sha1) -> u64 {
    let digest = hash.finalize();
    u64::from_be_bytes(*digest.first_chunk().expect("SHA-1 has twenty bytes"))
}

/// For `#[serde(with = "etcd_types::as_number")]`. etcd's own JSON has a member's ID as a number, on disk and between
/// members.
pub mod as_number {
    use serde::{Deserialize, Deserializer, Serializer};

    use super::MemberId;

    /// Writes the ID as a number.
    pub fn serialize<S: Serializer>(id: &MemberId, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(id.0)
    }

    /// Reads the ID from a number.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<MemberId, D::Error> {
        u64::deserialize(deserializer).map(MemberId)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// [CL-3]
    #[test]
    fn derived_member_and_cluster_ids_match_etcd() {
        let member = MemberId::from_peer_urls(&["http://127.0.0.1:21002"], "tok1");
        assert_eq!(member.to_string(), "2361f4b98672e2cb");
        assert_eq!(ClusterId::from_members(&[member]), ClusterId(0x2d73_8815_55f9_6ed9));
    }

    #[test]
    fn derived_ids_do_not_depend_on_the_order() {
        assert_eq!(
            MemberId::from_peer_urls(&["http://a", "http://b"], "token"),
            MemberId::from_peer_urls(&["http://b", "http://a"], "token")
        );
        assert_eq!(
            ClusterId::from_members(&[MemberId(1), MemberId(2)]),
            ClusterId::from_members(&[MemberId(2), MemberId(1)])
        );
    }

    #[test]
    fn json_has_hexadecimal_strings_unless_a_field_asks_for_a_number() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Ids(ClusterId, MemberId, #[serde(with = "as_number")] MemberId);

        let ids = Ids(ClusterId(0xc), MemberId(0x10), MemberId(u64::MAX));
        let text = r#"["c","10",18446744073709551615]"#;
        assert_eq!(serde_json::to_string(&ids).expect("plain data"), text);
        assert_eq!(serde_json::from_str::<Ids>(text).expect("valid"), ids);

        for invalid in ["16", r#""""#, r#""g""#, r#""10000000000000000""#] {
            assert!(serde_json::from_str::<MemberId>(invalid).is_err(), "{invalid}");
        }
    }
}
