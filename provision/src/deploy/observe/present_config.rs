//! Compares a host's present configuration with the one from the cluster's file.
//!
//! `deploy` replaces all configuration files in `/etc/holdfast`. A value that someone set there by hand must not be
//! lost in this way, so it is reported unless the new configuration has the same effect.

use std::collections::{BTreeMap, BTreeSet};

use super::host_state::{ConfigFile, HostState};
use crate::cluster_file::DERIVED_KEYS;
use crate::cluster_file::listeners::{self, ACCEPT_UNAUTHENTICATED, KEYS_OF_CLUSTER_FILE, REQUIRE_USERS};
use crate::cluster_file::settings::{Key, Settings, is_from_deploy, show};
use crate::command::CommandError;
use crate::config::{self, AdvertisedUrl, Cluster, Spec, TlsMode, is_baked_layer};
use crate::deploy::applied_settings::StoredSettings;
use crate::paths;

/// The configuration that is in effect on a host.
#[derive(Clone, Debug, Default)]
pub(crate) struct PresentConfig {
    /// The defaults of an image, which stay in effect.
    image: Settings,
    /// The settings that `deploy` replaces, and those that the author of the image has chosen.
    pub(crate) own: Settings,
    /// The settings of the member's data, which the files may no longer have.
    applied: Option<Spec>,
    /// The source of each of these settings that `deploy` did not write.
    manual: BTreeMap<Key, String>,
    /// Whether `tls.require_users` is in `own` only as the default of an earlier release.
    has_implied_users_setting: bool,
    /// Whether there are files in `provision.d`.
    pub(crate) has_drop_ins: bool,
    /// Whether there is a `provision.toml` that `deploy` did not write.
    pub(crate) is_manual: bool,
    /// Whether the host has any configuration.
    pub(crate) exists: bool,
}

/// A setting whose effect changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SettingChange {
    pub(crate) key: String,
    /// The values as TOML, without secrets.
    pub(crate) old: String,
    pub(crate) new: String,
    /// Where the old value was set, if not by `deploy`.
    pub(crate) set_in: Option<String>,
}

impl PresentConfig {
    /// # Errors
    /// When a file is not TOML.
    pub(crate) fn of(state: &HostState, stored: &StoredSettings) -> Result<PresentConfig, CommandError> {
        let etcd = state.etcd_config.clone().map(|text| ConfigFile {
            path: "the running etcd".to_owned(),
            text,
        });
        let mut present = PresentConfig::default();
        for file in state.config_files.iter().chain(&etcd) {
            let table = file.text.parse().map_err(|error: toml::de::Error| {
                CommandError::bad_configuration(format!("{} is not TOML: {}", file.path, error.message()))
            })?;
            let settings = Settings::from_table(table);
            if file.path.starts_with(paths::IMAGE_LAYERS) {
                present.add_image_layer(file, &settings, state.has_data);
                continue;
            }

            present.exists = true;
            present.has_drop_ins |= file.path.starts_with(paths::CONFIG_LAYERS);
            let is_manual = !is_from_deploy(&file.text);
            present.is_manual |= is_manual && file.path == paths::CONFIG_FILE;
            for key in settings.0.keys() {
                present.manual.remove(key);
                if is_manual {
                    present.manual.insert(key.clone(), file.path.clone());
                }
            }
            present.own = present.own.merged(&settings);
        }

        // Like those releases, etcd has neither TLS nor users by default.
        if stored.has_former_defaults || etcd.is_some() {
            let former = config::defaults_up_to_0_5_0(&present.complete(&present.own).to_table());
            present.has_implied_users_setting = etcd.is_none() && present.own.get(REQUIRE_USERS).is_none();
            present.own = Settings::from_table(former).merged(&present.own);
        }
        if state.has_data && etcd.is_none() && !stored.applied.is_empty() {
            present.applied = config::parse(&config::applied_settings(&stored.applied), None).ok();
        }
        Ok(present)
    }

    fn add_image_layer(&mut self, file: &ConfigFile, settings: &Settings, has_data: bool) {
        self.image = self.image.clone().merged(settings);
        if !is_baked_layer(&file.text) {
            return;
        }
        self.own = self.own.clone().merged(settings);

        // A cluster's file replaces these even if it does not mention them, which would shut out a member's clients.
        let is_replaced = |key: &&Key| has_data && KEYS_OF_CLUSTER_FILE.contains(&key.join(".").as_str());
        let replaced = settings.0.keys().filter(is_replaced);
        self.manual.extend(replaced.map(|key| (key.clone(), file.path.clone())));
    }

    /// The configuration that is in force, if there is a valid one.
    pub(crate) fn spec(&self) -> Option<Spec> {
        self.applied.clone().or_else(|| self.spec_of_files())
    }

    fn spec_of_files(&self) -> Option<Spec> {
        let all = self.image.clone().merged(&self.own);
        all.spec().ok().filter(|_| self.exists)
    }

