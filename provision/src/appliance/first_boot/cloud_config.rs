//! Reads from cloud-init's user data what the first boot itself needs: the host name, SSH keys, and files of the
//! configuration. On hosts with cloud-init, that applies everything else.

use std::path::{Component, Path, PathBuf};

use serde_json::Value;

use super::parts::{SEED_BYTES_MAX, decode_base64, gunzip};
use crate::paths;

/// The keys of an entry of `write_files`, besides those for its content.
const FILE_KEYS: [&str; 6] = ["path", "owner", "permissions", "encoding", "append", "defer"];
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
    byobu_by_default create_hostname_file fan landscape launch-index lxd snap";

/// The supported fields of cloud-init user data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UserData {
    /// The host name, without its domain.
    pub(crate) host_name: Option<String>,
    /// The host name with its domain, if the document has one.
    pub(super) fqdn: Option<String>,
    /// The SSH keys of all accounts.
    pub(crate) ssh_keys: Vec<String>,
    /// Those that are meant for root.
    pub(super) root_keys: Vec<String>,
    /// The entries of `write_files`.
    pub(super) files: Vec<SeedFile>,
    /// Restricts the document to one of the instances that were launched together.
    pub(super) launch_index: Option<u64>,
    /// The top-level keys, except those that are switched off.
    pub(super) keys: Vec<String>,
}

/// An entry of `write_files`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SeedFile {
    /// Absolute and normalised.
    pub(super) path: String,
    pub(super) content: FileContent,
    /// Whether cloud-init writes it only in its last stage, which may be after the server has started.
    pub(super) is_deferred: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FileContent {
    /// Replaces the file.
    Text(String),
    Appended(String),
    /// Only cloud-init can know it, for this reason.
    Unknown(String),
    /// Nothing can write the intended content in time, for this reason.
    Invalid(&'static str),
}

impl UserData {
    /// Parses a cloud-config.
    ///
    /// # Errors
    /// When the text is not a YAML mapping.
    pub(crate) fn parse(text: &str) -> Result<UserData, String> {
        let document = yaml(text)?;
        if !document.is_object() && !document.is_null() {
            return Err("it is not a YAML mapping".to_owned());
        }

        let files = &document["write_files"];
        if !files.is_array() && files.to_string().contains(paths::CONFIG_DIR) {
            return Err("write_files must be a list, in which each entry begins with \"- path:\"".to_owned());
        }

        let full_names = ["fqdn", "hostname"].iter().filter_map(|key| document[key].as_str());
        let fqdn = full_names
            .map(|name| name.trim_end_matches('.'))
            .find(|name| name.contains('.'));
        let name = ["hostname", "fqdn"].iter().find_map(|key| document[key].as_str());
        let host = name.and_then(|name| name.split('.').next());
        let accounts = std::iter::once(&document).chain(items(&document["users"]));
        let mut ssh_keys: Vec<String> = accounts.flat_map(authorized_keys).collect();
        ssh_keys.dedup();

        let keys = document
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(_, value)| **value != false);
        Ok(UserData {
            files: items(files).filter_map(seed_file).collect(),
            launch_index: document["launch-index"].as_u64(),
            host_name: host.filter(|host| !host.is_empty()).map(str::to_owned),
            fqdn: fqdn.map(str::to_owned),
            ssh_keys,
            root_keys: root_keys(&document),
            keys: keys.map(|(key, _)| key.clone()).collect(),
        })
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

/// Whether this is a file of the configuration, or the document of `provision seeds`.
pub(super) fn is_our_file(path: &str) -> bool {
    let path = Path::new(path);
    path.parent() == Some(paths::CONFIG_LAYERS.as_ref())
        || [paths::CONFIG_FILE, paths::SEED_FILE].map(Path::new).contains(&path)
}

fn seed_file(entry: &Value) -> Option<SeedFile> {
    let (is_appended, is_deferred) = (is_true(&entry["append"]), is_true(&entry["defer"]));
    let has_source = !entry["source"].is_null();
    let has_other_key = entry.as_object()?.keys().any(|key| !FILE_KEYS.contains(&key.as_str()));

    let content = if is_deferred && (is_appended || has_source) {
        FileContent::Invalid("with defer, cloud-init would write it after the server has started")
    } else if has_source {
        FileContent::Unknown("only cloud-init fetches a source".to_owned())
    } else if entry.get("content").is_none() && has_other_key {
        FileContent::Invalid("its entry has an unknown key, and no content")
    } else {
        match decoded_content(entry) {
            Some(text) if is_appended => FileContent::Appended(text),
            Some(text) => FileContent::Text(text),
            None => FileContent::Unknown("its content is not text in the given encoding".to_owned()),
        }
    };
    Some(SeedFile {
        path: normalise(entry["path"].as_str()?),
        content,
        is_deferred,
    })
}

/// Follows cloud-init's `cc_write_files.py`, which takes an unknown encoding for plain text.
fn decoded_content(entry: &Value) -> Option<String> {
    if entry["content"].is_null() {
        return Some(String::new());
    }
    let content = entry["content"].as_str()?;
    let encoding = entry["encoding"].as_str().unwrap_or_default().to_ascii_lowercase();
    let bytes = match encoding.trim() {
        "b64" | "base64" => decode_base64(content)?,
        "gz+b64" | "gz+base64" | "gzip+b64" | "gzip+base64" => gunzip(&decode_base64(content)?, SEED_BYTES_MAX).ok()?,
        "gz" | "gzip" => return None,
        _ => content.into(),
    };
    String::from_utf8(bytes).ok()
}

/// cloud-init's `util.is_true`.
fn is_true(value: &Value) -> bool {
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_ascii_lowercase);
    ["true", "1", "on", "yes"].contains(&text.trim())
}

/// Python's `abspath` in the directory `/`.
fn normalise(path: &str) -> String {
    let mut normal = PathBuf::from("/");
    for component in Path::new(path).components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => {
                normal.pop();
            }
            _ => {}
        }
    }
    normal.display().to_string()
}

