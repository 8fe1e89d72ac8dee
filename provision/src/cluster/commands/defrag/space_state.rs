//! The space of all members, and which refusals can end with and without the history.

use std::collections::BTreeSet;
use std::fmt;

use proto::holdfastpb::ConditionsResponse;

use super::cluster::{ClusterDefrag, HEADROOM_THRESHOLD_PERCENT, is_below};
use crate::client::usage::StoreUsage;
use crate::client::{
    ClusterView, MemberAddress, MemberClient, MemberError, MemberStatus, WriteRefusal, inspect_cluster, is_holdfast,
    write_refusals,
};
use crate::command::CommandError;
use crate::config::ByteSize;

// These are percentages of the quota. The stages of the guard are defined in the server's `space/rule.rs`.

/// Below this, the guard of every release refuses nothing.
const GUARD_IDLE_PERCENT: u64 = 70;
/// Below this, the guard begins no refusal, and only remembers earlier ones.
const GUARD_RECORD_PERCENT: u64 = 87;
/// The last reserve begins at 96 %. With less room than this, it would refuse writes again at once.
const BELOW_RESERVE_PERCENT: u64 = 94;
/// A larger file would raise NOSPACE again at once.
const FILE_PERCENT_MAX: u64 = 98;
/// The least and the most that a prefix may grow before the guard refuses it.
const ALLOWANCE_PERCENT_MIN: u64 = 1;
const ALLOWANCE_PERCENT_MAX: u64 = 3;

pub(super) struct SpaceState {
    pub(super) view: ClusterView,
    /// The members that respond.
    pub(super) members: Vec<MemberSpace>,
    pub(super) refusals: BTreeSet<WriteRefusal>,
    endpoint: MemberAddress,
}

pub(super) struct MemberSpace {
    name: String,
    pub(super) address: MemberAddress,
    pub(super) status: MemberStatus,
    pub(super) quota: ByteSize,
    pub(super) conditions: ConditionsResponse,
}

/// What a compaction of all history would achieve.
pub(super) struct Forecast {
    /// The revision up to which the history was measured.
    pub(super) revision: i64,
    /// The refusals that would end.
    pub(super) ending: BTreeSet<WriteRefusal>,
    /// The bytes that the largest member would have in use.
    remaining: ByteSize,
    /// The smallest quota.
    quota: ByteSize,
}

impl SpaceState {
    pub(super) fn observe(job: &ClusterDefrag<'_>) -> Result<SpaceState, CommandError> {
        let view = inspect_cluster(job.spec, job.endpoint)?;
        let mut members = Vec::new();
        let mut refusals = BTreeSet::new();
        for member in view.members.iter().filter(|member| !member.listed.is_learner) {
            let (Some(address), Ok(status)) = (&member.address, &member.status) else {
                continue;
            };
            let conditions = MemberClient::connect(address)?.conditions()?;
            refusals.extend(write_refusals(status, &conditions));
            members.push(MemberSpace {
                name: member.name(),
                address: address.clone(),
                status: status.clone(),
                quota: job.quota(status),
                conditions,
            });
        }
        Ok(SpaceState {
            view,
            members,
            refusals,
            endpoint: job.endpoint.clone(),
        })
    }

    /// Whether NOSPACE or the guard refuses writes.
    pub(super) fn is_store_full(&self) -> bool {
        self.refusals
            .iter()
            .any(|refusal| !matches!(refusal, WriteRefusal::Budget { .. }))
    }

    pub(super) fn leader_that_resets_guard(&self) -> Option<&MemberSpace> {
        let is_leader = |member: &&MemberSpace| member.status.leader_id == Some(member.status.member_id);
        self.members
            .iter()
            .find(is_leader)
            .filter(|leader| leader.conditions.can_reset_guard)
    }

    /// Measures the keys below `prefix`, if possible at a member that need not send them for that.
    pub(super) fn usage(&self, prefix: &[u8]) -> Result<StoreUsage, MemberError> {
        let holdfast = self
            .members
            .iter()
            .map(|member| &member.address)
            .find(|address| is_holdfast(address));
        MemberClient::connect(holdfast.unwrap_or(&self.endpoint))?.usage(prefix)
    }

    /// The refusals that are still in force although their cause is gone. All history was discarded for those in
    /// `compacted_for`, so they end even if that has freed a little less than the forecast said.
    pub(super) fn outdated_refusals(
        &self,
        compacted_for: &BTreeSet<WriteRefusal>,
    ) -> Result<BTreeSet<WriteRefusal>, MemberError> {
        let in_use = |status: &MemberStatus| status.in_use;
        let mut outdated = self.releasable_prefixes(&in_use, |refusal, _| compacted_for.contains(refusal))?;

        let has_headroom =
            self.all_below(HEADROOM_THRESHOLD_PERCENT, &in_use) || compacted_for.contains(&WriteRefusal::NoSpace);
        let files_fit = self.all_below(FILE_PERCENT_MAX, &|status| status.size);
        if self.refusals.contains(&WriteRefusal::NoSpace) && has_headroom && files_fit {
            outdated.insert(WriteRefusal::NoSpace);
        }
        Ok(outdated)
    }

