//! The configuration file: YAML, which includes JSON, with the flags' names as keys.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::options::DuplicateKeyPolicy;
use serde_saphyr::{Spanned, UserMessageFormatter};

use super::error::{ConfigError, Source};
use super::flag::{FlagSpec, ValueKind};
use super::flags::{self, FLAGS};
use super::notice::Notice;
use super::raw::{NO_PROXY, RawSetting, RawSettings, current_name, parse_bool};
use super::unsupported::{self, UnsupportedKind};

/// Maximum size of a configuration file. A larger file must be a mistake, and reading it would only waste memory.
pub(super) const FILE_BYTES_MAX: u64 = 1 << 20;

/// Maximum number of YAML nodes (keys, values, lists and mappings) in a file, which is far more than there are
/// settings. The limit is needed because even a short node takes hundreds of bytes during parsing.
const FILE_NODES_MAX: usize = 10_000;

/// etcd's sections for TLS settings, with the prefix of the flags that they stand for.
const SECTIONS: [(&str, &str); 2] = [("client-transport-security", ""), ("peer-transport-security", "peer-")];

/// etcd's section for the discovery service; some of its settings are in nested mappings.
const DISCOVERY: &str = "discovery-config";

/// etcd's section for socket options, whose flags have the prefix `socket-`.
const SOCKET_OPTIONS: &str = "socket-options";

/// Settings of older etcd releases, which current etcd ignores in a file. They resemble current settings, but must not
/// be reported as typos.
const OBSOLETE_KEYS: [&str; 2] = ["ca-file", "peer-ca-file"];

/// The sections of the help whose keys must not be misspelled.
const STRICT_TOPICS: [&str; 3] = ["This member", "Cluster", "Authentication and TLS"];

/// Parses `text`, the content of the file `path`.
pub(super) fn parse(path: &Path, text: &str) -> Result<RawSettings, ConfigError> {
    let parse_error = |error: serde_saphyr::Error| {
        if let serde_saphyr::Error::Budget { .. } = error.without_snippet() {
            return ConfigError::new(format!(
                "{}: more than {FILE_NODES_MAX} values, or too deeply nested; is this the configuration file?",
                path.display()
            ));
        }
        let line = error.location().map_or(0, |location| location.line());
        let reason = error.without_snippet().render_with_formatter(&UserMessageFormatter);
        ConfigError::new(format!(
            "{}:{line}: not a YAML mapping of settings: {reason}",
            path.display()
        ))
    };
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! { max_nodes: FILE_NODES_MAX },
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        // etcd reads YAML 1.1, in which a number with a leading zero is octal.
        legacy_octal_numbers: true,
        // A hexadecimal token such as 12e45678 looks like a number that overflows.
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::AsString,
    };
    let documents: Vec<Entries> = serde_saphyr::from_multiple_with_options(text, options).map_err(parse_error)?;
    let mut documents = documents.into_iter().map(|Entries(entries)| entries);
    let first = if is_first_document_empty(text) {
        None
    } else {
        documents.next()
    };
    let entries = first.unwrap_or_default();
    if let Some((key, value)) = documents.flatten().next() {
        return Err(ConfigError::new(format!(
            "{}:{}: {key} is in a second YAML document, which etcd ignores; remove that document, or the --- before it",
            path.display(),
            value.referenced.line(),
        )));
    }
    let mut reader = SettingsCollector::default();
    let entries = entries.into_iter().map(|(key, value)| {
        let source = Source::File {
            path: path.to_owned(),
            line: value.referenced.line(),
        };
        (key, (value.value, source))
    });
    for (key, (value, source)) in reader.dedup_keep_last(entries, |(_, source)| source.clone()) {
        let section = SECTIONS.iter().find(|(name, _)| key.eq_ignore_ascii_case(name));
        match (value, section) {
            (Value::Mapping(entries), Some((_, prefix))) => {
                let entries = reader.dedup_keep_last(entries.into_iter(), |_| source.clone());
                for (key, value) in entries {
                    let name = section_flag_name(prefix, &key);
                    reader.add(&key, &name, &value, source.clone())?;
                }
            }
            (Value::Mapping(entries), _) if key.eq_ignore_ascii_case(DISCOVERY) => {
                for (key, value) in discovery_flags(entries) {
                    reader.add(&key, &key, &value, source.clone())?;
                }
            }
            (Value::Mapping(entries), _) if key.eq_ignore_ascii_case(SOCKET_OPTIONS) => {
                for (key, value) in entries {
                    let name = format!("socket-{}", key.to_ascii_lowercase());
                    reader.add(&key, &name, &value, source.clone())?;
                }
            }
            (value, _) => reader.add(&key, &key.to_ascii_lowercase(), &value, source)?,
        }
    }
    Ok(reader.settings)
}

