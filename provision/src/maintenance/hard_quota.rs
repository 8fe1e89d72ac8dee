//! etcd and releases up to 0.3.0 have no reserve above the quota, so a return to them can stop all writes.

use serde_json::json;

use crate::checks::database_size;
use crate::command::CommandError;
use crate::config::{ByteSize, Spec};
use crate::output::{Output, StepStatus};
use crate::version;

/// The builds that lead up to this release sort after the tilde.
const RESERVE_SINCE: &str = "0.4.0~";

pub(crate) fn loses_reserve(from_version: &str, to_version: &str) -> bool {
    version::is_older(to_version, RESERVE_SINCE) && !version::is_older(from_version, RESERVE_SINCE)
}

/// What the operator must know before `product` takes over.
pub(crate) fn notice(product: &str, quota: ByteSize) -> String {
    format!("{product} has no reserve above the quota, and stops writes at the latest at {quota}")
}

/// Why `product` must not take over a database of `size`.
pub(crate) fn refusal(product: &str, quota: ByteSize, size: ByteSize) -> Option<String> {
    (size >= quota).then(|| {
        format!(
            "{}, but the database has {}. First apply a higher storage.quota, or delete keys and compact",
            notice(product, quota),
            size.rounded()
        )
    })
}

/// Prints the [`notice`] for this host's member, or fails with the [`refusal`].
pub(crate) fn check_return_to(product: &str, spec: &Spec, output: &Output) -> Result<(), CommandError> {
    if !spec.space.quota_guard {
        return Ok(());
    }
    let size = database_size(&spec.data_dir.as_path().join("member/snap/db")).unwrap_or(0);
    if let Some(why) = refusal(product, spec.quota, ByteSize::from_bytes(size)) {
        return Err(CommandError::refused(why));
    }
    output.log(StepStatus::Warning, "quota", &notice(product, spec.quota), json!({}));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_return_to_0_3_0_or_earlier_loses_the_reserve() {
        assert!(loses_reserve("0.4.0", "0.3.0+g2a697fd6"));
        assert!(
            !loses_reserve("0.5.0", "0.4.0") && !loses_reserve("0.3.0", "0.2.0") && !loses_reserve("0.3.0", "0.4.0")
        );
    }
}
