//! Users, roles and permissions.
//!
//! The records have etcd's format. Bucket `authUsers` has an `authpb.User` for each user, and bucket `authRoles` has an
//! `authpb.Role` for each role. Bucket `auth` has the enabled flag and the auth revision, which increases with every
//! change. The permissions of a user are computed when users or roles change. So checking a request takes one user
//! lookup and one key lookup, regardless of the number of users.

mod key_set;

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::KeyRange;
use prost::Message;
use proto::authpb;
use storage::{Batch, Committed};

use crate::command::{AuthRequest, Identity, Operation, Permission, PermissionKind, Put, PutLease, Txn};
use crate::error::{RequestError, StateMachineError};
use crate::lease::Leases;
use crate::{non_utf8, schema};
use key_set::KeySet;

/// Name of the user and of the role with all permissions.
pub const ROOT: &str = "root";
/// The protobuf message name of a user record.
const USER: &str = ".authpb.User";
/// Marks a request that a member makes as root. etcd accepts any revision that is not older than its own.
pub(crate) const MEMBER_AUTH_REVISION: u64 = u64::MAX;
/// Auth revision of a new store.
const FIRST_REVISION: u64 = 1;
/// The bcrypt cost for plain-text passwords, which etcd before 3.5 writes to the log.
const LEGACY_COST: u32 = 10;

/// Users, roles, and whether authorization is enabled.
#[derive(Debug, Clone)]
pub struct Auth {
    enabled: bool,
    revision: u64,
    users: HashMap<String, Arc<User>>,
    roles: HashMap<String, Arc<Role>>,
    /// The revision at which each user was created or got its password, if that was after `loaded_revision`. Members
    /// differ in both, so they must not affect how an entry is applied.
    password_revisions: HashMap<String, u64>,
    loaded_revision: u64,
}

/// A user.
pub struct User {
    /// The stored password hash. It is a bcrypt hash, unless another member wrote a different value to the raft log.
    hash: Bytes,
    no_password: bool,
    /// The user's roles, sorted by name.
    roles: Vec<String>,
    is_root: bool,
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
    /// Reads the stored users and roles.
    pub fn load(committed: &Committed) -> Result<Auth, StateMachineError> {
        let mut auth = Auth {
            enabled: false,
            revision: FIRST_REVISION,
            users: HashMap::new(),
            roles: HashMap::new(),
            password_revisions: HashMap::new(),
            loaded_revision: 0,
        };
        if let Some(bucket) = committed.bucket(schema::AUTH)? {
            let enabled = bucket.get(schema::AUTH_ENABLED)?;
            auth.enabled = enabled.is_some_and(|value| value.first() == Some(&1));
            if let Some(value) = bucket.get(schema::AUTH_REVISION)? {
                auth.revision = schema::decode_u64(&value).ok_or_else(|| {
                    let reason = "not an 8-byte integer";
                    StateMachineError::invalid_record(schema::AUTH, schema::AUTH_REVISION, &reason)
                })?;
            }
        }
        if let Some(bucket) = committed.bucket(schema::AUTH_ROLES)? {
            for record in bucket.range(&[])? {
                let (key, value) = record?;
                // Decode from a slice, which copies the data, so that the role does not keep the database file mapped.
                let role = authpb::Role::decode(&value[..])
                    .map_err(|error| StateMachineError::invalid_record(schema::AUTH_ROLES, &key, &error))?;
                let permissions = role.key_permission.into_iter().map(Permission::from);
                let role = Role {
                    permissions: permissions.collect(),
                };
                auth.roles.insert(non_utf8::escape(&key), Arc::new(role));
            }
        }
        if let Some(bucket) = committed.bucket(schema::AUTH_USERS)? {
            for record in bucket.range(&[])? {
                let (key, value) = record?;
                let user = decode_user(&value)
                    .map_err(|error| StateMachineError::invalid_record(schema::AUTH_USERS, &key, &error))?;
                let user = auth.build_user(
                    user.password,
                    user.options.is_some_and(|options| options.no_password),
                    user.roles,
                );
                auth.users.insert(non_utf8::escape(&key), Arc::new(user));
            }
        }
        auth.loaded_revision = auth.revision;
        Ok(auth)
    }

