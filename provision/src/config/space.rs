//! The keys of `[storage]` that protect the store from a single client.

use std::collections::BTreeMap;

use super::load::Validator;
use super::raw::RawStorage;
use super::time_span::at_least_a_second;
use super::{ByteSize, Spec, TimeSpan};

/// What kube-apiserver keeps at least.
const MIN_HISTORY_SECONDS: u64 = 300;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SpaceLimits {
    pub(crate) quota_guard: bool,
    pub(crate) min_history: TimeSpan,
    pub(crate) budgets: BTreeMap<String, ByteSize>,
}

impl Spec {
    /// The size at which the server raises NOSPACE. The quota guard adds a reserve of a quarter to the quota.
    pub(crate) fn database_limit(&self) -> ByteSize {
        let reserve = if self.space.quota_guard {
            self.quota.bytes() / 4
        } else {
            0
        };
        self.quota.plus(ByteSize::from_bytes(reserve))
    }
}

impl SpaceLimits {
    /// The value of `--prefix-budgets`.
    pub(crate) fn budgets_flag(&self) -> String {
        let parts: Vec<String> = self
            .budgets
            .iter()
            .map(|(prefix, size)| format!("{prefix}={}", size.bytes()))
            .collect();
        parts.join(",")
    }
}

/// Whether the server's list of budgets can represent the prefix.
pub(super) fn is_budget_prefix(prefix: &str) -> bool {
    !prefix.is_empty() && !prefix.contains(|it: char| it == ',' || it.is_whitespace() || it.is_control())
}

pub(super) fn check_space(raw: &RawStorage, validator: &mut Validator<'_>) -> SpaceLimits {
    let mut budgets = BTreeMap::new();
    if let Some(given) = &raw.budgets {
        budgets.clone_from(given.get_ref());
        for prefix in budgets.keys().filter(|prefix| !is_budget_prefix(prefix)) {
            let message =
                format!("storage.budgets has {prefix:?}; a prefix must not be empty, nor have commas or spaces");
            validator.reject(Some(given.span()), message);
        }
    }
    SpaceLimits {
        quota_guard: raw.quota_guard.unwrap_or(true),
        min_history: at_least_a_second(
            "storage.min_history",
            raw.min_history.as_ref(),
            MIN_HISTORY_SECONDS,
            validator,
        ),
        budgets,
    }
}

#[cfg(test)]
mod tests {
    use crate::config::parse;

    #[test]
    fn budgets_become_one_flag() {
        let flag = |table: &str| {
            let spec = parse(&format!("storage.budgets = {{ {table} }}"), None).ok()?;
            Some(spec.space.budgets_flag())
        };
        assert_eq!(
            flag("'/b/' = '1KiB', '/a/' = '1MiB'").as_deref(),
            Some("/a/=1048576,/b/=1024")
        );
        for bad in ["'' = '1KiB'", "'a,b' = '1KiB'", "' a' = '1KiB'", "a = 'much'"] {
            assert_eq!(flag(bad), None, "{bad}");
        }
    }
}
