//! Reports settings in the drop-ins of the server's unit that do not do what they seem to.
//!
//! systemd applies `Environment=` first, then provision's environment files, then those of drop-ins.

use std::collections::BTreeMap;
use std::time::Duration;

use provision_base::subprocess::SubprocessError;
use serde_json::json;

use super::unit_overrides::Override;
use crate::config::{flag_of_variable, setting_of_flag};
use crate::host::records::deployed;
use crate::host::server::etcd_drop_in;
use crate::host::{DropInSetting, EtcdProcess, ServerTool, ToolError, server_drop_ins};
use crate::invocation::prepare::PreparedTarget;
use crate::paths::{CLUSTER_FILE, ENVIRONMENT_FILE, SERVER_BINARY};
use crate::setup::warning::WarningTopic;

const SETTINGS_TIMEOUT: Duration = Duration::from_secs(20);

/// A variable from a drop-in, or from an environment file that a drop-in names.
struct Variable {
    name: String,
    value: String,
    file: String,
    overrides_provision: bool,
}

pub(super) fn ineffective(prepared: &PreparedTarget) -> Vec<Override> {
    let mut overrides = Vec::new();
    let mut warn = |text: &str, facts| overrides.push(Override::new(WarningTopic::DropIn, text, facts));
    let settings = server_drop_ins(&prepared.facts.target);
    let ours: BTreeMap<_, _> = prepared
        .desired
        .files
        .iter()
        .filter(|file| [CLUSTER_FILE, ENVIRONMENT_FILE].contains(&file.path.as_str()))
        .flat_map(|file| assignments(&file.content))
        .collect();
    let theirs = variables(prepared, &settings);
    for Variable {
        name,
        value,
        file,
        overrides_provision,
    } in &theirs
    {
        if ours.get(name).is_none_or(|own| own == value) {
            continue;
        }
        let effect = if *overrides_provision {
            "overrides the configuration, by which provision checks and maintains this member"
        } else {
            "has no effect, because provision sets it too"
        };
        let setting = setting_for(name, prepared);
        let advice = setting.map(|key| format!(", and set {key} in {}", deployed::settings_file()));
        warn(
            &format!(
                "{name} in {file} {effect}; remove it there{}",
                advice.unwrap_or_default()
            ),
            json!({ "path": file, "variable": name, "setting": setting }),
        );
    }

    let arguments: Vec<String> = settings
        .iter()
        .filter(|it| it.key == "ExecStart")
        .skip(1)
        .map(|it| it.value.clone())
        .collect();
    if !prepared.facts.is_live() || etcd_drop_in::exists() || theirs.is_empty() && arguments.is_empty() {
        return overrides;
    }
    let names = theirs.iter().map(|it| (it.name.clone(), it.value.clone()));
    let process = EtcdProcess {
        // systemd would expand variables and specifiers.
        arguments: arguments
            .into_iter()
            .take_while(|it| !it.starts_with(['$', '%']))
            .collect(),
        environment: ours.into_iter().chain(names).collect(),
        folder: "/".into(),
    };
    match ServerTool::new(SERVER_BINARY.as_ref()).settings(&process, SETTINGS_TIMEOUT) {
        Ok(found) => {
            for Variable { name, file, .. } in theirs.iter().filter(|it| found.ignored.contains(&it.name)) {
                let text = format!("{name} in {file} has no effect: the server has no such setting");
                warn(&text, json!({ "path": file, "variable": name }));
            }
        }
        Err(ToolError::Child(SubprocessError::Failed { message, .. })) => warn(
            &format!("with its drop-ins, the server will not start: {message}; see: systemctl cat holdfast"),
            json!({}),
        ),
        // A missing or hanging binary is reported elsewhere.
        Err(_) => {}
    }
    overrides
}

fn variables(prepared: &PreparedTarget, settings: &[DropInSetting]) -> Vec<Variable> {
    let mut variables = Vec::new();
    for DropInSetting { file, key, value } in settings {
        let (file, text, overrides_provision) = match key.as_str() {
            "Environment" => (file.as_str(), value.clone(), false),
            "EnvironmentFile" => {
                let path = value.trim_start_matches('-');
                let text = std::fs::read_to_string(prepared.facts.target.path(path));
                (path, text.unwrap_or_default(), true)
            }
            _ => continue,
        };
        variables.extend(assignments(&text).map(|(name, value)| Variable {
            name,
            value,
            file: file.to_owned(),
            overrides_provision,
        }));
    }
    variables
}

/// The server's variables in the text of an environment file.
fn assignments(text: &str) -> impl Iterator<Item = (String, String)> {
    text.lines()
        .map(str::trim)
        .filter(|line| line.starts_with("ETCD_"))
        .filter_map(|line| {
            let (name, value) = line.split_once('=')?;
            let value = value.trim().trim_matches(['"', '\'']);
            Some((name.trim().to_owned(), value.to_owned()))
        })
}

fn setting_for(variable: &str, prepared: &PreparedTarget) -> Option<&'static str> {
    let flag = flag_of_variable(variable)?;
    if prepared.configuration.spec.flags.contains_key(&flag) {
        return Some("server.flags");
    }
    setting_of_flag(&flag)
}
