//! Alarms: problems that a member has detected, replicated to all members.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb as wire;
use storage::{Batch, Committed};

use crate::members::MemberId;
use crate::{StateMachineError, schema};

/// The type of an alarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmKind {
    /// The database has reached its quota.
    NoSpace,
    /// A member's data differs from that of the others.
    Corrupt,
}

impl AlarmKind {
    /// The kind with this protobuf number; `None` for "no alarm" and unknown numbers.
    pub fn from_wire(number: i32) -> Option<AlarmKind> {
        match number {
            1 => Some(AlarmKind::NoSpace),
            2 => Some(AlarmKind::Corrupt),
            _ => None,
        }
    }

    /// The protobuf number of this kind.
    pub fn to_wire(self) -> i32 {
        match self {
            AlarmKind::NoSpace => 1,
            AlarmKind::Corrupt => 2,
        }
    }

    /// The protobuf name of this kind, which is shown to operators.
    pub fn name(self) -> &'static str {
        match self {
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
        }
    }
}

/// An alarm of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Alarm {
    /// The member that raised the alarm.
    pub member: MemberId,
    /// The type of the alarm.
    pub kind: AlarmKind,
}

impl Alarm {
    fn key(self) -> Bytes {
        let message = wire::AlarmMember {
            member_id: self.member.0,
            alarm: self.kind.to_wire(),
        };
        message.encode_to_vec().into()
    }
}

/// All active alarms.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Alarms {
    active: BTreeSet<Alarm>,
}

impl Alarms {
    pub(crate) fn load(committed: &Committed) -> Result<Alarms, StateMachineError> {
        let mut alarms = Alarms::default();
        let Some(bucket) = committed.bucket(schema::ALARM)? else {
            return Ok(alarms);
        };
        for pair in bucket.range(&[])? {
            let key = pair?.0;
            let message = wire::AlarmMember::decode(key.clone())
                .map_err(|error| StateMachineError::invalid_record(schema::ALARM, &key, &error))?;
            if let Some(kind) = AlarmKind::from_wire(message.alarm) {
                alarms.active.insert(Alarm {
                    member: MemberId(message.member_id),
                    kind,
                });
            }
        }
        Ok(alarms)
    }

    /// All alarms, sorted by member.
    pub fn iter(&self) -> impl Iterator<Item = Alarm> {
        self.active.iter().copied()
    }

    /// Whether any member has raised an alarm of this kind.
    pub fn any(&self, kind: AlarmKind) -> bool {
        self.active.iter().any(|alarm| alarm.kind == kind)
    }

    pub(crate) fn activate(&mut self, alarm: Alarm, batch: &mut Batch) {
        if self.active.insert(alarm) {
            batch.put(schema::ALARM, alarm.key(), Bytes::new());
        }
    }

    /// Clears an alarm. Returns false if it was not active.
    pub(crate) fn deactivate(&mut self, alarm: Alarm, batch: &mut Batch) -> bool {
        let was_active = self.active.remove(&alarm);
        if was_active {
            batch.delete(schema::ALARM, alarm.key());
        }
        was_active
    }
}
