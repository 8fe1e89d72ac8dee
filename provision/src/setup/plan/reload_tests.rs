//! Plans for a server that can reload its settings, and for units that the operator has disabled.

use super::tests::{apply, create, plan_for, serving};
use super::{Goal, RestartCause, Step};
use crate::config::{Profile, Spec};
use crate::desired::jobs::jobs;
use crate::desired::{BACKUP_TIMER, DEFRAG_TIMER, desired_for};
use crate::host::facts::{recorded_state, write_state};
use crate::host::fake::FakeHost;
use crate::host::systemd::stamp_path;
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

/// Adds the stamps that systemd creates when it starts the timers.
fn with_stamps(mut host: FakeHost) -> FakeHost {
    for job in jobs(&Spec::defaults(Profile::Prod)) {
        create(&mut host, &stamp_path(job.unit), b"", 0o644);
    }
    host
}

fn reset_timers(host: &FakeHost, config: &str) -> Vec<String> {
    let steps = plan_for(host, config, Goal::Configured).steps;
    let timer = |step| match step {
        Step::ResetTimer { timer } => Some(timer),
        _ => None,
    };
    steps.into_iter().filter_map(timer).collect()
}

#[test]
fn every_persistent_timer_is_reset_before_its_new_schedule_is_written() {
    for job in jobs(&Spec::defaults(Profile::Prod)) {
        let Some((section, _)) = job.schedule else {
            continue;
        };
        let (mut host, timer) = (with_stamps(serving("os_updates.enabled = true")), job.unit);
        let changed = format!("os_updates.enabled = true\n{section}.on_calendar = 'Wed 01:23'");
        let path = format!("/etc/systemd/system/{timer}");
        let files = desired_for(&changed).files;
        let unit = files.iter().find(|file| file.path == path).expect(timer);
        if !unit.content.contains("\nPersistent=true") {
            continue;
        }
        assert_eq!(reset_timers(&host, &changed), [timer]);

        apply(&mut host, &changed, Goal::Configured).expect("applied");
        let position = |call: String| host.calls.iter().position(|made| *made == call).expect(&call);
        assert!(position(format!("reset {timer}")) < position(format!("write {path}")));
        assert_eq!(reset_timers(&host, &changed), [""; 0]);
    }
}

#[test]
fn timer_is_reset_only_by_a_new_schedule_or_when_it_is_turned_on() {
    let check = |old: &str, new: &str| reset_timers(&with_stamps(serving(old)), new);
    assert_eq!(check("", "defrag.jitter = '5m'"), [""; 0]);
    assert_eq!(check("", RELOADABLE), [DEFRAG_TIMER]);
    assert_eq!(check("defrag.enabled = false", ""), [DEFRAG_TIMER]);
}

#[test]
fn resumed_run_resets_a_timer_whose_schedule_is_not_loaded_yet() {
    let mut complete = with_stamps(host_that_reloads());
    apply(&mut complete, RELOADABLE, Goal::Configured).expect("applied");
    let before_reload = complete.calls.iter().position(|call| call == "reload");
    for changes in 0..=before_reload.expect("a reload") {
        let mut host = with_stamps(host_that_reloads());
        host.cut_power_after(changes);
        apply(&mut host, RELOADABLE, Goal::Configured).expect_err("interrupted");
        host.cut_power_after(usize::MAX);
        assert_eq!(
            reset_timers(&host, RELOADABLE),
            [DEFRAG_TIMER],
            "after {changes} changes"
        );
    }
}
