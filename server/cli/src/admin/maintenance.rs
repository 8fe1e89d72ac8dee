//! `holdfast compact`, `move-leader`, `endpoint hashkv`, and `defrag` of running members.

use holdfast_server::for_tools::clock;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{CompactionRequest, DefragmentRequest, HashKvRequest, MoveLeaderRequest, StatusRequest};

use super::{CommonArguments, Session, parse_id};
use crate::client::block_on;
use crate::failover::kv_client;
use crate::kv::output::{JsonObject, field, json_array, print_line, quoted_field};
use crate::kv::status::{Selection, connect_to_listed, selected_endpoints};
use crate::output_format::{OutputFormat, table};
use crate::{CommandError, ToolExit};

/// Discard the history before a revision.
///
/// `holdfast history` and `undo` can no longer reach it.
#[derive(clap::Args)]
pub(crate) struct CompactArguments {
    revision: i64,
    /// Wait until the old versions are removed from the database.
    #[arg(long)]
    physical: bool,
    #[command(flatten)]
    common: CommonArguments,
}

/// Transfer the leadership to another member.
#[derive(clap::Args)]
pub(crate) struct MoveLeaderArguments {
    /// The hexadecimal ID of the new leader.
    #[arg(value_parser = parse_id)]
    id: u64,
    #[command(flatten)]
    common: CommonArguments,
}

/// Print the hash of the keys and their history on each endpoint.
///
/// Hashes of the same revision must be equal.
#[derive(clap::Args)]
pub(crate) struct HashArguments {
    /// The last revision to include; by default the current one.
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    rev: i64,
    /// All members of the cluster, at the URLs that they advertise.
    #[arg(long, env = "ETCDCTL_CLUSTER")]
    cluster: bool,
    #[command(flatten)]
    common: CommonArguments,
}

pub(crate) fn compact(arguments: CompactArguments) -> Result<String, ToolExit> {
    let CompactArguments {
        revision,
        physical,
        common,
    } = arguments;
    Ok(common.run(async |session| {
        let request = session.request(CompactionRequest { revision, physical });
        let response = session
            .change("compact", kv_client(&session.connection).compact(request))
            .await?;
        Ok(session.confirm_without_fields(&format!("compacted revision {revision}"), response.header))
    })?)
}

/// Unlike etcdctl, it also finds a leader that is not among the endpoints.
pub(crate) fn move_leader(arguments: MoveLeaderArguments) -> Result<String, ToolExit> {
    let MoveLeaderArguments { id, common } = arguments;
    Ok(block_on(async {
        let (session, leader) = find_leader(&common).await?;
        let request = session.request(MoveLeaderRequest { target_id: id });
        let response = session
            .change(
                "transfer the leadership",
                MaintenanceClient::new(session.channel()).move_leader(request),
            )
            .await?;
        Ok(session.confirm_without_fields(
            &format!("Leadership transferred from {leader:x} to {id:x}"),
            response.header,
        ))
    })?)
}

async fn find_leader(common: &CommonArguments) -> Result<(Session<'_>, u64), CommandError> {
    let mut failures = Vec::new();
    for all_members in [false, true] {
        let found = on_each(common, all_members, async |session| {
            let request = session.request(StatusRequest {});
            let status = session
                .read(
                    "report its status",
                    MaintenanceClient::new(session.channel()).status(request),
                )
                .await?;
            let leads = status.header.is_some_and(|header| header.member_id == status.leader);
            Ok(leads.then_some((session, status.leader)))
        })
        .await?;
        if let Some(leader) = found.results.into_iter().flatten().next() {
            return Ok(leader);
        }
        failures = found.failures;
    }
    failures.insert(0, "no member that responds is the leader".to_owned());
    Err(CommandError::environment(failures.join("\n  ")))
}

