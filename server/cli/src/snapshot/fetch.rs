//! Fetches a snapshot from a running member.

use std::time::Duration;

use proto::etcdserverpb::SnapshotRequest;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;

use super::file::SnapshotWriter;
use crate::CommandError;
use crate::client::{ClientArguments, block_on};

/// Idle timeout of the transfer. Its total duration is unlimited.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Upper limit for one message; members send at most 512 KiB at a time.
const CHUNK_BYTES_MAX: usize = 16 << 20;

/// Writes a member's snapshot to `new`; returns the server version, or an empty string if the member does not send it.
pub(super) fn fetch(client: &ClientArguments, new: SnapshotWriter) -> Result<String, CommandError> {
    let endpoint = client
        .endpoint("a snapshot comes from a single member; name one with --endpoints, which overrides the variable")?;
    block_on(receive(client, endpoint, new))
}

async fn receive(client: &ClientArguments, endpoint: &str, mut new: SnapshotWriter) -> Result<String, CommandError> {
    let connection = client.connect_responding(&[endpoint]).await?;
    let mut maintenance = MaintenanceClient::new(connection.channel.clone()).max_decoding_message_size(CHUNK_BYTES_MAX);
    let refused = |status| connection.call_error("send a snapshot", &status);
    let timed_out = |_| {
        let seconds = IDLE_TIMEOUT.as_secs();
        let text = format!("{endpoint} sent nothing for {seconds} s; try again");
        CommandError::environment(text)
    };
    let request = connection.request(SnapshotRequest {});
    let response = tokio::time::timeout(IDLE_TIMEOUT, maintenance.snapshot(request)).await;
    let mut chunks = response.map_err(timed_out)?.map_err(refused)?.into_inner();
    let mut version = String::new();
    loop {
        let chunk = tokio::time::timeout(IDLE_TIMEOUT, chunks.message()).await;
        let Some(chunk) = chunk.map_err(timed_out)?.map_err(refused)? else {
            break;
        };
        new.write(&chunk.blob)?;
        if !chunk.version.is_empty() {
            version = chunk.version;
        }
    }
    new.finish()?;
    Ok(version)
}
