//! Lets a recovery work with the settings that the members have, instead of those in the cluster's file.
//!
//! The file may have undeployed edits, and a host may have been changed by hand. Neither may hold up the end of an
//! outage, nor take effect as a part of it.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::context::Context;
use crate::cluster_file::DERIVED_KEYS;
use crate::cluster_file::history::{self, History};
use crate::cluster_file::listeners::{self, ACCEPT_UNAUTHENTICATED, REQUIRE_USERS};
use crate::cluster_file::settings::{Key, Settings};
use crate::cluster_file::{ClusterFile, HostEntry};
use crate::command::{CommandError, shell_command};
use crate::config::{self, HttpUrl, Spec};
use crate::host::records::state::State;
use crate::output::StepStatus;
use crate::paths;
use crate::remote::{Remote, Script};

/// These tables describe a machine and not the cluster. An edit of them is probably meant for the new host.
const MACHINE_TABLES: [&str; 4] = ["profile", "node", "preflight", "resources"];

/// What a host that has been a member knows.
struct Applied {
    settings: Settings,
    spec: Spec,
    history: History,
}

/// The settings that a host has stored, whatever its release.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoredSettings {
    /// The text of `applied.toml`; empty if the host has none.
    pub(crate) applied: String,
    /// Whether the host was set up with the defaults of release 0.5.0 or an earlier one.
    pub(crate) has_former_defaults: bool,
}

impl StoredSettings {
    pub(crate) fn read(remote: &Remote) -> Result<StoredSettings, CommandError> {
        let applied = remote.read_text(paths::APPLIED_CONFIG)?.unwrap_or_default();
        let has_former_defaults = if applied.is_empty() {
            let state: State = remote.read_record(paths::STATE_FILE)?.unwrap_or_default();
            !state.files.is_empty() && !state.has_closed_defaults
        } else {
            !applied.starts_with(config::APPLIED_HEADER)
        };
        Ok(StoredSettings {
            applied,
            has_former_defaults,
        })
    }
}

/// Replaces the file's description of each member with its applied settings. The other hosts get those of the last
/// deployment. Must run before the hosts are observed.
pub(crate) fn keep(context: &mut Context<'_>) -> Result<(), CommandError> {
    let all = context.on_all("inspect", |remote, _| read(remote))?;
    let history = History::newest(all.iter().flatten().map(|applied| &applied.history), &context.file);
    let mut hosts = context.remotes.iter().zip(&all);
    let Some((in_file, member)) = hosts.find_map(|(remote, applied)| Some((remote.entry.clone(), applied.as_ref()?)))
    else {
        return Ok(());
    };

    let undeployed = undeployed_keys(&context.file, &history, &in_file.settings, &member.settings);

    // The members differ if a run has not finished securing them. All of them can dial the least secure one.
    let least_secure = all.iter().flatten().min_by_key(|applied| {
        let Spec { tls, listen, .. } = &applied.spec;
        (tls.is_on(), listen.peer.iter().all(HttpUrl::is_https))
    });
    let least_secure = least_secure.unwrap_or(member);

    let mut differences = Vec::new();
    for (remote, applied) in context.remotes.iter_mut().zip(&all) {
        let entry = &mut Arc::get_mut(remote).expect("no host has been observed").entry;
        let settings = match applied {
            Some(applied) => applied.settings.clone(),
            None => {
                let deployed = without_edits(&entry.settings, &undeployed, &in_file.settings, &member.settings);
                with_security_of(least_secure, &entry.spec, &deployed)
            }
        };

        let differing = differing_keys(&entry.settings, &settings, &undeployed);
        if replace_settings(entry, settings) {
            entry.keeps_settings = applied.is_some();
            differences.push((entry.name.to_string(), differing));
        }
    }

    // The endpoints of the clients and the need for users follow from these.
    for entry in &mut context.file.hosts {
        replace_settings(entry, with_security_of(least_secure, &entry.spec, &entry.settings));
    }
    context.file.tls = context.file.hosts[0].spec.tls.clone();

    let deploy = shell_command!["provision", "deploy", context.file_argument()];
    let lines = differences
        .iter()
        .filter(|(_, keys)| !keys.is_empty())
        .map(|(name, keys)| {
            let keys = keys.join(", ");
            (
                name.as_str(),
                format!("the file differs in {keys}. To apply that: {deploy}"),
            )
        });
    context.show_once(StepStatus::Ok, "setting", lines);
    Ok(())
}

/// `None` unless the host has been a member. One that an earlier attempt has only prepared must follow a corrected file.
fn read(remote: &Remote) -> Result<Option<Applied>, CommandError> {
    let state: State = remote.read_record(paths::STATE_FILE)?.unwrap_or_default();
    if state.cluster.is_none() && state.has_had_store != Some(true) {
        return Ok(None);
    }

    let stored = StoredSettings::read(remote)?;
    let mut text = stored.applied;
    if text.is_empty() {
        // Up to release 0.2.0, a host has no separate file with the applied settings.
        text = remote.run(&Script::ReadFile(paths::CONFIG_FILE))?;
    }
    if stored.has_former_defaults {
        text = config::applied_settings(&text);
    }
    let settings = Settings::from_table(text.parse().unwrap_or_default());

    // A host that is set up under another name, as from a single image, becomes this member only through the file.
    let spec = match settings.spec() {
        Ok(spec) if spec.fixed_name() == Some(remote.name()) => spec,
        _ => return Ok(None),
    };
    Ok(Some(Applied {
        settings,
        spec,
        history: remote.read_record(history::PATH)?.unwrap_or_default(),
    }))
}