pub(crate) fn hash_kv(arguments: HashArguments) -> Result<String, ToolExit> {
    let HashArguments { rev, cluster, common } = arguments;
    let hashes = block_on(on_each(&common, cluster, async |session| {
        let request = session.request(HashKvRequest { revision: rev });
        let hash = session
            .read(
                "hash its keys",
                MaintenanceClient::new(session.channel()).hash_kv(request),
            )
            .await?;
        Ok((session.connection.endpoint, hash))
    }))?;
    let rows: Vec<_> = hashes
        .results
        .iter()
        .map(|(endpoint, it)| vec![endpoint.clone(), it.hash.to_string(), it.hash_revision.to_string()])
        .collect();
    match common.output.write_out {
        OutputFormat::Table => print_line(&table(&["endpoint", "hash", "hash revision"], &rows).trim_end())?,
        OutputFormat::Json => print_line(&json_array(hashes.results.iter().map(|(endpoint, it)| {
            let hash = JsonObject::response(it.header.as_ref())
                .scalar("hash", it.hash)
                .scalar("compact_revision", it.compact_revision)
                .scalar("hash_revision", it.hash_revision);
            JsonObject::default().text("Endpoint", endpoint).always("HashKV", hash)
        })))?,
        OutputFormat::Fields => hashes.results.iter().try_for_each(|(endpoint, it)| {
            let hash = field("Hash", it.hash) + &field("HashRevision", it.hash_revision);
            print_line(&(common.output.header_fields(it.header) + &quoted_field("Endpoint", endpoint) + &hash))
        })?,
        OutputFormat::Simple => rows.iter().try_for_each(|row| print_line(&row.join(", ")))?,
    }
    hashes.finish()
}

/// Defragments the endpoints, or all members with `cluster`, one after the other.
pub(crate) fn defrag(common: &CommonArguments, cluster: bool) -> Result<String, ToolExit> {
    block_on(on_each(common, cluster, async |session| {
        let started = clock::monotonic();
        let request = session.request(DefragmentRequest {});
        session
            .change(
                "defragment",
                MaintenanceClient::new(session.channel()).defragment(request),
            )
            .await?;
        let endpoint = &session.connection.endpoint;
        let took = format!("{:?}", clock::monotonic() - started);
        let json = JsonObject::default().text("endpoint", endpoint).text("took", &took);
        let report = session.report(
            [format!("Finished defragmenting etcd member[{endpoint}]. took {took}")],
            &json,
        );
        // A closed pipe is no reason to leave out the other members.
        let _ = print_line(&report.trim_end());
        Ok(())
    }))?
    .finish()
}

struct Outcomes<T> {
    results: Vec<T>,
    failures: Vec<String>,
}

impl<T> Outcomes<T> {
    fn finish(self) -> Result<String, ToolExit> {
        if self.failures.is_empty() {
            Ok(String::new())
        } else {
            Err(CommandError::environment(self.failures.join("\n  ")).into())
        }
    }
}

/// Runs `work` on one endpoint after the other, also after a failure.
async fn on_each<'a, T>(
    common: &'a CommonArguments,
    all_members: bool,
    work: impl AsyncFn(Session<'a>) -> Result<T, CommandError>,
) -> Result<Outcomes<T>, CommandError> {
    let client = &common.client;
    client.prepare()?;
    let Selection {
        endpoints,
        requires_tls,
        ..
    } = selected_endpoints(client, all_members).await?;
    let mut outcomes = Outcomes {
        results: Vec::new(),
        failures: Vec::new(),
    };
    for endpoint in endpoints {
        let result = match tokio::time::timeout(
            client.command_timeout,
            connect_to_listed(client, &endpoint, requires_tls),
        )
        .await
        {
            Ok(Ok(connection)) => {
                work(Session {
                    arguments: common,
                    connection,
                })
                .await
            }
            Ok(Err(error)) => Err(error),
            Err(_) => Err(CommandError::environment(client.timed_out(&endpoint))),
        };
        match result {
            Ok(value) => outcomes.results.push(value),
            Err(error) => outcomes.failures.push(error.to_string()),
        }
    }
    Ok(outcomes)
}
