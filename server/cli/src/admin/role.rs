//! `holdfast role`: manages roles and their permissions.

use clap::Subcommand;
use holdfast_server::for_tools::prefix_range;
use proto::authpb::Permission;
use proto::authpb::permission::Type;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
    AuthRoleRevokePermissionRequest,
};

use super::{CommonArguments, Session};
use crate::keys::display;
use crate::kv::RangeArguments;
use crate::kv::output::{JsonObject, field, quoted_field};
use crate::{CommandError, ToolExit, go_string};

/// Add, change and list roles.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    common: CommonArguments,
}

#[derive(Subcommand)]
enum Command {
    /// Add a role.
    Add { role: String },
    /// Delete a role.
    Delete { role: String },
    /// Show the permissions of a role.
    Get { role: String },
    /// List all roles.
    List,
    /// Let a role read or write a key or a range.
    GrantPermission {
        role: String,
        #[arg(value_name = "read|write|readwrite", value_parser = parse_access)]
        access: Type,
        #[command(flatten)]
        keys: Keys,
    },
    /// Revoke the permission for exactly this key or range.
    RevokePermission {
        role: String,
        #[command(flatten)]
        keys: Keys,
    },
}

#[derive(clap::Args)]
struct Keys {
    #[command(flatten)]
    range: RangeArguments,
    /// All keys from KEY on, in byte order.
    #[arg(long, conflicts_with_all = ["prefix", "range_end"])]
    from_key: bool,
}

fn parse_access(text: &str) -> Result<Type, &'static str> {
    Type::from_str_name(&text.to_uppercase()).ok_or("expected read, write or readwrite")
}

pub(crate) fn run(arguments: Arguments) -> Result<String, ToolExit> {
    let Arguments { command, common } = arguments;
    Ok(common.run(async |session| execute(session, command).await)?)
}

async fn execute(session: &Session<'_>, command: Command) -> Result<String, CommandError> {
    let mut client = AuthClient::new(session.channel());
    match command {
        Command::Add { role } => {
            let text = format!("Role {role} created");
            let request = session.request(AuthRoleAddRequest { name: role });
            let response = session.change("add the role", client.role_add(request)).await?;
            Ok(session.confirm(&text, response.header))
        }
        Command::Delete { role } => {
            let text = format!("Role {role} deleted");
            let request = session.request(AuthRoleDeleteRequest { role });
            let response = session.change("delete the role", client.role_delete(request)).await?;
            Ok(session.confirm(&text, response.header))
        }
        Command::Get { role } => describe(session, &role).await,
        Command::List => {
            let call = client.role_list(session.request(AuthRoleListRequest {}));
            let list = session.read("list the roles", call).await?;
            let quoted = list
                .roles
                .iter()
                .map(|role| format!(" {}", go_string::quote(role.as_bytes())));
            let fields = format!("\"Roles\" :{}\n", quoted.collect::<String>());
            let json = JsonObject::response(list.header.as_ref()).texts("roles", &list.roles);
            Ok(session.report_with_fields(list.roles.iter().map(display::name), &json, list.header, &fields))
        }
        Command::GrantPermission { role, access, keys } => {
            let (key, range_end) = keys.range.bounds(keys.from_key)?;
            let perm = Some(Permission {
                perm_type: access.into(),
                key,
                range_end,
            });

            let text = format!("Role {role} updated");
            let request = session.request(AuthRoleGrantPermissionRequest { name: role, perm });
            let response = session
                .change("grant the permission", client.role_grant_permission(request))
                .await?;
            Ok(session.confirm(&text, response.header))
        }
        Command::RevokePermission { role, keys } => {
            let (key, range_end) = keys.range.bounds(keys.from_key)?;
            let noun = if range_end.is_empty() { "key" } else { "range" };
            let range = range_text(&key, &range_end);

            let text = format!("Permission of {noun} {range} is revoked from role {role}");
            let request = session.request(AuthRoleRevokePermissionRequest { role, key, range_end });
            let response = session
                .change("revoke the permission", client.role_revoke_permission(request))
                .await?;
            Ok(session.confirm(&text, response.header))
        }
    }
}

pub(super) async fn describe(session: &Session<'_>, role: &str) -> Result<String, CommandError> {
    let request = session.request(AuthRoleGetRequest { role: role.to_owned() });
    let response = session
        .read("get the role", AuthClient::new(session.channel()).role_get(request))
        .await?;
    let mut lines = vec![format!("Role {}", display::name(role))];
    for (title, excluded) in [("KV Read:", Type::Write), ("KV Write:", Type::Read)] {
        lines.push(title.to_owned());
        for Permission { key, range_end, .. } in response.perm.iter().filter(|it| it.perm_type() != excluded) {
            let mut line = format!("\t{}", range_text(key, range_end));
            if !key.is_empty() && prefix_range(key).1 == *range_end {
                line += &format!(" (prefix {})", display::name(key));
            }
            lines.push(line);
        }
    }
    let objects = response.perm.iter().map(|it| {
        JsonObject::default()
            .scalar("permType", it.perm_type)
            .bytes("key", &it.key)
            .bytes("range_end", &it.range_end)
    });
    let fields = response.perm.iter().map(|it| {
        // etcdctl prints two spaces before the type.
        field("PermType", format_args!(" {}", it.perm_type().as_str_name()))
            + &quoted_field("Key", &it.key)
            + &quoted_field("RangeEnd", &it.range_end)
    });
    let json = JsonObject::response(response.header.as_ref()).list("perm", objects);
    Ok(session.report_with_fields(lines, &json, response.header, &fields.collect::<String>()))
}

fn range_text(key: &[u8], end: &[u8]) -> String {
    let key = display::name(key);
    match end {
        [] => key,
        [0] => format!("[{key}, <open ended>"),
        end => format!("[{key}, {})", display::name(end)),
    }
}
