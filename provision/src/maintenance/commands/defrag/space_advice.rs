//! What an operator can do about the refusals that `--recover-space` cannot end.

use std::collections::BTreeMap;

use super::space_state::SpaceState;
use crate::client::{MemberError, WriteRefusal};
use crate::command::shell_command;
use crate::config::ByteSize;
use crate::desired::sizing::{QUOTA_ADVISED_MAX, sufficient_quota};
use crate::host::records::deployed;
use crate::paths;

/// The largest prefixes, the settings that would end the refusals, and the commands that apply them.
pub(super) fn lines(state: &SpaceState, can_reload: bool) -> Result<Vec<String>, MemberError> {
    let mut lines = Vec::new();
    let mut settings = Vec::new();
    if state.is_store_full() {
        lines.push(format!("the largest prefixes: {}", largest_prefixes(state, b"")?));
        let quotas = state
            .members
            .iter()
            .map(|member| sufficient_quota(member.status.size).max(member.quota));
        settings.extend(quotas.max().map(quota_setting));
    }

    // Only a write that is no larger than the prefix makes a budget count as full, so twice the size is enough.
    let mut budgets: BTreeMap<&[u8], u64> = BTreeMap::new();
    for usage in state.members.iter().flat_map(|member| &member.conditions.budgets) {
        let sufficient = budgets.entry(&usage.prefix).or_default();
        *sufficient = usage.budget.max(usage.bytes).saturating_mul(2).max(*sufficient);
    }
    for (prefix, bytes) in budgets {
        let name = prefix.escape_ascii().to_string();
        if state.refusals.contains(&WriteRefusal::Budget { prefix: name.clone() }) {
            lines.push(format!(
                "the largest prefixes in {name}: {}",
                largest_prefixes(state, prefix)?
            ));
            let key = toml::Value::from(String::from_utf8_lossy(prefix).into_owned());
            let size = ByteSize::from_bytes(bytes);
            settings.push(format!(
                "storage.budgets.{key} = \"{size}\" (or that budget in the client's entry)"
            ));
        }
    }

    let apply = if can_reload {
        shell_command!["systemctl", "reload", "holdfast"]
    } else {
        shell_command!["provision", "apply", "--now"]
    };
    let place = match deployed::cluster_file() {
        Some(file) => format!(
            "in the cluster's file, and run: {}",
            shell_command!["provision", "deploy", file]
        ),
        None => format!("in {} on each host, and run there: {apply}", paths::CONFIG_FILE),
    };
    lines.extend([
        "either stop the writer, delete keys, and run this command again".to_owned(),
        format!("or set {}", settings.join(" and ")),
        format!("set it {place}"),
    ]);
    Ok(lines)
}

fn largest_prefixes(state: &SpaceState, below: &[u8]) -> Result<String, MemberError> {
    let describe = |(prefix, size): &(Vec<u8>, ByteSize)| match &prefix[..] {
        [] => format!("keys without a prefix ({})", size.rounded()),
        _ => format!("{} ({})", prefix.escape_ascii(), size.rounded()),
    };
    let prefixes: Vec<String> = state.usage(below)?.largest.iter().map(describe).collect();
    Ok(prefixes.join(", "))
}

fn quota_setting(quota: ByteSize) -> String {
    if quota > QUOTA_ADVISED_MAX {
        format!("storage.quota = \"{quota}\" (more than the supported {QUOTA_ADVISED_MAX})")
    } else {
        format!("storage.quota = \"{quota}\"")
    }
}
