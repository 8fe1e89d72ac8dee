//! The identity of an image build, as the keys `IMAGE_ID` and `IMAGE_VERSION` of os-release(5).

use std::fmt;

/// The file that has both keys on a host from an image.
pub const OS_RELEASE: &str = "/etc/os-release";
/// The start of the only line that differs between two builds from the same inputs.
pub const VERSION_PREFIX: &str = "IMAGE_VERSION=";
const ID_PREFIX: &str = "IMAGE_ID=";

/// One build of an image.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
pub struct ImageRelease {
    /// The name of the image.
    pub id: String,
    /// The time of the build in UTC, such as `20261229-120000`, so that a later build sorts later.
    pub version: String,
}

impl ImageRelease {
    /// The build of the image `name` at `time`, which has the format of RFC 3339 in UTC.
    pub fn new(name: &str, time: &str) -> Self {
        Self {
            // os-release allows neither capital letters nor a plus sign here.
            id: name.to_ascii_lowercase().replace('+', "-"),
            version: time.replace(['-', ':', 'Z'], "").replace('T', "-"),
        }
    }

    /// The build that this host was installed from, if any.
    pub fn of_host() -> Option<Self> {
        Self::parse(&std::fs::read_to_string(OS_RELEASE).ok()?)
    }

    /// Reads the content of an os-release file.
    pub fn parse(os_release: &str) -> Option<Self> {
        let value = |prefix: &str| {
            let value = os_release.lines().find_map(|line| line.strip_prefix(prefix))?;
            Some(value.trim_matches(['"', '\'']).to_owned())
        };
        Some(Self {
            id: value(ID_PREFIX)?,
            version: value(VERSION_PREFIX)?,
        })
    }

    /// The lines for an os-release file.
    pub fn lines(&self) -> String {
        format!("{ID_PREFIX}{}\n{VERSION_PREFIX}{}\n", self.id, self.version)
    }
}

impl fmt::Display for ImageRelease {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.id, self.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_is_written_and_read_as_os_release_lines() {
        let release = ImageRelease::new("Acme+etcd", "2026-12-29T08:05:00Z");
        assert_eq!(release.to_string(), "acme-etcd 20261229-080500");
        let os_release = format!("ID=debian\n{}", release.lines());
        assert_eq!(ImageRelease::parse(&os_release), Some(release));
        assert_eq!(ImageRelease::parse("ID=debian\nVERSION_ID=\"13\"\n"), None);
    }
}
