//! `holdfast alarm`: lists and clears alarms.

use clap::Subcommand;
use proto::etcdserverpb::AlarmRequest;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;

use super::{CommonArguments, Session};
use crate::kv::output::{JsonObject, field};
use crate::{CommandError, ToolExit};

/// List or clear the cluster's alarms.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    common: CommonArguments,
}

#[derive(Subcommand, PartialEq)]
enum Command {
    /// List all alarms.
    List,
    /// Clear all alarms, and print them.
    Disarm,
}

pub(crate) fn run(arguments: Arguments) -> Result<String, ToolExit> {
    let Arguments { command, common } = arguments;
    Ok(common.run(async |session| execute(session, command).await)?)
}

async fn execute(session: &Session<'_>, command: Command) -> Result<String, CommandError> {
    let mut client = MaintenanceClient::new(session.channel());
    let mut listed = session
        .read(
            "list the alarms",
            client.alarm(session.request(AlarmRequest::default())),
        )
        .await?;
    if command == Command::Disarm {
        for raised in std::mem::take(&mut listed).alarms {
            let request = session.request(AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: raised.member_id,
                alarm: raised.alarm,
            });
            listed
                .alarms
                .extend(session.change("clear an alarm", client.alarm(request)).await?.alarms);
        }
    }
    let lines = listed
        .alarms
        .iter()
        .map(|it| format!("memberID:{} alarm:{}", it.member_id, it.alarm().as_str_name()));
    let objects = listed.alarms.iter().map(|it| {
        JsonObject::default()
            .scalar("memberID", it.member_id)
            .scalar("alarm", it.alarm)
    });
    let fields = listed.alarms.iter().map(|it| {
        field("MemberID", session.output().id(it.member_id)) + &field("AlarmType", it.alarm().as_str_name()) + "\n"
    });
    let json = JsonObject::response(listed.header.as_ref()).list("alarms", objects);
    Ok(session.report_with_fields(lines, &json, listed.header, &fields.collect::<String>()))
}
