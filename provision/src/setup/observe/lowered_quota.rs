//! Refuses to lower the quota to the size of the database, or to take away a reserve that it uses. The whole cluster
//! would soon reject writes.

use crate::checks::database_size;
use crate::config::{ByteSize, Spec};
use crate::desired::sizing::is_quota_too_low;
use crate::host::Entry;
use crate::host::facts::Facts;
use crate::paths;
use crate::setup::plan::{Conflict, ConflictKind};

/// Reads files only, so that it also works while the member is stopped.
pub(crate) fn conflict(spec: &Spec, facts: &Facts) -> Option<Conflict> {
    let Entry::File { content, .. } = facts.entries.get(paths::ENVIRONMENT_FILE)? else {
        return None;
    };
    let environment = String::from_utf8_lossy(content);
    let present = environment
        .lines()
        .find_map(|line| line.strip_prefix("ETCD_QUOTA_BACKEND_BYTES="))?;
    let present: u64 = present.trim_matches('"').parse().ok()?;
    let path = format!("{}/member/snap/db", spec.data_dir);
    let size = database_size(&facts.target.path(&path)).ok()?;
    let quota = spec.quota;
    let is_too_low = quota.bytes() < present && is_quota_too_low(quota, ByteSize::from_bytes(size));
    let had_guard = environment.lines().any(|line| line == "ETCD_QUOTA_GUARD=\"true\"");
    let loses_used_reserve = had_guard && !spec.space.quota_guard && size >= quota.bytes();

    let size = ByteSize::from_bytes(size);
    let kind = if is_too_low {
        ConflictKind::AboveQuota { size, quota }
    } else if loses_used_reserve {
        ConflictKind::InReserve { size, quota }
    } else {
        return None;
    };
    Some(Conflict { path, kind })
}
