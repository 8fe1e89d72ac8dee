//! The apt sources of a build: the image's mirror, or else the host's, or else Debian's. The base system keeps no trace
//! of them.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use provision_base::subprocess::Subprocess;

use crate::description::mirror::Mirror;
use crate::support::digest;
use crate::support::error::ImageError;

const DEBIAN_MIRROR: &str = "http://deb.debian.org/debian";
const DEBIAN_SECURITY_MIRROR: &str = "http://deb.debian.org/debian-security";
/// Debian's archive keys, from the package debian-archive-keyring.
const DEBIAN_KEYS: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
const APT_DIR: &str = "/etc/apt";
/// Timeout for the download of one index, which has about 150 kB.
const INDEX_TIMEOUT: Duration = Duration::from_secs(60);
/// These names distinguish Debian's archive from Ubuntu's, which has the same layout.
const CODENAMES: [&str; 6] = ["bullseye", "bookworm", "trixie", "forky", "duke", "sid"];
/// Many vendors use these names too.
const SUITE_ALIASES: [&str; 4] = ["oldoldstable", "oldstable", "stable", "testing"];

/// Mirrors and settings for apt.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct AptSources {
    pub(super) mirror: Mirror,
    keyrings: Vec<String>,
    /// The host's apt settings that are needed to reach its mirror.
    pub(crate) apt_options: Vec<String>,
}

impl AptSources {
    /// Reads the host's apt configuration. The mirror `of_image` takes precedence.
    pub(crate) fn new(suite: &str, of_image: Option<&Mirror>) -> Result<Self, ImageError> {
        let apt_dir = Path::new(APT_DIR);
        let dump = Subprocess::new("apt-config").arg("dump").run()?.text();
        let mut apt_options = needed_options(&dump);
        apt_options.push(format!("Dir::Etc::netrc \"{APT_DIR}/auth.conf\""));
        apt_options.push(format!("Dir::Etc::netrcparts \"{APT_DIR}/auth.conf.d\""));
        Ok(Self {
            mirror: of_image.cloned().unwrap_or_else(|| host_mirror(apt_dir, suite)),
            keyrings: keyrings(apt_dir),
            apt_options,
        })
    }

    /// Lines as in sources.list.
    pub(crate) fn lines(&self, suite: &str) -> Vec<String> {
        let Mirror { main, security } = &self.mirror;
        // Only this option takes several keyrings.
        let deb = format!("deb [signed-by={}]", self.keyrings.join(","));
        vec![
            format!("{deb} {main} {suite} main"),
            format!("{deb} {main} {suite}-updates main"),
            format!("{deb} {security} {suite}-security main"),
        ]
    }

    /// Whether apt, run by this user, gets the index of both archives.
    pub(super) fn is_reachable(&self, suite: &str) -> bool {
        let download = |url: String| {
            let dir = tempfile::tempdir().ok()?;
            let helper = Subprocess::new("/usr/lib/apt/apt-helper").args(["download-file", &url]);
            helper.arg(dir.path().join("index")).timeout(INDEX_TIMEOUT).run().ok()
        };
        let Mirror { main, security } = &self.mirror;
        let indexes = [
            format!("{main}/dists/{suite}/InRelease"),
            format!("{security}/dists/{suite}-security/InRelease"),
        ];
        // A URL with credentials needs no others, and must not appear in a command line.
        (indexes.into_iter()).all(|url| url.contains('@') || download(url).is_some())
    }

    /// Host name of the mirror, for display.
    pub(crate) fn host(&self) -> &str {
        let authority = self.mirror.main.split('/').nth(2).unwrap_or_default();
        authority.rsplit('@').next().unwrap_or_default()
    }
}

/// Identifies a mirror without revealing credentials in the host's URLs.
pub(super) fn mirror_digest(mirror: &Mirror) -> String {
    digest::of_parts(vec![mirror.main.clone(), mirror.security.clone()])
}

/// The first of apt's file `name`, its directory and its drop-ins that this user may not read.
pub(super) fn root_only_apt_file(name: &str) -> Option<PathBuf> {
    let is_denied = |path: &PathBuf| File::open(path).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    let mut paths = with_drop_ins(Path::new(APT_DIR), name);
    paths.push(Path::new(APT_DIR).join(format!("{name}.d")));
    paths.into_iter().find(is_denied)
}

/// The file `name`, and the files in `name.d`.
fn with_drop_ins(apt_dir: &Path, name: &str) -> Vec<PathBuf> {
    let listing = fs::read_dir(apt_dir.join(format!("{name}.d"))).into_iter().flatten();
    let mut files: Vec<_> = listing.flatten().map(|entry| entry.path()).collect();
    files.push(apt_dir.join(name));
    files.sort();
    files
}

