//! `holdfast settings`: shows a server's effective settings from flags, variables and a configuration file, without
//! starting the server.

use std::ffi::OsString;

use holdfast_server::config::{Config, EffectiveSettings, Invocation, Notice};
use serde_json::{Map, json};

use crate::output_format::TextOrJson;
use crate::{CommandError, ToolExit};

/// Show the settings that flags, variables and a configuration file give a server.
///
/// Show the settings of a server with these flags and the current ETCD_ variables. Each setting has the name of its
/// flag, whether it comes from a flag, a variable or a configuration file. No server is started, and without --check
/// values are not validated.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = TextOrJson::Simple, value_name = "FORM")]
    write_out: TextOrJson,
    /// Exit with code 2 if the server would reject a setting, or does not know a variable.
    #[arg(long)]
    check: bool,
    /// Flags of the server, after `--`.
    #[arg(last = true, value_name = "FLAG")]
    flags: Vec<OsString>,
}

pub(super) fn run(arguments: &Arguments) -> Result<String, ToolExit> {
    let environment: Vec<(OsString, OsString)> = std::env::vars_os().collect();
    if arguments.check {
        check(&arguments.flags, &environment)?;
    }
    let effective = EffectiveSettings::from_process(&arguments.flags, &environment)?;
    if arguments.write_out == TextOrJson::Json {
        let settings: Map<_, _> = effective
            .settings
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value.into()))
            .collect();
        let output = json!({ "settings": settings, "ignored": effective.ignored });
        return Ok(format!("{output}\n"));
    }
    let settings = effective
        .settings
        .iter()
        .map(|(name, value)| format!("--{name}={value}\n"));
    let ignored = effective.ignored.iter().map(|name| format!("# no effect: {name}\n"));
    Ok(settings.chain(ignored).collect())
}

fn check(flags: &[OsString], environment: &[(OsString, OsString)]) -> Result<(), CommandError> {
    let Invocation::Serve(config) = Config::from_process(flags, environment)? else {
        return Ok(());
    };
    if let Some(error) = config.bootstrap_error() {
        return Err(error.clone().into());
    }
    for notice in &config.notes {
        if let Notice::VariableUnknown { name, meant } = notice {
            let hint = meant
                .as_ref()
                .map(|meant| format!("; did you mean {meant}?"))
                .unwrap_or_default();
            return Err(CommandError::usage(format!("{name} is not a setting{hint}")));
        }
    }
    Ok(())
}