/// Whether a second `---` comes before any content. The parser skips such an empty document, but etcd reads only that one.
fn is_first_document_empty(text: &str) -> bool {
    let code = text
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default().trim());
    let before_content = code.take_while(|line| ["", "---", "..."].contains(line));
    before_content.filter(|line| *line == "---").count() > 1
}

/// The flags that the keys of [`DISCOVERY`] stand for.
fn discovery_flags(entries: Vec<(String, Value)>) -> Vec<(String, Value)> {
    let flags = entries
        .into_iter()
        .flat_map(|(key, value)| match (key.to_ascii_lowercase().as_str(), value) {
            ("client" | "secure" | "auth", Value::Mapping(entries)) => discovery_flags(entries),
            ("username", value) => vec![("discovery-user".to_owned(), value)],
            (key, value) => vec![(format!("discovery-{key}"), value)],
        });
    flags.collect()
}

/// The flag that a key of a section stands for.
fn section_flag_name(prefix: &str, key: &str) -> String {
    let key = key.to_ascii_lowercase();
    match (prefix, key.as_str()) {
        ("", "allowed-hostname" | "allowed-hostnames") => "client-cert-allowed-hostname".to_owned(),
        ("", "allowed-cn" | "allowed-cns") => "client-cert-allowed-cn".to_owned(),
        ("", "crl-file") => "client-crl-file".to_owned(),
        (_, "allowed-hostname" | "allowed-hostnames") => "peer-cert-allowed-hostname".to_owned(),
        (_, "allowed-cn" | "allowed-cns") => "peer-cert-allowed-cn".to_owned(),
        _ => format!("{prefix}{key}"),
    }
}

/// Collects the settings of a file.
#[derive(Default)]
struct SettingsCollector {
    settings: RawSettings,
    /// The key of each setting as it is spelled in the file.
    keys: BTreeMap<&'static str, String>,
}

impl SettingsCollector {
    /// Drops the pairs whose key is repeated later. As in etcd, the last occurrence of a key wins.
    fn dedup_keep_last<V>(
        &mut self,
        entries: impl Iterator<Item = (String, V)>,
        source: impl Fn(&V) -> Source,
    ) -> Vec<(String, V)> {
        let entries: Vec<(String, V)> = entries.collect();
        let last: BTreeMap<String, usize> = entries
            .iter()
            .enumerate()
            .map(|(at, (key, _))| (key.clone(), at))
            .collect();
        let mut kept = Vec::with_capacity(last.len());
        for (at, (key, value)) in entries.into_iter().enumerate() {
            if last[&key] == at {
                kept.push((key, value));
            } else {
                self.record_duplicate(&key, source(&value));
            }
        }
        kept
    }

    fn record_duplicate(&mut self, key: &str, source: Source) {
        self.settings.notes.push(Notice::KeyRepeated {
            key: key.to_owned(),
            source,
        });
    }

