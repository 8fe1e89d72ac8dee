//! Which checks a change of a running member's settings needs.

use crate::config::{CheckId, Spec};

/// The checks of the host's surroundings. Their measurements take seconds, and those of all others milliseconds.
pub(super) const SURROUNDINGS: [CheckId; 10] = [
    CheckId::ClockSync,
    CheckId::ClockOffset,
    CheckId::NetReach,
    CheckId::NetRoundTrip,
    CheckId::NetLoss,
    CheckId::NetMtu,
    CheckId::NameResolve,
    CheckId::SystemUpdates,
    CheckId::SystemReboot,
    CheckId::SystemSizing,
];

/// Whether going from `applied` to `wanted` needs the checks of the [`SURROUNDINGS`]. A setting that is not listed here
/// does, so a new one is checked in full.
pub(super) fn needs_surroundings(applied: &Spec, wanted: &Spec) -> bool {
    let unrelated = wanted.clone();
    let with_unrelated_changes = Spec {
        quota: unrelated.quota,
        compaction: unrelated.compaction,
        space: unrelated.space,
        auto_repair: unrelated.auto_repair,
        log_level: unrelated.log_level,
        log_format: unrelated.log_format,
        rolling_pause: unrelated.rolling_pause,
        defrag: unrelated.defrag,
        backup: unrelated.backup,
        drill: unrelated.drill,
        alerts: unrelated.alerts,
        read_only_keys: unrelated.read_only_keys,
        notes: unrelated.notes,
        ..applied.clone()
    };
    let is_required = wanted.required_checks.iter().any(|id| SURROUNDINGS.contains(id));
    is_required || with_unrelated_changes != *wanted
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parse;

    #[track_caller]
    fn check(applied: &str, wanted: &str, expected: bool) {
        let [applied, wanted] = [applied, wanted].map(|text| parse(text, None).expect("valid"));
        assert_eq!(needs_surroundings(&applied, &wanted), expected);
    }

    #[test]
    fn routine_change_needs_no_check_of_the_surroundings() {
        check("", "storage.quota = '3GiB'", false);
        check("storage.quota = '3GiB'", "defrag.enabled = false", false);
    }

    #[test]
    fn setting_that_a_check_of_the_surroundings_reads_needs_them() {
        let skip = "preflight.skip = [{ name = 'net.loss', reason = 'radio' }]";
        for setting in [
            "timing.election = '5s'",
            "profile = 'dev'",
            "listen.peer = ['http://127.0.0.1:3380']",
            "preflight.load = 'large'",
            skip,
        ] {
            check("", &format!("{setting}\nstorage.quota = '3GiB'"), true);
            check(setting, "", true);
        }
    }

    #[test]
    fn required_check_runs_for_every_change() {
        let required = "preflight.require = ['net.loss']";
        check(required, &format!("{required}\nstorage.quota = '3GiB'"), true);
    }
}
