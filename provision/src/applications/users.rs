//! The changes of users and roles that the applications need. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::client::access::{AccessChange, AccessState, Grant, MANAGED_ROLE_PREFIX, REVOKED_ROLE_PREFIX, ROOT};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::ClientEntry;
use crate::pki::{RevokedUsers, application_of};

/// The user of a client.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct ManagedUser {
    pub(crate) name: String,
    grants: BTreeSet<Grant>,
    is_root: bool,
}

impl ClientEntry {
    pub(crate) fn user(&self) -> ManagedUser {
        ManagedUser {
            name: self.name.clone(),
            grants: self
                .read
                .iter()
                .chain(&self.write)
                .map(|prefix| Grant::for_prefix(prefix, self.write.contains(prefix)))
                .collect(),
            // The API server compacts, which only root may.
            is_root: self.kubernetes,
        }
    }
}

/// The users that a store should have.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct WantedAccess {
    pub(super) users: Vec<ManagedUser>,
    pub(crate) revoked: RevokedUsers,
    requires_users: bool,
}

/// What decides about the users, besides the applications and the store.
pub(crate) struct AccessRules {
    pub(crate) requires_users: bool,
    /// Only then can an application that returns get certificates with another name.
    pub(crate) issues_certificates: bool,
    /// The revocations that are known outside the store, which may have been restored from an older backup.
    pub(crate) revoked: RevokedUsers,
}

impl WantedAccess {
    /// The same applications and revocations, for a store whose users were unknown.
    pub(super) fn for_store(&self, state: &AccessState, issues_certificates: bool) -> WantedAccess {
        let application = |user: &ManagedUser| ManagedUser {
            name: application_of(&user.name).to_owned(),
            ..user.clone()
        };
        let rules = AccessRules {
            requires_users: self.requires_users,
            issues_certificates,
            revoked: self.revoked.clone(),
        };
        WantedAccess::new(&Vec::from_iter(self.users.iter().map(application)), state, rules)
    }

    /// Each of the `applications` has its own name.
    pub(crate) fn new(applications: &[ManagedUser], state: &AccessState, rules: AccessRules) -> WantedAccess {
        let is_listed = |user: &str| applications.iter().any(|listed| listed.name == application_of(user));
        let mut revoked = rules.revoked;
        revoked.0.extend(state.revoked.iter().cloned());
        for user in state.managed.keys() {
            revoked.add_predecessor(user);
            revoked.0.extend((!is_listed(user)).then(|| user.clone()));
        }
        if !rules.issues_certificates {
            revoked.0.retain(|user| !is_listed(user));
        }

        let with_user_name = |application: &ManagedUser| ManagedUser {
            name: revoked.user_of(&application.name),
            ..application.clone()
        };
        WantedAccess {
            users: applications.iter().map(with_user_name).collect(),
            revoked,
            requires_users: rules.requires_users,
        }
    }
}

/// The changes after which exactly the wanted users are managed. A user's role is added first and deleted last, and a
/// revocation is recorded before the deletion, so that the next run completes an interrupted one.
///
/// # Errors
/// When a user that was made by hand has the name of a wanted one.
pub(crate) fn access_changes(state: &AccessState, access: &WantedAccess) -> Result<Vec<AccessChange>, CommandError> {
    let wanted = &access.users;
    let record_of = |user: &String| format!("{REVOKED_ROLE_PREFIX}{user}");
    let unrecorded = access.revoked.0.difference(&state.revoked);
    let mut changes = Vec::from_iter(unrecorded.map(record_of).map(AccessChange::AddRole));
    for name in state
        .managed
        .keys()
        .filter(|name| wanted.iter().all(|user| user.name != **name))
    {
        if state.users.contains_key(name) {
            changes.push(AccessChange::DeleteUser(name.clone()));
        }
        changes.push(AccessChange::DeleteRole(role_of(name)));
    }
    for user in wanted {
        let name = &user.name;
        if state.users.contains_key(name) && !state.managed.contains_key(name) {
            return Err(
                CommandError::refused(format!("the user {name} was made by hand")).hint(Hint::run(
                    "rename the client, or let provision replace that user's roles, but not its password",
                    shell_command!["holdfast", "role", "add", role_of(name)],
                )),
            );
        }
        changes.extend(changes_of_user(state, user));
    }
    let readmitted = state.revoked.difference(&access.revoked.0);
    changes.extend(readmitted.map(record_of).map(AccessChange::DeleteRole));
    if access.requires_users {
        changes.extend(enabling(state));
    }
    Ok(changes)
}

