//! `holdfast user`: manages users.

use clap::Subcommand;
use holdfast_server::console::print_error;
use proto::authpb::UserAddOptions;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::{
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
};

use super::{CommonArguments, Session};
use crate::keys::display;
use crate::kv::output::JsonObject;
use crate::{CommandError, ToolExit, password};

/// Add, change and list users.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    common: CommonArguments,
}

#[derive(Subcommand)]
enum Command {
    /// Add a user.
    Add {
        #[arg(value_name = "NAME[:PASSWORD]")]
        name: String,
        /// The user logs in only with a certificate.
        #[arg(long, conflicts_with = "new_user_password")]
        no_password: bool,
        /// The password. NAME may then contain a colon.
        #[arg(long, value_name = "PASSWORD", value_parser = parse_password)]
        new_user_password: Option<String>,
        #[command(flatten)]
        input: PasswordInput,
    },
    /// Delete a user.
    Delete { name: String },
    /// Show the roles of a user.
    Get {
        name: String,
        /// Also show their permissions.
        #[arg(long)]
        detail: bool,
    },
    /// List all users.
    List,
    /// Change the password of a user.
    Passwd {
        name: String,
        #[command(flatten)]
        input: PasswordInput,
    },
    /// Grant a role to a user.
    GrantRole { name: String, role: String },
    /// Revoke a role from a user.
    RevokeRole { name: String, role: String },
}

#[derive(clap::Args)]
struct PasswordInput {
    /// With false, read the password only once, and without a prompt.
    #[arg(long, value_name = "BOOL", action = clap::ArgAction::Set, default_value_t = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    interactive: bool,
}

impl PasswordInput {
    fn read(&self, name: &str) -> Result<String, CommandError> {
        let password = if self.interactive {
            password::read_or_prompt(name)
        } else {
            password::read()
        };
        let password = password.filter(|it| !it.is_empty()).ok_or_else(|| {
            CommandError::usage("missing password; type it on a terminal, or pipe it in with --interactive=false")
        })?;
        if self.interactive && password::read_or_prompt(&format!("{name} again")).as_ref() != Some(&password) {
            return Err(CommandError::usage(
                "the two passwords differ; give the password twice, or once with --interactive=false",
            ));
        }
        Ok(password)
    }
}

/// An empty value usually comes from an unset variable, and would let anybody log in as the user.
fn parse_password(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        return Err("the password is empty; for a user who logs in only with a certificate, use --no-password");
    }
    Ok(text.to_owned())
}

pub(crate) fn run(arguments: Arguments) -> Result<String, ToolExit> {
    let Arguments { command, common } = arguments;
    // As in etcdctl, the new password comes before that of --user.
    let entered = match &command {
        Command::Add {
            name,
            no_password: false,
            new_user_password: None,
            input,
        } if !name.contains(':') => input.read(name)?,
        Command::Passwd { name, input } => input.read(name)?,
        _ => String::new(),
    };
    Ok(common.run(async |session| execute(session, command, entered).await)?)
}

async fn execute(session: &Session<'_>, command: Command, entered_password: String) -> Result<String, CommandError> {
    let mut client = AuthClient::new(session.channel());
    match command {
        Command::Add {
            name,
            no_password,
            new_user_password,
            ..
        } => {
            let (name, password) = match (new_user_password, name.split_once(':')) {
                _ if no_password => (&*name, String::new()),
                (Some(password), _) => (&*name, password),
                (None, Some((name, password))) => (name, password.to_owned()),
                (None, None) => (&*name, entered_password),
            };
            let has_empty_password = password.is_empty() && !no_password;
            let request = session.request(AuthUserAddRequest {
                name: name.to_owned(),
                password,
                options: Some(UserAddOptions { no_password }),
                ..AuthUserAddRequest::default()
            });
            let response = session.change("add the user", client.user_add(request)).await?;
            // etcdctl accepts `NAME:`, and scripts that predate `--no-password` rely on it.
            if has_empty_password {
                print_error(&format!(
                    "warning: user {name} has an empty password, so anybody can log in with that name; set one with \
                     `holdfast user passwd`, or delete the user and add it with --no-password"
                ));
            }
            Ok(session.confirm(&format!("User {name} created"), response.header))
        }
        Command::Delete { name } => {
            let text = format!("User {name} deleted");
            let request = session.request(AuthUserDeleteRequest { name });
            let response = session.change("delete the user", client.user_delete(request)).await?;
            Ok(session.confirm(&text, response.header))
        }
        Command::Get { name, detail } => {
            let title = format!("User: {}", display::name(&name));
            let call = client.user_get(session.request(AuthUserGetRequest { name }));
            let user = session.read("get the user", call).await?;
            if !detail {
                let roles: String = user
                    .roles
                    .iter()
                    .map(|role| format!(" {}", display::name(role)))
                    .collect();
                let json = JsonObject::response(user.header.as_ref()).texts("roles", &user.roles);
                return Ok(session.report([title, format!("Roles:{roles}")], &json));
            }
            let mut parts = vec![format!("{title}\n")];
            for role in &user.roles {
                parts.push(super::role::describe(session, role).await?);
            }
            Ok(parts.join("\n"))
        }
        Command::List => {
            let call = client.user_list(session.request(AuthUserListRequest {}));
            let list = session.read("list the users", call).await?;
            Ok(session.report(
                list.users.iter().map(display::name),
                &JsonObject::response(list.header.as_ref()).texts("users", &list.users),
            ))
        }
        Command::Passwd { name, .. } => {
            let request = session.request(AuthUserChangePasswordRequest {
                password: entered_password,
                name,
                ..AuthUserChangePasswordRequest::default()
            });
            let response = session
                .change("change the password", client.user_change_password(request))
                .await?;
            Ok(session.confirm("Password updated", response.header))
        }
        Command::GrantRole { name, role } => {
            let text = format!("Role {role} is granted to user {name}");
            let request = session.request(AuthUserGrantRoleRequest { user: name, role });
            let response = session
                .change("grant the role", client.user_grant_role(request))
                .await?;
            Ok(session.confirm(&text, response.header))
        }
        Command::RevokeRole { name, role } => {
            let text = format!("Role {role} is revoked from user {name}");
            let request = session.request(AuthUserRevokeRoleRequest { name, role });
            let response = session
                .change("revoke the role", client.user_revoke_role(request))
                .await?;
            Ok(session.confirm(&text, response.header))
        }
    }
}
