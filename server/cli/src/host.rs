//! Defaults on a host that `provision` manages: the address of its member, the client certificate, and the data
//! directory. `provision` writes them to a file that shells can source as well.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use holdfast_server::config::{DiscoveryTls, UrlTarget, environment_file};
use holdfast_server::for_tools::DialTarget;
use member::DataDirPaths;

use super::CommandError;

const FILE: &str = "/etc/holdfast-client.env";
/// The variable that names another file; with `/dev/null` there are no defaults.
const FILE_VARIABLE: &str = "HOLDFAST_CLIENT_FILE";

/// The variables of the file; none on other hosts.
#[derive(Debug, Default)]
pub(super) struct HostDefaults(HashMap<String, String>);

/// The defaults of this host. A file that cannot be used is an error, because the built-in default could reach another
/// server.
pub(super) fn defaults() -> Result<&'static HostDefaults, CommandError> {
    static DEFAULTS: LazyLock<Result<HostDefaults, String>> = LazyLock::new(|| {
        let named = std::env::var_os(FILE_VARIABLE).filter(|path| !path.is_empty());
        let path = named.as_deref().map_or(Path::new(FILE), Path::new);
        let advice = format!("run `provision apply`, or set {FILE_VARIABLE}=/dev/null to ignore it");
        match std::fs::read_to_string(path) {
            Ok(text) => HostDefaults::parse(&text)
                .map_err(|line| format!("{}:{line}: expected NAME=\"VALUE\"; {advice}", path.display())),
            Err(error) if error.kind() == ErrorKind::NotFound && named.is_none() => Ok(HostDefaults::default()),
            Err(error) => Err(format!("cannot read {}: {error}; {advice}", path.display())),
        }
    });
    DEFAULTS.as_ref().map_err(CommandError::usage)
}

/// Whether `provision` manages this data directory. Earlier releases have written the file too, so this also holds before
/// the first `provision apply` after an upgrade. If the file is unusable, the safe answer is yes.
#[must_use]
pub fn is_managed(data_dir: &Path) -> bool {
    let resolve = |dir: &Path| dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    match defaults() {
        Ok(host) => host
            .path("HOLDFAST_DATA_DIR")
            .is_some_and(|dir| resolve(&dir) == resolve(data_dir)),
        Err(_) => true,
    }
}

/// The directories that the flags name, or else those of this host's member.
pub(super) fn data_paths(data_dir: Option<&Path>, wal_dir: Option<&Path>) -> Result<DataDirPaths, CommandError> {
    if let Some(data_dir) = data_dir {
        crate::file_kind::require_data_dir(data_dir)?;
        return Ok(DataDirPaths::in_dir(data_dir, wal_dir));
    }
    let host = defaults()?;
    let data_dir = host.path("HOLDFAST_DATA_DIR").ok_or_else(|| {
        CommandError::usage("--data-dir is required; set it to the data directory of a stopped member")
    })?;
    require_access(&data_dir)?;
    let host_wal_dir = host.path("HOLDFAST_WAL_DIR");
    Ok(DataDirPaths::in_dir(&data_dir, wal_dir.or(host_wal_dir.as_deref())))
}

/// Fails if this user may not read `path`. Other errors are left to the code that reads it.
pub(super) fn require_access(path: &Path) -> Result<(), CommandError> {
    match nix::unistd::access(path, nix::unistd::AccessFlags::R_OK) {
        Err(nix::Error::EACCES) => Err(CommandError::usage(format!(
            "cannot read {}: permission denied; use sudo",
            path.display()
        ))),
        _ => Ok(()),
    }
}

impl HostDefaults {
    /// Parses lines of the form `[export ]NAME="VALUE"`. The error is the number of the first invalid line.
    fn parse(text: &str) -> Result<HostDefaults, usize> {
        environment_file::parse(text).map(HostDefaults)
    }

    /// The URL of this host's member.
    pub(super) fn endpoint(&self) -> Option<&str> {
        self.0.get("ETCDCTL_ENDPOINTS").map(String::as_str)
    }

    /// The certificates for this host's member.
    pub(super) fn tls(&self) -> DiscoveryTls {
        DiscoveryTls {
            ca_file: self.path("ETCDCTL_CACERT"),
            key_pair: self.path("ETCDCTL_CERT").zip(self.path("ETCDCTL_KEY")),
            skip_verify: false,
        }
    }

    /// Whether `endpoint` is this host's member: its port, at a name or an address of this host.
    pub(super) fn is_own(&self, endpoint: &str) -> bool {
        let target = |endpoint| Some(DialTarget::address(endpoint, false).ok()?.target().clone());
        match (self.endpoint().and_then(target), target(endpoint)) {
            (Some(UrlTarget::Port(own_host, own_port)), Some(UrlTarget::Port(host, port))) => {
                port == own_port && (host == own_host || is_this_host(&host))
            }
            _ => false,
        }
    }

    fn path(&self, name: &str) -> Option<PathBuf> {
        self.0.get(name).map(PathBuf::from)
    }
}

fn is_this_host(host: &str) -> bool {
    let Ok(ip) = host.parse::<IpAddr>() else {
        return host == "localhost" || nix::unistd::gethostname().is_ok_and(|name| name == host);
    };
    nix::ifaddrs::getifaddrs()
        .into_iter()
        .flatten()
        .filter_map(|interface| interface.address)
        .any(|address| {
            address.as_sockaddr_in().is_some_and(|v4| v4.ip() == ip)
                || address.as_sockaddr_in6().is_some_and(|v6| v6.ip() == ip)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_parsed_like_a_shell_does() {
        let host = HostDefaults::parse("# note\n\nexport A=\"/a \\$b\\\\\\\"\"\nB=\"\"\n").unwrap();
        assert_eq!(host.path("A"), Some(r#"/a $b\""#.into()));
        assert_eq!(HostDefaults::parse("A=\"1\"\nB=\"2\n").unwrap_err(), 2);
    }

    #[test]
    fn only_this_hosts_member_is_own() {
        let host = HostDefaults::parse("ETCDCTL_ENDPOINTS=\"https://n1.example:2379\"").unwrap();
        for (endpoint, is_own) in [
            ("https://n1.example:2379/", true),
            ("n1.example:2379", true),
            ("https://localhost:2379", true),
            ("https://localhost:2380", false),
            ("https://n2.example:2379", false),
            ("https://192.0.2.1:2379", false),
        ] {
            assert_eq!(host.is_own(endpoint), is_own, "{endpoint}");
        }
        assert!(!HostDefaults::default().is_own("localhost:2379"));
    }
}
