//! What the read-only login may read of a host's files.

use crate::cluster_file::history;
use crate::cluster_file::settings::{HIDDEN, Settings, is_from_deploy};
use crate::command::CommandError;
use crate::config::{APPLIED_HEADER, BAKED_LAYER_HEADER};
use crate::deploy::observe::RecoveryRecord;
use crate::deploy::requests::config_files;
use crate::host::file_error;
use crate::paths;

/// The text of the file at `path`, if that exists.
pub(crate) fn file(path: &str) -> Result<Option<String>, CommandError> {
    let publish: fn(&str) -> String = match path {
        paths::APPLIED_CONFIG => configuration,
        history::PATH | RecoveryRecord::PATH => str::to_owned,
        _ => return Err(CommandError::refused(format!("a read-only login cannot read {path}"))),
    };
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(publish(&text))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error("read", path)(error).into()),
    }
}

/// The path and the text of each file with settings of the host's image.
pub(crate) fn image_layers() -> Result<Vec<(String, String)>, CommandError> {
    let files = config_files()?.into_iter();
    let layers = files.filter(|file| file.path.starts_with(paths::IMAGE_LAYERS));
    Ok(layers.map(|file| (file.path, configuration(&file.text))).collect())
}

/// A file of settings without its secrets and its comments. It keeps the header that says who has written it.
pub(crate) fn configuration(text: &str) -> String {
    let Ok(table) = text.parse() else {
        return HIDDEN.to_owned();
    };
    let settings = Settings::from_table(table).without_secrets();
    if is_from_deploy(text) {
        return settings.to_config();
    }

    let headers = [APPLIED_HEADER, BAKED_LAYER_HEADER];
    let header = headers.into_iter().find(|header| text.starts_with(header));
    format!("{}\n{}", header.unwrap_or_default(), settings.to_table())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::is_baked_layer;

    const SETTINGS: &str = r#"
        # The former password was CANARY.
        storage.quota = "3GiB" # CANARY
        server.flags = { discovery-password = "CANARY", discovery-endpoints = "https://me:CANARY@d", metrics = "extensive" }
        [backup.remote]
        kind = "s3"
        endpoint = "https://s3.example"
        bucket = "backups"
        encrypt_to = []
        credentials = "credential:s3"
        proxy = "http://me:CANARY@proxy.example:3128"
    "#;

    #[test]
    fn published_settings_have_no_secret_and_keep_all_else() {
        let deployed = Settings::from_table(SETTINGS.parse().expect("TOML")).to_config();
        let applied = format!("{APPLIED_HEADER}\n{SETTINGS}");
        let baked = format!("{BAKED_LAYER_HEADER}\n{SETTINGS}");

        for text in [SETTINGS, &deployed, &applied, &baked] {
            let published = configuration(text);
            assert!(!published.contains("CANARY"), "{published}");
            assert_eq!(configuration(&published), published);

            let kind = |text: &str| {
                (
                    is_from_deploy(text),
                    is_baked_layer(text),
                    text.starts_with(APPLIED_HEADER),
                )
            };
            assert_eq!(kind(&published), kind(text));
            let spec = crate::config::parse(&published, None).expect("valid");
            assert_eq!((spec.quota.bytes(), &*spec.flags["metrics"]), (3 << 30, "extensive"));
        }
    }

    #[test]
    fn file_that_is_not_toml_stays_invalid_and_shows_nothing() {
        let published = configuration("password = CANARY");
        assert!(!published.contains("CANARY") && published.parse::<toml::Table>().is_err());
    }
}
