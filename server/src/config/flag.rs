//! One flag: its name, its default, and how its value is read.

use std::fmt::Display;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use timespec::go_duration;

use super::error::{ConfigError, Source};
use super::raw::{self, RawSetting, RawSettings};
use super::stray_characters;

/// The metadata of a flag, for the help text and the configuration file.
pub(super) struct FlagSpec {
    pub(super) name: &'static str,
    /// The section of the help text.
    pub(super) topic: &'static str,
    /// Placeholder for the value in the help text.
    pub(super) placeholder: &'static str,
    pub(super) kind: ValueKind,
    /// The default value as shown in the help text.
    pub(super) default: &'static str,
    pub(super) help: &'static str,
    pub(super) on_reload: OnReload,
}

/// What a reload does if a flag has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OnReload {
    /// The running server takes the new value. The flag needs a field in `ReloadableSettings`.
    Apply,
    /// Nothing, because only a member without data uses the flag.
    Ignore,
    /// The reload fails.
    Refuse,
}

/// The types of value that the configuration file accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueKind {
    /// A string.
    Plain,
    /// An integer.
    Number,
    /// A comma-separated string or a list.
    List,
    /// A duration, or an integer number of nanoseconds.
    Duration,
    /// True or false; on the command line, the name alone means true.
    Boolean,
    /// A switch without a value.
    Switch,
}

/// A flag whose value is of the type `V`. An unset flag has its default, which is parsed like an explicit value.
#[derive(Clone, Copy)]
pub(super) struct Flag<V> {
    pub(super) name: &'static str,
    pub(super) default: &'static str,
    pub(super) value: V,
}

/// A string that the caller interprets.
#[derive(Clone, Copy)]
pub(super) struct Text;
/// Comma-separated strings.
#[derive(Clone, Copy)]
pub(super) struct List;
/// An integer that the caller interprets.
#[derive(Clone, Copy)]
pub(super) struct Integer;
/// An integer within bounds.
#[derive(Clone, Copy)]
pub(super) struct Number {
    pub(super) min: u64,
    pub(super) max: u64,
}
/// An integer; as in etcd, 0 selects the default.
#[derive(Clone, Copy)]
pub(super) struct Count;
/// A duration.
#[derive(Clone, Copy)]
pub(super) struct Time;
/// A duration; as in etcd, 0 selects the default.
#[derive(Clone, Copy)]
pub(super) struct Interval;
#[derive(Clone, Copy)]
pub(super) struct Boolean;
/// A flag without a value, which makes the server print some text and exit.
#[derive(Clone, Copy)]
pub(super) struct Switch;

impl Text {
    pub(super) const KIND: ValueKind = ValueKind::Plain;
}
impl List {
    pub(super) const KIND: ValueKind = ValueKind::List;
}
impl Integer {
    pub(super) const KIND: ValueKind = ValueKind::Number;
}
impl Number {
    pub(super) const KIND: ValueKind = ValueKind::Number;
}
impl Count {
    pub(super) const KIND: ValueKind = ValueKind::Number;
}
impl Time {
    pub(super) const KIND: ValueKind = ValueKind::Duration;
}
impl Interval {
    pub(super) const KIND: ValueKind = ValueKind::Duration;
}
impl Boolean {
    pub(super) const KIND: ValueKind = ValueKind::Boolean;
}
impl Switch {
    pub(super) const KIND: ValueKind = ValueKind::Switch;
}

