//! Finds the settings of cloud-init with which the hosts of an image get no user data, or no network from it. Installers
//! leave such settings behind.

use std::path::{Path, PathBuf};

use provision_base::config_file;
use serde_json::Value;

use super::sysprep::list_dir;
use crate::appliance::first_boot::cloud_config::yaml;
use crate::host::HostError;
use crate::paths::CLOUD_INIT;

const NO_USER_DATA: &str = "so hosts get no user data from a cloud or a hypervisor";

/// Whether cloud-init will apply the seed of a host.
pub(super) fn has_cloud_init(root: &Path) -> bool {
    root.join(CLOUD_INIT.trim_start_matches('/')).exists() && !root.join("etc/cloud/cloud-init.disabled").exists()
}

/// The warnings about the system in the directory `root`.
pub(super) fn warnings(root: &Path) -> Vec<String> {
    if !has_cloud_init(root) {
        return vec![format!(
            "cloud-init is missing or disabled, {NO_USER_DATA}, and a seed cannot set users, commands or a network-config"
        )];
    }

    let paths = match configuration_files(root) {
        Ok(paths) => paths,
        Err(error) => return vec![format!("cloud-init's data sources are unknown: {error}")],
    };
    let mut warnings = Vec::new();
    let mut documents = Vec::new();
    for path in paths {
        match read(&path) {
            Ok(document) => documents.push((path, document)),
            Err(why) => warnings.push(format!("cloud-init may fail to read {}: {why}", path.display())),
        }
    }
    // The last file that has a key overrides the others.
    let effective = |pointer: &str| {
        let mut last_first = documents.iter().rev();
        last_first.find_map(|(path, document)| Some((path.display(), document.pointer(pointer)?)))
    };

    if let Some((path, Value::Array(sources))) = effective("/datasource_list")
        && sources.iter().all(|source| source == "None")
    {
        warnings.push(format!(
            "{path} leaves cloud-init no data source, {NO_USER_DATA}; remove its datasource_list"
        ));
    }
    if let Some((path, value)) = effective("/network/config")
        && value == "disabled"
    {
        warnings.push(format!(
            "{path} disables cloud-init's network configuration, so hosts ignore that of their seed or cloud; remove its key network"
        ));
    }
    warnings
}

/// In the order in which they apply.
fn configuration_files(root: &Path) -> Result<Vec<PathBuf>, HostError> {
    let mut paths = list_dir(&root.join("etc/cloud/cloud.cfg.d"))?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "cfg"));
    paths.sort();
    paths.insert(0, root.join("etc/cloud/cloud.cfg"));
    paths.retain(|path| path.is_file());
    Ok(paths)
}

fn read(path: &Path) -> std::io::Result<Value> {
    let content = config_file::read(path)?;
    let text = String::from_utf8_lossy(&content);
    yaml(text.trim_start_matches('\u{feff}')).map_err(std::io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const NONE: &str = "datasource_list: [None]";
    const SOME: &str = "datasource_list: [ NoCloud, None ]";

    /// `files` are below `/etc/cloud`.
    #[track_caller]
    fn check(files: &[(&str, &str)], expected: &[&str]) {
        let root = tempfile::tempdir().expect("temporary directory");
        for dir in ["usr/bin", "etc/cloud/cloud.cfg.d"] {
            fs::create_dir_all(root.path().join(dir)).expect("directory");
        }
        fs::write(root.path().join("usr/bin/cloud-init"), "").expect("file");
        for (name, text) in files {
            fs::write(root.path().join("etc/cloud").join(name), text).expect("file");
        }

        let warnings = warnings(root.path());
        assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
        for (warning, expected) in warnings.iter().zip(expected) {
            assert!(warning.contains(expected), "{warning}");
        }
    }

    #[test]
    fn last_list_of_data_sources_decides() {
        let (early, late) = ("cloud.cfg.d/10-a.cfg", "cloud.cfg.d/99-installer.cfg");
        check(&[], &[]);
        check(&[("cloud.cfg", NONE), (early, SOME), (late, "# a comment\n")], &[]);
        check(&[(early, SOME), ("cloud.cfg.d/99.cfg.bak", NONE)], &[]);
        check(&[("cloud.cfg", NONE), (late, "")], &["cloud.cfg leaves"]);
        for text in [
            NONE,
            "datasource_list: []",
            "\u{feff}\"datasource_list\":\r\n- 'None'\r\n",
        ] {
            check(
                &[(early, SOME), (late, text)],
                &["99-installer.cfg leaves cloud-init no data source"],
            );
        }
    }

    #[test]
    fn disabled_parts_and_invalid_files_are_named() {
        let file = "cloud.cfg.d/a.cfg";
        check(&[(file, "network: {config: disabled}")], &["a.cfg disables"]);
        check(&[(file, "network: {version: 2}")], &[]);
        check(&[(file, "a: [")], &["a.cfg: it is not YAML"]);
        check(&[("cloud-init.disabled", "")], &["missing or disabled"]);
    }
}
