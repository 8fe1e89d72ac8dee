//! `provision first-boot`: determines the identity of this host. A systemd unit reruns the command until it succeeds.
//!
//! The same image boots on many hosts. The configuration of a single host comes from these sources; for each key the
//! first one that sets it wins:
//!
//! 1. credentials of the unit, from SMBIOS, `fw_cfg` or a container manager: `provision.config`, a part of the
//!    configuration, and `provision.name`;
//! 2. `/etc/holdfast/provision.d/50-user-data.toml`, written by cloud-init's `write_files`, or the
//!    `user-data` of a disk labelled `cidata`, if its first line is `#provision`;
//! 3. `local-hostname` in the `meta-data` of that disk, or the host name in its `user-data`, if that is cloud-init's;
//!    on Google's machines, which have no such disk, their metadata `user-data` and `provision-token`, and their name;
//! 4. `provision.name=` on the kernel command line, which every user of the host can read.
//!
//! The `cidata` disk also supplies root's SSH keys and the interface addresses, as Proxmox and virt-install write them.
//! The host gets its certificates with `provision.token`, which is either a credential or a file on that disk.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

use serde_json::json;

use super::bootstrap;
use super::cloud_config::{self, UserData};
use crate::clock;
use crate::commands::CommandError;
use crate::commands::cluster::join;
use crate::commands::shared::arguments::{
    BootstrapArguments, GlobalArguments, JoinArguments, MembershipArguments,
};
use crate::commands::shared::first_boot::{mark_done, write};
use crate::commands::shared::prepare::{WhenMissing, configuration, lock_host};
use crate::exit_code::Exit;
use crate::host::{
    ChildCommand, Host, HostError, RealHost, UnitAction, file_error, read_google_seed, read_seed,
    set_host_name,
};
use crate::output::{Output, sanitize};
use crate::paths::{self, SERVER_UNIT};
use crate::pki::{self, CertDir, JoinTarget, PkiError};
use crate::spec::{Cluster, MemberName, Spec, TimeSpan, TlsMode};

/// How long the initial members of a cluster wait for each other: hosts may be created one after the other.
const BOOTSTRAP_TIMEOUT: TimeSpan = TimeSpan::from_secs(24 * 3600);
/// The size limit of a systemd credential. Real credentials are much shorter.
const CREDENTIAL_BYTES_MAX: u64 = 256 << 10;
const COMMAND_LINE: &str = "/proc/cmdline";
/// The first line of user data meant for provision. User data for cloud-init starts with `#cloud-config`.
const USER_DATA_HEADER: &str = "#provision";
/// Pause between two attempts to reach the host that signs certificates.
const SIGNER_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How often to check whether certificates were installed.
const CERTIFICATES_POLL: Duration = Duration::from_secs(1);

/// The identity inputs that the boot environment provides.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct BootInputs {
    credential_config: Option<String>,
    credential_name: Option<String>,
    has_user_data: bool,
    seed: Seed,
    token: Option<String>,
    command_line: String,
}

/// The files on a disk labelled `cidata`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Seed {
    user_data: Option<String>,
    meta_data: Option<String>,
    network: Option<String>,
}

