//! Verifies that the owners and modes of a plan have taken effect. A network share may accept a change, and ignore it.

use serde_json::json;

use super::steps::{ApplyError, record_fixed_access};
use crate::host::Entry;
use crate::host::facts::Facts;
use crate::host::records::state::FixedAccess;
use crate::invocation::prepare::PreparedTarget;
use crate::output::{Output, StepStatus};
use crate::setup::plan::{Plan, Step, access_matches};

/// Backups work with other modes, so that directory gets a warning, and later plans accept it as it is.
pub(super) fn verify(prepared: &mut PreparedTarget, plan: &Plan, output: &Output) -> Result<(), ApplyError> {
    let backup_dir = prepared.configuration.spec.backup.dir.as_str();
    let changed = Vec::from_iter(plan.steps.iter().filter_map(|step| match step {
        Step::SetAccess { path, access, .. } => Some((path, *access)),
        Step::MakeDir { path, access } if path == backup_dir => Some((path, *access)),
        _ => None,
    }));
    if changed.is_empty() {
        return Ok(());
    }

    let facts = Facts::gather(&prepared.host, &prepared.desired)?;
    for (path, access) in changed {
        let Some(&(Entry::Dir { attributes } | Entry::File { attributes, .. })) = facts.entries.get(path) else {
            continue;
        };
        if access_matches(attributes, access, &facts) {
            continue;
        }
        if path != backup_dir {
            return Err(ApplyError::AccessIgnored(path.clone()));
        }

        let text = format!(
            "the file system keeps the owner {}:{} and the mode {:o} of {path}, so its mount options decide who can read the backups",
            attributes.user, attributes.group, attributes.mode
        );
        output.log(StepStatus::Warning, "dirs", &text, json!({ "path": path }));
        let path = path.clone();
        record_fixed_access(&mut prepared.host, FixedAccess { path, attributes })?;
    }
    Ok(())
}
