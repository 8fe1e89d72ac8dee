//! `[resources]`: the limits and priorities of the server's process.

use super::ByteSize;
use super::load::Validator;
use super::raw::{RawResources, span_of, spanned_or};

/// Lower bound for the open file limit: enough for the server's own files and a few clients.
const NOFILE_MIN: u64 = 1024;
/// Largest plausible open file limit. The kernel also enforces its own limit, fs.nr_open.
const NOFILE_MAX: u64 = 1 << 30;

/// Resource limits and priorities of the server's unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Resources {
    pub(crate) nofile: u64,
    pub(crate) memory_low: Option<ByteSize>,
    pub(crate) oom_score_adjust: i64,
    pub(crate) nice: i64,
}

pub(super) fn check_resources(raw: &RawResources, validator: &mut Validator<'_>) -> Resources {
    let nofile = spanned_or(raw.nofile.as_ref(), 1 << 20);
    if !(NOFILE_MIN..=NOFILE_MAX).contains(&nofile) {
        let message = format!("resources.nofile = {nofile} must be {NOFILE_MIN} to {NOFILE_MAX}");
        validator.reject(span_of(raw.nofile.as_ref()), message);
    }
    let oom_score_adjust = spanned_or(raw.oom_score_adjust.as_ref(), -900);
    if !(-1000..=1000).contains(&oom_score_adjust) {
        let message = format!("resources.oom_score_adjust = {oom_score_adjust} must be -1000 to 1000");
        validator.reject(span_of(raw.oom_score_adjust.as_ref()), message);
    }
    let nice = spanned_or(raw.nice.as_ref(), -10);
    if !(-20..=19).contains(&nice) {
        let message = format!("resources.nice = {nice} must be -20 to 19");
        validator.reject(span_of(raw.nice.as_ref()), message);
    }
    Resources {
        nofile,
        memory_low: raw.memory_low,
        oom_score_adjust,
        nice,
    }
}