/// Debian's keyring, which Ubuntu ships but does not trust, and the host's, which may hold the key of its mirror.
fn keyrings(apt_dir: &Path) -> Vec<String> {
    let mut keyrings = vec![DEBIAN_KEYS.to_owned()];
    for path in with_drop_ins(apt_dir, "trusted.gpg") {
        // apt skips an unusable file in these places, but fails if `signed-by` names it.
        let content = fs::read(&path).unwrap_or_default();
        let has_keys = match path.extension().and_then(|extension| extension.to_str()) {
            // The tags of a public-key packet (RFC 4880, section 4.2).
            Some("gpg") => matches!(content.first(), Some(0x98 | 0x99 | 0xc6)),
            Some("asc") => String::from_utf8_lossy(&content).contains("BEGIN PGP PUBLIC KEY"),
            _ => false,
        };
        let is_public = fs::metadata(&path).is_ok_and(|metadata| metadata.permissions().mode() & 0o004 != 0);
        let name = path.display().to_string();
        if has_keys && is_public && !name.contains([' ', ',', '#', '[', ']']) {
            keyrings.push(name);
        }
    }
    keyrings
}

/// The host's mirror of each archive, whatever release the host runs, or else Debian's.
fn host_mirror(apt_dir: &Path, suite: &str) -> Mirror {
    let mut entries = Vec::new();
    let mut primary = None;
    for path in with_drop_ins(apt_dir, "sources.list") {
        // Unreadable files are ignored; Debian's mirror is the fallback.
        let text = fs::read_to_string(&path).unwrap_or_default();
        let found = match path.extension().and_then(|extension| extension.to_str()) {
            Some("sources") => deb822_entries(&text),
            Some("list") => one_line_entries(&text),
            _ => continue,
        };
        let stem = path.file_stem().and_then(|stem| stem.to_str());
        if matches!(stem, Some("sources" | "debian" | "ubuntu")) {
            primary = found.first().map(|entry| entry.uri.clone()).or(primary);
        }
        entries.extend(found);
    }
    entries.retain(SourceEntry::is_usable);
    // A mirror that the host uses for the image's suite is certain to have it.
    entries.sort_by_key(|entry| !entry.suite.starts_with(suite));

    let is_codename = |name: &str| name == suite || CODENAMES.contains(&name);
    let is_release = |name: &str| is_codename(name) || SUITE_ALIASES.contains(&name);
    let with_suffix = |suffix: &str| {
        entries
            .iter()
            .find(|entry| entry.suite.strip_suffix(suffix).is_some_and(is_release))
    };
    let security = with_suffix("-security").map_or(DEBIAN_SECURITY_MIRROR, |entry| entry.uri.as_str());

    // Vendors such as HashiCorp also publish `bookworm main`. But they have no `bookworm-updates`, are not beside the
    // security archive, and are not the first entry of the distribution's own file.
    let is_main_archive = |entry: &&SourceEntry| {
        let is_beside_security = security.strip_suffix("-security") == Some(entry.uri.as_str());
        is_beside_security || (is_codename(&entry.suite) && primary.as_ref() == Some(&entry.uri))
    };
    let main = with_suffix("-updates").or_else(|| entries.iter().find(is_main_archive));
    Mirror {
        main: main.map_or(DEBIAN_MIRROR, |entry| entry.uri.as_str()).to_owned(),
        security: security.to_owned(),
    }
}

struct SourceEntry {
    uri: String,
    suite: String,
    has_main_component: bool,
}

impl SourceEntry {
    fn is_usable(&self) -> bool {
        let has_only_old_releases = self.uri.contains("//archive.debian.org/");
        self.has_main_component && self.uri.starts_with("http") && !has_only_old_releases
    }
}

fn one_line_entries(text: &str) -> Vec<SourceEntry> {
    let mut entries = Vec::new();
    for line in text.lines() {
        let Some(rest) = line
            .trim()
            .strip_prefix("deb")
            .and_then(|rest| rest.strip_prefix([' ', '\t']))
        else {
            continue;
        };
        let rest = rest.trim();
        let rest = match rest.strip_prefix('[') {
            Some(options) => options.split_once(']').map_or("", |(_, after)| after),
            None => rest,
        };
        let mut words = rest.split_whitespace();
        if let (Some(uri), Some(suite)) = (words.next(), words.next()) {
            entries.push(SourceEntry {
                uri: trimmed(uri),
                suite: suite.to_owned(),
                has_main_component: words.any(|word| word == "main"),
            });
        }
    }
    entries
}

fn deb822_entries(text: &str) -> Vec<SourceEntry> {
    let mut entries = Vec::new();
    let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
    for paragraph in lines.split(|line| line.trim().is_empty()) {
        let field = |name: &str| {
            paragraph.iter().find_map(|line| {
                let (key, value) = line.split_once(':')?;
                key.eq_ignore_ascii_case(name).then(|| value.trim().to_owned())
            })
        };
        if !field("Types").is_some_and(|types| types.split_whitespace().any(|kind| kind == "deb"))
            || field("Enabled").is_some_and(|value| value.eq_ignore_ascii_case("no"))
        {
            continue;
        }
        let (Some(uris), Some(suites)) = (field("URIs"), field("Suites")) else {
            continue;
        };
        let components = field("Components").unwrap_or_default();
        for uri in uris.split_whitespace() {
            for suite in suites.split_whitespace() {
                entries.push(SourceEntry {
                    uri: trimmed(uri),
                    suite: suite.to_owned(),
                    has_main_component: components.split_whitespace().any(|word| word == "main"),
                });
            }
        }
    }
    entries
}

