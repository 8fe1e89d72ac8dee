//! The cluster's file: the keys of `provision.toml`, shared by all hosts, plus `[deploy]`, `[seed]`, `[[hosts]]` and
//! `[[clients]]`. It may inherit from other files ([`parents`]). The hosts record which versions of it were deployed
//! ([`history`]).

pub(crate) mod checkout;
pub(crate) mod history;
pub(crate) mod listeners;
pub(crate) mod origins;
mod parents;
#[cfg(test)]
mod parents_tests;
pub(crate) mod seed;
pub(crate) mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::Deserialize;
use toml::de::{DeTable, DeValue, Deserializer};
use toml::{Table, Value};

use self::origins::Origins;
use self::parents::{LIKE, Merged};
use self::settings::{Key, Settings};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::clients::{self, ClientEntry};
use crate::config::spanned::Spanned;
use crate::config::{
    self, AdvertisedUrl, ClusterToken, ConfigError, ConfigIssue, ConfigSource, Host, HttpUrl, KeySource, MemberName,
    RawSpec, SecretSource, Spec, Tls,
};
use crate::exit_code::Exit;
use crate::host::records::state::Sha256Hex;

/// The keys that are derived from `[[hosts]]`.
pub(crate) const DERIVED_KEYS: [&str; 6] = [
    "node.name",
    "cluster.mode",
    "cluster.members",
    "cluster.size",
    "cluster.expect",
    "cluster.srv_domain",
];
/// The keys of the file, and of one host, that are not part of `provision.toml`.
const FILE_KEYS: [&str; 5] = [LIKE, "deploy", "seed", "hosts", "clients"];
const HOST_KEYS: [&str; 4] = ["name", "address", "ssh", "seed"];
/// Stands for the bucket of a host's image, while the keys that a file overrides in it are validated.
const UNKNOWN_BUCKET: &str = "backup.remote = { kind = 's3', endpoint = 'https://unknown.invalid', bucket = 'unknown', \
                              credentials = 'instance', encrypt_to = [] }";

/// A validated cluster file.
#[derive(Clone, Debug)]
pub(crate) struct ClusterFile {
    pub(crate) path: PathBuf,
    /// All files that were read: `path`, and then its parents, the most distant last.
    pub(crate) sources: Vec<PathBuf>,
    pub(crate) origins: Origins,
    /// `cluster.token`, which all hosts share.
    pub(crate) name: ClusterToken,
    /// The settings for the certificates of clients. They are those of the first host; all hosts have the same mode.
    pub(crate) tls: Tls,
    /// The Debian packages and tarballs for the hosts. Without any, hosts keep their version.
    pub(crate) packages: Vec<PathBuf>,
    pub(crate) ssh_config: Option<PathBuf>,
    /// Whether the operator's machine keeps a copy of the CA's key.
    pub(crate) keep_ca_copy: bool,
    /// Never empty.
    pub(crate) hosts: Vec<HostEntry>,
    pub(crate) clients: Vec<ClientEntry>,
    /// Every key of the merged files with its value, without secrets. Those of a table are named like
    /// `hosts.db-1.address`. Relative paths start at the directory of `path`.
    pub(crate) entries: BTreeMap<String, String>,
    /// Of the merged keys and values.
    pub(crate) sha256: Sha256Hex,
}

/// One host, with its complete configuration.
#[derive(Clone, Debug)]
pub(crate) struct HostEntry {
    pub(crate) name: MemberName,
    /// Where members and clients reach the host.
    pub(crate) address: Host,
    /// The destination for `ssh`.
    pub(crate) ssh: String,
    /// `[seed]`, with this host's overrides; not validated.
    pub(crate) seed: Table,
    /// Where the keys of `seed` and `settings` are set.
    pub(crate) origins: Origins,
    /// Once the run has logged in, these two include the defaults of the host's image.
    pub(crate) settings: Settings,
    pub(crate) spec: Spec,
    /// The keys whose values are those of the image.
    pub(crate) from_image: BTreeSet<Key>,
    /// Why the image's defaults are not included.
    pub(crate) image_error: Option<CommandError>,
    pub(crate) secret_files: Vec<SecretFile>,
    /// Whether the settings are those that the host has applied, which the run must not change.
    pub(crate) keeps_settings: bool,
    /// Whether the file has listeners on loopback, which have moved to all addresses because it has several hosts.
    pub(crate) has_moved_listeners: bool,
    /// Whether the file chooses the TLS mode, directly or with `tls.plain`. `settings` always have one.
    pub(crate) sets_tls_mode: bool,
    /// The file's settings, if a recovery has replaced `spec` with those that the members have.
    pub(crate) replaced_spec: Option<Spec>,
}