    /// Whether authorization is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision: starts at 1 and increases with each change of users and roles.
    pub fn revision(&self) -> u64 {
        self.revision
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

    /// Succeeds for an authenticated user, or if authorization is off.
    pub fn check_user(&self, identity: Option<&Identity>) -> Result<(), RequestError> {
        match identity {
            None if self.enabled => Err(RequestError::UserEmpty),
            _ => Ok(()),
        }
    }

    /// Succeeds if the user has the root role.
    pub fn check_root(&self, identity: Option<&Identity>) -> Result<(), RequestError> {
        if !self.enabled {
            return Ok(());
        }
        let identity = identity
            .filter(|identity| !identity.user.is_empty())
            .ok_or(RequestError::UserEmpty)?;
        let user = self.users.get(&identity.user);
        if user.ok_or(RequestError::UserNotFound)?.is_root {
            Ok(())
        } else {
            Err(RequestError::PermissionDenied)
        }
    }

    /// Succeeds if the user may read all keys of a range.
    pub fn check_read(&self, identity: Option<&Identity>, keys: &KeyRange) -> Result<(), RequestError> {
        self.check_keys(identity, |user| user.reads.covers(keys))
    }

    /// Succeeds if the user may write all keys of a range.
    pub fn check_write(&self, identity: Option<&Identity>, keys: &KeyRange) -> Result<(), RequestError> {
        self.check_keys(identity, |user| user.writes.covers(keys))
    }

    fn check_keys(
        &self,
        identity: Option<&Identity>,
        is_permitted: impl Fn(&User) -> bool,
    ) -> Result<(), RequestError> {
        if !self.enabled {
            return Ok(());
        }
        let identity = identity
            .filter(|identity| identity.auth_revision > 0)
            .ok_or(RequestError::UserEmpty)?;
        if identity.auth_revision < self.revision {
            return Err(RequestError::AuthOldRevision);
        }
        match self.users.get(&identity.user) {
            Some(user) if user.is_root || is_permitted(user) => Ok(()),
            _ => Err(RequestError::PermissionDenied),
        }
    }

    /// Succeeds if the user may write all keys attached to a lease.
    pub fn check_lease(
        &self,
        identity: Option<&Identity>,
        leases: &Leases,
        id: mvcc::LeaseId,
    ) -> Result<(), RequestError> {
        self.check_attached(leases, id, identity, |user| &user.writes)
    }

    /// Succeeds if the user may read all keys attached to a lease.
    pub fn check_lease_read(
        &self,
        identity: Option<&Identity>,
        leases: &Leases,
        id: mvcc::LeaseId,
    ) -> Result<(), RequestError> {
        self.check_attached(leases, id, identity, |user| &user.reads)
    }

    /// Checks the user's access to the keys attached to a lease. Root passes without a check of the keys, even with an
    /// old auth revision.
    fn check_attached(
        &self,
        leases: &Leases,
        id: mvcc::LeaseId,
        identity: Option<&Identity>,
        permitted: impl Fn(&User) -> &KeySet,
    ) -> Result<(), RequestError> {
        if self.check_root(identity).is_ok() {
            return Ok(());
        }
        // As in etcd, the check succeeds for a lease without keys, and not even the identity is checked.
        let Some(lease) = leases.get(id).filter(|lease| lease.key_count() > 0) else {
            return Ok(());
        };
        self.check_keys(identity, |user| {
            permitted(user).covers_all(|from| lease.first_key_from(from))
        })
    }

    /// Succeeds if the user may execute a put.
    pub(crate) fn check_put(
        &self,
        identity: Option<&Identity>,
        leases: &Leases,
        put: &Put,
    ) -> Result<(), RequestError> {
        let key = KeyRange::Single(put.key.clone());
        self.check_write(identity, &key)?;
        if let PutLease::Lease(id) = put.lease {
            self.check_lease(identity, leases, id)?;
        }
        if put.prev_kv {
            self.check_read(identity, &key)
        } else {
            Ok(())
        }
    }

    /// Succeeds if the user may execute both branches of a transaction.
    pub fn check_txn(&self, identity: Option<&Identity>, leases: &Leases, txn: &Txn) -> Result<(), RequestError> {
        if !self.enabled {
            return Ok(());
        }
        for compare in &txn.compares {
            self.check_read(identity, &compare.keys)?;
        }
        for operation in txn.success.iter().chain(&txn.failure) {
            match operation {
                Operation::Range(range) => self.check_read(identity, &range.query.keys)?,
                Operation::Put(put) => self.check_put(identity, leases, put)?,
                Operation::DeleteRange(delete) => {
                    self.check_delete(identity, &delete.keys, delete.prev_kv)?;
                }
                Operation::Txn(txn) => self.check_txn(identity, leases, txn)?,
            }
        }
        Ok(())
    }

    /// Succeeds if the user may delete the keys of a range, and read them if the previous pairs are requested.
    pub(crate) fn check_delete(
        &self,
        identity: Option<&Identity>,
        keys: &KeyRange,
        previous: bool,
    ) -> Result<(), RequestError> {
        self.check_write(identity, keys)?;
        if previous {
            self.check_read(identity, keys)
        } else {
            Ok(())
        }
    }

    /// Authenticates a user. `index` is the index of the request's entry and becomes part of the token.
    pub(crate) fn authenticate(&self, user: String, token: String, index: u64) -> Result<AuthChange, RequestError> {
        if !self.enabled {
            return Err(RequestError::AuthNotEnabled);
        }
        if !self.users.contains_key(&user) {
            return Err(RequestError::AuthFailed);
        }
        let token = if token.is_empty() {
            token
        } else {
            format!("{token}.{index}")
        };
        Ok(AuthChange::TokenIssued { user, token })
    }

    /// Executes a request. `index` is the index of its entry. Adds changes of tokens to `changes`.
    pub(crate) fn apply(
        &mut self,
        request: AuthRequest,
        index: u64,
        batch: &mut Batch,
        changes: &mut Vec<AuthChange>,
    ) -> Result<(), RequestError> {
        match request {
            AuthRequest::Enable => self.enable(batch),
            AuthRequest::Disable => {
                if self.enabled {
                    self.enabled = false;
                    self.store_enabled(batch);
                    changes.push(AuthChange::AllTokensRevoked);
                    self.bump_revision(batch);
                }
                Ok(())
            }
            AuthRequest::Authenticate { name, token } => {
                changes.push(self.authenticate(name, token, index)?);
                Ok(())
            }
            AuthRequest::UserAdd {
                name,
                hash,
                no_password,
            } => {
                if name.is_empty() {
                    return Err(RequestError::UserEmpty);
                }
                if self.users.contains_key(&name) {
                    return Err(RequestError::UserExists);
                }
                let hash = hash.into_hash(index)?;
                let user = self.build_user(hash, no_password, Vec::new());
                self.password_revisions.insert(name.clone(), self.revision + 1);
                self.store_user(name, user, batch);
                self.bump_revision(batch);
                Ok(())
            }
            AuthRequest::UserDelete(name) => {
                self.protect_root(name == ROOT)?;
                self.users.remove(&name).ok_or(RequestError::UserNotFound)?;
                self.password_revisions.remove(&name);
                batch.delete(schema::AUTH_USERS, stored_name(&name));
                changes.push(AuthChange::UserTokensRevoked(name));
                self.bump_revision(batch);
                Ok(())
            }
            AuthRequest::UserChangePassword { name, hash } => {
                let user = self.users.get(&name).ok_or(RequestError::UserNotFound)?;
                let (roles, no_password) = (user.roles.clone(), user.no_password);
                let hash = if no_password {
                    Bytes::new()
                } else {
                    hash.into_hash(index)?
                };
                let user = self.build_user(hash, no_password, roles);
                self.store_user(name.clone(), user, batch);
                self.password_revisions.insert(name.clone(), self.revision + 1);
                changes.push(AuthChange::UserTokensRevoked(name));
                self.bump_revision(batch);
                Ok(())
            }
            AuthRequest::UserGrantRole { name, role } => self.grant_role(name, role, batch),
            AuthRequest::UserRevokeRole { name, role } => self.revoke_role(name, &role, batch),
            AuthRequest::RoleAdd(name) => {
                if name.is_empty() {
                    return Err(RequestError::RoleEmpty);
                }
                if self.roles.contains_key(&name) {
                    return Err(RequestError::RoleExists);
                }
                self.store_role(&name, Role::default(), batch);
                self.bump_revision(batch);
                Ok(())
            }
            AuthRequest::RoleDelete(name) => self.delete_role(&name, batch),
            AuthRequest::RoleGrantPermission { role, permission } => self.grant_permission(&role, permission, batch),
            AuthRequest::RoleRevokePermission { role, key, range_end } => {
                let mut changed = self.clone_role(&role)?;
                let before = changed.permissions.len();
                let is_this = |granted: &Permission| granted.key == key && granted.range_end == range_end;
                changed.permissions.retain(|granted| !is_this(granted));
                if changed.permissions.len() == before {
                    return Err(RequestError::PermissionNotGranted);
                }
                self.store_role(&role, changed, batch);
                self.bump_revision(batch);
                Ok(())
            }
        }
    }

    fn enable(&mut self, batch: &mut Batch) -> Result<(), RequestError> {
        if self.enabled {
            return Ok(());
        }
        let root = self.users.get(ROOT).ok_or(RequestError::NoRootUser)?;
        if !root.is_root {
            return Err(RequestError::NoRootRole);
        }
        self.enabled = true;
        self.store_enabled(batch);
        Ok(())
    }

    fn grant_role(&mut self, name: String, role: String, batch: &mut Batch) -> Result<(), RequestError> {
        let user = self.users.get(&name).ok_or(RequestError::UserNotFound)?;
        if role != ROOT && !self.roles.contains_key(&role) {
            return Err(RequestError::RoleNotFound);
        }
        let Err(index) = user.roles.binary_search(&role) else {
            return Ok(());
        };
        let mut roles = user.roles.clone();
        roles.insert(index, role);
        let user = self.build_user(user.hash.clone(), user.no_password, roles);
        self.store_user(name, user, batch);
        self.bump_revision(batch);
        Ok(())
    }

    fn revoke_role(&mut self, name: String, role: &str, batch: &mut Batch) -> Result<(), RequestError> {
        self.protect_root(name == ROOT && role == ROOT)?;
        let user = self.users.get(&name).ok_or(RequestError::UserNotFound)?;
        let mut roles = user.roles.clone();
        roles.retain(|granted| granted != role);
        if roles.len() == user.roles.len() {
            return Err(RequestError::RoleNotGranted);
        }
        let user = self.build_user(user.hash.clone(), user.no_password, roles);
        self.store_user(name, user, batch);
        self.bump_revision(batch);
        Ok(())
    }

    fn delete_role(&mut self, name: &str, batch: &mut Batch) -> Result<(), RequestError> {
        self.protect_root(name == ROOT)?;
        self.roles.remove(name).ok_or(RequestError::RoleNotFound)?;
        batch.delete(schema::AUTH_ROLES, stored_name(name));
        for holder in self.users_with_role(name) {
            let user = &self.users[&holder];
            let mut roles = user.roles.clone();
            roles.retain(|granted| granted != name);
            let user = self.build_user(user.hash.clone(), user.no_password, roles);
            self.store_user(holder, user, batch);
        }
        self.bump_revision(batch);
        Ok(())
    }

    fn grant_permission(
        &mut self,
        role: &str,
        permission: Option<Permission>,
        batch: &mut Batch,
    ) -> Result<(), RequestError> {
        let permission = permission.ok_or(RequestError::PermissionNotGiven)?;
        if !permission.is_valid() {
            return Err(RequestError::InvalidAuthMgmt);
        }
        // Copy the keys, because slices would keep the whole buffer of the log entry in memory.
        let permission = Permission {
            kind: permission.kind,
            key: Bytes::copy_from_slice(&permission.key),
            range_end: Bytes::copy_from_slice(&permission.range_end),
        };
        let mut changed = self.clone_role(role)?;
        let permissions = &mut changed.permissions;
        let index = permissions.partition_point(|granted| granted.key < permission.key);
        match permissions.get_mut(index) {
            Some(granted) if granted.key == permission.key && granted.range_end == permission.range_end => {
                granted.kind = permission.kind;
            }
            _ => {
                // Insert after existing permissions of the same key.
                let same = permissions[index..]
                    .iter()
                    .take_while(|granted| granted.key == permission.key)
                    .count();
                permissions.insert(index + same, permission);
            }
        }
        self.store_role(role, changed, batch);
        self.bump_revision(batch);
        Ok(())
    }

    fn clone_role(&self, name: &str) -> Result<Role, RequestError> {
        let role = self.roles.get(name).ok_or(RequestError::RoleNotFound)?;
        Ok(Role::clone(role))
    }

    /// Refuses a change that affects the root user or role while authorization is enabled. Without them, authorization
    /// could not be disabled again.
    fn protect_root(&self, is_about_root: bool) -> Result<(), RequestError> {
        if self.enabled && is_about_root {
            Err(RequestError::InvalidAuthMgmt)
        } else {
            Ok(())
        }
    }

    fn users_with_role(&self, role: &str) -> Vec<String> {
        let holds = |user: &User| user.roles.iter().any(|granted| granted == role);
        let holders = self.users.iter().filter(|(_, user)| holds(user));
        sorted(holders.map(|(name, _)| name))
    }

    fn build_user(&self, hash: Bytes, no_password: bool, roles: Vec<String>) -> User {
        let permissions = || {
            roles
                .iter()
                .filter_map(|role| self.roles.get(role))
                .flat_map(|role| &role.permissions)
        };
        let ranges = |kinds: [PermissionKind; 2]| {
            let granted = permissions().filter(move |permission| kinds.contains(&permission.kind));
            KeySet::new(granted.map(Permission::keys))
        };
        User {
            is_root: roles.iter().any(|role| role == ROOT),
            reads: ranges([PermissionKind::Read, PermissionKind::ReadWrite]),
            writes: ranges([PermissionKind::Write, PermissionKind::ReadWrite]),
            hash,
            no_password,
            roles,
        }
    }

    fn store_user(&mut self, name: String, user: User, batch: &mut Batch) {
        let record = authpb::User {
            name: stored_name(&name),
            password: user.hash.clone(),
            roles: user.roles.clone(),
            options: Some(authpb::UserAddOptions {
                no_password: user.no_password,
            }),
        };
        let record = non_utf8::unescaped_message(USER, record.encode_to_vec());
        batch.put(schema::AUTH_USERS, stored_name(&name), record.into());
        self.users.insert(name, Arc::new(user));
    }

    /// Stores a role and updates the permissions of its users.
    fn store_role(&mut self, name: &str, role: Role, batch: &mut Batch) {
        let record = authpb::Role {
            name: stored_name(name),
            key_permission: role.permissions.iter().map(Into::into).collect(),
        };
        let record = record.encode_to_vec().into();
        batch.put(schema::AUTH_ROLES, stored_name(name), record);
        self.roles.insert(name.to_owned(), Arc::new(role));
        for holder in self.users_with_role(name) {
            let user = &self.users[&holder];
            let user = self.build_user(user.hash.clone(), user.no_password, user.roles.clone());
            self.users.insert(holder, Arc::new(user));
        }
    }

    fn store_enabled(&self, batch: &mut Batch) {
        let key = Bytes::from_static(schema::AUTH_ENABLED);
        batch.put(schema::AUTH, key, vec![u8::from(self.enabled)].into());
    }

    fn bump_revision(&mut self, batch: &mut Batch) {
        self.revision += 1;
        let key = Bytes::from_static(schema::AUTH_REVISION);
        batch.put(schema::AUTH, key, schema::encode_u64(self.revision));
    }
}

/// A new password to store.
#[derive(Clone, PartialEq, Eq)]
pub enum NewPassword {
    /// A bcrypt hash, or empty.
    Hash(Bytes),
    /// Another member wrote a hash to the raft log that is not valid base64.
    InvalidBase64,
    /// Plain text, as in the log of etcd before 3.5.
    Plain(String),
}

impl std::fmt::Debug for NewPassword {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("NewPassword(..)")
    }
}

