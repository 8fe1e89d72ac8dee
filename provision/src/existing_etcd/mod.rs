//! Converts the settings of a running etcd into a provision.toml. The conversion changes nothing.
//!
//! The settings come from the process itself, so this works with any unit, manifest or environment file.

use std::path::{Component, Path, PathBuf};

use toml::Value;

use crate::client::PeerMember;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{
    self, ByteSize, CLIENT_HTTP_URLS, ClusterToken, FlagUnit, HttpUrl, LOG_OUTPUTS, MemberId, QUOTA_MIN, REQUEST_MAX,
    SERVER_FLAGS, Spec, exposure, is_unreserved_flag, log_files, setting_of_flag,
};
use crate::host::EffectiveSettings;

pub(crate) mod config_management;
pub(crate) mod defrag_timers;
mod dropped;
mod effective;
pub(crate) mod etcd;
mod inheritance;
mod network_filter;
mod next_start;
pub(crate) mod ownership;
pub(crate) mod package_dir;
pub(crate) mod purge_guard;
mod record;
mod refusal;
mod servers;
mod shared_unit;
mod stand_in;
#[cfg(test)]
mod tests;
mod tls;
mod tmpfiles;
mod unit_files;
mod values;

pub(crate) use crate::host::systemd::dependents::{Dependents, UnitGraph};
pub(crate) use config_management::{ConfigManager, detect_config_managers};
pub(crate) use dropped::START_COMMANDS;
pub(crate) use effective::{effective_settings, tool_message};
pub(crate) use etcd::{RunningEtcd, Supervisor};
pub(crate) use inheritance::Inheritance;
pub(crate) use record::{AdoptionRecord, write_private_file};
pub(crate) use servers::EtcdServer;
pub(crate) use tls::{FileToCopy, SERVER_CA};
pub(crate) use tmpfiles::tmpfiles_problem;

/// The flags with which etcd generates its own certificates. They are not carried over, because the new configuration
/// uses certificate files.
const AUTO_TLS_FLAGS: [&str; 2] = ["auto-tls", "peer-auto-tls"];
/// Prefix of settings that matter only at the first start, before the members know each other.
const DISCOVERY_PREFIX: &str = "discovery";
/// The quota in place of none: the largest supported one. The checks and alerts of a host need a quota.
const LARGEST_QUOTA: ByteSize = ByteSize::from_gib(16);

/// Whether an adoption has written this drop-in of the server's unit. The operator may edit the inherited ones.
pub(crate) fn is_own_drop_in(path: &str, text: &str) -> bool {
    let is_inherited = [inheritance::DROP_IN_FILE, network_filter::FILTER_FILE].contains(&path);
    (is_inherited && text.starts_with(stand_in::HEADER)) || ownership::is_hooks_drop_in(path, text)
}

/// The settings of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    effective: EffectiveSettings,
    dir: PathBuf,
}

/// The configuration that corresponds to the settings of an etcd.
#[derive(Debug)]
pub(crate) struct Derived {
    /// The content of provision.toml.
    pub(crate) text: String,
    pub(crate) spec: Spec,
    /// The flags that could not keep their values.
    pub(crate) changes: Vec<String>,
}

/// Whether any listener of a derived configuration needs no certificate.
#[derive(Clone, Copy, PartialEq)]
enum Listeners {
    Closed,
    Open,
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

