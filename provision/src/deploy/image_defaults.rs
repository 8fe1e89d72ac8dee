//! Completes the cluster's file with the defaults of each host's image.
//!
//! This happens once, before a host is observed. So every step of a run works with the settings that the host will really
//! have, such as a baked data directory or bucket.

use std::sync::Arc;

use super::context::Context;
use crate::cluster_file::HostEntry;
use crate::cluster_file::settings::Settings;
use crate::command::CommandError;
use crate::config::clients;
use crate::paths::{IMAGE_LAYERS, TEXTFILE_DIR};
use crate::remote::Remote;

/// Reads the defaults, and adds them to the entries of the file and of the connections.
pub(super) fn apply(context: &mut Context<'_>) -> Result<(), CommandError> {
    let all = context.on_all("connect", |remote, _| Ok(read(remote)))?;
    let has_clients = !context.file.clients.is_empty();

    for entry in &mut context.file.hosts {
        let position = context
            .remotes
            .iter()
            .position(|remote| remote.entry.name == entry.name);
        // A host that the run leaves out still has a part in the files for Prometheus. It probably has the same image.
        let defaults = all[position.unwrap_or(0)].as_ref();
        match defaults
            .map_err(Clone::clone)
            .and_then(|defaults| complete(entry, defaults, has_clients))
        {
            Ok(completed) => *entry = completed,
            // This stops only a run that would apply the settings, and so no recovery of a member.
            Err(error) => entry.image_error = Some(error),
        }

        if let Some(position) = position {
            let remote = Arc::get_mut(&mut context.remotes[position]).expect("no host has been observed");
            remote.entry = entry.clone();
        }
    }
    context.file.tls = context.file.hosts[0].spec.tls.clone();
    Ok(())
}

fn read(remote: &Remote) -> Result<Settings, CommandError> {
    let mut files = remote.read_image_layers()?;
    files.sort_unstable();

    let mut defaults = Settings::default();
    // A host with that package exports its metrics, as one from an image does.
    if remote.has_node_exporter()? {
        defaults.set("alerts.textfile_dir", TEXTFILE_DIR);
    }
    for (path, text) in files {
        let table = text.parse().map_err(|error: toml::de::Error| {
            invalid(remote.name(), &format!("{path} is not TOML: {}", error.message()))
        })?;
        defaults = defaults.merged(&Settings::from_table(table));
    }
    Ok(defaults)
}

pub(super) fn complete(entry: &HostEntry, defaults: &Settings, has_clients: bool) -> Result<HostEntry, CommandError> {
    let mut settings = defaults.clone().merged(&entry.settings);
    // The applications of a single image would be invalid on a member. The cluster has its own, in its file.
    if settings.get("clients").is_some() {
        settings.set("clients", Vec::<String>::new());
    }

    let contradiction = |why: &str| {
        let text = format!(
            "the file does not fit the settings of its image, in {IMAGE_LAYERS}: {why}{}",
            entry.origins.notes_for(why)
        );
        invalid(entry.name.as_str(), &text)
    };
    let spec = settings.spec().map_err(|issues| contradiction(&issues[0].message))?;
    if has_clients && !spec.can_have_clients() {
        return Err(contradiction(clients::NEEDS_TLS));
    }

    let inherited = settings.0.keys().filter(|key| !entry.settings.0.contains_key(*key));
    Ok(HostEntry {
        from_image: inherited.cloned().collect(),
        settings,
        spec,
        ..entry.clone()
    })
}

fn invalid(host: &str, problem: &str) -> CommandError {
    CommandError::on_host(host, crate::exit_code::Exit::BadConfiguration, problem)
}
