//! `holdfast status`: the status of members, as `etcdctl endpoint status` prints it.

use std::io::IsTerminal;

use futures_util::future::join_all;
use holdfast_server::for_tools::format_size;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{MemberListRequest, StatusRequest, StatusResponse};
use tokio::time::timeout_at;

use super::output::{JsonObject, field, json_array, print_line, print_lines, quoted_field};
use crate::client::{ClientArguments, Connection, block_on};
use crate::failover::{ANY_KEY, Consistency};
use crate::output_format::{OutputArguments, OutputFormat, table};
use crate::program_name::ProgramName;
use crate::{CommandError, ToolExit};

const TITLES: [&str; 16] = [
    "endpoint",
    "id",
    "version",
    "storage version",
    "db size",
    "in use",
    "percentage not in use",
    "quota",
    "is leader",
    "is learner",
    "raft term",
    "raft index",
    "raft applied index",
    "errors",
    "downgrade target version",
    "downgrade enabled",
];
/// The columns that fit on a terminal.
const SHORT_COLUMNS: [usize; 7] = [0, 1, 4, 5, 8, 11, 13];

/// Show the status of members.
///
/// A terminal gets a short table, and a pipe the output of `etcdctl endpoint status`; `-w table` names all its columns.
/// The exit code is 1 if an endpoint does not respond.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// All members of the cluster, at the URLs that they advertise.
    #[arg(long = "cluster", env = "ETCDCTL_CLUSTER")]
    all_members: bool,
    #[command(flatten)]
    client: ClientArguments,
    /// Output format. The default is a short table on a terminal, and otherwise simple.
    #[arg(short, long, value_enum, value_name = "FORM")]
    write_out: Option<OutputFormat>,
    /// With -w fields, print the IDs of the cluster and the member in hexadecimal.
    #[arg(long, env = "ETCDCTL_HEX")]
    hex: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<(), ToolExit> {
    let (mut statuses, mut failures) = (Vec::new(), Vec::new());
    for (endpoint, result) in block_on(query_all(arguments))? {
        match result {
            Ok(status) => statuses.push((endpoint, status)),
            Err(failure) => failures.push(failure.to_string()),
        }
    }
    let rows: Vec<_> = statuses
        .iter()
        .map(|(endpoint, status)| row(endpoint, status))
        .collect();
    let printed = match arguments.write_out {
        None if std::io::stdout().is_terminal() && ProgramName::current() == ProgramName::Holdfast => {
            let short: Vec<_> = rows
                .iter()
                .map(|row| SHORT_COLUMNS.map(|column| row[column].clone()).to_vec())
                .collect();
            print_line(&table(&SHORT_COLUMNS.map(|column| TITLES[column]), &short).trim_end())
        }
        Some(write_out @ OutputFormat::Fields) => {
            let output = OutputArguments {
                write_out,
                hex: arguments.hex,
            };
            statuses
                .iter()
                .try_for_each(|(endpoint, status)| print_line(&fields(endpoint, status, output)))
        }
        None | Some(OutputFormat::Simple) => {
            let lines: Vec<_> = rows.iter().map(|row| row.join(", ")).collect();
            print_lines(lines.iter().map(String::as_bytes))
        }
        Some(OutputFormat::Table) => print_line(&table(&TITLES, &rows).trim_end()),
        Some(OutputFormat::Json) => print_line(&json_array(statuses.iter().map(|(endpoint, status)| {
            JsonObject::default()
                .text("Endpoint", endpoint)
                .always("Status", json(status))
        }))),
    };
    if failures.is_empty() {
        printed
    } else {
        Err(CommandError::environment(failures.join("\n  ")).into())
    }
}

type EndpointStatus = (String, Result<StatusResponse, CommandError>);

async fn query_all(arguments: &Arguments) -> Result<Vec<EndpointStatus>, CommandError> {
    let client = &arguments.client;
    let Selection {
        endpoints,
        requires_tls,
        cluster_id,
    } = selected_endpoints(client, arguments.all_members).await?;
    let deadline = client.deadline()?;
    let queries = endpoints.into_iter().map(async |endpoint| {
        let result = timeout_at(deadline, query(client, &endpoint, requires_tls)).await;
        let timed_out = |_| Err(CommandError::environment(client.timed_out(&endpoint)));
        let result = result
            .unwrap_or_else(timed_out)
            .and_then(|status| require_cluster(cluster_id, status.header).map(|()| status));
        (endpoint, result)
    });
    Ok(join_all(queries).await)
}

/// The endpoints that a command works on.
pub(crate) struct Selection {
    pub(crate) endpoints: Vec<String>,
    /// Whether the password may only be sent over TLS.
    pub(crate) requires_tls: bool,
    /// The cluster that has listed them, with `--cluster`.
    pub(crate) cluster_id: Option<u64>,
}

