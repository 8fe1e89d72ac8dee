//! Refuses to lower the quota to the size of the database, because the member would raise NOSPACE, and the whole cluster
//! would reject writes.

use crate::checks::database_size;
use crate::config::{ByteSize, Spec};
use crate::host::Entry;
use crate::host::facts::Facts;
use crate::paths;
use crate::setup::plan::{Conflict, ConflictKind};

/// The server disarms NOSPACE only below this share of the quota.
const USED_PERCENT_MAX: u64 = 90;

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
    (quota.bytes() < present && size > quota.bytes() / 100 * USED_PERCENT_MAX).then_some(Conflict {
        path,
        kind: ConflictKind::AboveQuota {
            size: ByteSize::from_bytes(size),
            quota,
        },
    })
}
