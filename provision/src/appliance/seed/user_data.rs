//! Renders each host's user data.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Enrollment, SeedDocument};
use crate::cluster_file::HostEntry;
use crate::cluster_file::seed::SeedSettings;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::TlsMode;
use crate::paths::{SEED_FILE, USER_DATA_LAYER};
use crate::pki::{self, SIGNER_PORT, TokenSecret};

/// The limit of Google's metadata, and of the first boot of 0.4.0.
const USER_DATA_BYTES_MAX: usize = 256 << 10;

/// The inputs of a set of seeds that do not come from the cluster file.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Secrets {
    /// When the lifetimes began, in Unix seconds.
    created_at: u64,
    /// The token of each host but the first, by name.
    tokens: BTreeMap<String, TokenSecret>,
}

/// A host with its checked `[seed]` settings.
pub(super) struct SeededHost<'a> {
    pub(super) entry: &'a HostEntry,
    pub(super) settings: SeedSettings,
}

impl Secrets {
    pub(super) fn new(now: u64) -> Secrets {
        Secrets {
            created_at: now,
            tokens: BTreeMap::new(),
        }
    }

    pub(super) fn expiry(&self, host: &SeededHost<'_>) -> u64 {
        let lifetime = host.settings.lifetime.as_duration().as_secs();
        self.created_at.saturating_add(lifetime)
    }

    /// The host's token, which is generated on first use.
    fn token(&mut self, host: &SeededHost<'_>) -> Result<TokenSecret, CommandError> {
        let token = self.tokens.entry(host.entry.name.to_string());
        Ok(token.or_insert(TokenSecret::generate()?).clone())
    }
}

/// Checks that these hosts can form a cluster from seeds. Paths are relative to `base`.
pub(super) fn check_hosts<'a>(entries: &'a [HostEntry], base: &Path) -> Result<Vec<SeededHost<'a>>, CommandError> {
    if entries.len() < 2 {
        return Err(CommandError::bad_configuration(
            "seeds need at least two hosts, because a single host cannot tell its first boot from a rebuild, and \
             would serve an empty store",
        )
        .hint(Hint::run(
            "use the single-node image, or",
            shell_command!["provision", "deploy", "FILE"],
        )));
    }
    let mut hosts: Vec<SeededHost<'_>> = Vec::new();
    for entry in entries {
        let settings = SeedSettings::of(entry, base)?;
        if let Some(path) = settings.missing_files.first() {
            let cause = format!("ssh_keys: cannot read {}, which does not exist", path.display());
            return Err(entry.origins.locate(&["seed"], CommandError::bad_configuration(cause)));
        }
        hosts.push(SeededHost { entry, settings });
    }
    Ok(hosts)
}

/// The user data of all hosts, in their order. Adds the tokens that `secrets` lacks.
pub(super) fn render_all(hosts: &[SeededHost<'_>], secrets: &mut Secrets) -> Result<Vec<String>, CommandError> {
    let signer = format!("https://{}:{SIGNER_PORT}", hosts[0].entry.address);
    let mut texts = Vec::new();
    for (index, host) in hosts.iter().enumerate() {
        let enrollment = if host.entry.spec.tls.mode != TlsMode::ClusterCa {
            None
        } else if index == 0 {
            let mut tokens = Vec::new();
            for other in &hosts[1..] {
                let token = secrets.token(other)?;
                tokens.push(token.seed_record(certificate_names(other.entry), secrets.expiry(other)));
            }
            Some(Enrollment::CreateCa { tokens })
        } else {
            Some(Enrollment::Join {
                signer: signer.clone(),
                token: secrets.token(host)?,
            })
        };
        let document = SeedDocument {
            expires_at: secrets.expiry(host),
            enrollment,
            network_config: host.settings.network_config.clone(),
        };
        texts.push(render(host, &document)?);
    }
    Ok(texts)
}

/// The host's name, and all names in its certificates.
fn certificate_names(HostEntry { name, spec, .. }: &HostEntry) -> Vec<String> {
    let roles = spec.tls.roles().iter();
    let mut names = vec![name.to_string()];
    names.extend(roles.flat_map(|role| pki::names(spec, *role, name.as_str())));
    names.sort();
    names.dedup();
    names
}

fn render(host: &SeededHost<'_>, document: &SeedDocument) -> Result<String, CommandError> {
    // The record of a set has the digest of this text, so the layout of a YAML library would invalidate existing seeds.
    // JSON is valid YAML.
    let name = Value::from(host.entry.name.as_str());
    let mut text = format!(
        "#cloud-config\n# Written by provision seeds. Keep it secret until the cluster has formed.\nhostname: {name}\n"
    );
    if !host.settings.ssh_keys.is_empty() {
        text.push_str("disable_root: false\nssh_authorized_keys:\n");
        for key in &host.settings.ssh_keys {
            text.push_str(&format!("  - {}\n", Value::from(key.as_str())));
        }
    }
    text.push_str("write_files:\n");
    let document = serde_json::to_string(document).expect("it has only plain values");
    for (path, mode, content) in [
        (USER_DATA_LAYER, "0640", host.entry.config_text()),
        (SEED_FILE, "0600", format!("{document}\n")),
    ] {
        text.push_str(&format!(
            "  - path: {path}\n    permissions: \"{mode}\"\n    content: |+\n"
        ));
        for line in content.split_terminator('\n') {
            text.push_str(&format!("      {line}\n"));
        }
    }
    let invalid = |why: &str| CommandError::bad_configuration(format!("the seed of {}: {why}", host.entry.name));
    // YAML would read these as line breaks, or reject them.
    let is_unsafe =
        |c: char| (c.is_control() && !"\n\t".contains(c)) || "\u{2028}\u{2029}\u{feff}\u{fffe}\u{ffff}".contains(c);
    if text.contains(is_unsafe) {
        return Err(invalid("a setting or SSH key has a control character").hint(Hint::text("remove it")));
    }
    if text.len() > USER_DATA_BYTES_MAX {
        return Err(invalid("it is longer than 256 KiB; list fewer SSH keys"));
    }
    Ok(text)
}
