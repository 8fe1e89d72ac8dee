//! The rules of authentication and authorization, checked on the server under test and on real etcd.

use std::process::Command;

use bytes::Bytes;
use holdfast_tests::client::Client;
use holdfast_tests::curl::curl;
use holdfast_tests::etcdctl::etcdctl;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product, both_products};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::offline_tool::run;
use holdfast_tests::requests::{self, with_token};
use holdfast_tests::test_both_products;
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::watch_session::{WatchSession, watch};
use prerequisites::require;
use proto::authpb::permission::Type::{Read, Readwrite, Write};
use proto::authpb::{Permission, UserAddOptions};
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::{
    AlarmRequest, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
    AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleRevokePermissionRequest, AuthStatusRequest,
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest, AuthenticateRequest, CompactionRequest,
    Compare, DefragmentRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberListRequest, PutRequest, RangeRequest, StatusRequest, TxnRequest,
};
use proto::v3lockpb::LockRequest;
use tonic::{Request, Status};

const FIXTURE: Fixture = PRODUCTION
    .single_member("permissions.rs and followers.rs cover clusters")
    .plaintext("the tests enable authentication, also for the gateway");

const DENIED: &str = "PermissionDenied: etcdserver: permission denied";
const USER_EMPTY: &str = "InvalidArgument: etcdserver: user name is empty";
const INVALID_TOKEN: &str = "Unauthenticated: etcdserver: invalid auth token";
const OLD_REVISION: &str = "InvalidArgument: etcdserver: revision of auth store is old";
const AUTH_FAILED: &str = "InvalidArgument: etcdserver: authentication failed, invalid user ID or password";
const INVALID_MANAGEMENT: &str = "InvalidArgument: etcdserver: invalid auth management";

const ROLE_R: &str = "Role r\nKV Read:\n\t[a/, a0) (prefix a/)\nKV Write:\n\t[a/, a0) (prefix a/)\n";