/// A file of the operator's machine that a host needs for its bucket.
#[derive(Clone, Debug)]
pub(crate) struct SecretFile {
    pub(crate) from: PathBuf,
    pub(crate) to: SecretSource,
}

#[derive(Deserialize, JsonSchema)]
struct RawFile {
    /// A parent file, relative to this file. Its keys apply unless this file sets them.
    #[serde(rename = "like")]
    _like: Option<PathBuf>,
    /// What provision deploy needs on the operator's machine.
    #[serde(default)]
    deploy: RawDeploy,
    #[serde(default)]
    #[schemars(skip)]
    seed: Table,
    /// The hosts. A key of provision.toml in such a table applies only to that host.
    #[serde(default)]
    hosts: Vec<RawHost>,
    /// The applications. Each gets a user and a certificate.
    #[serde(default)]
    clients: Vec<Spanned<ClientEntry>>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawDeploy {
    /// The Debian packages and tarballs for the hosts, relative to this file. Without any, hosts keep their version.
    #[serde(default)]
    packages: Vec<PathBuf>,
    /// A file for ssh -F.
    ssh_config: Option<PathBuf>,
    /// Whether the operator's machine keeps a copy of the CA's key. By default it does.
    keep_ca_copy: Option<bool>,
    /// Has no effect. The import of release 0.5.0 wrote it.
    #[serde(default, rename = "open_when_grown")]
    _open_when_grown: bool,
    /// A file with the bucket's credentials, which is copied to each host.
    backup_credentials: Option<PathBuf>,
    /// A file with the key that decrypts backups, which is copied to each host.
    backup_identity: Option<PathBuf>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(expecting = "a table such as { name = \"db-1\", address = \"10.0.0.1\" }")]
struct RawHost {
    /// The member's name.
    name: MemberName,
    /// The IP address or name at which members and clients reach the host.
    address: Address,
    /// HOST, USER@HOST, ssh://USER@HOST:PORT, or an alias of the ssh configuration. By default the address.
    ssh: Option<Destination>,
    #[serde(default)]
    #[schemars(skip)]
    seed: Table,
}

#[derive(Deserialize, JsonSchema)]
#[serde(try_from = "String")]
struct Address(#[schemars(with = "String")] Host);

#[derive(Deserialize, JsonSchema)]
#[serde(try_from = "String")]
pub(crate) struct Destination(pub(super) String);

/// The file's schema, from those of `provision.toml` and of the table `seed`.
#[cfg(test)]
pub(crate) fn schema(settings: &serde_json::Value, seed: &serde_json::Value) -> serde_json::Value {
    let mut settings = settings["properties"].as_object().expect("keys").clone();
    settings.remove("clients");
    settings.insert("seed".to_owned(), seed.clone());
    for (section, key) in DERIVED_KEYS.iter().filter_map(|key| key.split_once('.')) {
        settings[section]["properties"]
            .as_object_mut()
            .expect("keys")
            .remove(key);
    }

    let mut file = provision_base::schema::of_toml::<RawFile>("The file of a Holdfast cluster");
    for table in ["", "/properties/hosts/items"] {
        let table = file.pointer_mut(table).expect("a table");
        table["properties"]
            .as_object_mut()
            .expect("keys")
            .extend(settings.clone());
        table["additionalProperties"] = false.into();
    }
    file
}

impl TryFrom<String> for Address {
    type Error = String;

    fn try_from(text: String) -> Result<Address, String> {
        text.to_ascii_lowercase().parse().map(Address)
    }
}

impl TryFrom<String> for Destination {
    type Error = String;

    /// `ssh` may pass the destination to a shell, in a `ProxyCommand`.
    fn try_from(text: String) -> Result<Destination, String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "@.:/_-+[]".contains(c);
        let is_option = text.split(['@', '/']).any(|part| part.starts_with('-'));
        if text.is_empty() || is_option || !text.chars().all(is_allowed) {
            return Err(format!(
                "{text:?} is not a destination for ssh; write HOST, USER@HOST or ssh://USER@HOST:PORT, and put options into ~/.ssh/config"
            ));
        }
        Ok(Destination(text))
    }
}

impl HostEntry {
    /// The host's `provision.toml`.
    pub(crate) fn config_text(&self) -> String {
        self.settings.to_config()
    }