/// `settings`, which the file wants as `wanted`, with no more TLS and authentication than `member` has.
fn with_security_of(member: &Applied, wanted: &Spec, settings: &Settings) -> Settings {
    let has_plain = |urls: &[HttpUrl]| !urls.iter().all(HttpUrl::is_https);
    let listen = &member.spec.listen;
    let mut settings = if !member.spec.tls.is_on() {
        listeners::without_tls(settings)
    } else if has_plain(&listen.peer) && !has_plain(&wanted.listen.peer) {
        listeners::transitional(settings, has_plain(&listen.client))
    } else {
        settings.clone()
    };

    for key in [ACCEPT_UNAUTHENTICATED, REQUIRE_USERS] {
        match member.settings.get(key) {
            Some(value) => settings.set(key, value.clone()),
            None => settings.remove(key),
        }
    }
    settings
}

/// Returns whether `settings` are valid.
fn replace_settings(entry: &mut HostEntry, settings: Settings) -> bool {
    let Ok(mut spec) = settings.spec() else {
        return false;
    };

    // The name in the file says which cluster the operator means, and is compared with that on the host.
    spec.token = entry.spec.token.clone();
    entry.settings = settings;
    entry.replaced_spec = Some(std::mem::replace(&mut entry.spec, spec));
    true
}

/// The shared settings that were edited since the last deployment. `in_file` and `applied` are those of one member.
fn undeployed_keys(file: &ClusterFile, history: &History, in_file: &Settings, applied: &Settings) -> BTreeSet<Key> {
    let Some(deployed) = history.last_finished() else {
        return BTreeSet::new();
    };
    let is_edited = |key: &&Key| file.entries.get(&key.join(".")) != deployed.entries.get(&key.join("."));
    in_file
        .0
        .keys()
        .chain(applied.0.keys())
        .filter(is_edited)
        .cloned()
        .collect()
}

/// The settings `own` of a new host, with the `edited` keys as a member has `applied` them.
fn without_edits(own: &Settings, edited: &BTreeSet<Key>, in_file: &Settings, applied: &Settings) -> Settings {
    let is_shared = |key: &&Key| own.0.get(*key) == in_file.0.get(*key) && !MACHINE_TABLES.contains(&key[0].as_str());
    let mut settings = own.clone();
    for key in edited.iter().filter(is_shared) {
        match applied.0.get(key) {
            Some(value) => settings.0.insert(key.clone(), value.clone()),
            None => settings.0.remove(key),
        };
    }
    settings
}

/// A key that only the host has may be a default of its image, so it counts only if it was deleted from the file.
fn differing_keys(in_file: &Settings, kept: &Settings, undeployed: &BTreeSet<Key>) -> Vec<String> {
    let keys: BTreeSet<&Key> = in_file.0.keys().chain(undeployed).collect();
    keys.into_iter()
        .filter(|key| in_file.0.get(*key) != kept.0.get(*key))
        .map(|key| key.join("."))
        .filter(|name| !DERIVED_KEYS.contains(&name.as_str()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(shared: &str) -> ClusterFile {
        let hosts = r#"hosts = [
            { name = "a", address = "10.0.0.1" },
            { name = "b", address = "10.0.0.2", storage.quota = "3GiB" },
        ]"#;
        ClusterFile::parse("c.toml".as_ref(), &format!("{shared}\n{hosts}")).expect("valid")
    }

    #[test]
    fn new_host_gets_the_deployed_settings_except_those_of_its_machine() {
        let deployed = file("storage.quota = '1GiB'\nbackup.archive.enabled = true");
        let edited = file("storage.quota = '2GiB'\nstorage.snapshot_count = 5000\nprofile = 'dev'");
        let history = History::default().with(&deployed, "a", 1);

        let (in_file, applied) = (&edited.hosts[0].settings, &deployed.hosts[0].settings);
        let undeployed = undeployed_keys(&edited, &history, in_file, applied);
        let mut expected = deployed.hosts[1].settings.clone();
        expected.set("profile", "dev");
        assert_eq!(
            without_edits(&edited.hosts[1].settings, &undeployed, in_file, applied),
            expected
        );
    }

    #[test]
    fn new_host_of_a_recovery_can_dial_members_that_are_not_secured_yet() {
        let secured = file("tls.require_users = true").hosts.remove(1);
        let open = file("listen.accept_unauthenticated = true").hosts.remove(0).settings;
        let transitional = listeners::transitional(&file("").hosts[0].settings, true);
        for settings in [open, transitional] {
            let member = Applied {
                spec: settings.spec().expect("valid"),
                settings,
                history: History::default(),
            };
            let new = with_security_of(&member, &secured.spec, &secured.settings);
            let new = new.spec().expect("valid");
            assert_eq!((&new.tls, &new.cluster), (&member.spec.tls, &member.spec.cluster));
            assert_eq!(new.listen.client, member.spec.listen.client);
            assert!(!new.requires_users());
        }
    }
}