/// The order that the changes of [`access_changes`] must keep.
#[derive(Default)]
pub(super) struct Schedule<'a> {
    /// The changes of each application. Those of different applications are independent; revocations come first.
    pub(super) applications: Vec<Vec<&'a AccessChange>>,
    /// The changes that follow all others, so that authentication is enabled only once every user exists.
    pub(super) last: Vec<&'a AccessChange>,
}

impl Schedule<'_> {
    pub(super) fn of(changes: &[AccessChange]) -> Schedule<'_> {
        let (mut schedule, mut positions) = (Schedule::default(), BTreeMap::new());
        for change in changes {
            let Some(user) = change.user() else {
                schedule.last.push(change);
                continue;
            };
            let position = *positions.entry(application_of(user)).or_insert_with(|| {
                schedule.applications.push(Vec::new());
                schedule.applications.len() - 1
            });
            schedule.applications[position].push(change);
        }
        schedule
    }
}

/// The changes after which authentication is enabled.
pub(super) fn enabling(state: &AccessState) -> Vec<AccessChange> {
    if state.is_enabled {
        return Vec::new();
    }
    let mut changes = add_with_roles(state, ROOT, &BTreeSet::from([ROOT.to_owned()]));
    changes.push(AccessChange::Enable);
    changes
}

/// The managed users that could do something before these changes, and cannot afterwards. Each comes with what it loses.
pub(crate) fn lost_access<'a>(state: &'a AccessState, wanted: &[ManagedUser]) -> Vec<(&'a str, String)> {
    let mut losses = Vec::new();
    for (name, grants) in &state.managed {
        let Some(roles) = state.users.get(name) else { continue };
        let lost: Vec<String> = match wanted.iter().find(|user| user.name == *name) {
            None => vec!["all access".to_owned()],
            Some(user) if user.is_root => Vec::new(),
            Some(user) => {
                let grants = grants
                    .iter()
                    .filter(|old| !user.grants.iter().any(|new| new.covers(old)));
                let roles = roles.iter().filter(|role| **role != role_of(name));
                let grants = grants.map(|grant| format!("the permission to {grant}"));
                grants.chain(roles.map(|role| format!("the role {role}"))).collect()
            }
        };
        losses.extend((!lost.is_empty()).then(|| (name.as_str(), lost.join(", and "))));
    }
    losses
}

/// The users for which the managed roles exist. That is all that a host knows about the `[[clients]]` of its cluster.
pub(crate) fn implied_users(state: &AccessState) -> Vec<ManagedUser> {
    let user = |(name, grants): (&String, &BTreeSet<Grant>)| ManagedUser {
        name: application_of(name).to_owned(),
        grants: grants.clone(),
        is_root: state.users.get(name).is_some_and(|roles| roles.contains(ROOT)),
    };
    state.managed.iter().map(user).collect()
}

/// The state in which exactly these users exist.
pub(super) fn state_with(users: impl Iterator<Item = ManagedUser>) -> AccessState {
    let mut state = AccessState::default();
    for ManagedUser { name, grants, is_root } in users {
        state
            .users
            .insert(name.clone(), BTreeSet::from_iter(is_root.then(|| ROOT.to_owned())));
        state.managed.insert(name, grants);
    }
    state
}

fn role_of(user: &str) -> String {
    format!("{MANAGED_ROLE_PREFIX}{user}")
}

/// Grants come before revocations, so that the user never lacks what it has both before and after.
fn changes_of_user(state: &AccessState, user: &ManagedUser) -> Vec<AccessChange> {
    let role = || role_of(&user.name);
    let present = state.managed.get(&user.name);
    let mut changes = Vec::from_iter(present.is_none().then(|| AccessChange::AddRole(role())));
    let present = present.cloned().unwrap_or_default();
    for grant in user.grants.difference(&present).cloned() {
        changes.push(AccessChange::Permit { role: role(), grant });
    }
    let roles = [role()]
        .into_iter()
        .chain(user.is_root.then(|| ROOT.to_owned()))
        .collect();
    changes.extend(add_with_roles(state, &user.name, &roles));
    // A permission replaces the one for the same range.
    for grant in present
        .into_iter()
        .filter(|old| !user.grants.iter().any(|new| new.has_range_of(old)))
    {
        changes.push(AccessChange::Forbid { role: role(), grant });
    }
    for surplus in state
        .users
        .get(&user.name)
        .into_iter()
        .flat_map(|present| present.difference(&roles))
    {
        changes.push(AccessChange::RevokeRole {
            user: user.name.clone(),
            role: surplus.clone(),
        });
    }
    changes
}