    pub(super) fn forecast(&self) -> Result<Forecast, MemberError> {
        let usage = self.usage(b"")?;
        let remaining = |status: &MemberStatus| usage.without_history(status.in_use);
        let sizes = self.members.iter().map(|member| remaining(&member.status));
        let mut forecast = Forecast {
            revision: usage.revision,
            ending: BTreeSet::new(),
            remaining: sizes.max().unwrap_or(usage.live),
            quota: self.smallest_quota(),
        };

        // While the alarm stays, the end of another refusal helps no client. If the data fits already, the history is
        // not what keeps the files large.
        if self.refusals.contains(&WriteRefusal::NoSpace) {
            let fits_already = self.all_below(HEADROOM_THRESHOLD_PERCENT, &|status| status.in_use);
            if fits_already || !self.all_below(HEADROOM_THRESHOLD_PERCENT, &remaining) {
                return Ok(forecast);
            }
            forecast.ending.insert(WriteRefusal::NoSpace);
        }

        let last_reserve = WriteRefusal::Guard { prefix: String::new() };
        if self.refusals.contains(&last_reserve) && self.all_below(BELOW_RESERVE_PERCENT, &remaining) {
            forecast.ending.insert(last_reserve);
        }

        // A prefix whose refusal is outdated needs a reset of the guard, and no compaction.
        if self
            .releasable_prefixes(&|status| status.in_use, |_, _| false)?
            .is_empty()
        {
            let prefixes = self.releasable_prefixes(&remaining, |_, below| {
                below.past >= below.live || !is_below(below.past, ALLOWANCE_PERCENT_MAX, forecast.quota)
            })?;
            forecast.ending.extend(prefixes);
        }
        Ok(forecast)
    }

    /// The guard's refusals of single prefixes, if they can end once the members have `in_use` bytes in use. A reset
    /// ends all of them, so near the quota it requires that each prefix is nearly empty, or `loses_its_growth`.
    /// Otherwise a runaway would get the space that the guard keeps for the other clients.
    fn releasable_prefixes(
        &self,
        in_use: &dyn Fn(&MemberStatus) -> ByteSize,
        loses_its_growth: impl Fn(&WriteRefusal, &StoreUsage) -> bool,
    ) -> Result<BTreeSet<WriteRefusal>, MemberError> {
        let can_reset = self.leader_that_resets_guard().is_some();
        let limit = if can_reset {
            BELOW_RESERVE_PERCENT
        } else {
            GUARD_IDLE_PERCENT
        };
        if !self.all_below(limit, in_use) {
            return Ok(BTreeSet::new());
        }

        let filling = self.members.iter().flat_map(|member| &member.conditions.filling);
        let refused = filling.filter(|filling| filling.is_refused && !filling.prefix.is_empty());
        let prefixes: BTreeSet<&[u8]> = refused.map(|filling| &filling.prefix[..]).collect();
        let mut releasable = BTreeSet::new();
        for prefix in prefixes {
            let refusal = WriteRefusal::Guard {
                prefix: prefix.escape_ascii().to_string(),
            };
            if !self.all_below(GUARD_RECORD_PERCENT, in_use) {
                let below = self.usage(prefix)?;
                let is_nearly_empty = is_below(
                    below.live.plus(below.past),
                    ALLOWANCE_PERCENT_MIN,
                    self.smallest_quota(),
                );
                if !is_nearly_empty && !loses_its_growth(&refusal, &below) {
                    return Ok(BTreeSet::new());
                }
            }
            releasable.insert(refusal);
        }
        Ok(releasable)
    }

    /// Whether every member responds, and has a `size` below `percent` of its quota.
    fn all_below(&self, percent: u64, size: &dyn Fn(&MemberStatus) -> ByteSize) -> bool {
        let fits = |member: &MemberSpace| is_below(size(&member.status), percent, member.quota);
        self.members.len() == self.view.members.len() && self.members.iter().all(fits)
    }

    fn smallest_quota(&self) -> ByteSize {
        self.members
            .iter()
            .map(|member| member.quota)
            .min()
            .unwrap_or(ByteSize::from_bytes(0))
    }
}

impl fmt::Display for MemberSpace {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} has a database of {} with {} in use, and a quota of {}",
            self.name,
            self.status.size.rounded(),
            self.status.in_use.rounded(),
            self.quota.rounded()
        )
    }
}

impl fmt::Display for Forecast {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "the current keys take up to {} of the quota of {}",
            self.remaining.rounded(),
            self.quota.rounded()
        )
    }
}
