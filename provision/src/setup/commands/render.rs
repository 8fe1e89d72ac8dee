//! `provision render`: writes all files into a directory, for inspection and for golden trees.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;

use crate::command::CommandError;
use crate::config::{ClientEntry, Origin};
use crate::exit_code::Exit;
use crate::host::{self, file_error};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::{Output, StepLine, StepStatus};
use crate::setup::observe::sandbox;
use crate::setup::results::{RenderedFiles, ShownOrigins};

#[derive(Debug, Args)]
pub(crate) struct RenderArguments {
    /// The output directory; created if missing
    #[arg(long, value_name = "DIR", required_unless_present = "show_origin")]
    pub(crate) out: Option<PathBuf>,
    /// Print each configured value and the file that sets it
    #[arg(long)]
    pub(crate) show_origin: bool,
    /// Check this cluster's file without any host, and write the files of each host and those for monitoring
    #[arg(long, value_name = "FILE")]
    pub(crate) cluster: Option<PathBuf>,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &RenderArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let configuration = configuration(global, WhenMissing::Defaults)?;
    let of_clients = configuration.spec.clients.iter().flat_map(ClientEntry::warnings);
    for note in configuration.spec.notes.iter().cloned().chain(of_clients) {
        output.progress(&format!("warning: {note}"));
    }
    if arguments.show_origin {
        for (key, Origin { layer, value, .. }) in &configuration.origins {
            show_origin(key, value, layer, output);
        }
    }
    let Some(out) = &arguments.out else {
        output.result(ShownOrigins {
            values: configuration.origins.len(),
        });
        return Ok(Exit::Done);
    };
    let target = host::Target::Tree(global.root.clone().unwrap_or_else(|| "/".into()));
    if let Some(conflict) = sandbox::conflicts(&configuration.spec, &target).first() {
        return Err(CommandError::usage(conflict.to_string()));
    }
    let desired = configuration.rendered()?;
    for file in &desired.files {
        let path = out.join(file.path.trim_start_matches('/'));
        let dir = path.parent().unwrap_or(Path::new("."));
        std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
        // The files are readable by all users, because the tree is only for inspection and no server runs from it.
        let ownership = host::Ownership { ids: None, mode: 0o644 };
        host::replace_file(&path, file.content.as_bytes(), ownership)?;
        output.step(&StepLine {
            status: StepStatus::Ok,
            phase: "render",
            detail: &path.display().to_string(),
            elapsed: None,
            facts: json!({ "path": file.path, "access": file.access.to_string() }),
        });
    }
    output.result(RenderedFiles {
        files: desired.files.len(),
        source: configuration.source.to_string(),
    });
    Ok(Exit::Done)
}

/// Prints a value, and the file `layer` that sets it.
pub(crate) fn show_origin(key: &str, value: &str, layer: &str, output: &Output) {
    output.step(&StepLine {
        status: StepStatus::Ok,
        phase: "config",
        detail: &format!("{key} = {value}  # {layer}"),
        elapsed: None,
        facts: json!({ "key": key, "value": value, "layer": layer }),
    });
}
