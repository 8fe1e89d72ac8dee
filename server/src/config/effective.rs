//! Reads the settings of a server, for programs that need the settings without starting the server.

use std::ffi::OsString;

use super::error::{ConfigError, Source};
use super::flag::ValueKind;
use super::notice::Notice;
use super::raw::{self, RawInvocation, RawSettings, parse_bool};
use super::{flags, unsupported};

/// The settings from flags, variables or a file, by flag name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EffectiveSettings {
    /// The name and value of each setting. Booleans are `true` or `false`.
    pub settings: Vec<(&'static str, String)>,
    /// Flags, variables and keys that were accepted but have no effect.
    pub ignored: Vec<String>,
}

impl EffectiveSettings {
    /// Reads the settings as the server does at startup, but does not validate the values.
    ///
    /// # Errors
    /// Fails if a flag, variable or key is unknown, or if the file cannot be read. The error names the culprit.
    pub fn from_process(
        arguments: &[OsString],
        environment: &[(OsString, OsString)],
    ) -> Result<EffectiveSettings, ConfigError> {
        match raw::collect(arguments, environment, super::validate::read_bounded)? {
            RawInvocation::Help | RawInvocation::Print(_) => Ok(EffectiveSettings::default()),
            RawInvocation::Serve(settings) => EffectiveSettings::from_settings(&settings),
        }
    }

    fn from_settings(raw: &RawSettings) -> Result<EffectiveSettings, ConfigError> {
        let mut settings = Vec::new();
        for (name, setting) in raw.all() {
            let is_boolean = flags::find(name).is_some_and(|flag| flag.kind == ValueKind::Boolean);
            let text = if is_boolean {
                parse_bool(&Source::Flag, name, &setting.text)?.to_string()
            } else {
                unsupported::display_value(name, &setting.text)
            };
            settings.push((name, text));
        }
        let ignored = raw.notes.iter().filter_map(|note| match note {
            Notice::FlagIgnored { name } | Notice::VariableUnknown { name, .. } => Some(name.clone()),
            Notice::KeyIgnored { key, .. } => Some(key.clone()),
            // Before validation, only v2 discovery causes this notice.
            Notice::InvalidForBootstrap(_) => Some("discovery".to_owned()),
            _ => None,
        });
        Ok(EffectiveSettings {
            settings,
            ignored: ignored.collect(),
        })
    }
}