/// A request, sent with some client's token.
enum AuthCall<'a> {
    Enable,
    Disable,
    Status,
    UserAdd(&'a str, &'a str),
    UserAddNoPassword(&'a str),
    UserGet(&'a str),
    UserList,
    UserDelete(&'a str),
    ChangePassword(&'a str, &'a str),
    GrantRole(&'a str, &'a str),
    RevokeRole(&'a str, &'a str),
    RoleAdd(&'a str),
    RoleGet(&'a str),
    RoleList,
    RoleDelete(&'a str),
    Grant(&'a str, Option<(i32, &'a str, &'a str)>),
    Revoke(&'a str, &'a str, &'a str),
    Get(&'a str, &'a str),
    Put(&'a str),
    PutPrevious(&'a str),
    PutOn(&'a str, i64),
    Delete(&'a str, &'a str),
    DeletePrevious(&'a str),
    /// A transaction. If the key `compare` exists, it gets one key and puts another; otherwise it deletes a key.
    Txn {
        compare: &'a str,
        get: &'a str,
        put: &'a str,
        else_delete: &'a str,
    },
    Compact(i64),
    LeaseGrant(i64),
    LeaseRevoke(i64),
    LeaseTimeToLive(i64, bool),
    LeaseList,
    MemberList,
    MemberStatus,
    AlarmList,
    Defragment,
    HashKv,
}

fn describe<T>(response: Result<tonic::Response<T>, Status>, what: impl FnOnce(T) -> String) -> String {
    match response {
        Ok(response) => what(response.into_inner()),
        Err(status) => describe_error(&status),
    }
}

fn describe_error(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

fn ok<T>(_: T) -> String {
    "ok".to_owned()
}

fn key(text: &str) -> Bytes {
    text.to_owned().into()
}

async fn send(client: &Client, token: &str, what: AuthCall<'_>) -> String {
    let mut auth = client.auth.clone();
    let mut kv = client.kv.clone();
    let mut lease = client.lease.clone();
    let mut maintenance = client.maintenance.clone();
    let name = ToString::to_string;
    match what {
        AuthCall::Enable => describe(auth.auth_enable(with_token(AuthEnableRequest {}, token)).await, ok),
        AuthCall::Disable => describe(auth.auth_disable(with_token(AuthDisableRequest {}, token)).await, ok),
        AuthCall::Status => describe(
            auth.auth_status(with_token(AuthStatusRequest {}, token)).await,
            |response| format!("{} at {}", response.enabled, response.auth_revision),
        ),
        AuthCall::UserAdd(user, password) => {
            let request = AuthUserAddRequest {
                name: name(&user),
                password: name(&password),
                ..Default::default()
            };
            describe(auth.user_add(with_token(request, token)).await, ok)
        }
        AuthCall::UserAddNoPassword(user) => {
            let request = AuthUserAddRequest {
                name: name(&user),
                options: Some(UserAddOptions { no_password: true }),
                ..Default::default()
            };
            describe(auth.user_add(with_token(request, token)).await, ok)
        }
        AuthCall::UserGet(user) => {
            let request = AuthUserGetRequest { name: name(&user) };
            describe(auth.user_get(with_token(request, token)).await, |response| {
                response.roles.join(",")
            })
        }
        AuthCall::UserList => describe(
            auth.user_list(with_token(AuthUserListRequest {}, token)).await,
            |response| response.users.join(","),
        ),
        AuthCall::UserDelete(user) => {
            let request = AuthUserDeleteRequest { name: name(&user) };
            describe(auth.user_delete(with_token(request, token)).await, ok)
        }
        AuthCall::ChangePassword(user, password) => {
            let request = AuthUserChangePasswordRequest {
                name: name(&user),
                password: name(&password),
                ..Default::default()
            };
            describe(auth.user_change_password(with_token(request, token)).await, ok)
        }
        AuthCall::GrantRole(user, role) => {
            let (user, role) = (name(&user), name(&role));
            let request = AuthUserGrantRoleRequest { user, role };
            describe(auth.user_grant_role(with_token(request, token)).await, ok)
        }
        AuthCall::RevokeRole(user, role) => {
            let request = AuthUserRevokeRoleRequest {
                name: name(&user),
                role: name(&role),
            };
            describe(auth.user_revoke_role(with_token(request, token)).await, ok)
        }
        AuthCall::RoleAdd(role) => {
            let request = AuthRoleAddRequest { name: name(&role) };
            describe(auth.role_add(with_token(request, token)).await, ok)
        }
        AuthCall::RoleGet(role) => {
            let request = AuthRoleGetRequest { role: name(&role) };
            describe(auth.role_get(with_token(request, token)).await, |response| {
                let permission = |permission: &Permission| {
                    let (key, end) = (&permission.key, &permission.range_end);
                    format!("{:?} {key:?}..{end:?}", permission.perm_type())
                };
                let permissions: Vec<String> = response.perm.iter().map(permission).collect();
                permissions.join(", ")
            })
        }
        AuthCall::RoleList => describe(
            auth.role_list(with_token(AuthRoleListRequest {}, token)).await,
            |response| response.roles.join(","),
        ),
        AuthCall::RoleDelete(role) => {
            let request = AuthRoleDeleteRequest { role: name(&role) };
            describe(auth.role_delete(with_token(request, token)).await, ok)
        }
        AuthCall::Grant(role, permission) => {
            let perm = permission.map(|(kind, from, end)| Permission {
                perm_type: kind,
                key: key(from),
                range_end: key(end),
            });
            let request = AuthRoleGrantPermissionRequest {
                name: name(&role),
                perm,
            };
            describe(auth.role_grant_permission(with_token(request, token)).await, ok)
        }
        AuthCall::Revoke(role, from, end) => {
            let request = AuthRoleRevokePermissionRequest {
                role: name(&role),
                key: key(from),
                range_end: key(end),
            };
            describe(auth.role_revoke_permission(with_token(request, token)).await, ok)
        }
        AuthCall::Get(from, end) => {
            let request = RangeRequest {
                key: key(from),
                range_end: key(end),
                serializable: from.len() % 2 == 0,
                ..Default::default()
            };
            describe(kv.range(with_token(request, token)).await, ok)
        }
        AuthCall::Put(at) => {
            let request = requests::put(key(at), "");
            describe(kv.put(with_token(request, token)).await, ok)
        }
        AuthCall::PutPrevious(at) => {
            let request = PutRequest {
                key: key(at),
                prev_kv: true,
                ..Default::default()
            };
            describe(kv.put(with_token(request, token)).await, ok)
        }
        AuthCall::PutOn(at, lease) => {
            let request = PutRequest {
                key: key(at),
                lease,
                ..Default::default()
            };
            describe(kv.put(with_token(request, token)).await, ok)
        }
        AuthCall::Delete(from, end) => {
            let request = requests::delete(key(from), key(end));
            describe(kv.delete_range(with_token(request, token)).await, ok)
        }
        AuthCall::DeletePrevious(at) => {
            let request = DeleteRangeRequest {
                key: key(at),
                prev_kv: true,
                ..Default::default()
            };
            describe(kv.delete_range(with_token(request, token)).await, ok)
        }
        AuthCall::Txn {
            compare,
            get,
            put,
            else_delete,
        } => {
            let request = TxnRequest {
                compare: vec![Compare {
                    key: key(compare),
                    result: CompareResult::Greater.into(),
                    target: CompareTarget::Version.into(),
                    target_union: Some(TargetUnion::Version(-1)),
                    ..Default::default()
                }],
                success: vec![requests::op_range(key(get), ""), requests::op_put(key(put), "")],
                failure: vec![requests::op_delete(key(else_delete), "")],
            };
            describe(kv.txn(with_token(request, token)).await, ok)
        }
        AuthCall::Compact(revision) => {
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            describe(kv.compact(with_token(request, token)).await, ok)
        }
        AuthCall::LeaseGrant(id) => {
            let request = LeaseGrantRequest { id, ttl: 600 };
            describe(lease.lease_grant(with_token(request, token)).await, ok)
        }
        AuthCall::LeaseRevoke(id) => {
            let request = LeaseRevokeRequest { id };
            describe(lease.lease_revoke(with_token(request, token)).await, ok)
        }
        AuthCall::LeaseTimeToLive(id, keys) => {
            let request = LeaseTimeToLiveRequest { id, keys };
            describe(lease.lease_time_to_live(with_token(request, token)).await, ok)
        }
        AuthCall::LeaseList => describe(lease.lease_leases(with_token(LeaseLeasesRequest {}, token)).await, ok),
        AuthCall::MemberList => {
            let request = MemberListRequest { linearizable: true };
            describe(client.cluster.clone().member_list(with_token(request, token)).await, ok)
        }
        AuthCall::MemberStatus => describe(maintenance.status(with_token(StatusRequest {}, token)).await, ok),
        AuthCall::AlarmList => describe(maintenance.alarm(with_token(AlarmRequest::default(), token)).await, ok),
        AuthCall::Defragment => describe(
            maintenance.defragment(with_token(DefragmentRequest {}, token)).await,
            ok,
        ),
        AuthCall::HashKv => describe(
            maintenance
                .hash_kv(with_token(HashKvRequest { revision: 0 }, token))
                .await,
            ok,
        ),
    }
}

async fn authenticate(client: &Client, user: &str, password: &str) -> Result<String, String> {
    let request = AuthenticateRequest {
        name: user.to_owned(),
        password: password.to_owned(),
    };
    match client.auth.clone().authenticate(request).await {
        Ok(response) => Ok(response.into_inner().token),
        Err(status) => Err(describe_error(&status)),
    }
}

/// Sends a list of requests to a new member and compares the responses.
async fn expect_responses(product: Product, client: &Client, token: &str, list: Vec<(AuthCall<'_>, &str)>) {
    for (number, (what, expected)) in list.into_iter().enumerate() {
        let response = send(client, token, what).await;
        assert_eq!(response, expected, "{product:?}, number {number}");
    }
}

/// The response to a request for keys with a signed token from before a change of another user.
fn after_change_of_others(product: Product) -> &'static str {
    if product == Product::Holdfast {
        "ok"
    } else {
        OLD_REVISION
    }
}

/// The lowest bcrypt cost, so that hashing is fast.
const MIN_BCRYPT_COST: [&str; 2] = ["--bcrypt-cost", "4"];

async fn start(product: Product) -> (Member, Client) {
    let member = FIXTURE.start_with(product, &MIN_BCRYPT_COST).await;
    let client = member.client();
    (member, client)
}

/// Adds the user root and enables authentication.
async fn enable_auth(product: Product, client: &Client, password: &str) {
    let list = vec![
        (AuthCall::UserAdd("root", password), "ok"),
        (AuthCall::GrantRole("root", "root"), "ok"),
        (AuthCall::Enable, "ok"),
    ];
    expect_responses(product, client, "", list).await;
}

/// Adds the user `u` with the password `pw` and the role `r`, which has this permission.
async fn add_user_with(product: Product, client: &Client, root: &str, permission: (i32, &str, &str)) {
    let list = vec![
        (AuthCall::UserAdd("u", "pw"), "ok"),
        (AuthCall::RoleAdd("r"), "ok"),
        (AuthCall::GrantRole("u", "r"), "ok"),
        (AuthCall::Grant("r", Some(permission)), "ok"),
    ];
    expect_responses(product, client, root, list).await;
}

/// Starts a member with a root user and authentication enabled, and returns root's token.
async fn start_with_auth(product: Product) -> (Member, Client, String) {
    let (member, client) = start(product).await;
    enable_auth(product, &client, "rootpw").await;
    let root = authenticate(&client, "root", "rootpw").await.expect("a token");
    (member, client, root)
}

/// [AU-1], [AU-2], [AU-3], [AU-4], [AU-13], [A9]: includes empty ranges and empty passwords.
async fn user_and_role_management_matches_etcd(product: Product) {
    let exists = "FailedPrecondition: etcdserver: user name already exists";
    let no_user = "FailedPrecondition: etcdserver: user name not found";
    let no_role = "FailedPrecondition: etcdserver: role name not found";
    let (read, write, both_kinds) = (Read as i32, Write as i32, Readwrite as i32);
    let (_member, client) = start(product).await;
    let list = vec![
        (AuthCall::Status, "false at 1"),
        (
            AuthCall::Enable,
            "FailedPrecondition: etcdserver: root user does not exist",
        ),
        (AuthCall::UserAdd("", "x"), USER_EMPTY),
        (AuthCall::UserAdd("zoe", "pw"), "ok"),
        (AuthCall::UserAdd("zoe", "pw"), exists),
        (AuthCall::UserAddNoPassword("adam"), "ok"),
        (AuthCall::UserAdd("root", ""), "ok"),
        (AuthCall::UserList, "adam,root,zoe"),
        (AuthCall::Status, "false at 4"),
        (
            AuthCall::Enable,
            "FailedPrecondition: etcdserver: root user does not have root role",
        ),
        (AuthCall::UserGet("nobody"), no_user),
        (AuthCall::RoleAdd(""), "InvalidArgument: etcdserver: role name is empty"),
        (AuthCall::RoleAdd("r"), "ok"),
        (AuthCall::RoleAdd("q"), "ok"),
        (
            AuthCall::RoleAdd("r"),
            "FailedPrecondition: etcdserver: role name already exists",
        ),
        (AuthCall::RoleList, "q,r"),
        (AuthCall::RoleGet("root"), no_role),
        (AuthCall::GrantRole("zoe", "nothing"), no_role),
        (AuthCall::GrantRole("nobody", "r"), no_user),
        (AuthCall::GrantRole("zoe", "r"), "ok"),
        (AuthCall::GrantRole("zoe", "q"), "ok"),
        (AuthCall::Status, "false at 8"),
        (AuthCall::GrantRole("zoe", "r"), "ok"),
        (AuthCall::Status, "false at 8"),
        (AuthCall::UserGet("zoe"), "q,r"),
        (AuthCall::GrantRole("root", "root"), "ok"),
        (
            AuthCall::RevokeRole("zoe", "root"),
            "FailedPrecondition: etcdserver: role is not granted to the user",
        ),
        (AuthCall::RevokeRole("zoe", "q"), "ok"),
        (
            AuthCall::Grant("r", None),
            "InvalidArgument: etcdserver: permission not given",
        ),
        (AuthCall::Grant("none", Some((read, "a", ""))), no_role),
        (AuthCall::Grant("r", Some((read, "", ""))), INVALID_MANAGEMENT),
        (AuthCall::Grant("r", Some((read, "b", "a"))), INVALID_MANAGEMENT),
        (AuthCall::Grant("r", Some((read, "b", "b"))), INVALID_MANAGEMENT),
        (AuthCall::Grant("r", Some((read, "b", "c"))), "ok"),
        (AuthCall::Grant("r", Some((write, "a", ""))), "ok"),
        (AuthCall::Grant("r", Some((both_kinds, "z", "\0"))), "ok"),
        (AuthCall::Grant("r", Some((both_kinds, "b", "c"))), "ok"),
        (
            AuthCall::RoleGet("r"),
            r#"Write b"a"..b"", Readwrite b"b"..b"c", Readwrite b"z"..b"\0""#,
        ),
        (
            AuthCall::Revoke("r", "b", "d"),
            "FailedPrecondition: etcdserver: permission is not granted to the role",
        ),
        (AuthCall::Revoke("none", "b", "c"), no_role),
        (AuthCall::Revoke("r", "b", "c"), "ok"),
        (AuthCall::RoleGet("r"), r#"Write b"a"..b"", Readwrite b"z"..b"\0""#),
        (AuthCall::RoleDelete("none"), no_role),
        (AuthCall::RoleDelete("r"), "ok"),
        (AuthCall::UserGet("zoe"), ""),
        (AuthCall::ChangePassword("nobody", "x"), no_user),
        (AuthCall::ChangePassword("zoe", "x"), "ok"),
        (AuthCall::UserDelete("nobody"), no_user),
        (AuthCall::UserDelete("zoe"), "ok"),
        (AuthCall::Status, "false at 18"),
        (AuthCall::Disable, "ok"),
        (AuthCall::Enable, "ok"),
    ];
    expect_responses(product, &client, "", list).await;
    let root = authenticate(&client, "root", "").await.expect("an empty password");
    let list = vec![
        (AuthCall::Enable, "ok"),
        (AuthCall::Status, "true at 18"),
        (AuthCall::UserDelete("root"), INVALID_MANAGEMENT),
        (AuthCall::RevokeRole("root", "root"), INVALID_MANAGEMENT),
        (AuthCall::RoleDelete("root"), INVALID_MANAGEMENT),
        (AuthCall::RoleAdd("root"), "ok"),
        (AuthCall::Disable, "ok"),
        (AuthCall::Status, "false at 20"),
    ];
    expect_responses(product, &client, &root, list).await;
}
test_both_products!(user_and_role_management_matches_etcd);

/// [AU-5], [AU-7], [AU-8], [AU-9], [AU-10], [AU-16]
async fn password_login_returns_usable_token(product: Product) {
    let (_member, client) = start(product).await;
    let off = "FailedPrecondition: etcdserver: authentication is not enabled";
    assert_eq!(authenticate(&client, "a", "b").await, Err(off.to_owned()));
    // While authentication is disabled, tokens are ignored.
    let list = vec![(AuthCall::Put("a"), "ok")];
    expect_responses(product, &client, "nonsense", list).await;
    let (_member, client, root) = start_with_auth(product).await;
    let (letters, index) = root.split_once('.').expect("two parts");
    assert!(
        letters.len() == 16 && letters.bytes().all(|b| b.is_ascii_alphabetic()),
        "{root}"
    );
    assert!(index.parse::<u64>().is_ok(), "{root}");
    for (user, password) in [("root", "wrong"), ("root", ""), ("nobody", "rootpw")] {
        let refused = authenticate(&client, user, password).await;
        assert_eq!(refused, Err(AUTH_FAILED.to_owned()), "{product:?}");
    }
    let list = vec![
        (AuthCall::UserAddNoPassword("cn"), "ok"),
        (AuthCall::UserAdd("u", "pw"), "ok"),
    ];
    expect_responses(product, &client, &root, list).await;
    let no_password = "Unknown: auth: authentication failed, password was given for no password user";
    assert_eq!(authenticate(&client, "cn", "x").await, Err(no_password.to_owned()));
    let long = "p".repeat(73);
    let too_long = "Unknown: bcrypt: password length exceeds 72 bytes";
    let list = vec![(AuthCall::UserAdd("long", &long), too_long)];
    expect_responses(product, &client, &root, list).await;
    let user = authenticate(&client, "u", "pw").await.expect("a token");
    expect_responses(product, &client, &user, vec![(AuthCall::UserGet("u"), "")]).await;
    let list = vec![(AuthCall::ChangePassword("u", "other"), "ok")];
    expect_responses(product, &client, &root, list).await;
    // A new password invalidates the user's tokens.
    let list = vec![(AuthCall::UserGet("u"), INVALID_TOKEN)];
    expect_responses(product, &client, &user, list).await;
    let list = vec![(AuthCall::Put("a"), USER_EMPTY), (AuthCall::UserList, USER_EMPTY)];
    expect_responses(product, &client, "", list).await;
    let list = vec![(AuthCall::Put("a"), INVALID_TOKEN)];
    expect_responses(product, &client, "nonsense", list).await;
    let mut request = Request::new(AuthUserListRequest {});
    let token = root.parse().expect("ASCII");
    request.metadata_mut().insert("authorization", token);
    let listed = client.auth.clone().user_list(request).await;
    listed.expect("the token of root");
    let list = vec![(AuthCall::Disable, "ok"), (AuthCall::Put("a"), "ok")];
    expect_responses(product, &client, &root, list).await;
    expect_responses(product, &client, "", vec![(AuthCall::Put("a"), "ok")]).await;
}
test_both_products!(password_login_returns_usable_token);

/// [AU-3], [AU-14], [AU-15], [AU-17], [AU-18]
async fn role_permissions_are_enforced(product: Product) {
    let (read, write) = (Read as i32, Write as i32);
    let (_member, client, root) = start_with_auth(product).await;
    let list = vec![
        (AuthCall::UserAdd("u", "pw"), "ok"),
        (AuthCall::RoleAdd("r"), "ok"),
        (AuthCall::RoleAdd("s"), "ok"),
        (AuthCall::GrantRole("u", "r"), "ok"),
        (AuthCall::GrantRole("u", "s"), "ok"),
        (AuthCall::Grant("r", Some((read, "a", "c"))), "ok"),
        (AuthCall::Grant("s", Some((read, "c", "f"))), "ok"),
        (AuthCall::Grant("r", Some((write, "w", "x"))), "ok"),
        (AuthCall::Grant("s", Some((Readwrite as i32, "z", ""))), "ok"),
        (AuthCall::LeaseGrant(7), "ok"),
        (AuthCall::LeaseGrant(8), "ok"),
        (AuthCall::PutOn("forbidden", 7), "ok"),
        (AuthCall::Put("a"), "ok"),
    ];
    expect_responses(product, &client, &root, list).await;
    let user = authenticate(&client, "u", "pw").await.expect("a token");
    let txn = |compare, get, put, else_delete| AuthCall::Txn {
        compare,
        get,
        put,
        else_delete,
    };
    let list = vec![
        (AuthCall::Get("a", ""), "ok"),
        (AuthCall::Get("bb", "e"), "ok"),
        (AuthCall::Get("a", "g"), DENIED),
        (AuthCall::Get("a", "\0"), DENIED),
        (AuthCall::Get("ww", ""), DENIED),
        (AuthCall::Get("z", ""), "ok"),
        (AuthCall::Get("z", "zz"), DENIED),
        (AuthCall::Put("w"), "ok"),
        (AuthCall::Put("a"), DENIED),
        (AuthCall::PutPrevious("w"), DENIED),
        (AuthCall::PutPrevious("z"), "ok"),
        (AuthCall::Delete("w", "wz"), "ok"),
        (AuthCall::Delete("v", "wz"), DENIED),
        (AuthCall::DeletePrevious("w"), DENIED),
        (AuthCall::DeletePrevious("z"), "ok"),
        (txn("a", "b", "w", "z"), "ok"),
        (txn("x", "b", "w", "z"), DENIED),
        (txn("a", "x", "w", "z"), DENIED),
        (txn("a", "b", "b", "z"), DENIED),
        (txn("a", "b", "w", "b"), DENIED),
        (AuthCall::PutOn("w", 8), "ok"),
        (AuthCall::PutOn("w", 7), DENIED),
        (
            AuthCall::PutOn("w", 99),
            "NotFound: etcdserver: requested lease not found",
        ),
        (AuthCall::LeaseGrant(9), "ok"),
        (AuthCall::LeaseTimeToLive(7, false), "ok"),
        (AuthCall::LeaseTimeToLive(7, true), DENIED),
        (AuthCall::LeaseRevoke(7), DENIED),
        (AuthCall::LeaseRevoke(8), "ok"),
        (AuthCall::LeaseList, DENIED),
        (AuthCall::MemberList, "ok"),
        (AuthCall::UserList, DENIED),
        (AuthCall::UserGet("u"), "r,s"),
        (AuthCall::UserGet("root"), DENIED),
        (AuthCall::RoleGet("r"), r#"Read b"a"..b"c", Write b"w"..b"x""#),
        (AuthCall::RoleGet("none"), DENIED),
        (AuthCall::UserAdd("v", ""), DENIED),
        (AuthCall::Disable, DENIED),
    ];
    expect_responses(product, &client, &user, list).await;
    let list = vec![
        (AuthCall::Get("a", "\0"), "ok"),
        (AuthCall::LeaseList, "ok"),
        (AuthCall::LeaseRevoke(7), "ok"),
        (AuthCall::Compact(2), "ok"),
        (AuthCall::Defragment, "ok"),
        (AuthCall::HashKv, "ok"),
    ];
    expect_responses(product, &client, &root, list).await;
    let list = vec![
        (AuthCall::Get("a", ""), USER_EMPTY),
        (AuthCall::LeaseGrant(10), USER_EMPTY),
        (AuthCall::MemberList, USER_EMPTY),
    ];
    expect_responses(product, &client, "", list).await;
}
test_both_products!(role_permissions_are_enforced);

/// [AU-9], [AU-18], [KV-41]: Holdfast behaves like etcd 3.7. The etcd release in the other tests differs: it lets any
/// user compact, and requires root for calls that 3.7 allows to any user.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn maintenance_permissions_match_etcd_3_7() {
    let (_member, client, root) = start_with_auth(Product::Holdfast).await;
    let list = vec![(AuthCall::UserAdd("u", "pw"), "ok"), (AuthCall::Put("a"), "ok")];
    expect_responses(Product::Holdfast, &client, &root, list).await;
    let user = authenticate(&client, "u", "pw").await.expect("a token");
    let list = vec![
        (AuthCall::Compact(2), DENIED),
        (AuthCall::Defragment, DENIED),
        (AuthCall::HashKv, DENIED),
        (AuthCall::Status, "true at 4"),
        (AuthCall::MemberStatus, "ok"),
        (AuthCall::AlarmList, "ok"),
    ];
    expect_responses(Product::Holdfast, &client, &user, list).await;
    let list = vec![
        (AuthCall::Status, "true at 4"),
        (AuthCall::MemberStatus, USER_EMPTY),
        (AuthCall::AlarmList, USER_EMPTY),
    ];
    expect_responses(Product::Holdfast, &client, "", list).await;
    let list = vec![
        (AuthCall::Compact(2), "ok"),
        (AuthCall::RoleAdd("root"), "ok"),
        (AuthCall::RoleGet("root"), r#"Readwrite b""..b"\0""#),
    ];
    expect_responses(Product::Holdfast, &client, &root, list).await;
    let mut request = Request::new(AuthUserListRequest {});
    let bearer = format!("Bearer {root}").parse().expect("ASCII");
    request.metadata_mut().insert("authorization", bearer);
    let listed = client.auth.clone().user_list(request).await;
    listed.expect("the token of root");
}

/// [WA-4], [WA-5], [W12]
async fn watcher_needs_read_permission(product: Product) {
    let (_member, client, root) = start_with_auth(product).await;
    add_user_with(product, &client, &root, (Read as i32, "a", "c")).await;
    let user = authenticate(&client, "u", "pw").await.expect("a token");
    let mut stream = WatchSession::open_with(&client, &user, watch("a", "b", 0)).await;
    assert!(!stream.created().await.canceled, "{product:?}");
    stream.create(watch("a", "d", 0));
    let denied = stream.created().await;
    let text = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    assert_eq!(
        (denied.watch_id, denied.cancel_reason.as_str()),
        (-1, text),
        "{product:?}"
    );
    let list = vec![(AuthCall::RevokeRole("u", "r"), "ok"), (AuthCall::Put("a"), "ok")];
    expect_responses(product, &client, &root, list).await;
    let response = stream.next().await;
    let expected = if product == Product::Holdfast {
        (0, text)
    } else {
        (1, "")
    };
    assert_eq!(
        (response.events.len(), response.cancel_reason.as_str()),
        expected,
        "{product:?}"
    );

    let mut nobody = WatchSession::open(&client, watch("a", "", 0)).await;
    let text = "rpc error: code = InvalidArgument desc = etcdserver: user name is empty";
    assert_eq!(nobody.created().await.cancel_reason, text, "{product:?}");
    let mut stranger = WatchSession::open_with(&client, "nonsense", watch("a", "", 0)).await;
    let text = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
    assert_eq!(stranger.created().await.cancel_reason, text, "{product:?}");
}
test_both_products!(watcher_needs_read_permission);

/// Expired leases are revoked, and their keys deleted, without a request by a user.
async fn leases_expire_with_auth_enabled(product: Product) {
    let (_member, client, root) = start_with_auth(product).await;
    let request = LeaseGrantRequest { id: 5, ttl: 2 };
    client
        .lease
        .clone()
        .lease_grant(with_token(request, &root))
        .await
        .expect("granted");
    let list = vec![(AuthCall::PutOn("a", 5), "ok")];
    expect_responses(product, &client, &root, list).await;
    wait_for_expiry(product, &client, &root, "a").await;
}
test_both_products!(leases_expire_with_auth_enabled);

/// Waits until a key has expired.
async fn wait_for_expiry(product: Product, client: &Client, root: &str, name: &str) {
    let started = tokio::time::Instant::now();
    loop {
        let request = requests::get(key(name));
        let found = client
            .kv
            .clone()
            .range(with_token(request, root))
            .await
            .expect("root reads");
        if found.into_inner().kvs.is_empty() {
            break;
        }
        assert!(started.elapsed().as_secs() < 20, "{product:?}: {name}");
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
}

/// [E5] Regression test for etcd #13205: after a restore, authentication rejected the server's own requests to revoke
/// expired leases.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_expire_after_restore_with_auth_enabled() {
    let ours = Product::Holdfast;
    let (member, client, root) = start_with_auth(ours).await;
    add_user_with(ours, &client, &root, (Readwrite as i32, "a", "c")).await;
    let user = authenticate(&client, "u", "pw").await.expect("a token");
    for (id, name) in [(5, "a"), (6, "b")] {
        let request = LeaseGrantRequest { id, ttl: 3 };
        let mut lease = client.lease.clone();
        let granted = lease.lease_grant(with_token(request, &user)).await;
        granted.expect("granted");
        let list = vec![(AuthCall::PutOn(name, id), "ok")];
        expect_responses(ours, &client, &user, list).await;
    }
    let backup = member.dir().sibling_path("backup");
    let backup = backup.to_str().expect("temporary paths are text");
    let endpoint = member.endpoint();
    let save = ["snapshot", "save", backup, "--user", "root:rootpw"];
    run(save.into_iter().chain(["--endpoints", &endpoint])).success();

    let dir = MemberDir::new();
    let data = dir.data();
    let data = data.to_str().expect("temporary paths are text");
    run(["snapshot", "restore", backup, "--data-dir", data]).success();
    let restored = FIXTURE.start_on(ours, dir, &MIN_BCRYPT_COST).await;
    let client = restored.client();
    let root = authenticate(&client, "root", "rootpw").await.expect("a token");
    // The permissions are the same as before.
    let user = authenticate(&client, "u", "pw").await.expect("a token");
    expect_responses(ours, &client, &user, vec![(AuthCall::Put("c"), DENIED)]).await;
    for name in ["a", "b"] {
        wait_for_expiry(ours, &client, &root, name).await;
    }
    // Read at an old revision to check that the backup did contain the keys.
    let before = RangeRequest {
        key: key("a"),
        range_end: key("c"),
        revision: 3,
        ..Default::default()
    };
    let before = client.kv.clone().range(with_token(before, &root)).await;
    assert_eq!(before.expect("root reads").into_inner().count, 2);
}

/// [AU-1], [AU-10]: a data directory with authentication enabled moves to the other product in both directions; simple
/// tokens are lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn users_survive_migration_to_and_from_etcd() {
    require!(EtcdVersion::reference());
    let ours = Product::Holdfast;
    let theirs = Product::reference();
    for (from, to) in [(ours, theirs), (theirs, ours)] {
        let (member, client, root) = start_with_auth(from).await;
        add_user_with(from, &client, &root, (Write as i32, "a", "c")).await;
        member
            .set_level(EtcdVersion::reference(), &["--user", "root:rootpw"])
            .await;
        let dir = member.stop();
        let member = FIXTURE.start_on(to, dir, &MIN_BCRYPT_COST).await;
        let client = member.client();
        let list = vec![(AuthCall::Put("a"), INVALID_TOKEN)];
        expect_responses(to, &client, &root, list).await;
        let user = authenticate(&client, "u", "pw").await.expect("a token");
        let list = vec![(AuthCall::Put("b"), "ok"), (AuthCall::Put("c"), DENIED)];
        expect_responses(to, &client, &user, list).await;
    }
}

/// A session of an operator with etcdctl.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcdctl_manages_users_and_roles() {
    require!(EtcdVersion::reference());
    for product in both_products() {
        let (member, _) = start(product).await;
        let run = |user: &str, arguments: &str| {
            let user = (!user.is_empty()).then(|| format!("--user={user}"));
            let arguments = arguments.split(' ').map(ToString::to_string);
            etcdctl(
                EtcdVersion::reference(),
                &member.endpoint(),
                user.into_iter().chain(arguments),
            )
        };
        let conversation = [
            ("", "auth status", "Authentication Status: false\nAuthRevision: 1\n"),
            ("", "user add root:pw", "User root created\n"),
            ("", "user grant-role root root", "Role root is granted to user root\n"),
            ("", "auth enable", "Authentication Enabled\n"),
            ("root:pw", "role add r", "Role r created\n"),
            (
                "root:pw",
                "role grant-permission r --prefix=true readwrite a/",
                "Role r updated\n",
            ),
            ("root:pw", "user add u:pw", "User u created\n"),
            ("root:pw", "user grant-role u r", "Role r is granted to user u\n"),
            ("root:pw", "user list", "root\nu\n"),
            ("root:pw", "user get u", "User: u\nRoles: r\n"),
            ("root:pw", "role list", "r\n"),
            ("u:pw", "put a/1 x", "OK\n"),
            ("u:pw", "get --prefix a/", "a/1\nx\n"),
            ("u:pw", "role get r", ROLE_R),
            (
                "root:pw",
                "role revoke-permission r --prefix=true a/",
                "Permission of range [a/, a0) is revoked from role r\n",
            ),
            ("root:pw", "user revoke-role u r", "Role r is revoked from user u\n"),
            ("root:pw", "role delete r", "Role r deleted\n"),
            ("root:pw", "user delete u", "User u deleted\n"),
            (
                "root:pw",
                "auth status",
                "Authentication Status: true\nAuthRevision: 11\n",
            ),
            ("root:pw", "auth disable", "Authentication Disabled\n"),
            ("", "get a/1", "a/1\nx\n"),
        ];
        for (user, arguments, expected) in conversation {
            assert_eq!(run(user, arguments), expected, "{product:?}: {arguments}");
        }
    }
}

/// [AU-18]: Lock and Election require the permissions of their reads and writes.
async fn a_lock_needs_permission_for_its_keys(product: Product) {
    let (_member, client, root) = start_with_auth(product).await;
    add_user_with(product, &client, &root, (Readwrite as i32, "a", "b")).await;
    let user = authenticate(&client, "u", "pw").await.expect("a token");
    let lock = async |token: &str, name: &str| {
        let request = LockRequest {
            name: key(name),
            lease: 0,
        };
        describe(client.lock.clone().lock(with_token(request, token)).await, ok)
    };
    assert_eq!(lock(&user, "a").await, "ok", "{product:?}");
    for (token, name) in [(user.as_str(), "c"), ("", "a"), ("nonsense", "a")] {
        let refused = lock(token, name).await;
        let expected = match token {
            "" => USER_EMPTY,
            "nonsense" => INVALID_TOKEN,
            _ => DENIED,
        };
        assert!(
            refused.ends_with(expected.split_once(": ").expect("a text").1),
            "{product:?}: {refused}"
        );
    }
}
test_both_products!(a_lock_needs_permission_for_its_keys);

fn openssl(dir: &MemberDir, arguments: &str) {
    let status = Command::new("openssl")
        .args(arguments.split(' '))
        .current_dir(dir.sibling_path("."))
        .status();
    assert!(status.expect("openssl runs").success(), "openssl {arguments}");
}

/// [AU-11], [AU-12]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs openssl"]
async fn jwt_is_valid_until_auth_revision_changes() {
    require!("openssl");
    let keys = MemberDir::new();
    openssl(&keys, "genpkey -quiet -algorithm RSA -out RS256");
    openssl(
        &keys,
        "genpkey -quiet -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out ES256",
    );
    openssl(&keys, "genpkey -quiet -algorithm ED25519 -out EdDSA");
    std::fs::write(keys.sibling_path("HS256"), "a secret of the tests").expect("written");
    for method in ["RS256", "ES256", "EdDSA", "HS256"] {
        let private = keys.sibling_path(method);
        let mut setting = format!("jwt,sign-method={method},priv-key={}", private.display());
        if method != "HS256" {
            openssl(&keys, &format!("pkey -in {method} -pubout -out {method}.pub"));
            setting += &format!(",pub-key={}.pub", private.display());
        }

        // etcd supports EdDSA from 3.6 on.
        let products = match method {
            "EdDSA" => vec![Product::Holdfast],
            // Later releases refuse to start with that public key.
            "RS256" if EtcdVersion::reference() > EtcdVersion::V3_5 => vec![Product::Holdfast],
            _ => both_products(),
        };
        for product in products {
            let flags = [MIN_BCRYPT_COST[0], MIN_BCRYPT_COST[1], "--auth-token", &setting];
            let member = FIXTURE.start_with(product, &flags).await;
            let client = member.client();
            enable_auth(product, &client, "pw").await;
            let token = authenticate(&client, "root", "pw").await.expect("a token");
            assert_eq!(token.split('.').count(), 3, "{token}");
            let forged = token.replacen('.', ".A", 2);
            let list = vec![(AuthCall::Put("a"), INVALID_TOKEN)];
            expect_responses(product, &client, &forged, list).await;
            let list = vec![
                (AuthCall::Put("a"), "ok"),
                (AuthCall::UserAdd("u", "pw"), "ok"),
                (AuthCall::Put("a"), after_change_of_others(product)),
            ];
            expect_responses(product, &client, &token, list).await;
            // The token is still valid after a restart, because it is not stored anywhere.
            let token = authenticate(&client, "root", "pw").await.expect("a token");
            let dir = member.stop();
            let member = FIXTURE.start_on(product, dir, &flags).await;
            let list = vec![(AuthCall::Put("a"), "ok")];
            expect_responses(product, &member.client(), &token, list).await;
        }
    }
}

/// [AU-11]: a private key includes the public key. All formats that openssl writes are accepted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs openssl"]
async fn jwt_private_key_alone_signs_and_verifies() {
    require!("openssl");
    let keys = MemberDir::new();
    let other = "-out other";
    openssl(&keys, "genrsa -traditional -out RS256 2048");
    openssl(&keys, "genpkey -quiet -algorithm RSA -out PS384");
    openssl(&keys, "ecparam -name prime256v1 -genkey -noout -out ES256");
    openssl(&keys, "ecparam -name secp384r1 -genkey -noout -out ES384");
    openssl(&keys, "genpkey -quiet -algorithm ED25519 -out EdDSA");
    openssl(&keys, &format!("genpkey -quiet -algorithm RSA {other}"));
    openssl(&keys, "pkey -in other -pubout -out other.pub");
    for method in ["RS256", "PS384", "ES256", "ES384", "EdDSA"] {
        let private = keys.sibling_path(method);
        let mut setting = format!("--auth-token=jwt,sign-method={method},priv-key={}", private.display());
        if method == "RS256" {
            // The public key belongs to another key pair and is ignored.
            setting += &format!(",pub-key={}", keys.sibling_path("other.pub").display());
        }
        let products = match method {
            "EdDSA" => vec![Product::Holdfast],
            // Later releases refuse to start with that public key.
            "RS256" if EtcdVersion::reference() > EtcdVersion::V3_5 => vec![Product::Holdfast],
            _ => both_products(),
        };
        for product in products {
            let flags = [MIN_BCRYPT_COST[0], MIN_BCRYPT_COST[1], &setting];
            let member = FIXTURE.start_with(product, &flags).await;
            let client = member.client();
            let list = vec![
                (AuthCall::UserAdd("root", "pw"), "ok"),
                (AuthCall::GrantRole("root", "root"), "ok"),
                (AuthCall::LeaseGrant(7), "ok"),
                (AuthCall::PutOn("a", 7), "ok"),
                (AuthCall::Enable, "ok"),
            ];
            expect_responses(product, &client, "", list).await;
            let token = authenticate(&client, "root", "pw").await.expect("a token");
            let list = vec![
                (AuthCall::Put("b"), "ok"),
                (AuthCall::RoleAdd("r"), "ok"),
                // The first read is linearizable, the second serializable.
                (AuthCall::Get("a", ""), after_change_of_others(product)),
                (AuthCall::Get("aa", ""), after_change_of_others(product)),
                (AuthCall::RoleAdd("s"), "ok"),
                (AuthCall::LeaseTimeToLive(7, true), "ok"),
                (AuthCall::LeaseList, "ok"),
                (AuthCall::LeaseRevoke(7), "ok"),
            ];
            expect_responses(product, &client, &token, list).await;
        }
    }
}

/// [AU-11], [AU-12]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs openssl"]
async fn login_fails_without_signing_key_or_token_provider() {
    require!("openssl");
    let keys = MemberDir::new();
    openssl(&keys, "genpkey -quiet -algorithm RSA -out key");
    openssl(&keys, "pkey -in key -pubout -out pub");
    let public = keys.sibling_path("pub");
    let verify_only = format!("jwt,sign-method=RS256,pub-key={}", public.display());
    let cases = [
        (
            verify_only.as_str(),
            "Unknown: auth: token signing attempted with verify-only key",
        ),
        ("", AUTH_FAILED),
    ];
    for (setting, expected) in cases {
        // etcd 3.5 does not start with tokens disabled.
        let products = if setting.is_empty() {
            vec![Product::Holdfast]
        } else {
            both_products()
        };
        for product in products {
            let setting = format!("--auth-token={setting}");
            let flags = [MIN_BCRYPT_COST[0], MIN_BCRYPT_COST[1], &setting];
            let member = FIXTURE.start_with(product, &flags).await;
            let client = member.client();
            let off = "FailedPrecondition: etcdserver: authentication is not enabled";
            let refused = authenticate(&client, "root", "pw").await;
            assert_eq!(refused, Err(off.to_owned()), "{product:?}, {setting}");
            enable_auth(product, &client, "pw").await;
            let refused = authenticate(&client, "root", "wrong").await;
            assert_eq!(refused, Err(AUTH_FAILED.to_owned()), "{product:?}, {setting}");
            let refused = authenticate(&client, "root", "pw").await;
            assert_eq!(refused, Err(expected.to_owned()), "{product:?}, {setting}");
        }
    }
}

/// [A7]: no secret appears in the debug log, or in any response, HTTP endpoint or file. The only exception is the
/// response that returns a token.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn passwords_and_tokens_never_leak() {
    require!("curl");
    let keys = MemberDir::new();
    std::fs::write(keys.sibling_path("HS256"), "very-secret-key").expect("written");
    let signed = keys.sibling_path("HS256");
    let signed = format!("jwt,sign-method=HS256,priv-key={}", signed.display());
    for tokens in ["simple", &signed] {
        let flags = ["--log-level", "debug", "--auth-token", tokens];
        let flags = [&MIN_BCRYPT_COST[..], &flags].concat();
        let member = FIXTURE.start_with(Product::Holdfast, &flags).await;
        let captured = capture_auth_output(&member).await;
        let mut secrets = captured.tokens.clone();
        secrets.push("very-secret".to_owned());
        let dir = member.stop();
        let mut files = vec![dir.data()];
        while let Some(path) = files.pop() {
            if path.is_dir() {
                let entries = std::fs::read_dir(&path).expect("readable");
                files.extend(entries.map(|entry| entry.expect("readable").path()));
                continue;
            }
            let content = std::fs::read(&path).expect("readable");
            let holds = |secret: &[u8]| content.windows(secret.len()).any(|part| part == secret);
            assert!(!holds(b"very-secret"), "{} holds it", path.display());
        }
        for (source, text) in &captured.texts {
            for secret in &secrets {
                assert!(!text.contains(secret), "{tokens}: {source} contains a secret: {text}");
            }
        }
    }
}

/// All output of a member while users are created, rejected, changed and deleted.
#[derive(Default)]
struct CapturedOutput {
    /// The secret parts of tokens.
    tokens: Vec<String>,
    texts: Vec<(String, String)>,
}

async fn capture_auth_output(member: &Member) -> CapturedOutput {
    let client = member.client();
    let mut captured = CapturedOutput::default();
    let secrets = ["very-secret-1", "very-secret-2", "very-secret-3"];
    enable_auth(Product::Holdfast, &client, secrets[0]).await;
    let token = authenticate(&client, "root", secrets[0]).await.expect("a token");
    let mut capture = |source: &str, text: String| captured.texts.push((source.to_owned(), text));
    for (user, password) in [("root", secrets[1]), ("nobody", secrets[1]), ("", secrets[1])] {
        let refused = authenticate(&client, user, password).await;
        capture("a refused password", refused.expect_err("refused"));
    }
    let long = secrets[0].repeat(9);
    let invalid_token = format!("{token}x");
    for (token, what) in [
        (&token, AuthCall::UserAdd("root", secrets[1])),
        (&token, AuthCall::UserAdd("", secrets[1])),
        (&token, AuthCall::UserAdd("long", &long)),
        (&token, AuthCall::UserAdd("u", secrets[1])),
        (&token, AuthCall::ChangePassword("nobody", secrets[1])),
        (&token, AuthCall::UserGet("root")),
        (&token, AuthCall::UserList),
        (&token, AuthCall::Get("", "")),
        (&invalid_token, AuthCall::Put("a")),
        (&invalid_token, AuthCall::UserAdd("v", secrets[1])),
    ] {
        capture("an answer", send(&client, token, what).await);
    }
    let post = |token: &str, path: &str, body: &str| {
        let url = format!("{}{path}", member.url());
        let header = format!("Authorization: {token}");
        let response = curl(&["--header", &header, "--data", body, &url]);
        format!("{}\n{}", response.headers, response.text())
    };
    let password = |name: &str| format!(r#"{{"name":"{name}","password":"{}"}}"#, secrets[1]);
    for (token, path, body) in [
        (&token, "/v3/auth/user/add", password("w")),
        (&token, "/v3/auth/user/add", password("w")),
        (&token, "/v3/auth/user/changepw", password("w")),
        (&invalid_token, "/v3/auth/user/add", password("x")),
        (&token, "/v3/auth/authenticate", password("root")),
        (&token, "/v3/auth/authenticate", password("w") + "}"),
        (&token, "/v3/auth/nothing", password("w")),
        (
            &token,
            "/v3/auth/authenticate",
            format!(r#"{{"name":"w","password":["{}"]}}"#, secrets[1]),
        ),
    ] {
        capture(path, post(token, path, &body));
    }
    for path in [
        "/metrics",
        "/debug/vars",
        "/health",
        "/version",
        "/livez?verbose",
        "/readyz?verbose",
    ] {
        capture(path, post(&token, path, "{}"));
        let url = format!("{}{path}", member.url());
        capture(path, curl(&[&url]).text().to_owned());
    }
    let list = vec![(AuthCall::ChangePassword("root", secrets[2]), "ok")];
    expect_responses(Product::Holdfast, &client, &token, list).await;
    capture("the token that was", send(&client, &token, AuthCall::Put("a")).await);
    capture("the log", member.log());
    // The random letters of a simple token, or the signature of a signed one.
    let parts: Vec<&str> = token.split('.').collect();
    captured.tokens = match parts[..] {
        [letters, _] => vec![letters.to_owned(), letters.to_ascii_lowercase()],
        _ => vec![parts[2].to_owned()],
    };
    captured
}