fn trimmed(uri: &str) -> String {
    uri.trim_end_matches('/').to_owned()
}

/// Extracts the proxy and mirror validity settings from `apt-config dump`.
fn needed_options(dump: &str) -> Vec<String> {
    let needed = |line: &&str| {
        let Some(key) = line.split_whitespace().next() else {
            return false;
        };
        let proxy = key.starts_with("Acquire::http") && key.split("::").nth(2) == Some("Proxy");
        (proxy || key.starts_with("Acquire::Check-")) && !line.contains("\"\"")
    };
    dump.lines()
        .filter(needed)
        .map(|line| line.trim_end_matches(';').to_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apt_dir(files: &[(&str, &[u8])]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a directory can be made");
        for (name, content) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().expect("it has one")).expect("it can be made");
            fs::write(&path, content).expect("it can be written");
            fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("it has a mode");
        }
        dir
    }

    /// The host has this file, and the repositories of some vendors.
    #[track_caller]
    fn check(name: &str, text: &str, expected: [&str; 2]) {
        let vendors = "deb https://docker.example/linux/debian bookworm stable\n\
            deb https://hashicorp.example trixie main\n\
            deb https://influx.example/debian stable main\n";
        let dir = apt_dir(&[("sources.list.d/a.list", vendors.as_bytes()), (name, text.as_bytes())]);
        let mirror = host_mirror(dir.path(), "trixie");
        assert_eq!([mirror.main, mirror.security], expected, "{text}");
    }

    #[test]
    fn host_mirror_is_used_whatever_its_suite() {
        let alone = "# deb http://no/ bookworm main\ndeb-src http://no/ bookworm main\n\
            deb [arch=amd64 signed-by=/x] http://m/apt/ bookworm main\n";
        check("sources.list", alone, ["http://m/apt", DEBIAN_SECURITY_MIRROR]);
        let pair = "deb http://m/d stable main\ndeb\thttp://m/d-security stable-security main";
        check("sources.list.d/own.list", pair, ["http://m/d", "http://m/d-security"]);
        let deb822 = "Types: deb\nEnabled: no\nURIs: http://off\nSuites: trixie-updates\nComponents: main\n\n\
            Types: deb deb-src\n# a comment\nURIs: http://m\nSuites: bookworm bookworm-updates\nComponents: main\n\n\
            Types: deb\nURIs: http://s\nSuites: bookworm-security\nComponents: contrib main\n";
        check("sources.list.d/own.sources", deb822, ["http://m", "http://s"]);
        let both = "deb http://old bookworm-updates main\ndeb http://new trixie-updates main";
        check("sources.list", both, ["http://new", DEBIAN_SECURITY_MIRROR]);
    }

    #[test]
    fn repositories_of_vendors_and_ubuntu_are_no_mirrors() {
        for text in [
            "",
            "deb https://docker.example/linux/debian trixie stable",
            "deb https://chrome.example/deb stable main",
            "deb http://u noble main\ndeb http://u noble-updates main\ndeb http://u noble-security main",
        ] {
            check("sources.list", text, [DEBIAN_MIRROR, DEBIAN_SECURITY_MIRROR]);
        }
    }

    #[test]
    fn debian_keyring_is_trusted_beside_the_usable_keyrings_of_the_host() {
        let dir = apt_dir(&[
            ("trusted.gpg", b"\x99key"),
            ("trusted.gpg.d/own.asc", b"-----BEGIN PGP PUBLIC KEY BLOCK-----"),
            ("trusted.gpg.d/empty.gpg", b""),
            ("trusted.gpg.d/removed.gpg~", b"\x99key"),
        ]);
        let own = |name: &str| dir.path().join(name).display().to_string();
        let expected = [DEBIAN_KEYS.to_owned(), own("trusted.gpg"), own("trusted.gpg.d/own.asc")];
        assert_eq!(keyrings(dir.path()), expected);
    }

    #[test]
    fn only_proxy_and_validity_options_are_copied() {
        let dump = "APT::Architecture \"amd64\";\nAcquire::http::Proxy \"http://proxy:3128\";\n\
            Acquire::https::Proxy \"\";\nAcquire::Check-Valid-Until \"false\";\n";
        let expected = [
            "Acquire::http::Proxy \"http://proxy:3128\"",
            "Acquire::Check-Valid-Until \"false\"",
        ];
        assert_eq!(needed_options(dump), expected);
    }
}
