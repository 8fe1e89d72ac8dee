//! `holdfast lease`: grants, renews, lists and revokes leases.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::Subcommand;
use futures_util::{StreamExt, stream};
use holdfast_server::for_tools::clock;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
};
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tonic::{Response, Status};

use super::{CommonArguments, Session};
use crate::client::Connection;
use crate::failover::RETRY_INTERVAL;
use crate::keys::display;
use crate::kv::output::{JsonObject, field, header_json, json_array, print_line, quoted_field};
use crate::{CommandError, ToolExit};

/// Grant, renew, list and revoke leases.
///
/// Their IDs are hexadecimal.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    common: CommonArguments,
}

#[derive(Subcommand)]
enum Command {
    /// Create a lease with a time to live in seconds.
    Grant { ttl: i64 },
    /// Revoke a lease, and delete its keys.
    Revoke {
        #[arg(value_parser = parse_lease)]
        id: i64,
    },
    /// Show the remaining time of a lease.
    Timetolive {
        #[arg(value_parser = parse_lease)]
        id: i64,
        /// Also show its keys.
        #[arg(long)]
        keys: bool,
    },
    /// List all leases.
    List,
    /// Renew a lease until it ends or the command is interrupted.
    KeepAlive {
        #[arg(value_parser = parse_lease)]
        id: i64,
        /// Renew it once.
        #[arg(long)]
        once: bool,
    },
}

fn parse_lease(text: &str) -> Result<i64, String> {
    super::parse_id(text).map(u64::cast_signed)
}

pub(crate) fn run(arguments: Arguments) -> Result<String, ToolExit> {
    let Arguments { command, common } = arguments;
    Ok(common.run(async |session| execute(session, command).await)?)
}

async fn execute(session: &Session<'_>, command: Command) -> Result<String, CommandError> {
    let mut client = LeaseClient::new(session.channel()).max_decoding_message_size(usize::MAX);
    match command {
        Command::Grant { ttl } => {
            let call = client.lease_grant(session.request(LeaseGrantRequest { ttl, id: 0 }));
            let lease = session.change("grant a lease", call).await?;
            let json = header_json(&lease.header.unwrap_or_default())
                .always("ID", lease.id)
                .always("TTL", lease.ttl)
                .always("Error", Value::from(lease.error));
            let line = format!("lease {:016x} granted with TTL({}s)", lease.id, lease.ttl);
            Ok(session.report_with_fields([line], &json, lease.header, &fields(session, lease.id, lease.ttl)))
        }
        Command::Revoke { id } => {
            let text = format!("lease {id:016x} revoked");
            let request = session.request(LeaseRevokeRequest { id });
            let response = session.change("revoke the lease", client.lease_revoke(request)).await?;
            Ok(session.confirm(&text, response.header))
        }
        Command::Timetolive { id, keys } => {
            let call = client.lease_time_to_live(session.request(LeaseTimeToLiveRequest { id, keys }));
            let lease = session.read("get the lease", call).await?;
            let mut line = format!(
                "lease {id:016x} granted with TTL({}s), remaining({}s)",
                lease.granted_ttl, lease.ttl
            );
            if lease.granted_ttl == 0 && lease.ttl == -1 {
                line = format!("lease {id:016x} already expired");
            } else if keys {
                line += &format!(", attached keys([{}])", display::name(lease.keys.join(&b' ')));
            }
            let encoded: Vec<String> = lease.keys.iter().map(|key| BASE64_STANDARD.encode(key)).collect();
            let json = header_json(&lease.header.unwrap_or_default())
                .always("id", id)
                .always("ttl", lease.ttl)
                .always("granted-ttl", lease.granted_ttl)
                .always("keys", Value::from(Some(encoded).filter(|it| !it.is_empty())));
            let mut fields = fields(session, id, lease.ttl) + &field("GrantedTTL", lease.granted_ttl);
            fields.extend(lease.keys.iter().map(|key| quoted_field("Key", key)));
            Ok(session.report_with_fields([line], &json, lease.header, &fields))
        }
        Command::List => {
            let call = client.lease_leases(session.request(LeaseLeasesRequest {}));
            let list = session.read("list the leases", call).await?;
            let mut lines = vec![format!("found {} leases", list.leases.len())];
            lines.extend(list.leases.iter().map(|lease| format!("{:016x}", lease.id)));
            let objects = list
                .leases
                .iter()
                .map(|lease| JsonObject::default().always("id", lease.id));
            let json = header_json(&list.header.unwrap_or_default()).always("leases", json_array(objects));
            let ids = list
                .leases
                .iter()
                .map(|lease| field("ID", session.output().lease_id(lease.id)));
            Ok(session.report_with_fields(lines, &json, list.header, &ids.collect::<String>()))
        }
        Command::KeepAlive { id, once: true } => match renew(session, id).await? {
            Some((_, report)) => Ok(report),
            None => Err(CommandError::environment("etcdserver: requested lease not found")),
        },
        Command::KeepAlive { id, once: false } => keep_alive(session, id).await,
    }
}

