//! Converts the settings of a running etcd into a provision.toml. The conversion has no side effects.
//!
//! The settings come from the process itself, so this works with any unit, manifest or environment file.

use std::path::{Component, Path, PathBuf};

use toml::Value;

use crate::client::{PeerMember, TlsFiles};
use crate::config::{
    API_SERVER_CLIENT, FlagUnit, HttpUrl, LOG_OUTPUTS, LeafRole, SERVER_FLAGS, is_unreserved_flag, log_files,
    setting_of_flag,
};
use crate::host::EffectiveSettings;

pub(crate) mod config_management;
pub(crate) mod etcd;
#[cfg(test)]
mod tests;

pub(crate) use config_management::{ConfigManager, detect_config_managers};
pub(crate) use etcd::{RunningEtcd, Supervisor};

/// The flags with which etcd generates its own certificates. They are not carried over, because the new configuration
/// uses certificate files.
const AUTO_TLS_FLAGS: [&str; 2] = ["auto-tls", "peer-auto-tls"];
/// Prefix of settings that matter only at the first start, before the members know each other.
const DISCOVERY_PREFIX: &str = "discovery";
/// The file name of the peer CA, used if it differs from the client CA.
const PEER_CA: &str = "peer-ca.crt";

/// The settings of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    effective: EffectiveSettings,
    dir: PathBuf,
}

/// A certificate or key file, and its new name in `tls.dir`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FileToCopy {
    pub(crate) from: PathBuf,
    pub(crate) name: String,
}

impl Settings {
    /// `dir` is the working directory of the process.
    pub(crate) fn new(effective: EffectiveSettings, dir: &Path) -> Settings {
        Settings {
            effective,
            dir: dir.to_owned(),
        }
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.effective.settings.get(name).map(String::as_str)
    }

    fn is_on(&self, name: &str) -> bool {
        self.get(name) == Some("true")
    }

    fn path(&self, name: &str) -> Option<PathBuf> {
        self.get(name).map(|path| normalize(&self.dir.join(path)))
    }

    fn urls(&self, name: &str, default: &str) -> Vec<String> {
        urls(self.get(name).unwrap_or(default))
    }

    /// The data directory.
    pub(crate) fn data_dir(&self) -> PathBuf {
        let name = self.get("name").unwrap_or("default");
        let default = || self.dir.join(format!("{name}.etcd"));
        self.path("data-dir").unwrap_or_else(default)
    }

    fn client_urls(&self) -> Vec<String> {
        self.urls("listen-client-urls", "http://localhost:2379")
    }

    /// The URL for queries: the first client URL that etcd listens on. No certificate is valid for a wildcard address,
    /// so with TLS the advertised URL replaces it, as it does after the takeover.
    ///
    /// # Errors
    /// When etcd has no valid client URL.
    pub(crate) fn local_client_url(&self) -> Result<HttpUrl, String> {
        let listeners = self.client_urls();
        let first: HttpUrl = listeners.first().ok_or("it has no client URL")?.parse()?;
        let advertised = self
            .urls("advertise-client-urls", "")
            .into_iter()
            .filter_map(|url| url.parse().ok())
            .find(HttpUrl::is_https)
            .filter(|_| first.is_https() && first.is_wildcard());
        Ok(advertised.unwrap_or(first).for_local_connect())
    }

    /// The TLS files with which a client can connect to this etcd's members; `None` without TLS.
    ///
    /// # Errors
    /// When other programs cannot use this etcd's certificates.
    pub(crate) fn tls(&self) -> Result<Option<TlsFiles>, String> {
        let uses_auto_tls = |prefix: &str| self.is_on(&format!("{prefix}auto-tls")) && self.pair(prefix).is_none();
        if uses_auto_tls("") || uses_auto_tls("peer-") {
            return Err("it generates its own certificates (auto-tls), which no other program can use; configure certificate files first".to_owned());
        }
        let Some(first) = self.pair("").or_else(|| self.pair("peer-")) else {
            return Ok(None);
        };
        let ca_file = self
            .ca_file()
            .ok_or("it has certificates but no trusted-ca-file, so clients cannot verify it")?;
        // kubeadm creates a client certificate for health checks, so use that certificate if it exists.
        let dir = first.0.parent().unwrap_or(Path::new("/"));
        let health_check_cert = dir.join("healthcheck-client.crt");
        let pair = match health_check_cert.exists() {
            true => (health_check_cert, dir.join("healthcheck-client.key")),
            // A peer certificate also works as a client certificate, unless peers use a separate CA.
            false if self.peer_ca_file().is_none() => self.pair("peer-").unwrap_or(first),
            false => first,
        };
        Ok(Some(TlsFiles {
            ca_file,
            pair: Some(pair),
        }))
    }

