//! `provision seeds`: writes the seeds with which hosts from one image form a cluster.

use std::path::PathBuf;

use clap::Args;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use crate::appliance::seed::{SeedFiles, SeedSet, write_seeds};
use crate::clock;
use crate::cluster_file::ClusterFile;
use crate::command::{CommandError, shell_command};
use crate::deploy::plan::check_new_cluster;
use crate::exit_code::Exit;
use crate::host::parent_dir;
use crate::output::{Output, StepLine, StepStatus};

#[derive(Debug, Args)]
pub(crate) struct SeedsArguments {
    /// The cluster file, as for provision deploy
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The directory for NAME.img, a cidata disk, and NAME.user-data, the same seed as text
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Replace the seeds in the directory with new ones, which do not fit hosts that booted from the old ones
    #[arg(long)]
    replace: bool,
}

/// The seeds in the directory.
#[derive(Serialize, JsonSchema)]
pub(crate) struct WrittenSeeds {
    /// Whether the seeds have new secrets, and so fit no earlier seed.
    new: bool,
    /// When the first of the seeds expires, in Unix seconds.
    ends: u64,
    hosts: Vec<SeedFiles>,
    /// Whether the file has `[[clients]]`, which only `provision deploy` sets up.
    needs_deploy: bool,
}

pub(crate) fn run(arguments: &SeedsArguments, output: &Output) -> Result<Exit, CommandError> {
    let SeedsArguments { file, out, replace } = arguments;
    let cluster = ClusterFile::read(file)?;
    check_new_cluster(&cluster)?;
    let SeedSet {
        is_new,
        expires_at,
        hosts,
    } = write_seeds(&cluster.hosts, parent_dir(file), out, *replace, clock::unix_seconds())?;
    for host in &hosts {
        show(host, output);
    }
    let needs_deploy = !cluster.clients.is_empty();
    if needs_deploy {
        let text = format!(
            "seeds create no users and no files for [[clients]]. Once the cluster has formed, run: {}",
            shell_command!["provision", "deploy", file.display()]
        );
        output.log(StepStatus::Warning, "clients", &text, json!({}));
    }
    output.result(WrittenSeeds {
        new: is_new,
        ends: expires_at,
        hosts,
        needs_deploy,
    });
    output.line(if is_new {
        "These seeds are new, and fit only each other. Keep them secret until the cluster has formed."
    } else {
        "These are the same seeds as before."
    });
    output.line(&format!(
        "Next: boot each host from the cluster image with its disk or its user data, in any order, before {}",
        timespec::format_utc(expires_at)
    ));
    Ok(Exit::Done)
}

fn show(host: &SeedFiles, output: &Output) {
    let step = |status, detail: &str| {
        output.step(&StepLine {
            status,
            phase: &host.name,
            detail,
            elapsed: None,
            facts: json!({ "host": host.name }),
        });
    };
    let status = if host.written {
        StepStatus::Changed
    } else {
        StepStatus::Ok
    };
    step(
        status,
        &format!("{}, {}", host.disk.display(), host.user_data.display()),
    );
    if host.ssh_keys == 0 {
        step(
            StepStatus::Warning,
            "seed.ssh_keys is empty, so nobody can log in unless the platform provides a key",
        );
    }
}