/// Parses only the block `ssh_authorized_keys`, so that a mistake elsewhere in the text does not lock the operator out.
pub(super) fn top_level_ssh_keys(text: &str) -> Vec<String> {
    let mut lines = text
        .lines()
        .skip_while(|line| !line.starts_with("ssh_authorized_keys:"));
    let mut block: Vec<&str> = lines.next().into_iter().collect();
    block.extend(lines.take_while(|line| line.is_empty() || line.starts_with([' ', '-', '#'])));
    yaml(&block.join("\n")).map_or_else(|_| Vec::new(), |document| authorized_keys(&document))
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

pub(crate) fn yaml(text: &str) -> Result<Value, String> {
    serde_saphyr::from_str(text).map_err(|error| {
        // The further lines quote the text, which may have secrets.
        let message = error.to_string();
        if message.lines().next().is_some_and(|line| line.contains("!!binary")) {
            return "a value with the tag !!binary is not text; leave out the tag, and write encoding: gz+b64"
                .to_owned();
        }
        format!("it is not YAML: {}", message.lines().next().unwrap_or_default())
    })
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
    fn settings_that_would_be_missed_are_an_error_with_the_cause() {
        let path = paths::CONFIG_FILE;
        for (files, cause) in [
            (format!("{{ path: {path}, content: a }}"), "must be a list"),
            (
                format!("[{{ path: {path}, encoding: gzip, content: !!binary H4sIAAAAAAAA }}]"),
                "gz+b64",
            ),
        ] {
            let error = UserData::parse(&format!("write_files: {files}")).expect_err(cause);
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn parses_proxmox_and_virt_install_user_data() {
        let proxmox = "#cloud-config\nhostname: db-1\nmanage_etc_hosts: true\nfqdn: db-1.example.net\nuser: admin\nssh_authorized_keys:\n  - ssh-ed25519 AAAA a@b\nchpasswd:\n  expire: False\nusers:\n  - default\npackage_upgrade: true\n";
        let virt_install = "#cloud-config\nusers:\n  - default\n  - name: root\n    ssh-authorized-keys:\n      - ssh-ed25519 AAAA a@b\nfqdn: db-1.example.net\n";
        for text in [proxmox, virt_install] {
            let document = UserData::parse(text).expect("YAML");
            assert_eq!(document.host_name.as_deref(), Some("db-1"), "{text}");
            assert_eq!(document.fqdn.as_deref(), Some("db-1.example.net"), "{text}");
            assert_eq!(document.ssh_keys, ["ssh-ed25519 AAAA a@b"], "{text}");
        }
        let empty = UserData::parse("#cloud-config\n").expect("an empty document");
        assert_eq!(empty, UserData::default());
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
            let document = UserData::parse(&text).expect("YAML");
            assert_eq!(document.root_keys, expected, "{accounts}");
        }
    }

    #[test]
    fn keys_without_effect_are_listed() {
        let text = "#cloud-config\nhostname: a\nruncmd: []\nwrite_file: []\nssh_pwauth: true\n";
        let document = UserData::parse(text).expect("YAML");
        assert_eq!(document.unused_keys(true), ["ssh_pwauth", "write_file"]);
        assert_eq!(document.unused_keys(false), ["runcmd", "ssh_pwauth", "write_file"]);
    }
}