    /// The host's own settings, and the values in force for which a cluster's file has other defaults.
    pub(crate) fn effective(&self) -> Settings {
        let mut settings = self.own.clone();
        // Doing without users is for the operator to choose, so an import must not write a former default.
        if self.has_implied_users_setting {
            settings.remove(REQUIRE_USERS);
        }

        let Some(spec) = self
            .spec_of_files()
            .filter(|spec| self.is_manual || spec.cluster == Cluster::Single)
        else {
            return settings;
        };

        // A single image has an application by default.
        if let Some(clients) = self.complete(&settings).get("clients") {
            settings.set("clients", clients.clone());
        }

        let mode = match spec.tls.mode {
            TlsMode::Off => "off",
            TlsMode::ClusterCa => "cluster-ca",
            TlsMode::Files => "files",
        };
        settings.set("tls.mode", mode);
        let listen = spec.listen;
        for (key, urls) in listeners::KEYS
            .into_iter()
            .zip([listen.client, listen.peer, listen.metrics])
        {
            settings.set(key, Vec::from_iter(urls.iter().map(ToString::to_string)));
        }

        // `[[clients]]` may have changed their scheme.
        for (key, urls) in [
            ("listen.advertise_client", listen.advertise_client),
            ("listen.advertise_peer", listen.advertise_peer),
        ] {
            let fixed = urls.iter().filter_map(|url| match url {
                AdvertisedUrl::Fixed(url) => Some(url.to_string()),
                AdvertisedUrl::HostName { .. } => None,
            });
            if settings.get(key).is_some() {
                settings.set(key, Vec::from_iter(fixed));
            }
        }
        settings
    }

    fn is_single(&self) -> bool {
        self.spec().is_some_and(|spec| spec.cluster == Cluster::Single)
    }

    /// `wanted` with the image's defaults.
    fn complete(&self, wanted: &Settings) -> Settings {
        self.image.clone().merged(wanted)
    }

