//! Users, roles and permissions.
//!
//! The permissions of a user are merged for its first request after a change of its roles. So checking a request takes
//! one user lookup and one key lookup, regardless of the number of users and permissions.

mod changes;
mod checks;
mod key_set;
mod records;
mod transfer;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use prost::Message;
use proto::authpb;

use crate::command::{Identity, Permission, PermissionKind};
pub use changes::NewPassword;
use key_set::KeySet;
pub(crate) use records::stored_auth_revision;
pub use transfer::AuthRecords;

/// Name of the user and of the role with all permissions.
pub const ROOT: &str = "root";
/// Marks a request that a member makes as root. etcd accepts any revision that is not older than its own.
pub(crate) const MEMBER_AUTH_REVISION: u64 = u64::MAX;
/// Marks a request whose credentials no change of users can outdate. Its permissions are still checked when it is applied.
pub const ANY_AUTH_REVISION: u64 = MEMBER_AUTH_REVISION - 1;

/// Users, roles, and whether authorization is enabled.
#[derive(Debug, Clone)]
pub struct Auth {
    enabled: bool,
    revision: u64,
    users: HashMap<String, Arc<User>>,
    roles: HashMap<String, Arc<Role>>,
    /// The roles that were added, changed or deleted since the last [`Auth::store_roles`].
    unsaved_roles: BTreeSet<String>,
    /// The revision at which each user was created or got its password, if that was after `loaded_revision`. Members
    /// differ in both, so they must not affect how an entry is applied.
    password_revisions: HashMap<String, u64>,
    loaded_revision: u64,
}

/// All that decides about the requests of one user. Two values are equal if no change has concerned that user.
#[derive(Debug, Clone)]
pub struct Grants {
    enabled: bool,
    user: Option<Arc<User>>,
}

impl PartialEq for Grants {
    fn eq(&self, other: &Grants) -> bool {
        // A user that is shared is replaced, and not changed in place.
        let address = |grants: &Grants| grants.user.as_ref().map(Arc::as_ptr);
        self.enabled == other.enabled && address(self) == address(other)
    }
}

/// A user.
#[derive(Clone)]
pub struct User {
    /// The stored password hash. It is a bcrypt hash, unless another member wrote a different value to the raft log.
    hash: Bytes,
    no_password: bool,
    /// The user's roles, sorted by name.
    roles: Vec<String>,
    is_root: bool,
    /// See [`Auth::access`]. Users with the same roles may share it.
    access: Arc<OnceLock<Access>>,
}

/// The keys that a user may read and write.
struct Access {
    reads: KeySet,
    writes: KeySet,
}

impl std::fmt::Debug for User {
    /// Formats the user without the password hash.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("User")
            .field("roles", &self.roles)
            .field("no_password", &self.no_password)
            .finish_non_exhaustive()
    }
}

/// A role.
#[derive(Debug, Clone, Default)]
pub struct Role {
    /// The role's permissions, sorted by key.
    permissions: Vec<Permission>,
}

/// A change of tokens, for the token store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthChange {
    /// A user was authenticated and received a token.
    TokenIssued {
        /// The user's name.
        user: String,
        /// The token; empty if the member that authenticated the user does not use simple tokens.
        token: String,
    },
    /// The tokens of a user are revoked.
    UserTokensRevoked(String),
    /// All tokens are revoked.
    AllTokensRevoked,
}

/// How to check the password of a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PasswordCheck {
    /// The user does not exist.
    NoUser,
    /// The user has no password and cannot log in with one.
    NoPassword,
    /// The password must match this bcrypt hash.
    Hash(String),
}

impl User {
    fn new(hash: Bytes, no_password: bool, roles: Vec<String>) -> User {
        User {
            is_root: roles.iter().any(|role| role == ROOT),
            access: Arc::default(),
            hash,
            no_password,
            roles,
        }
    }

    /// The user's roles, sorted by name.
    pub fn roles(&self) -> &[String] {
        &self.roles
    }
}

impl Role {
    /// The role's permissions, sorted by key.
    pub fn permissions(&self) -> &[Permission] {
        &self.permissions
    }
}

