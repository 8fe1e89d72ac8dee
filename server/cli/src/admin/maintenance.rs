//! `holdfast compact`, `move-leader`, `endpoint hashkv`, and `defrag` of running members.

use std::ffi::OsString;

use clap::Parser;
use holdfast_server::for_tools::clock;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{CompactionRequest, DefragmentRequest, HashKvRequest, MoveLeaderRequest, StatusRequest};

use super::{CommonArguments, Session, parse_id};
use crate::client::block_on;
use crate::failover::kv_client;
use crate::kv::output::{JsonObject, json_array, print_line};
use crate::kv::status::{connect_to_listed, selected_endpoints};
use crate::output_format::{OutputFormat, table};
use crate::{CommandError, ToolExit, parse};

/// Discard the history before a revision. `holdfast history` and `undo` can no longer reach it.
#[derive(Parser)]
#[command(name = "holdfast compact", disable_version_flag = true)]
struct CompactArguments {
    revision: i64,
    /// Wait until the old versions are removed from the database.
    #[arg(long)]
    physical: bool,
    #[command(flatten)]
    common: CommonArguments,
}

/// Transfer the leadership to the member with this hexadecimal ID.
#[derive(Parser)]
#[command(name = "holdfast move-leader", disable_version_flag = true)]
struct MoveLeaderArguments {
    #[arg(value_parser = parse_id)]
    id: u64,
    #[command(flatten)]
    common: CommonArguments,
}

/// Print the hash of the keys and their history on each endpoint. Hashes of the same revision must be equal.
#[derive(Parser)]
#[command(name = "holdfast endpoint hashkv", disable_version_flag = true)]
struct HashArguments {
    /// The last revision to include; by default the current one.
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    rev: i64,
    /// All members of the cluster, at the URLs that they advertise.
    #[arg(long)]
    cluster: bool,
    #[command(flatten)]
    common: CommonArguments,
}

/// Return the free space in the database of running members to the file system, one member after the other.
///
/// With --data-dir DIR or ETCD_DATA_DIR, rewrite the database of a stopped member instead. That needs as much free disk
/// space as the database has content.
#[derive(Parser)]
#[command(name = "holdfast defrag", disable_version_flag = true)]
struct DefragArguments {
    /// All members of the cluster, at the URLs that they advertise.
    #[arg(long)]
    cluster: bool,
    #[command(flatten)]
    common: CommonArguments,
}

pub(crate) fn compact(arguments: &[OsString]) -> Result<String, ToolExit> {
    let CompactArguments {
        revision,
        physical,
        common,
    } = parse("holdfast compact", arguments)?;
    Ok(common.run(async |session| {
        let request = session.request(CompactionRequest { revision, physical });
        let response = session
            .change("compact", kv_client(&session.connection).compact(request))
            .await?;
        Ok(session.confirm(&format!("compacted revision {revision}"), response.header))
    })?)
}

/// Unlike etcdctl, it also finds a leader that is not among the endpoints.
pub(crate) fn move_leader(arguments: &[OsString]) -> Result<String, ToolExit> {
    let MoveLeaderArguments { id, common } = parse("holdfast move-leader", arguments)?;
    common.require_text_or_json()?;
    Ok(block_on(async {
        let (session, leader) = find_leader(&common).await?;
        let request = session.request(MoveLeaderRequest { target_id: id });
        let response = session
            .change(
                "transfer the leadership",
                MaintenanceClient::new(session.channel()).move_leader(request),
            )
            .await?;
        Ok(session.confirm(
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

pub(crate) fn hash_kv(arguments: &[OsString]) -> Result<String, ToolExit> {
    let HashArguments { rev, cluster, common } = parse("holdfast endpoint hashkv", arguments)?;
    if common.write_out == OutputFormat::Fields {
        return Err(CommandError::usage("this command has only --write-out=simple, json and table").into());
    }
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
    match common.write_out {
        OutputFormat::Table => print_line(&table(&["endpoint", "hash", "hash revision"], &rows).trim_end())?,
        OutputFormat::Json => print_line(&json_array(hashes.results.iter().map(|(endpoint, it)| {
            let hash = JsonObject::response(it.header.as_ref())
                .scalar("hash", it.hash)
                .scalar("compact_revision", it.compact_revision)
                .scalar("hash_revision", it.hash_revision);
            JsonObject::default().text("Endpoint", endpoint).always("HashKV", hash)
        })))?,
        _ => rows.iter().try_for_each(|row| print_line(&row.join(", ")))?,
    }
    hashes.finish()
}

pub(crate) fn defrag(arguments: &[OsString]) -> Result<String, ToolExit> {
    let DefragArguments { cluster, common } = parse("holdfast defrag", arguments)?;
    common.require_text_or_json()?;
    block_on(on_each(&common, cluster, async |session| {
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
    let (endpoints, requires_tls) = selected_endpoints(client, all_members).await?;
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
