//! Quotation marks and control characters in values. They are usually picked up by accident from a file, and etcd takes
//! them as part of the value.

use super::error::ConfigError;
use super::flag::ValueKind;
use super::notice::Notice;
use super::raw::{RawSetting, SettingMap};
use super::{flags, unsupported};

/// The settings in which such characters are an error. With them, the member would start in an empty directory, allow
/// all cipher suites, or limit the wrong prefix.
const STRICT: [&str; 4] = [
    flags::DATA_DIR.name,
    flags::WAL_DIR.name,
    flags::CIPHER_SUITES.name,
    flags::PREFIX_BUDGETS.name,
];

/// Rejects stray characters in the [`STRICT`] settings, and returns a notice for each other setting that has them.
pub(super) fn check(settings: &SettingMap) -> Result<Vec<Notice>, ConfigError> {
    let mut notes = Vec::new();
    // The default data directory is named after the member.
    let has_data_dir = settings.get(flags::DATA_DIR.name).is_some_and(|it| !it.text.is_empty());
    for (&name, RawSetting { text, source }) in settings {
        let Some(reason) = describe(name, text) else {
            continue;
        };
        if STRICT.contains(&name) || (name == flags::NAME.name && !has_data_dir) {
            let shown = unsupported::display_value(name, text);
            return Err(ConfigError::invalid_value(source, name, &shown, reason));
        }
        notes.push(Notice::StrayCharacters { name, reason });
    }
    Ok(notes)
}

/// Describes the stray characters in `text`, the value of the flag `name`, if it has any.
pub(super) fn describe(name: &str, text: &str) -> Option<&'static str> {
    let is_list = flags::find(name).is_some_and(|flag| flag.kind == ValueKind::List);
    let parts: Vec<&str> = if is_list {
        text.split(',').map(str::trim).collect()
    } else {
        vec![text]
    };
    if parts.iter().any(|part| part.ends_with('\r')) {
        Some(
            "it ends in a carriage return, probably from Windows line endings; save the file that sets it with Unix \
             line endings",
        )
    } else if parts.iter().any(|part| part.contains(char::is_control)) {
        Some("it contains a line break or another control character")
    } else if parts.iter().any(|part| part.contains('"') || part.starts_with('\'')) {
        Some("the quotation marks become part of the value; remove them unless they are meant")
    } else {
        None
    }
}