    /// The same host with other `settings`, before the defaults of its image are known.
    pub(crate) fn with_settings(&self, settings: Settings) -> Result<HostEntry, ConfigError> {
        let spec = spec_without_image(&settings).map_err(|(_, issues)| ConfigError {
            source_name: self.name.to_string(),
            issues,
        })?;
        Ok(HostEntry {
            settings,
            spec,
            ..self.clone()
        })
    }

    /// The URL at which clients on other hosts reach the member.
    pub(crate) fn client_url(&self) -> HttpUrl {
        first_url(&self.spec.listen.advertise_client).unwrap_or_else(|| self.spec.local_client())
    }

    pub(crate) fn peer_url(&self) -> Option<String> {
        first_url(&self.spec.listen.advertise_peer).map(|url| url.to_string())
    }

    /// Whether one of the `listed` URLs has the host's peer address. The scheme changes while a cluster is being secured.
    pub(crate) fn has_peer_address(&self, listed: &[String]) -> bool {
        let own = first_url(&self.spec.listen.advertise_peer).map(|url| url.authority());
        let mut urls = listed.iter().flat_map(|url| url.parse::<HttpUrl>());
        urls.any(|url| Some(url.authority()) == own)
    }
}

fn first_url(urls: &[AdvertisedUrl]) -> Option<HttpUrl> {
    urls.iter()
        .filter_map(AdvertisedUrl::fixed)
        .min_by_key(|url| url.is_loopback())
        .cloned()
}

impl SecretFile {
    pub(crate) fn destination(&self) -> String {
        self.to.stored_path()
    }

    pub(crate) fn hash(&self) -> Result<Sha256Hex, CommandError> {
        let content = std::fs::read(&self.from).map_err(|error| {
            CommandError::of_hosts(
                Exit::BadConfiguration,
                format!("cannot read {}: {error}", self.from.display()),
            )
        })?;
        Ok(Sha256Hex::of(&content))
    }
}

impl RawHost {
    fn destination(&self) -> String {
        self.ssh
            .as_ref()
            .map(|ssh| ssh.0.clone())
            .unwrap_or_else(|| self.address.0.bare())
    }
}

impl ClusterFile {
    /// The client URLs of all hosts.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        let mut endpoints = Vec::from_iter(self.hosts.iter().map(|it| it.client_url().to_string()));
        // All hosts may advertise one balancer.
        endpoints.dedup();
        endpoints
    }

    /// The file in which an operator changes `key`: the one that sets it, or else the cluster's own.
    pub(crate) fn source_of(&self, key: &str) -> &Path {
        // All tables of a list come from one file.
        let list = ["hosts", "clients"]
            .into_iter()
            .find(|list| key.split('.').next() == Some(*list));
        let key = list.unwrap_or(key);
        self.origins.get(key).map_or(&self.path, |location| &location.file)
    }

    /// Reads and validates the file.
    pub(crate) fn read(path: &Path) -> Result<ClusterFile, CommandError> {
        let source_name = path.display().to_string();
        let bytes = provision_base::config_file::read(path).map_err(|error| {
            let unreadable = ConfigError {
                source_name: source_name.clone(),
                issues: vec![issue(error.to_string())],
            };
            CommandError::from(unreadable).hint(Hint::run(
                "to write such a file",
                shell_command!["provision", "init-config", "--hosts", "HOST..."],
            ))
        })?;
        let text = config::text(&ConfigSource::File(source_name), &bytes)?;
        Ok(ClusterFile::parse(path, text)?)
    }

    /// Reads the parents of `text`, and validates the result. Relative paths in `text` start at the directory of `path`.
    pub(crate) fn parse(path: &Path, text: &str) -> Result<ClusterFile, ConfigError> {
        parse(path, text).map_err(|issues| ConfigError {
            source_name: path.display().to_string(),
            issues,
        })
    }
}

