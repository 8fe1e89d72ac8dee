//! Stores an image's settings as the defaults of its hosts.
//!
//! They go into [`IMAGE_LAYERS`], where a seed, an edit and `provision deploy` can each override single keys. The host's
//! own `provision.toml` is the commented file that other hosts have, so that the same edits work on both.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use provision_base::config_layers::merged;
use toml::{Table, Value};

use crate::command::CommandError;
use crate::config::{BAKED_LAYER_HEADER, Layer, is_baked_layer};
use crate::desired::RenderError;
use crate::desired::render::commented_out_config;
use crate::host::{HostError, file_error, remove_if_present};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{Configuration, image_layers, layered_above};
use crate::paths::{BAKED_CONFIG, CONFIG_FILE, IMAGE_LAYERS};
use crate::setup::first_boot_state::write;

const LAYER_STEM: &str = "90-image";
/// The line of a host's `provision.toml` that refers to the image's settings starts with this.
const REFERENCE: &str = "# The comments show the values of this host's image, which are set in ";

/// The settings of an image that is being baked.
pub(super) struct ImageSettings {
    /// The name of their file, for messages.
    name: String,
    text: String,
    /// The guest's other defaults.
    below: Vec<Layer>,
    /// What an earlier attempt has stored.
    earlier: Vec<Layer>,
}

impl ImageSettings {
    /// `text` is the content of the file `name`.
    pub(super) fn new(tree: &GlobalArguments, name: String, mut text: String) -> Result<ImageSettings, CommandError> {
        let (earlier, below): (Vec<Layer>, _) = image_layers(tree)?
            .into_iter()
            .partition(|layer| is_baked_layer(&layer.text));

        // A template may name the host's own file, from which an earlier attempt has already moved the settings.
        if text.lines().any(|line| line.starts_with(REFERENCE))
            && let Some(layer) = earlier.last()
            && let (Ok(moved), Ok(kept)) = (layer.text.parse(), text.parse())
        {
            text = merged(moved, kept).to_string();
        }
        Ok(ImageSettings {
            name,
            text,
            below,
            earlier,
        })
    }

    /// The configuration that the image will have, including the guest's files in `provision.d`.
    pub(super) fn configuration(&self, tree: &GlobalArguments) -> Result<Configuration, CommandError> {
        layered_above(tree, self.below.clone(), self.name.clone(), self.text.clone())
    }

    /// Writes the files into the guest, and returns the path of the defaults. The configuration must be valid.
    pub(super) fn install(&self) -> Result<String, CommandError> {
        let path = layer_path(&self.below);
        let all: Table = self.text.parse().expect("the configuration is valid");

        // In this order, a repetition finds all settings wherever the attempt has ended.
        write(BAKED_CONFIG, &self.text, 0o600)?;
        write(&path, &defaults_file(&all), 0o640)?;
        for layer in self.earlier.iter().filter(|layer| layer.name != path) {
            remove_if_present(Path::new(&layer.name))?;
        }
        write(CONFIG_FILE, &host_file(&all, &path)?, 0o640)?;
        Ok(path)
    }
}

/// Lets the units read the defaults at `path`. The service's group exists once the configuration is applied.
pub(super) fn share_with_service(path: &str) -> Result<(), HostError> {
    let main = std::fs::metadata(CONFIG_FILE).map_err(file_error("look at", CONFIG_FILE))?;
    chown(path, None, Some(main.gid())).map_err(file_error("change the group of", path))
}

/// The image's settings override all other defaults, so the name of their file must sort last.
fn layer_path(below: &[Layer]) -> String {
    let usual = format!("{IMAGE_LAYERS}/{LAYER_STEM}.toml");
    match below.last().filter(|last| last.name >= usual) {
        Some(last) => format!("{}_image.toml", last.name.trim_end_matches(".toml")),
        None => usual,
    }
}

/// Whether the key says who the host is, or whom it serves. A later file can override a key but not remove it, and a
/// host that grows into a cluster must get rid of these. So they are no defaults, and stay in the host's own file.
fn is_identity(section: &str, key: &str) -> bool {
    matches!(
        (section, key),
        ("", "schema" | "clients") | ("cluster", _) | ("node", "name")
    )
}

fn defaults_file(all: &Table) -> String {
    let mut defaults = all.clone();
    defaults.retain(|key, _| !is_identity("", key));
    for (name, value) in &mut defaults {
        if let Value::Table(section) = value {
            section.retain(|key, _| !is_identity(name, key));
        }
    }
    defaults.retain(|_, value| !value.as_table().is_some_and(Table::is_empty));
    format!("{BAKED_LAYER_HEADER}\n# To override one, set it in {CONFIG_FILE}.\n{defaults}")
}

