//! Checks that a plan fits into the database quota of every member. Restored values are written as new versions, so
//! they take additional space. A NOSPACE alarm halfway through the undo would stop all writes, and the compaction
//! needed to clear the alarm would remove the values that are still to be restored.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_server::console::print_error;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{MemberListRequest, StatusRequest, StatusResponse};

use super::execute::{BATCH_BYTES_MAX, BATCH_KEYS_MAX};
use super::plan::{Plan, Step};
use super::session::Session;
use crate::CommandError;
use crate::client::ClientArguments;
use crate::output_format::binary_size;

/// Timeout for a status request, so that a member that is down cannot block the undo.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
const PAGE_BYTES: usize = 4096;
/// Usable bytes per database page: pages are filled to 90 %.
const PAGE_FILL_BYTES: usize = PAGE_BYTES * 9 / 10;
/// Bytes stored per record besides key and value: the revision, the other fields, and the entry in the leaf page.
const RECORD_OVERHEAD: usize = 72;
/// The bytes that the server adds to each put when it checks a request against the database quota.
const PUT_OVERHEAD: usize = 256;

pub(super) async fn check(session: &mut Session<'_>, plan: &Plan) -> Result<(), CommandError> {
    // The server never refuses deletions for lack of space, so a plan with only deletions needs no check.
    if plan.pending().all(|step| step.desired.is_none()) {
        return Ok(());
    }
    let (growth, batch) = needed_bytes(&plan.pending().collect::<Vec<_>>());
    let needed = growth + batch;
    for (name, status) in statuses(session).await? {
        let Some(status) = status.filter(|status| status.db_size_quota != 0) else {
            print_error(&format!(
                "warning: member {name} did not report its quota; the undo needs about {} there",
                binary_size(needed)
            ));
            continue;
        };
        // A negative quota is unlimited.
        let Ok(quota) = u64::try_from(status.db_size_quota) else {
            continue;
        };
        // The quota applies to the file size, but free pages are reused before the file grows. So the part of the
        // growth that fits into free pages does not count.
        let [in_use, file] = [status.db_size_in_use, status.db_size].map(i64::cast_unsigned);
        let used = in_use.max(file.saturating_sub(growth));
        if used + needed >= quota {
            return Err(CommandError::environment(format!(
                "the undo needs about {}, but member {name} already uses {} of its quota of {}; nothing was written; \
                 raise --quota-backend-bytes or undo fewer keys; do not compact, which removes the old values",
                binary_size(needed),
                binary_size(used),
                binary_size(quota)
            )));
        }
    }
    Ok(())
}

/// Estimates the growth of the database, and the size of the largest batch. The largest batch counts against the quota
/// twice, because the server checks a request again after applying it.
fn needed_bytes(steps: &[&Step]) -> (u64, u64) {
    let stored: usize = steps.iter().map(|step| stored_bytes(step.bytes())).sum();
    let cost = |step: &&Step| step.bytes() + PUT_OVERHEAD;
    let batches = steps.chunks(BATCH_KEYS_MAX).map(|batch| {
        let largest = batch.iter().map(cost).max().unwrap_or_default();
        let all: usize = batch.iter().map(cost).sum();
        all.min(largest.max(BATCH_BYTES_MAX))
    });
    (stored as u64, batches.max().unwrap_or_default() as u64)
}

/// The space that a key and its value take in the pages of the database.
fn stored_bytes(bytes: usize) -> usize {
    let record = bytes + RECORD_OVERHEAD;
    // A leaf holds at least two records, and spans as many pages as its records need. Branch pages add up to 2 % more.
    let records = (PAGE_FILL_BYTES / record).max(2);
    let leaf = (records * record).next_multiple_of(PAGE_BYTES);
    (leaf + leaf / 50).div_ceil(records)
}

/// Returns the name of each member, together with its status if the member responds at one of the endpoints or at its
/// own client URLs.
async fn statuses(session: &mut Session<'_>) -> Result<Vec<(String, Option<StatusResponse>)>, CommandError> {
    let list = session
        .call(async |connection| {
            let request = connection.request(MemberListRequest::default());
            let mut client = ClusterClient::new(connection.channel.clone());
            client.member_list(request).await
        })
        .await
        .map_err(|status| session.call_failure("list the members", &status))?;
    let members = list.into_inner().members;
    let client = session.client;
    let mut found = query(client, client.endpoints().into_iter()).await;
    let urls = members
        .iter()
        .filter(|it| !found.contains_key(&it.id))
        .flat_map(|member| member.client_urls.iter().map(String::as_str));
    // A password meant for a TLS connection is never sent in plaintext.
    let urls = urls.filter(|url| !session.connection.is_tls || url.starts_with("https://"));
    let advertised = query(client, urls).await;
    found.extend(advertised);
    let members = members.into_iter();
    Ok(members.map(|it| (it.name, found.remove(&it.id))).collect())
}

/// The statuses of the endpoints that respond, by member ID.
async fn query(client: &ClientArguments, endpoints: impl Iterator<Item = &str>) -> HashMap<u64, StatusResponse> {
    let status = async |endpoint: &str| {
        let connection = client.connect(endpoint).await.ok()?;
        let mut maintenance = MaintenanceClient::new(connection.channel.clone());
        let response = maintenance.status(connection.request(StatusRequest {}));
        let status = response.await.ok()?.into_inner();
        Some((status.header.as_ref()?.member_id, status))
    };
    let calls = endpoints.map(|endpoint| tokio::time::timeout(STATUS_TIMEOUT, status(endpoint)));
    join_all(calls).await.into_iter().flatten().flatten().collect()
}