/// Renews after each third of the time to live. After a failure it tries all endpoints until that time has passed.
async fn keep_alive(first: &Session<'_>, id: i64) -> Result<String, CommandError> {
    let mut renewed = renew(first, id).await?;
    let mut reconnected = None;
    while let Some((ttl, report)) = renewed {
        let expiry = clock::monotonic() + ttl;
        if print_line(&report.trim_end()).is_err() {
            return Err(CommandError::environment(
                "cannot write the output; the lease is no longer renewed",
            ));
        }
        sleep(ttl / 3).await;
        renewed = loop {
            let session = reconnected.as_ref().unwrap_or(first);
            let timed_out = |_| {
                CommandError::environment(format!(
                    "{} did not renew the lease in time",
                    session.connection.endpoint
                ))
            };
            match timeout(ttl / 3, renew(session, id)).await.map_err(timed_out).flatten() {
                Err(_) if clock::monotonic() < expiry => sleep(RETRY_INTERVAL).await,
                result => break result?,
            }
            reconnected = first.arguments.connect().await.ok();
        };
    }
    let json = JsonObject::default().always("ID", id).always("TTL", 0);
    Ok(first.report([format!("lease {id:016x} expired or revoked.")], &json))
}

/// The new time to live and the output; `None` if the lease does not exist.
async fn renew(session: &Session<'_>, id: i64) -> Result<Option<(Duration, String)>, CommandError> {
    let lease = session
        .read("renew the lease", renew_once(&session.connection, id))
        .await?;
    let json = header_json(&lease.header.unwrap_or_default())
        .always("ID", id)
        .always("TTL", lease.ttl);
    let line = format!("lease {id:016x} keepalived with TTL({})", lease.ttl);
    let report = session.report_with_fields([line], &json, lease.header, &fields(session, id, lease.ttl));
    Ok((lease.ttl > 0).then(|| (Duration::from_secs(lease.ttl.cast_unsigned()), report)))
}

/// Sends one renewal. The time to live in the response is not positive if the lease does not exist.
pub(crate) async fn renew_once(connection: &Connection, id: i64) -> Result<Response<LeaseKeepAliveResponse>, Status> {
    // etcd may drop the response if the stream of requests ends first.
    let requests = stream::iter([LeaseKeepAliveRequest { id }]).chain(stream::pending());
    let mut responses = LeaseClient::new(connection.channel.clone())
        .lease_keep_alive(connection.request(requests))
        .await?;
    let response = responses.get_mut().message().await?;
    response
        .map(Response::new)
        .ok_or_else(|| Status::unavailable("the stream has ended"))
}

fn fields(session: &Session<'_>, id: i64, ttl: i64) -> String {
    field("ID", session.output().lease_id(id)) + &field("TTL", ttl)
}
