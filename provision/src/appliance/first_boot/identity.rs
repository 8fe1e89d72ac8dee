//! Derives the host's configuration files from the boot inputs.

use super::hostname::IMAGE_HOST_NAME;
use super::inputs::BootInputs;
use crate::command::CommandError;
use crate::config::MemberName;
use crate::paths;

/// The names of the files for the `#provision` parts, without their ends.
const VENDOR_DATA_STEM: &str = "48-vendor-data";
const USER_DATA_STEM: &str = "50-user-data";

/// The identity derived from the [`BootInputs`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    /// A description of where the identity came from, which is shown to the operator.
    pub(super) source: &'static str,
    /// Configuration files by their names in `provision.d`.
    pub(super) layers: Vec<(String, String)>,
}

/// The source label when the identity comes only from files that the host already has.
pub(super) const LOCAL_FILES: &str = "its own files";

/// Derives the configuration files from what the environment provides.
///
/// # Errors
/// When a name is invalid.
pub(super) fn identify(inputs: &BootInputs) -> Result<Identity, CommandError> {
    let mut layers = Vec::new();
    let mut source = LOCAL_FILES;
    let name_layer = |name: &str, from: &str| {
        let name = MemberName::try_from(name.trim().to_owned())
            .map_err(|error| CommandError::usage(format!("{from}: {error}")))?;
        Ok::<_, CommandError>(format!("[node]\nname = \"{name}\"\n"))
    };
    let on_command_line = inputs
        .command_line
        .split_whitespace()
        .find_map(|word| word.strip_prefix("provision.name="));
    if let Some(name) = on_command_line {
        let text = name_layer(name, "provision.name of the kernel's command line")?;
        // The name of this file sorts first, so the other sources override the kernel command line.
        layers.push(("40-command-line.toml".to_owned(), text));
        source = "the kernel's command line";
    }
    // The configuration in a cluster's seed has the name, and stays the host's only file.
    let seed = (!inputs.has_cluster_seed).then_some(&inputs.seed);

    // As in cloud-init, the user data's name comes first. Without metadata, VMware's data source reports the name that the
    // guest already has.
    if let Some(name) = seed.and_then(|seed| seed.user_data.host_name()) {
        let text = name_layer(name, "hostname of the seed's user-data")?;
        layers.push(("45-meta-data.toml".to_owned(), text));
        source = "the seed's user-data";
    } else if let Some(name) = seed.and_then(|seed| seed.host_name.as_deref())
        && (name != IMAGE_HOST_NAME || on_command_line.is_none())
    {
        let text = name_layer(name, "local-hostname of the seed's meta-data")?;
        layers.push(("45-meta-data.toml".to_owned(), text));
        source = "the seed's meta-data";
    }

    // Proxmox replaces its own user data, with the name and the keys, by a custom one; vendor data is added to it.
    let files = inputs.seed.files();
    for (data, stem, label) in [
        (&inputs.seed.vendor_data, VENDOR_DATA_STEM, "the seed's vendor-data"),
        (&inputs.seed.user_data, USER_DATA_STEM, "the seed's user-data"),
    ] {
        // A part must not replace a file of `write_files`, such as that of `provision seeds`.
        let is_free = |name: &String| !files.contains_key(&format!("{}/{name}", paths::CONFIG_LAYERS));
        let names = (1..).map(|number| part_name(stem, number)).filter(is_free);
        layers.extend(names.zip(data.settings.iter().cloned()));
        if !data.settings.is_empty() {
            source = label;
        }
    }
    if inputs.has_user_data {
        source = "user data";
    }
    if let Some(config) = &inputs.credential_config {
        layers.push(("60-credential.toml".to_owned(), config.clone()));
        source = "the credential provision.config";
    }
    if let Some(name) = &inputs.credential_name {
        let text = name_layer(name, "the credential provision.name")?;
        layers.push(("61-credential-name.toml".to_owned(), text));
        if inputs.credential_config.is_none() {
            source = "the credential provision.name";
        }
    }
    Ok(Identity { source, layers })
}

/// The names sort in the order of their numbers.
fn part_name(stem: &str, number: usize) -> String {
    if number == 1 {
        format!("{stem}.toml")
    } else {
        format!("{stem}_part{number:03}.toml")
    }
}

/// Whether this file in `provision.d` is from a second or later `#provision` part.
pub(super) fn is_further_part(name: &str) -> bool {
    let number = |stem: &str| name.strip_prefix(stem)?.strip_prefix("_part")?.strip_suffix(".toml");
    let mut numbers = [VENDOR_DATA_STEM, USER_DATA_STEM].into_iter().filter_map(number);
    numbers.any(|number| number.parse::<usize>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::super::inputs::Seed;
    use super::super::parts::unpack;
    use super::super::seed_data::SeedData;
    use super::*;
    use crate::config::{Layer, parse_layers};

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
                name: name.clone(),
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
        assert_eq!(name_of(&inputs, user_data), named("from-user-data", "user data"));
        inputs.credential_config = Some("[node]\nname = \"from-config\"\n".to_owned());
        let source = "the credential provision.config";
        assert_eq!(name_of(&inputs, user_data), named("from-config", source));
        inputs.credential_name = Some("from-credential\n".to_owned());
        assert_eq!(name_of(&inputs, user_data), named("from-credential", source));
        assert_eq!(name_of(&BootInputs::default(), None), (None, LOCAL_FILES));
    }

    #[test]
    fn node_name_from_seed_prefers_provision_config_then_cloud_config_then_meta_data() {
        let seeded = |user_data: &str, host_name: Option<&str>| {
            let seed = Seed {
                user_data: SeedData::new("user-data", &unpack(user_data.as_bytes())),
                host_name: host_name.map(str::to_owned),
                ..Seed::default()
            };
            let inputs = BootInputs {
                seed,
                ..kernel_inputs()
            };
            name_of(&inputs, None)
        };
        let meta_data = Some("from-meta");
        assert_eq!(
            seeded("#provision\n[node]\nname = \"from-seed\"\n", meta_data),
            named("from-seed", "the seed's user-data")
        );
        assert_eq!(
            seeded("#cloud-config\n", meta_data),
            named("from-meta", "the seed's meta-data")
        );
        assert_eq!(
            seeded("#cloud-config\nhostname: from-cloud\n", meta_data),
            named("from-cloud", "the seed's user-data")
        );
        assert_eq!(
            seeded("", Some(IMAGE_HOST_NAME)),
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
                error.to_string().starts_with("the credential provision.name"),
                "{error}"
            );
        }
    }
}
