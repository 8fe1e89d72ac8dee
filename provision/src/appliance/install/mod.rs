//! `provision image install`: turns the guest in which it runs into an image. It is the last step of every template.
//!
//! Guests are often emulated, where each subprocess costs a noticeable time, and a reload of systemd several seconds. So
//! this module reads and writes files itself. No unit is needed before the next boot.

mod base_warnings;
mod image_files;
mod refusal;
mod replaced_files;
pub(crate) mod review;
mod settings;
mod sysprep;
mod user_data;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use nix::sys::stat::{Mode, umask};
use provision_base::config_file;
use provision_base::config_layers::merged;
use provision_base::subprocess::Subprocess;
use provision_base::time_zone;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;
use toml::Table;

use self::settings::ImageSettings;
use crate::command::confirm::prompt_yes_no;
use crate::command::{CommandError, Hint};
use crate::config::{self, ConfigSource, Spec};
use crate::desired::jobs::jobs;
use crate::exit_code::Exit;
use crate::host::files::lock::FileLock;
use crate::host::{HostError, RealHost};
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::invocation::prepare::{PreparedTarget, WhenMissing, lock_host, prepare};
use crate::output::{Output, StepStatus};
use crate::paths;
use crate::setup;
use crate::setup::plan::Goal;

/// The descriptions of the released images. Each is the parent of the next.
const BUILT_IN: [(&str, &str); 2] = [
    ("single", include_str!("../../../../images/single/image.toml")),
    ("cluster", include_str!("../../../../images/cluster/image.toml")),
];
const DEFAULT_NAME: &str = "holdfast";
/// The build's seed may upgrade all packages.
const CLOUD_INIT_TIMEOUT: Duration = Duration::from_secs(1800);
const PHASE: &str = "image";

#[derive(Debug, Args)]
pub(crate) struct InstallArguments {
    /// The image's configuration: single, cluster, or the path of a provision.toml
    #[arg(value_name = "CONFIGURATION")]
    configuration: PathBuf,
    /// The image's name, for the screen and /etc/os-release; by default holdfast-single, holdfast-cluster or holdfast
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    name: Option<String>,
    /// Do not ask before deleting this machine's SSH keys, logs and identity
    #[arg(long)]
    yes: bool,
}

impl InstallArguments {
    fn image_name(&self) -> String {
        match &self.name {
            Some(name) => name.clone(),
            None if built_in_settings(&self.configuration).is_some() => {
                format!("{DEFAULT_NAME}-{}", self.configuration.display())
            }
            None => DEFAULT_NAME.to_owned(),
        }
    }

    fn read_settings(&self) -> Result<ImageSettings, CommandError> {
        let name = self.configuration.display().to_string();
        let bytes = match built_in_settings(&self.configuration) {
            Some(text) => text.into(),
            None => config_file::read(&self.configuration).map_err(|error| {
                CommandError::bad_configuration(format!("cannot read the configuration {name}: {error}"))
                    .hint(Hint::text("name single, cluster, or a provision.toml in this guest"))
            })?,
        };
        let text = config::text(&ConfigSource::File(name.clone()), &bytes)?;
        ImageSettings::new(&own_tree(), name, text.to_owned())
    }
}

/// The settings of the released image `name`, with those that it inherits.
fn built_in_settings(name: &Path) -> Option<String> {
    let mut all = Table::new();
    for (image, text) in BUILT_IN {
        let description: Table = text.parse().expect("a released description is valid");
        let settings = description["settings"].as_table().expect("it has settings");
        all = merged(all, settings.clone());
        if name.as_os_str() == image {
            return Some(all.to_string());
        }
    }
    None
}

/// Shells source `/etc/os-release`, so the name must need no quotes.
fn parse_name(name: &str) -> Result<String, &'static str> {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "+-.".contains(character);
    if name.starts_with(|first: char| first.is_ascii_alphanumeric()) && name.chars().all(is_allowed) {
        Ok(name.to_owned())
    } else {
        Err("it must start with a letter or digit, and may contain only letters, digits, '+', '-' and '.'")
    }
}

