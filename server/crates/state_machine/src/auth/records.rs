//! Reads and writes the records of users and roles.
//!
//! The records have etcd's format. Bucket `authUsers` has an `authpb.User` for each user, and bucket `authRoles` has an
//! `authpb.Role` for each role. Bucket `auth` has the enabled flag and the auth revision, which increases with every
//! change.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use proto::authpb;
use storage::{Batch, Committed};

use super::{Auth, Role, User};
use crate::command::Permission;
use crate::error::StateMachineError;
use crate::{non_utf8, schema};

/// The protobuf message name of a user record.
const USER: &str = ".authpb.User";
/// Auth revision of a new store.
const FIRST_REVISION: u64 = 1;

impl Auth {
    /// Reads the stored users and roles.
    pub fn load(committed: &Committed) -> Result<Auth, StateMachineError> {
        let mut auth = Auth {
            enabled: false,
            revision: stored_auth_revision(committed)?,
            users: HashMap::new(),
            roles: HashMap::new(),
            unsaved_roles: BTreeSet::new(),
            password_revisions: HashMap::new(),
            loaded_revision: 0,
        };
        if let Some(bucket) = committed.bucket(schema::AUTH)? {
            let enabled = bucket.get(schema::AUTH_ENABLED)?;
            auth.enabled = enabled.is_some_and(|value| value.first() == Some(&1));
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
                let user = User::new(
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

    pub(super) fn store_user(&mut self, name: String, user: User, batch: &mut Batch) {
        batch.put(schema::AUTH_USERS, stored_name(&name), encode_user(&name, &user).into());
        self.users.insert(name, Arc::new(user));
    }

    /// Adds the changed roles to the batch of a commit. A role is one record with all its permissions, so it is encoded
    /// once for a commit, not once for each grant.
    pub(crate) fn store_roles(self: &mut Arc<Auth>, batch: &mut Batch) {
        if self.unsaved_roles.is_empty() {
            return;
        }
        for name in std::mem::take(&mut Arc::make_mut(self).unsaved_roles) {
            let Some(role) = self.roles.get(&name) else {
                batch.delete(schema::AUTH_ROLES, stored_name(&name));
                continue;
            };
            batch.put(schema::AUTH_ROLES, stored_name(&name), encode_role(&name, role).into());
        }
    }

    pub(super) fn store_enabled(&self, batch: &mut Batch) {
        let key = Bytes::from_static(schema::AUTH_ENABLED);
        batch.put(schema::AUTH, key, vec![u8::from(self.enabled)].into());
    }

    pub(super) fn bump_revision(&mut self, batch: &mut Batch) {
        self.revision += 1;
        let key = Bytes::from_static(schema::AUTH_REVISION);
        batch.put(schema::AUTH, key, schema::encode_u64(self.revision));
    }
}

pub(crate) fn stored_auth_revision(committed: &Committed) -> Result<u64, StateMachineError> {
    let bucket = committed.bucket(schema::AUTH)?;
    let Some(value) = bucket
        .map(|bucket| bucket.get(schema::AUTH_REVISION))
        .transpose()?
        .flatten()
    else {
        return Ok(FIRST_REVISION);
    };
    schema::decode_u64(&value)
        .ok_or_else(|| StateMachineError::invalid_record(schema::AUTH, schema::AUTH_REVISION, &"not an 8-byte integer"))
}

/// A name as stored in the database.
pub(super) fn stored_name(name: &str) -> Bytes {
    Bytes::copy_from_slice(&non_utf8::unescape(name))
}

pub(super) fn encode_user(name: &str, user: &User) -> Vec<u8> {
    let record = authpb::User {
        name: stored_name(name),
        password: user.hash.clone(),
        roles: user.roles.clone(),
        options: Some(authpb::UserAddOptions {
            no_password: user.no_password,
        }),
    };
    non_utf8::unescaped_message(USER, record.encode_to_vec())
}

pub(super) fn encode_role(name: &str, role: &Role) -> Vec<u8> {
    let record = authpb::Role {
        name: stored_name(name),
        key_permission: role.permissions.iter().map(Into::into).collect(),
    };
    record.encode_to_vec()
}

/// Decodes a user record, whose role names may not be UTF-8. The result does not borrow from `record`.
fn decode_user(record: &[u8]) -> Result<authpb::User, prost::DecodeError> {
    authpb::User::decode(record).or_else(|error| {
        let escaped = non_utf8::escaped_message(USER, record).ok_or(error)?;
        authpb::User::decode(&escaped[..])
    })
}
