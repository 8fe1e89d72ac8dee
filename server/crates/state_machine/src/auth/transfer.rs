//! Takes the users and roles of one database into another, so that a restore leaves them as they are.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use storage::{Batch, Committed};

use super::Auth;
use super::records::{encode_role, encode_user, stored_auth_revision, stored_name};
use crate::error::StateMachineError;
use crate::schema;

/// The content of the three auth buckets, including the hashes of the passwords.
#[derive(Serialize, Deserialize)]
pub struct AuthRecords {
    is_enabled: bool,
    revision: u64,
    /// The stored record of each name, in base64.
    users: BTreeMap<String, String>,
    roles: BTreeMap<String, String>,
}

impl Auth {
    /// The records that store this state.
    pub fn records(&self) -> AuthRecords {
        let users = self.users.iter().map(|(name, user)| (name, encode_user(name, user)));
        let roles = self.roles.iter().map(|(name, role)| (name, encode_role(name, role)));
        let entry = |(name, record): (&String, Vec<u8>)| (name.clone(), STANDARD.encode(record));
        AuthRecords {
            is_enabled: self.enabled,
            revision: self.revision,
            users: users.map(entry).collect(),
            roles: roles.map(entry).collect(),
        }
    }
}

impl AuthRecords {
    /// Adds the changes to `batch` after which `committed` has exactly these users and roles.
    ///
    /// # Errors
    /// When the file cannot be read, or a record is not in base64.
    pub fn replace_in(&self, committed: &Committed, batch: &mut Batch) -> Result<(), StateMachineError> {
        for (bucket, records) in [(schema::AUTH_USERS, &self.users), (schema::AUTH_ROLES, &self.roles)] {
            if let Some(present) = committed.bucket(bucket)? {
                for pair in present.range(&[])? {
                    batch.delete(bucket, pair?.0);
                }
            }
            for (name, record) in records {
                let invalid = |error| StateMachineError::invalid_record(bucket, name.as_bytes(), &error);
                batch.put(
                    bucket,
                    stored_name(name),
                    STANDARD.decode(record).map_err(invalid)?.into(),
                );
            }
        }

        // A lower revision would make old tokens valid again.
        let revision = self.revision.max(stored_auth_revision(committed)?);
        for (key, value) in [
            (schema::AUTH_ENABLED, vec![u8::from(self.is_enabled)].into()),
            (schema::AUTH_REVISION, schema::encode_u64(revision)),
        ] {
            batch.put(schema::AUTH, Bytes::from_static(key), value);
        }
        Ok(())
    }
}
