//! Support for tests of the quota guard.

use proto::holdfastpb::ConditionsRequest;
use tonic::Status;

use crate::client::Client;
use crate::cluster::retry;

/// In the reserve, waits until the guard reports a growing prefix. With the small quota of a test, a client could
/// otherwise fill the store during the leader's first scan.
pub async fn wait_for_guard(client: &Client) {
    let status = client.status().await;
    if status.db_size_in_use * 100 < status.db_size_quota * 106 {
        return;
    }
    retry(async || {
        let conditions = client.conditions.clone().get(ConditionsRequest {}).await?;
        if conditions.into_inner().filling.is_empty() {
            return Err(Status::unavailable("the guard reports no prefix yet"));
        }
        Ok(())
    })
    .await;
}
