//! The first version of a cluster's file, from a list of hosts.

use std::fmt::Write;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use toml::{Table, Value};

use super::observe::PresentConfig;
use crate::cluster_file::history::Deployment;
use crate::cluster_file::settings::{Key, Settings};
use crate::cluster_file::{DERIVED_KEYS, listeners};
use crate::config::{ClientEntry, FAST_ELECTION, FAST_HEARTBEAT, Host, HttpUrl, Profile, Spec};
use crate::desired::sizing::KubernetesNodes;

/// `[NAME=][USER@]ADDRESS[:SSH_PORT]` on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostArgument {
    name: Option<String>,
    user: Option<String>,
    address: Host,
    ssh_port: Option<NonZeroU16>,
}

/// The content of the file.
#[derive(Clone, Debug)]
pub(crate) struct Starter {
    shared: Settings,
    packages: Vec<PathBuf>,
    hosts: Vec<StarterHost>,
    keeps_ca_copy: bool,
    is_imported: bool,
}

#[derive(Clone, Debug)]
struct StarterHost {
    name: String,
    address: String,
    ssh: String,
    own: Settings,
}

impl FromStr for HostArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<HostArgument, String> {
        fn prefix(text: &str, separator: char) -> (Option<String>, &str) {
            let parts = text.split_once(separator);
            parts.map_or((None, text), |(first, rest)| (Some(first.to_owned()), rest))
        }
        let (name, rest) = prefix(text, '=');
        let (user, address) = prefix(rest, '@');
        // The end of an IPv6 address without brackets is not a port.
        let (address, ssh_port) = match address.rsplit_once(':') {
            Some((host, port)) if host.ends_with(']') || !host.contains(':') => (
                host,
                Some(port.parse().map_err(|_| format!("{port:?} is not a port for ssh"))?),
            ),
            _ => (address, None),
        };
        Ok(HostArgument {
            name,
            user,
            address: address.parse()?,
            ssh_port,
        })
    }
}

impl Starter {
    /// The file sets only what the caller has chosen, because each of its values overrides that of the hosts' image.
    pub(crate) fn new(
        hosts: &[HostArgument],
        profile: Option<Profile>,
        token: &str,
        packages: Vec<PathBuf>,
    ) -> Starter {
        let host = |(position, host): (usize, &HostArgument)| {
            let name = host.name.clone().unwrap_or_else(|| match &host.address {
                Host::Name(name) => name.split('.').next().unwrap_or(name).to_owned(),
                Host::Ip(_) => format!("db-{}", position + 1),
            });
            let address = host.address.bare();
            let user = host.user.as_ref().map(|user| format!("{user}@")).unwrap_or_default();
            StarterHost {
                name,
                ssh: match host.ssh_port {
                    Some(port) => format!("ssh://{user}{}:{port}", host.address),
                    None => format!("{user}{address}"),
                },
                address,
                own: Settings::default(),
            }
        };
        let mut shared = Settings::default();
        if let Some(profile) = profile {
            shared.set("profile", profile.to_string());
        }
        shared.set("cluster.token", token);
        Starter {
            shared,
            packages,
            keeps_ca_copy: true,
            is_imported: false,
            hosts: hosts.iter().enumerate().map(host).collect(),
        }
    }

    /// Sets the quota, and the load against which the hosts are checked.
    pub(crate) fn size_for(&mut self, nodes: KubernetesNodes) {
        let advice = nodes.workload().advise(1.0);
        self.shared.set("storage.quota", advice.quota.to_string());
        self.shared.set("preflight.load", advice.class.load.to_string());
    }