impl NewPassword {
    /// Hashes a plain-text password. The salt is the entry's index, which is unique and the same on all members.
    fn into_hash(self, index: u64) -> Result<Bytes, RequestError> {
        match self {
            NewPassword::Hash(hash) => Ok(hash),
            NewPassword::InvalidBase64 => Err(RequestError::NoPasswordUser),
            NewPassword::Plain(password) => {
                let mut salt = [0; 16];
                salt[..8].copy_from_slice(&index.to_be_bytes());
                let hash = bcrypt::hash_with_salt(password, LEGACY_COST, salt).expect("the cost is valid for bcrypt");
                Ok(hash.format_for_version(bcrypt::Version::TwoA).into())
            }
        }
    }
}

fn sorted<'n>(names: impl Iterator<Item = &'n String>) -> Vec<String> {
    let mut names: Vec<String> = names.cloned().collect();
    names.sort_unstable();
    names
}

/// A name as stored in the database.
fn stored_name(name: &str) -> Bytes {
    Bytes::copy_from_slice(&non_utf8::unescape(name))
}

/// Decodes a user record, whose role names may not be UTF-8. The result does not borrow from `record`.
fn decode_user(record: &[u8]) -> Result<authpb::User, prost::DecodeError> {
    authpb::User::decode(record).or_else(|error| {
        let escaped = non_utf8::escaped_message(USER, record).ok_or(error)?;
        authpb::User::decode(&escaped[..])
    })
}