/// The guest has become an image.
#[derive(Serialize, JsonSchema)]
pub(crate) struct InstalledImage {
    /// The name of the image.
    image: String,
}

pub(crate) fn run(arguments: &InstallArguments, output: &Output) -> Result<Exit, CommandError> {
    let tree = own_tree();
    let _lock = lock_guest()?;
    wait_for_cloud_init(output)?;

    // Nothing changes until the configuration, the guest and the operator's intent are checked.
    let settings = arguments.read_settings()?;
    let candidate = PreparedTarget::gather(&tree, settings.configuration(&tree)?)?;
    refusal::refuse_used_host(&tree, &candidate)?;
    replaced_files::refuse_conflicts(&candidate)?;
    refuse_missing_time_zone(&candidate.configuration.spec)?;
    if !Path::new(paths::SERVER_BINARY).exists() {
        let cause = format!("the image would have no server: {} is missing", paths::SERVER_BINARY);
        return Err(CommandError::failed(cause).hint(Hint::text("install the package holdfast first")));
    }
    let question = "This turns this machine into an image, and deletes its SSH keys, logs, /var/backups and identity.";
    if !arguments.yes && !prompt_yes_no(question)? {
        output.line("Nothing was changed.");
        return Ok(Exit::Done);
    }

    // The image's files include a layer of the configuration, so the plan is made after them.
    let name = arguments.image_name();
    image_files::install(output)?;
    image_files::write_release(&name)?;
    let defaults = settings.install()?;
    let mut prepared = prepare(&tree, WhenMissing::Refuse)?;
    review::warn(&prepared, output)?;
    setup::apply_files(&mut prepared, Goal::Configured, output)?;
    settings::share_with_service(&defaults)?;

    sysprep::generalize_guest(output)?;

    // Only now, because `cloud-init clean` removes the settings of some installers.
    let root = Path::new("/");
    for warning in base_warnings::find(root).iter().chain(&user_data::warnings(root)) {
        output.log(StepStatus::Warning, "base", warning, json!({}));
    }
    output.result(InstalledImage { image: name.clone() });
    output.line(&format!(
        "This guest is now the image {name}. Next: shut it down; its next boot is the first boot of a host."
    ));
    Ok(Exit::Done)
}

/// systemd would refuse the timer, so no host of the image would run its job.
fn refuse_missing_time_zone(spec: &Spec) -> Result<(), CommandError> {
    let enabled = jobs(spec).into_iter().filter(|job| job.is_enabled);
    for (section, schedule) in enabled.filter_map(|job| job.schedule) {
        if let Some(zone) = time_zone::of_schedule(schedule.as_str())
            && !Path::new(time_zone::ZONE_DIR).join(zone).exists()
        {
            let cause = format!("this system lacks the time zone {zone} of {section}.on_calendar");
            return Err(
                CommandError::bad_configuration(cause).hint(Hint::text("install or upgrade the package tzdata"))
            );
        }
    }
    Ok(())
}

/// The guest as a directory tree, in which a plan starts nothing.
fn own_tree() -> GlobalArguments {
    GlobalArguments {
        root: Some("/".into()),
        ..GlobalArguments::for_this_host(ConfigVersion::Edited)
    }
}

/// Keeps other commands from making the guest a member in the meantime. Fails without root or systemd.
fn lock_guest() -> Result<FileLock, CommandError> {
    provision_base::subprocess::use_bake_timeout();
    RealHost::open(None)?;
    // A hardened base has a stricter mask, with which the service could not read the new directories.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    lock_host(&GlobalArguments::for_this_host(ConfigVersion::Edited))
}

/// sshd starts before cloud-init's last stage, which would write its state after the cleanup.
fn wait_for_cloud_init(output: &Output) -> Result<(), HostError> {
    let state = Path::new("/run/cloud-init");
    if state.join("status.json").exists() && !state.join("result.json").exists() {
        output.progress("Waiting for cloud-init to finish");
        // Its exit code describes the build's seed, which is not part of the image.
        let wait = Subprocess::new("cloud-init").args(["status", "--wait"]);
        wait.timeout(CLOUD_INIT_TIMEOUT).run_unchecked()?;
    }
    Ok(())
}
