//! When a damaged member may be rebuilt without an operator, and the record of the last repair.

use std::path::Path;
use std::time::Duration;

use majority::{Verdict, Vote};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::client::hash_votes::{Witness, collect_votes};
use crate::client::{ClusterView, MemberClient, MemberHealth};
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::{MemberId, quorum};
use crate::host::HostError;
use crate::host::maintenance::runs::write_history;
use crate::host::records::state_file;
use crate::paths;

/// Damage that comes back this soon is in the hardware, and each repair leaves a copy of the data.
const PAUSE_SECONDS: u64 = 24 * 3600;
const HASH_TIMEOUT: Duration = Duration::from_secs(600);

/// Times are in seconds since 1970.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct LastRepair {
    pub(crate) damage: String,
    /// The damaged member.
    #[serde(with = "etcd_types::as_number")]
    #[schemars(with = "u64")]
    pub(crate) member_id: MemberId,
    pub(crate) started: u64,
    /// Whether the repair itself has removed the damaged member. Recorded afterwards, so never true for an operator's removal.
    #[serde(default)]
    pub(crate) has_removed: bool,
    pub(crate) finished: Option<u64>,
}

impl LastRepair {
    pub(crate) fn read() -> Result<Option<LastRepair>, HostError> {
        state_file::read(Path::new(paths::LAST_REPAIR))
    }

    pub(crate) fn write(&self) -> Result<(), HostError> {
        write_history(Path::new(paths::LAST_REPAIR), self)
    }

    pub(crate) fn is_recent(&self, now: u64) -> bool {
        now.abs_diff(self.started) < PAUSE_SECONDS
    }

    /// Whether somebody else has removed the damaged member, or the one that this repair has added in its place. `own` is
    /// the member in the host's record.
    pub(crate) fn was_overruled(&self, own: Option<MemberId>, is_member: impl Fn(MemberId) -> bool) -> bool {
        let added = own.filter(|id| *id != self.member_id);
        (!self.has_removed && !is_member(self.member_id)) || added.is_some_and(|id| !is_member(id))
    }

    /// After a day it is not resumed: an operator may have decided otherwise by then.
    pub(crate) fn is_in_progress(&self, now: u64) -> bool {
        self.finished.is_none() && self.is_recent(now)
    }
}

/// Checks that a majority is healthy without the member `damaged`, and that all healthy members have the same data.
/// The new member gets the data of whichever of them leads.
pub(crate) fn require_agreeing_majority(view: &ClusterView, damaged: MemberId) -> Result<(), CommandError> {
    let others = || view.members.iter().filter(|it| it.listed.id != damaged);
    if let Some(learner) = others().find(|it| it.listed.is_learner) {
        return Err(
            CommandError::new(ErrorKind::Deferred, format!("not now: {} is a learner", learner.name()))
                .hint(Hint::text("promote or remove it")),
        );
    }
    let healthy: Vec<_> = others()
        .filter(|it| it.health() == MemberHealth::Healthy)
        .filter_map(|it| Some((it, it.address.as_ref()?)))
        .collect();
    let needed = quorum(view.voters()).max(2);
    if healthy.len() < needed {
        return Err(CommandError::new(
            ErrorKind::Unhealthy,
            format!(
                "{} of the other members are healthy, but {needed} must agree",
                healthy.len()
            ),
        )
        .hint(Hint::run("see", shell_command!["provision", "members"])));
    }
    let mut witnesses = Vec::new();
    for (member, address) in healthy {
        witnesses.push(Witness {
            name: member.name().to_string(),
            id: member.listed.id,
            client: MemberClient::connect(address)?,
        });
    }
    let votes = collect_votes(&mut witnesses, || HASH_TIMEOUT).map_or_else(Vec::new, |it| it.votes);
    if votes.len() < witnesses.len() {
        return Err(CommandError::new(
            ErrorKind::Deferred,
            "not now: compactions or failed requests prevent a comparison of the members",
        ));
    }
    let is_suspect = |(_, vote): &(&Witness, &Vote<u32>)| {
        !matches!(
            majority::judge(vote, &votes, view.voters()),
            Verdict::Confirmed | Verdict::Unconfirmed
        )
    };
    let suspects: Vec<&str> = witnesses
        .iter()
        .zip(&votes)
        .filter(is_suspect)
        .map(|(it, _)| &*it.name)
        .collect();
    if suspects.is_empty() {
        return Ok(());
    }
    Err(CommandError::refused(format!(
        "the data of {} differs too, so nothing was changed",
        suspects.join(" and ")
    )))
}

#[cfg(test)]
mod tests {
    use holdfast_tests::cluster::retry;
    use holdfast_tests::damage::{Bit, flip};
    use holdfast_tests::fixture::{PRODUCTION, block_on};
    use holdfast_tests::member::Product;

    use super::*;
    use crate::client::test_server::spec_of;
    use crate::client::{MemberAddress, inspect_cluster};

    #[test]
    fn record_has_the_member_id_as_a_number() {
        let text = r#"{"damage":"","member_id":16,"started":1,"has_removed":false,"finished":null}"#;
        let repair: LastRepair = serde_json::from_str(text).expect("valid");
        assert_eq!(repair.member_id, MemberId(16));
        assert_eq!(serde_json::to_string(&repair).expect("plain data"), text);
    }

    #[test]
    fn repair_resumes_only_after_its_own_removal() {
        let (damaged, added) = (MemberId(1), MemberId(2));
        let is_overruled = |has_removed, own, members: &[MemberId]| {
            let repair = LastRepair {
                damage: String::new(),
                member_id: damaged,
                started: 0,
                has_removed,
                finished: None,
            };
            repair.was_overruled(Some(own), |id| members.contains(&id))
        };
        assert!(!is_overruled(false, damaged, &[damaged]));
        assert!(is_overruled(false, damaged, &[]));
        assert!(!is_overruled(true, damaged, &[]));
        assert!(!is_overruled(true, added, &[added]));
        assert!(is_overruled(true, added, &[]));
    }

    #[test]
    fn repair_needs_two_healthy_members_with_the_same_data() {
        let mut cluster = block_on(PRODUCTION.cluster(&[Product::Holdfast; 3], &["--scrub-interval=0"]));
        let (healthy, damaged) = block_on(async {
            retry(async || cluster.members[2].client().put("limit", "replicas=1000").await).await;
            cluster.members[2].terminate();
            flip(&cluster.members[2].dir().database(), "replicas=1000", Bit::InText);
            cluster.members[2].launch();
            cluster.wait_until_ready().await;
            (
                MemberId(cluster.members[0].id().await),
                MemberId(cluster.members[2].id().await),
            )
        });
        let spec = spec_of(&cluster.members[0]);
        let mut view = inspect_cluster(&spec, &MemberAddress::local(&spec)).expect("a quorum");
        require_agreeing_majority(&view, damaged).expect("the others agree");
        assert!(matches!(
            require_agreeing_majority(&view, healthy),
            Err(error) if error.kind() == ErrorKind::RefusedForSafety
        ));
        view.members.retain(|member| member.listed.id != healthy);
        assert!(matches!(
            require_agreeing_majority(&view, damaged),
            Err(error) if error.kind() == ErrorKind::Unhealthy
        ));
    }
}
