//! `[timing]`: the heartbeat interval and the election timeout.

use super::TimeSpan;
use super::load::Validator;
use super::raw::{RawTiming, span_of, spanned_or};

/// The server rejects a longer election timeout.
const ELECTION_MAX: TimeSpan = TimeSpan::from_secs(50);
/// The server rejects an election timeout below this many heartbeats.
const HEARTBEATS_PER_ELECTION: u64 = 5;

/// The timing that is recommended for a local network. It is not the default, because existing clusters keep theirs.
pub(crate) const FAST_HEARTBEAT: TimeSpan = TimeSpan::from_millis(30);
pub(crate) const FAST_ELECTION: TimeSpan = TimeSpan::from_millis(300);

pub(super) fn check_timing(raw: &RawTiming, validator: &mut Validator<'_>) -> (TimeSpan, TimeSpan) {
    let heartbeat = spanned_or(raw.heartbeat.as_ref(), TimeSpan::from_millis(100));
    let election = spanned_or(raw.election.as_ref(), TimeSpan::from_millis(1000));
    if heartbeat.as_millis() == 0 {
        let message = "timing.heartbeat must be at least 1ms".to_owned();
        validator.reject(span_of(raw.heartbeat.as_ref()), message);
    }
    if election.as_millis() < heartbeat.as_millis().saturating_mul(HEARTBEATS_PER_ELECTION) {
        let message = format!(
            "timing.election = \"{election}\" must be at least {HEARTBEATS_PER_ELECTION} times timing.heartbeat = \"{heartbeat}\""
        );
        let at = span_of(raw.election.as_ref()).or(span_of(raw.heartbeat.as_ref()));
        validator.reject(at, message);
    }
    if election > ELECTION_MAX {
        let message = format!("timing.election = \"{election}\" is too long; at most {ELECTION_MAX}");
        validator.reject(span_of(raw.election.as_ref()), message);
    }
    (heartbeat, election)
}
