//! Validates the keys `mirror` and `security_mirror` of an `image.toml`.

use std::net::Ipv6Addr;
use std::num::NonZeroU16;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The URLs of Debian's two archives, without trailing slashes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Mirror {
    pub(crate) main: String,
    pub(crate) security: String,
}

/// The messages do not repeat the URL, because it may contain a password.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MirrorError {
    #[error("{0} must be a URL such as https://mirror.example.org/debian")]
    NotUrl(&'static str),
    #[error(
        "{0} must not contain credentials, because every user of the image could read them; put them in /etc/apt/auth.conf.d"
    )]
    Credentials(&'static str),
    #[error("mirror does not end with /debian, so security_mirror must name the mirror of the security archive")]
    NoSecurityMirror,
    #[error("security_mirror needs the key mirror in the same file")]
    NoMainMirror,
}

impl Mirror {
    pub(crate) fn from_raw(main: Option<&str>, security: Option<&str>) -> Result<Option<Self>, MirrorError> {
        let main = match (main, security) {
            (None, None) => return Ok(None),
            (None, Some(_)) => return Err(MirrorError::NoMainMirror),
            (Some(main), _) => parse_url("mirror", main)?,
        };

        // Debian's public server is no default: hosts that cannot reach it would get no security updates.
        let has_usual_layout = main.ends_with("/debian") && !main.ends_with("://debian");
        let security = match security {
            Some(security) => parse_url("security_mirror", security)?,
            None if has_usual_layout => format!("{main}-security"),
            None => return Err(MirrorError::NoSecurityMirror),
        };
        Ok(Some(Self { main, security }))
    }

    /// A shell script that makes a guest use this mirror.
    pub(crate) fn script(&self) -> String {
        include_str!("mirror.sh")
            .replace("@MAIN@", &self.main)
            .replace("@SECURITY@", &self.security)
    }
}

/// Allows only characters that need no escaping in apt's sources or in a here-document.
fn parse_url(key: &'static str, text: &str) -> Result<String, MirrorError> {
    if text.contains('@') {
        return Err(MirrorError::Credentials(key));
    }
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-._~:/%+[]".contains(letter);
    match text.split_once("://") {
        Some(("http" | "https", rest)) if starts_with_server(rest) && rest.chars().all(is_allowed) => {
            Ok(text.trim_end_matches('/').to_owned())
        }
        _ => Err(MirrorError::NotUrl(key)),
    }
}

/// Whether the text begins with `HOST` or `HOST:PORT`, followed by a path or by nothing.
fn starts_with_server(text: &str) -> bool {
    let server = text.split('/').next().unwrap_or_default();
    let host = match server.rsplit_once(':') {
        Some((host, port)) if port.parse::<NonZeroU16>().is_ok() => host,
        _ => server,
    };
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => host.starts_with(char::is_alphanumeric) && !host.contains([':', '[', ']']),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use provision_base::subprocess::Subprocess;

    use super::*;
    use crate::description::ImageDescription;
    use crate::support::error::ImageError;

    /// Reads an image with these keys, whose parent has a mirror.
    fn read(keys: &str) -> Result<Mirror, ImageError> {
        let dir = tempfile::tempdir().expect("a directory can be made");
        fs::create_dir(dir.path().join("parent")).expect("it can be made");
        let parent = "name = 'a'\nlike = 'single'\nmirror = 'http://a/main'\nsecurity_mirror = 'http://a/fixes'";
        fs::write(dir.path().join("parent/image.toml"), parent).expect("it can be written");
        let own = format!("name = 'b'\nlike = 'parent'\n{keys}");
        fs::write(dir.path().join("image.toml"), own).expect("it can be written");
        let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images");
        let image = ImageDescription::read(dir.path(), &images)?;
        assert!(image.budget.file_bytes.is_some(), "a mirror keeps the size limit");
        assert_eq!(image.system.mirror, image.customization.mirror);
        Ok(image.customization.mirror.expect("it has one"))
    }

    #[test]
    fn child_inherits_or_replaces_both_archives() {
        for (keys, expected) in [
            ("system = 'debian-12'", ["http://a/main", "http://a/fixes"]),
            (
                "mirror = 'http://[::1]:3142/debian'",
                ["http://[::1]:3142/debian", "http://[::1]:3142/debian-security"],
            ),
            (
                "mirror = 'https://b/debian/'",
                ["https://b/debian", "https://b/debian-security"],
            ),
        ] {
            let mirror = read(keys).expect(keys);
            assert_eq!([mirror.main, mirror.security], expected);
        }
    }

    #[test]
    fn invalid_mirrors_are_rejected() {
        for (keys, expected) in [
            ("mirror = 'b/debian'", "must be a URL"),
            ("mirror = 'http://b:80800/debian'", "must be a URL"),
            ("mirror = 'http://http://b/debian'", "must be a URL"),
            ("mirror = 'http://[::1/debian'", "must be a URL"),
            ("mirror = 'http:///debian'", "must be a URL"),
            ("mirror = 'http://$HOST/debian'", "must be a URL"),
            ("mirror = 'http://b/debian trixie main'", "must be a URL"),
            ("mirror = 'http://me:secret@b/debian'", "must not contain credentials"),
            ("mirror = 'http://b/apt'", "security_mirror must name"),
            ("security_mirror = 'http://b/fixes'", "needs the key mirror"),
        ] {
            let error = read(keys).expect_err(keys).to_string();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn script_writes_the_sources_of_the_base_system_with_other_urls() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        fs::write(dir.path().join("os-release"), "VERSION_CODENAME=trixie").expect("it can be written");
        let script = read("mirror = 'http://b/debian'").expect("it is right").script();
        let shell = Subprocess::new("sh").arg("-c").arg(script.replace("/etc/", "./"));
        shell.dir(dir.path()).run().expect("it succeeds");

        let of_base = include_str!("../../../../../images/debian-13/files/etc/apt/sources.list.d/debian.sources");
        let written = fs::read_to_string(dir.path().join("apt/sources.list.d/debian.sources"));
        assert_eq!(written.expect("it exists"), of_base.replace("deb.debian.org", "b"));
    }
}
