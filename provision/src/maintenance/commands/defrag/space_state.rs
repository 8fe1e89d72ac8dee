//! The space of all members, and which refusals can end with and without the history.

use std::collections::BTreeSet;
use std::fmt;

use proto::holdfastpb::ConditionsResponse;

use super::cluster::{ClusterDefrag, HEADROOM_THRESHOLD_PERCENT, is_below};
use crate::client::usage::StoreUsage;
use crate::client::{
    ClusterView, MemberAddress, MemberClient, MemberError, MemberStatus, WriteRefusal, is_holdfast, write_refusals,
};
use crate::command::CommandError;
use crate::config::ByteSize;

// These are percentages of the quota with its reserve. The guard's rule is in the server's `space/rule.rs`.

/// The guard ends all growth at 96 %. With less space than this, it would refuse writes again at once.
const BELOW_GROWTH_END_PERCENT: u64 = 94;
/// A larger file would raise NOSPACE again at once.
const FILE_PERCENT_MAX: u64 = 98;
/// The loss of this much history gives a refused prefix room again.
const USEFUL_HISTORY_PERCENT: u64 = 3;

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
        let view = job.inspect()?;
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
        self.refusals.iter().any(WriteRefusal::is_of_store)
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

    /// Whether NOSPACE is still raised although its cause is gone. If all history `was_discarded` for the alarm, it ends
    /// even if that has freed a little less than the forecast said.
    pub(super) fn is_alarm_outdated(&self, was_discarded: bool) -> bool {
        let has_headroom = was_discarded || self.all_below(HEADROOM_THRESHOLD_PERCENT, &|status| status.in_use);
        let files_fit = self.all_below(FILE_PERCENT_MAX, &|status| status.size);
        self.refusals.contains(&WriteRefusal::NoSpace) && has_headroom && files_fit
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

        let all_growth = WriteRefusal::Guard { prefix: String::new() };
        if self.refusals.contains(&all_growth) && self.all_below(BELOW_GROWTH_END_PERCENT, &remaining) {
            forecast.ending.insert(all_growth);
        }

        forecast
            .ending
            .extend(self.prefixes_released_by_compaction(&remaining)?);
        Ok(forecast)
    }

    /// The guard's refusals of single prefixes that would end without the history, when `remaining` bytes are in use.
    fn prefixes_released_by_compaction(
        &self,
        remaining: &dyn Fn(&MemberStatus) -> ByteSize,
    ) -> Result<Vec<WriteRefusal>, MemberError> {
        let fits_quota = self
            .members
            .iter()
            .all(|member| is_below(remaining(&member.status), 100, member.quota));
        let has_room = self.all_below(BELOW_GROWTH_END_PERCENT, remaining);

        let filling = self.members.iter().flat_map(|member| &member.conditions.filling);
        let refused = filling.filter(|filling| filling.is_refused && !filling.prefix.is_empty());
        let prefixes: BTreeSet<&[u8]> = refused.map(|filling| &filling.prefix[..]).collect();
        let mut released = Vec::new();
        for prefix in prefixes {
            if fits_quota || has_room && self.has_much_history(prefix)? {
                released.push(WriteRefusal::Guard {
                    prefix: prefix.escape_ascii().to_string(),
                });
            }
        }
        Ok(released)
    }

    fn has_much_history(&self, prefix: &[u8]) -> Result<bool, MemberError> {
        let usage = self.usage(prefix.strip_suffix(b"*").unwrap_or(prefix))?;
        Ok(usage.past >= usage.live || !is_below(usage.past, USEFUL_HISTORY_PERCENT, self.smallest_quota()))
    }

    /// Whether every member responds, and has a `size` below `percent` of its quota with the reserve.
    fn all_below(&self, percent: u64, size: &dyn Fn(&MemberStatus) -> ByteSize) -> bool {
        let fits = |member: &MemberSpace| {
            is_below(
                size(&member.status),
                percent,
                member.quota.plus(ByteSize::from_bytes(member.conditions.reserve)),
            )
        };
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