    /// Takes the names and settings of the hosts that have a member. Settings that all of these have are shared.
    pub(crate) fn import(&mut self, members: &[Option<(String, PresentConfig)>]) {
        let mut imported: Vec<&mut StarterHost> = Vec::new();
        for (host, member) in self.hosts.iter_mut().zip(members) {
            let Some((name, present)) = member else {
                continue;
            };
            host.name.clone_from(name);
            host.own = present.effective();
            let is_derived = |key: &Key| DERIVED_KEYS.contains(&key.join(".").as_str());
            host.own.0.retain(|key, _| !is_derived(key));
            let peer = present
                .spec()
                .map(|spec| spec.cluster.listed().to_vec())
                .unwrap_or_default()
                .into_iter()
                .find(|member| member.name.as_str() == name);
            if let Some(peer) = peer.map(|it| it.peer).filter(|it| !it.is_loopback()) {
                host.address = HttpUrl::host(&peer).bare();
            }
            imported.push(host);
        }
        let Some(first) = imported.first() else {
            return;
        };
        let mut shared = first.own.clone();
        shared
            .0
            .retain(|key, _| !listeners::names_host(&first.own, &key.join(".")));
        for host in &imported {
            shared.0.retain(|key, value| host.own.0.get(key) == Some(value));
        }
        for host in &mut imported {
            host.own.0.retain(|key, _| !shared.0.contains_key(key));
        }
        self.shared = shared;
        self.is_imported = true;
    }

    /// Takes what `deploy` writes into no host's settings from the record of a `deployment`.
    pub(crate) fn import_deployment(&mut self, deployment: &Deployment) {
        let keep_ca_copy = deployment.entries.get("deploy.keep_ca_copy");
        self.keeps_ca_copy = keep_ca_copy.is_none_or(|value| value != "false");

        // A single host with its own applications is no longer managed by that deployment.
        if self
            .shared
            .get("clients")
            .and_then(Value::as_array)
            .is_some_and(|clients| !clients.is_empty())
        {
            return;
        }
        let mut clients = Vec::new();
        for text in deployment.client_tables().values() {
            let (Ok(table), Ok(client)) = (text.parse::<Table>(), toml::from_str::<ClientEntry>(text)) else {
                continue;
            };
            // The hosts have an application's budget as a setting, and a file may set it only once.
            for (prefix, _) in client.budgets() {
                let all = self.hosts.iter_mut().map(|host| &mut host.own);
                for settings in all.chain([&mut self.shared]) {
                    settings.0.retain(|key, _| key[..] != ["storage", "budgets", prefix]);
                }
            }
            clients.push(table);
        }
        if !clients.is_empty() {
            self.shared.set("clients", clients);
        }
    }

    /// Names the packages below `dir` by relative paths, so that a file in `dir` also works on other machines.
    pub(crate) fn make_paths_relative(&mut self, dir: &Path) {
        for package in &mut self.packages {
            if let Ok(relative) = package.strip_prefix(dir) {
                *package = relative.to_owned();
            }
        }
    }

    pub(crate) fn text(&self) -> String {
        let mut text = provision_base::schema::directive("cluster.json");
        text += "# A cluster, for: provision deploy FILE\n\
             # Any key of provision.toml (see: provision init-config) applies to all hosts; in [[hosts]], to that host.\n\
             # A key that is not set here has the value of the hosts' image, or else its default.\n\n";
        text += &self.shared_text();
        text.extend(self.fast_timing_offer());
        let path = |path: &PathBuf| Value::from(path.to_string_lossy().as_ref());
        let packages: Value = self.packages.iter().map(path).collect::<Vec<_>>().into();
        // Writing to a string does not fail.
        let _ = writeln!(
            text,
            "\n[deploy]\n# The Debian package or tarball for each kind of host; without one, hosts keep the version that they have.\n\
             packages = {packages}"
        );
        if !self.keeps_ca_copy {
            text += "keep_ca_copy = false\n";
        }
        for host in &self.hosts {
            text += "\n[[hosts]]\n";
            let identity = [("name", &host.name), ("address", &host.address), ("ssh", &host.ssh)];
            for (key, value) in identity {
                let _ = writeln!(text, "{key} = {}", Value::from(value.as_str()));
            }
            for (key, value) in &host.own.0 {
                let parts: Vec<String> = key.iter().map(|part| quote_key(part)).collect();
                let _ = writeln!(text, "{} = {value}", parts.join("."));
            }
        }
        text
    }