    fn pair(&self, prefix: &str) -> Option<(PathBuf, PathBuf)> {
        let certificate = self.path(&format!("{prefix}cert-file"))?;
        Some((certificate, self.path(&format!("{prefix}key-file"))?))
    }

    fn ca_file(&self) -> Option<PathBuf> {
        let peer = || self.path("peer-trusted-ca-file");
        self.path("trusted-ca-file").or_else(peer)
    }

    /// The peer CA file, if it differs from the client CA file.
    fn peer_ca_file(&self) -> Option<PathBuf> {
        let peer = self.path("peer-trusted-ca-file");
        peer.filter(|path| Some(path) != self.ca_file().as_ref())
    }

    /// kubeadm's certificate directory, if this is the etcd of a control plane host and uses the files there.
    fn kubeadm_dir(&self) -> Option<PathBuf> {
        let dir = self.ca_file()?.parent()?.parent()?.to_owned();
        let file = |name: &str| dir.join("etcd").join(name);
        let pair = |name: &str| Some((file(&format!("{name}.crt")), file(&format!("{name}.key"))));
        let is_kubeadms = self.ca_file()? == file("ca.crt")
            && self.peer_ca_file().is_none()
            && self.pair("") == pair("server")
            && self.pair("peer-") == pair("peer")
            && file("healthcheck-client.crt").exists()
            && dir.join(format!("{API_SERVER_CLIENT}.crt")).exists();
        is_kubeadms.then_some(dir)
    }

    /// Certificates and keys to copy, so that the service can read them.
    ///
    /// # Errors
    /// As [`Settings::tls`].
    pub(crate) fn files_to_copy(&self) -> Result<Vec<FileToCopy>, String> {
        let Some(TlsFiles { ca_file, pair }) = self.tls()? else {
            return Ok(Vec::new());
        };
        let copy = |from: PathBuf, name: String| FileToCopy { from, name };
        let mut copied = vec![copy(ca_file, "ca.crt".to_owned())];
        let peer_ca = self.peer_ca_file();
        copied.extend(peer_ca.map(|from| copy(from, PEER_CA.to_owned())));
        let (server, peer) = (self.pair(""), self.pair("peer-"));
        let pairs = [
            (LeafRole::Server, server.clone().or_else(|| peer.clone())),
            (LeafRole::Peer, peer.or(server)),
            (LeafRole::Client, pair),
        ];
        for (role, pair) in pairs {
            let (certificate, key) = pair.ok_or("a certificate has no key file")?;
            copied.push(copy(certificate, format!("{role}.crt")));
            copied.push(copy(key, format!("{role}.key")));
        }
        Ok(copied)
    }

    /// The equivalent provision.toml for a member of the cluster of `members`; `own` is this member's id.
    ///
    /// # Errors
    /// When a setting has no equivalent.
    pub(crate) fn configuration(&self, own: u64, members: &[PeerMember]) -> Result<String, String> {
        let own = members
            .iter()
            .find(|member| member.id == own)
            .ok_or("it is not in its own member list")?;
        let mut table = TomlBuilder::default();
        table.add_flag("name", text(&own.name));
        table.add_flag("data-dir", path_text(&self.data_dir()));
        if let Some(wal) = self.path("wal-dir") {
            table.add_flag("wal-dir", path_text(&wal));
        }
        let token = self.get("initial-cluster-token").unwrap_or("etcd-cluster");
        table.add("cluster", "token", text(token));
        add_members(members, &mut table);
        self.add_listeners(&mut table);
        if members.len() == 1 {
            let advertised = own.peer_urls.iter().map(String::as_str);
            table.add_flag("initial-advertise-peer-urls", list(advertised));
        }
        self.add_tls(members, &mut table)?;
        self.add_limits(&mut table)?;
        self.add_log(&mut table);
        self.add_flags(&mut table);
        let mut config = "# Created by provision adopt from the settings of the running etcd.\n".to_owned();
        config.push_str("schema = 1\n");
        config.push_str(&table.text);
        Ok(config)
    }