    /// Fails if the process was started with a setting that is meant for one start.
    pub(crate) fn refuse_one_start(&self) -> Result<(), CommandError> {
        if self.is_on(next_start::ONE_START_FLAG) {
            return Err(next_start::refusal("the running etcd"));
        }
        Ok(())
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

    /// The URL for the first queries. If it stands for a wildcard address, the certificate may have only the names of the
    /// advertised URLs, which are returned too.
    ///
    /// # Errors
    /// When provision cannot use one of etcd's client URLs.
    pub(crate) fn local_client(&self) -> Result<(HttpUrl, Vec<HttpUrl>), CommandError> {
        let first = self
            .tcp_urls("listen-client-urls", "http://localhost:2379")?
            .into_iter()
            .next();
        let first = first.ok_or_else(|| CommandError::usage("its --listen-client-urls is empty"))?;
        let advertised = self.urls("advertise-client-urls", "");
        let advertised = advertised.iter().filter_map(|url| url.parse::<HttpUrl>().ok());
        Ok((
            first.for_local_connect(),
            advertised.filter(|_| first.is_wildcard()).collect(),
        ))
    }

    fn tcp_urls(&self, flag: &str, default: &str) -> Result<Vec<HttpUrl>, CommandError> {
        let parse = |url: &String| {
            if url.starts_with("unix") {
                return Err(CommandError::usage(format!(
                    "its --{flag} has the Unix socket {url}, and provision manages only TCP listeners"
                ))
                .hint(Hint::text(
                    "move the clients of that socket to an http:// or https:// URL, and remove it from the flag",
                )));
            }
            url.parse()
                .map_err(|why| CommandError::usage(format!("in its --{flag}, {why}")))
        };
        self.urls(flag, default).iter().map(parse).collect()
    }

    /// The equivalent configuration for a member of the cluster of `members`. `own` is this member's id, and `size`
    /// that of its database.
    ///
    /// # Errors
    /// When a setting has no equivalent. The error names etcd's flag.
    pub(crate) fn configuration(
        &self,
        own: MemberId,
        members: &[PeerMember],
        size: ByteSize,
    ) -> Result<Derived, CommandError> {
        let own = members
            .iter()
            .find(|member| member.id == own)
            .ok_or_else(|| CommandError::usage("it is not in its own member list"))?;
        if let Some(unstarted) = members.iter().find(|member| member.name.is_empty()) {
            return Err(
                CommandError::usage(format!("member {} was added but has never started", unstarted.id)).hint(
                    Hint::run(
                        "start it, or run",
                        shell_command!["etcdctl", "member", "remove", unstarted.id.to_string()],
                    ),
                ),
            );
        }
        let closed = self.derive(own, members, size, Listeners::Closed)?;
        if exposure::open_listener(&closed.spec).is_none() {
            return Ok(closed);
        }
        self.derive(own, members, size, Listeners::Open)
    }

    fn derive(
        &self,
        own: &PeerMember,
        members: &[PeerMember],
        size: ByteSize,
        listeners: Listeners,
    ) -> Result<Derived, CommandError> {
        let mut table = TomlBuilder::default();
        table.add_flag("name", text(&own.name));
        self.add_dirs(&mut table)?;
        self.add_token(&mut table);
        add_members(members, &mut table);
        self.add_listeners(own, &mut table)?;
        if members.len() == 1 {
            let advertised = without_wildcards(urls_as_written(&own.peer_urls.join(",")), None);
            table.add_flag(
                "initial-advertise-peer-urls",
                list(advertised.iter().map(String::as_str)),
            );
        }
        if listeners == Listeners::Open {
            table.add_comment(
                "listen",
                "As etcd did, the member accepts connections without a certificate.",
            );
            table.add("listen", "accept_unauthenticated", true);
        }
        self.add_tls(members, &mut table)?;
        self.add_limits(size, &mut table)?;
        self.add_log(&mut table);
        self.add_flags(&mut table);
        let text = format!(
            "# Created by provision adopt from the settings of the running etcd.\nschema = 1\n{}",
            table.text
        );
        Ok(Derived {
            spec: config::parse(&text, None).map_err(|issues| refusal::explain(&text, &issues))?,
            text,
            changes: table.changes,
        })
    }

    fn add_dirs(&self, table: &mut TomlBuilder) -> Result<(), CommandError> {
        let data = self.data_dir();
        table.add_flag("data-dir", path_text(&data));
        let default = data.join("member/wal");
        match self.path("wal-dir").filter(|wal| *wal != default) {
            Some(wal) if wal.starts_with(&data) || data.starts_with(&wal) => {
                return Err(
                    CommandError::usage("its --wal-dir and --data-dir contain each other").hint(Hint::text(format!(
                        "stop etcd, move the log from {} to {}, and start etcd without --wal-dir",
                        wal.display(),
                        default.display()
                    ))),
                );
            }
            Some(wal) => table.add_flag("wal-dir", path_text(&wal)),
            None => {}
        }
        Ok(())
    }

    /// The IDs that were derived from the token are in the data, so another token changes nothing for the members.
    fn add_token(&self, table: &mut TomlBuilder) {
        let written = self.get("initial-cluster-token").unwrap_or("etcd-cluster");
        let token = ClusterToken::similar_to(written);
        if token.as_str() != written {
            table.changes.push(format!(
                "--initial-cluster-token becomes {token}; the cluster and its members keep their IDs"
            ));
        }
        table.add("cluster", "token", text(token.as_str()));
    }

    fn add_log(&self, table: &mut TomlBuilder) {
        if let Some(level) = self.get("log-level") {
            let level = level.to_lowercase();
            let level = match level.as_str() {
                "debug" | "info" | "warn" => level.as_str(),
                "warning" => "warn",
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
            .map(|(name, value)| format!("{} = {}", text(name), text(&self.flag_value(name, value))))
            .collect();
        if !flags.is_empty() {
            table.add("server", "flags", format!("{{ {} }}", flags.join(", ")));
        }
    }

    /// The value for a server that has another working directory, and listens only on IP addresses.
    fn flag_value(&self, name: &str, value: &str) -> String {
        match name {
            CLIENT_HTTP_URLS => urls(value).join(","),
            _ if name.ends_with("-file") => normalize(&self.dir.join(value)).display().to_string(),
            _ => value.to_owned(),
        }
    }

    fn add_listeners(&self, own: &PeerMember, table: &mut TomlBuilder) -> Result<(), CommandError> {
        let lists = [
            ("listen-client-urls", "http://localhost:2379"),
            ("listen-peer-urls", "http://localhost:2380"),
            ("listen-metrics-urls", ""),
        ];
        for (name, default) in lists {
            let urls: Vec<String> = self.tcp_urls(name, default)?.iter().map(ToString::to_string).collect();
            table.add_flag(name, list(urls.iter().map(String::as_str)));
        }
        if let Some(written) = self.get("advertise-client-urls").map(urls_as_written) {
            let peer = own.peer_urls.first().and_then(|url| url.parse().ok());
            let advertised = without_wildcards(written.clone(), peer.as_ref());
            if advertised != written {
                table.changes.push(format!(
                    "--advertise-client-urls becomes {}, because no other host can connect to a wildcard address",
                    advertised.join(",")
                ));
            }
            table.add_flag("advertise-client-urls", list(advertised.iter().map(String::as_str)));
        }
        Ok(())
    }

    fn number(&self, name: &str) -> Result<Option<i128>, CommandError> {
        let parse =
            |value| values::integer(value).ok_or_else(|| CommandError::usage(format!("its --{name} is not a number")));
        self.get(name).map(parse).transpose()
    }

    fn add_limits(&self, size: ByteSize, table: &mut TomlBuilder) -> Result<(), CommandError> {
        if let Some(written) = self.number("quota-backend-bytes")?.filter(|quota| *quota != 0) {
            let quota = match u64::try_from(written) {
                Ok(bytes) => bytes.max(QUOTA_MIN.bytes()),
                Err(_) => size.times(2).bytes().next_power_of_two().max(LARGEST_QUOTA.bytes()),
            };
            if i128::from(quota) != written {
                table.changes.push(format!(
                    "--quota-backend-bytes={written} becomes a quota of {}; to change it later, set storage.quota",
                    ByteSize::from_bytes(quota)
                ));
            }
            table.add_flag("quota-backend-bytes", text(&ByteSize::from_bytes(quota).to_string()));
        }
        let retention = self.get("auto-compaction-retention").unwrap_or("0");
        let mode = self.get("auto-compaction-mode").unwrap_or("periodic");
        let compaction = values::compaction(mode, retention).ok_or_else(|| {
            CommandError::usage(format!("its --auto-compaction-retention is {retention}"))
                .hint(Hint::text("set it to a number, or a duration such as 30m"))
        })?;
        if mode == "revision" && retention.parse::<u64>().is_err() {
            table.changes.push(format!(
                "in the mode revision, etcd takes the retention {retention} for its nanoseconds as a number of revisions, so \
                 it never compacts; that is carried over, so correct storage.compaction afterwards"
            ));
        }
        table.add_flag("auto-compaction-mode", compaction);
        for flag in SERVER_FLAGS {
            let Some(unit) = flag.unit else { continue };
            let value = match (unit, self.number(flag.name)?) {
                (_, None) => continue,
                // Both servers take this for their default.
                (_, Some(0)) if flag.name == "snapshot-count" => continue,
                // TOML has no larger integers, and gRPC no larger messages.
                (FlagUnit::Count, Some(count)) => count.min(i64::MAX.into()).to_string(),
                (FlagUnit::Bytes, Some(bytes)) => match u64::try_from(bytes.min(REQUEST_MAX.bytes().into())) {
                    Ok(bytes) => text(&ByteSize::from_bytes(bytes).to_string()),
                    // The validation reports a negative size.
                    Err(_) => text(&format!("{bytes}B")),
                },
                (FlagUnit::Milliseconds, Some(millis)) => text(&format!("{millis}ms")),
            };
            table.add_flag(flag.name, value);
        }
        Ok(())
    }
}

/// Replaces wildcard addresses by the host of `peer`, at which the member is known to be reachable, or by loopback.
fn without_wildcards(urls: Vec<String>, peer: Option<&HttpUrl>) -> Vec<String> {
    let replace = |written: String| match written.parse::<HttpUrl>() {
        Ok(url) if url.is_wildcard() => {
            let host = peer.unwrap_or(&url).for_local_connect();
            host.with_port(url.port()).with_tls(url.is_https()).to_string()
        }
        _ => written,
    };
    urls.into_iter().map(replace).collect()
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
    /// See [`Derived::changes`].
    changes: Vec<String>,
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
        self.add_line(section, &format!("{key} = {value}"));
    }

    fn add_comment(&mut self, section: &'static str, comment: &str) {
        self.add_line(section, &format!("# {comment}"));
    }

    fn add_line(&mut self, section: &'static str, line: &str) {
        if self.section != section {
            self.section = section;
            self.text.push_str(&format!("\n[{section}]\n"));
        }
        self.text.push_str(&format!("{line}\n"));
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

/// Splits a list of URLs. A URL without a host means the wildcard address.
fn urls_as_written(list: &str) -> Vec<String> {
    let urls = list.split(',').map(str::trim).filter(|url| !url.is_empty());
    urls.map(|url| url.replace("//:", "//0.0.0.0:")).collect()
}

/// Splits a list of URLs. Listeners need IP addresses, and etcd accepts only one name there: localhost. Duplicates are
/// removed.
fn urls(list: &str) -> Vec<String> {
    let mut urls: Vec<String> = Vec::new();
    for url in urls_as_written(list) {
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