impl<V> Flag<V> {
    /// The explicit setting, if any. An empty value counts as unset, as in etcd's environment.
    pub(super) fn get<'s>(&self, settings: &'s RawSettings) -> Option<&'s RawSetting> {
        settings.get(self.name)
    }

    /// The explicit value, or else the default.
    pub(super) fn text<'s>(&self, settings: &'s RawSettings) -> &'s str {
        self.get(settings).map_or(self.default, |setting| &setting.text)
    }

    fn source<'s>(&self, settings: &'s RawSettings) -> &'s Source {
        self.get(settings).map_or(&Source::Flag, |set| &set.source)
    }

    /// Builds the error for an invalid value of this flag.
    pub(super) fn invalid(&self, settings: &RawSettings, reason: impl Display) -> ConfigError {
        let (source, text) = (self.source(settings), self.text(settings));
        let hint = stray_characters::describe(self.name, text).map_or_else(String::new, |hint| format!("; {hint}"));
        ConfigError::invalid_value(source, self.name, text, format!("{reason}{hint}"))
    }

    fn duration(&self, settings: &RawSettings) -> Result<Duration, ConfigError> {
        go_duration::parse(self.text(settings))
            .map_err(|reason| self.invalid(settings, format!("{reason}; expected a time such as 100ms")))
    }

    fn number(&self, settings: &RawSettings, min: u64, max: u64) -> Result<u64, ConfigError> {
        parse_number(self.text(settings))
            .and_then(|number| u64::try_from(number).ok())
            .filter(|number| (min..=max).contains(number))
            .ok_or_else(|| {
                let reason = format!("expected a whole number from {min} to {max}");
                self.invalid(settings, reason)
            })
    }
}

impl Flag<Text> {
    /// The value as a path, if it is set.
    pub(super) fn path(&self, settings: &RawSettings) -> Option<PathBuf> {
        self.get(settings).map(|setting| PathBuf::from(&setting.text))
    }
}

impl Flag<List> {
    /// The non-empty items of the comma-separated list.
    pub(super) fn parts(&self, settings: &RawSettings) -> Vec<String> {
        self.text(settings)
            .split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
            .map(str::to_owned)
            .collect()
    }
}

impl Flag<Boolean> {
    pub(super) fn read(&self, settings: &RawSettings) -> Result<bool, ConfigError> {
        let parsed = raw::parse_bool(self.source(settings), self.name, self.text(settings));
        parsed.map_err(|_| self.invalid(settings, raw::EXPECTED_BOOLEAN))
    }
}

impl Flag<Number> {
    pub(super) fn read(&self, settings: &RawSettings) -> Result<u64, ConfigError> {
        self.number(settings, self.value.min, self.value.max)
    }

    /// Reads a flag whose maximum fits into a `u32`.
    pub(super) fn read_u32(&self, settings: &RawSettings) -> Result<u32, ConfigError> {
        let number = self.read(settings)?;
        Ok(u32::try_from(number).expect("the flag's maximum fits into a u32"))
    }
}

impl Flag<Count> {
    pub(super) fn read(&self, settings: &RawSettings) -> Result<NonZeroU64, ConfigError> {
        let number = self.number(settings, 0, u64::MAX)?;
        Ok(NonZeroU64::new(number).unwrap_or_else(|| {
            let default = self.default.parse();
            default.expect("the default is a number above 0")
        }))
    }
}

impl Flag<Time> {
    pub(super) fn read(&self, settings: &RawSettings) -> Result<Duration, ConfigError> {
        self.duration(settings)
    }
}

impl Flag<Interval> {
    pub(super) fn read(&self, settings: &RawSettings) -> Result<Duration, ConfigError> {
        let default = || go_duration::parse(self.default).expect("the default is a time");
        match self.duration(settings)? {
            Duration::ZERO => Ok(default()),
            pause => Ok(pause),
        }
    }
}

/// Parses an integer in Go's notation: decimal or with the prefix of another base, optionally with `_` between digits.
pub(super) fn parse_number(text: &str) -> Option<i128> {
    let (negative, digits) = match text.strip_prefix('-') {
        Some(digits) => (true, digits),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let lower = digits.to_ascii_lowercase();
    let (radix, digits) = match lower.as_bytes() {
        [b'0', b'x', ..] => (16, &lower[2..]),
        [b'0', b'o', ..] => (8, &lower[2..]),
        [b'0', b'b', ..] => (2, &lower[2..]),
        [b'0', _, ..] => (8, &lower[1..]),
        _ => (10, lower.as_str()),
    };
    let digits = digits.replace('_', "");
    if digits.is_empty() || !digits.chars().all(|c| c.is_digit(radix)) {
        return None;
    }
    let number = i128::from_str_radix(&digits, radix).ok()?;
    Some(if negative { -number } else { number })
}
