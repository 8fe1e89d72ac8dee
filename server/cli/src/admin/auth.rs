//! `holdfast auth`: the switch for authentication.

use clap::Subcommand;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthStatusRequest, AuthUserGrantRoleRequest,
};

use super::{CommonArguments, Session};
use crate::kv::output::JsonObject;
use crate::{CommandError, ToolExit};

/// Enable or disable authentication.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    common: CommonArguments,
}

#[derive(Subcommand)]
enum Command {
    /// Enable authentication. The user root must exist, and gets the role root.
    Enable,
    /// Disable authentication. Users and roles stay.
    Disable,
    /// Show whether it is enabled.
    Status,
}

pub(crate) fn run(arguments: Arguments) -> Result<String, ToolExit> {
    let Arguments { command, common } = arguments;
    Ok(common.run(async |session| execute(session, command).await)?)
}

async fn execute(session: &Session<'_>, command: Command) -> Result<String, CommandError> {
    let mut client = AuthClient::new(session.channel());
    match command {
        Command::Enable => {
            let enable = async || {
                session
                    .change(
                        "enable authentication",
                        AuthClient::new(session.channel()).auth_enable(session.request(AuthEnableRequest {})),
                    )
                    .await
            };
            let response = match enable().await {
                Err(error) if error.to_string().ends_with("root user does not have root role") => {
                    grant_root_role(session).await?;
                    enable().await?
                }
                result => result?,
            };
            Ok(session.confirm_without_fields("Authentication Enabled", response.header))
        }
        Command::Disable => {
            let call = client.auth_disable(session.request(AuthDisableRequest {}));
            let response = session.change("disable authentication", call).await?;
            Ok(session.confirm_without_fields("Authentication Disabled", response.header))
        }
        Command::Status => {
            let call = client.auth_status(session.request(AuthStatusRequest {}));
            let status = session.read("report on authentication", call).await?;
            let lines = [
                format!("Authentication Status: {}", status.enabled),
                format!("AuthRevision: {}", status.auth_revision),
            ];
            let json = JsonObject::response(status.header.as_ref())
                .scalar("enabled", status.enabled)
                .scalar("authRevision", status.auth_revision);
            Ok(session.report(lines, &json))
        }
    }
}

async fn grant_root_role(session: &Session<'_>) -> Result<(), CommandError> {
    let mut client = AuthClient::new(session.channel());
    let root = || "root".to_owned();
    // The role may exist already, and can be granted even if it does not.
    let _ = session
        .respond(client.role_add(session.request(AuthRoleAddRequest { name: root() })))
        .await?;
    let request = session.request(AuthUserGrantRoleRequest {
        user: root(),
        role: root(),
    });
    session
        .change("grant the role root", client.user_grant_role(request))
        .await
        .map(drop)
}
