//! Reads from cloud-init's user data what the first boot itself needs: the host name, SSH keys, and files of the
//! configuration. On hosts with cloud-init, that applies everything else.

use std::collections::BTreeMap;

use serde_json::Value;

/// First line of user data in this format.
const HEADER: &str = "#cloud-config";
/// The keys that [`UserData`] has a field for.
const OWN_KEYS: &str = "hostname fqdn preserve_hostname users ssh_authorized_keys ssh-authorized-keys write_files";
/// The further keys of the modules that Debian's cloud-init runs. It ignores all others without a message.
const CLOUD_INIT_KEYS: &str = "\
    allow_public_ssh_keys apt apt_pipelining apt_reboot_if_required apt_update apt_upgrade authkey_hash bootcmd ca-certs \
    ca_certs chef chpasswd cloud_config_modules cloud_final_modules cloud_init_modules device_aliases disable_ec2_metadata \
    disable_root_opts disk_setup final_message fs_setup groups growpart keyboard locale locale_configfile manage_etc_hosts \
    mcollective merge_how merge_type mount_default_fields mounts no_ssh_fingerprints ntp output package_reboot_if_required \
    package_update package_upgrade packages password phone_home power_state prefer_fqdn_over_hostname \
    puppet random_seed reporting resize_rootfs rsyslog runcmd salt_minion ssh ssh_deletekeys ssh_genkeytypes ssh_import_id \
    ssh_keys ssh_publish_hostkeys ssh_quiet_keygen swap system_info timezone updates user vendor_data \
    byobu_by_default create_hostname_file fan landscape lxd snap";

/// The supported fields of cloud-init user data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UserData {
    /// The host name, without its domain.
    pub(crate) host_name: Option<String>,
    /// The SSH keys of all accounts.
    pub(crate) ssh_keys: Vec<String>,
    /// Those that are meant for root.
    pub(super) root_keys: Vec<String>,
    /// The contents of `write_files`, by path; `None` unless it is plain text that replaces the file.
    pub(crate) files: BTreeMap<String, Option<String>>,
    /// The top-level keys, except those that are switched off.
    pub(super) keys: Vec<String>,
}

impl UserData {
    /// Parses user data; `None` if it has another format.
    ///
    /// # Errors
    /// When the text is not valid YAML.
    pub(crate) fn parse(text: &str) -> Result<Option<UserData>, String> {
        if text.lines().next().is_none_or(|line| line.trim_end() != HEADER) {
            return Ok(None);
        }
        let document = yaml(text)?;
        let name = ["hostname", "fqdn"].iter().find_map(|key| document[key].as_str());
        let host = name.and_then(|name| name.split('.').next());
        let accounts = std::iter::once(&document).chain(items(&document["users"]));
        let mut ssh_keys: Vec<String> = accounts.flat_map(authorized_keys).collect();
        ssh_keys.dedup();
        let files = items(&document["write_files"]).filter_map(|file| {
            let is_plain = file["encoding"].as_str().is_none_or(|it| it == "text/plain");
            let content = file["content"]
                .as_str()
                .map(str::to_owned)
                .filter(|_| is_plain && file["append"] != true);
            Some((file["path"].as_str()?.to_owned(), content))
        });
        let keys = document
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(_, value)| **value != false);
        Ok(Some(UserData {
            files: files.collect(),
            host_name: host.filter(|host| !host.is_empty()).map(str::to_owned),
            ssh_keys,
            root_keys: root_keys(&document),
            keys: keys.map(|(key, _)| key.clone()).collect(),
        }))
    }

    /// Whether a top-level key is present, and not switched off.
    pub(super) fn has(&self, key: &str) -> bool {
        self.keys.iter().any(|present| present == key)
    }

    /// The top-level keys that have no effect. `ssh_pwauth` and `disable_root` are among them: our images accept only
    /// keys, and have only root.
    pub(crate) fn unused_keys(&self, has_cloud_init: bool) -> Vec<&str> {
        let further = if has_cloud_init { CLOUD_INIT_KEYS } else { "" };
        let known = || OWN_KEYS.split(' ').chain(further.split(' '));
        let mut unused: Vec<&str> = self
            .keys
            .iter()
            .map(String::as_str)
            .filter(|key| known().all(|it| it != *key))
            .collect();
        unused.sort_unstable();
        unused
    }
}

