//! Which limits on space refuse writes. Clients get the same error from all of them.

use std::fmt;

use proto::holdfastpb::ConditionsResponse;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Alarm, MemberStatus};

/// A limit that refuses writes. A prefix is escaped as ASCII. The guard's empty prefix stands for all keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "limit", rename_all = "snake_case")]
pub(crate) enum WriteRefusal {
    NoSpace,
    Guard { prefix: String },
    Budget { prefix: String },
}

impl WriteRefusal {
    /// Whether the size of the whole store, with its history, is the cause.
    pub(crate) fn is_of_store(&self) -> bool {
        !matches!(self, WriteRefusal::Budget { .. })
    }
}

impl fmt::Display for WriteRefusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WriteRefusal::NoSpace => formatter.write_str("the NOSPACE alarm refuses writes"),
            WriteRefusal::Guard { prefix } if prefix.is_empty() => {
                formatter.write_str("the quota guard refuses all new keys and larger values")
            }
            WriteRefusal::Guard { prefix } => write!(formatter, "the quota guard refuses writes below {prefix}"),
            WriteRefusal::Budget { prefix } => write!(formatter, "a full budget refuses writes below {prefix}"),
        }
    }
}

/// The limits that refuse writes at one member. Each member checks the writes of its own clients, so the refusals of a
/// cluster are those of all its members.
pub(crate) fn write_refusals(status: &MemberStatus, conditions: &ConditionsResponse) -> Vec<WriteRefusal> {
    let mut refusals = Vec::new();
    if status.alarms().contains(&Alarm::NoSpace) {
        refusals.push(WriteRefusal::NoSpace);
    }
    for filling in conditions.filling.iter().filter(|filling| filling.is_refused) {
        let prefix = filling.prefix.escape_ascii().to_string();
        refusals.push(WriteRefusal::Guard { prefix });
    }
    for usage in conditions.budgets.iter().filter(|usage| usage.is_full()) {
        let prefix = usage.prefix.escape_ascii().to_string();
        refusals.push(WriteRefusal::Budget { prefix });
    }
    refusals
}