/// Fails if a response is from another cluster than the `expected` one, as after a restore on only one member.
pub(super) fn require_cluster(
    expected: Option<u64>,
    header: Option<proto::etcdserverpb::ResponseHeader>,
) -> Result<(), CommandError> {
    match (expected, header) {
        (Some(expected), Some(header)) if header.cluster_id != expected => Err(CommandError::environment(format!(
            "it belongs to the cluster {:x}, and not to {expected:x}; stop it, and replace that member",
            header.cluster_id
        ))),
        _ => Ok(()),
    }
}

/// The given endpoints, or the client URLs of all members.
pub(crate) async fn selected_endpoints(client: &ClientArguments, all_members: bool) -> Result<Selection, CommandError> {
    if !all_members {
        return Ok(Selection {
            endpoints: client.endpoints().into_iter().map(str::to_owned).collect(),
            requires_tls: false,
            cluster_id: None,
        });
    }
    let list = client.read(
        "list the members",
        &ANY_KEY,
        Consistency::Serializable,
        async |connection| {
            let request = connection.request(MemberListRequest::default());
            let response = ClusterClient::new(connection.channel.clone())
                .member_list(request)
                .await?;
            Ok(response.map(|list| (list, connection.is_tls)))
        },
    );
    let (list, is_tls) = list.await?;
    let urls = list.members.into_iter().flat_map(|member| member.client_urls);
    Ok(Selection {
        endpoints: urls.collect(),
        requires_tls: is_tls && client.has_credentials(),
        cluster_id: list.header.map(|header| header.cluster_id),
    })
}

/// Connects to one of the [`selected_endpoints`].
pub(crate) async fn connect_to_listed(
    client: &ClientArguments,
    endpoint: &str,
    requires_tls: bool,
) -> Result<Connection, CommandError> {
    let mut connection = client.dial(endpoint).await?;
    if requires_tls && !connection.is_tls {
        return Err(CommandError::environment(format!(
            "{endpoint} does not use TLS, so the password was not sent to it; to do so, name it in --endpoints"
        )));
    }
    match client.log_in(&mut connection).await {
        Ok(()) => Ok(connection),
        Err(status) => Err(client.first_call_error(&connection, "authenticate", &status).await),
    }
}

async fn query(client: &ClientArguments, endpoint: &str, requires_tls: bool) -> Result<StatusResponse, CommandError> {
    let connection = connect_to_listed(client, endpoint, requires_tls).await?;
    let mut maintenance = MaintenanceClient::new(connection.channel.clone());
    match maintenance.status(connection.request(StatusRequest {})).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => Err(client.first_call_error(&connection, "report its status", &status).await),
    }
}

fn row(endpoint: &str, status: &StatusResponse) -> Vec<String> {
    let id = status.header.map_or(0, |header| header.member_id);
    let size = |bytes: i64| format_size(bytes.try_into().unwrap_or_default());
    let in_use = status.db_size_in_use.saturating_mul(100).checked_div(status.db_size);
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    vec![
        endpoint.to_owned(),
        format!("{id:x}"),
        status.version.clone(),
        status.storage_version.clone(),
        size(status.db_size),
        size(status.db_size_in_use),
        format!("{}%", in_use.map_or(0, |percent| 100 - percent)),
        size(status.db_size_quota),
        (status.leader == id).to_string(),
        status.is_learner.to_string(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        status.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

fn json(status: &StatusResponse) -> JsonObject {
    let downgrade = status.downgrade_info.as_ref().map(|info| {
        JsonObject::default()
            .scalar("enabled", info.enabled)
            .text("targetVersion", &info.target_version)
    });
    JsonObject::response(status.header.as_ref())
        .text("version", &status.version)
        .scalar("dbSize", status.db_size)
        .scalar("leader", status.leader)
        .scalar("raftIndex", status.raft_index)
        .scalar("raftTerm", status.raft_term)
        .scalar("raftAppliedIndex", status.raft_applied_index)
        .texts("errors", &status.errors)
        .scalar("dbSizeInUse", status.db_size_in_use)
        .scalar("isLearner", status.is_learner)
        .text("storageVersion", &status.storage_version)
        .scalar("dbSizeQuota", status.db_size_quota)
        .optional("downgradeInfo", downgrade)
}

fn fields(endpoint: &str, status: &StatusResponse, output: OutputArguments) -> String {
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    [
        output.header_fields(status.header),
        quoted_field("Version", &status.version),
        quoted_field("StorageVersion", &status.storage_version),
        field("DBSize", status.db_size),
        field("DBSizeInUse", status.db_size_in_use),
        field("DBSizeQuota", status.db_size_quota),
        field("Leader", status.leader),
        field("IsLearner", status.is_learner),
        field("RaftIndex", status.raft_index),
        field("RaftAppliedIndex", status.raft_applied_index),
        field("Errors", format_args!("[{}]", status.errors.join(" "))),
        quoted_field("Endpoint", endpoint),
        quoted_field("DowngradeTargetVersion", downgrade.target_version),
        field("DowngradeEnabled", downgrade.enabled),
    ]
    .concat()
}