    /// Adds the TLS settings, with the same certificate requirements that etcd had.
    fn add_tls(&self, members: &[PeerMember], table: &mut TomlBuilder) -> Result<(), String> {
        let mut client_urls = self.client_urls();
        client_urls.extend(self.urls("advertise-client-urls", ""));
        let mut peer_urls = self.urls("listen-peer-urls", "http://localhost:2380");
        peer_urls.extend(members.iter().flat_map(|member| member.peer_urls.clone()));
        let is_secure = |url: &String| url.starts_with("https://");
        let all = client_urls.iter().chain(&peer_urls);
        if !all.clone().any(is_secure) {
            return Ok(());
        }
        if self.tls()?.is_none() {
            return Err("it has https:// URLs but no certificate files".to_owned());
        }
        table.add("tls", "mode", text("files"));
        // Follow etcd's rules: if a trusted CA is set, every client must present a certificate, but the certificate's
        // common name is used as a user name only with client-cert-auth.
        let cn_is_user = self.is_on("client-cert-auth");
        let requires_cert = cn_is_user || self.get("trusted-ca-file").is_some();
        table.add("tls", "client_auth", requires_cert);
        if requires_cert && !cn_is_user {
            table.add("tls", "names_users", false);
        }
        let plain: Vec<&str> = [("client", &client_urls), ("peer", &peer_urls)]
            .iter()
            .filter(|(_, urls)| !urls.iter().all(is_secure))
            .map(|(kind, _)| *kind)
            .collect();
        if !plain.is_empty() {
            table.add("tls", "plain", list(plain.into_iter()));
        }
        if self.peer_ca_file().is_some() {
            table.add("tls", "peer_ca", text(PEER_CA));
        }
        if let Some(dir) = self.kubeadm_dir() {
            table.add("tls", "kubeadm_dir", path_text(&dir));
            // Use the same validity as kubeadm, whose upgrades renew the certificates again after `adopt --back`.
            table.add("tls", "validity", text("365d"));
        }
        Ok(())
    }

    fn add_log(&self, table: &mut TomlBuilder) {
        if let Some(level) = self.get("log-level") {
            let level = level.to_lowercase();
            let level = match level.as_str() {
                "debug" | "info" | "warn" => level.as_str(),
                _ => "error",
            };
            table.add_flag("log-level", text(level));
        }
        if let Some(format) = self.get("log-format") {
            let format = if format == "json" { "json" } else { "text" };
            table.add_flag("log-format", text(format));
        }
    }

    /// The files that etcd logs to. The server's unit cannot write them, so the setting is not carried over.
    pub(crate) fn log_files(&self) -> Vec<String> {
        let outputs = self.get(LOG_OUTPUTS).unwrap_or_default();
        log_files(outputs).map(str::to_owned).collect()
    }

    /// Passes settings that have no key in provision.toml to the server unchanged.
    fn add_flags(&self, table: &mut TomlBuilder) {
        let flags: Vec<String> = self
            .effective
            .settings
            .iter()
            .filter(|(name, _)| is_unreserved_flag(name) && !AUTO_TLS_FLAGS.contains(&name.as_str()))
            .filter(|(name, _)| !name.starts_with(DISCOVERY_PREFIX))
            .filter(|(name, _)| *name != LOG_OUTPUTS || self.log_files().is_empty())
            .map(|(name, value)| format!("{} = {}", text(name), text(value)))
            .collect();
        if !flags.is_empty() {
            table.add("server", "flags", format!("{{ {} }}", flags.join(", ")));
        }
    }