fn parse(path: &Path, text: &str) -> Result<ClusterFile, Vec<ConfigIssue>> {
    let Merged {
        table,
        mut origins,
        paths: sources,
    } = parents::merge(path, text, &provision_base::config_file::read).map_err(|issue| vec![issue])?;
    let raw: RawFile = toml::from_str(&table.to_string()).map_err(|error| vec![issue(error.message().to_owned())])?;
    let mut shared = without(&table, &FILE_KEYS);
    let own: Vec<Settings> = table
        .get("hosts")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(Value::as_table)
        .map(|host| without(host, &HOST_KEYS))
        .collect();

    let mut issues = duplicates(&origins, &raw.hosts);
    issues.extend(add_clients(&mut origins, &raw.clients, &mut shared));
    if raw.hosts.is_empty() || own.len() != raw.hosts.len() {
        let message = "no host is listed; add for each one a table [[hosts]] with name and address";
        issues.push(issue(message.to_owned()));
    }
    let tables = (0..own.len()).map(|position| format!("hosts.{position}."));
    for table in tables.chain([String::new()]) {
        for key in DERIVED_KEYS {
            let whole_key = format!("{table}{key}");
            if origins.get(&whole_key).is_some() {
                issues.push(origins.issue(&whole_key, format!("{key} follows from [[hosts]]; remove it")));
            }
        }
    }
    if !issues.is_empty() {
        return Err(issues);
    }

    let complete = |(host, own): (&RawHost, &Settings)| {
        let address = &host.address.0;
        let mut settings = listeners::with_defaults(address, &shared.clone().merged(own), !raw.clients.is_empty());
        let flag_key = |name: &str| format!("server.flags.{name}");
        if let Some((name, value)) = clients::implied_flag(&raw.clients, |name| settings.get(&flag_key(name)).is_some())
        {
            settings.set(&flag_key(name), value);
        }
        if raw.hosts.len() == 1 {
            listeners::keep_local_peer(address, &mut settings);
        }
        let has_moved_listeners = raw.hosts.len() > 1 && listeners::move_to_network(address, &mut settings);
        (settings, has_moved_listeners)
    };
    let all: Vec<(Settings, bool)> = raw.hosts.iter().zip(&own).map(complete).collect();
    let members: Vec<Value> = raw
        .hosts
        .iter()
        .zip(&all)
        .map(|(host, (settings, _))| member(host, settings))
        .collect();
    let mut hosts = Vec::new();
    for ((host, own), (mut settings, has_moved_listeners)) in raw.hosts.iter().zip(&own).zip(all) {
        let name = host.name.clone();
        settings.set("node.name", name.as_str());
        settings.set("cluster.mode", "static");
        settings.set("cluster.members", members.clone());
        let mut origins = origins.of_host(hosts.len());
        for source in ["listen.advertise_peer", "hosts"] {
            origins.derive("cluster.members".to_owned(), source);
        }
        let spec = spec_without_image(&settings).map_err(|(validated, issues)| {
            let for_host = |found: ConfigIssue| {
                let located = origins.relocate(&validated, &found);
                ConfigIssue {
                    message: format!("{name}: {}", located.message),
                    ..located
                }
            };
            issues.into_iter().map(for_host).collect::<Vec<_>>()
        })?;
        let mut seed = raw.seed.clone();
        seed.extend(host.seed.clone());
        hosts.push(HostEntry {
            name,
            address: host.address.0.clone(),
            secret_files: Vec::new(),
            keeps_settings: false,
            has_moved_listeners,
            sets_tls_mode: ["tls.mode", "tls.plain"]
                .iter()
                .any(|key| own.get(key).or(shared.get(key)).is_some()),
            replaced_spec: None,
            from_image: BTreeSet::new(),
            image_error: None,
            ssh: host.destination(),
            seed,
            origins,
            settings,
            spec,
        });
    }
    let first = &hosts[0].spec;
    let differs = |host: &&HostEntry| (&host.spec.token, host.spec.tls.mode) != (&first.token, first.tls.mode);
    if let Some(host) = hosts.iter().find(differs) {
        let key = if host.spec.token == first.token {
            "tls.mode"
        } else {
            "cluster.token"
        };
        let message = format!(
            "{} and {} differ in cluster.token or tls.mode, which must be the same on all hosts",
            hosts[0].name, host.name
        );
        return Err(vec![host.origins.issue(key, message)]);
    }
    if !raw.clients.is_empty() && !hosts.iter().all(|host| host.spec.can_have_clients()) {
        let advice = if first.tls.is_on() {
            ""
        } else {
            "; set tls.mode = \"cluster-ca\""
        };
        return Err(vec![
            origins.issue("clients", format!("{}{advice}", clients::NEEDS_TLS)),
        ]);
    }
    let resolve = |given: &PathBuf| resolve(path, given);
    for host in &mut hosts {
        for (key, from) in [
            ("credentials", &raw.deploy.backup_credentials),
            ("identity", &raw.deploy.backup_identity),
        ] {
            let Some(from) = from else {
                continue;
            };
            let place = host.settings.get(&format!("backup.remote.{key}")).cloned();
            let Some(Ok(KeySource::Secret(to))) = place.map(Value::try_into::<KeySource>) else {
                let message = format!(
                    "deploy.backup_{key} needs backup.remote.{key}, which says where {} keeps the file",
                    host.name
                );
                return Err(vec![origins.issue(&format!("deploy.backup_{key}"), message)]);
            };
            host.secret_files.push(SecretFile {
                from: resolve(from),
                to,
            });
        }
    }
    Ok(ClusterFile {
        path: path.to_owned(),
        sources,
        origins,
        entries: entries(&table),
        sha256: Sha256Hex::of(Settings::from_table(table).to_config().as_bytes()),
        name: hosts[0].spec.token.clone(),
        tls: hosts[0].spec.tls.clone(),
        packages: raw.deploy.packages.iter().map(resolve).collect(),
        ssh_config: raw.deploy.ssh_config.as_ref().map(resolve),
        keep_ca_copy: raw.deploy.keep_ca_copy.unwrap_or(true),
        hosts,
        clients: raw.clients.into_iter().map(Spanned::into_inner).collect(),
    })
}