    /// Adds the setting `name`, whose key in the file is `raw_key`.
    fn add(&mut self, raw_key: &str, name: &str, value: &Value, source: Source) -> Result<(), ConfigError> {
        if let Some(gate) = unsupported::gate(name) {
            let on = parse_bool(&source, name, &value.to_string())?;
            self.settings.add_old_gate(gate, on, source);
            return Ok(());
        }
        let name = current_name(name, raw_key, &mut self.settings.notes);
        let Some(flag) = flags::find(name).filter(|flag| settable(flag)) else {
            let note = unsupported_key(raw_key, name, value, source)?;
            self.settings.notes.extend(note);
            return Ok(());
        };
        if let Some(text) = value.text_for(flag, &source)? {
            self.set(raw_key, flag, RawSetting { text, source });
        }
        Ok(())
    }

    /// Stores a setting. If several keys differ only in letter case, the last in byte order wins, because etcd reads
    /// keys in that order.
    fn set(&mut self, raw_key: &str, flag: &'static FlagSpec, setting: RawSetting) {
        let Some(before) = self.settings.by_name.get_mut(flag.name) else {
            self.keys.insert(flag.name, raw_key.to_owned());
            self.settings.by_name.insert(flag.name, setting);
            return;
        };
        let takes_precedence = self.keys.get(flag.name).is_none_or(|key| raw_key >= key.as_str());
        let other = if takes_precedence {
            self.keys.insert(flag.name, raw_key.to_owned());
            std::mem::replace(before, setting)
        } else {
            setting
        };
        self.record_duplicate(flag.name, other.source);
    }
}

/// Whether a flag may be used as a key in the file. Some flags only make sense on a command line.
fn settable(flag: &FlagSpec) -> bool {
    flag.kind != ValueKind::Switch && flag.name != flags::CONFIG_FILE.name
}

fn unsupported_key(raw_key: &str, name: &str, value: &Value, source: Source) -> Result<Option<Notice>, ConfigError> {
    if value.is_blank() {
        return Ok(None);
    }
    let text = value.to_string();
    let reject = |reason: &str| Err(ConfigError::invalid_value(&source, raw_key, &text, reason));
    if name == DISCOVERY || SECTIONS.iter().any(|(section, _)| *section == name) {
        return reject("expected a mapping of settings");
    }
    match (unsupported::classify(name), nearest(name)) {
        (UnsupportedKind::Rejected, _) => Ok(Some(unsupported::rejected(&source, raw_key, &text))),
        _ if unsupported::enables_proxy(name, &text) => reject(NO_PROXY),
        (UnsupportedKind::Unknown, Some(near)) if !OBSOLETE_KEYS.contains(&name) => reject(&format!(
            "unknown setting; did you mean {near}? Remove it if it is not meant for this \
                 program"
        )),
        _ => {
            let key = raw_key.to_owned();
            Ok(Some(Notice::KeyIgnored { key, source }))
        }
    }
}

/// Returns the known key of which `name` is probably a misspelling, if ignoring that key could start a member with the
/// wrong data, in the wrong cluster or without its certificates.
fn nearest(name: &str) -> Option<&'static str> {
    let keys = FLAGS.iter().filter(|flag| settable(flag)).map(|flag| flag.name);
    let sections = SECTIONS.map(|(section, _)| section);
    let key = unsupported::nearest_of(name, keys.chain(sections).chain([DISCOVERY]))?;
    flags::find(key)
        .is_none_or(|flag| STRICT_TOPICS.contains(&flag.topic))
        .then_some(key)
}

/// The pairs of a mapping in file order. Each value carries its line number.
struct Entries(Vec<(String, Spanned<Value>)>);

impl<'de> Deserialize<'de> for Entries {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Entries, D::Error> {
        struct EntriesVisitor;

        impl<'de> Visitor<'de> for EntriesVisitor {
            type Value = Entries;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a mapping")
            }

            fn visit_unit<E>(self) -> Result<Entries, E> {
                Ok(Entries(Vec::new()))
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Entries, A::Error> {
                let mut entries = Vec::new();
                while let Some(entry) = map.next_entry()? {
                    entries.push(entry);
                }
                Ok(Entries(entries))
            }
        }

