//! `holdfast member`: lists and changes the members.

use clap::Subcommand;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
    ResponseHeader,
};

use super::{CommonArguments, Session, parse_id};
use crate::failover::Consistency;
use crate::keys::display;
use crate::kv::output::{JsonObject, field, quoted_field};
use crate::output_format::{OutputArguments, OutputFormat, table};
use crate::{CommandError, ToolExit};

/// List, add, promote, update and remove members.
///
/// On hosts that provision manages, use its commands for changes.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    common: CommonArguments,
}

#[derive(Subcommand)]
enum Command {
    /// List all members.
    List {
        /// With s, it works without a quorum.
        #[arg(long, value_enum, default_value_t = Consistency::Linearizable, value_name = "l|s")]
        consistency: Consistency,
    },
    /// Add a member, and print the variables for its first start.
    Add {
        name: String,
        /// The member's peer URLs, separated by commas.
        #[arg(long, value_name = "URL", value_delimiter = ',', required = true)]
        peer_urls: Vec<String>,
        /// Add it without a vote, until it is promoted.
        #[arg(long)]
        learner: bool,
    },
    /// Give a learner a vote.
    Promote {
        #[arg(value_parser = parse_id)]
        id: u64,
    },
    /// Change the peer URLs of a member.
    Update {
        #[arg(value_parser = parse_id)]
        id: u64,
        /// The member's peer URLs, separated by commas.
        #[arg(long, value_name = "URL", value_delimiter = ',', required = true)]
        peer_urls: Vec<String>,
    },
    /// Remove a member.
    Remove {
        #[arg(value_parser = parse_id)]
        id: u64,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<String, ToolExit> {
    let Arguments { command, common } = arguments;
    Ok(common.run(async |session| execute(session, command).await)?)
}

async fn execute(session: &Session<'_>, command: Command) -> Result<String, CommandError> {
    let mut client = ClusterClient::new(session.channel());
    let output = session.output();
    let confirm = |id: u64, verb: &str, header: Option<ResponseHeader>, members: &[Member]| {
        let header = header.unwrap_or_default();
        session.report(
            [format!("Member {id:16x} {verb} cluster {:16x}", header.cluster_id)],
            &json(header, None, members, output.hex),
        )
    };
    match command {
        Command::List { consistency } => {
            let request = session.request(MemberListRequest {
                linearizable: consistency == Consistency::Linearizable,
            });
            let list = session.read("list the members", client.member_list(request)).await?;
            let header = list.header.unwrap_or_default();
            let rows: Vec<_> = list.members.iter().map(row).collect();
            Ok(match output.write_out {
                OutputFormat::Table => table(
                    &["id", "status", "name", "peer addrs", "client addrs", "is learner"],
                    &rows,
                ),
                OutputFormat::Fields => {
                    let members = list.members.iter().map(|member| fields(member, output));
                    output.header_fields(list.header) + &members.collect::<String>()
                }
                OutputFormat::Simple | OutputFormat::Json => session.report(
                    rows.iter().map(|row| row.join(", ")),
                    &json(header, None, &list.members, output.hex),
                ),
            })
        }
        Command::Add {
            name,
            peer_urls,
            learner,
        } => {
            let advertised = peer_urls.join(",");
            let request = session.request(MemberAddRequest {
                peer_urls,
                is_learner: learner,
            });
            let response = session.change("add the member", client.member_add(request)).await?;
            let header = response.header.unwrap_or_default();
            let added = response.member.unwrap_or_default();
            let mut initial = Vec::new();
            for member in &response.members {
                let name = if member.id == added.id { &name } else { &member.name };
                initial.extend(member.peer_urls.iter().map(|url| format!("{name}={url}")));
            }
            let role = if learner { " as learner" } else { "" };
            let lines = [
                format!(
                    "Member {:16x} added{role} to cluster {:16x}\n",
                    added.id, header.cluster_id
                ),
                format!("ETCD_NAME={name:?}"),
                format!("ETCD_INITIAL_CLUSTER={:?}", initial.join(",")),
                format!("ETCD_INITIAL_ADVERTISE_PEER_URLS={advertised:?}"),
                "ETCD_INITIAL_CLUSTER_STATE=\"existing\"".to_owned(),
            ];
            Ok(session.report(lines, &json(header, Some(&added), &response.members, output.hex)))
        }
        Command::Promote { id } => {
            let request = session.request(MemberPromoteRequest { id });
            let response = session
                .change("promote the member", client.member_promote(request))
                .await?;
            Ok(confirm(id, "promoted in", response.header, &response.members))
        }
        Command::Update { id, peer_urls } => {
            let request = session.request(MemberUpdateRequest { id, peer_urls });
            let response = session
                .change("update the member", client.member_update(request))
                .await?;
            Ok(confirm(id, "updated in", response.header, &response.members))
        }
        Command::Remove { id } => {
            let request = session.request(MemberRemoveRequest { id });
            let response = session
                .change("remove the member", client.member_remove(request))
                .await?;
            Ok(confirm(id, "removed from", response.header, &response.members))
        }
    }
}

fn row(member: &Member) -> Vec<String> {
    vec![
        format!("{:x}", member.id),
        if member.name.is_empty() { "unstarted" } else { "started" }.to_owned(),
        display::name(&member.name),
        display::name(member.peer_urls.join(",")),
        display::name(member.client_urls.join(",")),
        member.is_learner.to_string(),
    ]
}

fn fields(member: &Member, output: OutputArguments) -> String {
    let mut text = field("ID", output.id(member.id)) + &quoted_field("Name", &member.name);
    text.extend(member.peer_urls.iter().map(|url| quoted_field("PeerURL", url)));
    text.extend(member.client_urls.iter().map(|url| quoted_field("ClientURL", url)));
    text + &field("IsLearner", member.is_learner) + "\n"
}

fn json(header: ResponseHeader, added: Option<&Member>, members: &[Member], is_hex: bool) -> JsonObject {
    let id = |id: u64| if is_hex { format!("\"{id:x}\"") } else { id.to_string() };
    let object = |member: &Member| {
        JsonObject::default()
            .always("ID", id(member.id))
            .text("name", &member.name)
            .texts("peerURLs", &member.peer_urls)
            .texts("clientURLs", &member.client_urls)
            .scalar("isLearner", member.is_learner)
    };
    let header = JsonObject::default()
        .always("cluster_id", id(header.cluster_id))
        .always("member_id", id(header.member_id))
        .scalar("revision", header.revision)
        .scalar("raft_term", header.raft_term);
    JsonObject::default()
        .always("header", header)
        .optional("member", added.map(object))
        .list("members", members.iter().map(object))
}