/// The commented file with the values of `all`. Only the keys of the host's identity are set in it.
fn host_file(all: &Table, layer_path: &str) -> Result<String, RenderError> {
    let template = commented_out_config(None)?;
    let (header, body) = template.split_once("\n\n").expect("a blank line ends the header");
    let mut text = format!("{header}\n{REFERENCE}{layer_path}.\n\n");

    let (mut section_name, mut section) = ("", Some(all));
    let mut written = BTreeSet::new();
    for line in body.lines() {
        if let Some(name) = line.strip_prefix('[') {
            section_name = name.trim_end_matches(']');
            section = all.get(section_name).and_then(Value::as_table);
        }
        if let Some((key, example)) = line.trim_start_matches("# ").split_once(" = ")
            && let Some(value) = section.and_then(|section| section.get(key))
            && written.insert((section_name, key))
        {
            let prefix = if is_identity(section_name, key) { "" } else { "# " };
            for part in format!("{key} = {value}").lines() {
                text += &format!("{prefix}{part}\n");
            }
            let example_continues = example == "[";
            if !example_continues {
                continue;
            }
        }
        text += &format!("{line}\n");
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::super::{BUILT_IN, built_in_settings};
    use super::*;
    use crate::config::{Spec, parse, parse_layers};
    use crate::invocation::arguments::ConfigVersion;

    fn layer(name: &str, text: &str) -> Layer {
        Layer {
            name: name.to_owned(),
            text: text.to_owned(),
        }
    }

    /// The defaults and the host's file of an image with these settings.
    fn baked(text: &str) -> [String; 2] {
        let all = text.parse().expect("TOML");
        [defaults_file(&all), host_file(&all, "/layer").expect("rendered")]
    }

    fn spec_of(files: &[String]) -> Spec {
        let layers = Vec::from_iter(files.iter().map(|text| layer("", text)));
        parse_layers(&layers, None).expect("valid").0
    }

    fn configurations() -> impl Iterator<Item = String> {
        let golden = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden")).expect("the cases");
        let spelled_out = crate::desired::render::init_config(crate::config::Profile::Dev).expect("rendered");
        let with_clients = "[[clients]]\nname = 'web'\nwrite = [\"/web\\n/\"]\n";
        golden
            .map(|case| std::fs::read_to_string(case.expect("a case").path().join("config.toml")).expect("a file"))
            .chain(BUILT_IN.map(|(name, _)| built_in_settings(name.as_ref()).expect("built in")))
            .chain([spelled_out, with_clients.to_owned()])
    }

    #[test]
    fn stored_settings_have_the_same_meaning_and_an_edit_overrides_them() {
        for text in configurations() {
            let [defaults, host] = baked(&text);
            let mut expected = parse(&text, None).expect("valid");
            assert_eq!(spec_of(&[defaults.clone(), host.clone()]), expected, "{host}");

            // The edit of the README.
            let quotas = Vec::from_iter(host.lines().filter(|line| line.starts_with("# quota = ")));
            assert_eq!(quotas, [format!("# quota = \"{}\"", expected.quota)]);
            expected.quota = "3GiB".parse().expect("a size");
            assert_eq!(
                spec_of(&[defaults, host.replace(quotas[0], "quota = '3GiB'")]),
                expected
            );
        }
    }

    #[test]
    fn defaults_do_not_keep_a_host_from_joining_a_cluster() {
        let cluster = "hosts = [{ name = 'a', address = '10.0.0.1' }, { name = 'b', address = '10.0.0.2' }]";
        let cluster = crate::cluster_file::ClusterFile::parse("c.toml".as_ref(), cluster).expect("valid");
        let [defaults, _] = baked("cluster.size = 1\nclients = [{ name = 'web', write = ['/web/'] }]");
        assert_eq!(
            spec_of(&[defaults, cluster.hosts[0].config_text()]),
            cluster.hosts[0].spec
        );
    }

    #[test]
    fn repeated_installation_keeps_moved_settings_unless_it_names_other_ones() {
        let root = tempfile::tempdir().expect("temporary directory");
        let tree = GlobalArguments {
            root: Some(root.path().to_owned()),
            ..GlobalArguments::for_this_host(ConfigVersion::Edited)
        };
        let first = "storage.quota = '1GiB'\ncluster.mode = 'unset'";
        let [defaults, host] = baked(first);
        write(
            &format!("{}{}", root.path().display(), layer_path(&[])),
            &defaults,
            0o640,
        )
        .expect("written");

        for (named, meaning) in [(host.as_str(), first), ("profile = 'dev'", "profile = 'dev'")] {
            let settings = ImageSettings::new(&tree, "file".to_owned(), named.to_owned()).expect("readable");
            let spec = settings.configuration(&tree).expect("valid").spec;
            assert_eq!(Ok(spec), parse(meaning, None));
        }
    }

    #[test]
    fn settings_sort_after_all_other_defaults() {
        for name in [
            "10-cloud.toml",
            "90-image.toml",
            "99-site.toml",
            "site.toml",
            "z.toml.toml",
        ] {
            let other = format!("{IMAGE_LAYERS}/{name}");
            let path = layer_path(&[layer(&other, "")]);
            assert!(path > other && path.ends_with(".toml"), "{path}");
        }
    }
}