/// The [`ClusterFile::entries`] of another version of the file, which this release need not accept as a whole.
fn entries_with(path: &Path, read: parents::Reader<'_>) -> Option<BTreeMap<String, String>> {
    let bytes = read(path).ok()?;
    let text = config::text(&ConfigSource::File(path.display().to_string()), &bytes).ok()?;
    Some(entries(&parents::merge(path, text, read).ok()?.table))
}

fn entries(file: &Table) -> BTreeMap<String, String> {
    let mut file = file.clone();
    for list in ["hosts", "clients"] {
        let tables = file
            .get(list)
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .filter_map(Value::as_table);
        let by_name = tables
            .cloned()
            .filter_map(|mut table| Some((table.remove("name")?.as_str()?.to_owned(), table.into())));
        file.insert(list.to_owned(), Value::Table(by_name.collect()));
    }
    let settings = Settings::from_table(file).0;

    // An application's table and a destination have no secrets, and the name of a host does not make one.
    let show = |key: &Key, value: &Value| match key[0].as_str() {
        "clients" => value.to_string(),
        "hosts" if key[2] == "ssh" => value.to_string(),
        "hosts" => settings::show(&key[2..].to_vec(), Some(value)),
        _ => settings::show(key, Some(value)),
    };
    settings
        .iter()
        .map(|(key, value)| (key.join("."), show(key, value)))
        .collect()
}

/// Checks the clients, and adds their budgets to the `shared` settings.
fn add_clients(origins: &mut Origins, clients: &[Spanned<ClientEntry>], shared: &mut Settings) -> Vec<ConfigIssue> {
    let problems = clients::check_entries(clients, |prefix, size| {
        let key = ["storage", "budgets", prefix].map(str::to_owned).to_vec();
        origins.derive(key.join("."), "clients");
        shared.0.insert(key, size.to_string().into()).is_none()
    });
    let locate = |(span, message): (Range<usize>, String)| {
        let position = clients.iter().take_while(|client| client.span() != span).count();
        origins.issue(&format!("clients.{position}"), message)
    };
    problems.into_iter().map(locate).collect()
}

/// Whether the settings only override keys of the bucket that the host's image has.
pub(crate) fn overrides_bucket(settings: &Settings) -> bool {
    let is_of_bucket = |key: &Key| key.len() > 2 && key[..2] == ["backup", "remote"];
    settings.0.keys().any(is_of_bucket) && settings.get("backup.remote.kind").is_none()
}

