//! The record of a restore or recovery, which stays on its host until the command that began it has ended.
//!
//! The plan cannot tell from the hosts alone whose data the operator has given up, nor that a repeated `--restore` has
//! already run.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Host;
use crate::applications::WantedAccess;
use crate::config::ClusterId;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RecoveryRecord {
    /// What the operator has asked for, in words.
    pub(crate) request: String,
    /// The hosts whose data is given up, each with the cluster of that data.
    given_up: BTreeMap<String, Option<ClusterId>>,
    pub(crate) has_backup: bool,
    /// Whether a plain `deploy` has finished the work. The operator who began it may not know, and repeat the request.
    #[serde(default)]
    pub(crate) is_finished: bool,
    /// The applications that the restored data is to have. A new host knows them from nowhere else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) access: Option<WantedAccess>,
}

impl RecoveryRecord {
    pub(crate) const PATH: &str = "/var/lib/provision/recovery.json";

    /// The record before the first member is stopped.
    pub(crate) fn new(request: &str, hosts: &[Host]) -> RecoveryRecord {
        let with_data = hosts.iter().filter(|host| host.state.has_data);
        RecoveryRecord {
            request: request.to_owned(),
            given_up: with_data
                .map(|host| (host.name().to_owned(), host.state.cluster_id()))
                .collect(),
            has_backup: false,
            is_finished: false,
            access: None,
        }
    }

    /// Whether the host still has the data that the operator has given up.
    pub(crate) fn gives_up(&self, host: &Host) -> bool {
        host.state.has_data && self.given_up.get(host.name()) == Some(&host.state.cluster_id())
    }

    /// The host that has recovered the cluster and still has its data, with its record.
    pub(crate) fn find(hosts: &[Host]) -> Option<(&Host, &RecoveryRecord)> {
        hosts.iter().find_map(|host| {
            let record = host.recovery.as_ref()?;
            // The record precedes the recovery, so its host may still have the old data.
            let has_recovered = host.has_usable_data() && !record.gives_up(host);
            (has_recovered && !record.is_finished).then_some((host, record))
        })
    }
}