fn add_with_roles(state: &AccessState, user: &str, roles: &BTreeSet<String>) -> Vec<AccessChange> {
    let present = state.users.get(user);
    let missing = roles
        .iter()
        .filter(|role| present.is_none_or(|present| !present.contains(*role)));
    let mut changes = Vec::from_iter(present.is_none().then(|| AccessChange::AddUser(user.to_owned())));
    changes.extend(missing.map(|role| AccessChange::GrantRole {
        user: user.to_owned(),
        role: role.clone(),
    }));
    changes
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::cluster_file::ClusterFile;

    fn parse(clients: &str, more: &str) -> Result<ClusterFile, CommandError> {
        let text = format!("hosts = [{{ name = 'a', address = 'a.test' }}]\nclients = [{clients}]\n{more}");
        ClusterFile::parse(Path::new("c.toml"), &text).map_err(CommandError::from)
    }

    fn rules(revoked: RevokedUsers) -> AccessRules {
        AccessRules {
            requires_users: true,
            issues_certificates: true,
            revoked,
        }
    }

    fn plan(state: &AccessState, clients: &str) -> Result<Vec<String>, CommandError> {
        let wanted: Vec<_> = parse(clients, "")?.clients.iter().map(ClientEntry::user).collect();
        let wanted = WantedAccess::new(&wanted, state, rules(RevokedUsers::default()));
        Ok(access_changes(state, &wanted)?
            .iter()
            .map(ToString::to_string)
            .collect())
    }

    /// `web` is managed and may write `/a/` and `/b/`; `ann` was made by hand.
    fn deployed() -> AccessState {
        AccessState {
            other_roles: BTreeSet::new(),
            is_enabled: true,
            users: [
                ("web".to_owned(), [role_of("web")].into()),
                ("ann".to_owned(), [].into()),
            ]
            .into(),
            managed: [(
                "web".to_owned(),
                ["/a/", "/b/"].map(|prefix| Grant::for_prefix(prefix, true)).into(),
            )]
            .into(),
            revoked: BTreeSet::new(),
        }
    }

    #[test]
    fn authentication_is_enabled_last() {
        let fresh = AccessState::default();
        assert_eq!(plan(&fresh, "").expect("a plan").len(), 3);
        assert_eq!(
            plan(&fresh, "{ name = 'k', kubernetes = true }").unwrap(),
            [
                "add the role provision:k",
                "add the user k",
                "grant provision:k to k",
                "grant root to k",
                "add the user root",
                "grant root to root",
                "enable authentication"
            ]
        );
    }

    #[test]
    fn changes_of_one_application_stay_in_sequence() {
        let state = AccessState {
            is_enabled: false,
            ..deployed()
        };
        let clients = parse(
            "{ name = 'k', kubernetes = true }, { name = 'web', read = ['/a/'] }",
            "",
        );
        let users = Vec::from_iter(clients.expect("valid").clients.iter().map(ClientEntry::user));
        let revoked = RevokedUsers(["web".to_owned()].into());
        let changes = access_changes(&state, &WantedAccess::new(&users, &state, rules(revoked))).expect("a plan");

        // `web` is revoked and gets a new user; then come `k`, and root.
        let Schedule { applications, last } = Schedule::of(&changes);
        let sequences = [&applications[0], &applications[1], &last]
            .map(|sequence| Vec::from_iter(sequence.iter().copied().cloned()));
        let expected = [
            [&changes[..3], &changes[7..11]].concat(),
            changes[3..7].to_vec(),
            changes[11..].to_vec(),
        ];
        assert_eq!(sequences, expected);
        assert_eq!((applications.len(), last.len()), (2, 3));
    }

    #[test]
    fn only_managed_users_change() {
        let state = deployed();
        assert!(
            plan(&state, "{ name = 'web', read = ['/a/'], write = ['/b/', '/a/'] }")
                .expect("a plan")
                .is_empty()
        );
        assert_eq!(
            plan(&state, "{ name = 'web', read = ['/a/'] }").unwrap(),
            ["let provision:web read /a/", "no longer let provision:web write /b/"]
        );
        assert_eq!(
            plan(&state, "").unwrap(),
            [
                "record that the user web is revoked",
                "delete the user web",
                "delete the role provision:web"
            ]
        );
        assert!(
            plan(&state, "{ name = 'ann', read = [''] }")
                .unwrap_err()
                .to_string()
                .contains("made by hand")
        );
    }

    /// Makes a change as the server does, as far as [`AccessState`] shows the names of users.
    fn execute(state: &mut AccessState, change: AccessChange) {
        match change {
            AccessChange::AddRole(role) => match role.strip_prefix(REVOKED_ROLE_PREFIX) {
                Some(user) => assert!(state.revoked.insert(user.to_owned())),
                None => drop(state.managed.entry(role.replace(MANAGED_ROLE_PREFIX, "")).or_default()),
            },
            AccessChange::DeleteRole(role) => drop(state.managed.remove(&role.replace(MANAGED_ROLE_PREFIX, ""))),
            AccessChange::AddUser(name) => drop(state.users.insert(name, BTreeSet::new())),
            AccessChange::DeleteUser(name) => drop(state.users.remove(&name)),
            _ => {}
        }
    }

    proptest::proptest! {
        /// Each step lists some of two applications, and may first restore any earlier state, or lose the signer's record.
        #[test]
        fn revoked_user_never_returns(steps: Vec<([bool; 2], Option<proptest::sample::Index>, bool)>) {
            let (mut state, mut record) = (AccessState::default(), RevokedUsers::default());
            let (mut backups, mut present, mut ended) = (vec![state.clone()], BTreeSet::new(), BTreeSet::new());
            for (is_listed, restored, loses_record) in steps {
                match restored {
                    Some(backup) => state = backup.get(&backups).clone(),
                    None if loses_record => record = RevokedUsers::default(),
                    None => {}
                }
                let listed = ["a", "b"].into_iter().zip(is_listed).filter(|(_, is_listed)| *is_listed);
                let applications = Vec::from_iter(listed.map(|(name, _)| ManagedUser {
                    name: name.to_owned(),
                    grants: BTreeSet::new(),
                    is_root: false,
                }));

                // The signer also knows the applications that it has had.
                let is_removed = |user: &&String| applications.iter().all(|it| it.name != application_of(user));
                record.0.extend(present.iter().filter(is_removed).cloned());
                let wanted = WantedAccess::new(&applications, &state, rules(record));
                for change in access_changes(&state, &wanted).expect("a plan") {
                    execute(&mut state, change);
                }

                let users = BTreeSet::from_iter(state.users.keys().filter(|user| *user != ROOT).cloned());
                ended.extend(present.difference(&users).cloned());
                proptest::prop_assert!(users.is_disjoint(&ended), "{users:?} {ended:?}");
                proptest::prop_assert_eq!(users.len(), applications.len());
                let keeps_user = |user: &String| is_removed(&user) || users.contains(user);
                proptest::prop_assert!(present.iter().all(keeps_user), "{present:?} -> {users:?}");
                (present, record) = (users, wanted.revoked);
                backups.push(state.clone());
            }
        }
    }

    #[test]
    fn only_less_access_is_a_loss() {
        let check = |clients: &str, expected: &[&str]| {
            let wanted: Vec<_> = parse(clients, "")
                .expect("valid")
                .clients
                .iter()
                .map(ClientEntry::user)
                .collect();
            let lost = Vec::from_iter(lost_access(&deployed(), &wanted).into_iter().map(|(_, what)| what));
            assert_eq!(lost, expected, "{clients}");
        };
        check("{ name = 'web', write = ['/a/', '/b/', '/c/'] }", &[]);
        check("{ name = 'web', write = ['/'] }", &[]);
        check("{ name = 'web', write = [''] }", &[]);
        check("{ name = 'web', kubernetes = true }", &[]);
        check(
            "{ name = 'web', write = ['/a/'], read = [''] }",
            &["the permission to write /b/"],
        );
        check(
            "{ name = 'web', write = ['/a/x', '/b/'] }",
            &["the permission to write /a/"],
        );
        check("", &["all access"]);
    }

    #[test]
    fn budgets_join_those_of_the_file() {
        let file = parse(
            "{ name = 'a', write = ['/a.b/'], budget = '1MiB' }",
            "storage.budgets = { '/c/' = '2MiB' }",
        )
        .unwrap();
        assert_eq!(file.hosts[0].spec.space.budgets_flag(), "/a.b/=1048576,/c/=2097152");
    }

    #[test]
    fn invalid_clients_are_refused() {
        for (clients, more, words) in [
            ("{ name = '../a', read = [''] }", "", "letters, digits"),
            ("{ name = 'root', read = [''] }", "", "own certificates"),
            ("{ name = 'holdfast-peer', read = [''] }", "", "own certificates"),
            ("{ name = 'a' }", "", "needs read"),
            ("{ name = 'a', writes = [''] }", "", "writes"),
            ("{ name = 'a', kubernetes = true, read = ['a'] }", "", "all keys"),
            ("{ name = 'a', read = ['a'], budget = '1MiB' }", "", "needs a prefix"),
            ("{ name = 'a', read = ['a'], validity = '1h' }", "", "validity must"),
            (
                "{ name = 'a', read = ['a'] }, { name = 'a', read = ['b'] }",
                "",
                "twice",
            ),
            (
                "{ name = 'a', write = ['a'], budget = '1MiB' }",
                "storage.budgets.a = '2MiB'",
                "already has a budget",
            ),
            ("{ name = 'a', read = ['a'] }", "tls.mode = 'off'", "needs TLS"),
        ] {
            let error = parse(clients, more).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }
}