/// The identity derived from the [`BootInputs`].
#[derive(Clone, Debug, PartialEq, Eq)]
struct Identity {
    /// A description of where the identity came from, which is shown to the operator.
    source: &'static str,
    /// Configuration files by their names in `provision.d`.
    layers: Vec<(&'static str, String)>,
}

pub(crate) fn run(global: &GlobalArguments, output: &Output) -> Result<Exit, CommandError> {
    let inputs = read_boot_inputs()?;
    apply_seed(&inputs.seed, output)?;
    let identity = identify(&inputs).map_err(CommandError::Usage)?;
    for (name, text) in &identity.layers {
        write(&format!("{}/{name}", paths::CONFIG_LAYERS), text, 0o640)?;
    }
    let (spec, is_baked_config) = match configuration(global, WhenMissing::Refuse) {
        Ok(configuration) => (configuration.spec, configuration.drop_ins.is_empty()),
        // No boot source provided any settings, so the error means that the host has no configuration yet.
        Err(error) if identity.source == LOCAL_FILES => {
            return unconfigured(&error.to_string(), output);
        }
        Err(error) => {
            announce_failure(&identity, &error)?;
            return Err(error);
        }
    };
    if spec.cluster == Cluster::Unset {
        return unconfigured("cluster.mode is not set", output);
    }
    output.progress(&format!("This host is configured by {}", identity.source));
    // This image contains the complete configuration of one host. Everything is installed; it only remains to start the
    // server.
    let result =
        if identity.source == LOCAL_FILES && is_baked_config && spec.cluster == Cluster::Single {
            start_as_baked()
        } else {
            become_member(global, &inputs, &spec, output)
        };
    match &result {
        Ok(Exit::Done) => mark_done(identity.source)?,
        // The command has already logged what failed, so the message only refers to the journal.
        Ok(_) => announce(
            "This host is not a member yet. The reason: journalctl -u provision-first-boot\n\
             If it does not continue by itself: systemctl restart provision-first-boot",
        )?,
        Err(error) => announce_failure(&identity, error)?,
    }
    result
}

/// Applies the SSH keys and network configuration of a cloud-init seed disk. Parse errors are reported but not fatal.
fn apply_seed(seed: &Seed, output: &Output) -> Result<(), HostError> {
    match seed.user_data.as_deref().map(UserData::parse) {
        Some(Ok(Some(user_data))) => authorize_root_keys(&user_data.ssh_keys)?,
        Some(Err(why)) => output.progress(&format!("The seed's user-data is not YAML: {why}")),
        Some(Ok(None)) | None => {}
    }
    let networks = match seed.network.as_deref().map(cloud_config::networks) {
        Some(Ok(networks)) => networks,
        Some(Err(why)) => {
            output.progress(&format!("The seed's network-config is not used: {why}"));
            return Ok(());
        }
        None => return Ok(()),
    };
    let mut has_changed = false;
    for (number, text) in networks.iter().enumerate() {
        let path = format!("{}/10-seed-{number}.network", paths::NETWORK_DIR);
        if std::fs::read_to_string(&path).ok().as_ref() != Some(text) {
            write(&path, text, 0o644)?;
            has_changed = true;
        }
    }
    if has_changed {
        ChildCommand::new("networkctl")
            .arg("reload")
            .run_checked()?;
    }
    Ok(())
}

/// Adds keys to root's `authorized_keys`.
fn authorize_root_keys(keys: &[String]) -> Result<(), HostError> {
    let path = Path::new(paths::ROOT_KEYS);
    let mut text = std::fs::read_to_string(path).unwrap_or_default();
    let is_new = |key: &&String| !text.lines().any(|line| line == **key);
    let new: Vec<&String> = keys.iter().filter(is_new).collect();
    if new.is_empty() {
        return Ok(());
    }
    if !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    for key in new {
        text.push_str(key);
        text.push('\n');
    }
    let dir = path.parent().unwrap_or(Path::new("/"));
    if !dir.exists() {
        let made = DirBuilder::new().mode(0o700).create(dir);
        made.map_err(file_error("create", dir.display()))?;
    }
    write(paths::ROOT_KEYS, &text, 0o600)
}

fn start_as_baked() -> Result<Exit, CommandError> {
    let mut host = RealHost::open(None)?;
    host.act_on_unit(SERVER_UNIT, UnitAction::Enable)?;
    host.reload_manager()?;
    host.act_on_unit(SERVER_UNIT, UnitAction::Start)?;
    Ok(Exit::Done)
}

/// Makes the host a member.
fn become_member(
    global: &GlobalArguments,
    inputs: &BootInputs,
    spec: &Spec,
    output: &Output,
) -> Result<Exit, CommandError> {
    if let Some(name) = spec.fixed_name() {
        set_host_name(name)?;
    }
    get_certificates(global, inputs.token.as_deref(), spec, output)?;
    match &spec.cluster {
        Cluster::Join { .. } => {
            // Skip the backup: it would be saved on this host, whose disk may be too small for it.
            let arguments = JoinArguments {
                membership: MembershipArguments {
                    no_backup: true,
                    ..MembershipArguments::default()
                },
                undo: false,
            };
            join::run_join(global, &arguments, output)
        }
        _ => {
            let arguments = BootstrapArguments {
                plan: false,
                overwrite_drift: false,
                wait: BOOTSTRAP_TIMEOUT,
            };
            bootstrap::run(global, &arguments, output)
        }
    }
}

/// Gets this host's certificates in a cluster that has its own CA. A host with a token requests the certificates; a
/// host without a token waits until an operator has installed them.
fn get_certificates(
    global: &GlobalArguments,
    token: Option<&str>,
    spec: &Spec,
    output: &Output,
) -> Result<(), CommandError> {
    let is_alone = spec.cluster == Cluster::Single && token.is_none();
    if spec.tls.mode != TlsMode::ClusterCa || is_alone {
        return Ok(());
    }
    let dir = CertDir::for_host(&spec.tls);
    let host = pki::host_name();
    let is_missing_certificates = || {
        pki::missing_certificates(spec, &dir, &host, clock::unix_seconds())
            .is_some_and(|wanted| !wanted.roles.is_empty())
    };
    if !is_missing_certificates() {
        return Ok(());
    }
    if let Some(token) = token {
        let invitation: JoinTarget = token
            .trim()
            .parse()
            .map_err(|error| CommandError::Usage(format!("provision.token: {error}")))?;
        let mut last_error = String::new();
        loop {
            // Lock the host only during each attempt, so that an operator can install certificates between attempts.
            let joined = {
                let _lock = lock_host(global)?;
                if !is_missing_certificates() {
                    return Ok(());
                }
                pki::join(&dir, spec, &host, &invitation, clock::unix_seconds())
            };
            match joined {
                // The signing host may start later than this host, so keep retrying.
                Err(error @ PkiError::SignerUnreachable { .. }) => {
                    if error.to_string() != last_error {
                        last_error = error.to_string();
                        output.progress(&last_error);
                    }
                    std::thread::sleep(SIGNER_RETRY_INTERVAL);
                }
                // The token has expired or is for other hosts. Retrying would not help.
                Err(PkiError::Refused(why)) => {
                    return Err(CommandError::Usage(format!(
                        "this host's token was rejected: {why}. Create a new one on the host that signs (provision token create --allow NAME), and pass it to this host as provision.token"
                    )));
                }
                joined => {
                    let made = joined?.len();
                    output.progress(&format!("Received {made} certificates with the token"));
                    return Ok(());
                }
            }
        }
    }
    let text = "This host waits for certificates. On the first host of the cluster:\n\
                \x20   provision pki init\n\
                \x20   provision token create --allow NAME   # for each other host\n\
                On the other hosts: provision pki join TOKEN@HOST:2382, or the credential provision.token";
    announce(text)?;
    output.progress(text);
    while is_missing_certificates() {
        std::thread::sleep(CERTIFICATES_POLL);
    }
    Ok(())
}

/// Shows a failure on the console and after login.
fn announce_failure(identity: &Identity, error: &CommandError) -> Result<(), HostError> {
    // The unit's RestartPreventExitStatus lists the same exit codes, so systemd does not retry after them.
    let next = match error.exit() {
        Exit::BadConfiguration | Exit::ChangesPending | Exit::RefusedForSafety => {
            "Then: systemctl restart provision-first-boot"
        }
        _ => "It retries by itself.",
    };
    announce(&format!(
        "This host is not a member yet (configured by {}): {error}\n{next}",
        identity.source
    ))
}

/// The source label when the identity comes only from files that the host already has.
const LOCAL_FILES: &str = "its own files";

/// Derives the configuration files from what the environment provides.
///
/// # Errors
/// When a name is invalid.
fn identify(inputs: &BootInputs) -> Result<Identity, String> {
    let mut layers = Vec::new();
    let mut source = LOCAL_FILES;
    let name_layer = |name: &str, from: &str| {
        let name = MemberName::try_from(name.trim().to_owned())
            .map_err(|error| format!("{from}: {error}"))?;
        Ok::<_, String>(format!("[node]\nname = \"{name}\"\n"))
    };
    let on_command_line = inputs
        .command_line
        .split_whitespace()
        .find_map(|word| word.strip_prefix("provision.name="));
    if let Some(name) = on_command_line {
        let text = name_layer(name, "provision.name of the kernel's command line")?;
        // The name of this file sorts first, so the other sources override the kernel command line.
        layers.push(("40-command-line.toml", text));
        source = "the kernel's command line";
    }
    if let Some(name) = inputs.seed.meta_data.as_deref().and_then(local_host_name) {
        let text = name_layer(name, "local-hostname of the seed's meta-data")?;
        layers.push(("45-meta-data.toml", text));
        source = "the seed's meta-data";
    }
    // Parse errors are ignored here, because they were reported earlier.
    let user_data = inputs.seed.user_data.as_deref();
    if let Some(Ok(Some(parsed))) = user_data.map(UserData::parse)
        && let Some(name) = parsed.host_name
        && !layers.iter().any(|(file, _)| *file == "45-meta-data.toml")
    {
        let text = name_layer(&name, "hostname of the seed's user-data")?;
        layers.push(("45-meta-data.toml", text));
        source = "the seed's user-data";
    }
    if let Some(text) = user_data.and_then(provision_user_data) {
        layers.push(("50-user-data.toml", text.to_owned()));
        source = "the seed's user-data";
    }
    if inputs.has_user_data {
        source = "user data";
    }
    if let Some(config) = &inputs.credential_config {
        layers.push(("60-credential.toml", config.clone()));
        source = "the credential provision.config";
    }
    if let Some(name) = &inputs.credential_name {
        let text = name_layer(name, "the credential provision.name")?;
        layers.push(("61-credential-name.toml", text));
        if inputs.credential_config.is_none() {
            source = "the credential provision.name";
        }
    }
    Ok(Identity { source, layers })
}

/// Parses `local-hostname: NAME`, as tools for seed disks write it.
fn local_host_name(meta_data: &str) -> Option<&str> {
    let name = meta_data
        .lines()
        .find_map(|line| line.strip_prefix("local-hostname:"))?;
    Some(name.trim().trim_matches(['"', '\''])).filter(|name| !name.is_empty())
}

fn provision_user_data(user_data: &str) -> Option<&str> {
    let is_ours = user_data.lines().next()?.trim_end() == USER_DATA_HEADER;
    is_ours.then_some(user_data)
}

fn read_boot_inputs() -> Result<BootInputs, HostError> {
    let credential = |name: &str| -> Result<Option<String>, HostError> {
        let Some(dir) = std::env::var_os("CREDENTIALS_DIRECTORY") else {
            return Ok(None);
        };
        let path = Path::new(&dir).join(name);
        match std::fs::metadata(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Ok(metadata) if metadata.len() > CREDENTIAL_BYTES_MAX => {
                let error = std::io::Error::other("it is longer than 256 KiB");
                return Err(file_error("read the credential", path.display())(error));
            }
            _ => {}
        }
        let text = std::fs::read_to_string(&path)
            .map_err(file_error("read the credential", path.display()))?;
        Ok(Some(text))
    };
    let seed = read_seed([
        "user-data",
        "meta-data",
        "provision.token",
        "network-config",
    ])?;
    let [user_data, meta_data, seed_token, network] = match seed {
        Some(files) => files,
        None => match read_google_seed()? {
            Some(metadata) => {
                let meta_data = metadata
                    .name
                    .map(|name| format!("local-hostname: {name}\n"));
                [metadata.user_data, meta_data, metadata.token, None]
            }
            None => Default::default(),
        },
    };
    Ok(BootInputs {
        credential_config: credential("provision.config")?,
        credential_name: credential("provision.name")?,
        has_user_data: Path::new(paths::USER_DATA_LAYER).exists(),
        seed: Seed {
            user_data,
            meta_data,
            network,
        },
        token: credential("provision.token")?.or(seed_token),
        // The kernel command line is missing in some containers.
        command_line: std::fs::read_to_string(COMMAND_LINE).unwrap_or_default(),
    })
}

/// Handles a host without a configuration. The host stays up and shows what it needs, and the next boot checks again.
fn unconfigured(why: &str, output: &Output) -> Result<Exit, CommandError> {
    let id = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    let text = format!(
        "This host has no configuration yet ({why}).\n\
         Machine id {}. Provide one with the credentials provision.config and provision.name,\n\
         with a disk labelled cidata, with {}, or here:\n\
         \x20   provision init-config | less            # all settings\n\
         \x20   editor {}/50-site.toml    # set node.name and [cluster]\n\
         \x20   systemctl restart provision-first-boot",
        id.trim(),
        paths::USER_DATA_LAYER,
        paths::CONFIG_LAYERS,
    );
    announce(&text)?;
    output.result(json!({ "configured": false }));
    output.line(&text);
    Ok(Exit::Done)
}

/// Shows `text` on the console above the login prompt, and after login.
fn announce(text: &str) -> Result<(), HostError> {
    let text = sanitize(text);
    // agetty interprets backslashes as escapes, so replace them.
    let issue = text.replace('\\', "/");
    write(paths::ISSUE_FILE, &format!("{issue}\n\n"), 0o644)?;
    write(paths::MOTD_FILE, &format!("{text}\n"), 0o644)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{Layer, parse_layers};

    fn kernel_inputs() -> BootInputs {
        BootInputs {
            command_line: "root=/dev/vda1 quiet provision.name=from-kernel".to_owned(),
            ..BootInputs::default()
        }
    }

    /// The resulting name of a host, and its source.
    fn name_of(inputs: &BootInputs, user_data: Option<&str>) -> (Option<String>, &'static str) {
        let identity = identify(inputs).expect("good");
        let mut layers: Vec<Layer> = identity
            .layers
            .iter()
            .map(|(name, text)| Layer {
                name: (*name).to_owned(),
                text: text.clone(),
            })
            .collect();
        layers.extend(user_data.map(|text| Layer {
            name: "50-user-data.toml".to_owned(),
            text: text.to_owned(),
        }));
        layers.sort_by(|left, right| left.name.cmp(&right.name));
        let (spec, _) = parse_layers(&layers, None).expect("good");
        (spec.fixed_name().map(str::to_owned), identity.source)
    }

    fn named(name: &str, source: &'static str) -> (Option<String>, &'static str) {
        (Some(name.to_owned()), source)
    }

    #[test]
    fn node_name_prefers_credential_then_user_data_then_kernel_command_line() {
        let mut inputs = kernel_inputs();
        assert_eq!(
            name_of(&inputs, None),
            named("from-kernel", "the kernel's command line")
        );
        inputs.has_user_data = true;
        let user_data = Some("[node]\nname = \"from-user-data\"\n");
        assert_eq!(
            name_of(&inputs, user_data),
            named("from-user-data", "user data")
        );
        inputs.credential_config = Some("[node]\nname = \"from-config\"\n".to_owned());
        let source = "the credential provision.config";
        assert_eq!(name_of(&inputs, user_data), named("from-config", source));
        inputs.credential_name = Some("from-credential\n".to_owned());
        assert_eq!(
            name_of(&inputs, user_data),
            named("from-credential", source)
        );
        assert_eq!(name_of(&BootInputs::default(), None), (None, LOCAL_FILES));
    }

    #[test]
    fn node_name_from_seed_prefers_provision_config_then_meta_data_then_cloud_config() {
        let seeded = |user_data: &str, meta_data: &str| {
            let seed = Seed {
                user_data: Some(user_data.to_owned()),
                meta_data: Some(meta_data.to_owned()),
                network: None,
            };
            let inputs = BootInputs {
                seed,
                ..kernel_inputs()
            };
            name_of(&inputs, None)
        };
        let meta_data = "instance-id: i-1\nlocal-hostname: \"from-meta\"\n";
        assert_eq!(
            seeded("#provision\n[node]\nname = \"from-seed\"\n", meta_data),
            named("from-seed", "the seed's user-data")
        );
        assert_eq!(
            seeded("#cloud-config\nhostname: x\n", meta_data),
            named("from-meta", "the seed's meta-data")
        );
        assert_eq!(
            seeded(
                "#cloud-config\nhostname: from-cloud\n",
                "instance-id: i-1\n"
            ),
            named("from-cloud", "the seed's user-data")
        );
        assert_eq!(
            seeded("", "instance-id: i-1\nlocal-hostname:\n"),
            named("from-kernel", "the kernel's command line")
        );
    }

    #[test]
    fn invalid_name_error_names_its_source() {
        for bad in ["a b", "", "a\"\n[x]", "ü"] {
            let inputs = BootInputs {
                credential_name: Some(bad.to_owned()),
                ..BootInputs::default()
            };
            let error = identify(&inputs).expect_err(bad);
            assert!(
                error.starts_with("the credential provision.name"),
                "{error}"
            );
        }
    }
}
