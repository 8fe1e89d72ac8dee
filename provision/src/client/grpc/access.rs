//! Users, roles and the switch for authentication.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use proto::authpb::{Permission, UserAddOptions, permission};
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
    AuthRoleListRequest, AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest, AuthUserDeleteRequest,
    AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{MemberClient, MemberError};
use crate::client::map_concurrently;

/// The user and the role with all permissions.
pub(crate) const ROOT: &str = "root";
/// A role with this prefix and a user's name marks that user as managed by `provision`. Unlike a file on a host, it is
/// restored together with the user.
pub(crate) const MANAGED_ROLE_PREFIX: &str = "provision:";
/// A role with this prefix and a user's name records that the user was revoked. It has no permissions.
pub(crate) const REVOKED_ROLE_PREFIX: &str = "provision-revoked:";
/// Follows an application's name in the name of its user for etcd's gateway. Its own user cannot get a password.
pub(crate) const GATEWAY_USER_SUFFIX: &str = "-gateway";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct AccessState {
    pub(crate) is_enabled: bool,
    /// All users. Only root, the managed users and their gateway users have their roles here.
    pub(crate) users: BTreeMap<String, BTreeSet<String>>,
    /// The permissions of each managed role, by the name of its user.
    pub(crate) managed: BTreeMap<String, BTreeSet<Grant>>,
    /// The users of applications that were removed. Absent before 0.6.0.
    #[serde(default)]
    pub(crate) revoked: BTreeSet<String>,
    /// The roles that are neither `root` nor written by `provision`. Absent before 0.6.0.
    #[serde(default)]
    pub(crate) other_roles: BTreeSet<String>,
}

/// A permission for a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Grant {
    key: Vec<u8>,
    end: Vec<u8>,
    /// A `permission::Type`.
    kind: i32,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum AccessChange {
    AddRole(String),
    DeleteRole(String),
    Permit { role: String, grant: Grant },
    Forbid { role: String, grant: Grant },
    AddUser(String),
    DeleteUser(String),
    GrantRole { user: String, role: String },
    RevokeRole { user: String, role: String },
    Enable,
}

impl Grant {
    pub(crate) fn for_prefix(prefix: &str, may_write: bool) -> Grant {
        let (key, end) = match prefix.as_bytes().split_last() {
            // UTF-8 has no byte 0xff.
            Some((last, rest)) => (prefix.into(), [rest, &[last + 1]].concat()),
            None => (vec![0], vec![0]),
        };
        let kind = if may_write {
            permission::Type::Readwrite
        } else {
            permission::Type::Read
        };
        Grant {
            key,
            end,
            kind: kind.into(),
        }
    }

    /// Whether this grant allows everything that `other` does.
    pub(crate) fn covers(&self, other: &Grant) -> bool {
        let is_unbounded = |grant: &Grant| grant.end == [0];
        let has_range =
            self.key <= other.key && (is_unbounded(self) || (!is_unbounded(other) && other.end <= self.end));
        has_range && (self.kind == other.kind || self.kind == permission::Type::Readwrite as i32)
    }

    pub(crate) fn has_range_of(&self, other: &Grant) -> bool {
        self.key == other.key && self.end == other.end
    }
}

impl From<Permission> for Grant {
    fn from(permission: Permission) -> Grant {
        Grant {
            key: permission.key.into(),
            end: permission.range_end.into(),
            kind: permission.perm_type,
        }
    }
}

impl AccessChange {
    /// The user that the change is for, unless that is root or all users.
    pub(crate) fn user(&self) -> Option<&str> {
        use AccessChange::{AddRole, AddUser, DeleteRole, DeleteUser, Enable, Forbid, GrantRole, Permit, RevokeRole};

        let user = match self {
            AddRole(role) | DeleteRole(role) | Permit { role, .. } | Forbid { role, .. } => role
                .strip_prefix(MANAGED_ROLE_PREFIX)
                .or_else(|| role.strip_prefix(REVOKED_ROLE_PREFIX))?,
            AddUser(user) | DeleteUser(user) | GrantRole { user, .. } | RevokeRole { user, .. } => user,
            Enable => return None,
        };
        (user != ROOT).then_some(user)
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.kind == permission::Type::Read as i32 {
            "read"
        } else {
            "write"
        };
        match &self.key[..] {
            [0] => write!(formatter, "{verb} all keys"),
            key => write!(formatter, "{verb} {}", key.escape_ascii()),
        }
    }
}

impl fmt::Display for AccessChange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AccessChange::AddRole(role) => match role.strip_prefix(REVOKED_ROLE_PREFIX) {
                Some(user) => write!(formatter, "record that the user {user} is revoked"),
                None => write!(formatter, "add the role {role}"),
            },
            AccessChange::DeleteRole(role) => write!(formatter, "delete the role {role}"),
            AccessChange::Permit { role, grant } => write!(formatter, "let {role} {grant}"),
            AccessChange::Forbid { role, grant } => write!(formatter, "no longer let {role} {grant}"),
            AccessChange::AddUser(user) => write!(formatter, "add the user {user}"),
            AccessChange::DeleteUser(user) => write!(formatter, "delete the user {user}"),
            AccessChange::GrantRole { user, role } => write!(formatter, "grant {role} to {user}"),
            AccessChange::RevokeRole { user, role } => write!(formatter, "revoke {role} from {user}"),
            AccessChange::Enable => formatter.write_str("enable authentication"),
        }
    }
}

