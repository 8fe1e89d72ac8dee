//! The settings that are in effect in a running etcd.
//!
//! etcd ignores the keys of its file and the variables that it does not know, and holdfast knows more of them. A TLS
//! setting that took effect only with the takeover would lock clients out, so such settings are dropped. Which ones an
//! etcd knows depends on its patch release, so its binary is searched: Go keeps the name of every flag in it, and the
//! tag `json:"KEY"` of every key.

use std::path::Path;
use std::time::Duration;

use provision_base::subprocess::{Subprocess, SubprocessError};
use serde_json::{Map, Value};
use serde_saphyr::options::DuplicateKeyPolicy;

use crate::command::{CommandError, Failure, Hint};
use crate::config::flag_of_variable;
use crate::host::{EffectiveSettings, EtcdProcess, ServerTool, ToolError};

/// Timeout for the server binary to evaluate etcd's settings. It only reads flags and a file, which takes almost no
/// time.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(30);
/// A flag and a key of every etcd.
const DATA_DIR: &str = "data-dir";
const CONFIG_FILE: &str = "config-file";
const CLIENT_SECTION: &str = "client-transport-security";
const PEER_SECTION: &str = "peer-transport-security";
/// Has an effect only in the section for peers.
const SKIP_SAN: &str = "skip-client-san-verification";
/// The keys that etcd reads in the two sections, and only there.
const SECTION_KEYS: [&str; 10] = [
    "allowed-cn",
    "allowed-hostname",
    "auto-tls",
    "cert-file",
    "client-cert-auth",
    "client-cert-file",
    "client-key-file",
    "key-file",
    SKIP_SAN,
    "trusted-ca-file",
];
/// Fields without a tag, which Go reads under their own names. Holdfast does not, and would lose their restrictions.
const UNTAGGED_TLS_FIELDS: [&str; 2] = ["clienttlsinfo", "peertlsinfo"];

/// The settings of `process`, whose binary is `program`, and the keys and variables that this etcd ignores.
///
/// # Errors
/// When holdfast does not know a flag, or the configuration file cannot be read.
pub(crate) fn effective_settings(
    server: &ServerTool,
    process: &EtcdProcess,
    program: &Path,
) -> Result<(EffectiveSettings, Vec<String>), CommandError> {
    let mut dropped = Vec::new();
    let settings = if let Some(path) = config_file(process) {
        let path = process.folder.join(path);
        let keys = read_keys(&path, program, &mut dropped)
            .map_err(|error| error.context(format!("its --{CONFIG_FILE} {} cannot be used", path.display())))?;
        server
            .file_settings(&Value::Object(keys).to_string(), SETTINGS_TIMEOUT)
            .map_err(|error| {
                CommandError::usage(tool_message(error).replace("/dev/stdin:1", &path.display().to_string()))
            })?
    } else {
        let mut process = process.clone();
        // A compressed binary shows no names.
        let is_searchable = contains(program, &[DATA_DIR])?;
        for (name, value) in std::mem::take(&mut process.environment) {
            match flag_of_variable(&name) {
                Some(flag) if is_searchable && !contains(program, &[&flag, &name])? => dropped.push(name),
                _ => process.environment.push((name, value)),
            }
        }
        server
            .settings(&process, SETTINGS_TIMEOUT)
            .map_err(|error| CommandError::usage(tool_message(error)))?
    };
    Ok((settings, dropped))
}

/// The message of the server's tool, without the command line.
pub(crate) fn tool_message(error: ToolError) -> String {
    match error {
        ToolError::Child(SubprocessError::Failed { message, .. }) => message,
        error => error.with_advice(),
    }
}

fn config_file(process: &EtcdProcess) -> Option<&str> {
    let mut arguments = process.arguments.iter().enumerate().rev();
    let flag = arguments.find_map(|(index, argument)| {
        match argument
            .strip_prefix('-')?
            .trim_start_matches('-')
            .strip_prefix(CONFIG_FILE)?
        {
            "" => process.arguments.get(index + 1).map(String::as_str),
            rest => rest.strip_prefix('='),
        }
    });
    let variable = process.environment.iter().find(|(name, _)| name == "ETCD_CONFIG_FILE");
    flag.into_iter()
        .chain(variable.map(|(_, path)| path.as_str()))
        .find(|path| !path.is_empty())
}

/// The keys of the file that etcd reads. The names of the others are added to `dropped`.
fn read_keys(path: &Path, program: &Path, dropped: &mut Vec<String>) -> Result<Map<String, Value>, CommandError> {
    let is_known = |key: &str| contains(program, &[&format!("json:\"{key}\""), &format!("json:\"{key},")]);
    if !is_known(DATA_DIR)? {
        return Err(CommandError::usage("etcd's binary does not show which keys it reads")
            .hint(Hint::text("start etcd with flags instead")));
    }
    let mut kept = Map::new();
    for (written, mut value) in parse(path)? {
        let key = written.to_lowercase();
        if UNTAGGED_TLS_FIELDS.contains(&key.as_str()) {
            return Err(CommandError::usage(format!("holdfast does not read its key {written}"))
                .hint(Hint::text("start etcd with flags instead")));
        }
        if SECTION_KEYS.contains(&key.as_str()) || !is_known(&key)? {
            dropped.push(written);
            continue;
        }
        if let (CLIENT_SECTION | PEER_SECTION, Value::Object(section)) = (key.as_str(), &mut value) {
            for (inner, value) in std::mem::take(section) {
                let name = inner.to_lowercase();
                let belongs = SECTION_KEYS.contains(&name.as_str()) && (name != SKIP_SAN || key == PEER_SECTION);
                if belongs && is_known(&name)? {
                    section.insert(inner, value);
                } else {
                    dropped.push(format!("{written}.{inner}"));
                }
            }
        }
        kept.insert(written, value);
    }
    Ok(kept)
}

/// The first document of a file, by the rules of YAML 1.1 that etcd follows.
fn parse(path: &Path) -> Result<Map<String, Value>, CommandError> {
    let text = std::fs::read_to_string(path).map_err(CommandError::caused_by)?;
    let options = serde_saphyr::options! {
        duplicate_keys: DuplicateKeyPolicy::LastWins,
        legacy_octal_numbers: true,
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::AsString,
    };
    let documents: Vec<Value> =
        serde_saphyr::from_multiple_with_options(&text, options).map_err(CommandError::caused_by)?;
    match documents.into_iter().next().filter(|_| !is_first_document_empty(&text)) {
        Some(Value::Object(keys)) => Ok(keys),
        None | Some(Value::Null) => Ok(Map::new()),
        Some(_) => Err(CommandError::usage("it is not a mapping of settings")),
    }
}

/// Whether a second `---` comes before any content. The parser skips such an empty document, but etcd reads only that one.
fn is_first_document_empty(text: &str) -> bool {
    let code = text
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default().trim());
    let before_content = code.take_while(|line| ["", "---", "..."].contains(line));
    before_content.filter(|line| *line == "---").count() > 1
}

/// Whether the binary contains one of `texts`.
fn contains(program: &Path, texts: &[&str]) -> Result<bool, CommandError> {
    let patterns = texts.iter().flat_map(|text| ["-e", *text]);
    let grep = Subprocess::new("grep").arg("-qaF").args(patterns).arg(program);
    let finished = grep.run_unchecked()?;
    match finished.status.code() {
        Some(code @ (0 | 1)) => Ok(code == 0),
        _ => Err(CommandError::caused_by(finished.into_error())),
    }
}
