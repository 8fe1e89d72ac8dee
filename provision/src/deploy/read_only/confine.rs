//! Limits the settings with which root works for the read-only login.
//!
//! A path or an address in them would let the login examine any file, or make the host connect anywhere with its keys.

use crate::cluster_file::settings::{Key, Settings};
use crate::command::CommandError;
use crate::deploy::observe::ConfigFile;
use crate::deploy::requests::config_files;

/// The settings that name no file, no address and no flag of the server. A new one is not tried until it is listed.
const TRIED: [&str; 37] = [
    "schema",
    "profile",
    "cluster.read_only_keys",
    "storage",
    "timing",
    "limits",
    "log",
    "rolling",
    "defrag",
    "drill",
    "os_updates",
    "resources",
    "preflight",
    "listen.accept_unauthenticated",
    "backup.enabled",
    "backup.on_calendar",
    "backup.jitter",
    "backup.timeout",
    "backup.retention",
    "backup.archive",
    "backup.remote.encrypt_to",
    "tls.validity",
    "tls.renew_at",
    "tls.require_users",
    "alerts.environment",
    "alerts.job",
    "alerts.fsync_p99",
    "alerts.commit_p99",
    "alerts.round_trip_p99",
    "alerts.database_warning",
    "alerts.database_critical",
    "alerts.backup_warning",
    "alerts.backup_critical",
    "alerts.drill_age",
    "alerts.defrag_age",
    "alerts.certificate_warning",
    "alerts.certificate_critical",
];

fn is_tried(key: &Key) -> bool {
    let is_below = |listed: &&str| {
        let parts = Vec::from_iter(listed.split('.').map(str::to_owned));
        key.starts_with(&parts)
    };
    TRIED.iter().any(is_below)
}

/// The [`TRIED`] settings of `wanted`, and the others from the host's `files`. If that mixture is not valid, all come from
/// the files.
pub(super) fn settings(wanted: &Settings, files: &[ConfigFile]) -> Settings {
    // The run reports a file that is not TOML.
    let tables = files.iter().flat_map(|file| file.text.parse());
    let present = tables.fold(Settings::default(), |below, table| {
        below.merged(&Settings::from_table(table))
    });

    let tried = wanted.0.iter().filter(|(key, _)| is_tried(key));
    let kept = present.0.iter().filter(|(key, _)| !is_tried(key));
    let mixed = Settings(
        tried
            .chain(kept)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect(),
    );
    if mixed.spec().is_ok() { mixed } else { present }
}

/// The `provision.toml` that this host uses in place of `sent`.
pub(crate) fn on_this_host(sent: &str) -> Result<String, CommandError> {
    let table = sent.parse::<toml::Table>().map_err(CommandError::caused_by)?;
    Ok(settings(&Settings::from_table(table), &config_files()?).to_config())
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::config::RawSpec;

    fn parse(text: &str) -> Settings {
        Settings::from_table(text.parse().expect("TOML"))
    }

    #[track_caller]
    fn check(present: &str, wanted: &str, expected: &str) {
        let file = ConfigFile {
            path: String::new(),
            text: present.to_owned(),
        };
        assert_eq!(settings(&parse(wanted), &[file]), parse(expected));
    }

    #[test]
    fn paths_addresses_and_flags_stay_those_of_the_host() {
        let present = "backup.dir = '/srv/backups'\nstorage.quota = '1GiB'\nlog.level = 'warn'";
        for other in [
            "backup.dir = '/root'",
            "tls.dir = '/etc/ssh'",
            "node.data_dir = '/home'",
            "listen.client = ['https://192.0.2.1:443']",
            "server.flags.client-crl-file = '/etc/shadow'",
            "alerts.certificates.x = '/etc/shadow'",
            "'storage.x' = 1",
            "backup.remote = { kind = 's3', endpoint = 'http://192.0.2.1', bucket = 'b', credentials = '/etc/shadow' }",
        ] {
            let wanted = format!("storage.quota = '2GiB'\n{other}");
            check(present, &wanted, "backup.dir = '/srv/backups'\nstorage.quota = '2GiB'");
        }
    }

    #[test]
    fn invalid_mixture_gives_the_settings_of_the_host() {
        check(
            "log.level = 'warn'",
            "backup.remote.encrypt_to = []",
            "log.level = 'warn'",
        );
    }

    /// Whole sections are listed, so a path that is added to one of them must not slip through.
    #[test]
    fn tried_settings_exist_and_name_no_place() {
        fn collect(schema: &Value, key: &Key, found: &mut Vec<String>) {
            for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
                collect(inner, &[key.clone(), vec![name.clone()]].concat(), found);
            }
            if schema["properties"].is_null() && is_tried(key) {
                found.push(key.join("."));
            }
        }
        let mut found = Vec::new();
        collect(&provision_base::schema::of_toml::<RawSpec>(""), &Key::new(), &mut found);

        for listed in TRIED {
            assert!(
                found.iter().any(|key| key.starts_with(listed)),
                "{listed} does not exist"
            );
        }
        let places = [
            "dir", "file", "path", "url", "endpoint", "proxy", "host", "command", "disk",
        ];
        found.retain(|key| key.split(['.', '_']).any(|word| places.contains(&word)));
        assert_eq!(found, [""; 0]);
    }
}
