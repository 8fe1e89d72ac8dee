//! Plans for a server that can reload its settings, and for units that the operator has disabled.

use super::tests::{apply, plan_for, serving};
use super::{Goal, RestartCause, Step};
use crate::host::facts::{recorded_state, write_state};
use crate::host::fake::FakeHost;
use crate::host::render::{BACKUP_TIMER, DEFRAG_TIMER};
use crate::setup::execute::ApplyError;

const RELOADABLE: &str = "storage.quota = '4GiB'\ndefrag.on_calendar = 'Mon 01:00'\n";

fn host_that_reloads() -> FakeHost {
    let mut host = serving("");
    host.report_settings();
    host
}

#[test]
fn server_restarts_only_if_a_reload_is_not_enough() {
    let check = |host: &FakeHost, more: &str, cause: Option<RestartCause>| {
        let plan = plan_for(host, &format!("{RELOADABLE}{more}"), Goal::Configured);
        assert_eq!(plan.restarts_server(), cause.is_some(), "{more}");
        assert_eq!(plan.steps.contains(&Step::ReloadServer), cause.is_none(), "{more}");
        assert_eq!(plan.restart_cause, cause);
    };
    let host = host_that_reloads();
    check(&host, "", None);
    check(
        &host,
        "timing.election = '2s'",
        Some(RestartCause::Settings(vec!["timing.election"])),
    );
    check(&host, "resources.nice = 3", Some(RestartCause::Unit));
    check(&serving(""), "", Some(RestartCause::UnknownSettings));
}

#[test]
fn failure_of_any_step_of_a_reload_leaves_files_and_server_as_they_were() {
    for call in [
        "verify",
        "write /etc/systemd/system/holdfast-defrag.timer",
        "restart holdfast-defrag.timer",
    ] {
        let mut host = host_that_reloads();
        let before = host.entries.clone();
        host.failing_call = Some(call.to_owned());
        let error = apply(&mut host, RELOADABLE, Goal::Configured).expect_err(call);
        assert!(matches!(error, ApplyError::RolledBack { .. }), "{error}");
        assert!(host.entries == before, "{call}");
    }
}

#[test]
fn interrupted_reload_is_completed_without_a_restart() {
    let mut complete = host_that_reloads();
    apply(&mut complete, RELOADABLE, Goal::Configured).expect("applied");
    for changes in 0..complete.calls.len() {
        let mut host = host_that_reloads();
        host.cut_power_after(changes);
        apply(&mut host, RELOADABLE, Goal::Configured).expect_err("interrupted");
        host.cut_power_after(usize::MAX);
        let rest = apply(&mut host, RELOADABLE, Goal::Configured).expect("resumed");
        assert!(
            !rest.restarts_server() && host.entries == complete.entries,
            "after {changes} changes"
        );
    }
}

#[test]
fn disabled_timer_stays_disabled_until_its_setting_is_turned_on() {
    for is_from_earlier_release in [false, true] {
        let mut host = serving("");
        if is_from_earlier_release {
            let mut state = recorded_state(&host).expect("a state");
            state.enabled_units = None;
            write_state(&mut host, &state).expect("written");
        }
        host.enabled.remove(DEFRAG_TIMER);
        host.active.remove(DEFRAG_TIMER);

        for config in ["", RELOADABLE, "defrag.enabled = false"] {
            apply(&mut host, config, Goal::Serving).expect("applied");
            assert!(
                !host.enabled.contains(DEFRAG_TIMER) && !host.active.contains(DEFRAG_TIMER),
                "{config}"
            );
        }
        apply(&mut host, "", Goal::Configured).expect("applied");
        assert!(host.enabled.contains(DEFRAG_TIMER) && host.active.contains(DEFRAG_TIMER));
    }
}

#[test]
fn timers_return_after_a_teardown() {
    let mut host = serving("");
    host.enabled.clear();
    host.active.clear();
    apply(&mut host, "", Goal::Configured).expect("applied");
    assert!(host.enabled.contains(BACKUP_TIMER));
    apply(&mut host, "", Goal::Serving).expect("started");
    assert!(host.active.contains(BACKUP_TIMER));
}
