//! The drift that the reports of the hosts show: edits, users and roles. Does no I/O.

use super::{Drift, DriftKind};
use crate::client::access::{AccessState, GATEWAY_USER_SUFFIX, MANAGED_ROLE_PREFIX, ROOT};
use crate::command::{Hint, shell_command};
use crate::deploy::observe::{Host, SettingChange};
use crate::deploy::plan::applications::present_access;
use crate::paths;
use crate::pki::application_of;

/// `file` is the path of the cluster's file.
pub(super) fn edits(host: &Host, file: &str) -> Vec<Drift> {
    let mut details = Vec::new();
    for SettingChange { key, old, set_in, .. } in &host.changes {
        details.extend(set_in.iter().map(|source| format!("{key} is {old} in {source}")));
    }
    details.extend(host.drifted.iter().map(|path| format!("{path} was edited by hand")));

    // A reload records the edited settings as the host's own.
    if host.has_manual_config && !host.drifted.iter().any(|path| path == paths::CONFIG_FILE) {
        details.push(format!("{} is not as deploy writes it", paths::CONFIG_FILE));
    }
    let layers = host.state.config_files.iter().map(|file| &file.path);
    let layers = layers.filter(|path| path.starts_with(paths::CONFIG_LAYERS));
    details.extend(layers.map(|path| format!("{path} adds to the settings")));

    let remedy = Hint::run(
        "move the change into the cluster's file, or discard it",
        shell_command!["provision", "deploy", file, "--overwrite-drift"],
    );
    let drift = |detail| Drift::new(DriftKind::Edit, detail, [remedy.clone()]);
    details.into_iter().map(drift).collect()
}

/// The plan has steps for the users and roles that `provision` manages, so only the others are compared here.
pub(super) fn access(hosts: &[Host], file: &str) -> Vec<Drift> {
    // Without a quorum, the plan has steps or a refusal.
    let Some(host) = hosts.iter().find(|host| host.state.access.is_some()) else {
        return Vec::new();
    };
    let (state, listing_error) = present_access(hosts);
    if let Some(why) = listing_error {
        return vec![Drift::unknown(format!("the users cannot be listed ({why})")).on(host.name())];
    }

    let mut found = Vec::new();
    let has_required_users = host.present.as_ref().is_some_and(|present| present.requires_users());
    if has_required_users && host.spec().requires_users() && !state.is_enabled {
        let deploy = Hint::run("run", shell_command!["provision", "deploy", file]);
        found.push(Drift::new(
            DriftKind::Access,
            "authentication is off".to_owned(),
            [deploy],
        ));
    }

    let is_unmanaged =
        |name: &&String| *name != ROOT && !state.managed.contains_key(*name) && !is_gateway_login(&state, name);
    let users = state.users.keys().filter(is_unmanaged).map(|name| ("user", name));
    for (kind, name) in users.chain(state.other_roles.iter().map(|name| ("role", name))) {
        let separator = name.starts_with('-').then_some("--");
        let delete = shell_command!["holdfast", kind, "delete"].args(separator).args([name]);
        let detail = format!("the {kind} {name} is not in the file");
        found.push(Drift::new(DriftKind::Access, detail, [Hint::run("run there", delete)]));
    }
    found.into_iter().map(|drift| drift.on(host.name())).collect()
}

/// Whether this is the user with which an application logs in on etcd's gateway, and has no other role than that
/// application's. A revocation deletes the role.
fn is_gateway_login(state: &AccessState, user: &str) -> bool {
    state.managed.keys().any(|managed| {
        let role = format!("{MANAGED_ROLE_PREFIX}{managed}");
        user.strip_suffix(GATEWAY_USER_SUFFIX) == Some(application_of(managed)) && state.users[user].iter().eq([&role])
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::deploy::observe::ConfigFile;
    use crate::deploy::plan::tests::{cluster, file};

    fn texts(found: &[Drift]) -> Vec<String> {
        found.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn users_and_roles_outside_the_file_are_drift_and_an_error_is_no_absence() {
        let mut hosts = cluster(&file("ab"), "ab", "");
        let mut state = AccessState {
            is_enabled: true,
            users: ["root", "web"].map(|name| (name.to_owned(), BTreeSet::new())).into(),
            managed: [("web".to_owned(), BTreeSet::new())].into(),
            revoked: ["former".to_owned()].into(),
            ..AccessState::default()
        };
        hosts[0].state.access = Some(Err("timeout".to_owned()));
        assert_eq!(access(&hosts, "c.toml")[0].kind, DriftKind::Unknown);
        for (roles, differences) in [(&["provision:web", "root"][..], 1), (&[], 1), (&["provision:web"], 0)] {
            let roles = roles.iter().map(ToString::to_string).collect();
            state.users.insert("web-gateway".to_owned(), roles);
            hosts[1].state.access = Some(Ok(state.clone()));
            assert_eq!(access(&hosts, "c.toml").len(), differences);
        }

        state.is_enabled = false;
        state.users.insert("a; b".to_owned(), BTreeSet::new());
        state.other_roles.insert("-x".to_owned());
        hosts[1].state.access = Some(Ok(state));
        let expected = [
            "authentication is off; run: provision deploy c.toml",
            "the user a; b is not in the file; run there: holdfast user delete 'a; b'",
            "the role -x is not in the file; run there: holdfast role delete -- -x",
        ];
        assert_eq!(texts(&access(&hosts, "c.toml")), expected);
    }

    #[test]
    fn settings_of_an_image_are_no_edit() {
        let mut host = cluster(&file("a"), "a", "").remove(0);
        let layer = |dir| ConfigFile {
            path: format!("{dir}/own.toml"),
            text: String::new(),
        };
        host.state.config_files.push(layer(paths::IMAGE_LAYERS));
        assert_eq!(edits(&host, "c.toml"), []);

        host.state.config_files.push(layer(paths::CONFIG_LAYERS));
        host.has_manual_config = true;
        let details = Vec::from_iter(edits(&host, "c.toml").into_iter().map(|drift| drift.detail));
        let expected = [
            "/etc/holdfast/provision.toml is not as deploy writes it",
            "/etc/holdfast/provision.d/own.toml adds to the settings",
        ];
        assert_eq!(details, expected);
    }
}