/// Validates the settings of a host whose image is not known yet. The issues come with the settings that they refer to.
fn spec_without_image(settings: &Settings) -> Result<Spec, (Settings, Vec<ConfigIssue>)> {
    if !overrides_bucket(settings) {
        return settings.spec().map_err(|issues| (settings.clone(), issues));
    }
    let completed = Settings::from_table(UNKNOWN_BUCKET.parse().expect("valid TOML")).merged(settings);
    let mut spec = completed.spec().map_err(|issues| (completed.clone(), issues))?;
    spec.backup.remote = None;
    Ok(spec)
}

/// The path that is `given` in `file`.
fn resolve(file: &Path, given: &Path) -> PathBuf {
    match given.strip_prefix("~").ok().zip(std::env::home_dir()) {
        Some((rest, home)) => home.join(rest),
        None => file.parent().unwrap_or(Path::new("")).join(given),
    }
}

/// Checks the keys of one file, which need not be complete, where they stand in its text. So an error has its line number.
fn check_types(text: &str) -> Result<(), ConfigIssue> {
    // A misspelled `address` is reported as missing, which helps more than a list of the keys of `provision.toml`.
    toml::from_str::<RawFile>(text).map_err(|error| config::syntax_issue(text, &error))?;

    let check = |mut table: DeTable<'_>, span: Range<usize>, own: &[&str]| {
        for key in own {
            table.remove(*key);
        }
        let keys: Vec<Range<usize>> = table.keys().map(toml::Spanned::span).collect();
        RawSpec::deserialize(Deserializer::from(toml::Spanned::new(span, table)))
            .map(drop)
            .map_err(|error| {
                let is_in_this_table = error.span().is_some_and(|span| keys.contains(&span));
                config::syntax_issue_with_keys(text, &error, if is_in_this_table { own } else { &[] })
            })
    };
    let root = DeTable::parse(text).map_err(|error| config::syntax_issue(text, &error))?;
    check(root.get_ref().clone(), root.span(), &FILE_KEYS)?;
    let hosts = root.get_ref().get("hosts").map(toml::Spanned::get_ref);
    for host in hosts.and_then(DeValue::as_array).into_iter().flatten() {
        if let Some(table) = host.get_ref().as_table() {
            check(table.clone(), host.span(), &HOST_KEYS)?;
        }
    }
    Ok(())
}

fn without(table: &Table, keys: &[&str]) -> Settings {
    let mut table = table.clone();
    table.retain(|key, _| !keys.contains(&key));
    Settings::from_table(table)
}

fn issue(message: String) -> ConfigIssue {
    ConfigIssue {
        file: None,
        line: None,
        message,
    }
}

fn duplicates(origins: &Origins, hosts: &[RawHost]) -> Vec<ConfigIssue> {
    let mut issues = Vec::new();
    for (position, host) in hosts.iter().enumerate() {
        for (other_position, other) in hosts[..position].iter().enumerate() {
            let (name, address) = (&host.name, &host.address.0);
            let same = |what: &str| format!("{name} and {} have the same {what}", other.name);
            let (key, what) = if *name == other.name {
                let first = origins.get(&format!("hosts.{other_position}.name"));
                let line = first.expect("every host has a name").line;
                ("name", format!("{name} is also the name of the host in line {line}"))
            } else if *address == other.address.0 {
                ("address", same(&format!("address, {address}")))
            } else if host.destination() == other.destination() {
                let key = if host.ssh.is_some() { "ssh" } else { "address" };
                (key, same(&format!("ssh destination, {}", host.destination())))
            } else {
                continue;
            };
            issues.push(origins.issue(
                &format!("hosts.{position}.{key}"),
                format!("{what}; give each host its own"),
            ));
        }
    }
    issues
}

