//! The stored settings of a host. They list only what the operator has set, so their meaning depends on the defaults
//! of the release that has applied them.

use provision_base::config_layers::merged;
use toml::{Table, Value};

use super::{Layer, flatten_layers};

/// The first line of `applied.toml`. Release 0.5.0 and earlier ones have not written it.
pub(crate) const APPLIED_HEADER: &str =
    "# The settings that provision has applied, with the defaults of release 0.6.0.";

/// The text of an `applied.toml` of any release, as settings that mean the same with today's defaults. Text that is not
/// TOML stays as it is, for the parser to report.
pub(crate) fn applied_settings(text: &str) -> String {
    match text.parse::<Table>() {
        Ok(settings) if !text.starts_with(APPLIED_HEADER) => flatten_layers(&[Layer {
            name: String::new(),
            text: merged(defaults_up_to_0_5_0(&settings), settings).to_string(),
        }]),
        _ => text.to_owned(),
    }
}

/// The former defaults, where they give `settings` another meaning than today's.
pub(crate) fn defaults_up_to_0_5_0(settings: &Table) -> Table {
    let clients = settings.get("clients").and_then(Value::as_array);
    let has_clients = clients.is_some_and(|clients| !clients.is_empty());
    let get = |section: &str, key: &str| settings.get(section)?.get(key);

    let mut lines = String::new();
    match get("tls", "mode").and_then(Value::as_str) {
        _ if has_clients => {}
        None | Some("off") => lines += "tls.mode = 'off'\n",
        Some(_) => lines += "tls.require_users = false\n",
    }
    if get("backup", "remote").is_some() {
        lines += "backup.remote.encrypt_to = []\n";
    }
    lines.parse().expect("the lines are TOML")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{TlsMode, parse};

    #[test]
    fn applied_settings_keep_the_meaning_of_their_release() {
        let bucket = "backup.remote = { kind = 's3', endpoint = 'https://s3.example.net', bucket = 'backups', \
                      region = 'us-east-1', credentials = 'credential:s3' }";
        for (text, mode, requires_users) in [
            ("schema = 1", TlsMode::Off, false),
            (bucket, TlsMode::Off, false),
            (
                "clients = []\nlisten.client = ['http://0.0.0.0:1']",
                TlsMode::Off,
                false,
            ),
            ("tls.mode = 'cluster-ca'", TlsMode::ClusterCa, false),
            ("tls.mode = 'files'", TlsMode::Files, false),
            ("clients = [{ name = 'a', read = ['a'] }]", TlsMode::ClusterCa, true),
            (APPLIED_HEADER, TlsMode::ClusterCa, true),
        ] {
            let spec = parse(&applied_settings(text), None).expect(text);
            assert_eq!((spec.tls.mode, spec.requires_users()), (mode, requires_users), "{text}");
        }
    }
}
