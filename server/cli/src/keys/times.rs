//! Maps a time to a revision. Only Holdfast servers support this lookup.

use holdfast_server::for_tools::clock;
use proto::holdfastpb::past_client::PastClient;
use proto::holdfastpb::{PastRevisionRequest, PastRevisionResponse, PastUnknown};
use tonic::Code;

use crate::client::{ClientArguments, Connection};
use crate::{CommandError, time_format};

/// Maximum tolerated difference, in seconds, between this host's clock and the cluster's clock.
const CLOCK_DIFFERENCE_MAX: i64 = 2;

/// Requests the store's revision at a point in time. If one member has no record of that time, the other endpoints are
/// tried in turn.
pub(super) async fn revision_at(client: &ClientArguments, second: i64) -> Result<i64, CommandError> {
    let mut endpoints = client.endpoints();
    let mut connection = client.connect_responding(&endpoints).await?;
    loop {
        let failure = match request(&connection, second).await {
            Ok(revision) => return Ok(revision),
            Err(failure) => failure,
        };
        endpoints.retain(|endpoint| *endpoint != connection.endpoint);
        // The reason that a member gave says more than the silence of the others.
        connection = client.connect_responding(&endpoints).await.map_err(|_| failure)?;
    }
}

async fn request(connection: &Connection, second: i64) -> Result<i64, CommandError> {
    let endpoint = &connection.endpoint;
    let own_clock = || clock::since_unix_epoch().as_secs().cast_signed();
    let mut past = PastClient::new(connection.channel.clone());
    let (response, sent) = loop {
        let sent = own_clock();
        let response = past.revision(connection.request(PastRevisionRequest { second }));
        match response.await.map(tonic::Response::into_inner) {
            // This host's clock has reached the requested time, but the cluster's clock has not, so wait and ask again.
            Ok(response) if (1..=CLOCK_DIFFERENCE_MAX).contains(&(second - response.now)) => {
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            }
            Ok(response) => break (response, sent),
            Err(status) if status.code() == Code::Unimplemented => {
                return Err(CommandError::environment(format!(
                    "{endpoint} is an etcd, which stores no times, or a proxy that forwards only etcd's API; \
                     connect to a Holdfast member, or give a revision instead"
                )));
            }
            Err(status) => {
                return Err(connection.call_error("look up the revision at that time", &status));
            }
        }
    };
    let tolerated = sent - CLOCK_DIFFERENCE_MAX..=own_clock() + CLOCK_DIFFERENCE_MAX;
    let why = if !tolerated.contains(&response.now) {
        format!(
            "the clock of the cluster shows {}, but this host's clock shows {}",
            time_format::format_utc(response.now),
            time_format::format_utc(sent)
        )
    } else if response.revision > 0 {
        return Ok(response.revision);
    } else {
        cause(&response)
    };
    Err(CommandError::environment(format!(
        "the revision at {} is unknown: {why}; give a revision instead, as `holdfast history` shows them",
        time_format::format_utc(second)
    )))
}

fn cause(response: &PastRevisionResponse) -> String {
    match response.unknown() {
        PastUnknown::BeforeRecords if response.known_since > 0 => format!(
            "the recorded times begin after {}",
            time_format::format_utc(response.known_since)
        ),
        PastUnknown::Future => "that time is in the future according to the cluster's clock".to_owned(),
        PastUnknown::ClockStep => {
            "the clock of the leader was changed, and skipped that second or showed it twice".to_owned()
        }
        PastUnknown::TooFewMembers => "the leader of that time ran etcd or an earlier release, so all members must \
                                       respond, and most of them must have recorded times from before then"
            .to_owned(),
        _ => "no reachable member has timestamps for the changes around that time".to_owned(),
    }
}
