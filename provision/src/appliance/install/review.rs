//! `provision image review`: finds the mistakes of an image in a directory with its files, before a guest is booted.
//!
//! The image builder runs it. `provision image install` makes the same checks in the guest.

use std::path::{Path, PathBuf};

use clap::Args;
use provision_base::image_review::{Review, ReviewedSetting};
use provision_base::time_zone;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use super::{image_files, replaced_files, user_data};
use crate::cluster_file::listeners::{KEYS_OF_CLUSTER_FILE, is_default_of_cluster_file};
use crate::command::CommandError;
use crate::config::{AdvertisedUrl, CheckId, Cluster, HttpUrl, Spec, StartMode, exposure};
use crate::exit_code::Exit;
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::invocation::prepare::{Configuration, PreparedTarget, WhenMissing, prepare};
use crate::output::{Output, StepStatus};
use crate::setup::confirm::show_warnings;
use crate::setup::observe::server_check;
use crate::setup::plan::shown_value;

#[derive(Debug, Args)]
pub(crate) struct ReviewArguments {
    /// A scratch directory with the image's files
    #[arg(value_name = "TREE")]
    tree: PathBuf,
    /// The image's server, which validates its flags
    #[arg(long, value_name = "FILE")]
    server: Option<PathBuf>,
}

// Only a type of this crate can be declared as a result.
#[derive(Serialize, JsonSchema)]
#[serde(transparent)]
pub(crate) struct ImageReview(Review);

pub(crate) fn run(arguments: &ReviewArguments, output: &Output) -> Result<Exit, CommandError> {
    image_files::write_default_settings(&arguments.tree)?;
    let image = prepare(&in_tree(&arguments.tree), WhenMissing::Defaults)?;
    let spec = &image.configuration.spec;

    replaced_files::refuse_conflicts(&image)?;
    if let Some(server) = &arguments.server {
        check_server_flags(spec, server, output)?;
    }

    warn(&image, output)?;
    let mut warnings = replaced_files::hidden_units(&image);
    warnings.extend(user_data::warnings(&arguments.tree));
    if spec.required_checks.contains(&CheckId::DiskDevice) {
        warnings.push(
            "preflight.require has disk.device, which cannot pass under QEMU or on most other virtual disks, so the \
             server will not start in the image's local VMs and tests"
                .to_owned(),
        );
    }
    for text in warnings {
        log_warning(&text, output);
    }

    output.result(ImageReview(Review {
        settings: settings(&image.configuration),
    }));
    Ok(Exit::Done)
}

/// An image has no name or members yet, so the server gets the flags together with those of a single host.
fn check_server_flags(image: &Spec, server: &Path, output: &Output) -> Result<(), CommandError> {
    if image.flags.is_empty() {
        return Ok(());
    }
    let mut host = Spec {
        cluster: Cluster::Single,
        start: StartMode::New,
        ..image.clone()
    };
    let listen = &mut host.listen;
    for url in listen.advertise_client.iter_mut().chain(&mut listen.advertise_peer) {
        if let AdvertisedUrl::HostName { port, secure } = *url {
            *url = AdvertisedUrl::Fixed(HttpUrl::on_loopback(port).with_tls(secure));
        }
    }
    let Some(why) = server_check::rejection(&host, server)? else {
        return Ok(());
    };

    host.flags.clear();
    if server_check::rejection(&host, server)?.is_some() {
        log_warning(&format!("server.flags could not be checked: {why}"), output);
        return Ok(());
    }
    Err(CommandError::bad_configuration(format!(
        "the server rejects server.flags: {why}"
    )))
}

fn in_tree(root: &Path) -> GlobalArguments {
    GlobalArguments {
        root: Some(root.to_owned()),
        ..GlobalArguments::for_this_host(ConfigVersion::Edited)
    }
}

/// Names what is valid in `image`, but probably not intended.
pub(super) fn warn(image: &PreparedTarget, output: &Output) -> Result<(), CommandError> {
    show_warnings(image, output);

    let spec = &image.configuration.spec;
    let mut warnings = spec.notes.clone();
    warnings.extend(replaced_files::misnamed(image)?);
    warnings.extend(legacy_time_zones(&image.configuration));
    if spec.listen.client.iter().all(HttpUrl::is_loopback) {
        warnings.push(
            "other machines cannot reach the hosts of this image, because listen.client is on loopback".to_owned(),
        );
    }
    if let Err(refusal) = exposure::refuse_open(spec) {
        warnings.push(format!(
            "a host of this image does not start unless its seed changes this: {refusal}"
        ));
    }
    if spec.cluster == Cluster::Unset {
        if let Some(name) = spec.fixed_name() {
            warnings.push(format!(
                "node.name would be {name} on every host whose seed does not set it"
            ));
        }
        if spec.required_checks.contains(&CheckId::ClockOffset) {
            warnings.push(
                "preflight.require has clock.offset, which is not determined until other members run, so no host could start"
                    .to_owned(),
            );
        }
        warnings.extend(keys_for_cluster_file(&image.configuration).map(|key| {
            format!("seeds and deploy do not take {key} from the image, so also set it in the cluster's file")
        }));
    }
    for text in warnings {
        log_warning(&text, output);
    }
    Ok(())
}

fn log_warning(text: &str, output: &Output) {
    output.log(StepStatus::Warning, super::PHASE, text, json!({}));
}

fn legacy_time_zones(configuration: &Configuration) -> impl Iterator<Item = String> {
    let schedules = configuration
        .origins
        .iter()
        .filter(|(key, _)| key.ends_with(".on_calendar"));
    schedules.filter_map(|(key, origin)| {
        let legacy = time_zone::of_schedule(origin.value.trim_matches(['"', '\'']))?;
        let current = time_zone::replacement(legacy)?;
        Some(format!(
            "{key}: Debian 13 lacks the time zone {legacy}, so the timer gets its current name, {current}"
        ))
    })
}

fn keys_for_cluster_file(configuration: &Configuration) -> impl Iterator<Item = &'static str> {
    let differs = |key: &&str| {
        let origin = configuration.origins.get(*key);
        origin.is_some_and(|origin| !is_default_of_cluster_file(key, &origin.value))
    };
    // A seed's token is valid only for the names in the cluster's file.
    KEYS_OF_CLUSTER_FILE.into_iter().chain(["tls.names"]).filter(differs)
}

fn settings(configuration: &Configuration) -> Vec<ReviewedSetting> {
    let origins = configuration.origins.iter().filter(|(key, _)| *key != "schema");
    origins
        .map(|(key, origin)| ReviewedSetting {
            key: key.clone(),
            value: shown_value(key, &origin.value),
            file: origin.layer.clone(),
        })
        .collect()
}