    fn add_listeners(&self, table: &mut TomlBuilder) {
        let lists = [
            ("listen-client-urls", "http://localhost:2379"),
            ("listen-peer-urls", "http://localhost:2380"),
            ("listen-metrics-urls", ""),
        ];
        for (name, default) in lists {
            let urls = self.urls(name, default);
            table.add_flag(name, list(urls.iter().map(String::as_str)));
        }
        if let Some(advertised) = self.get("advertise-client-urls") {
            table.add_flag("advertise-client-urls", list(advertised.split(',')));
        }
    }

    fn add_limits(&self, table: &mut TomlBuilder) -> Result<(), String> {
        let number = |name: &str| {
            let value = self.get(name).map(str::parse::<u64>).transpose();
            value.map_err(|_| format!("its {name} is not a number"))
        };
        if let Some(quota) = number("quota-backend-bytes")?.filter(|quota| *quota > 0) {
            table.add_flag("quota-backend-bytes", text(&format!("{quota}B")));
        }
        let retention = self.get("auto-compaction-retention").unwrap_or("0");
        let mode = self.get("auto-compaction-mode").unwrap_or("periodic");
        // A bare number means hours.
        let compaction = match (mode, retention.parse::<u64>()) {
            (_, Ok(0)) => "{ mode = \"off\" }".to_owned(),
            ("revision", _) => format!("{{ mode = \"revision\", revisions = {retention} }}"),
            (_, Ok(hours)) => format!("{{ mode = \"periodic\", retention = \"{hours}h\" }}"),
            (_, Err(_)) => {
                format!("{{ mode = \"periodic\", retention = {} }}", text(retention))
            }
        };
        table.add_flag("auto-compaction-mode", compaction);
        for flag in SERVER_FLAGS {
            if let Some(unit) = flag.unit
                && let Some(number) = number(flag.name)?
            {
                let value = match unit {
                    FlagUnit::Count => number.to_string(),
                    FlagUnit::Bytes => text(&format!("{number}B")),
                    FlagUnit::Milliseconds => text(&format!("{number}ms")),
                };
                table.add_flag(flag.name, value);
            }
        }
        Ok(())
    }
}

fn add_members(members: &[PeerMember], table: &mut TomlBuilder) {
    if members.len() == 1 {
        table.add("cluster", "mode", text("single"));
        return;
    }
    table.add("cluster", "mode", text("static"));
    let lines: String = members
        .iter()
        .map(|member| {
            let peer = member.peer_urls.first().map_or("", String::as_str);
            format!("    {{ name = {}, peer = {} }},\n", text(&member.name), text(peer))
        })
        .collect();
    table.add("cluster", "members", format!("[\n{lines}]"));
}

/// Builds a configuration section by section.
#[derive(Default)]
struct TomlBuilder {
    text: String,
    section: &'static str,
}

impl TomlBuilder {
    /// Adds the setting that sets `flag`.
    fn add_flag(&mut self, flag: &str, value: impl std::fmt::Display) {
        let (section, key) = setting_of_flag(flag)
            .and_then(|setting| setting.split_once('.'))
            .expect("the flag has a key of its own");
        self.add(section, key, value);
    }

    fn add(&mut self, section: &'static str, key: &str, value: impl std::fmt::Display) {
        if self.section != section {
            self.section = section;
            self.text.push_str(&format!("\n[{section}]\n"));
        }
        self.text.push_str(&format!("{key} = {value}\n"));
    }
}

fn list<'a>(values: impl Iterator<Item = &'a str>) -> String {
    let values: Vec<String> = values.map(text).collect();
    format!("[{}]", values.join(", "))
}

fn text(value: &str) -> String {
    Value::String(value.to_owned()).to_string()
}

fn path_text(path: &Path) -> String {
    text(&path.display().to_string())
}

/// Splits a list of URLs. Listeners need IP addresses, and etcd accepts only one name there: localhost. Duplicates are
/// removed.
fn urls(list: &str) -> Vec<String> {
    let mut urls: Vec<String> = Vec::new();
    for url in list.split(',').map(str::trim).filter(|url| !url.is_empty()) {
        let url = url.replace("//localhost:", "//127.0.0.1:");
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    urls
}

/// Normalises a path: removes a trailing slash, `.` and `x/..`.
fn normalize(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => {
                normalized.pop();
            }
            part => normalized.push(part),
        }
    }
    normalized
}
