//! `holdfast health`: whether members can serve, as `etcdctl endpoint health` reports it.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_server::console::print_error;
use holdfast_server::for_tools::clock;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{AlarmRequest, StatusRequest};
use tokio::time::timeout_at;

use super::output::{JsonObject, field, json_array, print_line, quoted_field};
use super::status::{Selection, connect_to_listed, require_cluster, selected_endpoints};
use crate::client::{ClientArguments, block_on};
use crate::output_format::{OutputFormat, table};
use crate::{CommandError, ToolExit};

/// `/readyz` has one line for each check.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// Check that members can serve requests.
///
/// As in `etcdctl endpoint health`, each endpoint must serve a linearizable read and have no alarm. The exit code is 1
/// if one does not.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Instead, request /readyz from the server that was started with this path in HOLDFAST_HEALTH_SOCKET. This needs
    /// no certificate and no password.
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// All members of the cluster, at the URLs that they advertise.
    #[arg(long = "cluster", env = "ETCDCTL_CLUSTER")]
    all_members: bool,
    #[command(flatten)]
    client: ClientArguments,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Simple, value_name = "FORM")]
    write_out: OutputFormat,
}

pub(crate) fn run(arguments: Arguments) -> Result<(), ToolExit> {
    let Arguments {
        socket,
        all_members,
        client,
        write_out,
    } = arguments;
    let results = if let Some(path) = socket {
        if all_members {
            print_error("warning: --cluster and ETCDCTL_CLUSTER have no effect with --socket");
        }
        vec![(path.display().to_string(), check_socket(&path, client.command_timeout))]
    } else {
        block_on(check_all(&client, all_members))?
    };
    if write_out == OutputFormat::Json {
        print_line(&json_array(results.iter().map(|(endpoint, result)| {
            let object = JsonObject::default()
                .text("endpoint", endpoint)
                .always("health", result.is_ok());
            match result {
                Ok(took) => object.text("took", &format!("{took:?}")),
                Err(error) => object.text("error", &error.to_string()),
            }
        })))?;
    }
    let rows = results.iter().map(|(endpoint, result)| {
        let (took, error) = match result {
            Ok(took) => (format!("{took:?}"), String::new()),
            Err(error) => (String::new(), error.to_string()),
        };
        vec![endpoint.clone(), result.is_ok().to_string(), took, error]
    });
    let rows: Vec<_> = rows.collect();
    if write_out == OutputFormat::Table {
        print_line(&table(&["endpoint", "health", "took", "error"], &rows).trim_end())?;
    }
    if write_out == OutputFormat::Fields {
        for row in &rows {
            let outcome = field("Health", &row[1]) + &field("Took", &row[2]) + &field("Error", &row[3]);
            print_line(&(quoted_field("Endpoint", &row[0]) + &outcome))?;
        }
    }
    let mut failures = Vec::new();
    for (endpoint, result) in results {
        match result {
            Ok(_) if write_out != OutputFormat::Simple => {}
            Ok(took) => print_line(&format!(
                "{endpoint} is healthy: successfully committed proposal: took = {took:?}"
            ))?,
            Err(error) => failures.push(format!("{endpoint} is unhealthy: {error}")),
        }
    }
    if failures.is_empty() {
        return Ok(());
    }
    // Scripts take the endpoint from the first word of these lines.
    print_error(&failures.join("\n"));
    Err(CommandError::environment("unhealthy cluster").into())
}

type Verdict = (String, Result<Duration, CommandError>);

async fn check_all(client: &ClientArguments, all_members: bool) -> Result<Vec<Verdict>, CommandError> {
    client.prepare()?;
    let Selection {
        endpoints,
        requires_tls,
        cluster_id,
    } = selected_endpoints(client, all_members).await?;

    // A member that was restored alone lists only itself, so the other given endpoints must agree with the list too.
    let given = client.endpoints();
    let unlisted = given
        .iter()
        .filter(|given| !endpoints.iter().any(|listed| listed.ends_with(**given)));
    let foreign: Vec<_> = unlisted
        .map(|endpoint| foreign_verdict(client, endpoint, cluster_id))
        .collect();

    let checks = endpoints.into_iter().map(async |endpoint| {
        let result = if requires_tls && !["https:", "unixs:"].iter().any(|it| endpoint.starts_with(it)) {
            Err(CommandError::environment(
                "it does not use TLS, so the password was not sent to it",
            ))
        } else {
            check(client, &endpoint, cluster_id).await
        };
        (endpoint, result)
    });
    let (mut verdicts, foreign) = tokio::join!(join_all(checks), join_all(foreign));
    verdicts.extend(foreign.into_iter().flatten());
    Ok(verdicts)
}

/// The verdict on an endpoint that responds for another cluster.
async fn foreign_verdict(client: &ClientArguments, endpoint: &str, cluster_id: Option<u64>) -> Option<Verdict> {
    let header = async {
        let connection = connect_to_listed(client, endpoint, false).await.ok()?;
        let mut maintenance = MaintenanceClient::new(connection.channel.clone());
        maintenance
            .status(connection.request(StatusRequest {}))
            .await
            .ok()?
            .into_inner()
            .header
    };
    let header = timeout_at(client.deadline().ok()?, header).await.ok()?;
    Some((endpoint.to_owned(), Err(require_cluster(cluster_id, header).err()?)))
}

async fn check(client: &ClientArguments, endpoint: &str, cluster_id: Option<u64>) -> Result<Duration, CommandError> {
    let (started, deadline) = (clock::monotonic(), client.deadline()?);
    let connection = client.connect_with_quorum(&[endpoint]).await?;
    let took = clock::monotonic() - started;
    let mut maintenance = MaintenanceClient::new(connection.channel.clone());
    let list = maintenance.alarm(connection.request(AlarmRequest::default()));
    let list = timeout_at(deadline, list)
        .await
        .map_err(|_| CommandError::environment(client.timed_out(endpoint)))?
        .map_err(|status| connection.call_error("list the alarms", &status))?;
    require_cluster(cluster_id, list.get_ref().header)?;
    match list.get_ref().alarms.first() {
        None => Ok(took),
        Some(active) => Err(CommandError::environment(format!(
            "Active Alarm(s): {}",
            active.alarm().as_str_name()
        ))),
    }
}

fn check_socket(path: &Path, timeout: Duration) -> Result<Duration, CommandError> {
    let request = || -> io::Result<String> {
        let mut socket = UnixStream::connect(path)?;
        // The containers of a pod share `/dev/shm`. A process in another PID namespace has the pid 0.
        if getsockopt(&socket, PeerCredentials)?.pid() == 0 {
            let text = "the socket belongs to the server of another container";
            return Err(io::Error::other(text));
        }
        socket.set_read_timeout(Some(timeout))?;
        socket.write_all(b"GET /readyz HTTP/1.0\r\n\r\n")?;
        let mut response = String::new();
        socket.take(RESPONSE_BYTES_MAX).read_to_string(&mut response)?;
        Ok(response)
    };
    let started = clock::monotonic();
    let response = request().map_err(|error| CommandError::environment(error.to_string()))?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    if head.split(' ').nth(1) == Some("200") {
        return Ok(clock::monotonic() - started);
    }
    Err(CommandError::environment(body.trim()))
}