/// The host's entry in `cluster.members`.
fn member(host: &RawHost, settings: &Settings) -> Value {
    let first = |key| settings.get(key)?.get(0)?.as_str()?.parse::<HttpUrl>().ok();
    let peer = match first("listen.advertise_peer") {
        Some(url) => url.to_string(),
        None => {
            // Validation reports an empty `listen.peer`.
            let listen = first("listen.peer").unwrap_or(HttpUrl::on_loopback(2380));
            let address = &host.address.0;
            format!("{}://{address}:{}", listen.scheme(), listen.port())
        }
    };
    let name = host.name.as_str();
    Value::Table(toml::toml! {
        name = name
        peer = peer
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::TlsMode;

    const HOSTS: &str = "[[hosts]]\nname = \"a\"\naddress = \"10.0.0.1\"\n\
                         [[hosts]]\nname = \"b\"\naddress = \"10.0.0.2\"\n";

    fn parse(text: &str) -> Result<ClusterFile, String> {
        ClusterFile::parse(Path::new("dir/c.toml"), text).map_err(|error| error.to_string())
    }

    fn members(host: &HostEntry) -> Vec<String> {
        host.spec.cluster.listed().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn kubernetes_brings_its_flag_unless_the_operator_sets_it() {
        let name = "watch-progress-notify-interval";
        let old_name = format!("experimental-{name}");
        for (own, client, expected) in [
            (String::new(), "kubernetes = true", Some((name, "5s"))),
            (String::new(), "write = ['/web/']", None),
            (format!("{name} = '1s'"), "kubernetes = true", Some((name, "1s"))),
            (
                format!("{old_name} = '1s'"),
                "kubernetes = true",
                Some((&old_name, "1s")),
            ),
        ] {
            let text = format!("server.flags = {{ {own} }}\nclients = [{{ name = 'a', {client} }}]\n");
            let cluster = format!("{text}hosts = [{{ name = 'db-1', address = '10.0.0.1' }}]");
            let mut file = parse(&cluster).expect("valid");
            for spec in [
                crate::config::parse(&text, None).expect("valid"),
                file.hosts.remove(0).spec,
            ] {
                let flags = spec.flags.iter().map(|(name, value)| (name.as_str(), value.as_str()));
                assert_eq!(Vec::from_iter(flags), Vec::from_iter(expected), "{text}");
            }
        }
    }

    #[test]
    fn hosts_get_shared_settings_own_overrides_and_tls() {
        let file = parse(&format!(
            "[storage]\nquota = \"4GiB\"\n[deploy]\npackages = [\"h.deb\"]\n{HOSTS}\
             ssh = \"admin@b.example\"\nnode.wal_dir = \"/srv/wal\"\nlisten.peer = [\"https://0.0.0.0:7\"]\n"
        ))
        .expect("valid");
        assert_eq!(file.packages, [Path::new("dir/h.deb")]);
        let [a, b] = &file.hosts[..] else { panic!() };
        assert_eq!((&*a.ssh, &*b.ssh), ("10.0.0.1", "admin@b.example"));
        assert!(a.spec.wal_dir.is_none() && b.spec.wal_dir.is_some());
        for host in [a, b] {
            assert_eq!(host.spec.quota.to_string(), "4GiB");
            assert_eq!(host.spec.tls.mode, TlsMode::ClusterCa);
            assert_eq!(host.spec.fixed_name(), Some(host.name.as_str()));
            let expected = ["a=https://10.0.0.1:2380", "b=https://10.0.0.2:7"];
            assert_eq!(members(host), expected);
            assert_eq!(config::parse(&host.config_text(), None), Ok(host.spec.clone()));
        }
    }

    #[test]
    fn urls_follow_tls_mode_and_address_family() {
        let text = "[tls]\nmode = \"off\"\n[[hosts]]\nname = \"a\"\naddress = \"fd00::1\"\n";
        let host = &parse(text).expect("valid").hosts[0];
        assert_eq!(members(host), ["a=http://[fd00::1]:2380"]);
        assert_eq!(host.spec.listen.client[0].to_string(), "http://[::]:2379");
        assert_eq!(host.ssh, "fd00::1");
    }

    #[test]
    fn one_edit_secures_a_file_with_http_urls() {
        let imported = "listen.client = ['http://0.0.0.0:1']\nlisten.peer = ['http://0.0.0.0:2']";
        let (open, web) = (
            "listen.accept_unauthenticated = true",
            "clients = [{ name = 'w', read = ['w'] }]",
        );
        let (plain, tls) = ("http://10.0.0.1:1", "https://10.0.0.1:1");
        for (edit, clients, peer, requires_users) in [
            (open.to_owned(), &[plain][..], "a=http://10.0.0.1:2", false),
            (
                "tls.mode = 'cluster-ca'".to_owned(),
                &[tls],
                "a=https://10.0.0.1:2",
                true,
            ),
            (format!("{open}\n{web}"), &[tls], "a=https://10.0.0.1:2", true),
            (
                format!("{open}\n{web}\ntls.plain = ['client']"),
                &[tls, plain],
                "a=https://10.0.0.1:2",
                false,
            ),
        ] {
            let file = parse(&format!("{imported}\n{edit}\n{HOSTS}")).expect(&edit);
            let spec = &file.hosts[0].spec;
            let fixed = |url: &&str| AdvertisedUrl::Fixed(url.parse().expect("a URL"));
            assert_eq!(
                spec.listen.advertise_client,
                Vec::from_iter(clients.iter().map(fixed)),
                "{edit}"
            );
            assert_eq!(members(&file.hosts[0])[0], peer, "{edit}");
            assert_eq!(spec.requires_users_with(&file.clients), requires_users, "{edit}");
        }
    }

    #[test]
    fn file_that_the_import_of_0_5_0_wrote_keeps_its_listeners() {
        let text = "tls.mode = 'off'\ndeploy.open_when_grown = true\n[listen]\nclient = ['http://127.0.0.1:2379']\n\
                    peer = ['http://127.0.0.1:2380']\nmetrics = ['http://127.0.0.1:2381']\n";
        let file = parse(&format!("{text}{HOSTS}")).expect("valid");
        let listen = &file.hosts[0].spec.listen;
        assert!(
            [&listen.client[0], &listen.peer[0], &listen.metrics[0]]
                .iter()
                .all(|url| url.is_wildcard())
        );
    }

    #[test]
    fn mistakes_are_reported_with_line_or_host() {
        let third = |rest: &str| format!("{HOSTS}[[hosts]]\n{rest}\n");
        for (text, expected) in [
            (String::new(), ": no host is listed"),
            (
                format!("[storage]\nquotaa = \"1GiB\"\n{HOSTS}"),
                ":2: unknown key \"quotaa\"; did you mean \"quota\"?",
            ),
            (format!("{HOSTS}node.waldir = \"/x\""), ":7: unknown key"),
            (format!("[deploy]\npackage = []\n{HOSTS}"), ":2: unknown key"),
            (
                HOSTS.replace("hosts", "host"),
                "unknown key \"host\"; did you mean \"hosts\"?",
            ),
            (
                format!("{HOSTS}user = \"admin\""),
                "known here: name, address, ssh, seed, ",
            ),
            (format!("{HOSTS}log.colour = \"x\""), "known here: level, format"),
            (third("name = \"c\""), "address"),
            (
                third("name = \"c\"\naddress = \"10.0.0.1\""),
                ":9: c and a have the same address, 10.0.0.1",
            ),
            (
                third("name = \"a\"\naddress = \"10.0.0.3\""),
                ":8: a is also the name of the host in line 2",
            ),
            (format!("{HOSTS}ssh = \"10.0.0.1\""), "same ssh destination"),
            (
                third("name = \"c\"\naddress = \"root@c\""),
                ":9: \"root@c\" is not an IP address or a host name",
            ),
            (format!("{HOSTS}ssh = \"-oProxyCommand=x\""), "not a destination"),
            (format!("{HOSTS}ssh = \"a@$(id)\""), "not a destination"),
            (
                format!("[cluster]\nmode = \"join\"\n{HOSTS}"),
                "cluster.mode follows from [[hosts]]",
            ),
            (format!("{HOSTS}timing.election = \"1ms\""), ":7: b: timing.election"),
            (format!("{HOSTS}cluster.token = \"x\""), "a and b differ"),
        ] {
            let error = parse(&text).expect_err(&text);
            assert!(error.contains(expected), "{text}\n{error}");
        }
    }

    #[test]
    fn tilde_is_the_home_directory() {
        let file = parse(&format!(
            "[deploy]\npackages = [\"~/h.deb\"]\nssh_config = \"~/c\"\n{HOSTS}"
        ))
        .expect("valid");
        let home = std::env::home_dir().expect("a home directory");
        assert_eq!(file.packages, [home.join("h.deb")]);
        assert_eq!(file.ssh_config, Some(home.join("c")));
    }
}
