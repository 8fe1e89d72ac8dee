//! Applies the requests that change users, roles and tokens.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use storage::Batch;
use storage::page::{KEY_SIZE_MAX, VALUE_SIZE_MAX};

use super::records::stored_name;
use super::{Auth, AuthChange, ROOT, Role, User};
use crate::command::{AuthRequest, Permission};
use crate::error::RequestError;
use crate::schema;

/// The bcrypt cost for plain-text passwords, which etcd before 3.5 writes to the log.
const LEGACY_COST: u32 = 10;

/// Bounds the tags and lengths around one role of a user, or one permission of a role.
const GRANT_OVERHEAD_BYTES: usize = 32;
/// The grants share their record with a name and a password hash, which come from one log entry of at most 64 MiB.
const GRANTS_BYTES_MAX: usize = VALUE_SIZE_MAX - (65 << 20);

impl Auth {
    /// Succeeds if the database can store a user or a role with this name.
    pub fn check_name(name: &str) -> Result<(), RequestError> {
        if stored_name(name).len() > KEY_SIZE_MAX {
            return Err(RequestError::NameTooLong);
        }
        Ok(())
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
                Auth::check_name(&name)?;
                if self.users.contains_key(&name) {
                    return Err(RequestError::UserExists);
                }
                let hash = hash.into_hash(index)?;
                let user = User::new(hash, no_password, Vec::new());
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
                let user = User::new(hash, no_password, roles);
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
                Auth::check_name(&name)?;
                if self.roles.contains_key(&name) {
                    return Err(RequestError::RoleExists);
                }
                self.roles.insert(name.clone(), Arc::default());
                self.record_role_change(&name, batch);
                Ok(())
            }
            AuthRequest::RoleDelete(name) => self.delete_role(&name, batch),
            AuthRequest::RoleGrantPermission { role, permission } => self.grant_permission(&role, permission, batch),
            AuthRequest::RoleRevokePermission { role, key, range_end } => {
                let changed = self.role_mut(&role)?;
                let before = changed.permissions.len();
                let is_this = |granted: &Permission| granted.key == key && granted.range_end == range_end;
                changed.permissions.retain(|granted| !is_this(granted));
                if changed.permissions.len() == before {
                    return Err(RequestError::PermissionNotGranted);
                }
                self.record_role_change(&role, batch);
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
        check_grants(user.roles.iter().chain([&role]).map(String::len))?;
        let mut roles = user.roles.clone();
        roles.insert(index, role);
        let user = User::new(user.hash.clone(), user.no_password, roles);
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
        let user = User::new(user.hash.clone(), user.no_password, roles);
        self.store_user(name, user, batch);
        self.bump_revision(batch);
        Ok(())
    }

    fn delete_role(&mut self, name: &str, batch: &mut Batch) -> Result<(), RequestError> {
        self.protect_root(name == ROOT)?;
        self.roles.remove(name).ok_or(RequestError::RoleNotFound)?;
        for holder in self.users_with_role(name) {
            let user = &self.users[&holder];
            let mut roles = user.roles.clone();
            roles.retain(|granted| granted != name);
            let user = User::new(user.hash.clone(), user.no_password, roles);
            self.store_user(holder, user, batch);
        }
        self.record_role_change(name, batch);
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
        let granted = &self.roles.get(role).ok_or(RequestError::RoleNotFound)?.permissions;
        let with_new = granted.iter().chain([&permission]);
        check_grants(with_new.map(|grant| grant.key.len() + grant.range_end.len()))?;

        // Copy the keys, because slices would keep the whole buffer of the log entry in memory.
        let permission = Permission {
            kind: permission.kind,
            key: Bytes::copy_from_slice(&permission.key),
            range_end: Bytes::copy_from_slice(&permission.range_end),
        };
        let permissions = &mut self.role_mut(role)?.permissions;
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
        self.record_role_change(role, batch);
        Ok(())
    }

    fn role_mut(&mut self, name: &str) -> Result<&mut Role, RequestError> {
        let role = self.roles.get_mut(name).ok_or(RequestError::RoleNotFound)?;
        Ok(Arc::make_mut(role))
    }

    /// Marks a role as unsaved, and discards the merged permissions of its users.
    fn record_role_change(&mut self, name: &str, batch: &mut Batch) {
        self.unsaved_roles.insert(name.to_owned());
        let mut by_roles: HashMap<_, Arc<_>> = HashMap::new();
        for holder in self.users_with_role(name) {
            let user = Arc::make_mut(self.users.get_mut(&holder).expect("the holder exists"));
            user.access = Arc::clone(by_roles.entry(user.roles.clone()).or_default());
        }
        self.bump_revision(batch);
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
}

/// Succeeds if grants of these sizes fit into one record.
fn check_grants(sizes: impl Iterator<Item = usize>) -> Result<(), RequestError> {
    if sizes.map(|size| size + GRANT_OVERHEAD_BYTES).sum::<usize>() > GRANTS_BYTES_MAX {
        return Err(RequestError::GrantsTooLarge);
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_beyond_the_size_of_a_record_are_refused() {
        let of_one_mebibyte = |count| check_grants(std::iter::repeat_n(1 << 20, count));
        assert_eq!(of_one_mebibyte(1_900), Ok(()));
        assert_eq!(of_one_mebibyte(2_048), Err(RequestError::GrantsTooLarge));
    }
}