    /// The shared settings. A new file also shows the defaults that most operators want to see, as comments.
    fn shared_text(&self) -> String {
        let mut text = self.shared.to_table().to_string();
        if self.is_imported {
            return text;
        }

        if self.shared.get("profile").is_none() {
            text.insert_str(0, &format!("# profile = \"{}\"\n\n", Profile::Prod));
        }
        if self.shared.get("storage.quota").is_none() {
            text += &format!("\n[storage]\n# quota = \"{}\"\n", Spec::defaults(Profile::Prod).quota);
        }
        text + "\n[tls]\n# mode = \"cluster-ca\"\n"
    }

    /// The settings are comments, because nothing has measured the network yet.
    fn fast_timing_offer(&self) -> Option<String> {
        let mut settings = self.hosts.iter().map(|host| &host.own).chain([&self.shared]);
        let has_timing = settings.any(|settings| settings.to_table().contains_key("timing"));
        (self.hosts.len() >= 3 && !has_timing).then(|| {
            format!(
                "\n# For a faster failover, if provision check --cluster FILE recommends it for every host:\n\
                 # [timing]\n# heartbeat = \"{FAST_HEARTBEAT}\"\n# election = \"{FAST_ELECTION}\"\n"
            )
        })
    }
}

fn quote_key(part: &str) -> String {
    let is_bare = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    if part.bytes().all(is_bare) {
        part.to_owned()
    } else {
        Value::from(part).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_file::ClusterFile;
    use crate::cluster_file::history::History;
    use crate::config::LoadClass;
    use crate::deploy::applied_settings::StoredSettings;
    use crate::deploy::observe::{ConfigFile, HostState};

    fn starter(hosts: &[&str]) -> Starter {
        let hosts: Result<Vec<HostArgument>, _> = hosts.iter().map(|it| it.parse()).collect();
        Starter::new(&hosts.expect("valid"), None, "t", Vec::new())
    }

    fn parse(starter: &Starter) -> ClusterFile {
        ClusterFile::parse(Path::new("c.toml"), &starter.text()).expect("a valid file")
    }

    #[test]
    fn new_file_sets_only_its_name_and_shows_true_defaults() {
        let starter = starter(&["10.0.0.1"]);
        let file = parse(&starter);
        let is_setting = |key: &&String| !key.starts_with("hosts.") && !key.starts_with("deploy.");
        assert_eq!(
            Vec::from_iter(file.entries.keys().filter(is_setting)),
            ["cluster.token"]
        );

        let mut text = starter.text();
        for key in ["profile", "quota", "mode"] {
            assert!(text.contains(&format!("\n# {key} = ")), "{text}");
            text = text.replace(&format!("# {key} = "), &format!("{key} = "));
        }
        let spelled_out = ClusterFile::parse(Path::new("c.toml"), &text).expect("a valid file");
        assert_eq!(spelled_out.hosts[0].spec, file.hosts[0].spec);
    }

    #[test]
    fn fast_timing_is_offered_but_not_set() {
        let election = |text: &str| {
            let file = ClusterFile::parse(Path::new("c.toml"), text).expect("a valid file");
            file.hosts[0].spec.election
        };
        let mut cluster = starter(&["10.0.0.1", "10.0.0.2", "10.0.0.3"]);
        let mut text = cluster.text();
        assert_eq!(election(&text), Spec::defaults(Profile::Prod).election);

        for line in ["[timing]", "heartbeat", "election"] {
            text = text.replace(&format!("# {line}"), line);
        }
        assert_eq!(election(&text), FAST_ELECTION);

        cluster.shared.set("timing.election", "4s");
        assert!(!cluster.text().contains("# [timing]"));
    }

    #[test]
    fn names_default_to_first_label_or_position() {
        let file = parse(&starter(&["a=admin@10.0.0.1", "kv2.example.org", "root@fd00::3"]));
        let hosts: Vec<String> = file
            .hosts
            .iter()
            .map(|host| format!("{} {} {}", host.name, host.address, host.ssh))
            .collect();
        let expected = [
            "a 10.0.0.1 admin@10.0.0.1",
            "kv2 kv2.example.org kv2.example.org",
            "db-3 [fd00::3] root@fd00::3",
        ];
        assert_eq!(hosts, expected);
    }

    #[test]
    fn kubernetes_size_applies_to_all_hosts() {
        let mut starter = starter(&["one", "two", "three"]);
        starter.size_for("5000".parse().expect("valid"));
        for host in parse(&starter).hosts {
            assert_eq!(host.spec.quota.to_string(), "5GiB");
            assert_eq!(host.spec.load, Some(LoadClass::Large));
        }
    }

    #[test]
    fn imported_file_changes_no_setting() {
        let kubeadm = include_str!("../../tests/adopted/kubeadm/provision.toml");
        let member = |number: usize| {
            let (head, rest) = kubeadm.split_once("[listen]").expect("a section");
            let name = format!("cp-{number}");
            let head = head.replacen("cp-1", &name, 1);
            let rest = rest.replace("10.0.0.11", &format!("10.0.0.1{number}"));
            let state = HostState {
                etcd_config: Some(format!("{head}[listen]{rest}")),
                ..HostState::default()
            };
            Some((
                name,
                PresentConfig::of(&state, &StoredSettings::default()).expect("TOML"),
            ))
        };
        let members = [member(1), member(2), member(3)];
        let mut starter = starter(&["one", "two", "three"]);
        starter.import(&members);
        for (host, (_, present)) in parse(&starter).hosts.iter().zip(members.iter().flatten()) {
            assert_eq!(Some(&host.spec), present.spec().as_ref());
            assert_eq!(present.changes(&host.settings), []);
        }
    }

    #[test]
    fn import_of_a_deployed_cluster_has_its_applications() {
        let text = "cluster.token = 'prod'\nstorage.budgets = { '/other/' = '2MiB' }\ndeploy.keep_ca_copy = false\n\
            hosts = [{ name = 'a', address = '10.0.0.1' }, { name = 'b', address = '10.0.0.2' }]\n\
            clients = [{ name = 'k8s', kubernetes = true, validity = '30d' },\
                       { name = 'secret-token', read = ['/password/'] },\
                       { name = 'web.eu', read = ['/a/'], write = ['/web/'], budget = '1MiB' }]";
        let deployed = ClusterFile::parse(Path::new("c.toml"), text).expect("a valid file");
        let members = Vec::from_iter(deployed.hosts.iter().map(|host| {
            let state = HostState {
                config_files: vec![ConfigFile {
                    path: crate::paths::CONFIG_FILE.to_owned(),
                    text: host.config_text(),
                }],
                ..HostState::default()
            };
            Some((
                host.name.to_string(),
                PresentConfig::of(&state, &StoredSettings::default()).expect("TOML"),
            ))
        }));
        let history = History::default().with(&deployed, "me", 1);

        let mut starter = starter(&["10.0.0.1", "10.0.0.2"]);
        starter.import(&members);
        starter.import_deployment(history.last().expect("a deployment"));
        let imported = parse(&starter);
        assert_eq!(imported.clients, deployed.clients);
        assert!(!imported.keep_ca_copy);
        for (imported, deployed) in imported.hosts.iter().zip(&deployed.hosts) {
            assert_eq!(imported.spec, deployed.spec);
        }
    }

    #[test]
    fn port_is_only_for_ssh() {
        let file = parse(&starter(&["admin@10.0.0.1:2222", "[fd00::2]:22", "fd00::3:22"]));
        let hosts: Vec<String> = file
            .hosts
            .iter()
            .map(|host| format!("{} {}", host.address, host.ssh))
            .collect();
        let expected = [
            "10.0.0.1 ssh://admin@10.0.0.1:2222",
            "[fd00::2] ssh://[fd00::2]:22",
            "[fd00::3:22] fd00::3:22",
        ];
        assert_eq!(hosts, expected);
        for wrong in ["a:", "a:0", "a:ssh", "a:65536"] {
            assert!(wrong.parse::<HostArgument>().is_err(), "{wrong}");
        }
    }
}