impl Auth {
    /// Whether authorization is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision: starts at 1 and increases with each change of users and roles.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The grants of a user; `None` is an anonymous caller.
    pub fn grants(&self, user: Option<&str>) -> Grants {
        Grants {
            enabled: self.enabled,
            user: user.and_then(|name| self.users.get(name)).cloned(),
        }
    }

    /// A user by name.
    pub fn get_user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(Arc::as_ref)
    }

    /// A role by name.
    pub fn get_role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name).map(Arc::as_ref)
    }

    /// Names of all users, in byte order.
    pub fn user_names(&self) -> Vec<String> {
        sorted(self.users.keys())
    }

    /// Names of all roles, in byte order.
    pub fn role_names(&self) -> Vec<String> {
        sorted(self.roles.keys())
    }

    /// A hash of all users and roles, which members compare. It omits the passwords, because with etcd before 3.5 each
    /// member salts them differently. Each right counts once, because etcd does not sort a role's permissions stably: a
    /// repeated grant can add an entry on one member, and change an entry on another.
    pub fn permissions_hash(&self) -> u32 {
        let mut items: Vec<Vec<u8>> = Vec::new();
        for (name, user) in &self.users {
            items.push([b"user", name.as_bytes()].join(&0));
            items.extend(
                user.roles
                    .iter()
                    .map(|role| [b"user", name.as_bytes(), role.as_bytes()].join(&0)),
            );
        }
        for (name, role) in &self.roles {
            items.push([b"role", name.as_bytes()].join(&0));
            for permission in &role.permissions {
                let kinds = match permission.kind {
                    PermissionKind::ReadWrite => vec![PermissionKind::Read, PermissionKind::Write],
                    kind => vec![kind],
                };
                for kind in kinds {
                    let right = Permission {
                        kind,
                        ..permission.clone()
                    };
                    let encoded = authpb::Permission::from(&right).encode_to_vec();
                    items.push([b"role", name.as_bytes(), &encoded].join(&0));
                }
            }
        }
        items.sort_unstable();
        items.dedup();
        crc32c::crc32c(&items.concat())
    }

    /// Whether the user may have got another password since a token with this identity was issued.
    pub fn predates_password(&self, identity: &Identity) -> bool {
        identity.auth_revision
            < *self
                .password_revisions
                .get(&identity.user)
                .unwrap_or(&self.loaded_revision)
    }

    /// How to check the password of a user.
    pub fn password_check(&self, name: &str) -> PasswordCheck {
        match self.users.get(name) {
            None => PasswordCheck::NoUser,
            Some(user) if user.no_password => PasswordCheck::NoPassword,
            Some(user) => PasswordCheck::Hash(String::from_utf8_lossy(&user.hash).into_owned()),
        }
    }

    /// The identity for the member's own requests, which has all permissions. `None` while authorization is off.
    pub fn root_identity(&self) -> Option<Identity> {
        self.enabled.then(|| Identity {
            user: ROOT.to_owned(),
            auth_revision: MEMBER_AUTH_REVISION,
        })
    }

    fn users_with_role(&self, role: &str) -> Vec<String> {
        let holds = |user: &User| user.roles.iter().any(|granted| granted == role);
        let holders = self.users.iter().filter(|(_, user)| holds(user));
        sorted(holders.map(|(name, _)| name))
    }

    /// The merged permissions of the roles of `user`, which must belong to this state.
    fn access<'u>(&self, user: &'u User) -> &'u Access {
        let keys = |kind: PermissionKind| {
            let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
            let granted = roles
                .flat_map(|role| &role.permissions)
                .filter(|permission| permission.kind == kind || permission.kind == PermissionKind::ReadWrite);
            KeySet::new(granted.map(Permission::keys))
        };
        user.access.get_or_init(|| Access {
            reads: keys(PermissionKind::Read),
            writes: keys(PermissionKind::Write),
        })
    }
}

fn sorted<'n>(names: impl Iterator<Item = &'n String>) -> Vec<String> {
    let mut names: Vec<String> = names.cloned().collect();
    names.sort_unstable();
    names
}