    /// The settings that have another effect in `wanted`, apart from the list of members.
    pub(crate) fn changes(&self, wanted: &Settings) -> Vec<SettingChange> {
        if !self.exists {
            return Vec::new();
        }
        let (present, wanted) = (self.complete(&self.effective()), self.complete(wanted));
        let wanted_spec = wanted.spec().ok();

        // A single host cannot grow without leaving loopback, so that undoes no choice of the operator.
        let grows = self.is_single() && wanted_spec.as_ref().is_some_and(|spec| spec.cluster.listed().len() > 1);
        let is_opened = |name: &str| grows && listeners::only_loopback(&present, name).is_some();

        // Neither does securing a store, which needs a consent of its own.
        let gains_tls = self.spec().is_some_and(|spec| !spec.tls.is_on())
            && wanted_spec.as_ref().is_some_and(|spec| spec.tls.is_on());
        let is_secured = |name: &str| {
            let is_switch = ["tls.mode", ACCEPT_UNAUTHENTICATED].contains(&name);
            gains_tls && (is_switch || listeners::has_same_addresses(&present, &wanted, name))
        };

        let keys: BTreeSet<&Key> = present.0.keys().chain(wanted.0.keys()).collect();
        // Whether the present values below `prefix` would change the wanted configuration.
        let has_effect = |prefix: &[String]| {
            let mut reverted = wanted.clone();
            reverted.0.retain(|key, _| !key.starts_with(prefix));
            let old = present.0.iter().filter(|(key, _)| key.starts_with(prefix));
            reverted.0.extend(old.map(|(key, value)| (key.clone(), value.clone())));
            reverted.spec().ok() != wanted_spec
        };
        let change = |key: &Key| {
            let (name, old, new) = (key.join("."), present.0.get(key), wanted.0.get(key));
            // The applications and the need for them are compared with the users in the store.
            if old == new
                || ["clients", REQUIRE_USERS].contains(&name.as_str())
                || DERIVED_KEYS.contains(&name.as_str())
            {
                return None;
            }
            // In a table such as `retention`, the defaults of some keys depend on the others.
            let table = &key[..key.len() - 1];
            (has_effect(key) && (table.len() < 2 || has_effect(table))).then(|| SettingChange {
                old: show(key, old),
                new: show(key, new),
                set_in: self
                    .manual
                    .get(key)
                    .filter(|_| !is_opened(&name) && !is_secured(&name))
                    .cloned(),
                key: name,
            })
        };
        keys.into_iter().filter_map(change).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::cluster_file::ClusterFile;
    use crate::config::Profile;
    use crate::desired::render;

    const DROP_IN: &str = "/etc/holdfast/provision.d/50-user-data.toml";

    fn wanted(settings: &str) -> Settings {
        let text = format!("{settings}\n[[hosts]]\nname = \"a\"\naddress = \"10.0.0.1\"\n");
        let mut file = ClusterFile::parse(Path::new("c.toml"), &text).expect("valid");
        file.hosts.remove(0).settings
    }

    fn changes(files: &[(&str, &str)], settings: &str) -> Vec<String> {
        let file = |(path, text): &(&str, &str)| ConfigFile {
            path: (*path).to_owned(),
            text: (*text).to_owned(),
        };
        let state = HostState {
            config_files: files.iter().map(file).collect(),
            has_data: true,
            ..HostState::default()
        };
        let present = PresentConfig::of(&state, &StoredSettings::default()).expect("TOML");
        let line = |it: SettingChange| {
            let source = it.set_in.as_deref().unwrap_or("deploy");
            format!("{} {} -> {} ({source})", it.key, it.old, it.new)
        };
        let changes = present.changes(&wanted(settings));
        changes.into_iter().map(line).collect()
    }

    #[test]
    fn own_file_changes_freely_but_edited_file_names_its_source() {
        let own = wanted("storage.quota = \"3GiB\"").to_config();
        assert_eq!(
            changes(&[(paths::CONFIG_FILE, &own)], ""),
            ["storage.quota \"3GiB\" -> the default (deploy)"]
        );
        let edited = own.replace("3GiB", "4GiB");
        assert_eq!(
            changes(&[(paths::CONFIG_FILE, &edited)], "storage.quota = \"3GiB\""),
            ["storage.quota \"4GiB\" -> \"3GiB\" (/etc/holdfast/provision.toml)"]
        );
    }

    #[test]
    fn host_has_the_settings_that_its_release_has_applied() {
        let has_tls = |file: &str, applied: &str, has_former_defaults| {
            let state = HostState {
                config_files: vec![ConfigFile {
                    path: paths::CONFIG_FILE.to_owned(),
                    text: file.to_owned(),
                }],
                has_data: true,
                ..HostState::default()
            };
            let stored = StoredSettings {
                applied: applied.to_owned(),
                has_former_defaults,
            };
            let present = PresentConfig::of(&state, &stored).expect("TOML");
            present.spec().expect("valid").tls.is_on()
        };
        assert!(has_tls("schema = 1", config::APPLIED_HEADER, false));
        assert!(!has_tls("schema = 1", "", true));
        assert!(!has_tls("tls.mode = 'cluster-ca'", "schema = 1", true));
    }

    #[test]
    fn securing_a_host_overwrites_no_edit_but_another_port_does() {
        let open = [(
            paths::CONFIG_FILE,
            "tls.mode = 'off'\nlisten.client = ['http://0.0.0.0:2379']",
        )];
        let is_edit = |settings: &str, key: &str| {
            let changes = changes(&open, settings);
            let change = changes.iter().find(|change| change.starts_with(key)).expect(key);
            !change.ends_with("(deploy)")
        };
        assert!(!is_edit("", "tls.mode") && !is_edit("", "listen.client"));
        assert!(is_edit("listen.client = ['https://0.0.0.0:1']", "listen.client"));
    }

    #[test]
    fn spelled_out_defaults_and_overridden_values_are_no_changes() {
        let defaults = render::init_config(Profile::Prod).expect("rendered");
        let seed = wanted("").to_config();
        let files = [(paths::CONFIG_FILE, &*defaults), (DROP_IN, &*seed)];
        assert_eq!(changes(&files, ""), [""; 0]);
    }

    #[test]
    fn baked_settings_are_no_edits_but_a_member_keeps_its_listeners() {
        let path = format!("{}/90-image.toml", paths::IMAGE_LAYERS);
        let baked = format!(
            "{}\nstorage.quota = '1GiB'\nlisten.metrics = ['http://127.0.0.1:9']",
            crate::config::BAKED_LAYER_HEADER
        );
        let seed = wanted("").to_config();
        let seeded = [(&*path, &*baked), (paths::CONFIG_FILE, "schema = 1"), (DROP_IN, &*seed)];
        assert_eq!(changes(&seeded, ""), [""; 0]);
        assert_eq!(
            changes(&seeded, "storage.quota = '3GiB'"),
            ["storage.quota \"1GiB\" -> \"3GiB\" (deploy)"]
        );

        let replaced = format!("listen.metrics [\"http://127.0.0.1:9\"] -> [\"http://0.0.0.0:2381\"] ({path})");
        assert!(changes(&seeded[..2], "").contains(&replaced));
    }

    #[test]
    fn image_defaults_stay_and_secrets_are_not_shown() {
        let image = format!("{}/00-machine.toml", paths::IMAGE_LAYERS);
        let own = wanted("").to_config();
        let files = [
            (&*image, "storage.quota = \"1GiB\""),
            (paths::CONFIG_FILE, &*own),
            (DROP_IN, "server.flags.discovery-password = \"hunter2\""),
        ];
        let expected = format!("server.flags.discovery-password (not shown) -> the default ({DROP_IN})");
        assert_eq!(changes(&files, ""), [expected]);
    }
}
