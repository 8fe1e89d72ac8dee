//! The cluster's file from which this host is deployed, for advice. A setting that is changed on such a host is drift,
//! which the next deployment refuses.

use std::path::Path;
use std::sync::OnceLock;

use serde::Deserialize;

use super::state_file;
use crate::paths::CONFIG_FILE;

/// The record of the deployments.
pub(crate) const PATH: &str = "/var/lib/provision/deployments.json";
/// The first line of a configuration that `deploy` wrote. The checksum of all following lines comes after it.
pub(crate) const HEADER: &str = "# Written by provision deploy; change the cluster's file instead. Checksum: ";
/// Stands for the file in advice if its name is unknown.
pub(crate) const PLACEHOLDER: &str = "FILE";

static OF_COMMAND: OnceLock<String> = OnceLock::new();

#[derive(Deserialize)]
struct Record {
    /// Release 0.5.0 did not record it.
    file: Option<String>,
}

/// Sets the file that the command line names.
pub(crate) fn remember(path: &Path) {
    OF_COMMAND.get_or_init(|| path.display().to_string());
}

/// The name of the file. `None` if this host is configured in its own `provision.toml`.
pub(crate) fn cluster_file() -> Option<String> {
    // Advice must not fail, and an unreadable record only costs it the name.
    let record = state_file::read(Path::new(PATH)).ok().flatten();
    find(std::fs::read_to_string(CONFIG_FILE).ok().as_deref(), record)
}

/// The record remains on a host that has left its cluster, so the configuration decides if there is one.
fn find(configuration: Option<&str>, record: Option<Record>) -> Option<String> {
    let is_deployed = configuration.map_or(record.is_some(), |text| text.contains(HEADER));
    let name = record.and_then(|record| record.file);
    is_deployed.then(|| name.unwrap_or_else(|| PLACEHOLDER.to_owned()))
}

/// The cluster's file as a word of an advised command, on the operator's machine or on a host.
pub(crate) fn file_argument() -> String {
    let known = OF_COMMAND.get().cloned().or_else(cluster_file);
    known.unwrap_or_else(|| PLACEHOLDER.to_owned())
}

/// The file in which the operator changes this host's settings, for a sentence.
pub(crate) fn settings_file() -> String {
    cluster_file().map_or_else(|| CONFIG_FILE.to_owned(), |file| format!("the cluster's file {file}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_deployed_until_it_gets_a_configuration_of_its_own() {
        let check = |configuration: Option<&str>, record: Option<&str>, expected: Option<&str>| {
            let record = record.map(|json| serde_json::from_str(json).expect("a record"));
            assert_eq!(find(configuration, record).as_deref(), expected);
        };
        let (edited, named) = (format!("profile = 'dev'\n{HEADER}0"), r#"{"file": "prod.toml"}"#);
        check(Some(&edited), Some(named), Some("prod.toml"));
        check(Some(&edited), Some("{}"), Some(PLACEHOLDER));
        check(None, Some(named), Some("prod.toml"));
        check(Some("profile = 'dev'"), Some(named), None);
        check(None, None, None);
    }
}