impl MemberClient {
    pub(crate) fn access(&self) -> Result<AccessState, MemberError> {
        let mut state = self.access_names()?;
        let timeout = self.read_timeout;

        let grants = map_concurrently(&Vec::from_iter(state.managed.keys()), |user| {
            let role = format!("{MANAGED_ROLE_PREFIX}{user}");
            let mut auth = AuthClient::new(self.channel.clone());
            let response = self.call("RoleGet", timeout, auth.role_get(AuthRoleGetRequest { role }));
            response.map(|response| ((*user).clone(), response.perm.into_iter().map(Grant::from).collect()))
        })?;
        state.managed.extend(grants);

        let is_managed =
            |name: &&String| *name == ROOT || state.managed.contains_key(*name) || name.ends_with(GATEWAY_USER_SUFFIX);
        let roles = map_concurrently(&Vec::from_iter(state.users.keys().filter(is_managed)), |&name| {
            let request = AuthUserGetRequest { name: name.clone() };
            let mut auth = AuthClient::new(self.channel.clone());
            let response = self.call("UserGet", timeout, auth.user_get(request));
            response.map(|response| (name.clone(), BTreeSet::from_iter(response.roles)))
        })?;
        state.users.extend(roles);
        Ok(state)
    }

    /// Like [`MemberClient::access`], without the roles of the users and the permissions. It takes three requests.
    pub(crate) fn access_names(&self) -> Result<AccessState, MemberError> {
        let mut auth = AuthClient::new(self.channel.clone());
        let timeout = self.read_timeout;
        let status = self.call("AuthStatus", timeout, auth.auth_status(AuthStatusRequest {}))?;
        let roles = self.call("RoleList", timeout, auth.role_list(AuthRoleListRequest {}))?;
        let users = self.call("UserList", timeout, auth.user_list(AuthUserListRequest {}))?;

        let mut state = AccessState {
            is_enabled: status.enabled,
            users: users.users.into_iter().map(|name| (name, BTreeSet::new())).collect(),
            ..AccessState::default()
        };
        for role in roles.roles {
            if let Some(user) = role.strip_prefix(REVOKED_ROLE_PREFIX) {
                state.revoked.insert(user.to_owned());
            } else if let Some(user) = role.strip_prefix(MANAGED_ROLE_PREFIX) {
                state.managed.insert(user.to_owned(), BTreeSet::new());
            } else if role != ROOT {
                state.other_roles.insert(role);
            }
        }
        Ok(state)
    }

    pub(crate) fn change_access(&self, change: AccessChange) -> Result<(), MemberError> {
        let mut auth = AuthClient::new(self.channel.clone());
        let timeout = self.read_timeout;
        match change {
            AccessChange::AddRole(name) => {
                self.call("RoleAdd", timeout, auth.role_add(AuthRoleAddRequest { name }))?;
            }
            AccessChange::DeleteRole(role) => {
                self.call("RoleDelete", timeout, auth.role_delete(AuthRoleDeleteRequest { role }))?;
            }
            AccessChange::Permit { role, grant } => {
                let perm = Some(Permission {
                    perm_type: grant.kind,
                    key: grant.key.into(),
                    range_end: grant.end.into(),
                });
                let request = AuthRoleGrantPermissionRequest { name: role, perm };
                self.call("RoleGrantPermission", timeout, auth.role_grant_permission(request))?;
            }
            AccessChange::Forbid { role, grant } => {
                let request = AuthRoleRevokePermissionRequest {
                    role,
                    key: grant.key.into(),
                    range_end: grant.end.into(),
                };
                self.call("RoleRevokePermission", timeout, auth.role_revoke_permission(request))?;
            }
            AccessChange::AddUser(name) => {
                let request = AuthUserAddRequest {
                    name,
                    options: Some(UserAddOptions { no_password: true }),
                    ..AuthUserAddRequest::default()
                };
                self.call("UserAdd", timeout, auth.user_add(request))?;
            }
            AccessChange::DeleteUser(name) => {
                self.call("UserDelete", timeout, auth.user_delete(AuthUserDeleteRequest { name }))?;
            }
            AccessChange::GrantRole { user, role } => {
                let request = AuthUserGrantRoleRequest { user, role };
                self.call("UserGrantRole", timeout, auth.user_grant_role(request))?;
            }
            AccessChange::RevokeRole { user, role } => {
                let request = AuthUserRevokeRoleRequest { name: user, role };
                self.call("UserRevokeRole", timeout, auth.user_revoke_role(request))?;
            }
            AccessChange::Enable => {
                self.call("AuthEnable", timeout, auth.auth_enable(AuthEnableRequest {}))?;
            }
        }
        Ok(())
    }
}