fn authorized_keys(account: &Value) -> Vec<String> {
    let lists = ["ssh_authorized_keys", "ssh-authorized-keys"].map(|name| &account[name]);
    lists
        .into_iter()
        .flat_map(strings)
        .filter(|key| is_single_line(key))
        .collect()
}

fn root_keys(document: &Value) -> Vec<String> {
    let is_root = |account: &Value| account == "root" || account["name"] == "root";
    let own = items(&document["users"]).filter(|account| is_root(account));
    let mut keys: Vec<String> = own.flat_map(authorized_keys).collect();

    // Keys at the top level belong to the default account.
    let names_no_account = ["user", "users", "system_info"]
        .iter()
        .all(|key| document[key].is_null());
    if names_no_account || is_root(&document["user"]) || document["disable_root"] == false {
        keys.extend(authorized_keys(document));
    }
    keys
}

pub(super) fn yaml(text: &str) -> Result<Value, String> {
    serde_saphyr::from_str(text).map_err(|error| error.to_string())
}

/// The items of a list; none if the value is not a list.
fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The strings in a value that is either a single string or a list of strings.
fn strings(value: &Value) -> Vec<String> {
    std::iter::once(value)
        .chain(items(value))
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}

fn is_single_line(text: &str) -> bool {
    !text.trim().is_empty() && !text.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proxmox_and_virt_install_user_data() {
        let proxmox = "#cloud-config\nhostname: db-1\nmanage_etc_hosts: true\nfqdn: db-1.example.net\nuser: admin\nssh_authorized_keys:\n  - ssh-ed25519 AAAA a@b\nchpasswd:\n  expire: False\nusers:\n  - default\npackage_upgrade: true\n";
        let virt_install = "#cloud-config\nusers:\n  - default\n  - name: root\n    ssh-authorized-keys:\n      - ssh-ed25519 AAAA a@b\nfqdn: db-1.example.net\n";
        for text in [proxmox, virt_install] {
            let document = UserData::parse(text).expect("YAML").expect("the format");
            assert_eq!(document.host_name.as_deref(), Some("db-1"), "{text}");
            assert_eq!(document.ssh_keys, ["ssh-ed25519 AAAA a@b"], "{text}");
        }
        assert_eq!(UserData::parse("#provision\n[node]\n"), Ok(None));
        assert_eq!(UserData::parse(""), Ok(None));
        let empty = UserData::parse("#cloud-config\n").expect("an empty document");
        assert_eq!(empty, Some(UserData::default()));
        assert!(UserData::parse("#cloud-config\n[").is_err());
    }

    #[test]
    fn keys_of_other_accounts_are_not_meant_for_root() {
        for (accounts, expected) in [
            ("", &["top"][..]),
            ("user: root", &["top"]),
            ("user: admin", &[]),
            ("system_info: { default_user: { name: admin } }", &[]),
            ("users: [default]\ndisable_root: false", &["top"]),
            ("users: [{ name: monitoring, ssh_authorized_keys: [other] }]", &[]),
            ("users: [default, { name: root, ssh_authorized_keys: [own] }]", &["own"]),
        ] {
            let text = format!("#cloud-config\nssh_authorized_keys: [top]\n{accounts}\n");
            let document = UserData::parse(&text).expect("YAML").expect("the format");
            assert_eq!(document.root_keys, expected, "{accounts}");
        }
    }

    #[test]
    fn keys_without_effect_are_listed() {
        let text = "#cloud-config\nhostname: a\nruncmd: []\nwrite_file: []\nssh_pwauth: true\n";
        let document = UserData::parse(text).expect("YAML").expect("the format");
        assert_eq!(document.unused_keys(true), ["ssh_pwauth", "write_file"]);
        assert_eq!(document.unused_keys(false), ["runcmd", "ssh_pwauth", "write_file"]);
    }
}