        deserializer.deserialize_map(EntriesVisitor)
    }
}

/// A YAML value of a type that a setting may have.
#[derive(Debug, Clone, PartialEq)]
enum Value {
    Null,
    Boolean(bool),
    Integer(i128),
    Float(f64),
    Text(String),
    List(Vec<Value>),
    Mapping(Vec<(String, Value)>),
}

impl Value {
    /// The value in the notation of the command line; `None` for null, which keeps the default.
    fn text_for(&self, flag: &FlagSpec, source: &Source) -> Result<Option<String>, ConfigError> {
        let reject = |allowed: &str| {
            let (text, reason) = (self.to_string(), format!("expected {allowed}"));
            Err(ConfigError::invalid_value(source, flag.name, &text, reason))
        };
        let unit = if flag.kind == ValueKind::Duration { "ns" } else { "" };
        match (self, flag.kind) {
            (Value::Null, _) => Ok(None),
            (Value::Integer(number), _) => Ok(Some(format!("{number}{unit}"))),
            (Value::Float(number), ValueKind::Number | ValueKind::Duration) => match to_integer(*number) {
                Some(number) => Ok(Some(format!("{number}{unit}"))),
                None => reject("a whole number"),
            },
            (Value::Text(_), _) | (Value::Boolean(_), ValueKind::Boolean) => Ok(Some(self.to_string())),
            (Value::Boolean(_) | Value::Float(_), _) => reject("a string or an integer; use quotes"),
            (Value::List(items), ValueKind::List) => {
                if items.iter().all(|item| matches!(item, Value::Text(_))) {
                    Ok(Some(self.to_string()))
                } else {
                    reject("a list of strings")
                }
            }
            (Value::List(_) | Value::Mapping(_), _) => reject("one value"),
        }
    }

    /// Whether the value is empty, zero or false. etcd's sample file lists many settings with such values.
    fn is_blank(&self) -> bool {
        match self {
            Value::Null => true,
            Value::Boolean(on) => !on,
            Value::Integer(number) => *number == 0,
            Value::Float(number) => *number == 0.0,
            Value::Text(text) => text.is_empty(),
            Value::List(items) => items.iter().all(Value::is_blank),
            Value::Mapping(entries) => entries.iter().all(|(_, value)| value.is_blank()),
        }
    }
}

/// Converts a float such as `4e9` to an integer. Numbers of 1e21 and above are rejected, as in etcd, where Go formats
/// them with an exponent and then fails to parse them.
fn to_integer(number: f64) -> Option<i128> {
    let is_whole = number.fract() == 0.0 && number.abs() < 1e21;
    is_whole.then_some(number as i128)
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Null => f.write_str("null"),
            Value::Boolean(on) => write!(f, "{on}"),
            Value::Integer(number) => write!(f, "{number}"),
            Value::Float(number) => write!(f, "{number}"),
            Value::Text(text) => f.write_str(text),
            Value::List(items) => {
                for (i, item) in items.iter().enumerate() {
                    write!(f, "{}{item}", if i == 0 { "" } else { "," })?;
                }
                Ok(())
            }
            Value::Mapping(entries) => {
                f.write_str("{")?;
                for (i, (key, value)) in entries.iter().enumerate() {
                    write!(f, "{}{key}: {value}", if i == 0 { "" } else { ", " })?;
                }
                f.write_str("}")
            }
        }
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_bool<E>(self, on: bool) -> Result<Value, E> {
        Ok(Value::Boolean(on))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(Value::Integer(i128::from(number)))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(Value::Integer(i128::from(number)))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(Value::Float(number))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(Value::Text(text.to_owned()))
    }

    fn visit_string<E>(self, text: String) -> Result<Value, E> {
        Ok(Value::Text(text))
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        Value::deserialize(deserializer)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = sequence.next_element()? {
            items.push(item);
        }
        Ok(Value::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = map.next_entry()? {
            entries.push(entry);
        }
        Ok(Value::Mapping(entries))
    }
}
